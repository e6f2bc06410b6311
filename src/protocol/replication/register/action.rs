//! The effects that a proposer returns. The proposer does no I/O: the driver carries these out.
//!
//! Three effects exist twice, once for a single key and once for a transaction on several keys:
//!
//! | effect | one key | a transaction |
//! | --- | --- | --- |
//! | send a request to all replicas | `Ask` | `AskAll` |
//! | commit what was chosen, then answer the clients | `Chosen` | `Settled` |
//! | answer a client, with nothing to commit | `Decide` | `Transacted` |
//!
//! An `Address` is a shard and a key in it. An `OpId` identifies a client's request, and a `Decision` is the answer to that request.

use std::collections::BTreeSet;

use super::bundles::{Bundle, BundleMessage};
use super::message::{Address, Message};
use super::record::Record;
use super::updates::OpId;
use crate::replication::Decision;
use crate::store::transaction::TransactionOutcome;
use crate::types::Ballot;

/// An effect that a proposer asks its driver to carry out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Look up what this node holds for the key and call [`Proposer::start`](super::Proposer::start).
    Start(Address),
    /// Send a request about one key to every replica of its shard, this node included. Unless it is a Read, wait first until the
    /// ceiling on this node's disk is at or above the ballot, so that a restart cannot issue the ballot again.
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
    /// Answer the client of a single-key update.
    Decide(OpId, Decision),
    /// A write of this key keeps losing to other nodes, and cannot be returned to its caller. Further ones should go to the home.
    Contended(Address),
    /// Like [`Action::Ask`], for a request about all keys of a transaction. See also [`Proposer::recipients`](super::Proposer::recipients).
    AskAll {
        /// The ballot that the message carries.
        ballot: Ballot,
        message: BundleMessage,
    },
    /// A bundle is chosen, and a majority has noted that on disk. Commit it here, notify the other replicas, then answer its client.
    Settled {
        bundle: Bundle,
        /// The slots of the replicas that are known to hold it, and so need only its id.
        noted: BTreeSet<usize>,
        /// The client to answer, and its answer. `None` if no client of this node waits for this bundle.
        ended: Option<(OpId, TransactionOutcome)>,
    },
    /// Answer the client of a transaction.
    Transacted(OpId, Decision<TransactionOutcome>),
}
