//! `cluster recover --force`: continues without disks or files that are permanently lost (docs/protocol.md, *Recovery*). It
//! may lose acknowledged writes, so nothing here runs without an operator's command. What is done depends on what is lost:
//!
//! ```text
//!   a majority of the voters ─────────► fetch what the other survivors have ─► this node decides alone
//!   a majority of a shard's replicas ─► a change of voters that ends once all survivors have compared their rows
//!   files on this node ───────────────► fetch what the others have ─► vote on those shards again
//! ```
//!
//! - A voter is *away*, or unavailable, if it cannot vote now.
//! - A *survivor* is a connected node with a voter's name.
//! - A *lost shard* is one whose file has failed on this node. A *lost voter* is one whose disk the operator gives up.
//! - A node is *fenced* if its disk has failed or lost data, so that it must not vote.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::{mpsc, oneshot};

use super::maintenance::waits_for_log;
use super::progress::report_step;
use super::register::{install_without_vote, unavailable, update_membership};
use super::scan;
use crate::clock::Clock as _;
use crate::cluster::change::ChangeError;
use crate::cluster::membership::{Member, Membership};
use crate::cluster::recovery::format_names;
use crate::cluster::status::RECOVER;
use crate::replication::peer_protocol::PeerMessage;
use crate::replication::quorum::Input;
use crate::replication::quorum::catch_up::comparison::fetch_all;
use crate::replication::quorum::handles::{Handles, HelperError, blocking, connected};
use crate::replication::quorum::input::{AvailableVoters, RecoveryRequest};
use crate::replication::quorum::peer_client::PeerClient;
use crate::store::{self, Rejection};
use crate::timers::VOTER_CALL_TIMEOUT;
use crate::types::{NodeId, ShardId, StorageId};

/// Poll interval while a step is waited for.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How many polls the driver gets to notice a failed file, and readers get to release it.
const POLLS_MAX: usize = 100;

// The reasons for refusing a recovery, as the operator sees them.
const MAJORITY_IN_REACH: &str = "a majority of the voters is in reach; to replace a disk, see `cluster replace`. A node that was just \
    killed counts as in reach for some seconds, until `status` shows otherwise";
/// An absent voter may still have the rows of the files that have failed on this node.
const ABSENT_VOTER_MAY_HAVE_ROWS: &str = "a majority of the voters is in reach, and one that is away may have what the files held that failed \
    here; start it, with an empty disk if its own is lost, and try again";
const SEEN_BY_OTHERS: &str = "a voter that this node does not reach is connected to another one; if it was just killed or started, \
    try again in some seconds";
const FENCED: &str = "this node's disk must not vote any more; restart the node, which makes it another disk with the same rows, \
    and ask it again";

/// The way to the Raft log, if that has the shards.
#[derive(Debug)]
pub(crate) struct LogRecovery {
    pub(crate) orders: mpsc::Sender<RecoveryOrder>,
    /// This node is the only voter of some group, and has lost one of its files.
    pub(crate) has_lost_last_file: bool,
}

/// See [`outrigger_log::Recovery`]. With an `epoch` it is for all groups, and otherwise for those that cannot go on.
pub(crate) struct RecoveryOrder {
    pub(crate) epoch: Option<u64>,
    pub(crate) survivors: BTreeSet<NodeId>,
    /// The voters whose disks are given up.
    pub(crate) lost: BTreeSet<NodeId>,
    pub(crate) on_done: oneshot::Sender<std::io::Result<RecoveredShards>>,
}

/// What a [`RecoveryOrder`] has come to.
#[derive(Default)]
pub(crate) struct RecoveredShards {
    /// Those of the groups that this node has taken over.
    pub(crate) all: BTreeSet<ShardId>,
    /// Those of them whose files it has given up.
    pub(crate) lost: BTreeSet<ShardId>,
}

/// Tells the local driver that in this joint epoch the old voters with these slots will never answer.
pub(in crate::replication::quorum) async fn note_lost_voters(
    handles: &Handles,
    epoch: u64,
    slots: BTreeSet<usize>,
) -> Result<(), HelperError> {
    let input = Input::Recovery(RecoveryRequest::VotersLost { epoch, slots });
    handles.inputs.send(input).await.map_err(|_| HelperError::Stopping)
}

