//! Installs the cluster configuration on this node and spreads it to peers (docs/protocol.md, *Epochs*).
//!
//! Votes count only between nodes of the same epoch. A batch of an older epoch is answered with the newer configuration.
//! The votes in a batch of a later epoch wait until this node has installed that epoch too.
//!
//! The configuration is an ordinary row. When a newer one is committed here, the core calls `begin_install`, `meet_members`,
//! `end_install` and `spread_configuration`, in that order. A *slot* is a member's number in the configuration, and `me` this node's.
//! *Helpers* are the driver's background tasks. `Rounds` and `Files` are other parts of the core: this node's Paxos roles, and its access
//! to the journal and the shard files.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::peer::{CaughtUp, LinkState, PeerState};
use super::{Files, Members, Rounds};
use crate::clock::Now;
use crate::cluster::membership::Membership;
use crate::replication::quorum::voters::installed::configuration_address;
use crate::replication::register::{Address, Body, Lineage, Message, Record};
use crate::replication::wire::{self, Batch};
use crate::store::StoredRow;
use crate::types::{Ballot, NodeId, Slot};

/// Maximum number of buffered batches of later epochs. If one is dropped, its sender retries.
const EARLY_BATCHES_MAX: usize = 256;

/// Maximum bytes of those batches.
const EARLY_BYTES_MAX: usize = 32 << 20;

/// Bytes of configuration that one slow tick sends to observers that the change does not affect. Notifying each observer of every
/// other that joins or leaves would make the cost of a rollout cubic in the fleet's size.
const UNCONCERNED_BYTES_MAX: usize = 32 << 10;

/// Minimum interval before a node is sent the same configuration again.
const RESEND_AFTER: Duration = Duration::from_millis(200);

/// What this node knows of the configuration.
pub(super) struct Configuration {
    address: Address,
    pub(super) membership: Membership,
    /// The row that it was read from. `None` if it comes from the configuration file.
    row: Option<StoredRow>,
    /// Batches of later epochs, with their senders.
    early: Vec<(NodeId, Batch)>,
    /// For each node, the ballot of the configuration row last sent to it (zero if it was asked for its own), and when.
    last_sent: BTreeMap<NodeId, (Ballot, Duration)>,
    /// The queue of observers that have yet to be sent the configuration, and the row's ballot when the queue was
    /// filled.
    unsent: (VecDeque<NodeId>, Option<Ballot>),
}

impl Configuration {
    /// Whether some observers have yet to be sent the configuration.
    pub(super) fn has_unsent(&self) -> bool {
        !self.unsent.0.is_empty()
    }

    pub(super) fn new(membership: Membership, row: Option<StoredRow>) -> Self {
        let unsent = (VecDeque::new(), row.as_ref().map(|row| row.ballot));
        Self {
            address: configuration_address(),
            membership,
            row,
            early: Vec::new(),
            last_sent: BTreeMap::new(),
            unsent,
        }
    }

    /// Whether to send `node` the configuration of ballot `what` now; if so, records that. The rate is limited because a node that
    /// cannot install a configuration, as its disk is full, answers every message with its old epoch.
    fn should_send(&mut self, now: Duration, node: &NodeId, what: Ballot) -> bool {
        let is_due =
            self.last_sent.get(node).is_none_or(|(last_sent, when)| *last_sent != what || *when + RESEND_AFTER <= now);
        if is_due {
            self.last_sent.insert(node.clone(), (what, now));
        }
        is_due
    }

    /// Buffers a batch of a later epoch, unless the buffer is full.
    fn keep_early(&mut self, node: NodeId, batch: Batch) {
        let weight = |batch: &Batch| batch.messages.iter().map(Message::weight).sum::<usize>();
        let bytes: usize = self.early.iter().map(|(_, early)| weight(early)).sum();
        if self.early.len() < EARLY_BATCHES_MAX && bytes + weight(&batch) <= EARLY_BYTES_MAX {
            self.early.push((node, batch));
        }
    }

