//! Routes the messages of multi-key transactions and commits their *bundles* (rule 14 of docs/protocol.md). A bundle is the records of one
//! transaction, voted on together.
//!
//! A round sends `Prepare` and `Accept` as for a single key. Then `Learn` has the replicas note that the bundle is chosen. Once a
//! majority has, the bundle is *settled* and becomes visible. It is announced with `Settled` (only its ID) to the replicas that have
//! noted it, and with `Chosen` (all records) to the other copies. `Read` asks for rows without a vote.
//!
//! `from` and `to` are slots: members' numbers in the configuration. A *patch* is a delta-compressed form of a message. The acceptor's
//! `lying` returns a bundle that it holds and has not settled yet. `take` carries out an effect once its journal entries are durable.

use std::collections::BTreeSet;

use super::{Core, Effect, Task};
use crate::clock::Now;
use crate::cluster::protocol::ProtocolLevel;
use crate::replication::quorum::traced::RoundMessage;
use crate::replication::register::{Address, Bundle, BundleBody, BundleMessage, OpId, Refusal};
use crate::replication::wire::Batch;
use crate::store::transaction::Transacted;
use crate::store::update::Op;
use crate::types::{Ballot, Key, NodeId};

/// From this size on, a `Learn` carries only its bundle's ID, without the records.
const LEARN_BY_NAME_BYTES_MIN: usize = 8 * 1024;

/// From this cost on, handling one message of a bundle (a *step*) takes milliseconds.
const LONG_STEP_BYTES_MIN: usize = 1 << 20;

/// Runs one step, whose cost is given in bytes. Before a long step, this thread hands its other tasks (reads, probes and peer connections)
/// to another thread.
pub(super) fn step<T>(cost: usize, work: impl FnOnce() -> T) -> T {
    if cost >= LONG_STEP_BYTES_MIN { crate::blocking::in_place(work) } else { work() }
}

impl Core {
    /// Sends a round's request to every replica of the shard, this node included.
    pub(super) fn ask_all(&mut self, now: Now, ballot: Ballot, message: &BundleMessage) {
        self.trace_question(now, &message.shard, || RoundMessage::of_bundle(message));
        // A read promises nothing, so it need not wait for the disk.
        if matches!(message.body, BundleBody::Read { .. }) {
            for &to in &self.rounds.proposer().electors(&message.shard).replicas {
                self.members.send_bundle(now, to, message.clone());
            }
            return;
        }
        // Back off if another node's round has claimed (reserved) these keys.
        if self.rounds.defer_to_claim(now, message) {
            return;
        }
        let (epoch, by_name) = (self.members.epoch(), self.learn_by_id(message));
        let patched = self.patch_bundle(by_name.as_ref().unwrap_or(message));
        for &to in &self.rounds.proposer().electors(&message.shard).replicas {
            let message = by_name.as_ref().filter(|_| self.members.me() != Some(to)).unwrap_or(message);
            let effect = Effect::SendBundle { epoch, to, message: message.clone(), patched: patched.clone() };
            // The request leaves only once the ceiling on disk covers its ballot, so that a restart cannot use the ballot again.
            let sealed = self.rounds.after_ceiling(now, ballot, effect);
            self.take(now, sealed);
        }
    }

    /// For a large `Learn`, the same message without its records, which a majority has just accepted. The code calls such a bundle a
    /// `name`. `None` for other messages, or if the protocol level does not allow it yet.
    fn learn_by_id(&self, message: &BundleMessage) -> Option<BundleMessage> {
        let BundleBody::Learn(bundle) = &message.body else { return None };
        let is_known = self.handles.handshake.protocol_level() >= ProtocolLevel::LARGE_TRANSACTIONS;
        (is_known && message.weight() >= LEARN_BY_NAME_BYTES_MIN).then(|| {
            let name = Bundle { shard: bundle.shard.clone(), records: Vec::new(), ..*bundle };
            BundleMessage { shard: message.shard.clone(), body: BundleBody::Learn(name) }
        })
    }

    /// Handles a `Learn` without records like a full one if this acceptor holds that round's bundle, and refuses it
    /// otherwise.
    fn on_learn_by_id(&mut self, now: Now, from: usize, name: &Bundle) {
        let (shard, ballot) = (name.shard.clone(), name.ballot);
        if let Some(bundle) = self.rounds.acceptor().lying(&shard, name.id).filter(|lying| lying.ballot == ballot) {
            let body = BundleBody::Learn(bundle.clone());
            return self.receive_bundle(now, from, BundleMessage { shard, body });
        }
        let body = BundleBody::Refused { ballot, above: Ballot::ZERO, why: Refusal::Outbid };
        self.members.send_bundle(now, from, BundleMessage { shard, body });
    }

