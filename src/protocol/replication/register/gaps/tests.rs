//! An exhaustive check of rule 17 of docs/protocol.md: every history of four writes on three keys, and every order in which a copy may
//! receive the records.
//!
//! Rule 17 says that a copy which holds only a part of a transaction has a *gap*, and so knows that it is inconsistent.
//!
//! - A record's *lineage* lists the latest ballots that it was built on. If it names a transaction that is newer than the local row, the
//!   copy has skipped that transaction, and opens a gap (`GapSet::left_by`). A lineage that does not reach the local row opens one too.
//! - A transaction's gap closes when all its records arrive together. Any gap closes at the end of a fetch that began after it opened.

use std::collections::HashSet;
use std::time::Duration;

use super::*;
use crate::clock::HybridClock;
use crate::replication::register::Lineage;
use crate::store::StoredRow;
use crate::store::update::Op;
use crate::types::Slot;

const KEYS: usize = 3;
const WRITES: usize = 4;
/// The keys that one write may have.
const KEY_SETS: [&[usize]; 5] = [&[0], &[1], &[0, 1], &[1, 2], &[0, 1, 2]];

/// The records of one round, with their keys.
type Write = Vec<(usize, Record)>;

/// A deliberate bug, which the search must find. This shows that each part of the rule is needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// Every record is taken to build directly on the local row.
    LineageIgnored,
    /// A lineage that does not reach back to the local row is taken to have skipped nothing.
    ShortLineageTrusted,
    /// A fetch also closes the gaps that opened after it began.
    FetchClosesItsOwnGaps,
}

/// One state of the search: a node's copy of the shard.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct ShardCopyState {
    /// How many writes of the history are chosen so far. Only those can arrive.
    chosen: usize,
    /// The ballot of each key's row in this copy.
    rows: [Ballot; KEYS],
    gaps: GapTracker,
    /// Set while a fetch is under way: how many writes were chosen when it began.
    fetching: Option<usize>,
}

/// Every sequence of `WRITES` writes. The digits of a history's number, in base `KEY_SETS.len()`, pick the keys of its writes.
fn histories() -> impl Iterator<Item = Vec<Write>> {
    (0..KEY_SETS.len().pow(WRITES as u32)).map(|mut number| {
        let mut clock = HybridClock::new(Slot::default(), Duration::MAX, Ballot::ZERO);
        // The ballot and the lineage of each key's latest record.
        let mut latest: [(Ballot, Lineage); KEYS] = Default::default();
        let mut write = || {
            let keys = KEY_SETS[number % KEY_SETS.len()];
            number /= KEY_SETS.len();
            // A ballot shows whether its round is a bundle. `1 << 40` is an arbitrary, fixed wall-clock time.
            let ballot = clock.issue_for(if keys.len() == 1 { RoundKind::Single } else { RoundKind::Bundle }, 1 << 40);
            let record = |&key: &usize| {
                latest[key] = (ballot, Lineage::built_on(latest[key].0, &latest[key].1));
                (key, Record { ballot, upd: ballot, op: Op::Del, lineage: latest[key].1.clone() })
            };
            keys.iter().map(record).collect()
        };
        (0..WRITES).map(|_| write()).collect()
    })
}

impl ShardCopyState {
    /// Whether the copy has this record, or a newer one of its key.
    fn has(&self, (key, record): &(usize, Record)) -> bool {
        self.rows[*key] >= record.ballot
    }

    /// The copy after all records of a write have arrived together.
    fn receive_write(&self, write: &Write, fault: Option<Fault>) -> Self {
        let (_, first_record) = &write[0];
        self.receive(write, Some(first_record.ballot), fault)
    }

