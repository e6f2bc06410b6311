//! Has the leader keep the membership in line with the wanted voters and their disks.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver;
use openraft::{ChangeMembers, Precondition};
use outrigger_types::NodeId;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::Group;
use super::calls::CALL_TIMEOUT;
use super::elections::LEASE;
use super::membership::{
    Presence, aims, has_always_been_alone, is_superseded, logged_voters, next_change, recovered_in, sole_voter,
};
use super::term::{Deposed, confirmed_leader};
use super::types::{LogId, Member, StoredMembership};
use crate::stream::{Network, Opening, Writer};
use crate::voters::Voters;

/// How often the leader asks the voters for their disks.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// The same while a change of voters waits for them.
const AWAITED_CHECK_EVERY: Duration = Duration::from_millis(50);

/// A voter's answer to [`Opening::Identify`].
#[derive(Serialize, Deserialize)]
pub(crate) struct Identity {
    pub(crate) disk_id: u64,
    /// The disks in its log's membership. There are none if it has founded that by itself, and may not know of the cluster.
    pub(crate) members: BTreeSet<u64>,
    pub(super) last_entry: Option<LogId>,
    /// See [`Shards::is_healthy`](crate::Shards::is_healthy).
    pub(crate) is_healthy: bool,
    /// It is healthy, and does not stop.
    pub(super) may_lead: bool,
}

impl Identity {
    pub(crate) fn has_entries(&self) -> bool {
        self.last_entry.is_some()
    }
}

/// What a leader has seen of the preferred voter.
#[derive(Default)]
pub(super) struct Preferred {
    /// At how many checks in a row it was well.
    pub(super) checks: u32,
    /// It has to have this entry at the next.
    pub(super) due: Option<LogId>,
}

/// A committed membership in which no change is under way, as one of its voters reports it.
#[derive(Serialize, Deserialize)]
pub struct SettledVoters {
    /// Those of the voters.
    names: BTreeSet<NodeId>,
    entry: Option<LogId>,
    /// Those of learners too.
    disks: BTreeSet<u64>,
}

impl SettledVoters {
    /// Whether they are the new ones, except for a minority that is away. Those get their votes when they return.
    pub fn fulfil(&self, Voters { new, .. }: &Voters, is_away: impl Fn(&NodeId) -> bool) -> bool {
        self.names.is_subset(new) && 2 * self.names.len() > new.len() && new.difference(&self.names).all(is_away)
    }
}

pub(crate) async fn identify(network: &dyn Network, voter: &NodeId) -> Result<Identity, Presence> {
    let asking = async {
        let stream = network.open(voter).await.map_err(|_| Presence::Away)?;
        async { stream.begin(&Opening::Identify).await?.1.next().await }.await.map_err(|_| Presence::Unready)
    };
    tokio::time::timeout(CALL_TIMEOUT, asking).await.unwrap_or(Err(Presence::Unready))
}

impl Group {
    /// Never ends.
    pub(crate) async fn keep_voters(
        self,
        name: NodeId,
        mut wanted: watch::Receiver<Voters>,
        network: Arc<dyn Network>,
    ) {
        let mut preferred = Preferred::default();
        loop {
            let voters = wanted.borrow_and_update().clone();
            if self.raft.is_leader() && !self.is_superseded(&voters) {
                // No origin looks for a leader here.
                if !voters.contains(&name) {
                    self.elections.on_need();
                }
                if self.elections.is_awake()
                    && let Err(error) = self.check_voters(&voters, &*network).await
                {
                    tracing::debug!(group = %self.id, %error, "the log's voters are changed later");
                }
            }
            let other = voters.leader.as_ref().filter(|leader| **leader != name && !voters.is_changing());
            preferred = self.hand_over_to_preferred(other, preferred, &*network).await;
            tokio::select! {
                biased;
                Ok(()) = wanted.changed() => {}
                () = tokio::time::sleep(if voters.is_changing() { AWAITED_CHECK_EVERY } else { CHECK_EVERY }) => {}
            }
        }
    }

