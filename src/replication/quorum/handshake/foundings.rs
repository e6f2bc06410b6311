//! Keeps nodes of other foundings out, and notices when this node is an observer whose cluster was founded anew. The rules are in
//! `cluster/identity.rs`.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::sync::watch;

use super::{HandshakeState, NodeHandshake};
use crate::cluster::hello::LocalNode;
use crate::cluster::identity::{
    FoundingId, FoundingMatch, FoundingMismatch, IdentifiedHello, OWN_VOTER_AWAITED_FOR, check_founding,
};
use crate::cluster::membership::Membership;
use crate::types::NodeId;

/// A connection comes about within this time of its hello, or not at all.
const CONNECTS_WITHIN: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(super) struct FoundingState {
    /// The id in this node's copy of the register.
    pub(super) id: watch::Sender<Option<FoundingId>>,
    /// While this node has none: the founding that it is joining, and which of its nodes it admitted last, and when.
    joining: Option<(FoundingId, NodeId, Duration)>,
    /// The peers that were admitted before both nodes belonged to a cluster.
    pub(super) undecided: BTreeSet<NodeId>,
    /// When this observer first met its voters' successors, since it was last connected to a voter of its own.
    met_successors_at: Option<Duration>,
    is_superseded: watch::Sender<bool>,
}

impl HandshakeState {
    /// Fails if the peer is, or may be, of another founding. `now` is monotonic.
    pub(super) fn check_founding(
        &mut self,
        now: Duration,
        ours: &IdentifiedHello,
        theirs: &IdentifiedHello,
    ) -> Result<FoundingMatch, FoundingMismatch> {
        let checked = check_founding(&self.local.membership, ours, theirs);
        let has_split = || {
            // Flushes raise the epoch of a cluster that has never had another voter.
            let mut ours = ours.clone();
            ours.hello.epoch = self.local.membership.placement_epoch();
            ours.has_split_from(theirs)
        };
        if checked.is_err() && has_split() {
            let (us, voter) = (&ours.hello.node, &theirs.hello.node);
            self.reported_data_loss.get_or_insert_with(|| {
                format!(
                    "{us} began a second cluster on an empty disk, while {voter} still votes in the first: to join that, move the \
                     data directory of {us} away, with the writes that it took meanwhile, and restart it"
                )
            });
        }
        if checked.is_err() && !self.is_or_reaches_voter() && self.local.membership.is_succeeded_by(&theirs.hello) {
            let since = *self.founding.met_successors_at.get_or_insert(now);
            self.founding.is_superseded.send_replace(now >= since + OWN_VOTER_AWAITED_FOR);
        }
        let Some(id) = theirs.founding.filter(|_| checked == Ok(FoundingMatch::Undecided)) else { return checked };
        // A new node that reaches two foundings would carry rows from one to the other. So it keeps to the first, while that answers.
        let node = theirs.hello.node.clone();
        match &self.founding.joining {
            Some((first, by, at))
                if *first != id && (self.connected.contains_key(by) || now < *at + CONNECTS_WITHIN) =>
            {
                Err(FoundingMismatch::Other { node, us: self.local.node.clone(), theirs: Some(id), ours: Some(*first) })
            }
            Some((_, by, _)) if self.connected.contains_key(by) => checked,
            _ => {
                self.founding.joining = Some((id, node, now));
                checked
            }
        }
    }

    fn is_or_reaches_voter(&self) -> bool {
        let LocalNode { node, membership, .. } = &self.local;
        membership.voters().any(|voter| voter.node == *node || self.connected.contains_key(&voter.node))
    }

    /// A node stays with its founding as long as a voter of that is left.
    pub(super) fn stay_if_voter_is_left(&mut self) {
        if self.founding.met_successors_at.is_some() && self.is_or_reaches_voter() {
            self.founding.met_successors_at = None;
            self.founding.is_superseded.send_replace(false);
        }
    }
}

impl NodeHandshake {
    pub(crate) fn founding_id(&self) -> Option<FoundingId> {
        *self.state.lock().founding.id.borrow()
    }

    pub(crate) fn watch_founding_id(&self) -> watch::Receiver<Option<FoundingId>> {
        self.state.lock().founding.id.subscribe()
    }

    pub(crate) fn set_founding_id(&self, id: Option<FoundingId>) {
        self.state.lock().founding.id.send_replace(id);
    }

    /// True while this node is an observer whose voters are gone, and another founding has taken their names.
    pub(crate) fn superseded(&self) -> watch::Receiver<bool> {
        self.state.lock().founding.is_superseded.subscribe()
    }

