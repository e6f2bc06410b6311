//! The status snapshot that the driver publishes a few times a second, and the health and readiness checks derived from
//! it.

use std::time::Duration;

use crate::cluster::status::DecisionCounts;
use crate::replication::outbox::OutboxCounts;
use crate::types::{Ballot, NodeId, StorageId};

/// One other member.
#[derive(Debug, Clone)]
pub struct PeerStatus {
    pub node: NodeId,
    pub slot: usize,
    /// Its vote counts.
    pub is_voter: bool,
    /// Connected.
    pub live: bool,
    /// Its disk has lost data, and with it promises that it made, so its votes do not count.
    pub forgot: bool,
    /// This node has caught up with the peer: it has fetched the peer's rows since the peer last connected.
    pub caught_up: bool,
    /// The last comparison of all rows found the same on both.
    pub in_step: bool,
    /// Its data directory, once known.
    pub storage_id: Option<StorageId>,
    /// How far its clock is ahead of ours, in microseconds.
    pub clock_skew_us: Option<i64>,
}

/// The local writes that were accepted here but are not chosen yet.
#[derive(Debug, Clone, Copy, Default)]
pub struct OutboxStatus {
    /// Keys with such a write.
    pub entries: usize,
    /// What they take up in memory, in bytes.
    pub bytes: usize,
    /// How long the oldest has waited, if there is one.
    pub oldest_age: Option<Duration>,
    /// How such writes ended.
    pub counts: OutboxCounts,
}

/// The driver's state at one moment. Each `Option<String>` is a problem, with its reason, and is `None` if all is well.
#[derive(Debug, Clone, Default)]
pub struct QuorumStatus {
    /// The other members, by slot.
    pub peers: Vec<PeerStatus>,
    /// The number of voters that can vote now, including this node if it may vote.
    pub reachable: usize,
    /// Why this node is no member.
    pub not_joined: Option<String>,
    /// Why this node's new disk has not yet taken over the vote and the rows of its previous disk.
    pub not_replaced: Option<String>,
    /// Why there is no quorum.
    pub no_quorum: Option<String>,
    /// Which row comparisons are still outstanding.
    pub not_compared: Option<String>,
    /// Why this node is fenced, and must not vote.
    pub barred: Option<String>,
    /// Why this node stores no new values at the moment: it is short of disk space.
    pub full: Option<String>,
    /// Accepted records not known to be chosen.
    pub pending: usize,
    /// Keys whose last write before the restart is still undecided.
    pub unsettled: usize,
    /// The local writes that were accepted here but are not chosen yet.
    pub outbox: OutboxStatus,
    /// How proposals ended.
    pub decisions: DecisionCounts,
    /// What is added to this machine's clock because a majority contradicts it, in microseconds.
    pub clock_correction_us: i64,
    /// How far the voters' ballots are ahead of this node's clock, if at all. The cluster's clocks were once ahead, and
    /// until time catches up, versions must not be read as timestamps.
    pub ahead_of_time: Option<Duration>,
    /// How far this node's ballots are ahead of what the other voters accept, if at all, because its clock was once ahead.
    /// Other nodes then propose its clients' writes.
    pub overshoot: Option<Duration>,
    /// Updates forwarded to another replica: to the home of a contended key, or to any replica if this node's ballots are
    /// too far ahead.
    pub forwarded: u64,
    /// The durable ceiling: the highest ballot that this node may have promised.
    pub ceiling: Ballot,
}

impl QuorumStatus {
    /// `Ok` if a quorum operation can be served now, otherwise the reason.
    pub fn health(&self) -> Result<(), String> {
        if let Some(why) = &self.barred {
            return Err(format!("this node must not vote: {why}"));
        }
        self.full.as_ref().or(self.not_joined.as_ref()).or(self.no_quorum.as_ref()).cloned().map_or(Ok(()), Err)
    }

    /// `Ok` once this node is caught up and, as a voter, votes with its current disk. Otherwise says what it waits for.
    pub fn ready(&self) -> Result<(), String> {
        self.caught_up()?;
        self.not_replaced.clone().map_or(Ok(()), Err)
    }

    /// Warnings that do not keep this node from serving.
    #[must_use]
    pub fn notes(&self) -> Vec<String> {
        let in_whole_seconds = |time: Duration| humantime::format_duration(Duration::from_secs(time.as_secs()));
        let ahead = self.ahead_of_time.map(|ahead| {
            format!(
                "versions are {} ahead of time, as the clocks of a majority once were; they are not to be read as dates",
                in_whole_seconds(ahead)
            )
        });
        let overshoot = self.overshoot.map(|ahead| {
            format!(
                "this node's disk is {} ahead of the others', as its clock once was: until time has caught up its vote is of \
                 little use, and others propose its clients' writes",
                in_whole_seconds(ahead)
            )
        });
        let corrected = Duration::from_micros(self.clock_correction_us.unsigned_abs());
        let direction = if self.clock_correction_us < 0 { "ahead" } else { "behind" };
        let corrected = (!corrected.is_zero()).then(|| {
            format!(
                "a majority contradicts this machine's clock: it is {} {direction}, and corrected here",
                in_whole_seconds(corrected)
            )
        });
        ahead.into_iter().chain(overshoot).chain(corrected).collect()
    }

    /// `Ok` once this node is caught up with the others. Otherwise says what it waits for.
    pub(super) fn caught_up(&self) -> Result<(), String> {
        self.health()?;
        if self.unsettled > 0 {
            return Err(format!("{} keys written before the restart are being settled", self.unsettled));
        }
        self.not_compared.clone().map_or(Ok(()), Err)
    }
}
