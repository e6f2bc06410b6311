//! At shutdown, a node ensures that the writes it has acknowledged are *shipped*: uploaded to the backup repository. It keeps voting until
//! then, to preserve the majority. Normally only the *holder*, the node with the backup lease, ships changes. It records its progress in
//! the lease record (`lease.rs`).
//!
//! - With a majority, the node writes a *flush request*, and waits until the holder has answered it in the lease record. The node may be or
//!   become the holder itself.
//! - Without a majority, the holder ships what it has, and releases the lease. A node that may still have unshipped rows then makes a
//!   *final backup* of its own copy. It does so only if the lease is released, and its copy is complete and not older than the last
//!   backup.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::change_feed::BackupFeed;
use super::context::SchedulerContext;
use super::lease::{self, LeaseRecord, RUNNING_TIME_UNKNOWN};
use super::snapshot::{SHARDS_AT_ONCE, ShardSaver};
use crate::api::command::Consistency;
use crate::backup::ancestry::BackupKind;
use crate::backup::error::BackupError;
use crate::backup::format::SegmentId;

const CHECK_EVERY: Duration = Duration::from_millis(25);
/// A stopping holder continues until nothing has been written for this long. The other nodes may be stopping too, and a successor would
/// have to make a new backup.
const QUIET_FOR: Duration = Duration::from_millis(200);
const QUIET_WAIT_MAX: Duration = Duration::from_millis(2_500);
/// How far the dates of two nodes may differ, in milliseconds.
const SKEW_MILLIS_MAX: i64 = 1_000;

/// Whether this node had all rows of all shards when it last had a majority.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum CopyAtLastMajority {
    #[default]
    NeverHadMajority,
    Incomplete,
    Complete,
}

/// Returns once the holder has shipped all that this node has acknowledged. Requires a majority.
pub(super) async fn await_shipping(context: &SchedulerContext, change_feed: &BackupFeed) {
    // Wait until no request is under way, and then until all local writes have been agreed on (the outbox is empty).
    context.service.drained().await;
    // An error means that the driver has ended, and with it the majority.
    drop(context.quorum.clone().wait_for(|status| status.outbox.entries == 0).await);
    if let Some(engine) = context.service.engine.get() {
        engine.outbox.emptied().await;
    }
    let drained_date = context.date();
    wait_until_changes_stop(context, change_feed).await;
    let mut request = None;
    loop {
        if let Ok((record, _)) = LeaseRecord::read(&context.store).await {
            // A holder of an earlier version leaves `running_time` unknown, and answers no request. It is done once it has shipped up to a
            // date that is safely after this node's last write.
            let is_old_holder_done = record.running_time == RUNNING_TIME_UNKNOWN
                && record.shipped_until_date > drained_date + SKEW_MILLIS_MAX;
            // Another node's request will do as well as this node's own, if it came after the last change.
            if is_old_holder_done
                || record.has_answered_flush(request)
                || record.has_answered_flush(change_feed.flush_requests().first_after_last_change)
            {
                return;
            }
        }
        if request.is_none() {
            request = lease::request_flush(&*context.replicator).await;
        }
        tokio::time::sleep(CHECK_EVERY).await;
    }
}

/// If this node is collecting changes to ship, waits until none has come for `QUIET_FOR`, but at most `QUIET_WAIT_MAX`.
async fn wait_until_changes_stop(context: &SchedulerContext, change_feed: &BackupFeed) {
    let began = context.monotonic();
    let mut last_position = None;
    while change_feed.is_open()
        && last_position != Some(change_feed.position())
        && context.since(began) < QUIET_WAIT_MAX
    {
        last_position = Some(change_feed.position());
        tokio::time::sleep(QUIET_FOR).await;
    }
}

/// Backs up this node's copy without a majority, unless that could hide newer data. `record` is the latest lease record that this node
/// knows.
pub(super) async fn make_final_backup(
    context: &SchedulerContext,
    change_feed: &Arc<BackupFeed>,
    record: &LeaseRecord,
    own_copy: CopyAtLastMajority,
) -> Result<(), BackupError> {
    let no_majority_error = |why: &str| BackupError::Failed(format!("no majority is left, and {why}"));
    match own_copy {
        CopyAtLastMajority::NeverHadMajority => {
            return Err(no_majority_error(
                "this node has had none since it started, so it cannot tell what was shipped",
            ));
        }
        CopyAtLastMajority::Incomplete => return Err(no_majority_error("this node has no whole copy of every shard")),
        CopyAtLastMajority::Complete => {}
    }
    let repository = context.open_repository().await?;
    let mut template = record.backup_template(context);
    template.find_history(&repository, BackupKind::Scheduled, context.date()).await?;
    template.running_time = final_backup_time(record);
    let saver =
        ShardSaver::begin(context, change_feed, &repository, template, Consistency::Local, context.date()).await?;
    // The repository's latest backup must be the one that the lease record names. Otherwise this node's copy may be older than that backup.
    let latest_backup_id = saver.backup.latest.map(|name| name.run);
    if latest_backup_id != record.last_backup_id {
        // If that backup has exactly what this node has, no other is needed.
        return if saver.is_unchanged() {
            Ok(())
        } else {
            Err(no_majority_error("another node has made a backup meanwhile"))
        };
    }
    // A holder that has not released the lease may still be at work, and has not confirmed that this node's last writes are shipped.
    if let Some((holder, _)) = &record.holder {
        return Err(no_majority_error(&format!("node {holder}, which makes the backups, has not confirmed them")));
    }
    let saved = stream::iter(saver.shards.clone()).map(|shard| saver.save(shard));
    saved.buffer_unordered(SHARDS_AT_ONCE).try_collect::<()>().await?;
    // No log of changes follows this backup.
    let first_segment = SegmentId::NEVER_WRITTEN;
    let name = saver.backup.finish_with_log(Some(first_segment), context.date()).await?;
    tracing::info!(to = %context.config.to, %name, "backup made of this node's copy, as it is the last to stop");
    Ok(())
}

/// The time for the id of a final backup. `None` stands for the current date.
///
/// A restore takes the backup with the highest id. No majority has confirmed this one, so it gets the lowest id after the last backup's,
/// and any backup that a holder still makes takes precedence.
fn final_backup_time(record: &LeaseRecord) -> Option<i64> {
    /// `BackupRun::begin` raises a time that is too low to just after the last backup's id.
    const JUST_AFTER_LAST_BACKUP: i64 = 0;
    if record.last_backup_id.is_some() {
        return Some(JUST_AFTER_LAST_BACKUP);
    }
    // This is the first backup. Take the cluster's clock for backups (`running_time`), if a holder has recorded it.
    (record.running_time > RUNNING_TIME_UNKNOWN).then_some(record.running_time)
}
