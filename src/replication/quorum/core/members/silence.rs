//! Finds the voters that are *silent*: for too long they have been out of reach, or have not answered since a probe. Fresh reads are refused,
//! or fall back to this node's copy, while the others are no majority.
//!
//! Any answer counts, so a voter with a long queue is not silent. Nor is one that has announced a long step.
//! Probes are sent only while reads wait.

use std::collections::BTreeSet;
use std::time::Duration;

use super::peer::LinkState;
use super::{Files, Members};
use crate::clock::Now;
use crate::cluster::membership::Member;
use crate::replication::peer_protocol::PeerMessage;
use crate::timers::COUNTED_GAP_MAX;
use crate::timers::LONG_STEP_VALID_FOR;
use crate::timers::VOTER_SILENT_AFTER;
use crate::types::Ballot;

/// A step of so many bytes, with a kibibyte for each key, may take a good part of `VOTER_SILENT_AFTER`.
const LONG_STEP_BYTES_MIN: usize = 8 << 20;

/// A voter that is waited for.
pub(super) struct AwaitedVoter {
    /// When it was first probed. `None` if it is out of reach.
    probed_at: Option<Duration>,
    updated_at: Duration,
    waited: Duration,
    is_silent: bool,
}

impl AwaitedVoter {
    fn new(now: Now, probed_at: Option<Duration>) -> Self {
        Self { probed_at, updated_at: now.monotonic, waited: Duration::ZERO, is_silent: false }
    }
}

impl Members {
    /// Has calls avoid the proposer of this ballot until it answers a ping.
    pub(crate) fn suspect_proposer(&self, ballot: Ballot) {
        if let Some(peer) = self.peers.get(&ballot.slot().replica()).filter(|peer| peer.is_connected()) {
            self.handles.liveness.on_silent(&peer.node);
        }
    }

    /// Called before a step of a transaction, with its processing cost.
    pub(crate) fn announce_if_long_step(&self, now: Now, bytes: usize) {
        if bytes >= LONG_STEP_BYTES_MIN {
            for to in self.connected_slots() {
                self.send_at_once(now, to, PeerMessage::LongStep);
            }
        }
    }

    pub(crate) fn on_long_step(&mut self, now: Now, from: usize) {
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.long_step_until = now.monotonic + LONG_STEP_VALID_FOR;
        }
    }

    /// Probes the voters that are not waited for yet.
    pub(crate) fn probe_voters(&mut self, now: Now) {
        let others = self.other_voters().map(|(slot, _)| slot);
        for slot in others.filter(|slot| !self.awaited_voters.contains_key(slot)).collect::<Vec<_>>() {
            self.awaited_voters.insert(slot, AwaitedVoter::new(now, Some(now.monotonic)));
            self.send_at_once(now, slot, PeerMessage::Probe);
        }
    }

    /// Repeats the unanswered probes, which a full queue or another epoch may have dropped.
    pub(crate) fn repeat_probes(&mut self, now: Now) {
        self.update_silence(now);
        let probed = self.awaited_voters.iter().filter(|(_, voter)| voter.probed_at.is_some());
        for (slot, _) in probed {
            self.send_at_once(now, *slot, PeerMessage::Probe);
        }
    }

    pub(crate) fn on_probe(&self, now: Now, from: usize) {
        if self.active_slot().is_some() {
            self.send_at_once(now, from, PeerMessage::ProbeAnswer);
        }
    }

    /// Whether a voter is about to become silent, so that the fast timer is needed.
    pub(crate) fn awaits_voters(&self) -> bool {
        self.awaited_voters.values().any(|voter| !voter.is_silent)
    }

    /// Whether any input may change what [`Self::update_silence`] has published.
    pub(crate) fn may_change_silence(&self) -> bool {
        self.lacks_majority || self.awaits_voters()
    }

    /// Whether a majority is connected, but this node cannot ask it yet: it has no slot, or is still saving what it knows of their disks.
    pub(crate) fn is_about_to_ask(&self, files: &Files) -> bool {
        let is_coming = |voter: &Member| match self.me {
            None => self.connected.contains_key(&voter.node),
            Some(_) => {
                self.peers.get(&voter.slot_index()).is_some_and(|peer| matches!(peer.link, LinkState::AwaitingSave(_)))
            }
        };
        let coming: BTreeSet<usize> =
            self.membership().voters().filter(|voter| is_coming(voter)).map(Member::slot_index).collect();
        // Neither a slot nor a save would reach a disk that has failed or is full.
        if coming.is_empty() || self.fenced.is_some() || files.disk_full_error().is_some() {
            return false;
        }
        let (quorums, reachable) = (self.membership().quorums(), self.reachable());
        let can_ask = self.me.is_some() && quorums.is_met(|slot| reachable.contains(&slot));
        !can_ask && quorums.is_met(|slot| reachable.contains(&slot) || coming.contains(&slot))
    }

    pub(crate) fn update_silence(&mut self, now: Now) {
        let may_ask = self.active_slot().is_some() && !self.is_too_far_ahead();
        let mut before = std::mem::take(&mut self.awaited_voters);
        let still_awaited = |member: &Member| {
            let (slot, voter) = (member.slot_index(), before.remove(&member.slot_index()));
            let mut voter = if may_ask && (self.me == Some(slot) || self.peer_can_vote(slot)) {
                let peer = self.peers.get(&slot)?;
                let voter = voter.filter(|voter| peer.answered_at < voter.probed_at)?;
                if now.monotonic < peer.long_step_until { AwaitedVoter::new(now, voter.probed_at) } else { voter }
            } else {
                AwaitedVoter { probed_at: None, ..voter.unwrap_or_else(|| AwaitedVoter::new(now, None)) }
            };
            voter.waited += now.monotonic.saturating_sub(voter.updated_at).min(COUNTED_GAP_MAX);
            voter.updated_at = now.monotonic;
            if !voter.is_silent && voter.waited >= VOTER_SILENT_AFTER {
                let link = self.handles.transport.links().into_iter().find(|link| link.node == member.node);
                voter.is_silent = link.is_none_or(|link| voter.waited >= VOTER_SILENT_AFTER + link.round_trip);
            }
            Some((slot, voter))
        };
        self.awaited_voters = self.membership().voters().filter_map(still_awaited).collect();
        let silent: BTreeSet<_> =
            self.awaited_voters.iter().filter(|(_, voter)| voter.is_silent).map(|(slot, _)| *slot).collect();
        self.lacks_majority = !self.membership().has_majority_of_every_shard(|slot| !silent.contains(&slot));
        self.handles.fresh.set_silent(self.lacks_majority.then_some(silent));
    }
}
