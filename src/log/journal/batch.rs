//! The format of a journal's batch.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::groups::GroupId;
use crate::stream::decode;

/// The variant is the format, so a build refuses a batch that it would misread.
#[derive(Serialize, Deserialize)]
pub(super) enum Batch {
    Raft6 { progress: WriterProgress, begins_stream: bool, compressed: Bytes },
}

impl Batch {
    pub(super) fn read(bytes: &[u8]) -> io::Result<Self> {
        decode(bytes)
            .map_err(|_| io::Error::other("the journal is of another version; start the version that wrote it"))
    }
}

/// Where the writer stands before a batch.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct WriterProgress {
    /// A journal drops whole files, which may hold gigabytes of records. So a start skips the batches before the last one of this number.
    pub(super) first_needed: u64,
    /// What all records so far would take in memory.
    pub(super) offset: u64,
    /// That when snapshots were last due.
    pub(super) last_due: u64,
}

/// What a batch has compressed.
#[derive(Serialize, Deserialize)]
pub(super) struct Contents {
    /// At the beginning of a stream, and whenever one has changed. The earlier records of a group with another owner are void.
    pub(super) owners: Option<BTreeMap<GroupId, Owner>>,
    pub(super) chunks: Vec<(Chunk, Bytes)>,
}

/// Whose a group's records are.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Owner {
    /// The id under which the group's Raft knows this disk.
    pub(super) disk_id: u64,
    pub(super) is_voter: bool,
}

/// Describes some encoded records of one group.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Chunk {
    pub(super) group: GroupId,
    /// The highest [number](super::Role::Numbered) among them.
    pub(super) highest: Option<u64>,
    /// How many have a number.
    pub(super) numbered: usize,
    /// See [`Role::Purge`](super::Role::Purge).
    pub(super) purged: Option<u64>,
    /// They repeat all that the group still needs.
    pub(super) is_whole: bool,
}

impl Chunk {
    /// Without records.
    pub(super) fn new(group: GroupId, is_whole: bool) -> Self {
        Self { group, highest: None, numbered: 0, purged: None, is_whole }
    }
}
