//! The Redis dialect, byte by byte.

use std::fmt::Write as _;

use outrigger::store::replicator::Decision;
use outrigger::store::update::{Outcome, Row, Verdict};
use outrigger::types::{Ballot, ShardId, Value};
use tokio::io::AsyncWriteExt;

use crate::socket::support::{Dialogue, Node, VALUE_BYTES_MAX, command, pipeline};

#[tokio::test]
async fn every_command_answers_as_redis_does() {
    let node = Node::start().await;
    let mut client = node.connect().await;
    let x100 = "x".repeat(100);
    let too_much = format!("-ERR unknown command 'x', with args beginning with: '{x100}' '{}' \r\n", "x".repeat(25));
    let dialogue: &Dialogue = &[
        (&["PING"], "+PONG\r\n"),
        (&["ping", "hi"], "$2\r\nhi\r\n"),
        (&["ECHO", "hi"], "$2\r\nhi\r\n"),
        (&["GET", "k"], "$-1\r\n"),
        (&["SET", "k", "v"], "+OK\r\n"),
        (&["get", "k"], "$1\r\nv\r\n"),
        (&["SET", "k", "w", "NX"], "$-1\r\n"),
        (&["SET", "k", "w", "XX"], "+OK\r\n"),
        (&["SET", "k", "x", "IFEQ", "v"], "$-1\r\n"),
        (&["SET", "k", "x", "IFEQ", "w"], "+OK\r\n"),
        (&["SET", "k", "y", "GET"], "$1\r\nx\r\n"),
        (&["SET", "new", "y", "GET", "NX"], "$-1\r\n"),
        (&["SET", "k", "z", "keepttl"], "+OK\r\n"),
        (&["SET", "k", "z", "IFNE", "z"], "$-1\r\n"),
        (&["SET", "k", "z", "NX", "XX"], "-ERR syntax error\r\n"),
        (&["SET", "k", "z", "bogus"], "-ERR syntax error\r\n"),
        (&["SET", "k", "z", "XX", "get", "xx"], "$1\r\nz\r\n"),
        (&["SET", "absent", "z", "XX", "XX"], "$-1\r\n"),
        (&["SETNX", "k", "a"], ":0\r\n"),
        (&["SETNX", "fresh", "a"], ":1\r\n"),
        (&["GETSET", "k", "b"], "$1\r\nz\r\n"),
        (&["GETDEL", "k"], "$1\r\nb\r\n"),
        (&["GETDEL", "k"], "$-1\r\n"),
        (&["MSET", "a", "1", "b", "2", "a", "3"], "+OK\r\n"),
        (&["MGET", "a", "none", "b"], "*3\r\n$1\r\n3\r\n$-1\r\n$1\r\n2\r\n"),
        (&["EXISTS", "a", "a", "none"], ":2\r\n"),
        (&["EXISTS", "none"], ":0\r\n"),
        (&["DEL", "a", "none"], ":1\r\n"),
        (&["UNLINK", "b"], ":1\r\n"),
        (&["DEL", "b"], ":0\r\n"),
        (&["APPEND", "s", "ab"], ":2\r\n"),
        (&["APPEND", "s", "cd"], ":4\r\n"),
        (&["STRLEN", "s"], ":4\r\n"),
        (&["STRLEN", "none"], ":0\r\n"),
        (&["TYPE", "s"], "+string\r\n"),
        (&["TYPE", "none"], "+none\r\n"),
        (&["INCR", "n"], ":1\r\n"),
        (&["INCRBY", "n", "41"], ":42\r\n"),
        (&["DECR", "n"], ":41\r\n"),
        (&["DECRBY", "n", "42"], ":-1\r\n"),
        (&["INCR", "s"], "-ERR value is not an integer or out of range\r\n"),
        (&["INCRBY", "n", "x"], "-ERR value is not an integer or out of range\r\n"),
        (&["SET", "big", "9223372036854775807"], "+OK\r\n"),
        (&["INCR", "big"], "-ERR increment or decrement would overflow\r\n"),
        (&["DECRBY", "n", "-9223372036854775808"], "-ERR decrement would overflow\r\n"),
        (&["DBSIZE"], ":5\r\n"),
        (&["KEYS", "n*"], "*2\r\n$1\r\nn\r\n$3\r\nnew\r\n"),
        (&["SCAN", "0", "MATCH", "s*"], "*2\r\n$1\r\n0\r\n*1\r\n$1\r\ns\r\n"),
        (&["SCAN", "0", "TYPE", "list"], "*2\r\n$1\r\n0\r\n*0\r\n"),
        (&["SCAN", "12345", "MATCH", "s*"], "*2\r\n$1\r\n0\r\n*1\r\n$1\r\ns\r\n"),
        (&["SCAN", "", "TYPE", "list"], "*2\r\n$1\r\n0\r\n*0\r\n"),
        (&["SCAN", "-1", "COUNT"], "-ERR syntax error\r\n"),
        (&["SCAN", "+0", "COUNT", "0"], "-ERR syntax error\r\n"),
        (&["SCAN", "x"], "-ERR invalid cursor\r\n"),
        (&["SCAN", " 0"], "-ERR invalid cursor\r\n"),
        (&["SCAN", "18446744073709551616"], "-ERR invalid cursor\r\n"),
        (&["SELECT", "0"], "+OK\r\n"),
        (&["SELECT", "16"], "-ERR DB index is out of range\r\n"),
        (
            &["AUTH", "password"],
            "-ERR AUTH <password> called without any password configured for the default user. Are you sure your configuration is correct?\r\n",
        ),
        (&["CLIENT", "SETNAME", "me"], "+OK\r\n"),
        (&["CLIENT", "GETNAME"], "$2\r\nme\r\n"),
        (&["CLIENT", "SETINFO", "LIB-NAME", "x"], "+OK\r\n"),
        (&["CLIENT", "SETINFO", "x", "y"], "-ERR Unrecognized option 'x'\r\n"),
        (&["CLIENT", "NO-TOUCH", "on"], "+OK\r\n"),
        (&["CLIENT", "NO-EVICT", "x"], "-ERR syntax error\r\n"),
        (&["CLIENT", "LIST", "TYPE", "x"], "-ERR Unknown client type 'x'\r\n"),
        (&["CLIENT", "LIST", "ID", "x"], "-ERR Invalid client ID\r\n"),
        (&["CLIENT", "LIST", "x"], "-ERR syntax error\r\n"),
        (&["CLIENT", "KILL", "ID", "0"], "-ERR client-id should be greater than 0\r\n"),
        (&["CLIENT", "KILL", "SKIPME", "x"], "-ERR syntax error\r\n"),
        (&["CLIENT", "KILL"], "-ERR wrong number of arguments for 'client|kill' command\r\n"),
        (
            &["CLIENT", "PAUSE", "1"],
            "-ERR unknown subcommand 'PAUSE'. Try CLIENT HELP. (Outrigger does not have this command of Redis: see COMMAND LIST, or docs/guide/redis.md)\r\n",
        ),
        (&["CONFIG", "GET", "save"], "*2\r\n$4\r\nsave\r\n$0\r\n\r\n"),
        (&["CONFIG", "GET", "nothing"], "*0\r\n"),
        (&["CONFIG"], "-ERR wrong number of arguments for 'config' command\r\n"),
        (&["COMMAND", "DOCS", "nope"], "*0\r\n"),
        (&["READWRITE"], "+OK\r\n"),
        (&["GET", "n"], "$2\r\n-1\r\n"),
        (&["READONLY"], "+OK\r\n"),
        (&["GET"], "-ERR wrong number of arguments for 'get' command\r\n"),
        (&["MSET", "a"], "-ERR wrong number of arguments for 'mset' command\r\n"),
        (&["MSET", "a", "1", "b"], "-ERR wrong number of arguments for 'mset' command\r\n"),
        (&["GET", ""], "$-1\r\n"),
        (
            &["FCALL", "c"],
            "-ERR unknown command 'FCALL', with args beginning with: 'c' (Outrigger has scripts (EVAL), but no functions: see COMMAND LIST, or docs/guide/redis.md)\r\n",
        ),
        (&["a\r\nb"], "-ERR unknown command 'a  b', with args beginning with: \r\n"),
        (&["ü", "\u{e4}\n"], "-ERR unknown command 'ü', with args beginning with: 'ä ' \r\n"),
        (&["x", &x100, &x100, "a"], &too_much),
        (&["HELLO", "x"], "-ERR Protocol version is not an integer or out of range\r\n"),
        (
            &["HELLO", "2", "SETNAME", "a b"],
            "-ERR Client names cannot contain spaces, newlines or special characters.\r\n",
        ),
        (&["HELLO", "2", "NAME"], "-ERR Syntax error in HELLO option 'NAME'\r\n"),
        (&["HELLO", "4"], "-NOPROTO unsupported protocol version\r\n"),
        (&["RESET"], "+RESET\r\n"),
        (&["CLIENT", "GETNAME"], "$-1\r\n"),
        (&["QUIT"], "+OK\r\n"),
    ];
    client.talk(dialogue).await;
    assert_eq!(client.rest().await, b"", "QUIT closes");
}

