//! From one configuration of the cluster to the next (docs/protocol.md, *Epochs*). Pure: no tokio, no I/O, no
//! clocks, no randomness.
//!
//! ```text
//!   epoch e ── register ──► epoch e, one observer more               a disk gets its slot; nobody's vote changes
//!   epoch e ── begin ─────► epoch e+1, joint ── finish ──► epoch e+2
//! ```
//!
//! - A `Membership` is one configuration. Epoch 0 means that none is known yet.
//! - A *member* is one node on one disk. Its *slot* is its number, which `Member::replica` returns as a `usize`, also for an observer.
//! - A `Placement` names the voters, and which of them replicate each shard. A configuration has its `current` placement.
//! - A *joint* configuration also has the `next` placement. A decision then needs a majority in both.
//!
//! Each arrow is one conditional write of the key that holds the configuration, so two nodes that change it at
//! once cannot both succeed. This module does not decide when `finish` may be written. The new voters must first have
//! everything that the old ones chose, which `replication/quorum/voters/scan.rs` ensures.

use std::collections::BTreeSet;

use outrigger_types::MOVE;

use super::membership::{MEMBERS_MAX, Member, Membership, NO_EPOCH, VOTERS_MAX, names};
use super::placement::{PINS_MAX, Placement};
use crate::types::{NodeId, ShardId, Slot, StorageId};

/// How many epochs are skipped when one node forces a configuration on its own. A node that still uses the old configuration, or
/// a successor of it, then has a lower epoch, even if its clients flush all the time.
pub const EPOCHS_FORCED: u64 = 1_000_000;

/// A change of the voters, or of the shards that they replicate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VoterChange {
    /// This observer votes from now on.
    Add(NodeId),
    /// This voter loses its vote. An observer is removed from the member list.
    Remove(NodeId),
    /// Replaces a voter, either with the new disk that the same node came back with, or with another observer.
    Replace {
        node: NodeId,
        /// The node that votes in its place; none for the same node on its new disk.
        with: Option<NodeId>,
    },
    /// Sets the replication factor: how many voters replicate each shard. `None` means all of them.
    Factor(Option<usize>),
    /// Pins this shard to these voters, ahead of all others. An empty list returns it to placement by hash.
    Move { shard: ShardId, to: Vec<NodeId> },
}

/// Text that is not a valid replication factor.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is no replication factor: want a number of voters from 1 to {VOTERS_MAX}, as in 3, or \"all\"")]
pub struct InvalidFactor(String);

impl VoterChange {
    /// Whether the change names this node as one that is to replicate new shards.
    #[must_use]
    pub fn gives_shards_to(&self, newcomer: &NodeId) -> bool {
        match self {
            Self::Add(node) | Self::Replace { node, with: None } | Self::Replace { with: Some(node), .. } => {
                node == newcomer
            }
            Self::Move { to, .. } => to.contains(newcomer),
            Self::Remove(_) | Self::Factor(_) => false,
        }
    }

    /// Parses a change of the replication factor, given as a number of voters or as `all`.
    pub fn factor(text: &str) -> Result<Self, InvalidFactor> {
        if text == "all" {
            return Ok(Self::Factor(None));
        }
        let number = text.parse().ok().filter(|number| (1..=VOTERS_MAX).contains(number));
        number.map(|number| Self::Factor(Some(number))).ok_or_else(|| InvalidFactor(text.to_owned()))
    }
}

impl std::fmt::Display for VoterChange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Add(node) => write!(f, "add {node}"),
            Self::Remove(node) => write!(f, "remove {node}"),
            Self::Replace { node, with: None } => write!(f, "replace the disk of {node}"),
            Self::Replace { node, with: Some(other) } => write!(f, "replace {node} with {other}"),
            Self::Factor(None) => write!(f, "replicate every shard on all voters"),
            Self::Factor(Some(factor)) => write!(f, "replicate every shard on {factor} voters"),
            // `MOVE` is "move ", by which readers of the status recognize such a change.
            Self::Move { shard, to } if to.is_empty() => write!(f, "{MOVE}{shard} back"),
            Self::Move { shard, to } => write!(f, "{MOVE}{shard} to {}", names(to)),
        }
    }
}

