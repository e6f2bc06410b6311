//! Transactions over several keys of one shard (rule 14): who waits for them, and what this node's acceptor is asked about them.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::sync::oneshot;

use super::gaps::Group;
use super::tasks::Task;
use super::{Core, Effect};
use crate::clock::Now;
use crate::replication::quorum::core::clients::{Client, Reply};
use crate::replication::register::{Address, Bundle, BundleBody, BundleMessage, Gap, OpId, Refusal, weigh};
use crate::replication::wire::Batch;
use crate::store::replicator::{Decision, Op, Rejection};
use crate::store::transaction::{Transacted, Transaction};
use crate::store::{self, Stored};
use crate::types::{Ballot, Key, NodeId, ShardId};

impl Core {
    /// Takes in a client's transaction.
    pub(super) fn transact(
        &mut self,
        now: Now,
        shard: ShardId,
        transaction: Transaction,
        timeout: Option<Duration>,
        reply: oneshot::Sender<Decision<Transacted>>,
    ) {
        let is_read = transaction.is_read();
        let refused = || Rejection::Refused("the cluster's own shard takes no transactions".to_owned());
        let unfit = self.unfit_to_propose(&shard, transaction.may_write());
        let held = |key: &Key| Some(self.handles.manager.known(&shard, key).ok()??.row?.op.weight());
        let unfit = unfit.or_else(|| weigh(&transaction, self.config.value_bytes_max, held).err());
        if let Some(rejection) = unfit.or_else(|| shard.is_system().then(refused)) {
            return self.tell(reply, Decision::Reject(rejection));
        }
        let within = timeout.unwrap_or(self.config.propose_timeout);
        let (id, deadline) = self.admit(now, Reply::Several(reply), within, is_read);
        self.proposer.transact(now, shard, id, transaction, deadline);
    }

    /// Tells who waits for a transaction how it ended.
    pub(super) fn answer(&mut self, now: Now, id: OpId, decision: Decision<Transacted>) {
        let Some(Client { reply: Reply::Several(reply), started, is_read, .. }) = self.clients.remove(id) else {
            return;
        };
        self.metrics.took(is_read, now.monotonic.saturating_sub(started));
        self.tell(reply, decision);
    }

    /// Asks every replica of the shard, this node's own included.
    pub(super) fn ask_all(&mut self, now: Now, ballot: Ballot, message: &BundleMessage) {
        // A question promises nothing: it need not wait for the disk.
        if matches!(message.body, BundleBody::Read { .. }) {
            for &to in &self.proposer.electors(&message.shard).replicas {
                self.send_bundle(now, to, message.clone());
            }
            return;
        }
        let epoch = self.membership().epoch();
        for &to in &self.proposer.electors(&message.shard).replicas {
            let effect = Effect::SendBundle { epoch, to, message: message.clone() };
            let sealed = self.acceptor.seal(ballot, now, effect);
            self.take(now, sealed);
        }
    }

    /// A majority knows that the bundle is chosen: tells all who keep the shard, and makes it visible here.
    pub(super) fn settled_bundle(
        &mut self,
        now: Now,
        bundle: Bundle,
        noted: &BTreeSet<usize>,
        ended: Option<(OpId, Transacted)>,
    ) {
        for to in self.told_of(&bundle.shard) {
            let body = match noted.contains(&to) {
                true => BundleBody::Settled(bundle.id),
                false => BundleBody::Chosen(bundle.clone()),
            };
            self.send_bundle(now, to, BundleMessage { shard: bundle.shard.clone(), body });
        }
        self.settle_bundle(now, bundle, ended);
    }

    fn settle_bundle(&mut self, now: Now, bundle: Bundle, ended: Option<(OpId, Transacted)>) {
        if let Some(task) = settling(bundle, ended) {
            self.run(now, task);
        }
    }

    pub(super) fn send_bundle(&mut self, now: Now, to: usize, message: BundleMessage) {
        let stamp = self.stamp(now);
        match self.peers.get_mut(&to) {
            Some(peer) => peer.queue_bundle(message, stamp, &self.handles.transport),
            None if self.me == Some(to) => self.local_bundles.push_back(message),
            // Struck off the list meanwhile.
            None => {}
        }
    }

