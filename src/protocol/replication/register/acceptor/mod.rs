//! The Paxos acceptor: the part of a node that promises ballots and votes for records (rules 1-3, 5 and 8 of docs/protocol.md).
//!
//! Promises are kept in memory only. The *ceiling*, which is on disk, is at or above every ballot that the node has used. Every ballot up
//! to the *floor* is refused, and a restart sets the floor to the ceiling, so a forgotten promise is still honoured.
//!
//! A record is *pending* until it is applied to its shard. An answer is *sealed* until the journal is durable up to a position (an `Lsn`).
//! `stored` is what the shard holds of a key. A key `is_covered` while an unsettled transaction has a write intent on it.
//! That is unrelated to `cover`, which raises the ceiling over a ballot. A vote is *open* while it is not known to be chosen. All rule
//! numbers in this file refer to docs/protocol.md.

mod ahead;
mod lineages;
mod open;
mod promises;

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::action::take_all;
use super::bundles::{Bundle, BundleMessage, Bundles};
use super::message::{Address, Body, Message, Refusal};
use super::record::{LocalWrite, Record, Vote};
use super::rules::{self, BrokenRule};
use super::sealed::{Durable, Lsn, Sealed};
use crate::clock::{Now, nanos};
use crate::store::{Stored, StoredRow};
use crate::types::{Ballot, KeyMap, ShardId};
use lineages::Lineages;

/// How far the ceiling is set above a ballot that is ahead of the clock. This is enough for a few thousand further ballots, and
/// less than the clock advances between two restarts, so a crash loop cannot push the cluster's ballots into the future.
const COUNTING_LEAD: Duration = Duration::from_millis(16);

/// The settings of an acceptor.
#[derive(Debug, Clone)]
pub struct AcceptorConfig {
    /// How far ahead of the clock the durable ceiling is set.
    pub ceiling_lead: Duration,
    /// A ballot is refused if it is more than this ahead of both the clock and the *horizon*, how far the voters' ballots have advanced.
    pub max_skew: Duration,
    /// How many promises are kept for keys without a pending record. Beyond that, the older half is dropped and the floor is raised.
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
    /// No ballot above this was promised, granted, issued or accepted.
    #[serde(rename = "l")]
    Ceiling(Ballot),
    /// A local write (rule 9). It is kept until its version or a higher one is chosen.
    #[serde(rename = "o")]
    Local(Address, LocalWrite),
    /// No ballot up to this is promised or accepted any more for keys of this shard.
    #[serde(rename = "r")]
    Refused(ShardId, Ballot),
    /// The vote with this ballot no longer counts, because other replicas decide on its key now.
    #[serde(rename = "d")]
    Dropped(Address, Ballot),
    /// A vote for several keys at once.
    #[serde(rename = "ba")]
    Bundled(Bundle),
    /// The bundle with this id is chosen.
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
    /// It is applied, or on its way, or superseded here.
    Known,
    /// It may be applied once its vote here is on disk.
    Commit(Sealed<Commit>),
    /// The record is not here: it must be pulled.
    Missing,
}

/// What a restart found in the journal.
#[derive(Debug, Clone, Default)]
pub struct Restored {
    /// The highest durable ceiling.
    pub ceiling: Ballot,
    /// Records not known to be chosen.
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
    /// The promise floor: every ballot up to it is refused, for all keys. It is not a shard's GC floor, which is `Stored::floor`.
    pub(super) floor: Ballot,
    /// How far the voters' ballots have advanced; see `cluster/horizon.rs`.
    horizon: Ballot,
    /// The clock may turn out to be far ahead of the cluster's.
    is_time_in_doubt: bool,
    /// The highest ceiling that is on disk.
    pub(super) ceiling: Ballot,
    /// Ceilings that are appended but not yet durable, with their journal positions. Both ascend.
    pub(super) ceilings_appended: VecDeque<(Ballot, Lsn)>,
    pub(super) keys: KeyMap<Address, KeyState>,
    /// Ballots up to these are refused for keys of these shards; see `refusals.rs`.
    pub(super) refused: HashMap<ShardId, Ballot>,
    /// The unsettled bundles and their write intents.
    pub(super) bundles: Bundles,
    pub(super) lineages: Lineages,
    /// How many of `keys` have a pending record.
    pending: usize,
    pending_bytes: usize,
    /// A lower bound on when the oldest open vote was cast, by the monotonic clock.
    oldest_open: Duration,
    /// Until when the limit on promises is raised, after a wide round (one over very many keys).
    wide_until: Option<Duration>,
    /// The journal position of the last entry.
    appended: Lsn,
    durable: Lsn,
    /// The entries that the journal has yet to take.
    entries: Vec<Entry>,
    /// The bytes of the values in those entries.
    entries_bytes: usize,
    /// Something waits for the entries to be durable, or for a later journal position.
    is_waited_for: bool,
}

