//! One Redis client's work holds up nobody. Node and clients share one thread here, so work that never pauses stops them all.

use futures_util::future::join_all;
use outrigger::store::replicator::{Decision, Frame, Op, Subscriber};
use outrigger::types::{Ballot, Key, ShardId};
use tokio::io::AsyncWriteExt;

use crate::socket::support::{Client, Node, Scripted, VALUE_BYTES_MAX, command, local, until};

const OTHER_ORG: &[&str] = &["AUTH", "other/x", "any"];

/// A node with the largest value under `v`.
async fn with_value() -> Node {
    let node = Node::start().await;
    assert_eq!(node.resp(&[&["SET", "v", &"x".repeat(VALUE_BYTES_MAX)]]).await, "+OK\r\n");
    node
}

fn repeated<'a>(head: &[&'a str], word: &'a str, times: usize) -> Vec<&'a str> {
    [head, &vec![word; times]].concat()
}

fn is_unanswered(client: &Client) -> bool {
    client.0.try_read(&mut [0]).is_err()
}

/// What `EXEC` answers of a write and so many of these commands, and whether the write is there.
async fn transacted(node: &Node, words: &[&str], times: usize) -> String {
    let all = [&[&["MULTI"][..], &["SET", "w", "1"]], &*vec![words; times], &[&["EXEC"], &["EXISTS", "w"]]].concat();
    node.resp(&all).await.rsplit("+QUEUED\r\n").next().unwrap().to_owned()
}

/// A `BITOP` of 70 KB stopped the node for 5 s, and then said that others changed its key.
#[tokio::test]
async fn bitop_goes_through_each_value_once() {
    let node = with_value().await;
    for (operator, times, first) in [("OR", 20_000, "x"), ("AND", 2, "x"), ("XOR", 2, "\0"), ("XOR", 3, "x")] {
        let got = node.resp(&[&repeated(&["BITOP", operator, "d"], "v", times), &["GETRANGE", "d", "0", "0"]]).await;
        assert_eq!(got, format!(":{VALUE_BYTES_MAX}\r\n$1\r\n{first}\r\n"));
    }
}

#[tokio::test]
async fn a_transaction_of_too_much_work_is_stopped_and_told_its_time() {
    let node = Node::hasty(local).await;
    assert_eq!(node.http("PUT /v1/kv/_/default/a?timeout=1m", &[b'a'; 11_000]).await.status, 204);
    let got = transacted(&node, &["LCS", "a", "a"], 1_000).await;
    assert!(
        got.starts_with("-ERR the transaction took too much time (it may take 2s;") && got.ends_with(":0\r\n"),
        "{got}"
    );
    let got = transacted(&with_value().await, &["BITCOUNT", "v"], 17).await;
    assert_eq!(got, format!("*18\r\n+OK\r\n{}:1\r\n", ":262144\r\n".repeat(17)), "begun here, done elsewhere");
}

async fn assert_served_during(node: &Node, work: &str) {
    let mut busy = node.sent(format!("PING\r\n{work}CLIENT SETNAME done\r\n").as_bytes()).await;
    busy.expect("+PONG\r\n").await;
    assert!(!node.resp(&[&["CLIENT", "LIST"]]).await.contains("name=done"));
    busy.0.shutdown().await.unwrap();
    assert!(busy.rest().await.ends_with(b"+OK\r\n"));
}

/// A pipeline was worked off in one go, and so were the keys of one command.
#[tokio::test]
async fn others_are_served_in_the_midst_of_a_pipeline_and_of_many_keys() {
    let node = with_value().await;
    for work in ["BITCOUNT v\r\n".repeat(300), format!("EXISTS{}\r\n", " v".repeat(1_900))] {
        assert_served_during(&node, &work).await;
    }
}

