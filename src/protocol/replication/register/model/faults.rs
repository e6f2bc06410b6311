//! Injected faults: one switch for each way to break a rule of docs/protocol.md. Each breaks a rule from outside the
//! register's code, which stays unchanged. A model check that cannot catch these proves nothing.
//!
//! The model calls the functions below in place of the acceptor's and the proposer's own. Each makes the real call, and then tampers with
//! the result if `fault` names it. With `fault` as `None` it only passes the call on. A *try* is one evaluation of a client's update that
//! was sent out for votes. The *base* is the highest record that a majority reported, and its *lineage* lists the ballots that it was built
//! on.

use std::time::Duration;

use super::node::{EXPIRY, Node, WALL, address, chosen};
use super::scenario::collect;
use crate::clock::Now;
use crate::replication::register::acceptor::{Acceptor, PendingVote};
use crate::replication::register::proposer::Proposer;
use crate::replication::register::{
    Address, Body, BrokenRule, Durable, Entry, Lineage, LocalWrite, Lsn, Message, Record, Restored, Sealed, Vote,
};
use crate::store::update::{Op, Update};
use crate::types::Ballot;

/// How much later a renumbered round is, in nanoseconds.
const LATER: i64 = 4_000_000;

/// A broken rule, with its number in docs/protocol.md. A vote is *open* until it is known to be chosen, and *settled* once that is decided.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Fault {
    /// Rule 1: a Prepare is answered with what the disk holds while an accept is on its way there.
    OldValueWhileUnflushed,
    /// Rule 2: the ceiling is made durable after the promise has left.
    CeilingAfterTheReply,
    /// Rule 2: a restart forgets promises and refuses nothing.
    NoFloorAfterRestart,
    /// Rule 2: old promises are dropped without raising the promise floor, up to which every ballot is refused.
    ForgettingSilently,
    /// Rule 4: a retry evaluates its update again, whatever the base shows.
    AlwaysApplyingAgain,
    /// Rule 4: a retry looks for its ballot only in the base itself, not in the base's lineage.
    BaseAlone,
    /// Rule 4: a retry looks only for the last ballot that it sent out.
    LatestAttemptAlone,
    /// Rule 4: a retry forgets all tries but its last, although another proposer may still find an earlier one on a minority.
    BypassedTryForgotten,
    /// Rule 4: an answer is given on a base that may not be chosen.
    UnprovenBase,
    /// Rule 5 (a direct round skips the Prepare): a node uses the same ballot for two direct rounds.
    DirectTwice,
    /// Rule 5: a direct round follows another node's record.
    DirectOfAnother,
    /// Rule 5: a direct round uses a later ballot than the one right after its record's.
    DirectRenumbered,
    /// Rule 6: a Read is answered with what is not yet on disk.
    UnflushedRead,
    /// Rule 6: a Read's highest vote is answered without completing it.
    HighestWithoutCompleting,
    /// Rule 8: a record not known to be chosen is copied, and counts as a vote.
    CopiedAsAVote,
    /// Rule 9: a local write is taken for a vote of its node, whatever that has promised or voted for.
    MergedPastPromises,
    /// Rule 9: a local write is proposed without the condition that the key's current version is lower.
    DrainedWithoutCondition,
    /// Rule 9: a write after a local write uses a direct round whose ballot is below that local write.
    DirectBelowLocalWrite,
    /// Rule 13: a disk goes on voting without its shard's file.
    VotesWithoutFile,
    /// Rule 13: a disk that lost its file counts itself towards the quorum that restores it.
    RegainedFromOne,
    /// Rule 13: a replica sends rows to the node that lost its file before its own open votes are settled.
    RegainedUnsettled,
    /// Rule 13: the node that lost its file votes again before the restored rows are on its disk.
    RegainedUnsynced,
    /// Rule 15: an expired value is answered as absent, and its deletion is not written.
    ExpiredUnsettled,
    /// Rule 15: the background deletion of an expired value is unconditional, so it may remove a newer value.
    CollectedUnseen,
    /// Epochs: the new voters take the old ones' place at once.
    DirectSwap,
    /// Epochs: the new epoch follows the joint one without the *scan*, in which new voters compare their rows with old ones.
    NoScan,
    /// Epochs: a replica answers the scan before it has installed the joint epoch.
    ScanBeforeInstalling,
    /// Epochs: a replica answers the scan while its votes of the old epoch are open.
    ScanBeforeSettling,
    /// Epochs: reads ask the old majority alone while the change is under way.
    ReadsOnTheOldMajority,
    /// Rule 10: a tombstone is dropped as soon as it is known to be chosen.
    DropOnceChosen,
    /// Rule 10: tombstones are dropped, and the GC floor stays where it is.
    DropWithoutFloor,
    /// Rule 10: "no record" ranks below every record, instead of ranking as the GC floor.
    AbsentLowest,
    /// Rule 10: the GC floor is raised on a replica that lacks something chosen up to it.
    FloorWhileIncomplete,
    /// Rule 10: the replicas skip the step in which they refuse all ballots up to the new GC floor.
    NothingRefused,
    /// Rule 10: a replica's rows are compared while it has open votes up to the new GC floor.
    LookBeforeSettling,
    /// Rule 10: a tombstone is dropped although a round above the GC floor has chosen it again.
    DropByVersion,
}

