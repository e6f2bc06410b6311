//! Crash tests of the journal. For every disk state that a crash could leave during a real workload: what was acknowledged is there, what
//! was never written is not, and a crash alone is never reported as damage. Conversely, any corruption of synced data is reported.
//!
//! The workload runs on a real directory while `recorder.rs` records its disk operations. These are replayed on a `DiskModel`, which yields
//! the possible *images*, the files that one crash leaves.
//!
//! A *step* is one call of the workload, such as an append. A *moment* is a point between two of its disk operations.

use std::collections::BTreeMap;
use std::ops::Range;

use rand::SeedableRng;
use rand::rngs::StdRng;

use super::disk_model::{BLOCK, DiskModel, Image, Survival};
use super::recorder::{DiskOperation, start_recording, take_operations};
use super::*;
use crate::cluster::memory::{DiskReport, PeerDiskRecords};
use crate::types::{NodeId, StorageId};

/// The test's model of the journal: all that the workload has written. `State::expected_report` derives what a journal must then report.
#[derive(Debug, Clone, Default, PartialEq)]
struct State {
    batches: BTreeMap<u64, Vec<Entry>>,
    /// The number of the next batch.
    next_batch: u64,
    /// The ceiling that the journal reported when it was last opened.
    ceiling_at_open: Ballot,
    /// How often the journal was opened.
    boot: u64,
    /// Why the disk is fenced (must not vote), if it is.
    fenced: Option<String>,
    peers: PeerDiskRecords,
}

/// The state that an opened journal actually reports.
#[derive(Debug, Clone, PartialEq)]
struct JournalReport {
    position: u64,
    ceiling: Ballot,
    pending: BTreeMap<Address, Record>,
    chosen: BTreeMap<Address, Record>,
    outbox: BTreeMap<Address, LocalWrite>,
    refused: BTreeMap<ShardId, Ballot>,
    damage: Option<String>,
    peers: PeerDiskRecords,
}

impl State {
    /// What a journal in this state must report, computed independently of the real replay.
    fn expected_report(&self) -> JournalReport {
        let (mut ceiling, mut outbox, mut refused) = (self.ceiling_at_open, BTreeMap::new(), BTreeMap::new());
        let (mut pending, mut chosen) = (BTreeMap::new(), BTreeMap::new());
        for entry in self.batches.values().flatten() {
            match entry {
                Entry::Ceiling(to) => ceiling = ceiling.max(*to),
                Entry::Accepted(address, record) => drop(pending.insert(address.clone(), record.clone())),
                Entry::Committed(address, _) => drop(chosen.insert(address.clone(), pending.remove(address).unwrap())),
                Entry::Chosen(address, record) => drop(chosen.insert(address.clone(), record.clone())),
                Entry::Local(address, write) => drop(outbox.insert(address.clone(), write.clone())),
                Entry::Refused(shard, upto) => drop(refused.insert(shard.clone(), *upto)),
                Entry::Dropped(address, _) => drop(pending.remove(address)),
                Entry::Bundled(_) | Entry::Noted(..) | Entry::Settled(..) => unreachable!("not in this workload"),
            }
            outbox.retain(|address, write: &mut LocalWrite| {
                chosen.get(address).is_none_or(|chosen: &Record| chosen.upd < write.upd)
            });
        }
        let (damage, peers) = (self.fenced.clone(), self.peers.clone());
        JournalReport { position: self.next_batch - 1, ceiling, pending, chosen, outbox, refused, damage, peers }
    }
}

/// Collects what a real, just opened journal reports.
fn actual_report(journal: &Journal, recovered: &Recovered) -> JournalReport {
    JournalReport {
        position: journal.position(),
        ceiling: recovered.restored.ceiling,
        pending: recovered.restored.pending.iter().cloned().collect(),
        chosen: recovered.chosen.iter().cloned().collect(),
        outbox: recovered.outbox.iter().cloned().collect(),
        refused: recovered.restored.refused.iter().map(|(shard, upto)| (shard.clone(), *upto)).collect(),
        damage: recovered.damage.clone(),
        peers: journal.header().peers().clone(),
    }
}

