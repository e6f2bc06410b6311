//! Decides whether this node is *cut off*: so few voters exchange messages with it that others may publish without it. Pure.
//!
//! Two nodes that each reach a majority have a voter in common, which forwards between them. A node also does with fewer voters while all
//! the others have stopped in good order. In a rollout, it may connect to a restarted voter only after the next one has stopped.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::membership::majority;
use crate::types::NodeId;

#[derive(Debug, Default)]
pub(super) struct Reach {
    /// `None` without a cluster.
    me: Option<NodeId>,
    voters: Vec<NodeId>,
    /// The peers whose streams work both ways, each with the lost voters that have come back since its last batch.
    ///
    /// A dead stream can look alive for seconds. If such a stream ends, those voters were away at the same time as its peer.
    open: BTreeMap<NodeId, BTreeSet<NodeId>>,
    /// The voters that are not connected for a good reason: they have stopped in order, or have just been added.
    excused: BTreeSet<NodeId>,
}

impl Reach {
    pub(super) fn set_voters(&mut self, me: &NodeId, voters: &[NodeId]) {
        if self.me.is_some() && !self.is_cut_off() {
            let added = voters.iter().filter(|voter| !self.voters.contains(voter) && !self.open.contains_key(*voter));
            self.excused.extend(added.cloned());
        }
        self.excused.retain(|voter| voters.contains(voter));
        (self.me, self.voters) = (Some(me.clone()), voters.to_vec());
    }

    pub(super) fn is_cut_off(&self) -> bool {
        !self.suffices(|voter| self.open.contains_key(voter))
    }

    /// Whether these peers are enough for a node that is not cut off.
    pub(super) fn suffices(&self, is_present: impl Fn(&NodeId) -> bool) -> bool {
        let Some(me) = &self.me else { return true };
        let mut absent = self.voters.iter().filter(|voter| *voter != me && !is_present(voter));
        let present = self.voters.len() - absent.clone().count();
        present >= majority(self.voters.len()) || (present > 0 && absent.all(|voter| self.excused.contains(voter)))
    }

    /// Returns the voters that have to send a batch now, to show that they were there while this peer was not.
    pub(super) fn on_open(&mut self, peer: &NodeId) -> Vec<NodeId> {
        let was_lost = !self.excused.remove(peer) && self.voters.contains(peer);
        let mut witnesses = Vec::new();
        if was_lost && !self.is_cut_off() {
            for (voter, returned) in self.open.iter_mut().filter(|(other, _)| self.voters.contains(other)) {
                returned.insert(peer.clone());
                witnesses.push(voter.clone());
            }
        }
        self.open.insert(peer.clone(), BTreeSet::new());
        witnesses
    }

    pub(super) fn on_batch(&mut self, peer: &NodeId) {
        self.open.get_mut(peer).into_iter().for_each(BTreeSet::clear);
    }

    /// Returns true if this shows that the node has been cut off unnoticed, and is not any more.
    pub(super) fn on_end(&mut self, peer: &NodeId, has_stopped: bool) -> bool {
        let Some(returned) = self.open.remove(peer) else { return false };
        if has_stopped {
            self.excused.extend(self.voters.iter().find(|voter| *voter == peer).cloned());
            return false;
        }
        let was_cut_off = !self.suffices(|voter| self.open.contains_key(voter) && !returned.contains(voter));
        if was_cut_off {
            self.open.values_mut().for_each(BTreeSet::clear);
        }
        was_cut_off && !self.is_cut_off()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names<const N: usize>(names: [&str; N]) -> [NodeId; N] {
        names.map(|name| NodeId::parse(name).unwrap())
    }

    /// That of a pod which hears all three voters.
    fn connected() -> (Reach, [NodeId; 3]) {
        let (mut reach, [pod], voters) = (Reach::default(), names(["pod"]), names(["a", "b", "c"]));
        reach.set_voters(&pod, &voters);
        assert!(reach.is_cut_off());
        voters.iter().for_each(|voter| drop(reach.on_open(voter)));
        voters.iter().for_each(|voter| reach.on_batch(voter));
        (reach, voters)
    }

    #[test]
    fn one_voter_is_enough_only_if_both_others_have_stopped_in_order() {
        for stopped in [[true, true], [true, false], [false, true], [false, false]] {
            let (mut reach, [a, b, c]) = connected();
            assert!(!reach.on_end(&a, stopped[0]) && !reach.is_cut_off());
            reach.on_end(&b, stopped[1]);
            assert_eq!(reach.is_cut_off(), stopped != [true, true]);
            reach.on_end(&c, true);
            assert!(reach.is_cut_off());
        }
    }

    /// After a pause, one connection may be replaced before the end of the next is noticed.
    #[test]
    fn streams_that_end_one_after_the_other_may_have_been_dead_together() {
        for has_answered in [false, true] {
            let (mut reach, [a, b, c]) = connected();
            reach.on_end(&a, false);
            assert_eq!(reach.on_open(&a), [b.clone(), c]);
            if has_answered {
                reach.on_batch(&b);
            }
            assert_eq!(reach.on_end(&b, false), !has_answered);
        }
    }

    #[test]
    fn new_voters_cut_no_node_off() {
        let (mut reach, voters) = (Reach::default(), names(["a", "b", "c"]));
        reach.set_voters(&voters[0], &voters[..1]);
        reach.set_voters(&voters[0], &voters);
        assert!(!reach.is_cut_off());
    }
}