/// Whether the configuration gives the voter's slot to this disk.
fn is_disk_of(voter: &Member, disk: StorageId) -> bool {
    voter.is_node_on_disk(&voter.node, disk)
}

/// The error with which a recovery is refused, for whatever reason.
fn refusal(why: &'static str) -> ChangeError {
    ChangeError::NotLost(why)
}

/// Runs the kind of recovery that loses least, and reports what may be lost.
pub(super) async fn recover(handles: &Handles, log: Option<LogRecovery>) -> Result<(), ChangeError> {
    let mut recovery = Recovery { handles, log, losses: Vec::new() };
    let recovered = recovery.run().await;
    let has_begun = handles.change_status.borrow().as_ref().is_some_and(|status| status.change == RECOVER);
    let losses = recovery.losses.join(". ");
    match &recovered {
        Ok(()) => report_step(handles, RECOVER, format!("done. {losses}")),
        Err(ChangeError::Unavailable(_)) if has_begun => report_step(handles, RECOVER, format!("broke off. {losses}")),
        // A refusal clears the status.
        Err(_) if has_begun => drop(handles.change_status.send_replace(None)),
        Err(_) => {}
    }
    recovered
}

/// The three kinds of recovery in the diagram at the top of this file.
enum RecoveryPlan {
    DecideAlone,
    RemoveLostVoters,
    ResumeLostShards,
}

struct Recovery<'a> {
    handles: &'a Handles,
    log: Option<LogRecovery>,
    /// The possible losses so far, as sentences for the operator.
    losses: Vec<String>,
}

