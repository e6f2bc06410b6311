//! A clock, a journal, shards and commands in memory.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use outrigger_protocol::clock::{Clock, Now, nanos};
use outrigger_protocol::store::update::Op;
use outrigger_types::{Ballot, Key, ShardId, Value};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    Awaited, Cause, Change, Command, GroupId, GroupJournal, InFlight, Journal, OpenedJournal, Queries, Ran, Row,
    RowReader, Runner, Shards, SharedJournal, Source,
};

/// Follows tokio's. The number is by how much its wall clock was set ahead.
#[derive(Debug)]
pub(super) struct FakeClock(Instant, pub(super) AtomicI64);

impl FakeClock {
    #[expect(clippy::disallowed_methods, reason = "this is the tests' clock")]
    pub(super) fn new() -> Self {
        Self(Instant::now(), AtomicI64::new(0))
    }
}

impl Clock for FakeClock {
    fn now(&self) -> Now {
        let monotonic = self.0.elapsed();
        Now { monotonic, wall: nanos(monotonic) + self.1.load(Ordering::Relaxed) }
    }
}

/// What outlives a process.
#[derive(Clone, Default)]
pub(super) struct Disk {
    pub(super) is_fenced: bool,
    /// The shards' files take no rows.
    pub(super) is_stuck: bool,
    pub(super) is_damaged: bool,
    pub(super) floor: Ballot,
    pub(super) sync_millis: u64,
    pub(super) snapshot_bytes: usize,
    pub(super) batches: BTreeMap<u64, Bytes>,
    /// The next appends fail with these errors, from the last.
    pub(super) failures: Vec<io::ErrorKind>,
    /// Only the journal that was opened last may write.
    starts: u64,
    pub(super) synced_rows: BTreeMap<Key, Row>,
}

#[derive(Clone)]
pub(super) struct FakeDisk(pub(super) u64, pub(super) Arc<Mutex<Disk>>);

struct FakeJournal(Arc<Mutex<Disk>>, u64);

impl FakeDisk {
    pub(super) fn new(id: u64) -> Self {
        Self(id, Arc::new(Mutex::new(Disk { sync_millis: 1, snapshot_bytes: 4_096, ..Disk::default() })))
    }

    /// As after a power loss.
    pub(super) fn open(&self) -> (GroupJournal, Arc<FakeShards>) {
        let (journal, shards) = self.open_all();
        (journal.of(GroupId::of(&shard())), shards)
    }

    /// The same for all groups.
    pub(super) fn open_all(&self) -> (SharedJournal, Arc<FakeShards>) {
        let mut disk = self.1.lock();
        disk.starts += 1;
        let (batches, journal) = (disk.batches.clone().into_iter().collect(), FakeJournal(self.1.clone(), disk.starts));
        let shards = FakeShards {
            rows: Mutex::new(disk.synced_rows.clone()),
            is_restoring: false.into(),
            hidden: Mutex::default(),
            disk: self.1.clone(),
        };
        let spawn = |writer| {
            tokio::spawn(writer);
            Ok(())
        };
        drop(disk);
        let opened = OpenedJournal { disk_id: self.0, batches, journal: Box::new(journal), spawn };
        (SharedJournal::start(opened).unwrap(), Arc::new(shards))
    }
}

#[async_trait]
impl Journal for FakeJournal {
    async fn append(&mut self, batch: &[u8]) -> io::Result<u64> {
        let millis = self.0.lock().sync_millis;
        tokio::time::sleep(Duration::from_millis(millis)).await;
        let mut disk = self.0.lock();
        if let Some(failure) = disk.failures.pop().or((disk.starts != self.1).then_some(io::ErrorKind::Other)) {
            return Err(failure.into());
        }
        let number = disk.batches.keys().next_back().map_or(1, |last| last + 1);
        disk.batches.insert(number, Bytes::copy_from_slice(batch));
        Ok(number)
    }

    fn snapshot_bytes(&self) -> usize {
        self.0.lock().snapshot_bytes
    }

    async fn forget_before(&mut self, number: u64) -> io::Result<()> {
        self.0.lock().batches.retain(|kept, _| *kept >= number);
        Ok(())
    }

