//! The configuration that this node goes by, and how it spreads (docs/protocol.md, *Epochs*).
//!
//! Votes count among those of one epoch only. A batch of an older epoch is answered with the newer configuration; of one of
//! a later, the votes wait until this node has that too.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::peer::{Level, LinkState, PeerState};
use super::{Files, Members, Rounds};
use crate::clock::Now;
use crate::cluster::membership::Membership;
use crate::replication::quorum::voters::installed::configuration_address;
use crate::replication::register::{Address, Body, Lineage, Message, Record};
use crate::replication::wire::{self, Batch};
use crate::store::StoredRow;
use crate::types::{Ballot, NodeId, Slot};

/// Batches of later epochs that wait until this node has installed those. Their senders ask again where one is lost.
const EARLY_BATCHES_MAX: usize = 256;

/// Bytes of them.
const EARLY_BYTES_MAX: usize = 32 << 20;

/// What a slow tick sends of a configuration to the observers that it does not concern. Telling each of every other that comes or goes
/// would make a rollout cost the cube of the fleet.
const UNCONCERNED_BYTES_MAX: usize = 32 << 10;

/// How long until a node is told the same again.
const TELL_AGAIN: Duration = Duration::from_millis(200);

/// What this node knows of the configuration.
pub(super) struct Configuration {
    address: Address,
    pub(super) membership: Membership,
    /// The row it was read from; none where that is the configuration file.
    row: Option<StoredRow>,
    /// What came too early, and from whom.
    early: Vec<(NodeId, Batch)>,
    /// The row that each was told of last, zero where it was asked for its own, and when.
    told: BTreeMap<NodeId, (Ballot, Duration)>,
    /// The observers that are yet to be told, in turn, and the row at the beginning of their turns.
    untold: (VecDeque<NodeId>, Option<Ballot>),
}

impl Configuration {
    pub(super) fn new(membership: Membership, row: Option<StoredRow>) -> Self {
        let untold = (VecDeque::new(), row.as_ref().map(|row| row.ballot));
        Self { address: configuration_address(), membership, row, early: Vec::new(), told: BTreeMap::new(), untold }
    }

    /// Whether to tell a node now: not the same twice in a row. One that cannot take a configuration in, as its disk is full,
    /// answers whatever it is told by showing its old epoch.
    fn is_time(&mut self, now: Duration, node: &NodeId, what: Ballot) -> bool {
        let is_due = self.told.get(node).is_none_or(|(told, when)| *told != what || *when + TELL_AGAIN <= now);
        if is_due {
            self.told.insert(node.clone(), (what, now));
        }
        is_due
    }

    /// Keeps what came too early, unless that is too much already.
    fn keep_early(&mut self, node: NodeId, batch: Batch) {
        let weight = |batch: &Batch| batch.messages.iter().map(Message::weight).sum::<usize>();
        let bytes: usize = self.early.iter().map(|(_, early)| weight(early)).sum();
        if self.early.len() < EARLY_BATCHES_MAX && bytes + weight(&batch) <= EARLY_BYTES_MAX {
            self.early.push((node, batch));
        }
    }

    /// The connection is another: what was said may not have arrived.
    pub(super) fn reconnected(&mut self, node: &NodeId) {
        self.told.remove(node);
    }
}

/// What a node has come to replicate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Came {
    /// Everything that voters do.
    Vote,
    /// Some shards more, or perhaps some.
    Shards,
}

/// How things stood before the configuration that is being installed.
pub(crate) struct Former {
    membership: Membership,
    /// This node's disk knew of no cluster.
    was_new: bool,
}

impl Members {
    /// Whether this is the register that holds the configuration.
    pub(crate) fn is_configuration(&self, address: &Address) -> bool {
        *address == self.configuration.address
    }

    /// The configuration to install, where a committed record holds a newer one.
    pub(crate) fn see_configuration(&mut self, address: &Address, record: &Record) -> Option<Membership> {
        let known = self.configuration.row.as_ref().map(|row| row.ballot);
        if !self.is_configuration(address) || known.is_some_and(|known| known >= record.ballot) {
            return None;
        }
        // Going on by the old one is safe: a node that has a newer one takes no votes of it.
        let membership = Membership::decode(record.op.value()?.as_bytes())
            .inspect_err(|error| tracing::error!(%error, "the cluster's configuration is of no use to this version"))
            .ok()?;
        let Record { ballot, upd, op, .. } = record.clone();
        self.configuration.row = Some(StoredRow { op, upd, ballot });
        Some(membership)
    }

    /// The first step of installing a configuration: no vote of the old epoch leaves after it.
    pub(crate) fn begin_install(&mut self, now: Now, membership: Membership, rounds: &mut Rounds) -> Former {
        let epoch = membership.epoch();
        if epoch != self.epoch() {
            // What was asked under the old epoch leaves as such.
            self.flush(now);
        }
        let former = std::mem::replace(&mut self.configuration.membership, membership);
        let was_new = self.handles.greeter.founding().is_some();
        self.handles.greeter.set_membership(self.membership().clone());
        if epoch != former.epoch() {
            self.peers.values_mut().for_each(PeerState::forget_votes);
            self.local.retain(|message| !message.body.is_of_epoch());
            self.local_bundles.retain(|message| !message.is_of_epoch());
            rounds.inherit_votes(self.membership());
            tracing::info!(epoch, voters = ?self.membership().voter_names(), joint = self.membership().is_joint(), "configuration installed");
        }

        Former { membership: former, was_new }
    }

