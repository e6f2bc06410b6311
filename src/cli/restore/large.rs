//! Restores a large collection: its chunks are uploaded one by one, and then replace the key's value atomically.
//!
//! The collection is not compared with the key's current value, because that would mean reading all of it.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use outrigger::backup::{BackupError, SavedTree};
use outrigger::client::{self, Cas, Client, Expect, Upload};
use outrigger::clock::OsClock;
use outrigger::collections;
use outrigger::types::ShardId;

use super::LargeRow;
use super::job::{RestoreJob, may_have_happened};
use crate::cli::failure::Failure;

/// How often the upload of one collection is started. An upload is gone once it has expired, or after a final step whose response was lost.
const UPLOADS_MAX: usize = 3;

/// Why an upload has not reached its key.
enum LargeValueError {
    /// The upload is gone, but a new one may succeed.
    Gone(String),
    /// No upload of this collection can succeed, but other rows may.
    LeftOut(String),
    Failed(Failure),
}

impl From<Failure> for LargeValueError {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

/// Classifies an error: 404 means that the upload is gone, and 400, 409 and 413 that the node refuses this collection. Any other error
/// is returned as `Ok`, for the caller to retry or fail on.
fn classify(error: client::Error) -> Result<client::Error, LargeValueError> {
    match &error {
        client::Error::Problem(problem) if problem.status == 404 => Err(LargeValueError::Gone(error.to_string())),
        client::Error::Problem(problem) if matches!(problem.status, 400 | 409 | 413) => {
            Err(LargeValueError::LeftOut(error.to_string()))
        }
        _ => Ok(error),
    }
}

impl RestoreJob {
    /// Uploads one collection, again if the upload is lost, and counts it as written, kept or left out.
    pub(super) async fn restore_large(&self, shard: &ShardId, row: LargeRow) -> Result<(), Failure> {
        let (client, mut may_be_written, mut why) = (self.client(shard)?, false, String::new());
        for _ in 0..UPLOADS_MAX {
            match self.upload(&client, shard, &row, &mut may_be_written).await {
                Ok(is_written) => {
                    // If an earlier try may have written the key, the value that `--if-absent` found is taken to be the restored one.
                    let count = if is_written || may_be_written { &self.counts.written } else { &self.counts.kept };
                    count.fetch_add(1, Ordering::Relaxed);
                    return Ok(());
                }
                Err(LargeValueError::Failed(failure)) => return Err(failure),
                // A node that is too old to know uploads would answer 404 as well, hence the hint.
                Err(LargeValueError::Gone(gone)) => why = format!("{gone}; the node has to be as new as this program"),
                Err(LargeValueError::LeftOut(refusal)) => {
                    why = refusal;
                    break;
                }
            }
        }
        self.counts.record_skipped(shard, row.key, why);
        Ok(())
    }

    /// Returns false if the key has a value that must be kept. `may_be_written` is set once the key may have been written.
    async fn upload(
        &self,
        client: &Client,
        shard: &ShardId,
        row: &LargeRow,
        may_be_written: &mut bool,
    ) -> Result<bool, LargeValueError> {
        if self.if_absent && self.has_value(client, shard, &row.key).await? {
            return Ok(false);
        }
        let mut upload = client.upload_any(row.tree.value_type());
        let ended = match self.send_chunks(&mut upload, shard, &row.tree).await {
            Ok(()) => self.finish(&upload, shard, row, may_be_written).await,
            Err(unsent) => Err(unsent),
        };
        if matches!(ended, Ok(false) | Err(LargeValueError::LeftOut(_))) {
            // If this fails, the upload expires.
            let _ = upload.discard().await;
        }
        ended
    }

    async fn has_value(&self, client: &Client, shard: &ShardId, key: &str) -> Result<bool, LargeValueError> {
        let mut backoff = self.backoff();
        loop {
            match client.describe(key).await {
                Ok(found) => return Ok(found.is_some()),
                Err(error) => backoff.wait(shard, classify(error)?).await?,
            }
        }
    }

    /// Uploads the collection's elements, one chunk per request. `tree` is its pages in the backup.
    async fn send_chunks(
        &self,
        upload: &mut Upload<'_>,
        shard: &ShardId,
        tree: &SavedTree,
    ) -> Result<(), LargeValueError> {
        let mut next = Some(0);
        while let Some(start) = next {
            let tree = tree.clone();
            let read = tokio::task::spawn_blocking(move || {
                let (portion, next_start) = tree.chunk_at(start)?;
                let (kind, flat) = (portion.value_type(), portion.into_bytes());
                Ok((
                    Bytes::from(collections::to_json(kind, &flat)),
                    collections::count_flat_elements(kind, &flat),
                    next_start,
                ))
            });
            let (json, elements, next_start) = match read.await.map_err(Failure::other)? {
                Ok(read) => read,
                Err(damage @ BackupError::Damaged { .. }) => return Err(LargeValueError::LeftOut(damage.to_string())),
                Err(error) => return Err(Failure::from(error).into()),
            };
            let mut backoff = self.backoff();
            while let Err(error) = upload.add(json.clone()).await {
                backoff.wait(shard, classify(error)?).await?;
            }
            self.counts.elements.fetch_add(elements as u64, Ordering::Relaxed);
            next = next_start;
        }
        Ok(())
    }

    /// Makes the upload the key's value. Returns false if `--if-absent` found a value there.
    async fn finish(
        &self,
        upload: &Upload<'_>,
        shard: &ShardId,
        row: &LargeRow,
        may_be_written: &mut bool,
    ) -> Result<bool, LargeValueError> {
        let mut backoff = self.backoff();
        loop {
            let ttl = row.expires.map(|expires| expires.after(OsClock::shared().now().wall));
            match upload.finish(&row.key, self.if_absent.then_some(Expect::Absent), ttl).await {
                Ok(ended) => return Ok(matches!(ended, Cas::Written(_))),
                Err(error) => {
                    *may_be_written |= may_have_happened(&error);
                    backoff.wait(shard, classify(error)?).await?;
                }
            }
        }
    }
}
