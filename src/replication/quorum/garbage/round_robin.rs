//! A two-level round-robin queue for background work: it alternates between orgs, and between the shards of each org. A
//! *turn* is one time slice for one shard. Pure.

use std::collections::{BTreeMap, VecDeque};

use crate::types::{Org, ShardId};

/// Shards that wait for a turn, or have one.
#[derive(Debug, Default)]
pub(super) struct RoundRobin {
    /// The orgs that have a shard waiting, the next one first.
    orgs: VecDeque<Org>,
    /// Each org's queue of waiting shards.
    queues: BTreeMap<Org, OrgQueue>,
    /// The shards whose turn has begun and not ended.
    running: Vec<ShardId>,
    running_max: usize,
    /// Every second turn of an org goes to the shard that joined its queue last, so that a new shard need not wait behind a long queue.
    serves_both_ends: bool,
}

#[derive(Debug, Default)]
struct OrgQueue {
    shards: VecDeque<ShardId>,
    /// The org's next turn goes to its newest shard.
    pops_back_next: bool,
}

impl RoundRobin {
    /// One turn at a time, and an org's shards in the order in which they came.
    pub(super) fn in_order() -> Self {
        Self { running_max: 1, ..Self::default() }
    }

    /// Up to `running_max` turns at a time, of which one org gets at most half, rounded up. An org's shards are taken alternately from the
    /// front and the back of its queue.
    pub(super) fn from_both_ends(running_max: usize) -> Self {
        Self { running_max, serves_both_ends: true, ..Self::default() }
    }

    /// Queues the shard for one turn.
    pub(super) fn enqueue(&mut self, shard: ShardId) {
        let queue = self.queues.entry(shard.org.clone()).or_default();
        if queue.shards.is_empty() {
            self.orgs.push_back(shard.org.clone());
        }
        queue.shards.push_back(shard);
    }

    /// The shard whose turn begins now, if any may.
    pub(super) fn begin_turn(&mut self) -> Option<ShardId> {
        if self.running.len() >= self.running_max {
            return None;
        }
        let has_capacity =
            |org: &Org| 2 * self.running.iter().filter(|shard| shard.org == *org).count() < self.running_max;
        let org = self.orgs.remove(self.orgs.iter().position(has_capacity)?)?;
        let queue = self.queues.get_mut(&org)?;
        let shard = if queue.pops_back_next { queue.shards.pop_back() } else { queue.shards.pop_front() }?;
        queue.pops_back_next ^= self.serves_both_ends;
        if queue.shards.is_empty() {
            self.queues.remove(&org);
        } else {
            self.orgs.push_back(org);
        }
        self.running.push(shard.clone());
        Some(shard)
    }

    /// Records that a turn of `org` cost almost nothing. If both ends are served, the org's next turn then goes to its newest shard, even
    /// if the front of its queue was due.
    pub(super) fn note_cheap_turn(&mut self, org: &Org) {
        if let Some(queue) = self.queues.get_mut(org) {
            queue.pops_back_next = self.serves_both_ends;
        }
    }

    pub(super) fn end_turn(&mut self, shard: &ShardId) {
        self.running.retain(|running| running != shard);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Queues four shards of org `a` and one of org `b`, and returns the shards in the order in which their turns begin. With
    /// `turns_end`, each turn ends at once. Otherwise none ever ends.
    fn turns(mut round_robin: RoundRobin, turns_end: bool) -> Vec<String> {
        for (org, namespace) in [("a", "1"), ("a", "2"), ("a", "3"), ("a", "4"), ("b", "1")] {
            round_robin.enqueue(ShardId::parse(org, namespace).unwrap());
        }
        let mut turns = Vec::new();
        while let Some(shard) = round_robin.begin_turn() {
            if turns_end {
                round_robin.end_turn(&shard);
            }
            turns.push(shard.to_string());
        }
        turns
    }

    #[test]
    fn many_shards_give_an_org_no_more_turns() {
        assert_eq!(turns(RoundRobin::in_order(), true), ["a/1", "b/1", "a/2", "a/3", "a/4"]);
        assert_eq!(turns(RoundRobin::from_both_ends(4), true), ["a/1", "b/1", "a/4", "a/2", "a/3"]);
    }

    /// No turn ends. With a limit of four running turns, `a` gets only two. With a limit of one, the first turn blocks all others.
    #[test]
    fn an_org_whose_turns_hang_has_half_of_them() {
        assert_eq!(turns(RoundRobin::from_both_ends(4), false), ["a/1", "b/1", "a/4"]);
        assert_eq!(turns(RoundRobin::in_order(), false), ["a/1"]);
    }
}
