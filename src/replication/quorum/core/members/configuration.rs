//! Switches this node to a newer configuration of the cluster, and spreads that to peers (docs/protocol.md, *Epochs*).
//!
//! The configuration is an ordinary row. When a newer one is committed here, the core takes four steps: `begin_switch`, `update_peers`,
//! `finish_switch` and `spread_configuration`.
//!
//! Votes and requests for votes count only between nodes of the same epoch. A batch of an older epoch is answered with the newer
//! configuration. The votes in a batch of a later epoch, an *early* batch, wait until this node has that epoch too.
//!
//! - To *link* a peer is to attach its connection to its member's state, so that its votes can count (`links.rs`).
//! - A *comparison* is a background task that fetches from a peer the rows that this node lacks (`comparisons.rs`).
//! - A node *gains* a shard if it becomes one of the shard's replicas.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::peer::{CaughtUp, LinkCause, LinkState, PeerState};
use super::{Files, Members, Rounds};
use crate::clock::Now;
use crate::cluster::membership::Membership;
use crate::replication::peer_protocol::{PeerBatch, PeerMessage};
use crate::replication::quorum::voters::installed::{FOUNDING_KEY, configuration_address, founding_id_in};
use crate::replication::register::{Address, Body, Lineage, Message, Record};
use crate::store::StoredRow;
use crate::types::{Ballot, NodeId, ShardId, Slot, StorageId};

/// Maximum number of buffered batches of later epochs. If one is dropped, its sender retries.
const EARLY_BATCHES_MAX: usize = 256;

/// Maximum bytes of those batches.
const EARLY_BYTES_MAX: usize = 32 << 20;

/// Bytes of configuration that one slow tick sends to observers that the change does not affect. Notifying each observer of every
/// other that joins or leaves would make the cost of a rollout cubic in the fleet's size.
const UNAFFECTED_BYTES_MAX: usize = 32 << 10;

/// Minimum interval before a node is sent the same configuration again.
const RESEND_AFTER: Duration = Duration::from_millis(200);

/// What this node knows of the configuration.
pub(super) struct Configuration {
    address: Address,
    pub(super) membership: Membership,
    /// The row that it was read from. `None` if it comes from the configuration file.
    ///
    /// It keeps its lineage, because it reaches peers ahead of the commit. A writer that lost to it learns that from the lineage alone.
    row: Option<Record>,
    /// Batches of later epochs, with their senders.
    early: Vec<(NodeId, PeerBatch)>,
    /// For each node, the ballot of the configuration row last sent to it (zero if it was asked for its own), and when.
    last_sent: BTreeMap<NodeId, (Ballot, Duration)>,
    /// The observers that have yet to be sent the configuration.
    unsent: VecDeque<NodeId>,
    /// The ballot of the configuration row for which `unsent` was last filled.
    unsent_ballot: Option<Ballot>,
}

impl Configuration {
    /// Whether some observers have yet to be sent the configuration.
    pub(super) fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    pub(super) fn new(membership: Membership, row: Option<StoredRow>) -> Self {
        Self {
            address: configuration_address(),
            membership,
            unsent: VecDeque::new(),
            unsent_ballot: row.as_ref().map(|row| row.ballot),
            row: row.map(|StoredRow { op, upd, ballot }| Record { ballot, upd, op, lineage: Lineage::default() }),
            early: Vec::new(),
            last_sent: BTreeMap::new(),
        }
    }

    /// Whether to send `node` the configuration of ballot `ballot` now; if so, records that. The rate is limited because a node that
    /// cannot install a configuration, as its disk is full, answers every message with its old epoch.
    fn should_send(&mut self, now: Duration, node: &NodeId, ballot: Ballot) -> bool {
        let is_due = self
            .last_sent
            .get(node)
            .is_none_or(|(last_sent, when)| *last_sent != ballot || *when + RESEND_AFTER <= now);
        if is_due {
            self.last_sent.insert(node.clone(), (ballot, now));
        }
        is_due
    }