    /// The second step: every other member gets a place among the peers, and is met there if it is connected with the right disk.
    /// Returns the slots of the peers that are members no more.
    pub(crate) fn meet_members(&mut self, now: Now, rounds: &mut Rounds, files: &mut Files) -> Vec<usize> {
        let (membership, me) = (self.configuration.membership.clone(), self.config.node.clone());
        let is_gone =
            |slot: &usize, peer: &mut PeerState| membership.member(*slot).is_none_or(|now| now.node != peer.node);
        let mut gone: Vec<_> = self.peers.extract_if(.., is_gone).collect();
        gone.iter_mut().for_each(|(_, peer)| peer.down());
        let (observers, mut unmet) = (membership.observer_count(), Vec::new());
        for member in membership.members().iter().filter(|member| member.node != me) {
            let connected = self.connected.get(&member.node).copied();
            // Its node may have come with another disk than it had, or than was thought.
            let disk = connected.filter(|disk| membership.slot_of(&member.node, *disk) == Some(member.slot));
            let peer = self.peers.entry(member.replica()).or_insert_with(|| PeerState::new(member.node.clone()));
            peer.set_role(!membership.is_voter(member.replica()), observers, &self.handles.greeter);
            match disk {
                None if peer.is_live() => peer.down(),
                // One that had forgotten is another one by now, where it is a member.
                Some(disk) if matches!(peer.link, LinkState::Down | LinkState::Forgot) => {
                    unmet.push((&member.node, disk));
                }
                _ => {}
            }
        }
        unmet.into_iter().for_each(|(node, disk)| self.connect(now, node, disk, None, rounds, files));
        gone.into_iter().map(|(slot, _)| slot).collect()
    }

    /// The last step: rounds, helpers and comparisons go by the new configuration. Returns the batches that waited for it.
    pub(crate) fn end_install(
        &mut self,
        now: Now,
        former: &Former,
        rounds: &mut Rounds,
        files: &mut Files,
    ) -> Vec<(NodeId, Batch)> {
        let epoch = self.epoch();
        let is_new_epoch = epoch != former.membership.epoch();
        let former_slot = self.me;
        self.find_own_slot(rounds);
        if is_new_epoch {
            rounds.set_electorate(now, self.membership());
            rounds.let_votes_go(self.me, self.membership(), files);
        }
        self.update_reachable(rounds);
        // Before any helper hears of the vote, and reads by it.
        let came =
            if is_new_epoch || former.was_new { self.see_what_came(&former.membership, former.was_new) } else { None };
        self.handles.membership.send_replace(self.membership().clone());
        if let Some(came) = came {
            self.compare_what_came(came, files);
        } else if self.me.is_some() && self.me != former_slot {
            // Only members are told of commits.
            self.compare_anew(files);
        }
        // A lone node has no peer to compare with.
        self.see_whether_level(files);
        self.configuration.early.extract_if(.., |(_, batch)| batch.epoch <= epoch).collect()
    }

    /// What comes to this node by the configuration that was installed; its local reads wait for it. One that `was_new` did not
    /// vote before, whatever its configuration file says.
    fn see_what_came(&mut self, former: &Membership, was_new: bool) -> Option<Came> {
        let me = self.me.filter(|me| self.membership().is_voter(*me))?;
        let is_new = was_new || !former.is_voter(me);
        // One that missed the beginning of a change cannot tell what it came to.
        let gains = is_new || former.may_gain(me) || self.membership().may_gain(me);
        if !gains && self.membership().follows_on(former) {
            return None;
        }
        self.handles.copies.set_level(false);
        if gains {
            self.handles.copies.has_gained();
        }
        for peer in self.peers.values_mut().filter(|peer| peer.level == Level::Yes) {
            peer.level = Level::BeforeGain;
        }
        Some(if is_new { Came::Vote } else { Came::Shards })
    }

    /// Compares rows with the others where this node is to replicate what it did not. Peers tell of what is chosen from now on,
    /// and it may not have been among those whose comparison the change waited for.
    fn compare_what_came(&mut self, came: Came, files: &Files) {
        if came == Came::Vote {
            self.compare_anew(files);
        } else {
            for (index, node) in self.peers.iter().map(|(slot, peer)| (*slot, peer.node.clone())).collect::<Vec<_>>() {
                self.catch_up(index, node, files);
            }
        }
    }

