//! What a node remembers of its peers' disks, in order to detect a disk that has lost data. Pure: no tokio, no I/O, no clocks.
//!
//! A voter that has lost promises and votes again can undo what a majority chose (rule 12 of docs/protocol.md). A new directory or a
//! restored snapshot cannot know that it has lost anything, so its peers compare what it reports with what it reported before.
//!
//! - A node's *figures*, a `DiskReport`, describe its disk: the disk's id, its ceiling (a bound on the ballots that it has voted on) and
//!   its journal position. On a sound disk the id never changes, and the other two only rise.
//! - A *run* is one process of a node, from its start to its exit.
//! - The *hello* is the first message of a connection. It has the sender's figures, which `PeerDiskRecords::observe` checks. It also has what
//!   the sender remembers of the receiver, from which `own_vote_eligibility` tells the receiver whether it has lost data itself.
//!
//! **Figures must be durable before they are sent.** A ceiling or position that is only in the sender's memory may be
//! gone after a harmless crash, and a sound disk would then be fenced. Likewise, a node must compare what a peer
//! remembers with its own figures as read *after* the peer's message arrived, since its own figures only rise.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::protocol::{ProtocolLevel, SeenVersion};
use crate::types::{Ballot, NodeId, StorageId};

/// What a node says of its own disk; everything in it is already on that disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskReport {
    /// The disk id, which identifies its data directory.
    pub storage_id: StorageId,
    /// A random number drawn once per process. Within one run, lower figures are merely delayed. Across runs, they mean
    /// that the disk was rolled back. A counter of starts could not tell the two apart, as it would be rolled back with the disk.
    pub run: u64,
    /// Its durable ceiling.
    pub ceiling: Ballot,
    /// Its durable journal position.
    pub position: u64,
}

/// What a node remembers of a peer's disk, as sent to that peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastSeenDisk {
    /// The disk id that it had.
    pub storage_id: StorageId,
    /// The highest ceiling seen of it.
    pub ceiling: Ballot,
    /// The highest journal position seen of it.
    pub position: u64,
}

/// Whether a node's votes count.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VoteEligibility {
    Good,
    /// Its disk has lost promises, so its votes must not count.
    Forgot {
        /// How it was noticed, for logs and `status`.
        reason: String,
    },
}

/// The result of checking a peer's figures.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct Observed {
    /// Whether the node's votes count.
    pub standing: VoteEligibility,
    /// True if something was learnt that must outlive this process. Write [`PeerDiskRecords`] to disk before counting any
    /// vote of that node, or after a crash here, a node that has lost data could pass for a new one.
    pub changed_durably: bool,
}

/// What is remembered of one peer: its disk, and the highest figures seen of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct PeerRecord {
    storage_id: StorageId,
    ceiling: Ballot,
    position: u64,
    /// Which run the figures came from; unknown after our own restart.
    #[serde(skip)]
    run: Option<u64>,
    /// Why the disk is known to have lost data, if it is. Once set, it stays until the node is replaced.
    #[serde(default, rename = "forgot")]
    data_loss: Option<String>,
    /// The protocol version in its last hello. The stored name is short, as all peers share the node header's 64 KiB.
    #[serde(rename = "v", default, skip_serializing_if = "Option::is_none")]
    version: Option<SeenVersion>,
}

impl PeerRecord {
    fn new(seen: &DiskReport) -> Self {
        let DiskReport { storage_id, run, ceiling, position } = *seen;
        Self { storage_id, ceiling, position, run: Some(run), data_loss: None, version: None }
    }

    fn raise(&mut self, seen: &DiskReport) {
        self.run = Some(seen.run);
        self.ceiling = self.ceiling.max(seen.ceiling);
        self.position = self.position.max(seen.position);
    }

    fn remembered(&self) -> LastSeenDisk {
        LastSeenDisk { storage_id: self.storage_id, ceiling: self.ceiling, position: self.position }
    }
}

/// Everything remembered, per node. The entries of the voters fit into the node header.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PeerDiskRecords {
    peers: BTreeMap<NodeId, PeerRecord>,
    /// The protocol level that every peer has to speak: the highest that this disk has known. The node header has a field for it.
    #[serde(skip)]
    pub required: ProtocolLevel,
}

