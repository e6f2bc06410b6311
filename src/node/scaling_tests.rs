//! Tests that votes stay with the pods of a `StatefulSet`. Runs whole nodes in memory, with a paused clock.

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::join_all;
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

use super::member::StartKind;
use super::{Member, Network, NodeEnvironment};
use crate::cluster::change::VoterChange;
use crate::config::{Config, Environment, Overrides, Setup, StatefulSet};
use crate::memory::MemoryBounds;
use crate::replication::quorum::tests::paused;
use crate::replication::quorum::{ReadFailure, ReadFailureCause, Reconciler};
use crate::transport::memory;

const VOTERS: [&str; 3] = ["app-0", "app-1", "app-2"];
const SECOND: Duration = Duration::from_secs(1);

/// The voters, and then the observer `web`, which alone knows of the set.
async fn start() -> (Vec<Member>, TempDir) {
    let (network, directory, mut nodes) = (memory::Network::new(), tempfile::tempdir().unwrap(), Vec::new());
    for name in VOTERS.into_iter().chain(["web"]) {
        let overrides = Overrides::default()
            .text("node.name", Some(name.to_owned()))
            .text("node.data_dir", Some(directory.path().join(name).display().to_string()))
            .text("peer.listen", Some("127.0.0.1:0".to_owned()))
            .list("peer.seeds", (1..=VOTERS.len()).map(|n| format!("10.0.0.{n}:7117")).collect())
            .list("cluster.voters", VOTERS.map(str::to_owned).to_vec())
            .text("cluster.key_file", Some("/key".to_owned()));
        let config = Config::load(None, &Environment::default(), overrides).unwrap();
        let network = Network::Memory(network.clone());
        let environment =
            NodeEnvironment { clock: paused::clock(), disk: paused::disk(), network, ..NodeEnvironment::default() };
        let set = (name == "web").then(|| StatefulSet { name: "app".to_owned(), api_server: None });
        let mut setup = Setup::from(config);
        setup.stateful_set = set;
        let started = Member::start_as(StartKind::First, &setup, MemoryBounds::UNLIMITED, environment);
        nodes.push(Box::pin(started).await.unwrap());
    }
    join_all(nodes.iter().map(Member::wait_ready)).await;
    (nodes, directory)
}

/// Tells `node` to stop after a second. From then on reads fail for `outage`, and then show one pod. Returns the number of failed reads.
async fn scale_down(node: &Member, cause: ReadFailureCause, outage: Duration) -> usize {
    let (reconciler, clock) = (Reconciler::new("app", &node.view.node).unwrap(), paused::clock());
    let (signalled, failed) = (Cell::new(None), Cell::new(0));
    let read = || {
        std::future::ready(match signalled.get() {
            None => Ok(3),
            Some(at) if clock.monotonic() >= at + outage => Ok(1),
            Some(_) => {
                failed.set(failed.get() + 1);
                Err(ReadFailure { why: "a test".to_owned(), cause })
            }
        })
    };
    let stop = async {
        sleep(SECOND).await;
        signalled.set(Some(clock.monotonic()));
        reconciler.wait_until_may_stop().await;
    };
    tokio::join!(reconciler.run(&node.view.replicator, read), stop);
    failed.get()
}

/// After three seconds of 429, two of three pods left with their votes.
#[tokio::test(start_paused = true)]
async fn a_scale_down_outlasts_an_outage_of_the_api() {
    for (cause, reads_max) in
        [(ReadFailureCause::Busy { retry_after: 4 * SECOND }, 8), (ReadFailureCause::NoAnswer, 61)]
    {
        let (nodes, _directory) = start().await;
        let failed = join_all(nodes[1..3].iter().map(|node| scale_down(node, cause, 30 * SECOND))).await;
        assert!(failed.iter().all(|reads| *reads <= reads_max), "{failed:?}");
        assert_eq!(nodes[1].view().cluster().voters.len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_voter_stops_within_its_grace_period_without_the_api() {
    let (nodes, _directory) = start().await;
    for (cause, seconds) in [(ReadFailureCause::Denied, 6), (ReadFailureCause::Busy { retry_after: Duration::MAX }, 55)]
    {
        timeout(seconds * SECOND, scale_down(&nodes[2], cause, 3600 * SECOND)).await.unwrap();
    }
}

/// `recover` made an application's pod the only voter.
#[tokio::test(start_paused = true)]
async fn no_command_gives_a_vote_to_a_pod_outside_the_set() {
    let (nodes, _directory) = start().await;
    let (voter, web) = (&nodes[0], &nodes[3]);
    assert!(web.govern().recover().await.unwrap_err().to_string().contains("StatefulSet"));
    let replace = VoterChange::Replace { node: nodes[1].view.node.clone(), with: Some(web.view.node.clone()) };
    for change in [VoterChange::Add(web.view.node.clone()), replace] {
        assert!(web.govern().check_change(&change).unwrap_err().contains("StatefulSet"));
        voter.govern().change(change).await.unwrap();
        sleep(5 * SECOND).await;
        let status = voter.view().cluster();
        assert_eq!(status.epoch, 1);
        assert!(status.change.is_some_and(|change| change.failed && change.step.contains("StatefulSet")));
    }
}
