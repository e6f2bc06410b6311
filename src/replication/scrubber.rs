//! Scrubbing: a background task slowly reads every shard of this node, to detect changes that another program or the disk has made to
//! the files. This file schedules the scrubs, and reports their findings. A shard's scrub has three steps:
//!
//! 1. SQLite checks the file. A damaged file is discarded if all other replicas are reachable, and its rows are fetched anew (rule 13 of
//!    docs/protocol.md). Otherwise it is reported and left: what can be read of it is better than nothing.
//! 2. The shard's digest is checked against its rows. If it was wrong, missed rows are fetched.
//! 3. The rows, values included, are [compared](ScrubPeers::compare) with the other replicas, and repaired if a majority has another value.
//!    A row is *unclear* if the replicas disagree and no value has a majority.
//!
//! A shard's file records when its last scrub finished, so after a restart the shards that are due come next. An interrupted shard
//! starts over.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use metrics::{Counter, counter, gauge};
use tokio::sync::{mpsc, watch};

use crate::cluster::status::ScrubStatus;
use crate::store::{self, IntegrityCheck, ROW_OVERHEAD_BYTES, Rejection, Shard, Store};
use crate::telemetry;
use crate::types::{Ballot, Key, ShardId};

/// A check that reads a whole file from one snapshot is left out once the file's write-ahead log has grown by this much.
const LOG_GROWTH_BYTES_MAX: u64 = 256 * 1024 * 1024;
/// A file of up to this size is taken to stay in the page cache during its scrub.
const CACHED_FILE_BYTES_MAX: u64 = 64 * 1024 * 1024;
const PAGE_BYTES: u64 = 4_096;
/// Maximum number of queued scrub requests.
const QUEUED_MAX: usize = 64;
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

/// How this node scrubs.
#[derive(Debug, Clone, Copy)]
pub struct ScrubConfig {
    /// How often each shard is scrubbed. Zero means only on request.
    pub every: Duration,
    /// How many bytes are read in a second.
    pub rate_bytes: u64,
}

/// What a scrub needs of the other replicas.
#[async_trait]
pub(crate) trait ScrubPeers: Send + Sync {
    /// Leaves the shards that this node is to hold.
    fn keep_held(&self, shards: &mut Vec<ShardId>);

    /// Whether this node can discard its file of the shard, and fetch the rows again.
    async fn can_restore(&self, shard: &ShardId) -> bool;

    /// Compares all rows, and repairs them. Returns false if the shard is no longer on this node.
    async fn compare(&self, scrubber: &Scrubber, shard: &ShardId, findings: &mut Findings) -> io::Result<bool>;
}

/// The number of files in which the current or last scrub found a wrong digest, or damage for which it discarded the file.
/// `ScrubStatus` has no field for these, so they are reported as a note.
#[derive(Debug, Default)]
struct AlteredFileCount(AtomicU64);

impl AlteredFileCount {
    fn increment(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    fn reset(&self) {
        self.0.store(0, Ordering::Relaxed);
    }

    /// The warning for the operator, if there are such files.
    fn warning(&self) -> Option<String> {
        let shards = self.0.load(Ordering::Relaxed);
        if shards == 0 {
            return None;
        }
        Some(format!(
            "the last scrub found rows added, deleted or renumbered, or pages damaged, in the files of {shards} shards, which the log \
             names; what is missing comes from the other replicas"
        ))
    }
}

/// What is to be scrubbed now.
#[derive(Debug)]
enum ScrubRequest {
    /// Every shard of this node.
    Everything,
    One(ShardId),
}

/// Begins a run in the status, unless one is going on.
fn mark_running(status: &mut ScrubStatus, altered_files: &AlteredFileCount) {
    if !status.running {
        (status.running, status.shards, status.done) = (true, 0, 0);
        altered_files.reset();
    }
}

/// The way to a node's scrubber.
#[derive(Debug)]
pub(crate) struct Scrubs {
    requests: mpsc::Sender<ScrubRequest>,
    status: watch::Sender<ScrubStatus>,
    altered_files: Arc<AlteredFileCount>,
}

impl Scrubs {
    /// The future is the scrubber. It ends with the other result.
    pub(crate) fn new(
        config: ScrubConfig,
        store: Arc<Store>,
        peers: Box<dyn ScrubPeers>,
    ) -> (Self, impl Future<Output = ()> + use<>) {
        let (requests, queued) = mpsc::channel(QUEUED_MAX);
        let (status, altered_files) = (watch::Sender::new(ScrubStatus::every(config.every)), Arc::default());
        let scrubber = Scrubber::new(store, peers, config, status.clone(), Arc::clone(&altered_files));
        (Self { requests, status, altered_files }, run(scrubber, queued))
    }