    /// Forgets what the node was sent: it may not have arrived over the old connection.
    pub(super) fn reconnected(&mut self, node: &NodeId) {
        self.last_sent.remove(node);
    }
}

/// What a node has gained with a new configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum GainedShards {
    /// It has become a voter, so all the shards that it replicates are new to it.
    Vote,
    /// It was a voter already, and may now replicate more shards.
    Shards,
}

/// The state before the configuration that is being installed.
pub(crate) struct FormerConfiguration {
    membership: Membership,
    /// This node's disk knew of no cluster.
    was_new: bool,
}

impl Members {
    /// Whether this is the register that holds the configuration.
    pub(crate) fn is_configuration(&self, address: &Address) -> bool {
        *address == self.configuration.address
    }

    /// The configuration to install, if a committed record holds a newer one.
    pub(crate) fn see_configuration(&mut self, address: &Address, record: &Record) -> Option<Membership> {
        let known = self.configuration.row.as_ref().map(|row| row.ballot);
        if !self.is_configuration(address) || known.is_some_and(|known| known >= record.ballot) {
            return None;
        }
        // Keeping the old configuration is safe: a node that has a newer one accepts no votes of the old epoch.
        let membership = Membership::decode(record.op.value()?.as_bytes())
            .inspect_err(|error| tracing::error!(%error, "the cluster's configuration is of no use to this version"))
            .ok()?;
        let Record { ballot, upd, op, .. } = record.clone();
        self.configuration.row = Some(StoredRow { op, upd, ballot });
        Some(membership)
    }

    /// The first step of installing a configuration: no vote of the old epoch leaves after it.
    pub(crate) fn begin_install(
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
        let was_new = self.handles.handshake.founding().is_some();
        self.handles.handshake.set_membership(self.membership().clone());
        if epoch != former.epoch() {
            // Drop the queued votes and vote requests of the old epoch, both those for peers and those for this node itself (`local`).
            self.peers.values_mut().for_each(PeerState::forget_votes);
            self.local.retain(|message| !message.body.is_of_epoch());
            self.local_bundles.retain(|message| !message.is_of_epoch());
            // A joint epoch has to wait for the votes that are undecided now.
            rounds.inherit_votes(self.membership());
            tracing::info!(epoch, voters = ?self.membership().voter_names(), joint = self.membership().is_joint(), "configuration installed");
        }

        FormerConfiguration { membership: former, was_new }
    }

    /// The second step: creates the peer state of every other member, and links it if the member is connected with the right
    /// disk. Returns the slots of the peers that are no longer members.
    pub(crate) fn meet_members(&mut self, now: Now, rounds: &mut Rounds, files: &mut Files) -> Vec<usize> {
        let (membership, me) = (self.configuration.membership.clone(), self.config.node.clone());
        let is_gone =
            |slot: &usize, peer: &mut PeerState| membership.member(*slot).is_none_or(|now| now.node != peer.node);
        let mut gone: Vec<_> = self.peers.extract_if(.., is_gone).collect();
        gone.iter_mut().for_each(|(_, peer)| peer.down());
        let (observers, mut unmet) = (membership.observer_count(), Vec::new());
        for member in membership.members().iter().filter(|member| member.node != me) {
            let connected = self.connected.get(&member.node).copied();
            // The node may have connected with another disk than before, or than expected.
            let disk = connected.filter(|disk| membership.slot_of(&member.node, *disk) == Some(member.slot));
            let peer = self.peers.entry(member.replica()).or_insert_with(|| PeerState::new(member.node.clone()));
            peer.set_role(!membership.is_voter(member.replica()), observers, &self.handles.handshake);
            match disk {
                None if peer.is_live() => peer.down(),
                // `Forgot` means that the peer's disk had lost promises. If it is still a member, it counts as a different disk by now.
                Some(disk) if matches!(peer.link, LinkState::Down | LinkState::Forgot) => {
                    unmet.push((&member.node, disk));
                }
                _ => {}
            }
        }
        unmet.into_iter().for_each(|(node, disk)| self.connect(now, node, disk, None, rounds, files));
        gone.into_iter().map(|(slot, _)| slot).collect()
    }