    /// A majority knows that the bundle is chosen: announces it to the peers that hold the shard, and makes it visible
    /// here.
    /// `noted` are the replicas that know so already, and need only its ID. `ended` is the local transaction that it completes.
    pub(super) fn settled_bundle(
        &mut self,
        now: Now,
        bundle: Bundle,
        noted: &BTreeSet<usize>,
        ended: Option<(OpId, Transacted)>,
    ) {
        self.traced.on_chosen(|id| ended.as_ref().is_some_and(|(chosen, _)| *chosen == id));
        // Observers are not connected to each other, so an observer asks a replica to relay its bundle.
        self.members.have_bundle_relayed(now, &bundle);
        // The two patches are each computed at most once. They differ, because nodes that only hold a copy got no `Accept`.
        let (mut for_replicas, mut for_copies) = (None, None);
        for to in self.members.told_of(&bundle.shard, &self.rounds) {
            let shard = bundle.shard.clone();
            if noted.contains(&to) {
                self.members.send_bundle(now, to, BundleMessage { shard, body: BundleBody::Settled(bundle.id) });
                continue;
            }
            let message = BundleMessage { shard, body: BundleBody::Chosen(bundle.clone()) };
            let patched = match self.rounds.is_replica(Some(to), &bundle.shard) {
                _ if !self.members.takes_patches(to) => &None,
                true => for_replicas.get_or_insert_with(|| self.patch_bundle(&message)),
                false => for_copies.get_or_insert_with(|| self.patch_for_copies(&message)),
            };
            self.members.announce_bundle_to(now, to, message, patched.as_ref());
        }
        self.settle_bundle(now, bundle, ended);
    }

    fn settle_bundle(&mut self, now: Now, bundle: Bundle, ended: Option<(OpId, Transacted)>) {
        if let Some(task) = settling(bundle, ended) {
            self.run(now, task);
        }
    }

    /// Handles a batch that was so large that it came in chunks. Its clock reading is ignored, because it was in transit for too long. From
    /// another epoch, only announcements count.
    pub(super) fn on_chunked(&mut self, now: Now, from: &NodeId, batch: Batch) {
        let Some(from) = self.members.slot_of(from) else { return };
        let is_same_epoch = batch.epoch == self.members.epoch();
        for message in batch.bundles.into_iter().filter(|message| is_same_epoch || !message.is_of_epoch()) {
            self.receive_bundle(now, from, message);
        }
    }

    /// Takes in a message about several keys.
    pub(super) fn receive_bundle(&mut self, now: Now, from: usize, message: BundleMessage) {
        if let BundleBody::Learn(name) = &message.body
            && name.records.is_empty()
        {
            return self.on_learn_by_id(now, from, name);
        }
        if !message.is_sound() {
            return;
        }
        let BundleMessage { shard, body } = &message;
        // A request becomes a task for the acceptor, addressed by its first key. Announcements and answers are handled in their arms.
        let key = match body {
            BundleBody::Read { keys, .. } | BundleBody::Prepare { keys, .. } => keys.first(),
            BundleBody::Accept(bundle) | BundleBody::Learn(bundle) => bundle.keys().next(),
            BundleBody::Chosen(bundle) => return self.on_bundle_announced(now, from, bundle.clone()),
            BundleBody::Settled(id) => {
                // A node that no longer has the bundle has something newer, or gets the rows in the next comparison.
                let Some(bundle) = self.rounds.acceptor().lying(shard, *id).cloned() else { return };
                return self.on_bundle_announced(now, from, bundle);
            }
            _ => return self.on_bundle_answer(now, from, message),
        };
        let Some(address) = key.map(|key| Address { shard: shard.clone(), key: key.clone() }) else { return };
        if !matches!(message.body, BundleBody::Read { .. }) {
            self.rounds.observe(now, message.ballot());
        }
        self.run(now, Task::Bundle { from, epoch: self.members.epoch(), address, message });
    }

    /// Passes a replica's answer to the proposer. A *claim* reserves keys on this acceptor for one round, so that others back off.
    fn on_bundle_answer(&mut self, now: Now, from: usize, message: BundleMessage) {
        self.trace_answer(from, || RoundMessage::of_bundle(&message));
        // Release the claim if the proposer's own acceptor refused without naming a higher ballot. If it names one, the round was only
        // outbid, and the claim is kept.
        if matches!(message.body, BundleBody::Refused { ballot, above: Ballot::ZERO, .. } if ballot.slot().replica() == from)
        {
            self.rounds.release_claim(message.ballot());
        }
        let voted = match message.body {
            BundleBody::Promised { ballot, .. } | BundleBody::Accepted(ballot) => Some(ballot),
            _ => None,
        };
        if self.members.admit_answer(now, from, voted) {
            step(message.cost(), || self.rounds.on_bundle_answer(now, from, message));
        }
    }

    /// Handles another node's report that a majority has noted the bundle as chosen.
    fn on_bundle_announced(&mut self, now: Now, from: usize, bundle: Bundle) {
        // The shard's home relays an observer's bundle if the observer cannot ask for that itself.
        self.members.pass_on_bundle(now, from, &bundle);
        let ended = self.rounds.on_settled_elsewhere(now, &bundle);
        self.traced.on_chosen(|id| ended.as_ref().is_some_and(|(chosen, _)| *chosen == id));
        self.settle_bundle(now, bundle, ended);
    }

