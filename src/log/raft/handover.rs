//! Lets another voter lead, when this one stops, loses its vote, has trouble with its disk, or is not the preferred one.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use outrigger_types::NodeId;

use super::Group;
use super::types::LogId;
use super::voters::{Identity, Preferred, identify};
use crate::stream::Network;

/// How long a leader waits for its successor.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(1);
/// The preferred voter gets the lead once it has been well at so many checks in a row. So one that keeps failing stays a follower.
const CHECKS_OF_PREFERRED: u32 = 10;

impl Group {
    /// Campaigns no more. A leader makes the voter with the longest log its successor.
    pub(crate) async fn hand_over(&self) {
        self.elections.stop();
        self.hand_over_to(|_, _| true).await;
    }

    /// For a leader that has lost its vote. Raft would let it go on leading.
    pub(super) async fn step_down(&self) {
        self.hand_over_to(|_, _| true).await;
        // It fails only once Raft has ended.
        let _ = self.raft.trigger().refresh_server_state(None, None).await;
    }

    /// If this leader is not healthy, and one of the `others` is, and has all entries up to `applied`.
    pub(super) async fn hand_over_if_unhealthy(&self, others: Vec<&Identity>, applied: Option<LogId>) {
        let may_lead = |id| others.iter().any(|other| other.disk_id == id && other.may_lead);
        let may_succeed = |id, last| may_lead(id) && last >= applied;
        if !self.machine.shards.is_healthy() && self.successor(may_succeed).is_some() {
            tracing::warn!(group = %self.id, "this voter has lost a file or cannot write one, and lets another lead");
            self.hand_over_to(may_succeed).await;
        }
    }

    /// One check, if this voter leads and an `other` is preferred.
    pub(super) async fn hand_over_to_preferred(
        &self,
        other: Option<&NodeId>,
        Preferred { checks, due }: Preferred,
        network: &dyn Network,
    ) -> Preferred {
        let Some(other) = other.filter(|_| self.raft.is_leader()) else { return Preferred::default() };
        let (applied, identity) = (self.machine.last_applied(), identify(network, other).await.ok());
        let well = identity.filter(|other| other.may_lead && other.last_entry >= due);
        let Some(Identity { disk_id, .. }) = well else { return Preferred { checks: 0, due: applied } };
        if checks < CHECKS_OF_PREFERRED {
            return Preferred { checks: checks + 1, due: applied };
        }
        self.elections.on_need();
        self.hand_over_to(|id, last| id == disk_id && last >= due).await;
        Preferred::default()
    }

    /// Among the voters that `may_succeed`, by their ids and last entries.
    fn successor(&self, may_succeed: impl Fn(u64, Option<LogId>) -> bool) -> Option<u64> {
        let progress = self.raft.metrics().borrow_watched().replication.clone()?;
        let voters: Vec<_> = self.raft.voter_ids().filter(|id| id != self.raft.node_id()).collect();
        let candidates = progress.into_iter().filter(|(id, last)| voters.contains(id) && may_succeed(*id, *last));
        candidates.max_by_key(|(_, last)| *last).map(|(id, _)| id)
    }

    async fn hand_over_to(&self, may_succeed: impl Fn(u64, Option<LogId>) -> bool) {
        let handover = async {
            if let Some(successor) = self.successor(may_succeed)
                && self.raft.trigger().transfer_leader(successor).await.is_ok()
            {
                let mut changes = self.raft.server_metrics();
                let handed_over = changes.wait_until(|now| now.current_leader.is_some_and(|leader| leader != now.id));
                let _ = tokio::time::timeout(HANDOVER_TIMEOUT, handed_over).await;
            }
        };
        self.elections.without_promises(handover).await;
    }
}
