//! The replicator of a store without peers: it decides every write on its own, without rounds or a journal.
//!
//! `LocalReplicator` serves a whole store and has subscribers. `Unreplicated` stands in for one shard if no replicator is installed.
//! Both use `update` and `transact` below. This has nothing to do with a cluster's *local writes*.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::RwLock;

use super::attached::{Attached, Counters};
use super::{Decision, Proposal, Replicator};
use crate::clock::{Clock, HybridClock};
use crate::store::field_expiry::{expire_fields, is_due};
use crate::store::transaction::{Transaction, TransactionOutcome};
use crate::store::update::{Op, Outcome, Verdict};
use crate::store::{Error, Frame, Rejection, Shard, Store, Stored, StoredRow, Subscriber};
use crate::types::{Ballot, Key, ShardId, Slot};

/// The highest version that a write here may build on. It leaves a margin below the largest possible ballot.
const BALLOT_LOCAL_MAX: Ballot = Ballot(i64::MAX - (1 << 32));

/// Accepts every proposal at once, in order. Keeps nothing of its own: a write is durable once the store's file is,
/// which [`crate::store::Shard::update`] waits for.
pub struct LocalReplicator {
    store: Weak<Store>,
    clock: Arc<dyn Clock>,
    subscribers: RwLock<Vec<Arc<dyn Subscriber>>>,
    is_closed: AtomicBool,
}

impl std::fmt::Debug for LocalReplicator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LocalReplicator").finish_non_exhaustive()
    }
}

impl LocalReplicator {
    /// A replicator for `store`'s shards; install it with [`Store::with_replicator`].
    #[must_use]
    pub fn new(store: &Arc<Store>, clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self {
            store: Arc::downgrade(store),
            clock,
            subscribers: RwLock::default(),
            is_closed: AtomicBool::new(false),
        })
    }

    async fn open(&self, shard: &ShardId) -> Result<Arc<Shard>, Rejection> {
        let closed = || Rejection::Busy("the replicator is closed".to_owned());
        let store = self.store.upgrade().filter(|_| !self.is_closed.load(Ordering::Acquire)).ok_or_else(closed)?;
        store.get(shard).await.map_err(|error| match error {
            Error::Closed => closed(),
            Error::Rejected(rejection) => rejection,
            error => Rejection::Refused(error.to_string()),
        })
    }
}

#[async_trait]
impl Replicator for LocalReplicator {
    async fn propose(&self, proposal: Proposal) -> Decision {
        let shard = match self.open(&proposal.shard).await {
            Ok(open) => open,
            Err(rejection) => return Decision::Reject(rejection),
        };
        update(&shard, &proposal, self.clock.now().wall, |frame| {
            for subscriber in self.subscribers.read().iter() {
                subscriber.on_commit(frame);
            }
        })
    }

    async fn transact(
        &self,
        shard: &ShardId,
        transaction: Transaction,
        _timeout: Option<Duration>,
    ) -> Decision<TransactionOutcome> {
        let shard = match self.open(shard).await {
            Ok(open) => open,
            Err(rejection) => return Decision::Reject(rejection),
        };
        transact(&shard, &transaction, self.clock.now().wall, |frames| {
            for subscriber in self.subscribers.read().iter() {
                subscriber.on_commit_together(frames);
            }
        })
    }

    fn subscribe(&self, subscriber: Arc<dyn Subscriber>) {
        self.subscribers.write().push(subscriber);
    }

    fn is_durable(&self) -> bool {
        false
    }

    async fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
    }
}

/// Decides the writes to one shard of a store that has no replicator.
pub(crate) struct Unreplicated(pub(crate) Shard);

#[async_trait]
impl Replicator for Unreplicated {
    async fn propose(&self, proposal: Proposal) -> Decision {
        update(&self.0, &proposal, self.0.clock().now().wall, |_| ())
    }

    async fn transact(
        &self,
        _: &ShardId,
        transaction: Transaction,
        _: Option<Duration>,
    ) -> Decision<TransactionOutcome> {
        transact(&self.0, &transaction, self.0.clock().now().wall, |_| ())
    }

    fn subscribe(&self, _: Arc<dyn Subscriber>) {}

    fn is_durable(&self) -> bool {
        false
    }

    async fn close(&self) {}
}

