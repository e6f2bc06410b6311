//! Routes the messages of multi-key transactions and commits their bundles (rule 14 of docs/protocol.md).
//!
//! 1. A round sends `Prepare` and `Accept`, as for a single key.
//! 2. `Learn` has the replicas record that the bundle is chosen. Once a majority has, the bundle is *settled*.
//! 3. The proposer commits it, and announces it: with `Settled` (only its ID) to the replicas that hold it, and with `Chosen` (all
//!    records) to the other nodes that hold the shard.
//!
//! `Read` asks for rows without a vote.
//!
//! - A *claim* reserves keys on an acceptor for one round, so that other rounds back off.
//! - A *patch* is a delta-compressed form of a message.
//! - A *sealed* effect is held back until the journal entries that it depends on are on disk.
//! - Observers are not connected to each other, so a replica *relays* an observer's announcements to the other observers
//!   (`members/announcements.rs`).
//! - `from` and `to` are slots. `completed` is the transaction of this node's client that a bundle completes, if there is one, with its
//!   result.

use std::collections::BTreeSet;
use std::time::Duration;

use super::files::BundleHandling;
use super::{Core, Effect, Task};
use crate::clock::Now;
use crate::replication::peer_protocol::PeerBatch;
use crate::replication::quorum::traced::RoundMessage;
use crate::replication::register::{Address, Bundle, BundleBody, BundleMessage, OpId, Refusal, Sealed};
use crate::store::LargeValues;
use crate::store::transaction::TransactionOutcome;
use crate::store::update::Op;
use crate::types::{Ballot, Key, NodeId, ShardId};

/// What a refusal names as the ballot to beat, if it is not due to a higher ballot.
const NO_HIGHER_BALLOT: Ballot = Ballot::ZERO;
/// For so long after a forwarded write, a home keeps its ceiling ahead of the clock. A conditional Accept cannot leave before that is on disk,
/// so the next write would otherwise wait for one more sync (rule 2 of docs/protocol.md).
const HOME_RENEWS_CEILING_FOR: Duration = Duration::from_secs(5);

impl Core {
    /// Sends a round's request to the replicas of the shard, which may include this node.
    pub(super) fn send_bundle_request(&mut self, now: Now, ballot: Ballot, message: &BundleMessage) {
        let recipients = self.bundle_recipients(now, message);
        // In a trace, the steps that only this node takes are part of their conditional Accept.
        if recipients != self.members.me().as_slice() || self.rounds.replica_set(&message.shard).replicas.len() == 1 {
            self.trace_request(now, &message.shard, || RoundMessage::of_bundle(message));
        }
        // A read promises nothing, so it need not wait for the disk.
        if matches!(message.body, BundleBody::Read { .. }) {
            for to in recipients {
                self.members.send_bundle(now, to, message.clone());
            }
            return;
        }
        if let Some((id, outcome)) = self.rounds.proposer().outcome_of_chosen(ballot) {
            if self.requests.options_of(id).is_some_and(|options| options.is_forwarded) {
                self.renews_ceiling_until = now.monotonic + HOME_RENEWS_CEILING_FOR;
            }
            self.requests.on_transaction_chosen(id, outcome);
        }
        // Back off if another node's round has claimed these keys.
        if self.rounds.defer_to_claim(now, message) {
            return;
        }
        if let BundleBody::Prepare { .. } = message.body {
            self.announce_prepare(now, ballot, recipients.iter().copied());
        }
        if message.body.as_conditional_accept().is_some() {
            self.name_learners(now, message, &recipients);
        } else if let BundleBody::Accept(_) = message.body {
            self.send_to_learners(now, message);
        }
        let (epoch, short_learn) = (self.members.epoch(), learn_without_records(message));
        let sufficient_peer = self.sufficient_peer(message);
        let mut patch = None;
        for to in recipients {
            let (message, patched) = match &short_learn {
                _ if self.members.me() == Some(to) => (message, None),
                Some(short_learn) => (short_learn, None),
                None => (message, patch.get_or_insert_with(|| self.patch_bundle(message)).clone()),
            };
            let effect = Effect::SendBundle { epoch, to, message: message.clone(), patched };
            // The request leaves only once the ceiling on disk covers its ballot, so that a restart cannot use the ballot again.
            let sealed = self.rounds.seal_until_ceiling_covers(now, ballot, effect);
            if sufficient_peer.is_some_and(|peer| peer != to && self.members.me() != Some(to)) {
                self.spare_learns.add(now, ballot, sealed);
            } else {
                self.run_when_durable(now, sealed);
            }
        }
    }