/// The interface's list of commands.
const COMMANDS: &str = "PING ECHO HELLO AUTH SELECT CLIENT COMMAND INFO CONFIG RESET QUIT READONLY READWRITE GET SET \
    SETNX GETSET GETDEL MGET MSET DEL UNLINK EXISTS STRLEN APPEND INCR DECR INCRBY DECRBY TYPE SETEX PSETEX GETEX EXPIRE \
    PEXPIRE EXPIREAT PEXPIREAT PERSIST TTL PTTL EXPIRETIME PEXPIRETIME GETRANGE SUBSTR SETRANGE INCRBYFLOAT GETBIT \
    SETBIT BITCOUNT BITPOS BITFIELD BITFIELD_RO BITOP LCS TOUCH OBJECT DUMP RESTORE RANDOMKEY DBSIZE FLUSHDB FLUSHALL \
    KEYS SCAN MEMORY SLOWLOG DELEX DELIFEQ INCREX DIGEST MSETEX MONITOR \
    SUBSCRIBE PSUBSCRIBE UNSUBSCRIBE PUNSUBSCRIBE MULTI EXEC DISCARD WATCH UNWATCH MSETNX RENAME RENAMENX COPY EVAL \
    EVAL_RO EVALSHA EVALSHA_RO SCRIPT TIME ROLE WAIT WAITAOF \
    PUBLISH SPUBLISH SSUBSCRIBE SUNSUBSCRIBE PUBSUB \
    BLMOVE BLMPOP BLPOP BRPOP BRPOPLPUSH BZMPOP BZPOPMAX BZPOPMIN GEOADD GEODIST GEOHASH GEOPOS GEORADIUS \
    GEORADIUSBYMEMBER GEORADIUSBYMEMBER_RO GEORADIUS_RO GEOSEARCH GEOSEARCHSTORE HDEL HEXISTS HGET HGETALL HINCRBY \
    HINCRBYFLOAT HKEYS HLEN HMGET HMSET HRANDFIELD HSCAN HSET HSETNX HSTRLEN HVALS LINDEX LINSERT LLEN LMOVE LMPOP \
    LPOP LPOS LPUSH LPUSHX LRANGE LREM LSET LTRIM RPOP RPOPLPUSH RPUSH RPUSHX SADD SCARD SDIFF SDIFFSTORE SINTER \
    SINTERCARD SINTERSTORE SISMEMBER SMEMBERS SMISMEMBER SMOVE SORT SORT_RO SPOP SRANDMEMBER SREM SSCAN SUNION \
    SUNIONSTORE ZADD ZCARD ZCOUNT ZDIFF ZDIFFSTORE ZINCRBY ZINTER ZINTERCARD ZINTERSTORE ZLEXCOUNT ZMPOP ZMSCORE \
    ZPOPMAX ZPOPMIN ZRANDMEMBER ZRANGE ZRANGEBYLEX ZRANGEBYSCORE ZRANGESTORE ZRANK ZREM ZREMRANGEBYLEX \
    ZREMRANGEBYRANK ZREMRANGEBYSCORE ZREVRANGE ZREVRANGEBYLEX ZREVRANGEBYSCORE ZREVRANK ZSCAN ZSCORE ZUNION \
    ZUNIONSTORE PFADD PFCOUNT PFMERGE \
    HEXPIRE HPEXPIRE HEXPIREAT HPEXPIREAT HPERSIST HTTL HPTTL HEXPIRETIME HPEXPIRETIME HGETEX HGETDEL HSETEX \
    XACKDEL XDELEX XACK XADD XAUTOCLAIM XCLAIM XDEL XGROUP XINFO XLEN XPENDING XRANGE XREAD XREADGROUP XREVRANGE XSETID XTRIM";

