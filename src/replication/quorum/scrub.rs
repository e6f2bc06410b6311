//! Scrubbing: a background task slowly reads every shard of this node and compares it, values included, with the other replicas. It
//! detects changes that another program or the disk has made to the files, and repairs rows that differ from a majority of the
//! replicas. A row is *unclear* if the replicas disagree and no value has a majority.
//!
//! ```text
//!   each shard held here, every so often:
//!     1. SQLite checks the file
//!     2. the digest is checked against the rows; if it was wrong, missed rows are fetched
//!     3. for each chunk of rows: its checksum goes to the other replicas ─► those that differ list their rows ─► judge ─► repair
//! ```
//!
//! A shard's file records when its last scrub finished, so after a restart the shards that are due come next. An interrupted shard
//! starts over.
//!
//! **Why a repair breaks no promise.** Only committed, and therefore chosen, rows are compared. A version is assigned once, by the
//! round that first wrote the value, and stands for that value for ever; a later round may choose it again, never another value. So
//! if a majority of all replicas has one value of a version, a replica that has another has had its file changed, and had accepted
//! the majority's value. Up to a GC floor each replica was complete when it adopted the floor (rule 10 of docs/protocol.md), so
//! the same holds for whether there is a row at all. Copying the majority's row restores what this acceptor had accepted: no ballot,
//! version or floor decreases, and no vote is withdrawn. The same change to a majority of the files cannot be detected.
//!
//! A damaged file is discarded if all other replicas are reachable, and its rows are fetched anew (rule 13 of docs/protocol.md).
//! Otherwise it is reported and left: what can be read of it is better than nothing.
//!
//! **What it does not do.** A row that was added with a version above the floor, or whose version was raised, looks like a write that
//! others missed, and spreads as one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::{mpsc, watch};

use super::Input;
use super::catch_up::rows::{PeerComparison, ReplicaAnswer, verify};
use super::config::ScrubConfig;
use super::handles::{Handles, HelperError, blocking};
use crate::clock::Clock as _;
use crate::cluster::membership::majority;
use crate::cluster::status::ScrubStatus;
use crate::replication::repair::portions;
use crate::replication::scrub::{ReplicaReport, Verdict, judge};
use crate::store::{self, Agreed, RowRepair, Seen, Shard, StoredRow};
use crate::telemetry;
use crate::types::{Ballot, Key, NodeId, ShardId};
use metrics::{Counter, counter, gauge};

/// Maximum number of rows in one compared chunk.
pub(super) const PAGE_ROWS_MAX: usize = 1024;
/// Bytes of keys and values after which a chunk ends.
pub(super) const PAGE_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of queued scrub requests.
pub(super) const ORDERS_MAX: usize = 64;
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
pub(super) struct Changed(AtomicU64);

impl Changed {
    /// The warning for the operator, if there are such files.
    pub(super) fn note(&self) -> Option<String> {
        let shards = Some(self.0.load(Ordering::Relaxed)).filter(|shards| *shards > 0)?;
        Some(format!(
            "the last scrub found rows added, deleted or renumbered, or pages damaged, in the files of {shards} shards, which the log \
             names; what is missing comes from the other replicas, and what was added spreads to them"
        ))
    }
}

/// What is to be scrubbed now.
#[derive(Debug)]
pub(super) enum ScrubOrder {
    /// Every shard of this node.
    Everything,
    One(ShardId),
}