    /// This node's slot, unless it is fenced or has lost the shard's file.
    pub(super) fn slot_if_voting(&self, shard: &ShardId) -> Option<usize> {
        self.members.active_slot().filter(|_| !self.rounds.acceptor().has_lost(shard))
    }

    fn bundle_recipients(&mut self, now: Now, request: &BundleMessage) -> Vec<usize> {
        let me = self.slot_if_voting(&request.shard);
        let Self { rounds, members, requests, .. } = self;
        // An idle node keeps the Prepare, to tell its client for sure that nothing was written if the replicas are gone. What has become
        // of a forwarded batch, its origin finds out by the receipt.
        let options = rounds.proposer().client_of(request.ballot()).and_then(|id| requests.options_of(id));
        let is_forwarded = options.is_some_and(|options| options.is_forwarded);
        let is_successor = rounds.proposer().is_successor(request.ballot());
        let is_ready = |replica| {
            if is_successor {
                return members.is_peer_connected(replica);
            }
            members.can_peer_vote(replica) && (is_forwarded || members.has_voted_lately(now, replica))
        };
        rounds.recipients(request, |replica| me == Some(replica) || is_ready(replica))
    }

    /// What a conditional Accept is to this node: the `accept` if it has promised that ballot by now, or else a `Prepare`.
    pub(super) fn accept_or_prepare(&mut self, now: Now, from: usize, accept: BundleMessage) -> BundleMessage {
        let BundleBody::Accept(bundle) = &accept.body else { return accept };
        self.learn_predecessors(now, from, bundle);
        let (shard, keys) = (accept.shard.clone(), accept.keys());
        let prepare =
            BundleMessage { shard, body: BundleBody::Prepare { ballot: accept.ballot(), keys: keys.clone() } };
        if self.bundle_refusal(&prepare, &keys).is_none()
            && let Ok(Some(rows)) = self.rounds.read_rows(&bundle.shard, &keys, LargeValues::IfFew, &mut self.files)
            && self.rounds.promise_if_nothing_newer(now, bundle, &rows.stored)
        {
            return accept;
        }
        prepare
    }

    /// Handles a `Learn` without records like a full one if this acceptor holds that round's bundle, and refuses it
    /// otherwise.
    fn on_learn_without_records(&mut self, now: Now, from: usize, id: Ballot, learn: BundleMessage) {
        if let Some(bundle) =
            self.rounds.unsettled_bundle(&learn.shard, id).filter(|held| held.ballot == learn.ballot())
        {
            let body = BundleBody::Learn(bundle.clone());
            return self.receive_bundle(now, from, BundleMessage { shard: learn.shard, body });
        }
        // There is no special reason for a missing bundle. The proposer treats it as a round that has lost at this replica.
        self.refuse_bundle_request(now, from, learn, Refusal::Outbid);
    }

    /// Handles a bundle that this node's round has settled: announces it to the peers that hold the shard, and commits it here. The
    /// `informed_replicas` hold it, and need only its ID.
    pub(super) fn announce_and_commit_bundle(
        &mut self,
        now: Now,
        bundle: Bundle,
        informed_replicas: &BTreeSet<usize>,
        completed: Option<(OpId, TransactionOutcome)>,
    ) {
        self.traced.on_chosen(|id| completed.as_ref().is_some_and(|(chosen, _)| *chosen == id));
        // If this node is an observer, a replica announces the bundle to the other observers for it.
        self.members.send_bundle_to_relay(now, &bundle);
        // The two patches are each computed at most once. They differ, because only replicas and learners got the `Accept`.
        let (mut for_replicas, mut for_subscribers) = (None, None);
        for to in self.members.announcement_targets(&bundle.shard, &self.rounds) {
            let shard = bundle.shard.clone();
            if informed_replicas.contains(&to) {
                self.members.send_bundle(now, to, BundleMessage { shard, body: BundleBody::Settled(bundle.id) });
                continue;
            }
            let message = BundleMessage { shard, body: BundleBody::Chosen(bundle.clone()) };
            let patched = if !self.members.accepts_patches(to) {
                &None
            } else if self.rounds.is_replica(Some(to), &bundle.shard)
                || self.learner.learners(bundle.ballot).any(|learner| learner == to)
            {
                for_replicas.get_or_insert_with(|| self.patch_bundle(&message))
            } else {
                for_subscribers.get_or_insert_with(|| self.patch_for_subscribers(&message))
            };
            self.members.announce_bundle_to(now, to, message, patched.as_ref());
        }
        self.schedule_bundle_commit(now, bundle, completed);
    }

