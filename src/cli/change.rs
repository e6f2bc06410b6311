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
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// After this many polls, possible obstacles are shown.
const QUIET_POLLS: u64 = 25;
/// How many polls may go unanswered before the command gives up. The node may be restarting.
const UNANSWERED_MAX: u32 = 25;
/// The pause before a retry.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long a majority may take to confirm that a node votes. After that, this node's own view is trusted. A node that was just started
/// takes a moment to find the others.
const MAJORITY_WAIT_MAX: Duration = Duration::from_secs(5);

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
///
/// Adding a node that is a voter already succeeds even without a majority: after `MAJORITY_WAIT_MAX`, this node's own status is trusted.
pub(super) async fn apply_change(client: &Client, change: &VoterChange, wait: &Wait) -> Result<ClusterStatus, Failure> {
    let clock = OsClock::shared();
    let (began, mut shown) = (clock.monotonic(), None);
    loop {
        let failure = match attempt(client, change, wait).await {
            Ok(status) => return Ok(status),
            Err(failure) => failure,
        };
        let own_view = status_if_already_voter(client, change, &failure).await;
        let tried_for = clock.monotonic().saturating_sub(began);
        match own_view {
            Some(status) if tried_for >= MAJORITY_WAIT_MAX => {
                print_stderr("no majority answers; as far as this node knows, it is so already\n");
                return Ok(status);
            }
            None if tried_for >= wait.within => return Err(failure),
            _ => {}
        }
        let message = failure.message().to_owned();
        if shown.as_ref() != Some(&message) {
            print_stderr(&format!("{message}; trying again\n"));
            shown = Some(message);
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// This node's status, if `change` adds a voter, has failed because the cluster is unavailable, and the status shows that voter already.
async fn status_if_already_voter(client: &Client, change: &VoterChange, failure: &Failure) -> Option<ClusterStatus> {
    let (Failure::Unavailable(_), VoterChange::Add(node)) = (failure, change) else { return None };
    client.cluster().await.ok().filter(|status| is_voter(status, node) && is_live(status, node))
}

/// Requests the change once and, unless `--no-wait` is given, waits until it is in force.
async fn attempt(client: &Client, change: &VoterChange, wait: &Wait) -> Result<ClusterStatus, Failure> {
    let status_before = client.cluster().await?;
    let response = match change {
        VoterChange::Add(node) => client.add_voter(node).await,
        VoterChange::Remove(node) => client.remove_voter(node).await,
        VoterChange::Replace { node, with } => client.replace_voter(node, with.as_ref()).await,
        VoterChange::Factor(factor) => client.set_replication_factor(*factor).await,
        VoterChange::Move { shard, to } => client.move_shard(shard, to).await,
    };
    let hint = if status_before.joint {
        format!("; the change that is under way: {}", obstacles(&status_before))
    } else {
        String::new()
    };
    let status = response.map_err(|error| Failure::from(error).with(&hint))?;
    if wait.no_wait {
        return Ok(status);
    }
    wait_done(client, status, |status| is_in_force(change, status, status_before.epoch)).await
}

/// Whether the cluster is in the state that `change` asks for, whichever node started the change. Replacing a node's disk also needs a
/// later epoch than `epoch_before`, which alone proves nothing, since flushes raise it too.
fn is_in_force(change: &VoterChange, status: &ClusterStatus, epoch_before: u64) -> bool {
    match change {
        VoterChange::Add(node) => is_voter(status, node),
        VoterChange::Remove(node) => !status.voters.contains(node),
        VoterChange::Replace { node, with } => {
            status.epoch > epoch_before && is_voter(status, with.as_ref().unwrap_or(node))
        }
        VoterChange::Factor(factor) => status.replication_factor == factor.map(|factor| factor as u64),
        VoterChange::Move { shard, to } => {
            let pin = status.pins.iter().find(|pin| pin.shard() == *shard);
            let pinned: BTreeSet<&NodeId> = pin.iter().flat_map(|pin| &pin.nodes).collect();
            pinned == to.iter().collect()
        }
    }
}

/// Whether `node` is a voter with its current disk, and not with one that it has lost.
fn is_voter(status: &ClusterStatus, node: &NodeId) -> bool {
    let has_other_disk =
        status.nodes.iter().any(|known| known.node == *node && known.live && known.role != Role::Voter);
    status.voters.contains(node) && !has_other_disk
}

/// Whether `node` is live. A voter that is not may have lost its disk.
fn is_live(status: &ClusterStatus, node: &NodeId) -> bool {
    status.nodes.iter().any(|known| known.node == *node && known.live)
}

/// Runs `cluster recover`, which makes the remaining nodes work again after a majority is lost for good. Shows its steps as seen through
/// `monitor`, a second connection. The last step says what may have been lost.
pub(super) async fn recover(client: &Client, monitor: &Client) -> Result<ClusterStatus, Failure> {
    let mut shown_step = monitor.cluster().await?.change;
    let mut show = |status: &ClusterStatus| {
        if let Some(change) =
            status.change.as_ref().filter(|change| change.change == "recover" && status.change != shown_step)
        {
            print_stderr(&format!("{}: {}\n", change.change, change.step));
            shown_step.clone_from(&status.change);
        }
    };
    let mut recovering = std::pin::pin!(client.recover());
    loop {
        let ended = tokio::time::timeout(POLL_INTERVAL, &mut recovering).await;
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
fn obstacles(status: &ClusterStatus) -> String {
    let first = status.degraded.as_ref().or(status.unready.as_ref());
    let notes = status.notes.iter().filter(|note| first.is_none_or(|first| !first.contains(*note)));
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
    mut status: ClusterStatus,
    is_done: impl Fn(&ClusterStatus) -> bool,
) -> Result<ClusterStatus, Failure> {
    let (mut shown_step, mut unanswered) = (None, 0);
    let (mut polls, mut shown_obstacles) = (0, String::new());
    loop {
        if let Some(change) = status.change.clone().filter(|change| shown_step.as_ref() != Some(change)) {
            if change.failed {
                return Err(Failure::Other(format!("cannot {}: {}", change.change, change.step)));
            }
            print_stderr(&format!("{}: {}\n", change.change, change.step));
            shown_step = Some(change);
        }
        if !status.joint && is_done(&status) {
            return Ok(status);
        }
        polls += 1;
        if polls > QUIET_POLLS && shown_obstacles != obstacles(&status) {
            shown_obstacles = obstacles(&status);
            print_stderr(&format!("waiting: {shown_obstacles}\n"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        match client.cluster().await {
            Ok(next) => (status, unanswered) = (next, 0),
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
pub(super) fn describe_replication(status: &ClusterStatus) -> String {
    match status.replication_factor {
        None => "each shard on all voters".to_owned(),
        Some(factor) if factor < status.voters.len() as u64 => format!("each shard on {factor} of the voters"),
        Some(factor) => format!("each shard on all voters, on {factor} once there are more"),
    }
}

/// A suffix for the output if a change is still in progress.
pub(super) fn in_progress_suffix(status: &ClusterStatus) -> &'static str {
    if status.joint { " (a change is under way)" } else { "" }
}

#[cfg(test)]
mod tests {
    use outrigger::types::ShardId;

    use super::*;

    #[test]
    fn a_change_is_in_force_only_once_the_status_shows_it() {
        let mut status: ClusterStatus = serde_json::from_value(serde_json::json!({
            "cluster": "x", "node": "a", "version": "1", "epoch": 3, "voters": ["a", "b", "c"], "nodes": [],
            "open_shards": 0, "decisions": { "accept": 0, "reject": 0, "timeout": 0 }, "pending_frames": 0,
            "unready": null,
            "pins": [{ "org": "acme", "namespace": "pay", "nodes": ["b", "c"] }, { "org": "_", "namespace": "pay", "nodes": ["a"] }],
        }))
        .unwrap();
        let move_to = |org: &str, names: &[&str]| {
            let to = names.iter().map(|name| NodeId::parse(name).unwrap()).collect();
            VoterChange::Move { shard: ShardId::parse(org, "pay").unwrap(), to }
        };
        // The epoch has risen to 3. That must not count for these changes, because another change may have raised it.
        let epoch_before = 1;

        // A move is in force if the shard is pinned to exactly the named nodes, in any order. An empty list means no pin.
        for change in [move_to("acme", &["c", "b"]), move_to("", &["a"]), move_to("beta", &[])] {
            assert!(is_in_force(&change, &status, epoch_before), "{change:?} should be in force");
        }
        for change in
            [move_to("acme", &["b"]), move_to("acme", &["b", "c", "a"]), move_to("acme", &[]), move_to("beta", &["b"])]
        {
            assert!(!is_in_force(&change, &status, epoch_before), "{change:?} should not be in force");
        }

        let replace_with =
            |name| VoterChange::Replace { node: NodeId::parse("x").unwrap(), with: NodeId::parse(name).ok() };
        assert_eq!(["c", "d"].map(|name| is_in_force(&replace_with(name), &status, epoch_before)), [true, false]);

        // A replication factor of `None` means all voters.
        for (requested, actual, expected) in [
            (Some(3), Some(3), true),
            (Some(3), Some(5), false),
            (Some(3), None, false),
            (None, None, true),
            (None, Some(3), false),
        ] {
            status.replication_factor = actual;
            let found = is_in_force(&VoterChange::Factor(requested), &status, epoch_before);
            assert_eq!(found, expected, "requested {requested:?}, actual {actual:?}");
        }
    }
}
