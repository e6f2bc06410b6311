//! The effects that a proposer returns. The proposer does no I/O: the driver carries these out.

use std::collections::BTreeSet;

use super::bundles::{Bundle, BundleMessage};
use super::message::{Address, Message};
use super::record::Record;
use super::updates::OpId;
use crate::replication::Decision;
use crate::store::transaction::Transacted;
use crate::types::Ballot;

/// An effect that a proposer asks its driver to carry out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Look up what this node holds for the key and call [`Proposer::start`](super::Proposer::start).
    Start(Address),
    /// Send the message to every replica of the key's shard, this node included. Unless it is a Read, wait first until this node's
    /// durable ceiling covers the ballot.
    Ask {
        /// The ballot that the message carries.
        ballot: Ballot,
        message: Message,
    },
    /// A record is chosen. Commit it here, notify the other replicas if `announce`, and answer the clients once it is visible.
    Chosen {
        address: Address,
        record: Record,
        /// False if another replica already knows that it is chosen.
        announce: bool,
        /// The answers for the clients whose updates wait for this record.
        decisions: Vec<(OpId, Decision)>,
    },
    /// Answer a client.
    Decide(OpId, Decision),
    /// This key's rounds keep losing to other nodes. Further updates should be forwarded to the key's home.
    Contended(Address),
    /// Like [`Action::Ask`], about several keys.
    AskAll {
        /// The ballot that the message carries.
        ballot: Ballot,
        message: BundleMessage,
    },
    /// A bundle is chosen, and a majority has noted that. Make it visible here, notify the other replicas, then answer its client.
    Settled {
        bundle: Bundle,
        /// The slots of the replicas that are known to have noted it.
        noted: BTreeSet<usize>,
        /// The transaction that it belongs to, and the answer for the client.
        ended: Option<(OpId, Transacted)>,
    },
    /// Answer the client of a transaction.
    Transacted(OpId, Decision<Transacted>),
}

/// Moves all items out of a list that is refilled often. The list keeps its allocation, up to a capacity of `KEPT_CAPACITY_MAX` items.
pub(super) fn take_all<T>(list: &mut Vec<T>) -> Vec<T> {
    const KEPT_CAPACITY_MAX: usize = 128;
    if list.capacity() > KEPT_CAPACITY_MAX {
        return std::mem::replace(list, Vec::with_capacity(KEPT_CAPACITY_MAX));
    }
    let mut all = Vec::with_capacity(list.len());
    all.append(list);
    all
}