/// Why a change cannot be begun: nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// The node cannot be given a vote: it has one already, or is not a member. The text lists the members.
    #[error("{}", describe_unfit_candidate(.0, .1))]
    Unknown(NodeId, String),
    /// There is no member of that name to remove.
    #[error("{0} is no member of this cluster (members: {1})")]
    NoMember(NodeId, String),
    /// The named node is not a voter.
    #[error("{0} is no voter (voters: {1})")]
    NotAVoter(NodeId, String),
    /// No voter would be left.
    #[error("{0} is the last voter: without it nobody could decide anything; add another before")]
    LastVoter(NodeId),
    /// Another change is under way.
    #[error("another change of voters is under way (epoch {0}); try again when it is done")]
    UnderWay(u64),
    /// The voter has no other disk to replace it with.
    #[error("{0} runs on the disk that votes for it; there is no other to replace it with")]
    NoOtherDisk(NodeId),
    /// More than [`VOTERS_MAX`].
    #[error("there are {VOTERS_MAX} voters already, as many as there may be")]
    TooMany,
    /// No shard can be moved, because every voter replicates every shard.
    #[error(
        "every voter replicates every shard, so none can be moved; see `outrigger cluster replication-factor --help`"
    )]
    Everywhere,
    /// A move names more nodes than a shard has replicas.
    #[error("{0} nodes are named, and each shard has {1} replicas")]
    TooManyReplicas(usize, usize),
    /// More than [`PINS_MAX`].
    #[error("{0} shards are pinned already, as many as there may be; move some back (`migrate --back`)")]
    TooManyPins(usize),
    /// The cluster's own shard cannot be moved.
    #[error("{0} is the cluster's own, which every voter replicates")]
    OwnShard(ShardId),
    /// The replication factor is zero.
    #[error("each shard needs at least one replica")]
    NoReplicas,
    /// A node that knows of no configuration has none to change.
    #[error("this node has not heard of the cluster's configuration yet; try again when it has joined")]
    NotJoined,
}

/// Why a change was not begun, or could not be ended yet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// The change is not possible in the current configuration.
    #[error("cannot {0}: {1}")]
    Refused(Box<VoterChange>, Refused),
    /// There is nothing to recover from, or this node cannot carry out a recovery.
    #[error("cannot recover: {0}")]
    NotLost(&'static str),
    /// No majority answers, or this node is busy. The change may have taken effect all the same.
    #[error("{0}")]
    Unavailable(String),
}

impl Membership {
    /// This configuration with the disk of each member filled in, as far as the disks are known.
    #[must_use]
    pub fn with_disks(&self, disk_of: impl Fn(&NodeId) -> Option<StorageId>) -> Self {
        let mut known = self.clone();
        if self.members.iter().any(|member| member.storage_id.is_none()) {
            let bind = |member: &mut Member| member.storage_id = member.storage_id.or_else(|| disk_of(&member.node));
            known.members.edit(|members| members.iter_mut().for_each(bind));
        }
        known
    }

    /// Adds `node` on this disk as an observer, in place of any earlier disk of that node that has no vote. Returns `None` if nothing
    /// changes. If the member list is full, the observer with the lowest slot is removed. That is a last resort: a running cluster removes
    /// absent observers earlier (`observers.rs`).
    pub fn register(&self, node: &NodeId, disk: StorageId) -> Result<Option<Self>, Refused> {
        if self.epoch == NO_EPOCH {
            return Err(Refused::NotJoined);
        }
        let existing = self.members.iter().find(|member| member.node == *node && member.storage_id == Some(disk));
        let existing_slot = existing.map(|member| member.slot);
        let is_replaced = |member: &Member| {
            member.node == *node && Some(member.slot) != existing_slot && !self.is_voter(member.slot_index())
        };
        let mut updated = self.clone();
        updated.members.retain(|member| !is_replaced(member));
        if existing_slot.is_none() {
            if updated.members.len() >= MEMBERS_MAX {
                updated.remove_first_observer();
            }
            // This cannot fail, since there are more slots than `MEMBERS_MAX`.
            let slot = updated.take_slot().ok_or(Refused::TooMany)?;
            updated.members.edit(|members| members.push(Member { node: node.clone(), slot, storage_id: Some(disk) }));
        }
        Ok((updated != *self).then_some(updated))
    }

    fn remove_first_observer(&mut self) {
        let first = self.members.iter().map(Member::slot_index).find(|slot| !self.is_voter(*slot));
        if let Some(first) = first {
            self.members.retain(|member| member.slot_index() != first);
        }
    }

    /// Takes a free slot. Slots are handed out in rotation, so one is reused as late as possible.
    fn take_slot(&mut self) -> Option<Slot> {
        let from = self.next_slot;
        let slot = (from..=u16::MAX)
            .chain(0..from)
            .filter_map(Slot::new)
            .find(|slot| self.member(slot.replica()).is_none())?;
        self.next_slot = slot.number() + 1;
        Some(slot)
    }

