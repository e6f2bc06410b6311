//! The proposer's operations that the other parts of the core may call. Most only forward to the `Proposer`, which documents them. The
//! resulting actions come out of [`Rounds::take_actions`].
//!
//! Deadlines are times on the monotonic clock.

use std::collections::BTreeSet;
use std::time::Duration;

use super::Rounds;
use crate::clock::{Now, TooFarAhead};
use crate::cluster::membership::Membership;
use crate::cluster::placement::ReplicaLookup;
use crate::replication::register::OnConflict;
use crate::replication::register::{Action, Address, Bundle, BundleMessage, Message, OpId, WantedValues};
use crate::store::StoredRow;
use crate::store::transaction::{Transaction, TransactionOutcome};
use crate::store::update::{Row, Update};
use crate::store::{Rejection, Stored};
use crate::types::{Ballot, Key, ShardId, Slot};

/// The most bundles that `stale_bundles` returns, to be settled in the background.
const BUNDLES_AT_ONCE: usize = 64;

impl Rounds {
    pub(crate) fn take_actions(&mut self) -> Vec<Action> {
        self.proposer.take_actions()
    }

    pub(crate) fn propose(&mut self, address: Address, id: OpId, update: Update, deadline: Duration) {
        self.proposer.propose(address, id, update, deadline);
    }

    /// Like `propose`, which retries until the deadline. Here `on_conflict` says whether an update that loses to other nodes is retried or
    /// returned.
    pub(crate) fn propose_with(
        &mut self,
        address: Address,
        id: OpId,
        update: Update,
        deadline: Duration,
        on_conflict: OnConflict,
    ) {
        self.proposer.propose_with(address, id, update, deadline, on_conflict);
    }

    pub(crate) fn transact(
        &mut self,
        now: Now,
        shard: ShardId,
        id: OpId,
        transaction: Transaction,
        deadline: Duration,
        on_conflict: OnConflict,
    ) {
        self.proposer.transact_with(now, shard, id, transaction, deadline, on_conflict);
    }

    /// Settles this node's open vote on a key (rule 7 of docs/protocol.md).
    pub(crate) fn settle_vote(&mut self, address: Address, id: OpId, deadline: Duration) {
        self.proposer.settle(address, id, deadline);
    }

    /// Settles the open vote of the replica `voter`, which can begin no round itself because its ceiling is ahead of the clock.
    pub(crate) fn settle_vote_of_peer(
        &mut self,
        now: Now,
        voter: usize,
        vote: (Address, Ballot),
        id: OpId,
        deadline: Duration,
    ) {
        self.proposer.settle_for(now, voter, vote, id, deadline);
    }

    /// Settles a bundle that this node has voted for, by its keys.
    pub(crate) fn settle_bundle(&mut self, now: Now, shard: &ShardId, keys: Vec<Key>, deadline: Duration) {
        // `true`: the write intents are on this node, so the quorum has to include its answer.
        self.proposer.settle_bundles(now, shard, keys, true, deadline);
    }

    /// Settles this node's tentative record or bundle with this `ballot`, by its keys.
    pub(crate) fn settle_tentative(
        &mut self,
        now: Now,
        shard: &ShardId,
        keys: Vec<Key>,
        ballot: Ballot,
        id: OpId,
        deadline: Duration,
    ) {
        self.proposer.settle_tentative(now, shard, keys, ballot, id, deadline);
    }

    /// The shards and keys of some bundles that this node voted for earlier than `before`, and that no round is settling. Shards whose
    /// file is lost are left out.
    pub(crate) fn stale_bundles(&self, now: Now, before: Duration) -> Vec<(ShardId, Vec<Key>)> {
        let has_active_round = |shard: &ShardId, key: &Key| {
            self.proposer.is_key_in_transaction(shard, key)
                || self.claims.active_on(now.monotonic, shard, std::slice::from_ref(key)).next().is_some()
        };
        let mut stale = self.acceptor.stale_bundles_without_round(before, BUNDLES_AT_ONCE, has_active_round);
        stale.retain(|(shard, _)| !self.acceptor.has_lost(shard));
        stale
    }

