//! Tests of the journal. The crash tests are in [`crash`].
//!
//! Each `append` writes one batch. The journal only echoes its `Lsn`, so the tests pass any. Opening returns what was `Recovered`:
//! undecided votes (`restored.pending`), the chosen records, the local writes (`outbox`), and any `damage`. A damaged disk is *fenced*: it
//! must not vote. The second argument of `Journal::open` is the id that a new disk gets. `rotate(0)` begins a new segment, with no minimum
//! size.

mod blocks;
mod crash;
mod disk_model;
mod log;
mod recorder;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use recorder::Recorder;

use super::*;
use crate::replication::register::{Address, Lineage, LocalWrite, Record};
use crate::store::update::Op;
use crate::types::{Key, ShardId, Value};

fn config(dir: &Path) -> JournalConfig {
    JournalConfig { segment_bytes: 16 * 1024, disk: Arc::new(Recorder), ..JournalConfig::at(dir) }
}

fn address(key: &str) -> Address {
    Address { shard: ShardId::parse("acme", "payments").unwrap(), key: Key::parse(key).unwrap() }
}

fn record(ballot: i64) -> Record {
    let op = Op::Put(Value::from(vec![b'v'; 100]));
    Record { ballot: Ballot(ballot), upd: Ballot(ballot), op, lineage: Lineage::default() }
}

/// The journal entry of a vote for `key` at this ballot.
fn accepted(key: &str, ballot: i64) -> Entry {
    Entry::Accepted(address(key), record(ballot))
}

fn open(dir: &Path) -> (Journal, Recovered) {
    Journal::open(config(dir), 1).unwrap()
}

/// A journal in a new directory.
fn fresh() -> (tempfile::TempDir, Journal) {
    let dir = tempfile::tempdir().unwrap();
    let (journal, _) = open(dir.path());
    (dir, journal)
}

fn reopen(journal: Journal) -> (Journal, Recovered) {
    let dir = journal.config.data_dir.clone();
    drop(journal);
    open(&dir)
}

/// Keys and their ballots, sorted.
fn ballots(records: &[(Address, Record)]) -> Vec<(&str, i64)> {
    let sorted: BTreeSet<_> = records.iter().map(|(at, record)| (at.key.as_str(), record.ballot.0)).collect();
    assert_eq!(sorted.len(), records.len());
    sorted.into_iter().collect()
}

/// Where the current segment's file is, and how many bytes of it are batches.
fn tail(journal: &Journal) -> (PathBuf, u64) {
    let current = journal.current.as_ref().unwrap();
    (journal.directory.join(format!("journal-{:016x}.log", current.first())), current.end())
}

/// Regression: a vote on a shard that moved away was dropped only in memory. It was back after a restart, and might have
/// outranked what others had chosen since.
#[test]
fn a_dropped_vote_stays_dropped() {
    let (_dir, mut journal) = fresh();
    journal.append(&[accepted("a", 10), accepted("b", 11), accepted("c", 12)], Lsn(3)).unwrap();
    let dropped = [("a", 10), ("b", 10)].map(|(key, ballot)| Entry::Dropped(address(key), Ballot(ballot)));
    // The entry for "b" names another ballot than its vote, so only the vote on "a" is dropped.
    journal.append(&dropped, Lsn(5)).unwrap();
    let (_, recovered) = reopen(journal);
    assert_eq!(ballots(&recovered.restored.pending), [("b", 11), ("c", 12)]);
}

/// Regression: an entry about an earlier round, written after a later round's result, undid that result.
#[test]
fn a_late_entry_about_an_older_round_undoes_nothing() {
    let (_dir, mut journal) = fresh();
    let shard = || address("a").shard;
    // `Refused` records the ballot up to which the shard refuses all rounds.
    let first = [
        accepted("a", 20),
        accepted("b", 20),
        Entry::Chosen(address("c"), record(20)),
        Entry::Refused(shard(), Ballot(20)),
    ];
    journal.append(&first, Lsn(4)).unwrap();
    let late = [
        Entry::Committed(address("a"), Ballot(10)),
        Entry::Chosen(address("b"), record(10)),
        Entry::Chosen(address("c"), record(10)),
        Entry::Refused(shard(), Ballot(10)),
    ];
    journal.append(&late, Lsn(8)).unwrap();
    let (_, Recovered { restored, chosen, .. }) = reopen(journal);
    assert_eq!(ballots(&restored.pending), [("a", 20), ("b", 20)]);
    assert_eq!(ballots(&chosen), [("b", 10), ("c", 20)]);
    assert_eq!(restored.refused[&shard()], Ballot(20));
}

