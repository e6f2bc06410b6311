//! Carries out a change of the voters or of a shard's replicas, for `cluster` and `migrate`: requests it, retries for as long as the user
//! allows, and waits until it is in force. A status is `joint` while a change is under way, as old and new voters then decide together.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use outrigger::client::{self, Client};
use outrigger::clock::OsClock;
use outrigger::cluster::change::VoterChange;
use outrigger::cluster::status::{ClusterStatus, Role};
use outrigger::types::NodeId;

use super::failure::Failure;
use super::output::print_stderr;

/// How often the node is polled for progress.
const POLL: Duration = Duration::from_millis(200);
/// After this many polls, possible obstacles are shown.
const QUIET_POLLS: u64 = 25;
/// How many polls may go unanswered before the command gives up. The node may be restarting.
const UNANSWERED_MAX: u32 = 25;
/// The pause before a retry.
const RETRY: Duration = Duration::from_secs(1);
/// How long a majority may take to confirm that a node votes. After that, this node's own view is trusted. A node that was just started
/// takes a moment to find the others.
const CONFIRM_WITHIN: Duration = Duration::from_secs(5);

/// How long the command waits for a change.
#[derive(Debug, Args)]
pub(super) struct Wait {
    /// Return once the change has begun
    #[arg(long)]
    pub(super) no_wait: bool,
    /// Retry for this long, such as 10m, if the change is blocked by another change, a node that has not joined or a missing majority
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration, default_value = "0s", hide_default_value = true)]
    within: Duration,
}

