//! `outrigger dev`: runs a cluster of real nodes on this machine.
//!
//! `layout.rs` prepares the directory: the secret, the ports, and one configuration file per node. `child.rs` starts, supervises and stops
//! the processes. This file waits until the nodes are ready, prints how to use them, and reports those that exit.
//!
//! Each node is an ordinary `serve` process, so what works here also works in production. No node is restarted automatically, because such
//! a cluster is meant for experiments with killing nodes.

mod child;
mod layout;

use std::cell::RefCell;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use outrigger::client::{Client, Health};
use rustix::process::Signal;
use tokio::net::UnixStream;

use super::failure::Failure;
use super::logging;
use super::output::{self, Tone, shell_word};
use super::progress;
use super::signals::Signals;
use child::{ChildExit, Children};
use layout::{FirstNode, Layout, NODES_MAX, NodePaths};

/// How long the nodes may take to become ready.
const READY_WITHIN: Duration = Duration::from_secs(60);
/// How often the nodes are polled for readiness.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The most characters of the "waiting for" text that are shown. It must fit on one terminal line.
const WAITING_CHARS_MAX: usize = 50;
/// How long a node may take to answer a poll.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// Run a cluster on this machine, for development and for experiments with failures
#[derive(Debug, Args)]
#[command(after_help = "\
EXAMPLES
  outrigger dev                      three nodes in ./outrigger-dev; data stays
  outrigger dev --nodes 5 --fresh    five nodes; deletes the earlier data
  outrigger dev --listen 127.0.0.1:6379              where Redis would be
  outrigger dev --nodes 1 --listen 0.0.0.0:6379      in a container
  outrigger dev --dir /tmp/demo

It prints the nodes' addresses, and commands that write to one, read from
another and kill the third. A node that exits is not restarted, but the command
to restart it is printed. Ctrl-C stops all nodes.")]
pub(super) struct Dev {
    /// How many nodes, 1 to 16 [default: as many as the directory has, else 3]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=NODES_MAX))]
    nodes: Option<u8>,
    /// The first node's port for Redis and HTTP clients, as in 0.0.0.0:6379. It is open to anyone who reaches it [default: a free one on
    /// 127.0.0.1, which the directory keeps]
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<SocketAddr>,
    /// Where to keep data, logs and sockets
    #[arg(long, default_value = "./outrigger-dev")]
    dir: PathBuf,
    /// Start with an empty cluster: deletes what an earlier `dev` put into the directory
    #[arg(long)]
    fresh: bool,
}

impl Dev {
    pub(super) async fn run(self, log: &logging::Options) -> Result<(), Failure> {
        let mut stop = Signals::of(&[Signal::INT, Signal::TERM, Signal::HUP])?;
        // The image sets this variable, and its health check asks the node there.
        let socket = std::env::var_os("OUTRIGGER__SOCKET__PATH").and_then(|path| std::path::absolute(path).ok());
        let first = FirstNode { listen: self.listen, socket };
        let layout = layout::open(&self.dir, self.nodes, self.fresh, &first, &program()?)?;
        let mut children = Children::default();
        let outcome = tokio::select! {
            ready = start(&layout, &mut children, log) => ready,
            _ = stop.next() => Err(Failure::Other("stopped before the nodes were ready".to_owned())),
        };
        let outcome = match outcome {
            Ok(()) => attend(&layout, &mut children, &mut stop).await,
            failed => failed,
        };
        // Stop the nodes gracefully. A further signal kills them.
        tokio::select! {
            () = children.stop() => {}
            _ = stop.next() => children.kill().await,
        }
        for paths in &layout.nodes {
            if let Some(how_to_stop) = stop_hint_if_running(paths).await {
                output::print_error(&format!("{} was started by hand and still runs{how_to_stop}", paths.name));
            }
        }
        outcome
    }
}

/// Starts every node and returns once all of them serve and see each other.
async fn start(layout: &Layout, children: &mut Children, log: &logging::Options) -> Result<(), Failure> {
    for paths in &layout.nodes {
        if let Some(how_to_stop) = stop_hint_if_running(paths).await {
            let at = paths.socket.display();
            return Err(Failure::Other(format!(
                "a node already answers at {at}: this cluster is running{how_to_stop}"
            )));
        }
    }
    for (index, paths) in layout.nodes.iter().enumerate() {
        children.start(index, paths, &layout.program, log)?;
    }
    let starting = layout.nodes.iter().map(|paths| format!("{} (starting)", paths.name));
    let waiting = RefCell::new(starting.collect::<Vec<_>>());
    let line = || {
        let (waiting, total) = (waiting.borrow(), layout.nodes.len());
        let shown: String = waiting.join(", ").chars().take(WAITING_CHARS_MAX).collect();
        format!("{} of {total} nodes ready, waiting for {shown}", total - waiting.len())
    };
    // Show `line` as a progress indicator while waiting. `Err(None)` stands for the timeout, whose message is built below.
    let agreed = progress::show(line, async {
        tokio::select! {
            () = wait_until_ready(layout, &waiting) => Ok(()),
            ended = children.next_ended() => Err(layout.failed_start(&ended)),
            () = tokio::time::sleep(READY_WITHIN) => Err(None),
        }
    });
    agreed.await.map_err(|failure| {
        failure.unwrap_or_else(|| {
            let shown = humantime::format_duration(READY_WITHIN);
            let logs = layout.nodes.iter().map(|paths| paths.log.display().to_string()).collect::<Vec<_>>().join(", ");
            Failure::Other(format!("not ready within {shown}: {}; see {logs}", waiting.borrow().join(", ")))
        })
    })
}