    /// Buffers a batch of a later epoch, unless the buffer is full.
    fn buffer_early_batch(&mut self, node: NodeId, batch: PeerBatch) {
        let batch_bytes = |batch: &PeerBatch| batch.messages.iter().map(Message::estimated_bytes).sum::<usize>();
        let bytes: usize = self.early.iter().map(|(_, early)| batch_bytes(early)).sum();
        if self.early.len() < EARLY_BATCHES_MAX && bytes + batch_bytes(&batch) <= EARLY_BYTES_MAX {
            self.early.push((node, batch));
        }
    }

    /// Forgets what the node was sent: it may not have arrived over the old connection.
    pub(super) fn forget_sent(&mut self, node: &NodeId) {
        self.last_sent.remove(node);
    }
}

/// How a node has gained shards with a new configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum GainedShards {
    /// It has become a voter, so all the shards that it replicates are new to it.
    AsNewVoter,
    /// It was a voter already, and may now replicate more shards.
    AsExistingVoter,
}

/// The state before the configuration that is being installed.
pub(crate) struct FormerConfiguration {
    membership: Membership,
    /// This node's disk knew of no cluster.
    had_new_disk: bool,
}

impl Members {
    /// Whether this is the register that holds the configuration.
    pub(crate) fn is_configuration(&self, address: &Address) -> bool {
        *address == self.configuration.address
    }

    /// If the committed record holds the id of the cluster's founding, passes that to the handshake.
    pub(crate) fn adopt_founding_id(&self, address: &Address, record: &Record) {
        if address.key.as_str() == FOUNDING_KEY && address.shard.is_system() {
            self.handles.handshake.set_founding_id(founding_id_in(&record.op));
        }
    }

    /// If the committed record holds a newer configuration, keeps its row, and returns the configuration to switch to.
    pub(crate) fn adopt_configuration_row(&mut self, address: &Address, record: &Record) -> Option<Membership> {
        let known = self.configuration.row.as_ref().map(|row| row.ballot);
        if !self.is_configuration(address) || known.is_some_and(|known| known >= record.ballot) {
            return None;
        }
        // Keeping the old configuration is safe: a node that has a newer one accepts no votes of the old epoch.
        let membership = Membership::decode(record.op.value()?.as_bytes())
            .inspect_err(|error| tracing::error!(%error, "the cluster's configuration is of no use to this version"))
            .ok()?;
        self.configuration.row = Some(record.clone());
        Some(membership)
    }

    /// The first step of switching to a configuration: no vote of the old epoch leaves after it.
    pub(crate) fn begin_switch(
        &mut self,
        now: Now,
        membership: Membership,
        rounds: &mut Rounds,
    ) -> FormerConfiguration {
        let epoch = membership.epoch();
        if epoch != self.epoch() {
            // Send what was queued under the old epoch while it is still stamped with that epoch.
            self.flush(now);
        }
        let former = std::mem::replace(&mut self.configuration.membership, membership);
        // Only a first voter on a new disk still waits to found the cluster.
        let had_new_disk = self.handles.handshake.founding().is_some();
        self.handles.handshake.set_membership(self.membership().clone());
        if epoch != former.epoch() {
            // Drop the queued votes and vote requests of the old epoch, both those for peers and those for this node itself.
            self.peers.values_mut().for_each(|peer| peer.queue.drop_votes());
            self.messages_to_self.retain(|message| !message.body.requires_same_epoch());
            self.bundles_to_self.retain(|message| !message.requires_same_epoch());
            // A joint epoch has to wait for the votes that are undecided now.
            rounds.remember_pre_joint_votes(self.membership());
            tracing::info!(epoch, voters = ?self.membership().voter_names(), joint = self.membership().is_joint(), "configuration installed");
        }

        FormerConfiguration { membership: former, had_new_disk }
    }