    /// The copy after these records have arrived. `complete_round` is their ballot if they are all the records of their round.
    fn receive(&self, records: &[(usize, Record)], complete_round: Option<Ballot>, fault: Option<Fault>) -> Self {
        let mut copy = self.clone();
        for (key, record) in records {
            let local = copy.rows[*key];
            let stored =
                Stored { row: Some(StoredRow { op: Op::Del, upd: local, ballot: local }), floor: Ballot::ZERO };
            let mut record = record.clone();
            match fault {
                // Pretend that the record was built directly on the local row.
                Some(Fault::LineageIgnored) => record.lineage.0 = [local].into(),
                // Pretend that the local row comes right after the end of the lineage.
                Some(Fault::ShortLineageTrusted) => record.lineage.0 = [&*record.lineage.0, &[local]].concat().into(),
                _ => {}
            }
            copy.gaps.open(GapSet::left_by(&record, &stored, complete_round.as_slice()));
            copy.rows[*key] = local.max(record.ballot);
        }
        copy.gaps.close(complete_round.as_slice());
        copy
    }

    /// The states one step later: another write is chosen, a write arrives in full, one record arrives with any prefix of its lineage, or a
    /// fetch from a majority begins or ends.
    fn successors(&self, history: &[Write], fault: Option<Fault>) -> Vec<Self> {
        let mut next = vec![Self { chosen: history.len().min(self.chosen + 1), ..self.clone() }];
        for write in &history[..self.chosen] {
            next.push(self.receive_write(write, fault));
            for (key, record) in write {
                for lineage_len in 0..=record.lineage.len() {
                    let lineage = Lineage(record.lineage.0[..lineage_len].into());
                    next.push(self.receive(&[(*key, Record { lineage, ..record.clone() })], None, fault));
                }
            }
        }
        // A fetch may also begin in place of one that failed.
        let mut begun = Self { fetching: Some(self.chosen), ..self.clone() };
        begun.gaps.begin_fetch();
        // A fetch can end once the copy has every write that was chosen when the fetch began.
        if self.fetching.is_some_and(|chosen| history[..chosen].iter().flatten().all(|part| self.has(part))) {
            let ending = if fault == Some(Fault::FetchClosesItsOwnGaps) { &begun } else { self };
            let mut ended = Self { fetching: None, ..ending.clone() };
            ended.gaps.end_fetch();
            next.push(ended);
        }
        next.push(begun);
        next
    }
}

/// Visits every reachable state, and returns their number. Stops with `Err` and the number so far at a copy that holds only part of a
/// transaction but has no gap.
fn search(fault: Option<Fault>) -> Result<usize, usize> {
    let mut states = 0;
    for history in histories() {
        let (mut seen, mut to_visit) = (HashSet::new(), vec![ShardCopyState::default()]);
        while let Some(copy) = to_visit.pop() {
            states += 1;
            let is_partly_held = |write: &Write| write.iter().any(|part| copy.has(part) != copy.has(&write[0]));
            if !copy.gaps.is_inconsistent() && history.iter().any(is_partly_held) {
                return Err(states);
            }
            to_visit.extend(copy.successors(&history, fault).into_iter().filter(|next| seen.insert(next.clone())));
        }
    }
    Ok(states)
}

#[test]
#[ignore = "long"]
fn a_copy_without_gaps_holds_no_part_of_a_transaction() {
    println!("{} states", search(None).unwrap());
    for fault in [Fault::LineageIgnored, Fault::ShortLineageTrusted, Fault::FetchClosesItsOwnGaps] {
        println!("{fault:?}: found after {} states", search(Some(fault)).unwrap_err());
    }
}

/// All writes arrive complete, but in reverse order. The gaps that this opens must close by themselves.
#[test]
fn writes_that_overtake_each_other_need_no_fetch() {
    for history in histories() {
        let has_bundles = history.iter().any(|write| write.len() > 1);
        let mut copy = ShardCopyState::default();
        for write in history.iter().rev() {
            copy = copy.receive_write(write, None);
            assert!(
                has_bundles || !copy.gaps.is_inconsistent(),
                "a history without transactions must never open a gap"
            );
        }
        assert!(!copy.gaps.is_inconsistent(), "{history:?}");
    }
}