#[tokio::test]
async fn the_server_tells_of_itself_and_of_every_command() {
    let node = Node::start().await;
    let names: Vec<_> = COMMANDS.split_whitespace().collect();
    let told = node.resp(&[&["COMMAND", "COUNT"], &[&["COMMAND", "INFO"][..], &names].concat()]).await;
    assert!(told.starts_with(&format!(":{0}\r\n*{0}\r\n*10\r\n", names.len())), "{told}");
    assert!(!told.contains("*-1\r\n"), "{told}");
    let all = node.resp(&[&["COMMAND"]]).await;
    for name in &names {
        assert!(all.contains(&format!("\r\n{}\r\n", name.to_lowercase())), "{name}: {all}");
    }
}

#[tokio::test]
async fn readwrite_asks_the_quorum_and_a_local_user_does_not() {
    let row = Row { value: Value::from("agreed"), upd: Ballot(9) };
    let outcome = Outcome { verdict: Verdict::Unchanged, before: Some(row.clone()), after: Some(row) };
    let (node, scripted) = Node::scripted(Decision::Accept(outcome), 2).await;
    let got = node.resp(&[
        &["GET", "k"],
        &["READWRITE"],
        &["GET", "k"],
        &["MGET", "k"],
        &["AUTH", "default~local", "any"],
        &["GET", "k"],
    ]);
    assert_eq!(got.await, "$-1\r\n+OK\r\n$6\r\nagreed\r\n*1\r\n$6\r\nagreed\r\n+OK\r\n$-1\r\n");
    assert_eq!(scripted.asked.lock().len(), 2);
}