impl Acceptor {
    /// Starts from the state in the journal. Every ballot that may have been promised before the restart is refused (rule 2).
    #[must_use]
    pub fn new(config: AcceptorConfig, restored: Restored) -> Self {
        let lineages = Lineages::new(config.lineages_max);
        let mut acceptor = Self {
            config,
            floor: restored.ceiling,
            horizon: Ballot::ZERO,
            is_time_in_doubt: false,
            ceiling: restored.ceiling,
            ceilings_appended: VecDeque::new(),
            keys: KeyMap::default(),
            refused: restored.refused,
            bundles: Bundles::restored(restored.bundles),
            lineages,
            pending: restored.pending.len(),
            pending_bytes: restored.pending.iter().map(|(_, record)| record.op.weight()).sum(),
            oldest_open: Duration::ZERO,
            wide_until: None,
            appended: Lsn(0),
            durable: Lsn(0),
            entries: Vec::new(),
            entries_bytes: 0,
            is_waited_for: false,
        };
        for (address, record) in restored.pending {
            let pending = PendingVote { record, lsn: Lsn(0), chosen: false, since: Duration::ZERO };
            acceptor.keys.insert(address, KeyState { promised: Ballot::ZERO, pending: Some(pending) });
        }
        acceptor
    }

    /// Everything at or below this is refused: promises made up to there may have been forgotten.
    #[must_use]
    pub fn floor(&self) -> Ballot {
        self.floor
    }

    /// The durable ceiling.
    #[must_use]
    pub fn ceiling(&self) -> Ballot {
        self.ceiling
    }

    /// Sets how far the voters' ballots have advanced. Ballots near that horizon are admitted, whatever the clock says.
    pub fn set_horizon(&mut self, horizon: Ballot) {
        self.horizon = horizon;
    }

    /// While the time is in doubt, the ceiling follows the ballots at hand and not the clock (rule 11).
    pub fn set_time_in_doubt(&mut self, is_in_doubt: bool) {
        self.is_time_in_doubt = is_in_doubt;
    }

    /// Bytes of values among the pending records.
    #[must_use]
    pub fn pending_bytes(&self) -> usize {
        self.pending_bytes
    }

    /// How many records are accepted and not yet applied.
    #[must_use]
    pub fn pending(&self) -> usize {
        self.pending + self.bundles()
    }

    /// Bytes of values that wait for the journal's next batch. Every version of a key counts.
    pub fn entries_bytes(&self) -> usize {
        self.entries_bytes
    }

    /// Takes the entries that are to be journalled, with the journal position after the last one.
    pub fn take_entries(&mut self) -> (Vec<Entry>, Lsn) {
        (self.is_waited_for, self.entries_bytes) = (false, 0);
        (take_all(&mut self.entries), self.appended)
    }

    /// Whether something waits for the journal. An entry that only says that a record is chosen needs no sync of its own: it is written
    /// with the next batch, or after [`Acceptor::hasten`]. If a restart loses it, the node asks the other replicas.
    #[must_use]
    pub fn has_entries(&self) -> bool {
        self.is_waited_for
    }

    /// Requests a write of all entries that were appended so far.
    pub fn hasten(&mut self) {
        self.is_waited_for |= !self.entries.is_empty();
    }

    /// Learns that the journal is durable up to a position.
    pub fn on_durable(&mut self, durable: Durable) {
        self.durable = self.durable.max(durable.lsn());
        while let Some((ceiling, _)) = self.ceilings_appended.pop_front_if(|(_, lsn)| *lsn <= durable.lsn()) {
            self.ceiling = ceiling;
        }
    }