/// Scrubs the shards that are due or requested, until the driver ends.
pub(super) async fn run(
    handles: Handles,
    config: ScrubConfig,
    mut orders: mpsc::Receiver<ScrubOrder>,
    shown: watch::Sender<ScrubStatus>,
    changed: Arc<Changed>,
) {
    // A period of zero turns scheduled scrubs off. Requested ones still run.
    let every = Some(config.every).filter(|every| !every.is_zero());
    let mut scrubber = Scrubber::new(handles, config, shown, changed);
    let mut pause = every.map_or(CHECK_EVERY_MAX, |every| every.min(FIRST_AFTER));
    let mut paused = std::pin::pin!(tokio::time::sleep(pause));
    loop {
        tokio::select! {
            () = tokio::time::sleep(UNCLEAR_CHECK_EVERY), if scrubber.wrong.values().any(|wrong| !wrong.rows.is_empty()) => {
                scrubber.forget_rewritten().await;
                continue;
            }
            order = orders.recv() => match order {
                Some(order) => scrubber.take(order).await,
                None => return,
            },
            () = &mut paused => {
                if let Some(every) = every {
                    scrubber.find_due(every).await;
                    pause = (every / CHECKS_PER_PERIOD).clamp(CHECK_EVERY_MIN, CHECK_EVERY_MAX);
                }
            }
        }
        while let Some(shard) = scrubber.next() {
            scrubber.scrub_and_record(&shard).await;
            while let Ok(order) = orders.try_recv() {
                scrubber.take(order).await;
            }
        }
        scrubber.rest().await;
        paused.set(tokio::time::sleep(pause));
    }
}

struct Scrubber {
    handles: Handles,
    every: Duration,
    rate_bytes: u64,
    shown: watch::Sender<ScrubStatus>,
    changed: Arc<Changed>,
    /// Shards that were requested individually. They go first.
    wanted: VecDeque<ShardId>,
    due: VecDeque<ShardId>,
    /// When each shard's last scrub finished, in Unix seconds.
    scrubbed: BTreeMap<ShardId, i64>,
    /// Shards that could not be compared, and when to retry them, in Unix seconds.
    put_off: BTreeMap<ShardId, i64>,
    /// The open problems of each shard that has any.
    wrong: BTreeMap<ShardId, Discrepancies>,
    rows: Counter,
    bytes: Counter,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Discrepancies {
    is_damaged: bool,
    /// The number of unclear rows.
    unclear: u64,
    /// The first unclear rows, each with its version.
    rows: Vec<(Key, Ballot)>,
}

/// The result of scrubbing one shard.
#[derive(Debug, Default)]
struct Findings {
    wrong: Discrepancies,
    mended: u64,
}

impl Scrubber {
    fn new(handles: Handles, config: ScrubConfig, shown: watch::Sender<ScrubStatus>, changed: Arc<Changed>) -> Self {
        // From 0 on, so that the first thing found shows as an increase.
        for kind in ["digest", "row", "unclear", "damage"] {
            counter!(telemetry::SCRUB_FOUND, "kind" => kind).increment(0);
        }
        Self {
            handles,
            every: config.every,
            rate_bytes: config.rate_bytes.max(1),
            shown,
            changed,
            wanted: VecDeque::new(),
            due: VecDeque::new(),
            scrubbed: BTreeMap::new(),
            put_off: BTreeMap::new(),
            wrong: BTreeMap::new(),
            rows: counter!(telemetry::SCRUBBED_ROWS),
            bytes: counter!(telemetry::SCRUBBED_BYTES),
        }
    }

    fn update_status(&self, change: impl FnOnce(&mut ScrubStatus)) {
        self.shown.send_modify(change);
    }

    /// Queues a requested scrub.
    async fn take(&mut self, order: ScrubOrder) {
        match order {
            ScrubOrder::One(shard) => self.wanted.push_back(shard),
            ScrubOrder::Everything => self.due = self.held().await.into(),
        }
        self.begin();
    }

    /// Queues the shards whose last scrub was at least `every` ago.
    async fn find_due(&mut self, every: Duration) {
        let held = self.held().await;
        self.scrubbed.retain(|shard, _| held.contains(shard));
        self.wrong.retain(|shard, _| held.contains(shard));
        let now = self.now();
        self.put_off.retain(|_, until| *until > now);
        let every = i64::try_from(every.as_secs()).unwrap_or(i64::MAX);
        for shard in held {
            let last = match self.scrubbed.get(&shard) {
                Some(last) => *last,
                None => self.read_scrubbed(&shard).await.unwrap_or(0),
            };
            self.scrubbed.insert(shard.clone(), last);
            if now.saturating_sub(last) >= every && !self.put_off.contains_key(&shard) {
                self.due.push_back(shard);
            }
        }
        self.begin();
    }

