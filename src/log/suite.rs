//! openraft's tests of a log's storage, for any journal.

use std::io;
use std::sync::Arc;

use openraft::StorageError;
use openraft::errors::ErrorSource;
use openraft::testing::log::{StoreBuilder, Suite};
use outrigger_protocol::clock::Clock;

use crate::raft::{Machine, Storage, Types};
use crate::{GroupId, OpenedJournal, Shards, SharedJournal};

struct NewDisks<F>(F, Arc<dyn Clock>);

impl<G, F> StoreBuilder<Types, Storage, Machine, G> for NewDisks<F>
where
    G: Send + Sync,
    F: Fn() -> (G, OpenedJournal, Arc<dyn Shards>) + Send + Sync,
{
    async fn build(&self) -> Result<(G, Storage, Machine), StorageError<Types>> {
        let (guard, journal, shards) = self.0();
        let storage =
            SharedJournal::start(journal).and_then(|journal| Storage::open_unbounded(journal.of(GroupId::SYSTEM)));
        let storage = storage.map_err(|error| StorageError::read(ErrorSource::from_error(&error)))?;
        Ok((guard, storage.clone(), Machine::new(shards, storage, Arc::clone(&self.1))))
    }
}

/// Each test gets a `new_disk`, and drops its first part at the end.
pub async fn run_storage_suite<G: Send + Sync>(
    new_disk: impl Fn() -> (G, OpenedJournal, Arc<dyn Shards>) + Send + Sync,
    clock: Arc<dyn Clock>,
) -> io::Result<()> {
    Suite::test_all(NewDisks(new_disk, clock)).await.map_err(io::Error::other)
}
