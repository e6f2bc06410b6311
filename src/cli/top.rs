//! `outrigger top`: the load and resources of all nodes, live.

use std::io::{self, IsTerminal as _};
use std::num::NonZeroU64;
use std::time::Duration;

use clap::Args;
use outrigger::client::Client;
use outrigger::cluster::status::{ClusterReport, NodeStatus, Role, Vitals};

use super::failure::Failure;
use super::inspect::render_heading;
use super::keyboard::Keyboard;
use super::output::{self, Tone, colours, paint};

/// The same interval at which nodes sample their figures.
const REFRESH_EVERY: Duration = Duration::from_secs(2);
/// A hung node must not leave its last figures on the screen.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
const CLEAR_SCREEN: &str = "\u{1b}[H\u{1b}[J";
/// The column headings. A leading `>` aligns the column to the right.
const HEADINGS: [&str; 13] = [
    "NODE", "STATE", ">UP", ">REQ/S", ">PROP/S", ">LATE/S", ">CONNS", ">CPU", ">MEMORY", ">KEYS", ">STORED", ">FREE",
    ">OUTBOX",
];

/// Show the load, memory, keys and disk of every node, refreshed every two seconds
#[derive(Debug, Args)]
#[command(after_help = "\
EXAMPLES
  outrigger top                     until q or Ctrl-C
  outrigger top -n 1                once
  outrigger top --json | jq .vitals

COLUMNS
  REQ/S    requests of that node's clients
  PROP/S   its proposals: writes and quorum reads
  LATE/S   proposals that timed out
  CONNS    connections of its clients
  CPU      100% is one core
  KEYS     in its shard files; lags by seconds, or by minutes in a large store
  STORED   the size of those files and their logs
  FREE     free space on its disk
  OUTBOX   local writes that wait for a quorum

A `-` means unknown: the node is unreachable, has just started, or is too old
to report the value.")]
pub(super) struct Top {
    /// Exit after this many tables
    #[arg(short = 'n', long, value_name = "N")]
    count: Option<NonZeroU64>,
}

impl Top {
    pub(super) async fn run(self, client: &Client, json: bool) -> Result<(), Failure> {
        let count = self.count.map_or(u64::MAX, NonZeroU64::get);
        let redraws = !json && count > 1 && io::stdout().is_terminal();
        // If the screen is redrawn and the keyboard is available, a key press can quit.
        let Some(mut keyboard) = redraws.then(Keyboard::take).flatten() else {
            return show(client, count, json, redraws).await;
        };
        tokio::select! {
            shown = show(client, count, json, redraws) => shown,
            quit = keyboard.quit() => quit,
        }
    }
}

/// Prints `count` reports, one per refresh. With `redraws`, each replaces the previous one on the screen.
async fn show(client: &Client, count: u64, json: bool, redraws: bool) -> Result<(), Failure> {
    for turn in 1..=count {
        let text = match ask(client).await {
            Ok(report) if json => serde_json::to_string(&report).map_err(Failure::other)?,
            Ok(report) => render(&report, colours()),
            // Keep going, as the user may be watching the node restart.
            Err(failure) if redraws && turn > 1 && turn < count => paint(failure.message(), Tone::Bad, colours()),
            Err(failure) => return Err(failure),
        };
        output::print(&format!("{}{text}\n", if redraws { CLEAR_SCREEN } else { "" }))?;
        if turn < count {
            tokio::time::sleep(REFRESH_EVERY).await;
        }
    }
    Ok(())
}

async fn ask(client: &Client) -> Result<ClusterReport, Failure> {
    let late = |_| Failure::Unavailable(format!("the node did not answer within {ANSWER_WITHIN:?}"));
    Ok(tokio::time::timeout(ANSWER_WITHIN, client.cluster_report()).await.map_err(late)??)
}

fn render(report @ ClusterReport { status, vitals, .. }: &ClusterReport, colours: bool) -> String {
    let rows: Vec<_> = status.nodes.iter().map(|node| row(node, vitals.get(&node.node))).collect();
    format!("{}\n{}", render_heading(report, colours), output::table(&HEADINGS, &rows, colours))
}

fn row(node: &NodeStatus, vitals: Option<&Vitals>) -> (Vec<String>, Tone) {
    let (state, tone) = match node.role {
        _ if !node.live => ("away", Tone::Bad),
        // The node is fenced: it must not vote.
        Role::Barred => ("barred", Tone::Bad),
        Role::Observer => ("observer", Tone::Plain),
        Role::Voter => ("voter", Tone::Plain),
    };
    let cells = vitals.filter(|_| node.live).map(usage_cells).unwrap_or_default();
    let cells = cells.map(|figure| figure.unwrap_or_else(|| "-".to_owned()));
    ([node.node.to_string(), state.to_owned()].into_iter().chain(cells).collect(), tone)
}

/// The cells after NODE and STATE, from a node's resource usage. `None` for a figure that it could not measure.
fn usage_cells(vitals: &Vitals) -> [Option<String>; HEADINGS.len() - 2] {
    let number = |number: u64| Some(number.to_string());
    [
        Some(uptime(vitals.uptime_s)),
        number(vitals.requests_per_s),
        number(vitals.proposals_per_s),
        number(vitals.timeouts_per_s),
        number(vitals.connections),
        vitals.cpu_percent.map(|percent| format!("{percent}%")),
        vitals.memory_bytes.map(output::bytes),
        vitals.keys.and_then(number),
        vitals.stored_bytes.map(output::bytes),
        vitals.disk_free_bytes.map(output::bytes),
        number(vitals.outbox_writes),
    ]
}

/// Formats the time in the largest unit of which it has at least two.
fn uptime(seconds: u64) -> String {
    let units = [(86_400, 'd'), (3_600, 'h'), (60, 'm')];
    let (size, unit) = units.into_iter().find(|(size, _)| seconds >= 2 * size).unwrap_or((1, 's'));
    format!("{}{unit}", seconds / size)
}
