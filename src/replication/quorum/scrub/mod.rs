//! Scrubbing: a background task slowly reads every shard of this node, to detect changes that another program or the disk has made to
//! the files. This file schedules the scrubs, and reports their findings. A shard's scrub has three steps:
//!
//! 1. SQLite checks the file. A damaged file is discarded if all other replicas are reachable, and its rows are fetched anew (rule 13 of
//!    docs/protocol.md). Otherwise it is reported and left: what can be read of it is better than nothing.
//! 2. The shard's digest is checked against its rows. If it was wrong, missed rows are fetched.
//! 3. The rows, values included, are compared with the other replicas, and repaired if a majority has another value (`compare.rs`). A row
//!    is *unclear* if the replicas disagree and no value has a majority.
//!
//! A shard's file records when its last scrub finished, so after a restart the shards that are due come next. An interrupted shard
//! starts over.

mod compare;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use metrics::{Counter, counter, gauge};
use tokio::sync::{mpsc, watch};

use super::catch_up::comparison::fetch_all;
use super::catch_up::digest_check::{LOG_GROWTH_BYTES_MAX, repair_digest};
use super::config::ScrubConfig;
use super::handles::{Handles, HelperError, blocking};
use super::replicas::OtherReplicas;
use crate::clock::Clock as _;
use crate::cluster::status::ScrubStatus;
use crate::store::{IntegrityCheck, ROW_OVERHEAD_BYTES, Shard};
use crate::telemetry;
use crate::types::{Ballot, Key, ShardId};

/// Maximum number of rows in one compared chunk.
pub(super) const CHUNK_ROWS_MAX: usize = 1024;
/// Bytes of keys and values after which a chunk ends.
pub(super) const CHUNK_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of queued scrub requests.
pub(super) const QUEUED_MAX: usize = 64;
/// Delay between the node's start and its first scheduled scrub.
const FIRST_AFTER: Duration = Duration::from_secs(10 * 60);
/// Bounds on the interval between checks for shards that are due.
const CHECK_EVERY_MIN: Duration = Duration::from_secs(1);
const CHECK_EVERY_MAX: Duration = Duration::from_secs(10 * 60);
/// How many times per scrub period due shards are checked for and failed scrubs are retried.
const CHECKS_PER_PERIOD: u32 = 8;
/// The longest single sleep of the rate limit.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// How many unclear rows of one shard are tracked to see when they are rewritten. The rest stay counted until the next
/// scrub.
const UNCLEAR_KEPT_MAX: usize = 1024;
/// How often the tracked unclear rows are checked.
const UNCLEAR_CHECK_EVERY: Duration = Duration::from_secs(2);

/// The number of files in which the current or last scrub found a wrong digest, or damage for which it discarded the file.
/// `ScrubStatus` has no field for these, so they are reported as a note.
#[derive(Debug, Default)]
pub(super) struct AlteredFileCount(AtomicU64);

