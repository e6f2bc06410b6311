//! Pipelined bundles (rule 29 of docs/protocol.md): this node's part as the proposer of a successor, and as a replica that gets one.
//! `register/bundles/pipeline.rs` decides.

use super::Core;
use crate::clock::Now;
use crate::replication::register::{Bundle, BundleBody, BundleMessage};
use crate::types::{Ballot, ShardId};

impl Core {
    /// This node's replica has noted the bundle of this ballot. Lets the next one begin, if the round and the replicas allow that.
    pub(super) fn on_own_note(&mut self, now: Now, shard: &ShardId, ballot: Ballot) {
        let Self { rounds, members, requests, .. } = self;
        let is_connected = |slot: &usize| members.me() == Some(*slot) || members.is_peer_connected(*slot);
        if rounds.replica_set(shard).replicas.iter().all(is_connected)
            && let Some(bundle) = rounds.allow_successors(now, ballot)
            && let Some(options) = rounds.proposer().client_of(ballot).and_then(|id| requests.options_of(id))
            && let Some(noted_tx) = options.noted_tx.take()
        {
            drop(noted_tx.send(bundle));
        }
    }

    /// Notes and settles the bundles that a conditional Accept of the proposer `from` builds on.
    pub(super) fn learn_predecessors(&mut self, now: Now, from: usize, successor: &Bundle) {
        for predecessor in self.rounds.acceptor().predecessors(successor) {
            if !self.rounds.acceptor().has_noted(&predecessor) {
                let body = BundleBody::Learn(predecessor.clone());
                self.receive_bundle(now, from, BundleMessage { shard: successor.shard.clone(), body });
            }
            if self.rounds.acceptor().has_noted(&predecessor) {
                self.on_bundle_announced(now, from, predecessor);
            }
        }
    }
}