    /// The second step: creates the peer state of every other member, and links it if the member is connected with the right
    /// disk. Returns the slots of the peers that are no longer members.
    pub(crate) fn update_peers(&mut self, now: Now, rounds: &mut Rounds, files: &mut Files) -> Vec<usize> {
        let (membership, me) = (self.configuration.membership.clone(), self.config.node.clone());
        let is_gone =
            |slot: &usize, peer: &mut PeerState| membership.member(*slot).is_none_or(|member| member.node != peer.node);
        let mut gone: Vec<_> = self.peers.extract_if(.., is_gone).collect();
        gone.iter_mut().for_each(|(_, peer)| peer.on_disconnected());
        let observer_count = membership.observer_count();
        let mut to_link = Vec::new();
        for member in membership.members().iter().filter(|member| member.node != me) {
            let is_members_disk = |disk: &StorageId| membership.slot_of(&member.node, *disk) == Some(member.slot);
            let connected_disk = self.connected.get(&member.node).copied().filter(is_members_disk);
            let peer = self.peers.entry(member.slot_index()).or_insert_with(|| PeerState::new(member.node.clone()));
            let is_observer = !membership.is_voter(member.slot_index());
            // All observers' send queues share one memory limit, so each needs to know their number.
            peer.set_role(is_observer, observer_count, &self.handles.handshake);
            match connected_disk {
                None if peer.is_connected() => peer.on_disconnected(),
                // A disk that had lost promises is checked again too, against the new configuration.
                Some(disk) if matches!(peer.link, LinkState::Down | LinkState::LostPromises) => {
                    to_link.push((&member.node, disk));
                }
                _ => {}
            }
        }
        for (node, disk) in to_link {
            self.link_peer(now, node, disk, LinkCause::NewConfiguration, rounds, files);
        }
        gone.into_iter().map(|(slot, _)| slot).collect()
    }

    /// The third step: rounds, background tasks and comparisons switch to the new configuration. Returns the batches that waited for
    /// it.
    pub(crate) fn finish_switch(
        &mut self,
        now: Now,
        former: &FormerConfiguration,
        rounds: &mut Rounds,
        files: &mut Files,
    ) -> Vec<(NodeId, PeerBatch)> {
        let epoch = self.epoch();
        let is_new_epoch = epoch != former.membership.epoch();
        let former_slot = self.me;
        self.find_own_slot(rounds);
        if is_new_epoch {
            rounds.set_voters(now, self.membership());
            self.drop_votes_of_former_roles(&former.membership, former_slot, rounds, files);
            // An observer has refused a voter's new disk until now.
            self.handles.transport.redial();
        }
        self.update_reachable(rounds);
        // Do this before the configuration is published. Otherwise local reads would rely on shards that this node has not fetched yet.
        let gained = if is_new_epoch || former.had_new_disk {
            self.mark_gained_shards(&former.membership, former.had_new_disk)
        } else {
            None
        };
        self.handles.membership.send_replace(self.membership().clone());
        if let Some(gained) = gained {
            self.compare_after_gain(gained);
        } else if self.me.is_some() && self.me != former_slot {
            // Commits are announced only to members, so a node that has just become one may have missed some.
            self.restart_comparisons();
        }
        // A lone node has no peer to compare with.
        self.check_caught_up(files);
        self.configuration.early.extract_if(.., |(_, batch)| batch.header.epoch <= epoch).collect()
    }

    /// A former replica's votes count no longer, and a new replica's tentative records are not to count (rule 28 of docs/protocol.md).
    /// But a shard with undecided records from before a restart keeps all its records, because this node may have acknowledged them.
    fn drop_votes_of_former_roles(
        &self,
        former: &Membership,
        former_slot: Option<usize>,
        rounds: &mut Rounds,
        files: &mut Files,
    ) {
        let Some(me) = self.me else { return };
        let was_replica = |shard: &ShardId| former_slot.is_some_and(|slot| former.is_replica(shard, slot));
        let is_replica = |shard: &ShardId| self.membership().is_replica(shard, me);
        let unsettled = files.unsettled_shards();
        rounds.drop_votes_unless(|shard| was_replica(shard) == is_replica(shard) || unsettled.contains(shard), files);
    }

