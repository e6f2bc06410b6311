//! The commit path: how a chosen record becomes durable and visible. Other effects that wait for the journal take the same path.
//!
//! 1. `learn` or `install` journals the record, and gets a *sealed* effect: one that is held back until those entries are durable.
//! 2. `take` holds the effect until the journal has been synced, and `effect` then carries it out.
//! 3. `publish` hands the record to the store, which makes it visible to reads.
//! 4. `committed` notifies all that waited: the configuration, background tasks, peers that asked for the record (*pulls*), and clients.
//!
//! `stored` is the key's current row. A *gap* is a part of a transaction that this copy lacks.

use super::bundles::step;
use super::effect::Group;
use super::{Core, Effect};
use crate::clock::Now;
use crate::cluster::membership::Membership;
use crate::replication::Decision;
use crate::replication::register::{Address, Body, Commit, Learned, Message, Record, Sealed};
use crate::store::Stored;
use crate::store::transaction::KEY_COST_BYTES;

impl Core {
    /// Commits a chosen record. If this node has voted for it, only the commit is journalled. Otherwise `install` journals the record.
    pub(super) fn learn(&mut self, now: Now, address: &Address, record: Record, stored: &Stored) {
        match self.rounds.on_commit(address, record.ballot, stored) {
            Learned::Commit(commit) => self.take_commit(now, commit, stored),
            Learned::Known | Learned::Missing => {
                self.install(now, address, record, stored);
            }
        }
    }

    /// Journals and commits a chosen record without a vote for it here. Returns false if it is already here.
    pub(super) fn install(&mut self, now: Now, address: &Address, record: Record, stored: &Stored) -> bool {
        let settled = self.rounds.acceptor().known_beneath(address, record.ballot).cloned().and_then(|bundle| {
            // The record builds on a chosen bundle that still has a write intent on the key. Apply that bundle first, to avoid a gap,
            // and read the row again.
            self.on_settled(now, bundle, None);
            self.files.stored(address).ok()?
        });
        let stored = settled.as_ref().unwrap_or(stored);
        let commit = self.rounds.install(now, address, record, stored, &self.files);
        commit.map(|commit| self.take(now, commit)).is_some()
    }

    /// `take` for the commit of one record, which replaces the row `stored`.
    pub(super) fn take_commit(&mut self, now: Now, commit: Sealed<Commit>, stored: &Stored) {
        let sealed = self.rounds.seal_commit(commit, stored, &self.files);
        self.take(now, sealed);
    }

    /// Carries out a *sealed* effect, one that depends on journal entries: now if they are durable, otherwise once they are.
    pub(super) fn take(&mut self, now: Now, sealed: Sealed<Effect>) {
        if let Some(effect) = self.rounds.hold(sealed) {
            self.effect(now, effect);
        }
    }

    pub(super) fn effect(&mut self, now: Now, effect: Effect) {
        // A message of a round must not leave once the epoch has changed.
        if effect.is_stale(self.members.epoch()) {
            return;
        }
        match effect {
            Effect::Send { to, message, .. } => match self.rounds.acceptor().check_leaving(&message) {
                Ok(()) => self.members.send(now, to, message),
                Err(broken) => self.broken(&broken),
            },
            Effect::SendBundle { to, message, patched, .. } => {
                match self.rounds.acceptor().check_bundle_leaving(&message) {
                    Ok(()) => self.members.send_patched_bundle(now, to, message, patched.as_ref()),
                    Err(broken) => self.broken(&broken),
                }
            }
            Effect::Commit(commit) => {
                self.publish(&commit);
                self.committed(now, &commit);
            }
            Effect::Together(group) => {
                // `step` runs the closure here. If the cost is high, another thread serves the other async tasks meanwhile.
                step(group.commits.len() * KEY_COST_BYTES, move || self.commit_together(now, &group));
            }
            Effect::Answer(id, transacted) => self.requests.answer(now, id, Decision::Accept(transacted)),
            Effect::Accepted(accepted) => self.requests.accepted(now, accepted, &mut self.members, &mut self.files),
            Effect::Done(done) => {
                // The background task that waited for this may have ended.
                let _ = done.send(());
            }
        }
    }

    pub(super) fn publish(&mut self, commit: &Commit) {
        self.requests.on_chosen(commit);
        self.files.publish(commit);
    }

    /// Makes a group of records visible at once. Gaps that it leaves are recorded before, and those that it fills after (`rounds/gaps.rs`).
    fn commit_together(&mut self, now: Now, group: &Group) {
        self.rounds.open_gaps(now, group, self.members.me(), &self.files);
        group.commits.iter().for_each(|commit| self.requests.on_chosen(commit));
        self.files.publish_together(&group.commits);
        self.rounds.close_gaps(group);
        group.commits.iter().for_each(|commit| self.committed(now, commit));
    }

    /// Notifies everything that waited for a record that has become visible.
    fn committed(&mut self, now: Now, commit: &Commit) {
        let Commit { address, record } = commit;
        self.rounds.on_visible(commit);
        if let Some(membership) = self.members.see_configuration(address, record) {
            self.install_configuration(now, membership);
        }
        let Self { files, rounds, members, requests, .. } = self;
        rounds.settled(address, record.ballot, files);
        for to in rounds.take_pulls(address, record.ballot) {
            members.send(now, to, Message { address: address.clone(), body: Body::Chosen { record: record.clone() } });
        }
        requests.on_visible(now, address, record.ballot, members, files);
    }

    /// Switches to a newer configuration. The configuration is stored in an ordinary register, and takes effect on a node once it
    /// is chosen and on that node's disk.
    fn install_configuration(&mut self, now: Now, membership: Membership) {
        let Self { files, rounds, members, requests, .. } = self;
        let former = members.begin_install(now, membership, rounds);
        members.enforce_protocol_level(files);
        // `meet_members` returns the peers that are members no more. Updates that were forwarded to them end with an unknown outcome.
        for gone in members.meet_members(now, rounds, files) {
            requests.home_lost(now, gone, members, rounds, files);
        }
        for (node, batch) in members.end_install(now, &former, rounds, files) {
            // The sender may have got its slot with this configuration.
            if let Some(from) = self.members.slot_of(&node) {
                self.on_batch(now, from, batch);
            }
        }
        self.members.spread_configuration(now, &former);
    }
}
