//! Builds this node's *hello*, the first message on a connection, and checks the peer's.

use bytes::Bytes;

use super::{HandshakeState, NodeHandshake};
use crate::cluster::hello::{self, Hello, LocalNode, PROTOCOL_VERSIONS, Refusal, Versions};
use crate::cluster::identity::{FoundingMatch, IdentifiedHello};
use crate::cluster::memory::{VoteEligibility, own_vote_eligibility};
use crate::replication::wire;
use crate::transport;
use crate::types::NodeId;

impl transport::Handshake for NodeHandshake {
    fn hello(&self, peer: &NodeId) -> Bytes {
        let state = self.state.lock();
        let now = self.clock.now();
        let hello = state.hello_for(peer, self.boot, now.wall);
        match state.reading {
            Some((reading, at)) => wire::with_reading(&hello.encode(), reading.after(now.monotonic.saturating_sub(at))),
            None => hello.encode(),
        }
    }

    fn check(&self, peer: &NodeId, hello: &[u8]) -> Result<(), String> {
        let theirs = Hello::decode(hello).map_err(|bad| bad.to_string())?;
        let mut state = self.state.lock();
        state.check_versions(peer, theirs.versions)?;
        let now = self.clock.now();
        let ours = state.hello_for(peer, self.boot, now.wall);
        let theirs = IdentifiedHello::read(theirs, hello, state.own_disk.storage_id);
        // Another founding explains other voters, slots and disks, so it is looked for first. `admit` refuses other clusters and names.
        let founding = (theirs.hello.cluster == ours.hello.cluster && theirs.hello.node == *peer)
            .then(|| state.check_founding(now.monotonic, &ours, &theirs).map_err(|mismatch| mismatch.to_string()))
            .transpose()?;
        state.admit(peer, &theirs.hello)?;
        if founding == Some(FoundingMatch::Same) {
            state.founding.undecided.remove(peer);
        } else {
            state.founding.undecided.insert(peer.clone());
        }
        // An observer that has yet to join may remember a disk of another founding.
        if founding == Some(FoundingMatch::Same) || theirs.has_voters_name(&ours) {
            state.check_own_disk(peer, &theirs.hello);
        }
        state.check_peer_disk(peer, &theirs.hello);
        Ok(())
    }

    /// A release that is too old may refuse first, with advice that does not hold for this one.
    fn explain_refusal(&self, peer: &NodeId, reason: &str) -> String {
        let state = self.state.lock();
        let too_old = versions_of_refuser(peer, reason).filter(|theirs| theirs.max < state.local.versions.min);
        too_old.and_then(|theirs| state.check_versions(peer, theirs).err()).unwrap_or_else(|| reason.to_owned())
    }
}

/// The versions that `peer` speaks, if its `reason` is a [`Refusal::NoCommonVersion`]. Every release begins that with the same words.
fn versions_of_refuser(peer: &NodeId, reason: &str) -> Option<Versions> {
    let (_, rest) = reason.split_once(&format!(", {peer} speaks "))?;
    let (min, max) = rest.split_once(':')?.0.split_once(" to ")?;
    Some(Versions { min: min.parse().ok()?, max: max.parse().ok()? })
}

impl HandshakeState {
    fn hello_for(&self, peer: &NodeId, boot: u64, wall: i64) -> IdentifiedHello {
        let hello = Hello {
            versions: self.local.versions,
            cluster: self.local.cluster.clone(),
            node: self.local.node.clone(),
            boot,
            slot: self.slot(),
            epoch: self.local.membership.epoch(),
            voters: self.local.membership.old_voter_names(),
            replication_factor: self.local.membership.current_placement().replication_factor,
            wall,
            storage_id: self.own_disk.storage_id,
            run: self.own_disk.run,
            ceiling: self.own_disk.ceiling,
            position: self.own_disk.position,
            is_new: self.is_new_founder(),
            remembered: self.memory.remembered(peer),
        };
        IdentifiedHello::new(hello, peer, &self.local.membership, *self.founding.id.borrow())
    }

    /// Fails unless the peer speaks one of this node's versions. It comes first, so that such a peer's hello changes nothing here.
    fn check_versions(&self, peer: &NodeId, theirs: Versions) -> Result<(), String> {
        let (LocalNode { versions: ours, cluster, node: us, .. }, level) = (&self.local, self.memory.required);
        if (PROTOCOL_VERSIONS.min..level.0).contains(&theirs.max) {
            return Err(format!(
                "{peer} speaks protocol versions {theirs}, and cluster {cluster:?} is at protocol level {level} for good: upgrade {peer}"
            ));
        }
        if ours.common(theirs).is_none() {
            return Err(
                Refusal::NoCommonVersion { node: peer.clone(), us: us.clone(), theirs, ours: *ours }.to_string()
            );
        }
        Ok(())
    }

    /// Fails, with the reason, if the peer must not connect.
    fn admit(&self, peer: &NodeId, theirs: &Hello) -> Result<(), String> {
        hello::check_hello(&self.local, theirs, peer).map_err(|refusal| refusal.to_string())?;
        self.check_capacity_for(peer)?;
        if self.connected.get(peer).is_some_and(|connected| connected.disk != theirs.storage_id) {
            // Two nodes that run under one name would keep replacing each other forever.
            return Err(Refusal::Twin { node: peer.clone(), us: self.local.node.clone() }.to_string());
        }
        Ok(())
    }

    /// Compares this node's disk with what the peer remembers of it. If the disk falls short of that, it has lost data.
    fn check_own_disk(&mut self, peer: &NodeId, theirs: &Hello) {
        if let Some(seen) = theirs.remembered
            && let VoteEligibility::Forgot { reason } = own_vote_eligibility(&self.own_disk, &seen)
        {
            let report = format!("{peer} says: {reason}");
            if seen.storage_id == self.own_disk.storage_id {
                self.reported_data_loss.get_or_insert(report);
            } else {
                // The peer knew this node with another disk, whose promises this disk does not know.
                self.replaces_earlier_disk.get_or_insert(report);
            }
        }
    }

    /// Compares the peer's disk with what this node remembers of it, and records its figures.
    fn check_peer_disk(&mut self, peer: &NodeId, theirs: &Hello) {
        if self.local.membership.newest_disk(peer).is_some_and(|known| known != theirs.storage_id) {
            // This is not the disk that the configuration names, so it has no vote and needs no check.
            return;
        }
        if theirs.is_new && self.is_new_founder() {
            // Neither node has promised anything yet, so a disk that was lost before the cluster is founded does no
            // harm.
            return;
        }
        // A peer whose disk has lost state may connect, so that it learns of the problem. Its votes do not count.
        let observed = self.memory.observe(peer, &theirs.disk_report());
        self.must_save_memory |= observed.changed_durably && self.local.membership.has_vote(peer);
    }
}