    async fn fence(&mut self, _: &str) -> io::Result<()> {
        self.0.lock().is_fenced = true;
        Ok(())
    }
}

/// Has one shard.
pub(super) struct FakeShards {
    pub(super) rows: Mutex<BTreeMap<Key, Row>>,
    is_restoring: AtomicBool,
    hidden: Mutex<Vec<Weak<[Key]>>>,
    pub(super) disk: Arc<Mutex<Disk>>,
}

impl FakeShards {
    /// `None` if the key is hidden.
    pub(super) fn count(&self, key: &str) -> Option<u64> {
        let key = Key::parse(key).unwrap();
        let is_hidden = self.hidden.lock().iter().filter_map(Weak::upgrade).any(|keys| keys.contains(&key));
        let count = self.rows.lock().get(&key).and_then(|row| Some(number_in(row.op.value()?.as_bytes())));
        (!is_hidden).then(|| count.unwrap_or(0))
    }
}

pub(crate) fn shard() -> ShardId {
    ShardId::parse("acme", "shop").unwrap()
}

#[async_trait]
impl Shards for FakeShards {
    async fn apply(&self, _: &ShardId, rows: Vec<Row>) {
        let floor = self.disk.lock().floor;
        let mut stored = self.rows.lock();
        for row in rows {
            if stored.get(&row.key).map_or(floor, |old| old.version) < row.version {
                stored.insert(row.key.clone(), row);
            }
        }
    }

    fn reach(&self, _: Ballot) {}

