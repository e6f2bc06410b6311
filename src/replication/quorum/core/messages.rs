//! Routes transport events and single-key messages: answers to the proposer, requests to the acceptor, chosen records to the code that
//! commits them, and forwarded updates to `requests`.
//!
//! A peer's batch goes from `on_event` to `on_batch`, and each of its messages through `dispatch` to `receive`.
//! All but answers then wait for their key's row (`stored`), and continue in `on_message_with_row`. `send_request` is the other direction.
//!
//! - `from` and `to` are slots.
//! - To *observe* a ballot is to show it to this node's proposer, so that its own ballots are higher.
//! - A replica is *lagging* if its votes keep coming too late to count. Requests to it are delayed, and sent in larger batches.
//! - A *sealed* effect is held back until the journal entries that it depends on are on disk.
//! - To *pull* a record is to ask a peer for it, after hearing that it is chosen.

use bytes::Bytes;

use super::{Arrival, Core, Effect, Task, dispatch};
use crate::clock::Now;
use crate::replication::peer_protocol::{PeerBatch, PeerMessage};
use crate::replication::quorum::traced::RoundMessage;
use crate::replication::register::{Address, Body, Learned, Message, OpId, Record, Refusal};
use crate::replication::{Decision, patch};
use crate::store::Stored;
use crate::store::update::{Op, Verdict};
use crate::transport::Event;
use crate::types::{Ballot, NodeId, RoundKind, ShardId};

/// A batch has a list of its own for single keys. Returns how many of its `others` have to be handled before this message of that list.
fn count_preceding(message: &Message, others: &[PeerMessage]) -> usize {
    match &message.body {
        // It may build on bundles with lower ballots, and would otherwise leave the copy with part of a transaction.
        Body::Chosen { record } => {
            others.iter().take_while(|other| other.bundle_ballot() < Some(record.ballot)).count()
        }
        // The write intent of the bundle that it builds on would refuse it.
        Body::Accept { record, .. } => {
            let Some(base) = record.base().filter(|base| base.kind() != RoundKind::Single) else { return 0 };
            let settles_base = |other: &PeerMessage| other.announces_bundle() && other.bundle_ballot() == Some(base);
            others.iter().position(settles_base).map_or(0, |position| position + 1)
        }
        _ => 0,
    }
}

impl Core {
    pub(crate) fn on_event(&mut self, now: Now, event: Event) {
        match event {
            Event::Up { node, hello } => self.members.on_up(&node, &hello, &mut self.rounds, &mut self.files),
            Event::Down { node, reason } => {
                tracing::debug!(peer = %node, reason, "peer lost");
                let Some(slot) = self.members.on_down(&node) else { return };
                // Updates that were forwarded to this peer end as unknown. Commits that it was sending may be lost.
                self.requests.on_home_lost(now, slot, &mut self.members, &mut self.rounds, &mut self.files);
                self.members.update_reachable(&mut self.rounds);
                self.checker.on_replica_lost(now.monotonic, slot);
                self.members.recover_commits_after_disconnect(now, slot);
            }
            Event::Message { node, message } => self.on_peer_message(now, &node, &message),
        }
    }

    /// Decodes and handles what a peer has sent: a batch, perhaps with patches (delta-compressed messages).
    fn on_peer_message(&mut self, now: Now, node: &NodeId, bytes: &Bytes) {
        let slot = self.members.slot_of(node);
        let (patches, mut batch) = match patch::decode_batch(bytes) {
            Ok(decoded) => decoded,
            Err(malformed) => {
                self.metrics.malformed.increment(1);
                return tracing::warn!(peer = %node, %malformed, "a batch was dropped");
            }
        };
        let Some(from) = slot else { return self.on_non_member(now, node, batch) };
        if let Some(patches) = &patches {
            self.expand_patches(now, from, patches, &mut batch);
        }
        self.on_batch(now, node, from, batch);
    }

    pub(super) fn on_batch(&mut self, now: Now, node: &NodeId, from: usize, mut batch: PeerBatch) {
        // A node is busy while rounds reach it, and while a peer's notices have to expire in time.
        let is_activity = |message: &PeerMessage| {
            message.shard().is_some()
                || matches!(message, PeerMessage::DiskFull | PeerMessage::DiskFullUpTo(_) | PeerMessage::Backlog)
        };
        self.has_received_messages |= !batch.messages.is_empty() || batch.others.iter().any(is_activity);
        self.members.on_batch_header(now, from, &batch, &mut self.rounds);
        if batch.header.epoch != self.members.epoch() {
            // Votes count only within one epoch. The rest of the batch is valid in any.
            let Some(rest) = self.members.on_other_epoch(now, from, batch) else { return };
            batch = rest;
        }
        self.members.update_lagging(from, &batch.messages, &self.rounds);
        let may_end_steps =
            batch.messages.iter().any(|message| matches!(message.body, Body::Held { .. } | Body::Promised { .. }));
        let mut others = batch.others.into_iter();
        for message in batch.messages {
            let count = count_preceding(&message, others.as_slice());
            for earlier in others.by_ref().take(count) {
                self.receive_from(now, node, Some(from), earlier);
            }
            self.receive_from(now, node, Some(from), PeerMessage::Key(message));
        }
        for message in others {
            self.receive_from(now, node, Some(from), message);
        }
        if may_end_steps {
            self.members.drop_obsolete_requests(&self.rounds);
        }
    }

