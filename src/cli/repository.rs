//! `backup` and `restore` for a backup repository: a bucket, or a directory that was written through `[backup]` or a `file://` URL.
//!
//! A repository holds backups, and the changes that were recorded between them. They are grouped in *histories*, one for each cluster, as
//! several clusters may have written to it. In this file, *the store* is the object store that holds the repository, such as S3.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use futures_util::{StreamExt as _, TryStreamExt as _};
use outrigger::backup::{
    BackupError, BackupId, BackupName, BackupRun, BackupStats, BackupTemplate, ChunkPacker, Location, Repository,
    RestorePlan, StagedRows, StoreRetries, location_typo, show_date,
};
use outrigger::client::Client;
use outrigger::clock::OsClock;
use outrigger::types::{Expiry, Key, ShardId, Value, ValueType};
use serde_json::json;

use super::failure::{Failure, cannot};
use super::global::Global;
use super::manifest::{self, MANIFEST};
use super::output::{self, Tone};
use super::progress;
use super::selection::Selection;

/// Manifests that a list reads at once.
const READS_MAX: usize = 4;
/// How long to wait for an unavailable store that has answered before.
const STORE_OUTAGE_MAX: Duration = Duration::from_secs(15 * 60);

#[derive(Debug, Args)]
#[command(next_help_heading = "Options for a repository")]
pub(super) struct RepositoryOptions {
    /// The file with the key that encrypts the backups [also: OUTRIGGER__BACKUP__KEY_FILE]
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// The directory for temporary files [default: TMPDIR, or the working directory if that is not writable]
    #[arg(long, value_name = "DIR")]
    scratch: Option<PathBuf>,
    /// Ask the machine's metadata service if no variable gives credentials [also: OUTRIGGER__BACKUP__INSTANCE_CREDENTIALS]
    #[arg(long)]
    instance_credentials: bool,
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Settings(why) => Self::Configuration(why),
            BackupError::Unreachable(why) | BackupError::Busy(why) => Self::Unavailable(why),
            other => Self::other(other),
        }
    }
}

/// The repository that `argument` names as a URL, or `None` if it is a path. Fails if it looks like a mistyped URL.
pub(super) fn parse_destination(argument: &Path) -> Result<Option<Location>, Failure> {
    check_for_typo(argument)?;
    parse_url(argument)
}

fn check_for_typo(argument: &Path) -> Result<(), Failure> {
    let Some(expected) = argument.to_str().and_then(location_typo) else { return Ok(()) };
    Err(Failure::Usage(format!(
        "that is not a backup location: want {expected}; a folder of just that name takes ./ before it"
    )))
}

/// `None` if `argument` is a path.
fn parse_url(argument: &Path) -> Result<Option<Location>, Failure> {
    let Some(text) = argument.to_str().filter(|text| text.contains("://")) else { return Ok(None) };
    Location::parse(text)
        .map(Some)
        .ok_or_else(|| Failure::Usage(format!("that is not a backup location: want {}", Location::EXPECTED_FORMAT)))
}

/// The repository to read from: a URL, or a directory that holds a repository. `None` for any other path.
///
/// A valid URL or an existing path is not checked for typos, so that backups that were written to a misspelt location can be read.
pub(super) fn detect_source(argument: &Path) -> Result<Option<Location>, Failure> {
    if let Some(location) = parse_url(argument)? {
        return Ok(Some(location));
    }
    if !argument.exists() {
        check_for_typo(argument)?;
    }
    let is_plain_backup = argument.join(MANIFEST).exists();
    Ok((!is_plain_backup && Repository::is_repository_dir(argument)).then(|| Location::Directory(argument.to_owned())))
}

/// Parses `--at` into Unix milliseconds.
pub(super) fn parse_time(text: &str) -> Result<i64, String> {
    let invalid =
        || "want a date and time with its zone, as in 2027-01-31T12:00:00Z or 2027-01-31T13:00:00+01:00".to_owned();
    let (local, minutes_east) = match text.strip_suffix(['Z', 'z']) {
        Some(local) => (local, 0),
        None => {
            // The offset has six characters, as in `+01:00`.
            let (local, zone) = text.split_at_checked(text.len().saturating_sub(6)).ok_or_else(invalid)?;
            let sign =
                [("+", 1), ("-", -1)].into_iter().find_map(|(mark, sign)| Some((zone.strip_prefix(mark)?, sign)));
            let (zone, sign) = sign.ok_or_else(invalid)?;
            let (hours, minutes) = zone.split_once(':').ok_or_else(invalid)?;
            let number =
                |text: &str| text.parse::<u8>().ok().filter(|number| *number < 60).map(i64::from).ok_or_else(invalid);
            (local, sign * (number(hours)? * 60 + number(minutes)?))
        }
    };
    let since =
        humantime::parse_rfc3339_weak(local).ok().and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok());
    Ok(since.and_then(|since| i64::try_from(since.as_millis()).ok()).ok_or_else(invalid)? - minutes_east * 60_000)
}

