//! At shutdown, a node ensures that the writes it has acknowledged are *shipped*: uploaded to the backup repository. It keeps voting until
//! then, to preserve the majority. Normally only the *holder*, the node with the backup lease, ships changes. It records its progress in
//! the lease record (`lease.rs`).
//!
//! - With a majority, the node writes a *flush request*, and waits until the holder has answered it in the lease record. The node may be or
//!   become the holder itself.
//! - Without a majority, the holder ships what it has, and any other node makes a final backup of its own copy.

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
const QUIET_WAITED_FOR_MAX: Duration = Duration::from_millis(2_500);
/// How far the dates of two nodes may differ, in milliseconds.
const SKEW_MILLIS_MAX: i64 = 1_000;

/// Returns once the holder has shipped all that this node has acknowledged. Requires a majority.
pub(super) async fn await_shipping(context: &SchedulerContext, change_feed: &BackupFeed) {
    // Wait until no request is under way, and then until all local writes have been agreed on (the outbox is empty).
    context.service.drained().await;
    // An error means that the driver has ended, and with it the majority.
    drop(context.replicator.watch().wait_for(|status| status.outbox.entries == 0).await);
    // If this node is collecting changes to ship, wait until they stop coming: the feed's position is unchanged for `QUIET_FOR`.
    let (began, date, mut position) = (context.monotonic(), context.date(), None);
    while change_feed.is_open()
        && position != Some(change_feed.position())
        && context.since(began) < QUIET_WAITED_FOR_MAX
    {
        position = Some(change_feed.position());
        tokio::time::sleep(QUIET_FOR).await;
    }
    let mut request = None;
    loop {
        if let Ok((record, _)) = LeaseRecord::read(&context.store).await {
            // A holder of an earlier version leaves `running_time` unknown, and answers no request. It is done once it has shipped up to a
            // date that is safely after this wait began.
            let is_old_holder_done =
                record.running_time == RUNNING_TIME_UNKNOWN && record.shipped > date + SKEW_MILLIS_MAX;
            // Another node's request will do as well as this node's own, if it came after the last change.
            if is_old_holder_done
                || record.has_answered(request)
                || record.has_answered(change_feed.flush_requests().first_after_last_change)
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

/// Backs up this node's copy without a majority, unless that could hide newer data. `record` is the latest that this node knows.
/// `had_all_rows` is whether it had all rows when it last had a majority, or `None` if it never had one.
pub(super) async fn make_final_backup(
    context: &SchedulerContext,
    change_feed: &Arc<BackupFeed>,
    record: &LeaseRecord,
    had_all_rows: Option<bool>,
) -> Result<(), BackupError> {
    let no_majority_error = |why: &str| BackupError::Failed(format!("no majority is left, and {why}"));
    match had_all_rows {
        None => {
            return Err(no_majority_error(
                "this node has had none since it started, so it cannot tell what was shipped",
            ));
        }
        Some(false) => return Err(no_majority_error("this node has no whole copy of every shard")),
        Some(true) => {}
    }
    let repository = context.open_repository().await?;
    let mut template = record.backup_template(context);
    template.find_history(&repository, BackupKind::Scheduled, context.date()).await?;
    template.running_time = final_backup_time(record);
    let saver =
        ShardSaver::begin(context, change_feed, &repository, template, Consistency::Local, context.date()).await?;
    // The repository's latest backup must be the one that the lease record names. Otherwise this node's copy may be older than that backup.
    let knows_latest = saver.run.latest.map(|latest| latest.run) == record.last_run;
    if !knows_latest {
        return if saver.is_unchanged() {
            Ok(())
        } else {
            Err(no_majority_error("another node has made a backup meanwhile"))
        };
    }
    if let Some((holder, _)) = &record.holder {
        return Err(no_majority_error(&format!("node {holder}, which makes the backups, has not confirmed them")));
    }
    let saved = stream::iter(saver.shards.clone()).map(|shard| saver.save(shard));
    saved.buffer_unordered(SHARDS_AT_ONCE).try_collect::<()>().await?;
    let name = saver.run.finish_with_log(Some(SegmentId::NEVER_WRITTEN), context.date()).await?;
    tracing::info!(to = %context.config.to, %name, "backup made of this node's copy, as it is the last to stop");
    Ok(())
}

/// The time for the id of a final backup. Ids order the backups, and this one must sort before any that a holder may still make.
fn final_backup_time(record: &LeaseRecord) -> Option<i64> {
    if record.last_run.is_some() {
        // `BackupRun::begin` raises a time that is too low to just after the last backup's id.
        Some(0)
    } else if record.running_time > RUNNING_TIME_UNKNOWN {
        // This is the first backup. Take the cluster's own clock, as the holder last recorded it.
        Some(record.running_time)
    } else {
        // `BackupRun::begin` takes the date.
        None
    }
}