    /// Calls `commit_bundle` as a task, that is, once the rows of the bundle's keys can be read without waiting.
    fn schedule_bundle_commit(&mut self, now: Now, bundle: Bundle, completed: Option<(OpId, TransactionOutcome)>) {
        if let Some(task) = commit_task(bundle, completed) {
            self.run_task(now, task);
        }
    }

    /// Handles a batch that was so large that it came in chunks. Its clock reading is ignored, because it was in transit for too long. From
    /// another epoch, only announcements count.
    pub(super) fn on_chunked_batch(&mut self, now: Now, node: &NodeId, batch: PeerBatch) {
        let (slot, is_same_epoch) = (self.members.slot_of(node), batch.header.epoch == self.members.epoch());
        for message in batch.others.into_iter().filter(|message| is_same_epoch || !message.requires_same_epoch()) {
            self.receive_from(now, node, slot, message);
        }
    }

    /// Handles a member's conditional Accept, once the rows of its keys are at hand.
    pub(super) fn on_conditional_accept(&mut self, now: Now, from: usize, bundle: Bundle) {
        let Some(first_key) = bundle.keys().next() else { return };
        let address = Address { shard: bundle.shard.clone(), key: first_key.clone() };
        let accept = BundleMessage { shard: bundle.shard.clone(), body: BundleBody::Accept(bundle) };
        if accept.is_well_formed() {
            self.rounds.observe_ballot(now, accept.ballot());
            let (epoch, handling) = (self.members.epoch(), BundleHandling::Conditional);
            self.run_task(now, Task::Bundle { from, epoch, address, message: accept, handling });
        }
    }

    /// Handles a member's message about several keys.
    pub(super) fn receive_bundle(&mut self, now: Now, from: usize, message: BundleMessage) {
        if let BundleBody::Learn(id_only) = &message.body
            && id_only.records.is_empty()
        {
            return self.on_learn_without_records(now, from, id_only.id, message);
        }
        let is_well_formed = message.is_well_formed();
        if !is_well_formed {
            return;
        }
        let BundleMessage { shard, body } = &message;
        // A request becomes a task for the acceptor, addressed by its first key. Announcements and answers are handled in their arms.
        let first_key = match body {
            BundleBody::Read { keys, .. } | BundleBody::Prepare { keys, .. } => keys.first(),
            BundleBody::Accept(bundle) if self.is_only_learner(shard) => {
                return self.journal_tentative_bundle(now, bundle.clone());
            }
            BundleBody::Accept(bundle) | BundleBody::Learn(bundle) => bundle.keys().next(),
            BundleBody::Chosen(bundle) => return self.on_bundle_announced(now, from, bundle.clone()),
            BundleBody::Settled(id) => {
                // A node that no longer has the bundle has something newer, or gets the rows in the next comparison.
                let Some(bundle) = self.rounds.unsettled_bundle(shard, *id).cloned() else { return };
                return self.on_bundle_announced(now, from, bundle);
            }
            BundleBody::Promised { .. }
            | BundleBody::Accepted(_)
            | BundleBody::Noted(_)
            | BundleBody::Held { .. }
            | BundleBody::Refused { .. } => return self.on_bundle_answer(now, from, message),
        };
        let Some(first_key) = first_key else { return };
        let address = Address { shard: shard.clone(), key: first_key.clone() };
        if !matches!(message.body, BundleBody::Read { .. }) {
            self.rounds.observe_ballot(now, message.ballot());
        }
        let (epoch, handling) = (self.members.epoch(), BundleHandling::Plain);
        self.run_task(now, Task::Bundle { from, epoch, address, message, handling });
    }

    /// Passes a replica's answer to the proposer.
    fn on_bundle_answer(&mut self, now: Now, from: usize, message: BundleMessage) {
        self.trace_vote(from, || RoundMessage::of_bundle(&message));
        if let BundleBody::Held { votes, .. } = &message.body {
            self.note_remote_gc_floor(&message.shard, votes);
        }
        let voted_ballot = match message.body {
            BundleBody::Promised { ballot, .. } | BundleBody::Accepted(ballot) => Some(ballot),
            _ => None,
        };
        // A peer's answer is ignored unless its votes count now.
        if self.members.accept_answer(now, from, voted_ballot) {
            self.hear_report(now, from, &message);
            let is_own_note = self.members.me() == Some(from) && matches!(message.body, BundleBody::Noted(_));
            let noted = is_own_note.then(|| (message.shard.clone(), message.ballot()));
            self.run_step(now, message.processing_cost(), |core| core.rounds.on_bundle_answer(now, from, message));
            self.load_wanted_values(now);
            if let Some((shard, ballot)) = noted {
                self.on_own_note(now, &shard, ballot);
            }
        }
    }