    /// The joint configuration that begins a change, or the configuration after an observer's removal. `None` if nothing needs to change.
    pub fn begin(&self, change: &VoterChange) -> Result<Option<Self>, Refused> {
        if self.epoch == NO_EPOCH {
            return Err(Refused::NotJoined);
        }
        if self.is_joint() {
            return Err(Refused::UnderWay(self.epoch));
        }
        let mut target = self.current.clone();
        match change {
            VoterChange::Add(node) => {
                if self.voter_slot(node).is_some() {
                    return Ok(None);
                }
                if target.voters.len() >= VOTERS_MAX {
                    return Err(Refused::TooMany);
                }
                target.voters.insert(self.observer_slot_of(node).ok_or_else(|| self.unknown_node(node))?);
            }
            VoterChange::Remove(node) => {
                let Some(slot) = self.voter_slot(node) else { return self.deregister(node).map(Some) };
                if target.voters.len() == 1 {
                    return Err(Refused::LastVoter(node.clone()));
                }
                target.remove(slot);
            }
            VoterChange::Replace { node, with } => {
                let slot = self.voter_slot_or_refuse(node)?;
                let other = match with.as_ref().filter(|other| *other != node) {
                    None => self.observer_slot_of(node).ok_or_else(|| Refused::NoOtherDisk(node.clone()))?,
                    Some(other) => self.observer_slot_of(other).ok_or_else(|| self.unknown_node(other))?,
                };
                target.replace_voter(slot, other);
            }
            VoterChange::Factor(Some(0)) => return Err(Refused::NoReplicas),
            VoterChange::Factor(factor) => target.replication_factor = *factor,
            VoterChange::Move { shard, to } => self.pin(&mut target, shard, to)?,
        }
        Ok((target != self.current).then(|| Self { next: Some(target), ..self.epochs_later(1) }))
    }

    /// The configuration after an observer's removal.
    fn deregister(&self, node: &NodeId) -> Result<Self, Refused> {
        let mut updated = self.clone();
        updated.members.retain(|member| member.node != *node);
        if updated == *self { Err(Refused::NoMember(node.clone(), self.member_names())) } else { Ok(updated) }
    }

    /// Pins `shard` to the voters `to` in the placement `target`, or unpins it if `to` is empty.
    fn pin(&self, target: &mut Placement, shard: &ShardId, to: &[NodeId]) -> Result<(), Refused> {
        if shard.is_system() {
            return Err(Refused::OwnShard(shard.clone()));
        }
        if to.is_empty() {
            target.pins.remove(shard);
            return Ok(());
        }
        if target.is_fully_replicated() {
            return Err(Refused::Everywhere);
        }
        let pinned = to.iter().map(|node| self.voter_slot_or_refuse(node)).collect::<Result<BTreeSet<_>, _>>()?;
        let replicas_per_shard = target.replicas_per_shard();
        if pinned.len() > replicas_per_shard {
            return Err(Refused::TooManyReplicas(pinned.len(), replicas_per_shard));
        }
        target.pins.insert(shard.clone(), pinned);
        if target.pins.len() > PINS_MAX { Err(Refused::TooManyPins(PINS_MAX)) } else { Ok(()) }
    }

    /// The configuration that follows a joint one: the new voters alone. A member that lost its vote becomes an observer, unless its
    /// node has replaced that disk with another.
    #[must_use]
    pub fn finish(&self) -> Option<Self> {
        let placement = self.next.clone()?;
        let mut finished = Self { current: placement, next: None, ..self.epochs_later(1) };
        let is_newest_disk =
            |member: &Member| member.storage_id.is_none() || self.newest_disk(&member.node) == member.storage_id;
        finished.members.retain(|member| is_newest_disk(member) || self.will_vote(member.slot_index()));
        Some(finished)
    }

    /// The removal of an observer that is not connected, to be made if it stays away.
    #[must_use]
    pub fn absent_observer(&self, is_connected: impl Fn(usize) -> bool) -> Option<VoterChange> {
        let absent = self.observers().find(|member| !is_connected(member.slot_index()));
        absent.map(|absent| VoterChange::Remove(absent.node.clone()))
    }

