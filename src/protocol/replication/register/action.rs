//! What the asking half of a node wants done.

use std::collections::BTreeSet;

use super::bundles::{Bundle, BundleMessage};
use super::message::{Address, Message};
use super::record::Record;
use super::round::OpId;
use crate::replication::Decision;
use crate::store::transaction::Transacted;
use crate::types::Ballot;

/// What a proposer wants done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Look up what this node holds for the key and call [`Proposer::start`](super::Proposer::start).
    Start(Address),
    /// Send to every replica of the key's shard, this node's own included; not before the ballot is under this node's durable ceiling,
    /// except for a Read.
    Ask {
        /// The ballot that the message carries.
        ballot: Ballot,
        message: Message,
    },
    /// A record is chosen: commit it here, tell the others if `announce`, and when it is visible, decide.
    Chosen {
        address: Address,
        record: Record,
        /// False where another replica knows already.
        announce: bool,
        /// The updates that wait for it.
        decisions: Vec<(OpId, Decision)>,
    },
    /// Tell a client.
    Decide(OpId, Decision),
    /// This key's rounds keep losing to others: what comes for it next had better go to its home.
    Contended(Address),
    /// Like [`Action::Ask`], about several keys.
    AskAll {
        /// The ballot that the message carries.
        ballot: Ballot,
        message: BundleMessage,
    },
    /// A bundle is chosen, and a majority knows: make it visible here, tell the others, and then its client.
    Settled {
        bundle: Bundle,
        /// The replicas that have it for certain.
        noted: BTreeSet<usize>,
        /// Whose transaction it was, and what to say.
        ended: Option<(OpId, Transacted)>,
    },
    /// Tell the client of a transaction.
    Transacted(OpId, Decision<Transacted>),
}

/// Empties a list that is filled over and over, and leaves it the room that its next filling is likely to take.
pub(super) fn take_all<T>(list: &mut Vec<T>) -> Vec<T> {
    const ROOM_MAX: usize = 128;
    if list.capacity() > ROOM_MAX {
        return std::mem::replace(list, Vec::with_capacity(ROOM_MAX));
    }
    let mut all = Vec::with_capacity(list.len());
    all.append(list);
    all
}
