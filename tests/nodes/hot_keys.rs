//! Keys that the clients of all nodes use at once: their commands run at one home, which may die.

use std::cell::{Cell, RefCell};
use std::path::Path;

use futures_util::future::join_all;
use outrigger::client::{Cas, Condition, Expect, Operation};
use tokio::io::AsyncWriteExt;

use super::redis::Redis;
use crate::common::{Cluster, Node, Signal, start_all, until};

const SHIPPED: &str = "outrigger_shipped_commands_total";
/// It names none of its keys. It answers the job's number.
const ADD_JOB: &str = "EVAL \"local id = redis.call('INCR', 'id') redis.call('SET', 'job:' .. id, id) \
                       redis.call('RPUSH', 'wait', id) redis.call('PUBLISH', 'added', id) return id\" 0";

/// Clients that add jobs, move them and pop them. Any error fails the test.
#[derive(Default)]
struct Jobs {
    added: RefCell<Vec<usize>>,
    done: RefCell<Vec<usize>>,
    is_over: Cell<bool>,
}

impl Jobs {
    async fn work(&self, socket: &Path) {
        let mut redis = Redis::at(socket).await;
        while !self.is_over.get() {
            let id = redis.number(ADD_JOB).await;
            assert_eq!(redis.number(&format!("GET job:{id}")).await, id, "a client reads what it wrote");
            self.added.borrow_mut().push(id);
            redis.number("BLMOVE wait active LEFT RIGHT 0").await;
            let done = redis.number("MULTI; INCR done; LPOP active; EXEC").await;
            self.done.borrow_mut().push(done);
        }
    }

    /// Four clients at each of these nodes work `while_` this is under way.
    async fn run(&self, nodes: &[&Node], while_: impl Future<Output = ()>) {
        self.is_over.set(false);
        let sockets: Vec<_> = nodes.iter().map(|node| node.socket()).collect();
        let clients = join_all(sockets.iter().cycle().take(4 * nodes.len()).map(|socket| self.work(socket)));
        tokio::join!(clients, async {
            while_.await;
            self.is_over.set(true);
        });
    }

    async fn go_on(&self) {
        let before = self.done.borrow().len();
        until("jobs are done", async || self.done.borrow().len() >= before + 50).await;
    }

    async fn check(self, node: &Node) {
        let mut lists = [self.added, self.done].map(RefCell::into_inner);
        lists.iter_mut().for_each(|ids| ids.sort_unstable());
        let all: Vec<_> = (1..=lists[0].len()).collect();
        assert_eq!(lists, [all.clone(), all.clone()], "each job is added once and done once");
        let left = Redis::at(&node.socket()).await.ask("MULTI; MGET id done; EXISTS wait active; EXEC").await;
        assert_eq!(left, [all.len(), all.len(), 0].map(|number| number.to_string()));
    }
}

async fn shipped(node: &Node) -> f64 {
    node.metric(SHIPPED).await.unwrap_or(0.0)
}

/// Waits until each of these nodes has had more commands run by a home.
async fn all_ship(nodes: &[&Node]) {
    for node in nodes {
        let before = shipped(node).await;
        until("commands are shipped", async || shipped(node).await >= before + 20.0).await;
    }
}

/// Of three voters of these names, this one is the home of the default shard.
const HOME: usize = 0;

#[tokio::test(flavor = "multi_thread")]
async fn commands_of_voters_and_observers_run_once_and_their_messages_are_published_once() {
    let mut cluster = Cluster::prepare_voters(4, 3);
    start_all(&mut cluster.nodes).await;
    let mut subscriber = Redis::at(&cluster.nodes[0].socket()).await;
    subscriber.ask("SUBSCRIBE added").await;
    for node in &cluster.nodes {
        let mut redis = Redis::at(&node.socket()).await;
        until("the subscriber is known", async || redis.number("PUBSUB NUMSUB added").await == 1).await;
    }
    let (jobs, mut nodes) = (Jobs::default(), cluster.nodes.iter().collect::<Vec<_>>());
    let all = nodes.clone();
    nodes.remove(HOME);
    jobs.run(&all, all_ship(&nodes)).await;
    let (count, mut heard) = (jobs.added.borrow().len(), Vec::new());
    for _ in 0..count {
        heard.push(subscriber.reply().await[2].parse::<usize>().unwrap());
    }
    heard.sort_unstable();
    assert_eq!(heard, (1..=count).collect::<Vec<_>>());
    jobs.check(&cluster.nodes[3]).await;
}

