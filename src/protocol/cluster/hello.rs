//! The *hello*: the first message that two nodes exchange, and the check of whether they may go on. Pure: no tokio, no I/O, no clocks.
//!
//! Anything that would make two nodes count different majorities, or issue equal ballots, is detected here before any
//! vote: another cluster, another list of voters, or two nodes with one name. A refusal shows both sides' values,
//! because it appears in both logs and only one side is wrong.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::membership::{Membership, NO_EPOCH, VOTERS_MAX, names};
use super::memory::{DiskReport, LastSeenDisk};
use crate::messagepack;
use crate::types::{Ballot, NodeId, Slot, StorageId};

/// The largest hello, in bytes. [`VOTERS_MAX`] of the longest names fit, with space left for fields of later versions.
pub const HELLO_BYTES_MAX: usize = 64 * 1024;
/// The longest cluster id, in bytes.
pub const CLUSTER_ID_BYTES_MAX: usize = 256;
/// The oldest release from which this one upgrades node by node. Each release names its own in docs/upgrading.md.
const ROLLS_FROM: OldestRelease = OldestRelease { name: "0.5.0", version: 14 };
/// The protocol versions that this program speaks.
pub const PROTOCOL_VERSIONS: Versions = Versions { min: ROLLS_FROM.version, max: VERSION_WITH_WRITE_PRIORITIES };
/// From this version on, a node with a full disk says which writes it still has room for.
pub const VERSION_WITH_WRITE_PRIORITIES: u16 = 15;
/// Those of a node on the Raft log. It must meet no other, since it would vote on shards whose rows it keeps elsewhere.
pub const LOG_VERSIONS: Versions = Versions { min: 17, max: 17 };

struct OldestRelease {
    name: &'static str,
    /// The newest protocol version that it speaks.
    version: u16,
}

/// The protocol versions that a program speaks, both ends included.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versions {
    pub min: u16,
    pub max: u16,
}

impl Versions {
    /// The newest version that both speak.
    #[must_use]
    pub fn common(self, other: Self) -> Option<u16> {
        let newest = self.max.min(other.max);
        (newest >= self.min.max(other.min)).then_some(newest)
    }
}

impl fmt::Display for Versions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to {}", self.min, self.max)
    }
}

/// What a node says of itself. Travels as a MessagePack map with named fields: a reader skips those it does not know,
/// so a later version may add some.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The protocol versions it speaks.
    pub versions: Versions,
    /// Its cluster's id.
    pub cluster: String,
    pub node: NodeId,
    /// How many times its data directory was opened.
    pub boot: u64,
    /// Its slot, which makes its ballots unique. `None` until it is a member.
    #[serde(default)]
    pub slot: Option<Slot>,
    /// The epoch that it has installed; 0 if it has not heard of any.
    pub epoch: u64,
    /// The voters of that epoch, or the old voters if the epoch is joint.
    pub voters: Vec<NodeId>,
    /// How many of them replicate each shard; none for all.
    #[serde(default)]
    pub replication_factor: Option<usize>,
    /// Its wall clock when it said this, in Unix nanoseconds.
    pub wall: i64,
    /// The id of its data directory.
    pub storage_id: StorageId,
    /// A random number of its process; see [`DiskReport::run`].
    pub run: u64,
    /// Its ceiling, as durable on its disk: it has promised or accepted no ballot above this.
    pub ceiling: Ballot,
    /// Its journal position, as durable on its disk.
    pub position: u64,
    /// Whether it is one of the founding voters, on a new disk, and knows of no cluster yet: see [`super::founding`].
    #[serde(default)]
    pub is_new: bool,
    /// What it remembers of the receiver's disk, so that the receiver can tell whether it has lost data. `None` if they never met.
    #[serde(default)]
    pub remembered: Option<LastSeenDisk>,
}

/// A hello that could not be read.
#[derive(Debug, thiserror::Error)]
pub enum BadHello {
    /// Larger than [`HELLO_BYTES_MAX`].
    #[error("a hello of {0} bytes, more than {HELLO_BYTES_MAX}")]
    TooLarge(usize),
    /// Not a hello, or a field out of bounds.
    #[error("an unreadable hello: {0}; is something else than outrigger speaking?")]
    Unreadable(String),
}