    /// The last step: rounds, helpers and comparisons switch to the new configuration. Returns the batches that waited for
    /// it.
    pub(crate) fn end_install(
        &mut self,
        now: Now,
        former: &FormerConfiguration,
        rounds: &mut Rounds,
        files: &mut Files,
    ) -> Vec<(NodeId, Batch)> {
        let epoch = self.epoch();
        let is_new_epoch = epoch != former.membership.epoch();
        let former_slot = self.me;
        self.find_own_slot(rounds);
        if is_new_epoch {
            rounds.set_electorate(now, self.membership());
            // Drop this node's votes on shards that it no longer replicates.
            rounds.let_votes_go(self.me, self.membership(), files);
        }
        self.update_reachable(rounds);
        // Do this before any helper learns of the new vote and relies on it for reads.
        let gained = if is_new_epoch || former.was_new {
            self.note_gained_shards(&former.membership, former.was_new)
        } else {
            None
        };
        self.handles.membership.send_replace(self.membership().clone());
        if let Some(gained) = gained {
            self.compare_after_gain(gained, files);
        } else if self.me.is_some() && self.me != former_slot {
            // Commits are announced only to members, so a node that has just become one may have missed some.
            self.compare_anew(files);
        }
        // A lone node has no peer to compare with.
        self.check_caught_up(files);
        self.configuration.early.extract_if(.., |(_, batch)| batch.epoch <= epoch).collect()
    }

    /// What this node gains with the installed configuration. Its local reads wait until it has those rows. A node that
    /// `was_new` did not vote before, whatever its configuration file says.
    fn note_gained_shards(&mut self, former: &Membership, was_new: bool) -> Option<GainedShards> {
        let me = self.me.filter(|me| self.membership().is_voter(*me))?;
        let is_new = was_new || !former.is_voter(me);
        // A node that missed the start of a change cannot know what it gained.
        let gains = is_new || former.may_gain(me) || self.membership().may_gain(me);
        if !gains && self.membership().follows_on(former) {
            return None;
        }
        self.handles.copies.set_caught_up(false);
        if gains {
            self.handles.copies.has_gained();
        }
        for peer in self.peers.values_mut().filter(|peer| peer.caught_up == CaughtUp::Yes) {
            peer.caught_up = CaughtUp::BeforeGain;
        }
        Some(if is_new { GainedShards::Vote } else { GainedShards::Shards })
    }

