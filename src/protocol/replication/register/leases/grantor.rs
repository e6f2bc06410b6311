//! A replica's side of leases: grants them, recalls them, and says which votes have to wait. Times are monotonic.
//!
//! None of this is on disk. So a replica that starts must cast no vote for one [`GRANTOR_TERM`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::{
    GRANTOR_TERM, HolderId, KeyHash, LeaseMessage, LeaseNotice, LeaseRequest, RECALLS_MAX, ReadVersion, ShardVersions,
};
use crate::replication::register::checks::{Check, CheckAnswer};
use crate::replication::register::record::Record;
use crate::store::Stored;
use crate::types::{Key, ShardId};

/// A recalled key is leased again only once it has not been written for this long.
const QUIET_MIN: Duration = Duration::from_secs(1);
/// A holder that takes longer to confirm a recall gets no term for `SUSPENSION`, so that it delays no further writes.
const CONFIRM_WITHIN: Duration = Duration::from_millis(100);
const SUSPENSION: Duration = Duration::from_secs(10);
/// A holder is forgotten between one and two such periods after its last term.
const FORGET_AFTER: Duration = Duration::from_secs(300);

// What the tables take for a key, for each of its holders, for a session and for each of its unconfirmed recalls.
const KEY_BYTES: usize = 80;
const GRANT_BYTES: usize = 32;
const SESSION_BYTES: usize = 256;
const RECALL_BYTES: usize = 16;

/// What a replica knows of one holder.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct LeaseSession {
    slot: usize,
    term_end: Duration,
    last_recall: u64,
    last_confirmed: u64,
    /// The newest of the recalls after `last_confirmed`.
    unconfirmed: VecDeque<KeyHash>,
    /// The number and time of an unconfirmed recall that was sent during a term.
    awaited: Option<(u64, Duration)>,
    suspended_until: Duration,
}

impl LeaseSession {
    fn notice(&self, holder: HolderId, granted: Option<LeaseRequest>) -> (usize, LeaseMessage) {
        let recalls = self.unconfirmed.iter().copied().collect();
        (self.slot, LeaseMessage::Notice(holder, LeaseNotice { last_recall: self.last_recall, recalls, granted }))
    }

    fn suspend_if_slow(&mut self, now: Duration) {
        if self.awaited.take_if(|(_, sent_at)| now > *sent_at + CONFIRM_WITHIN).is_some() {
            self.suspended_until = now + SUSPENSION;
        }
    }
}

/// A key whose leases were recalled lately.
#[derive(Debug, Clone, Hash)]
pub(super) struct RecalledKey {
    /// The holders that had a term then, each with the recall's number and the end of that term.
    holders: Vec<(HolderId, u64, Duration)>,
    /// When it may be leased again. All those terms have ended by then.
    quiet_at: Duration,
}

/// The leases that one replica has granted.
#[derive(Debug, Clone, Default, Hash)]
pub struct LeaseGrantor {
    pub(super) sessions: BTreeMap<HolderId, LeaseSession>,
    /// The holders of each key, sorted. No key is both here and in `recalled`.
    pub(super) leased: BTreeMap<KeyHash, Vec<HolderId>>,
    pub(super) recalled: BTreeMap<KeyHash, RecalledKey>,
    /// No session has had a higher number.
    highest_recall: u64,
    /// The holders that have new recalls to be sent.
    to_notify: BTreeSet<HolderId>,
    pub(super) leased_bytes: usize,
    /// Those of `recalled` and `sessions`.
    pub(super) other_bytes: usize,
    bytes_max: usize,
    forgets_at: Duration,
}

const fn bytes_of_key(holders: usize) -> usize {
    KEY_BYTES + holders * GRANT_BYTES
}

impl LeaseGrantor {
    /// `highest_recall` must be at least the highest number that this replica has used before its start.
    #[must_use]
    pub fn new(highest_recall: u64, bytes_max: usize) -> Self {
        Self { highest_recall, bytes_max, ..Self::default() }
    }

    /// How many keys are leased.
    #[must_use]
    pub fn leased_keys(&self) -> usize {
        self.leased.len()
    }

    /// When the last term ends that was given to any holder but `except`.
    #[must_use]
    pub fn terms_end(&self, except: Option<HolderId>) -> Duration {
        let sessions = self.sessions.iter().filter(|(holder, _)| Some(**holder) != except);
        sessions.map(|(_, session)| session.term_end).max().unwrap_or_default()
    }