/// A look into the file counted for as little as one into memory.
#[tokio::test]
async fn others_are_served_in_the_midst_of_reads_from_the_file() {
    let node = with_value().await;
    let absent = |prefix: char| (0..2_500).map(move |n| format!(" {prefix}{n}"));
    let pipeline: String = absent('a').map(|key| format!("GET{key}\r\n")).collect();
    for work in [pipeline, format!("EXISTS{}\r\n", absent('b').collect::<String>())] {
        assert_served_during(&node, &work).await;
    }
}

/// They counted by their replies alone, and many had their answer before the connection came to wait for it.
#[tokio::test]
async fn others_are_served_in_the_midst_of_reads_that_need_not_wait_after_all() {
    let node = with_value().await;
    for key in ["v", "w"] {
        assert_served_during(&node, &format!("READWRITE\r\n{}", format!("STRLEN {key}\r\n").repeat(1_200))).await;
    }
}

/// Sixteen `KEYS` took all places and all of their shard's readers, and went on when their clients had left.
#[tokio::test]
async fn searches_hold_up_nobody_and_end_when_their_clients_leave() {
    let node = Node::start().await;
    let keys: Vec<_> = (0..2_000).map(|n| format!("{}{n}", "a".repeat(1_000))).collect();
    let mset: Vec<_> = ["MSET"].into_iter().chain(keys.iter().flat_map(|key| [key, "1"])).collect();
    assert_eq!(node.resp(&[&mset, OTHER_ORG, &["SET", "k", "1"]]).await, "+OK\r\n".repeat(3));
    let search = command(&["KEYS", &format!("*{}b", "?".repeat(500))]);
    let searching = join_all((0..64).map(|_| node.sent(&search))).await;
    until("all search", async || node.service.in_flight() == 64).await;
    assert_eq!(node.resp(&[OTHER_ORG, &["KEYS", "*"]]).await, "+OK\r\n*1\r\n$1\r\nk\r\n");
    assert_eq!(node.resp(&[&["GET", "only-the-file-knows"]]).await, "$-1\r\n");
    assert!(searching.iter().all(is_unanswered));
    drop(searching);
    until("all have ended", async || node.service.in_flight() == 0).await;
    assert_eq!(node.resp(&[&["DBSIZE"]]).await, ":2000\r\n");
}

#[tokio::test]
async fn a_script_that_writes_is_carried_out_though_its_client_has_left() {
    let node = Node::start().await;
    let mut watcher = node.sent(&command(&["SUBSCRIBE", "__keyspace@0__:k"])).await;
    watcher.expect("*3\r\n$9\r\nsubscribe\r\n$16\r\n__keyspace@0__:k\r\n:1\r\n").await;
    drop(node.sent(&command(&["EVAL", "for i = 1, 1e5 do end redis.call('incr', KEYS[1])", "1", "k"])).await);
    watcher.expect("*3\r\n$7\r\nmessage\r\n").await;
}

/// Beside sixteen endless scripts, that of another org waited for nearly all of its time.
#[tokio::test]
async fn endless_scripts_of_one_org_leave_room_for_those_of_another() {
    let node = Node::start().await;
    let endless = command(&["EVAL", "while true do end", "0"]);
    let running = join_all((0..16).map(|_| node.sent(&endless))).await;
    until("all run", async || node.service.in_flight() == 16).await;
    assert_eq!(node.resp(&[OTHER_ORG, &["EVAL", "for i = 1, 1e6 do end return 1", "0"]]).await, "+OK\r\n:1\r\n");
    // A small one needs no thread of its own.
    assert_eq!(node.resp(&[&["EVAL", "return 1", "0"]]).await, ":1\r\n");
    assert!(running.iter().all(is_unanswered));
}

