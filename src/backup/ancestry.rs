//! The template for a new backup, and its ancestry: which history the backup continues, and which histories came before that one. Restores
//! use the ancestry to prefer a cluster's successor, and retention uses it to delete the ancestors.
//!
//! - A *history* is the series of one cluster's backups of one kind (scheduled or manual) and one scope (everything, an org or a shard).
//!   Its *head* is its last backup.
//! - An *ancestor* is an older history that this one replaces: that of a cluster which this one was restored from, or one without rows.
//! - A *storage id* is the random id of a data directory. A cluster is recognized by those of its members, which a manifest lists in
//!   `disks`.
//! - *Running time* is a clock that advances while the cluster runs, and is never adjusted. A backup's id (`BackupName::run`) holds the
//!   running time at which the backup began.

use std::collections::HashSet;

use super::error::BackupError;
use super::format::{AncestorHistory, BackupId, BackupManifest, BackupName, histories};
use super::repository::Repository;
use crate::cluster::status::ClusterStatus;

/// How many recent storage ids a manifest lists, in addition to those needed to recognize other histories.
const RECENT_DISKS_MAX: usize = 1024;

/// If the last backup's id has the running time T, the scheduler resumes at T + 2 ms or later. T + 1 is reserved for the final backup of a
/// stopping node, whose id must sort after that backup and before any later one (`scheduler/stop.rs`).
pub(super) const BACKUP_ID_GAP_MS: i64 = 2;

/// A cluster's scheduled and manual backups are separate histories.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BackupKind {
    Scheduled,
    Manual,
}

/// Where the scheduler continues, according to the repository.
pub(super) struct ResumePoint {
    /// The last backup of the cluster's own history.
    pub(super) last_backup: Option<BackupName>,
    /// The running time to continue with, after that history or its predecessor. `None` if neither has a backup.
    pub(super) running_time: Option<i64>,
}

/// The last backup of each history, newest history first.
struct HistoryHeads {
    /// The manifests are without their shards.
    readable: Vec<(BackupName, BackupManifest)>,
    /// Those that cannot be read although they are not damaged, as with a wrong encryption key.
    undecodable: Vec<(BackupName, BackupError)>,
}

impl HistoryHeads {
    async fn read(repository: &Repository) -> Result<Self, BackupError> {
        let names = repository.backups().await?;
        let (mut readable, mut undecodable) = (Vec::new(), Vec::new());
        for names in histories(&names).rev() {
            let Some(last) = names.last().copied() else { continue };
            // If the last manifest is damaged, an earlier one describes the cluster in its place.
            let (found, error) = repository.last_readable(names).await?;
            if let Some((name, manifest)) = found {
                // An earlier manifest cannot tell whether the last backup had rows, so assume that it had.
                let was_always_empty = name == last && manifest.was_always_empty;
                readable.push((last, BackupManifest { shards: Vec::new(), was_always_empty, ..manifest }));
            }
            if let Some(error) = error.filter(|error| !error.is_damaged_or_archived()) {
                undecodable.push((last, error));
            }
        }
        Ok(Self { readable, undecodable })
    }
}

/// The template for a new backup: it describes the cluster that makes the backup, and what the backup covers.
#[derive(Debug, Clone, Default)]
pub struct BackupTemplate {
    /// The manifest, still without shards.
    pub(super) manifest: BackupManifest,
    /// The history, if it is known. Otherwise it is found by the cluster's storage ids.
    pub(super) history: Option<BackupId>,
    /// The cluster's running time. A manual backup uses the date instead.
    pub(super) running_time: Option<i64>,
    /// Whether to read back all chunks that the backup reuses, and not only a sample.
    pub(super) verifies_all_chunks: bool,
}

impl BackupTemplate {
    /// Describes the cluster with this status. `only` is the org or shard that the backup is limited to, if any.
    #[must_use]
    pub fn for_cluster(status: ClusterStatus, only: Option<String>) -> Self {
        let disks = status.nodes.iter().filter_map(|node| Some(node.storage_id?.0)).collect();
        let (cluster, node, version) = (status.cluster, status.node.to_string(), status.version);
        Self {
            manifest: BackupManifest { cluster, node, version, only, disks, ..Default::default() },
            ..Self::default()
        }
    }

    /// Chooses the history for the backup, and completes the template from the earlier backups in the repository. Fails if the encryption
    /// key is wrong. `now` is the date.
    pub(super) async fn find_history(
        &mut self,
        repository: &Repository,
        kind: BackupKind,
        now: i64,
    ) -> Result<BackupId, BackupError> {
        let HistoryHeads { readable: heads, undecodable } = HistoryHeads::read(repository).await?;
        let history = self.choose_history(&heads, kind, now);
        self.check_encryption_key(history, &heads, undecodable)?;
        self.history = Some(history);
        self.inherit_from_own_backups(history, &heads);
        if kind == BackupKind::Scheduled {
            self.add_ancestors(history, &heads);
        }
        self.shorten_lists(&heads);
        Ok(history)
    }

    /// Whether the backup with this manifest was made by this cluster.
    fn is_same_cluster(&self, manifest: &BackupManifest) -> bool {
        shared_disk(manifest, &self.manifest.disks).is_some()
    }

    /// The known history, or else one of the same cluster, kind and shards, or else a new one.
    fn choose_history(&self, heads: &[(BackupName, BackupManifest)], kind: BackupKind, now: i64) -> BackupId {
        let is_scheduled = kind == BackupKind::Scheduled;
        let own_heads = || heads.iter().filter(|(_, head)| self.is_same_cluster(head));
        let continued =
            own_heads().find(|(_, head)| head.is_scheduled() == is_scheduled && head.only == self.manifest.only);
        self.history.or(continued.map(|(name, _)| name.history)).unwrap_or_else(|| {
            // A new history's id sorts after this cluster's other histories, even if the clocks were set back.
            let date = own_heads().map(|(name, _)| name.history.date_ms() + 1).fold(now, i64::max);
            BackupId::new(date, rand::random())
        })
    }

