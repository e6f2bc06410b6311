//! Reads and writes the Paxos register that holds the cluster configuration. Also publishes the progress of a change of voters (`say`).

use std::time::Duration;

use super::installed::configuration_address;
use crate::cluster::change::ChangeError;
use crate::cluster::membership::Membership;
use crate::cluster::status::ChangeStatus;
use crate::replication::quorum::Input;
use crate::replication::quorum::handles::{Handles, HelperError};
use crate::replication::register::OnLoss;
use crate::replication::register::{Address, Lineage, Record};
use crate::replication::{Decision, Proposal};
use crate::store::update::{self, Condition, Op, Update, Verdict};
use crate::types::{Ballot, Value};

/// How long one read or write of the register may take.
pub(super) const REGISTER_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a write is tried if concurrent writes get in first.
const WRITES_MAX: usize = 8;

/// What is written in the register.
pub(super) struct Registered {
    pub(super) membership: Membership,
    /// The register's version, on which the next write is conditional. `None` if the register is empty.
    upd: Option<Ballot>,
}

/// Installs and spreads this configuration without a vote, to found a cluster or to recover from the loss of a majority. Its ballot has the
/// time `wall`, or is just above the stored ballot if that is higher.
pub(super) async fn decree(handles: &Handles, membership: &Membership, wall: i64) -> Result<(), ChangeError> {
    let slot = membership.slot_of(&handles.handshake.node(), handles.handshake.figures().storage_id);
    let Some(slot) = slot else { return Err(ChangeError::NotLost("this node would have no slot")) };
    let address = configuration_address();
    let known = match handles.manager.find(&address.shard).await.map_err(unavailable)? {
        Some(open) => open.stored(&address.key).map_err(unavailable)?.map_or(Ballot::ZERO, |row| row.ballot),
        None => Ballot::ZERO,
    };
    let ballot = Ballot::at(wall, slot).max(known.next_of(slot));
    let op = Op::Put(Value::from(membership.encode()));
    let record = Record { ballot, upd: ballot, op, lineage: Lineage::default() };
    let installed =
        handles.ask(|done| Input::Install { rows: vec![(address, record)], done }).await.map_err(unavailable)?;
    installed.ok_or_else(|| unavailable("the configuration could not be written to this disk"))
}

/// Reads the configuration from the register, or returns the initial one if the register is empty.
pub(super) async fn read(handles: &Handles) -> Result<Registered, ChangeError> {
    let outcome = propose(handles, Update::read()).await?;
    let first = handles.handshake.membership().raised_to(handles.handshake.protocol_level());
    match outcome.before {
        None => Ok(Registered { membership: first, upd: None }),
        Some(row) => {
            let membership = Membership::decode(row.value.as_bytes()).map_err(unavailable)?;
            Ok(Registered { membership, upd: Some(row.upd) })
        }
    }
}

/// Applies `change` to the configuration by compare-and-swap, and waits until this node has installed the result. Writes
/// nothing if there is no change.
pub(super) async fn write(
    handles: &Handles,
    change: impl Fn(&Membership) -> Result<Option<Membership>, ChangeError>,
) -> Result<Membership, ChangeError> {
    for _ in 0..WRITES_MAX {
        let Registered { membership, upd } = read(handles).await?;
        // Fill in the members' disk ids, as far as this node knows them.
        let known = membership.with_disks(|node| handles.handshake.disk_of(node));
        let next = match change(&known)? {
            Some(next) if next != membership => next,
            _ => return Ok(membership),
        };
        let condition = upd.map_or(Condition::Absent, Condition::UpdIs);
        let put = update::Change::Put(Value::from(next.encode()));
        let outcome = propose(handles, Update { condition, change: put }).await?;
        if outcome.verdict == Verdict::Written {
            return Ok(next);
        }
    }
    Err(unavailable("others change the configuration at the same time; try again"))
}

pub(super) fn unavailable(why: impl std::fmt::Display) -> ChangeError {
    ChangeError::Unavailable(why.to_string())
}

async fn propose(handles: &Handles, update: Update) -> Result<update::Outcome, ChangeError> {
    let Address { shard, key } = configuration_address();
    let proposal = Proposal { shard, key, update, timeout: Some(REGISTER_TIMEOUT) };
    let decision =
        handles.ask(|reply| Input::Propose { proposal, on_loss: OnLoss::Retry, reply }).await.map_err(unavailable)?;
    match decision.ok_or_else(|| unavailable(HelperError::Stopping))? {
        Decision::Accept(outcome) => Ok(outcome),
        Decision::Reject(why) => Err(unavailable(why)),
        Decision::Timeout => Err(unavailable("no answer in time; it may have been written all the same")),
    }
}

/// Publishes and logs the status of a change, if it differs from the last one.
pub(super) fn say(handles: &Handles, change: &str, step: String, failed: bool) {
    let status = Some(ChangeStatus { change: change.to_owned(), step, failed });
    handles.progress.send_if_modified(|known| {
        let is_news = *known != status;
        if is_news {
            tracing::info!(?status, "changing voters");
            known.clone_from(&status);
        }
        is_news
    });
}