    /// For a leader: takes one step.
    async fn check_voters(&self, wanted: &Voters, network: &dyn Network) -> io::Result<()> {
        if self.is_removed() {
            self.step_down().await;
            return Ok(());
        }
        let stored = self.membership();
        let (aims, applied) = (aims(stored.membership(), wanted), self.machine.last_applied());
        let names: BTreeSet<_> = aims.iter().flat_map(|(_, names)| names.clone()).collect();
        let identities = join_all(names.iter().map(|voter| identify(network, voter))).await;
        self.hand_over_if_unhealthy(identities.iter().flatten().collect(), applied).await;
        // A leader at rest would not notice that a new disk has caught up.
        let is_learner = |disk| stored.membership().non_write_voter_ids().any(|learner| learner == disk);
        if identities.iter().flatten().any(|identity| is_learner(identity.disk_id)) {
            self.elections.on_need();
        }
        let (_, logged) = logged_voters(stored.membership());
        let presence = |(name, found): (NodeId, Result<Identity, _>)| match found {
            Ok(identity) if identity.is_healthy || logged.contains(&name) => (name, Presence::Disk(identity.disk_id)),
            Ok(_) => (name, Presence::Unready),
            Err(presence) => (name, presence),
        };
        let found = names.into_iter().zip(identities).map(presence).collect();
        let Some(progress) = self.raft.metrics().borrow_watched().replication.clone() else { return Ok(()) };
        let has_caught_up = |disk| progress.get(&disk).is_some_and(|matched| matched >= stored.log_id());
        let Some(change) = next_change(stored.membership(), &aims, &found, has_caught_up) else { return Ok(()) };
        let learners = if let ChangeMembers::AddNodes(learners) = &change { learners.clone() } else { [].into() };
        self.elections.on_need();
        // Raft refuses a change while the lease has run out, as it has after a rest.
        confirmed_leader(&self.raft, LEASE).await.map_err(|Deposed(why)| io::Error::other(why))?;
        let (keeps_learners, last_membership_log_id) = (false, *stored.log_id());
        let unchanged = [Precondition::LastMembershipLogId { last_membership_log_id }];
        self.raft.change_membership_if(change, keeps_learners, unchanged).await.map_err(io::Error::other)?;
        for Member { name: voter, .. } in learners.values() {
            tracing::info!(group = %self.id, %voter, "this voter has a new disk, which votes once it has caught up");
        }
        Ok(())
    }

    /// Whether a committed change has taken this leader's vote.
    fn is_removed(&self) -> bool {
        let metrics = self.raft.server_metrics().borrow_watched().clone();
        metrics.membership_config == metrics.committed_membership_config
            && metrics.membership_config.membership().get_node(&metrics.id).is_none()
    }

    pub(crate) fn is_superseded(&self, wanted: &Voters) -> bool {
        is_superseded(&self.membership(), wanted, *self.raft.node_id())
    }

    pub(crate) fn has_lost_last_file(&self) -> bool {
        sole_voter(self.membership().membership()) == Some(*self.raft.node_id())
            && !(self.storage.lost().is_empty() && self.machine.shards.failed().is_empty())
    }

    pub(super) fn has_always_been_alone(&self) -> bool {
        has_always_been_alone(&self.membership(), *self.raft.node_id())
    }

    /// See [`Member::recovered_in`]. `None` while this disk has no log.
    pub(super) fn recovered_in(&self) -> Option<u64> {
        let stored = self.membership();
        stored.log_id().map(|_| recovered_in(stored.membership()))
    }

    /// The last one in the log, be it committed or not.
    fn membership(&self) -> Arc<StoredMembership> {
        self.raft.server_metrics().borrow_watched().membership_config.clone()
    }

    /// The names of the other voters.
    pub(super) fn other_voters(&self, name: &NodeId) -> BTreeSet<NodeId> {
        let (_, mut names) = logged_voters(self.membership().membership());
        names.remove(name);
        names
    }

    /// `None` unless this disk votes, and no change of voters is under way.
    pub(crate) fn settled_voters(&self) -> Option<SettledVoters> {
        let stored = self.raft.server_metrics().borrow_watched().committed_membership_config.clone();
        let membership = stored.membership();
        matches!(membership.get_joint_config().as_slice(), [voters] if voters.contains(self.raft.node_id())).then(
            || {
                let disks = membership.nodes().map(|(disk, _)| *disk).collect();
                SettledVoters { names: logged_voters(membership).1, entry: *stored.log_id(), disks }
            },
        )
    }

    /// Whether they have no place for this disk, which knows of no later ones.
    pub(crate) fn is_left_out(&self, settled: &SettledVoters) -> bool {
        let known = *self.membership().log_id();
        settled.entry >= known && !settled.disks.contains(self.raft.node_id())
    }

    pub(crate) async fn identify(&self, mut writer: Writer) -> io::Result<()> {
        let (last_entry, is_healthy) = (self.storage.last(), self.machine.shards.is_healthy());
        let (stored, is_alone) = (self.membership(), self.has_always_been_alone());
        let members = stored.membership().nodes().map(|(disk, _)| *disk).filter(|_| !is_alone).collect();
        let may_lead = is_healthy && !self.elections.has_stopped();
        writer.send(&Identity { disk_id: *self.raft.node_id(), members, last_entry, is_healthy, may_lead }).await
    }
}
