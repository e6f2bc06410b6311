//! Clearing away what no restore within `keep` needs.
//!
//! The newest backup that ended before that time stays, as the changes after it build on it. So the last one never goes. Manifests go
//! first: whatever breaks off, each that is left is whole. Nothing goes that is younger than the oldest backup that stays, and so
//! nothing of a backup under way.

use std::collections::HashSet;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::error::BackupError;
use super::format::{BackupId, BackupName, ChunkName, SegmentName};
use super::repository::{REQUESTS_MAX, Repository};

impl Repository {
    /// Keeps what a restore of `history` to `since` or later takes. Returns how many objects went.
    pub(super) async fn clear_away(&self, history: BackupId, since: i64) -> Result<usize, BackupError> {
        let mut names = self.backups().await?;
        names.retain(|name| name.history == history);
        let (expired, kept) = names.split_at(names.iter().rposition(|name| name.ended <= since).unwrap_or(0));
        let runs: HashSet<BackupId> = kept.iter().map(|name| name.run).collect();
        let Some(first_run) = runs.iter().min().copied() else { return Ok(0) };
        // A backup has older chunks only through its parent.
        let (mut needed, mut first_segment) = (HashSet::new(), None);
        for name in kept.iter().filter(|name| !runs.contains(&name.parent)) {
            let manifest = self.manifest(*name).await?;
            needed.extend(manifest.chunks().map(|chunk| chunk.name));
            first_segment = first_segment.into_iter().chain(manifest.changes).min();
        }
        let mut count = self.delete_all(expired.iter().map(BackupName::to_string).collect()).await?;
        let chunk = |name: &str| ChunkName::parse(name).map(|chunk| (chunk.run < first_run, needed.contains(&chunk)));
        count += self.delete_old(ChunkName::folder(history), chunk).await?;
        let segment = |name: &str| Some((SegmentName::parse(name)?.place < first_segment?, false));
        Ok(count + self.delete_old(format!("changes/{history}/"), segment).await?)
    }

    /// `judge` says of a name whether it is old, and whether it is needed all the same. The old ones come first in a list.
    async fn delete_old(
        &self,
        folder: String,
        judge: impl Fn(&str) -> Option<(bool, bool)>,
    ) -> Result<usize, BackupError> {
        let (mut list, mut count) = (self.objects.list(folder), 0);
        while let Some(page) = list.page().await? {
            let (mut unneeded, mut is_last) = (Vec::new(), false);
            for (name, _) in page {
                match judge(name.trim_end_matches(".partial")) {
                    Some((true, false)) => unneeded.push(name),
                    Some((false, _)) => is_last = true,
                    Some((true, true)) | None => {}
                }
            }
            count += self.delete_all(unneeded).await?;
            if is_last {
                break;
            }
        }
        Ok(count)
    }

    async fn delete_all(&self, names: Vec<String>) -> Result<usize, BackupError> {
        let count = names.len();
        let deletions = stream::iter(names).map(|name| self.objects.delete(name));
        deletions.buffer_unordered(REQUESTS_MAX).try_collect::<()>().await.map(|()| count)
    }
}
