//! Lives and locks go by the speed of time, whatever the clocks of whole nodes are set to.

use std::sync::Arc;
use std::time::{Duration, Instant};

use outrigger::client::Client;
use outrigger::clock::OsClock;
use outrigger::node::{Node, NodeEnvironment};
use outrigger::types::Expiry;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::common::{short_dir, until};
use crate::nodes::ALONE;
use crate::nodes::in_process::{SettableClock, client, config, ready, seeds};

const NAMES: [&str; 3] = ["a", "b", "c"];
const HOUR: i64 = 3_600;
/// Longer than any test takes, and shorter than clocks are set by.
const LIFE: Duration = Duration::from_secs(600);

struct Nodes {
    dir: TempDir,
    clocks: Vec<Arc<SettableClock>>,
    running: Vec<Node>,
}

impl Nodes {
    /// One for each clock, which is wrong by so many seconds.
    async fn start(off_by: &[i64]) -> Self {
        let dir = short_dir();
        let clocks = off_by.iter().copied().map(SettableClock::off_by).collect();
        let mut nodes = Self { dir, clocks, running: Vec::new() };
        nodes.run().await;
        nodes
    }

    async fn run(&mut self) {
        for (name, clock) in NAMES.iter().zip(&self.clocks) {
            let mut config = config(self.dir.path(), name, &seeds(&self.running));
            config.cluster.voters.truncate(self.clocks.len());
            let environment = NodeEnvironment { clock: clock.clone(), ..NodeEnvironment::default() };
            self.running.push(Node::builder(config).environment(environment).start().await.unwrap());
        }
        for node in &self.running {
            ready(node).await;
        }
    }

    async fn stop(&mut self) {
        futures_util::future::join_all(self.running.drain(..).map(Node::drain)).await;
    }

    fn set_right(&self) {
        self.clocks.iter().for_each(|clock| clock.set_off(0));
    }

    /// Waits until each node has written down about this lead, and all of them the same.
    async fn lead_by(&self, seconds: i64) {
        let lead = |name: &&str| {
            let text = std::fs::read_to_string(self.dir.path().join(name).join("data/.outrigger/lead")).ok()?;
            text.trim().parse::<i64>().ok().filter(|lead| lead.abs_diff(seconds) < 60)
        };
        let names = &NAMES[..self.clocks.len()];
        until("the lead is known", async || names.iter().all(|name| lead(name).is_some() && lead(name) == lead(&"a")))
            .await;
    }

    fn first(&self) -> Client {
        client(self.dir.path(), "a")
    }

    fn last(&self) -> Client {
        client(self.dir.path(), NAMES[self.clocks.len() - 1])
    }

    /// What the first node answers, in either dialect.
    async fn ask(&self, request: &str) -> String {
        let mut socket = tokio::net::UnixStream::connect(self.dir.path().join("a/s")).await.unwrap();
        socket.write_all(request.as_bytes()).await.unwrap();
        socket.shutdown().await.unwrap();
        let mut answer = String::new();
        socket.read_to_string(&mut answer).await.unwrap();
        answer
    }

    /// A value that one node writes lives as long as it should on another.
    async fn check_lives(&self) {
        let (life, began) = (Duration::from_secs(1), Instant::now());
        self.first().put_for("short", "v", life).await.unwrap();
        until("it has expired", async || self.last().get("short").await.unwrap().is_none()).await;
        assert!(began.elapsed() > life / 2, "it lived for {:?}", began.elapsed());
    }

