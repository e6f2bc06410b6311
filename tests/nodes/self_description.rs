//! What a node tells of itself: its version, its address, its log.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;

use rustix::fs::{CWD, Mode, OFlags, mkfifoat};

use crate::common::{Cluster, until};
use crate::nodes::by_hand::alone;
use crate::operator::{command, out, program};

const VERSION: &str = env!("CARGO_PKG_VERSION");

#[tokio::test]
async fn the_version_of_each_node_is_shown() {
    let cluster = Cluster::start(2).await;
    let node = &cluster.nodes[0];
    until("both versions", async || node.client().cluster_report().await.unwrap().versions.len() == 2).await;
    let table = out(&command(node, &["status"]).output().unwrap());
    assert_eq!(table.lines().filter(|line| line.trim_end().ends_with(VERSION)).count(), 2, "{table}");
    assert!(node.admin("/status.json").await.unwrap().contains(&format!("\"n1\":\"{VERSION}\"")));
    assert_eq!(node.metric(&format!("outrigger_build_info{{version=\"{VERSION}\"}}")).await, Some(1.0));
}

/// Builds that could not run in one cluster all said 0.1.0.
#[test]
fn the_program_names_its_version_and_its_commit() {
    let said = out(&program(&["--version"]).output().unwrap());
    let commit = said.trim_end().strip_prefix(&format!("outrigger {VERSION}")).unwrap_or_else(|| panic!("{said}"));
    let mut git = std::process::Command::new("git");
    git.current_dir(env!("CARGO_MANIFEST_DIR")).args(["--git-dir=.git", "cat-file", "-t"]);
    let mut is_commit = |name: &str| git.arg(name).output().is_ok_and(|kind| kind.stdout == b"commit\n");
    match commit.strip_prefix(" (").and_then(|rest| rest.split([',', ')']).next()) {
        Some(name) => assert!(option_env!("BUILD_COMMIT") == Some(name) || is_commit(name), "{said}"),
        None => assert!(commit.is_empty() && !is_commit("HEAD"), "{said}"),
    }
}

/// It showed 10.0.0.1:7117, which no interface had.
#[tokio::test]
async fn a_node_that_is_alone_has_no_address() {
    let mut cluster = Cluster::prepare(1);
    let node = &mut cluster.nodes[0];
    alone(node, "");
    node.start_ready().await;
    assert_eq!(node.client().cluster().await.unwrap().nodes[0].address, None);
}

/// Each thread that logged stood still once the pipe to a stuck collector was full.
#[tokio::test]
async fn a_node_whose_log_is_not_read_serves_and_stops() {
    let mut cluster = Cluster::prepare(1);
    let node = &mut cluster.nodes[0];
    let log = node.dir.join("log");
    mkfifoat(CWD, &log, Mode::RWXU).unwrap();
    let flags = OFlags::NONBLOCK.bits().cast_signed();
    let mut pipe = File::options().read(true).write(true).custom_flags(flags).open(&log).unwrap();
    while pipe.write(&[b'\n'; 4096]).is_ok() {}
    node.start();
    // A test that fails shows the log, and would wait for the end of this one.
    fs::remove_file(&log).unwrap();
    node.ready().await;
    node.client().put("k", "v").await.unwrap();
    assert!(node.terminate().success());
}