impl AlteredFileCount {
    fn increment(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    fn reset(&self) {
        self.0.store(0, Ordering::Relaxed);
    }

    /// The warning for the operator, if there are such files.
    pub(super) fn warning(&self) -> Option<String> {
        let shards = self.0.load(Ordering::Relaxed);
        if shards == 0 {
            return None;
        }
        Some(format!(
            "the last scrub found rows added, deleted or renumbered, or pages damaged, in the files of {shards} shards, which the log \
             names; what is missing comes from the other replicas, and what was added spreads to them"
        ))
    }
}

/// What is to be scrubbed now.
#[derive(Debug)]
pub(super) enum ScrubRequest {
    /// Every shard of this node.
    Everything,
    One(ShardId),
}

/// Begins a run in the status, unless one is going on.
pub(super) fn mark_running(status: &mut ScrubStatus, altered_files: &AlteredFileCount) {
    if !status.running {
        (status.running, status.shards, status.done) = (true, 0, 0);
        altered_files.reset();
    }
}

/// Scrubs the shards that are due or requested, until the driver ends.
pub(super) async fn run(
    handles: Handles,
    config: ScrubConfig,
    mut requests: mpsc::Receiver<ScrubRequest>,
    status: watch::Sender<ScrubStatus>,
    altered_files: Arc<AlteredFileCount>,
) {
    // A period of zero turns scheduled scrubs off. Requested ones still run.
    let every = Some(config.every).filter(|every| !every.is_zero());
    let mut scrubber = Scrubber::new(handles, config, status, altered_files);
    let mut check_interval = every.map_or(CHECK_EVERY_MAX, |every| every.min(FIRST_AFTER));
    let mut check_timer = std::pin::pin!(tokio::time::sleep(check_interval));
    loop {
        tokio::select! {
            () = tokio::time::sleep(UNCLEAR_CHECK_EVERY), if scrubber.tracks_unclear_rows() => {
                scrubber.forget_rewritten_rows().await;
                continue;
            }
            request = requests.recv() => match request {
                Some(request) => scrubber.enqueue(request).await,
                None => return,
            },
            () = &mut check_timer => {
                if let Some(every) = every {
                    scrubber.enqueue_due(every).await;
                    check_interval = (every / CHECKS_PER_PERIOD).clamp(CHECK_EVERY_MIN, CHECK_EVERY_MAX);
                }
            }
        }
        while let Some(shard) = scrubber.next_shard() {
            scrubber.scrub_and_record(&shard).await;
            while let Ok(request) = requests.try_recv() {
                scrubber.enqueue(request).await;
            }
        }
        scrubber.mark_idle(&requests).await;
        check_timer.set(tokio::time::sleep(check_interval));
    }
}

struct Scrubber {
    handles: Handles,
    every: Duration,
    rate_bytes: u64,
    status: watch::Sender<ScrubStatus>,
    altered_files: Arc<AlteredFileCount>,
    /// Shards that were requested individually. They go first.
    requested: VecDeque<ShardId>,
    due: VecDeque<ShardId>,
    /// When each shard's last scrub finished, in Unix seconds.
    last_scrubbed: BTreeMap<ShardId, i64>,
    /// Shards that could not be compared, and when to retry them, in Unix seconds.
    retry_at: BTreeMap<ShardId, i64>,
    /// The open problems of each shard that has any.
    problems: BTreeMap<ShardId, ShardProblems>,
    rows_metric: Counter,
    bytes_metric: Counter,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct ShardProblems {
    is_damaged: bool,
    /// The number of unclear rows.
    unclear: u64,
    /// The first unclear rows, each with its version.
    unclear_rows: Vec<(Key, Ballot)>,
}

/// The result of scrubbing one shard.
#[derive(Debug, Default)]
struct Findings {
    problems: ShardProblems,
    repaired: u64,
    /// A check has given way to writes, so the scrub does not count as done.
    is_incomplete: bool,
}

impl Findings {
    /// Passes on what a check has found. One that has given way to writes has found nothing.
    fn unless_interrupted<T: Default>(&mut self, found: Result<T, HelperError>) -> Result<T, HelperError> {
        match found {
            Err(HelperError::Store(error)) if error.is_interrupted() => {
                self.is_incomplete = true;
                Ok(T::default())
            }
            found => found,
        }
    }
}

impl Scrubber {
    fn new(
        handles: Handles,
        config: ScrubConfig,
        status: watch::Sender<ScrubStatus>,
        altered_files: Arc<AlteredFileCount>,
    ) -> Self {
        // From 0 on, so that the first thing found shows as an increase.
        for kind in ["digest", "row", "unclear", "damage"] {
            counter!(telemetry::SCRUB_FOUND, "kind" => kind).increment(0);
        }
        Self {
            handles,
            every: config.every,
            rate_bytes: config.rate_bytes.max(1),
            status,
            altered_files,
            requested: VecDeque::new(),
            due: VecDeque::new(),
            last_scrubbed: BTreeMap::new(),
            retry_at: BTreeMap::new(),
            problems: BTreeMap::new(),
            rows_metric: counter!(telemetry::SCRUBBED_ROWS),
            bytes_metric: counter!(telemetry::SCRUBBED_BYTES),
        }
    }

    fn tracks_unclear_rows(&self) -> bool {
        self.problems.values().any(|problems| !problems.unclear_rows.is_empty())
    }

    fn update_status(&self, change: impl FnOnce(&mut ScrubStatus)) {
        self.status.send_modify(change);
    }

    /// Queues a requested scrub.
    async fn enqueue(&mut self, request: ScrubRequest) {
        match request {
            ScrubRequest::One(shard) => self.requested.push_back(shard),
            ScrubRequest::Everything => self.due = self.held_shards().await.into(),
        }
        self.update_progress();
    }

    /// Queues the shards whose last scrub was at least `every` ago.
    async fn enqueue_due(&mut self, every: Duration) {
        let held_shards = self.held_shards().await;
        self.last_scrubbed.retain(|shard, _| held_shards.contains(shard));
        self.problems.retain(|shard, _| held_shards.contains(shard));
        let now = self.now();
        self.retry_at.retain(|_, until| *until > now);
        let every = i64::try_from(every.as_secs()).unwrap_or(i64::MAX);
        for shard in held_shards {
            let last = match self.last_scrubbed.get(&shard) {
                Some(last) => *last,
                None => self.read_scrubbed(&shard).await.unwrap_or(0),
            };
            self.last_scrubbed.insert(shard.clone(), last);
            if now.saturating_sub(last) >= every && !self.retry_at.contains_key(&shard) {
                self.due.push_back(shard);
            }
        }
        self.update_progress();
    }