/// The last batches of a journal are gone, but a later start has noted their number in the header.
#[test]
fn a_journal_that_ends_before_its_last_start_is_damaged() {
    let (dir, mut journal) = fresh();
    journal.append(&[accepted("a", 10)], Lsn(1)).unwrap();
    let (path, kept) = tail(&journal);
    journal.append(&[accepted("b", 11)], Lsn(2)).unwrap();
    drop(journal);
    assert_eq!(open(dir.path()).1.damage, None);
    let file = File::options().write(true).open(path).unwrap();
    file.write_all_at(&[0; 4096], kept).unwrap();
    assert!(open(dir.path()).1.damage.is_some());
}

#[test]
fn appended_entries_are_recovered() {
    let dir = tempfile::tempdir().unwrap();
    let (mut journal, recovered) = open(dir.path());
    assert!(recovered.restored.pending.is_empty());
    journal.append(&[Entry::Ceiling(Ballot(90)), accepted("a", 10), accepted("b", 11)], Lsn(3)).unwrap();
    journal.append(&[Entry::Committed(address("a"), Ballot(10))], Lsn(4)).unwrap();
    journal.append(&[Entry::Chosen(address("c"), record(12)), accepted("a", 13)], Lsn(6)).unwrap();
    let (journal, recovered) = reopen(journal);
    // This is the second start, and three batches were written.
    assert_eq!((journal.header().boot(), journal.position()), (2, 3));
    assert_eq!(recovered.restored.ceiling, Ballot(90));
    assert_eq!(ballots(&recovered.restored.pending), [("a", 13), ("b", 11)]);
    assert_eq!(ballots(&recovered.chosen), [("a", 10), ("c", 12)]);
    assert_eq!(recovered.damage, None);
}

/// Regression: a rotation followed by a batch too large for the fresh segment listed that segment twice. Deleting it
/// the second time failed, and the node stopped voting.
#[test]
fn rotating_twice_without_a_batch_between_is_harmless() {
    let (_dir, mut journal) = fresh();
    journal.append(&[accepted("a", 10)], Lsn(1)).unwrap();
    journal.rotate(0).unwrap();
    // This batch is larger than a segment of 16 KiB.
    let entries: Vec<_> = (0..200).map(|n| accepted(&format!("k{n}"), 20 + n)).collect();
    journal.append(&entries, Lsn(201)).unwrap();
    journal.rotate(0).unwrap();
    journal.rotate(0).unwrap();
    assert_eq!(journal.closed_segments(), 2);
    journal.append(&[accepted("b", 900)], Lsn(202)).unwrap();
    journal.drop_before(3).unwrap();
    assert_eq!(journal.closed_segments(), 0);
    let (_, recovered) = reopen(journal);
    assert_eq!((recovered.restored.pending.len(), recovered.damage), (1, None));
}

/// Regression: opening created a whole segment, so a node with a full disk could not start and report that.
#[test]
fn opening_creates_no_segment() {
    let (_dir, journal) = fresh();
    assert_eq!(journal.bytes(), 0);
}

#[test]
fn one_process_at_a_time() {
    let (dir, _journal) = fresh();
    assert!(matches!(Journal::open(config(dir.path()), 2), Err(JournalError::Locked(_))));
}