impl Fault {
    /// Each with the rule that it breaks, and its name.
    pub(super) const ALL: [(Self, &str, &str); 36] = [
        (Self::OldValueWhileUnflushed, "1", "answering the old value while an accept is unflushed"),
        (Self::CeilingAfterTheReply, "2", "the ceiling made durable after the reply"),
        (Self::NoFloorAfterRestart, "2", "no floor after a restart"),
        (Self::ForgettingSilently, "2", "forgetting old promises silently"),
        (Self::AlwaysApplyingAgain, "4", "always applying again"),
        (Self::BaseAlone, "4", "looking at the base alone"),
        (Self::LatestAttemptAlone, "4", "looking for the latest attempt alone"),
        (Self::BypassedTryForgotten, "4", "a bypassed try forgotten"),
        (Self::UnprovenBase, "4", "answering on an unproven base"),
        (Self::DirectTwice, "5", "a direct round's ballot used twice"),
        (Self::DirectOfAnother, "5", "a direct round after another node's record"),
        (Self::DirectRenumbered, "5", "a direct round at a later ballot"),
        (Self::UnflushedRead, "6", "exposing an unflushed accept in a read"),
        (Self::HighestWithoutCompleting, "6", "answering the highest vote without completing it"),
        (Self::CopiedAsAVote, "8", "copying an unchosen record as a vote"),
        (Self::MergedPastPromises, "9", "merging local writes past promises"),
        (Self::DrainedWithoutCondition, "9", "draining local writes without their condition"),
        (Self::DirectBelowLocalWrite, "9", "a direct round numbered below a local write"),
        (Self::DirectSwap, "epochs", "voters swapped without a joint epoch"),
        (Self::NoScan, "epochs", "a joint epoch without a scan"),
        (Self::ScanBeforeInstalling, "epochs", "a scan answered before the joint epoch is installed"),
        (Self::ScanBeforeSettling, "epochs", "a scan answered while old votes are open"),
        (Self::ReadsOnTheOldMajority, "epochs", "reads on the old majority alone"),
        (Self::DropOnceChosen, "10", "dropping a tombstone once chosen"),
        (Self::DropWithoutFloor, "10", "dropping tombstones without a floor"),
        (Self::AbsentLowest, "10", "absent ranking lowest"),
        (Self::FloorWhileIncomplete, "10", "raising a floor on a replica that is not complete"),
        (Self::NothingRefused, "10", "collecting without refusals"),
        (Self::LookBeforeSettling, "10", "comparing while old votes are open"),
        (Self::DropByVersion, "10", "dropping a tombstone that was chosen again above the floor"),
        (Self::VotesWithoutFile, "13", "voting without the shard's file"),
        (Self::RegainedFromOne, "13", "getting back what one other replica has"),
        (Self::RegainedUnsettled, "13", "getting back rows while old votes are open"),
        (Self::RegainedUnsynced, "13", "voting again before what was got back is on the disk"),
        (Self::ExpiredUnsettled, "15", "answering that a value has expired without writing its deletion"),
        (Self::CollectedUnseen, "15", "deleting an expired value whatever is there by now"),
    ];

    /// Whether, with this fault, an acceptor may later accept what it refuses now. If so, `dead.rs`, which drops messages that can no
    /// longer have an effect, must keep refused requests in the network.
    pub(super) fn forgets(self) -> bool {
        matches!(
            self,
            Self::NoFloorAfterRestart
                | Self::CeilingAfterTheReply
                | Self::ForgettingSilently
                | Self::DropOnceChosen
                | Self::DropWithoutFloor
                | Self::AbsentLowest
                | Self::DropByVersion
                | Self::VotesWithoutFile
        )
    }

    /// Whether clients are answered from a record that may not be chosen.
    pub(super) fn answers_early(self) -> bool {
        matches!(self, Self::UnprovenBase | Self::HighestWithoutCompleting)
    }
}

