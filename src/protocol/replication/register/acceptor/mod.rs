//! The Paxos acceptor: the part of a node that promises ballots and votes for records (rules 1-3, 5 and 8 of docs/protocol.md). This file
//! has its state and its journal entries.
//!
//! Terms:
//!
//! - A record is *pending* while it is accepted or chosen here, and is not yet a row of its shard.
//! - A vote is *open* while its record is pending and not known to be chosen.
//! - The *ceiling* is a ballot on disk, at or above every ballot that the node has used. Promises are kept in memory only. A restart sets
//!   the *promise floor* to the ceiling, and refuses every ballot up to it, so a forgotten promise is still honoured.
//! - A ballot is also a timestamp, and one far in the future is refused. The *horizon* is the lowest ballot that is at or above the
//!   ceilings of a majority of the voters. Ballots near it are admitted too, so that a cluster whose clocks were set back can go on.
//! - A parameter named `stored` is what the shard holds of the key.
//!
//! | file | what it does |
//! | --- | --- |
//! | `voting.rs` | answers Prepare, Accept and Read |
//! | `learning.rs` | takes in chosen records |
//! | `promises.rs`, `ceiling.rs` | bound the promises in memory, and keep the ceiling |
//! | `ahead.rs` | answers Prepares on a node whose promise floor is in the future |
//! | `journal.rs` | hands entries to the journal, and holds answers back until the journal is durable up to a position (an `Lsn`) |
//! | `open.rs` | lists and drops pending records |
//! | `lineages.rs` | caches the lineages of committed records |

mod ahead;
mod ceiling;
mod journal;
mod learning;
mod lineages;
mod open;
mod promises;
mod voting;

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::bundles::{Bundle, BundleMessage, Bundles};
use super::message::{Address, Message};
use super::record::{LocalWrite, Record};
use super::rules::{self, BrokenRule, UnsyncedBundleEntries};
use super::sealed::{Lsn, Sealed};
use crate::clock::Now;
use crate::store::{Stored, StoredRow};
use crate::types::{Ballot, KeyMap, ShardId};
use lineages::Lineages;

/// The settings of an acceptor.
#[derive(Debug, Clone)]
pub struct AcceptorConfig {
    /// The margin by which the durable ceiling is set ahead of the clock.
    pub ceiling_lead: Duration,
    /// A ballot is refused if it is more than this ahead of both the clock and the horizon.
    pub max_skew: Duration,
    /// How many promises are kept for keys without a pending record. Beyond that, the older half is dropped and the promise floor rises.
    pub promises_max: usize,
    /// How many lineages of committed records are cached, so that a retry can learn whether its earlier try took effect.
    pub lineages_max: usize,
}

impl Default for AcceptorConfig {
    fn default() -> Self {
        Self {
            ceiling_lead: Duration::from_millis(500),
            max_skew: Duration::from_secs(10),
            promises_max: 65_536,
            lineages_max: 65_536,
        }
    }
}

/// What the acceptor writes to the journal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Entry {
    #[serde(rename = "a")]
    Accepted(Address, Record),
    /// A record that is known to be chosen, in full.
    #[serde(rename = "h")]
    Chosen(Address, Record),
    /// The record of this ballot, journalled before, is chosen.
    #[serde(rename = "c")]
    Committed(Address, Ballot),
    /// This node has issued, promised and accepted no ballot above this one.
    #[serde(rename = "l")]
    Ceiling(Ballot),
    /// A local write (rule 9). It is kept until its version or a higher one is chosen.
    #[serde(rename = "o")]
    Local(Address, LocalWrite),
    /// No ballot up to this is promised or accepted any more for keys of this shard.
    #[serde(rename = "r")]
    Refused(ShardId, Ballot),
    /// The vote with this ballot no longer counts, because other replicas decide on its key now. Nor does a tentative record.
    #[serde(rename = "d")]
    Dropped(Address, Ballot),
    /// A vote for a bundle: the records of one transaction.
    #[serde(rename = "ba")]
    Bundled(Bundle),
    /// The note that the bundle with this id is chosen.
    #[serde(rename = "bn")]
    Noted(ShardId, Ballot),
    /// A majority has noted that the bundle is chosen. Its records are now the current records of their keys.
    #[serde(rename = "bs")]
    Settled(ShardId, Ballot),
}

/// A chosen record on its way into its shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Commit {
    pub address: Address,
    pub record: Record,
}