#[test]
fn a_journal_that_is_a_link_to_elsewhere_is_refused_and_a_data_directory_that_is_one_is_not() {
    let (dir, elsewhere) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let link = |to: &Path, at: &Path| std::os::unix::fs::symlink(to, at).unwrap();
    link(elsewhere.path(), &dir.path().join(DIRECTORY));
    let refused = Journal::open(config(dir.path()), 1).unwrap_err();
    assert!(matches!(&refused, JournalError::Linked(at) if at.ends_with(DIRECTORY)), "{refused}");
    assert_eq!(fs::read_dir(elsewhere.path()).unwrap().count(), 0);

    fs::remove_file(dir.path().join(DIRECTORY)).unwrap();
    link(elsewhere.path(), &dir.path().join("data"));
    let data = dir.path().join("data");
    open(&data).0.append(&[accepted("a", 10)], Lsn(1)).unwrap();
    assert_eq!(open(&data).1.restored.pending.len(), 1);
    // A link in place of one of its files is not followed either: its target is neither read nor written.
    let header = data.join(DIRECTORY).join(Header::NAME);
    fs::rename(&header, dir.path().join("header")).unwrap();
    link(&dir.path().join("header"), &header);
    let refused = Journal::open(config(&data), 1).unwrap_err().to_string();
    assert!(refused.contains("symbolic link"), "{refused}");
}

#[test]
fn a_tail_cut_at_any_byte_loses_only_the_batch_that_was_never_acknowledged() {
    let (dir, mut journal) = fresh();
    journal.append(&[accepted("a", 10)], Lsn(1)).unwrap();
    let (path, start) = tail(&journal);
    journal.append(&[accepted("b", 11)], Lsn(2)).unwrap();
    let (_, end) = tail(&journal);
    drop(journal);
    let whole = fs::read(&path).unwrap();
    let header = fs::read(dir.path().join(DIRECTORY).join("node")).unwrap();
    for cut in start..end {
        let mut torn = whole.clone();
        torn[usize::try_from(cut).unwrap()..].fill(0);
        // If the bytes that were cut off were zeros anyway, the batch is intact.
        let kept = torn == whole;
        for entry in fs::read_dir(dir.path().join(DIRECTORY)).unwrap() {
            fs::remove_file(entry.unwrap().path()).unwrap();
        }
        fs::write(dir.path().join(DIRECTORY).join("node"), &header).unwrap();
        fs::write(&path, &torn).unwrap();
        let (mut journal, recovered) = open(dir.path());
        assert_eq!(recovered.damage, None, "cut at {cut}");
        assert_eq!(recovered.restored.pending.len(), if kept { 2 } else { 1 }, "cut at {cut}");
        journal.append(&[accepted("c", 12)], Lsn(1)).unwrap();
        let (_, recovered) = reopen(journal);
        assert_eq!(recovered.damage, None, "reopened after a cut at {cut}");
        assert_eq!(recovered.restored.pending.len(), if kept { 3 } else { 2 });
    }
}

#[test]
fn damage_before_the_end_is_reported() {
    let (dir, mut journal) = fresh();
    journal.append(&[accepted("a", 10)], Lsn(1)).unwrap();
    let (path, start) = tail(&journal);
    for n in 0..2 {
        journal.append(&[accepted("a", 20 + n)], Lsn(2)).unwrap();
    }
    drop(journal);
    // Corrupt the second of three batches. An intact batch follows it, so this is no torn tail.
    File::options().write(true).open(&path).unwrap().write_all_at(b"x", start + 60).unwrap();
    let (journal, recovered) = open(dir.path());
    assert!(recovered.damage.unwrap().contains("is damaged, yet batch"));
    let (_, recovered) = reopen(journal);
    assert!(recovered.damage.is_some(), "a disk once found damaged stays so");
}

/// Regression: a missing first segment looked like one that was deleted on purpose, and a missing last one like one never written.
#[test]
fn a_missing_segment_is_damage_wherever_it_was() {
    for missing in 0..3 {
        let (dir, mut journal) = fresh();
        for n in 0..3 {
            journal.rotate(0).unwrap();
            journal.append(&[accepted("a", 10 + n)], Lsn(1)).unwrap();
        }
        drop(journal);
        fs::remove_file(dir.path().join(DIRECTORY).join(format!("journal-{:016x}.log", missing + 1))).unwrap();
        let (_, recovered) = open(dir.path());
        assert!(recovered.damage.is_some(), "the loss of segment {missing} of 3 was not detected");
    }
}