/// Each of these ran on for minutes or for ever. The test ends only once their threads have.
#[tokio::test]
async fn what_lua_does_in_one_instruction_is_stopped_too() {
    let run = async |script| {
        let got = Node::hasty(local).await.resp(&[&["EVAL", script, "1", "k"]]).await;
        assert!(got.starts_with("-ERR the script took too much time (it may take 2s;"), "{script}: {got}");
    };
    let scripts = [
        "local function spin() while true do end end xpcall(spin, spin)",
        "local function spin() while true do end end getmetatable('').__tostring = spin spin()",
        "while true do string.rep('', 2e9) end",
        "local t, s = {}, ('\\0'):rep(1e6) for i = 1, 1e5 do t[i] = s end table.sort(t)",
        "loadstring('local a return a' .. (' or a'):rep(4e5))",
        "local t = {} for i = 1, 60 do t = {t, t} end while true do pcall(cjson.encode, t) end",
        "local t = {} for i = 1, 60 do t[i] = t end while true do pcall(cmsgpack.pack, t) end",
        "redis.call('set', 'k', ('a'):rep(11000)) while true do redis.call('lcs', 'k', 'k') end",
    ];
    join_all(scripts.map(run)).await;
}

#[tokio::test]
async fn what_is_watched_in_scripts_works_as_in_lua() {
    let node = Node::start().await;
    let long = "local a = 1\n".to_owned() + &"a = a + 1\n".repeat(999);
    for (script, answer) in [
        (
            "local t = {3, 1} table.insert(t, 2) table.insert(t, 1, 9) table.sort(t) table.remove(t, 2) return table.concat(t)",
            "$3\r\n139",
        ),
        ("return {xpcall(function() error('a', 0) end, function(why) return why .. 'b' end)}", "*2\r\n$-1\r\n$2\r\nab"),
        ("return {xpcall(function() return 2, 3 end, error)}", "*3\r\n:1\r\n:2\r\n:3"),
        ("\ntable.insert(nil, 1)", "-ERR user_script:2: bad argument #1 to 'insert' (table expected, got nil)"),
        ("table.insert({}, -2e9, 1)", "-ERR position out of bounds: at most 4194304"),
        ("local a = unpack({}, 2^31 - 1, 2^31)", "-ERR too many results"),
        ("local t = {} for i = 1, 9000 do t[i] = 'a' end return t", "*9000\r\n"),
        (&format!("{long}return a"), ":1000"),
        (&format!("{long}return nothing"), "-ERR user_script:1001: Script attempted to access nonexistent global"),
        (&format!("{long}x x"), "-ERR Error compiling script (new function): user_script:1001: '=' expected"),
        (&format!("\x1bLua{long}"), "-ERR Error compiling script (new function): attempt to load a binary chunk"),
    ] {
        let got = node.resp(&[&["EVAL", script, "0"]]).await;
        assert!(got.starts_with(answer), "{answer}: {got}");
    }
    assert!(node.resp(&[&["SCRIPT", "LOAD", &long]]).await.starts_with("$40\r\n"));
}

#[tokio::test]
async fn what_would_take_much_memory_is_refused_by_its_bound() {
    let node = with_value().await;
    let long = "*".repeat(4_161);
    let many = |of: &str, then: &str| {
        format!("local t, s = {{}}, redis.call('get', 'v') for i = 1, 2000 do t[i] = {of} end {then}")
    };
    for (words, bound) in [
        (&["KEYS", &long][..], "at most 4160 bytes"),
        (&["SCAN", "0", "MATCH", &long], "at most 4160 bytes"),
        (&["PSUBSCRIBE", &long], "at most 4160 bytes"),
        (&["CLIENT", "SETNAME", &long], "at most 256 bytes"),
        (&repeated(&["COMMAND", "DOCS"], "client", 1_025), "at most 1024 names"),
        (&repeated(&["CONFIG", "GET"], &long, 16), "65536 bytes together"),
        (&repeated(&["MGET"], &long, 17_000), "67108864 bytes together"),
        (&["EVAL", &many("s", "redis.call('mset', unpack(t))"), "1", "v"], "67108864 bytes of memory"),
        (&["EVAL", &many("'v'", "redis.call('mget', unpack(t))"), "1", "v"], "exceed 67108864 bytes"),
        (&["EVAL", "local t = {} t[1] = t return t", "0"], "64 levels"),
    ] {
        let got = node.resp(&[words, &["PING"]]).await;
        assert!(got.starts_with("-ERR ") && got.contains(bound) && got.ends_with("+PONG\r\n"), "{bound}: {got:.200}");
    }
}

