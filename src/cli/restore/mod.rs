//! `outrigger restore`: writes the rows of a backup through the socket, as any client would.
//!
//! The backup is a plain directory of SQLite files, or a repository. Either is verified first. The command then says what will happen, and
//! asks for confirmation. It refuses or deletes the keys that the backup lacks (`other_keys.rs`). Then one reader thread sends the rows in
//! chunks (`rows.rs`) to several concurrent jobs (`job.rs`).
//!
//! A job restores a chunk in *rounds* (not those of Paxos), until all its rows are done. Each round reads the current values through a
//! quorum, and writes only what still differs. So a round may fail in any way and simply be repeated. A large collection is restored
//! separately, by an upload (`large.rs`).

mod job;
mod large;
mod other_keys;
mod rows;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use outrigger::backup::{BackupId, Location, RestorePlan, RestoreTarget, SavedTree, StagedRows, show_date};
use outrigger::client::Consistency;
use outrigger::clock::{Clock, OsClock};
use outrigger::types::{Expiry, ShardId, ValueType};
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use self::job::RestoreJob;
use self::rows::BackupRows;
use super::failure::Failure;
use super::global::Global;
use super::manifest::{self, Entry, Manifest};
use super::repository::{self, RepositoryOptions};
use super::selection::Selection;
use super::{output, progress};

/// How many skipped rows are listed by name. Further ones are only counted.
const LEFT_OUT_NAMED_MAX: usize = 100;
/// The default of `--retry-for` for requests to the cluster.
const RETRY_FOR: Duration = Duration::from_secs(60);

/// Write the rows of a backup into this cluster
///
/// Every file is checked against its hash before anything is written. Each row is then written like any other, through the quorum and as a
/// new version, so other clients can keep working. Existing keys get the backup's value, unless --if-absent is given. A row that has the
/// same value already is skipped, unless it is a large collection, so an interrupted restore can simply be run again.
///
/// If a shard has keys that its backup lacks, the restore is refused, because they would mix two states. --replace deletes such keys, and
/// --merge or --if-absent keeps them. Shards that the backup lacks stay as they are. Locks are neither restored nor deleted.
///
/// A row that exceeds the nodes' size limits is left out and named at the end, and the exit status is 1.
///
/// From a repository it restores the latest state, or the state at the time --at. It first reads and checks all objects, into a temporary
/// file as large as the rows.
#[derive(Debug, Args)]
#[command(after_help = "\
EXAMPLES
  outrigger restore /backups/monday                 shows the plan, then asks
  outrigger restore /backups/monday --yes           does not ask: for scripts
  outrigger restore /backups/monday --replace       deletes the newer keys
  outrigger restore /backups/monday --if-absent     only keys without a value
  outrigger --org acme --ns pay restore /backups/monday      one shard of it
  outrigger restore s3://bucket/prefix --list       list the backups
  outrigger restore s3://bucket/prefix --verify     check that it would work
  outrigger restore s3://bucket/prefix --replace --at 2027-01-31T12:00:00Z")]
pub(super) struct Restore {
    /// The backup: a directory with a _manifest.json; or a repository, s3://bucket/prefix or its directory
    dir: PathBuf,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Delete the keys that a shard has and its backup lacks
    #[arg(long, conflicts_with_all = ["merge", "if_absent", "list", "verify"])]
    replace: bool,
    /// Keep the keys that a shard has and its backup lacks
    #[arg(long, conflicts_with_all = ["list", "verify"])]
    merge: bool,
    /// Write only keys that have no value, and keep all others
    #[arg(long)]
    if_absent: bool,
    /// How many batches of rows to write at once
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..=32))]
    jobs: u8,
    /// How long to retry while nothing can be read or written, such as 30s or 5m [default: 1m for the cluster, 15m for a store that has
    /// answered before]
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    retry_for: Option<Duration>,
    #[command(flatten)]
    repository: RepositoryOptions,
    /// Restore the state at this time, such as 2027-01-31T12:00:00Z [default: the latest]
    #[arg(long, value_name = "TIME", value_parser = repository::parse_time)]
    at: Option<i64>,
    /// Which history to use, as --list shows it, if several clusters have backups in the repository
    #[arg(long, value_parser = repository::parse_history)]
    history: Option<BackupId>,
    /// List the backups, and restore nothing. Needs no node
    #[arg(long, conflicts_with_all = ["at", "yes", "if_absent"])]
    list: bool,
    /// Read and check everything that a restore would, and restore nothing. Needs no node
    #[arg(long, conflicts_with_all = ["list", "yes", "if_absent"])]
    verify: bool,
    /// Skip the rows of damaged objects, and replay changes only up to the first damaged one. The exit status is then 3
    #[arg(long, conflicts_with_all = ["list", "verify"])]
    skip_damaged: bool,
}

