//! Tests of the handshake: which peers are refused, and whose votes count.
//!
//! - A *hello* is the first message of a connection. It reports the sender's disk: its id, ceiling and journal position. Its `run` is a
//!   random id of the process, and `boot` counts the starts on that disk.
//! - The *peer memory* is a node's record of its peers' disks, kept in the node header.
//! - A peer's *standing* says whether its votes count: `Good` if they do, `Forgot` if its disk has lost promises.

use super::observers::LABELLED_OBSERVERS_MAX;
use super::*;
use crate::clock::OsClock;
use crate::cluster::hello::{self, PROTOCOL_VERSIONS};
use crate::cluster::membership::OBSERVERS_MAX;
use crate::replication::journal::{Journal, JournalConfig};
use crate::transport::Handshake as _;

const NAMES: [&str; 2] = ["a", "b"];

/// What the hello of `b` says of its disk.
#[derive(Clone, Copy, PartialEq)]
enum DiskClaim {
    /// The disk is new, and knows of no cluster.
    New,
    Established,
}

/// The standing that `a` gives `b`, if it remembers `b` with disk 8 and `b` connects with disk 9. `membership` makes their configuration
/// from that of epoch 1, which names no disks.
fn standing_after_disk_change(membership: impl FnOnce(Membership) -> Membership, claim: DiskClaim) -> VoteEligibility {
    let dir = tempfile::tempdir().unwrap();
    let (mut journal, _) = Journal::open(JournalConfig::at(dir.path()), 1).unwrap();
    let [a, b] = NAMES.map(|name| NodeId::parse(name).unwrap());
    let disk_state = |disk| DiskReport { storage_id: StorageId(disk), run: disk, ceiling: Ballot(10), position: 10 };
    let mut memory = PeerDiskRecords::default();
    let _ = memory.observe(&b, &disk_state(8));
    journal.header_mut().set_peers(memory).unwrap();
    let membership = membership(Membership::epoch_one(vec![a.clone(), b.clone()]).unwrap());
    let hello = Hello {
        versions: PROTOCOL_VERSIONS,
        cluster: "x".to_owned(),
        node: b.clone(),
        boot: 1,
        slot: membership.slot_of(&b, StorageId(9)),
        epoch: membership.epoch(),
        voters: membership.old_voter_names(),
        replication_factor: None,
        wall: 0,
        storage_id: StorageId(9),
        run: 9,
        ceiling: Ballot(5),
        position: 5,
        is_new: claim == DiskClaim::New,
        remembered: None,
    };
    let local = LocalNode { versions: PROTOCOL_VERSIONS, cluster: "x".to_owned(), node: a, membership };
    let handshake = NodeHandshake::new(local, journal.header(), Ballot::ZERO, 1, OsClock::shared());
    handshake.check(&b, &hello.encode()).unwrap();
    handshake.vote_eligibility(&b)
}

/// A peer that refuses first may close the connection before its hello has arrived.
#[test]
fn the_refusal_by_a_release_that_is_too_old_is_shown_with_both_ways_to_upgrade() {
    let dir = tempfile::tempdir().unwrap();
    let (journal, _) = Journal::open(JournalConfig::at(dir.path()), 1).unwrap();
    let [a, b] = NAMES.map(|name| NodeId::parse(name).unwrap());
    for level in [ProtocolLevel::BASE, ProtocolLevel::STREAMS] {
        let membership = Membership::epoch_one(vec![a.clone(), b.clone()]).unwrap().with_protocol_level_at_least(level);
        let local = LocalNode { versions: PROTOCOL_VERSIONS, cluster: "x".to_owned(), node: a.clone(), membership };
        let handshake = NodeHandshake::new(local, journal.header(), Ballot::ZERO, 1, OsClock::shared());
        // The words of 0.1.0 and 0.2.0.
        let refusal = |versions| {
            format!(
                "a speaks protocol versions 10 to 13, b speaks {versions}: upgrade the older of the two, one release at a time"
            )
        };
        let shown = handshake.explain_refusal(&b, &refusal("1 to 7"));
        assert!(shown.contains("to 0.5.0 first, or stop all nodes"), "{shown}");
        // This node's own refusal has the same words, so `status` lists the peer once.
        let own_hello = Hello::decode(&handshake.hello(&b)).unwrap();
        let old_hello = Hello { versions: hello::Versions { min: 1, max: 7 }, node: b.clone(), ..own_hello };
        assert_eq!(handshake.check(&b, &old_hello.encode()), Err(shown));
        for other in [refusal("40 to 50"), refusal("1 to x"), "no room".to_owned()] {
            assert_eq!(handshake.explain_refusal(&b, &other), other);
        }
    }
}