impl Recovery<'_> {
    async fn run(&mut self) -> Result<(), ChangeError> {
        if self.log.as_ref().is_some_and(|log| log.has_lost_last_file) {
            return self.recover_log(None, BTreeSet::new(), BTreeSet::new()).await.map(drop);
        }
        // Refuse early if no recovery is needed, before the slow check of all files.
        self.choose_plan(&self.voters().await?).await?;
        self.find_damage().await?;
        // Reading all files may have taken minutes.
        let voters = self.voters().await?;
        match self.choose_plan(&voters).await? {
            RecoveryPlan::DecideAlone => self.decide_alone(&voters).await,
            RecoveryPlan::RemoveLostVoters => self.remove_lost_voters(&voters).await,
            RecoveryPlan::ResumeLostShards if self.handles.lost_shards.borrow().is_empty() => {
                Err(refusal(MAJORITY_IN_REACH))
            }
            RecoveryPlan::ResumeLostShards => self.resume_lost_shards(&voters).await,
        }
    }

    /// Chooses the kind of recovery, or refuses if the cluster can do without one.
    async fn choose_plan(&self, voters: &AvailableVoters) -> Result<RecoveryPlan, ChangeError> {
        let (handshake, membership, away) = (&self.handles.handshake, &voters.membership, voters.unavailable());
        // This node has a slot but may not vote: it is fenced.
        if voters.me.is_none() && handshake.slot().is_some() {
            return Err(refusal(FENCED));
        }
        let can_vote = |slot| !away.contains(&slot);
        // An initial voter on a new disk that is waiting to found the cluster sees no majority either: such disks do not vote.
        let is_waiting_to_found = handshake.founding().is_some();
        let voters_have_majority = !is_waiting_to_found && membership.quorums().is_met(can_vote);
        if !voters_have_majority {
            return self.refuse_if_others_reach_lost_disk(voters).await.map(|()| RecoveryPlan::DecideAlone);
        }
        // The voters have a majority, but some shard may have lost the majority of its replicas.
        let every_shard_has_quorum = membership.has_majority_of_every_shard(can_vote);
        if !every_shard_has_quorum {
            return self.refuse_if_others_reach_lost_disk(voters).await.map(|()| RecoveryPlan::RemoveLostVoters);
        }
        // Every shard has a majority, so only files can be lost. A voter that is away may return, unless it is here with a new disk.
        let has_other_disk =
            |voter: &Member| handshake.connected_disk(&voter.node).is_some_and(|disk| !is_disk_of(voter, disk));
        let voter_may_return = membership.voters().any(|voter| !can_vote(voter.slot_index()) && !has_other_disk(voter));
        let has_failed_files = !self.handles.lost_shards.borrow().is_empty();
        // If the shards tolerate one more failure, damage that is not yet detected would be repaired without loss (rule 13 of
        // docs/protocol.md).
        let tolerated_failures = membership.current_placement().tolerated_failures();
        let would_heal = away.len() < tolerated_failures;
        match (has_failed_files, voter_may_return) {
            (true, true) => Err(refusal(ABSENT_VOTER_MAY_HAVE_ROWS)),
            (false, _) if voter_may_return || would_heal => Err(refusal(MAJORITY_IN_REACH)),
            _ => Ok(RecoveryPlan::ResumeLostShards),
        }
    }

    async fn voters(&self) -> Result<AvailableVoters, ChangeError> {
        let voters = self.handles.ask(|reply| Input::GetVoters { reply }).await.map_err(unavailable)?;
        voters.ok_or_else(|| unavailable(HelperError::Stopping))
    }

    /// The connected nodes with a voter's name. One whose disk has no vote may still have its rows.
    fn survivors(&self, voters: &AvailableVoters) -> BTreeSet<NodeId> {
        let names = voters.membership.voters().map(|voter| voter.node.clone());
        names.filter(|node| self.handles.handshake.connected_disk(node).is_some()).collect()
    }

    /// Shows the operator what the recovery is doing now.
    fn report(&self, step: String) {
        report_step(self.handles, RECOVER, step);
    }

    /// Logs a possible loss of data, and keeps it for the final report.
    fn record_loss(&mut self, loss: String) {
        tracing::warn!(loss, "recovering, as this node was told to");
        self.losses.push(loss);
    }

    /// Marks damaged files as lost, because no new voter could copy them. Then waits until the driver lists all their shards as lost.
    async fn find_damage(&self) -> Result<(), ChangeError> {
        self.report("checking this node's files".to_owned());
        let store = self.handles.store.clone();
        blocking(move || store.poison_damaged_shards()).await.map_err(unavailable)?;
        for _ in 0..POLLS_MAX {
            if self.handles.store.failures().iter().all(|(shard, _)| self.handles.lost_shards.borrow().contains(shard))
            {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        // The driver lists each failed file at its next slow tick, unless this node is fenced or that failure fences it.
        Err(refusal(FENCED))
    }

    /// Makes this node the only voter.
    async fn decide_alone(&mut self, voters: &AvailableVoters) -> Result<(), ChangeError> {
        let handles = self.handles;
        let sole_voter_membership =
            voters.membership.with_sole_voter(&handles.handshake.node(), handles.handshake.disk_id());
        let sole_voter_membership =
            sole_voter_membership.ok_or(refusal("this node has not heard of any configuration"))?;
        self.set_aside_failed_files().await?;
        // Keep the shards that are about to be fetched from being dropped as unneeded copies, and wait for a drop that is under way.
        handles.copies.expect_membership(sole_voter_membership.clone());
        handles.copies.wait_for_drops().await;
        for peer in &self.survivors(voters) {
            self.report(format!("fetching what {peer} has"));
            if let Err(error) = fetch_all(handles, peer, |shard| !shard.is_system()).await {
                self.record_loss(format!("Not all that {peer} has could be fetched ({error}): restore its backup"));
            }
        }
        // This comes first, because the new configuration ends the connections to the survivors.
        self.recover_log(Some(sole_voter_membership.epoch()), self.survivors(voters), BTreeSet::new()).await?;
        // Install the configuration without a vote: the operator's decision takes its place.
        install_without_vote(handles, &sole_voter_membership, handles.clock.now().wall).await?;
        let mut away = voters.membership.names_of(&voters.unavailable());
        away.retain(|node| *node != handles.handshake.node());
        let away = format_names(away);
        self.record_loss(format!(
            "This node decides alone. Writes that were only on other disks (away: {away}) are lost, and so may be parts of transactions"
        ));
        self.resume_lost_shards(&self.voters().await?).await
    }

    /// Returns the shards that this node has taken over.
    async fn recover_log(
        &mut self,
        epoch: Option<u64>,
        survivors: BTreeSet<NodeId>,
        lost: BTreeSet<NodeId>,
    ) -> Result<BTreeSet<ShardId>, ChangeError> {
        let Some(LogRecovery { orders, .. }) = &self.log else { return Ok(BTreeSet::new()) };
        self.report("taking over the longest logs in reach".to_owned());
        let (on_done, done) = oneshot::channel();
        let _ = orders.send(RecoveryOrder { epoch, survivors, lost, on_done }).await;
        let shards = done.await.map_err(|_| unavailable(HelperError::Stopping))?.map_err(unavailable)?;
        if !shards.lost.is_empty() {
            self.record_lost_files(shards.lost);
        }
        Ok(shards.all)
    }

    fn record_lost_files(&mut self, lost_shards: BTreeSet<ShardId>) {
        self.record_loss(format!(
            "The files of {} failed here. Rows that were only in them are missing: restore a backup with --if-absent, or see \
             <namespace>.db.lost",
            format_names(lost_shards)
        ));
    }

    /// Removes the unreachable voters, even though some shards have no majority without them.
    async fn remove_lost_voters(&mut self, voters: &AvailableVoters) -> Result<(), ChangeError> {
        let (handles, lost_slots) = (self.handles, voters.unavailable());
        let lost_names = voters.membership.names_of(&lost_slots).into_iter().collect();
        let mut shards = self.recover_log(None, self.survivors(voters), lost_names).await?;
        let connected = connected(handles).await;
        let joint = update_membership(handles, |current| {
            Ok(current.begin_recovery(&lost_slots, |slot| connected.contains(&slot)))
        })
        .await?;
        shards.extend(self.shards_without_majority(voters).await);
        self.record_loss(format!(
            "The disks of {} are given up. Shards that had no majority without them may lack writes, or parts of transactions: \
             {}. A shard that was on no other disk is gone",
            format_names(voters.membership.names_of(&lost_slots)),
            format_names(shards),
        ));
        if joint.is_joint() {
            self.wait_until_rows_compared(&joint, &lost_slots).await?;
            update_membership(handles, |current| {
                Ok(current.finish_recovery(&lost_slots).filter(|_| current.epoch() == joint.epoch()))
            })
            .await?;
        }
        Ok(())
    }

    /// Refuses if another voter can reach a missing disk. A node that has just started, or is partly cut off, must not
    /// give up live disks.
    async fn refuse_if_others_reach_lost_disk(&self, voters: &AvailableVoters) -> Result<(), ChangeError> {
        for absent in voters.unavailable().iter().filter_map(|slot| voters.membership.member(*slot)) {
            let handshake = &self.handles.handshake;
            if absent.node == handshake.node() || handshake.connected_disk(&absent.node).is_some() {
                // This node knows for itself that the disk has no vote.
                continue;
            }
            for (_, peer) in &voters.peers {
                let asked =
                    tokio::time::timeout(VOTER_CALL_TIMEOUT, PeerClient::new(peer, self.handles).disk_of(&absent.node))
                        .await;
                let Ok(Ok(disk)) = asked else {
                    return Err(unavailable(format!("{peer} does not answer; no vote was taken away, try again")));
                };
                if disk.is_some_and(|disk| is_disk_of(absent, disk)) {
                    return Err(refusal(SEEN_BY_OTHERS));
                }
            }
        }
        Ok(())
    }

    /// The shards that have lost a majority of their replicas, as far as the survivors know of them. The log names each.
    async fn shards_without_majority(&self, voters: &AvailableVoters) -> BTreeSet<ShardId> {
        let (store, lost_slots) = (self.handles.store.clone(), voters.unavailable());
        let mut shards = BTreeSet::from_iter(blocking(move || store.all_shards()).await.unwrap_or_default());
        for (_, peer) in &voters.peers {
            shards.extend(PeerClient::new(peer, self.handles).shards().await.unwrap_or_default().into_keys());
        }
        shards.retain(|shard| voters.membership.has_lost_majority(shard, &lost_slots));
        for shard in &shards {
            tracing::warn!(%shard, "a majority of this shard's replicas is given up: it may lack acknowledged writes");
        }
        shards
    }

    /// Waits, while all survivors stay in reach, until every new voter has compared its rows with each of them.
    async fn wait_until_rows_compared(
        &mut self,
        joint: &Membership,
        lost_slots: &BTreeSet<usize>,
    ) -> Result<(), ChangeError> {
        let (handles, epoch) = (self.handles, joint.epoch());
        let lost_voters = PeerMessage::VotersLost { epoch, slots: lost_slots.clone() };
        loop {
            let current = self.voters().await?;
            if current.membership.epoch() > epoch && !current.membership.is_joint() {
                // Another node has ended it.
                return Ok(());
            }
            if current.membership.epoch() > epoch || !current.unavailable().is_subset(lost_slots) {
                return Err(unavailable("another voter went away meanwhile; start it, and recover again"));
            }
            self.resume_lost_shards(&current).await?;
            // Announce the lost voters on every iteration, because a peer may not have installed the epoch yet, or may have restarted.
            note_lost_voters(handles, epoch, lost_slots.clone()).await.map_err(unavailable)?;
            let send_acked = async |peer| {
                tokio::time::timeout(VOTER_CALL_TIMEOUT, PeerClient::new(peer, handles).send_acked(&lost_voters)).await
            };
            join_all(current.peers.iter().map(|(_, peer)| send_acked(peer))).await;
            let caught_up_with = scan::ask_progress(handles, joint).await;
            let not_compared =
                joint.uncompared_survivors(lost_slots, |new, old| scan::has_compared(&caught_up_with, epoch, new, old));
            if not_compared.is_empty() && !waits_for_log(handles, joint) {
                return Ok(());
            }
            self.report(format!(
                "epoch {epoch}: copying the rows of {}; if files have failed there, recover there too",
                format_names(joint.names_of(&not_compared))
            ));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Resumes voting on the shards whose files failed here, with whatever rows the new files and the peers have.
    async fn resume_lost_shards(&mut self, voters: &AvailableVoters) -> Result<(), ChangeError> {
        let lost_shards = self.set_aside_failed_files().await?;
        if lost_shards.is_empty() {
            return Ok(());
        }
        for peer in &self.survivors(voters) {
            fetch_all(self.handles, peer, |shard| lost_shards.contains(shard)).await.map_err(unavailable)?;
        }
        let accepted = self
            .handles
            .ask(|done| Input::Recovery(RecoveryRequest::AcceptLosses { done }))
            .await
            .map_err(unavailable)?;
        accepted.ok_or_else(|| unavailable(HelperError::Stopping))?;
        self.record_lost_files(lost_shards);
        Ok(())
    }

    /// Sets the files aside that have failed, and returns their shards.
    async fn set_aside_failed_files(&self) -> Result<BTreeSet<ShardId>, ChangeError> {
        let lost_shards = self.handles.lost_shards.borrow().clone();
        // The loss must be durable before the journal may drop what was in the files.
        self.handles
            .ask(|done| Input::Recovery(RecoveryRequest::AwaitLossesDurable { done }))
            .await
            .map_err(unavailable)?;
        for shard in &lost_shards {
            for polls_left in (0..POLLS_MAX).rev() {
                let (store, shard) = (self.handles.store.clone(), shard.clone());
                match blocking(move || store.replace_file_if_damaged(&shard)).await {
                    Ok(_) => break,
                    Err(HelperError::Store(store::Error::Rejected(Rejection::Busy(_)))) if polls_left > 0 => {
                        tokio::time::sleep(POLL_INTERVAL).await;
                    }
                    Err(error) => return Err(unavailable(error)),
                }
            }
        }
        Ok(lost_shards)
    }
}