/// A workload: what it did, step by step, and what it may rely on after each.
struct Run {
    dir: tempfile::TempDir,
    journal: Option<Journal>,
    state: State,
    steps: Vec<WorkloadStep>,
}

struct WorkloadStep {
    operations: Vec<DiskOperation>,
    /// The state that must hold after this step.
    state: State,
}

impl Run {
    fn start() -> Self {
        let state = State { next_batch: 1, ..State::default() };
        let mut run = Self { dir: fast_dir(), journal: None, state, steps: Vec::new() };
        start_recording();
        run.reopen();
        run
    }

    /// Ends a step: stores its disk operations with the state that must hold after it.
    fn end_step(&mut self) {
        self.steps.push(WorkloadStep { operations: take_operations(), state: self.state.clone() });
    }

    fn reopen(&mut self) {
        self.journal = None;
        let (journal, recovered) = open(self.dir.path());
        self.state.boot += 1;
        self.state.ceiling_at_open = recovered.restored.ceiling;
        assert_eq!(actual_report(&journal, &recovered), self.state.expected_report());
        self.journal = Some(journal);
        self.end_step();
    }

    fn journal(&mut self) -> &mut Journal {
        self.journal.as_mut().unwrap()
    }

    fn append(&mut self, entries: Vec<Entry>) {
        self.journal().append(&entries, Lsn(1)).unwrap();
        self.state.batches.insert(self.state.next_batch, entries);
        self.state.next_batch += 1;
        self.end_step();
    }

    /// Compacts as the driver does: writes what is still needed to a new segment, then deletes the earlier ones.
    fn compact(&mut self) {
        let before = self.state.next_batch;
        self.journal().rotate(0).unwrap();
        self.end_step();
        let current = self.state.expected_report();
        let pending = current.pending.into_iter().map(|(address, record)| Entry::Accepted(address, record));
        let outbox = current.outbox.into_iter().map(|(address, write)| Entry::Local(address, write));
        let refused = current.refused.into_iter().map(|(shard, upto)| Entry::Refused(shard, upto));
        let kept = pending.chain(refused).chain(outbox);
        self.append(std::iter::once(Entry::Ceiling(current.ceiling)).chain(kept).collect());
        self.journal().drop_before(before).unwrap();
        self.state.batches.retain(|number, _| *number >= before);
        self.end_step();
    }

    /// Stores in the header that a peer was seen at this journal position.
    fn remember_peer(&mut self, position: u64) {
        let figures = DiskReport { storage_id: StorageId(5), run: 1, ceiling: Ballot(7), position };
        let _ = self.state.peers.observe(&NodeId::parse("b").unwrap(), &figures);
        // The header does not store `run`, the id of the peer's process. A round trip through the encoding drops it from the model too.
        self.state.peers = rmp_serde::from_slice(&rmp_serde::to_vec_named(&self.state.peers).unwrap()).unwrap();
        let peers = self.state.peers.clone();
        self.journal().header_mut().set_peers(peers).unwrap();
        self.end_step();
    }

    /// Fences the disk.
    fn fence(&mut self) {
        self.journal().header_mut().fence("forgot").unwrap();
        self.state.fenced = Some("forgot".to_owned());
        self.end_step();
    }
}

/// A directory in memory if possible, because thousands of disks are made and synced.
fn fast_dir() -> tempfile::TempDir {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap()
}

/// A vote for a value of this many bytes.
fn large_vote(key: &str, ballot: i64, bytes: usize) -> Entry {
    let op = Op::Put(Value::from(vec![u8::try_from(ballot % 251).unwrap(); bytes]));
    let record = Record { ballot: Ballot(ballot), upd: Ballot(ballot), op, lineage: Lineage::default() };
    Entry::Accepted(address(key), record)
}

/// A local write with the version `upd`.
fn local_write(key: &str, upd: i64) -> Entry {
    Entry::Local(address(key), LocalWrite { upd: Ballot(upd), op: record(upd).op })
}

