//! Tells a cluster from an earlier or later one with the same name, key and voters (docs/protocol.md, *Foundings*). Pure: no tokio, no
//! I/O, no clocks, no randomness.
//!
//! Each founding gets a random [`FoundingId`], and two nodes with different ones do not connect. A node has none if it runs a version
//! before 0.4.0, and for a moment after it has got its first configuration. Then the disks decide: no disk is a member of two foundings.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::hello::Hello;
use super::membership::{FIRST_EPOCH, Membership};
use crate::messagepack;
use crate::types::{NodeId, StorageId};

/// How long an observer that has met its voters' successors still waits for one of its own. Each address is dialled within this time.
pub const OWN_VOTER_AWAITED_FOR: Duration = Duration::from_secs(6);

/// The identity of one founding. It outlasts all changes of voters, and recoveries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FoundingId(pub u64);

impl FoundingId {
    /// Reads what `Display` writes, which is the value of its register.
    pub fn parse(value: &[u8]) -> Option<Self> {
        u64::from_str_radix(std::str::from_utf8(value).ok()?, 16).ok().map(Self)
    }
}

impl fmt::Display for FoundingId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// A hello, with the fields that protocol version 11 adds to its map.
#[derive(Debug, Clone, Serialize)]
pub struct IdentifiedHello {
    #[serde(flatten)]
    pub hello: Hello,
    /// Whether the sender has a stored configuration.
    pub knows_cluster: bool,
    pub founding: Option<FoundingId>,
    /// Whether the disk that the sender remembers of the receiver is a member in the sender's configuration.
    pub remembers_member: bool,
}

impl IdentifiedHello {
    /// What a node with this `membership` sends to `receiver`.
    pub fn new(hello: Hello, receiver: &NodeId, membership: &Membership, founding: Option<FoundingId>) -> Self {
        let remembers_member =
            hello.remembered.is_some_and(|seen| membership.slot_of(receiver, seen.storage_id).is_some());
        Self { hello, knows_cluster: membership.is_stored(), founding, remembers_member }
    }

    pub fn encode(&self) -> Bytes {
        // As in `Hello::encode`.
        Bytes::from(rmp_serde::to_vec_named(self).unwrap_or_default())
    }

    /// Adds the further fields of `bytes` to the `hello` that was decoded from them. For an older sender, infers them.
    pub fn read(hello: Hello, bytes: &[u8], own_disk: StorageId) -> Self {
        #[derive(Default, Deserialize)]
        struct AddedFields {
            knows_cluster: Option<bool>,
            founding: Option<FoundingId>,
            remembers_member: Option<bool>,
        }
        let AddedFields { knows_cluster, founding, remembers_member } = messagepack::decode(bytes).unwrap_or_default();
        let knows_cluster = knows_cluster.unwrap_or_else(|| {
            // A single first voter has a slot before it has a configuration.
            let is_member = hello.slot.is_some() && hello.voters != std::slice::from_ref(&hello.node);
            let knows_other_disk = hello.remembered.is_some_and(|seen| seen.storage_id != own_disk);
            !hello.is_new && (hello.epoch > FIRST_EPOCH || is_member || knows_other_disk)
        });
        Self { hello, knows_cluster, founding, remembers_member: remembers_member.unwrap_or(true) }
    }

    /// Whether the node has a voter's name, according to either hello.
    pub fn has_voters_name(&self, other: &Self) -> bool {
        self.hello.voters.contains(&self.hello.node) || other.hello.voters.contains(&self.hello.node)
    }

    fn is_running_voter(&self) -> bool {
        self.hello.slot.is_some() && self.hello.voters.contains(&self.hello.node)
    }

    /// Whether the sender is a single first voter, while a voter that [`check_founding`] has refused counts it among its own. It has then
    /// lost its disk, and founded a second cluster beside the one that it had grown into.
    pub fn has_split_from(&self, refused: &Self) -> bool {
        let Hello { node, epoch, voters, .. } = &self.hello;
        let is_single_first_voter = self.is_running_voter() && *epoch == FIRST_EPOCH && voters.len() == 1;
        is_single_first_voter && refused.is_running_voter() && refused.hello.voters.contains(node)
    }

    /// Whether the other node votes, in a later epoch, on a disk that the sender knows as one of its own voters.
    fn is_continued_by(&self, other: &Self) -> bool {
        let is_own_voter = self.hello.voters.contains(&other.hello.node) && self.knows_disk_of(other);
        is_own_voter && other.is_running_voter() && other.hello.epoch > self.hello.epoch
    }

    /// Whether the sender knows the other's disk from its own cluster. To have met it proves nothing. An older sender does not say
    /// which it is, so of an observer's memory only its voters count.
    fn knows_disk_of(&self, other: &Self) -> bool {
        let Hello { node, voters, remembered, .. } = &self.hello;
        self.knows_cluster
            && self.remembers_member
            && remembered.is_some_and(|seen| seen.storage_id == other.hello.storage_id)
            && (voters.contains(node) || voters.contains(&other.hello.node))
    }
}