    /// Lets the acceptor answer, unless another part of the core has a reason to refuse.
    pub(super) fn on_bundle(&mut self, now: Now, from: usize, address: Address, message: BundleMessage) {
        let Self { files, rounds, members, .. } = self;
        let (ballot, keys, me) = (message.ballot(), message.keys(), members.active_slot());
        let BundleMessage { shard, body } = &message;
        // `Full`: too much data, or no space for it. `Barred`: this node may not answer for the shard. `Bundled`: the keys are claimed.
        let refusal = match body {
            BundleBody::Read { .. } | BundleBody::Prepare { .. } if files.hold_too_much(shard, &keys) => {
                Some(Refusal::Full)
            }
            // A read needs no disk space.
            BundleBody::Read { .. } => (me.is_none() || rounds.acceptor().has_lost(shard)).then_some(Refusal::Barred),
            BundleBody::Accept(bundle) if !members.may_vote_for(shard, ops(bundle), rounds, files) => {
                Some(Refusal::Full)
            }
            BundleBody::Prepare { .. } if rounds.is_claimed(shard, &keys, ballot) => Some(Refusal::Bundled),
            BundleBody::Accept(bundle) => {
                rounds.refusal(me, shard, bundle.records.iter().any(|(_, record)| record.is_new_value()), files)
            }
            _ => rounds.refusal(me, shard, false, files),
        };
        if let Some(why) = refusal {
            let body = BundleBody::Refused { ballot, above: Ballot::ZERO, why };
            return members.send_bundle(now, from, BundleMessage { shard: message.shard, body });
        }
        if let BundleBody::Learn(bundle) = body {
            self.settle_beneath(now, bundle);
        }
        let epoch = self.members.epoch();
        let stored = match self.rounds.stored_all(shard, &keys, &mut self.files) {
            Ok(Some(stored)) => stored,
            // The first key is in memory, but another one needs the closed file.
            Ok(None) => return self.park(now, Task::Bundle { from, epoch, address, message }),
            // Treat the message as lost. The sender will retry.
            Err(_) => return,
        };
        let patched_keys = self.keys_to_patch(from, &message);
        match self.rounds.vote_on_bundle(now, message, keys, &stored) {
            Ok(answer) => {
                let effect = answer.map(|message| {
                    let patched = patched_keys.and_then(|keys| self.patch_answer(&message, &keys));
                    Effect::SendBundle { epoch, to: from, message, patched }
                });
                self.take(now, effect);
            }
            Err(broken) => self.broken(&broken),
        }
    }

    /// Commits a settled bundle as the rows of its keys, and then answers its client.
    pub(super) fn on_settled(&mut self, now: Now, bundle: Bundle, ended: Option<(OpId, Transacted)>) {
        self.rounds.release_claim(bundle.ballot);
        self.settle_beneath(now, &bundle);
        let keys: Vec<Key> = bundle.keys().cloned().collect();
        // A bundle that the acceptor already holds is committed even if space is short.
        let fits = self.files.fits(&bundle.shard, ops(&bundle))
            || self.rounds.acceptor().lying(&bundle.shard, bundle.id).is_some();
        match self.rounds.stored_all(&bundle.shard, &keys, &mut self.files) {
            // The first key is in memory, but another one needs the closed file.
            Ok(None) => return settling(bundle, ended).into_iter().for_each(|task| self.park(now, task)),
            // A local client's bundle is always committed, because the client waits until it can read its write here.
            Ok(Some(stored)) if ended.is_some() || (fits && self.rounds.has_capacity(&self.files)) => {
                if let Some(group) = self.rounds.seal_bundle(now, bundle, &stored, &self.files) {
                    // The answer does not wait for the bundle's own `Settled` entry. If that is lost, a restart settles the keys
                    // before they are read.
                    let answer = ended.map(|(id, transacted)| group.beside(Effect::Answer(id, transacted)));
                    self.take(now, group);
                    return answer.into_iter().for_each(|answer| self.take(now, answer));
                }
            }
            // A bundle that is skipped now arrives with the next comparison of rows.
            _ => self.files.note_missed(),
        }
        if let Some((id, transacted)) = ended {
            // Answer after all pending commits.
            let sealed = self.rounds.after_all(Effect::Answer(id, transacted));
            self.take(now, sealed);
        }
    }

    /// Settles the bundles that a chosen bundle builds on, if their announcement has not arrived yet. Otherwise the copy would hold part of
    /// a transaction, a gap.
    fn settle_beneath(&mut self, now: Now, chosen: &Bundle) {
        for beneath in self.rounds.acceptor().known_beneath_all(chosen) {
            self.on_settled(now, beneath, None);
        }
    }
}

fn ops(bundle: &Bundle) -> impl Iterator<Item = &Op> {
    bundle.records.iter().map(|(_, record)| &record.op)
}

/// The task that commits a settled bundle here. `None` if the bundle has no keys.
fn settling(bundle: Bundle, ended: Option<(OpId, Transacted)>) -> Option<Task> {
    let address = Address { shard: bundle.shard.clone(), key: bundle.keys().next()?.clone() };
    Some(Task::Settle { address, bundle, ended })
}
