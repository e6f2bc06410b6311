//! Reads and writes the *register*, the Paxos key whose value is the cluster's configuration.

use super::installed::configuration_address;
use crate::clock::Clock as _;
use crate::cluster::change::{ChangeError, Refused, VoterChange};
use crate::cluster::membership::Membership;
use crate::replication::quorum::Input;
use crate::replication::quorum::handles::{Handles, HelperError};
use crate::replication::quorum::reply::DecisionSender;
use crate::replication::register::{Address, Lineage, Record};
use crate::replication::{Decision, Proposal};
use crate::store::update::{self, Condition, Op, Update, Verdict};
use crate::timers::CONFIGURATION_ROUND_TIMEOUT;
use crate::types::{Ballot, Value};

/// How often a write is tried if concurrent writes get in first.
const ATTEMPTS_MAX: usize = 8;

/// The content of the register, with its version.
pub(super) struct VersionedMembership {
    pub(super) membership: Membership,
    /// The register's version, on which the next write is conditional. `None` if the register is empty.
    upd: Option<Ballot>,
}

/// Installs and spreads this configuration without a vote, to found a cluster or to recover from the loss of a majority.
///
/// The record's ballot is made from `time` (in nanoseconds), or is just above the stored ballot if that is higher.
pub(super) async fn install_without_vote(
    handles: &Handles,
    membership: &Membership,
    time: i64,
) -> Result<(), ChangeError> {
    // A ballot includes the slot of its node. `NotLost` is the error with which a recovery is refused, whatever the reason.
    let slot = membership.slot_of(&handles.handshake.node(), handles.handshake.disk_id());
    let Some(slot) = slot else { return Err(ChangeError::NotLost("this node would have no slot")) };
    let address = configuration_address();
    let stored_ballot = match handles.store.find(&address.shard).await.map_err(unavailable)? {
        Some(copy) => copy.stored(&address.key).map_err(unavailable)?.map_or(Ballot::ZERO, |row| row.ballot),
        None => Ballot::ZERO,
    };
    let ballot = Ballot::at(time, slot).max(stored_ballot.next_of(slot));
    let op = Op::Put(Value::from(membership.encode()));
    let record = Record { ballot, upd: ballot, op, lineage: Lineage::default() };
    // The driver replies once the record is durable, and drops the request if it cannot store it.
    let reply = handles
        .ask(|done| Input::CommitFetchedRows { rows: vec![(address, record)], done })
        .await
        .map_err(unavailable)?;
    reply.ok_or_else(|| unavailable("the configuration could not be written to this disk"))
}

/// Reads the configuration from the register, or returns the initial one if the register is empty.
pub(super) async fn read_membership(handles: &Handles) -> Result<VersionedMembership, ChangeError> {
    let outcome = propose(handles, Update::read()).await?.ok_or_else(|| unavailable("no answer in time"))?;
    // While the register is empty, the handshake holds the configuration that this node was started with.
    let initial = handles.handshake.membership().with_protocol_level_at_least(handles.handshake.protocol_level());
    match outcome.before {
        None => Ok(VersionedMembership { membership: initial, upd: None }),
        Some(row) => {
            let membership = Membership::decode(row.value.as_bytes()).map_err(unavailable)?;
            Ok(VersionedMembership { membership, upd: Some(row.upd) })
        }
    }
}

/// Updates the configuration by compare-and-swap. `change` gets the current one, and returns the next, or `None` to write nothing.
///
/// Returns the resulting configuration. If it was written, this node has installed it: the driver commits a record before it replies.
///
/// A write that meets a rival can end at once with an unknown outcome, if the rival's record comes without its lineage, as it does from
/// nodes before 0.4.0. The register is then read again, so `change` may get a configuration that it has already changed.
pub(in crate::replication::quorum) async fn update_membership(
    handles: &Handles,
    change: impl Fn(&Membership) -> Result<Option<Membership>, ChangeError> + Sync,
) -> Result<Membership, ChangeError> {
    let mut maybe_written = Vec::new();
    match compare_and_swap(handles, &change, &mut maybe_written).await {
        Err(why) if !maybe_written.is_empty() => {
            Err(unavailable(format!("{why}; it may have been written all the same")))
        }
        result => result,
    }
}

/// Adds to `maybe_written` each configuration whose write ends with an unknown outcome.
async fn compare_and_swap(
    handles: &Handles,
    change: &(dyn Fn(&Membership) -> Result<Option<Membership>, ChangeError> + Sync),
    maybe_written: &mut Vec<Membership>,
) -> Result<Membership, ChangeError> {
    let deadline = handles.clock.monotonic() + CONFIGURATION_ROUND_TIMEOUT;
    for _ in 0..ATTEMPTS_MAX {
        let VersionedMembership { membership, upd } = read_membership(handles).await?;
        if maybe_written.contains(&membership) {
            return Ok(membership);
        }
        // Fill in the members' disk ids, as far as this node has learnt them in handshakes.
        let current = membership.with_disks(|node| handles.handshake.disk_of(node));
        let next = match change(&current)? {
            Some(next) if next != membership => next,
            _ => return Ok(membership),
        };
        let condition = upd.map_or(Condition::Absent, Condition::UpdIs);
        let put = update::Change::Put(Value::from(next.encode()));
        match propose(handles, Update { condition, change: put }).await? {
            Some(outcome) if outcome.verdict == Verdict::Written => return Ok(next),
            Some(_) => continue,
            None => maybe_written.push(next),
        }
        if handles.clock.monotonic() >= deadline {
            return Err(unavailable("no answer in time"));
        }
    }
    Err(unavailable("others change the configuration at the same time; try again"))
}

/// Turns the configuration's reason for refusing this change into an error.
pub(super) fn refused(change: &VoterChange) -> impl Fn(Refused) -> ChangeError {
    move |why| ChangeError::Refused(Box::new(change.clone()), why)
}

pub(super) fn unavailable(why: impl std::fmt::Display) -> ChangeError {
    ChangeError::Unavailable(why.to_string())
}

/// `None` if the outcome is unknown.
async fn propose(handles: &Handles, update: Update) -> Result<Option<update::Outcome>, ChangeError> {
    let Address { shard, key } = configuration_address();
    let proposal = Proposal { shard, key, update, timeout: Some(CONFIGURATION_ROUND_TIMEOUT) };
    // A round that loses to a concurrent one is retried until the timeout.
    let decision = handles
        .ask(|reply| Input::Propose { proposal, reply: DecisionSender::Retrying(reply) })
        .await
        .map_err(unavailable)?;
    match decision.ok_or_else(|| unavailable(HelperError::Stopping))? {
        Decision::Accept(outcome) => Ok(Some(outcome)),
        Decision::Reject(why) => Err(unavailable(why)),
        Decision::Timeout => Ok(None),
    }
}