    /// Answers the request of the holder in slot `from`. `epoch` is this replica's, or `None` if it grants nothing, as in a joint epoch.
    /// `vouch` answers a check (rule 19).
    pub fn on_request(
        &mut self,
        now: Duration,
        (from, holder): (usize, HolderId),
        mut request: LeaseRequest,
        epoch: Option<u64>,
        vouch: impl FnOnce(&Check) -> CheckAnswer,
    ) -> Option<LeaseMessage> {
        if epoch != Some(request.epoch) || (self.is_full() && !self.sessions.contains_key(&holder)) {
            return None;
        }
        let session = self.sessions.entry(holder).or_insert_with(|| {
            self.other_bytes += SESSION_BYTES;
            self.highest_recall += 1;
            LeaseSession { last_recall: self.highest_recall, ..LeaseSession::default() }
        });
        session.slot = from;
        session.suspend_if_slow(now);
        if now < session.suspended_until {
            return None;
        }
        session.term_end = now + GRANTOR_TERM;
        if let Some(ShardVersions(shard, versions)) = request.wanted.take() {
            let mut check = Check { id: 0, epoch: request.epoch, shard, versions };
            self.grant(now, holder, &mut check, vouch);
            request.wanted = Some(ShardVersions(check.shard, check.versions));
        }
        Some(self.sessions.get(&holder)?.notice(holder, Some(request)).1)
    }

    /// Leaves the versions in `check` that get a lease.
    fn grant(&mut self, now: Duration, holder: HolderId, check: &mut Check, vouch: impl FnOnce(&Check) -> CheckAnswer) {
        let shard = check.shard.clone();
        let hash_of = |read: &ReadVersion| KeyHash::of(&shard, read.key());
        // Before any grant, so that no notice both recalls a lease and grants it.
        check.versions.iter().for_each(|read| self.evict_if_needed(now, hash_of(read)));
        check.versions.retain(|read| !self.recalled.contains_key(&hash_of(read)));
        let CheckAnswer::VouchesExcept(outdated) = vouch(check) else { return check.versions.clear() };
        let mut positions = 0..;
        check.versions.retain(|read| {
            if positions.next().is_some_and(|position| outdated.contains(&position)) || self.is_full() {
                return false;
            }
            let holders = self.leased.entry(hash_of(read)).or_insert_with(|| {
                self.leased_bytes += KEY_BYTES;
                Vec::with_capacity(1)
            });
            if let Err(position) = holders.binary_search(&holder) {
                holders.insert(position, holder);
                self.leased_bytes += GRANT_BYTES;
            }
            true
        });
    }

    fn is_full(&self) -> bool {
        self.leased_bytes + self.other_bytes >= self.bytes_max
    }

    /// Recalls a random key, the next by hash, once leases take three quarters of the memory.
    fn evict_if_needed(&mut self, now: Duration, wanted: KeyHash) {
        if self.leased_bytes >= self.bytes_max / 4 * 3 {
            let mut keys = self.leased.range(wanted..).chain(&self.leased).map(|(hash, _)| *hash);
            if let Some(victim) = keys.find(|hash| *hash != wanted) {
                self.recall(now, victim);
            }
        }
    }

    /// Notes that the holder has given up what the recalls up to this number name.
    pub fn on_confirm(&mut self, now: Duration, holder: HolderId, upto: u64) {
        let Some(session) = self.sessions.get_mut(&holder) else { return };
        let Some(later) = session.last_recall.checked_sub(upto) else { return };
        session.suspend_if_slow(now);
        session.awaited.take_if(|(number, _)| *number <= upto);
        session.last_confirmed = session.last_confirmed.max(upto);
        let confirmed = session.unconfirmed.len().saturating_sub(usize::try_from(later).unwrap_or(usize::MAX));
        session.unconfirmed = session.unconfirmed.split_off(confirmed);
        self.other_bytes -= confirmed * RECALL_BYTES;
    }

    /// Begins the recall of a key that is likely to be written, so that its Accept need not wait.
    pub fn on_prepare(&mut self, now: Duration, shard: &ShardId, key: &Key) {
        if !self.leased.is_empty() {
            self.recall(now, KeyHash::of(shard, key));
        }
    }

