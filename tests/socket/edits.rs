//! Edits, transactions and scripts that meet each other, or another write, on their way.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use outrigger::store::replicator::{Decision, Proposal, Rejection, Replicator, Subscriber};
use outrigger::store::transaction::{Transaction, TransactionOutcome};
use outrigger::types::ShardId;
use tokio::sync::Notify;

use crate::socket::support::{Client, Node, Scripted, command, local, until};

#[derive(Default)]
struct Gate {
    proposals: AtomicUsize,
    opened: Notify,
}

impl Gate {
    async fn pass(&self) {
        if self.proposals.fetch_add(1, Ordering::SeqCst) == 0 {
            self.opened.notified().await;
        }
    }
}

/// Agrees with itself. Its first proposal waits at the gate.
struct Gated(Arc<dyn Replicator>, Arc<Gate>);

#[async_trait]
impl Replicator for Gated {
    async fn propose(&self, proposal: Proposal) -> Decision {
        self.1.pass().await;
        self.0.propose(proposal).await
    }
    async fn transact(
        &self,
        shard: &ShardId,
        asked: Transaction,
        within: Option<Duration>,
    ) -> Decision<TransactionOutcome> {
        self.1.pass().await;
        self.0.transact(shard, asked, within).await
    }
    fn subscribe(&self, subscriber: Arc<dyn Subscriber>) {
        self.0.subscribe(subscriber);
    }
    fn is_durable(&self) -> bool {
        true
    }
    async fn close(&self) {}
}

/// A node, and its first client, whose `commands` have come to the gate.
async fn at_the_gate(commands: &str) -> (Node, Arc<Gate>, Client) {
    let gate = Arc::new(Gate::default());
    let node = Node::replicated(|store| Arc::new(Gated(local(store), Arc::clone(&gate)))).await;
    let _open = node.shard("", "default").await;
    let client = node.sent(commands.as_bytes()).await;
    until("proposed", async || gate.proposals.load(Ordering::SeqCst) == 1).await;
    (node, gate, client)
}

/// Returns once the node has begun the edit.
async fn edit_behind(node: &Node, client: &mut Client, command: &str) {
    client.send(format!("{command}\r\nUNWATCH\r\n").as_bytes()).await;
    until("begun", async || node.typed("CLIENT LIST").await.contains("cmd=unwatch")).await;
}

#[tokio::test]
async fn an_edit_that_is_overtaken_stays_before_those_behind_it() {
    let (node, gate, mut client) = at_the_gate("SETRANGE k 0 first\r\n").await;
    edit_behind(&node, &mut client, "SETRANGE k 0 2").await;
    assert_eq!(node.http("PUT /v1/kv/_/default/k?consistency=local", b"overtaken").await.status, 204);
    gate.opened.notify_one();
    client.expect(":9\r\n:9\r\n+OK\r\n").await;
    assert_eq!(node.typed("GET k").await, "$9 2irstaken");
}

/// Sidekiq gave up on a pop that waited for a majority, and the job was gone.
#[tokio::test]
async fn an_element_goes_back_whose_client_has_left_while_it_was_taken() {
    let (node, gate, worker) = at_the_gate("BLPOP l 0\r\n").await;
    gate.opened.notify_one();
    until("blocked", async || node.typed("INFO clients").await.contains("blocked_clients:1 ")).await;
    gate.proposals.store(0, Ordering::SeqCst);
    let mut producer = node.sent(b"RPUSH l a b\r\n").await;
    until("proposed", async || gate.proposals.load(Ordering::SeqCst) == 1).await;
    drop(worker);
    gate.opened.notify_one();
    producer.expect(":2\r\n").await;
    until("it is back", async || node.typed("LRANGE l 0 -1").await == "*2 $1 a $1 b").await;
}

/// redis-py gives up after 5 s and sends it again. All copies ran once the write before them had its majority.
#[tokio::test]
async fn beside_a_worker_an_edit_is_dropped_that_has_waited_for_long_and_whose_client_has_left() {
    let gate = Arc::new(Gate { proposals: AtomicUsize::new(1), ..Gate::default() });
    let node = Node::hasty(|store| Arc::new(Gated(local(store), Arc::clone(&gate)))).await;
    let _worker = node.sent(b"BLPOP jobs 0\r\n").await;
    until("blocked", async || node.typed("INFO clients").await.contains("blocked_clients:1 ")).await;
    gate.proposals.store(0, Ordering::SeqCst);
    let (mut first, mut second) = (node.sent(b"RPUSH l a\r\n").await, node.connect().await);
    until("proposed", async || gate.proposals.load(Ordering::SeqCst) == 1).await;
    edit_behind(&node, &mut second, "RPUSH l b").await;
    tokio::time::sleep(node.service.config().timeout_default).await;
    drop(second);
    gate.opened.notify_one();
    first.expect(":1\r\n").await;
    assert_eq!(node.typed("RPUSH l b").await, ":2");
}

