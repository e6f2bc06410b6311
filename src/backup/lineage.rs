//! The ancestry of a backup: which *history* (the series of one cluster's backups) it continues, and which histories came before that one.
//! Restores use this to prefer a cluster's successor, and retention to delete its predecessors.
//!
//! A cluster is recognized by the *storage ids* of its members: the random id that each data directory has. A backup's manifest lists them
//! in `disks`, and those of the clusters that it was restored from in `follows`. A history is *blank* if it never had a key. *Running time*
//! is the cluster's own clock, which unlike a date is never set. A backup's `run` id holds the running time at which it began.

use std::collections::HashSet;

use super::error::BackupError;
use super::format::{AncestorHistory, BackupId, BackupManifest, BackupName, histories};
use super::repository::Repository;
use crate::cluster::status::ClusterStatus;

/// How many recent storage ids a manifest lists, in addition to those needed to recognize other histories.
const RECENT_DISKS_MAX: usize = 1024;

/// The cluster that makes a backup, and what the backup covers.
#[derive(Debug, Clone, Default)]
pub struct Maker {
    /// The manifest, still without shards.
    pub(super) manifest: BackupManifest,
    /// The history, if it is known. Otherwise it is found by the cluster's storage ids.
    pub(super) history: Option<BackupId>,
    /// The cluster's running time. A manual backup uses the date instead.
    pub(super) running_time: Option<i64>,
    /// Whether to read back all chunks that the backup builds on.
    pub(super) is_thorough: bool,
}

impl Maker {
    /// `only` is the org or shard that the backup is limited to.
    #[must_use]
    pub fn of(status: ClusterStatus, only: Option<String>) -> Self {
        let disks = status.nodes.iter().filter_map(|node| Some(node.storage_id?.0)).collect();
        let (cluster, node, version) = (status.cluster, status.node.to_string(), status.version);
        Self {
            manifest: BackupManifest { cluster, node, version, only, disks, ..Default::default() },
            ..Self::default()
        }
    }

    /// Finds the history to continue: one of the same cluster, scope (`only`) and kind (scheduled or manual), or else a new one. Fails if
    /// the encryption key is wrong.
    pub(super) async fn locate(
        &mut self,
        repository: &Repository,
        is_scheduled: bool,
        now: i64,
    ) -> Result<BackupId, BackupError> {
        // `heads` gets the last backup of each history. `locked` gets those that are unreadable without being damaged, as with a wrong
        // key.
        let (names, mut heads, mut locked) = (repository.backups().await?, Vec::new(), Vec::new());
        for names in histories(&names).rev() {
            let Some(last) = names.last().copied() else { continue };
            let (found, fault) = repository.last_readable(names).await?;
            let is_blank = found.as_ref().is_some_and(|(name, manifest)| *name == last && manifest.is_blank);
            heads
                .extend(found.map(|(_, manifest)| (last, BackupManifest { shards: Vec::new(), is_blank, ..manifest })));
            locked.extend(fault.filter(|fault| !fault.is_unsound()).map(|fault| (last, fault)));
        }
        let own = &self.manifest;
        // "Kin" is any history of this very cluster.
        let is_kin = |found: &BackupManifest| shared_disk(found, &own.disks).is_some();
        let is_alike = |found: &BackupManifest| found.is_scheduled() == is_scheduled && found.only == own.only;
        let found = heads.iter().find(|(_, found)| is_kin(found) && is_alike(found)).map(|(name, _)| name.history);
        // A new history's id sorts after this cluster's other histories, even if the clocks were set back.
        let kin = heads.iter().filter(|(_, found)| is_kin(found)).map(|(name, _)| name.history.millis() + 1);
        let history = self.history.or(found).unwrap_or_else(|| BackupId::new(kin.fold(now, i64::max), rand::random()));
        // Old histories may have old encryption keys. But a new cluster that cannot read the newest history most likely has the wrong key.
        let is_newcomer = own.follows.is_empty() && !heads.iter().any(|(_, found)| is_kin(found));
        let is_newest = |name: &BackupName| heads.iter().all(|(other, _)| other.ended < name.ended);
        match locked.into_iter().find(|(name, _)| name.history == history || (is_newcomer && is_newest(name))) {
            Some((_, fault)) => return Err(fault),
            None => self.history = Some(history),
        }
        self.inherit(history, &heads, is_scheduled);
        Ok(history)
    }