    /// Handles a message of `node`, which has this `slot` if it is a member.
    pub(super) fn receive_from(&mut self, now: Now, node: &NodeId, slot: Option<usize>, message: PeerMessage) {
        if dispatch(message, Arrival::InBatch { core: self, now, node, slot }).is_none() {
            self.metrics.malformed.increment(1);
        }
    }

    /// Handles a batch from a node that is not a known member. It may carry the configuration that makes the sender one.
    fn on_non_member(&mut self, now: Now, node: &NodeId, batch: PeerBatch) {
        self.members.reconcile_epoch(now, node, batch.header.epoch);
        for message in batch.others {
            self.receive_from(now, node, None, message);
        }
        for Message { address, body } in batch.messages {
            if let Body::Chosen { record } = body
                && self.members.is_configuration(&address)
            {
                if record
                    .op
                    .value()
                    .is_some_and(|value| self.handles.handshake.has_diverged_from(node, value.as_bytes()))
                {
                    return self.handles.transport.greet_again(node);
                }
                self.run_task(now, Task::Install(address, record));
            }
        }
    }

    /// Sends a request to every replica of the shard, including this node. This node votes at once if `stored` has the key's row.
    pub(super) fn send_request(&mut self, now: Now, ballot: Ballot, request: &Message, stored: Option<&Stored>) {
        let (me, epoch) = (self.members.me(), self.members.epoch());
        // A read promises nothing, and uses `ballot` only as the ID of its request. So it need not wait for the disk.
        let is_read = matches!(request.body, Body::Read { .. });
        // This node has lost its slot, so rounds that began under that slot are abandoned.
        if me.is_none() && !is_read {
            return;
        }
        self.trace_request(now, &request.address.shard, || RoundMessage::of_key(request));
        let replica_set = self.rounds.replica_set(&request.address.shard);
        // A majority of the replicas must get the request without delay, even if some of them count as lagging.
        self.members.ensure_prompt_majority(&replica_set);
        if let Body::Prepare { .. } = request.body {
            self.announce_prepare(now, ballot, replica_set.replicas.iter().copied());
        }
        // A ballot may be sent only if the durable ceiling covers it, so that a restart never issues it again.
        let may_send_now = is_read || ballot <= self.rounds.acceptor().ceiling();
        if may_send_now && let Err(broken) = self.rounds.check_outgoing(request) {
            return self.on_rule_violation(&broken);
        }
        // A delta-compressed form of the request, for the peers that can use it.
        let patched = may_send_now.then(|| self.patch_accept(request, stored)).flatten();
        for &to in &replica_set.replicas {
            let message = request.clone();
            if !may_send_now {
                let sealed = self.rounds.seal_until_ceiling_covers(now, ballot, Effect::Send { epoch, to, message });
                self.run_when_durable(now, sealed);
            } else if let Some(stored) = stored.filter(|_| me == Some(to)) {
                if !is_read {
                    self.rounds.observe_ballot(now, ballot);
                }
                self.vote(now, to, message, stored);
            } else {
                self.members.send_patched(now, to, message, patched.as_ref());
            }
        }
        if let Body::Accept { record, .. } = &request.body {
            self.journal_tentative_record(now, &request.address, record);
        }
    }

    /// If this Prepare makes this node raise its ceiling, has the `replicas` raise theirs at the same time, and not afterwards.
    pub(super) fn announce_prepare(&self, now: Now, ballot: Ballot, replicas: impl Iterator<Item = usize>) {
        if ballot > self.rounds.acceptor().latest_ceiling() {
            for to in replicas.filter(|replica| self.members.is_peer_connected(*replica)) {
                self.members.send_at_once(now, to, PeerMessage::ExpectPrepare(ballot));
            }
        }
    }

