//! Adds every possible checked read of one key to the worlds of the model checks, on the real code of readers and replicas.
//!
//! A check changes nothing on a replica, so it needs no steps of its own. Instead the readers are as unlucky as can be. They may hold
//! any row that a copy has ever had. From the first moment at which that row is a wrong answer, they ask every replica in every state
//! and epoch, and keep each answer in their favour. No such read may ever be confirmed.
//!
//! So a confirmed row was right at *every* moment between its read and its check. That is why reads of several keys see one moment.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use super::*;
use crate::cluster::membership::Quorums;
use crate::replication::register::model::fingerprint::Fingerprint;
use crate::replication::register::{AcceptorConfig, LocalWrite, Record, Restored};
use crate::store::{StoredRow, is_flushed};
use crate::types::Ballot;

/// More states than any world has.
const STATES_MAX: usize = 1_500_000;

/// A part of rule 19 that is left out on purpose. `tests.rs` has those about the order of reading and asking.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::replication::register) enum Shortcut {
    OneReplicaIsEnough,
    /// A replica compares its row, but not its open vote or write intent.
    OnlyRowsCompared,
    OpenVoteShown,
    LocalWriteShown,
    ExpiredValueIsAbsent,
    NoRowIsNothingNewer,
    FloorIsAVersion,
    VouchesWithoutFile,
    VouchesForAnotherEpoch,
    /// Rule 31: a replica compares its row as it is, although a flush has deleted it.
    VouchesForFlushedRow,
    /// In the joint epoch, the majority of this epoch is enough.
    JointEpochCountsAs(u8),
}

/// What one node has of the key.
pub(in crate::replication::register) struct KeyOnNode<'a> {
    pub(crate) acceptor: &'a Acceptor,
    pub(crate) stored: Stored,
    pub(crate) local_write: Option<LocalWrite>,
    pub(crate) epoch: u8,
    pub(crate) time: i64,
    /// The version of the flush that is in force on this node, or zero.
    pub(crate) flush_version: Ballot,
}

/// One state of a model of writers.
pub(in crate::replication::register) trait Writers: Sized {
    fn successors(&self) -> Vec<Self>;
    fn state_hash(&self) -> u128;
    fn views(&self, address: &Address) -> Vec<KeyOnNode<'_>>;
    /// The key's highest record that is seen to be chosen in this state, whether or not a node knows that.
    fn chosen(&self, address: &Address) -> Option<Record>;
    fn quorums(&self, epoch: u8) -> Quorums;
    /// The version of the flush that has taken effect, or zero.
    fn flush_version(&self) -> Ballot {
        Ballot::ZERO
    }
}

#[derive(Clone, Default, Hash)]
struct UnluckyReaders {
    /// The ballot of the key's latest chosen record, and its version if it has a value.
    truth: (Ballot, Option<Ballot>),
    /// What readers may have read, each with the version of the value that they would answer, and that of the flush that their
    /// node had in force.
    held: BTreeSet<(ReadVersion, Option<Ballot>, Ballot)>,
    /// The reads that have been wrong, each with the epochs and replicas that have vouched for it since.
    wrong: BTreeMap<ReadVersion, BTreeSet<(u8, usize)>>,
}

impl KeyOnNode<'_> {
    /// What a reader finds in this copy, and in an empty one with the same GC floor.
    fn reads(
        &self,
        address: &Address,
        shortcut: Option<Shortcut>,
    ) -> impl Iterator<Item = (ReadVersion, Option<Ballot>, Ballot)> {
        let row = |upd, op| StoredRow { op, upd, ballot: upd };
        let shown = match shortcut {
            Some(Shortcut::OpenVoteShown) => {
                self.acceptor.peek(address, &self.stored).map(|vote| row(vote.upd, vote.op))
            }
            Some(Shortcut::LocalWriteShown) => self.local_write.clone().map(|write| row(write.upd, write.op)),
            Some(Shortcut::ExpiredValueIsAbsent) => {
                let has_expired = |row: &&StoredRow| row.op.value().is_some_and(|value| value.has_expired(self.time));
                self.stored.row.as_ref().filter(has_expired).map(|expired| row(expired.upd, Op::Del))
            }
            _ => None,
        };
        [shown.or(self.stored.row.clone()), None].into_iter().filter_map(move |row| {
            let stored = Stored { row, floor: self.stored.floor }.after_flush(self.flush_version);
            let mut read = ReadVersion::of(&address.key, &stored, self.time)?;
            if shortcut == Some(Shortcut::FloorIsAVersion) {
                read.upd = read.upd.max(read.absent_as_of);
            }
            Some((read, stored.row.and_then(StoredRow::into_row).map(|row| row.upd), self.flush_version))
        })
    }

    fn vouches(&self, address: &Address, read: &ReadVersion, epoch: u8, shortcut: Option<Shortcut>) -> bool {
        let check = Check { id: 1, epoch: epoch.into(), shard: address.shard.clone(), versions: vec![read.clone()] };
        let (mut tampered, mut stored, mut own_epoch) = (None, self.stored.clone(), self.epoch);
        match shortcut {
            Some(Shortcut::OnlyRowsCompared) => {
                tampered = Some(Acceptor::new(AcceptorConfig::default(), Restored::default()));
            }
            Some(Shortcut::VouchesWithoutFile) => tampered.insert(self.acceptor.clone()).refused_upto_by_shard.clear(),
            Some(Shortcut::NoRowIsNothingNewer) => stored.floor = Ballot::ZERO,
            Some(Shortcut::VouchesForAnotherEpoch) => own_epoch = epoch,
            _ => {}
        }
        if shortcut != Some(Shortcut::VouchesForFlushedRow) {
            stored = stored.after_flush(self.flush_version);
        }
        let answer =
            tampered.as_ref().unwrap_or(self.acceptor).on_check(&check, own_epoch.into(), |_| Some(stored.clone()));
        answer == CheckAnswer::VouchesExcept(Vec::new())
    }
}