/// The result of learning that a record is chosen.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub enum Learned {
    /// There is nothing to do: the record is applied, about to be applied, or superseded here.
    Known,
    /// The record may be applied once its vote here is on disk.
    Commit(Sealed<Commit>),
    /// This node does not have the record, and has to fetch it from a peer.
    Missing,
}

/// What a restart found in the journal.
#[derive(Debug, Clone, Default)]
pub struct Restored {
    /// The highest durable ceiling.
    pub ceiling: Ballot,
    /// The open votes: records that were accepted, and are not known to be chosen.
    pub pending: Vec<(Address, Record)>,
    /// For each of these shards, the ballot up to which everything is refused.
    pub refused: HashMap<ShardId, Ballot>,
    /// Bundles that are not settled, and whether each was known to be chosen.
    pub bundles: Vec<(Bundle, bool)>,
}

/// A record that was accepted or learnt here, and is not yet applied to its shard.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub(super) struct PendingVote {
    pub(super) record: Record,
    /// The journal position from which the record is on disk.
    pub(super) lsn: Lsn,
    pub(super) chosen: bool,
    /// When it became pending, by the monotonic clock.
    pub(super) since: Duration,
}

/// What the acceptor keeps in memory for one key. A key without a promise or a pending record has none.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub(super) struct KeyState {
    pub(super) promised: Ballot,
    pub(super) pending: Option<PendingVote>,
}

/// The acceptor of one node, for all its keys.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub struct Acceptor {
    config: AcceptorConfig,
    /// The promise floor: every ballot up to it is refused, for all keys. It is not a shard's GC floor, which is `Stored::promise_floor`.
    pub(super) promise_floor: Ballot,
    /// The horizon, which the driver derives from the voters' ceilings (`cluster/horizon.rs`).
    horizon: Ballot,
    /// This node's clock may turn out to be far ahead of the cluster's.
    is_time_in_doubt: bool,
    /// The highest ceiling that is on disk.
    pub(super) ceiling: Ballot,
    /// The highest ballot that was issued, promised or accepted since the start.
    highest_ballot: Ballot,
    /// Ceilings that are appended but not yet durable, with their journal positions. Both ascend.
    pub(super) ceilings_appended: VecDeque<(Ballot, Lsn)>,
    pub(super) keys: KeyMap<Address, KeyState>,
    /// For each shard that is being garbage-collected or whose file is lost, the ballot up to which it refuses all rounds (`refusals.rs`).
    pub(super) refused_upto_by_shard: HashMap<ShardId, Ballot>,
    /// The unsettled bundles and their write intents.
    pub(super) bundles: Bundles,
    pub(super) unsynced_bundle_entries: UnsyncedBundleEntries,
    pub(super) lineages: Lineages,
    /// How many of `keys` have a pending record.
    pending_record_count: usize,
    pending_bytes: usize,
    /// No open vote was cast before this time of the monotonic clock. This lower bound lets `stale_votes` (`open.rs`) skip most scans.
    oldest_open: Duration,
    /// Until when the limit on promises is raised, after a round over very many keys (`promises.rs`).
    promise_limit_raised_until: Option<Duration>,
    /// The journal position of the last entry.
    appended: Lsn,
    /// The journal position up to which entries are on disk.
    durable: Lsn,
    /// The entries that the journal has yet to take.
    entries: Vec<Entry>,
    /// The bytes of the values in those entries.
    entries_bytes: usize,
    /// Something waits for those entries to be durable, so the journal has to write them now.
    needs_flush: bool,
}

impl Acceptor {
    /// Starts from the state in the journal. Every ballot that may have been promised before the restart is refused (rule 2).
    #[must_use]
    pub fn new(config: AcceptorConfig, restored: Restored) -> Self {
        let lineages = Lineages::new(config.lineages_max);
        let mut acceptor = Self {
            config,
            promise_floor: restored.ceiling,
            horizon: Ballot::ZERO,
            is_time_in_doubt: false,
            ceiling: restored.ceiling,
            highest_ballot: Ballot::ZERO,
            ceilings_appended: VecDeque::new(),
            keys: KeyMap::default(),
            refused_upto_by_shard: restored.refused,
            bundles: Bundles::restored(restored.bundles),
            unsynced_bundle_entries: UnsyncedBundleEntries::default(),
            lineages,
            pending_record_count: restored.pending.len(),
            pending_bytes: restored.pending.iter().map(|(_, record)| record.op.value_bytes()).sum(),
            oldest_open: Duration::ZERO,
            promise_limit_raised_until: None,
            appended: Lsn(0),
            durable: Lsn(0),
            entries: Vec::new(),
            entries_bytes: 0,
            needs_flush: false,
        };
        for (address, record) in restored.pending {
            let pending = PendingVote { record, lsn: Lsn(0), chosen: false, since: Duration::ZERO };
            acceptor.keys.insert(address, KeyState { promised: Ballot::ZERO, pending: Some(pending) });
        }
        acceptor
    }