#[tokio::test]
async fn no_edit_of_a_client_that_is_killed_is_left_out() {
    let (node, gate, mut killed) = at_the_gate("RPUSH l a\r\n").await;
    edit_behind(&node, &mut killed, "RPUSH l b").await;
    assert_eq!(node.typed("CLIENT KILL ID 1").await, ":1");
    assert_eq!(killed.rest().await, b"");
    gate.opened.notify_one();
    assert_eq!(node.typed("RPUSH l c; LRANGE l 0 -1").await, ":3 *3 $1 a $1 b $1 c");
}

#[tokio::test]
async fn a_transaction_whose_time_ends_in_the_queue_is_refused_and_never_runs() {
    let (node, gate, mut client) = at_the_gate("SETRANGE k 0 first\r\n").await;
    let put = br#"{"then": [{"put": {"key": "k", "text": "late"}}]}"#;
    let answer = node.http("POST /v1/txn/_/default?timeout=20ms", put).await;
    assert_eq!(answer.problem(), (503, "busy".to_owned(), "no".to_owned()));
    gate.opened.notify_one();
    client.expect(":5\r\n").await;
    assert_eq!(node.typed("SETRANGE k 0 F; GET k").await, ":5 $5 First");
}

/// The counter had expired when it was set, and `INCR` made one that never would.
#[tokio::test]
async fn a_time_to_live_in_a_transaction_counts_from_when_that_runs() {
    let (node, gate, _first) = at_the_gate("SREM k none\r\n").await;
    let mut client = node.sent(b"MULTI\r\nSET k 0 PX 5 NX\r\nINCR k\r\nPTTL k\r\nEXEC\r\n").await;
    client.expect("+OK\r\n+QUEUED\r\n+QUEUED\r\n+QUEUED\r\n").await;
    tokio::time::sleep(Duration::from_millis(10)).await;
    gate.opened.notify_one();
    client.expect("*3\r\n+OK\r\n:1\r\n:5\r\n").await;
}

#[tokio::test]
async fn the_edits_of_a_pipeline_are_one_proposal() {
    let (_node, gate, mut client) = at_the_gate("RPUSH l a\r\nRPUSH l b\r\nLPOP l\r\n").await;
    gate.opened.notify_one();
    client.expect(":1\r\n:2\r\n$1\r\na\r\n").await;
    assert_eq!(gate.proposals.load(Ordering::SeqCst), 1);
}

/// Sends each line from a client of its own, behind `RPUSH l a`, which is at the gate. Returns the replies, and how many proposals followed.
async fn behind_a_push(lines: &[&str]) -> (Node, Vec<String>, usize) {
    let (node, gate, _first) = at_the_gate("RPUSH l a\r\n").await;
    let mut clients = Vec::new();
    for line in lines {
        // All of it is begun before the first reply leaves.
        let mut client = node.sent(format!("PING\r\n{}\r\n", line.replace("; ", "\r\n")).as_bytes()).await;
        client.expect("+PONG\r\n").await;
        clients.push(client);
    }
    gate.opened.notify_one();
    let mut replies = Vec::new();
    for mut client in clients {
        replies.push(client.finish().await.replace("\r\n", " ").trim_end().to_owned());
    }
    (node, replies, gate.proposals.load(Ordering::SeqCst) - 1)
}

#[tokio::test]
async fn commands_of_all_kinds_that_wait_for_a_key_are_one_proposal() {
    let script = "EVAL \"redis.call('SET', 'job', 'x') return redis.call('RPUSH', KEYS[1], 'c')\" 1 l";
    let lines = ["MULTI; SADD queues l; RPUSH l b; EXEC", script, "LMOVE l m LEFT LEFT", "BLPOP l 0", "EXPIRE l 1000"];
    let (node, replies, proposals) = behind_a_push(&lines).await;
    assert_eq!(replies, ["+OK +QUEUED +QUEUED *2 :1 :2", ":3", "$1 a", "*2 $1 l $1 b", ":1"]);
    assert_eq!(node.typed("LRANGE l 0 -1; LRANGE m 0 -1; GET job; PERSIST l").await, "*1 $1 c *1 $1 a $1 x :1");
    // A batch ends after so much time, which a slow machine may take.
    assert!(proposals < lines.len(), "{proposals}");
}