/// What is about to be restored.
struct Source {
    /// The first line of the summary that is shown before the restore.
    about: String,
    /// A line for each thing that the backup is known to lack.
    lacks: Vec<String>,
    /// No damaged object was skipped.
    is_complete: bool,
    /// It may lack rows that its shards had at the requested moment.
    is_flawed: bool,
    /// The date of the backup's state. `None` for a plain directory.
    moment: Option<String>,
    /// How many shards are restored, and how many rows.
    shard_count: usize,
    row_count: u64,
    rows: Arc<BackupRows>,
}

/// The number of rows with each outcome.
#[derive(Debug, Default)]
struct Counts {
    /// Written by this restore.
    written: AtomicU64,
    /// The same value was there already.
    unchanged: AtomicU64,
    /// Another value was there, and was to be left alone.
    kept: AtomicU64,
    /// Skipped, because the row was a lock, or its key is one now.
    locks: AtomicU64,
    /// Not rows: the cluster's keys that were looked up in the backup.
    compared: AtomicU64,
    /// Not rows: those of them that it lacks, and that were deleted.
    deleted: AtomicU64,
    /// Not rows: the elements of large collections that were sent.
    elements: AtomicU64,
    /// Skipped, because no node can hold the row, or it is damaged.
    left_out: AtomicU64,
    /// The first skipped rows, with the reasons.
    named: Mutex<Vec<SkippedRow>>,
}

/// A row that was not written.
#[derive(Debug, Clone, Serialize)]
struct SkippedRow {
    shard: String,
    key: String,
    why: String,
}

impl Counts {
    /// The rows written, unchanged and kept.
    fn figures(&self) -> [u64; 3] {
        [&self.written, &self.unchanged, &self.kept].map(|count| count.load(Ordering::Relaxed))
    }

    fn record_skipped(&self, shard: &ShardId, key: String, why: String) {
        self.left_out.fetch_add(1, Ordering::Relaxed);
        let mut named = self.named.lock();
        if named.len() < LEFT_OUT_NAMED_MAX {
            named.push(SkippedRow { shard: shard.to_string(), key, why });
        }
    }

    /// Fails, naming the skipped rows, if there are any.
    fn check_complete(&self) -> Result<(), Failure> {
        let (count, named) = (self.left_out.load(Ordering::Relaxed), self.named.lock());
        if count == 0 {
            return Ok(());
        }
        for SkippedRow { shard, key, why } in named.iter() {
            output::print_stderr(&format!("left out: shard {shard}, key {key:?}: {why}\n"));
        }
        let more = if count > named.len() as u64 {
            format!("; the first {} are named above", named.len())
        } else {
            String::new()
        };
        let rows = output::count(count, "row");
        Err(Failure::Other(format!(
            "{rows} left out that the nodes cannot hold, or the backup has in part; all others are restored{more}"
        )))
    }
}

/// The unit of work of a job.
enum Chunk {
    Rows(ShardId, Vec<Row>),
    Large(ShardId, LargeRow),
}

/// A collection that is uploaded in several chunks.
struct LargeRow {
    key: String,
    tree: SavedTree,
    expires: Option<Expiry>,
}

struct Row {
    key: String,
    kind: ValueType,
    /// The value. For a collection, its JSON.
    value: Bytes,
    expires: Option<Expiry>,
    /// An earlier attempt has tried to write the row, and may have succeeded.
    may_be_written: bool,
    /// A transaction with this row has failed.
    was_in_transaction: bool,
    /// The row was refused as part of a batch, so it is sent in a request of its own, which accepts a larger collection.
    needs_own_request: bool,
}