/// Regression: an older version took a batch that it could not decode for a torn tail, and overwrote it.
#[test]
fn a_batch_of_a_later_version_is_refused_not_cut_off() {
    let (dir, mut journal) = fresh();
    journal.append(&[accepted("a", 10)], Lsn(1)).unwrap();
    let (path, end) = tail(&journal);
    drop(journal);
    let mut later = segment::encode(2, &[]).unwrap();
    // Forge a batch with a valid checksum that this version cannot decode.
    // After the 24 bytes of the prefix, replace the empty list with MessagePack's `true`, and correct the checksum.
    later[24] = 0xc3;
    let sum = crc32c::crc32c_append(crc32c::crc32c(&2_u64.to_le_bytes()), &[0xc3]);
    later[8..12].copy_from_slice(&sum.to_le_bytes());
    File::options().write(true).open(&path).unwrap().write_all_at(&later, end).unwrap();
    let opened = Journal::open(config(dir.path()), 1);
    assert!(matches!(opened, Err(JournalError::Newer { .. })), "{opened:?}");
}

#[test]
fn segments_roll_over_and_old_ones_are_deleted() {
    let (_dir, mut journal) = fresh();
    for n in 0..300 {
        journal.append(&[accepted("a", 10 + n)], Lsn(1)).unwrap();
    }
    assert!(journal.closed_segments() > 1);
    let keep = journal.next_number();
    journal.rotate(0).unwrap();
    journal.append(&[accepted("a", 400)], Lsn(2)).unwrap();
    journal.drop_before(keep).unwrap();
    assert_eq!(journal.closed_segments(), 0);
    let (_, recovered) = reopen(journal);
    assert_eq!(recovered.restored.pending[0].1.ballot, Ballot(400));
    assert_eq!(recovered.damage, None);
}

/// Regression: a failed sync was remembered only in memory. The next process read the page cache, which may hold what
/// the disk does not, and voted on that.
#[tokio::test]
async fn a_disk_whose_write_failed_stays_fenced() {
    let (dir, mut journal) = fresh();
    // Pretend that a sync has failed with EIO.
    let lost = std::io::Error::from_raw_os_error(5);
    journal.poisoned = Some(io("sync", dir.path())(lost));
    let (event_tx, mut events) = tokio::sync::mpsc::unbounded_channel();
    let writer = JournalWriter::spawn(journal, crate::clock::OsClock::shared(), event_tx).unwrap();
    writer.submit(Submission::Append { entries: vec![accepted("a", 10)], lsn: Lsn(1), rotate: false });
    assert!(matches!(events.recv().await, Some(WriterEvent::Failed(_))));
    drop(writer);
    let (_, recovered) = open(dir.path());
    assert!(recovered.damage.unwrap().contains("sync"));
}

/// If there are other voters, a fenced disk starts over under a new id, and keeps its chosen records and local writes.
#[test]
fn a_fenced_disk_starts_over_with_a_new_id_and_without_its_votes() {
    let (dir, mut journal) = fresh();
    let old_id = journal.header().storage_id();
    let write = LocalWrite { upd: Ballot(30), op: Op::Del };
    let entries =
        [accepted("a", 10), Entry::Chosen(address("b"), record(20)), Entry::Local(address("c"), write.clone())];
    journal.append(&entries, Lsn(1)).unwrap();
    // Fence the disk, with this reason.
    journal.header_mut().fence("it has forgotten").unwrap();
    drop(journal);
    let may_start_over = JournalConfig { may_start_over: true, ..config(dir.path()) };
    let new = old_id.0 + 1;
    // The second start is offered another id, and must keep the one that it has.
    for (opened, storage_id) in [(1, new), (2, new + 1)] {
        let (journal, recovered) = Journal::open(may_start_over.clone(), storage_id).unwrap();
        assert_eq!((journal.header().storage_id(), journal.header().boot()), (StorageId(new), opened));
        assert_eq!(journal.header().replaces_earlier_disk(), Some("it has forgotten"));
        assert_eq!((recovered.damage, recovered.restored.pending.len()), (None, 0));
        assert_eq!(recovered.outbox, [(address("c"), write.clone())]);
        // Only the first start returns the chosen record. A real node has written it to the shard's file before the second.
        assert_eq!(recovered.chosen.len(), usize::from(opened == 1), "it is in the shard's file by then");
    }
    // The old journal is kept in a subdirectory.
    let aside = dir.path().join(DIRECTORY).join(format!("given-up-{old_id}"));
    assert!(aside.join(Header::NAME).is_file());
}