    /// Moves the ceiling on along with a batch that is about to be written anyway, so that few ballots wait for a
    /// write of the ceiling alone.
    pub fn extend_ceiling(&mut self, now: Now) {
        let last = self.ceilings_appended.back().map_or(self.ceiling, |(ceiling, _)| *ceiling);
        if last.0 < now.wall.saturating_add(nanos(self.config.ceiling_lead) / 2) {
            self.append_ceiling(self.usual_ceiling(now));
        }
    }

    /// Seals `inner` until `ballot` is under the durable ceiling.
    pub fn seal<T>(&mut self, ballot: Ballot, now: Now, inner: T) -> Sealed<T> {
        Sealed::new(self.cover(ballot, now), inner)
    }

    /// Refuses every ballot up to `ballot` from now on, for all keys. `inner` is sealed until the durable ceiling has reached that ballot.
    pub fn raise_floor<T>(&mut self, ballot: Ballot, now: Now, inner: T) -> Sealed<T> {
        self.floor = self.floor.max(ballot);
        self.seal(ballot, now, inner)
    }

    /// Seals `inner` until everything appended so far is durable.
    pub fn after_all<T>(&mut self, inner: T) -> Sealed<T> {
        self.hasten();
        Sealed::new(self.appended, inner)
    }

    /// Journals a local write, and seals `inner` until the write is durable and its version is under the ceiling. A
    /// local write is not a vote: it changes none of this acceptor's answers.
    pub fn note<T>(&mut self, now: Now, address: &Address, write: LocalWrite, inner: T) -> Sealed<T> {
        let covered = self.cover(write.upd, now);
        let lsn = self.append(Entry::Local(address.clone(), write));
        Sealed::new(lsn.max(covered), inner)
    }

    /// Checks an outgoing message of this node. The error says which rule it breaks.
    pub fn check_leaving(&self, message: &Message) -> Result<(), BrokenRule> {
        rules::check_leaving(message, self.ceiling, |address, ballot| {
            let pending = self.keys.get(address).and_then(|state| state.pending.as_ref());
            pending.is_some_and(|pending| pending.record.ballot == ballot && pending.lsn > self.durable)
        })
    }

    /// Like [`Acceptor::check_leaving`], for a message about several keys.
    pub fn check_bundle_leaving(&self, message: &BundleMessage) -> Result<(), BrokenRule> {
        let (ballot, ceiling) = (message.ballot(), self.ceiling);
        if message.is_binding() && ballot > ceiling {
            return Err(BrokenRule::AboveCeiling { ballot, ceiling });
        }
        Ok(())
    }

    /// Frees the memory that a burst of writes took, some time after the burst. Called by the driver's timer for housekeeping.
    pub fn on_slow_tick(&mut self, now: Now) {
        self.lineages.expire(now.monotonic);
        self.wide_until.take_if(|until| *until <= now.monotonic);
        self.keys.shrink_to(self.keys.len() * 2);
    }

