//! Carries the cluster's members and its time over to the driver, which runs beside the log in a directory of its own.

use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::cluster::membership::Membership;
use crate::disk;
use crate::node::former::remove_tree;
use crate::replication::journal::{DIRECTORY, JournalConfig, Recovered, UnconvertedJournal};
use crate::replication::quorum::{FOUNDING_KEY, newest_row};
use crate::replication::register::{Address, Entry, Lineage, Record};
use crate::store::{CLOCK_OFFSET_FILE, Store, StoredRow};
use crate::types::{Ballot, Key, ShardId};

fn keys() -> impl Iterator<Item = Key> {
    Key::parse(FOUNDING_KEY).into_iter().chain([Key::configuration()])
}

/// The chosen rows of the driver's registers. If they cannot be read, the whole disk is damaged.
pub(super) async fn read(store: &Store, recovered: &mut Recovered) -> Vec<(Key, StoredRow)> {
    let mut rows = Vec::new();
    for key in keys() {
        match newest_row(store, recovered, &ShardId::system(), &key).await {
            Ok(row) => rows.extend(row.map(|row| (key, row))),
            Err(error) => recovered.damage = Some(error.to_string()),
        }
    }
    rows
}

pub(super) fn configuration(registers: &[(Key, StoredRow)]) -> io::Result<Option<(Ballot, Membership)>> {
    let Some((_, row)) = registers.iter().find(|(key, _)| *key == Key::configuration()) else { return Ok(None) };
    let stored = row.op.value().map_or(&[][..], |value| value.as_bytes());
    let membership =
        Membership::decode(stored).map_err(|why| io::Error::other(format!("the cluster's configuration: {why}")))?;
    Ok(Some((row.ballot, membership)))
}

/// All that the disk has promised, accepted and learnt of those registers.
pub(super) fn entries(registers: Vec<(Key, StoredRow)>, Recovered { restored, .. }: &Recovered) -> Vec<Entry> {
    let chosen = |(key, StoredRow { op, upd, ballot })| {
        Entry::Chosen(
            Address { shard: ShardId::system(), key },
            Record { ballot, upd, op, lineage: Lineage::default() },
        )
    };
    let is_kept = |address: &Address| address.shard.is_system() && keys().any(|key| key == address.key);
    let votes = restored.pending.iter().filter(|(address, _)| is_kept(address));
    let votes = votes.map(|(address, record)| Entry::Accepted(address.clone(), record.clone()));
    registers.into_iter().map(chosen).chain(votes).chain([Entry::Ceiling(restored.ceiling)]).collect()
}

/// Makes the driver's directory, unless that was done for the journal as it is now. Blocking.
pub(super) fn hand_over(
    journal: &UnconvertedJournal,
    earlier_directory: &Path,
    of_driver: JournalConfig,
    entries: &[Entry],
    damage: Option<String>,
) -> io::Result<()> {
    let (disk, own, header) = (Arc::clone(&of_driver.disk), of_driver.data_dir.join(DIRECTORY), journal.header());
    let state = if damage.is_some() { "damaged" } else { "intact" };
    let mark = own.join(format!("taken-from-{}-{}-{state}", header.storage_id(), header.boot()));
    if disk.kind(&mark)?.is_some() {
        return Ok(());
    }
    remove_tree(&*disk, &of_driver.data_dir)?;
    journal.copy_to(of_driver, entries, damage).map_err(io::Error::other)?;
    let clock_offset = earlier_directory.join(DIRECTORY).join(CLOCK_OFFSET_FILE);
    if disk.kind(&clock_offset)?.is_some() {
        disk::replace_on(&*disk, &own.join(CLOCK_OFFSET_FILE), &disk::read(&*disk.open(&clock_offset)?)?)?;
    }
    disk.create(&mark)?;
    disk.sync_directory(&own)
}
