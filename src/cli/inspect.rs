//! The commands that inspect a node or its configuration: `status`, `shards` and `check-config`.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::PathBuf;

use clap::Args;
use outrigger::client::Client;
use outrigger::cluster::membership::majority;
use outrigger::cluster::status::{
    ClusterReport, ClusterStatus, GroupStatus, NodeStatus, Role, ScrubStatus, ShardStatus,
};
use outrigger::config::{Environment, Overrides, Setup};
use outrigger::types::{NodeId, Org};

use super::change::describe_replication;
use super::failure::Failure;
use super::output::colours;
use super::output::{self, Tone, milliseconds, paint};

/// How many pinned shards `status` names.
const PINS_SHOWN_MAX: usize = 20;

/// Show the cluster as this node sees it
#[derive(Debug, Args)]
#[command(after_help = "\
EXAMPLES
  outrigger status
  watch outrigger status
  outrigger status --json | jq '.nodes[] | select(.live | not) | .node'

COLUMNS
  RTT      smoothed round-trip time to that node
  EPOCH    the voter configuration it has installed
  OPEN     shards whose files it holds open now; `outrigger shards` lists all
  PENDING  accepted frames it does not yet know to be chosen
  LAG      committed frames that it has not yet applied to its shard files
  SKEW     how far its clock is ahead of ours
  IN STEP  in sync: since they connected, the two nodes have compared the shards
           that both copy; `-` between observers, which do not compare
  VERSION  of its program; `-` if it is too old to report it, or has not yet")]
pub(super) struct Status {}

/// List this node's shards: their keys, size, latest version and replicas, and which nodes are in sync
#[derive(Debug, Args)]
#[command(after_help = "\
EXAMPLES
  outrigger shards                the shards of every org
  outrigger shards --org acme     of one org; `_` is for clients without an org
  outrigger shards --json | jq 'select(.bytes > 1000000)'")]
pub(super) struct Shards {}

/// Print the effective configuration, secrets hidden, or the first error (exit 64)
#[derive(Debug, Args)]
#[command(after_help = "\
EXAMPLES
  outrigger check-config /etc/outrigger.toml
  OUTRIGGER__NODE__NAME=b outrigger check-config /etc/outrigger.toml
                                        the environment applies, as in `serve`

Keys, certificates and tokens are read and checked, but never printed. A file
that is missing, or that this user may not read, is skipped.")]
pub(super) struct CheckConfig {
    /// The configuration file, TOML
    file: PathBuf,
}

impl Status {
    pub(super) async fn run(self, client: &Client, json: bool) -> Result<(), Failure> {
        let status = client.cluster_report().await?;
        if json {
            return output::print_json(&status);
        }
        Ok(output::print(&render_status(&status, colours()))?)
    }
}

/// The first lines of `status` and `top`: whether there is a quorum, and what is wrong.
pub(super) fn render_heading(
    ClusterReport { status, protocol_level, groups, scaling, .. }: &ClusterReport,
    colours: bool,
) -> String {
    let voting = |node: &&NodeStatus| node.live && node.role == Role::Voter && status.voters.contains(&node.node);
    let live = status.nodes.iter().filter(voting).count();
    let needed = majority(status.voters.len());
    let (quorum, tone) = match live {
        // During a change of voters, two majorities are needed. The lines below say whether they are there.
        _ if status.joint => ("changing voters", Tone::Warning),
        _ if live < needed => ("no quorum", Tone::Bad),
        _ if live < status.voters.len() => ("quorum, degraded", Tone::Warning),
        _ => ("quorum", Tone::Good),
    };
    let mut out = String::new();
    let cluster = paint(&status.cluster, Tone::Strong, colours);
    let quorum = paint(quorum, tone, colours);
    let _ = writeln!(
        out,
        "cluster {cluster}   {quorum}: {live} of {} voters live, {needed} needed   epoch {}   seen by {} ({})",
        status.voters.len(),
        status.epoch,
        status.node,
        status.version
    );
    out += &render_leaders(groups);
    out += &render_replicas(status);
    // Level 10 is the usual one. A node that has yet to join knows none.
    match protocol_level {
        Some(level @ ..=9) if status.unready.is_none() => {
            let _ = writeln!(out, "protocol level {level} (nodes from 0.5.0 on raise it to 10 once all members can)");
        }
        Some(level @ 11..) => {
            let _ = writeln!(
                out,
                "protocol level {level} (it follows the features in use, and matters only for older builds)"
            );
        }
        _ => {}
    }
    if let Some(reason) = &status.unready {
        let _ = writeln!(out, "{}", paint(&format!("not ready: {reason}"), Tone::Bad, colours));
    }
    if let Some(mismatch) = scaling.as_ref().and_then(|scaling| scaling.mismatch.as_ref()) {
        let _ = writeln!(out, "{}", paint(mismatch, Tone::Bad, colours));
    }
    for note in &status.notes {
        let _ = writeln!(out, "{}", paint(&format!("note: {note}"), Tone::Warning, colours));
    }
    for refusal in &status.refusals {
        let _ = writeln!(out, "{}", paint(&format!("no connection to {refusal}"), Tone::Bad, colours));
    }
    out
}

