//! What an operator types and reads, for tests on real processes.

use std::os::unix::net::UnixStream;
use std::process::{Command, Output, Stdio};

use outrigger::cluster::status::ClusterStatus;
use outrigger::types::NodeId;

use crate::common::{Node, PATIENT, REST, TEST_TIMEOUT, eventually, text};

/// The program, without the variables of who runs the tests.
pub(crate) fn program(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_outrigger"));
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("OUTRIGGER")) {
        command.env_remove(name);
    }
    if matches!(args, ["serve" | "dev", ..]) {
        command.envs([PATIENT]);
    }
    command.args(args).stdin(Stdio::null());
    command
}

/// A command as an operator types it, with this node's socket.
pub(crate) fn command(node: &Node, args: &[&str]) -> Command {
    let mut command = program(args);
    command.env("OUTRIGGER_SOCKET", node.socket());
    command
}

pub(crate) fn outrigger(node: &Node, args: &[&str]) -> Output {
    tokio::task::block_in_place(|| command(node, args).output().unwrap())
}

pub(crate) fn out(output: &Output) -> String {
    text(&output.stdout)
}

pub(crate) fn err(output: &Output) -> String {
    text(&output.stderr)
}

#[track_caller]
pub(crate) fn done(output: &Output) -> String {
    assert!(output.status.success(), "{}: {}{}", output.status, out(output), err(output));
    out(output)
}

pub(crate) async fn status(node: &Node) -> ClusterStatus {
    eventually("the node answers", async || node.client().cluster().await.ok()).await
}

pub(crate) fn names(nodes: &[NodeId]) -> Vec<&str> {
    nodes.iter().map(NodeId::as_str).collect()
}

/// Waits until this node says so of its cluster.
pub(crate) async fn sees(node: &Node, what: &str, is: impl Fn(&ClusterStatus) -> bool) -> ClusterStatus {
    let until = std::time::Instant::now() + TEST_TIMEOUT;
    loop {
        let status = status(node).await;
        if is(&status) {
            return status;
        }
        assert!(std::time::Instant::now() < until, "{} never sees {what}: {status:#?}\n{}", node.name, node.log());
        tokio::time::sleep(REST).await;
    }
}

/// How far a change of the cluster has come.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Phase {
    /// The command is started, and may not have reached its node yet.
    Asked,
    /// The node that drives it prepares it.
    Prepared,
    /// That node has entered the next epoch.
    Begun,
    /// Another node has.
    Spread,
}

impl Phase {
    pub(crate) const ALL: [Self; 4] = [Self::Asked, Self::Prepared, Self::Begun, Self::Spread];

    /// Waits until the change that follows `epoch` has come at least so far.
    pub(crate) async fn reached(self, driver: &Node, other: &Node, epoch: u64) {
        let is_begun = |now: &ClusterStatus| now.epoch > epoch;
        match self {
            Self::Asked => {}
            Self::Prepared => drop(sees(driver, "the change", |now| now.change.is_some() || is_begun(now)).await),
            Self::Begun => drop(sees(driver, "that it is begun", is_begun).await),
            Self::Spread => drop(sees(other, "that it is begun", is_begun).await),
        }
    }
}

/// Waits until these are members of the cluster, by what this node knows.
pub(crate) async fn members(node: &Node, expected: &[&str]) {
    let is_member = |now: &ClusterStatus, name: &str| now.nodes.iter().any(|known| known.node.as_str() == name);
    sees(node, &format!("members {expected:?}"), |now| expected.iter().all(|name| is_member(now, name))).await;
}

#[track_caller]
pub(crate) fn fails_with(output: &Output, code: i32, part: &str) {
    let said = err(output);
    assert!(output.status.code() == Some(code) && said.contains(part), "{}: {said:?} lacks {part:?}", output.status);
}

/// A command in the Redis protocol.
pub(crate) fn encoded(words: &[&str]) -> String {
    let each: String = words.iter().map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
    format!("*{}\r\n{each}", words.len())
}

/// Sends these bytes, reads until the end.
pub(crate) fn raw(node: &Node, request: &str) -> String {
    use std::io::{Read as _, Write as _};
    let mut stream = UnixStream::connect(node.socket()).unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    stream.shutdown(std::net::Shutdown::Write).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer
}
