//! A reader's end of leases: which it has, which to ask for, and when to renew its term. Only reads make it ask, so an idle node is silent.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Duration;

use outrigger_protocol::clock::{Now, nanos};
use outrigger_protocol::store::field_expiry::is_due;
use outrigger_protocol::store::update::Row;
use outrigger_types::{Key, KeyMap, ShardId};

use super::{Ask, FromHolder, Grant, HOLDER_TERM, KeyHash, ToHolder, Wanted};
use crate::budget::{Budget, Share};

/// Neither a key nor a term is asked for again within this time after a refusal.
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(500);
/// The most keys of one [`Ask`].
const WANTED_MAX: usize = 1_024;
/// What a lease takes beside its key and value, together with one entry of `candidates`.
const LEASE_BYTES: usize = 320;

struct Lease {
    shard: ShardId,
    key: Key,
    row: Option<Row>,
    /// It was read since eviction last passed it.
    is_used: bool,
}

impl Lease {
    fn bytes(&self) -> usize {
        LEASE_BYTES + self.key.as_str().len() + self.row.as_ref().map_or(0, |row| row.value.as_bytes().len())
    }
}

/// A key that was read without a lease.
struct Candidate {
    read_at: Duration,
    ask_at: Duration,
}

/// The leases that one node has got on one stream.
#[derive(Default)]
pub(crate) struct Holder {
    leases: BTreeMap<KeyHash, Lease>,
    memory: Share,
    /// The last key that eviction has passed.
    hand: KeyHash,
    candidates: KeyMap<KeyHash, Candidate>,
    /// When the last term was asked for, and the leader's time at its end.
    term: Option<(Now, i64)>,
    /// The next question, and whether a read has made it due.
    next: Ask,
    is_due: bool,
    /// When the unanswered question was sent, and its keys.
    asked: Option<(Now, Vec<Wanted>)>,
    /// No read makes a question due before this.
    silent_until: Duration,
}

/// By the clock that has run further. The monotonic one stands while the machine is suspended, and the other may be set back.
fn has_passed(duration: Duration, since: Now, now: Now) -> bool {
    now.monotonic >= since.monotonic + duration || now.wall.saturating_sub(since.wall) >= nanos(duration)
}

impl Holder {
    pub(crate) fn new(memory: &Budget) -> Self {
        Self { memory: memory.share(), ..Self::default() }
    }

    /// For another stream.
    pub(crate) fn clear(&mut self) {
        *self = Self::new(self.memory.budget());
    }

    /// What the keys hold at this moment, if all are leased. The clock must have been read after the last message was handled.
    pub(crate) fn read(&mut self, now: Now, shard: &ShardId, keys: &[Key]) -> Option<Vec<Option<Row>>> {
        if now.monotonic < self.silent_until {
            return None;
        }
        let term_within = |duration| self.term.filter(|(began, _)| !has_passed(duration, *began, now));
        let (running, is_old) = (term_within(HOLDER_TERM), term_within(HOLDER_TERM / 2).is_none());
        let mut rows = Vec::new();
        for key in keys {
            let hash = KeyHash::of(shard, key);
            let Some(lease) = self.leases.get_mut(&hash).filter(|held| held.key == *key && held.shard == *shard) else {
                self.note_unleased(now.monotonic, hash, shard, key);
                continue;
            };
            lease.is_used = true;
            self.is_due |= is_old && self.asked.is_none();
            if running.is_some_and(|(_, ends_at)| lease.row.as_ref().is_none_or(|row| !is_due(&row.value, ends_at))) {
                rows.push(lease.row.clone());
            }
        }
        (rows.len() == keys.len()).then_some(rows)
    }

    /// The second read of a key asks for its lease.
    fn note_unleased(&mut self, now: Duration, hash: KeyHash, shard: &ShardId, key: &Key) {
        let Some(candidate) = self.candidates.get_mut(&hash) else {
            if self.candidates.len() >= self.memory.bytes_max() / LEASE_BYTES {
                self.candidates.clear();
            }
            self.candidates.insert(hash, Candidate { read_at: now, ask_at: now });
            return;
        };
        let read_before = now.saturating_sub(std::mem::replace(&mut candidate.read_at, now));
        if now >= candidate.ask_at && self.next.wanted.len() < WANTED_MAX {
            (candidate.ask_at, self.is_due) = (now + ASK_AGAIN_AFTER, true);
            self.next.wanted.push(Wanted { shard: shard.clone(), key: key.clone(), read_before });
        }
    }

    pub(crate) fn has_to_ask(&self) -> bool {
        self.is_due && self.asked.is_none()
    }

    /// The question that is due. The clock must have been read before it is sent.
    pub(crate) fn take_ask(&mut self, now: Now) -> Option<FromHolder> {
        let mut ask = self.has_to_ask().then(|| std::mem::take(&mut self.next))?;
        // The leader forgets the dropped keys, and the wanted ones that it refuses.
        ask.dropped.retain(|hash| !self.leases.contains_key(hash));
        ask.wanted.iter().for_each(|wanted| self.remove(KeyHash::of(&wanted.shard, &wanted.key)));
        (self.is_due, self.asked) = (false, Some((now, ask.wanted.clone())));
        Some(FromHolder::Ask(ask))
    }

    /// Returns the confirmation, if one is due.
    pub(crate) fn receive(&mut self, message: ToHolder) -> Option<FromHolder> {
        match message {
            ToHolder::Recall(hashes, number) => {
                hashes.into_iter().for_each(|hash| self.remove(hash));
                return number.map(FromHolder::Confirm);
            }
            ToHolder::Answer(None) => self.silent_until = self.asked.take()?.0.monotonic + ASK_AGAIN_AFTER,
            ToHolder::Answer(Some(Grant { ends_at, rows })) => {
                let (asked_at, wanted) = self.asked.take()?;
                self.term = Some((asked_at, ends_at));
                for (position, row) in rows {
                    let Wanted { shard, key, .. } = wanted.get(position)?.clone();
                    self.add(Lease { shard, key, row, is_used: true });
                }
            }
        }
        None
    }

    fn add(&mut self, lease: Lease) {
        let hash = KeyHash::of(&lease.shard, &lease.key);
        self.remove(hash);
        self.candidates.remove(&hash);
        self.memory.set(self.memory.bytes() + lease.bytes());
        self.leases.insert(hash, lease);
        while self.memory.bytes() > self.memory.bytes_max() {
            let next = self.leases.range((Bound::Excluded(self.hand), Bound::Unbounded)).next();
            let Some((&hand, _)) = next.or(self.leases.first_key_value()) else { return };
            self.hand = hand;
            if self.leases.get_mut(&hand).is_some_and(|lease| !std::mem::take(&mut lease.is_used)) {
                self.remove(hand);
                self.next.dropped.push(hand);
            }
        }
    }

    fn remove(&mut self, hash: KeyHash) {
        let bytes = self.leases.remove(&hash).map_or(0, |lease| lease.bytes());
        self.memory.set(self.memory.bytes() - bytes);
    }
}