/// The workload of the crash test: appends of many kinds and sizes, restarts, compactions and changes of the header.
fn workload() -> Run {
    let mut run = Run::start();
    run.append(vec![Entry::Ceiling(Ballot(1_000)), accepted("a", 10), accepted("b", 11)]);
    run.append(vec![Entry::Committed(address("a"), Ballot(10)), large_vote("c", 12, 1_500)]);
    // Local writes: "a" is older than its chosen record, "d" is chosen later, and the second "h" stays to the end.
    run.append(vec![local_write("a", 9), local_write("d", 13), local_write("h", 14), local_write("h", 20)]);
    run.remember_peer(3);
    run.append(vec![Entry::Refused(address("a").shard, Ballot(9))]);
    run.append(vec![Entry::Chosen(address("d"), record(13))]);
    run.reopen();
    run.append(vec![large_vote("e", 14, 9_000)]);
    run.append(vec![large_vote("e", 15, 9_000), Entry::Ceiling(Ballot(2_000))]);
    run.compact();
    run.append(vec![accepted("f", 16), accepted("dropped", 17), Entry::Refused(address("a").shard, Ballot(10))]);
    run.append(vec![Entry::Dropped(address("dropped"), Ballot(17))]);
    run.reopen();
    run.reopen();
    run.append(vec![Entry::Committed(address("f"), Ballot(16))]);
    // Several segments at once, so that a crash may take away any of them first.
    run.append(vec![large_vote("e", 17, 15_000)]);
    run.append(vec![large_vote("e", 18, 15_000)]);
    run.compact();
    run.remember_peer(9);
    run.append(vec![large_vote("g", 19, 20_000)]);
    run.fence();
    run.reopen();
    run
}

/// Replaces the journal in `directory` with the files of an image.
fn write_image(run: &Run, directory: &Path, image: &Image) {
    let _ = fs::remove_dir_all(directory.join(DIRECTORY));
    fs::create_dir_all(directory.join(DIRECTORY)).unwrap();
    for (path, bytes) in image {
        fs::write(directory.join(path.strip_prefix(run.dir.path()).unwrap()), bytes).unwrap();
    }
}

#[test]
fn every_disk_that_a_crash_could_leave_is_opened_with_all_that_was_acknowledged() {
    let run = workload();
    let (directory, mut rng, mut images) = (fast_dir(), StdRng::seed_from_u64(1), 0);
    let (mut disk, mut before) = (DiskModel::default(), State { next_batch: 1, ..State::default() });
    for (step, WorkloadStep { operations, state: after }) in run.steps.iter().enumerate() {
        for moment in 0..=operations.len() {
            for image in disk.images(&mut rng) {
                write_image(&run, directory.path(), &image);
                check_recovery(directory.path(), &before, after, &format!("step {step}, moment {moment}"));
                images += 1;
            }
            if let Some(operation) = operations.get(moment) {
                disk.replay(operation);
            }
        }
        before = after.clone();
    }
    assert!(images > 1_000, "only {images} images");
}

/// Checks that the journal in `directory` reports the state `before` or `after` the interrupted step, and that a further batch survives
/// the next restart. `at` labels failures.
fn check_recovery(directory: &Path, before: &State, after: &State, at: &str) {
    let (mut journal, recovered) = open(directory);
    let found = actual_report(&journal, &recovered);
    assert!(
        [before.expected_report(), after.expected_report()].contains(&found),
        "{at}: {found:?} is neither {before:?} nor {after:?}"
    );
    let boot = journal.header().boot();
    assert!((before.boot + 1..=after.boot + 1).contains(&boot), "{at}: boot {boot}");
    let (storage_id, next) = (journal.header().storage_id(), journal.next_number());
    journal.append(&[accepted("z", 9_000)], Lsn(1)).unwrap();
    drop(journal);
    let (journal, recovered) = open(directory);
    let mut expected = found;
    expected.position = next;
    expected.pending.insert(address("z"), record(9_000));
    assert_eq!(actual_report(&journal, &recovered), expected, "{at}, one batch later");
    assert_eq!(journal.header().storage_id(), storage_id, "{at}");
}