    /// Handles a member's message. An answer goes straight to the proposer; any other message first needs its key's row.
    pub(super) fn receive(&mut self, now: Now, from: usize, message: Message) {
        if let Body::Prepare { ballot, .. }
        | Body::Accept { record: Record { ballot, .. }, .. }
        | Body::Commit { ballot } = message.body
        {
            self.rounds.observe_ballot(now, ballot);
        }
        let voted_ballot = match message.body {
            Body::Promised { ballot, .. } | Body::Accepted { ballot, .. } => Some(ballot),
            Body::Refused { .. } => {
                // After a refusal every replica's vote may be needed, so no request is delayed any more.
                self.members.clear_lagging();
                None
            }
            // The answer to a `Read`. It is not a vote.
            Body::Held { ref vote, .. } => {
                self.note_remote_gc_floor(&message.address.shard, std::slice::from_ref(vote));
                None
            }
            _ => return self.run_task(now, Task::Message { from, epoch: self.members.epoch(), message }),
        };
        self.trace_vote(from, || RoundMessage::of_key(&message));
        // A peer's answer is ignored unless its votes count now.
        if self.members.accept_answer(now, from, voted_ballot) {
            self.rounds.on_answer(now, from, message);
        }
    }

    /// Handles a message other than an answer, now that its key's row is known.
    pub(super) fn on_message_with_row(&mut self, now: Now, from: usize, message: Message, stored: &Stored) {
        match message.body {
            Body::Prepare { .. } | Body::Accept { .. } | Body::Read { .. } => self.vote(now, from, message, stored),
            Body::Commit { ballot } => self.on_commit(now, from, message.address, ballot, stored),
            // The peer has heard that this ballot is chosen, but lacks the record.
            Body::Pull { ballot } => {
                if let Some(answer) = self.rounds.on_pull(from, message.address, ballot, stored) {
                    self.members.send(now, from, answer);
                }
            }
            Body::Chosen { .. } if !self.wants_records(&message.address) => {}
            Body::Chosen { record } => {
                if !self.gets_all_commits(&message.address.shard) {
                    // A node that is no replica may get the record without an earlier Commit, so observe its ballot here.
                    self.rounds.observe_ballot(now, record.ballot);
                }
                if self.rounds.can_store_records(&self.files) && self.admit_chosen(&message.address.shard, [&record.op])
                {
                    self.install_record(now, &message.address, record, stored);
                } else {
                    self.files.mark_record_dropped();
                }
            }
            // Another node forwards its client's update to this one, the key's home.
            Body::Propose { .. } => {
                self.requests.on_forwarded_update(now, from, message, &mut self.members, &mut self.rounds, &self.files);
            }
            // The home's answer to an update that this node forwarded. The client must be able to read its write here, so the answer is
            // withheld until the record of `ballot` is visible.
            Body::Decided { id, decision, ballot } => {
                let (id, address, is_visible) = (OpId(id), message.address, stored.ballot() >= ballot);
                // Without a copy, reads ask a majority.
                let is_remote = self.is_remote(&address.shard);
                if is_remote {
                    self.handles.store.shard(&address.shard).note_remote_write(ballot);
                    if matches!(&decision, Decision::Accept(outcome) if outcome.verdict == Verdict::Written) {
                        self.files.report_forwarded_write(&address, ballot);
                    }
                }
                let is_visible = is_visible || is_remote;
                if !is_visible && !self.gets_all_commits(&address.shard) {
                    // The home may not know yet that this node subscribes to the shard.
                    self.members.send(now, from, Message { address: address.clone(), body: Body::Pull { ballot } });
                }
                match self.requests.on_home_decision(id, decision, &mut self.rounds) {
                    Some(decision) if is_visible => self.reply_to_update(now, id, decision, ballot),
                    Some(decision) => self.requests.withhold_until_visible(address, ballot, vec![(id, decision)]),
                    None => {}
                }
            }
            Body::Promised { .. } | Body::Held { .. } | Body::Accepted { .. } | Body::Refused { .. } => {}
        }
    }

