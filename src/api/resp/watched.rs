//! The keys that a connection watches for its next transaction.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use parking_lot::Mutex;

use super::context::{Answered, Context};
use crate::api::budget::{ITEM_STEPS, Slice};
use crate::api::command::Address;
use crate::api::error::ApiError;
use crate::api::scratch::RowVersion;
use crate::store::transaction::TRANSACTION_KEYS_MAX;
use crate::types::Key;

/// The keys that `WATCH` named, and which versions they had then.
#[derive(Debug, Default)]
pub(super) struct Watched {
    pub(super) keys: HashMap<Address, RowVersion>,
    /// Why it is unknown whether a key has changed.
    pub(super) failed: Option<ApiError>,
}

/// Shared with the command that looks the keys up.
pub(super) type SharedWatched = Arc<Mutex<Watched>>;

impl Context {
    /// `WATCH`. It `is_pipelined` where its client has sent more without waiting for the answer.
    pub(super) async fn watch(
        self,
        keys: Vec<Key>,
        watched: SharedWatched,
        is_pipelined: bool,
    ) -> Result<Answered, ApiError> {
        let (ended, ends_transaction) = match self.unwatched(keys, &watched).await {
            Ok(keys) => (self.note_versions(keys, &watched).await, true),
            // A client that hears this sends no `UNWATCH`, and its pool hands the connection on.
            Err(refused) => (Err(refused), is_pipelined),
        };
        // Its client may have sent the transaction already, which must not be carried out as if nothing had changed.
        if ends_transaction && let Err(why) = &ended {
            watched.lock().failed = Some(why.clone());
        }
        ended.map(|()| self.answer(|reply| reply.ok()))
    }

    /// Those of the keys that are not watched yet, if there is room for all of them.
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

    async fn note_versions(&self, keys: HashSet<Address>, watched: &SharedWatched) -> Result<(), ApiError> {
        let mut slice = Slice::default();
        for at in keys {
            let row = self.get(at.key.clone()).await?;
            watched.lock().keys.insert(at, row.as_ref().map(|row| row.upd));
            slice.pause(ITEM_STEPS + row.map_or(0, |row| row.value.as_bytes().len())).await;
        }
        Ok(())
    }
}
