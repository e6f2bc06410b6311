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
    /// How many pods it should have. This is Kubernetes' word, not the replicas of a shard.
    pub replicas: usize,
    pub membership: &'a Membership,
    /// The slots of the connected members, this node included.
    pub connected: &'a BTreeSet<usize>,
}

impl WantedVoters<'_> {
    /// The change that `me` should request, and how many nodes have precedence in requesting it.
    pub fn next_change(&self, me: &Member) -> Option<(VoterChange, usize)> {
        // A node without a vote asks only for its own, and waits for no other node.
        if !self.membership.is_voter(me.replica()) {
            let add = VoterChange::Add(me.node.clone());
            return (self.wants(&me.node) && self.can_finish(&add)).then_some((add, 0));
        }
        // Any voter may request a removal. Wanted voters come first, then lower slots (member numbers), so that they do not all ask at
        // once.
        let precedence = |voter: &Member| (!self.wants(&voter.node), voter.slot);
        let before =
            self.membership.voters().filter(|voter| self.is_connected(voter) && precedence(voter) < precedence(me));
        Some((self.next_removal()?, before.count()))
    }

    /// Whether the voter `me` has to keep voting though it was told to stop. A surplus voter stays until it is removed. A wanted one is
    /// stopped too if a rollout comes with the scale-down. It stays while there is a surplus voter, and a change is under way or due.
    pub fn must_stay(&self, me: &Member) -> bool {
        self.membership.is_voter(me.replica())
            && self.surplus().next().is_some()
            && (!self.wants(&me.node) || self.membership.is_joint() || self.next_removal().is_some())
    }

    /// Describes how the voters differ from the pods, and what the operator can do if the nodes cannot fix that themselves.
    pub fn mismatch(&self) -> Option<String> {
        let Self { set, replicas, membership, connected } = self;
        let (missing, surplus) = (self.missing().join(", "), names(self.surplus().map(|voter| &voter.node)));
        if missing.is_empty() && surplus.is_empty() {
            return None;
        }
        let mut parts = vec![format!("the voters are not the {replicas} pods of StatefulSet {set}")];
        parts.extend((!missing.is_empty()).then(|| format!("no vote yet: {missing}")));
        parts.extend((!surplus.is_empty()).then(|| format!("still voting: {surplus}")));
        let highest = self.surplus().filter_map(|voter| ordinal(set, voter.node.as_str())).max();
        if let Some(highest) = highest.filter(|_| membership.cannot_decide(|slot| connected.contains(&slot)).is_some())
        {
            parts.push(format!("too few voters are left to change that: scale to {} replicas first", highest + 1));
        }
        Some(parts.join("; "))
    }

    /// The removal that is due: an absent voter first, then the highest ordinal. `None` if there is none, or it could not finish.
    fn next_removal(&self) -> Option<VoterChange> {
        let number = |voter: &Member| ordinal(self.set, voter.node.as_str());
        // A node from outside the set is not about to stop, so it keeps its copy until all pods have theirs.
        let is_due =
            |voter: &&Member| !self.is_connected(voter) || number(voter).is_some() || self.missing().is_empty();
        let first =
            self.surplus().filter(is_due).min_by_key(|voter| (self.is_connected(voter), Reverse(number(voter))))?;
        Some(VoterChange::Remove(first.node.clone())).filter(|removal| self.can_finish(removal))
    }

    /// Whether the change is possible, and enough voters are connected to finish it.
    fn can_finish(&self, change: &VoterChange) -> bool {
        // During a change the configuration is *joint*: each decision needs a majority of both the old and the new voters.
        let joint = self.membership.begin(change).ok().flatten();
        joint.is_some_and(|joint| joint.cannot_decide(|slot| self.connected.contains(&slot)).is_none())
    }

    /// The voters that are not wanted.
    fn surplus(&self) -> impl Iterator<Item = &Member> {
        self.membership.voters().filter(|voter| self.replicas > 0 && !self.wants(&voter.node))
    }

    /// The names of the wanted pods that have no vote.
    fn missing(&self) -> Vec<String> {
        let voters: BTreeSet<_> = self.membership.voters().map(|voter| voter.node.as_str()).collect();
        let pods = (0..self.replicas.min(VOTERS_MAX)).map(|number| format!("{}-{number}", self.set));
        pods.filter(|pod| !voters.contains(pod.as_str())).collect()
    }

    fn wants(&self, node: &NodeId) -> bool {
        ordinal(self.set, node.as_str()).is_some_and(|number| number < self.replicas)
    }

    fn is_connected(&self, member: &Member) -> bool {
        self.connected.contains(&member.replica())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// By slot. The last is a Deployment's pod.
    const NODES: [&str; 6] = ["app-0", "app-1", "app-2", "app-3", "app-4", "app-5d9c-x2"];

    /// Every non-empty set of slots.
    fn subsets() -> impl Iterator<Item = BTreeSet<usize>> {
        (1..1 << NODES.len()).map(|bits: usize| (0..NODES.len()).filter(|slot| bits >> slot & 1 == 1).collect())
    }

    fn with_voters(voters: &BTreeSet<usize>) -> Membership {
        let mut all = Membership::epoch_one(NODES.map(|name| NodeId::parse(name).unwrap()).to_vec()).unwrap();
        all.now.voters.clone_from(voters);
        all
    }

    /// The voters that every order of changes ends with, if each surplus pod stops as early as it may.
    fn ends(voters: &BTreeSet<usize>, running: &BTreeSet<usize>, replicas: usize) -> BTreeSet<BTreeSet<usize>> {
        let membership = &with_voters(voters);
        let member = |slot: &usize| membership.member(*slot).unwrap();
        let before = WantedVoters { set: "app", replicas, membership, connected: running };
        // The pods from `replicas` up to app-4 are told to stop. Slot 5 is outside the set, and keeps running.
        let stays = |slot: &usize| !(replicas..5).contains(slot) || before.must_stay(member(slot));
        let connected = &running.iter().copied().filter(stays).collect();
        let wanted = WantedVoters { connected, ..before };
        let is_connected = |slot| connected.contains(&slot);
        let goal = (0..replicas).collect();
        assert_eq!(wanted.mismatch().is_none(), *voters == goal);
        // Follow each change that some node would request first. It must be able to finish, and bring the voters closer to the goal.
        let mut found = BTreeSet::new();
        let changes = connected.iter().filter_map(|slot| wanted.next_change(member(slot)));
        for (change, _) in changes.filter(|(_, precedence)| *precedence == 0) {
            let joint = membership.begin(&change).unwrap().unwrap();
            assert_eq!(joint.cannot_decide(is_connected), None);
            let next = joint.new_voters();
            assert!((next ^ &goal).len() < (voters ^ &goal).len(), "{change} leads away");
            found.extend(ends(next, connected, replicas));
        }
        if found.is_empty() { BTreeSet::from([voters.clone()]) } else { found }
    }

    #[test]
    fn from_any_voters_with_a_quorum_the_pods_come_to_vote_and_no_step_loses_the_quorum() {
        for (voters, running) in subsets().flat_map(|voters| subsets().map(move |running| (voters.clone(), running))) {
            for replicas in 1..=5 {
                let (goal, ends) = ((0..replicas).collect::<BTreeSet<_>>(), ends(&voters, &running, replicas));
                // Without a running majority nothing changes. With one, and with all wanted pods running, exactly those end up voting.
                if 2 * (&voters & &running).len() <= voters.len() {
                    assert_eq!(ends, BTreeSet::from([voters.clone()]));
                } else if goal.is_subset(&running) {
                    assert_eq!(ends, BTreeSet::from([goal]), "{voters:?} vote, {running:?} run");
                }
            }
        }
    }

    #[test]
    fn a_parked_cluster_keeps_its_voters_and_holds_no_pod_back() {
        for voters in subsets() {
            let membership = &with_voters(&voters);
            let wanted = WantedVoters { set: "app", replicas: 0, membership, connected: &(0..6).collect() };
            assert!(membership.members().iter().all(|me| wanted.next_change(me).is_none() && !wanted.must_stay(me)));
        }
    }

    #[test]
    fn a_pod_that_only_restarts_stays_for_a_scale_down_that_can_go_on() {
        let three = with_voters(&(0..3).collect());
        let joint = three.begin(&VoterChange::Remove(NodeId::parse("app-2").unwrap())).unwrap().unwrap();
        // Whether app-0, a wanted pod, has to stay if the set should have `replicas` pods, and the first `running` pods are connected.
        let stays = |membership: &Membership, replicas, running| {
            let wanted = WantedVoters { set: "app", replicas, membership, connected: &(0..running).collect() };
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
        let wanted = WantedVoters { set: "app", replicas: 2, membership, connected: &(0..2).collect() };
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
