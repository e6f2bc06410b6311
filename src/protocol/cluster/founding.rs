//! Whether a new cluster is to be founded. Pure: no tokio, no I/O, no clocks, no randomness.
//!
//! The *first voters* are those in the configuration file. A voter that starts on a new, empty disk cannot tell whether the cluster is
//! new or its old disk was lost. A majority of such disks would agree among themselves, and know nothing of what was acknowledged. So none
//! votes until it has a stored configuration that names its disk. The first one is written only if all first voters are on new disks:
//!
//! ```text
//!   all first voters are connected and new ──► the first of them stores all their disks ──► sends that to the others
//!   a node has the configuration           ──► sends it: a node that is not in it registers as a member
//! ```

use std::fmt;

use super::membership::{Member, Membership, names};
use crate::types::{NodeId, StorageId};

/// What a first voter on a new disk is to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Founding {
    /// Store this configuration and announce it: the cluster is new.
    Found(Membership),
    /// Wait until all of these are connected and new, or until a peer sends the configuration.
    Meet(Vec<NodeId>),
    /// Wait for this node, which stores the configuration once it is connected to all first voters.
    LeftTo(NodeId),
}

impl fmt::Display for Founding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Found(_) => f.write_str("all first voters are connected, and begin a new one"),
            Self::LeftTo(founder) => write!(f, "waiting for {founder}, which begins a new one"),
            Self::Meet(missing) => write!(f, "waiting for {}, or for a node that knows one", names(missing)),
        }
    }
}

/// Decides what `me`, a node and its disk, does. `first` has the configuration file's voters, of which the first by name is the founder.
/// `new_disk` returns a node's disk if it is connected and says it is new.
#[must_use]
pub fn founding(
    first: &Membership,
    me: (&NodeId, StorageId),
    new_disk: impl Fn(&NodeId) -> Option<StorageId>,
) -> Founding {
    let (node, disk) = me;
    let disk_of = |voter: &NodeId| if voter == node { Some(disk) } else { new_disk(voter) };
    let missing: Vec<_> =
        first.voters().filter(|voter| disk_of(&voter.node).is_none()).map(|voter| voter.node.clone()).collect();
    match first.voters().next() {
        Some(Member { node: founder, .. }) if missing.is_empty() && founder != node => {
            Founding::LeftTo(founder.clone())
        }
        _ if missing.is_empty() => Founding::Found(first.with_disks(disk_of)),
        _ => Founding::Meet(missing),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::membership::fixtures::{node, nodes};

    /// What `me`, whose disk is 9, is to do if the nodes `there` are connected and new. Each one's disk id is its index in `there`.
    fn decided(me: &str, there: &[&str]) -> Founding {
        let (first, there) = (Membership::epoch_one(nodes(&["c", "a", "b"])).unwrap(), nodes(there));
        founding(&first, (&node(me), StorageId(9)), |node| {
            there.iter().position(|known| known == node).map(|at| StorageId(at as u64))
        })
    }

    /// Regression: two of three voters had lost their disks, and founded a new cluster without the third.
    #[test]
    fn nobody_founds_a_cluster_while_a_first_voter_is_missing() {
        for me in ["a", "b", "c"] {
            let others: Vec<_> = ["a", "b", "c"].into_iter().filter(|name| *name != me).collect();
            assert_eq!(decided(me, &[]), Founding::Meet(nodes(&others)));
            for (one, other) in [(0, 1), (1, 0)] {
                assert_eq!(decided(me, &[others[one]]), Founding::Meet(nodes(&[others[other]])));
            }
        }
    }

    #[test]
    fn only_the_first_voter_founds_the_cluster_and_records_all_disks() {
        let Founding::Found(founded) = decided("a", &["b", "c"]) else { panic!("all are there") };
        let disks: Vec<_> = founded.members().iter().map(|member| member.storage_id).collect();
        assert_eq!(disks, [Some(StorageId(9)), Some(StorageId(0)), Some(StorageId(1))]);
        assert_eq!((founded.epoch(), founded.voter_names()), (1, nodes(&["a", "b", "c"])));
        for me in ["b", "c"] {
            assert_eq!(decided(me, &["a", "b", "c"]), Founding::LeftTo(node("a")));
        }
    }
}