#[tokio::test]
async fn a_script_that_is_stopped_costs_no_other_command_of_its_batch() {
    let stopped =
        "EVAL \"redis.call('RPUSH', KEYS[1], 'lost') redis.call('SET', 'k', 'lost') return ('x'):rep(2^30)\" 1 l";
    let (node, replies, _) = behind_a_push(&["RPUSH l b", stopped, "MULTI; RPUSH l c; INCR l; EXEC"]).await;
    assert!(replies[1].contains("bytes of memory") && replies[2].contains("*2 :3 -WRONGTYPE"), "{replies:?}");
    assert_eq!((&*replies[0], &*node.typed("LRANGE l 0 -1; GET k").await), (":2", "*3 $1 a $1 b $1 c $-1"));
}

#[tokio::test]
async fn a_watched_key_that_an_earlier_command_of_the_batch_writes_has_changed() {
    let (node, gate, _first) = at_the_gate("RPUSH l a\r\n").await;
    let mut clients = Vec::new();
    for name in ["one", "other"] {
        let mut client = node.connect().await;
        client.say(&["WATCH", "owner"], "+OK\r\n").await;
        client.send(format!("MULTI\r\nSET owner {name}\r\nRPUSH l {name}\r\nEXEC\r\n").as_bytes()).await;
        client.expect("+OK\r\n+QUEUED\r\n+QUEUED\r\n").await;
        clients.push(client);
    }
    gate.opened.notify_one();
    clients[0].expect("*2\r\n+OK\r\n:2\r\n").await;
    clients[1].expect("*-1\r\n").await;
    assert_eq!(node.typed("GET owner; LLEN l").await, "$3 one :2");
}

/// A queue's worker sends all its scripts on one connection, where each waited for the one before.
#[tokio::test]
async fn the_scripts_and_transactions_of_a_pipeline_keep_their_order_and_share_proposals() {
    let pair = |n| format!("EVAL \"return redis.call('INCR', 'n')\" 0\r\nMULTI\r\nGET n\r\nSET k{n} v\r\nEXEC\r\n");
    let (_node, gate, mut client) = at_the_gate(&(1..=200).map(pair).collect::<String>()).await;
    gate.opened.notify_one();
    for n in 1..=200 {
        let length = n.to_string().len();
        client.expect(&format!(":{n}\r\n+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n${length}\r\n{n}\r\n+OK\r\n")).await;
    }
    assert!(gate.proposals.load(Ordering::SeqCst) < 400);
}

#[tokio::test]
async fn a_script_waits_for_a_key_that_it_has_not_named() {
    let (node, replies, _) = behind_a_push(&["EVAL \"return redis.call('RPUSH', 'l', 'b')\" 0"]).await;
    assert_eq!((&*replies[0], &*node.typed("LRANGE l 0 -1").await), (":2", "*2 $1 a $1 b"));
}

/// The latch of the connection put both into one batch, which wrote to the shard of the first.
#[tokio::test]
async fn a_command_behind_a_read_that_was_given_up_writes_its_own_database() {
    let (node, gate, _first) = at_the_gate("RPUSH l a\r\n").await;
    drop(node.sent(b"EVAL_RO \"return 1\" 1 l\r\nSELECT 1\r\nMSET x 1\r\n").await);
    until("the client is gone", async || node.typed("INFO clients").await.contains("connected_clients:2 ")).await;
    gate.opened.notify_one();
    assert_eq!(node.typed("RPUSH l b; GET x").await, ":2 $-1");
}

/// A node that decides nothing, and 20 clients that have sent it 4,000 edits.
async fn crowded() -> (Node, Arc<Scripted>, Vec<Client>) {
    let (scripted, mut clients) = (Scripted::new(Decision::Timeout, 0), Vec::new());
    let node = Node::replicated(|_| scripted.clone()).await;
    for client in 0..20 {
        clients.push(node.sent(edits(&client.to_string()).as_bytes()).await);
    }
    until("the bound is reached", async || scripted.asked.lock().len() >= 2_048).await;
    (node, scripted, clients)
}

fn edits(prefix: &str) -> String {
    // In order by key alone, each is proposed as soon as it has begun.
    (0..200).fold("AUTH default~local any\r\n".to_owned(), |commands, key| {
        commands + &format!("APPEND {prefix}:{key} v\r\n")
    })
}

/// 500 pipelines had 125,000 edits under way, behind which other orgs waited for five seconds.
#[tokio::test]
async fn the_pipelines_of_an_org_have_a_bound_together() {
    let (node, scripted, _clients) = crowded().await;
    // Its turn comes after all that was begun.
    let _other = node.sent(format!("AUTH other/org none\r\n{}", edits("k")).as_bytes()).await;
    let of = |org| scripted.asked.lock().iter().filter(|proposal| proposal.shard.org.as_str() == org).count();
    until("another org has begun all", async || of("other") == 200).await;
    assert!(scripted.asked.lock().len() < 3_000);
}