impl Hello {
    /// The hello's bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        // Encoding plain fields into memory has no way to fail; if it found one, the peer would refuse the empty hello.
        Bytes::from(rmp_serde::to_vec_named(self).unwrap_or_default())
    }

    /// Reads a hello and checks every bound.
    pub fn decode(bytes: &[u8]) -> Result<Self, BadHello> {
        if bytes.len() > HELLO_BYTES_MAX {
            return Err(BadHello::TooLarge(bytes.len()));
        }
        let hello: Self = messagepack::decode(bytes).map_err(|e| BadHello::Unreadable(e.to_string()))?;
        if hello.cluster.len() > CLUSTER_ID_BYTES_MAX {
            return Err(BadHello::Unreadable(format!("a cluster id of {} bytes", hello.cluster.len())));
        }
        if hello.voters.len() > VOTERS_MAX {
            return Err(BadHello::Unreadable(format!("{} voters", hello.voters.len())));
        }
        if let Some(slot) = hello.slot.filter(|slot| Slot::new(slot.number()).is_none()) {
            return Err(BadHello::Unreadable(format!("slot {}", slot.number())));
        }
        Ok(hello)
    }

    /// The fields that describe the sender's disk and process. Peers remember them, to detect a disk that has lost data.
    #[must_use]
    pub fn disk_report(&self) -> DiskReport {
        DiskReport { storage_id: self.storage_id, run: self.run, ceiling: self.ceiling, position: self.position }
    }
}

/// This node's own values, against which it checks a peer's hello.
#[derive(Debug, Clone)]
pub struct LocalNode {
    /// The protocol versions it speaks.
    pub versions: Versions,
    /// Its cluster's id.
    pub cluster: String,
    pub node: NodeId,
    pub membership: Membership,
}

/// Why two nodes do not talk: one line that says what differs and what to do. "Theirs" is the peer's, "ours" the
/// refusing node's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// No protocol version that both speak.
    #[error("{node} speaks protocol versions {theirs}, {us} speaks {ours}: {}", upgrade_advice(.node, *.theirs, *.ours))]
    NoCommonVersion {
        node: NodeId,
        us: NodeId,
        /// The peer's versions.
        theirs: Versions,
        ours: Versions,
    },
    #[error(
        "{node} belongs to cluster {theirs:?}, {us} to {ours:?}: correct [cluster] id, or the seeds that point at \
         another cluster"
    )]
    OtherCluster {
        node: NodeId,
        us: NodeId,
        /// The peer's cluster.
        theirs: String,
        ours: String,
    },
    /// A node that is not the node that its certificate says.
    #[error(
        "a node calls itself {claimed} but its certificate is for {certified}: [node] name and the certificate's name \
         must be the same"
    )]
    OtherName {
        /// What it calls itself.
        claimed: NodeId,
        /// What its certificate says.
        certified: NodeId,
    },
    /// The peer has this node's own name.
    #[error("another node has our own name, {0}: give each node its own [node] name, and run it once")]
    OurName(NodeId),
    /// The peer has the name of another connected peer.
    #[error(
        "a node called {node} is connected to {us} already, on another disk: give each node its own [node] name, and run it \
         once; where that one was killed just now, its end is noticed within seconds"
    )]
    Twin { node: NodeId, us: NodeId },
    /// Majorities of different lists need not intersect.
    #[error(
        "the voters of epoch {epoch} differ: {node} has [{}], {us} has [{}]: [cluster] voters must be the same on every \
         node that it names, and stay as they were at first (see `outrigger cluster --help`)",
        names(.theirs), names(.ours)
    )]
    VotersDiffer {
        node: NodeId,
        us: NodeId,
        /// The epoch of both.
        epoch: u64,
        /// The peer's list.
        theirs: Vec<NodeId>,
        ours: Vec<NodeId>,
    },
    /// Majorities of different sets of replicas need not intersect either.
    #[error(
        "the replication factors of epoch {epoch} differ: {node} has {}, {us} has {}: [cluster] replication_factor must be \
         the same on every node that [cluster] voters names, and stay as it was at first (see `outrigger cluster \
         replication-factor --help`)",
        as_configured(*.theirs), as_configured(*.ours)
    )]
    FactorsDiffer {
        node: NodeId,
        us: NodeId,
        /// The epoch of both.
        epoch: u64,
        theirs: Option<usize>,
        ours: Option<usize>,
    },
    /// Equal slots at two nodes could issue equal ballots.
    #[error(
        "{node} proposes as slot {theirs}, but in epoch {epoch} it has slot {ours}: run the same release everywhere, and \
         never two clusters with one id and key"
    )]
    OtherSlot {
        node: NodeId,
        /// The slot it uses.
        theirs: u16,
        /// The slot it has by our configuration.
        ours: u16,
        /// The epoch of both.
        epoch: u64,
    },
}

