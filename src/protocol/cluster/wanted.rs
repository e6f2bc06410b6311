//! Decides which changes make the voters match the pods of a `StatefulSet`, the *wanted* voters. Pure: no tokio, no I/O, no
//! clocks, no randomness.
//!
//! ```text
//!   a wanted pod without a vote   ──► asks for its vote itself, so a pod that is stopping gets none
//!   a voter that is not wanted    ──► is removed by any voter, absent ones first
//!   a voter that is told to stop  ──► stays while such a removal needs it
//! ```
//!
//! A voter that is not wanted is *surplus*. A set that is scaled to zero replicas is *parked*: its voters stay as they are.
//! A *slot* is a member's number in the cluster, and has nothing to do with a pod's ordinal. `Member::slot_index` returns it as a `usize`.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::change::VoterChange;
use super::membership::{Member, Membership, VOTERS_MAX, names};
use crate::types::NodeId;

/// The ordinal of `pod` in the set: 2 for `app-2` in `app`. `None` for any other name, or if it exceeds the limit on voters.
pub fn ordinal(set: &str, pod: &str) -> Option<usize> {
    let digits = pod.strip_prefix(set)?.strip_prefix('-')?;
    digits.parse().ok().filter(|number: &usize| *number < VOTERS_MAX && number.to_string() == digits)
}

/// The wanted voters, together with one node's view of the cluster.
pub struct WantedVoters<'a> {
    /// The name of the `StatefulSet`.
    pub set: &'a str,
    /// How many pods it should have: its `spec.replicas`.
    pub pod_count: usize,
    pub membership: &'a Membership,
    /// The slots of the connected members, this node included.
    pub connected: &'a BTreeSet<usize>,
}

