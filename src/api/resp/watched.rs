//! The keys that a connection watches for its next transaction.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use futures_util::stream::{self, StreamExt, TryStreamExt};
use parking_lot::Mutex;

use super::context::{CommandResponse, Context};
use crate::api::access::Permission;
use crate::api::access::caller::Caller;
use crate::api::admission::budget::{ITEM_STEPS, TimeSlice};
use crate::api::admission::pool::Reservation;
use crate::api::error::ApiError;
use crate::api::execution::command::Address;
use crate::api::execution::engine::Engine;
use crate::api::execution::transaction_buffer::RowVersion;
use crate::store::transaction::TRANSACTION_KEYS_MAX;
use crate::types::{Ballot, Key};

/// The most keys that one `WATCH` looks up at once.
const LOOKUPS_MAX: usize = 64;
/// The CPU cost of looking up one key, in *steps* of about a nanosecond. The task yields after each time slice of them.
const LOOKUP_STEPS: usize = 16 * ITEM_STEPS;

/// What `WATCH` has found of one key.
#[derive(Debug, Clone, Copy)]
pub(super) struct WatchedRow {
    pub(super) version: RowVersion,
    /// For a key without a value: any write above this version is a change, even if the key is absent again afterwards.
    pub(super) absent_since: Option<Ballot>,
}

/// The keys that `WATCH` named, and which versions they had then.
#[derive(Debug, Default)]
pub(super) struct Watched {
    pub(super) keys: HashMap<Address, WatchedRow>,
    /// The error that makes it unknown whether a key has changed.
    pub(super) error: Option<ApiError>,
    /// The memory that the keys take.
    bytes: usize,
    /// Reserves those bytes, from the same memory budget as buffered input.
    reservation: Option<Reservation>,
}

impl Watched {
    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.error.is_none()
    }

    fn add(&mut self, address: Address, row: WatchedRow, caller: &Caller) -> Result<(), ApiError> {
        let bytes = self.bytes + size_of::<(Address, WatchedRow)>() + address.key.as_str().len();
        self.reservation.get_or_insert_with(|| caller.input_reservation()).resize(bytes)?;
        self.bytes = bytes;
        self.keys.insert(address, row);
        Ok(())
    }
}

/// Shared with the command that looks the keys up.
pub(super) type SharedWatched = Arc<Mutex<Watched>>;

impl Context {
    /// `WATCH`. `is_pipelined` is true if the client has sent more without waiting for the reply.
    pub(super) async fn watch(
        mut self,
        keys: Vec<Key>,
        watched: SharedWatched,
        is_pipelined: bool,
    ) -> Result<CommandResponse, ApiError> {
        // The client may already have sent its transaction. After a failed `WATCH`, that must not run as if nothing had changed.
        let fail_next_exec = |why: &ApiError| watched.lock().error = Some(why.clone());
        let new_keys = match self.not_yet_watched(keys, &watched).await {
            Ok(new_keys) => new_keys,
            Err(why) => {
                // The keys were refused, and nothing is watched for them. A client that has waited for this error sends neither `EXEC`
                // nor `UNWATCH`, and returns the connection to its pool. The next `EXEC` is then an unrelated one, and must not fail.
                if is_pipelined {
                    fail_next_exec(&why);
                }
                return Err(why);
            }
        };
        // If a lookup fails, only some of the keys are watched.
        self.record_versions(new_keys, &watched).await.inspect_err(fail_next_exec)?;
        Ok(self.answer(|reply| reply.ok()))
    }

    /// The keys that are not watched yet. Fails if they would exceed the limit on watched keys.
    async fn not_yet_watched(&self, keys: Vec<Key>, watched: &SharedWatched) -> Result<HashSet<Address>, ApiError> {
        let (mut new_keys, mut slice) = (HashSet::new(), TimeSlice::default());
        for key in keys {
            slice.spend_and_yield(ITEM_STEPS).await;
            let (address, watched) = (self.keyspace.address(key)?, watched.lock());
            if !watched.keys.contains_key(&address) {
                new_keys.insert(address);
            }
            if watched.keys.len() + new_keys.len() > TRANSACTION_KEYS_MAX {
                return Err(ApiError::TooLarge(format!(
                    "at most {TRANSACTION_KEYS_MAX} keys can be watched at once: watch fewer, or one key that every writer changes"
                )));
            }
        }
        Ok(new_keys)
    }

    /// Reads the keys, and records their current versions in `watched`.
    async fn record_versions(&mut self, keys: HashSet<Address>, watched: &SharedWatched) -> Result<(), ApiError> {
        if let Some(engine) = self.caller.service().engine.get().cloned() {
            return self.record_versions_at_leader(&engine, keys, watched).await;
        }
        let names: Vec<_> = keys.iter().map(|address| address.key.clone()).collect();
        if let Some(shard) = self.shard_of_checked_read(&names) {
            self.caller.check(Permission::Read(&shard))?;
            self.caller.prepay(&shard, names.len())?;
            let deadline = self.caller.deadline(self.caller.timeout(None));
            if let Some(rows) = self.caller.service().read_checked(&shard, &names, &deadline).await {
                let mut slice = TimeSlice::default();
                for (key, row) in names.into_iter().zip(rows) {
                    self.record(Address { shard: shard.clone(), key }, row.map(|row| row.upd), watched).await?;
                    slice.spend_and_yield(LOOKUP_STEPS).await;
                }
                return Ok(());
            }
        }
        let context = &*self;
        let look_up = |address: Address| async move {
            let row = context.get(address.key.clone()).await?;
            let value_bytes = row.as_ref().map_or(0, |row| row.value.as_bytes().len());
            Ok::<_, ApiError>((address, row.map(|row| row.upd), value_bytes))
        };
        let (mut lookups, mut slice) =
            (stream::iter(keys).map(look_up).buffer_unordered(LOOKUPS_MAX), TimeSlice::default());
        while let Some((address, version, value_bytes)) = lookups.try_next().await? {
            self.record(address, version, watched).await?;
            slice.spend_and_yield(LOOKUP_STEPS + value_bytes).await;
        }
        Ok(())
    }

    async fn record_versions_at_leader(
        &mut self,
        engine: &Engine,
        keys: HashSet<Address>,
        watched: &SharedWatched,
    ) -> Result<(), ApiError> {
        let mut by_shard = HashMap::<_, Vec<_>>::new();
        keys.into_iter().for_each(|Address { shard, key }| by_shard.entry(shard).or_default().push(key));
        for (shard, keys) in by_shard {
            self.caller.check(Permission::Read(&shard))?;
            self.caller.prepay(&shard, keys.len())?;
            let versions = engine.versions(shard.clone(), keys.clone()).await?;
            for (key, version) in keys.into_iter().zip(versions.of_keys) {
                let row = WatchedRow { version, absent_since: version.is_none().then_some(versions.now) };
                watched.lock().add(Address { shard: shard.clone(), key }, row, &self.caller)?;
            }
        }
        Ok(())
    }

    async fn record(&self, address: Address, version: RowVersion, watched: &SharedWatched) -> Result<(), ApiError> {
        let absent_since = if version.is_none() { self.caller.service().absent_since(&address).await } else { None };
        watched.lock().add(address, WatchedRow { version, absent_since }, &self.caller)
    }
}
