//! Hooks that report the core's activity to [`TracedRounds`](crate::replication::quorum::traced::TracedRounds). They
//! change no other state.

use super::Core;
use crate::clock::Now;
use crate::replication::quorum::traced::{AskedReplica, RoundMessage, TracedUpdate};
use crate::replication::register::OpId;
use crate::types::ShardId;

impl Core {
    /// Starts tracing the update that the last input brought, if it was admitted. `before` is the newest update ID before that input, so an
    /// unchanged ID means that it was not.
    pub(super) fn trace_admitted(&mut self, before: OpId, update: TracedUpdate) {
        let id = self.requests.latest_op_id();
        if id != before {
            let home = self.requests.home_of(id).and_then(|slot| self.members.membership().member(slot));
            self.traced.on_admitted(id, update, home.map(|member| &member.node));
        }
    }

    /// Reports that a round sends a request, such as `Prepare` or `Accept`, to the shard's replicas. `request` is called only while some
    /// update is traced.
    pub(super) fn trace_request<'a>(
        &mut self,
        now: Now,
        shard: &ShardId,
        request: impl FnOnce() -> Option<RoundMessage<'a>>,
    ) {
        let Some(request) = self.traced.has_updates().then(request).flatten() else { return };
        self.end_answered_traces();
        let (replica_set, members) = (self.rounds.replica_set(shard), &self.members);
        self.traced.on_request(now.monotonic, request, &replica_set, || {
            let reachable = members.reachable();
            let asked = |&slot: &usize| {
                let node = members.membership().member(slot)?.node.clone();
                Some(AskedReplica { slot, node, is_reachable: reachable.contains(&slot) })
            };
            replica_set.replicas.iter().filter_map(asked).collect()
        });
    }

    /// Reports the vote of the replica in slot `from`. `vote` is called only while a traced round waits for votes.
    pub(super) fn trace_vote<'a>(&mut self, from: usize, vote: impl FnOnce() -> Option<RoundMessage<'a>>) {
        if let Some(vote) = self.traced.awaits_votes().then(vote).flatten() {
            self.traced.on_answer(from, vote);
        }
    }

    /// Ends the spans of the updates whose clients have been answered.
    pub(super) fn end_answered_traces(&mut self) {
        self.traced.end_answered(|id| self.requests.is_waiting(id));
    }
}
