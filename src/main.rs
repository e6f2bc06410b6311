//! The `outrigger` program. This file has the life cycle of `serve`: read the configuration, start the node, wait for a signal, drain.

mod allocator;
mod cli;

use std::process::ExitCode;
use std::time::Duration;

use futures_util::future::{FutureExt as _, LocalBoxFuture};
use outrigger::config::Setup;
use outrigger::node::{Node, SetupReader};
use rustix::process::{Resource, Rlimit, Signal, getrlimit, setrlimit};
use tracing::{error, info, warn};

use cli::lock::watchdog;
use cli::workers::workers;
use cli::{Failure, Signals};

/// The pause before a node starts over, so that a disk that fails again and again does not keep the other nodes busy.
const START_OVER_PAUSE: Duration = Duration::from_secs(2);
/// How long a node may take to finish what is in flight before the process ends all the same.
const DRAIN_WITHIN: Duration = Duration::from_secs(20);

fn main() -> ExitCode {
    // `outrigger lock` starts this program a second time, under another name, as the watchdog of its command.
    if watchdog::is_this_process() {
        watchdog::run();
        return ExitCode::SUCCESS;
    }
    // Makes SQLite allocate from jemalloc too. This must come before any use of SQLite.
    allocator::install_in_sqlite();
    let command_line = cli::parse();
    let outcome = match command_line.serve() {
        Some(serve) => {
            let (reader, exit_with_parent) = (serve.reader(), serve.exit_with_parent);
            serve.configuration().and_then(|setup| {
                setup.memory_max.into_iter().for_each(allocator::keep_within);
                run(serve_until_stopped(setup, reader, exit_with_parent))
            })
        }
        None => cli::run(command_line),
    };
    let status = outcome.map_or_else(Failure::report, |()| ExitCode::SUCCESS);
    cli::flush_log();
    status
}

/// Runs the future to its end on a new multi-threaded runtime.
fn run(story: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(workers()?).enable_all().build();
    let runtime = runtime.map_err(Failure::other)?;
    let outcome = runtime.block_on(story);
    // A blocking task that hangs on a broken disk must not keep a drained process alive.
    runtime.shutdown_timeout(Duration::from_secs(1));
    outcome
}

/// Raises the soft limit on open files to the hard limit. The default is low, for the sake of programs that use `select`,
/// and connections and shards together may need more.
fn raise_file_limit() {
    let held = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: held.maximum, maximum: held.maximum }) {
        warn!(%error, "cannot raise the limit of open files; many connections at once may be refused");
    }
}

/// Runs the node until it is told to stop or fails. It is restarted whenever its disk must stop voting.
async fn serve_until_stopped(setup: Setup, reader: SetupReader, exit_with_parent: bool) -> Result<(), Failure> {
    // One handler for all restarts of the node, so that a signal in the pause between two is not lost.
    let mut stop = Signals::of(&[Signal::TERM, Signal::INT])?;
    raise_file_limit();
    tokio::spawn(cli::watch_memory_limit(setup.clone()));
    let mut start = Node::builder(setup.clone()).start().boxed_local();
    while serve(start, &setup, reader.clone(), &mut stop, exit_with_parent).await? == StopCause::StartsOver {
        tokio::time::sleep(START_OVER_PAUSE).await;
        start = Node::builder(setup.clone()).starting_over().start().boxed_local();
    }
    Ok(())
}

/// Why a node stopped.
#[derive(Debug, PartialEq, Eq)]
enum StopCause {
    /// A signal came, or the parent process has gone.
    Requested,
    /// Its disk must not vote any more, or belongs to an earlier founding of the cluster. It restarts with a new disk id.
    StartsOver,
}

/// Runs the node once: awaits `start`, serves until there is a reason to stop, and drains. `reader` reads the configuration again.
async fn serve(
    start: LocalBoxFuture<'_, Result<Node, outrigger::node::Error>>,
    Setup { config, listen, backup, .. }: &Setup,
    reader: SetupReader,
    stop: &mut Signals,
    exit_with_parent: bool,
) -> Result<StopCause, Failure> {
    // With `exit_with_parent`, this future completes once the parent process has gone.
    let parent = cli::parent_gone(exit_with_parent);

    let (name, socket) = (config.node.name.clone(), config.socket.path.clone());
    let mut node = tokio::select! {
        node = start => node.map_err(|why| Failure::start(&why))?,
        _ = stop.next() => return Ok(StopCause::Requested),
    };
    let tcp = match listen.map(|address| node.listen(address)).transpose() {
        Ok(bound) => bound.map(tracing::field::display),
        Err(why) => {
            let _ = tokio::time::timeout(DRAIN_WITHIN, node.drain()).await;
            return Err(Failure::other(why));
        }
    };
    node.reload_setup_with(reader);
    let peer = node.member().peer_addr().map_or_else(|| "none".to_owned(), |addr| addr.to_string());
    info!(node = %name, socket = %socket.display(), tcp, peer, admin = %node.admin_addr(), "started");

    let mut ready = false;
    tokio::pin!(parent);
    let mut ended = StopCause::Requested;
    let failed = loop {
        tokio::select! {
            () = node.member().wait_ready(), if !ready => {
                ready = true;
                info!(node = %name, "ready");
            }
            () = node.member().wait_until_restart_needed() => {
                ended = StopCause::StartsOver;
                break None;
            }
            _ = stop.next() => break None,
            () = &mut parent => break None,
            reason = node.member().failed() => break Some(reason),
        }
    };
    if let Some(reason) = &failed {
        error!(node = %name, %reason, "failed");
    }
    info!(node = %name, "draining; a second signal ends the process at once");
    // Why the last writes may be missing from the backups. `begin_shutdown_and_finish_backups` replaces this, unless a second signal comes first.
    let mut unshipped = backup.as_ref().map(|_| "a second signal came first".to_owned());
    let is_stop_requested = ended == StopCause::Requested && failed.is_none();
    let drain = async {
        if is_stop_requested {
            // In a `StatefulSet` that is being scaled down, keep serving until the voters have changed.
            node.hand_over().await;
        }
        unshipped = node.begin_shutdown_and_finish_backups().await.err();
        tokio::time::timeout(DRAIN_WITHIN, node.drain()).await
    };
    tokio::select! {
        drained = drain => match drained {
            Ok(()) => info!(node = %name, "stopped"),
            Err(_) => warn!(node = %name, "not drained within {DRAIN_WITHIN:?}; nothing acknowledged is lost"),
        },
        _ = stop.next() => {
            warn!(node = %name, "signal while draining, ending now");
            ended = StopCause::Requested;
        }
    }
    match (failed, unshipped) {
        (Some(reason), _) => Err(Failure::Other(format!("node {name} failed: {reason}"))),
        (None, Some(why)) if ended == StopCause::Requested => Err(Failure::Timeout(format!(
            "the backups may lack the last writes of node {name}: {why}. Keep the disks until the cluster has made another backup"
        ))),
        (None, _) => Ok(ended),
    }
}