    /// The configuration in which `node` on this disk is the only voter, whatever the others say. This is the way out if a
    /// majority is lost for good. Data that only those nodes had is lost with them.
    #[must_use]
    pub fn with_sole_voter(&self, node: &NodeId, disk: StorageId) -> Option<Self> {
        let mut alone = self.register(node, disk).ok()?.as_ref().unwrap_or(self).epochs_later(EPOCHS_FORCED);
        let slot =
            alone.members.iter().rev().find(|member| member.is_node_on_disk(node, disk)).map(Member::slot_index)?;
        alone.members.retain(|member| member.slot_index() == slot);
        alone.members.edit(|members| members.iter_mut().for_each(|member| member.storage_id = Some(disk)));
        let replication_factor = alone.current.replication_factor;
        alone.current = Placement { voters: BTreeSet::from([slot]), replication_factor, ..Placement::default() };
        alone.next = None;
        Some(alone)
    }

    /// The change that is due automatically: replacing a disconnected voter whose node is connected again with another disk.
    #[must_use]
    pub fn replacement_of_lost_disk(&self, is_connected: impl Fn(usize) -> bool) -> Option<VoterChange> {
        let mut disconnected = self.voters().filter(|voter| !is_connected(voter.slot_index()));
        let lost = disconnected.find(|voter| self.observer_slot_of(&voter.node).is_some_and(&is_connected))?;
        Some(VoterChange::Replace { node: lost.node.clone(), with: None })
    }

    /// The slot in which `node` votes, if it does.
    fn voter_slot(&self, node: &NodeId) -> Option<usize> {
        self.voters().find(|voter| voter.node == *node).map(Member::slot_index)
    }

    fn voter_slot_or_refuse(&self, node: &NodeId) -> Result<usize, Refused> {
        self.voter_slot(node).ok_or_else(|| Refused::NotAVoter(node.clone(), names(&self.voter_names())))
    }

    /// The slot of a disk of `node` that has no vote, if there is one.
    pub(super) fn observer_slot_of(&self, node: &NodeId) -> Option<usize> {
        let of_node = self.members.named(node).iter().rev().map(Member::slot_index);
        of_node.into_iter().find(|slot| !self.is_voter(*slot))
    }

    fn unknown_node(&self, node: &NodeId) -> Refused {
        Refused::Unknown(node.clone(), self.member_names())
    }

    fn member_names(&self) -> String {
        names(self.members.iter().map(|member| &member.node).collect::<BTreeSet<_>>())
    }
}

