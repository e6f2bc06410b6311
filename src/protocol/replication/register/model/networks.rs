//! The networks that scenarios choose from. Each function says whether a message from one node to another can be delivered. Ruling out
//! messages keeps the number of states small, and forces rounds onto particular quorums.

use crate::replication::register::Body;

/// Takes the sender, the receiver and the message. Returns false if the message is always lost.
pub(super) type Network = fn(usize, usize, &Body) -> bool;

pub(super) fn fully_connected(_: usize, _: usize, _: &Body) -> bool {
    true
}

/// Only the link between nodes 0 and 1 is cut, so both need node 2 for a majority.
pub(super) fn cut_0_1(from: usize, to: usize, _: &Body) -> bool {
    !matches!((from, to), (0, 1) | (1, 0))
}

pub(super) fn cut_0_2(from: usize, to: usize, _: &Body) -> bool {
    !matches!((from, to), (0, 2) | (2, 0))
}

pub(super) fn cut_1_2(from: usize, to: usize, _: &Body) -> bool {
    !matches!((from, to), (1, 2) | (2, 1))
}

pub(super) fn cut_0_1_and_2_3(from: usize, to: usize, _: &Body) -> bool {
    !matches!((from, to), (0, 1) | (1, 0) | (2, 3) | (3, 2))
}

/// Nodes 0, 1 and 2 all reach each other.
pub(super) fn node_3_reaches_only_1(from: usize, to: usize, _: &Body) -> bool {
    !matches!((from, to), (0 | 2, 3) | (3, 0 | 2))
}

/// Four nodes in two partitions.
pub(super) fn only_links_0_2_and_1_3(from: usize, to: usize, _: &Body) -> bool {
    from == to || matches!((from, to), (0, 2) | (2, 0) | (1, 3) | (3, 1))
}

pub(super) fn only_links_0_3_and_1_2(from: usize, to: usize, _: &Body) -> bool {
    from == to || matches!((from, to), (0, 3) | (3, 0) | (1, 2) | (2, 1))
}

/// Node 0 can do quorum reads only with node 2, and node 1 never gets its Commits. `Held` is the answer to a Read.
pub(super) fn node_0_reads_only_with_2(from: usize, to: usize, body: &Body) -> bool {
    match (from, to) {
        (0, 1) => !matches!(body, Body::Read { .. } | Body::Commit { .. }),
        (1, 0) => !matches!(body, Body::Held { .. }),
        (1, 2) | (2, 1) => false,
        _ => true,
    }
}

/// Node 0 writes with node 1, and reads with node 2. Node 2 never votes, but gets chosen rows from node 0.
pub(super) fn node_2_never_votes(from: usize, to: usize, body: &Body) -> bool {
    match (from, to) {
        (0, 1) => !matches!(body, Body::Read { .. }),
        (0, 2) => matches!(body, Body::Read { .. } | Body::Chosen { .. }),
        (2, 0) => matches!(body, Body::Held { .. }),
        (1, 2) | (2, 1) => false,
        _ => true,
    }
}

/// Node 0's rounds need node 1, and node 1's rounds need node 2.
pub(super) fn each_node_needs_the_next(from: usize, to: usize, body: &Body) -> bool {
    match (from, to) {
        (1, 0) => !matches!(body, Body::Prepare { .. } | Body::Accept { .. }),
        (0, 2) | (2, 0) => false,
        _ => true,
    }
}

/// Node 0 writes with node 1, and reads with node 2. Node 1's rounds and chosen rows reach only node 2.
pub(super) fn node_1_settles_only_with_2(from: usize, to: usize, body: &Body) -> bool {
    match (from, to) {
        (0, 1) => !matches!(body, Body::Read { .. }),
        (0, 2) => matches!(body, Body::Read { .. }),
        (2, 0) => matches!(body, Body::Held { .. }),
        (1, 0) => !matches!(body, Body::Prepare { .. } | Body::Accept { .. } | Body::Chosen { .. }),
        _ => true,
    }
}

/// Node 2 votes for node 0's records, but node 0 never hears of that. Node 1's rounds need node 2.
pub(super) fn node_0_misses_votes_of_2(from: usize, to: usize, body: &Body) -> bool {
    match (from, to) {
        (0, 2) => matches!(body, Body::Accept { .. }),
        (2, 0) => false,
        (1, 0) => !matches!(body, Body::Prepare { .. } | Body::Accept { .. }),
        _ => true,
    }
}