    /// Takes in a large message. It was under way for too long to tell the time.
    pub(super) fn on_parcel(&mut self, now: Now, from: &NodeId, batch: Batch) {
        let Some(from) = self.index(from) else { return };
        let is_same_epoch = batch.epoch == self.membership().epoch();
        for message in batch.bundles.into_iter().filter(|message| is_same_epoch || !message.is_of_epoch()) {
            self.receive_bundle(now, from, message);
        }
    }

    /// Takes in a message about several keys.
    pub(super) fn receive_bundle(&mut self, now: Now, from: usize, message: BundleMessage) {
        if !message.is_sound() {
            return;
        }
        let BundleMessage { shard, body } = &message;
        let key = match body {
            BundleBody::Read { keys, .. } | BundleBody::Prepare { keys, .. } => keys.first(),
            BundleBody::Accept(bundle) | BundleBody::Learn(bundle) => bundle.keys().next(),
            BundleBody::Chosen(bundle) => return self.told_of_bundle(now, from, bundle.clone()),
            BundleBody::Settled(id) => {
                // Who has it no more has something newer, or gets it when rows are compared.
                let Some(bundle) = self.acceptor.lying(shard, *id).cloned() else { return };
                return self.told_of_bundle(now, from, bundle);
            }
            _ => {
                if matches!(body, BundleBody::Refused { ballot, .. } if ballot.slot().replica() == from) {
                    self.claims.release(message.ballot());
                }
                let peer = self.peers.get_mut(&from).filter(|peer| peer.votes());
                if self.me == Some(from) || peer.is_some() {
                    if let (Some(peer), BundleBody::Promised { ballot, .. } | BundleBody::Accepted(ballot)) =
                        (peer, body)
                    {
                        peer.voted = peer.voted.max(Some(*ballot));
                    }
                    self.proposer.on_bundle_message(now, from, message);
                }
                return;
            }
        };
        let Some(address) = key.map(|key| Address { shard: shard.clone(), key: key.clone() }) else { return };
        if !matches!(message.body, BundleBody::Read { .. }) {
            self.proposer.observe(now, message.ballot());
        }
        self.run(now, Task::Bundle { from, epoch: self.membership().epoch(), address, message });
    }

    /// A majority has noted it, says another node.
    fn told_of_bundle(&mut self, now: Now, from: usize, bundle: Bundle) {
        for to in self.not_told_by(from, &bundle.shard) {
            let body = BundleBody::Chosen(bundle.clone());
            self.send_bundle(now, to, BundleMessage { shard: bundle.shard.clone(), body });
        }
        self.settle_bundle(now, bundle, None);
    }

    /// What this node's acceptor says to it.
    pub(super) fn on_bundle(&mut self, now: Now, from: usize, address: Address, message: BundleMessage) {
        let (ballot, keys, asked_bytes) = (message.ballot(), message.keys(), message.weight());
        let BundleMessage { shard, body } = message;
        let refusal = match &body {
            // It takes no room.
            BundleBody::Read { .. } => {
                let is_barred = self.barred.is_some() || self.me.is_none() || self.acceptor.has_lost(&shard);
                is_barred.then_some(Refusal::Barred)
            }
            BundleBody::Accept(bundle) if !self.may_vote_for(&shard, ops(bundle)) => Some(Refusal::Full),
            BundleBody::Prepare { .. } if self.claims.refuse(&shard, &keys, ballot) => Some(Refusal::Bundled),
            _ => self.refusal(&shard),
        };
        if let Some(why) = refusal {
            let body = BundleBody::Refused { ballot, above: Ballot::ZERO, why };
            return self.send_bundle(now, from, BundleMessage { shard, body });
        }
        if let BundleBody::Learn(bundle) = &body {
            self.settle_beneath(now, bundle);
        }
        let epoch = self.membership().epoch();
        let stored = match self.stored_all(now, &shard, &keys) {
            Ok(Some(stored)) => stored,
            // Memory knows its first key, and only the closed file another.
            Ok(None) => {
                return self.park(now, Task::Bundle { from, epoch, address, message: BundleMessage { shard, body } });
            }
            // As good as lost, and asked again.
            Err(_) => return,
        };
        let answer = match body {
            BundleBody::Accept(bundle) => self.acceptor.on_accept_all(now, bundle, &stored),
            BundleBody::Learn(bundle) => self.acceptor.on_learn(now, &bundle, &stored),
            BundleBody::Read { round, .. } => Ok(self.acceptor.on_read_all(&shard, round, &keys, &stored)),
            _ => self.acceptor.on_prepare_all(now, &shard, ballot, &keys, &stored),
        };
        match answer {
            Ok(answer) => {
                let answer = answer.map(|body| {
                    let message = BundleMessage { shard, body };
                    if matches!(message.body, BundleBody::Promised { .. }) || self.claims.is_held_by(ballot) {
                        let bytes = asked_bytes + message.weight();
                        self.claims.on_step(now.monotonic, &message.shard, keys, ballot, bytes);
                    }
                    Effect::SendBundle { epoch, to: from, message }
                });
                self.take(now, answer);
            }
            Err(broken) => self.broken(&broken),
        }
    }

