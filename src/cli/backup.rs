//! `outrigger backup` to a plain directory: this process fetches a copy of every shard over the socket, and writes it as its own user.
//! If the destination is a repository instead, `repository.rs` does the work.
//!
//! With `--consistency local` (`is_local`) a backup may be incomplete. A shard that cannot be copied at all is *left out*. One that is
//! copied, but may lack rows, has a *flaw*. The manifest lists both.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use clap::Args;
use futures_util::StreamExt as _;
use outrigger::client::{self, Client, Copyable};
use outrigger::clock::OsClock;
use outrigger::cluster::status::{ClusterStatus, Role};
use outrigger::disk::{Disk as _, OsDisk, PRIVATE_FILE};
use outrigger::types::ShardId;
use serde_json::json;
use tokio::sync::Semaphore;

use super::failure::{Failure, cannot, print_error};
use super::global::Global;
use super::manifest::{self, Entry, Hash, LeftOut, MANIFEST, Manifest};
use super::repository::{self, RepositoryOptions};
use super::selection::Selection;
use super::{output, progress};

/// Copy every shard into a new directory while writes go on
///
/// The backup has every write that any node acknowledged before it began. It is a directory of SQLite files, `DIR/ORG/NAMESPACE.db`.
/// `DIR/_manifest.json` has their sizes and SHA-256 hashes. It is written last, so a directory without it is an unfinished backup. The node
/// temporarily needs free disk space for a second copy of its largest shards.
///
/// With --consistency local it needs no other node, and saves whatever this one has, including the readable rows of a damaged file. Shards
/// that are left out or may be incomplete are named in the output and in the manifest. The exit status is then 3.
///
/// With s3://, gs://, az:// or file:// it adds a backup to a repository instead, and uploads only what has changed. S3 takes its address
/// and credentials from AWS_ENDPOINT_URL, AWS_REGION, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
#[derive(Debug, Args)]
#[command(after_help = "\
EXAMPLES
  outrigger backup /backups/monday           every shard
  outrigger --org acme backup acme           the shards of one org
  outrigger --org acme --ns pay backup pay   one shard
  outrigger backup s3://bucket/prefix        only what has changed
  outrigger backup rescue --consistency local
                                this node's copy, if there is no quorum")]
pub(super) struct Backup {
    /// The destination: a new or empty directory, or a repository such as s3://bucket/prefix or file:///path
    dir: PathBuf,
    /// How many shards to copy at once
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..=16))]
    jobs: u8,
    #[command(flatten)]
    repository: RepositoryOptions,
}

/// The most copies that are fully received and still being synced and checked.
const FINISHING_MAX: usize = 16;
/// A copy is synced after this many bytes. One sync of gigabytes would hold up the journal of a node on the same disk for seconds.
const UNSYNCED_BYTES_MAX: usize = 16 * 1024 * 1024;

/// The exit status of a backup that is finished and can be restored, but is incomplete.
pub(super) const INCOMPLETE: u8 = 3;

/// Why a shard is not in the backup.
enum FetchError {
    /// The node cannot provide this shard, but may provide the others.
    ShardOnly(Failure),
    /// The node is gone, or the directory cannot be written.
    Fatal(Failure),
}

impl From<Failure> for FetchError {
    fn from(failure: Failure) -> Self {
        Self::Fatal(failure)
    }
}

impl From<client::Error> for FetchError {
    fn from(error: client::Error) -> Self {
        match &error {
            client::Error::Problem(problem) if problem.status >= 500 => Self::ShardOnly(error.into()),
            _ => Self::Fatal(error.into()),
        }
    }
}

/// The progress of a backup.
#[derive(Default)]
struct BackupProgress {
    shards: AtomicU64,
    bytes: AtomicU64,
    /// The copies that are received and being checked, which takes longer than their transfer.
    checking: AtomicU64,
}

impl Backup {
    pub(super) async fn run(self, global: &Global) -> Result<(), Failure> {
        if let Some(location) = repository::parse_destination(&self.dir)? {
            return Box::pin(self.repository.back_up(&location, usize::from(self.jobs), global)).await;
        }
        // Options that apply only to a repository are an error with a plain directory.
        self.repository.reject_for_plain_directory()?;
        if super::repository::key_file_from_env().is_some() {
            output::print_stderr(
                "warning: this backup is not encrypted: OUTRIGGER__BACKUP__KEY_FILE applies only to a repository, such as file:///path\n",
            );
        }
        self.copy_files(global).await
    }