    async fn sync(&self) -> io::Result<()> {
        if self.disk.lock().is_damaged {
            return Err(io::ErrorKind::InvalidData.into());
        }
        while self.disk.lock().is_stuck {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        self.disk.lock().synced_rows = self.rows.lock().clone();
        Ok(())
    }

    async fn sync_shard(&self, _: &ShardId) -> io::Result<()> {
        self.sync().await
    }

    fn hide(&self, _: &ShardId, changes: &[Change]) -> Box<dyn Send> {
        let keys: Arc<[Key]> = changes.iter().map(|change| change.row.key.clone()).collect();
        self.hidden.lock().push(Arc::downgrade(&keys));
        Box::new(keys)
    }

    fn failed(&self) -> Vec<ShardId> {
        self.disk.lock().is_damaged.then(shard).into_iter().collect()
    }

    async fn replace(&self, _: &ShardId) -> io::Result<()> {
        self.rows.lock().clear();
        let mut disk = self.disk.lock();
        (disk.is_damaged, disk.synced_rows) = (false, BTreeMap::new());
        Ok(())
    }

    fn lacks_rows(&self, _: &ShardId) -> bool {
        self.is_restoring.load(Ordering::Relaxed) || self.disk.lock().is_damaged
    }

    fn set_restoring(&self, _: &ShardId, is_restoring: bool) {
        self.is_restoring.store(is_restoring, Ordering::Relaxed);
    }

    fn is_healthy(&self) -> bool {
        !self.disk.lock().is_stuck && !self.is_restoring.load(Ordering::Relaxed)
    }

    async fn list(&self) -> io::Result<Vec<ShardId>> {
        Ok(vec![shard()])
    }

    async fn rows_after(&self, _: &ShardId, after: Option<Key>) -> io::Result<Vec<Row>> {
        tokio::time::sleep(Duration::from_millis(5)).await;
        if self.disk.lock().is_damaged {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Ok(self.rows.lock().values().filter(|row| Some(&row.key) > after.as_ref()).take(3).cloned().collect())
    }

    async fn torn_keys(&self, _: &ShardId) -> io::Result<std::collections::BTreeSet<Key>> {
        Ok([].into())
    }
}

/// `+key` counts, `?key` reads the count, `-key` waits for one and deletes it, and `*` counts the keys. `#key` counts
/// once nothing is in flight. `!key` deletes a key that has no value. `%n` looks at so many keys, and counts whether other tasks
/// run while it blocks. `&key` asks for more time, and counts after 8 s.
pub(super) struct Counters(pub(super) Arc<FakeShards>);

pub(super) fn command(text: &str) -> Command {
    Command { body: Bytes::copy_from_slice(text.as_bytes()), ..Command::default() }
}

pub(super) fn number_in(bytes: &[u8]) -> u64 {
    str::from_utf8(bytes).unwrap().parse().unwrap()
}

#[async_trait]
impl Runner for Counters {
    async fn run(
        &mut self,
        command: &Command,
        version: Ballot,
        _: i64,
        in_flight: &Arc<InFlight>,
        turn: crate::Turn,
    ) -> Ran {
        let (verb, key) = str::from_utf8(&command.body).unwrap().trim_end().split_at(1);
        match verb {
            "%" => {
                (0..number_in(key.as_bytes()))
                    .for_each(|n| drop(in_flight.get(&shard(), &Key::parse(&n.to_string()).unwrap())));
                tokio::task::yield_now().await;
                let (done, other_task) = std::sync::mpsc::channel();
                tokio::spawn(async move { done.send(()) });
                return Ran::Read(
                    u8::from(other_task.recv_timeout(Duration::from_secs(30)).is_ok()).to_string().into(),
                );
            }
            "&" if !command.is_extended => return Ran::NeedsTime(Duration::from_secs(10)),
            "&" if matches!(turn, crate::Turn::First) => {
                return Ran::InBackground(Box::pin(async {
                    tokio::time::sleep(Duration::from_secs(8)).await;
                    Box::new(()) as crate::Prepared
                }));
            }
            "*" | "#" if in_flight.has_any(&shard()) => return Ran::NeedsAppliedLog,
            "*" => return Ran::Read(self.0.rows.lock().len().to_string().into()),
            _ => {}
        }
        let key = Key::parse(key).unwrap();
        let op =
            in_flight.get(&shard(), &key).map(|row| row.op).or_else(|| Some(self.0.rows.lock().get(&key)?.op.clone()));
        let count = op.as_ref().and_then(Op::value).map_or(0, |value| number_in(value.as_bytes()));
        if let crate::Turn::Undo(popped) = turn {
            let count = Bytes::from((count + number_in(&popped.reply)).to_string());
            return Ran::Wrote(
                Bytes::new(),
                shard(),
                vec![Change::new(key, Op::Put(Value::from(count)), version, Cause::Client)],
            );
        }
        if verb == "!" {
            in_flight.note_deletion(&shard(), Some(&key));
        }
        if verb == "?" || verb == "!" {
            return Ran::Read(count.to_string().into());
        }
        match (verb, count) {
            ("-", 0) => return Ran::Blocked(Awaited { shard: shard(), keys: vec![(key, Bytes::new())] }, Vec::new()),
            ("-", _) => {
                in_flight.note_pop(Source { shard: shard(), key: key.clone(), expiry: None, is_emptied: true });
                return Ran::Wrote(
                    count.to_string().into(),
                    shard(),
                    vec![Change::new(key, Op::Del, version, Cause::Client)],
                );
            }
            _ => {}
        }
        // As a command holds its part of a quota.
        in_flight.keep(self.0.clone());
        let count = Bytes::from((count + 1).to_string());
        Ran::Wrote(count.clone(), shard(), vec![Change::new(key, Op::Put(Value::from(count)), version, Cause::Client)])
    }

    async fn ready(&mut self) {}

    fn chores(&self) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }

    fn rows(&self) -> RowReader {
        let shards = self.0.clone();
        Arc::new(move |_, key| Box::pin(std::future::ready(shards.rows.lock().get(&key).cloned())))
    }

    /// Each part is a key. A query that names a key has no end, and each part is that key's value at the time.
    fn queries(&self) -> Queries {
        let shards = self.0.clone();
        Arc::new(move |query| {
            if let (Ok(key), shards) = (Key::parse(str::from_utf8(&query).unwrap()), shards.clone()) {
                let value = move || shards.rows.lock()[&key].op.value().unwrap().as_bytes().to_vec().into();
                return Box::pin(futures_util::stream::repeat_with(value));
            }
            let keys: Vec<_> = shards.rows.lock().keys().map(|key| key.to_string().into()).collect();
            Box::pin(futures_util::stream::iter(keys))
        })
    }
}