impl Restore {
    pub(super) async fn run(self, global: &Global) -> Result<(), Failure> {
        // The clock's monotonic time starts at its creation, so it measures how long the restore takes.
        let stopwatch = &*OsClock::shared();
        if let Some(location) = repository::detect_source(&self.dir)? {
            return Box::pin(self.run_on_repository(global, &location, stopwatch)).await;
        }
        // The backup is a plain directory, so the options for repositories are usage errors.
        self.repository.reject_for_plain_directory()?;
        if self.at.is_some() || self.history.is_some() || self.list || self.verify || self.skip_damaged {
            let dir = self.dir.display();
            return Err(Failure::Usage(format!(
                "--verify, --skip-damaged, --at, --history and --list are for a repository, and {dir} is none"
            )));
        }
        let selection = Selection::of(global)?;
        let manifest = Manifest::read(&self.dir)?;
        self.verify(&manifest).await?;
        let chosen: Vec<&Entry> = manifest.shards.iter().filter(|entry| selection.has(&entry.shard())).collect();
        let Manifest { cluster, began: taken, node, version, .. } = &manifest;
        let source = Source {
            about: format!(
                "backup of cluster {cluster:?}, taken at {taken} on node {node} ({version}); all hashes match"
            ),
            lacks: manifest.warnings(),
            moment: None,
            is_complete: true,
            is_flawed: chosen.iter().any(|entry| entry.flaw.is_some()),
            shard_count: chosen.len(),
            row_count: chosen.iter().map(|entry| entry.keys).sum(),
            rows: Arc::new(BackupRows::Files(
                chosen.iter().map(|entry| (entry.shard(), entry.path(&self.dir))).collect(),
            )),
        };
        self.restore(global, source, stopwatch).await
    }

    /// Lists or verifies a repository, or else chooses a backup, downloads it into a temporary file, and restores from that.
    async fn run_on_repository(
        &self,
        global: &Global,
        location: &Location,
        stopwatch: &dyn Clock,
    ) -> Result<(), Failure> {
        let (selection, repository) = (Selection::of(global)?, self.repository.open(location, self.retry_for)?);
        if self.list {
            return repository::list(&repository, self.history, global.client.json).await;
        }
        let target = RestoreTarget {
            history: self.history,
            at: self.at,
            only: selection.name(),
            skips_damaged: self.skip_damaged,
        };
        let plan = repository::with_progress(
            &repository,
            || "restore: looking for the backup".to_owned(),
            repository.choose(target),
        )
        .await?;
        plan.warnings.iter().for_each(|note| super::failure::print_error(note));
        if !self.verify {
            // Check that the node answers before everything is downloaded.
            global.client()?.build().cluster().await?;
        }
        // To *stage* is to download and check the plan's objects, into the temporary file.
        let staged = self.repository.stage(&repository, &plan).await?;
        let (about, moment, skipped) = (describe(&plan, &staged), show_date(staged.moment), staged.skipped);
        if let Some(failure) = selection.not_found("in this backup").filter(|_| staged.known_shards().is_empty()) {
            return Err(failure.with(&format!(", of {moment}; --list shows earlier ones for --at")));
        }
        if self.verify {
            return repository::verify(staged, &about, global.client.json).await;
        }
        let source = Source {
            about,
            is_complete: skipped == 0,
            lacks: staged.lacks.clone(),
            moment: Some(moment),
            is_flawed: !staged.lacks.is_empty(),
            shard_count: staged.shards.len(),
            row_count: staged.shards.iter().map(|(_, keys)| keys).sum(),
            rows: Arc::new(BackupRows::Staged(staged)),
        };
        self.restore(global, source, stopwatch).await
    }

