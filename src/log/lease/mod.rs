//! Leases, under which a node answers reads by itself. Pure. This file has the messages, which travel on a stream of their own.
//!
//! The leader grants a *lease* on a key, and sends the key's value with it. A write of the key *recalls* the lease, while its entry is being
//! replicated. Nothing shows that write until the holder has confirmed the recall, or its *term* has ended. A holder has one term for all
//! its leases, and uses them only while it runs. No term outlasts the leader's own lease in Raft, so a new leader has none to wait for.

pub(crate) mod grantor;
pub(crate) mod holder;
pub(crate) mod holds;

use std::ops::RangeInclusive;
use std::time::Duration;

use outrigger_protocol::cluster::stable_hash;
use outrigger_protocol::store::update::Row;
use outrigger_types::{Key, ShardId};
use serde::{Deserialize, Serialize};

/// How long the leader honours a term, from when it has granted it.
pub(crate) const GRANTOR_TERM: Duration = Duration::from_millis(180);
/// How long a holder relies on it, from when it has *asked* for it. The difference allows for clocks that run at different rates.
pub(crate) const HOLDER_TERM: Duration = Duration::from_millis(165);

/// Counts the recalls of one leadership from 1. Zero stands for none.
pub(crate) type RecallNumber = u64;

/// Stands for a key of a shard. Keys with the same hash are recalled together.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct KeyHash(u64);

impl KeyHash {
    const KEY_BITS: u64 = u32::MAX as u64;

    pub(crate) fn of(shard: &ShardId, key: &Key) -> Self {
        Self(Self::all_of(shard).start().0 | (stable_hash([key.as_str()]) & Self::KEY_BITS))
    }

    pub(crate) fn all_of(shard: &ShardId) -> RangeInclusive<Self> {
        let hash = stable_hash([shard.org.as_str(), shard.namespace.as_str()]);
        Self(hash & !Self::KEY_BITS)..=Self(hash | Self::KEY_BITS)
    }
}

/// A key that is to be leased.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Wanted {
    pub(crate) shard: ShardId,
    pub(crate) key: Key,
    /// How long ago the holder has read it before. A lease would not pay if the key was written since.
    pub(crate) read_before: Duration,
}

/// Asks for a new term, and perhaps for more leases. A holder asks again only after the answer.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Ask {
    /// The holder has no lease on these.
    pub(crate) wanted: Vec<Wanted>,
    /// It has given these up.
    pub(crate) dropped: Vec<KeyHash>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum FromHolder {
    Ask(Ask),
    /// It has given up what the recalls up to this one name.
    Confirm(RecallNumber),
}

/// A term, and new leases.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Grant {
    /// The leader's time at the end of the term. The holder's own does not decide whether a value has expired.
    pub(crate) ends_at: i64,
    /// Each key is named by its position among the wanted ones.
    pub(crate) rows: Vec<(usize, Option<Row>)>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ToHolder {
    /// Answers an [`Ask`].
    Answer(Option<Grant>),
    /// The leader waits for a confirmation if this has a number.
    Recall(Vec<KeyHash>, Option<RecallNumber>),
}
