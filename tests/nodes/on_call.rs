//! What the engineer on call sees: the log, `status` and `cluster check`.

use std::fs;

use crate::common::{Cluster, Node, eventually, start_all, until};
use crate::operator::{done, err, out, outrigger};

fn lines_with(node: &Node, part: &str) -> usize {
    node.log().lines().filter(|line| line.contains(part)).count()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_has_one_line_when_the_quorum_is_lost_and_one_when_it_is_back() {
    let mut cluster = Cluster::start(3).await;
    let [stays, first, second] = &mut cluster.nodes[..] else { unreachable!() };
    let counts = |node: &Node| ["the quorum is lost", "the quorum is back"].map(|line| lines_with(node, line));
    first.terminate();
    second.terminate();
    until("the loss is logged", async || counts(stays) == [1, 0]).await;
    first.start_ready().await;
    until("its end is logged", async || counts(stays) == [1, 1]).await;
    assert_eq!([counts(first), counts(second)], [[0, 0]; 2], "starts and stops are no loss");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_check_fails_until_backups_work_and_the_status_gives_their_age() {
    let dir = tempfile::tempdir().unwrap();
    let obstacle = dir.path().join("not-mounted");
    fs::write(&obstacle, "").unwrap();
    let place = obstacle.join("backups");
    let cluster = Cluster::start_with(1, &format!("[backup]\nto = \"file://{}\"\n", place.display())).await;
    let node = &cluster.nodes[0];
    let admin_port = format!("--admin-port={}", node.admin_port);
    until("the check names the place", async || {
        let check = outrigger(node, &["cluster", "check", &admin_port]);
        assert!(!check.status.success(), "{}", out(&check));
        err(&check).contains("not-mounted")
    })
    .await;
    assert!(done(&outrigger(node, &["status"])).contains("\nlast backup: none yet\n"));

    fs::remove_file(obstacle).unwrap();
    done(&outrigger(node, &["cluster", "check", &admin_port, "--within=2m"]));
    let status = done(&outrigger(node, &["status"]));
    assert!(status.lines().any(|line| line.starts_with("last backup: ") && line.ends_with("s ago")), "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_healthy_observer_shows_no_fault_and_its_own_free_disk() {
    let mut cluster = Cluster::prepare_voters(3, 1);
    cluster.nodes[1].reconfigure("[node]\n", "[node]\ndisk_max = \"80MiB\"\n");
    start_all(&mut cluster.nodes).await;
    let observer = &cluster.nodes[1];
    until("no column says no", async || {
        let status = done(&outrigger(observer, &["status"]));
        status.contains("\nn2 ") && !status.contains(" no ")
    })
    .await;
    let free_bytes = eventually("its disk is measured", async || {
        let report = observer.client().cluster_report().await.ok()?;
        report.vitals.get(&report.status.node)?.disk_free_bytes
    });
    assert!(free_bytes.await < 80 << 20);
}

/// Other users of the machine cannot reach a pod's volume, and the node cannot change its mode.
#[tokio::test(flavor = "multi_thread")]
async fn a_data_directory_that_is_open_to_others_gets_no_warning_in_a_pod() {
    let mut cluster = Cluster::prepare(1);
    let node = &mut cluster.nodes[0];
    node.configure("[access]\nrules = [{ anyone = true, orgs = [\"*\"], allow = \"write\" }]\n");
    fs::create_dir(node.data()).unwrap();
    fs::set_permissions(node.data(), std::os::unix::fs::PermissionsExt::from_mode(0o777)).unwrap();
    for variable in ["--unset=KUBERNETES_SERVICE_HOST", "KUBERNETES_SERVICE_HOST=127.0.0.1"] {
        node.launcher = ["env", variable].map(Into::into).to_vec();
        node.start_ready().await;
        node.terminate();
        assert_eq!(lines_with(node, "may look into the data directory"), 1);
    }
}