/// A small journal of several segments, closed.
fn small_journal() -> Run {
    let mut run = Run::start();
    run.append(vec![Entry::Ceiling(Ballot(1_000)), accepted("a", 10)]);
    run.append(vec![accepted("b", 11)]);
    run.remember_peer(3);
    run.append(vec![Entry::Refused(address("a").shard, Ballot(9))]);
    run.reopen();
    run.append(vec![Entry::Committed(address("a"), Ballot(10))]);
    run.append(vec![accepted("c", 12), accepted("d", 13)]);
    run.journal().rotate(0).unwrap();
    run.remember_peer(4);
    run.append(vec![accepted("e", 14)]);
    run.append(vec![accepted("f", 15)]);
    run.append(vec![accepted("g", 16)]);
    run.journal = None;
    run
}

/// The journal's files, sorted by name, without the lock file.
fn journal_files(run: &Run) -> Image {
    let list = fs::read_dir(run.dir.path().join(DIRECTORY)).unwrap();
    let mut image: Image =
        list.map(|entry| entry.unwrap().path()).map(|path| (path.clone(), fs::read(path).unwrap())).collect();
    image.sort();
    image.retain(|(path, _)| !path.ends_with("lock"));
    image
}

/// Opens a corrupted image, and asserts that the journal reports damage or has lost nothing. `corruption` describes the case.
///
/// Corruption that reaches the journal's last batch looks like an unfinished write. In that case `last_intact_batch` is given, and the
/// journal may silently end there.
fn assert_reported_or_intact(
    run: &Run,
    directory: &Path,
    image: &Image,
    corruption: &str,
    last_intact_batch: Option<u64>,
) {
    write_image(run, directory, image);
    match Journal::open(config(directory), 1) {
        Err(JournalError::HeaderLost(_)) => {}
        Err(error) => panic!("{corruption}: {error}"),
        Ok((_, recovered)) if recovered.damage.is_some() => {}
        Ok((journal, recovered)) => {
            let found = actual_report(&journal, &recovered);
            let step_ending_with = |batch: u64| run.steps.iter().rfind(|step| step.state.next_batch == batch + 1);
            let is_complete = found == run.state.expected_report();
            let is_cut_short =
                last_intact_batch.and_then(step_ending_with).is_some_and(|step| found == step.state.expected_report());
            assert!(is_complete || is_cut_short, "{corruption} lost data, but was not reported: {found:?}");
        }
    }
}

/// Where the batches of the journal's newest segment lie.
struct NewestSegment {
    first_batch: u64,
    batch_offsets: Vec<usize>,
}

impl NewestSegment {
    /// Finds the batches by their magic number. `next_batch` is the number that follows the segment's last batch.
    fn new(bytes: &[u8], next_batch: u64) -> Self {
        let batch_offsets: Vec<_> = (0..bytes.len()).filter(|at| bytes[*at..].starts_with(b"OUTJ")).collect();
        Self { first_batch: next_batch - u64::try_from(batch_offsets.len()).unwrap(), batch_offsets }
    }

    /// The batch before the first one that the corrupted range touches. `None` unless the range reaches the segment's last batch.
    fn last_intact_batch(&self, corrupted: &Range<usize>) -> Option<u64> {
        if corrupted.end <= *self.batch_offsets.last()? {
            return None;
        }
        let intact_count = self.batch_offsets.iter().rposition(|offset| *offset <= corrupted.start)?;
        Some(self.first_batch + u64::try_from(intact_count).unwrap() - 1)
    }
}

