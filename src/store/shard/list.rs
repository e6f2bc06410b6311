//! Streams a list of rows in chunks. The list is one consistent snapshot, however slowly it is read.
//!
//! ```text
//!   a thread: one read transaction ──► chunk ──► chunk ──► a channel that holds one ──► Rows::next
//! ```
//!
//! For as long as the transaction is open, the write-ahead log cannot be reset, and grows with every write. So a
//! receiver has a time limit for each chunk, and one for the whole list.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;
use tokio::task::JoinHandle;

use crate::blocking;
use crate::clock::Clock;
use crate::store::Item;
use crate::store::error::Error;
use crate::types::Key;

/// How long a receiver may take for one chunk.
pub const LIST_STALL_MAX: Duration = Duration::from_secs(30);
/// How long one list may wait for its receiver altogether.
pub const LIST_WAIT_MAX: Duration = Duration::from_secs(10 * 60);
/// About the size of a chunk, in bytes of keys and values.
pub(super) const LIST_CHUNK_BYTES: usize = 256 * 1024;
/// The most rows of a chunk.
pub(super) const LIST_CHUNK_ITEMS: usize = 4_096;

/// How many chunks a list in a simulation may have.
const INLINE_CHUNKS_MAX: usize = 1_024;

/// Which rows a list has.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ListQuery {
    /// Only keys that begin with this; every key if it is empty.
    pub prefix: String,
    /// Only keys after this one.
    pub after: Option<Key>,
    /// Leave values out.
    pub keys_only: bool,
}

impl ListQuery {
    /// All rows under `prefix`, values included.
    #[must_use]
    pub fn prefix(prefix: impl Into<String>) -> Self {
        Self { prefix: prefix.into(), ..Self::default() }
    }
}

/// A list under way: all of its rows are as they were when it began. Dropping it ends it.
#[derive(Debug)]
pub struct Rows {
    chunks: mpsc::Receiver<Vec<Item>>,
    walk: Option<JoinHandle<Result<(), Error>>>,
}

impl Rows {
    /// Runs `walk` on its own thread. The function that it is given sends one chunk, and fails if the receiver does not
    /// take it.
    pub(in crate::store) fn begin(
        clock: Arc<dyn Clock>,
        walk: impl FnOnce(&mut dyn FnMut(Vec<Item>) -> Result<(), Error>) -> Result<(), Error> + Send + 'static,
    ) -> Self {
        // A simulation has no thread that could wait, so its channel holds the whole list.
        let (sender, chunks) = mpsc::channel(if blocking::is_inline() { INLINE_CHUNKS_MAX } else { 1 });
        let runtime = tokio::runtime::Handle::current();
        let walk = blocking::spawn(move || {
            let mut chunks = ChunkOutput { sender, clock, wait_budget: LIST_WAIT_MAX };
            walk(&mut |chunk| match chunks.sender.try_send(chunk) {
                Ok(()) => Ok(()),
                Err(TrySendError::Closed(_)) => Err(Error::Closed),
                Err(TrySendError::Full(chunk)) => runtime.block_on(chunks.send(chunk)),
            })
        });
        Self { chunks, walk: Some(walk) }
    }

    /// The next rows in key order, at least one; none at the end. After an error the list is over, and incomplete:
    /// [`Error::Stalled`] if the rows so far were not taken in time.
    pub async fn next(&mut self) -> Result<Option<Vec<Item>>, Error> {
        if let Some(chunk) = self.chunks.recv().await {
            return Ok(Some(chunk));
        }
        match self.walk.take() {
            Some(walk) => walk.await.unwrap_or(Err(Error::Closed)).map(|()| None),
            None => Ok(None),
        }
    }
}

/// The sending end: knows how long the receiver may still take.
struct ChunkOutput {
    sender: mpsc::Sender<Vec<Item>>,
    clock: Arc<dyn Clock>,
    /// What remains of `LIST_WAIT_MAX`.
    wait_budget: Duration,
}

impl ChunkOutput {
    /// Waits until the receiver can take `chunk`, within the time limits.
    async fn send(&mut self, chunk: Vec<Item>) -> Result<(), Error> {
        let began = self.clock.monotonic();
        let within = LIST_STALL_MAX.min(self.wait_budget);
        let sent = tokio::time::timeout(within, self.sender.send(chunk)).await;
        let waited = self.clock.monotonic().saturating_sub(began);
        self.wait_budget = self.wait_budget.saturating_sub(waited);
        match sent {
            Ok(sent) => sent.map_err(|_| Error::Closed),
            Err(_) if within < LIST_STALL_MAX => Err(Error::Stalled(LIST_WAIT_MAX)),
            Err(_) => Err(Error::Stalled(LIST_STALL_MAX)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::OsClock;
    use crate::types::Ballot;

    /// Begins a list of this many chunks. Each has one row, whose version is the chunk's number.
    fn begin(chunks: i64) -> Rows {
        Rows::begin(OsClock::shared(), move |send| {
            let item = |n| Item { key: Key::parse("k").unwrap(), value: None, upd: Ballot(n) };
            (0..chunks).try_for_each(|n| send(vec![item(n)]))
        })
    }

    async fn number(rows: &mut Rows) -> Option<i64> {
        rows.next().await.unwrap().map(|chunk| chunk[0].upd.0)
    }

    /// Lets `by` pass again and again until the walk has ended.
    async fn pass_until_ended(rows: &Rows, by: Duration) {
        while !rows.walk.as_ref().unwrap().is_finished() {
            tokio::time::advance(by).await;
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_receiver_that_stops_is_not_waited_for_and_learns_why() {
        let mut rows = begin(4);
        assert_eq!(number(&mut rows).await, Some(0));
        pass_until_ended(&rows, LIST_STALL_MAX + Duration::from_secs(1)).await;
        // The chunk that was already in the channel is still delivered. The error follows it.
        assert_eq!(number(&mut rows).await, Some(1), "what was sent is there");
        assert!(matches!(rows.next().await, Err(Error::Stalled(_))));
        assert!(rows.next().await.unwrap().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_receiver_that_drags_on_is_given_a_bounded_time_altogether() {
        let mut rows = begin(i64::MAX);
        let ended = loop {
            tokio::time::advance(LIST_STALL_MAX / 6).await;
            tokio::task::yield_now().await;
            match rows.next().await {
                Ok(chunk) => assert!(chunk.unwrap()[0].upd.0 < 100_000),
                Err(error) => break error,
            }
        };
        assert!(matches!(ended, Error::Stalled(LIST_WAIT_MAX | LIST_STALL_MAX)), "{ended}");
    }

    #[tokio::test]
    async fn dropping_the_receiver_ends_the_list() {
        let mut rows = begin(i64::MAX);
        assert_eq!(number(&mut rows).await, Some(0));
        let walk = rows.walk.take().unwrap();
        drop(rows);
        assert!(matches!(walk.await.unwrap(), Err(Error::Closed)));
    }
}