#[tokio::test]
async fn a_subscriber_whose_edits_wait_in_a_crowd_gets_its_messages() {
    let (node, scripted, _clients) = crowded().await;
    let _subscriber = node.sent(format!("HELLO 3\r\nSUBSCRIBE news\r\n{}", edits("own")).as_bytes()).await;
    until("begun", async || scripted.asked.lock().iter().any(|asked| asked.key.as_str() == "own:0")).await;
    assert_eq!(node.typed("PUBLISH news today").await, ":1");
    // It stands behind the replies that are not there yet.
    let has_it = |client: &str| client.contains(" sub=1 ") && !client.contains(" omem=0 ");
    until("taken from the mailbox", async || node.typed("CLIENT LIST").await.split("\\n").any(has_it)).await;
}

#[tokio::test]
async fn what_waits_on_a_connection_is_one_write_whatever_its_commands() {
    let (node, gate, mut client) = at_the_gate("HSET h f 1\r\n").await;
    let mix = "SET a 1; GET a; INCR h; PUBLISH news a; EXPIRE a 90; HSET g f 2; GETSET b 3; DEL a b; GET a";
    edit_behind(&node, &mut client, &mix.replace("; ", "\r\n")).await;
    assert_eq!(node.typed("EXISTS a g").await, ":0", "nothing overtakes the first command");
    gate.opened.notify_one();
    let wrong_type = "-WRONGTYPE Operation against a key holding the wrong kind of value";
    client
        .expect(&format!(":1\r\n+OK\r\n$1\r\n1\r\n{wrong_type}\r\n:0\r\n:1\r\n:1\r\n$-1\r\n:2\r\n$-1\r\n+OK\r\n"))
        .await;
    // A batch that has computed for long ends early, as it may on a busy machine.
    assert!(gate.proposals.load(Ordering::SeqCst) <= 4);
}

#[tokio::test]
async fn no_write_overtakes_one_whose_outcome_is_unknown() {
    for first in ["SET a 1\r\n", "HSET a f 1\r\n"] {
        let (node, scripted) = Node::scripted(Decision::Timeout, 0).await;
        let mut client = node.sent(first.as_bytes()).await;
        until("proposed", async || scripted.asked.lock().len() == 1).await;
        client.send(b"APPEND b 2\r\nGET b\r\nQUIT\r\n").await;
        let is_received =
            |clients: String| ["append", "get", "quit"].iter().any(|name| clients.contains(&format!("cmd={name}")));
        until("received", async || is_received(node.typed("CLIENT LIST").await)).await;
        scripted.turns.add_permits(2);
        let replies = client.rest_text().await;
        let words: Vec<_> = replies.lines().filter_map(|line| line.split(' ').next()).collect();
        assert_eq!((words, scripted.asked.lock().len()), (vec!["-TIMEOUT", "-BUSY", "$-1", "+OK"], 1));
    }
}

#[tokio::test]
async fn a_local_read_and_a_message_need_no_majority_among_writes_that_do() {
    let (node, _) = Node::scripted(Decision::Reject(Rejection::NoQuorum("none".to_owned())), 9).await;
    let _open = node.shard("", "default").await;
    let replies = node.piped("SET a 1; GET a; PUBLISH news a; SET b 2").await;
    let words: Vec<_> = replies.lines().filter_map(|line| line.split(' ').next()).collect();
    assert_eq!(words, ["-NOQUORUM", "$-1", ":0", "-NOQUORUM"]);
}

#[tokio::test]
async fn all_that_a_client_has_sent_before_it_closed_is_carried_out() {
    let node = Node::start().await;
    // The node has this thread, so its first reply meets a closed socket. The commands take it several reads.
    let mut gone = std::os::unix::net::UnixStream::connect(node.path()).unwrap();
    let commands = format!("SELECT 0\r\nINCR n\r\nECHO {}\r\nEXPIRE n 600\r\n", "x".repeat(900)).repeat(60);
    std::io::Write::write_all(&mut gone, commands.as_bytes()).unwrap();
    gone.shutdown(std::net::Shutdown::Both).unwrap();
    until("carried out", async || node.typed("GET n").await == "$2 60").await;
}

#[tokio::test]
async fn a_string_that_is_written_together_with_its_expiry_is_reported_as_set() {
    let node = Node::start().await;
    let mut client = node.connect().await;
    client.say(&["SUBSCRIBE", "__keyspace@0__:n"], "*3\r\n$9\r\nsubscribe\r\n$16\r\n__keyspace@0__:n\r\n:1\r\n").await;
    node.piped("INCR n; EXPIRE n 90").await;
    client.expect(&String::from_utf8(command(&["message", "__keyspace@0__:n", "set"])).unwrap()).await;
}