    /// Asks for confirmation, writes the rows, and prints a summary. Fails if any row was left out or any object was skipped.
    async fn restore(&self, global: &Global, source: Source, stopwatch: &dyn Clock) -> Result<(), Failure> {
        if source.rows.shards().is_empty()
            && let Some(failure) = Selection::of(global)?.not_found("in this backup")
        {
            return Err(failure);
        }
        let cluster = global.client()?.build().cluster().await?;
        let counts = Arc::new(Counts::default());
        let job = RestoreJob {
            builder: global.client()?.consistency(Consistency::Quorum),
            if_absent: self.if_absent,
            retry_for: self.retry_for.unwrap_or(RETRY_FOR),
            counts: counts.clone(),
        };
        self.announce(&source, &cluster.cluster, cluster.node.as_str());
        if self.replace && source.is_flawed {
            return Err(Failure::Usage(
                "this backup may lack rows, so --replace could delete their only copy; choose another --at, use --merge, or drop the \
                 shard first"
                    .to_owned(),
            ));
        }
        if !(self.replace || self.merge || self.if_absent) {
            self.compare_shards(&job, &source.rows, RestoreJob::refuse_other_keys).await?;
        }
        output::confirm(self.yes, "restored")?;
        if self.replace {
            let deleted = self.compare_shards(&job, &source.rows, RestoreJob::delete_other_keys).await;
            deleted.map_err(|failure| failure.with("; run it again to go on"))?;
        }

        let Source { shard_count: shards, row_count: rows, moment, rows: backup, is_complete, .. } = source;
        let line = || {
            let of_rows =
                format!("restore: {} of {}", counts.figures().iter().sum::<u64>(), output::count(rows, "row"));
            match counts.elements.load(Ordering::Relaxed) {
                0 => of_rows,
                elements => format!("{of_rows}, {} of large collections", output::count(elements, "element")),
            }
        };
        let ended = progress::show(line, self.write_all(&job, backup)).await;
        let took = stopwatch.now().monotonic;
        let summary = summary((shards, rows, moment), &counts, took, ended.is_ok() && is_complete, global.client.json);
        // The figures matter most if the restore is incomplete.
        if ended.is_ok() || global.client.json {
            output::print(&summary)?;
        }
        let [written, unchanged, kept] = counts.figures();
        let so_far = format!("; of {rows} rows {written} were written, {unchanged} were there, {kept} kept");
        ended.map_err(|failure| failure.with(&so_far).with("; run it again to go on"))?;
        counts.check_complete()?;
        if is_complete { Ok(()) } else { Err(Failure::Command(super::backup::INCOMPLETE)) }
    }

    /// Runs `compare` on each shard of the backup, several at a time, and shows the progress.
    async fn compare_shards(
        &self,
        job: &RestoreJob,
        backup: &Arc<BackupRows>,
        compare: impl AsyncFn(&RestoreJob, &Arc<BackupRows>, &ShardId) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let shards = backup.shards();
        let all = stream::iter(&shards)
            .map(Ok)
            .try_for_each_concurrent(usize::from(self.jobs), |shard| compare(job, backup, shard));
        let line = || {
            let compared = output::count(job.counts.compared.load(Ordering::Relaxed), "key");
            format!("restore: {compared} of the cluster compared with the backup")
        };
        progress::show(line, all).await
    }

    /// Compares every file of the backup with the manifest.
    async fn verify(&self, manifest: &Manifest) -> Result<(), Failure> {
        let (dir, entries) = (self.dir.clone(), manifest.shards.clone());
        let (bytes, read) = (entries.iter().map(|entry| entry.bytes).sum::<u64>(), Arc::new(AtomicU64::new(0)));
        let counted = read.clone();
        let all = tokio::task::spawn_blocking(move || {
            let count = |bytes| {
                counted.fetch_add(bytes, Ordering::Relaxed);
            };
            entries.iter().try_for_each(|entry| manifest::verify(&dir, entry, count))
        });
        let line = || {
            let read = output::bytes(read.load(Ordering::Relaxed));
            format!("restore: comparing hashes, {read} of {}", output::bytes(bytes))
        };
        progress::show(line, all).await.map_err(Failure::other)?
    }

    /// Tells the user what is about to be restored, and what the backup lacks.
    fn announce(&self, source: &Source, cluster: &str, node: &str) {
        let existing = if self.if_absent {
            "Keys that have a value keep it."
        } else {
            "Keys that exist get the backup's value, as a new version."
        };
        let others = match (self.replace, self.merge || self.if_absent) {
            (true, _) => "Keys of these shards that are not in the backup are DELETED. Other shards stay as they are.",
            (_, true) => "Keys that are not in the backup stay as they are.",
            _ => "If these shards have keys that are not in the backup, nothing is restored.",
        };
        let text = format!(
            "{}.\n\
             Into cluster {cluster:?} through node {node}: {}, {}. {existing}\n\
             {others} Rows whose value is the same already are not written, but for large collections.\n",
            source.about,
            output::count(source.shard_count as u64, "shard"),
            output::count(source.row_count, "row"),
        );
        output::print_stderr(&text);
        source.lacks.iter().for_each(|lack| super::failure::print_error(&format!("in this backup, {lack}")));
    }

