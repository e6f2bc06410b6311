//! Routes transport events and single-key messages: answers to the proposer, requests to the acceptor, chosen records to the code that
//! commits them, and forwarded updates to `requests`, which tracks clients' updates.
//!
//! A peer's batch goes from `on_event` to `on_batch`, and each of its messages to `receive`. All but answers then wait for their key's
//! row (`stored`) and continue in `on_message`. `ask` is the other direction: it sends this node's own requests.
//!
//! `from` and `to` are *slots*, members' numbers in the configuration. `observe` shows a ballot to this node's proposer, so that its own
//! can be higher. `take` carries out an effect once its journal entries are durable. `broken` stops voting, as a rule was violated.
//! `note_missed` records that a chosen record was skipped, so that a later comparison of rows fetches it.

use super::members::IS_FULL;
use super::{Core, Effect, Task};
use crate::clock::Now;
use crate::messagepack;
use crate::replication::patch;
use crate::replication::quorum::traced::RoundMessage;
use crate::replication::register::{Address, Body, Learned, Message, OpId, Record, Refusal};
use crate::replication::wire::Batch;
use crate::store::Stored;
use crate::transport::Event;
use crate::types::{Ballot, NodeId, ShardId};

impl Core {
    pub(crate) fn on_event(&mut self, now: Now, event: Event) {
        match event {
            Event::Up { node, hello } => self.members.on_up(&node, &hello, &mut self.rounds, &mut self.files),
            Event::Down { node, reason } => {
                tracing::debug!(peer = %node, reason, "peer lost");
                self.rounds.on_peer_down(&node);
                let Some(slot) = self.members.on_down(&node) else { return };
                // Updates that were forwarded to this peer end as unknown. Commits that it was sending to observers may be lost.
                self.requests.home_lost(now, slot, &mut self.members, &mut self.rounds, &mut self.files);
                self.members.update_reachable(&mut self.rounds);
                self.members.repair_after_loss_of(now, slot);
            }
            // The enclosure, if there is one, holds the batch's delta-compressed messages.
            Event::Message { node, message } => match patch::open(&message) {
                Ok((enclosure, mut batch)) => {
                    let is_empty = batch.messages.is_empty() && batch.bundles.is_empty();
                    match self.members.slot_of(&node) {
                        Some(from) => {
                            if let Some(enclosure) = &enclosure {
                                self.on_enclosure(now, from, enclosure, &mut batch);
                            }
                            self.on_batch(now, from, batch);
                        }
                        None => self.on_non_member(now, &node, batch),
                    }
                    // An empty batch may be followed by a second value: messages to relay, or a clock reading.
                    if is_empty && enclosure.is_none() {
                        match messagepack::decode_second(&message).zip(self.members.slot_of(&node)) {
                            Some((relayed, from)) => self.members.relay(now, from, relayed),
                            None => self.members.on_reading(&node, &message, &mut self.rounds),
                        }
                    }
                }
                Err(malformed) => {
                    self.metrics.malformed.increment(1);
                    tracing::warn!(peer = %node, %malformed, "a batch was dropped");
                }
            },
        }
    }

    pub(super) fn on_batch(&mut self, now: Now, from: usize, mut batch: Batch) {
        self.has_received |= !batch.messages.is_empty() || !batch.bundles.is_empty();
        self.members.on_batch_header(now, from, &batch, &mut self.rounds);
        if batch.epoch != self.members.epoch() {
            // Votes count only within one epoch. The rest of the batch is valid in any.
            let Some(rest) = self.members.on_other_epoch(now, from, batch) else { return };
            batch = rest;
        }
        // Note whether the peer's votes come in time. A peer whose votes are too late to count gets its requests in larger batches.
        self.members.judge_promptness(from, &batch.messages, &self.rounds);
        let mut bundles = batch.bundles.into_iter().peekable();
        for message in batch.messages {
            // A batch has separate lists for single keys and for bundles. Take the bundles with lower ballots before a chosen record: it
            // may build on them, and would otherwise leave the copy with part of a transaction.
            while let Body::Chosen { record } = &message.body
                && let Some(earlier) = bundles.next_if(|bundle| bundle.ballot() < record.ballot)
            {
                self.receive_bundle(now, from, earlier);
            }
            self.receive(now, from, message);
        }
        for message in bundles {
            self.receive_bundle(now, from, message);
        }
    }

    /// Handles a batch from a node that is not a known member. It may carry the configuration that makes the sender one.
    fn on_non_member(&mut self, now: Now, node: &NodeId, batch: Batch) {
        self.members.see_epoch(now, node, batch.epoch);
        for Message { address, body } in batch.messages {
            if let Body::Chosen { record } = body
                && self.members.is_configuration(&address)
            {
                self.run(now, Task::Install(address, record));
            }
        }
    }

