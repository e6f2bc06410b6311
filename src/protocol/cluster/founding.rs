//! Decides whether to *found* a new cluster, that is, to write its initial configuration. Pure: no tokio, no I/O, no clocks, no randomness.
//!
//! - The *initial voters* are those in the configuration file. Messages and the manual call them the "first voters".
//! - The *founder* is the initial voter whose name sorts lowest.
//!
//! A voter that starts on a new, empty disk cannot tell whether the cluster is new or its old disk was lost. A majority of such disks
//! would agree among themselves, and know nothing of what was acknowledged. So a node votes only once it has a stored configuration that
//! names its disk. It gets one in either of two ways:
//!
//! - All initial voters are connected and on new disks. The founder then stores a configuration with those disks, and sends it to them.
//! - The cluster exists already, and a peer sends its configuration. A node that is not in it then registers as a member.

use std::fmt;

use super::membership::{Membership, names};
use crate::types::{NodeId, StorageId};

/// What an initial voter on a new disk does next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Founding {
    /// Found the cluster: store this configuration, and announce it.
    Found(Membership),
    /// Wait to meet these voters, which are not yet connected with a new disk. The wait also ends if a peer sends the configuration.
    Meet(Vec<NodeId>),
    /// Leave the founding to this node, the founder.
    LeftTo(NodeId),
}

/// Each text follows "this node's disk is new and knows of no cluster yet: ". So "one" stands for a cluster.
impl fmt::Display for Founding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Found(_) => f.write_str("all first voters are connected, and begin a new one"),
            Self::LeftTo(founder) => write!(f, "waiting for {founder}, which begins a new one"),
            Self::Meet(missing) => write!(f, "waiting for {}, or for a node that knows one", names(missing)),
        }
    }
}

/// Decides the next step of `me`, which is this node and its disk. `initial_config` has the initial voters, sorted by name.
/// `new_disk_of` returns a peer's disk if that peer is connected and says that its disk is new.
#[must_use]
pub fn founding(
    initial_config: &Membership,
    me: (&NodeId, StorageId),
    new_disk_of: impl Fn(&NodeId) -> Option<StorageId>,
) -> Founding {
    let (own_name, own_disk) = me;
    let disk_of = |voter: &NodeId| if voter == own_name { Some(own_disk) } else { new_disk_of(voter) };
    let voter_names = || initial_config.voters().map(|voter| &voter.node);
    let missing: Vec<NodeId> = voter_names().filter(|name| disk_of(name).is_none()).cloned().collect();
    if !missing.is_empty() {
        return Founding::Meet(missing);
    }
    match voter_names().next() {
        Some(founder) if founder != own_name => Founding::LeftTo(founder.clone()),
        _ => Founding::Found(initial_config.with_disks(disk_of)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::membership::fixtures::{node, nodes};

    const OWN_DISK: StorageId = StorageId(9);

    /// The next step of `me`, if the `connected` nodes are on new disks. Each one's disk id is its index in `connected`.
    fn next_step(me: &str, connected: &[&str]) -> Founding {
        let initial_config = Membership::epoch_one(nodes(&["c", "a", "b"])).unwrap();
        let new_disk_of = |peer: &NodeId| {
            let index = connected.iter().position(|name| *name == peer.as_str())?;
            Some(StorageId(index as u64))
        };
        founding(&initial_config, (&node(me), OWN_DISK), new_disk_of)
    }

    /// Regression: two of three voters had lost their disks, and founded a new cluster without the third.
    #[test]
    fn nobody_founds_a_cluster_while_an_initial_voter_is_missing() {
        for me in ["a", "b", "c"] {
            let others: Vec<_> = ["a", "b", "c"].into_iter().filter(|name| *name != me).collect();
            assert_eq!(next_step(me, &[]), Founding::Meet(nodes(&others)));
            for (connected, missing) in [(others[0], others[1]), (others[1], others[0])] {
                assert_eq!(next_step(me, &[connected]), Founding::Meet(nodes(&[missing])));
            }
        }
    }

    #[test]
    fn only_the_founder_founds_the_cluster_and_records_all_disks() {
        let Founding::Found(founded) = next_step("a", &["b", "c"]) else {
            panic!("the founder must found the cluster")
        };
        let disks: Vec<_> = founded.members().iter().map(|member| member.storage_id).collect();
        assert_eq!(disks, [Some(OWN_DISK), Some(StorageId(0)), Some(StorageId(1))]);
        assert_eq!((founded.epoch(), founded.voter_names()), (1, nodes(&["a", "b", "c"])));
        for me in ["b", "c"] {
            assert_eq!(next_step(me, &["a", "b", "c"]), Founding::LeftTo(node("a")));
        }
    }
}