    /// A bundle that is settled becomes the rows of its keys, and then its client is told.
    pub(super) fn on_settled(&mut self, now: Now, bundle: Bundle, ended: Option<(OpId, Transacted)>) {
        self.claims.release(bundle.ballot);
        self.settle_beneath(now, &bundle);
        let keys: Vec<Key> = bundle.keys().cloned().collect();
        let fits = self.fits(&bundle.shard, ops(&bundle)) || self.acceptor.lying(&bundle.shard, bundle.id).is_some();
        match self.stored_all(now, &bundle.shard, &keys) {
            // Memory knows its first key, and only the closed file another.
            Ok(None) => return settling(bundle, ended).into_iter().for_each(|task| self.park(now, task)),
            // A client waits until it can see its own here.
            Ok(Some(stored)) if ended.is_some() || (fits && self.has_room()) => self.take_bundle(now, bundle, &stored),
            // What is not taken in now comes when rows are compared.
            _ => self.missed = true,
        }
        if let Some((id, transacted)) = ended {
            // After all that was just committed.
            let sealed = self.acceptor.after_all(Effect::Answer(id, transacted));
            self.take(now, sealed);
        }
    }

    /// Settles what a chosen bundle was built on, where word of that is still on its way. So it leaves no gap.
    fn settle_beneath(&mut self, now: Now, chosen: &Bundle) {
        for beneath in self.acceptor.known_beneath_all(chosen) {
            self.on_settled(now, beneath, None);
        }
    }

    /// Has the records of a settled bundle take the places of `stored`, once they are on the disk.
    fn take_bundle(&mut self, now: Now, bundle: Bundle, stored: &[Stored]) {
        let shard = bundle.shard.clone();
        let again = self.acceptor.lying(&shard, bundle.id).filter(|lying| lying.ballot > bundle.ballot);
        let whole: Vec<Ballot> = again.into_iter().chain([&bundle]).flat_map(Bundle::rounds).collect();
        let mut parts = bundle.records.iter().zip(stored);
        let may_leave_gap = self.minds_gaps(&shard)
            && parts.any(|((_, record), stored)| !Gap::left_by(record, stored, &whole).is_empty());
        let commits = match self.acceptor.settle(now, bundle, stored) {
            Some(commits) => commits,
            // Its records have come one by one, each with a gap that names it.
            None if self.torn.has(&shard) => self.acceptor.after_all(Vec::new()),
            None => return,
        };
        let noted = may_leave_gap.then(|| self.expect_gap(&shard));
        let group = commits.map(|commits| Effect::Together(Group { shard, commits, whole, may_leave_gap }));
        self.take(now, group.not_before(noted.unwrap_or_default()));
    }

    /// What the shard file holds of each key. That is settled, even where the journal of the time before a restart left it open.
    fn stored_all(&mut self, now: Now, shard: &ShardId, keys: &[Key]) -> Result<Option<Vec<Stored>>, store::Error> {
        let mut all = Vec::with_capacity(keys.len());
        for key in keys {
            let address = Address { shard: shard.clone(), key: key.clone() };
            let Some(stored) = self.stored(&address)? else { return Ok(None) };
            self.settled(now, &address, stored.ballot());
            all.push(stored);
        }
        Ok(Some(all))
    }
}

fn ops(bundle: &Bundle) -> impl Iterator<Item = &Op> {
    bundle.records.iter().map(|(_, record)| &record.op)
}

fn settling(bundle: Bundle, ended: Option<(OpId, Transacted)>) -> Option<Task> {
    let address = Address { shard: bundle.shard.clone(), key: bundle.keys().next()?.clone() };
    Some(Task::Settle { address, bundle, ended })
}
