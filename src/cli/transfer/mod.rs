//! `import` and `export`: copy keys between a Redis and a shard. Both speak RESP, the Redis protocol, so one mechanism serves both
//! directions.
//!
//! ```text
//!   pass: SCAN ────────┐               ┌─ fetch: DUMP ─► record ─┐          ┌─ SET, RESTORE
//!                      ├─► workers ────┤                         ├─ writer ─┤
//!   events ─► backlog ─┘               └─ pages: HSCAN, … ───────┘    ▲     └─ staging: HSET, …, RENAME
//!                                                   file ─► record ───┘
//! ```
//!
//! A *pass* scans all keys of a server once, and hands them to *workers*, which copy them. With `--follow`, keyspace notifications
//! (`events`) add the changed keys to a *backlog*. A value is copied whole, or if it is large, read in `pages` and assembled under a
//! temporary key (`staging`). `file` reads an RDB file instead of a server.
//!
//! `follow` schedules passes and drains the backlog, `fingerprint` compares values, `checkpoint` resumes a run, and `tally` counts keys and
//! lists problems. A `server` has an `address`, and a `link` is a connection to it. All of it runs on one task.
//! `health` finds whether a server can be trusted to have all data, and `inspection` whether a file can.

mod address;
mod backlog;
mod checkpoint;
mod events;
mod fetch;
mod file;
mod fingerprint;
mod follow;
mod health;
mod inspection;
mod link;
mod pages;
mod pass;
mod record;
mod server;
mod staging;
mod tally;
mod tls;
mod url;
mod worker;
mod writer;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use outrigger::clock::OsClock;
use serde_json::json;

use self::address::Address;
use self::checkpoint::Checkpoints;
use self::events::Subscription;
use self::file::{FUNCTIONS_WARNING, RdbFile};
use self::follow::Follow;
use self::pass::Task;
use self::server::{NODE_DATABASES, Server};
use self::tally::TransferReport;
use self::tls::TlsOptions;
use self::worker::Endpoints;
use self::writer::Destination;
use super::failure::Failure;
use super::global::Global;
use super::output::{self, count};
use super::progress;

/// If the clocks of the two ends differ by more, the user is warned.
const CLOCKS_APART_MILLIS_MAX: u64 = 2000;

/// Copy the keys of a Redis, a Valkey or an RDB file into a shard
///
/// All databases, types and times to live are copied. Database n goes to the namespace NS.n. Keys of the same name are replaced. Each key
/// that cannot be copied is listed with the reason, and the exit status is 1. After an interruption, the same command resumes.
#[derive(Debug, Args)]
#[command(after_help = "\
EXAMPLES
  outrigger --org acme --ns web import redis://cache:6379 --check
  outrigger --org acme --ns web import rediss://cache:6379 --follow
  outrigger --org acme --ns web import dump.rdb")]
pub(super) struct Import {
    /// An RDB file, or redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE], rediss://… or unix:///PATH [the password also: REDISCLI_AUTH]
    #[arg(value_name = "URL|FILE")]
    source: String,
    #[command(flatten)]
    options: TransferOptions,
}

/// Copy the keys of a shard to a Redis or Valkey
///
/// All databases, types and times to live are copied. The namespace NS.n goes to database n. Keys of the same name are replaced. Each key
/// that cannot be copied is listed with the reason, and the exit status is 1. After an interruption, the same command resumes.
#[derive(Debug, Args)]
#[command(after_help = "\
EXAMPLES
  outrigger --org acme --ns web export redis://cache:6379
  outrigger --org acme --ns web export redis://cache:6379 --follow --delete")]
pub(super) struct Export {
    /// redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE], rediss://… or unix:///PATH [the password also: REDISCLI_AUTH]
    #[arg(value_name = "URL")]
    target: String,
    #[command(flatten)]
    options: TransferOptions,
}