impl PeerDiskRecords {
    /// Checks the figures that `node` sent *in its hello* against those seen before.
    ///
    /// Only a hello can show that a disk has lost data, because it comes from the process at the other end of a live
    /// connection. Figures that travel through other nodes may be old, and go to [`PeerDiskRecords::raise`].
    pub fn observe(&mut self, node: &NodeId, seen: &DiskReport) -> Observed {
        let Some(record) = self.peers.get_mut(node) else {
            self.peers.insert(node.clone(), PeerRecord::new(seen));
            return Observed { standing: VoteEligibility::Good, changed_durably: true };
        };
        if let Some(reason) = record.data_loss.clone() {
            return Observed { standing: VoteEligibility::Forgot { reason }, changed_durably: false };
        }
        // Lower figures from the same process and disk were merely delayed, and prove no loss.
        let is_same_run = record.run == Some(seen.run) && record.storage_id == seen.storage_id;
        let loss = if is_same_run { None } else { describe_loss(&record.remembered(), seen) };
        let Some(loss) = loss else {
            record.raise(seen);
            return Observed { standing: VoteEligibility::Good, changed_durably: false };
        };
        let reason = format!("{node} came back with {loss}: it has forgotten what it promised");
        record.data_loss = Some(reason.clone());
        Observed { standing: VoteEligibility::Forgot { reason }, changed_durably: true }
    }

    /// Sets the disk that `node` is expected to have, as the cluster's configuration names it, whatever it had before. Returns true if that
    /// is new information, which must be made durable.
    pub fn set_expected_disk(&mut self, node: &NodeId, disk: StorageId) -> bool {
        if self.peers.get(node).is_some_and(|record| record.storage_id == disk) {
            return false;
        }
        let unseen = PeerRecord {
            storage_id: disk,
            ceiling: Ballot::ZERO,
            position: 0,
            run: None,
            data_loss: None,
            version: None,
        };
        self.peers.insert(node.clone(), unseen);
        true
    }

    /// Takes figures that `node` spread by gossip. They may be older than its hello, so they can only raise what is
    /// remembered, and never count as a sign of lost data. Harmless for an unknown node or directory.
    pub fn raise(&mut self, node: &NodeId, seen: &DiskReport) {
        let Some(record) = self.peers.get_mut(node) else { return };
        // Figures of another run count only if neither is lower. Otherwise their run would be remembered, and `observe` would take the
        // hello of a rolled-back disk for a delayed one.
        let is_same_run = record.run == Some(seen.run);
        let is_nothing_lower = seen.ceiling >= record.ceiling && seen.position >= record.position;
        if record.data_loss.is_none() && record.storage_id == seen.storage_id && (is_same_run || is_nothing_lower) {
            record.raise(seen);
        }
    }

    /// Learns that `node` has voted from this disk at this ballot, so its ceiling is at least that. This detects even a very
    /// short rollback, to a point after the node last reported its figures.
    pub fn record_vote(&mut self, node: &NodeId, disk: StorageId, at: Ballot) {
        if let Some(record) = self.peers.get_mut(node)
            && record.data_loss.is_none()
            && record.storage_id == disk
        {
            record.ceiling = record.ceiling.max(at);
        }
    }

    /// Notes the protocol version in a hello of `node` from this disk. Returns true if the version is new, and must be made durable.
    pub fn record_version(&mut self, node: &NodeId, disk: StorageId, seen: SeenVersion) -> bool {
        let Some(record) = self.peers.get_mut(node).filter(|record| record.storage_id == disk) else { return false };
        let previous = record.version.replace(seen);
        previous.map(SeenVersion::version) != Some(seen.version())
    }

    /// A copy with only the nodes for which `keep` is true.
    pub fn filtered(&self, keep: impl Fn(&NodeId) -> bool) -> Self {
        let kept = self.peers.iter().filter(|(node, _)| keep(node));
        Self { peers: kept.map(|(node, record)| (node.clone(), record.clone())).collect(), required: self.required }
    }

