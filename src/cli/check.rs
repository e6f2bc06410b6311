//! `outrigger cluster check`: checks that the whole cluster is healthy. `helm test` runs it.

use std::net::SocketAddr;
use std::time::Duration;

use clap::Args;
use outrigger::client::Client;
use outrigger::clock::OsClock;
use outrigger::cluster::status::{ClusterReport, NodeStatus};

use super::failure::Failure;
use super::global::Global;
use super::health::ask_port;
use super::output::{self, print_stderr};

/// The namespace of the test key, unless `--ns` names another.
const NAMESPACE: &str = "outrigger-check";
const RETRY: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(super) struct Check {
    /// Retry for this long, such as 2m, until the check passes
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration, default_value = "0s", hide_default_value = true)]
    within: Duration,
    /// Also ask each voter, at this admin port, whether it is ready, whether the voters match the pods, and whether the first backup is made
    #[arg(long, value_name = "PORT")]
    admin_port: Option<u16>,
}

impl Check {
    pub(super) async fn run(self, global: &Global) -> Result<(), Failure> {
        let (org, namespace) = (global.client.org.as_deref(), global.client.ns.as_deref());
        let client = global.client()?.shard(org.unwrap_or_default(), namespace.unwrap_or(NAMESPACE))?.build();
        let clock = OsClock::shared();
        let (began, mut shown) = (clock.monotonic(), String::new());
        loop {
            match self.attempt(&client).await {
                Ok(report) if global.client.json => return output::print_json(&report),
                Ok(report) => {
                    let voters: Vec<_> = report.status.voters.iter().map(ToString::to_string).collect();
                    let line = format!("in order: voters {}; a key was written, read and deleted\n", voters.join(", "));
                    return Ok(output::print(&line)?);
                }
                Err(why) if clock.monotonic().saturating_sub(began) >= self.within => return Err(why),
                Err(why) if why.message() == shown => {}
                Err(why) => {
                    why.message().clone_into(&mut shown);
                    print_stderr(&format!("waiting: {shown}\n"));
                }
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    /// One check: of each voter's own status if there is an admin port, of this node's status, and of a write, a read and a deletion.
    async fn attempt(&self, client: &Client) -> Result<ClusterReport, Failure> {
        let report = client.cluster_report().await?;
        let status = &report.status;
        if let Some(port) = self.admin_port {
            // Ask the voters first: without a quorum, they know more about the cause than a node that could not join.
            for voter in status.nodes.iter().filter(|node| status.voters.contains(&node.node)) {
                ask_voter(voter, port).await?;
            }
        }
        check_report(&report, self.admin_port.is_some())?;
        let key = format!("check-{:016x}", rand::random::<u64>());
        client.put(&key, "written").await?;
        let read = client.get(&key).await;
        client.del(&key).await?;
        read?.map(|_| report).ok_or_else(|| Failure::Other(format!("the key {key} was written and cannot be read")))
    }
}

async fn ask_voter(voter: &NodeStatus, port: u16) -> Result<(), Failure> {
    // A voter without an address is not connected, which the queried node reports itself.
    let Some(peer) = voter.address.as_ref().and_then(|address| address.parse::<SocketAddr>().ok()) else {
        return Ok(());
    };
    let json = ask_port(&SocketAddr::new(peer.ip(), port).to_string(), "/status.json").await;
    let report = json.and_then(|json| serde_json::from_str(&json).map_err(Failure::other));
    check_report(&report.map_err(|failure| failure.map(|why| format!("{}: {why}", voter.node)))?, true)
}

/// Fails with the first thing that is wrong in one node's view. A first backup that is still under way is no fault in itself, but only
/// its end shows that backups work.
fn check_report(report: &ClusterReport, needs_first_backup: bool) -> Result<(), Failure> {
    let ClusterReport { status, scaling, backups, .. } = report;
    let faults = [
        scaling.as_ref().and_then(|scaling| scaling.mismatch.as_deref()),
        scaling.as_ref().filter(|scaling| scaling.replicas.is_none()).map(|_| "its StatefulSet is yet to be read"),
        status.unready.as_deref(),
        status.degraded.as_deref(),
        status.joint.then_some("a change of voters is under way"),
        backups.as_ref().and_then(|backups| backups.failure.as_deref()),
        backups
            .as_ref()
            .filter(|backups| needs_first_backup && backups.last_backup_age_s.is_none())
            .map(|_| "the first backup is yet to be made"),
    ];
    let first = faults.into_iter().flatten().next();
    first.map_or(Ok(()), |fault| Err(Failure::Unavailable(format!("{}: {fault}", status.node))))
}

#[cfg(test)]
mod tests {
    use outrigger::cluster::status::DecisionCounts;
    use serde_json::{Value, json};

    use super::*;

    fn passes(backups: &Value, needs_first_backup: bool) -> bool {
        let report = json!({
            "cluster": "c", "node": "a", "version": "0.5.0", "epoch": 1, "voters": ["a"], "nodes": [], "open_shards": 0,
            "decisions": DecisionCounts::default(), "pending_frames": 0, "backups": backups,
        });
        check_report(&serde_json::from_value(report).unwrap(), needs_first_backup).is_ok()
    }

    /// A script that checked a node right after its start failed if the first backup had not ended yet.
    #[test]
    fn only_the_check_of_all_voters_waits_for_the_first_backup() {
        for (backups, plain, of_all_voters) in [
            (Value::Null, true, true),
            (json!({}), true, false),
            (json!({"last_backup_age_s": 1}), true, true),
            (json!({"last_backup_age_s": 1, "failure": "denied"}), false, false),
        ] {
            assert_eq!((passes(&backups, false), passes(&backups, true)), (plain, of_all_voters), "{backups}");
        }
    }
}
