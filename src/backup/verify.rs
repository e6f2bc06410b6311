//! Verifies backups by reading them back: the chunks that a new backup will reuse, or all that a restore would read. Neither needs disk
//! space.
//!
//! A backup's *manifest* lists its *chunks*, the objects that hold its rows. *Segments* hold the changes after it. A *history* is all the
//! backups of one cluster (`format.rs`). An object is *unsound* if it is damaged or in cold storage (archived).

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use rand::seq::SliceRandom as _;

use super::error::{BackupError, run_blocking};
use super::format::{
    BackupId, BackupManifest, BackupName, ChangeSlice, ChunkName, SavedChunk, SavedRow, SavedShard, SegmentId,
};
use super::repository::{REQUESTS_MAX, Repository};
use crate::collections;

/// How many randomly chosen chunks of the previous backup are read back. If one of them is damaged, all chunks are read back.
const SAMPLE_CHUNKS_MAX: usize = 32;

fn warn_of(error: &BackupError) {
    tracing::warn!(%error, "this backup does not build on an object that cannot be read");
}

/// Turns the error of a damaged or archived object into a warning and `None`.
pub(super) fn none_if_damaged<T>(read: Result<T, BackupError>) -> Result<Option<T>, BackupError> {
    match read {
        Err(error) if error.is_damaged_or_archived() => {
            warn_of(&error);
            Ok(None)
        }
        read => read.map(Some),
    }
}

impl Repository {
    /// The shards of a backup, with only those chunks that are safe to reuse. Otherwise damage would propagate to all later backups.
    pub(super) async fn reusable_shards(
        &self,
        history: BackupId,
        manifest: BackupManifest,
        verifies_all_chunks: bool,
    ) -> Result<Vec<SavedShard>, BackupError> {
        // First check by listing: each chunk must exist, have the recorded size, and not be in cold storage.
        let sizes: HashMap<ChunkName, u64> = manifest.chunks().map(|chunk| (chunk.name, chunk.bytes)).collect();
        let (mut list, mut sound) = (self.objects.list(ChunkName::folder(history)), HashSet::new());
        while let Some(page) = list.page().await? {
            for object in page.iter().filter(|object| !object.is_archived) {
                sound.extend(ChunkName::parse(&object.name).filter(|name| sizes.get(name) == Some(&object.bytes)));
            }
        }
        if let chunks @ 1.. = sizes.len() - sound.len() {
            tracing::warn!(
                chunks,
                "chunks of the backup before are missing, archived or of another size; they are uploaded anew"
            );
        }
        // Then read a sample back, and all the rest if one is damaged or `verifies_all_chunks` is set. Sample only listed chunks: some
        // stores answer a request for a missing object as if the credentials were wrong.
        let mut sample: Vec<_> = manifest.chunks().filter(|chunk| sound.contains(&chunk.name)).cloned().collect();
        sample.shuffle(&mut rand::rng());
        let rest = sample.split_off(sample.len().min(SAMPLE_CHUNKS_MAX));
        let mut unsound = self.unsound_among(history, sample).await?;
        if verifies_all_chunks || !unsound.is_empty() {
            unsound.extend(self.unsound_among(history, rest).await?);
        }
        // A shard that loses a chunk also loses its checksum, so that the next backup reads it again instead of carrying it over.
        let mut shards = manifest.shards;
        for saved in &mut shards {
            let count = saved.chunks.len();
            saved.chunks.retain(|chunk| sound.contains(&chunk.name) && !unsound.contains(&chunk.name));
            saved.checksum = saved.checksum.filter(|_| saved.chunks.len() == count);
        }
        Ok(shards)
    }

    /// Reads the chunks, and returns the names of those that cannot be read.
    async fn unsound_among(
        &self,
        history: BackupId,
        chunks: Vec<SavedChunk>,
    ) -> Result<HashSet<ChunkName>, BackupError> {
        let reads = stream::iter(chunks).map(|chunk| async move {
            match self.chunk(history, &chunk).await {
                // The manifest was read, so neither the key, the format nor the credentials are at fault.
                Err(error) if error.is_unreadable() => {
                    warn_of(&error);
                    Ok(Some(chunk.name))
                }
                read => read.map(|_| None),
            }
        });
        let found: Vec<_> = reads.buffer_unordered(REQUESTS_MAX).try_collect().await?;
        Ok(found.into_iter().flatten().collect())
    }

    /// Reads and checks the backup `name` and the segments of changes after it. All segments before the number `end` must exist. `objects`
    /// counts the objects read.
    pub(super) async fn verify(
        &self,
        name: BackupName,
        end: SegmentId,
        objects: &AtomicU64,
    ) -> Result<(), BackupError> {
        // The backup's manifest, and the consecutive segments after it up to the latest.
        let point = self.restore_point(name, None).await?;
        // A segment is missing if there is a hole among them, or if they stop before `end`.
        let found_end = point.segments.last().map(|last| last.id.next()).or(point.manifest.first_segment);
        if let Some(missing) = point.missing_segment.or(found_end.filter(|found| *found < end)) {
            return Err(self.missing_segment(name.history, missing));
        }
        let chunks: Vec<_> = point.manifest.chunks().cloned().collect();
        let reads = stream::iter(chunks)
            .map(|chunk| async move { check_rows(self.chunk(name.history, &chunk).await?.0, objects).await });
        reads.buffer_unordered(REQUESTS_MAX).try_collect::<()>().await?;
        for segment in point.segments {
            let slices: Vec<ChangeSlice> = self.read(segment.object_name(name.history)).await?;
            let rows = slices.into_iter().flat_map(|slice| slice.shards).flat_map(|(_, rows)| rows);
            check_rows(rows.map(|(_, row)| row).collect(), objects).await?;
        }
        Ok(())
    }
}

/// Checks that the values of one object are well-formed for their types, and counts the object. Parts of paged collections are skipped.
async fn check_rows(rows: Vec<SavedRow>, objects: &AtomicU64) -> Result<(), BackupError> {
    objects.fetch_add(1, Ordering::Relaxed);
    run_blocking(move || {
        let mut values =
            rows.iter().filter(|row| !row.is_paged()).filter_map(|row| Some((row.value_type(), row.value()?)));
        let checked = values.try_for_each(|(kind, bytes)| collections::check(kind, bytes));
        checked.map_err(|why| {
            BackupError::Failed(format!("a row cannot be restored: {why}; `outrigger restore --verify` names it"))
        })
    })
    .await
}