/// On what terms two nodes may connect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FoundingMatch {
    Same,
    /// One of them has yet to join a cluster, and may end up in another than its peer.
    Undecided,
}

/// Why two nodes do not connect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FoundingMismatch {
    #[error(
        "{node} belongs to another founding of this cluster ({}) than {us} ({}), as after all voters began on empty disks: an \
         observer of 0.4.0 or later joins the new voters by itself if they have the old ones' names; stop any other node of the \
         founding that you give up, and move its data directory away",
        describe(*.theirs), describe(*.ours)
    )]
    Other { node: NodeId, us: NodeId, theirs: Option<FoundingId>, ours: Option<FoundingId> },
    #[error(
        "{voter} is on a new disk, and learns of a cluster only from its voters, which {observer} may have outlived: this ends \
         once {voter} has met a voter, or has begun a new cluster"
    )]
    NewVoter { voter: NodeId, observer: NodeId },
}

fn describe(founding: Option<FoundingId>) -> String {
    founding.map_or_else(|| "without an id".to_owned(), |id| id.to_string())
}

/// Decides whether two nodes may connect, by the hellos that they send each other. `membership` is this node's.
pub fn check_founding(
    membership: &Membership,
    ours: &IdentifiedHello,
    theirs: &IdentifiedHello,
) -> Result<FoundingMatch, FoundingMismatch> {
    let (node, us) = (&theirs.hello.node, &ours.hello.node);
    let other =
        || FoundingMismatch::Other { node: node.clone(), us: us.clone(), theirs: theirs.founding, ours: ours.founding };
    if let Some((own_id, their_id)) = ours.founding.zip(theirs.founding) {
        // A voter that was recovered without the id's row has drawn a second id. Once they connect, the newer row replaces the older.
        let is_same = own_id == their_id || ours.is_continued_by(theirs) || theirs.is_continued_by(ours);
        return if is_same { Ok(FoundingMatch::Same) } else { Err(other()) };
    }
    if membership.names_disk(node, theirs.hello.storage_id) || ours.knows_disk_of(theirs) || theirs.knows_disk_of(ours)
    {
        return Ok(FoundingMatch::Same);
    }
    let (member, newcomer) = match (ours.knows_cluster, theirs.knows_cluster) {
        (true, true) if ours.hello.slot.or(theirs.hello.slot).is_some() => return Err(other()),
        (true, false) => (ours, theirs),
        (false, true) => (theirs, ours),
        _ => return Ok(FoundingMatch::Undecided),
    };
    if newcomer.has_voters_name(member) && !member.has_voters_name(newcomer) {
        let (voter, observer) = (newcomer.hello.node.clone(), member.hello.node.clone());
        return Err(FoundingMismatch::NewVoter { voter, observer });
    }
    Ok(FoundingMatch::Undecided)
}

impl Membership {
    fn names_disk(&self, node: &NodeId, disk: StorageId) -> bool {
        self.members_named(node).iter().any(|member| member.storage_id == Some(disk))
    }

    /// Whether a disk is a member in both configurations, which shows that they are of one founding.
    pub fn shares_disk_with(&self, other: &Self) -> bool {
        self.members().iter().any(|member| member.storage_id.is_some_and(|disk| other.names_disk(&member.node, disk)))
    }