    /// Finds out whether this node may have gained shards. If so, it no longer counts as caught up, until it has compared rows again. A
    /// node that `had_new_disk` did not vote before, whatever its configuration file says.
    fn mark_gained_shards(&mut self, former: &Membership, had_new_disk: bool) -> Option<GainedShards> {
        let me = self.me.filter(|me| self.membership().is_voter(*me))?;
        let is_new_voter = had_new_disk || !former.is_voter(me);
        // A change of voters has two steps, the joint epoch and the final one. Each of the two configurations is asked whether its change
        // may give this node shards.
        let may_have_gained = is_new_voter || former.may_gain_shards(me) || self.membership().may_gain_shards(me);
        // A node that has missed a step of a change cannot know what it gained in that step.
        let has_skipped_epoch = !self.membership().is_same_or_next_step(former);
        if !may_have_gained && !has_skipped_epoch {
            return None;
        }
        self.handles.copies.set_caught_up(false);
        // Shards count as incomplete only if the configurations show a gain. A skipped epoch alone just calls for new comparisons.
        if may_have_gained {
            self.handles.copies.mark_new_shards_incomplete();
        }
        // Earlier comparisons covered only the shards that this node had then.
        for peer in self.peers.values_mut().filter(|peer| peer.caught_up == CaughtUp::Yes) {
            peer.caught_up = CaughtUp::OnFormerShards;
        }
        Some(if is_new_voter { GainedShards::AsNewVoter } else { GainedShards::AsExistingVoter })
    }

    /// Fetches the rows of the gained shards by comparing with the peers, who announce only future commits.
    fn compare_after_gain(&mut self, gained: GainedShards) {
        match gained {
            GainedShards::AsNewVoter => self.restart_comparisons(),
            // The earlier results are kept, because they still hold for the shards that this node had.
            GainedShards::AsExistingVoter => self.start_all_comparisons(),
        }
    }

    /// Updates the slot under which this node proposes. It has none if the configuration names another disk.
    pub(super) fn find_own_slot(&mut self, rounds: &mut Rounds) {
        let slot = self.handles.handshake.slot();
        let was_member = std::mem::replace(&mut self.me, slot.map(Slot::replica)).is_some();
        match slot {
            Some(slot) => rounds.set_slot(slot),
            None if was_member => tracing::warn!("this node is no member now; it registers with a node that answers"),
            None => {}
        }
    }

    /// Handles a replica's batch of another epoch. Returns the part of it that does not concern votes.
    pub(crate) fn on_other_epoch(&mut self, now: Now, from: usize, mut batch: PeerBatch) -> Option<PeerBatch> {
        let node = self.peers.get(&from)?.node.clone();
        self.reconcile_epoch(now, &node, batch.header.epoch);
        let votes: Vec<Message> = batch.messages.extract_if(.., |message| message.body.requires_same_epoch()).collect();
        let is_early = batch.header.epoch > self.membership().epoch();
        if is_early && !votes.is_empty() {
            let early = PeerBatch { header: batch.header, messages: votes, others: Vec::new() };
            self.configuration.buffer_early_batch(node, early);
        }
        // Multi-key votes are not buffered. Their proposer retries.
        batch.others.retain(|message| !message.requires_same_epoch());
        Some(batch)
    }

    /// Sends our configuration to a node with an older one. A node with a newer one is sent an empty batch with our epoch, and answers
    /// with its configuration.
    pub(crate) fn reconcile_epoch(&mut self, now: Now, node: &NodeId, their_epoch: u64) {
        let own_epoch = self.membership().epoch();
        if their_epoch < own_epoch {
            self.send_configuration(now, node);
        } else if their_epoch > own_epoch && self.configuration.should_send(now.monotonic, node, Ballot::ZERO) {
            self.send_at_once_to_node(now, node, None);
        }
    }

    /// The fourth step: sends the configuration to every connected node that the change affects, because its writer may fail before it has
    /// done so.
    pub(crate) fn spread_configuration(&mut self, now: Now, former: &FormerConfiguration) {
        let former = &former.membership;
        let (next, me) = (self.membership(), &self.config.node);
        let is_changed = |node: &NodeId| next.members_named(node) != former.members_named(node);
        let affects_all =
            next.epoch() != former.epoch() || next.protocol_level() != former.protocol_level() || is_changed(me);
        let is_affected =
            |node: &&NodeId| affects_all || is_changed(node) || (next.has_vote(node) && next.has_vote(me));
        for node in self.connected.keys().filter(is_affected).cloned().collect::<Vec<_>>() {
            self.send_configuration(now, &node);
        }
    }