    /// Whether a configuration from `peer` shows that the two nodes may have joined different foundings since they connected.
    pub(in crate::replication::quorum) fn has_diverged_from(&self, peer: &NodeId, configuration: &[u8]) -> bool {
        let state = self.state.lock();
        if !state.founding.undecided.contains(peer) {
            return false;
        }
        let LocalNode { node, membership: own, .. } = &state.local;
        let Ok(theirs) = Membership::decode(configuration) else { return false };
        if own.is_stored() {
            return !theirs.shares_disk_with(own);
        }
        // As in the hello, a voter on a new disk learns of no cluster from an observer, unless it is a member there.
        let has_voters_name = |name| own.has_vote(name) || theirs.has_vote(name);
        has_voters_name(node) && !has_voters_name(peer) && theirs.slot_of(node, state.own_disk.storage_id).is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::hello::{Hello, PROTOCOL_VERSIONS};
    use crate::replication::journal::{Journal, JournalConfig};
    use crate::replication::quorum::tests::paused;
    use crate::transport::Handshake as _;
    use crate::types::{Ballot, StorageId};

    const NO_FOUNDING: u64 = 0;

    /// A node of a founding whose voters are a, b and c, and whose observer is x. All its disks have its id.
    fn node(name: &str, founding: u64) -> NodeHandshake {
        let (dir, disk) = (tempfile::tempdir().unwrap(), StorageId(founding));
        let (journal, _) = Journal::open(JournalConfig::at(dir.path()), founding).unwrap();
        let [node, observer, voters @ ..] = [name, "x", "a", "b", "c"].map(|name| NodeId::parse(name).unwrap());
        let membership = Membership::epoch_one(voters.to_vec()).unwrap();
        let founded = membership.with_disks(|_| Some(disk)).register(&observer, disk).unwrap().unwrap();
        let local = LocalNode { versions: PROTOCOL_VERSIONS, cluster: "blue".to_owned(), node, membership };
        let handshake = NodeHandshake::new(local, journal.header(), Ballot::ZERO, 1, paused::clock());
        if founding != NO_FOUNDING {
            handshake.set_membership(founded);
            handshake.set_founding_id(Some(FoundingId(founding)));
        }
        handshake
    }

    fn connects(node: &NodeHandshake, peer: &NodeHandshake) -> bool {
        let hello = peer.hello(&node.node());
        let checked = node.check(&peer.node(), &hello);
        checked.map(|()| node.on_connected(&peer.node(), &Hello::decode(&hello).unwrap())).is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_observer_that_reaches_none_of_its_voters_gives_way() {
        let (observer, voter, successor) = (node("x", 1), node("b", 1), node("a", 2));
        let gives_way = async |node: &NodeHandshake| {
            assert!(!connects(node, &successor) && !*node.superseded().borrow());
            tokio::time::sleep(OWN_VOTER_AWAITED_FOR).await;
            assert!(!connects(node, &successor));
            *node.superseded().borrow()
        };
        assert!(!gives_way(&voter).await && gives_way(&observer).await);
        assert!(connects(&observer, &voter) && !gives_way(&observer).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_node_joins_one_founding_at_a_time() {
        let (new, first, second) = (node("y", NO_FOUNDING), node("a", 1), node("b", 2));
        assert!(connects(&new, &first));
        tokio::time::sleep(CONNECTS_WITHIN).await;
        assert!(!connects(&new, &second));
        new.on_disconnected(&first.node());
        assert!(connects(&new, &second));

        let other = node("z", NO_FOUNDING);
        assert!(connects(&new, &other));
        new.set_membership(second.membership());
        assert_eq!(
            [first, second].map(|of| new.has_diverged_from(&other.node(), &of.membership().encode())),
            [true, false]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_a_voter_has_only_met_is_refused_once_it_has_another_configuration() {
        for (founding, is_admitted) in [(1, false), (2, true)] {
            let (voter, new) = (node("a", 2), node("y", NO_FOUNDING));
            assert!(connects(&voter, &new) && connects(&new, &voter));
            new.set_membership(node("x", founding).membership());
            assert_eq!([connects(&voter, &new), connects(&new, &voter)], [is_admitted; 2]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_recovered_voter_with_a_second_id_admits_only_its_former_members() {
        let survivor = node("a", 1);
        survivor.set_membership(survivor.membership().with_sole_voter(&survivor.node(), survivor.disk_id()).unwrap());
        survivor.set_founding_id(Some(FoundingId(7)));
        for (name, founding) in [("b", 2), ("x", 2), ("b", 1), ("x", 1)] {
            let peer = node(name, founding);
            assert_eq!([connects(&survivor, &peer), connects(&peer, &survivor)], [founding == 1; 2], "{name}");
        }
        assert_eq!(survivor.reported_data_loss(), None);
    }
}