/// Evaluates a proposal at Unix time `wall` in nanoseconds, and commits what it writes: to the shard, then to `on_commit`.
fn update(shard: &Shard, proposal: &Proposal, wall: i64, on_commit: impl FnOnce(&Frame)) -> Decision<Outcome> {
    decide(shard, |counters| {
        let (stored, floor) = row(shard, &proposal.key)?;
        let before = stored.row.and_then(StoredRow::into_row);
        let upd = counters.version_above(floor, wall)?;
        let has_expired = before.as_ref().is_some_and(|row| is_due(&row.value, upd.nanos()));
        let outcome = proposal.update.evaluate(before, floor, upd, shard.config().value_bytes_max);
        // Even if the update writes nothing, what has expired is removed: `after` is what is left.
        if outcome.verdict == Verdict::Written || has_expired {
            let op = outcome.after.as_ref().map_or(Op::Del, |row| Op::Put(row.value.clone()));
            let frame = counters.frame(shard, &proposal.key, op, upd);
            shard.report_expiry(&frame.key, &frame.op, upd);
            shard.commit(std::slice::from_ref(&frame));
            on_commit(&frame);
        }
        Ok(outcome)
    })
}

/// Evaluates and commits a transaction, as [`update`] does a proposal.
fn transact(
    shard: &Shard,
    transaction: &Transaction,
    wall: i64,
    on_commit: impl FnOnce(&[Frame]),
) -> Decision<TransactionOutcome> {
    decide(shard, |counters| {
        let (mut rows, mut floor) = (BTreeMap::new(), Ballot::ZERO);
        for key in transaction.keys() {
            let (stored, above) = row(shard, key)?;
            let last_write = stored.last_write();
            rows.insert(key.clone(), (stored.row.and_then(StoredRow::into_row), last_write));
            floor = floor.max(above);
        }
        let upd = counters.version_above(floor, wall)?;
        let transacted = transaction.evaluate(&rows, upd, shard.config().value_bytes_max);
        let mut writes: Vec<_> = transaction.writes(&transacted).collect();
        let written: BTreeSet<_> = writes.iter().map(|(key, _)| *key).collect();
        // The outcome names `upd` as the version of a hash whose fields have expired.
        writes.extend(rows.iter().filter_map(|(key, (row, _))| {
            let value = &row.as_ref().filter(|row| !row.value.has_expired(upd.nanos()))?.value;
            expire_fields(value, upd.nanos()).filter(|_| !written.contains(key)).map(|left| (key, Op::Put(left)))
        }));
        let frames: Vec<_> = writes.into_iter().map(|(key, op)| counters.frame(shard, key, op, upd)).collect();
        if !frames.is_empty() {
            frames.iter().for_each(|frame| shard.report_expiry(&frame.key, &frame.op, upd));
            shard.commit(&frames);
            on_commit(&frames);
        }
        Ok(transacted)
    })
}

/// Runs `evaluate` while no other write to the store is decided: it takes microseconds. Its error is the reason for a refusal.
fn decide<T>(shard: &Shard, evaluate: impl FnOnce(&mut Counters) -> Result<T, String>) -> Decision<T> {
    // The `Counters` issue versions and frame sequence numbers. They are kept with the store, and are created at its first write.
    let attached = shard.attachment().get::<Attached>();
    let mut counters = attached.counters.lock();
    // The clock has the default slot, accepts stored ballots however far ahead they are, and starts from ballot zero.
    let first = || Counters {
        clock: HybridClock::new(Slot::default(), Duration::MAX, Ballot::ZERO),
        // Start at the current time, so that sequence numbers keep rising after a restart.
        seq: u64::try_from(shard.clock().now().wall).unwrap_or(0),
    };
    match evaluate(counters.get_or_insert_with(first)) {
        Ok(outcome) => Decision::Accept(outcome),
        Err(why) => Decision::Reject(Rejection::Refused(why)),
    }
}

/// The row of a key, and the ballot that its next version has to exceed.
fn row(shard: &Shard, key: &Key) -> Result<(Stored, Ballot), String> {
    let stored = shard.committed_row(key).map_err(|error| error.to_string())?;
    let floor = stored.ballot().max(stored.floor);
    Ok((stored, floor))
}

impl Counters {
    /// Issues a version above `floor` and above all that were issued before.
    fn version_above(&mut self, floor: Ballot, wall: i64) -> Result<Ballot, String> {
        if floor > BALLOT_LOCAL_MAX {
            return Err(format!("the row's version {floor} leaves no room for another; delete it by hand"));
        }
        self.clock.merge(floor, wall).map_err(|error| error.to_string())?;
        Ok(self.clock.issue(wall))
    }

