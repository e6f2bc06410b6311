//! `cluster recover --force`: continues without disks or files that are permanently lost (docs/protocol.md, *Recovery*). It
//! may lose acknowledged writes, so nothing here runs without an operator's command. What is done depends on what is lost:
//!
//! ```text
//!   a majority of the voters ─────────► fetch what the other survivors have ─► this node decides alone
//!   a majority of a shard's replicas ─► a change of voters that ends once all survivors have compared their rows
//!   files, here ──────────────────────► fetch what the others have ─► vote on those shards again
//! ```
//!
//! A voter is *away* if it cannot vote now, and a *survivor* is a connected node with a voter's name. `handles.lost` has the shards whose
//! file failed on this node. Every refusal to recover is a `ChangeError::NotLost`, with its reason.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::register::{decree, say, unavailable, write};
use super::scan::{self, ASK_TIMEOUT};
use crate::clock::Clock as _;
use crate::cluster::change::ChangeError;
use crate::cluster::membership::{Member, Membership};
use crate::cluster::recovery::listed;
use crate::cluster::status::RECOVER;
use crate::replication::quorum::Input;
use crate::replication::quorum::catch_up::rows::PeerComparison;
use crate::replication::quorum::handles::{Handles, HelperError, blocking, connected};
use crate::replication::quorum::input::{Lost, Voters};
use crate::store::{self, Rejection};
use crate::types::{NodeId, ShardId};

/// Poll interval while a step is waited for.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How many polls the driver gets to notice a failed file, and readers get to release it.
const LOOKS_MAX: usize = 100;

// The reasons for refusing a recovery, as the operator sees them.
const IN_REACH: &str = "a majority of the voters is in reach; to replace a disk, see `cluster replace`. A node that was just \
    killed counts as in reach for some seconds, until `status` shows otherwise";
const MAY_HAVE_MORE: &str = "a majority of the voters is in reach, and one that is away may have what the files held that failed \
    here; start it, with an empty disk if its own is lost, and try again";
const SEEN_BY_OTHERS: &str = "a voter that this node does not reach is connected to another one; if it was just killed or started, \
    try again in some seconds";
const BARRED: &str = "this node's disk must not vote any more; restart the node, which makes it another disk with the same rows, \
    and ask it again";

/// A request that tells a peer that in this joint epoch the old voters with these slots will never answer. Nodes of earlier versions
/// refuse it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(in crate::replication::quorum) struct GivenUp {
    epoch: u64,
    given_up: BTreeSet<usize>,
}

impl GivenUp {
    /// Passes this on to the local driver.
    pub(in crate::replication::quorum) async fn note(self, handles: &Handles) -> Result<(), HelperError> {
        let input = Input::Lost(Lost::Voters { epoch: self.epoch, slots: self.given_up });
        handles.inputs.send(input).await.map_err(|_| HelperError::Stopping)
    }
}

/// Runs the kind of recovery that loses least, and reports what may be lost.
pub(super) async fn recover(handles: &Handles) -> Result<(), ChangeError> {
    let mut recovery = Recovery { handles, losses: Vec::new() };
    let recovered = recovery.run().await;
    let has_begun = handles.progress.borrow().as_ref().is_some_and(|known| known.change == RECOVER);
    // `say` publishes the status of the change; its last argument would mark it as failed. A refusal clears the status instead.
    let losses = recovery.losses.join(". ");
    match &recovered {
        Ok(()) => say(handles, RECOVER, format!("done. {losses}"), false),
        Err(ChangeError::Unavailable(_)) if has_begun => say(handles, RECOVER, format!("broke off. {losses}"), false),
        Err(_) if has_begun => drop(handles.progress.send_replace(None)),
        Err(_) => {}
    }
    recovered
}

/// The three kinds of recovery in the diagram at the top of this file.
enum RecoveryPlan {
    Alone,
    Survivors,
    Files,
}

struct Recovery<'a> {
    handles: &'a Handles,
    /// The possible losses so far, as sentences for the operator.
    losses: Vec<String>,
}