    /// Compares rows with the peers after this node has gained shards. Peers announce only future commits, and this node may
    /// not have been among those whose comparison the change waited for.
    fn compare_after_gain(&mut self, gained: GainedShards, files: &Files) {
        // `compare_anew` first resets every peer to "not caught up". `catch_up` only starts a comparison with one peer.
        if gained == GainedShards::Vote {
            self.compare_anew(files);
        } else {
            for (index, node) in self.peers.iter().map(|(slot, peer)| (*slot, peer.node.clone())).collect::<Vec<_>>() {
                self.catch_up(index, node, files);
            }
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
    pub(crate) fn on_other_epoch(&mut self, now: Now, from: usize, mut batch: Batch) -> Option<Batch> {
        let node = self.peers.get(&from)?.node.clone();
        self.see_epoch(now, &node, batch.epoch);
        let votes: Vec<Message> = batch.messages.extract_if(.., |message| message.body.is_of_epoch()).collect();
        let is_early = batch.epoch > self.membership().epoch();
        if is_early && !votes.is_empty() {
            let early = Batch { messages: votes, bundles: Vec::new(), ..batch };
            self.configuration.keep_early(node, early);
        }
        // Multi-key votes are not buffered. Their proposer retries.
        batch.bundles.retain(|message| !message.is_of_epoch());
        Some(batch)
    }

    /// Sends our configuration to a node with an older one. A node with a newer one is sent an empty batch with our epoch, and answers
    /// with its configuration.
    pub(crate) fn see_epoch(&mut self, now: Now, node: &NodeId, theirs: u64) {
        let ours = self.membership().epoch();
        if theirs < ours {
            self.send_configuration(now, node);
        } else if theirs > ours && self.configuration.should_send(now.monotonic, node, Ballot::ZERO) {
            self.say(node, &self.batch_header(now).batch(Vec::new()));
        }
    }

    /// Sends the configuration to every connected node that the change affects, because its writer may fail before it has
    /// done so.
    pub(crate) fn spread_configuration(
        &mut self,
        now: Now,
        FormerConfiguration { membership: former, .. }: &FormerConfiguration,
    ) {
        let (next, me) = (self.membership(), &self.config.node);
        let is_changed = |node: &NodeId| next.members_named(node) != former.members_named(node);
        let concerns_all =
            next.epoch() != former.epoch() || next.protocol_level() != former.protocol_level() || is_changed(me);
        let is_concerned =
            |node: &&NodeId| concerns_all || is_changed(node) || (next.has_vote(node) && next.has_vote(me));
        for node in self.connected.keys().filter(is_concerned).cloned().collect::<Vec<_>>() {
            self.send_configuration(now, &node);
        }
    }

    /// On a voter, sends the configuration to the nodes that `spread_configuration` left out, a few per slow tick.
    pub(super) fn update_some_observers(&mut self, now: Now) {
        let Some(row) = self.configuration.row.as_ref().filter(|_| self.membership().has_vote(&self.config.node))
        else {
            return;
        };
        let (ballot, most) = (row.ballot, UNCONCERNED_BYTES_MAX.div_ceil(row.op.weight().max(1)));
        let Configuration { last_sent, unsent: (unsent, begun_with), .. } = &mut self.configuration;
        // Refill the queue once it is empty, if the configuration has changed since it was last filled.
        if unsent.is_empty() && begun_with.replace(ballot) != Some(ballot) {
            unsent.extend(self.connected.keys().cloned());
        }
        let is_due = |node: &NodeId| {
            self.connected.contains_key(node) && last_sent.get(node).is_none_or(|(last_sent, _)| *last_sent != ballot)
        };
        for node in std::iter::from_fn(|| unsent.pop_front()).filter(is_due).take(most).collect::<Vec<_>>() {
            self.send_configuration(now, &node);
        }
    }

    /// Sends the configuration's row as a chosen record, unless the node was sent the same one a moment ago.
    pub(super) fn send_configuration(&mut self, now: Now, node: &NodeId) {
        let Some(StoredRow { op, upd, ballot }) = self.configuration.row.clone() else { return };
        if !self.configuration.should_send(now.monotonic, node, ballot) {
            return;
        }
        let record = Record { ballot, upd, op, lineage: Lineage::default() };
        let message = Message { address: self.configuration.address.clone(), body: Body::Chosen { record } };
        self.say(node, &self.batch_header(now).batch(vec![message]));
    }

    /// Sends a batch directly, bypassing the per-member queues.
    fn say(&self, node: &NodeId, batch: &Batch) {
        if let Ok(bytes) = wire::encode(batch) {
            // If the queue is full, the next batch with a different epoch triggers this again.
            let _ = self.handles.transport.send(node, bytes);
        }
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
        configuration.reconnected(&b);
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
            configuration.keep_early(
                b.clone(),
                Batch { epoch: 9, wall: 0, correction: 0, messages: vec![big()], bundles: Vec::new() },
            );
        }
        // Each value is a third of the byte limit, so with the messages' overhead only two fit. Small batches then reach the count limit.
        assert_eq!(configuration.early.len(), 2);
        for _ in 0..2 * EARLY_BATCHES_MAX {
            configuration.keep_early(
                b.clone(),
                Batch { epoch: 9, wall: 0, correction: 0, messages: vec![small()], bundles: Vec::new() },
            );
        }
        assert_eq!(configuration.early.len(), EARLY_BATCHES_MAX);
    }
}