    /// On a voter, sends the configuration to the nodes that `spread_configuration` left out, a few per slow tick.
    pub(super) fn send_configuration_to_unaffected(&mut self, now: Now) {
        let Some(row) = self.configuration.row.as_ref().filter(|_| self.membership().has_vote(&self.config.node))
        else {
            return;
        };
        let (ballot, row_bytes) = (row.ballot, row.op.value_bytes());
        let nodes_max = UNAFFECTED_BYTES_MAX.div_ceil(row_bytes.max(1));
        let Configuration { last_sent, unsent, unsent_ballot, .. } = &mut self.configuration;
        // Refill the queue once it is empty, if the configuration has changed since it was last filled.
        if unsent.is_empty() && unsent_ballot.replace(ballot) != Some(ballot) {
            unsent.extend(self.connected.keys().cloned());
        }
        let is_due = |node: &NodeId| {
            self.connected.contains_key(node) && last_sent.get(node).is_none_or(|(last_sent, _)| *last_sent != ballot)
        };
        let due: Vec<_> = std::iter::from_fn(|| unsent.pop_front()).filter(is_due).take(nodes_max).collect();
        for node in due {
            self.send_configuration(now, &node);
        }
    }

    /// Sends the configuration's row as a chosen record, unless the node was sent the same one a moment ago.
    pub(super) fn send_configuration(&mut self, now: Now, node: &NodeId) {
        let Some(record) = self.configuration.row.clone() else { return };
        if !self.configuration.should_send(now.monotonic, node, record.ballot) {
            return;
        }
        let message = Message { address: self.configuration.address.clone(), body: Body::Chosen { record } };
        // If the queue is full, the next batch with a different epoch triggers this again.
        self.send_at_once_to_node(now, node, PeerMessage::Key(message));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::update::Op;
    use crate::types::Value;

    /// Regression: a node with a full disk could not install a new configuration. It and its peer then exchanged their epochs as fast as
    /// the network allowed.
    #[test]
    fn the_same_configuration_is_not_resent_at_once() {
        let mut configuration = Configuration::new(Membership::unknown(), None);
        let (b, at) = (NodeId::parse("b").unwrap(), Duration::from_millis);
        assert!(configuration.should_send(at(0), &b, Ballot(5)));
        assert!(
            !configuration.should_send(at(199), &b, Ballot(5)) && configuration.should_send(at(199), &b, Ballot(6))
        );
        assert!(
            configuration.should_send(at(399), &b, Ballot(6)) && !configuration.should_send(at(400), &b, Ballot(6))
        );
        configuration.forget_sent(&b);
        assert!(configuration.should_send(at(400), &b, Ballot(6)));
    }

    #[test]
    fn batches_of_later_epochs_are_buffered_within_bounds() {
        let (mut configuration, b) = (Configuration::new(Membership::unknown(), None), NodeId::parse("b").unwrap());
        let address = configuration_address();
        let value = Value::from(vec![0; EARLY_BYTES_MAX / 3]);
        let record = Record { ballot: Ballot(1), upd: Ballot(1), op: Op::Put(value), lineage: Lineage::default() };
        let big = || Message { address: address.clone(), body: Body::Accept { record: record.clone(), next: None } };
        let small = || Message { address: address.clone(), body: Body::Commit { ballot: Ballot(1) } };
        for _ in 0..5 {
            configuration.buffer_early_batch(b.clone(), PeerBatch { messages: vec![big()], ..PeerBatch::default() });
        }
        // Each value is a third of the byte limit, so with the messages' overhead only two fit. Small batches then reach the count limit.
        assert_eq!(configuration.early.len(), 2);
        for _ in 0..2 * EARLY_BATCHES_MAX {
            configuration.buffer_early_batch(b.clone(), PeerBatch { messages: vec![small()], ..PeerBatch::default() });
        }
        assert_eq!(configuration.early.len(), EARLY_BATCHES_MAX);
    }
}