#[derive(Debug, Args)]
struct TransferOptions {
    /// Copy nothing; rehearse the run on both sides, list what would not fit, and count what --delete would remove
    #[arg(long)]
    check: bool,
    /// Keep copying what changes until Ctrl-C or SIGTERM; then compare both sides, and copy what differs
    #[arg(long)]
    follow: bool,
    /// Delete the keys that only the target has
    #[arg(long)]
    delete: bool,
    /// Let --delete empty a database of the target because the source has no keys in it, even if the source has lost them in a restart
    #[arg(long, requires = "delete")]
    allow_empty: bool,
    /// Copy from a source that is out of date, such as a replica that has lost its primary
    #[arg(long, conflicts_with_all = ["follow", "delete"])]
    allow_stale: bool,
    /// Start from the beginning instead of resuming an interrupted run
    #[arg(long)]
    restart: bool,
    #[command(flatten)]
    tls: TlsOptions,
    /// Extra arguments are accepted here and refused later: the parser's own error would print them, and they may hold a password.
    #[arg(hide = true)]
    surplus: Vec<String>,
}

impl Import {
    pub(super) fn follows(&self) -> bool {
        self.options.follows()
    }

    pub(super) async fn run(self, global: &Global) -> Result<(), Failure> {
        let (path, options) = (PathBuf::from(&self.source), self.options.checked()?);
        // A mistyped URL may hold a password, so it must not be printed as the name of a file.
        if self.source.contains("://") || self.source.contains([':', '@', '=']) && !path.exists() {
            let source = Address::of_url(&self.source, &options.tls)?;
            return Box::pin(options.between(source, Address::of_node(global)?, global)).await;
        }
        if options.follow || options.delete {
            return Err(Failure::Usage("--follow and --delete need a running server, not a file".to_owned()));
        }
        let to = options.destination(Address::of_node(global)?, global).await?;
        let allows_stale = options.allow_stale;
        let opening = tokio::task::spawn_blocking(move || RdbFile::open(&path, allows_stale));
        let file = progress::show(|| "checking the file".to_owned(), opening).await.map_err(Failure::other)??;
        // Resume an interrupted import of the same file, in all databases, unless --restart was given.
        let checkpoints = Checkpoints::load(&to, Some(file.identity.clone()), |_| true, !options.restart).await?;
        let clock = OsClock::shared();
        let read = || format!("{} % of the file", 100 * file.offset.get() / file.bytes.max(1));
        let line = || format!("{}; {}", done(&to, clock.monotonic()), read());
        progress::show(line, Box::pin(file.import(&to, &checkpoints))).await?;
        checkpoints.remove().await?;
        if !options.check {
            to.server.confirm_kept(&to.server.at_start).await?;
        }
        options.report_outcome(&to, &checkpoints, clock.monotonic(), global)
    }
}

impl Export {
    pub(super) fn follows(&self) -> bool {
        self.options.follows()
    }

    pub(super) async fn run(self, global: &Global) -> Result<(), Failure> {
        let options = self.options.checked()?;
        Box::pin(options.between(Address::of_node(global)?, Address::of_url(&self.target, &options.tls)?, global)).await
    }
}

impl TransferOptions {
    fn follows(&self) -> bool {
        self.follow && !self.check
    }

    /// Refuses surplus arguments, without printing them.
    fn checked(&self) -> Result<&Self, Failure> {
        let surplus =
            || Failure::Usage("want one URL or file; the other end is the shard of --org and --ns".to_owned());
        self.surplus.is_empty().then_some(self).ok_or_else(surplus)
    }

    /// Connects to the target, and warns of its limits.
    async fn destination(&self, address: Address, global: &Global) -> Result<Destination, Failure> {
        let (server, tally) = (Server::open(address).await?, TransferReport::new(global.client.json));
        if server.at_start.is_in_cluster() {
            return Err(Failure::Other(format!("{} is part of a Redis Cluster; want a single server", server.name())));
        }
        if server.at_start.is_replica() {
            let why = "is a replica, which is read-only or loses what is written with its next sync; name the primary";
            return Err(Failure::Other(format!("{} {why}", server.name())));
        }
        if self.check && server.element_bytes_max.is_none() {
            tally.warn_once(&format!(
                "{} does not allow CONFIG GET, so the sizes of values are not checked",
                server.name()
            ));
        }
        if server.evicts {
            tally.warn_once(&format!("{} evicts keys when it is full, those that were copied too", server.name()));
        }
        Ok(Destination { server, report: tally, is_dry_run: self.check })
    }

