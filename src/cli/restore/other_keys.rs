//! The keys that a shard has and its backup lacks. Beside the restored rows they would make a state that never existed, such as an order
//! that is both open and paid. So a restore refuses such a shard, or deletes them, unless it is asked to merge.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use outrigger::api::{LOCK_PREFIX, is_lock};
use outrigger::client::{self, BATCH_OPS_MAX, BatchOp, Client};
use outrigger::types::ShardId;

use super::job::RestoreJob;
use super::rows::BackupRows;
use crate::cli::failure::Failure;

impl RestoreJob {
    /// Fails if the shard has a key that its backup lacks.
    pub(super) async fn refuse_other_keys(&self, backup: &Arc<BackupRows>, shard: &ShardId) -> Result<(), Failure> {
        self.for_other_keys(backup, shard, async |_, keys| {
            Err(Failure::Other(format!(
                "shard {shard} has keys that the backup lacks, such as {:?}, so nothing was restored; \
                 --replace deletes them, and --merge keeps them beside the restored ones",
                keys.into_iter().next().unwrap_or_default()
            )))
        })
        .await
    }

    /// Deletes the keys that the shard has and its backup lacks.
    pub(super) async fn delete_other_keys(&self, backup: &Arc<BackupRows>, shard: &ShardId) -> Result<(), Failure> {
        self.for_other_keys(backup, shard, async |client, keys| {
            let deletions: Vec<_> = keys.into_iter().map(BatchOp::Del).collect();
            let delete = async || {
                let results = client.batch(&deletions).await?;
                results.into_iter().try_for_each(|result| result.map(drop).map_err(client::Error::Problem))
            };
            self.retry(shard, delete).await?;
            self.counts.deleted.fetch_add(deletions.len() as u64, Ordering::Relaxed);
            Ok(())
        })
        .await
    }

    /// Passes those keys to `take`, in batches that are not empty. A lock that is held does not count: deleting it would let in a second holder.
    async fn for_other_keys(
        &self,
        backup: &Arc<BackupRows>,
        shard: &ShardId,
        take: impl AsyncFn(&Client, Vec<String>) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let (client, mut after) = (self.client(shard)?, None);
        loop {
            let page = self.retry(shard, async || client.page("", after.as_deref(), BATCH_OPS_MAX, true).await).await?;
            self.counts.compared.fetch_add(page.items.len() as u64, Ordering::Relaxed);
            let (rows, of, keys) = (backup.clone(), shard.clone(), page.items.into_iter().map(|item| item.key));
            let lacked = tokio::task::spawn_blocking(move || rows.lacks(&of, keys)).await.map_err(Failure::other)??;
            let mut others = Vec::new();
            for key in lacked {
                // A list of keys does not say which of them expire.
                let is_held = key.starts_with(LOCK_PREFIX)
                    && is_lock(
                        &key,
                        self.retry(shard, async || client.describe(&key).await).await?.and_then(|it| it.expires),
                    );
                others.extend((!is_held).then_some(key));
            }
            if !others.is_empty() {
                take(&client, others).await?;
            }
            after = page.next;
            if after.is_none() {
                return Ok(());
            }
        }
    }

    async fn retry<T>(&self, shard: &ShardId, step: impl AsyncFn() -> Result<T, client::Error>) -> Result<T, Failure> {
        let mut backoff = self.backoff();
        loop {
            match step().await {
                Ok(done) => return Ok(done),
                Err(error) => backoff.wait(shard, error).await?,
            }
        }
    }
}