    async fn read_scrubbed(&self, shard: &ShardId) -> Option<i64> {
        let copy = self.handles.store.find(shard).await.ok()??;
        blocking(move || copy.last_scrub_time()).await.ok()
    }

    /// The shards on this disk that this node is to hold.
    async fn held_shards(&self) -> Vec<ShardId> {
        let store = self.handles.store.clone();
        let shards = blocking(move || {
            let mut shards = Vec::new();
            for org in store.orgs()? {
                shards.extend(store.shards_of(&org)?);
            }
            Ok(shards)
        });
        let mut shards = shards.await.unwrap_or_else(|error| {
            tracing::warn!(%error, "the shards to scrub could not be listed");
            self.update_status(|status| status.failed += 1);
            Vec::new()
        });
        let holders = self.handles.shard_holders();
        shards.retain(|shard| holders.is_held_here(shard));
        shards
    }

    /// Updates the progress in the status after shards were queued.
    fn update_progress(&self) {
        let remaining = (self.requested.len() + self.due.len()) as u64;
        self.update_status(|status| {
            if remaining > 0 {
                mark_running(status, &self.altered_files);
            }
            status.shards = status.done + remaining;
        });
    }

    fn next_shard(&mut self) -> Option<ShardId> {
        self.requested.pop_front().or_else(|| self.due.pop_front())
    }

    /// Updates the status when the queue is empty.
    async fn mark_idle(&self, requests: &mpsc::Receiver<ScrubRequest>) {
        let held_shards = self.held_shards().await;
        let oldest =
            held_shards.iter().map(|shard| self.last_scrubbed.get(shard).copied().unwrap_or(0)).min().unwrap_or(0);
        gauge!(telemetry::SCRUB_PASS).set(oldest as f64);
        self.update_status(|status| {
            status.running = !requests.is_empty();
            status.last_pass = Some(oldest).filter(|oldest| *oldest > 0);
        });
    }

    /// The date, in Unix seconds.
    fn now(&self) -> i64 {
        self.handles.clock.clock_offset().date_at(self.handles.clock.now().wall) / 1_000_000_000
    }

    /// Scrubs one shard and records the result, or postpones the shard if that fails.
    async fn scrub_and_record(&mut self, shard: &ShardId) {
        let scrubbed = self.scrub(shard).await;
        match scrubbed {
            Ok(Some(Findings { mut problems, repaired, is_incomplete })) => {
                if is_incomplete {
                    problems.is_damaged |= self.problems.get(shard).is_some_and(|known| known.is_damaged);
                    self.postpone(shard);
                    tracing::warn!(
                        %shard,
                        "the scrub left out a check, as the shard is written too fast; it is tried again, or run `outrigger scrub` at a quiet time"
                    );
                } else {
                    self.last_scrubbed.insert(shard.clone(), self.now());
                }
                tracing::debug!(%shard, repaired, problems.is_damaged, problems.unclear, "scrubbed");
                if problems == ShardProblems::default() {
                    self.problems.remove(shard);
                } else {
                    self.problems.insert(shard.clone(), problems);
                }
            }
            Ok(None) => {
                self.last_scrubbed.remove(shard);
                self.problems.remove(shard);
            }
            Err(error) => {
                self.postpone(shard);
                tracing::warn!(%shard, %error, "scrubbing broke off; it is tried again");
            }
        }
        self.publish_problems();
        self.update_status(|status| status.done += 1);
    }

    /// Counts a scrub as failed, and delays the next try, since its cause is likely to last.
    fn postpone(&mut self, shard: &ShardId) {
        self.update_status(|status| status.failed += 1);
        let after = self.every / CHECKS_PER_PERIOD;
        self.retry_at.insert(shard.clone(), self.now() + i64::try_from(after.as_secs()).unwrap_or(i64::MAX / 2));
    }

    /// Stops counting unclear rows that were rewritten: all replicas take the new version.
    async fn forget_rewritten_rows(&mut self) {
        for (shard, problems) in self.problems.iter_mut().filter(|(_, problems)| !problems.unclear_rows.is_empty()) {
            let Ok(Some(copy)) = self.handles.store.find(shard).await else { continue };
            let is_newer = move |key: &Key, upd| copy.stored(key).is_ok_and(|row| row.is_some_and(|row| row.upd > upd));
            let rows = problems.unclear_rows.clone().into_iter();
            let remaining = blocking(move || Ok(rows.filter(|(key, upd)| !is_newer(key, *upd)).collect::<Vec<_>>()));
            let Ok(remaining) = remaining.await else { continue };
            problems.unclear -= (problems.unclear_rows.len() - remaining.len()) as u64;
            problems.unclear_rows = remaining;
        }
        self.publish_problems();
    }