fn render_status(report @ ClusterReport { status, versions, backups, .. }: &ClusterReport, colours: bool) -> String {
    let mut out = render_heading(report, colours);
    let version = |node: &NodeStatus| if node.me { Some(&status.version) } else { versions.get(&node.node) };
    let rows: Vec<_> = status.nodes.iter().map(|node| node_row(node, version(node), status)).collect();
    // A leading `>` aligns a column to the right.
    let heads = [
        "NODE",
        "LIVE",
        "ROLE",
        "STORAGE ID",
        "ADDRESS",
        ">RTT",
        ">EPOCH",
        ">OPEN",
        ">PENDING",
        ">LAG",
        ">SKEW",
        "IN STEP",
        "VERSION",
    ];
    let _ = write!(out, "\n{}", output::table(&heads, &rows, colours));
    let counts = status.decisions;
    let _ = writeln!(
        out,
        "\nthis node: shards open {}, frames pending {}; proposals: {} accepted, {} rejected, {} timed out",
        status.open_shards, status.pending_frames, counts.accept, counts.reject, counts.timeout
    );
    out += &render_scrub(&status.scrub);
    if let Some(backups) = backups {
        let ago = |seconds| format!("{} ago", humantime::format_duration(std::time::Duration::from_secs(seconds)));
        let _ = writeln!(out, "last backup: {}", backups.last_backup_age_s.map_or_else(|| "none yet".to_owned(), ago));
    }
    let outbox = status.outbox;
    if let Some(oldest_ms) = outbox.oldest_ms {
        let oldest = humantime::format_duration(std::time::Duration::from_secs(oldest_ms / 1_000));
        let (entries, bytes) = (outbox.entries, output::bytes(outbox.bytes));
        let _ = writeln!(out, "outbox: {entries} local writes ({bytes}) wait for a quorum, the oldest for {oldest}");
    }
    out
}

/// How many of the clients' groups each voter leads, as far as the node knows.
fn render_leaders(groups: &[GroupStatus]) -> String {
    let (mut counts, of_clients) = (BTreeMap::<_, usize>::new(), groups.iter().filter(|group| group.number > 0));
    of_clients
        .clone()
        .filter_map(|group| group.leader.as_ref())
        .for_each(|leader| *counts.entry(leader).or_default() += 1);
    let counts: Vec<_> = counts.iter().map(|(leader, count)| format!("{leader} leads {count}")).collect();
    if counts.is_empty() {
        String::new()
    } else {
        format!("{} groups of shards: {}\n", of_clients.count(), counts.join(", "))
    }
}

/// When this node's files were last scrubbed, and what is wrong with them.
fn render_scrub(scrub: &ScrubStatus) -> String {
    let last = scrub.last_pass.map_or_else(|| "not yet".to_owned(), |at| format!("all shards since {}", moment(at)));
    let progress =
        if scrub.running { format!("; {} of {} shards read now", scrub.done, scrub.shards) } else { String::new() };
    // Describe the problems that remain. The 0 leaves out the shards that could not be compared.
    let wrong = super::scrub::remaining_problems(scrub, 0).map_or_else(String::new, |wrong| format!("; {wrong}"));
    format!("scrubbed: {last}{progress}, {} rows set right{wrong}\n", scrub.mended)
}

fn moment(unix_seconds: i64) -> String {
    let since = std::time::Duration::from_secs(u64::try_from(unix_seconds).unwrap_or(0));
    humantime::format_rfc3339_seconds(std::time::UNIX_EPOCH + since).to_string()
}

