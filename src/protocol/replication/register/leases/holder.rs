//! A reader's side of leases: which it has, which to ask for, and when to renew its terms. Only reads cause requests, so an idle node
//! sends none.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::{HOLDER_TERM, HolderId, KeyHash, LeaseMessage, LeaseNotice, LeaseRequest, ShardVersions};
use crate::clock::{Now, nanos};
use crate::cluster::membership::majority;
use crate::cluster::placement::ReplicaLookup;
use crate::replication::register::checks::{CHECK_KEYS_MAX, ReadVersion};
use crate::types::{Ballot, Key, KeyMap, ShardId};

/// A key that got no lease is not asked for again within this time.
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(500);
/// What a lease takes besides its key, together with one entry of `candidates`.
const LEASE_BYTES: usize = 320;

/// A set of positions in `LeaseHolder::terms`. The leases of replicas beyond the 64th are not used.
type Grantors = u64;

fn bit(position: usize) -> Grantors {
    if position < Grantors::BITS as usize { 1 << position } else { 0 }
}

#[derive(Debug, Clone, Hash)]
pub(super) struct HeldLease {
    shard: Arc<ShardId>,
    pub(super) version: ReadVersion,
    /// The replicas that have granted it, and not recalled it.
    pub(super) grantors: Grantors,
    /// How many of them make a majority.
    pub(super) needed: u32,
    /// It was read since eviction last passed it.
    is_used: bool,
}

impl HeldLease {
    fn bytes(&self) -> usize {
        LEASE_BYTES + self.version.key().as_str().len()
    }
}

/// What the holder knows of one replica.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct HeldTerm {
    pub(super) slot: usize,
    pub(super) last_recall: u64,
    /// When the last granted request was sent, by the monotonic and the wall clock.
    began: Option<(i64, i64)>,
    renew_at: Duration,
}

impl HeldTerm {
    /// Either clock ends it. The monotonic one stands while the machine is suspended, and the other may be set back.
    fn is_running(&self, now: Now) -> bool {
        self.began.is_some_and(|(monotonic, wall)| {
            nanos(now.monotonic).saturating_sub(monotonic).max(now.wall.saturating_sub(wall)) < nanos(HOLDER_TERM)
        })
    }
}

/// The leases that one node holds.
#[derive(Debug, Clone)]
pub struct LeaseHolder {
    id: HolderId,
    /// The epoch of all leases and terms, and its replicas.
    pub(super) epoch: Option<(u64, ReplicaLookup)>,
    /// The latest epoch in which it has asked for leases.
    last_epoch: Option<u64>,
    pub(super) terms: Vec<HeldTerm>,
    pub(super) leases: KeyMap<KeyHash, HeldLease>,
    /// The keys of `leases`, for second-chance eviction.
    pub(super) queue: VecDeque<KeyHash>,
    bytes: usize,
    bytes_max: usize,
    /// Keys that were read without a lease: the version, and from when on a second read of it asks for one.
    pub(super) candidates: KeyMap<KeyHash, (Ballot, Duration)>,
    wanted: BTreeMap<ShardId, Vec<ReadVersion>>,
    to_renew: Grantors,
}

impl LeaseHolder {
    /// A holder without leases, which asks for them in this epoch. With `None`, as in a joint epoch, it only confirms recalls.
    #[must_use]
    pub fn new(id: HolderId, epoch: Option<(u64, ReplicaLookup)>, bytes_max: usize) -> Self {
        let (terms, leases, queue, candidates, wanted) = Default::default();
        let last_epoch = epoch.as_ref().map(|(number, _)| *number);
        Self { id, epoch, last_epoch, terms, leases, queue, bytes: 0, bytes_max, candidates, wanted, to_renew: 0 }
    }

    /// Gives up all leases, and goes on as [`Self::new`] says. Must be called whenever the epoch changes.
    pub fn set_epoch(&mut self, epoch: Option<(u64, ReplicaLookup)>, bytes_max: usize) {
        let before = std::mem::replace(self, Self::new(self.id, epoch, bytes_max));
        // If it returns to the same epoch, only the recalls' numbers tell a late grant. In another, a slot may be another node's.
        if self.last_epoch.is_none() || self.last_epoch == before.last_epoch {
            (self.last_epoch, self.terms) = (before.last_epoch, before.terms);
        }
    }

    /// How many keys are in its table, recalled ones included.
    #[must_use]
    pub fn keys(&self) -> usize {
        self.leases.len()
    }

    /// Removes the versions for which a majority's leases vouch at `now`. The clocks must have been read after the rows, and after the
    /// last notice was handled.
    pub fn remove_leased<T>(&mut self, now: Now, shard: &ShardId, versions: &mut Vec<(T, ReadVersion)>) {
        let (mut running, mut due) = (0, 0);
        for (position, term) in self.terms.iter().enumerate() {
            running |= if term.is_running(now) { bit(position) } else { 0 };
            due |= if now.monotonic >= term.renew_at { bit(position) } else { 0 };
        }
        // Short loops let the processor wait for several cache misses at once.
        let hashes: Vec<_> = versions.iter().map(|(_, read)| KeyHash::of(shard, read.key())).collect();
        for hash in &hashes {
            self.leases.get_mut(hash).into_iter().for_each(|lease| lease.is_used = true);
        }
        let mut hashes = hashes.into_iter();
        versions.retain(|(_, read)| {
            let Some(hash) = hashes.next() else { return true };
            if let Some(lease) = self.leases.get(&hash).filter(|held| held.version == *read && *held.shard == *shard) {
                let has_majority = |among: Grantors| (lease.grantors & among).count_ones() >= lease.needed;
                self.to_renew |= lease.grantors & due;
                if has_majority(running) {
                    return false;
                }
            }
            self.note_unleased_read(now.monotonic, hash, shard, read);
            true
        });
    }