    /// Whether a node that [`check_founding`] has refused belongs to a running cluster whose voters have the names of most of these.
    pub fn is_succeeded_by(&self, refused: &Hello) -> bool {
        let is_replaced = |slot| self.member(slot).is_some_and(|voter| refused.voters.contains(&voter.node));
        let is_running_voter = refused.slot.is_some() && refused.voters.contains(&refused.node);
        self.is_stored() && is_running_voter && self.quorums().is_met(is_replaced)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::hello::PROTOCOL_VERSIONS;
    use crate::cluster::membership::fixtures::{NAMES, node, nodes};
    use crate::cluster::memory::LastSeenDisk;
    use crate::types::Ballot;

    #[derive(Debug, Clone, Copy, PartialEq)]
    enum Stage {
        OlderVersion,
        WithoutId,
        WithId,
    }

    #[derive(Debug, Clone)]
    struct Contact {
        name: NodeId,
        /// Also the id of its disk.
        founding: u64,
        membership: Membership,
        stage: Stage,
    }

    impl Contact {
        fn hello(&self, to: &Self) -> IdentifiedHello {
            let (membership, disk) = (&self.membership, StorageId(self.founding));
            let is_new = !membership.is_stored() && membership.has_vote(&self.name) && membership.voter_count() > 1;
            // The worst case: an observer remembers a stranger from an attempt that only the stranger refused.
            let seen = (!membership.has_vote(&self.name)).then_some(StorageId(to.founding));
            let seen = membership.newest_disk(&to.name).or(seen);
            let hello = Hello {
                versions: PROTOCOL_VERSIONS,
                cluster: "blue".to_owned(),
                node: self.name.clone(),
                boot: 1,
                slot: membership.slot_of(&self.name, disk).filter(|_| !is_new),
                epoch: membership.epoch(),
                voters: membership.old_voter_names(),
                replication_factor: None,
                wall: 0,
                storage_id: disk,
                run: 1,
                ceiling: Ballot::ZERO,
                position: 0,
                is_new,
                remembered: seen.map(|storage_id| LastSeenDisk { storage_id, ceiling: Ballot::ZERO, position: 0 }),
            };
            let founding = (self.stage == Stage::WithId && membership.is_stored()).then_some(FoundingId(self.founding));
            IdentifiedHello::new(hello, &to.name, membership, founding)
        }

        fn check(&self, peer: &Self) -> Result<FoundingMatch, FoundingMismatch> {
            let sent = peer.hello(self);
            let bytes = if peer.stage == Stage::OlderVersion { sent.hello.encode() } else { sent.encode() };
            let theirs = IdentifiedHello::read(Hello::decode(&bytes).unwrap(), &bytes, StorageId(self.founding));
            assert_eq!(theirs.hello, sent.hello);
            check_founding(&self.membership, &self.hello(peer), &theirs)
        }
    }

    /// The voters and one observer, each at every stage.
    fn contacts(founding: u64, voters: usize, is_founded: bool) -> Vec<Contact> {
        let (disk, observer) = (StorageId(founding), node(&format!("web{founding}")));
        let mut membership = Membership::epoch_one(nodes(&NAMES[..voters])).unwrap();
        if is_founded {
            membership = membership.with_disks(|_| Some(disk)).register(&observer, disk).unwrap().unwrap();
        }
        let at_each_stage = |name: NodeId| {
            [Stage::OlderVersion, Stage::WithoutId, Stage::WithId].map(|stage| Contact {
                name: name.clone(),
                founding,
                membership: membership.clone(),
                stage,
            })
        };
        membership.voter_names().into_iter().chain([observer]).flat_map(at_each_stage).collect()
    }

    fn for_each_pair(ones: &[Contact], others: &[Contact], check: impl Fn(&Contact, &Contact)) {
        for one in ones {
            others.iter().filter(|other| other.name != one.name).for_each(|other| check(one, other));
        }
    }

    #[test]
    fn members_connect_only_within_their_founding_with_or_without_ids() {
        for (old, new) in [(2, 3), (3, 3), (3, 5), (5, 3)] {
            let (old, new) = (contacts(1, old, true), contacts(2, new, true));
            for_each_pair(&old, &old, |one, other| assert_eq!(one.check(other), Ok(FoundingMatch::Same)));
            for_each_pair(&old, &new, |old, new| {
                assert!(old.check(new).is_err() && new.check(old).is_err(), "{old:?} {new:?}");
                assert!(!old.membership.shares_disk_with(&new.membership));
            });
        }
    }

    #[test]
    fn a_new_disk_learns_of_a_cluster_from_any_member_but_a_voters_not_from_an_observer() {
        for (old, new) in [1, 3, 5].into_iter().flat_map(|old| [1, 3, 5].map(|new| (old, new))) {
            for_each_pair(&contacts(1, old, true), &contacts(2, new, false), |old, new| {
                let is_refused = !old.membership.has_vote(&old.name) && new.membership.has_vote(&new.name);
                assert_eq!([old.check(new).is_err(), new.check(old).is_err()], [is_refused; 2], "{old:?} {new:?}");
            });
        }
    }

    #[test]
    fn only_running_voters_with_most_of_the_names_are_successors() {
        let succeeds = |old, new, is_founded| {
            let observer = contacts(1, old, true).pop().unwrap();
            observer.membership.is_succeeded_by(&contacts(2, new, is_founded)[0].hello(&observer).hello)
        };
        assert!(succeeds(3, 3, true) && succeeds(5, 3, true) && succeeds(1, 3, true) && succeeds(1, 1, false));
        // A first voter that lost its disk, in a cluster that has grown since, is none.
        assert!(!succeeds(3, 3, false) && !succeeds(3, 1, false) && !succeeds(2, 1, true));
    }

    #[test]
    fn only_a_single_first_voter_stops_and_only_for_a_voter() {
        for (own, other) in [(1, 1), (1, 3), (3, 1), (3, 3), (3, 5)] {
            for_each_pair(&contacts(1, own, true), &contacts(2, other, true), |one, peer| {
                let both_vote = one.membership.has_vote(&one.name) && peer.membership.has_vote(&peer.name);
                assert_eq!(one.hello(peer).has_split_from(&peer.hello(one)), own == 1 && both_vote, "{one:?} {peer:?}");
            });
        }
    }
}