    /// Under which number this node proposes, if any: its disk may be another than the one that is meant.
    pub(super) fn find_own_slot(&mut self, rounds: &mut Rounds) {
        let slot = self.handles.greeter.slot();
        let was_member = std::mem::replace(&mut self.me, slot.map(Slot::replica)).is_some();
        match slot {
            Some(slot) => rounds.set_slot(slot),
            None if was_member => tracing::warn!("this node is no member now; it registers with a node that answers"),
            None => {}
        }
    }

    /// A batch from this replica of another epoch than ours: returns the part that concerns no votes.
    pub(crate) fn on_other_epoch(&mut self, now: Now, from: usize, mut batch: Batch) -> Option<Batch> {
        let node = self.peers.get(&from)?.node.clone();
        self.see_epoch(now, &node, batch.epoch);
        let votes: Vec<Message> = batch.messages.extract_if(.., |message| message.body.is_of_epoch()).collect();
        let is_early = batch.epoch > self.membership().epoch();
        if is_early && !votes.is_empty() {
            let early = Batch { messages: votes, bundles: Vec::new(), ..batch };
            self.configuration.keep_early(node, early);
        }
        // A proposer that wants votes on several keys asks again.
        batch.bundles.retain(|message| !message.is_of_epoch());
        Some(batch)
    }

    /// A node with an older configuration is told ours; one with a newer tells us when it sees our epoch.
    pub(crate) fn see_epoch(&mut self, now: Now, node: &NodeId, theirs: u64) {
        let ours = self.membership().epoch();
        if theirs < ours {
            self.tell_configuration(now, node);
        } else if theirs > ours && self.configuration.is_time(now.monotonic, node, Ballot::ZERO) {
            self.say(node, &self.stamp(now).batch(Vec::new()));
        }
    }

    /// Tells every connected node that the change concerns: the configuration's writer may be gone before it has told all.
    pub(crate) fn spread_configuration(&mut self, now: Now, Former { membership: former, .. }: &Former) {
        let (next, me) = (self.membership(), &self.config.node);
        let is_changed = |node: &NodeId| next.members_named(node) != former.members_named(node);
        let concerns_all =
            next.epoch() != former.epoch() || next.protocol_level() != former.protocol_level() || is_changed(me);
        let is_concerned =
            |node: &&NodeId| concerns_all || is_changed(node) || (next.has_vote(node) && next.has_vote(me));
        for node in self.connected.keys().filter(is_concerned).cloned().collect::<Vec<_>>() {
            self.tell_configuration(now, &node);
        }
    }

    /// A voter tells the other nodes by and by.
    pub(super) fn tell_some_observers(&mut self, now: Now) {
        let Some(row) = self.configuration.row.as_ref().filter(|_| self.membership().has_vote(&self.config.node))
        else {
            return;
        };
        let (ballot, most) = (row.ballot, UNCONCERNED_BYTES_MAX.div_ceil(row.op.weight().max(1)));
        let Configuration { told, untold: (untold, begun_with), .. } = &mut self.configuration;
        if untold.is_empty() && begun_with.replace(ballot) != Some(ballot) {
            untold.extend(self.connected.keys().cloned());
        }
        let is_due =
            |node: &NodeId| self.connected.contains_key(node) && told.get(node).is_none_or(|(told, _)| *told != ballot);
        for node in std::iter::from_fn(|| untold.pop_front()).filter(is_due).take(most).collect::<Vec<_>>() {
            self.tell_configuration(now, &node);
        }
    }

    pub(super) fn tell_configuration(&mut self, now: Now, node: &NodeId) {
        let Some(StoredRow { op, upd, ballot }) = self.configuration.row.clone() else { return };
        if !self.configuration.is_time(now.monotonic, node, ballot) {
            return;
        }
        let record = Record { ballot, upd, op, lineage: Lineage::default() };
        let message = Message { address: self.configuration.address.clone(), body: Body::Chosen { record } };
        self.say(node, &self.stamp(now).batch(vec![message]));
    }

    /// Sends a batch past the queues of the members.
    fn say(&self, node: &NodeId, batch: &Batch) {
        if let Ok(bytes) = wire::encode(batch) {
            // A full queue: the next batch that shows another epoch brings it up again.
            let _ = self.handles.transport.send(node, bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::update::Op;
    use crate::types::Value;

    /// A node whose disk was full, and so could not install what it was told, and its peer told each other which epoch they
    /// had at the pace of the network.
    #[test]
    fn the_same_is_not_told_again_at_once() {
        let mut configuration = Configuration::new(Membership::unknown(), None);
        let (b, at) = (NodeId::parse("b").unwrap(), Duration::from_millis);
        assert!(configuration.is_time(at(0), &b, Ballot(5)));
        assert!(!configuration.is_time(at(199), &b, Ballot(5)) && configuration.is_time(at(199), &b, Ballot(6)));
        assert!(configuration.is_time(at(399), &b, Ballot(6)) && !configuration.is_time(at(400), &b, Ballot(6)));
        configuration.reconnected(&b);
        assert!(configuration.is_time(at(400), &b, Ballot(6)));
    }

    #[test]
    fn what_comes_early_is_kept_within_bounds() {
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
