//! Adds leases to the worlds of writers, as `checks/model.rs` adds checks.
//!
//! To writers a held Accept is a slow message, so leases need no steps of their own. Each row that a copy has ever had gets a holder,
//! which asks every replica in every state. Its terms never end, and it hears of a recall only in the step of the vote.
//! Once its row has been a wrong answer, leases must never answer for it.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::rc::Rc;

use super::*;
use crate::replication::register::Address;
use crate::replication::register::checks::model::{KeyOnNode, Writers};
use crate::replication::register::checks::{Check, CheckAnswer};
use crate::replication::register::model::fingerprint::Fingerprint;

const NOW: Duration = Duration::ZERO;
const EPOCH: u8 = 1;

/// A recall that is left out on purpose.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::replication::register) enum MissedRecall {
    OfAbsentKey,
    ForDeletion,
    /// For a record whose version is older than its round, as that of a local write is.
    ForOlderVersion,
    /// The leases are forgotten with the shard's file.
    AfterLostFile,
}

#[derive(Clone, Hash)]
struct HeldRow {
    /// The index of its holder.
    holder: usize,
    /// The version of the value that a reader would answer.
    answer: Option<Ballot>,
    was_wrong: bool,
    /// The replicas that have granted it, and not recalled it.
    grantors: BTreeSet<usize>,
}

#[derive(Clone, Default)]
struct EagerHolders {
    /// The ballot of the key's latest chosen record, and its version if it has a value.
    truth: (Ballot, Option<Ballot>),
    rows: BTreeMap<ReadVersion, HeldRow>,
    holders: Vec<Rc<LeaseHolder>>,
    grantors: Vec<Rc<LeaseGrantor>>,
}