    async fn read_scrubbed(&self, shard: &ShardId) -> Option<i64> {
        let open = self.handles.manager.find(shard).await.ok()??;
        blocking(move || open.scrubbed()).await.ok()
    }

    /// The shards on this disk that this node is to hold.
    async fn held(&self) -> Vec<ShardId> {
        let manager = self.handles.manager.clone();
        let shards = blocking(move || {
            let mut shards = Vec::new();
            for org in manager.orgs()? {
                shards.extend(manager.shards_of(&org)?);
            }
            Ok(shards)
        });
        let mut shards = shards.await.unwrap_or_else(|error| {
            tracing::warn!(%error, "the shards to scrub could not be listed");
            Vec::new()
        });
        let holding = self.handles.holding();
        shards.retain(|shard| holding.is_mine(shard));
        shards
    }

    /// Updates the progress in the status after shards were queued.
    fn begin(&self) {
        let left = (self.wanted.len() + self.due.len()) as u64;
        self.update_status(|status| {
            if !status.running {
                status.done = 0;
            }
            if !status.running && left > 0 {
                self.changed.0.store(0, Ordering::Relaxed);
            }
            status.running = left > 0;
            status.shards = status.done + left;
        });
    }

    fn next(&mut self) -> Option<ShardId> {
        self.wanted.pop_front().or_else(|| self.due.pop_front())
    }

