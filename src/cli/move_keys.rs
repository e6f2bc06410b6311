//! `outrigger move-keys`: builds before 0.1.0 stored a Redis client's row in the namespace that its key names. This command moves such rows
//! into the client's shard.
//!
//! No transaction spans two shards. So a row is written to the new shard if the key has no value there, and is then deleted from the old
//! one if it still has the listed version. A run that is interrupted in between leaves the same value in both shards, and the next run
//! deletes the old row.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use outrigger::client::{self, Cas, Client, Consistency, Described, Expect, Versioned};
use outrigger::store::{CANONICAL_KINDS, ns_from_key};
use outrigger::types::{Ballot, Kind, Namespace, ShardId};
use serde_json::json;

use super::failure::Failure;
use super::global::Global;
use super::{escape, output, progress};

/// Shards that are listed, or groups of rows that are moved, at once.
const JOBS: usize = 16;
/// Rows that are moved one after the other, over the same connections.
const GROUP_ROWS_MAX: usize = 64;
/// The limit on the list of rows to move, which is kept in memory.
const LIST_BYTES_MAX: usize = 256 << 20;
/// How often a step is tried while the node is busy or has no quorum, and the pause in between.
const TRIES_MAX: usize = 20;
const PAUSE: Duration = Duration::from_millis(500);

/// Move keys that Redis clients wrote before 0.1.0 into the clients' own shard
///
/// Builds before 0.1.0 stored a key like id/42 or wf/mail/7 in the namespace that it names (42, mail). That applied to keys that begin with
/// ns/, wf/, wfh/, sc/, bt/, dp/, nx/, id/, sa/ or idem/. This moves them into the shard that the clients log in to, which --org and --ns
/// name. Run it after all nodes are upgraded and before the clients resume, or deleted keys may come back.
///
/// A row does not record which client wrote it, and HTTP clients put such keys there on purpose. So the rows are listed first, and only
/// those are moved. No value is overwritten: a row whose key has another value stays where it is, and the exit status is 1. If the command
/// is interrupted, run it again.
#[derive(Debug, Args)]
#[command(after_help = "\
EXAMPLES
  outrigger --org acme --ns web move-keys --dry-run     lists all rows to move
  outrigger --org acme --ns web move-keys id/ idem/     lists these, then asks
  outrigger --org acme --ns web move-keys id/ --yes     does not ask
  outrigger move-keys id/                  for clients that do not log in")]
pub(super) struct MoveKeys {
    /// Only keys that begin with one of these, as in id/ or wf/mail/ [default: all]
    #[arg(value_name = "PREFIX", value_parser = parse_prefix)]
    prefixes: Vec<String>,
    /// List the rows, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation; needs a PREFIX
    #[arg(long, requires = "prefixes")]
    yes: bool,
    /// Keep the rows in their old shards too, for other clients that read them there
    #[arg(long)]
    copy: bool,
}

fn parse_prefix(text: &str) -> Result<String, String> {
    match ns_from_key(text) {
        Some((kind, ..)) if CANONICAL_KINDS.contains(&kind) => Ok(text.to_owned()),
        _ => Err(format!(
            "want one that begins with {}/: no other key was stored elsewhere",
            CANONICAL_KINDS.join("/, ")
        )),
    }
}

/// A row in the namespace that its key names: a key of the form `KIND/NAMESPACE/…`, with one of the `CANONICAL_KINDS`.
struct MisplacedRow {
    from: Namespace,
    key: String,
    /// The row's version when it was listed.
    upd: Ballot,
    /// Why it is not moved.
    skip_reason: Option<&'static str>,
}

// The reasons why a row stays where it is. "A later version" is 0.1.0 or later, whose rows are not misplaced.
const HAS_OTHER_VALUE: &str = "the key has another value in the clients' shard";
const EXPIRES: &str = "it expires, so a later version wrote it";
const IS_COLLECTION: &str = "it is no string, so a later version wrote it";
const HAS_CHANGED: &str = "it has changed since it was listed";

/// Why `old` cannot be moved, given that the clients' shard has `new`.
fn obstacle(old: &Versioned, new: Option<&(Kind, Versioned)>) -> Option<&'static str> {
    match new {
        _ if old.expires.is_some() => Some(EXPIRES),
        Some((kind, new)) if !kind.is_string() || new.value != old.value || new.expires.is_some() => {
            Some(HAS_OTHER_VALUE)
        }
        _ => None,
    }
}