    /// Lets the acceptor answer, unless another part of the core has a reason to refuse.
    fn vote(&mut self, now: Now, from: usize, message: Message, stored: &Stored) {
        if let Some((ballot, why)) = self.refusal(&message) {
            let body = Body::Refused { ballot, above: Ballot::ZERO, why };
            return self.members.send(now, from, Message { address: message.address, body });
        }
        let (epoch, Address { shard, key }) = (self.members.epoch(), &message.address);
        if let Body::Read { .. } | Body::Prepare { .. } = message.body
            && let bytes = message.estimated_bytes()
            && let Some(bundle) = self.bundle_to_await(now, &message.address, stored, bytes)
        {
            return self.intent_waiters.add(bundle, Task::Message { from, epoch, message }, bytes);
        }
        match &message.body {
            Body::Read { .. } if self.members.active_slot().is_none() => return,
            Body::Prepare { .. } => self.leases.grantor.on_prepare(now.monotonic, shard, key),
            Body::Accept { record, .. } => {
                if self.members.me() == Some(from) {
                    // This is a write of this node. Blocked pops on other nodes may be waiting for it.
                    self.members.mark_urgent_if_unblocks_clients(record, stored);
                }
                if let Some(awaited) = self.leases.grantor.on_accept(now.monotonic, shard, [(key, record, stored)]) {
                    let bytes = key.as_str().len() + record.op.value_bytes();
                    return self.hold_accept(now, awaited, bytes, Task::Message { from, epoch, message });
                }
            }
            _ => {}
        }
        match self.rounds.vote(now, message, stored) {
            Ok(Some(answer)) => {
                self.run_when_durable(now, answer.map(|message| Effect::Send { epoch, to: from, message }));
            }
            Ok(None) => {}
            Err(broken) => self.on_rule_violation(&broken),
        }
    }

    /// The request's ballot and the reason, if this node refuses it without asking its acceptor.
    fn refusal(&self, request: &Message) -> Option<(Ballot, Refusal)> {
        let Self { files, rounds, members, .. } = self;
        let Address { shard, key } = &request.address;
        match &request.body {
            Body::Accept { record, .. } if !members.has_space_to_vote(shard, [&record.op], rounds, files) => {
                Some((record.ballot, Refusal::Full))
            }
            // A transaction has reserved the key.
            Body::Prepare { ballot, .. } if rounds.is_claimed(shard, std::slice::from_ref(key), *ballot) => {
                Some((*ballot, Refusal::Bundled))
            }
            Body::Prepare { ballot, .. } | Body::Accept { record: Record { ballot, .. }, .. } => {
                let is_new_value = matches!(&request.body, Body::Accept { record, .. } if record.is_new_value());
                rounds.reason_to_refuse(members.active_slot(), shard, is_new_value, files).map(|why| (*ballot, why))
            }
            // The shard's file is lost, so this node must not answer for it.
            Body::Read { round, .. } if rounds.acceptor().has_lost(shard) => Some((*round, Refusal::Barred)),
            _ => None,
        }
    }

    /// Handles the notice that the record of this ballot is chosen. If this node lacks the record, it pulls it from the sender.
    fn on_commit(&mut self, now: Now, from: usize, address: Address, ballot: Ballot, stored: &Stored) {
        if !self.wants_records(&address) {
            return;
        }
        match self.rounds.on_commit(&address, ballot, stored) {
            Learned::Known => {}
            Learned::Commit(commit) => self.commit_when_durable(now, commit, stored),
            // Records that cannot be stored must not pile up in memory either.
            Learned::Missing if !self.rounds.can_store_records(&self.files) => self.files.mark_record_dropped(),
            // The remaining disk space is reserved for deletions. The record may be one, but without a local row it would free nothing.
            Learned::Missing if stored.row.is_none() && self.files.refuses_peer_values(&address.shard) => {
                self.files.mark_record_dropped();
            }
            Learned::Missing => self.members.send(now, from, Message { address, body: Body::Pull { ballot } }),
        }
    }

    /// Whether to store records chosen for this address. The sender may not know yet that the shard is no longer used here.
    fn wants_records(&self, address: &Address) -> bool {
        // While shutting down, only a voter takes a new configuration. An observer ignores a new configuration, which may remove that
        // observer. The observer's disk thus keeps its slot, and it can accept local writes if it restarts without peers.
        if self.requests.is_leaving() && self.members.is_configuration(address) {
            let votes_on_configuration = self.rounds.is_replica(self.members.me(), &address.shard);
            return votes_on_configuration;
        }
        self.gets_all_commits(&address.shard) || self.handles.copies.is_held(&address.shard)
    }

    /// Whether there is room for these chosen operations. A copy that this node could do without has to leave more free.
    pub(super) fn admit_chosen<'a>(&self, shard: &ShardId, ops: impl IntoIterator<Item = &'a Op> + Clone) -> bool {
        let is_dispensable = || {
            !self.gets_all_commits(shard)
                && (self.handles.copies.may_give_up(shard) || self.handles.copies.is_remote(shard))
        };
        self.files.has_space_for(shard, ops.clone())
            && (!is_dispensable() || self.handles.store.admit_to_copy(shard, ops.into_iter().map(Op::value_bytes)))
    }

    /// Whether this node gets all commits of the shard, whether or not it is used here.
    fn gets_all_commits(&self, shard: &ShardId) -> bool {
        shard.is_system() || self.rounds.is_replica(self.members.me(), shard)
    }
}
