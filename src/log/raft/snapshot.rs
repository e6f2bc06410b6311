//! A snapshot on its way to another voter.
//!
//! The rows are read while they change. They are all committed, and the entries after the snapshot bring the rest. Those travel between the
//! rows, since the log may drop them before a large snapshot has arrived. So the receiver ends up with the sender's latest state.
//! Each voter drops old tombstones by itself, so a row from before the snapshot that the sender lacks has been deleted.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use openraft::LogIdOptionExt;
use outrigger_types::{Ballot, ShardId};
use serde::{Deserialize, Serialize};

use super::machine::Machine;
use super::types::Checkpoint;
use crate::change::{Row, stored_rows};
use crate::entry::{Effects, EncodedEffects};
use crate::stream::{Reader, Writer, decode};
use crate::transfer::{delete_missing, has_key, rows_to_send};

/// How often the receiver looks whether one of its files has failed.
const FAILURE_CHECK_EVERY: Duration = Duration::from_secs(1);

/// The receiver speaks first. It names the index of the first entry that it has not applied.
#[derive(Serialize, Deserialize)]
enum Part {
    /// All rows will come. The snapshot's last write has this version.
    AllRows(Ballot),
    /// The next rows of a shard, in the order of their keys.
    Rows(ShardId, Vec<Row>),
    Entry(EncodedEffects),
    /// The next parts may show the entries up to this index. The receiver's shards are not read until it has applied that.
    Reaches(u64),
    /// The state that the receiver has now.
    End(Box<Checkpoint>),
}

/// Returns the state that the receiver has reached, for [`end`].
pub(super) async fn send(machine: &Machine, writer: &mut Writer, reader: &mut Reader) -> io::Result<Checkpoint> {
    let snapshot = machine.storage.snapshot().unwrap_or_default();
    let mut next: u64 = reader.next().await?;
    // Raft does not know that an earlier snapshot has taken the receiver further than it says.
    if next < snapshot.meta.last_log_id.next_index() && machine.storage.effects_at(next).is_none() {
        next = snapshot.meta.last_log_id.next_index();
        writer.send(&Part::Reaches(machine.shown.last_begun())).await?;
        writer.send(&Part::AllRows(snapshot.remembered.version)).await?;
        for shard in machine.shards.list().await? {
            let mut after = None;
            loop {
                send_entries(machine, &mut next, machine.last_applied().next_index(), writer).await?;
                let rows = rows_to_send(&*machine.shards, &shard, after).await?;
                let Some(last) = rows.last() else { break };
                after = Some(last.key.clone());
                writer.send(&Part::Reaches(machine.shown.last_begun())).await?;
                writer.send(&Part::Rows(shard.clone(), rows)).await?;
            }
        }
    }
    let latest = machine.checkpoint();
    send_entries(machine, &mut next, latest.meta.last_log_id.next_index(), writer).await?;
    Ok(latest)
}

pub(super) async fn end(state: Checkpoint, writer: &mut Writer) -> io::Result<()> {
    writer.send(&Part::End(Box::new(state))).await
}

async fn send_entries(machine: &Machine, next: &mut u64, end: u64, writer: &mut Writer) -> io::Result<()> {
    if *next < end {
        writer.send(&Part::Reaches(end - 1)).await?;
    }
    while *next < end {
        let outrun = || io::Error::other("the writes come faster than the voter that gets a snapshot takes them");
        if let (Some(effects), _) = machine.storage.effects_at(*next).ok_or_else(outrun)? {
            writer.send(&Part::Entry(effects)).await?;
        }
        *next += 1;
    }
    Ok(())
}

/// Returns the state whose rows the shards have got.
pub(super) async fn receive(machine: &Machine, writer: &mut Writer, reader: &mut Reader) -> io::Result<Checkpoint> {
    // A file that is being replaced would drop rows. One that has failed takes none, and so has to end the transfer.
    let _replacements = machine.replacements.lock().await;
    let failure = async {
        while machine.shards.failed().is_empty() {
            tokio::time::sleep(FAILURE_CHECK_EVERY).await;
        }
    };
    writer.send(&machine.last_applied().next_index()).await?;
    tokio::select! {
        biased;
        () = failure => Err(io::Error::other("a file of this voter has failed")),
        state = receive_parts(machine, reader) => state,
    }
}

async fn receive_parts(machine: &Machine, reader: &mut Reader) -> io::Result<Checkpoint> {
    let shards = &*machine.shards;
    // This voter has applied the older rows, and may have dropped the tombstones that followed them.
    let apply = async |shard: &ShardId, mut rows: Vec<Row>| {
        let applied = machine.version();
        rows.retain(|row| row.version > applied);
        shards.apply(shard, rows).await;
    };
    // The last key that has arrived of each shard that this voter had before.
    let (mut compared, mut version) = (BTreeMap::new(), Ballot::ZERO);
    loop {
        match reader.next().await? {
            Part::AllRows(of_snapshot) => {
                (compared, version) =
                    (shards.list().await?.into_iter().map(|shard| (shard, None)).collect(), of_snapshot);
            }
            Part::Rows(shard, rows) => {
                if let Some((after, last)) = compared.get_mut(&shard).zip(rows.last()) {
                    let range = (after.replace(last.key.clone()), Some(&last.key));
                    delete_missing(shards, &shard, range, |key| has_key(&rows, key), version).await?;
                }
                apply(&shard, rows).await;
            }
            Part::Reaches(index) => machine.storage.require(index).await,
            Part::Entry(effects) => {
                for (shard, changes) in decode::<Effects>(&effects.0)?.changes {
                    apply(&shard, stored_rows(changes)).await;
                }
            }
            Part::End(state) => {
                for (shard, after) in compared {
                    delete_missing(shards, &shard, (after, None), |_| false, version).await?;
                }
                machine.shown.note_begun(state.meta.last_log_id);
                return Ok(*state);
            }
        }
    }
}