/// Retries until the change is done or `--within` has passed.
pub(super) async fn carry_out(client: &Client, change: &VoterChange, wait: &Wait) -> Result<ClusterStatus, Failure> {
    let clock = OsClock::shared();
    let (began, mut shown) = (clock.monotonic(), None);
    loop {
        let why = match attempt(client, change, wait).await {
            Ok(now) => return Ok(now),
            Err(why) => why,
        };
        // Adding a node that votes already succeeds even without a majority, if this node's own status shows the vote.
        let known = match (&why, change) {
            (Failure::Unavailable(_), VoterChange::Add(node)) => {
                client.cluster().await.ok().filter(|now| votes(now, node) && is_live(now, node))
            }
            _ => None,
        };
        let (is_already_voter, tried_for) = (known.is_some(), clock.monotonic().saturating_sub(began));
        if let Some(now) = known.filter(|_| tried_for >= CONFIRM_WITHIN) {
            print_stderr("no majority answers; as far as this node knows, it is so already\n");
            return Ok(now);
        }
        if tried_for >= wait.within && !is_already_voter {
            return Err(why);
        }
        let text = why.message().to_owned();
        if shown.as_ref() != Some(&text) {
            print_stderr(&format!("{text}; trying again\n"));
            shown = Some(text);
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// Requests the change once and, unless `--no-wait` is given, waits until it is in force.
async fn attempt(client: &Client, change: &VoterChange, wait: &Wait) -> Result<ClusterStatus, Failure> {
    let before = client.cluster().await?;
    let begun = match change {
        VoterChange::Add(node) => client.add_voter(node).await,
        VoterChange::Remove(node) => client.remove_voter(node).await,
        VoterChange::Replace { node, with } => client.replace_voter(node, with.as_ref()).await,
        VoterChange::Factor(factor) => client.set_replication_factor(*factor).await,
        VoterChange::Move { shard, to } => client.move_shard(shard, to).await,
    };
    let why =
        if before.joint { format!("; the change that is under way: {}", obstacles(&before)) } else { String::new() };
    let (begun, before) = (begun.map_err(|error| Failure::from(error).with(&why))?, before.epoch);
    if wait.no_wait { Ok(begun) } else { wait_done(client, begun, |now| is_in_force(change, now, before)).await }
}

/// Whether the cluster is in the state that `change` asks for, whichever node started the change. Replacing a node's disk shows only in the
/// epoch, which was `before`.
fn is_in_force(change: &VoterChange, now: &ClusterStatus, before: u64) -> bool {
    match change {
        VoterChange::Add(node) => votes(now, node),
        VoterChange::Remove(node) => !now.voters.contains(node),
        VoterChange::Replace { .. } => now.epoch > before,
        VoterChange::Factor(factor) => now.replication_factor == factor.map(|factor| factor as u64),
        VoterChange::Move { shard, to } => {
            let pin = now.pins.iter().find(|pin| pin.shard() == *shard);
            let pinned: BTreeSet<&NodeId> = pin.iter().flat_map(|pin| &pin.nodes).collect();
            pinned == to.iter().collect()
        }
    }
}

/// Whether `node` is a voter with its current disk, and not with one that it has lost.
fn votes(now: &ClusterStatus, node: &NodeId) -> bool {
    let has_other_disk = now.nodes.iter().any(|known| known.node == *node && known.live && known.role != Role::Voter);
    now.voters.contains(node) && !has_other_disk
}

/// Whether `node` is live. A voter that is not may have lost its disk.
fn is_live(now: &ClusterStatus, node: &NodeId) -> bool {
    now.nodes.iter().any(|known| known.node == *node && known.live)
}

/// Runs a recovery, and shows its steps as seen through `monitor`, a second connection. The last step says what was given up.
pub(super) async fn recover(client: &Client, monitor: &Client) -> Result<ClusterStatus, Failure> {
    let mut shown = monitor.cluster().await?.change;
    let mut show = |now: &ClusterStatus| {
        if let Some(change) = now.change.as_ref().filter(|change| change.change == "recover" && now.change != shown) {
            print_stderr(&format!("{}: {}\n", change.change, change.step));
            shown.clone_from(&now.change);
        }
    };
    let mut recovering = std::pin::pin!(client.recover());
    loop {
        let ended = tokio::time::timeout(POLL, &mut recovering).await;
        match &ended {
            Ok(Ok(done)) => show(done),
            _ => monitor.cluster().await.iter().for_each(&mut show),
        }
        if let Ok(ended) = ended {
            return Ok(ended?);
        }
    }
}

/// What may keep a change from ending, as far as this node knows.
fn obstacles(now: &ClusterStatus) -> String {
    let first = now.degraded.as_ref().or(now.unready.as_ref());
    let notes = now.notes.iter().filter(|note| first.is_none_or(|first| !first.contains(*note)));
    let all: Vec<_> = first.into_iter().chain(notes).map(String::as_str).collect();
    if all.is_empty() {
        "all voters are there; `status` on each says whether files have failed".to_owned()
    } else {
        all.join("; ")
    }
}

/// Polls the status until no change is under way and `is_done` holds. Shows each step of the change, and after a while what holds it up.
async fn wait_done(
    client: &Client,
    begun: ClusterStatus,
    is_done: impl Fn(&ClusterStatus) -> bool,
) -> Result<ClusterStatus, Failure> {
    let (mut now, mut shown, mut unanswered) = (begun, None, 0);
    let (mut polls, mut told) = (0, String::new());
    loop {
        if let Some(change) = now.change.clone().filter(|change| shown.as_ref() != Some(change)) {
            if change.failed {
                return Err(Failure::Other(format!("cannot {}: {}", change.change, change.step)));
            }
            print_stderr(&format!("{}: {}\n", change.change, change.step));
            shown = Some(change);
        }
        if !now.joint && is_done(&now) {
            return Ok(now);
        }
        polls += 1;
        if polls > QUIET_POLLS && told != obstacles(&now) {
            told = obstacles(&now);
            print_stderr(&format!("waiting: {told}\n"));
        }
        tokio::time::sleep(POLL).await;
        match client.cluster().await {
            Ok(next) => (now, unanswered) = (next, 0),
            Err(error) if unanswered >= UNANSWERED_MAX => return Err(not_answered(error)),
            Err(_) => unanswered += 1,
        }
    }
}

fn not_answered(error: client::Error) -> Failure {
    let more = "; what was begun is ended by the other nodes, or was not begun: see `outrigger status` there";
    Failure::from(error).with(more)
}

/// Describes how many voters replicate each shard.
pub(super) fn spread(now: &ClusterStatus) -> String {
    match now.replication_factor {
        None => "each shard on all voters".to_owned(),
        Some(factor) if factor < now.voters.len() as u64 => format!("each shard on {factor} of the voters"),
        Some(factor) => format!("each shard on all voters, on {factor} once there are more"),
    }
}

/// A suffix for the output if a change is still in progress.
pub(super) fn under_way(now: &ClusterStatus) -> &'static str {
    if now.joint { " (a change is under way)" } else { "" }
}

#[cfg(test)]
mod tests {
    use outrigger::types::ShardId;

    use super::*;

    #[test]
    fn a_change_is_in_force_only_once_the_status_shows_it() {
        let mut now: ClusterStatus = serde_json::from_value(serde_json::json!({
            "cluster": "x", "node": "a", "version": "1", "epoch": 3, "voters": ["a", "b", "c"], "nodes": [],
            "open_shards": 0, "decisions": { "accept": 0, "reject": 0, "timeout": 0 }, "pending_frames": 0,
            "unready": null,
            "pins": [{ "org": "acme", "namespace": "pay", "nodes": ["b", "c"] }, { "org": "_", "namespace": "pay", "nodes": ["a"] }],
        }))
        .unwrap();
        let to = |org: &str, names: &[&str]| {
            let to = names.iter().map(|name| NodeId::parse(name).unwrap()).collect();
            VoterChange::Move { shard: ShardId::parse(org, "pay").unwrap(), to }
        };
        // The epoch is 3, and was 1 before. That must not count for these changes, because another change may have raised it.
        let mut is = |change: &VoterChange, factor: Option<u64>| {
            now.replication_factor = factor;
            is_in_force(change, &now, 1)
        };
        // A move is in force if the shard is pinned to exactly the named nodes, in any order. An empty list means no pin.
        assert!(is(&to("acme", &["c", "b"]), None) && is(&to("", &["a"]), None) && is(&to("beta", &[]), None));
        assert!(
            !is(&to("acme", &["b"]), None) && !is(&to("acme", &["b", "c", "a"]), None) && !is(&to("acme", &[]), None)
        );
        assert!(!is(&to("beta", &["b"]), None));
        let (three, all) = (VoterChange::Factor(Some(3)), VoterChange::Factor(None));
        assert!(is(&three, Some(3)) && !is(&three, Some(5)) && !is(&three, None));
        assert!(is(&all, None) && !is(&all, Some(3)));
    }
}