impl WantedVoters<'_> {
    /// The change that `me` should request, and how many nodes have precedence in requesting it.
    pub fn next_change(&self, me: &Member) -> Option<(VoterChange, usize)> {
        // A node without a vote asks only for its own, and waits for no other node.
        if !self.is_voter(me) {
            let add = VoterChange::Add(me.node.clone());
            return (self.wants(&me.node) && self.can_finish(&add)).then_some((add, 0));
        }
        // Any voter may request a removal. So that they do not all ask at once, wanted voters go first, and then lower slots.
        let removal = self.next_removal()?;
        let rank = |voter: &Member| (!self.wants(&voter.node), voter.slot);
        let preceding = self.membership.voters().filter(|voter| self.is_connected(voter) && rank(voter) < rank(me));
        Some((removal, preceding.count()))
    }

    /// Whether `me` has to keep voting although its pod was told to stop.
    pub fn must_stay(&self, me: &Member) -> bool {
        let has_surplus = self.surplus().next().is_some();
        if !self.is_voter(me) || !has_surplus {
            return false;
        }
        // A surplus voter stays until it is removed.
        if !self.wants(&me.node) {
            return true;
        }
        // A rollout may also stop a wanted voter during a scale-down. That voter stays while a change is under way or due.
        self.membership.is_joint() || self.next_removal().is_some()
    }

    /// Describes how the voters differ from the pods, and what the operator can do if the nodes cannot fix that themselves.
    pub fn mismatch(&self) -> Option<String> {
        let Self { set, pod_count: replicas, .. } = self;
        let (missing, surplus) = (self.missing().join(", "), names(self.surplus().map(|voter| &voter.node)));
        if missing.is_empty() && surplus.is_empty() {
            return None;
        }
        let mut parts = vec![format!("the voters are not the {replicas} pods of StatefulSet {set}")];
        parts.extend((!missing.is_empty()).then(|| format!("no vote yet: {missing}")));
        parts.extend((!surplus.is_empty()).then(|| format!("still voting: {surplus}")));
        let highest_ordinal = self.surplus().filter_map(|voter| ordinal(set, voter.node.as_str())).max();
        if let Some(highest) = highest_ordinal
            && !self.has_quorum_in(self.membership)
        {
            parts.push(format!("too few voters are left to change that: scale to {} replicas first", highest + 1));
        }
        Some(parts.join("; "))
    }

    /// The removal that is due: an absent voter first, then the highest ordinal. `None` if there is none, or it could not finish.
    fn next_removal(&self) -> Option<VoterChange> {
        let ordinal_of = |voter: &Member| ordinal(self.set, voter.node.as_str());
        // A running node from outside the set is not about to stop, so it keeps its vote until all wanted pods have theirs.
        let is_running_outsider = |voter: &Member| self.is_connected(voter) && ordinal_of(voter).is_none();
        let removable = self.surplus().filter(|voter| !is_running_outsider(voter) || self.missing().is_empty());
        let first = removable.min_by_key(|voter| (self.is_connected(voter), Reverse(ordinal_of(voter))))?;
        let removal = VoterChange::Remove(first.node.clone());
        self.can_finish(&removal).then_some(removal)
    }

    /// Whether the change is possible, and enough voters are connected to finish it.
    fn can_finish(&self, change: &VoterChange) -> bool {
        // During a change the configuration is *joint*: each decision needs a majority of both the old and the new voters.
        let Ok(Some(joint)) = self.membership.begin(change) else { return false };
        self.has_quorum_in(&joint)
    }

    /// Whether the connected members are enough to decide in this configuration.
    fn has_quorum_in(&self, membership: &Membership) -> bool {
        let shortfall = membership.quorum_shortfall(|slot| self.connected.contains(&slot));
        shortfall.is_none()
    }

    /// The voters that are not wanted.
    fn surplus(&self) -> impl Iterator<Item = &Member> {
        self.membership.voters().filter(|voter| self.pod_count > 0 && !self.wants(&voter.node))
    }

    /// The names of the wanted pods that have no vote.
    fn missing(&self) -> Vec<String> {
        let voters: BTreeSet<_> = self.membership.voters().map(|voter| voter.node.as_str()).collect();
        let pods = (0..self.pod_count.min(VOTERS_MAX)).map(|number| format!("{}-{number}", self.set));
        pods.filter(|pod| !voters.contains(pod.as_str())).collect()
    }

    fn wants(&self, node: &NodeId) -> bool {
        ordinal(self.set, node.as_str()).is_some_and(|number| number < self.pod_count)
    }

    fn is_voter(&self, member: &Member) -> bool {
        self.membership.is_voter(member.slot_index())
    }

    fn is_connected(&self, member: &Member) -> bool {
        self.connected.contains(&member.slot_index())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Slots = BTreeSet<usize>;

    /// The largest size of the set in these tests.
    const PODS_MAX: usize = 5;
    /// By slot, which here equals the ordinal. The last is a Deployment's pod, which is outside the set and never told to stop.
    const NODES: [&str; 6] = ["app-0", "app-1", "app-2", "app-3", "app-4", "app-5d9c-x2"];

    /// Every non-empty set of slots.
    fn subsets() -> impl Iterator<Item = Slots> {
        (1..1 << NODES.len()).map(|bits: usize| (0..NODES.len()).filter(|slot| bits >> slot & 1 == 1).collect())
    }

    fn with_voters(voters: &Slots) -> Membership {
        let mut all = Membership::epoch_one(NODES.map(|name| NodeId::parse(name).unwrap()).to_vec()).unwrap();
        all.current.voters.clone_from(voters);
        all
    }

    /// Which of the `running` members are left once each surplus pod that need not stay has stopped.
    fn still_running(membership: &Membership, running: &Slots, pods: usize) -> Slots {
        let wanted = WantedVoters { set: "app", pod_count: pods, membership, connected: running };
        let is_told_to_stop = |slot: usize| (pods..PODS_MAX).contains(&slot);
        let stays = |slot: &usize| !is_told_to_stop(*slot) || wanted.must_stay(membership.member(*slot).unwrap());
        running.iter().copied().filter(stays).collect()
    }

    /// The voters after each change that some node would request first. Checks that each can finish, and gets closer to the wanted voters.
    fn checked_next_voters(membership: &Membership, connected: &Slots, pods: usize) -> Vec<Slots> {
        let wanted = WantedVoters { set: "app", pod_count: pods, membership, connected };
        let goal: Slots = (0..pods).collect();
        let distance = |voters: &Slots| voters.symmetric_difference(&goal).count();
        assert_eq!(wanted.mismatch().is_none(), *membership.old_voters() == goal);
        let requests = connected.iter().filter_map(|slot| wanted.next_change(membership.member(*slot).unwrap()));
        let mut next_voters = Vec::new();
        for (change, _) in requests.filter(|(_, preceding_nodes)| *preceding_nodes == 0) {
            let joint = membership.begin(&change).unwrap().unwrap();
            assert!(wanted.has_quorum_in(&joint), "{change} must be able to finish");
            assert!(
                distance(joint.new_voters()) < distance(joint.old_voters()),
                "{change} must get closer to the goal"
            );
            next_voters.push(joint.new_voters().clone());
        }
        next_voters
    }

    /// All sets of voters that some order of changes ends with, if each surplus pod stops as early as it may.
    fn final_voters(voters: &Slots, running: &Slots, pods: usize) -> BTreeSet<Slots> {
        let membership = with_voters(voters);
        let running = still_running(&membership, running, pods);
        let next_voters = checked_next_voters(&membership, &running, pods);
        if next_voters.is_empty() {
            return BTreeSet::from([voters.clone()]);
        }
        next_voters.iter().flat_map(|next| final_voters(next, &running, pods)).collect()
    }

    #[test]
    fn the_voters_come_to_match_the_pods_and_no_step_loses_the_quorum() {
        for (voters, running) in subsets().flat_map(|voters| subsets().map(move |running| (voters.clone(), running))) {
            for pods in 1..=PODS_MAX {
                let goal: Slots = (0..pods).collect();
                let results = final_voters(&voters, &running, pods);
                let has_majority = 2 * voters.intersection(&running).count() > voters.len();
                if !has_majority {
                    assert_eq!(results, BTreeSet::from([voters.clone()]), "nothing may change without a majority");
                } else if goal.is_subset(&running) {
                    assert_eq!(results, BTreeSet::from([goal]), "{voters:?} vote, {running:?} run");
                }
            }
        }
    }

    #[test]
    fn a_parked_cluster_keeps_its_voters_and_holds_no_pod_back() {
        for voters in subsets() {
            let membership = &with_voters(&voters);
            let wanted = WantedVoters { set: "app", pod_count: 0, membership, connected: &(0..6).collect() };
            assert!(membership.members().iter().all(|me| wanted.next_change(me).is_none() && !wanted.must_stay(me)));
        }
    }

    #[test]
    fn a_restarting_pod_stays_only_for_a_scale_down_that_can_finish() {
        let three = with_voters(&(0..3).collect());
        let joint = three.begin(&VoterChange::Remove(NodeId::parse("app-2").unwrap())).unwrap().unwrap();
        // Whether app-0, a wanted pod, has to stay if the set should have `replicas` pods, and the first `running` pods are connected.
        let stays = |membership: &Membership, replicas, running| {
            let wanted =
                WantedVoters { set: "app", pod_count: replicas, membership, connected: &(0..running).collect() };
            wanted.must_stay(membership.member(0).unwrap())
        };
        // It stays for a scale-down to one pod, both before and during a removal.
        assert!(stays(&three, 1, 3) && stays(&joint, 1, 3));
        // It need not stay without scaling, for a scale-up, or for a scale-down that has no majority.
        assert!(!stays(&three, 3, 3) && !stays(&three, 5, 3) && !stays(&three, 1, 1));
    }

    #[test]
    fn without_a_quorum_the_mismatch_names_the_way_out() {
        let membership = &with_voters(&(0..5).collect());
        let wanted = WantedVoters { set: "app", pod_count: 2, membership, connected: &(0..2).collect() };
        let text = wanted.mismatch().unwrap();
        assert!(text.contains("still voting: app-2, app-3, app-4") && text.ends_with("scale to 5 replicas first"));
    }

    #[test]
    fn only_names_that_a_stateful_set_gives_have_an_ordinal() {
        assert_eq!(["app-0", "app-12"].map(|pod| ordinal("app", pod)), [Some(0), Some(12)]);
        for pod in ["app", "app-", "app1", "app-01", "app-+1", "app-1-2", "app-web-1", "app-24567", "web-1"] {
            assert_eq!(ordinal("app", pod), None, "{pod}");
        }
    }
}