impl MoveKeys {
    pub(super) async fn run(self, global: &Global) -> Result<(), Failure> {
        let (builder, to) = (global.client()?.consistency(Consistency::Quorum), global.shard()?);
        let mover = Mover { options: &self, builder, to, json: global.client.json, list_bytes: Cell::new(0) };
        let mut rows = mover.find().await?;
        // A closed pipe is an error unless this is a dry run: nothing gets moved, so the exit status must not report success.
        rows.iter().try_for_each(|row| mover.show(row)).map_err(|why| match self.dry_run {
            true => Failure::from(why),
            false => Failure::Other(format!("cannot list the rows, so nothing was moved: {why}")),
        })?;
        let found = rows.len() as u64;
        rows.retain(|row| row.skip_reason.is_none());
        let (verb, to) = (if self.copy { "copied" } else { "moved" }, &mover.to);
        output::print_stderr(&format!("{} of {} can be {verb} into {to}.\n", rows.len(), output::count(found, "row")));
        if self.dry_run {
            return Ok(());
        }
        if !rows.is_empty() {
            output::confirm(self.yes, verb)?;
        }
        let done = Cell::new(0);
        let line = || format!("{} {verb}", output::count(done.get(), "row"));
        let ended = progress::show(line, mover.move_all(&rows, &done)).await;
        ended.map_err(|failure| failure.with(&format!("; {}: run it again to go on", line())))?;
        let left = found - done.get();
        let summary = if mover.json { json!({ verb: done.get(), "left": left }).to_string() } else { line() };
        output::print_line(&summary)?;
        if left > 0 {
            let advice = "compare with `outrigger get`, and delete the value that is not wanted";
            return Err(Failure::Other(format!("{} not {verb}, as listed: {advice}", output::count(left, "row"))));
        }
        Ok(())
    }

    fn wants(&self, key: &str) -> bool {
        self.prefixes.is_empty() || self.prefixes.iter().any(|prefix| key.starts_with(prefix))
    }

    /// Whether any selected key may begin with `start`.
    fn wants_some_of(&self, start: &str) -> bool {
        self.wants(start) || self.prefixes.iter().any(|prefix| prefix.starts_with(start))
    }
}

/// The state of one run of the command.
struct Mover<'a> {
    options: &'a MoveKeys,
    builder: client::Builder,
    /// The clients' shard, into which the rows go.
    to: ShardId,
    json: bool,
    /// The memory that the listed rows take so far.
    list_bytes: Cell<usize>,
}