    /// The disk of `node`, and the protocol version that its last hello showed.
    pub fn version_of(&self, node: &NodeId) -> Option<(StorageId, SeenVersion)> {
        self.peers.get(node).and_then(|record| Some((record.storage_id, record.version?)))
    }

    /// Whether the votes of `node` count. They do for a node that was never seen.
    #[must_use]
    pub fn vote_eligibility(&self, node: &NodeId) -> VoteEligibility {
        match self.peers.get(node).and_then(|record| record.data_loss.clone()) {
            Some(reason) => VoteEligibility::Forgot { reason },
            None => VoteEligibility::Good,
        }
    }

    /// What to send to `node` in our hello, so that it learns whether it has lost data. For a node that has, these are
    /// still its figures from before the loss.
    #[must_use]
    pub fn remembered(&self, node: &NodeId) -> Option<LastSeenDisk> {
        self.peers.get(node).map(PeerRecord::remembered)
    }
}

/// Judges this node's own disk by what a peer remembers of it. `mine` is read from this node's disk state after the
/// peer's hello arrived.
#[must_use]
pub fn own_vote_eligibility(mine: &DiskReport, remembered: &LastSeenDisk) -> VoteEligibility {
    match describe_loss(remembered, mine) {
        Some(loss) => {
            VoteEligibility::Forgot { reason: format!("this node has {loss}: it has forgotten what it promised") }
        }
        None => VoteEligibility::Good,
    }
}

