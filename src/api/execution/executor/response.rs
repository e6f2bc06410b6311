//! What a command returns to its connection.

use std::collections::BTreeMap;

use bytes::BytesMut;

use super::batched_transaction::EvaluatedTransaction;
use crate::api::admission::pool::Reservation;
use crate::api::execution::transaction_buffer::{RowVersion, SoleWrite};
use crate::types::{Ballot, Key};

/// A finished reply.
#[derive(Default)]
pub(in crate::api) struct CommandResponse {
    pub(in crate::api) encoded_reply: BytesMut,
    /// The error's label, if the reply is an error.
    pub(in crate::api) error: Option<&'static str>,
    /// That error comes from the node, and not from the command's arguments or data.
    pub(in crate::api) is_own_error: bool,
    /// The reply's share of the memory budget for replies, if the reply may be large.
    pub(in crate::api) reservation: Option<Reservation>,
    /// For a read that a batch on this node has run: whether each of its keys had a value.
    pub(in crate::api) lookups: Vec<bool>,
    /// For a script or transaction that a home has run without writing: the versions of the keys that it names.
    pub(in crate::api) read_versions: BTreeMap<Key, RowVersion>,
    /// If the command wants them: the keys that only it has written.
    pub(in crate::api) sole_writes: Vec<SoleWrite>,
    /// The version of its batch's write. Zero if that is not known, as when it has only deleted keys.
    pub(in crate::api) version: Ballot,
    /// The database that the connection has selected after a transaction.
    pub(in crate::api) selected_database: Option<u8>,
    /// The command has waited for an element, so its duration says nothing about this node's speed.
    pub(in crate::api) has_blocked: bool,
    /// No later command of the connection runs.
    pub(in crate::api) closes_connection: bool,
    /// The reply has to wait until the voters have confirmed this node's messages after this number.
    pub(in crate::api) published_after: Option<u64>,
    /// The result of an HTTP transaction, in place of `encoded_reply`.
    pub(in crate::api) transaction: Option<Box<EvaluatedTransaction>>,
}