    /// Handles the news that a majority has recorded the bundle of the proposer `from` as chosen.
    pub(super) fn on_bundle_announced(&mut self, now: Now, from: usize, bundle: Bundle) {
        // If the sender is an observer that could not pick a relay itself, this node may have to act as one.
        self.members.relay_bundle_as_home(now, from, &bundle);
        let completed = self.rounds.on_settled_elsewhere(now, &bundle);
        self.traced.on_chosen(|id| completed.as_ref().is_some_and(|(chosen, _)| *chosen == id));
        self.schedule_bundle_commit(now, bundle, completed);
    }

    /// Lets the acceptor answer, unless another part of the core has a reason to refuse.
    pub(super) fn on_bundle_request(
        &mut self,
        now: Now,
        from: usize,
        address: Address,
        message: BundleMessage,
        handling: BundleHandling,
    ) {
        let keys = message.keys();
        if let Some(why) = self.bundle_refusal(&message, &keys) {
            return self.refuse_bundle_request(now, from, message, why);
        }
        let BundleMessage { shard, body } = &message;
        if let BundleBody::Learn(bundle) = body {
            self.commit_predecessors(now, bundle);
        }
        let epoch = self.members.epoch();
        let rows = match self.rounds.read_rows(shard, &keys, LargeValues::IfFew, &mut self.files) {
            Ok(Some(rows)) => rows,
            // The first key is in memory, but another one needs the closed file.
            Ok(None) => return self.park(now, Task::Bundle { from, epoch, address, message, handling }),
            // Treat the message as lost. The sender will retry.
            Err(_) => return,
        };
        if let BundleBody::Read { .. } = body
            && let bytes = message.transfer_cost()
            && let Some(bundle) = keys.iter().zip(&rows.stored).find_map(|(key, stored)| {
                self.bundle_to_await(now, &Address { shard: shard.clone(), key: key.clone() }, stored, bytes)
            })
        {
            // It waits only once, since the keys of two busy queues are never free together.
            if handling == BundleHandling::AfterWait {
                return self.refuse_bundle_request(now, from, message, Refusal::Outbid);
            }
            let task = Task::Bundle { from, epoch, address, message, handling: BundleHandling::AfterWait };
            return self.intent_waiters.add(bundle, task, bytes);
        }
        if let BundleBody::Accept(bundle) = body {
            let records = bundle.records.iter().zip(&rows.stored).map(|((key, record), stored)| (key, record, stored));
            if let Some(awaited) = self.leases.grantor.on_accept(now.monotonic, shard, records) {
                let bytes = message.transfer_cost();
                let task = Task::Bundle { from, epoch, address, message, handling };
                return self.hold_accept(now, awaited, bytes, task);
            }
        }
        let patched_keys = self.keys_to_patch(from, &message);
        let voted = matches!(body, BundleBody::Accept(_)).then(|| (shard.clone(), message.ballot()));
        match self.rounds.vote_on_bundle(now, message, keys, &rows) {
            Ok(answer) => {
                let effect = answer.map(|message| {
                    let patched = patched_keys.and_then(|keys| self.patch_answer(&message, &keys));
                    Effect::SendBundle { epoch, to: from, message, patched }
                });
                self.run_when_durable(now, effect);
                // If another replica has voted already, the note shares this vote's sync.
                if let Some((shard, ballot)) = voted {
                    self.advance_learner(now, &shard, ballot);
                }
            }
            Err(broken) => self.on_rule_violation(&broken),
        }
    }

    fn refuse_bundle_request(&mut self, now: Now, from: usize, request: BundleMessage, why: Refusal) {
        let body = BundleBody::Refused { ballot: request.ballot(), above: NO_HIGHER_BALLOT, why };
        self.members.send_bundle(now, from, BundleMessage { shard: request.shard, body });
    }

    /// Why this node refuses a request about these keys without asking its acceptor.
    fn bundle_refusal(&self, message: &BundleMessage, keys: &[Key]) -> Option<Refusal> {
        let Self { files, rounds, members, .. } = self;
        let BundleMessage { shard, body } = message;
        let me = members.active_slot();
        match body {
            // A read needs no disk space, only a node that still answers for the shard.
            BundleBody::Read { .. } => (me.is_none() || rounds.acceptor().has_lost(shard)).then_some(Refusal::Barred),
            BundleBody::Accept(bundle) if !members.has_space_to_vote(shard, operations(bundle), rounds, files) => {
                Some(Refusal::Full)
            }
            // Another transaction has reserved one of the keys.
            BundleBody::Prepare { .. } if rounds.is_claimed(shard, keys, message.ballot()) => Some(Refusal::Bundled),
            BundleBody::Accept(bundle) => {
                let has_new_value = bundle.records.iter().any(|(_, record)| record.is_new_value());
                rounds.reason_to_refuse(me, shard, has_new_value, files)
            }
            _ => {
                let has_new_value = false;
                rounds.reason_to_refuse(me, shard, has_new_value, files)
            }
        }
    }