    /// Runs the reader and the jobs, joined by a bounded channel, until all rows are done or one of them fails.
    async fn write_all(&self, job: &RestoreJob, backup: Arc<BackupRows>) -> Result<(), Failure> {
        let jobs = usize::from(self.jobs);
        let (sender, chunks) = mpsc::channel(jobs);
        let counts = job.counts.clone();
        let reading = tokio::task::spawn_blocking(move || backup.send(&sender, &counts));
        let chunks = Arc::new(tokio::sync::Mutex::new(chunks));
        let mut working: JoinSet<Result<(), Failure>> = JoinSet::new();
        for _ in 0..jobs {
            let (job, chunks) = (job.clone(), chunks.clone());
            working.spawn(async move {
                loop {
                    let next = chunks.lock().await.recv().await;
                    match next {
                        Some(Chunk::Rows(shard, rows)) => job.restore(&shard, rows).await?,
                        Some(Chunk::Large(shard, row)) => job.restore_large(&shard, row).await?,
                        None => return Ok(()),
                    }
                }
            });
        }
        drop(chunks);
        while let Some(ended) = working.join_next().await {
            // On error, dropping the set ends the other jobs, and the reader ends once their end of the channel is gone.
            ended.map_err(Failure::other)??;
        }
        reading.await.map_err(Failure::other)?
    }
}

/// The first line of the summary for a repository: the state's date, the backups that it comes from, and whether objects were damaged.
fn describe(plan: &RestorePlan, staged: &StagedRows) -> String {
    let (cluster, ended, moment) =
        (&plan.base.manifest.cluster, show_date(plan.base.name.ended), show_date(staged.moment));
    let mut parts = vec![format!("cluster {cluster:?} as of {moment}, from its backup of {ended}")];
    for point in &plan.partial {
        let only = point.manifest.only.as_deref().unwrap_or_default();
        parts.push(format!("{} from that of {}", only.escape_debug(), show_date(point.name.ended)));
    }
    parts.push(match staged.skipped {
        0 => "all objects are sound".to_owned(),
        skipped => format!("{} skipped", output::count(skipped as u64, "damaged object")),
    });
    parts.join("; ")
}

/// The final report, as text or JSON. `of` is what the backup has: its numbers of shards and rows, and its date.
fn summary(of: (usize, u64, Option<String>), counts: &Counts, took: Duration, complete: bool, json: bool) -> String {
    let (shards, rows, moment) = of;
    let ([written, unchanged, kept], seconds) = (counts.figures(), took.as_secs_f64());
    let (locks, deleted) = (counts.locks.load(Ordering::Relaxed), counts.deleted.load(Ordering::Relaxed));
    if json {
        let (left_out, named) = (counts.left_out.load(Ordering::Relaxed), counts.named.lock().clone());
        let mut summary = json!({ "complete": complete && left_out == 0, "shards": shards, "rows": rows, "written": written,
            "unchanged": unchanged, "kept": kept, "deleted": deleted, "locks": locks, "left_out": left_out,
            "left_out_rows": named, "seconds": seconds });
        if let Some((fields, moment)) = summary.as_object_mut().zip(moment) {
            fields.insert("moment".to_owned(), moment.into());
        }
        return format!("{summary}\n");
    }
    let (shards, rows) = (output::count(shards as u64, "shard"), output::count(rows, "row"));
    let locks = if locks == 0 { String::new() } else { format!("; {} not restored", output::count(locks, "lock")) };
    let deleted =
        if deleted == 0 { String::new() } else { format!("; {} deleted", output::count(deleted, "other key")) };
    format!(
        "{shards}, {rows} in {seconds:.1} s: {written} written, {unchanged} were there already, {kept} kept{deleted}{locks}\n"
    )
}