    fn publish_problems(&self) {
        let damaged = self.problems.values().filter(|problems| problems.is_damaged).count() as u64;
        let unclear: u64 = self.problems.values().map(|problems| problems.unclear).sum();
        gauge!(telemetry::SCRUB_DAMAGED).set(damaged as f64);
        gauge!(telemetry::SCRUB_UNCLEAR).set(unclear as f64);
        self.update_status(|status| (status.damaged, status.unclear) = (damaged, unclear));
    }

    /// Scrubs one shard. Returns `None` if the shard is no longer on this node.
    async fn scrub(&self, shard: &ShardId) -> Result<Option<Findings>, HelperError> {
        let mut findings = Findings::default();
        let Some(copy) = self.handles.store.find(shard).await? else { return Ok(None) };
        let bytes = copy.bytes_on_disk();
        // Step 1: check the file's structure. A damaged file is discarded if the other replicas can restore it.
        let (damage, paced_bytes) = self.check_integrity(&copy, &mut findings).await?;
        if let Some(damage) = damage {
            counter!(telemetry::SCRUB_FOUND, "kind" => "damage").increment(1);
            if OtherReplicas::of(&self.handles, shard)
                .await
                .is_ok_and(|other_replicas| other_replicas.can_do_without_this_node())
            {
                // This marks the file as failed, and `catch_up/lost.rs` then restores the shard.
                self.handles.store.poison_as_damaged(shard, damage);
                self.altered_files.increment();
                return Ok(None);
            }
            findings.problems.is_damaged = true;
            tracing::error!(%shard, damage, "the file of this shard is damaged; see docs/alerts.md on OutriggerShardDamaged");
        }
        // Step 2: check the digest (the checksums by which nodes compare shards) against the rows. A wrong one may have hidden missing
        // rows, so those are fetched below.
        let digest_was_wrong = findings.unless_interrupted(repair_digest(&copy).await)?;
        if digest_was_wrong {
            self.altered_files.increment();
        }
        drop(copy);
        self.limit_rate(bytes.saturating_sub(paced_bytes)).await;
        let other_replicas = OtherReplicas::of(&self.handles, shard).await?;
        if digest_was_wrong {
            for peer in &other_replicas.peers {
                fetch_all(&self.handles, peer, |other| other == shard).await?;
            }
        }
        // Step 3: compare the values with the other replicas, and repair them.
        if !self.compare_rows(shard, &other_replicas, &mut findings).await? {
            return Ok(None);
        }
        let Some(copy) = self.handles.store.find(shard).await? else { return Ok(None) };
        if !findings.is_incomplete {
            let now = self.now();
            blocking(move || copy.set_last_scrub_time(now)).await?;
        }
        Ok(Some(findings))
    }

    /// Returns the first damage found, and the bytes for which the rate limit has been kept.
    async fn check_integrity(
        &self,
        copy: &Arc<Shard>,
        findings: &mut Findings,
    ) -> Result<(Option<String>, u64), HelperError> {
        let (mut check, mut damage, mut paced_bytes) = (IntegrityCheck::default(), None, 0);
        while damage.is_none() && !check.is_done() {
            let copy = Arc::clone(copy);
            let step = move || Ok((copy.check_integrity_step(&mut check, Some(LOG_GROWTH_BYTES_MAX)), check));
            let (found, next) = blocking(step).await?;
            (damage, check) = (findings.unless_interrupted(found.map_err(HelperError::from))?, next);
            let bytes = check.rows_looked_up * ROW_OVERHEAD_BYTES;
            self.limit_rate(bytes - std::mem::replace(&mut paced_bytes, bytes)).await;
        }
        Ok((damage, paced_bytes))
    }

    /// Reports the findings of one chunk. The log names the shard, but never keys.
    fn report_findings(&self, shard: &ShardId, repaired: u64, unclear: u64) {
        if repaired > 0 {
            counter!(telemetry::SCRUB_FOUND, "kind" => "row").increment(repaired);
            counter!(telemetry::SCRUB_MENDED).increment(repaired);
            self.update_status(|status| status.mended += repaired);
            tracing::error!(
                %shard, rows = repaired,
                "rows of this shard were changed in its file by another program, or the disk; they are again what a majority of \
                 the replicas holds"
            );
        }
        if unclear > 0 {
            counter!(telemetry::SCRUB_FOUND, "kind" => "unclear").increment(unclear);
            tracing::error!(
                %shard, rows = unclear,
                "replicas hold different values of one version, and no majority the same: see docs/alerts.md on OutriggerRowsUnclear"
            );
        }
    }

    /// Sleeps long enough to keep these bytes within the rate limit.
    async fn limit_rate(&self, bytes: u64) {
        let mut remaining = Duration::from_secs_f64(bytes as f64 / self.rate_bytes as f64);
        while !remaining.is_zero() {
            let step = remaining.min(PAUSE_MAX);
            tokio::time::sleep(step).await;
            remaining -= step;
        }
    }
}
