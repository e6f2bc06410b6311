//! The keys that a connection watches for its next transaction.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use futures_util::stream::{self, StreamExt, TryStreamExt};
use parking_lot::Mutex;

use super::context::{Answered, Context};
use crate::api::access::caller::Caller;
use crate::api::admission::budget::{ITEM_STEPS, Slice};
use crate::api::admission::pool::Share;
use crate::api::error::ApiError;
use crate::api::execution::command::Address;
use crate::api::execution::transaction_buffer::RowVersion;
use crate::store::transaction::TRANSACTION_KEYS_MAX;
use crate::types::Key;

/// The most keys that one `WATCH` looks up at once.
const LOOKUPS_MAX: usize = 64;
/// The CPU cost of looking up one key, in *steps* of about a nanosecond. `Slice::pause` counts them, and yields after each time slice.
const LOOKUP_STEPS: usize = 16 * ITEM_STEPS;

/// The keys that `WATCH` named, and which versions they had then.
#[derive(Debug, Default)]
pub(super) struct Watched {
    pub(super) keys: HashMap<Address, RowVersion>,
    /// The error that makes it unknown whether a key has changed.
    pub(super) failed: Option<ApiError>,
    /// The memory that the keys take. It is charged as buffered input.
    bytes: usize,
    share: Option<Share>,
}

impl Watched {
    fn add(&mut self, at: Address, version: RowVersion, caller: &Caller) -> Result<(), ApiError> {
        let bytes = self.bytes + size_of::<(Address, RowVersion)>() + at.key.as_str().len();
        self.share.get_or_insert_with(|| caller.share()).resize(bytes)?;
        self.bytes = bytes;
        self.keys.insert(at, version);
        Ok(())
    }
}

/// Shared with the command that looks the keys up.
pub(super) type SharedWatched = Arc<Mutex<Watched>>;

impl Context {
    /// `WATCH`. `is_pipelined` is true if the client has sent more without waiting for the reply.
    pub(super) async fn watch(
        self,
        keys: Vec<Key>,
        watched: SharedWatched,
        is_pipelined: bool,
    ) -> Result<Answered, ApiError> {
        // `ends_transaction`: whether an error of this `WATCH` also has to fail the next `EXEC`.
        let (ended, ends_transaction) = match self.unwatched(keys, &watched).await {
            Ok(keys) => (self.note_versions(keys, &watched).await, true),
            // A client that gets this error sends no `UNWATCH`, and its pool reuses the connection. A recorded error would then fail
            // an unrelated transaction. So it is recorded only if the client has not waited for the reply.
            Err(refused) => (Err(refused), is_pipelined),
        };
        // The client may already have sent the transaction, which must not run as if nothing had changed.
        if ends_transaction && let Err(why) = &ended {
            watched.lock().failed = Some(why.clone());
        }
        ended.map(|()| self.answer(|reply| reply.ok()))
    }

    /// The keys that are not watched yet. Fails if they would exceed the limit on watched keys.
    async fn unwatched(&self, keys: Vec<Key>, watched: &SharedWatched) -> Result<HashSet<Address>, ApiError> {
        let (mut new, mut slice) = (HashSet::new(), Slice::default());
        for key in keys {
            slice.pause(ITEM_STEPS).await;
            let (at, watched) = (self.keyspace.address(key)?, watched.lock());
            if !watched.keys.contains_key(&at) {
                new.insert(at);
            }
            if watched.keys.len() + new.len() > TRANSACTION_KEYS_MAX {
                return Err(ApiError::TooLarge(format!(
                    "at most {TRANSACTION_KEYS_MAX} keys can be watched at once: watch fewer, or one key that every writer changes"
                )));
            }
        }
        Ok(new)
    }

    /// Reads the keys, and records their current versions in `watched`.
    async fn note_versions(&self, keys: HashSet<Address>, watched: &SharedWatched) -> Result<(), ApiError> {
        let look_up = |at: Address| async move {
            let row = self.get(at.key.clone()).await?;
            Ok::<_, ApiError>((at, row.map(|row| (row.upd, row.value.as_bytes().len())).unzip()))
        };
        let (mut found, mut slice) = (stream::iter(keys).map(look_up).buffer_unordered(LOOKUPS_MAX), Slice::default());
        while let Some((at, (version, bytes))) = found.try_next().await? {
            watched.lock().add(at, version, &self.caller)?;
            slice.pause(LOOKUP_STEPS + bytes.unwrap_or(0)).await;
        }
        Ok(())
    }
}