    /// Whether the key had another version when it was last read without a lease.
    #[must_use]
    pub fn has_changed_since_last_read(&self, shard: &ShardId, read: &ReadVersion) -> bool {
        self.candidates.get(&KeyHash::of(shard, read.key())).is_some_and(|(version, _)| *version != read.upd())
    }

    /// Gives up the lease on a key that is known to have changed. Without a term, its recall would not come before the next request.
    pub fn give_up(&mut self, shard: &ShardId, key: &Key) {
        self.leases.get_mut(&KeyHash::of(shard, key)).into_iter().for_each(|lease| lease.grantors = 0);
    }

    fn note_unleased_read(&mut self, now: Duration, hash: KeyHash, shard: &ShardId, read: &ReadVersion) {
        if let Some((version, ask_at)) = self.candidates.get_mut(&hash) {
            if std::mem::replace(version, read.upd()) == read.upd() && now >= *ask_at {
                *ask_at = now + ASK_AGAIN_AFTER;
                self.wanted.entry(shard.clone()).or_default().push(read.clone());
            }
        } else if self.epoch.is_some() {
            if self.candidates.len() >= self.bytes_max / LEASE_BYTES {
                self.candidates.clear();
            }
            self.candidates.insert(hash, (read.upd(), Duration::ZERO));
        }
    }

    /// Whether [`Self::take_requests`] has any.
    #[must_use]
    pub fn has_requests(&self) -> bool {
        self.to_renew != 0 || !self.wanted.is_empty()
    }

    /// The requests that have to be sent, each with its replica's slot.
    pub fn take_requests(&mut self, now: Now) -> Vec<(usize, LeaseMessage)> {
        let Some((epoch, lookup)) = self.epoch.clone() else { return Vec::new() };
        let mut requests = Vec::new();
        for (shard, versions) in std::mem::take(&mut self.wanted) {
            for &to in &lookup.for_shard(&shard).replicas {
                let parts = versions.chunks(CHECK_KEYS_MAX);
                requests.extend(parts.map(|part| (to, Some(ShardVersions(shard.clone(), part.to_vec())))));
                self.to_renew |= bit(self.position_of(to));
            }
        }
        let to_renew = std::mem::take(&mut self.to_renew);
        for (_, term) in self.terms.iter_mut().enumerate().filter(|(position, _)| to_renew & bit(*position) != 0) {
            term.renew_at = now.monotonic + HOLDER_TERM / 2;
            if !requests.iter().any(|(to, _)| *to == term.slot) {
                requests.push((term.slot, None));
            }
        }
        let sent_at = (nanos(now.monotonic), now.wall);
        let message = |wanted| LeaseMessage::Request(self.id, LeaseRequest { epoch, sent_at, wanted });
        requests.into_iter().map(|(to, wanted)| (to, message(wanted))).collect()
    }

    fn position_of(&mut self, slot: usize) -> usize {
        self.terms.iter().position(|term| term.slot == slot).unwrap_or_else(|| {
            self.terms.push(HeldTerm { slot, ..HeldTerm::default() });
            self.terms.len() - 1
        })
    }

    /// Handles a notice of the replica in slot `from`, and returns the confirmation for it, if one is due.
    pub fn on_notice(&mut self, from: usize, to: HolderId, notice: LeaseNotice) -> Option<LeaseMessage> {
        let LeaseNotice { last_recall, recalls, granted } = notice;
        let position = (to == self.id).then(|| self.position_of(from))?;
        let term = self.terms.get_mut(position)?;
        // A notice that a later one has overtaken may grant what that has recalled.
        let missed = usize::try_from(last_recall.checked_sub(term.last_recall)?).unwrap_or(usize::MAX);
        term.last_recall = last_recall;
        let give_up = |lease: &mut HeldLease| lease.grantors &= !bit(position);
        if missed > recalls.len() {
            self.leases.values_mut().for_each(give_up);
        }
        for hash in recalls.iter().rev().take(missed) {
            self.leases.get_mut(hash).into_iter().for_each(give_up);
        }
        if let Some((granted, (epoch, lookup))) = granted.zip(self.epoch.as_ref())
            && granted.epoch == *epoch
        {
            term.began = term.began.max(Some(granted.sent_at));
            if let Some(ShardVersions(shard, versions)) = granted.wanted {
                let needed = u32::try_from(majority(lookup.for_shard(&shard).replicas.len())).unwrap_or(u32::MAX);
                let shard = Arc::new(shard);
                for version in versions {
                    let (shard, grantors) = (Arc::clone(&shard), bit(position));
                    self.add(HeldLease { shard, version, grantors, needed, is_used: true });
                }
            }
        }
        (!recalls.is_empty()).then_some(LeaseMessage::Confirm(self.id, last_recall))
    }

    fn add(&mut self, mut lease: HeldLease) {
        let hash = KeyHash::of(&lease.shard, lease.version.key());
        self.bytes += lease.bytes();
        match self.leases.get(&hash) {
            Some(held) => {
                self.bytes -= held.bytes();
                lease.grantors |=
                    if held.version == lease.version && held.shard == lease.shard { held.grantors } else { 0 };
            }
            None => self.queue.push_back(hash),
        }
        self.leases.insert(hash, lease);
        // The replicas are not told. They recall such a key in vain.
        while self.bytes > self.bytes_max
            && let Some(oldest) = self.queue.pop_front()
        {
            if self.leases.get_mut(&oldest).is_some_and(|lease| std::mem::take(&mut lease.is_used)) {
                self.queue.push_back(oldest);
            } else if let Some(evicted) = self.leases.remove(&oldest) {
                self.bytes -= evicted.bytes();
            }
        }
    }
}