    /// Queues a scrub of one shard, or of all shards of this node. It runs after the scrubs that were requested earlier.
    pub(crate) fn request(&self, shard: Option<ShardId>) -> Result<(), Rejection> {
        let busy = |_| Rejection::Busy("too many scrubs wait already, or this node is shutting down".to_owned());
        let place = self.requests.try_reserve().map_err(busy)?;
        // Under the lock of the status, so that it says `running` from now until this request is done.
        self.status.send_modify(|status| {
            mark_running(status, &self.altered_files);
            place.send(shard.map_or(ScrubRequest::Everything, ScrubRequest::One));
        });
        Ok(())
    }

    pub(crate) fn status(&self) -> watch::Receiver<ScrubStatus> {
        self.status.subscribe()
    }

    /// A message about those findings of the last scrub that `ScrubStatus` has no field for.
    pub(crate) fn warning(&self) -> Option<String> {
        self.altered_files.warning()
    }
}

/// Scrubs the shards that are due or requested.
async fn run(mut scrubber: Scrubber, mut requests: mpsc::Receiver<ScrubRequest>) {
    // A period of zero turns scheduled scrubs off. Requested ones still run.
    let every = Some(scrubber.every).filter(|every| !every.is_zero());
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

pub(crate) struct Scrubber {
    store: Arc<Store>,
    peers: Box<dyn ScrubPeers>,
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
pub(crate) struct Findings {
    problems: ShardProblems,
    /// The file had rows that its digest did not count, or the reverse.
    pub(super) was_digest_wrong: bool,
    repaired: u64,
    /// A check has given way to writes, so the scrub does not count as done.
    is_incomplete: bool,
}

impl Findings {
    /// Passes on what a check has found. One that has given way to writes has found nothing.
    fn unless_interrupted<T: Default>(&mut self, found: Result<T, store::Error>) -> io::Result<T> {
        match found {
            Err(error) if error.is_interrupted() => {
                self.is_incomplete = true;
                Ok(T::default())
            }
            found => found.map_err(io::Error::other),
        }
    }
}

impl Scrubber {
    fn new(
        store: Arc<Store>,
        peers: Box<dyn ScrubPeers>,
        config: ScrubConfig,
        status: watch::Sender<ScrubStatus>,
        altered_files: Arc<AlteredFileCount>,
    ) -> Self {
        // From 0 on, so that the first thing found shows as an increase.
        for kind in ["digest", "row", "unclear", "damage"] {
            counter!(telemetry::SCRUB_FOUND, "kind" => kind).increment(0);
        }
        Self {
            store,
            peers,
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
        let copy = self.store.find(shard).await.ok()??;
        blocking(move || copy.last_scrub_time()).await.ok()
    }

    /// The shards on this disk that this node is to hold.
    async fn held_shards(&self) -> Vec<ShardId> {
        let store = self.store.clone();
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
        self.peers.keep_held(&mut shards);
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
        self.store.clock_offset().date_at(self.store.time()) / 1_000_000_000
    }

    /// Scrubs one shard and records the result, or postpones the shard if that fails.
    async fn scrub_and_record(&mut self, shard: &ShardId) {
        let scrubbed = self.scrub(shard).await;
        match scrubbed {
            Ok(Some(Findings { mut problems, repaired, is_incomplete, .. })) => {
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
            let Ok(Some(copy)) = self.store.find(shard).await else { continue };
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
    async fn scrub(&self, shard: &ShardId) -> io::Result<Option<Findings>> {
        let mut findings = Findings::default();
        let Some(copy) = self.store.find(shard).await.map_err(io::Error::other)? else { return Ok(None) };
        let bytes = copy.bytes_on_disk();
        // Step 1: check the file's structure. A damaged file is discarded if the other replicas can restore it.
        let (damage, paced_bytes) = self.check_integrity(&copy, &mut findings).await?;
        if let Some(damage) = damage {
            counter!(telemetry::SCRUB_FOUND, "kind" => "damage").increment(1);
            if self.peers.can_restore(shard).await {
                // This marks the file as failed, and it is then restored like a lost one.
                self.store.poison_as_damaged(shard, damage);
                self.altered_files.increment();
                return Ok(None);
            }
            findings.problems.is_damaged = true;
            tracing::error!(%shard, damage, "the file of this shard is damaged; see docs/alerts.md on OutriggerShardDamaged");
            // Reading a damaged page would cost the whole file, which nobody can replace now.
            return Ok(Some(findings));
        }
        // Step 2: check the digest (the checksums by which nodes compare shards) against the rows. A wrong one may have hidden missing
        // rows, so those are fetched below.
        findings.was_digest_wrong = findings.unless_interrupted(repair_digest(&copy).await)?;
        if findings.was_digest_wrong {
            self.altered_files.increment();
        }
        drop(copy);
        self.limit_rate(bytes.saturating_sub(paced_bytes)).await;
        // Step 3: compare the values with the other replicas, and repair them.
        if !self.peers.compare(self, shard, &mut findings).await? {
            return Ok(None);
        }
        let Some(copy) = self.store.find(shard).await.map_err(io::Error::other)? else { return Ok(None) };
        if !findings.is_incomplete {
            let now = self.now();
            blocking(move || copy.set_last_scrub_time(now)).await.map_err(io::Error::other)?;
        }
        Ok(Some(findings))
    }

    /// Returns the first damage found, and the bytes for which the rate limit has been kept.
    async fn check_integrity(&self, copy: &Arc<Shard>, findings: &mut Findings) -> io::Result<(Option<String>, u64)> {
        let (mut check, mut damage, mut paced_bytes) = (IntegrityCheck::default(), None, 0);
        while damage.is_none() && !check.is_done() {
            let copy = Arc::clone(copy);
            let step = move || Ok((copy.check_integrity_step(&mut check, Some(LOG_GROWTH_BYTES_MAX)), check));
            let (found, next) = blocking(step).await.map_err(io::Error::other)?;
            (damage, check) = (findings.unless_interrupted(found)?, next);
            let bytes = check.rows_looked_up * ROW_OVERHEAD_BYTES;
            self.limit_rate(bytes - std::mem::replace(&mut paced_bytes, bytes)).await;
        }
        Ok((damage, paced_bytes))
    }

    /// Counts the rows of one chunk. Returns their bytes for the [rate limit](Self::limit_rate).
    pub(crate) fn count_read(&self, copy: &Shard, rows: u64, bytes: u64) -> u64 {
        self.rows_metric.increment(rows);
        self.bytes_metric.increment(bytes);
        self.update_status(|status| (status.rows, status.bytes) = (status.rows + rows, status.bytes + bytes));
        bytes_read(rows, bytes, copy.bytes_on_disk())
    }

    /// Reports the findings of one chunk. The log names the shard, but never keys.
    pub(crate) fn report(
        &self,
        shard: &ShardId,
        findings: &mut Findings,
        repaired: u64,
        unclear_rows: Vec<(Key, Ballot)>,
    ) {
        let (problems, unclear) = (&mut findings.problems, unclear_rows.len() as u64);
        problems.unclear_rows.extend(unclear_rows.into_iter().take(UNCLEAR_KEPT_MAX - problems.unclear_rows.len()));
        (findings.repaired, problems.unclear) = (findings.repaired + repaired, problems.unclear + unclear);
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
    pub(crate) async fn limit_rate(&self, bytes: u64) {
        let mut remaining = Duration::from_secs_f64(bytes as f64 / self.rate_bytes as f64);
        while !remaining.is_zero() {
            let step = remaining.min(PAUSE_MAX);
            tokio::time::sleep(step).await;
            remaining -= step;
        }
    }
}

/// What the rate limit counts for a chunk. Rows lie in the order of their writes, so in key order each one costs a page of a large file.
fn bytes_read(rows: u64, row_bytes: u64, file_bytes: u64) -> u64 {
    if file_bytes > CACHED_FILE_BYTES_MAX { row_bytes.max(rows * PAGE_BYTES) } else { row_bytes }
}

/// Checks a shard's digest against its rows, and corrects it. Returns true if it was wrong.
pub(super) async fn repair_digest(shard: &Arc<Shard>) -> Result<bool, store::Error> {
    let copy = shard.clone();
    let wrong_buckets = blocking(move || copy.verify_digest_within(Some(LOG_GROWTH_BYTES_MAX))).await?;
    if !wrong_buckets.is_empty() {
        counter!(telemetry::SCRUB_FOUND, "kind" => "digest").increment(1);
        tracing::error!(
            shard = %shard.id(), buckets = wrong_buckets.len(),
            "rows of this shard were added, deleted or given other versions in its file by another program, or the disk; \
             its digest is corrected, and the other replicas are asked"
        );
    }
    Ok(!wrong_buckets.is_empty())
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, store::Error> + Send + 'static,
) -> Result<T, store::Error> {
    crate::blocking::run(work).await.unwrap_or(Err(store::Error::Closed))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: the scrub of ten million sessions counted a fourteenth of what it read, and took a third of a node's processor time.
    #[test]
    fn a_small_row_of_a_large_file_counts_as_a_page() {
        assert_eq!(bytes_read(1_024, 300_000, 5 << 30), 4 << 20);
        assert_eq!(bytes_read(1_024, 300_000, 5 << 20), 300_000);
        assert_eq!(bytes_read(2, 1 << 20, 5 << 30), 1 << 20);
    }
}