/// Whether a reader confirms the read once these replicas have vouched.
fn is_confirmed(
    address: &Address,
    read: &ReadVersion,
    quorums: Quorums,
    vouchers: impl Iterator<Item = usize>,
) -> bool {
    let targets =
        CheckTargets { epoch: 0, available: quorums.replicas(), replica_set: Arc::new(quorums.into()), me: None };
    let mut checker = Checker::new(0);
    checker.add(Duration::ZERO, address.shard.clone(), vec![read.clone()], Duration::MAX, ());
    checker.flush(Duration::ZERO, |_| targets.clone());
    vouchers.for_each(|from| checker.on_answer(Duration::ZERO, from, 1, &CheckAnswer::VouchesExcept(Vec::new())));
    checker.take_actions().iter().any(|action| matches!(action, CheckAction::End((), CheckOutcome::Confirmed)))
}

impl UnluckyReaders {
    /// Reads and asks in one more state. Fails if a wrong read is confirmed.
    fn observe(&mut self, world: &impl Writers, address: &Address, shortcut: Option<Shortcut>) -> Result<(), String> {
        if let Some(record) = world.chosen(address) {
            self.truth = self.truth.max((record.ballot, record.op.value().map(|_| record.upd)));
        }
        let views = world.views(address);
        self.held.extend(views.iter().flat_map(|view| view.reads(address, shortcut)));
        // A node may have a flush in force before a majority has. Its checks are of that epoch, and so succeed only after the flush.
        let truth_after =
            |flush: Ballot| self.truth.1.filter(|upd| !is_flushed(*upd, flush.max(world.flush_version())));
        for (read, ..) in self.held.iter().filter(|(_, answer, flush)| *answer != truth_after(*flush)) {
            self.wrong.entry(read.clone()).or_default();
        }
        for (read, vouchers) in &mut self.wrong {
            for (n, view) in views.iter().enumerate() {
                for epoch in 1..=view.epoch {
                    if !view.vouches(address, read, epoch, shortcut) || !vouchers.insert((epoch, n)) {
                        continue;
                    }
                    let quorums = match shortcut {
                        Some(Shortcut::OneReplicaIsEnough) => Quorums::majority_of([n]),
                        Some(Shortcut::JointEpochCountsAs(other)) if epoch == 2 => world.quorums(other),
                        _ => world.quorums(epoch),
                    };
                    let of_epoch = vouchers.iter().filter(|(of, _)| *of == epoch).map(|(_, n)| *n);
                    if is_confirmed(address, read, quorums, of_epoch) {
                        return Err(format!("{read:?} is confirmed by {vouchers:?}; chosen is {:?}", self.truth));
                    }
                }
            }
        }
        Ok(())
    }

    /// Whether a read of a chosen record would be confirmed now.
    fn can_read(&self, world: &impl Writers, address: &Address) -> bool {
        let views = world.views(address);
        let epoch = views[0].epoch;
        self.held.iter().filter(|(read, ..)| read.upd > Ballot::ZERO).any(|(read, ..)| {
            let vouchers = (0..views.len()).filter(|n| views[*n].vouches(address, read, epoch, None));
            is_confirmed(address, read, world.quorums(epoch), vouchers)
        })
    }
}

/// Visits every state of the world with its readers. Returns their number, or the first wrong read.
pub(in crate::replication::register) fn search<W: Writers>(
    first: W,
    address: &Address,
    shortcut: Option<Shortcut>,
) -> Result<usize, String> {
    let (mut visited, mut frontier, mut can_read) = (HashSet::new(), vec![(first, UnluckyReaders::default())], false);
    while let Some((world, mut readers)) = frontier.pop() {
        readers.observe(&world, address, shortcut)?;
        if visited.insert(Fingerprint::of(&(world.state_hash(), &readers))) {
            can_read = can_read || readers.can_read(&world, address);
            frontier.extend(world.successors().into_iter().map(|next| (next, readers.clone())));
            assert!(visited.len() < STATES_MAX, "the world is not small any more");
        }
    }
    assert!(can_read, "no read is ever confirmed");
    Ok(visited.len())
}
