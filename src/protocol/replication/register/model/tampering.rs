//! Wrappers that the model calls in place of the acceptor's and the proposer's own functions. Each makes the real call, and tampers with
//! it if the scenario injects a `Fault` there. With `fault` as `None`, it only passes the call on.
//!
//! - A `Sealed` answer may be sent only once the journal is durable up to a given position, an `Lsn`.
//! - `Promised` answers a Prepare, and `Held` a quorum Read. Both carry the acceptor's `Vote`: its highest record.
//! - A *try* is one evaluation of a client's update that was sent out for votes. A round's *history* holds all its tries so far.

use std::time::Duration;

use super::faults::Fault;
use super::node::{EXPIRY, Node, START_NANOS, address, record_of};
use super::scenario::delete_if_expired;
use crate::clock::Now;
use crate::replication::register::acceptor::{Acceptor, PendingVote};
use crate::replication::register::proposer::Proposer;
use crate::replication::register::{
    Address, Body, BrokenRule, Durable, Entry, Lineage, LocalWrite, Lsn, Message, Record, Restored, Sealed, Vote,
};
use crate::store::update::{Op, Update};
use crate::types::Ballot;

/// How much later the ballot of `DirectAtLaterBallot` is.
const LATER_NANOS: i64 = 4_000_000;

/// Opens a sealed answer at once, without waiting for the sync that it needs.
fn unseal<T>(sealed: Sealed<T>) -> T {
    sealed.open(Durable::synced(Lsn(u64::MAX))).unwrap_or_else(|_| unreachable!("nothing is sealed for longer"))
}

/// Lets an answer leave at once: journal position 0 is always durable.
fn without_waiting<T>(sealed: Sealed<T>) -> Sealed<T> {
    Sealed::new(Lsn(0), unseal(sealed))
}

/// Lets the node's acceptor answer a Prepare. The value of `proposer_version`, which the proposer has, need not be sent.
pub(super) fn prepare(
    fault: Option<Fault>,
    node: &mut Node,
    address: &Address,
    ballot: Ballot,
    proposer_version: Option<Ballot>,
) -> Result<Sealed<Body>, BrokenRule> {
    let (now, stored) = (node.now(), node.stored_state_with_fault(fault));
    let sealed = node.acceptor.on_prepare(now, address, ballot, proposer_version, &stored)?;
    Ok(match (fault, unsynced_vote(node, address)) {
        (Some(Fault::OldValueWhileUnflushed), Some(unsynced)) => {
            let body = match unseal(sealed) {
                Body::Promised { ballot, vote } if vote.ballot() == unsynced => {
                    Body::Promised { ballot, vote: vote_on_disk(node, address, proposer_version) }
                }
                body => body,
            };
            // The promise still waits for its ceiling to be durable.
            node.acceptor.seal(ballot, now, body)
        }
        (Some(Fault::CeilingAfterTheReply), None) => without_waiting(sealed),
        _ => sealed,
    })
}

/// The ballot of the node's vote, if that is in the journal but not yet synced.
fn unsynced_vote(node: &Node, address: &Address) -> Option<Ballot> {
    let pending = node.acceptor.keys.get(address)?.pending.as_ref()?;
    (pending.lsn > node.durable_lsn()).then_some(pending.record.ballot)
}

/// What the node's disk holds: a synced vote if that is newer than the row, else the row, else nothing.
fn vote_on_disk(node: &Node, address: &Address, proposer_version: Option<Ballot>) -> Vote {
    let row = node.row();
    if let Some(synced) = node.disk.pending.get(address)
        && row.as_ref().is_none_or(|row| row.ballot < synced.ballot)
    {
        let is_chosen = false;
        return Vote::of_record(synced, is_chosen, proposer_version);
    }
    row.map_or(Vote::Absent(Ballot::ZERO), |row| Vote::of_row(&row, Lineage::default(), proposer_version))
}

/// Lets the node's acceptor answer a quorum read. `round` identifies the request.
pub(super) fn read(
    fault: Option<Fault>,
    node: &mut Node,
    address: &Address,
    round: Ballot,
    proposer_version: Option<Ballot>,
) -> Sealed<Body> {
    let sealed = node.acceptor.on_read(address, round, proposer_version, &node.stored_state_with_fault(fault));
    match fault {
        Some(Fault::UnflushedRead) => without_waiting(sealed),
        _ => sealed,
    }
}

/// What a node proposes for a client that requested `update`.
pub(super) fn proposed_update(fault: Option<Fault>, update: &Update) -> Update {
    let drops_condition = fault == Some(Fault::UnconditionalExpiryDelete) && *update == delete_if_expired();
    if drops_condition { Update::del() } else { update.clone() }
}

/// Passes an acceptor's answer to a proposer, falsified first if the fault calls for that.
pub(super) fn pass_answer(fault: Option<Fault>, proposer: &mut Proposer, now: Now, from: usize, message: Message) {
    let Message { address, mut body } = message;
    match (fault, &mut body) {
        // The vote claims that its record is chosen.
        (Some(Fault::AnswerFromUnchosenBase), Body::Promised { vote: Vote::Record { chosen, .. }, .. })
        | (Some(Fault::ReadFromUnchosenVote), Body::Held { vote: Vote::Record { chosen, .. }, .. }) => {
            *chosen = true;
        }
        // The initial value, whose version has the time `START_NANOS`, has expired. Report it as deleted, so that no round deletes it.
        (Some(Fault::ExpiryNotWritten), Body::Held { round, vote: Vote::Record { upd, op, .. } })
            if EXPIRY.is_past(round.nanos()) && upd.nanos() == START_NANOS =>
        {
            *op = Some(Op::Del);
        }
        // The record seems to be the key's first, built on no earlier try.
        (Some(Fault::LineageIgnored), Body::Promised { vote: Vote::Record { lineage, .. }, .. }) => {
            *lineage = Lineage([Ballot::ZERO].into());
        }
        _ => {}
    }
    proposer.on_message(now, from, Message { address, body });
    forget_tries(fault, proposer);
}

