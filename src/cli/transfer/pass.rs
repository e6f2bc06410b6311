//! One pass of an import or export over all keys of a server: `SCAN` lists them, and workers copy, compare or delete them in batches.

use std::collections::{BTreeSet, VecDeque};

use futures_util::future::try_join_all;
use tokio::sync::Mutex;

use super::checkpoint::Checkpoints;
use super::health::Info;
use super::link::Link;
use super::pages::cursor_and_texts;
use super::server::OWN_PREFIX;
use super::worker::{Endpoints, Worker};
use super::writer::{BATCH_KEYS_MAX, WORKERS};
use crate::cli::failure::Failure;
use crate::cli::wire::{Frame, decimal_arg};

/// The `COUNT` of each `SCAN`. A little below the batch size, since a reply (a *page*) may have a few more keys and should still be one
/// batch.
const SCAN_COUNT: usize = BATCH_KEYS_MAX - 12;

/// What a pass does with each key.
#[derive(Clone, Copy)]
pub(super) enum Task<'a> {
    Copy,
    /// For `--check --follow`: rehearses its copy, its comparison and its deletion.
    Rehearse,
    /// Copies it if it differs.
    Reconcile,
    /// Copies it if it differs, and reports it as a problem if it still differs.
    Verify,
    /// Deletes a key of the target if the source does not have it.
    Sweep {
        /// The databases in which nothing is deleted.
        spared_databases: &'a BTreeSet<u64>,
        /// Whether a key that is not deleted is listed as a problem.
        reports_undeleted: bool,
        /// Whether it deletes after the source has restarted with data, which may be older than the target's.
        deletes_after_restart: bool,
    },
}

struct KeyBatch {
    database: u64,
    /// The cursor of the `SCAN` call that returned these keys.
    position: u64,
    keys: Vec<Vec<u8>>,
}

/// Lists the keys of one database after the other. All workers share it.
struct Scanner<'a> {
    link: Link<'a>,
    /// The databases that have pages left, with their cursors.
    databases: VecDeque<(u64, u64)>,
    /// The keys of the last page that have not been handed out yet.
    page: KeyBatch,
    /// How many keys the server has listed.
    listed: u64,
}

impl Scanner<'_> {
    async fn next(&mut self) -> Result<Option<KeyBatch>, Failure> {
        while self.page.keys.is_empty() {
            let Some((database, position)) = self.databases.pop_front() else { return Ok(None) };
            self.link.database = database;
            let reply = self.link.ask(&[b"SCAN", &decimal_arg(&position), b"COUNT", &decimal_arg(&SCAN_COUNT)]).await?;
            if let Some(line) = reply.error() {
                return Err(self.link.step_failure(line).into_failure());
            }
            let page = cursor_and_texts(reply).and_then(|(next, keys)| Frame::Text(next).number().zip(Some(keys)));
            let (next, mut keys): (u64, _) =
                page.ok_or_else(|| self.link.unexpected("SCAN", &Frame::Nil).into_failure())?;
            if next != 0 {
                self.databases.push_front((database, next));
            }
            self.listed += keys.len() as u64;
            // Skip the keys that the transfer itself keeps while it runs.
            keys.retain(|key| !key.starts_with(OWN_PREFIX.as_bytes()));
            self.page = KeyBatch { database, position, keys };
        }
        let keys = self.page.keys.split_off(self.page.keys.len().saturating_sub(BATCH_KEYS_MAX));
        Ok(Some(KeyBatch { keys, ..self.page }))
    }
}

