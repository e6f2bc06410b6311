//! Tests of the store's behaviour, through its public interface where possible.
//!
//! This file has the shared helpers. Most tests bypass replication, and hand the store committed changes (*frames*) directly:
//! `commit(&store, &put(&shard_a(), "k", "v", 5))` writes `k` at version 5.

mod basics;
mod bounded_rows;
mod checksums;
mod compare;
mod copying;
mod counts;
mod crash;
mod discarding;
mod expiry;
mod external_programs;
mod figures;
mod flushes;
mod large_files;
mod lifecycle;
mod local_writes;
mod model;
mod scrubbing;
mod tombstones;
mod trouble;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;

use super::digest::{Buckets, Digest, Sum, bucket_of};
use super::update::Op;
use super::{Frame, OPEN_SHARDS_MAX, Shard, ShardCopy, Store, StoreConfig, Subscriber};
use crate::clock::ManualClock;
use crate::replication::{Decision, Proposal, Replicator};
use crate::types::{Ballot, Key, ShardId, Value};

/// The arbitrary time at which manual clocks start, in Unix nanoseconds.
const START_TIME: i64 = 1_700_000_000_000_000_000;
/// Time enough on any machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

fn new_store() -> (TempDir, Arc<Store>) {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::new(dir.path()).unwrap();
    (dir, store)
}

/// A store whose clock stands still until it is advanced.
pub(super) fn store_with_manual_clock() -> (TempDir, Arc<ManualClock>, Arc<Store>) {
    let (dir, clock) = (tempfile::tempdir().unwrap(), ManualClock::new(START_TIME));
    let store = Store::with_config(StoreConfig::at(dir.path()), clock.clone()).unwrap();
    (dir, clock, store)
}

/// A new store, and its shard [`shard_a`].
pub(super) fn opened() -> (TempDir, Arc<Store>, Arc<Shard>) {
    let dir = tempfile::tempdir().unwrap();
    let (store, shard) = opened_at(dir.path());
    (dir, store, shard)
}

fn opened_at(root: &Path) -> (Arc<Store>, Arc<Shard>) {
    let store = Store::new(root).unwrap();
    let shard = store.open(&shard_a()).unwrap();
    (store, shard)
}

/// Opens as many other shards as may be open, which evicts the files that are not held.
fn open_others(store: &Store) {
    (0..OPEN_SHARDS_MAX).for_each(|n| drop(store.open(&id("other", &format!("n{n}"))).unwrap()));
}

/// A directory in memory, if there is one: these tests create and sync hundreds of data directories.
fn fast_dir() -> TempDir {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap()
}

/// The contents of the files in `_`, by their names. That is the directory of the default org, to which [`shard_a`] belongs.
type Image = BTreeMap<PathBuf, Vec<u8>>;

/// A snapshot of the files. It leaves out SQLite's `-shm` files, which are only shared memory.
fn image(root: &Path) -> Image {
    let files = fs::read_dir(root.join("_")).unwrap().map(|entry| entry.unwrap().path());
    let files = files.filter(|path| !path.to_string_lossy().ends_with("-shm"));
    files.map(|path| (path.file_name().unwrap().into(), fs::read(path).unwrap())).collect()
}

/// A data directory with these files, as a crash leaves it.
fn dir_from_image(image: &Image) -> TempDir {
    let dir = fast_dir();
    fs::create_dir(dir.path().join("_")).unwrap();
    image.iter().for_each(|(name, bytes)| fs::write(dir.path().join("_").join(name), bytes).unwrap());
    dir
}

/// The file of shard [`shard_a`] in this data directory.
fn file_of_a(root: &Path) -> PathBuf {
    root.join("_/a.db")
}

fn bytes_of(copy: &ShardCopy) -> Vec<u8> {
    let mut bytes = vec![0; usize::try_from(copy.bytes()).unwrap()];
    copy.read_at(&mut bytes, 0).unwrap();
    bytes
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

fn close(store: &Store) {
    runtime().block_on(store.close()).unwrap();
}

/// Polls until `condition`, and fails with `what` after the test timeout.
async fn eventually(what: &str, condition: impl Fn() -> bool) {
    let wait = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, wait).await.expect(what);
}

/// The shard of most tests.
fn shard_a() -> ShardId {
    id("", "a")
}

fn id(org: &str, namespace: &str) -> ShardId {
    ShardId::parse(org, namespace).unwrap()
}

fn key(text: &str) -> Key {
    Key::parse(text).unwrap()
}

/// A frame that sets key `name` to `value`, with `ballot` as both its ballot and its version.
fn put(shard: &ShardId, name: &str, value: &'static str, ballot: i64) -> Frame {
    frame(shard, name, Op::Put(Value::from(value)), ballot, ballot)
}

/// A frame with version `upd`, chosen at `ballot`. A ballot above the version means that a later round chose it again.
fn frame(shard: &ShardId, name: &str, op: Op, upd: i64, ballot: i64) -> Frame {
    let (upd, ballot) = (Ballot(upd), Ballot(ballot));
    Frame { shard: shard.clone(), seq: 0, key: key(name), op, upd, ballot }
}

fn commit(store: &Arc<Store>, frame: &Frame) {
    Subscriber::on_commit(&**store, frame);
}

/// Commits enough rows that their digest is written only as the file is closed or synced.
fn commit_many(store: &Arc<Store>, shard: &ShardId) {
    (0..64).for_each(|n| commit(store, &put(shard, &format!("one of many {n}"), "v", 1)));
}

fn value_of(shard: &Shard, name: &str) -> Option<Vec<u8>> {
    shard.read(&key(name)).unwrap().map(|row| row.value.as_bytes().to_vec())
}

/// Computes the digest from scratch, from the rows that reads see, for comparison with the one that the shard maintains.
fn digest_of_rows(shard: &Shard) -> Digest {
    let mut digest = Digest::new(shard.gc_floor());
    for (key, _) in shard.key_versions(&Buckets::all(), None, usize::MAX).unwrap() {
        let stored = shard.stored(&key).unwrap();
        digest.add(bucket_of(key.as_str()), Sum::of_stored(shard.gc_floor(), key.as_str(), stored.as_ref()));
    }
    digest
}

/// Key and value of every live row, as the list gives them.
async fn listed(shard: &Shard, prefix: &str) -> Vec<(String, Vec<u8>)> {
    let mut rows = Vec::new();
    let each = |key: &str, row: &super::update::Row| {
        rows.push((key.to_owned(), row.value.as_bytes().to_vec()));
        Ok::<(), std::convert::Infallible>(())
    };
    shard.list(prefix, each).await.unwrap();
    rows
}

impl Shard {
    /// Holds the file's writer, so that frames stay in the overlay for as long as the guard lives.
    fn hold_applier(&self) -> impl Sized {
        self.file().unwrap().writer().unwrap()
    }

    /// Waits until everything committed before the call is in the file, whatever stands in the way meanwhile.
    fn wait_applied(&self) {
        let _: Result<(), ()> = self.overlay().wait_until_applied(self.overlay().last_frame_seq(), || Ok(()));
    }

    fn overlay(&self) -> &super::memory::overlay::Overlay {
        &self.state.overlay
    }
}

/// A stub replicator that claims to be durable. These tests never propose to it.
struct DurableStubReplicator;

#[async_trait::async_trait]
impl Replicator for DurableStubReplicator {
    async fn propose(&self, _: Proposal) -> Decision {
        Decision::Timeout
    }
    fn subscribe(&self, _: Arc<dyn Subscriber>) {}
    fn is_durable(&self) -> bool {
        true
    }
    async fn close(&self) {}
}