/// Makes the proposer forget some or all of its earlier tries (the faults of rule 4). Called after anything that may start a retry.
pub(super) fn forget_tries(fault: Option<Fault>, proposer: &mut Proposer) {
    let Some(round) = proposer.keys.values_mut().next().and_then(|queue| queue.round.as_mut()) else { return };
    let Some(history) = &mut round.earlier_tries else { return };
    match fault {
        Some(Fault::RetryAlwaysReapplies) => {
            round.updates.extend(history.updates());
            round.earlier_tries = None;
        }
        // Keep only the last try.
        Some(Fault::EarlierTriesForgotten) => drop(history.tries.drain(..history.tries.len() - 1)),
        // Keep only the last ballot of the last try.
        Some(Fault::OnlyLastBallotChecked) => {
            drop(history.tries.drain(..history.tries.len() - 1));
            for last_try in &mut history.tries {
                drop(last_try.ballots.drain(..last_try.ballots.len() - 1));
                last_try.upd = last_try.ballots[0];
            }
        }
        _ => {}
    }
}

/// Begins a round of a node, as [`Proposer::start`] does. `outbox_version` is the version of its waiting local write, or zero.
pub(super) fn start_round(fault: Option<Fault>, node: &mut Node, address: &Address, outbox_version: Ballot) {
    let (now, stored) = (node.now(), node.stored_state());
    let breaks_direct_rounds =
        matches!(fault, Some(Fault::DirectBallotReused | Fault::DirectAfterOtherNode | Fault::DirectAtLaterBallot));
    if breaks_direct_rounds && let Some(row) = &stored.row {
        start_faulty_direct_round(fault, node, address, record_of(row));
    } else {
        node.proposer.start(now, address, &mut node.acceptor, &stored, outbox_version);
    }
}

/// Begins a *direct round*, one without a Prepare, on `base`. It bypasses the acceptor, which would remember the ballot as used.
fn start_faulty_direct_round(fault: Option<Fault>, node: &mut Node, address: &Address, base: Record) {
    let now = node.now();
    let direct_ballot = match fault {
        Some(Fault::DirectAtLaterBallot) => Some(node.proposer.clock.issue(now.wall + LATER_NANOS)),
        _ => base.ballot.adjacent(),
    };
    let may_skip_prepare = node.proposer.clock.is_own(base.ballot) || fault == Some(Fault::DirectAfterOtherNode);
    node.proposer.begin_round(now, address, Some(base), direct_ballot.filter(|_| may_skip_prepare));
}

/// The state that a restarted acceptor is given. Its promise floor starts at `ceiling`, so with zero it refuses nothing.
pub(super) fn restored(fault: Option<Fault>, restored: Restored) -> Restored {
    let ceiling = if fault == Some(Fault::NoFloorAfterRestart) { Ballot::ZERO } else { restored.ceiling };
    Restored { ceiling, ..restored }
}

/// Drops all of an acceptor's promises, as it drops the older ones when it has too many. That should raise its promise floor.
pub(super) fn evict_promises(fault: Option<Fault>, acceptor: &mut Acceptor) {
    let floor = acceptor.promise_floor;
    let latest = acceptor.keys.values().map(|state| state.promised).max();
    acceptor.forget_promises(latest.unwrap_or_default());
    if fault == Some(Fault::PromisesEvictedWithoutFloor) {
        acceptor.promise_floor = floor;
    }
}

/// The vote that `UnchosenRecordCopiedAsVote` would copy from this node: one that is on its disk, and not known to be chosen.
fn durable_open_vote(from: &Node) -> Option<(&Address, &Record)> {
    let unchosen = |pending: &&PendingVote| !pending.chosen && pending.lsn <= from.durable_lsn();
    let (address, key) = from.acceptor.keys.iter().next()?;
    Some((address, &key.pending.as_ref().filter(unchosen)?.record))
}

/// Whether `from` has such a vote, and the vote and the row of `to` both have lower ballots.
pub(super) fn can_copy_vote(from: &Node, to: &Node) -> bool {
    let Some((address, record)) = durable_open_vote(from) else { return false };
    let pending = to.acceptor.keys.get(address).and_then(|key| key.pending.as_ref());
    pending.is_none_or(|pending| pending.record.ballot < record.ballot)
        && to.row().is_none_or(|row| row.ballot < record.ballot)
}

/// `LocalWriteStoredAsVote`: stores a local write as a vote, with its version as the ballot.
pub(super) fn store_as_vote(node: &mut Node, write: &LocalWrite) {
    let LocalWrite { upd, op } = write.clone();
    plant_vote(node, &address(), Record { ballot: upd, upd, op, lineage: Lineage::default() });
}

/// `UnchosenRecordCopiedAsVote`: makes the open vote of `from` a vote of `to`.
pub(super) fn copy_vote(from: &Node, to: &mut Node) {
    let Some((address, record)) = durable_open_vote(from) else { return };
    plant_vote(to, address, record.clone());
}

/// Journals a vote for the record, whatever the acceptor has promised.
fn plant_vote(node: &mut Node, address: &Address, record: Record) {
    let lsn = node.acceptor.append(Entry::Accepted(address.clone(), record.clone()));
    node.acceptor.set_pending(address, PendingVote { record, lsn, chosen: false, since: Duration::ZERO });
}