    /// Recalls the keys whose versions an Accept of these records would change. If it returns a key, the acceptor must not see the
    /// Accept. Call this again once that key [is released](Self::is_released).
    pub fn on_accept<'a>(
        &mut self,
        now: Duration,
        shard: &ShardId,
        records: impl IntoIterator<Item = (&'a Key, &'a Record, &'a Stored), IntoIter: Clone>,
    ) -> Option<KeyHash> {
        if self.leased.is_empty() && self.recalled.is_empty() {
            return None;
        }
        // A version that the row has is chosen already.
        let changed = records
            .into_iter()
            .filter(|(_, record, stored)| stored.row.as_ref().is_none_or(|row| row.upd != record.upd))
            .map(|(key, ..)| KeyHash::of(shard, key));
        let mut awaited = None;
        for hash in changed.clone() {
            self.recall(now, hash);
            awaited = awaited.or_else(|| (!self.is_released(now, hash)).then_some(hash));
        }
        awaited?;
        // A new lease on one of its other keys would hold the Accept back once more.
        for hash in changed {
            if !self.is_full() && !self.recalled.contains_key(&hash) {
                self.other_bytes += KEY_BYTES;
                self.recalled.insert(hash, RecalledKey { holders: Vec::new(), quiet_at: now + QUIET_MIN });
            }
        }
        awaited
    }

    /// Whether no holder relies on the recalled leases of this key any more.
    #[must_use]
    pub fn is_released(&self, now: Duration, hash: KeyHash) -> bool {
        self.recalled.get(&hash).into_iter().flat_map(|key| &key.holders).all(|(holder, number, term_end)| {
            now >= *term_end || self.sessions.get(holder).is_some_and(|session| session.last_confirmed >= *number)
        })
    }

    fn recall(&mut self, now: Duration, hash: KeyHash) {
        let quiet_at = now + QUIET_MIN;
        let Some(all_holders) = self.leased.remove(&hash) else {
            return self.recalled.get_mut(&hash).into_iter().for_each(|key| key.quiet_at = quiet_at);
        };
        self.leased_bytes -= bytes_of_key(all_holders.len());
        let mut holders = Vec::new();
        for holder in all_holders {
            let is_short_of_memory = self.other_bytes >= self.bytes_max / 8;
            let Some(session) = self.sessions.get_mut(&holder) else { continue };
            session.last_recall += 1;
            self.highest_recall = self.highest_recall.max(session.last_recall);
            let has_term = now < session.term_end;
            session.unconfirmed.push_back(hash);
            if session.unconfirmed.len() > RECALLS_MAX || (is_short_of_memory && !has_term) {
                session.unconfirmed.pop_front();
            } else {
                self.other_bytes += RECALL_BYTES;
            }
            // A holder without a term learns of the recall before it gets another.
            if has_term {
                holders.push((holder, session.last_recall, session.term_end));
                session.awaited.get_or_insert((session.last_recall, now));
                self.to_notify.insert(holder);
            }
        }
        holders.shrink_to_fit();
        self.other_bytes += bytes_of_key(holders.len());
        self.recalled.insert(hash, RecalledKey { holders, quiet_at });
    }

    /// The recalls that have to be sent, each with its holder's slot.
    pub fn take_recalls(&mut self) -> Vec<(usize, LeaseMessage)> {
        let holders = std::mem::take(&mut self.to_notify).into_iter();
        holders.filter_map(|holder| Some(self.sessions.get(&holder)?.notice(holder, None))).collect()
    }

    /// Lets quiet keys be leased again, and forgets the holders that have gone.
    pub fn on_slow_tick(&mut self, now: Duration) {
        for (_, key) in self.recalled.extract_if(.., |_, key| now >= key.quiet_at) {
            self.other_bytes -= bytes_of_key(key.holders.len());
        }
        if now < self.forgets_at {
            return;
        }
        self.forgets_at = now + FORGET_AFTER;
        let gone = self.sessions.extract_if(.., |_, session| now >= session.term_end + FORGET_AFTER);
        let freed: usize = gone.map(|(_, session)| SESSION_BYTES + session.unconfirmed.len() * RECALL_BYTES).sum();
        if freed > 0 {
            self.other_bytes -= freed;
            self.leased.retain(|_, holders| {
                holders.retain(|holder| self.sessions.contains_key(holder));
                !holders.is_empty()
            });
            self.leased_bytes = self.leased.values().map(|holders| bytes_of_key(holders.len())).sum();
        }
    }
}