impl Recovery<'_> {
    async fn run(&mut self) -> Result<(), ChangeError> {
        // Refuse early if no recovery is needed, before the slow check of all files.
        self.way_out(&self.voters().await?).await?;
        self.find_damage().await?;
        // Reading all files may have taken minutes.
        let voters = self.voters().await?;
        match self.way_out(&voters).await? {
            RecoveryPlan::Alone => self.decide_alone(&voters).await,
            RecoveryPlan::Survivors => self.do_without(&voters).await,
            RecoveryPlan::Files if self.handles.lost.borrow().is_empty() => Err(ChangeError::NotLost(IN_REACH)),
            RecoveryPlan::Files => self.take_as_is(&voters).await,
        }
    }

    /// Chooses the kind of recovery, or refuses if the cluster can do without one.
    async fn way_out(&self, voters: &Voters) -> Result<RecoveryPlan, ChangeError> {
        let (handshake, membership, away) = (&self.handles.handshake, &voters.membership, voters.away());
        // This node has a slot but may not vote: it is fenced.
        if voters.me.is_none() && handshake.slot().is_some() {
            return Err(ChangeError::NotLost(BARRED));
        }
        let is_there = |slot| !away.contains(&slot);
        // The voters have no majority. That includes this node being a first voter on a new disk (`founding`), since such disks are
        // connected but do not vote.
        if handshake.founding().is_some() || !membership.quorums().is_met(is_there) {
            return self.refuse_if_seen(voters).await.map(|()| RecoveryPlan::Alone);
        }
        // The voters have a majority, but some shard may have lost the majority of its replicas.
        if !membership.is_enough(is_there) {
            return self.refuse_if_seen(voters).await.map(|()| RecoveryPlan::Survivors);
        }
        // Every shard has a majority, so only files can be lost. A voter that is away `may_come` back, unless it is here with a new disk.
        let has_other_disk =
            |voter: &Member| handshake.connected(&voter.node).is_some_and(|disk| !voter.is(&voter.node, disk));
        let may_come = membership.voters().any(|voter| !is_there(voter.replica()) && !has_other_disk(voter));
        let has_lost = !self.handles.lost.borrow().is_empty();
        // `spare` is how many replicas a shard can do without. If fewer voters are away, damage that is not yet detected would be
        // repaired without loss (rule 13 of docs/protocol.md).
        let would_heal = away.len() < membership.placement().spare();
        match (has_lost, may_come) {
            (true, true) => Err(ChangeError::NotLost(MAY_HAVE_MORE)),
            (false, _) if may_come || would_heal => Err(ChangeError::NotLost(IN_REACH)),
            _ => Ok(RecoveryPlan::Files),
        }
    }

    async fn voters(&self) -> Result<Voters, ChangeError> {
        let voters = self.handles.ask(|reply| Input::Voters { reply }).await.map_err(unavailable)?;
        voters.ok_or_else(|| unavailable(HelperError::Stopping))
    }

    /// The connected nodes with a voter's name. One whose disk has no vote may still have its rows.
    fn survivors(&self, voters: &Voters) -> BTreeSet<NodeId> {
        let names = voters.membership.voters().map(|voter| voter.node.clone());
        names.filter(|node| self.handles.handshake.connected(node).is_some()).collect()
    }

    /// Shows the operator what the recovery is doing now.
    fn step(&self, step: String) {
        say(self.handles, RECOVER, step, false);
    }

    /// Logs a possible loss of data, and keeps it for the final report.
    fn give_up(&mut self, loss: String) {
        tracing::warn!(loss, "recovering, as this node was told to");
        self.losses.push(loss);
    }

    /// Marks damaged files as lost, because no new voter could copy them. Then waits until the driver lists them all in `handles.lost`.
    async fn find_damage(&self) -> Result<(), ChangeError> {
        self.step("checking this node's files".to_owned());
        let manager = self.handles.manager.clone();
        blocking(move || manager.give_up_damaged()).await.map_err(unavailable)?;
        for _ in 0..LOOKS_MAX {
            if self.handles.manager.failures().iter().all(|(shard, _)| self.handles.lost.borrow().contains(shard)) {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(ChangeError::NotLost(BARRED))
    }

    /// Makes this node the only voter.
    async fn decide_alone(&mut self, voters: &Voters) -> Result<(), ChangeError> {
        let handles = self.handles;
        let alone = voters.membership.forced(&handles.handshake.node(), handles.handshake.figures().storage_id);
        let alone = alone.ok_or(ChangeError::NotLost("this node has not heard of any configuration"))?;
        self.renew_lost().await?;
        // Keep the shards that are about to be fetched from being dropped as unneeded copies, and wait for a drop that is under way.
        handles.copies.expect(alone.clone());
        handles.copies.none_given_up().await;
        for peer in &self.survivors(voters) {
            self.step(format!("fetching what {peer} has"));
            if let Err(error) = PeerComparison::new(peer, handles).fetch_all(|shard| !shard.is_system()).await {
                self.give_up(format!("Not all that {peer} has could be fetched ({error}): restore its backup"));
            }
        }
        // Install the configuration without a vote: the operator's decision takes its place.
        decree(handles, &alone, handles.clock.now().wall).await?;
        let mut away = voters.membership.names_of(&voters.away());
        away.retain(|node| *node != handles.handshake.node());
        let away = listed(away);
        self.give_up(format!(
            "This node decides alone. Writes that were only on other disks (away: {away}) are lost, and so may be parts of transactions"
        ));
        self.take_as_is(&self.voters().await?).await
    }

    /// Removes the unreachable voters, even though some shards have no majority without them.
    async fn do_without(&mut self, voters: &Voters) -> Result<(), ChangeError> {
        let (handles, lost) = (self.handles, voters.away());
        let connected = connected(handles).await;
        // `write` updates the configuration by compare-and-swap, and `now` is its current value. This begins the change of voters.
        let joint = write(handles, |now| Ok(now.without(&lost, |slot| connected.contains(&slot)))).await?;
        let shards = self.without_majority(voters).await;
        self.give_up(format!(
            "The disks of {} are given up. Shards that had no majority without them may lack writes, or parts of transactions: \
             {}. A shard that was on no other disk is gone",
            listed(voters.membership.names_of(&lost)),
            listed(shards),
        ));
        if joint.is_joint() {
            self.wait_compared(&joint, &lost).await?;
            write(handles, |now| Ok(now.finish_without(&lost).filter(|_| now.epoch() == joint.epoch()))).await?;
        }
        Ok(())
    }

    /// Refuses if another voter can reach a missing disk. A node that has just started, or is partly cut off, must not
    /// give up live disks.
    async fn refuse_if_seen(&self, voters: &Voters) -> Result<(), ChangeError> {
        for lost in voters.away().iter().filter_map(|slot| voters.membership.member(*slot)) {
            let handshake = &self.handles.handshake;
            if lost.node == handshake.node() || handshake.connected(&lost.node).is_some() {
                // This node knows for itself that the disk has no vote.
                continue;
            }
            for (_, peer) in &voters.peers {
                let asked =
                    tokio::time::timeout(ASK_TIMEOUT, PeerComparison::new(peer, self.handles).disk_of(&lost.node))
                        .await;
                let Ok(Ok(disk)) = asked else {
                    return Err(unavailable(format!("{peer} does not answer; no vote was taken away, try again")));
                };
                if disk.is_some_and(|disk| lost.is(&lost.node, disk)) {
                    return Err(ChangeError::NotLost(SEEN_BY_OTHERS));
                }
            }
        }
        Ok(())
    }

    /// The shards that have lost a majority of their replicas, as far as the survivors know of them. The log names each.
    async fn without_majority(&self, voters: &Voters) -> BTreeSet<ShardId> {
        let (manager, lost) = (self.handles.manager.clone(), voters.away());
        let mut shards = BTreeSet::from_iter(blocking(move || manager.all_shards()).await.unwrap_or_default());
        for (_, peer) in &voters.peers {
            shards.extend(PeerComparison::new(peer, self.handles).shards().await.unwrap_or_default().into_keys());
        }
        shards.retain(|shard| voters.membership.has_lost_majority(shard, &lost));
        for shard in &shards {
            tracing::warn!(%shard, "a majority of this shard's replicas is given up: it may lack acknowledged writes");
        }
        shards
    }

    /// Waits, while all survivors stay in reach, until every new voter has compared its rows with each of them.
    async fn wait_compared(&mut self, joint: &Membership, lost: &BTreeSet<usize>) -> Result<(), ChangeError> {
        let (handles, epoch) = (self.handles, joint.epoch());
        let given_up = GivenUp { epoch, given_up: lost.clone() };
        loop {
            let now = self.voters().await?;
            if now.membership.epoch() > epoch && !now.membership.is_joint() {
                // Another node has ended it.
                return Ok(());
            }
            if now.membership.epoch() > epoch || !now.away().is_subset(lost) {
                return Err(unavailable("another voter went away meanwhile; start it, and recover again"));
            }
            self.take_as_is(&now).await?;
            // Announce the lost voters on every iteration, because a peer may not have installed the epoch yet, or may have restarted.
            given_up.clone().note(handles).await.map_err(unavailable)?;
            let send_acked = async |peer| {
                tokio::time::timeout(ASK_TIMEOUT, PeerComparison::new(peer, handles).send_acked(&given_up)).await
            };
            join_all(now.peers.iter().map(|(_, peer)| send_acked(peer))).await;
            let caught_up_with = scan::ask_all(handles, joint).await;
            let left = joint.not_compared(lost, |new, old| scan::has_compared(&caught_up_with, epoch, new, old));
            if left.is_empty() {
                return Ok(());
            }
            self.step(format!(
                "epoch {epoch}: copying the rows of {}; if files have failed there, recover there too",
                listed(joint.names_of(&left))
            ));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Resumes voting on the shards whose files failed here, with whatever rows the new files and the peers have.
    async fn take_as_is(&mut self, voters: &Voters) -> Result<(), ChangeError> {
        let lost = self.renew_lost().await?;
        if lost.is_empty() {
            return Ok(());
        }
        for peer in &self.survivors(voters) {
            PeerComparison::new(peer, self.handles)
                .fetch_all(|shard| lost.contains(shard))
                .await
                .map_err(unavailable)?;
        }
        let taken = self.handles.ask(|done| Input::Lost(Lost::TakenAsIs { done })).await.map_err(unavailable)?;
        taken.ok_or_else(|| unavailable(HelperError::Stopping))?;
        self.give_up(format!(
            "The files of {} failed here. Rows that were only in them are missing: restore a backup with --if-absent, or see \
             <namespace>.db.lost",
            listed(lost)
        ));
        Ok(())
    }

    /// Sets the files aside that have failed, and returns their shards.
    async fn renew_lost(&self) -> Result<BTreeSet<ShardId>, ChangeError> {
        let lost = self.handles.lost.borrow().clone();
        // The loss must be durable before the journal may drop what was in the files.
        self.handles.ask(|done| Input::Lost(Lost::Noted { done })).await.map_err(unavailable)?;
        for shard in &lost {
            for looks_left in (0..LOOKS_MAX).rev() {
                let (manager, shard) = (self.handles.manager.clone(), shard.clone());
                match blocking(move || manager.renew_if_damaged(&shard)).await {
                    Ok(_) => break,
                    Err(HelperError::Store(store::Error::Rejected(Rejection::Busy(_)))) if looks_left > 0 => {
                        tokio::time::sleep(POLL_INTERVAL).await;
                    }
                    Err(error) => return Err(unavailable(error)),
                }
            }
        }
        Ok(lost)
    }
}