    /// Begins the key's next round, above its row and above `local`, the version of its local write. Returns its first request.
    pub(crate) fn start_round(
        &mut self,
        now: Now,
        address: &Address,
        stored: &Stored,
        local: Ballot,
    ) -> Option<(Ballot, Message)> {
        self.proposer.start(now, address, &mut self.acceptor, stored, local);
        self.proposer.take_request(address)
    }

    /// The same in a remote shard, of which this node remembers the row `known`.
    pub(crate) fn start_round_without_copy(
        &mut self,
        now: Now,
        address: &Address,
        known: Option<StoredRow>,
    ) -> Option<(Ballot, Message)> {
        self.proposer.start_without_copy(now, address, known.map(|row| self.acceptor.record_of(address, row)));
        self.proposer.take_request(address)
    }

    /// Rejects the updates that wait for the key's next round.
    pub(crate) fn reject_waiting_updates(&mut self, address: &Address, why: &Rejection) {
        self.proposer.on_start_failed(address, why);
    }

    /// Issues a new ballot higher than `above`. Fails if that is too far ahead of the clock.
    pub(crate) fn issue_ballot_above(&mut self, now: Now, above: Ballot) -> Result<Ballot, TooFarAhead> {
        self.proposer.issue_local_version(now, above)
    }

    /// Takes note of another proposer's ballot, so that this node issues no ballot with an earlier time.
    pub(crate) fn observe_ballot(&mut self, now: Now, ballot: Ballot) {
        self.proposer.observe(now, ballot);
    }

    pub(crate) fn on_answer(&mut self, now: Now, from: usize, message: Message) {
        self.proposer.on_message(now, from, message);
    }

    pub(crate) fn recipients(&mut self, request: &BundleMessage, is_ready: impl Fn(usize) -> bool) -> Vec<usize> {
        self.proposer.recipients(request, is_ready)
    }

    pub(crate) fn on_bundle_answer(&mut self, now: Now, from: usize, message: BundleMessage) {
        self.proposer.on_bundle_message(now, from, message);
    }

    pub(crate) fn take_wanted_values(&mut self) -> Vec<WantedValues> {
        self.proposer.take_wanted_values()
    }

    pub(crate) fn on_values(&mut self, now: Now, ballot: Ballot, loaded: Result<Vec<(Key, Row)>, Rejection>) {
        match loaded {
            Ok(rows) => self.proposer.on_values(now, ballot, rows),
            Err(why) => self.proposer.reject_round(now, ballot, why),
        }
    }

    pub(crate) fn drop_loading_read(&mut self, now: Now, ballot: Ballot) {
        self.proposer.drop_loading_read(now, ballot);
    }

    pub(crate) fn allow_successors(&mut self, now: Now, ballot: Ballot) -> Option<Bundle> {
        self.proposer.allow_successors(now, ballot)
    }

    /// Another node has settled the bundle. Returns the local transaction that this completes, if any.
    pub(crate) fn on_settled_elsewhere(&mut self, now: Now, bundle: &Bundle) -> Option<(OpId, TransactionOutcome)> {
        self.proposer.on_settled_elsewhere(now, bundle)
    }

    pub(crate) fn on_tick(&mut self, now: Now) {
        self.proposer.on_tick(now);
    }

    pub(crate) fn set_slot(&mut self, slot: Slot) {
        self.proposer.set_slot(slot);
    }

    pub(crate) fn set_reachable(&mut self, replicas: BTreeSet<usize>) {
        self.proposer.set_reachable(replicas);
    }

    /// Rounds in flight begin anew, among the replicas of this configuration.
    pub(crate) fn set_voters(&mut self, now: Now, membership: &Membership) {
        self.proposer.set_electorate(now, ReplicaLookup::of(membership));
    }
}