    fn frame(&mut self, shard: &Shard, key: &Key, op: Op, upd: Ballot) -> Frame {
        self.seq += 1;
        Frame { shard: shard.id().clone(), seq: self.seq, key: key.clone(), op, upd, ballot: upd }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use parking_lot::Mutex;

    use super::*;
    use crate::clock::ManualClock;
    use crate::store::StoreConfig;
    use crate::store::update::{Change, Update};
    use crate::types::Value;

    const WALL: i64 = 1_700_000_000_000_000_000;

    #[derive(Default)]
    struct Recorder(Mutex<Vec<Frame>>);

    impl Subscriber for Recorder {
        fn on_commit(&self, frame: &Frame) {
            self.0.lock().push(frame.clone());
        }
    }

    /// A store with a `LocalReplicator` installed, and a subscriber that records its frames.
    fn installed(root: &Path, clock: &Arc<ManualClock>) -> (Arc<Store>, Arc<LocalReplicator>, Arc<Recorder>) {
        let store = Store::with_config(StoreConfig::at(root), clock.clone()).unwrap();
        let local = LocalReplicator::new(&store, clock.clone());
        let recorder = Arc::new(Recorder::default());
        local.subscribe(recorder.clone());
        store.with_replicator(local.clone());
        (store, local, recorder)
    }

    fn id() -> ShardId {
        ShardId::parse("", "a").unwrap()
    }

    #[tokio::test]
    async fn subscribers_see_every_write_once_in_order_and_seq_rises_across_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let clock = ManualClock::new(WALL);
        let mut last = None;
        // Each run opens the store anew. Three puts and one delete make four frames; deleting the absent key makes none.
        for run in 0..3 {
            let (store, _local, recorder) = installed(dir.path(), &clock);
            let shard = store.get(&id()).await.unwrap();
            for n in 0..3 {
                shard.put("k", format!("{run} {n}")).await.unwrap();
            }
            assert!(shard.del("k").await.unwrap());
            assert!(!shard.del("k").await.unwrap());
            let frames = std::mem::take(&mut *recorder.0.lock());
            assert_eq!(frames.len(), 4);
            assert_eq!(frames[3].op, Op::Del);
            for frame in frames {
                let both_rise = last.is_none_or(|(seq, upd)| seq < frame.seq && upd < frame.upd);
                assert!(both_rise, "{last:?} then {frame:?}");
                assert_eq!(frame.upd, frame.ballot);
                last = Some((frame.seq, frame.upd));
            }
            store.close().await.unwrap();
            clock.advance(Duration::from_millis(1));
        }
    }

    #[tokio::test]
    async fn versions_rise_above_what_is_stored_though_the_clock_went_back() {
        let dir = tempfile::tempdir().unwrap();
        let clock = ManualClock::new(WALL);
        let first = {
            let (store, ..) = installed(dir.path(), &clock);
            let upd = store.get(&id()).await.unwrap().put("k", "v").await.unwrap();
            store.close().await.unwrap();
            upd
        };
        assert!(first >= Ballot(Ballot(WALL).nanos()));
        // Set the clock back by an hour.
        clock.jump(-3_600_000_000_000);
        let (store, ..) = installed(dir.path(), &clock);
        let shard = store.get(&id()).await.unwrap();
        assert!(shard.put("k", "w").await.unwrap() > first);
        assert_eq!(shard.get("k").await.unwrap().unwrap().value, Value::from("w"));
    }

    #[tokio::test]
    async fn a_write_reaches_the_store_without_being_installed() {
        let dir = tempfile::tempdir().unwrap();
        let clock = ManualClock::new(WALL);
        let store = Store::with_config(StoreConfig::at(dir.path()), clock.clone()).unwrap();
        let local = LocalReplicator::new(&store, clock);
        let key = Key::parse("n").unwrap();
        for sum in 1..=3 {
            let update = Update::always(Change::Add(1));
            let proposal = Proposal { shard: id(), key: key.clone(), update, timeout: None };
            let Decision::Accept(outcome) = local.propose(proposal).await else { panic!("not accepted") };
            assert_eq!(outcome.verdict, Verdict::Written);
            let value = store.open(&id()).unwrap().read(&key).unwrap().unwrap().value;
            assert_eq!(value, Value::from(sum.to_string().into_bytes()));
        }
    }

    #[tokio::test]
    async fn once_closed_it_rejects_writes_and_does_not_keep_the_store_alive() {
        let dir = tempfile::tempdir().unwrap();
        let clock = ManualClock::new(WALL);
        let (store, local, _) = installed(dir.path(), &clock);
        let shard = store.get(&id()).await.unwrap();
        local.close().await;
        local.close().await;
        assert!(matches!(shard.put("k", "v").await, Err(Error::Rejected(Rejection::Busy(_)))));
        assert!(shard.get("k").await.unwrap().is_none());
        let weak = Arc::downgrade(&store);
        drop((store, shard));
        assert!(weak.upgrade().is_none());
    }
}