/// Does `task` for every key. `endpoints` holds the source and the target. A sweep scans the target, and other tasks scan
/// the source. With `checkpoints`, the pass resumes from the saved cursors and records its progress.
pub(super) async fn run(
    endpoints: &Endpoints,
    task: Task<'_>,
    checkpoints: Option<&Checkpoints<'_>>,
) -> Result<(), Failure> {
    let server = if matches!(task, Task::Sweep { .. }) { &endpoints.target.server } else { &endpoints.source };
    let mut databases = VecDeque::new();
    for database in server.key_counts().await?.into_keys() {
        // There is no need to scan a database in which keys would be neither deleted nor listed.
        let is_idle = matches!(task, Task::Sweep { spared_databases, reports_undeleted: false, .. } if spared_databases.contains(&database));
        if endpoints.includes_database(database) && !is_idle && endpoints.source.has_database(database) {
            databases.push_back((database, checkpoints.map_or(0, |checkpoints| checkpoints.position(database))));
        }
    }
    let page = KeyBatch { database: 0, position: 0, keys: Vec::new() };
    let mut link = server.listing_link();
    let before = if server.is_outrigger {
        Info::default()
    } else {
        Info::ask(&mut link, &["server", "persistence", "keyspace"]).await?
    };
    let from_start = databases.iter().filter(|(_, cursor)| *cursor == 0);
    let counted: u64 = from_start.filter_map(|(database, _)| before.keys_without_expiry(*database)).sum();
    let scanner = Mutex::new(Scanner { link, databases, page, listed: 0 });
    try_join_all((0..WORKERS).map(|_| Box::pin(work(endpoints, &scanner, task, checkpoints)))).await?;
    let Scanner { mut link, listed, .. } = scanner.into_inner();
    if listed < counted && Info::ask(&mut link, &["server", "persistence"]).await?.is_unwritten_since(&before) {
        // A run that resumed would not count the keys, and so succeed.
        if let Some(checkpoints) = checkpoints {
            Box::pin(checkpoints.remove()).await?;
        }
        let advice = "name the server itself instead of a proxy, and a user who may see all keys";
        return Err(Failure::Other(format!(
            "{} has at least {counted} keys, but SCAN lists {listed}; {advice}",
            server.name()
        )));
    }
    Ok(())
}

/// One worker's loop: takes batches from the shared scanner until none is left.
async fn work(
    endpoints: &Endpoints,
    scanner: &Mutex<Scanner<'_>>,
    task: Task<'_>,
    checkpoints: Option<&Checkpoints<'_>>,
) -> Result<(), Failure> {
    let mut worker = Worker::new(endpoints);
    loop {
        let next = scanner.lock().await.next().await?;
        let Some(KeyBatch { database, position, keys }) = next else { return Ok(()) };
        let noted = checkpoints.map(|checkpoints| (checkpoints, checkpoints.begin(database, position)));
        worker.select(database);
        Box::pin(carry_out(endpoints, &mut worker, task, database, keys)).await?;
        if let Some((checkpoints, batch)) = noted {
            checkpoints.end(batch, &mut worker.writer.link).await?;
        }
    }
}

/// Does `task` for one batch of keys.
async fn carry_out(
    endpoints: &Endpoints,
    worker: &mut Worker<'_>,
    task: Task<'_>,
    database: u64,
    keys: Vec<Vec<u8>>,
) -> Result<(), Failure> {
    let (tally, count) = (&endpoints.target.report, keys.len());
    match task {
        Task::Copy => worker.copy(keys).await?,
        Task::Rehearse => {
            let mut keys = keys;
            worker.copy(keys.clone()).await?;
            keys.retain(|key| !tally.has_problem(database, key));
            worker.writer.rehearse_deletion(&keys).await?;
            worker.differing(keys).await?;
        }
        Task::Reconcile => {
            let differing = worker.differing(keys).await?;
            worker.copy(differing).await?;
            tally.compared.add(count);
        }
        Task::Verify => {
            let mut differing = worker.differing(keys).await?;
            worker.copy(differing.clone()).await?;
            differing.retain(|key| !tally.has_problem(database, key));
            tally.repaired.add(differing.len());
            for key in worker.differing(differing).await? {
                tally.problem(database, &key, "it differs, though it was just copied; is either side still written?");
            }
            tally.compared.add(count);
        }
        Task::Sweep { spared_databases, reports_undeleted, deletes_after_restart } => {
            let extra = worker.only_on_target(keys).await?;
            if extra.is_empty() {
                return Ok(());
            }
            let is_kept = spared_databases.contains(&database) || !worker.may_delete(deletes_after_restart).await?;
            if !is_kept && endpoints.target.is_dry_run {
                worker.writer.rehearse_deletion(&extra).await?;
                tally.deleted.add(extra.len());
            } else if !is_kept {
                // Copying a key that the source lacks deletes it on the target. If the source has it again by now, it is copied instead.
                worker.copy(extra).await?;
            } else if reports_undeleted {
                let why = match spared_databases.contains(&database) {
                    true => "only the target has it; --delete removes it",
                    false => {
                        "only the target has it, but the source may have lost it; a new run with --delete removes it"
                    }
                };
                for key in &extra {
                    tally.problem(database, key, why);
                }
            }
        }
    }
    Ok(())
}