    /// Runs a transfer between two servers.
    async fn between(&self, source: Address, target: Address, global: &Global) -> Result<(), Failure> {
        let database = source.database.or(target.database);
        let (source, to) = (Server::open(source).await?, self.destination(target, global).await?);
        let endpoints = &Endpoints {
            source,
            target: to,
            database,
            allows_empty: self.allow_empty,
            allows_stale: self.allow_stale,
            backlog: self.follows().then(RefCell::default),
            clock: OsClock::shared(),
        };
        Box::pin(self.confirm_source(endpoints)).await?;
        let keys = Box::pin(self.preflight(endpoints)).await?;
        if !self.check {
            self.refuse_emptying(endpoints).await?;
        } else if let Err(failure) = Box::pin(Subscription::rehearse(endpoints, self.follow)).await {
            if self.follow {
                return Err(failure);
            }
            endpoints.target.report.warn_once(&format!("with --follow this would fail: {}", failure.message()));
        }
        // `--follow` does not resume: it has missed the changes since the earlier run, so it compares all keys.
        let (source, resumes) = (endpoints.source.identity.clone(), !self.restart && !self.follow);
        let checkpoints =
            &Checkpoints::load(&endpoints.target, source, |database| endpoints.includes_database(database), resumes)
                .await?;
        let line = || format!("{}; the source has {keys}", done(&endpoints.target, endpoints.clock.monotonic()));
        if let Some(backlog) = &endpoints.backlog {
            let follow = Follow::new(endpoints, backlog, checkpoints, self.delete);
            progress::show(|| follow.status(line), Box::pin(follow.run())).await?;
        } else {
            let task = if self.follow { Task::Rehearse } else { Task::Copy };
            progress::show(line, Box::pin(pass::run(endpoints, task, Some(checkpoints)))).await?;
            // A run that fails from here on has to be repeated from the start.
            checkpoints.remove().await?;
            endpoints.confirm_source(&endpoints.source.health().await?)?;
            if !self.check {
                endpoints.target.server.confirm_kept(&endpoints.target.server.at_start).await?;
                self.refuse_emptying(endpoints).await?;
            }
            if self.delete || self.follow {
                // A second pass finds the target's keys that the source lacks.
                let spared_databases =
                    if self.delete { &BTreeSet::new() } else { &checkpoints.databases_with_other_data };
                let sweep = Task::Sweep { spared_databases, reports_undeleted: true, deletes_after_restart: false };
                let line = || format!("{} {}", count(endpoints.target.report.deleted.get(), "key"), self.deleted());
                progress::show(line, Box::pin(pass::run(endpoints, sweep, None))).await?;
                let target = &endpoints.target.server;
                target.fail_if(target.health().await?.replacement_since(&target.at_start))?;
            }
        }
        let outcome = self.report_outcome(&endpoints.target, checkpoints, endpoints.clock.monotonic(), global);
        if self.check {
            self.refuse_emptying(endpoints).await?;
            check_room(&endpoints.target)?;
        }
        outcome
    }