    /// What this acceptor holds of a key, for the proposer on the same node: its version and its effect.
    #[must_use]
    pub fn peek(&self, address: &Address, stored: &Stored) -> Option<Record> {
        let pending = self.keys.get(address).and_then(|state| state.pending.as_ref());
        let newer = pending.filter(|pending| stored.ballot() < pending.record.ballot);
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

    /// Handles a Prepare (rule 1). `holds` is the version that the proposer has, so that its value need not be sent. `stored` is what the
    /// shard holds of the key.
    pub fn on_prepare(
        &mut self,
        now: Now,
        address: &Address,
        ballot: Ballot,
        holds: Option<Ballot>,
        stored: &Stored,
    ) -> Result<Sealed<Body>, BrokenRule> {
        if self.is_ahead(ballot, now) {
            return Ok(self.refuse(ballot, Refusal::ClockAhead, Ballot::ZERO));
        }
        if self.is_covered(address, stored) {
            return Ok(self.refuse(ballot, Refusal::Bundled, Ballot::ZERO));
        }
        let effective = self.effective(address, stored);
        let state = self.keys.get(address);
        // A proposer may repeat its Prepare if the answer was lost.
        let again = state.is_some_and(|state| {
            state.promised == ballot && state.pending.as_ref().is_none_or(|pending| pending.record.ballot < ballot)
        }) && stored.ballot() < ballot
            && ballot > self.refused_upto(address, stored);
        // One Prepare is answered although it is not above the floor: if the floor is far ahead of the clock, nothing else refuses the
        // ballot, and the key has an open vote that the proposer has to hear of (`promises_below_floor`, in `ahead.rs`).
        if ballot > effective || again {
            self.promise(address, ballot)?;
        } else if !self.promises_below_floor(now, ballot, std::iter::once((address, stored))) {
            return Ok(self.refuse(ballot, Refusal::Outbid, effective));
        }
        let (vote, on_disk) = self.vote(address, holds, stored);
        let covered = self.cover(ballot, now);
        Ok(Sealed::new(covered.max(on_disk), Body::Promised { ballot, vote }))
    }

    /// Whether this node may skip the Prepare (a *direct round*, rule 5) at ballot `next`, right after the record at `held`, which
    /// [`Acceptor::peek`] returned. That record has to be chosen, and nothing higher may have been promised since. On success `next` is
    /// promised, which is how the node remembers that it has used it.
    pub(super) fn may_go_on(&mut self, address: &Address, held: Ballot, next: Ballot, stored: &Stored) -> bool {
        let pending = self.keys.get(address).and_then(|state| state.pending.as_ref());
        let is_chosen = stored.ballot() == held || pending.is_some_and(|pending| pending.chosen);
        is_chosen && self.effective(address, stored) == held && self.promise(address, next).is_ok()
    }

    /// Handles an Accept (rule 3).
    pub fn on_accept(
        &mut self,
        now: Now,
        address: &Address,
        record: Record,
        stored: &Stored,
    ) -> Result<Sealed<Body>, BrokenRule> {
        let ballot = record.ballot;
        if self.is_ahead(ballot, now) {
            return Ok(self.refuse(ballot, Refusal::ClockAhead, Ballot::ZERO));
        }
        if let Some(again) = self.acknowledge_again(now, address, &record, stored)? {
            return Ok(again);
        }
        if self.is_covered(address, stored) {
            return Ok(self.refuse(ballot, Refusal::Bundled, Ballot::ZERO));
        }
        // The ballot must exceed everything known of the key, or be exactly the one that was promised last.
        let effective = self.effective(address, stored);
        let is_promised = effective == ballot
            && self.keys.get(address).is_some_and(|state| state.promised == ballot)
            && ballot > self.refused_upto(address, stored);
        if ballot <= effective && !is_promised {
            return Ok(self.refuse(ballot, Refusal::Outbid, effective));
        }
        self.cover(ballot, now);
        let lsn = self.append(Entry::Accepted(address.clone(), record.clone()));
        self.promise(address, ballot)?;
        self.set_pending(address, PendingVote { record, lsn, chosen: false, since: now.monotonic });
        // `granted` says that the proposer's next ballot was promised too, which only nodes of 0.1.0 do.
        Ok(Sealed::new(lsn, Body::Accepted { ballot, granted: false }))
    }

    /// Handles a Read. The answer is the acceptor's record of the key, sealed until that record is on disk (rule 6).
    pub fn on_read(&self, address: &Address, round: Ballot, holds: Option<Ballot>, stored: &Stored) -> Sealed<Body> {
        if self.is_covered(address, stored) {
            return self.refuse(round, Refusal::Bundled, Ballot::ZERO);
        }
        let (vote, on_disk) = self.vote(address, holds, stored);
        Sealed::new(on_disk, Body::Held { round, vote })
    }

    /// Learns that the record of `ballot` is chosen.
    pub fn on_commit(&mut self, address: &Address, ballot: Ballot, stored: &Stored) -> Learned {
        if stored.ballot() >= ballot {
            return Learned::Known;
        }
        let Some(pending) = self.keys.get_mut(address).and_then(|state| state.pending.as_mut()) else {
            return Learned::Missing;
        };
        if pending.record.ballot < ballot {
            return Learned::Missing;
        }
        if pending.chosen || pending.record.ballot > ballot {
            return Learned::Known;
        }
        pending.chosen = true;
        let commit = Sealed::new(pending.lsn, Commit { address: address.clone(), record: pending.record.clone() });
        self.append(Entry::Committed(address.clone(), ballot));
        Learned::Commit(commit)
    }

    /// Stores a record that is known to be chosen, whatever was promised (rule 8). The record is dropped if the key's
    /// tombstone has been garbage-collected since. This never counts as a vote.
    pub fn install(&mut self, now: Now, address: &Address, record: Record, stored: &Stored) -> Option<Sealed<Commit>> {
        let pending = self.keys.get_mut(address).and_then(|state| state.pending.as_mut());
        let known = pending.as_ref().is_some_and(|p| p.chosen && p.record.ballot >= record.ballot);
        if known || stored.ballot() >= record.ballot {
            return None;
        }
        let voted = pending.map(|pending| (pending.record.ballot, pending.lsn));
        let lsn = self.append(Entry::Chosen(address.clone(), record.clone()));
        // A later vote stays pending. The chosen record is committed in either case.
        if voted.is_none_or(|(ballot, _)| ballot <= record.ballot) {
            // If this acceptor voted for the record, it is on disk as soon as that vote is.
            let on_disk = voted.filter(|(ballot, _)| *ballot == record.ballot).map_or(lsn, |(_, lsn)| lsn);
            let pending = PendingVote { record: record.clone(), lsn: on_disk, chosen: true, since: now.monotonic };
            self.set_pending(address, pending);
        }
        Some(Sealed::new(lsn, Commit { address: address.clone(), record }))
    }

    /// Learns that a chosen record is in its shard, so that it need not be kept here.
    pub fn on_applied(&mut self, commit: &Commit) {
        let Commit { address, record } = commit;
        self.lineages.remember(address, record);
        self.on_stored(address, record.ballot);
    }

    /// Learns that the shard holds a record as new as `ballot`, and drops the older state of the key. After a restart,
    /// this is what removes a pending record whose commit reached the shard file but not the journal.
    pub fn on_stored(&mut self, address: &Address, ballot: Ballot) {
        // Remove the key's write intent, unless it is newer than the stored record.
        self.lift(address, ballot);
        let Some(state) = self.keys.get_mut(address) else { return };
        if state.pending.as_ref().is_some_and(|pending| pending.record.ballot <= ballot) {
            let gone = state.pending.take().map_or(0, |pending| pending.record.op.weight());
            self.pending -= 1;
            self.pending_bytes = self.pending_bytes.saturating_sub(gone);
        }
        if state.pending.is_none() && state.promised <= ballot {
            self.keys.remove(address);
        }
    }

    /// The key's effective ballot, which a new Prepare has to exceed: the highest of its promise, its vote, its write intent, its row and
    /// the floors.
    pub(super) fn effective(&self, address: &Address, stored: &Stored) -> Ballot {
        self.effective_without_floor(address, stored).max(self.floor)
    }

    fn effective_without_floor(&self, address: &Address, stored: &Stored) -> Ballot {
        let state = self.keys.get(address);
        let promised = state.map_or(Ballot::ZERO, |state| state.promised);
        let accepted = state.and_then(|state| state.pending.as_ref()).map_or(Ballot::ZERO, |p| p.record.ballot);
        let covered = self.bundles.ballot_on(address);
        promised.max(accepted).max(covered).max(stored.ballot()).max(self.refused_in_shard(address, stored))
    }

    /// The key's newest record as a vote, and the journal position that has to be durable before it is reported.
    pub(super) fn vote(&self, address: &Address, holds: Option<Ballot>, stored: &Stored) -> (Vote, Lsn) {
        let pending = self.keys.get(address).and_then(|state| state.pending.as_ref());
        match (pending, &stored.row) {
            (Some(pending), _) if stored.ballot() < pending.record.ballot => {
                (Vote::of_record(&pending.record, pending.chosen, holds), pending.lsn)
            }
            (_, Some(row)) => (Vote::of_row(row, self.lineages.of(address, row.ballot), holds), Lsn(0)),
            (_, None) => (Vote::Absent(stored.floor), Lsn(0)),
        }
    }

    /// The answer to an Accept of a ballot whose record is already here. `None` if it is not.
    fn acknowledge_again(
        &mut self,
        now: Now,
        address: &Address,
        record: &Record,
        stored: &Stored,
    ) -> Result<Option<Sealed<Body>>, BrokenRule> {
        let again = Body::Accepted { ballot: record.ballot, granted: false };
        if let Some(pending) = self.keys.get(address).and_then(|state| state.pending.as_ref())
            && pending.record.ballot == record.ballot
        {
            // A record that was learnt from a row may arrive before its Accept, and without its lineage.
            if !pending.record.is_same_vote(record) {
                return Err(BrokenRule::TwoRecords { address: address.clone(), ballot: record.ballot });
            }
            let on_disk = pending.lsn;
            return Ok(Some(Sealed::new(on_disk.max(self.cover(record.ballot, now)), again)));
        }
        let is_committed = stored.row.as_ref().is_some_and(|row| row.ballot == record.ballot);
        Ok(is_committed.then(|| Sealed::new(self.cover(record.ballot, now), again)))
    }

    /// A refusal, which need not wait for the disk. `above` is the ballot that the next try must exceed.
    fn refuse(&self, ballot: Ballot, why: Refusal, above: Ballot) -> Sealed<Body> {
        Sealed::new(Lsn(0), Body::Refused { ballot, above, why })
    }

    pub(super) fn set_pending(&mut self, address: &Address, pending: PendingVote) {
        let state = self.keys.entry(address.clone()).or_default();
        self.oldest_open = self.oldest_open.min(pending.since);
        self.pending_bytes += pending.record.op.weight();
        if let Some(replaced) = state.pending.replace(pending) {
            self.pending_bytes = self.pending_bytes.saturating_sub(replaced.record.op.weight());
        } else {
            self.pending += 1;
        }
    }

    pub(super) fn append(&mut self, entry: Entry) -> Lsn {
        self.is_waited_for |= !matches!(entry, Entry::Committed(..) | Entry::Settled(..));
        self.entries_bytes += match &entry {
            Entry::Accepted(_, record) | Entry::Chosen(_, record) => record.op.weight(),
            Entry::Bundled(bundle) => bundle.cost(),
            _ => 0,
        };
        self.entries.push(entry);
        self.appended = Lsn(self.appended.0 + 1);
        self.appended
    }

    fn append_ceiling(&mut self, ceiling: Ballot) -> Lsn {
        let lsn = self.append(Entry::Ceiling(ceiling));
        self.ceilings_appended.push_back((ceiling, lsn));
        lsn
    }

    /// The journal position from which `ballot` is under the durable ceiling. Extends the ceiling if necessary.
    pub(super) fn cover(&mut self, ballot: Ballot, now: Now) -> Lsn {
        if ballot <= self.ceiling {
            return Lsn(0);
        }
        let appended = self.ceilings_appended.iter().find(|(ceiling, _)| ballot <= *ceiling).map(|(_, lsn)| *lsn);
        // The new ceiling is usually `usual_ceiling`, ahead of the clock. If the ballot is beyond that, or the clock is in doubt, it is
        // `counting`, only just above the ballot.
        let counting = Ballot(ballot.0.saturating_add(nanos(COUNTING_LEAD.min(self.config.ceiling_lead))));
        let usual_ceiling = self.usual_ceiling(now);
        appended.unwrap_or_else(|| {
            self.append_ceiling(if ballot > usual_ceiling || self.is_time_in_doubt { counting } else { usual_ceiling })
        })
    }

    /// The usual new ceiling: the clock plus `ceiling_lead`.
    fn usual_ceiling(&self, now: Now) -> Ballot {
        Ballot(now.wall.saturating_add(nanos(self.config.ceiling_lead)))
    }

    /// Whether a ballot is too far ahead of this node's time to be admitted.
    #[must_use]
    pub fn is_ahead(&self, ballot: Ballot, now: Now) -> bool {
        ballot.nanos().saturating_sub(self.reached(now)) > nanos(self.config.max_skew)
    }

    /// Whether the time of a ballot has passed, so that no node issues such a ballot any more.
    #[must_use]
    pub fn is_past(&self, ballot: Ballot, now: Now) -> bool {
        ballot.nanos() < self.reached(now)
    }

    /// The time that new ballots exceed, even if the clocks were set back.
    fn reached(&self, now: Now) -> i64 {
        now.wall.max(self.horizon.nanos())
    }
}

#[cfg(test)]
mod tests;
