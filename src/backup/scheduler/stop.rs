//! At shutdown, a node ensures that the writes it has acknowledged are in the repository. It keeps voting until then, to preserve the
//! majority.
//!
//! With a majority, the node writes a *flush request*, and waits until the lease holder has answered it in the ledger. The node may be or
//! become the holder itself. Without a majority, the holder ships what it has, and any other node makes a final backup of its own copy.
//!
//! The *holder* is the node that has the backup lease. To *ship* changes is to write them to the repository. The *ledger* is the value of
//! the lease's key, in which the holder records its progress (`lease.rs`). A *run* is the making of one backup. Run ids sort by the
//! cluster's *running time*, a clock that is never set.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::change_feed::BackupFeed;
use super::lease::{self, Ledger};
use super::parts::SchedulerParts;
use super::snapshot::{SHARDS_AT_ONCE, ShardSaver};
use crate::api::command::Consistency;
use crate::backup::error::BackupError;
use crate::backup::format::SegmentNumber;

const CHECK_EVERY: Duration = Duration::from_millis(25);
/// A stopping holder continues until nothing has been written for this long. The other nodes may be stopping too, and a successor would
/// have to make a new backup.
const QUIET_FOR: Duration = Duration::from_millis(200);
const QUIET_WAITED_FOR_MAX: Duration = Duration::from_millis(2_500);
/// How far the dates of two nodes may differ, in milliseconds.
const SKEW_MILLIS_MAX: i64 = 1_000;

/// Returns once the holder has shipped all that this node has acknowledged. Requires a majority.
pub(super) async fn await_shipping(parts: &SchedulerParts, change_feed: &BackupFeed) {
    // Wait until no request is under way, and then until all local writes have been agreed on (the outbox is empty).
    parts.service.drained().await;
    // An error means that the driver has ended, and with it the majority.
    drop(parts.replicator.watch().wait_for(|status| status.outbox.entries == 0).await);
    // If this node is collecting changes to ship, wait until they stop coming: the feed's position is unchanged for `QUIET_FOR`.
    let (began, date, mut position) = (parts.monotonic(), parts.date(), None);
    while change_feed.is_open() && position != Some(change_feed.position()) && parts.since(began) < QUIET_WAITED_FOR_MAX
    {
        position = Some(change_feed.position());
        tokio::time::sleep(QUIET_FOR).await;
    }
    let mut request = None;
    loop {
        if let Ok((ledger, _)) = Ledger::read(&parts.store).await {
            // A holder of an earlier version keeps no running time, and answers no request. It is done once it has shipped up to a
            // date that is safely after this wait began.
            let is_past = ledger.running_time == 0 && ledger.shipped > date + SKEW_MILLIS_MAX;
            // `covering` is the first flush request, of any node, after the last change. Its answer is as good as one to this node's own.
            if is_past || ledger.has_answered(request) || ledger.has_answered(change_feed.requests().covering) {
                return;
            }
        }
        if request.is_none() {
            request = lease::request_flush(&*parts.replicator).await;
        }
        tokio::time::sleep(CHECK_EVERY).await;
    }
}

/// Backs up this node's copy without a majority, unless that could hide newer data. `ledger` is the latest that this node knows.
/// `had_everything` is whether it had all rows when it last had a majority, or `None` if it never had one.
pub(super) async fn last_backup(
    parts: &SchedulerParts,
    change_feed: &Arc<BackupFeed>,
    ledger: &Ledger,
    had_everything: Option<bool>,
) -> Result<(), BackupError> {
    let alone = |why: &str| BackupError::Failed(format!("no majority is left, and {why}"));
    match had_everything {
        None => return Err(alone("this node has had none since it started, so it cannot tell what was shipped")),
        Some(false) => return Err(alone("this node has no whole copy of every shard")),
        Some(true) => {}
    }
    let repository = parts.open_repository().await?;
    let mut maker = parts.maker(ledger.history, &ledger.follows);
    // Find the history (the series of backups) to continue. `true` selects scheduled backups, as opposed to manual ones.
    maker.locate(&repository, true, parts.date()).await?;
    // Take the lowest run id after the last backup, so that any backup that a holder makes sorts later.
    maker.running_time =
        if ledger.run.is_some() { Some(0) } else { Some(ledger.running_time).filter(|time| *time > 0) };
    let saver = ShardSaver::begin(parts, change_feed, &repository, maker, Consistency::Local, parts.date()).await?;
    // The repository's latest backup must be the one that the ledger names. Otherwise this node's copy may be older than that backup.
    let knows_latest = saver.run.latest.map(|latest| latest.run) == ledger.run;
    if !knows_latest {
        return if saver.is_unchanged() { Ok(()) } else { Err(alone("another node has made a backup meanwhile")) };
    }
    if let Some((holder, _)) = &ledger.holder {
        return Err(alone(&format!("node {holder}, which makes the backups, has not confirmed them")));
    }
    let saved = stream::iter(saver.shards.clone()).map(|shard| saver.save(shard));
    saved.buffer_unordered(SHARDS_AT_ONCE).try_collect::<()>().await?;
    // `NONE`: no segments of changes follow this backup.
    let name = saver.run.finish_before(Some(SegmentNumber::NONE), parts.date()).await?;
    tracing::info!(to = %parts.config.to, %name, "backup made of this node's copy, as it is the last to stop");
    Ok(())
}