/// Clients of the two other nodes waited two seconds and got `TIMEOUT`, which could lose the job that they had just popped.
#[tokio::test(flavor = "multi_thread")]
async fn clients_of_other_nodes_get_their_true_answers_when_the_home_is_paused_or_killed() {
    let cluster = Cluster::start(3).await;
    let (jobs, mut others) = (Jobs::default(), cluster.nodes.iter().collect::<Vec<_>>());
    let home = others.remove(HOME);
    let disturb = async {
        all_ship(&others).await;
        home.signal(Signal::STOP);
        jobs.go_on().await;
        home.signal(Signal::CONT);
        all_ship(&others).await;
        home.signal(Signal::KILL);
        jobs.go_on().await;
    };
    jobs.run(&others, disturb).await;
    assert!(others[0].has_counted("outrigger_shipments_taken_back_total").await);
    jobs.check(others[0]).await;
}

/// They went to a home of their own, without a receipt, and ended as unknown if that failed.
#[tokio::test(flavor = "multi_thread")]
async fn plain_writes_of_hot_keys_get_their_true_answers_whichever_node_is_killed() {
    for victim in 0..3 {
        let cluster = Cluster::start(3).await;
        let mut others: Vec<_> = cluster.nodes.iter().collect();
        let (victim, counts, is_over) = (others.remove(victim), RefCell::new(Vec::new()), Cell::new(false));
        let write = async |node: &&Node| {
            let (mut redis, client) = (Redis::at(&node.socket()).await, node.client());
            while !is_over.get() {
                let count = redis.number("INCR count").await;
                counts.borrow_mut().push(count);
                assert_eq!(redis.ask("SET text 1").await, ["OK"]);
                client.put("text", "2").await.unwrap();
            }
        };
        tokio::join!(join_all(others.iter().cycle().take(8).map(write)), async {
            all_ship(&others[1..]).await;
            victim.signal(Signal::KILL);
            let before = counts.borrow().len();
            until("writes go on", async || counts.borrow().len() >= before + 50).await;
            is_over.set(true);
        });
        let mut counts = counts.into_inner();
        counts.sort_unstable();
        assert_eq!(counts, (1..=counts.len()).collect::<Vec<_>>());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_over_http_run_at_the_home_and_tell_the_versions_that_were_stored() {
    let cluster = Cluster::start(3).await;
    let (mut others, is_over) = (cluster.nodes.iter().collect::<Vec<_>>(), Cell::new(false));
    others.remove(HOME);
    let written = RefCell::new(Vec::new());
    let count = async |node: &Node| {
        let client = node.client();
        while !is_over.get() {
            let found = client.get("count").await.unwrap();
            let count = found.as_ref().map_or(0, |found| String::from_utf8_lossy(&found.value).parse().unwrap()) + 1;
            let swap = client.transaction().when("count", Condition::still(found.as_ref()));
            let swap = swap.then(Operation::put("count", count.to_string())).then(Operation::put("copy", "x"));
            let swapped = swap.send().await.unwrap();
            if swapped.succeeded {
                written.borrow_mut().push((count, swapped.upd.unwrap(), found.map(|found| found.upd)));
            }
        }
    };
    tokio::join!(join_all(cluster.nodes.iter().cycle().take(12).map(count)), async {
        all_ship(&others).await;
        until("swaps succeed", async || written.borrow().len() >= 50).await;
        is_over.set(true);
    });
    let (mut written, mut last) = (written.into_inner(), None);
    written.sort_unstable();
    for (expected, (count, version, replaced)) in (1_usize..).zip(written) {
        assert_eq!((count, replaced), (expected, last), "each swap replaces what the one before was told");
        last = Some(version);
    }
}

/// With a node gone they lost round after round to the home, and ended with `TIMEOUT`, `BUSY` or `NOQUORUM`.
#[tokio::test(flavor = "multi_thread")]
async fn quorum_reads_puts_and_deletions_of_a_hot_key_get_their_turn() {
    const COUNT: &str = "EVAL \"redis.call('APPEND', KEYS[2], '') return redis.call('INCR', KEYS[1])\" 2 count text";
    let cluster = Cluster::start(3).await;
    let (origin, acknowledged, is_over) = (&cluster.nodes[(HOME + 1) % 3], Cell::new(0), Cell::new(false));
    cluster.nodes[(HOME + 2) % 3].signal(Signal::KILL);
    let writer = async |node: &Node| {
        let mut redis = Redis::at(&node.socket()).await;
        while !is_over.get() {
            let count = redis.number(COUNT).await;
            acknowledged.update(|most| most.max(count));
        }
    };
    let watcher = async {
        all_ship(&[origin]).await;
        let (mut redis, http) = (Redis::at(&origin.socket()).await, origin.client());
        for round in 0..20 {
            let least = acknowledged.get();
            assert!(redis.number("READWRITE; GET count").await >= least);
            let version = http.put("text", round.to_string()).await.unwrap();
            assert_eq!(redis.number("GET text").await, round);
            let refused = http.cas("text", Expect::Absent, "other").await.unwrap();
            assert!(matches!(refused, Cas::Mismatch(Some(current)) if current >= version), "{refused:?}");
            assert_eq!(redis.number("DEL text absent").await, 1);
        }
        is_over.set(true);
    };
    tokio::join!(join_all([&cluster.nodes[HOME], origin].repeat(8).into_iter().map(writer)), watcher);
}

/// Runs `command` on a node that is not the home, while clients of the other two send `write` without a pause. Returns its reply.
async fn beside_writers(cluster: &Cluster, write: &str, command: &[u8]) -> Vec<String> {
    let (is_over, writes) = (Cell::new(false), Cell::new(0));
    let writer = async |node: usize| {
        let mut redis = Redis::at(&cluster.nodes[node].socket()).await;
        while !is_over.get() {
            redis.number(write).await;
            writes.update(|writes| writes + 1);
        }
    };
    let asker = async {
        all_ship(&[&cluster.nodes[(HOME + 1) % 3]]).await;
        let mut redis = Redis::at(&cluster.nodes[(HOME + 2) % 3].socket()).await;
        redis.0.write_all(command).await.unwrap();
        let (reply, before) = (redis.reply().await, writes.get());
        until("the writers go on", async || writes.get() >= before + 20).await;
        is_over.set(true);
        reply
    };
    tokio::join!(join_all([HOME, (HOME + 1) % 3].repeat(4).into_iter().map(writer)), asker).1
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_is_too_large_to_be_shipped_gets_between_the_batches_of_the_home() {
    let cluster = Cluster::start(3).await;
    let job = "j".repeat(900_000);
    let push = format!("*3\r\n$5\r\nRPUSH\r\n$5\r\nqueue\r\n${}\r\n{job}\r\n", job.len());
    let length = beside_writers(&cluster, "RPUSH queue small", push.as_bytes()).await;
    let place = length[0].parse::<usize>().unwrap_or_else(|_| panic!("{length:?}")) - 1;
    let found = Redis::at(&cluster.nodes[HOME].socket()).await.ask(&format!("LINDEX queue {place}")).await;
    assert!(found == [job]);
}

/// It ended with `BUSY` after half a minute.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_long_command_that_only_reads_a_busy_key_gets_its_turn() {
    let cluster = Cluster::start(3).await;
    let mut redis = Redis::at(&cluster.nodes[HOME].socket()).await;
    for from in (0..20_000).step_by(1_000) {
        let members: Vec<_> = (from..from + 1_000).map(|n| format!("{n} {n}")).collect();
        redis.number(&format!("ZADD board {}", members.join(" "))).await;
    }
    assert_eq!(beside_writers(&cluster, "ZINCRBY board 1 7", b"COPY board snapshot\r\n").await, ["1"]);
    assert_eq!(redis.number("MULTI; ZCARD snapshot; EXEC").await, 20_000);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn the_quota_of_the_clients_own_node_holds_at_the_home() {
    let mut cluster = Cluster::prepare(3);
    let origin = (HOME + 1) % 3;
    cluster.nodes[origin].configure("[limits]\norgs = [{ org = \"*\", bytes_max = \"600KiB\" }]\n");
    start_all(&mut cluster.nodes).await;
    let is_over = Cell::new(false);
    let count = async |node: &Node| {
        let mut redis = Redis::at(&node.socket()).await;
        while !is_over.get() {
            redis.ask("HINCRBY hot n 1").await;
        }
    };
    let exceed = async {
        all_ship(&[&cluster.nodes[origin]]).await;
        let mut redis = Redis::at(&cluster.nodes[origin].socket()).await;
        let large =
            "EVAL \"redis.call('HINCRBY', KEYS[1], 'n', 1) redis.call('SET', 'large', ('x'):rep(700000))\" 1 hot";
        let refusal = redis.ask(large).await;
        assert!(refusal[0].contains("may have 614400"), "{refusal:?}");
        is_over.set(true);
        assert_eq!(redis.number("MULTI; EXISTS large; EXEC").await, 0);
    };
    tokio::join!(join_all(cluster.nodes.iter().chain(&cluster.nodes).map(count)), exceed);
}

/// Its rows were read from the replicas, and it was answered before they were in this node's copy.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_transaction_that_changes_nothing_is_not_contradicted_by_the_next_local_read() {
    let mut cluster = Cluster::prepare_voters(4, 3);
    start_all(&mut cluster.nodes).await;
    let (mut voter, mut observer) =
        (Redis::at(&cluster.nodes[0].socket()).await, Redis::at(&cluster.nodes[3].socket()).await);
    for n in 0..200 {
        observer.ask(&format!("MSET session{n} valid token{n} valid")).await;
        assert_eq!(voter.number(&format!("DEL session{n} token{n}")).await, 2);
        let none = observer.ask(&format!("MULTI; DEL session{n}; DEL token{n}; EXEC; MGET session{n} token{n}")).await;
        assert_eq!(none, [""; 0]);
    }
}
