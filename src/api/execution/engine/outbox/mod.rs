//! The outbox: this node's local writes, from their acceptance until the leader has decided on them.
//!
//! - `accept.rs` gives each write its version, puts it on the disk, and shows it to this node's reads.
//! - `sender.rs` passes the writes on in batches, and removes those that are decided. The leader's part is `runner/local_writes.rs`.
//! - `queue.rs` has the waiting writes in memory, and `file.rs` has the same on the disk.

mod accept;
mod file;
mod queue;
mod sender;

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, OptionFuture};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use self::accept::IncomingWrite;
use self::file::OutboxFile;
use self::queue::{KeyInShard, OutboxQueue, WaitingWrite, WritesByKey};
use super::Engine;
use crate::cluster::status::OutboxFigures;
use crate::replication::register::{Address, LocalWrite};
use crate::store::feed::Feed;
use crate::store::{Error, Rejection, Store, Stored, StoredRow, flush_marker};
use crate::types::{Ballot, Key, ShardId, Slot};
use crate::{blocking, telemetry};

/// How many writes wait for the disk.
const INCOMING_MAX: usize = 65_536;
/// How often the metrics are set while writes wait.
const PUBLISH_EVERY: Duration = Duration::from_millis(250);

pub(crate) struct LogOutbox {
    store: Arc<Store>,
    feed: Arc<Feed>,
    /// Sets this node's versions apart from those that others give in the same tick.
    slot: Slot,
    /// Whoever adds or removes writes holds this lock until the queue and the store agree with the file.
    file: Mutex<OutboxFile>,
    queue: watch::Sender<OutboxQueue>,
    incoming: mpsc::Sender<IncomingWrite>,
}

/// What an outbox needs to take writes, once it has an [engine](Engine::run_outbox).
pub(crate) struct IncomingWrites(mpsc::Receiver<IncomingWrite>);

/// Says whether some writes have left the outbox in time.
pub(super) type AwaitedWrites = BoxFuture<'static, bool>;

impl LogOutbox {
    /// Reads the writes that were waiting when the node stopped, and shows them again. They stay even if they exceed the bounds.
    pub(crate) async fn open(
        store: Arc<Store>,
        feed: Arc<Feed>,
        entries_max: usize,
        bytes_max: usize,
    ) -> std::io::Result<(Arc<Self>, IncomingWrites)> {
        let (incoming, receiver) = mpsc::channel(INCOMING_MAX);
        let open = move || {
            let (mut file, mut queue) = (OutboxFile::new(Arc::clone(&store)), OutboxQueue::new(entries_max, bytes_max));
            let writes = file.read()?;
            let slot = Slot::new(rand::random_range(1..4_000)).unwrap_or_default();
            for (address, write) in &writes {
                show_unless_superseded(&store, address, write);
            }
            queue.add(writes, store.clock().monotonic());
            let (file, queue) = (Mutex::new(file), watch::Sender::new(queue));
            Ok((Arc::new(Self { store, feed, slot, file, queue, incoming }), IncomingWrites(receiver)))
        };
        blocking::run(open).await?
    }

    /// Adds the local writes of an earlier release, unless their keys have one already. Blocking.
    pub(crate) fn adopt(&self, earlier: Vec<(Address, LocalWrite)>) -> std::io::Result<()> {
        let mut file = self.file.lock();
        let waiting =
            |(Address { shard, key }, LocalWrite { upd, op })| ((shard, key), WaitingWrite { version: upd, op });
        let mut writes: WritesByKey = earlier.into_iter().map(waiting).collect();
        writes.retain(|address, _| self.queue.borrow().get(address).is_none());
        if !writes.is_empty() {
            file.put(&writes).map_err(std::io::Error::other)?;
            writes.iter().for_each(|(address, write)| show_unless_superseded(&self.store, address, write));
            self.queue.send_modify(|queue| queue.add(writes, self.store.clock().monotonic()));
        }
        Ok(())
    }

    pub(crate) fn figures(&self) -> OutboxFigures {
        self.queue.borrow().figures(self.store.time())
    }

    /// The lowest version that waits.
    pub(super) fn oldest(&self) -> Option<Ballot> {
        self.queue.borrow().oldest()
    }