    async fn copy_files(self, global: &Global) -> Result<(), Failure> {
        let clock = OsClock::shared();
        let began = clock.now();
        let selection = Selection::of(global)?;
        let client = global.client()?.build();
        let is_local = global.is_local();
        let listing = client.copyable(selection.org()).await;
        let Copyable { cluster, node, version, shards } =
            listing.map_err(|error| with_local_hint(error.into(), is_local))?;
        let shards = selection.to_back_up(shards)?;
        let directory = &self.dir;
        create_empty_directory(directory)?;
        let consistency = if is_local { "local" } else { "quorum" };
        let mut manifest = Manifest::new(version, cluster, node, consistency);
        manifest.began = rfc3339(began.wall);

        let fetched = self.fetch_all(&client, shards, is_local, &mut manifest).await;
        fetched.map_err(|failure| note_unfinished(directory, failure))?;
        manifest.shards.sort_by_key(Entry::shard);
        manifest.ended = rfc3339(clock.now().wall);
        manifest.write(directory).map_err(|failure| note_unfinished(directory, failure))?;

        let took = clock.monotonic().saturating_sub(began.monotonic);
        let printed = output::print(&summary(&manifest, directory, took, global.client.json));
        if is_local && client.cluster().await.is_ok_and(|status| !replicates_all_shards(&status)) {
            output::print_stderr(
                "note: this node need not have every shard; take a backup of each node that is left\n",
            );
        }
        let warnings = manifest.warnings();
        if warnings.is_empty() {
            return Ok(printed?);
        }
        print_error(&format!("the backup is finished and can be restored, but:\n{}", warnings.join("\n")));
        Err(Failure::Command(INCOMPLETE))
    }

    /// Fetches the shards into the directory, several at a time, and records each in `manifest`. Shows the progress.
    async fn fetch_all(
        &self,
        client: &Client,
        shards: Vec<ShardId>,
        is_local: bool,
        manifest: &mut Manifest,
    ) -> Result<(), Failure> {
        let (shard_count, done) = (shards.len(), BackupProgress::default());
        // `download_permits` limits the downloads to `--jobs`. Up to `FINISHING_MAX` more shards may be in the sync and check that follow.
        let download_permits = Semaphore::new(usize::from(self.jobs));
        let fetch_shard = async |shard: ShardId| {
            (shard.clone(), fetch(client, &self.dir, shard, is_local, &done, &download_permits).await)
        };
        let at_once = usize::from(self.jobs) + FINISHING_MAX;
        let mut results = futures_util::stream::iter(shards).map(fetch_shard).buffer_unordered(at_once);
        let record_results = async {
            while let Some((shard, result)) = results.next().await {
                match result {
                    Ok(entry) => manifest.shards.push(entry),
                    Err(FetchError::ShardOnly(failure)) if is_local => {
                        let ShardId { org, namespace } = shard;
                        manifest.left_out.push(LeftOut { org, namespace, why: failure.message().to_owned() });
                    }
                    Err(error) => {
                        return Err(with_local_hint(error, is_local).map(|message| format!("shard {shard}: {message}")));
                    }
                }
            }
            Ok(())
        };
        let progress_line = || {
            let (shards, bytes) = (done.shards.load(Ordering::Relaxed), done.bytes.load(Ordering::Relaxed));
            let checking = if done.checking.load(Ordering::Relaxed) > 0 { "; checking what has arrived" } else { "" };
            format!(
                "backup: {shards} of {}, {}{checking}",
                output::count(shard_count as u64, "shard"),
                output::bytes(bytes)
            )
        };
        progress::show(progress_line, record_results).await
    }
}

/// Whether the queried node is sure to replicate every shard: it votes, no change is under way, and all voters replicate all shards.
fn replicates_all_shards(status: &ClusterStatus) -> bool {
    let is_voter = status.nodes.iter().any(|node| node.me && node.role != Role::Observer);
    is_voter && !status.joint && status.replication_factor.is_none_or(|factor| factor >= status.voters.len() as u64)
}

/// The failure to report, with a hint to try `--consistency local` if that could help.
fn with_local_hint(error: FetchError, is_local: bool) -> Failure {
    match error {
        FetchError::ShardOnly(failure) if !is_local => failure.with("; `--consistency local` saves what this node has"),
        FetchError::ShardOnly(failure) | FetchError::Fatal(failure) => failure,
    }
}

fn note_unfinished(directory: &Path, failure: Failure) -> Failure {
    let about = format!("{} holds an unfinished backup without {MANIFEST}: remove it", directory.display());
    failure.map(|message| format!("{message}; {about}"))
}

fn summary(manifest: &Manifest, directory: &Path, took: Duration, json: bool) -> String {
    let bytes: u64 = manifest.shards.iter().map(|entry| entry.bytes).sum();
    let keys: u64 = manifest.shards.iter().map(|entry| entry.keys).sum();
    let (shards, seconds) = (manifest.shards.len(), took.as_secs_f64());
    if json {
        let flawed = manifest.shards.iter().filter(|entry| entry.flaw.is_some()).count();
        let summary = json!({
            "dir": directory, "shards": shards, "keys": keys, "bytes": bytes, "seconds": seconds,
            "flawed": flawed, "left_out": manifest.left_out.len(),
        });
        return format!("{summary}\n");
    }
    let (shards, keys) = (output::count(shards as u64, "shard"), output::count(keys, "key"));
    let bytes = output::bytes(bytes);
    format!("{}: {shards}, {keys}, {bytes} in {seconds:.1} s\n", directory.display())
}