    fn deleted(&self) -> &'static str {
        if self.check { "would be deleted" } else { "deleted" }
    }

    /// Refuses a source that is out of date, or has less than the options need.
    async fn confirm_source(&self, Endpoints { source, target, database, .. }: &Endpoints) -> Result<(), Failure> {
        if let Some(database) = database.filter(|database| !source.has_database(*database)) {
            return Err(Failure::Other(format!("{} has no database {database}", source.name())));
        }
        if source.at_start.is_partial() {
            let part = format!("{} has only its part of a Redis Cluster's keys", source.name());
            if self.follow || self.delete {
                return Err(Failure::Other(format!("{part}, so --follow and --delete cannot be used")));
            }
            target.report.warn_once(&format!("{part}: import from each primary"));
        }
        let staleness = source.staleness(&source.at_start);
        if self.allow_stale {
            if let Some(why) = staleness {
                target.report.warn_once(&format!("{} {why}, so keys may be missing", source.name()));
            }
            Ok(())
        } else if self.follows() && !self.delete {
            // It is confirmed before the last comparison.
            source.fail_if(staleness)
        } else {
            let advice = if self.follow || self.delete { "" } else { ". --allow-stale copies what it has" };
            source.confirm_current().await.map_err(|failure| failure.with(advice))
        }
    }

    /// Refuses a `--delete` that would empty a database: a wrong name looks the same as an empty source.
    async fn refuse_emptying(&self, endpoints: &Endpoints) -> Result<(), Failure> {
        if !self.delete || self.allow_empty {
            return Ok(());
        }
        let (source, target) = (&endpoints.source, &endpoints.target.server);
        for (database, keys) in Box::pin(target.key_counts()).await? {
            let is_moved = endpoints.includes_database(database) && source.has_database(database);
            if is_moved && !source.has_keys(database).await? && target.has_keys(database).await? {
                return Err(Failure::Other(format!(
                    "database {database} of {} is empty, so --delete would remove all that {} has in it: {}. Check --org, --ns and \
                     the URL, whose database counts for both sides. If this is meant, add --allow-empty",
                    source.name(),
                    target.name(),
                    count(keys, "key")
                )));
            }
        }
        Ok(())
    }

    /// Warns of what will not be copied as it is. Returns how many keys there are to move.
    async fn preflight(&self, endpoints: &Endpoints) -> Result<u64, Failure> {
        let Endpoints { source, target: Destination { server: target, report: tally, .. }, .. } = endpoints;
        if source.is_outrigger && endpoints.database.is_none() {
            warn_of_forbidden_databases(source, tally).await;
        }
        if self.follow || self.delete {
            for database in target.key_counts().await?.into_keys() {
                if endpoints.includes_database(database) && !source.has_database(database) {
                    tally
                        .warn_once(&format!("the source has no database {database}, so the target's is left as it is"));
                }
            }
        }
        if source.evicts && source.at_start.info.number("evicted_keys") > Some(0) {
            tally.warn_once(&format!(
                "{} evicts keys when it is full, so it may lack some that were written",
                source.name()
            ));
        }
        // `clock_offset_millis` is how far a server's clock is ahead of this machine's.
        let apart = source.clock_offset_millis.abs_diff(target.clock_offset_millis);
        if apart > CLOCKS_APART_MILLIS_MAX {
            let seconds = apart / 1000;
            tally.warn_once(&format!(
                "the two clocks are {seconds} s apart, so keys will live that much longer or shorter"
            ));
        }
        if !source.link().ask(&[b"FUNCTION", b"LIST"]).await?.items().is_empty() {
            tally.warn_once(FUNCTIONS_WARNING);
        }
        let mut moved = 0;
        for (database, keys) in source.key_counts().await? {
            if endpoints.includes_database(database) {
                moved += keys;
            } else {
                let keys = count(keys, "key");
                tally.warn_once(&format!("database {database} stays behind with {keys}, as the URL names another"));
            }
        }
        // This fails if the keys may not be listed.
        if moved == 0 && !source.has_keys(endpoints.database.unwrap_or(0)).await? {
            tally.warn_once(&format!("the source is empty: {} has no keys to copy", source.name()));
        }
        Ok(moved)
    }

    /// Prints the summary. Fails if this run, or the one that it resumed, left keys out.
    fn report_outcome(
        &self,
        to: &Destination,
        earlier: &Checkpoints<'_>,
        took: Duration,
        global: &Global,
    ) -> Result<(), Failure> {
        let TransferReport { copied, bytes, deleted, expired, existing, compared, repaired, problems, .. } = &to.report;
        if global.client.json {
            output::print_json(&json!({
                "copied": copied.get(), "bytes": bytes.get(), "deleted": deleted.get(), "expired": expired.get(),
                "existing": existing.get(), "compared": compared.get(), "repaired": repaired.get(),
                "problems": problems.get(), "seconds": took.as_secs_f64(),
            }))
        } else {
            output::print_line(&self.summary(to, took))
        }
        // A closed pipe must not hide a failure from the exit status.
        .or_else(|failure| if matches!(failure, Failure::PipeClosed) { Ok(()) } else { Err(failure) })?;
        let keys = count(problems.get(), "key");
        match problems.get() {
            0 if earlier.had_problems() => Err("the earlier run has left keys out; --check lists them".to_owned()),
            0 => Ok(()),
            _ if self.check && self.follow => Err(format!("the two sides would differ in {keys}")),
            _ if self.check => Err(format!("{keys} would be left out")),
            _ if self.follow => Err(format!("the two sides differ in {keys}, listed above")),
            _ => Err(format!("{keys} did not arrive, listed above")),
        }
        .map_err(Failure::Other)
    }

    fn summary(&self, to: &Destination, took: Duration) -> String {
        let tally = &to.report;
        let mut line = match (self.follows(), tally.problems.get()) {
            (false, _) => done(to, took),
            (true, 0) => format!("both sides are equal: {} compared", count(tally.compared.get(), "key")),
            (true, _) => format!("{} compared", count(tally.compared.get(), "key")),
        };
        for (counter, what) in [
            (&tally.repaired, "copied again by the comparison"),
            (&tally.deleted, self.deleted()),
            (&tally.expired, "had expired"),
            (&tally.existing, "would be replaced"),
        ] {
            if counter.get() > 0 || self.check && self.delete && what == self.deleted() {
                line += &format!("; {} {what}", counter.get());
            }
        }
        line
    }
}