#[tokio::test]
async fn client_writes_local_takes_what_needs_no_quorum_and_refuses_the_rest() {
    let node = Node::start().await;
    let mut client = node.connect().await;
    let refusal = "-ERR a condition, and a change of the value that is there, need a quorum: leave consistency=local out, \
        or write a whole value without a condition\r\n";
    let dialogue: &Dialogue = &[
        (&["CLIENT", "WRITES", "some"], "-ERR CLIENT WRITES: want LOCAL or QUORUM\r\n"),
        (&["CLIENT", "WRITES"], "-ERR wrong number of arguments for 'client|writes' command\r\n"),
        (&["client", "writes", "local"], "+OK\r\n"),
        (&["SET", "k", "v"], "+OK\r\n"),
        (&["MSET", "a", "1", "b", "2"], "+OK\r\n"),
        (&["DEL", "a", "none"], ":1\r\n"),
        (&["SET", "k", "w", "NX"], refusal),
        (&["SET", "k", "w", "GET"], refusal),
        (&["SETNX", "k", "w"], refusal),
        (&["GETDEL", "k"], refusal),
        (&["INCR", "n"], refusal),
        (&["APPEND", "k", "w"], refusal),
        (&["MGET", "k", "a", "b", "n"], "*4\r\n$1\r\nv\r\n$-1\r\n$1\r\n2\r\n$-1\r\n"),
        (&["CLIENT", "WRITES", "QUORUM"], "+OK\r\n"),
        (&["INCR", "n"], ":1\r\n"),
        (&["CLIENT", "WRITES", "LOCAL"], "+OK\r\n"),
        (&["RESET"], "+RESET\r\n"),
        (&["INCR", "n"], ":2\r\n"),
    ];
    client.talk(dialogue).await;
}

