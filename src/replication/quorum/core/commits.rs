//! The commit path: how a chosen record becomes durable and visible. Other effects that wait for the journal take the same path.
//!
//! 1. `commit_own_record` or `install_record` journals the record, and gets a *sealed* effect: one that depends on those entries.
//! 2. `run_when_durable` holds the effect until the journal has been synced, and `run_effect` then carries it out.
//! 3. `make_visible` hands the record to the store (through `files`), so that reads see it. `commit_together` does so for a group.
//! 4. `notify_waiters` informs all that waited: the configuration, background tasks, peers that asked for the record (*pulls*), and
//!    clients.
//!
//! `stored` is the key's current row. A *gap* is a part of a transaction that this copy lacks.

use super::effect::Group;
use super::{Core, Effect};
use crate::clock::Now;
use crate::cluster::flushes::Flushes;
use crate::cluster::membership::Membership;
use crate::replication::Decision;
use crate::replication::peer_protocol::PeerMessage;
use crate::replication::register::{Address, Body, Commit, Learned, Learner, Message, Record, Sealed};
use crate::store::Stored;
use crate::store::transaction::KEY_COST_BYTES;

impl Core {
    /// Commits a record that this node's proposer got chosen. If this node has voted for it, only the commit has to be journalled.
    pub(super) fn commit_own_record(&mut self, now: Now, address: &Address, record: Record, stored: &Stored) {
        match self.rounds.on_commit(address, record.ballot, stored) {
            Learned::Commit(commit) => self.commit_when_durable(now, commit, stored),
            // `Known` does not prove that the record is stored: a newer vote may have replaced this one. The record is then still needed,
            // as its clients wait for it.
            Learned::Known | Learned::Missing => {
                self.install_record(now, address, record, stored);
            }
        }
    }

    /// Journals and commits a chosen record without a vote for it here. Returns false if it is already here.
    pub(super) fn install_record(&mut self, now: Now, address: &Address, record: Record, stored: &Stored) -> bool {
        let mut reloaded = None;
        // The record may build on a chosen bundle that is not committed here yet. Commit that first, to avoid a gap.
        if let Some(bundle) = self.rounds.chosen_bundle_upto(address, record.ballot).cloned() {
            self.commit_bundle(now, bundle, None);
            reloaded = self.files.stored(address).ok().flatten();
        }
        let stored = reloaded.as_ref().unwrap_or(stored);
        let Some(commit) = self.rounds.install_record(now, address, record, stored, &self.files) else { return false };
        self.run_when_durable(now, commit);
        true
    }

    /// Makes one record visible once its journal entries are durable. It replaces the row `stored`.
    pub(super) fn commit_when_durable(&mut self, now: Now, commit: Sealed<Commit>, stored: &Stored) {
        let sealed = self.rounds.seal_commit(commit, stored, &self.files);
        self.run_when_durable(now, sealed);
    }

    /// Carries out a *sealed* effect, one that depends on journal entries: now if they are durable, otherwise once they are.
    pub(super) fn run_when_durable(&mut self, now: Now, sealed: Sealed<Effect>) {
        if let Some(effect) = self.rounds.release_or_hold(sealed) {
            self.run_effect(now, effect);
        }
    }

    pub(super) fn run_effect(&mut self, now: Now, effect: Effect) {
        // A message of a round must not leave once the epoch has changed.
        if effect.is_stale(self.members.epoch()) {
            return;
        }
        match effect {
            Effect::Send { to, message, .. } => match self.rounds.check_outgoing(&message) {
                Ok(()) => self.members.send(now, to, message),
                Err(broken) => self.on_rule_violation(&broken),
            },
            Effect::SendBundle { to, message, patched, .. } => match self.rounds.check_outgoing_bundle(&message) {
                Ok(()) => {
                    self.spread_report(now, &message);
                    let message = PeerMessage::of_bundle(message, self.members.me());
                    self.members.send_patched_bundle(now, to, message, patched.as_ref());
                }
                Err(broken) => self.on_rule_violation(&broken),
            },
            Effect::Commit(commit) => {
                self.make_visible(&commit);
                self.notify_waiters(now, &commit);
            }
            Effect::CommitGroup(group) => {
                self.run_step(now, group.commits.len() * KEY_COST_BYTES, move |core| core.commit_together(now, &group));
            }
            Effect::ReplyToTransaction(id, transacted) => {
                self.requests.reply_to_transaction(now, id, Decision::Accept(transacted));
            }
            Effect::LocalWrite(write) => {
                self.requests.on_local_write_durable(now, write, &mut self.members, &mut self.files);
            }
            Effect::Notify(done) => {
                // The background task that waited for this may have ended.
                let _ = done.send(());
            }
        }
    }