/// What to do about a peer that shares no protocol version with this node.
fn upgrade_advice(peer: &NodeId, theirs: Versions, ours: Versions) -> String {
    if theirs.max.max(ours.max) == LOG_VERSIONS.max {
        return "only one of the two runs the Raft log. Either start all nodes with it, which converts their data, or go back \
                to the earlier program on the node that has it, if its conversion has not begun"
            .to_owned();
    }
    let OldestRelease { name, version } = ROLLS_FROM;
    if theirs.max >= version {
        return "upgrade the older of the two, one release at a time".to_owned();
    }
    format!(
        "{peer} runs a release before {name}, so either roll all nodes to {name} first, or stop all nodes and start the \
         new program"
    )
}

/// A replication factor, as the configuration file has it.
fn as_configured(factor: Option<usize>) -> String {
    factor.map_or_else(|| "0 (all voters)".to_owned(), |factor| factor.to_string())
}

/// Checks the hello of a peer whose certificate is for `certificate_name`. Whether its disk has lost data is a separate
/// question, which [`super::memory::PeerDiskRecords::observe`] answers: such a node may connect, but not vote.
pub fn check_hello(ours: &LocalNode, theirs: &Hello, certificate_name: &NodeId) -> Result<(), Refusal> {
    let (node, us) = (theirs.node.clone(), ours.node.clone());
    if ours.versions.common(theirs.versions).is_none() {
        return Err(Refusal::NoCommonVersion { node, us, theirs: theirs.versions, ours: ours.versions });
    }
    if ours.cluster != theirs.cluster {
        return Err(Refusal::OtherCluster { node, us, theirs: theirs.cluster.clone(), ours: ours.cluster.clone() });
    }
    if theirs.node != *certificate_name {
        return Err(Refusal::OtherName { claimed: node, certified: certificate_name.clone() });
    }
    if theirs.node == ours.node {
        return Err(Refusal::OurName(node));
    }
    check_membership(ours, theirs)
}