/// Opens a sealed answer at once, without waiting for the sync that it needs.
fn force<T>(sealed: Sealed<T>) -> T {
    sealed.open(Durable::synced(Lsn(u64::MAX))).unwrap_or_else(|_| unreachable!("nothing is sealed for longer"))
}

/// Lets the node's acceptor answer a Prepare. `holds` is the version that the proposer has, so that its value need not be sent.
pub(super) fn prepare(
    fault: Option<Fault>,
    node: &mut Node,
    address: &Address,
    ballot: Ballot,
    holds: Option<Ballot>,
) -> Result<Sealed<Body>, BrokenRule> {
    let (now, row, known) = (node.now(), node.row(), node.known_by(fault));
    let sealed = node.acceptor.on_prepare(now, address, ballot, holds, &known)?;
    let durable = node.sealed.durable.lsn();
    // The ballot of a vote that is in the journal and not yet synced, if there is one.
    let unflushed = node.acceptor.keys.get(address).and_then(|key| key.pending.as_ref());
    let unflushed = unflushed.filter(|pending| pending.lsn > durable).map(|pending| pending.record.ballot);
    Ok(match (fault, unflushed) {
        (Some(Fault::OldValueWhileUnflushed), Some(hidden)) => {
            // Replace the unsynced vote by what the disk holds: an older vote, else the row, else nothing.
            let body = match force(sealed) {
                Body::Promised { ballot, vote } if vote.ballot() == hidden => {
                    let pending = node.disk.pending.get(address);
                    let pending = pending.filter(|old| row.as_ref().is_none_or(|row| row.ballot < old.ballot));
                    let old = pending.map(|old| Vote::of_record(old, false, holds));
                    let row = row.map(|row| Vote::of_row(&row, Lineage::default(), holds));
                    Body::Promised { ballot, vote: old.or(row).unwrap_or(Vote::Absent(Ballot::ZERO)) }
                }
                body => body,
            };
            // The promise itself is as durable as it should be.
            node.acceptor.seal(ballot, now, body)
        }
        // Journal position 0 is always durable, so the promise leaves at once.
        (Some(Fault::CeilingAfterTheReply), None) => Sealed::new(Lsn(0), force(sealed)),
        _ => sealed,
    })
}

/// Lets the node's acceptor answer a quorum read. `round` identifies the request, and `holds` is as in a Prepare.
pub(super) fn read(
    fault: Option<Fault>,
    node: &mut Node,
    address: &Address,
    round: Ballot,
    holds: Option<Ballot>,
) -> Sealed<Body> {
    let sealed = node.acceptor.on_read(address, round, holds, &node.known_by(fault));
    match fault {
        Some(Fault::UnflushedRead) => Sealed::new(Lsn(0), force(sealed)),
        _ => sealed,
    }
}

/// What a node proposes for a client that asked for `update`. `collect()` is the update that only triggers the deletion of an expired
/// value, and `CollectedUnseen` turns it into a plain delete.
pub(super) fn asked(fault: Option<Fault>, update: &Update) -> Update {
    if fault == Some(Fault::CollectedUnseen) && *update == collect() { Update::del() } else { update.clone() }
}

/// Passes an acceptor's answer to a proposer, falsified first if the fault calls for that.
pub(super) fn answer(fault: Option<Fault>, proposer: &mut Proposer, now: Now, from: usize, message: Message) {
    let Message { address, mut body } = message;
    match (fault, &mut body) {
        // The vote claims that its record is chosen.
        (Some(Fault::UnprovenBase), Body::Promised { vote: Vote::Record { chosen, .. }, .. })
        | (Some(Fault::HighestWithoutCompleting), Body::Held { vote: Vote::Record { chosen, .. }, .. }) => {
            *chosen = true;
        }
        // The initial value, whose version has the time `WALL`, has expired. Report it as already deleted, so that no round deletes it.
        (Some(Fault::ExpiredUnsettled), Body::Held { round, vote: Vote::Record { upd, op, .. } })
            if EXPIRY.is_past(round.nanos()) && upd.nanos() == WALL =>
        {
            *op = Some(Op::Del);
        }
        // The record seems to be the key's first, built on no earlier try.
        (Some(Fault::BaseAlone), Body::Promised { vote: Vote::Record { lineage, .. }, .. }) => {
            *lineage = Lineage([Ballot::ZERO].into());
        }
        _ => {}
    }
    proposer.on_message(now, from, Message { address, body });
    forget_attempts(fault, proposer);
}