/// Parses `--history`.
pub(super) fn parse_history(text: &str) -> Result<BackupId, String> {
    BackupId::parse(text).ok_or_else(|| "want a history as --list shows it".to_owned())
}

/// The current time in Unix milliseconds.
fn now_ms() -> i64 {
    OsClock::shared().now().wall / 1_000_000
}

pub(super) fn key_file_from_env() -> Option<PathBuf> {
    std::env::var_os("OUTRIGGER__BACKUP__KEY_FILE").filter(|path| !path.is_empty()).map(PathBuf::from)
}

impl RepositoryOptions {
    /// Fails if `--key-file` or `--scratch` was given for a plain directory, which has one SQLite file per shard and is not a repository.
    /// It is never encrypted, so `--key-file` must not be silently ignored. Only the flag is checked, not `OUTRIGGER__BACKUP__KEY_FILE`.
    pub(super) fn reject_for_plain_directory(&self) -> Result<(), Failure> {
        if self.key_file.is_none() && self.scratch.is_none() {
            return Ok(());
        }
        Err(Failure::Usage("--key-file and --scratch are for a repository: name one with s3:// or file://".to_owned()))
    }

    /// Opens the repository. Failed requests are retried for `retry_for`. If that is `None`, retries begin only after the store's first
    /// answer. Until then, a wrong address is the likelier cause of a failure.
    pub(super) fn open(&self, location: &Location, retry_for: Option<Duration>) -> Result<Arc<Repository>, Failure> {
        let instance_credentials = self.instance_credentials
            || std::env::var("OUTRIGGER__BACKUP__INSTANCE_CREDENTIALS").is_ok_and(|text| text == "true");
        let repository = Repository::open_with(
            location,
            self.key_file.clone().or_else(key_file_from_env).as_deref(),
            instance_credentials,
        )?;
        Ok(repository
            .with_retries(retry_for.map_or_else(|| StoreRetries::once_answered(STORE_OUTAGE_MAX), StoreRetries::of)))
    }

    /// The directory for scratch files. It falls back to the working directory: in a pod only volumes are writable, and the working
    /// directory is a volume.
    fn scratch(&self) -> PathBuf {
        let is_writable = |path: &PathBuf| rustix::fs::access(path, rustix::fs::Access::WRITE_OK).is_ok();
        self.scratch.clone().or_else(|| Some(std::env::temp_dir()).filter(is_writable)).unwrap_or_else(|| ".".into())
    }

    /// Adds a backup of the selected shards to the repository.
    pub(super) async fn back_up(&self, location: &Location, jobs: usize, global: &Global) -> Result<(), Failure> {
        if global.is_local() {
            return Err(Failure::Usage("--consistency local works only with a plain directory: name one".to_owned()));
        }
        let clock = OsClock::shared();
        let selection = Selection::of(global)?;
        let repository = self.open(location, None)?;
        let client = global.client()?.build();
        let scratch = self.scratch();
        let (began, start_date) = (clock.monotonic(), now_ms());
        let shards = selection.to_back_up(client.copyable(selection.org()).await?.shards)?;
        let template = BackupTemplate::for_cluster(client.cluster().await?, selection.name());
        let shard_count = shards.len() as u64;
        let begin_backup = BackupRun::begin(Arc::clone(&repository), template, scratch.clone(), start_date);
        let run =
            with_progress(&repository, || "backup: checking the previous backup".to_owned(), begin_backup).await?;
        let saves = futures_util::stream::iter(shards).map(async |shard| {
            let saved = save(&client, &run, &shard, &scratch).await;
            saved.map_err(|failure| failure.map(|message| format!("shard {shard}: {message}")))
        });
        let progress_line = || {
            let BackupStats { shards, uploaded_bytes, .. } = run.stats();
            format!(
                "backup: {shards} of {}, {} uploaded",
                output::count(shard_count, "shard"),
                output::bytes(uploaded_bytes)
            )
        };
        with_progress(&repository, progress_line, saves.buffer_unordered(jobs).try_collect::<()>()).await?;
        let BackupName { history, ended, .. } = with_progress(&repository, progress_line, run.finish(now_ms())).await?;
        let BackupStats { shards, keys, bytes, uploaded_bytes } = run.stats();
        let seconds = clock.monotonic().saturating_sub(began).as_secs_f64();
        let summary = if global.client.json {
            let (to, history) = (location.to_string(), history.to_string());
            json!({ "to": to, "history": history, "ended": show_date(ended), "shards": shards, "keys": keys,
                "bytes": bytes, "uploaded_bytes": uploaded_bytes, "seconds": seconds })
            .to_string()
        } else {
            let (shards, keys) = (output::count(shards, "shard"), output::count(keys, "key"));
            let (bytes, new) = (output::bytes(bytes), output::bytes(uploaded_bytes));
            format!("{location}: {shards}, {keys}, {bytes} in {seconds:.1} s; {new} uploaded")
        };
        output::print_line(&summary)
    }