/// A node does not count the databases that the caller may not read.
async fn warn_of_forbidden_databases(node: &Server, report: &TransferReport) {
    let (mut link, mut forbidden) = (node.link(), Vec::new());
    for database in 1..NODE_DATABASES {
        link.database = database;
        let reply = link.ask(&[b"PTTL", b"-"]).await;
        if reply.as_ref().map_or_else(Failure::message, |reply| reply.error().unwrap_or_default()).contains("NOPERM") {
            forbidden.push(database.to_string());
        }
    }
    if !forbidden.is_empty() {
        report.warn_once(&format!(
            "any keys in databases {} stay behind: no access rule allows reading them",
            forbidden.join(", ")
        ));
    }
}

/// After `--check`: fails if the data alone is more than a Redis has room for. Keys that are replaced may free all that it uses.
fn check_room(Destination { server, report, .. }: &Destination) -> Result<(), Failure> {
    let room = server.memory.map(|(max, free)| if report.existing.get() == 0 { free } else { max });
    match room.filter(|room| *room < report.bytes.get()) {
        Some(room) => {
            Err(Failure::Other(format!("{} has room for {}; raise its maxmemory", server.name(), output::bytes(room))))
        }
        None => Ok(()),
    }
}

/// As in `12 keys copied, 1.2 KiB, in 3.0 s`.
fn done(Destination { report: tally, is_dry_run: is_check, .. }: &Destination, took: Duration) -> String {
    let verb = if *is_check { "would be copied" } else { "copied" };
    let (keys, bytes) = (count(tally.copied.get(), "key"), output::bytes(tally.bytes.get()));
    let mut line = format!("{keys} {verb}, {bytes}, in {:.1} s", took.as_secs_f64());
    if tally.compared.get() > 0 {
        line += &format!("; {} compared", tally.compared.get());
    }
    if tally.chunks.get() > 0 {
        line += &format!("; large values in {}", count(tally.chunks.get(), "chunk"));
    }
    line
}