/// Makes the proposer forget some or all of its earlier tries (the faults of rule 4). Called after anything that may start a retry.
pub(super) fn forget_attempts(fault: Option<Fault>, proposer: &mut Proposer) {
    let Some(round) = proposer.keys.values_mut().next().and_then(|queue| queue.round.as_mut()) else { return };
    let Some(attempt) = &mut round.attempt else { return };
    match fault {
        Some(Fault::AlwaysApplyingAgain) => {
            round.updates.extend(attempt.updates());
            round.attempt = None;
        }
        // Keep only the last try.
        Some(Fault::BypassedTryForgotten) => drop(attempt.tries.drain(..attempt.tries.len() - 1)),
        // Keep only the last ballot of the last try.
        Some(Fault::LatestAttemptAlone) => {
            drop(attempt.tries.drain(..attempt.tries.len() - 1));
            for one in &mut attempt.tries {
                drop(one.ballots.drain(..one.ballots.len() - 1));
                one.upd = one.ballots[0];
            }
        }
        _ => {}
    }
}

/// Begins a round of a node, as [`Proposer::start`] does. `own` is the version of the local write in its outbox, or zero. The faults of
/// rule 5 begin a direct round on the node's row without asking its acceptor, which would remember the ballot as used.
pub(super) fn start(fault: Option<Fault>, node: &mut Node, address: &Address, own: Ballot) {
    let (now, known) = (node.now(), node.known());
    // Turn the node's row into a record. Without a row, or without one of these faults, start the round as usual.
    let row = known.row.as_ref().map(|row| chosen(row).body);
    let (Some(Fault::DirectTwice | Fault::DirectOfAnother | Fault::DirectRenumbered), Some(Body::Chosen { record })) =
        (fault, row)
    else {
        return node.proposer.start(now, address, &mut node.acceptor, &known, own);
    };
    let next = match fault {
        Some(Fault::DirectRenumbered) => Some(node.proposer.clock.issue(now.wall + LATER)),
        _ => record.ballot.adjacent(),
    };
    let is_own = node.proposer.clock.is_own(record.ballot) || fault == Some(Fault::DirectOfAnother);
    node.proposer.begin_round(now, address, Some(record), next.filter(|_| is_own));
}

/// The state that a restarted acceptor is given. Its promise floor starts at `ceiling`, so with zero it refuses nothing.
pub(super) fn restored(fault: Option<Fault>, restored: Restored) -> Restored {
    let ceiling = if fault == Some(Fault::NoFloorAfterRestart) { Ballot::ZERO } else { restored.ceiling };
    Restored { ceiling, ..restored }
}

/// Drops all of an acceptor's promises, as it drops the older ones when it has too many. That should raise its promise floor.
pub(super) fn forget(fault: Option<Fault>, acceptor: &mut Acceptor) {
    let floor = acceptor.floor;
    let latest = acceptor.keys.values().map(|state| state.promised).max();
    acceptor.forget_promises(latest.unwrap_or_default());
    if fault == Some(Fault::ForgettingSilently) {
        acceptor.floor = floor;
    }
}

/// The vote that `CopiedAsAVote` would copy from this node: one that is on its disk, and not known to be chosen.
fn copied(from: &Node) -> Option<(&Address, &Record)> {
    let unchosen = |pending: &&PendingVote| !pending.chosen && pending.lsn <= from.sealed.durable.lsn();
    let (address, key) = from.acceptor.keys.iter().next()?;
    Some((address, &key.pending.as_ref().filter(unchosen)?.record))
}

/// Whether `from` has such a vote, and `to` has nothing as new.
pub(super) fn can_copy(from: &Node, to: &Node) -> bool {
    let Some((address, record)) = copied(from) else { return false };
    let pending = to.acceptor.keys.get(address).and_then(|key| key.pending.as_ref());
    pending.is_none_or(|pending| pending.record.ballot < record.ballot)
        && to.row().is_none_or(|row| row.ballot < record.ballot)
}

/// `MergedPastPromises`: stores a local write as a vote, with its version as the ballot.
pub(super) fn merge(node: &mut Node, write: &LocalWrite) {
    let LocalWrite { upd, op } = write.clone();
    plant_vote(node, &address(), Record { ballot: upd, upd, op, lineage: Lineage::default() });
}

/// `CopiedAsAVote`: makes the open vote of `from` a vote of `to`.
pub(super) fn copy_vote(from: &Node, to: &mut Node) {
    let Some((address, record)) = copied(from) else { return };
    plant_vote(to, address, record.clone());
}

/// Journals a vote for the record, whatever the acceptor has promised.
fn plant_vote(node: &mut Node, address: &Address, record: Record) {
    let lsn = node.acceptor.append(Entry::Accepted(address.clone(), record.clone()));
    node.acceptor.set_pending(address, PendingVote { record, lsn, chosen: false, since: Duration::ZERO });
}