    /// Downloads and checks the objects of `plan`, and collects (*stages*) the rows to restore in a scratch file.
    pub(super) async fn stage(&self, repository: &Repository, plan: &RestorePlan) -> Result<StagedRows, Failure> {
        let (percent, scratch) = (AtomicU64::new(0), self.scratch());
        let progress_line = || format!("restore: reading the backup, {}%", percent.load(Ordering::Relaxed));
        Ok(with_progress(repository, progress_line, StagedRows::read(repository, plan, &scratch, &percent)).await?)
    }
}

/// Shows the progress of `work`, and why it waits for the store if it does.
pub(super) fn with_progress<T>(
    repository: &Repository,
    progress_line: impl Fn() -> String,
    work: impl Future<Output = T>,
) -> impl Future<Output = T> {
    let progress_line = move || {
        repository.retry_reason().map_or_else(&progress_line, |why| format!("{}; trying again: {why}", progress_line()))
    };
    progress::show(progress_line, Box::pin(work))
}

/// Checks every row of `staged`, and prints what a restore would bring. `description` names the backup.
pub(super) async fn verify(staged: StagedRows, description: &str, json: bool) -> Result<(), Failure> {
    for warning in &staged.lacks {
        super::failure::print_error(&format!("in this backup, {warning}"));
    }
    let shards = staged.shards.len() as u64;
    let rows = staged.shards.iter().map(|(_, keys)| keys).sum();
    let restored_to_date = show_date(staged.moment);
    let checked = Arc::new(AtomicU64::new(0));
    let checked_by_task = Arc::clone(&checked);
    let line = || format!("restore: checking {} of {}", checked.load(Ordering::Relaxed), output::count(rows, "row"));
    progress::show(line, tokio::task::spawn_blocking(move || staged.check(&checked_by_task)))
        .await
        .map_err(Failure::other)??;
    if json {
        return output::print_json(
            &json!({ "verified": true, "moment": restored_to_date, "shards": shards, "rows": rows }),
        );
    }
    output::print_line(&format!(
        "{}, {} can be restored: {description}",
        output::count(shards, "shard"),
        output::count(rows, "row")
    ))
}

/// A scratch file that is deleted on drop.
struct ScratchCopy(PathBuf);

impl Drop for ScratchCopy {
    fn drop(&mut self) {
        // The file may never have been created.
        let _ = fs::remove_file(&self.0);
    }
}

/// Downloads a shard's copy into a scratch file, and adds its rows to the backup.
async fn save(client: &Client, run: &BackupRun, shard: &ShardId, scratch: &Path) -> Result<(), Failure> {
    // A shard that was dropped meanwhile has no rows to save.
    let Some(mut copy) = client.copy(shard).await? else { return Ok(()) };
    let path = ScratchCopy(scratch.join(format!("copy-{:016x}.backup", rand::random::<u64>())));
    let failed = |error| cannot("write", &path.0, error);
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&path.0).map_err(failed)?;
    while let Some(chunk) = copy.next().await? {
        file.write_all(&chunk).map_err(failed)?;
    }
    drop(copy);
    let packer = run.packer(shard);
    let packed = tokio::task::spawn_blocking(move || pack(&path.0, packer)).await.map_err(Failure::other)?;
    Ok(run.save(shard.clone(), packed?).await?)
}