    /// The promise floor. Every ballot up to it is refused, because promises up to there may have been forgotten.
    #[must_use]
    pub fn promise_floor(&self) -> Ballot {
        self.promise_floor
    }

    /// The durable ceiling.
    #[must_use]
    pub fn ceiling(&self) -> Ballot {
        self.ceiling
    }

    /// Sets the horizon. Ballots near it are admitted, whatever the clock says.
    pub fn set_horizon(&mut self, horizon: Ballot) {
        self.horizon = horizon;
    }

    /// Says whether this node's clock may be far ahead of the cluster's. While it may, a ballot that needs a higher ceiling gets one
    /// just above itself, and not one that is derived from the clock (rule 11).
    pub fn set_time_in_doubt(&mut self, is_in_doubt: bool) {
        self.is_time_in_doubt = is_in_doubt;
    }

    /// Bytes of values among the pending records.
    #[must_use]
    pub fn pending_bytes(&self) -> usize {
        self.pending_bytes
    }

    /// The number of pending records plus the number of unsettled bundles.
    #[must_use]
    pub fn pending_count(&self) -> usize {
        self.pending_record_count + self.bundle_count()
    }

    /// Checks an outgoing message of this node. The error says which rule it breaks.
    pub fn check_outgoing(&self, message: &Message) -> Result<(), BrokenRule> {
        rules::check_outgoing(message, self.ceiling, |address, ballot| {
            // Whether this node's vote at that ballot has yet to reach the disk.
            self.pending_vote(address)
                .is_some_and(|pending| pending.record.ballot == ballot && pending.lsn > self.durable)
        })
    }

    /// Like [`Acceptor::check_outgoing`], for a message about several keys.
    pub fn check_outgoing_bundle(&self, message: &BundleMessage) -> Result<(), BrokenRule> {
        rules::check_outgoing_bundle(message, self.ceiling, &self.unsynced_bundle_entries)
    }

    /// Frees the memory that a burst of writes took, some time after the burst. Called by the driver's timer for housekeeping.
    pub fn on_slow_tick(&mut self, now: Now) {
        self.lineages.expire(now.monotonic);
        self.promise_limit_raised_until.take_if(|until| *until <= now.monotonic);
        self.keys.shrink_to(self.keys.len() * 2);
    }

    /// The key's newest record on this node, chosen or not, for the proposer on the same node.
    #[must_use]
    pub fn peek(&self, address: &Address, stored: &Stored) -> Option<Record> {
        let newer = self.pending_vote(address).filter(|pending| stored.ballot() < pending.record.ballot);
        match (newer, &stored.row) {
            (Some(pending), _) => Some(pending.record.clone()),
            (None, Some(row)) => Some(self.record_of(address, row.clone())),
            (None, None) => None,
        }
    }

    /// A committed row as a record, with its lineage if that is still cached.
    pub fn record_of(&self, address: &Address, row: StoredRow) -> Record {
        Record { ballot: row.ballot, upd: row.upd, op: row.op, lineage: self.lineages.of(address, row.ballot) }
    }

    /// Whether a later record of the key was committed lately.
    pub fn is_superseded(&self, address: &Address, ballot: Ballot) -> bool {
        self.lineages.latest(address) > Some(ballot)
    }

    pub(super) fn pending_vote(&self, address: &Address) -> Option<&PendingVote> {
        self.keys.get(address).and_then(|state| state.pending.as_ref())
    }

    /// Makes this the key's pending record, in place of any earlier one.
    pub(super) fn set_pending(&mut self, address: &Address, pending: PendingVote) {
        let state = self.keys.entry(address.clone()).or_default();
        self.oldest_open = self.oldest_open.min(pending.since);
        self.pending_bytes += pending.record.op.value_bytes();
        if let Some(replaced) = state.pending.replace(pending) {
            self.pending_bytes = self.pending_bytes.saturating_sub(replaced.record.op.value_bytes());
        } else {
            self.pending_record_count += 1;
        }
    }
}

#[cfg(test)]
mod tests;