    /// Sends a request to every replica of the shard, including this node. This node votes at once if `stored` has the key's row.
    pub(super) fn ask(&mut self, now: Now, ballot: Ballot, question: &Message, stored: Option<&Stored>) {
        let (me, epoch) = (self.members.me(), self.members.epoch());
        // A read promises nothing and its number never becomes a ballot, so it need not wait for the disk.
        let is_read = matches!(question.body, Body::Read { .. });
        // This node has lost its slot, so rounds that began under that slot are abandoned.
        if me.is_none() && !is_read {
            return;
        }
        self.trace_question(now, &question.address.shard, || RoundMessage::of_key(question));
        let electors = self.rounds.proposer().electors(&question.address.shard);
        if !is_read {
            // Make sure that a majority is asked without the delay that lagging replicas get.
            self.members.keep_majority_prompt(&electors);
        }
        // A ballot may be sent only if the durable ceiling covers it, so that a restart never issues it again.
        let may_leave = is_read || ballot <= self.rounds.acceptor().ceiling();
        if may_leave && let Err(broken) = self.rounds.acceptor().check_leaving(question) {
            return self.broken(&broken);
        }
        // A delta-compressed form of the request, for the peers that can use it.
        let patched = may_leave.then(|| self.patch_question(question, stored)).flatten();
        for &to in &electors.replicas {
            let message = question.clone();
            if !may_leave {
                let sealed = self.rounds.after_ceiling(now, ballot, Effect::Send { epoch, to, message });
                self.take(now, sealed);
            } else if let Some(stored) = stored.filter(|_| me == Some(to)) {
                if !is_read {
                    self.rounds.observe(now, ballot);
                }
                self.vote(now, to, message, stored);
            } else {
                self.members.send_patched(now, to, message, patched.as_ref());
            }
        }
    }

    /// Handles a member's message. An answer goes straight to the proposer; any other message first needs its key's row.
    pub(super) fn receive(&mut self, now: Now, from: usize, message: Message) {
        if let Body::Prepare { ballot, .. }
        | Body::Accept { record: Record { ballot, .. }, .. }
        | Body::Commit { ballot } = message.body
        {
            self.rounds.observe(now, ballot);
        }
        let voted = match message.body {
            // Not the answer to a round: the peer announces that its disk is full.
            Body::Refused { .. } if message.body == IS_FULL => return self.members.on_peer_full(now, from),
            Body::Promised { ballot, .. } | Body::Accepted { ballot, .. } => Some(ballot),
            Body::Refused { .. } => {
                self.members.ask_all_promptly();
                None
            }
            // The answer to a `Read`, which is not a vote.
            Body::Held { .. } => None,
            _ => return self.run(now, Task::Message { from, epoch: self.members.epoch(), message }),
        };
        self.trace_answer(from, || RoundMessage::of_key(&message));
        // Only the answers of nodes that vote count.
        if self.members.admit_answer(now, from, voted) {
            self.rounds.on_answer(now, from, message);
        }
    }

    /// Handles a message other than an answer, now that its key's row is known.
    pub(super) fn on_message(&mut self, now: Now, from: usize, message: Message, stored: &Stored) {
        match message.body {
            Body::Prepare { .. } | Body::Accept { .. } | Body::Read { .. } => self.vote(now, from, message, stored),
            Body::Commit { ballot } => self.on_commit(now, from, message.address, ballot, stored),
            // The peer has heard that this ballot is chosen, but lacks the record.
            Body::Pull { ballot } => {
                if let Some(answer) = self.rounds.on_pull(from, message.address, ballot, stored) {
                    self.members.send(now, from, answer);
                }
            }
            Body::Chosen { .. } if !self.wants(&message.address) => {}
            Body::Chosen { record } => {
                if !self.gets_all_commits(&message.address.shard) {
                    // A copy may get the record without an earlier Commit, so observe its ballot here.
                    self.rounds.observe(now, record.ballot);
                }
                if self.rounds.has_capacity(&self.files) && self.files.fits(&message.address.shard, [&record.op]) {
                    self.install(now, &message.address, record, stored);
                } else {
                    self.files.note_missed();
                }
            }
            // Another node forwards its client's update to this one, the key's home.
            Body::Propose { .. } => {
                self.requests.propose_for(now, from, message, &mut self.members, &mut self.rounds, &self.files);
            }
            // The home's answer to an update that this node forwarded. The client must be able to read its write here, so the answer is
            // withheld until the record of `ballot` is visible.
            Body::Decided { id, decision, ballot } => {
                let (id, address, is_visible) = (OpId(id), message.address, stored.ballot() >= ballot);
                if !is_visible && !self.gets_all_commits(&address.shard) {
                    // The home may not know yet that this node follows the shard.
                    self.members.send(now, from, Message { address: address.clone(), body: Body::Pull { ballot } });
                }
                match self.requests.decided_at_home(id, decision, &mut self.rounds) {
                    Some(decision) if is_visible => self.decide(now, id, decision, ballot),
                    Some(decision) => self.requests.withhold(address, ballot, vec![(id, decision)]),
                    None => {}
                }
            }
            Body::Promised { .. } | Body::Held { .. } | Body::Accepted { .. } | Body::Refused { .. } => {}
        }
    }