/// Corrupts one bit of every byte, every block and every page of the synced data. Each is either reported or loses nothing. Only corruption
/// that reaches the very last batch looks like an unfinished write. Peers detect that case: they remember this journal's position.
#[test]
fn corruption_of_synced_data_is_reported_or_loses_nothing() {
    let run = small_journal();
    let (directory, intact) = (fast_dir(), journal_files(&run));
    assert_eq!(intact.len(), 4, "expected three segments and the header");
    // Only segments have a file name extension.
    let newest_index = intact.iter().rposition(|(path, _)| path.extension().is_some()).unwrap();
    let newest = NewestSegment::new(&intact[newest_index].1, run.state.next_batch);
    assert_eq!(newest.batch_offsets.len(), 3, "expected three batches in the newest segment");
    let mut cases = 0;
    for (index, (path, bytes)) in intact.iter().enumerate() {
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        let data_len = bytes.len() - bytes.iter().rev().take_while(|byte| **byte == 0).count();
        // Applies `change` to this range in a copy of the file, and checks the result.
        let mut check_corrupted = |what: &str, range: Range<usize>, change: &dyn Fn(&mut [u8])| {
            let mut image = intact.clone();
            let (_, contents) = &mut image[index];
            change(&mut contents[range.clone()]);
            let last_intact_batch = if index == newest_index { newest.last_intact_batch(&range) } else { None };
            assert_reported_or_intact(
                &run,
                directory.path(),
                &image,
                &format!("{name}: {what} {range:?}"),
                last_intact_batch,
            );
            cases += 1;
        };
        // Flip one bit in each byte, and in 32 bytes past the data. Runs of zeros within the data are skipped.
        let is_in_run_of_zeros = |at: usize| at < data_len && bytes[at..].iter().take(8).all(|byte| *byte == 0);
        for at in (0..data_len + 32).filter(|at| !is_in_run_of_zeros(*at)) {
            check_corrupted("a bit in", at..at + 1, &|bytes| bytes[0] ^= 1 << (at % 8));
        }
        for size in [BLOCK, 4096] {
            for at in (0..data_len).step_by(size) {
                let range = at..(at + size).min(bytes.len());
                check_corrupted("zeros in", range.clone(), &|bytes| bytes.fill(0));
                check_corrupted("ones in", range, &|bytes| bytes.fill(0xff));
            }
        }
    }
    assert!(cases > 1_500, "only {cases} corruptions were tried");
}

#[test]
fn the_loss_of_any_file_is_reported_or_loses_nothing() {
    let run = small_journal();
    let (directory, intact) = (fast_dir(), journal_files(&run));
    for lost in 0..intact.len() {
        let mut image = intact.clone();
        let (path, _) = image.remove(lost);
        assert_reported_or_intact(&run, directory.path(), &image, &format!("the loss of {}", path.display()), None);
    }
}

/// Regression: a process that was killed between a write and its sync left the batch only in the page cache. The next
/// process reported it to peers, and then lost it in a power failure.
#[test]
fn what_opening_relies_on_is_synced() {
    let mut run = Run::start();
    run.append(vec![accepted("a", 10)]);
    run.append(vec![accepted("b", 11)]);
    // Replay everything but the last sync, as if the process had been killed just before it.
    let mut before_kill: Vec<_> = run.steps.iter().flat_map(|step| step.operations.clone()).collect();
    let mut disk = DiskModel::default();
    assert!(matches!(before_kill.pop(), Some(DiskOperation::Sync(_))));
    before_kill.iter().for_each(|operation| disk.replay(operation));
    assert!(!disk.pending.is_empty());
    run.reopen();
    // Opening the journal must sync that batch, so that both votes survive a power failure.
    run.steps.last().unwrap().operations.iter().for_each(|operation| disk.replay(operation));
    assert!(disk.pending.is_empty(), "{:?}", disk.pending);
    let lost_power = fast_dir();
    write_image(&run, lost_power.path(), &disk.image(|_| Survival::Lost));
    let (_, recovered) = open(lost_power.path());
    assert_eq!((recovered.restored.pending.len(), recovered.damage), (2, None));
}

/// Regression: the directory's own entry was never synced, so a power failure could lose the whole journal.
#[test]
fn every_directory_on_the_path_to_the_journal_is_synced() {
    let dir = fast_dir();
    start_recording();
    let data = dir.path().join("var").join("data");
    drop(open(&data));
    let operations = take_operations();
    let synced = |path: &Path| {
        operations.iter().any(|operation| matches!(operation, DiskOperation::SyncDirectory(of) if of == path))
    };
    for path in [dir.path(), &dir.path().join("var"), &data] {
        assert!(synced(path), "{}: {operations:?}", path.display());
    }
}