#[tokio::test]
async fn resp3_has_its_own_words() {
    let node = Node::start().await;
    let hello = |version: &str, map: &str, id: u32| {
        format!(
            "{map}$6\r\nserver\r\n$5\r\nredis\r\n$7\r\nversion\r\n$5\r\n7.4.0\r\n$5\r\nproto\r\n:{version}\r\n$2\r\nid\r\n:{id}\r\n$4\r\nmode\r\n$10\r\nstandalone\r\n$4\r\nrole\r\n$6\r\nmaster\r\n$7\r\nmodules\r\n*0\r\n"
        )
    };
    let commands =
        "HELLO; HELLO 3 AUTH acme/pay secret SETNAME x; GET none; CONFIG GET save; CLIENT GETNAME; HELLO 2; GET none";
    let got = node.piped(commands).await;
    let expected = [
        hello("2", "*14\r\n", 1),
        hello("3", "%7\r\n", 1),
        "_\r\n%1\r\n$4\r\nsave\r\n$0\r\n\r\n$1\r\nx\r\n".to_owned(),
        hello("2", "*14\r\n", 1),
        "$-1\r\n".to_owned(),
    ];
    assert_eq!(got, expected.concat());
}

#[tokio::test]
async fn the_user_and_the_key_pick_the_shard() {
    let node = Node::start().await;
    let org = "AUTH acme/* x; SET plain 1; SET wf/other/id/run 2; GET wf/other/id/run; DBSIZE; KEYS wf/other/*; \
        MGET plain wf/other/id/run; SET wf/../x 3";
    let shard = "AUTH acme/pay x; SET wf/other/1 4; SET wf/../x 5; DBSIZE";
    let got = node.piped(&format!("{org}; {shard}; AUTH acme x; AUTH a/../b x")).await;
    let expected = "+OK\r\n+OK\r\n+OK\r\n$1\r\n2\r\n:1\r\n*1\r\n$15\r\nwf/other/id/run\r\n*2\r\n$1\r\n1\r\n$1\r\n2\r\n";
    assert!(got.starts_with(expected), "{got}");
    assert_eq!(got.matches("-ERR ").count(), 3, "{got}");
    assert!(got.contains("\r\n+OK\r\n+OK\r\n+OK\r\n:2\r\n-ERR "), "a shard's own keys may have any name: {got}");
    let read = async |org, namespace, key| {
        let row = node.shard(org, namespace).await.get(key).await.unwrap();
        row.map(|row| String::from_utf8(row.value.as_bytes().to_vec()).unwrap())
    };
    assert_eq!(read("acme", "default", "plain").await.as_deref(), Some("1"));
    assert_eq!(read("acme", "pay", "wf/other/1").await.as_deref(), Some("4"));
    assert_eq!(read("acme", "other", "wf/other/id/run").await.as_deref(), Some("2"));
    assert_eq!(read("acme", "pay", "wf/other/id/run").await, None);
}

/// After a failed AUTH redis-cli went on in `_/default`, and wrote there.
#[tokio::test]
async fn after_a_failed_login_nothing_is_carried_out() {
    let node = Node::start().await;
    for login in ["AUTH acme x", "HELLO 3 AUTH a/../b x"] {
        let got = node.piped(&format!("{login}; SET k v; HELLO 2; GET k; AUTH acme/pay x; GET k")).await;
        assert_eq!(got.matches("-NOAUTH ").count(), 2, "{got}");
        assert!(got.ends_with("+OK\r\n$-1\r\n"), "{got}");
        assert_eq!(node.resp(&[&["DBSIZE"]]).await, ":0\r\n");
    }
}