    /// Lets the acceptor answer, unless another part of the core has a reason to refuse.
    fn vote(&mut self, now: Now, from: usize, message: Message, stored: &Stored) {
        let Self { files, rounds, members, .. } = self;
        let Address { shard, key } = &message.address;
        // `Full`: no space for the value. `Bundled`: a transaction has claimed (reserved) the key. `Barred`: the shard's file is lost.
        let refused = match &message.body {
            Body::Accept { record, .. } if !members.may_vote_for(shard, [&record.op], rounds, files) => {
                Some((record.ballot, Refusal::Full))
            }
            Body::Prepare { ballot, .. } if rounds.is_claimed(shard, std::slice::from_ref(key), *ballot) => {
                Some((*ballot, Refusal::Bundled))
            }
            Body::Prepare { ballot, .. } | Body::Accept { record: Record { ballot, .. }, .. } => {
                let is_new = matches!(&message.body, Body::Accept { record, .. } if record.is_new_value());
                rounds.refusal(members.active_slot(), shard, is_new, files).map(|why| (*ballot, why))
            }
            Body::Read { round, .. } if rounds.acceptor().has_lost(shard) => Some((*round, Refusal::Barred)),
            Body::Read { .. } if members.active_slot().is_none() => return,
            _ => None,
        };
        if let Some((ballot, why)) = refused {
            let body = Body::Refused { ballot, above: Ballot::ZERO, why };
            return members.send(now, from, Message { address: message.address, body });
        }
        if let Body::Accept { record, .. } = &message.body
            && members.me() == Some(from)
        {
            // Send without delay if blocked clients on other nodes may be waiting for this write.
            members.hurry_for(record, stored);
        }
        let epoch = members.epoch();
        match rounds.vote(now, message, stored) {
            Ok(Some(answer)) => self.take(now, answer.map(|message| Effect::Send { epoch, to: from, message })),
            Ok(None) => {}
            Err(broken) => self.broken(&broken),
        }
    }

    /// Handles the notice that the record of this ballot is chosen. If this node lacks the record, it pulls it from the sender.
    fn on_commit(&mut self, now: Now, from: usize, address: Address, ballot: Ballot, stored: &Stored) {
        if !self.wants(&address) {
            return;
        }
        // The shard's home relays the commit of an observer whose version is too old to ask for a relay.
        self.members.pass_on(now, from, &address, ballot);
        match self.rounds.on_commit(&address, ballot, stored) {
            Learned::Known => {}
            Learned::Commit(commit) => self.take_commit(now, commit, stored),
            // Records that cannot be stored must not pile up in memory either.
            Learned::Missing if !self.rounds.has_capacity(&self.files) => self.files.note_missed(),
            // The record may be a deletion, but without a local row it would free nothing.
            Learned::Missing if stored.row.is_none() && self.files.is_exhausted(&address.shard) => {
                self.files.note_missed();
            }
            Learned::Missing => self.members.send(now, from, Message { address, body: Body::Pull { ballot } }),
        }
    }

    /// Whether to store records chosen for this address. The sender may not know yet that the shard is no longer used here.
    fn wants(&self, address: &Address) -> bool {
        // An observer that is leaving ignores the configuration that removes it. So its disk keeps its slot, and it accepts local writes if
        // it restarts without peers.
        if self.requests.is_leaving() && self.members.is_configuration(address) {
            return self.rounds.is_replica(self.members.me(), &address.shard);
        }
        self.gets_all_commits(&address.shard) || self.handles.copies.is_used(&address.shard)
    }

    /// Whether this node gets all commits of the shard, whether or not it is used here.
    fn gets_all_commits(&self, shard: &ShardId) -> bool {
        shard.is_system() || self.rounds.is_replica(self.members.me(), shard)
    }
}
