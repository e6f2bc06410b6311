//! A helper task that saves the clock offset (cluster time minus date) whenever it changes. See
//! `store/manager/time.rs`.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use crate::blocking;
use crate::clock::ClockOffset;
use crate::store::Store;

const TRY_AGAIN_AFTER: Duration = Duration::from_secs(10);

/// Runs until the driver ends.
pub(super) async fn save(store: Arc<Store>, mut clock_offsets: watch::Receiver<ClockOffset>) {
    while clock_offsets.changed().await.is_ok() {
        let (store, clock_offset) = (Arc::clone(&store), *clock_offsets.borrow_and_update());
        if let Ok(Err(error)) = blocking::run(move || store.save_clock_offset(clock_offset)).await {
            tracing::warn!(%error, "the cluster's clock offset is saved later");
            tokio::time::sleep(TRY_AGAIN_AFTER).await;
            clock_offsets.mark_changed();
        }
    }
}