/// The message of `Refused::Unknown`. That variant covers two cases, which its comma-separated list of `members` tells apart.
fn describe_unfit_candidate(node: &NodeId, members: &str) -> String {
    let is_member = members.split(", ").any(|member| member == node.as_str());
    if is_member {
        return format!("{node} has a vote already; name a node that has none");
    }
    format!(
        "{node} is no member of this cluster; start it with a seed and the key of this cluster, and try again (members: {members})"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::membership::fixtures::{cluster, node};

    /// Epoch 1, with the voters a, b and c in slots 0, 1 and 2. Each one's disk id is the code of its letter.
    fn three() -> Membership {
        cluster(3, None)
    }

    fn names_of(membership: &Membership) -> Vec<String> {
        membership.voter_names().iter().map(ToString::to_string).collect()
    }

    /// Checks `is_voter` and `will_vote` during a replacement, and `is_same_or_next_step`, which holds only if no step of a change was skipped.
    #[test]
    fn each_step_of_a_change_has_the_right_voters_and_follows_the_last() {
        let old = three().register(&node("d"), StorageId(4)).unwrap().unwrap();
        let joint = old.begin(&VoterChange::Replace { node: node("a"), with: Some(node("d")) }).unwrap().unwrap();
        let done = joint.finish().unwrap();
        let slots = |is: &dyn Fn(usize) -> bool| (0..6).filter(|slot| is(*slot)).collect::<Vec<_>>();
        assert_eq!(slots(&|slot| joint.is_voter(slot)), [0, 1, 2, 3]);
        assert_eq!(slots(&|slot| joint.will_vote(slot)), [1, 2, 3]);
        assert_eq!(slots(&|slot| old.will_vote(slot)), [0, 1, 2]);
        assert_eq!(joint.old_voter_names(), ["a", "b", "c"].map(node));
        let next = done.begin(&VoterChange::Add(node("a"))).unwrap().unwrap();
        let all = [&old, &joint, &done, &next];
        for (n, later) in all.iter().enumerate() {
            for (m, before) in all.iter().enumerate() {
                assert_eq!(
                    later.is_same_or_next_step(before),
                    n == m || n == m + 1,
                    "whether step {n} follows step {m}"
                );
            }
        }
        let alone = done.with_sole_voter(&node("b"), StorageId(u64::from(b'b'))).unwrap();
        assert!(!alone.is_same_or_next_step(&done) && alone.members().len() == 1);
        let mut skipped = done.clone();
        skipped.epoch = joint.epoch() + 3;
        assert!(!skipped.is_same_or_next_step(&joint), "a whole change was skipped");
        skipped.epoch = old.epoch() + 1;
        assert!(!skipped.is_same_or_next_step(&old), "a change of which the joint epoch was missed");
    }

    /// A registration on a full member list removes the first observer, `o3`.
    #[test]
    fn a_full_list_drops_an_observer_and_never_a_voter() {
        let observer = |n: usize| (node(&format!("o{n}")), StorageId(1_000 + n as u64));
        let mut full = three();
        for n in 3..MEMBERS_MAX {
            let (name, disk) = observer(n);
            full = full.register(&name, disk).unwrap().unwrap();
            assert_eq!(full.members().len(), n + 1);
        }
        let (name, disk) = observer(MEMBERS_MAX);
        let next = full.register(&name, disk).unwrap().unwrap();
        assert_eq!((next.members().len(), names_of(&next)), (MEMBERS_MAX, names_of(&full)));
        let is_member = |n: usize| next.members().iter().any(|member| member.node == observer(n).0);
        assert_eq!([3, 4, MEMBERS_MAX].map(is_member), [false, true, true]);
        // A voter is never removed for being absent.
        assert_eq!(three().absent_observer(|_| false), None);
        assert!(full.absent_observer(|slot| slot > 3).is_some() && full.absent_observer(|slot| slot > 2).is_none());
    }

    #[test]
    fn a_change_needs_only_the_nodes_that_gain_shards() {
        let (a, b) = (node("a"), node("b"));
        let shard = crate::types::ShardId::parse("acme", "x").unwrap();
        for (change, needed) in [
            (VoterChange::Add(a.clone()), true),
            (VoterChange::Add(b.clone()), false),
            (VoterChange::Replace { node: b.clone(), with: Some(a.clone()) }, true),
            (VoterChange::Replace { node: a.clone(), with: Some(b.clone()) }, false),
            (VoterChange::Replace { node: a.clone(), with: None }, true),
            (VoterChange::Move { shard: shard.clone(), to: vec![b.clone(), a.clone()] }, true),
            (VoterChange::Move { shard, to: vec![b] }, false),
            (VoterChange::Remove(a.clone()), false),
            (VoterChange::Factor(Some(3)), false),
        ] {
            assert_eq!(change.gives_shards_to(&a), needed, "{change}");
        }
        assert_eq!(VoterChange::factor("all"), Ok(VoterChange::Factor(None)));
        assert_eq!(VoterChange::factor("3"), Ok(VoterChange::Factor(Some(3))));
        assert!(["0", "256", "none", ""].iter().all(|text| VoterChange::factor(text).is_err()));
    }

    #[test]
    fn an_observer_gets_a_slot_of_its_own_and_then_a_vote() {
        let four = three().register(&node("d"), StorageId(4)).unwrap().unwrap();
        assert_eq!((four.epoch(), four.slot_of(&node("d"), StorageId(4)).unwrap().number()), (1, 3));
        assert_eq!(names_of(&four), ["a", "b", "c"]);
        assert_eq!(four.register(&node("d"), StorageId(4)), Ok(None));
        let joint = four.begin(&VoterChange::Add(node("d"))).unwrap().unwrap();
        assert!(joint.is_joint() && joint.epoch() == 2);
        assert!(!joint.quorums().is_met(|slot| [0, 3].contains(&slot)) && joint.quorums().is_met(|slot| slot < 3));
        assert_eq!(joint.begin(&VoterChange::Remove(node("a"))), Err(Refused::UnderWay(2)));
        let done = joint.finish().unwrap();
        assert_eq!((done.epoch(), names_of(&done)), (3, ["a", "b", "c", "d"].map(str::to_owned).to_vec()));
        assert_eq!(done.begin(&VoterChange::Add(node("d"))), Ok(None), "d is a voter already");
        assert_eq!(done.finish(), None);
    }

    #[test]
    fn a_node_on_a_new_disk_is_a_new_member_and_replaces_the_old_one() {
        // c's old disk has slot 2, and its new one gets slot 3. A replacement is due only if the old one is disconnected and the new one is
        // connected.
        let back = three().register(&node("c"), StorageId(990)).unwrap().unwrap();
        assert_eq!(back.newest_disk(&node("c")), Some(StorageId(990)));
        assert_eq!(
            back.replacement_of_lost_disk(|slot| slot != 2),
            Some(VoterChange::Replace { node: node("c"), with: None })
        );
        assert_eq!(back.replacement_of_lost_disk(|slot| slot != 3), None, "the new disk is not connected");
        assert_eq!(back.replacement_of_lost_disk(|_| true), None);
        // The new disk is lost before it got a vote. It is dropped, and the next disk does not get its slot.
        let again = back.register(&node("c"), StorageId(991)).unwrap().unwrap();
        assert_eq!(again.members().len(), 4);
        assert_eq!(again.slot_of(&node("c"), StorageId(991)).unwrap().number(), 4);
        let joint = again.begin(&VoterChange::Replace { node: node("c"), with: None }).unwrap().unwrap();
        let done = joint.finish().unwrap();
        assert_eq!(names_of(&done), ["a", "b", "c"]);
        assert_eq!(done.slot_of(&node("c"), StorageId(u64::from(b'c'))), None);
        assert!(done.is_voter(4) && !done.is_voter(2));
    }

    #[test]
    fn what_cannot_be_changed_is_refused() {
        let three = three();
        assert!(matches!(three.begin(&VoterChange::Add(node("x"))), Err(Refused::Unknown(..))));
        assert!(matches!(three.begin(&VoterChange::Remove(node("x"))), Err(Refused::NoMember(..))));
        let replace = |name: &str, with: Option<&str>| VoterChange::Replace { node: node(name), with: with.map(node) };
        assert!(matches!(three.begin(&replace("x", None)), Err(Refused::NotAVoter(..))));
        assert_eq!(three.begin(&replace("a", None)), Err(Refused::NoOtherDisk(node("a"))));
        assert!(matches!(three.begin(&replace("a", Some("x"))), Err(Refused::Unknown(..))));
        let one = Membership::epoch_one(vec![node("a")]).unwrap();
        assert_eq!(one.begin(&VoterChange::Remove(node("a"))), Err(Refused::LastVoter(node("a"))));
        assert_eq!(Membership::unknown().begin(&VoterChange::Add(node("a"))), Err(Refused::NotJoined));
        let four = three.register(&node("d"), StorageId(4)).unwrap().unwrap();
        let left = four.begin(&VoterChange::Remove(node("d"))).unwrap().unwrap();
        assert_eq!((left.epoch(), left.members().len()), (1, 3), "removing an observer needs no new epoch");
    }

    #[test]
    fn a_voter_that_is_removed_keeps_its_slot_until_it_is_gone_for_long() {
        let joint = three().begin(&VoterChange::Remove(node("a"))).unwrap().unwrap();
        let two = joint.finish().unwrap();
        assert_eq!((names_of(&two), two.members().len()), (["b", "c"].map(str::to_owned).to_vec(), 3));
        assert_eq!(two.absent_observer(|_| true), None);
        let deregister = two.absent_observer(|slot| slot != 0).unwrap();
        let deregistered = two.begin(&deregister).unwrap().unwrap();
        assert_eq!((deregistered.epoch(), deregistered.members().len()), (3, 2));
        assert_eq!(three().absent_observer(|_| false), None, "an absent voter is not removed");
    }

    #[test]
    fn a_surviving_node_can_be_forced_to_be_the_only_voter() {
        let back = three().register(&node("c"), StorageId(990)).unwrap().unwrap();
        let alone = back.with_sole_voter(&node("a"), StorageId(u64::from(b'a'))).unwrap();
        assert_eq!((alone.epoch(), names_of(&alone)), (1 + EPOCHS_FORCED, vec!["a".to_owned()]));
        assert!(alone.quorums().is_met(|slot| slot == 0));
        let new = back.with_sole_voter(&node("c"), StorageId(990)).unwrap();
        assert!(new.quorums().is_met(|slot| slot == 3));
    }

    #[test]
    fn slots_are_used_again_only_after_all_others() {
        let mut membership = three();
        for disk in 0..5000 {
            membership = membership.register(&node("d"), StorageId(1000 + disk)).unwrap().unwrap();
            let slot = membership.slot_of(&node("d"), StorageId(1000 + disk)).unwrap().number();
            // There are 4,095 slots, of which the voters keep the first three.
            assert_eq!(u64::from(slot), 3 + disk % (4095 - 3), "{disk}");
        }
    }
}