impl Mover<'_> {
    /// A client builder for `namespace` in the same org.
    fn at(&self, namespace: &Namespace) -> Result<client::Builder, client::Error> {
        self.builder.clone().shard(self.to.org.as_str(), namespace.as_str())
    }

    /// Finds the misplaced rows in all other shards of the org, including shards that this node does not replicate.
    async fn find(&self) -> Result<Vec<MisplacedRow>, Failure> {
        let mut shards = self.builder.clone().build().copyable(Some(&self.to.org)).await?.shards;
        shards.retain(|shard| *shard != self.to);
        let done = Cell::new(0);
        let found = stream::iter(&shards).map(|shard| async move {
            self.find_in(&shard.namespace).await.map_err(|failure| failure.map(|why| format!("shard {shard}: {why}")))
        });
        let all = found.buffered(JOBS).inspect(|_| done.set(done.get() + 1)).try_concat();
        progress::show(|| format!("{} of {} shards listed", done.get(), shards.len()), all).await
    }

    /// Finds the selected rows whose keys name the namespace `from`, and notes for each whether it has to stay.
    async fn find_in(&self, from: &Namespace) -> Result<Vec<MisplacedRow>, Failure> {
        let lister = self.at(from)?.consistency(Consistency::Local).build();
        let (source, target) = (self.at(from)?.build(), self.at(&self.to.namespace)?.build());
        let is_wanted = |key: &String| {
            self.options.wants(key) && ns_from_key(key).is_some_and(|(_, named, _)| named == from.as_str())
        };
        let mut rows = Vec::new();
        let starts = CANONICAL_KINDS.map(|kind| format!("{kind}/{from}"));
        for start in starts.iter().filter(|start| self.options.wants_some_of(start)) {
            let mut after = None;
            loop {
                // `true` asks for keys only. The values are then read through a quorum.
                let page = retried(|| lister.page(start, after.as_deref(), client::PAGE_ITEMS_MAX, true)).await?;
                for key in page.items.into_iter().map(|item| item.key).filter(is_wanted) {
                    let Some((kind, old)) = retried(|| read(&source, &key)).await? else { continue };
                    let new = retried(|| read(&target, &key)).await?;
                    let skip_reason = if kind.is_string() { obstacle(&old, new.as_ref()) } else { Some(IS_COLLECTION) };
                    self.count(&key)?;
                    rows.push(MisplacedRow { from: from.clone(), key, upd: old.upd, skip_reason });
                }
                after = page.next;
                if after.is_none() {
                    break;
                }
            }
        }
        Ok(rows)
    }

    /// Counts a listed row against `LIST_BYTES_MAX`.
    fn count(&self, key: &str) -> Result<(), Failure> {
        self.list_bytes.set(self.list_bytes.get() + size_of::<MisplacedRow>() + key.len());
        if self.list_bytes.get() > LIST_BYTES_MAX {
            let max = output::bytes(LIST_BYTES_MAX as u64);
            return Err(Failure::Other(format!("the list takes more than {max}: name longer prefixes, as in id/1")));
        }
        Ok(())
    }

    fn show(&self, MisplacedRow { from, key, upd, skip_reason }: &MisplacedRow) -> std::io::Result<()> {
        let org = &self.to.org;
        if self.json {
            let line = json!({ "org": org, "namespace": from, "key": key, "upd": upd, "stays": skip_reason });
            return output::print(&(escape::json_line(&line) + "\n"));
        }
        let skip_reason = skip_reason.map_or_else(String::new, |why| format!("  stays: {why}"));
        output::print(&format!("{org}/{from}  {}{skip_reason}\n", escape::one_line(key)))
    }

    async fn move_all(&self, rows: &[MisplacedRow], done: &Cell<u64>) -> Result<(), Failure> {
        let groups = rows.chunk_by(|a, b| a.from == b.from).flat_map(|rows| rows.chunks(GROUP_ROWS_MAX));
        stream::iter(groups).map(|group| self.move_group(group, done)).buffer_unordered(JOBS).try_collect().await
    }

    async fn move_group(&self, group: &[MisplacedRow], done: &Cell<u64>) -> Result<(), Failure> {
        let Some(first) = group.first() else { return Ok(()) };
        let (source, target) = (self.at(&first.from)?.build(), self.at(&self.to.namespace)?.build());
        for row in group {
            let moved = self.move_one(&source, &target, row).await;
            match moved.map_err(|error| Failure::from(error).map(|why| format!("key {:?}: {why}", row.key)))? {
                None => done.set(done.get() + 1),
                skip_reason => {
                    let row = MisplacedRow { from: row.from.clone(), key: row.key.clone(), upd: row.upd, skip_reason };
                    self.show(&row).map_err(Failure::other)?;
                }
            }
        }
        Ok(())
    }

    /// Copies the row to `target`, and deletes it from `source` unless `--copy` is given. Returns why the row stays, if it does.
    async fn move_one(
        &self,
        source: &Client,
        target: &Client,
        row: &MisplacedRow,
    ) -> Result<Option<&'static str>, client::Error> {
        let Some(old) = retried(|| source.get(&row.key)).await?.filter(|old| old.upd == row.upd) else {
            return Ok(Some(HAS_CHANGED));
        };
        // If the key has a value there already, go on only if it is the same one, as after an interrupted run.
        if let Cas::Mismatch(_) = retried(|| target.cas(&row.key, Expect::Absent, old.value.clone())).await? {
            let new = retried(|| read(target, &row.key)).await?;
            if let Some(why) = new.map_or(Some(HAS_CHANGED), |new| obstacle(&old, Some(&new))) {
                return Ok(Some(why));
            }
        }
        let is_done = self.options.copy
            || retried(|| source.del_if(&row.key, row.upd)).await?
            // An attempt whose response was lost may have deleted the row.
            || retried(|| source.get(&row.key)).await?.is_none();
        Ok((!is_done).then_some(HAS_CHANGED))
    }
}

/// Reads a key with its type. A collection that is too large to be read (status 413) is returned with an empty value, which is enough
/// because only strings are compared and moved.
async fn read(client: &Client, key: &str) -> Result<Option<(Kind, Versioned)>, client::Error> {
    match client.get_typed(key).await {
        Err(client::Error::Problem(problem)) if problem.status == 413 => match client.describe(key).await? {
            Some(found) if found.kind.is_string() => Err(client::Error::Problem(problem)),
            found => Ok(found
                .map(|Described { kind, upd, expires, .. }| (kind, Versioned { value: Bytes::new(), upd, expires }))),
        },
        read => read,
    }
}

/// Retries a step. Every step is a read or has a condition, so it is safe to repeat if its outcome is unknown.
async fn retried<T, F: Future<Output = Result<T, client::Error>>>(step: impl Fn() -> F) -> Result<T, client::Error> {
    for _ in 1..TRIES_MAX {
        match step().await {
            Err(client::Error::Problem(problem)) if matches!(problem.status, 429 | 503 | 504) => {
                tokio::time::sleep(PAUSE).await;
            }
            ended => return ended,
        }
    }
    step().await
}