/// Regression: a crash after a configuration named a peer's new disk, but before the peer memory was saved, made the node treat that
/// disk permanently as one that had lost state.
#[test]
fn the_disk_that_the_configuration_names_is_the_one_that_is_expected_from_the_start() {
    let [_, b] = NAMES.map(|name| NodeId::parse(name).unwrap());
    let with_new_disk_of_b = |epoch_one: Membership| {
        epoch_one.with_disks(|_| Some(StorageId(8))).register(&b, StorageId(9)).unwrap().unwrap()
    };
    assert_eq!(standing_after_disk_change(with_new_disk_of_b, DiskClaim::Established), VoteEligibility::Good);
}

/// Regression: every pod that a Deployment ever had stayed in the node header. After some hundreds it was full, and the voters stopped
/// voting.
#[test]
fn observers_do_not_fill_the_node_header_or_the_metrics() {
    let (dir, a) = (tempfile::tempdir().unwrap(), NodeId::parse("a").unwrap());
    let (mut journal, _) = Journal::open(JournalConfig::at(dir.path()), 1).unwrap();
    let membership = crate::cluster::membership::fixtures::cluster(3, None);
    let local =
        |node| LocalNode { versions: PROTOCOL_VERSIONS, cluster: "x".to_owned(), node, membership: membership.clone() };
    let handshake_of = |node| NodeHandshake::new(local(node), journal.header(), Ballot::ZERO, 1, OsClock::shared());
    let (handshake, pod) = (handshake_of(a.clone()), |n| NodeId::parse(&format!("web-7d9c5b6f44-{n:05}")).unwrap());
    // Connect as many observers as are allowed.
    for pod in (0..OBSERVERS_MAX).map(pod) {
        let hello = handshake_of(pod.clone()).hello(&a);
        handshake.check(&pod, &hello).unwrap();
        handshake.on_connected(&pod, &Hello::decode(&hello).unwrap());
    }
    let check = |node: NodeId| handshake.check(&node, &handshake_of(node.clone()).hello(&a));
    assert!(check(pod(OBSERVERS_MAX)).is_err(), "one more observer must be refused");
    assert!(check(NodeId::parse("b").unwrap()).is_ok(), "a voter must still be accepted");
    assert_eq!((0..OBSERVERS_MAX).filter_map(|n| handshake.metric_label(&pod(n))).count(), LABELLED_OBSERVERS_MAX);
    let memory_to_save = handshake.memory_if_changed(None).unwrap();
    journal.header_mut().set_peers(memory_to_save).expect("the peer memory must fit into the node header");
    // Installing a membership removes the nodes that are neither members nor connected from the peer memory.
    handshake.on_disconnected(&pod(0));
    handshake.set_membership(membership);
    assert_eq!(handshake.disk_of(&pod(0)), None);
}

/// Before the cluster is founded, a peer's new disk is accepted. After that, it counts as having lost the old disk's promises.
#[test]
fn a_new_disk_counts_as_having_lost_promises_only_in_a_founded_cluster() {
    // A configuration that names any disk counts as written, so the cluster is founded.
    let with_disk_of_a_only =
        |epoch_one: Membership| epoch_one.with_disks(|node| (node.as_str() == "a").then_some(StorageId(1)));
    assert!(matches!(standing_after_disk_change(with_disk_of_a_only, DiskClaim::New), VoteEligibility::Forgot { .. }));
    assert_eq!(standing_after_disk_change(|unfounded| unfounded, DiskClaim::New), VoteEligibility::Good);
}