#[tokio::test]
async fn reading_what_was_never_written_creates_no_file() {
    let node = Node::start().await;
    let got = node.piped("AUTH acme/pay x; GET k; MGET k; DBSIZE; KEYS *").await;
    assert_eq!(got, "+OK\r\n$-1\r\n*1\r\n$-1\r\n:0\r\n*0\r\n");
    assert_eq!(node.http("GET /v1/kv/acme/pay/k", b"").await.status, 404);
    assert_eq!(node.http("GET /v1/kv/acme/pay", b"").await.text(), r#"{"items":[],"next":null}"#);
    assert!(!node.manager.exists(&ShardId::parse("acme", "pay").unwrap()));
}

#[tokio::test]
#[ignore = "long"]
async fn a_pipeline_is_answered_in_order_and_sees_its_own_writes() {
    let node = Node::start().await;
    let mut client = node.connect().await;
    let (mut sent, mut expected) = (Vec::new(), String::new());
    for n in 0..2_000_u32 {
        let key = format!("k{}", n % 7);
        let value = n.to_string();
        sent.extend(pipeline(&format!("SET {key} {value}; GET {key}; INCR count")));
        write!(expected, "+OK\r\n${}\r\n{value}\r\n:{}\r\n", value.len(), n + 1).unwrap();
        if n % 500 == 0 {
            sent.extend(command(&["MGET", &key, "none"]));
            write!(expected, "*2\r\n${}\r\n{value}\r\n$-1\r\n", value.len()).unwrap();
            sent.extend(command(&["ECHO", "here"]));
            expected.push_str("$4\r\nhere\r\n");
        }
    }
    let (mut reader, mut writer) = client.0.split();
    let writing = async {
        writer.write_all(&sent).await.unwrap();
        writer.shutdown().await.unwrap();
    };
    let mut got = Vec::new();
    let reading = tokio::io::AsyncReadExt::read_to_end(&mut reader, &mut got);
    let ((), read) = tokio::join!(writing, reading);
    read.unwrap();
    assert_eq!(String::from_utf8(got).unwrap(), expected);
}

#[tokio::test]
async fn in_order_by_key_different_keys_wait_together_and_the_same_key_waits_in_turn() {
    let row = Row { value: Value::from("1"), upd: Ballot(9) };
    let outcome = Outcome { verdict: Verdict::Written, before: None, after: Some(row) };
    let (node, slow) = Node::scripted(Decision::Accept(outcome), 0).await;
    let mut client = node.sent(&pipeline("AUTH default~local x; INCR a; INCR b; PING; INCR b; INCR c")).await;
    while slow.asked.lock().len() < 2 {
        tokio::task::yield_now().await;
    }
    slow.turns.add_permits(2);
    client.expect("+OK\r\n:1\r\n:1\r\n+PONG\r\n").await;
    while slow.asked.lock().len() < 4 {
        tokio::task::yield_now().await;
    }
    slow.turns.add_permits(2);
    client.expect(":1\r\n:1\r\n").await;
    let asked: Vec<_> = slow.asked.lock().iter().map(|proposal| proposal.key.to_string()).collect();
    assert_eq!(asked[2..], ["b", "c"]);
}

#[tokio::test]
async fn a_scan_visits_every_key_once_whatever_the_count() {
    let node = Node::start().await;
    let pairs: String = (0..25).map(|n| format!(" key{n:02} {n}")).collect();
    assert_eq!(node.piped(&format!("MSET{pairs}")).await, "+OK\r\n");
    let (mut cursor, mut seen, mut rounds) = ("0".to_owned(), Vec::new(), 0);
    loop {
        // Each page over a connection of its own, as pools do.
        let got = node.resp(&[&["SCAN", &cursor, "COUNT", "7", "MATCH", "key*"]]).await;
        let lines: Vec<_> = got.split("\r\n").collect();
        cursor = lines[2].to_owned();
        seen.extend(lines.iter().filter(|line| line.starts_with("key")).map(|line| (*line).to_owned()));
        rounds += 1;
        if cursor == "0" {
            break;
        }
    }
    assert_eq!(rounds, 4);
    // In no order that means anything.
    seen.sort_unstable();
    assert_eq!(seen, (0..25).map(|n| format!("key{n:02}")).collect::<Vec<_>>());
}

/// `redis-benchmark` and telnet send lines, which were answered in HTTP, or ended the connection.
#[tokio::test]
async fn inline_commands_are_commands() {
    let node = Node::start().await;
    for (sent, expected) in [
        ("PING\r\n", "+PONG\r\n"),
        ("\r\n\n  ping  \"a b\"\n", "$3\r\na b\r\n"),
        (
            "SET /v1/orgs HTTP\r\nGET /v1/orgs\r\n*1\r\n$4\r\nPING\r\nGET none\r\n",
            "+OK\r\n$4\r\nHTTP\r\n+PONG\r\n$-1\r\n",
        ),
        ("set '\\'' \"\\x41\\n\"\nstrlen '\\''\n", "+OK\r\n:2\r\n"),
        (
            "AUTH acme x\r\nGET a\r\nQUIT\r\n",
            "-ERR the user picks the shard: want '<org>/<namespace>' or '<org>/*', got 'acme'\r\n-NOAUTH the AUTH of this connection failed, so its keys are in no shard: AUTH or RESET first\r\n+OK\r\n",
        ),
        ("PING 'a\r\nPING\r\n", "-ERR Protocol error: unbalanced quotes in request\r\n"),
        ("PING", ""),
    ] {
        let mut client = node.connect().await;
        // In pieces, as a person types.
        for byte in sent.as_bytes() {
            if client.0.write_all(&[*byte]).await.is_err() {
                break;
            }
            tokio::task::yield_now().await;
        }
        assert_eq!(client.finish().await, expected, "{sent}");
    }
    let mut client = node.sent(format!("ping {}", "x".repeat(64 * 1024)).as_bytes()).await;
    assert_eq!(client.rest().await, b"-ERR Protocol error: too big inline request\r\n");
}

/// Redis' own guard: what a web page makes a browser send, of which the body would be commands.
#[tokio::test]
async fn a_request_of_http_ends_a_connection_that_speaks_resp() {
    let node = Node::start().await;
    for request in ["POST /\r\n", "GET / HTTP/1.1\r\nHost: x\r\n", "*1\r\n$4\r\npost\r\n"] {
        let mut client = node.sent(format!("PING\r\n{request}SET k v\r\n").as_bytes()).await;
        let got = client.rest_text().await;
        assert!(got.starts_with("+PONG\r\n") && got.contains("-ERR this is a request of HTTP"), "{got}");
    }
    let posted = node.http("POST /", b"SET k v\r\n").await;
    assert_eq!(posted.status, 404);
    assert_eq!(node.resp(&[&["EXISTS", "k"]]).await, ":0\r\n");
}

/// 65,536 arguments ended the connection.
#[tokio::test]
async fn a_command_has_as_many_arguments_as_redis_takes() {
    let node = Node::start().await;
    let too_many = "-ERR wrong number of arguments for 'ping' command\r\n+PONG\r\n";
    let words = vec!["PING"; 1024 * 1024];
    assert_eq!(node.resp(&[&words, &["PING"]]).await, too_many);
}

#[tokio::test]
async fn malformed_bytes_end_the_connection_with_a_word() {
    let node = Node::start().await;
    for (bytes, error) in [
        (&b"*x\r\n"[..], "-ERR Protocol error: invalid multibulk length\r\n"),
        (b"*1\r\n$-5\r\n", "-ERR Protocol error: invalid bulk length\r\n"),
        (b"*1\r\n*1\r\n", "-ERR Protocol error: expected '$', got '*'\r\n"),
    ] {
        let mut client = node.sent(bytes).await;
        assert_eq!(client.rest_text().await, error);
    }
}

#[tokio::test]
async fn what_is_too_large_is_refused_and_the_connection_goes_on() {
    let node = Node::start().await;
    let mut client = node.connect().await;
    let largest = "x".repeat(VALUE_BYTES_MAX);
    client.say(&["SET", "k", &largest], "+OK\r\n").await;
    let too_large = format!("-ERR the value would exceed value_size_max = {VALUE_BYTES_MAX} bytes\r\n");
    client.say(&["APPEND", "k", "y"], &too_large).await;
    client.say(&["SET", "k", &"x".repeat(VALUE_BYTES_MAX * 5)], "-ERR an argument exceeds value_size_max").await;
    client.send(&command(&["PING"])).await;
    let rest = client.finish().await;
    assert!(rest.ends_with("\r\n+PONG\r\n"), "{rest}");
    assert!(node.resp(&[&["SET", &"k".repeat(2_000), "v"]]).await.starts_with("-ERR the key has 2000 bytes"));
}

#[tokio::test(start_paused = true)]
async fn half_a_command_is_not_waited_for_for_ever() {
    let node = Node::start().await;
    let mut client = node.sent(b"*1\r\n$4\r\nPING\r\n*2\r\n$3\r\nGET\r\n$1").await;
    let got = client.rest_text().await;
    assert_eq!(got, "+PONG\r\n-ERR the rest of the command did not arrive in time\r\n");
}

#[tokio::test]
async fn a_client_that_never_reads_holds_up_no_other() {
    let node = Node::start().await;
    let value = "x".repeat(VALUE_BYTES_MAX);
    assert_eq!(node.resp(&[&["SET", "k", &value]]).await, "+OK\r\n");
    let greedy = node.connect().await;
    let gets = command(&["GET", "k"]).repeat(200);
    // Far more is asked for than the node keeps for it, so that it stops reading, too.
    let mut sent = 0;
    while sent < 2_000 {
        match greedy.0.try_write(&gets) {
            Ok(_) => sent += 1,
            Err(_) => break,
        }
        tokio::task::yield_now().await;
    }
    assert!(sent < 2_000, "the node took {sent} rounds of requests from a client that never reads");
    assert_eq!(node.resp(&[&["PING"]]).await, "+PONG\r\n");
}

#[tokio::test]
async fn a_refused_client_tracking_leaves_the_previous_options_in_effect() {
    let node = Node::start().await;
    let mut client = node.connect().await;
    client.say(&["CLIENT", "TRACKING", "ON", "BCAST", "PREFIX", "old:"], "+OK\r\n").await;
    // Further connections use up the rest of the 4,096 prefixes that a namespace may have.
    let mut others = Vec::new();
    for prefix_count in [256; 15].into_iter().chain([255]) {
        let mut words = ["CLIENT", "TRACKING", "ON", "BCAST"].map(String::from).to_vec();
        words.extend((0..prefix_count).flat_map(|number| ["PREFIX".to_owned(), format!("{number}:")]));
        let mut other = node.connect().await;
        other.say(&words, "+OK\r\n").await;
        others.push(other);
    }
    others[0].send(&command(&["CLIENT", "ID"])).await;
    let id_reply = others[0].read_to("\r\n").await;
    let other_id = id_reply.trim_start_matches(':').trim_end();

    client.send(&command(&["CLIENT", "TRACKING", "ON", "BCAST", "PREFIX", "new:", "REDIRECT", other_id])).await;
    let refusal = client.read_to("\r\n").await;
    assert!(refusal.contains("4096 prefixes together"), "expected the limit on prefixes, got {refusal:?}");
    client.say(&["CLIENT", "GETREDIR"], ":0\r\n").await;
    // `SELECT` applies the prefixes again. If the refused one were among them, it would close the connection.
    client.say(&["SELECT", "0"], "+OK\r\n").await;
    client.say(&["PING"], "+PONG\r\n").await;
}