    /// Clients send dates and are told dates, wherever a time of expiry passes the socket.
    async fn check_dates(&self) {
        let now = OsClock::shared().now().wall / 1_000_000_000;
        let date = now + 600;
        let told = format!(":{date}\r\n");
        assert_eq!(self.ask(&format!("SET d v EXAT {date}\r\nEXPIRETIME d\r\n")).await, format!("+OK\r\n{told}"));
        assert!(self.ask(&format!("MULTI\r\nEXPIREAT d {date}\r\nEXPIRETIME d\r\nEXEC\r\n")).await.ends_with(&told));
        assert_eq!(self.ask("EVAL \"return redis.call('EXPIRETIME', 'd')\" 1 d\r\n").await, told);
        let number = async |request, line| -> i64 {
            self.ask(request).await.lines().nth(line).unwrap().trim_start_matches(':').parse().unwrap()
        };
        assert!((540..=602).contains(&number("TTL d\r\n", 0).await));
        assert!(number("TIME\r\n", 2).await.abs_diff(now) < 60);
        assert!(number("EVAL \"return redis.call('TIME')\" 0\r\n", 2).await.abs_diff(now) < 60);

        let expires = Some(Expiry::at_millis(date * 1_000));
        assert_eq!(self.last().get("d").await.unwrap().unwrap().expires, expires);
        let post = async |path: &str, body: &str| {
            self.ask(&format!("POST /v1/{path} HTTP/1.1\r\nhost: o\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n{body}", body.len())).await
        };
        let batch = post("batch/_/default", r#"{"ops":[{"get":{"key":"d"}}]}"#).await;
        let transaction = post("txn/_/default", r#"{"then":[{"get":{"key":"d"}}]}"#).await;
        let list = self.ask("GET /v1/kv/_/default?prefix=d HTTP/1.1\r\nhost: o\r\n\r\n").await;
        for answer in [list, batch, transaction] {
            assert!(answer.contains(&format!("\"expires\":\"{date}000000000\"")), "{answer}");
        }

        let backup = self.dir.path().join("backup");
        let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_outrigger"));
        command.arg("--socket").arg(self.dir.path().join("a/s")).arg("backup").arg(&backup);
        assert!(command.output().await.unwrap().status.success());
        let file = rusqlite::Connection::open(backup.join("_/default.db")).unwrap();
        let saved = file.query_row("SELECT expires FROM outrigger_expiry WHERE key = 'd'", [], |row| row.get(0));
        assert_eq!(saved.ok().map(Expiry), expires);
    }
}

/// All at once: they mostly wait, and no other test may have nodes in this process meanwhile.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn lives_and_locks_go_by_the_speed_of_time() {
    let _alone = ALONE.lock().await;
    let set = |count| {
        Box::pin(async move {
            tokio::join!(
                Box::pin(clocks_are_set_back(count, false)),
                Box::pin(clocks_are_set_back(count, true)),
                Box::pin(clocks_are_set_ahead(count))
            )
        })
    };
    tokio::join!(set(1), set(3), Box::pin(clocks_are_off_in_opposite_directions()));
}

/// Time stood still until the clocks had caught up: nothing expired, and `EXAT` deleted at once.
async fn clocks_are_set_back(count: usize, while_stopped: bool) {
    let mut nodes = Nodes::start(&vec![HOUR; count]).await;
    nodes.first().put("before", "v").await.unwrap();
    if while_stopped {
        nodes.stop().await;
    }
    nodes.set_right();
    if while_stopped {
        nodes.run().await;
    }
    nodes.lead_by(HOUR).await;
    nodes.check_lives().await;
    nodes.check_dates().await;
    nodes.stop().await;
}

/// The lock had two holders.
async fn clocks_are_set_ahead(count: usize) {
    let mut nodes = Nodes::start(&vec![-HOUR; count]).await;
    let lock = nodes.first().lock("job", "one", LIFE, Duration::ZERO).await.unwrap().unwrap();
    let is_held = async |nodes: &Nodes| nodes.last().lock("job", "two", LIFE, Duration::ZERO).await.unwrap().is_none();
    nodes.set_right();
    assert!(is_held(&nodes).await, "at once");
    nodes.lead_by(-HOUR).await;
    assert!(is_held(&nodes).await, "once the new date is believed");
    nodes.stop().await;
    nodes.run().await;
    assert!(is_held(&nodes).await, "after a restart of all nodes");
    lock.release().await.unwrap();
    let notes = nodes.first().cluster().await.unwrap().notes;
    assert!(notes.iter().any(|note| note.contains("1h behind the date")), "{notes:?}");
    nodes.check_lives().await;
    nodes.check_dates().await;
    nodes.stop().await;
}

/// Each was within `max_skew` of the one in the middle, and a lock of 20 s was free to the last after 2 s.
async fn clocks_are_off_in_opposite_directions() {
    let mut nodes = Nodes::start(&[-9, 0, 9]).await;
    let behind = || nodes.running[2].member().store().time() - nodes.running[0].member().store().time();
    until("they have one time", async || behind().abs() < 250_000_000).await;
    nodes.check_lives().await;
    nodes.stop().await;
}