/// Describes what `now` lacks compared with the earlier figures. `None` if it lacks nothing.
fn describe_loss(before: &LastSeenDisk, now: &DiskReport) -> Option<String> {
    if before.storage_id != now.storage_id {
        return Some(format!("storage id {} where it had {}", now.storage_id, before.storage_id));
    }
    if now.ceiling < before.ceiling {
        return Some(format!("clock ceiling {} where it had {}", now.ceiling, before.ceiling));
    }
    if now.position < before.position {
        return Some(format!("journal position {} where it had {}", now.position, before.position));
    }
    None
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Regression: a snapshot from a second earlier was restored and voted, because the disk had reported no figures since.
    #[test]
    fn a_rollback_to_before_a_vote_is_detected() {
        let (mut memory, node) = (PeerDiskRecords::default(), NodeId::parse("v").unwrap());
        let figures =
            |run, ceiling| DiskReport { storage_id: StorageId(1), run, ceiling: Ballot(ceiling), position: 4 };
        assert_eq!(memory.observe(&node, &figures(1, 100)).standing, VoteEligibility::Good);
        memory.record_vote(&node, StorageId(2), Ballot(900));
        assert_eq!(
            memory.observe(&node, &figures(2, 100)).standing,
            VoteEligibility::Good,
            "a vote from another disk must not count"
        );
        memory.record_vote(&node, StorageId(1), Ballot(150));
        // Only the vote shows that the ceiling had reached 150. A restart with 149 is a loss, after which votes raise nothing.
        let mut other = memory.clone();
        assert!(matches!(other.observe(&node, &figures(3, 149)).standing, VoteEligibility::Forgot { .. }));
        other.record_vote(&node, StorageId(1), Ballot(900));
        assert_eq!(other.remembered(&node).unwrap().ceiling, Ballot(150), "votes must raise nothing after a loss");
        // A restart with 150 is sound, and an older vote does not lower the ceiling.
        assert_eq!(memory.observe(&node, &figures(4, 150)).standing, VoteEligibility::Good);
        memory.record_vote(&node, StorageId(1), Ballot(120));
        assert_eq!(memory.remembered(&node).unwrap().ceiling, Ballot(150), "an older vote must not lower the ceiling");
    }

    fn b() -> NodeId {
        NodeId::parse("b").unwrap()
    }

    fn figures(storage_id: u64, run: u64, ceiling: i64, position: u64) -> DiskReport {
        DiskReport { storage_id: StorageId(storage_id), run, ceiling: Ballot(ceiling), position }
    }

    fn is_good(standing: &VoteEligibility) -> bool {
        *standing == VoteEligibility::Good
    }

    /// As if this node had crashed and read its memory back.
    fn reread(memory: &PeerDiskRecords) -> PeerDiskRecords {
        rmp_serde::from_slice(&rmp_serde::to_vec_named(memory).unwrap()).unwrap()
    }

    #[test]
    fn a_new_node_may_vote_once_its_figures_are_stored() {
        let mut memory = PeerDiskRecords::default();
        assert_eq!(memory.remembered(&b()), None);
        let seen = memory.observe(&b(), &figures(1, 1, 10, 10));
        assert!(is_good(&seen.standing) && seen.changed_durably);
        let again = memory.observe(&b(), &figures(1, 2, 12, 10));
        assert!(is_good(&again.standing) && !again.changed_durably);
        let remembered = LastSeenDisk { storage_id: StorageId(1), ceiling: Ballot(12), position: 10 };
        assert_eq!(memory.remembered(&b()), Some(remembered));
    }

    #[test]
    fn a_loss_of_data_is_detected_by_each_of_the_three_figures() {
        let cases = [
            (figures(2, 9, 99, 99), "storage id"),
            (figures(1, 9, 9, 10), "clock ceiling 9"),
            (figures(1, 9, 10, 9), "journal position 9"),
        ];
        for (rolled_back, expected_text) in cases {
            let mut memory = PeerDiskRecords::default();
            let _ = memory.observe(&b(), &figures(1, 1, 10, 10));
            for mut memory in [reread(&memory), memory] {
                let seen = memory.observe(&b(), &rolled_back);
                let VoteEligibility::Forgot { reason } = seen.standing else {
                    panic!("the loss in {rolled_back:?} was not detected")
                };
                assert!(reason.contains(expected_text) && seen.changed_durably, "{reason}");
            }
        }
    }

    #[test]
    fn a_node_is_judged_afresh_on_the_disk_that_the_configuration_names() {
        let mut memory = PeerDiskRecords::default();
        let _ = memory.observe(&b(), &figures(1, 1, 10, 10));
        let lost = memory.observe(&b(), &figures(2, 2, 1, 1));
        assert!(
            !is_good(&lost.standing)
                && memory.set_expected_disk(&b(), StorageId(2))
                && !memory.set_expected_disk(&b(), StorageId(2))
        );
        assert!(is_good(&memory.observe(&b(), &figures(2, 2, 1, 1)).standing));
        assert!(!is_good(&memory.observe(&b(), &figures(1, 1, 10, 10)).standing), "the replaced disk must be refused");
    }

    /// Regression: if the expected disk had never been seen, whichever disk connected first was accepted.
    #[test]
    fn a_node_never_seen_must_come_with_the_disk_that_is_expected() {
        let mut memory = PeerDiskRecords::default();
        assert!(memory.set_expected_disk(&b(), StorageId(2)), "a new expected disk must be made durable");
        assert!(is_good(&memory.clone().observe(&b(), &figures(2, 1, 1, 1)).standing));
        assert!(!is_good(&memory.observe(&b(), &figures(1, 1, 10, 10)).standing));
    }

    #[test]
    fn a_loss_of_data_is_remembered_despite_restarts_and_higher_figures() {
        let mut memory = PeerDiskRecords::default();
        let _ = memory.observe(&b(), &figures(1, 1, 10, 10));
        let _ = memory.observe(&b(), &figures(1, 2, 5, 5));
        for mut memory in [reread(&memory), memory] {
            memory.raise(&b(), &figures(1, 2, 50, 50));
            let seen = memory.observe(&b(), &figures(1, 2, 99, 99));
            assert!(!is_good(&seen.standing) && !seen.changed_durably);
            assert!(!is_good(&memory.vote_eligibility(&b())));
            assert_eq!(
                memory.remembered(&b()).unwrap().ceiling,
                Ballot(10),
                "the figures from before the loss must be kept"
            );
        }
    }

    #[test]
    fn delayed_figures_are_not_taken_for_a_loss_of_data() {
        let mut memory = PeerDiskRecords::default();
        let _ = memory.observe(&b(), &figures(1, 2, 10, 10));
        // Gossip of the run before, or of the directory before, overtaken by the hello.
        memory.raise(&b(), &figures(1, 1, 7, 7));
        memory.raise(&b(), &figures(3, 1, 70, 70));
        assert_eq!(memory.remembered(&b()).unwrap().ceiling, Ballot(10));
        // A hello made before the gossip that overtook it.
        memory.raise(&b(), &figures(1, 2, 20, 20));
        assert!(is_good(&memory.observe(&b(), &figures(1, 2, 15, 15)).standing));
        // Here the gossip belongs to a run that we have had no hello of.
        memory.raise(&b(), &figures(1, 3, 30, 30));
        assert!(is_good(&memory.observe(&b(), &figures(1, 3, 25, 25)).standing));
        assert_eq!(memory.remembered(&b()).unwrap().position, 30);
        // Gossip of a new run also counts if only one figure is higher, and the other is unchanged.
        memory.raise(&b(), &figures(1, 4, 30, 40));
        assert_eq!(memory.remembered(&b()).unwrap().position, 40);
        memory.raise(&b(), &figures(1, 5, 50, 40));
        assert_eq!(memory.remembered(&b()).unwrap().ceiling, Ballot(50));
        // Gossip with any lower figure is ignored, so its run does not excuse the hello of a rolled-back disk.
        for rolled_back in [figures(1, 6, 5, 5), figures(1, 6, 99, 5), figures(1, 6, 5, 99)] {
            let mut memory = memory.clone();
            memory.raise(&b(), &rolled_back);
            assert!(!is_good(&memory.observe(&b(), &rolled_back).standing), "{rolled_back:?}");
        }
    }

    #[test]
    fn a_node_learns_of_its_own_loss() {
        let remembered = LastSeenDisk { storage_id: StorageId(1), ceiling: Ballot(10), position: 10 };
        assert!(is_good(&own_vote_eligibility(&figures(1, 1, 10, 10), &remembered)));
        assert!(is_good(&own_vote_eligibility(&figures(1, 1, 11, 12), &remembered)));
        for lost in [figures(2, 1, 11, 11), figures(1, 1, 9, 11), figures(1, 1, 11, 9)] {
            assert!(!is_good(&own_vote_eligibility(&lost, &remembered)), "{lost:?}");
        }
    }

    proptest! {
        /// A sound node is never accused, however it restarts, in whatever order hellos and gossip of one run arrive, and whenever gossip
        /// of earlier runs arrives. Once its disk is rolled back behind what was heard, it is always accused.
        #[test]
        fn sound_disks_are_never_accused_and_rolled_back_ones_always(
            runs in prop::collection::vec(
                prop::collection::vec((0_i64..20, 0_u64..20, any::<bool>()), 1..6), 1..6
            ),
            late_gossip in prop::collection::vec(any::<prop::sample::Index>(), 0..8),
            rolled_back_by in 1_u64..5,
        ) {
            let mut memory = PeerDiskRecords::default();
            let (mut ceiling, mut position) = (100, 100);
            let mut sent = vec![];
            // Each report of a run is: how far ceiling and position are above the run's start, and whether it comes in a hello.
            for (run, reports) in runs.iter().enumerate() {
                let (start_ceiling, start_position) = (ceiling, position);
                for &(ceiling_delta, position_delta, by_hello) in reports {
                    // Any durable value of this run, in any order.
                    let seen = figures(1, run as u64, start_ceiling + ceiling_delta, start_position + position_delta);
                    (ceiling, position) = (ceiling.max(seen.ceiling.0), position.max(seen.position));
                    sent.push(seen);
                    if by_hello || sent.len() == 1 {
                        prop_assert!(is_good(&memory.observe(&b(), &seen).standing));
                    } else {
                        memory.raise(&b(), &seen);
                    }
                }
                for late in &late_gossip {
                    memory.raise(&b(), late.get(&sent));
                }
                if run % 2 == 1 {
                    memory = reread(&memory);
                }
            }
            let heard = memory.remembered(&b()).unwrap();
            let rolled_back = figures(1, u64::MAX, ceiling, heard.position - rolled_back_by);
            prop_assert!(!is_good(&memory.observe(&b(), &rolled_back).standing));
        }
    }
}
