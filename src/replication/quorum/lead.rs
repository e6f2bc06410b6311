//! A helper task that saves the clock offset (cluster time minus date) whenever it changes. See
//! `store/manager/time.rs`.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use crate::blocking;
use crate::clock::Lead;
use crate::store::Store;

const TRY_AGAIN_AFTER: Duration = Duration::from_secs(10);

/// Runs until the driver ends.
pub(super) async fn save(manager: Arc<Store>, mut leads: watch::Receiver<Lead>) {
    while leads.changed().await.is_ok() {
        let (manager, lead) = (Arc::clone(&manager), *leads.borrow_and_update());
        if let Ok(Err(error)) = blocking::spawn(move || manager.save_lead(lead)).await {
            tracing::warn!(%error, "the lead of the cluster's time is written down later");
            tokio::time::sleep(TRY_AGAIN_AFTER).await;
            leads.mark_changed();
        }
    }
}
