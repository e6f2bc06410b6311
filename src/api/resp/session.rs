//! A connection's settings, such as its keyspace, consistency and protocol version.

use std::sync::Arc;

use bytes::Bytes;

use super::keyspace::Keyspace;
use super::reply::Version;
use super::tracking::OwnWrites;
use crate::api::execution::command::{Consistency, ReadConsistency};

/// The state that a connection's own commands change.
#[derive(Debug, Clone)]
pub(super) struct Session {
    pub(super) id: i64,
    /// How the connection's keys map to shards, as set by its login and by `SELECT`.
    pub(super) keyspace: Keyspace,
    /// The consistency of the connection's reads.
    pub(super) read_consistency: ReadConsistency,
    /// The consistency of the connection's writes.
    pub(super) write_consistency: Consistency,
    /// The client needs no order between writes of different keys.
    pub(super) is_ordered_by_key: bool,
    pub(super) version: Version,
    pub(super) name: Bytes,
    /// The client library, as the client reports it.
    pub(super) library_name: Bytes,
    pub(super) library_version: Bytes,
    /// The name of the last command.
    pub(super) last_command: &'static str,
    /// Commands read so far.
    pub(super) command_count: u64,
    /// `CLIENT TRACKING` is on.
    pub(super) is_tracking: bool,
    /// Set if that has `NOLOOP`.
    pub(super) own_writes: Option<Arc<OwnWrites>>,
    /// True after `QUIT`: any input after it is ignored.
    pub(super) is_closing: bool,
}

impl Session {
    pub(super) fn new(id: i64) -> Self {
        Self {
            id,
            keyspace: Keyspace::before_login(),
            read_consistency: ReadConsistency::Fresh,
            write_consistency: Consistency::Quorum,
            is_ordered_by_key: false,
            version: Version::Resp2,
            name: Bytes::new(),
            library_name: Bytes::new(),
            library_version: Bytes::new(),
            last_command: "NULL",
            command_count: 0,
            is_tracking: false,
            own_writes: None,
            is_closing: false,
        }
    }

    /// A client that asks for local reads cannot see an order across keys, and does not pay for one.
    pub(super) fn set_consistency(&mut self, consistency: Consistency) {
        self.read_consistency = consistency.into();
        self.is_ordered_by_key = consistency == Consistency::Local;
    }

    /// Resets the settings. The library's name and version stay.
    pub(super) fn reset(&mut self) {
        let library_name = std::mem::take(&mut self.library_name);
        let library_version = std::mem::take(&mut self.library_version);
        let (commands, command) = (self.command_count, self.last_command);
        *self = Self {
            command_count: commands,
            last_command: command,
            library_name,
            library_version,
            ..Self::new(self.id)
        };
    }

    pub(super) fn proto(&self) -> i64 {
        match self.version {
            Version::Resp2 => 2,
            Version::Resp3 => 3,
        }
    }

    /// The user that `CLIENT LIST` shows: the shard that the login named, which is that of database 0.
    pub(super) fn user(&self) -> String {
        self.keyspace.base_shard().to_string()
    }
}