    /// Call after [`Maker::locate`]. Returns the history's last backup, and the running time that this history or its predecessor had
    /// reached.
    pub(super) async fn resume(
        &self,
        repository: &Repository,
    ) -> Result<(Option<BackupName>, Option<i64>), BackupError> {
        let names = repository.backups().await?;
        let last_of = |history| names.iter().rfind(|name| name.history == history).copied();
        let own = self.history.and_then(last_of);
        let mut ancestors = self.manifest.ancestors.iter().rev().filter(|ancestor| !ancestor.is_blank);
        let Some(last) = own.or_else(|| ancestors.find_map(|ancestor| last_of(ancestor.history))) else {
            return Ok((None, None));
        };
        // `point` is the latest state that can be restored from this backup and the changes after it.
        let reached = match repository.point(last, None).await {
            // A manifest without `began` is of the first format version, whose dates may jump and so give no running time. For such a
            // backup, or an unreadable one, fall back on the time in its `run` id.
            Ok(point) if point.manifest.began.is_some() => point.running_time(),
            Err(error) if !error.is_unreadable() => return Err(error),
            _ => last.run.millis(),
        };
        // Ids are made from the running time. Adding 2 ms instead of 1 leaves an id free for the final backup of a stopping node.
        Ok((own, Some(reached.saturating_add(2))))
    }

    /// Inherits storage ids and ancestors from existing backups. `heads` has the last backup of each history, newest first.
    fn inherit(&mut self, history: BackupId, heads: &[(BackupName, BackupManifest)], is_scheduled: bool) {
        let own = &mut self.manifest;
        if let Some((_, last)) = heads.iter().find(|(name, _)| name.history == history) {
            own.disks = joined(&own.disks, &last.disks);
            own.ancestors.clone_from(&last.ancestors);
        }
        // A manual backup learns from the scheduled ones which clusters its cluster was restored from.
        for (_, head) in heads.iter().filter(|(_, head)| shared_disk(head, &own.disks).is_some()) {
            own.follows = joined(&own.follows, &head.follows);
        }
        // An older scheduled history is an ancestor if it is blank, or this cluster was restored from it. In the latter case its own
        // ancestors are inherited too.
        for (name, head) in
            heads.iter().filter(|(name, head)| is_scheduled && name.history < history && head.is_scheduled())
        {
            if head.is_blank || shared_disk(head, &own.follows).is_some() {
                let (keep, is_blank, is_foreign) = (head.keep, head.is_blank, head.cluster != own.cluster);
                own.ancestors.push(AncestorHistory {
                    history: name.history,
                    run: name.run,
                    keep,
                    is_blank,
                    is_foreign,
                });
                let earlier = head.ancestors.iter().filter(|_| !is_blank);
                own.ancestors
                    .extend(earlier.map(|it| AncestorHistory { is_foreign: is_foreign || it.is_foreign, ..*it }));
            }
        }
        // Keep the earliest run recorded for each ancestor: a later backup then shows that its cluster is still alive.
        own.ancestors.sort_by_key(|ancestor| (ancestor.history, ancestor.run));
        own.ancestors.dedup_by_key(|ancestor| ancestor.history);
        // Bound both lists, but keep one id for each history that they are linked to.
        for disks in [&mut own.disks, &mut own.follows] {
            let needed: Vec<_> = heads.iter().filter_map(|(_, head)| shared_disk(head, disks)).collect();
            disks.truncate(RECENT_DISKS_MAX);
            *disks = joined(disks, &needed);
        }
    }
}

/// A storage id that is both in the manifest and in `disks`. If there is one, they belong to the same cluster.
fn shared_disk(manifest: &BackupManifest, disks: &[u64]) -> Option<u64> {
    manifest.disks.iter().copied().find(|disk| disks.contains(disk))
}

/// The union of two lists of storage ids, with those of `first` first.
pub(super) fn joined(first: &[u64], second: &[u64]) -> Vec<u64> {
    let mut seen = HashSet::new();
    first.iter().chain(second).copied().filter(|disk| seen.insert(*disk)).collect()
}