    /// Updates the status when the queue is empty.
    async fn rest(&self) {
        let held = self.held().await;
        let oldest = held.iter().map(|shard| self.scrubbed.get(shard).copied().unwrap_or(0)).min().unwrap_or(0);
        gauge!(telemetry::SCRUB_PASS).set(oldest as f64);
        self.update_status(|status| {
            status.running = false;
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
            Ok(Some(Findings { wrong, mended })) => {
                self.scrubbed.insert(shard.clone(), self.now());
                tracing::debug!(%shard, mended, wrong.is_damaged, wrong.unclear, "scrubbed");
                if wrong == Discrepancies::default() {
                    self.wrong.remove(shard);
                } else {
                    self.wrong.insert(shard.clone(), wrong);
                }
            }
            Ok(None) => {
                self.scrubbed.remove(shard);
                self.wrong.remove(shard);
            }
            Err(error) => {
                self.update_status(|status| status.failed += 1);
                // Postpone the shard, so that the local checks are not repeated for as long as a replica is
                // unreachable.
                let after = self.every / CHECKS_PER_PERIOD;
                self.put_off.insert(shard.clone(), self.now() + i64::try_from(after.as_secs()).unwrap_or(i64::MAX / 2));
                tracing::warn!(%shard, %error, "scrubbing broke off; it is tried again");
            }
        }
        self.publish_problems();
        self.update_status(|status| status.done += 1);
    }

    /// Stops counting unclear rows that were rewritten: all replicas take the new version.
    async fn forget_rewritten(&mut self) {
        for (shard, wrong) in self.wrong.iter_mut().filter(|(_, wrong)| !wrong.rows.is_empty()) {
            let Ok(Some(open)) = self.handles.manager.find(shard).await else { continue };
            let is_newer = move |key: &Key, upd| open.stored(key).is_ok_and(|row| row.is_some_and(|row| row.upd > upd));
            let rows = wrong.rows.clone().into_iter();
            let left = blocking(move || Ok(rows.filter(|(key, upd)| !is_newer(key, *upd)).collect::<Vec<_>>()));
            let Ok(left) = left.await else { continue };
            wrong.unclear -= (wrong.rows.len() - left.len()) as u64;
            wrong.rows = left;
        }
        self.publish_problems();
    }

    fn publish_problems(&self) {
        let damaged = self.wrong.values().filter(|wrong| wrong.is_damaged).count() as u64;
        let unclear: u64 = self.wrong.values().map(|wrong| wrong.unclear).sum();
        gauge!(telemetry::SCRUB_DAMAGED).set(damaged as f64);
        gauge!(telemetry::SCRUB_UNCLEAR).set(unclear as f64);
        self.update_status(|status| (status.damaged, status.unclear) = (damaged, unclear));
    }

    /// Scrubs one shard. Returns `None` if the shard is no longer on this node.
    async fn scrub(&self, shard: &ShardId) -> Result<Option<Findings>, HelperError> {
        let mut findings = Findings::default();
        let Some(open) = self.handles.manager.find(shard).await? else { return Ok(None) };
        let bytes = open.bytes_on_disk();
        let own = open.clone();
        // Step 1: SQLite's own check of the file. A damaged file is discarded if the other replicas can restore it.
        if let Some(damage) = blocking(move || own.damage()).await? {
            if self.other_replicas(shard).await.is_ok_and(|other_replicas| other_replicas.can_do_without_this_node()) {
                self.handles.manager.give_up(shard, damage);
                self.changed.0.fetch_add(1, Ordering::Relaxed);
                return Ok(None);
            }
            findings.wrong.is_damaged = true;
            counter!(telemetry::SCRUB_FOUND, "kind" => "damage").increment(1);
            tracing::error!(%shard, damage, "the file of this shard is damaged; see docs/alerts.md on OutriggerShardDamaged");
        }
        // Step 2: check the digest (the checksums by which nodes compare shards) against the rows. A wrong one may have hidden missing
        // rows, so those are fetched below.
        let is_wrong = verify(&open).await?;
        self.changed.0.fetch_add(u64::from(is_wrong), Ordering::Relaxed);
        drop(open);
        self.pause(bytes).await;
        let other_replicas = self.other_replicas(shard).await?;
        if is_wrong {
            for peer in &other_replicas.peers {
                PeerComparison::new(peer, &self.handles).fetch_all(|each| each == shard).await?;
            }
        }
        // Step 3: compare the values with the other replicas, and repair them.
        if !self.compare(shard, &other_replicas, &mut findings).await? {
            return Ok(None);
        }
        let Some(open) = self.handles.manager.find(shard).await? else { return Ok(None) };
        let now = self.now();
        blocking(move || open.set_scrubbed(now)).await?;
        Ok(Some(findings))
    }

    async fn other_replicas(&self, shard: &ShardId) -> Result<OtherReplicas, HelperError> {
        let voters = self.handles.ask(|reply| Input::Voters { reply }).await?.ok_or(HelperError::Stopping)?;
        if voters.membership.is_joint() {
            return Err(HelperError::Change("a change of voters is under way".to_owned()));
        }
        let replicas = voters.membership.new_replicas(shard);
        let votes = self.handles.me().is_some_and(|me| replicas.contains(&me));
        let peers =
            voters.peers.into_iter().filter(|(slot, _)| replicas.contains(slot)).map(|(_, node)| node).collect();
        Ok(OtherReplicas { peers, replicas: replicas.len(), votes })
    }

    /// Compares all rows with the other replicas and repairs them. Returns false if the shard is no longer on this
    /// node.
    async fn compare(
        &self,
        shard: &ShardId,
        other_replicas: &OtherReplicas,
        findings: &mut Findings,
    ) -> Result<bool, HelperError> {
        let mut after: Option<Key> = None;
        loop {
            let Some(open) = self.handles.manager.find(shard).await? else { return Ok(false) };
            // Read the next chunk of rows. `page.next` is where it ends, or `None` at the end of the shard.
            let (own, from, floor) = (open.clone(), after.take(), open.gc_floor());
            let (page, from) = blocking(move || {
                let page = own.agreed(from.as_ref(), None, PAGE_ROWS_MAX, PAGE_BYTES_MAX)?;
                Ok((page, from))
            })
            .await?;
            self.rows.increment(page.rows.len() as u64);
            self.bytes.increment(page.bytes);
            self.update_status(|status| {
                status.rows += page.rows.len() as u64;
                status.bytes += page.bytes;
            });
            // Send each peer the chunk's key range and checksum. A peer lists its rows' fingerprints only if its own checksum differs.
            let (range, sum) = ((from.as_ref(), page.next.as_ref()), page.sum());
            let ask = other_replicas
                .peers
                .iter()
                .map(async |peer| PeerComparison::new(peer, &self.handles).fingerprints(shard, range, sum).await);
            let answers = other_replicas.peers.iter().cloned().zip(join_all(ask).await);
            let heard: Vec<(NodeId, ReplicaAnswer)> =
                answers.filter_map(|(peer, heard)| Some((peer, heard.ok()?))).collect();
            // No row can be judged without the answers of a majority. This node counts if it is a replica.
            if heard.len() + usize::from(other_replicas.votes) < majority(other_replicas.replicas) {
                return Err(HelperError::TooFewAsked);
            }
            let bytes = page.bytes;
            after.clone_from(&page.next);
            if heard.iter().any(|(_, heard)| heard.rows.is_some()) {
                self.judge_all(&open, floor, page, heard, other_replicas, findings).await?;
            }
            drop(open);
            if after.is_none() {
                return Ok(true);
            }
            self.pause(bytes).await;
        }
    }

    /// Judges each row of a chunk that differs on some replica, and repairs those that a majority contradicts. `page` is the local
    /// chunk, `floor` the local GC floor, and `heard` the other replicas' reports.
    async fn judge_all(
        &self,
        open: &Arc<Shard>,
        floor: Ballot,
        page: Agreed,
        heard: Vec<(NodeId, ReplicaAnswer)>,
        other_replicas: &OtherReplicas,
        findings: &mut Findings,
    ) -> Result<(), HelperError> {
        let (own, replicas, votes) = (open.clone(), other_replicas.replicas, other_replicas.votes);
        let (verdicts, heard) = blocking(move || {
            let verdicts = verdicts(&own, floor, page, &heard, replicas, votes)?;
            Ok((verdicts, heard))
        })
        .await?;
        // The rows to replace, grouped by a peer that has the right value. `gone` gets the rows to remove.
        let mut from: BTreeMap<NodeId, Vec<PlannedRepair>> = BTreeMap::new();
        let (mut gone, mut unclear) = (Vec::new(), 0);
        for (key, seen, verdict) in verdicts {
            match verdict {
                Verdict::Stays => {}
                Verdict::Unclear => {
                    unclear += 1;
                    if findings.wrong.rows.len() < UNCLEAR_KEPT_MAX {
                        findings.wrong.rows.push((key, seen.map_or(floor, |seen| seen.upd)));
                    }
                }
                // The majority has no such row.
                Verdict::Mend(None) => gone.push(RowRepair { key, floor, seen, to: None }),
                Verdict::Mend(to @ Some(_)) => {
                    let holds = |(_, heard): &&(NodeId, ReplicaAnswer)| {
                        heard.rows.as_ref().and_then(|rows| rows.get(&key)) == to.as_ref()
                    };
                    let Some((node, _)) = heard.iter().find(holds) else { continue };
                    from.entry(node.clone()).or_default().push(PlannedRepair { key, seen, to });
                }
            }
        }
        let mut mended = self.mend(open, gone).await?;
        for (node, rows) in from {
            let mends = self.fetch(open.id(), floor, &node, rows).await?;
            mended += self.mend(open, mends).await?;
        }
        self.note(open.id(), mended, unclear);
        findings.mended += mended;
        findings.wrong.unclear += unclear;
        Ok(())
    }

    /// Reports the findings of one chunk. The log names the shard, but never keys.
    fn note(&self, shard: &ShardId, mended: u64, unclear: u64) {
        if mended > 0 {
            counter!(telemetry::SCRUB_FOUND, "kind" => "row").increment(mended);
            counter!(telemetry::SCRUB_MENDED).increment(mended);
            self.update_status(|status| status.mended += mended);
            tracing::error!(
                %shard, rows = mended,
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

    /// Fetches the correct rows from a replica that reported them.
    async fn fetch(
        &self,
        shard: &ShardId,
        floor: Ballot,
        node: &NodeId,
        rows: Vec<PlannedRepair>,
    ) -> Result<Vec<RowRepair>, HelperError> {
        let mut wanted: BTreeMap<Key, PlannedRepair> = rows.into_iter().map(|row| (row.key.clone(), row)).collect();
        let mut mends = Vec::new();
        for keys in portions(wanted.keys().cloned().collect()) {
            for (key, record) in PeerComparison::new(node, &self.handles).rows_of(shard, keys).await? {
                let Some(PlannedRepair { key, seen, to }) = wanted.remove(&key) else { continue };
                let row = StoredRow { op: record.op, upd: record.upd, ballot: record.ballot };
                // Use the row only if it is still the one that the majority reported. The key may have been written since.
                if Seen::of(&key, Some(&row), floor) == to {
                    mends.push(RowRepair { key, floor, seen, to: Some(row) });
                }
            }
        }
        Ok(mends)
    }

    /// Writes the repairs to the shard's file. Returns how many took effect.
    async fn mend(&self, open: &Arc<Shard>, mends: Vec<RowRepair>) -> Result<u64, HelperError> {
        let open = open.clone();
        blocking(move || {
            let mut mended = 0;
            for mend in mends {
                mended += u64::from(open.mend(&mend)?);
            }
            Ok(mended)
        })
        .await
    }

    /// Sleeps long enough to keep these bytes within the rate limit.
    async fn pause(&self, bytes: u64) {
        let mut left = Duration::from_secs_f64(bytes as f64 / self.rate_bytes as f64);
        while !left.is_zero() {
            let some = left.min(PAUSE_MAX);
            tokio::time::sleep(some).await;
            left -= some;
        }
    }
}

/// The replicas with which a shard is compared.
struct OtherReplicas {
    /// The other replicas that are reachable.
    peers: Vec<NodeId>,
    /// How many replicas the shard has, reachable or not.
    replicas: usize,
    /// This node is one of the replicas.
    votes: bool,
}

impl OtherReplicas {
    /// Whether all other replicas are reachable and form a majority, so that this node can discard its file.
    fn can_do_without_this_node(&self) -> bool {
        self.votes && self.peers.len() + 1 == self.replicas && self.peers.len() >= majority(self.replicas)
    }
}

/// A row to be repaired: `seen` is its local version and fingerprint, and `to` the majority's.
struct PlannedRepair {
    key: Key,
    seen: Option<Seen>,
    to: Option<Seen>,
}

/// Decides what to do with each key of a chunk that is stored here or that a peer reported.
fn verdicts(
    open: &Shard,
    floor: Ballot,
    page: Agreed,
    heard: &[(NodeId, ReplicaAnswer)],
    replicas: usize,
    votes: bool,
) -> Result<Vec<(Key, Option<Seen>, Verdict)>, store::Error> {
    let live = page.rows.into_iter().map(|row| (row.key, Seen { upd: row.upd, print: Some(row.print) }));
    let mine: BTreeMap<Key, Seen> = live.collect();
    let told = heard.iter().filter_map(|(_, heard)| heard.rows.as_ref()).flat_map(BTreeMap::keys);
    let keys: BTreeSet<Key> = mine.keys().chain(told).cloned().collect();
    let mut verdicts = Vec::new();
    for key in keys {
        let seen = match mine.get(&key) {
            Some(seen) => Some(*seen),
            None => Seen::of(&key, open.stored(&key)?.as_ref(), floor),
        };
        let tell = |(_, ReplicaAnswer { floor, rows }): &(NodeId, ReplicaAnswer)| {
            // A peer that listed no rows had the same checksum, so it holds what this node's chunk holds.
            let seen = rows.as_ref().map_or_else(|| mine.get(&key), |rows| rows.get(&key));
            ReplicaReport { floor: *floor, seen: seen.copied() }
        };
        let others: Vec<ReplicaReport> = heard.iter().map(tell).collect();
        let verdict = judge(floor, seen, &others, replicas, votes);
        if verdict != Verdict::Stays {
            verdicts.push((key, seen, verdict));
        }
    }
    Ok(verdicts)
}