/// Polls all nodes until each serves and sees all others. Records in `waiting` which do not yet, and why.
async fn wait_until_ready(layout: &Layout, waiting: &RefCell<Vec<String>>) {
    let clients: Vec<_> =
        layout.nodes.iter().map(|paths| Client::builder(&paths.socket).answer_within(ANSWER_WITHIN).build()).collect();
    loop {
        let mut still = Vec::new();
        for (paths, client) in layout.nodes.iter().zip(&clients) {
            if let Some(reason) = not_ready_reason(client).await {
                still.push(format!("{} ({reason})", paths.name));
            }
        }
        if still.is_empty() {
            return;
        }
        waiting.replace(still);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Why a node is not ready yet, if it is not.
async fn not_ready_reason(client: &Client) -> Option<String> {
    match client.health().await {
        Err(error) if error.is_unavailable() => return Some("starting".to_owned()),
        Err(error) => return Some(error.to_string()),
        Ok(Health::Unready(reason)) => return Some(reason),
        Ok(Health::Ready | Health::Degraded(_)) => {}
    }
    let status = match client.cluster().await {
        Ok(status) => status,
        Err(error) => return Some(error.to_string()),
    };
    let unseen = status.nodes.iter().find(|node| !node.live);
    unseen.map(|node| format!("does not see {} yet", node.node))
}

/// Prints the cluster's description, then reports each node that exits, until a signal says to stop.
async fn attend(layout: &Layout, children: &mut Children, stop: &mut Signals) -> Result<(), Failure> {
    output::print(&introduction(layout, children, output::colours()))?;
    loop {
        tokio::select! {
            _ = stop.next() => return Ok(()),
            ended = children.next_ended() => {
                if let Some(paths) = layout.nodes.get(ended.index) {
                    let note = format!("{} {}; start it again: {}\n", paths.name, ended.how(), layout.start_command(paths));
                    output::print(&note)?;
                }
            }
        }
    }
}

/// The text that is printed once the cluster is ready: a table of the nodes, and commands to try.
fn introduction(layout: &Layout, children: &Children, colours: bool) -> String {
    let row = |(index, paths): (usize, &NodePaths)| {
        let pid = children.pid(index).map_or_else(|| "-".to_owned(), |pid| pid.to_string());
        let (admin, redis) = (format!("http://{}/", paths.admin), format!("redis://{}", paths.tcp));
        (vec![paths.name.clone(), pid, paths.socket.display().to_string(), admin, redis], Tone::Plain)
    };
    let rows: Vec<_> = layout.nodes.iter().enumerate().map(row).collect();
    let mut text = output::table(&["NODE", ">PID", "SOCKET", "ADMIN", "REDIS"], &rows, colours);
    let mut suggest = |comment: String, command: String| {
        text += &format!("\n{}\n{command}\n", output::paint(&format!("# {comment}"), Tone::Good, colours));
    };
    let client = |paths: &NodePaths, rest: &str| {
        let socket = shell_word(&paths.socket.display().to_string());
        format!("{} --socket {socket} {rest}", shell_word(&layout.program))
    };
    if let Some(first) = layout.nodes.first() {
        suggest(format!("write on {}", first.name), client(first, "put greeting hello"));
        let reader = layout.nodes.get(1).unwrap_or(first);
        suggest(format!("read on {}", reader.name), client(reader, "get greeting"));
        suggest("see and change keys in a web browser".to_owned(), format!("http://{}/", first.tcp));
        suggest("see the status of the cluster there".to_owned(), format!("http://{}/", first.admin));
    }
    if let Some((last, pid)) = layout.nodes.last().zip(children.pid(layout.nodes.len().saturating_sub(1))) {
        let goes_on = if layout.nodes.len() > 2 { "; the others go on" } else { "" };
        suggest(format!("kill {}{goes_on}", last.name), format!("kill -9 {pid}"));
        suggest(format!("start {} again", last.name), layout.start_command(last));
    }
    text += "\nThese commands and the Redis URLs use the shard _/default. --org and --ns, or a Redis user org/namespace, choose another.";
    for paths in layout.nodes.iter().filter(|paths| paths.is_open()) {
        text += &format!(
            "\n{} is open: anyone who reaches it may read and write everything, without a password.",
            paths.tcp
        );
    }
    if cfg!(debug_assertions) {
        text += "\nThis build is not optimised: to measure speed, build with --release.";
    }
    text + "\nCtrl-C stops all nodes.\n"
}

/// If a process answers on a node's socket, a hint on how to stop it.
async fn stop_hint_if_running(paths: &NodePaths) -> Option<String> {
    let stream = UnixStream::connect(&paths.socket).await.ok()?;
    let pid = stream.peer_cred().ok().and_then(|peer| peer.pid());
    Some(pid.map_or_else(String::new, |pid| format!("; to stop it: kill {pid}")))
}

/// The program that runs, by a path that works from anywhere.
fn program() -> Result<String, Failure> {
    let path = std::env::current_exe().map_err(|error| Failure::Other(format!("cannot find this program: {error}")))?;
    layout::utf8(&path)
}

impl Layout {
    /// The error for a node that exited before all were ready. `None` only if its index is not in the layout.
    fn failed_start(&self, ended: &ChildExit) -> Option<Failure> {
        let paths = self.nodes.get(ended.index)?;
        let mut message =
            format!("node {} {} while starting; its log, {}, ends:", paths.name, ended.how(), paths.log.display());
        for line in child::last_lines(&paths.log) {
            message += &format!("\n  {line}");
        }
        Some(Failure::Other(message))
    }

    fn start_command(&self, paths: &NodePaths) -> String {
        format!("{} serve --config {}", shell_word(&self.program), shell_word(&paths.config.display().to_string()))
    }
}
