//! Each node drops its own tombstones. Their grace bounds how long a `WATCH` notices a deletion.
//!
//! The file gets all rows up to its new floor first, and takes no such row afterwards. So replaying the journal brings no key back.

use std::sync::Arc;
use std::time::Duration;

use super::Engine;
use crate::api::execution::service::Service;
use crate::api::quota::CACHE_TOMBSTONE_GRACE;
use crate::blocking;
use crate::clock::nanos;
use crate::types::{Ballot, Slot};

impl Engine {
    /// Never ends.
    pub(crate) async fn drop_tombstones(self: Arc<Self>, service: Arc<Service>, grace: Duration) {
        let grace_if = |is_cache: bool| if is_cache { grace.min(CACHE_TOMBSTONE_GRACE) } else { grace };
        loop {
            for (id, summary) in service.store().summaries_with_tombstones() {
                let before = service.store().time() - nanos(grace_if(service.quotas.cache_limit(&id).is_some()));
                // A waiting local write has to lose to this node's tombstones, even once the leader has dropped its own.
                let before = self.outbox.oldest().map_or(before, |oldest| before.min(oldest.nanos() - 1));
                let (engine, store) = (Arc::clone(&self), Arc::clone(service.store()));
                // A floor would keep out the old rows that an incomplete copy has yet to get.
                let floor =
                    move |id: &_| engine.group(id).copies.complete_upto(id).min(Ballot::at(before, Slot::default()));
                // The floor is taken again while the file is held, since it may be another by then.
                if summary.floor < floor(&id)
                    && let Ok(Err(error)) = blocking::run(move || store.open(&id)?.raise_floor(floor(&id), &[])).await
                {
                    tracing::debug!(%error, "tombstones are dropped later");
                }
            }
            tokio::time::sleep(grace_if(service.quotas.has_caches()) / 2).await;
        }
    }
}