/// Entries as they were before there was an outbox.
#[derive(serde::Serialize)]
enum LegacyEntry {
    #[serde(rename = "a")]
    Accepted(Address, Record),
    #[serde(rename = "h")]
    Chosen(Address, Record),
    #[serde(rename = "c")]
    Committed(Address, Ballot),
    #[serde(rename = "l")]
    Ceiling(Ballot),
}

#[test]
fn a_journal_from_before_there_was_an_outbox_reads_as_it_did() {
    let before = vec![
        LegacyEntry::Ceiling(Ballot(90)),
        LegacyEntry::Accepted(address("a"), record(10)),
        LegacyEntry::Chosen(address("b"), record(11)),
        LegacyEntry::Committed(address("a"), Ballot(10)),
    ];
    let read: Vec<Entry> = crate::messagepack::decode(&rmp_serde::to_vec_named(&before).unwrap()).unwrap();
    let now = [
        Entry::Ceiling(Ballot(90)),
        accepted("a", 10),
        Entry::Chosen(address("b"), record(11)),
        Entry::Committed(address("a"), Ballot(10)),
    ];
    assert_eq!(read, now);
}

#[test]
fn a_local_write_is_kept_until_an_equal_or_newer_version_is_chosen() {
    let dir = tempfile::tempdir().unwrap();
    let local_write = |key, upd| Entry::Local(address(key), LocalWrite { upd: Ballot(upd), op: Op::Del });
    let (mut journal, recovered) = open(dir.path());
    assert!(recovered.outbox.is_empty());
    journal
        .append(
            &[
                local_write("a", 10),
                local_write("b", 11),
                local_write("c", 12),
                local_write("c", 13),
                accepted("b", 20),
            ],
            Lsn(5),
        )
        .unwrap();
    journal
        .append(&[Entry::Chosen(address("c"), record(12)), Entry::Chosen(address("a"), record(10))], Lsn(7))
        .unwrap();
    // A local write that is journalled after a newer chosen record is not recovered either.
    journal.append(&[Entry::Chosen(address("d"), record(15)), local_write("d", 14)], Lsn(9)).unwrap();
    let (mut journal, recovered) = reopen(journal);
    let mut left: Vec<_> = recovered.outbox.iter().map(|(a, w)| (a.key.as_str(), w.upd.0)).collect();
    left.sort_unstable();
    assert_eq!(left, [("b", 11), ("c", 13)]);
    // Committing an earlier vote also ends the local write on its key.
    journal.append(&[Entry::Committed(address("b"), Ballot(20))], Lsn(1)).unwrap();
    let (_, recovered) = reopen(journal);
    assert_eq!(recovered.outbox.len(), 1);
}

#[test]
fn an_observers_segments_are_small_unless_a_rotation_repeats_more() {
    let dir = tempfile::tempdir().unwrap();
    let (mut journal, _) = Journal::open(JournalConfig::at(dir.path()), 1).unwrap();
    journal.is_of_observer.store(true, Ordering::Relaxed);
    let mut segment_after_repeating = |bytes| {
        let write = LocalWrite { upd: Ballot(1), op: Op::Put(Value::from(vec![1; bytes])) };
        journal.rotate(0).unwrap();
        journal.append(&[Entry::Local(address("waits"), write)], Lsn(1)).unwrap();
        journal.begin_segment(0).unwrap().bytes()
    };
    assert_eq!(segment_after_repeating(6 << 20) >> 20, 6);
    assert_eq!(segment_after_repeating(100), OBSERVER_SEGMENT_BYTES);
}