    /// Commits a settled bundle as the rows of its keys, and then answers its client.
    pub(super) fn commit_bundle(&mut self, now: Now, bundle: Bundle, completed: Option<(OpId, TransactionOutcome)>) {
        self.rounds.release_claim(bundle.ballot);
        self.learner.forget(bundle.ballot);
        self.commit_predecessors(now, &bundle);
        let keys: Vec<Key> = bundle.keys().cloned().collect();
        // A bundle that the acceptor already holds is committed even if space is short.
        let has_space = self.admit_chosen(&bundle.shard, operations(&bundle))
            || self.rounds.unsettled_bundle(&bundle.shard, bundle.id).is_some();
        match self.rounds.read_rows(&bundle.shard, &keys, LargeValues::IfFew, &mut self.files) {
            // The first key is in memory, but another one needs the closed file.
            Ok(None) => {
                if let Some(task) = commit_task(bundle, completed) {
                    self.park(now, task);
                }
            }
            // A local client's bundle is always committed, because the client waits until it can read its write here.
            Ok(Some(rows)) if completed.is_some() || (has_space && self.rounds.can_store_records(&self.files)) => {
                match self.rounds.seal_bundle(now, bundle, &rows.stored, &self.files) {
                    Some(commits) => self.commit_and_reply(now, commits, completed),
                    // The store has the bundle's records already, or they already wait for the journal.
                    None => self.reply_after_pending_commits(now, completed),
                }
            }
            Err(error) if completed.is_some() => {
                if let Some(task) = commit_task(bundle, completed) {
                    self.on_read_failed(now, task, &error);
                }
            }
            // There is no space, or the rows cannot be read. The bundle arrives later, with the next comparison of rows.
            _ => self.files.mark_record_dropped(),
        }
    }

    /// Makes a bundle's records visible once they are durable, and then answers its client, if it has one here.
    fn commit_and_reply(&mut self, now: Now, commits: Sealed<Effect>, completed: Option<(OpId, TransactionOutcome)>) {
        // The reply waits for the same journal position as the commits. It does not wait for the bundle's `Settled` entry: if that is
        // lost, a restart settles the keys before they are read.
        let reply = completed.map(|(id, result)| commits.with_same_seal(Effect::ReplyToTransaction(id, result)));
        self.run_when_durable(now, commits);
        if let Some(reply) = reply {
            self.run_when_durable(now, reply);
        }
    }

    /// Answers a bundle's client, if it has one here, once all commits that now wait for the journal are visible.
    fn reply_after_pending_commits(&mut self, now: Now, completed: Option<(OpId, TransactionOutcome)>) {
        if let Some((id, result)) = completed {
            let sealed = self.rounds.seal_after_pending(Effect::ReplyToTransaction(id, result));
            self.run_when_durable(now, sealed);
        }
    }

    /// Commits the bundles that a chosen bundle builds on, if their announcement has not arrived yet. Otherwise the copy would hold only
    /// part of a transaction.
    fn commit_predecessors(&mut self, now: Now, chosen: &Bundle) {
        for predecessor in self.rounds.acceptor().chosen_predecessors(chosen) {
            self.commit_bundle(now, predecessor, None);
        }
    }
}

/// For a `Learn`, the same message without its records, which the replicas have just been sent.
fn learn_without_records(message: &BundleMessage) -> Option<BundleMessage> {
    let BundleBody::Learn(bundle) = &message.body else { return None };
    let id_only = Bundle { shard: bundle.shard.clone(), records: Vec::new(), ..*bundle };
    Some(BundleMessage { shard: message.shard.clone(), body: BundleBody::Learn(id_only) })
}

fn operations(bundle: &Bundle) -> impl Iterator<Item = &Op> + Clone {
    bundle.records.iter().map(|(_, record)| &record.op)
}

/// The task that commits a settled bundle here. `None` if the bundle has no keys.
fn commit_task(bundle: Bundle, completed: Option<(OpId, TransactionOutcome)>) -> Option<Task> {
    let address = Address { shard: bundle.shard.clone(), key: bundle.keys().next()?.clone() };
    Some(Task::CommitBundle { address, bundle, completed })
}