/// Matching one change against a connection's patterns may take many slices. Each pattern is told once.
#[tokio::test]
async fn costly_patterns_are_told_of_a_change_in_their_order() {
    let node = Node::start().await;
    let patterns: Vec<_> = (500..512).map(|n| format!("*{}b", "?".repeat(n))).rev().collect();
    let mut client = node.connect().await;
    for (pattern, count) in patterns.iter().zip(1..) {
        let reply = format!("*3\r\n$10\r\npsubscribe\r\n${}\r\n{pattern}\r\n:{count}\r\n", pattern.len());
        client.say(&["PSUBSCRIBE", pattern], &reply).await;
    }
    let key = "a".repeat(1_000) + "b";
    node.resp(&[&["SET", &key, "1"]]).await;
    node.resp(&[&["DEL", &key]]).await;
    for what in ["set", "del"] {
        for pattern in &patterns {
            let message = command(&["pmessage", pattern, &format!("__keyspace@0__:{key}"), what]);
            client.expect(&String::from_utf8(message).unwrap()).await;
        }
    }
}

/// Where no replica answered, each 64 keys of a `DEL` waited for a request's time of their own.
#[tokio::test(start_paused = true)]
async fn a_write_of_many_keys_gives_up_where_nobody_answers() {
    let silent = Scripted::new(Decision::Timeout, 0);
    let node = Node::hasty(|_| silent.clone()).await;
    assert!(node.resp(&[&repeated(&["DEL"], "k", 200)]).await.starts_with("-TIMEOUT"));
    assert!(silent.asked.lock().len() <= 64);
}

/// Each connection could have the node make a reply of 64 MiB, however many others had.
#[tokio::test]
async fn large_replies_that_nobody_reads_have_a_bound_together() {
    // A reply is refused once its time to wait for room is over.
    let node = Node::hasty(local).await;
    for shard in ["_/default", "other/x"] {
        let written = node.http(&format!("PUT /v1/kv/{shard}/v?timeout=1m"), &[b'x'; VALUE_BYTES_MAX]).await;
        assert_eq!(written.status, 204);
    }
    let (large, mut unread) = (repeated(&["MGET"], "v", 1_024), Vec::new());
    for _ in 0..4 {
        let mut client = node.sent(&command(&large)).await;
        client.expect("*1024\r\n").await;
        unread.push(client);
    }
    let got = node.resp(&[&large, &["MGET", "none"]]).await;
    assert!(got.starts_with("-BUSY the large answers") && got.ends_with("*1\r\n$-1\r\n"), "{got:.200}");
    let got = transacted(&node, &["GET", "v"], 50).await;
    assert!(got.starts_with("-BUSY the large answers") && got.ends_with(":0\r\n"), "{got:.200}");
    // So could each with a single large value.
    let (shard, key) = (ShardId::parse("", "default").unwrap(), Key::parse("large").unwrap());
    let op = Op::Put(vec![b'x'; 2 << 20].into());
    node.manager.on_commit(&Frame { shard, seq: 0, key, op, upd: Ballot(1), ballot: Ballot(1) });
    let (resp, http) = tokio::join!(node.resp(&[&["GET", "large"]]), node.http("GET /v1/kv/_/default/large", b""));
    assert!(resp.starts_with("-BUSY the large answers") && http.status == 503, "{resp:.200}");
    let got = node.resp(&[OTHER_ORG, &repeated(&["MGET"], "v", 50)]).await;
    assert!(got.starts_with("+OK\r\n*50\r\n"), "other orgs have room still: {got:.200}");
    let value = format!("${VALUE_BYTES_MAX}\r\n{}\r\n", "x".repeat(VALUE_BYTES_MAX));
    unread[0].expect(&value.repeat(1_024)).await;
    assert!(node.resp(&[&["GET", "large"]]).await.starts_with("$2097152\r\n"));
    unread[0].say(&large, "*1024\r\n").await;
}