impl EagerHolders {
    /// Shows replica `n`'s grantor the Accepts of one step. A record that was chosen before may have come by repair, which recalls nothing.
    fn on_step(
        &mut self,
        n: usize,
        [before, after]: [&KeyOnNode<'_>; 2],
        address: &Address,
        fault: Option<MissedRecall>,
    ) {
        if fault == Some(MissedRecall::AfterLostFile) && after.acceptor.has_lost(&address.shard) {
            Rc::make_mut(&mut self.grantors[n]).leased.clear();
        }
        let row = after.stored.row.clone().map(|row| after.acceptor.record_of(address, row));
        for vote in after.acceptor.voted_records(address).chain(&row) {
            let is_missed = match fault {
                Some(MissedRecall::OfAbsentKey) => before.stored.row.is_none(),
                Some(MissedRecall::ForDeletion) => vote.op == Op::Del,
                Some(MissedRecall::ForOlderVersion) => vote.upd < vote.ballot,
                _ => false,
            };
            let is_known = before.acceptor.voted_records(address).any(|known| known.ballot == vote.ballot);
            if is_missed || is_known || vote.ballot <= self.truth.0 {
                continue;
            }
            let grantor = Rc::make_mut(&mut self.grantors[n]);
            let Some(awaited) = grantor.on_accept(NOW, &address.shard, [(&address.key, vote, &before.stored)]) else {
                continue;
            };
            for (holder, recall) in grantor.take_recalls() {
                let answer = deliver_notice(Rc::make_mut(&mut self.holders[holder]), n, recall);
                let Some(LeaseMessage::Confirm(id, upto)) = answer else { panic!("a recall is not confirmed") };
                grantor.on_confirm(NOW, id, upto);
                self.rows.values_mut().find(|row| row.holder == holder).unwrap().grantors.remove(&n);
            }
            assert!(grantor.is_released(NOW, awaited));
            // Safety must not depend on the pause before a key is leased again.
            grantor.recalled.clear();
        }
    }

    /// Reads and asks in one more state.
    fn observe(&mut self, world: &impl Writers, views: &[KeyOnNode<'_>], address: &Address) {
        if let Some(record) = world.chosen(address) {
            self.truth = self.truth.max((record.ballot, record.op.value().map(|_| record.upd)));
        }
        self.grantors.resize_with(views.len(), || Rc::new(LeaseGrantor::new(0, AMPLE_BYTES)));
        for stored in
            views.iter().flat_map(|view| [view.stored.clone(), Stored { row: None, floor: view.stored.floor }])
        {
            // By the reader's clock nothing has expired.
            self.rows.entry(ReadVersion::of(&address.key, &stored, 0).unwrap()).or_insert_with(|| {
                let (holder, epoch) = (self.holders.len(), Some((EPOCH.into(), world.quorums(EPOCH).into())));
                self.holders.push(Rc::new(LeaseHolder::new(HolderId(holder as u64), epoch, AMPLE_BYTES)));
                let answer = stored.row.and_then(StoredRow::into_row).map(|row| row.upd);
                HeldRow { holder, answer, was_wrong: false, grantors: BTreeSet::new() }
            });
        }
        let (replicas, epoch) = (world.quorums(EPOCH).replicas(), EPOCH.into());
        for (read, row) in &mut self.rows {
            row.was_wrong |= row.answer != self.truth.1;
            let check = Check { id: 0, epoch, shard: address.shard.clone(), versions: vec![read.clone()] };
            for &n in &replicas {
                let vouch = |check: &Check| views[n].acceptor.on_check(check, epoch, |_| Some(views[n].stored.clone()));
                if !row.grantors.contains(&n) && vouch(&check) == CheckAnswer::VouchesExcept(Vec::new()) {
                    let wanted = Some(ShardVersions(check.shard.clone(), check.versions.clone()));
                    let (from, request) =
                        ((row.holder, HolderId(row.holder as u64)), LeaseRequest { epoch, sent_at: (0, 0), wanted });
                    let grant = Rc::make_mut(&mut self.grantors[n]).on_request(NOW, from, request, Some(epoch), vouch);
                    deliver_notice(Rc::make_mut(&mut self.holders[row.holder]), n, grant.unwrap());
                    row.grantors.insert(n);
                }
            }
        }
    }

    /// A row that leases answer for, among those that were wrong or those that were not.
    fn leased(&self, address: &Address, was_wrong: bool) -> Option<&ReadVersion> {
        let is_leased = |(read, row): &(&ReadVersion, &HeldRow)| {
            reads_by_lease(&mut LeaseHolder::clone(&self.holders[row.holder]), at(NOW), &address.shard, read)
        };
        self.rows.iter().filter(|(_, row)| row.was_wrong == was_wrong).find(is_leased).map(|(read, _)| read)
    }
}

/// Visits every state of the world with its holders. Returns their number, or the first wrong read.
fn search<W: Writers>(first: W, address: &Address, fault: Option<MissedRecall>) -> Result<usize, String> {
    let mut holders = EagerHolders::default();
    holders.observe(&first, &first.views(address), address);
    let (mut visited, mut frontier, mut can_read) = (HashSet::new(), vec![(first, holders)], false);
    while let Some((world, holders)) = frontier.pop() {
        if let Some(read) = holders.leased(address, true) {
            return Err(format!("{read:?} is leased; chosen is {:?}", holders.truth));
        }
        can_read = can_read || holders.leased(address, false).is_some();
        let before = world.views(address);
        for next in world.successors() {
            let (mut holders, after) = (holders.clone(), next.views(address));
            (0..after.len()).for_each(|n| holders.on_step(n, [&before[n], &after[n]], address, fault));
            holders.observe(&next, &after, address);
            let leased_keys: Vec<_> = holders.grantors.iter().map(|grantor| grantor.leased_keys()).collect();
            if visited.insert(Fingerprint::of(&(next.state_hash(), holders.truth, &holders.rows, leased_keys))) {
                frontier.push((next, holders));
            }
        }
    }
    assert!(can_read, "leases never answer");
    Ok(visited.len())
}

/// Searches the whole world, and then once more with each fault, which must lead to a wrong read.
pub(in crate::replication::register) fn holds_but_for(
    name: &str,
    first: &(impl Writers + Clone),
    address: &Address,
    faults: &[MissedRecall],
) {
    println!("| {name} | {} |", search(first.clone(), address, None).unwrap_or_else(|why| panic!("{name}: {why}")));
    for fault in faults {
        assert!(search(first.clone(), address, Some(*fault)).is_err(), "{name}: {fault:?} is not caught");
    }
}