/// Nodes in the same epoch must count the same votes. A node in an older epoch is sent the newer one, and counts no votes until then.
/// The same goes for a node that is not a member, or has not heard of any configuration.
fn check_membership(ours: &LocalNode, theirs: &Hello) -> Result<(), Refusal> {
    let epoch = ours.membership.epoch();
    if theirs.epoch != epoch || epoch == NO_EPOCH {
        return Ok(());
    }
    let (node, us) = (theirs.node.clone(), ours.node.clone());
    // These are the current voters, unless the epoch is joint.
    let voters = ours.membership.old_voter_names();
    let mut named = theirs.voters.clone();
    named.sort_unstable();
    if named != voters {
        return Err(Refusal::VotersDiffer { node, us, epoch, theirs: named, ours: voters });
    }
    let factor = ours.membership.current_placement().replication_factor;
    if theirs.replication_factor != factor {
        return Err(Refusal::FactorsDiffer { node, us, epoch, theirs: theirs.replication_factor, ours: factor });
    }
    // Compare slots only if the configuration records a disk of the peer, or the peer claims a voter's slot. Otherwise the peer may since
    // have been given a new slot for another disk, and a difference proves nothing.
    let is_known = ours.membership.newest_disk(&theirs.node).is_some()
        || theirs.slot.is_some_and(|slot| ours.membership.is_voter(slot.replica()));
    match (theirs.slot, ours.membership.slot_of(&theirs.node, theirs.storage_id)) {
        (Some(theirs), Some(ours)) if theirs != ours && is_known => {
            Err(Refusal::OtherSlot { node, theirs: theirs.number(), ours: ours.number(), epoch })
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::cluster::membership::fixtures::{node, nodes};

    fn local() -> LocalNode {
        LocalNode {
            versions: PROTOCOL_VERSIONS,
            cluster: "blue".into(),
            node: node("a"),
            membership: Membership::epoch_one(nodes(&["a", "b", "c"])).unwrap(),
        }
    }

    fn hello() -> Hello {
        Hello {
            versions: PROTOCOL_VERSIONS,
            cluster: "blue".into(),
            node: node("b"),
            boot: 3,
            slot: Slot::new(1),
            epoch: 1,
            voters: nodes(&["c", "b", "a"]),
            replication_factor: None,
            wall: 1_700_000_000_000_000_000,
            storage_id: StorageId(0xfeed),
            run: 77,
            ceiling: Ballot(1_700_000_000_500_000_000),
            position: 4_711,
            is_new: true,
            remembered: Some(LastSeenDisk { storage_id: StorageId(1), ceiling: Ballot(2), position: 3 }),
        }
    }

    /// The text of the refusal that node a gives b's hello after this `change` to it.
    fn refused(change: impl FnOnce(&mut Hello)) -> String {
        let mut theirs = hello();
        change(&mut theirs);
        let refusal = check_hello(&local(), &theirs, &node("b")).unwrap_err().to_string();
        assert!(!refusal.contains('\n') && refusal.contains(": "), "one line with advice: {refusal}");
        refusal
    }

    #[test]
    fn a_fitting_hello_is_accepted_whatever_the_order_of_its_list() {
        assert_eq!(check_hello(&local(), &hello(), &node("b")), Ok(()));
    }

    #[test]
    fn every_difference_is_refused_with_both_values() {
        let ours = PROTOCOL_VERSIONS.to_string();
        let cases: [(String, &[&str]); 7] = [
            (refused(|h| h.versions = Versions { min: 40, max: 50 }), &["40 to 50", &ours]),
            (refused(|h| h.cluster = "green".into()), &["\"green\"", "\"blue\""]),
            (refused(|h| h.voters = nodes(&["a", "b", "x"])), &["[a, b, x]", "[a, b, c]"]),
            (refused(|h| h.voters = nodes(&["b"])), &["[b]", "[a, b, c]"]),
            (refused(|h| h.replication_factor = Some(2)), &["b has 2,", "a has 0 (all voters):", "replication_factor"]),
            (refused(|h| h.slot = Slot::new(2)), &["slot 2", "slot 1"]),
            (refused(|h| h.node = node("c")), &["c", "certificate is for b"]),
        ];
        for (refusal, words) in cases {
            for word in words {
                assert!(refusal.contains(word), "{refusal:?} lacks {word:?}");
            }
        }
    }

    #[test]
    fn a_release_before_0_5_0_is_refused_with_both_ways_to_upgrade() {
        for max in 1..14 {
            let refusal = refused(|h| h.versions = Versions { min: 1, max });
            for words in ["b runs a release before 0.5.0", "roll all nodes to 0.5.0 first", "stop all nodes and start"]
            {
                assert!(refusal.contains(words), "{refusal:?} lacks {words:?}");
            }
        }
        assert!(!refused(|h| h.versions = Versions { min: 40, max: 50 }).contains("0.5.0"));
        let of_0_5_0 = Hello { versions: Versions { min: 10, max: 14 }, ..hello() };
        assert_eq!(check_hello(&local(), &of_0_5_0, &node("b")), Ok(()));
    }

    #[test]
    fn a_hello_without_a_replication_factor_means_all_voters() {
        let membership = local().membership.with_replication_factor(Some(2)).unwrap();
        let ours = LocalNode { membership, ..local() };
        let refusal = check_hello(&ours, &hello(), &node("b")).unwrap_err().to_string();
        assert!(refusal.contains("b has 0 (all voters), a has 2:"), "{refusal}");
        let same = Hello { replication_factor: Some(2), ..hello() };
        assert_eq!(check_hello(&ours, &same, &node("b")), Ok(()));
        let elsewhere = Hello { epoch: 2, ..hello() };
        // Factors are not compared across epochs: the node in the older epoch will be sent the newer configuration.
        assert_eq!(
            check_hello(&ours, &elsewhere, &node("b")),
            Ok(()),
            "the peer must be admitted, to learn the newer configuration"
        );
    }

    #[test]
    fn our_own_name_is_refused_but_a_non_member_or_another_epoch_is_not() {
        let twin = Hello { node: node("a"), ..hello() };
        assert_eq!(check_hello(&local(), &twin, &node("a")), Err(Refusal::OurName(node("a"))));
        let observer = Hello { node: node("x"), slot: None, ..hello() };
        assert_eq!(check_hello(&local(), &observer, &node("x")), Ok(()));
        // A voter that returns on a new disk has no slot. It may connect, and then learns that its disk is not the recorded one.
        let moved = Hello { slot: None, ..hello() };
        assert_eq!(check_hello(&local(), &moved, &node("b")), Ok(()), "a voter on another disk must be admitted");
        let without_configuration = Hello { epoch: NO_EPOCH, voters: Vec::new(), ..observer };
        assert_eq!(check_hello(&local(), &without_configuration, &node("x")), Ok(()));
        let ahead = Hello { epoch: 3, voters: nodes(&["b", "x"]), slot: Slot::new(9), ..hello() };
        assert_eq!(check_hello(&local(), &ahead, &node("b")), Ok(()));
    }

    #[test]
    fn versions_overlap_or_not() {
        let v = |min, max| Versions { min, max };
        assert_eq!(v(1, 3).common(v(2, 5)), Some(3));
        assert_eq!(v(2, 2).common(v(1, 2)), Some(2));
        assert_eq!(v(1, 1).common(v(2, 2)), None);
    }

    #[test]
    fn a_later_version_may_add_fields_and_leave_out_optional_ones() {
        let mut map: serde_json::Value = rmp_serde::from_slice(&hello().encode()).unwrap();
        map["colour"] = serde_json::json!({"of": ["the", "sea"]});
        for optional in ["remembered", "replication_factor", "is_new"] {
            map.as_object_mut().unwrap().remove(optional).unwrap();
        }
        let read = Hello::decode(&rmp_serde::to_vec_named(&map).unwrap()).unwrap();
        assert_eq!(read, Hello { remembered: None, is_new: false, ..hello() });
    }

    #[test]
    fn bounds_are_checked() {
        let change = |change: fn(&mut Hello)| {
            let mut hello = hello();
            change(&mut hello);
            Hello::decode(&hello.encode())
        };
        assert!(change(|_| ()).is_ok());
        assert!(change(|h| h.cluster = "x".repeat(CLUSTER_ID_BYTES_MAX + 1)).is_err());
        assert!(change(|h| h.voters = vec![h.node.clone(); VOTERS_MAX + 1]).is_err());
        assert!(change(|h| h.slot = serde_json::from_str("4096").unwrap()).is_err());
        assert!(matches!(Hello::decode(&[0; HELLO_BYTES_MAX + 1]), Err(BadHello::TooLarge(_))));
        // The largest hello that may be said can be read.
        let longest = |n: usize| node(&format!("{n:0>128}"));
        let voters: Vec<_> = (0..VOTERS_MAX).map(longest).collect();
        let largest = Hello { voters, cluster: "x".repeat(CLUSTER_ID_BYTES_MAX), ..hello() };
        assert_eq!(Hello::decode(&largest.encode()).unwrap(), largest);
    }

    proptest! {
        #[test]
        fn garbage_is_refused_without_a_panic(bytes in prop::collection::vec(any::<u8>(), 0..256)) {
            let _ = Hello::decode(&bytes);
        }

        /// A damaged byte may well turn one hello into another valid one (a name, a number): it must not panic.
        #[test]
        fn damaged_hellos_do_no_harm(at in any::<prop::sample::Index>(), to in any::<u8>()) {
            let mut bytes = hello().encode().to_vec();
            let at = at.index(bytes.len());
            bytes[at] = to;
            let _ = Hello::decode(&bytes);
        }

        #[test]
        fn cut_hellos_are_refused(cut in any::<prop::sample::Index>()) {
            let mut bytes = hello().encode().to_vec();
            bytes.truncate(cut.index(bytes.len()));
            prop_assert!(Hello::decode(&bytes).is_err());
        }
    }
}