/// The replication factor and the pinned shards. Empty if all voters replicate all shards.
fn render_replicas(status: &ClusterStatus) -> String {
    let mut out = String::new();
    if status.replication_factor.is_some() {
        let _ = writeln!(out, "{}", describe_replication(status));
    }
    for pin in status.pins.iter().take(PINS_SHOWN_MAX) {
        let nodes: Vec<&str> = pin.nodes.iter().map(NodeId::as_str).collect();
        let _ = writeln!(out, "{} is pinned to {}", pin.shard(), nodes.join(", "));
    }
    let more = status.pins.len().saturating_sub(PINS_SHOWN_MAX);
    if more > 0 {
        let _ = writeln!(out, "and {more} more shards are pinned (`outrigger status --json` has all)");
    }
    out
}

fn node_row(node: &NodeStatus, version: Option<&String>, status: &ClusterStatus) -> (Vec<String>, Tone) {
    let voters = &status.voters;
    let is_compared = !node.me && (voters.contains(&node.node) || voters.contains(&status.node));
    let tone = match (node.live, node.role) {
        (false, _) => Tone::Bad,
        (true, Role::Barred) => Tone::Warning,
        (true, Role::Voter | Role::Observer) => Tone::Plain,
    };
    let name = if node.me { format!("{} (this)", node.node) } else { node.node.to_string() };
    let role = match node.role {
        Role::Voter => "voter",
        // The node's name is among the voters, but its disk has no vote yet.
        Role::Observer if voters.contains(&node.node) => "joining",
        Role::Observer => "observer",
        Role::Barred => "barred",
    };
    let cells = vec![
        name,
        yes(node.live),
        role.to_owned(),
        shown(node.storage_id),
        shown(node.address.as_ref()),
        node.round_trip_us.map_or_else(dash, |us| milliseconds(us as f64)),
        shown(node.epoch),
        shown(node.open_shards),
        shown(node.pending_frames),
        shown(node.lag_frames),
        node.clock_skew_us.map_or_else(dash, |us| milliseconds(us as f64)),
        if is_compared { yes(node.in_step) } else { dash() },
        shown(version),
    ];
    (cells, tone)
}

fn yes(is: bool) -> String {
    if is { "yes" } else { "no" }.to_owned()
}

fn dash() -> String {
    "-".to_owned()
}

fn shown(value: Option<impl ToString>) -> String {
    value.map_or_else(dash, |value| value.to_string())
}

impl Shards {
    pub(super) async fn run(self, client: &Client, org: Option<&str>, json: bool) -> Result<(), Failure> {
        let org = org.map(Org::parse).transpose()?;
        let shards = client.shards(org.as_ref()).await?;
        if !json {
            return Ok(output::print(&render_shards(&shards))?);
        }
        let mut lines = String::new();
        for shard in &shards {
            lines += &serde_json::to_string(shard).map_err(Failure::other)?;
            lines.push('\n');
        }
        Ok(output::print(&lines)?)
    }
}

fn render_shards(shards: &[ShardStatus]) -> String {
    let row = |shard: &ShardStatus| {
        let cells = vec![
            shard.org.clone(),
            shard.namespace.clone(),
            shard.keys.to_string(),
            output::bytes(shard.bytes),
            shard.tombstones.to_string(),
            shard.scrubbed.map_or_else(dash, moment),
            shard.last_upd.to_string(),
            names(&shard.replicas),
            names(&shard.in_step),
        ];
        (cells, Tone::Plain)
    };
    let rows: Vec<_> = shards.iter().map(row).collect();
    let heads =
        ["ORG", "NAMESPACE", ">KEYS", ">SIZE", ">TOMBSTONES", "SCRUBBED", ">LAST UPD", "REPLICAS", "IN STEP WITH"];
    output::table(&heads, &rows, colours())
}

fn names(nodes: &[NodeId]) -> String {
    let names: Vec<&str> = nodes.iter().map(NodeId::as_str).collect();
    if names.is_empty() { dash() } else { names.join(" ") }
}

impl CheckConfig {
    pub(super) fn run(&self) -> Result<(), Failure> {
        let environment = Environment::of_process();
        let setup = Setup::load(Some(&self.file), &environment, Overrides::default())?;
        setup.check_files().map_err(Failure::Configuration)?;
        for warning in setup.memory_warning(&environment).into_iter().chain(setup.unused_entry_warnings()) {
            tracing::warn!("{warning}");
        }
        Ok(output::print(&setup.to_toml())?)
    }
}