    /// The present local writes of these keys, or of the whole shard, if there are any. They are sent next. The `timeout` counts from now.
    pub(super) fn earlier_writes<'a>(
        &self,
        shard: &ShardId,
        keys: Option<impl IntoIterator<Item = &'a Key>>,
        timeout: Duration,
    ) -> Option<AwaitedWrites> {
        let mut awaited = Some(self.queue.borrow().versions(shard, keys)).filter(|versions| !versions.is_empty())?;
        self.queue.send_modify(|queue| queue.mark_awaited(&awaited));
        let mut queue = self.queue.subscribe();
        let have_left = move |queue: &OutboxQueue| {
            while awaited.pop_if(|(address, version)| !queue.has(address, *version)).is_some() {}
            awaited.is_empty()
        };
        let waiting = tokio::time::timeout(timeout, async move { queue.wait_for(have_left).await.is_ok() });
        Some(waiting.map(|have_left| have_left == Ok(true)).boxed())
    }

    /// Waits until no write waits.
    pub(crate) async fn emptied(&self) {
        drop(self.queue.subscribe().wait_for(OutboxQueue::is_empty).await);
    }

    /// Gives the waiting writes this long to be passed on.
    pub(crate) async fn drain(&self, timeout: Duration) {
        if tokio::time::timeout(timeout, self.emptied()).await.is_err() {
            let OutboxFigures { entries: writes, bytes, .. } = self.figures();
            tracing::warn!(writes, bytes, "local writes stay on this disk, and are passed on after the next start");
        }
    }

    /// Never ends.
    async fn publish_metrics(&self) {
        let mut queue = self.queue.subscribe();
        loop {
            let OutboxFigures { entries, bytes, oldest_ms, drained, superseded, replaced } = self.figures();
            metrics::gauge!(telemetry::OUTBOX_WRITES).set(entries as f64);
            metrics::gauge!(telemetry::OUTBOX_BYTES).set(bytes as f64);
            metrics::gauge!(telemetry::OUTBOX_OLDEST).set(oldest_ms.unwrap_or(0) as f64 / 1e3);
            for (outcome, count) in [("drained", drained), ("superseded", superseded), ("replaced", replaced)] {
                metrics::counter!(telemetry::OUTBOX_ENDED, "outcome" => outcome).absolute(count);
            }
            if entries == 0 {
                let _ = queue.changed().await;
            }
            tokio::time::sleep(PUBLISH_EVERY).await;
        }
    }
}

impl Engine {
    /// Never ends.
    pub(crate) async fn run_outbox(self: Arc<Self>, IncomingWrites(incoming): IncomingWrites) {
        tokio::join!(biased; self.outbox.store_incoming(incoming), self.pass_on(), self.outbox.publish_metrics());
    }

    /// A normal write waits for the `earlier` ones before it is sent. So it comes after them, whatever the clocks say.
    pub(super) async fn wait_for_local_writes(
        &self,
        shard: &ShardId,
        earlier: Option<AwaitedWrites>,
    ) -> Result<(), Rejection> {
        let why = || "an earlier local write of this node has yet to reach the leader; nothing was written".to_owned();
        match OptionFuture::from(earlier).await {
            None | Some(true) => Ok(()),
            Some(false) if self.group(shard).has_leader() => Err(Rejection::Busy(why())),
            Some(false) => Err(Rejection::NoQuorum(why())),
        }
    }
}

/// What this node's store has of the key, with a flush as a deletion. It creates no file. Blocking.
fn stored(store: &Store, (shard, key): &KeyInShard) -> Result<Stored, Error> {
    if !store.has_file_or_frames(shard) {
        return Ok(Stored::default());
    }
    let copy = store.open(shard)?;
    let flush_version = copy.stored(&flush_marker())?.map_or(Ballot::ZERO, |marker| marker.upd);
    Ok(copy.committed_row(key)?.after_flush(flush_version))
}

/// A file that cannot be read supersedes nothing. Blocking.
fn show_unless_superseded(store: &Store, address: &KeyInShard, write: &WaitingWrite) {
    let Stored { row, floor } = stored(store, address).unwrap_or_default();
    if write.version > row.map_or(floor, |StoredRow { upd, .. }| upd) {
        store.add_local_write(&address.0, &address.1, &write.op, write.version);
    }
}
