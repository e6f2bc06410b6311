//! Peers whose votes come too late to count are *spare*: they are asked in fewer and larger batches, a moment later.
//!
//! A batch costs packets, wake-ups and a sync, which is more than the votes in it cost. A spare peer still gets every question, so to
//! the protocol it is a peer on a slower link. Where a prompt peer stalls, the spare one decides those rounds and takes its place.

use super::{Members, Rounds};
use crate::cluster::placement::Electors;
use crate::replication::register::{Body, Message};

impl Members {
    /// Looks at the oldest vote of a batch: the peer is spare if that round has ended without it, and the next can.
    pub(crate) fn judge_promptness(&mut self, from: usize, messages: &[Message], rounds: &Rounds) {
        let oldest = messages.iter().find_map(|message| match message.body {
            Body::Accepted { ballot, .. } => Some((&message.address, ballot)),
            _ => None,
        });
        let Some((address, ballot)) = oldest else { return };
        let is_other = |slot| slot != from && self.is_prompt(slot);
        let is_spare = !rounds.proposer().is_asking(address, ballot)
            && rounds.proposer().electors(&address.shard).quorums.is_met(is_other);
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.is_spare = is_spare;
        }
    }

    /// Sees to it that a round of these replicas waits for no spare one.
    pub(crate) fn keep_majority_prompt(&mut self, electors: &Electors) {
        if !electors.quorums.is_met(|slot| self.is_prompt(slot)) {
            let replicas = self.peers.iter_mut().filter(|(slot, _)| electors.replicas.contains(slot));
            replicas.for_each(|(_, peer)| peer.is_spare = false);
        }
    }

    /// After a refusal, as every vote may count then; and now and then, to find the fastest peers anew.
    pub(crate) fn ask_all_promptly(&mut self) {
        self.peers.values_mut().for_each(|peer| peer.is_spare = false);
    }

    fn is_prompt(&self, slot: usize) -> bool {
        self.me == Some(slot) || self.peers.get(&slot).is_some_and(|peer| peer.votes() && !peer.is_spare)
    }
}
