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
        let id = self.requests.latest_op();
        if id != before {
            let home = self.requests.home_of(id).and_then(|slot| self.members.membership().member(slot));
            self.traced.on_admitted(id, update, home.map(|member| &member.node));
        }
    }

    /// Reports that a round sends a request, such as `Prepare` or `Accept`, to the shard's replicas. `question` is called only while some
    /// update is traced.
    pub(super) fn trace_question<'a>(
        &mut self,
        now: Now,
        shard: &ShardId,
        question: impl FnOnce() -> Option<RoundMessage<'a>>,
    ) {
        let Some(question) = self.traced.has_updates().then(question).flatten() else { return };
        self.trace_answered();
        let (electors, members) = (self.rounds.proposer().electors(shard), &self.members);
        self.traced.on_question(now.monotonic, question, &electors, || {
            let reachable = members.reachable();
            let asked = |&slot: &usize| {
                let node = members.membership().member(slot)?.node.clone();
                Some(AskedReplica { slot, node, is_reachable: reachable.contains(&slot) })
            };
            electors.replicas.iter().filter_map(asked).collect()
        });
    }

    /// Reports the answer of the replica in slot `from`. `answer` is called only while a traced round waits for votes.
    pub(super) fn trace_answer<'a>(&mut self, from: usize, answer: impl FnOnce() -> Option<RoundMessage<'a>>) {
        if let Some(answer) = self.traced.awaits_votes().then(answer).flatten() {
            self.traced.on_answer(from, answer);
        }
    }

    /// Ends the spans of the updates whose clients have been answered.
    pub(super) fn trace_answered(&mut self) {
        self.traced.end_answered(|id| self.requests.is_waiting(id));
    }
}