    /// Fails if the head of `history` cannot be decoded. Other histories may have old encryption keys. But a new cluster that cannot read
    /// the newest history most likely has the wrong key, so that fails too.
    fn check_encryption_key(
        &self,
        history: BackupId,
        heads: &[(BackupName, BackupManifest)],
        undecodable: Vec<(BackupName, BackupError)>,
    ) -> Result<(), BackupError> {
        let has_own_backups = heads.iter().any(|(_, head)| self.is_same_cluster(head));
        let is_new_cluster = self.manifest.restored_from_disks.is_empty() && !has_own_backups;
        let is_newest = |name: &BackupName| heads.iter().all(|(other, _)| other.ended < name.ended);
        for (name, error) in undecodable {
            if name.history == history || (is_new_cluster && is_newest(&name)) {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Where the scheduler continues. Call this after `find_history`.
    pub(super) async fn resume_point(&self, repository: &Repository) -> Result<ResumePoint, BackupError> {
        let names = repository.backups().await?;
        let last_of = |history| names.iter().rfind(|name| name.history == history).copied();
        let last_backup = self.history.and_then(last_of);
        let mut predecessors = self.manifest.ancestors.iter().rev().filter(|ancestor| !ancestor.was_always_empty);
        let Some(last) = last_backup.or_else(|| predecessors.find_map(|ancestor| last_of(ancestor.history))) else {
            return Ok(ResumePoint { last_backup: None, running_time: None });
        };
        // The running time of the latest state that can be restored from this backup and the changes after it.
        let last_running_time = match repository.restore_point(last, None).await {
            Ok(point) if point.manifest.began_ms.is_some() => point.running_time(),
            Err(error) if !error.is_unreadable() => return Err(error),
            // The manifest is unreadable, or has no start date: the program's first version wrote it, and that version's dates may jump. So
            // use the time in the backup's id.
            _ => last.run.running_time_ms(),
        };
        Ok(ResumePoint { last_backup, running_time: Some(last_running_time.saturating_add(BACKUP_ID_GAP_MS)) })
    }

    /// Takes over what this cluster's earlier backups have recorded: storage ids and ancestors.
    fn inherit_from_own_backups(&mut self, history: BackupId, heads: &[(BackupName, BackupManifest)]) {
        let own = &mut self.manifest;
        if let Some((_, last)) = heads.iter().find(|(name, _)| name.history == history) {
            own.disks = union_of_disks(&own.disks, &last.disks);
            own.ancestors.clone_from(&last.ancestors);
        }
        // A manual backup learns from the scheduled ones which clusters its cluster was restored from.
        for (_, head) in heads.iter().filter(|(_, head)| shared_disk(head, &own.disks).is_some()) {
            own.restored_from_disks = union_of_disks(&own.restored_from_disks, &head.restored_from_disks);
        }
    }

    /// Records each older scheduled history as an ancestor, if this cluster was restored from it, or if it never had a row. Such an
    /// empty history holds nothing to restore, and recording it lets retention delete it.
    fn add_ancestors(&mut self, history: BackupId, heads: &[(BackupName, BackupManifest)]) {
        let own = &mut self.manifest;
        for (name, head) in heads.iter().filter(|(name, head)| name.history < history && head.is_scheduled()) {
            if !head.was_always_empty && shared_disk(head, &own.restored_from_disks).is_none() {
                continue;
            }
            let has_other_cluster_id = head.cluster != own.cluster;
            own.ancestors.push(AncestorHistory {
                history: name.history,
                last_backup_id: name.run,
                keep_ms: head.keep_ms,
                was_always_empty: head.was_always_empty,
                has_other_cluster_id,
            });
            if !head.was_always_empty {
                // The ancestors of a cluster that this one was restored from are this one's too.
                own.ancestors.extend(head.ancestors.iter().map(|earlier| AncestorHistory {
                    has_other_cluster_id: has_other_cluster_id || earlier.has_other_cluster_id,
                    ..*earlier
                }));
            }
        }
    }

    /// Removes duplicate ancestors, and bounds the lists of storage ids.
    fn shorten_lists(&mut self, heads: &[(BackupName, BackupManifest)]) {
        let own = &mut self.manifest;
        // Of an ancestor's duplicates, keep the one with the earliest backup id. Retention compares that id with the ancestor's last
        // backup, and so notices if the ancestor's cluster has gone on making backups.
        own.ancestors.sort_by_key(|ancestor| (ancestor.history, ancestor.last_backup_id));
        own.ancestors.dedup_by_key(|ancestor| ancestor.history);
        for disks in [&mut own.disks, &mut own.restored_from_disks] {
            // If this list shares ids with a history's head, one of them must survive the truncation.
            let needed: Vec<_> = heads.iter().filter_map(|(_, head)| shared_disk(head, disks)).collect();
            disks.truncate(RECENT_DISKS_MAX);
            *disks = union_of_disks(disks, &needed);
        }
    }
}

/// A storage id that is both in the manifest and in `disks`. If there is one, they belong to the same cluster.
fn shared_disk(manifest: &BackupManifest, disks: &[u64]) -> Option<u64> {
    manifest.disks.iter().copied().find(|disk| disks.contains(disk))
}

/// The union of two lists of storage ids, with those of `first` first.
pub(super) fn union_of_disks(first: &[u64], second: &[u64]) -> Vec<u64> {
    let mut seen = HashSet::new();
    first.iter().chain(second).copied().filter(|disk| seen.insert(*disk)).collect()
}