fn rfc3339(nanos: i64) -> String {
    let since = Duration::from_nanos(u64::try_from(nanos).unwrap_or(0));
    humantime::format_rfc3339_millis(SystemTime::UNIX_EPOCH + since).to_string()
}

/// Creates the directory. If it exists, it must be empty.
fn create_empty_directory(directory: &Path) -> Result<(), Failure> {
    match fs::read_dir(directory) {
        Ok(mut entries) => match entries.next() {
            None => Ok(()),
            Some(_) if is_unfinished(directory) => Err(Failure::Other(format!(
                "{} is not empty: it has files of shards and no {MANIFEST}, as an unfinished backup does; remove it if it is one, or \
                 name a new directory",
                directory.display()
            ))),
            Some(_) => Err(Failure::Other(format!("{} is not empty: name a new directory", directory.display()))),
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let parent = directory.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
            let made = fs::create_dir_all(directory).and_then(|()| OsDisk.sync_directory(parent));
            made.map_err(|error| cannot("make", directory, error))
        }
        Err(error) => Err(cannot("use", directory, error)),
    }
}

/// Whether the directory holds only org directories with shard files, as an interrupted backup leaves it.
fn is_unfinished(directory: &Path) -> bool {
    fn has_only(directory: &Path, predicate: impl Fn(&Path) -> bool) -> bool {
        fs::read_dir(directory)
            .is_ok_and(|mut entries| entries.all(|entry| entry.is_ok_and(|entry| predicate(&entry.path()))))
    }
    has_only(directory, |org| has_only(org, |file| file.extension().is_some_and(|end| end == "db" || end == "partial")))
}

/// Fetches, writes and checks one shard. Syncing and checking do not delay the fetch of the next shard: with many small shards, they take
/// most of the time.
async fn fetch(
    client: &Client,
    directory: &Path,
    shard: ShardId,
    is_local: bool,
    done: &BackupProgress,
    download_permits: &Semaphore,
) -> Result<Entry, FetchError> {
    let permit = download_permits.acquire().await.map_err(Failure::other)?;
    // `salvage` takes whatever this node has, even from a damaged file. `flaw` then says what is wrong with the copy.
    let copy = if is_local { client.salvage(&shard).await? } else { client.copy(&shard).await? };
    let mut copy = copy.ok_or_else(|| FetchError::ShardOnly(Failure::other("it is gone")))?;
    let flaw = copy.flaw();
    let file = manifest::file_of(&shard);
    let path = directory.join(&file);
    let partial_path = directory.join(format!("{file}.partial"));
    let failed = |error| cannot("write", &partial_path, error);
    let parent = directory.join(shard.org.as_str());
    fs::create_dir_all(&parent).map_err(|error| cannot("make", &parent, error))?;
    let mut out =
        File::options().write(true).create_new(true).mode(PRIVATE_FILE).open(&partial_path).map_err(failed)?;
    let (mut hash, mut bytes, mut unsynced) = (Hash::new(), 0, 0);
    while let Some(chunk) = copy.next().await? {
        out.write_all(&chunk).map_err(failed)?;
        hash.update(&chunk);
        bytes += chunk.len() as u64;
        done.bytes.fetch_add(chunk.len() as u64, Ordering::Relaxed);
        unsynced += chunk.len();
        if unsynced >= UNSYNCED_BYTES_MAX {
            let sync = tokio::task::spawn_blocking(move || out.sync_data().map(|()| out));
            (out, unsynced) = (sync.await.map_err(Failure::other)?.map_err(failed)?, 0);
        }
    }
    drop((copy, permit));
    let checked = tokio::task::spawn_blocking(move || {
        out.sync_all().map_err(|error| cannot("write", &partial_path, error))?;
        let keys_and_version = check(&partial_path).map_err(FetchError::ShardOnly)?;
        fs::rename(&partial_path, &path).map_err(|error| cannot("write", &path, error))?;
        Ok::<_, FetchError>(keys_and_version)
    });
    done.checking.fetch_add(1, Ordering::Relaxed);
    let checked = checked.await;
    done.checking.fetch_sub(1, Ordering::Relaxed);
    let (keys, last_upd) = checked.map_err(Failure::other)??;
    done.shards.fetch_add(1, Ordering::Relaxed);
    let ShardId { org, namespace } = shard;
    Ok(Entry { org, namespace, file, bytes, sha256: hash.finish(), keys, last_upd, flaw })
}

/// Checks that a copy is a readable database. Returns its key count and latest version.
fn check(path: &Path) -> Result<(u64, outrigger::types::Ballot), Failure> {
    let failed =
        |why: &dyn std::fmt::Display| Failure::Other(format!("the copy {} is not sound: {why}", path.display()));
    let file = manifest::open(path).map_err(|error| failed(&error))?;
    let found: String =
        file.query_row("PRAGMA integrity_check(1)", [], |row| row.get(0)).map_err(|error| failed(&error))?;
    if found != "ok" {
        return Err(failed(&found));
    }
    manifest::count(&file).map_err(|error| failed(&error))
}