/// Feeds all rows of a shard's copy to `packer`. The columns are key, value, expiry and type. Blocking.
fn pack(path: &Path, mut packer: ChunkPacker) -> Result<ChunkPacker, Failure> {
    let failed = |why: rusqlite::Error| Failure::Other(format!("its copy cannot be read: {why}"));
    let file = manifest::open(path).map_err(failed)?;
    let mut statement = manifest::select_rows_sql(&file).and_then(|sql| file.prepare(&sql)).map_err(failed)?;
    let mut rows = statement.query([]).map_err(failed)?;
    while let Some(row) = rows.next().map_err(failed)? {
        let column = |number: usize| row.get_ref(number).map_err(failed);
        // An invalid key was written by another program. No node shows it to clients.
        let Some(key) = column(0)?.as_str().ok().and_then(|key| Key::parse_stored(key).ok()) else { continue };
        let kind = column(3)?.as_str().map_or(Some(ValueType::String), |name| ValueType::from_name(name.as_bytes()));
        let kind =
            kind.ok_or_else(|| Failure::other("it has a type that this version does not know: take a newer one"))?;
        let value = Value::from(Bytes::from(manifest::value(column(1)?)));
        packer.push(key, value.with_type(kind).expiring(column(2)?.as_i64().ok().map(Expiry)))?;
    }
    Ok(packer)
}

/// Prints the backups of the repository, and for each scheduled one, up to when the changes after it are recorded.
pub(super) async fn list(repository: &Repository, history: Option<BackupId>, json: bool) -> Result<(), Failure> {
    let line = || "restore: listing the backups".to_owned();
    let mut names = with_progress(repository, line, repository.backups()).await?;
    if names.is_empty() {
        repository.check_location().await?;
    }
    names.retain(|name| history.is_none_or(|history| name.history == history));
    let next = names.iter().skip(1).map(Some).chain([None]);
    let lines = futures_util::stream::iter(names.iter().zip(next)).map(async |(name, next)| {
        // The changes after a backup count only up to the next backup of the same history.
        let until = next.filter(|next| next.history == name.history && next.ended >= name.ended).map(|next| next.ended);
        (name, repository.restore_point(*name, until).await)
    });
    let (mut lines, mut rows) = (lines.buffered(READS_MAX), Vec::new());
    // By history: how many cannot be read, and why the last cannot.
    let mut unreadable = BTreeMap::new();
    while let Some((name, point)) = with_progress(repository, line, lines.next()).await {
        let (history, ended) = (name.history.to_string(), show_date(name.ended));
        let point = match point {
            Err(error) if error.is_unreadable() => {
                let earlier_count = unreadable.get(&name.history).map_or(0, |(count, _)| *count);
                unreadable.insert(name.history, (earlier_count + 1, error));
                continue;
            }
            point => point?,
        };
        let (manifest, (keys, bytes)) = (&point.manifest, point.manifest.key_and_byte_counts());
        let last_change_date = point.restorable_until();
        let until = manifest.is_scheduled().then(|| show_date(last_change_date.max(name.ended)));
        if json {
            let line = json!({ "history": history, "cluster": manifest.cluster, "only": manifest.only, "ended": ended,
                "changes_until": until, "keys": keys, "bytes": bytes });
            output::print_json(&line)?;
        } else {
            // A backup may be limited to one org or shard.
            let scope =
                manifest.only.as_ref().map_or_else(String::new, |org_or_shard| format!(", {org_or_shard} alone"));
            let cluster = super::escape::one_line(&format!("{}{scope}", manifest.cluster)).to_string();
            let until = until.unwrap_or_else(|| "-".to_owned());
            rows.push((vec![history, cluster, ended, until, keys.to_string(), output::bytes(bytes)], Tone::Plain));
        }
    }
    for (history, (count, why)) in &unreadable {
        super::failure::print_error(&format!(
            "{} of history {history} cannot be read: {why}",
            output::count(*count, "backup")
        ));
    }
    if !names.is_empty() && unreadable.values().map(|(count, _)| count).sum::<u64>() == names.len() as u64 {
        return Err(Failure::other("none of the backups can be read"));
    }
    if !json {
        // `>` aligns a column to the right.
        let headings = ["HISTORY", "CLUSTER", "BACKUP", "CHANGES UNTIL", ">KEYS", ">SIZE"];
        output::print(&output::table(&headings, &rows, output::colours()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_needs_its_zone() {
        for noon in ["2027-01-31T12:00:00Z", "2027-01-31 13:30:00+01:30", "2027-01-31T07:00:00.000-05:00"] {
            assert_eq!(parse_time(noon).map(show_date).as_deref(), Ok("2027-01-31T12:00:00.000Z"), "{noon}");
        }
        for invalid in ["2027-01-31T12:00:00", "2027-01-31", "yesterday", "", "ééééé"] {
            assert!(parse_time(invalid).is_err(), "{invalid}");
        }
    }
}