    pub(super) fn make_visible(&mut self, commit: &Commit) {
        self.requests.on_chosen(commit);
        self.files.make_visible(commit);
    }

    /// Makes a group of records visible at once. Gaps that it leaves are recorded before, and those that it fills after (`rounds/gaps.rs`).
    fn commit_together(&mut self, now: Now, group: &Group) {
        self.rounds.open_gaps(now, group, self.members.me(), &self.files);
        group.commits.iter().for_each(|commit| self.requests.on_chosen(commit));
        self.files.make_visible_together(&group.commits);
        self.rounds.close_gaps(group);
        group.commits.iter().for_each(|commit| self.notify_waiters(now, commit));
    }

    /// Notifies everything that waited for a record that has become visible.
    fn notify_waiters(&mut self, now: Now, commit: &Commit) {
        let Commit { address, record } = commit;
        self.rounds.on_visible(commit);
        self.members.adopt_founding_id(address, record);
        if let Some(membership) = self.members.adopt_configuration_row(address, record) {
            self.switch_configuration(now, membership);
        }
        let Self { files, rounds, members, requests, .. } = self;
        rounds.mark_settled(address, record.ballot, files);
        for to in rounds.take_pulls(address, record.ballot) {
            members.send(now, to, Message { address: address.clone(), body: Body::Chosen { record: record.clone() } });
        }
        requests.on_visible(now, address, record.ballot, members, files);
    }

    /// Switches to a newer configuration. The configuration is stored in an ordinary register, and takes effect on a node once it
    /// is chosen and on that node's disk.
    fn switch_configuration(&mut self, now: Now, membership: Membership) {
        if membership.epoch() != self.members.epoch() {
            // Reports count only within their epoch.
            self.learner = Learner::default();
        }
        // Before the epoch changes, so that no read of the new one finds a flushed value.
        let known = self.members.membership().flushes().clone();
        self.adopt_flushes(membership.flushes(), &known);
        let Self { files, rounds, members, requests, .. } = self;
        let former = members.begin_switch(now, membership, rounds);
        members.enforce_protocol_level(files);
        // Updates that were forwarded to peers that are members no more end with an unknown outcome.
        for former_member in members.update_peers(now, rounds, files) {
            requests.on_home_lost(now, former_member, members, rounds, files);
        }
        for (node, batch) in members.finish_switch(now, &former, rounds, files) {
            // The sender may have got its slot with this configuration.
            if let Some(from) = self.members.slot_of(&node) {
                self.on_batch(now, &node, from, batch);
            }
        }
        self.members.spread_configuration(now, &former);
    }

    /// Tells the acceptor and the subscribers of the flushes that are in force, and were not `known` (rule 31 of docs/protocol.md).
    pub(super) fn adopt_flushes(&mut self, flushes: &Flushes, known: &Flushes) {
        self.rounds.refuse_flushed_ballots(flushes);
        for (shard, flush) in
            flushes.in_force().iter().filter(|(shard, flush)| known.in_force().get(shard) != Some(flush))
        {
            self.handles.subscribers.read().iter().for_each(|subscriber| subscriber.on_flush(shard, flush.version));
        }
        self.handles.store.retain_flushes(|shard| flushes.in_force().contains_key(shard));
    }
}
