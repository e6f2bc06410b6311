//! What Redis' client libraries ask a server about itself, its commands and its connections.

use crate::socket::access::{ACME, READER, Tenants};
use crate::socket::support::{Client, Node};

/// The fields of Redis 7.2, in its order. Client libraries raise on a missing one.
const FIELDS: &str = "id addr laddr fd name age idle flags db sub psub ssub multi qbuf qbuf-free argv-mem multi-mem rbs rbp obl \
    oll omem tot-mem events cmd user redir resp lib-name lib-ver";

/// Asks, and reads the one text that is the answer.
async fn text(client: &mut Client, words: &[&str]) -> String {
    client.say(words, "$").await;
    let length = client.read_to("\r\n").await;
    let mut text = vec![0; length.trim().parse::<usize>().unwrap() + 2];
    tokio::io::AsyncReadExt::read_exact(&mut client.0, &mut text).await.unwrap();
    String::from_utf8(text).unwrap()
}

fn field<'a>(line: &'a str, name: &str) -> &'a str {
    line.trim().split(' ').find_map(|field| field.strip_prefix(name)?.strip_prefix('=')).unwrap()
}

/// Four versions of clients raised on fields that were missing.
#[tokio::test]
async fn connections_are_told_of_with_all_fields() {
    let node = Node::start().await;
    let (mut one, mut two) = (node.connect().await, node.connect().await);
    one.say(&["CLIENT", "SETNAME", "one"], "+OK\r\n").await;
    one.say(&["CLIENT", "SETINFO", "lib-name", "rs"], "+OK\r\n").await;
    one.say(&["CLIENT", "SETINFO", "LIB-VER", "1.2"], "+OK\r\n").await;
    two.say(&["AUTH", "acme/pay", "x"], "+OK\r\n").await;
    two.say(&["SUBSCRIBE", "__keyevent@0__:set"], "*3\r\n$9\r\nsubscribe\r\n$18\r\n__keyevent@0__:set\r\n:1\r\n").await;
    let info = text(&mut one, &["CLIENT", "INFO"]).await;
    let names: Vec<_> = info.trim().split(' ').map(|field| field.split_once('=').unwrap().0).collect();
    assert_eq!(names.join(" "), FIELDS.split_whitespace().collect::<Vec<_>>().join(" "));
    let told = ["name", "cmd", "user", "resp", "lib-name", "lib-ver", "flags", "db"].map(|name| field(&info, name));
    assert_eq!(told, ["one", "client|info", "_/default", "2", "rs", "1.2", "U", "0"]);
    assert_eq!(field(&info, "addr"), format!("{}:0", node.path().display()));
    let list = text(&mut one, &["CLIENT", "LIST"]).await;
    let users: Vec<_> = list.trim().lines().map(|line| (field(line, "user"), field(line, "cmd"))).collect();
    assert_eq!(users, [("_/default", "client|list"), ("acme/pay", "subscribe")]);
    let list = text(&mut one, &["CLIENT", "LIST", "TYPE", "pubsub"]).await;
    assert_eq!((list.trim().lines().count(), field(&list, "sub"), field(&list, "flags")), (1, "1", "PU"));
    let id = field(&list, "id").to_owned();
    assert_eq!(field(&text(&mut one, &["CLIENT", "LIST", "ID", &id, "99"]).await, "id"), id);
    drop(two);
    while text(&mut one, &["CLIENT", "LIST"]).await.trim().lines().count() > 1 {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn a_connection_that_is_killed_ends_whatever_it_does() {
    let node = Node::start().await;
    let (mut me, mut other, mut third) = (node.connect().await, node.connect().await, node.connect().await);
    other.say(&["CLIENT", "ID"], ":").await;
    let id = char::from(tokio::io::AsyncReadExt::read_u8(&mut other.0).await.unwrap()).to_string();
    // Half a command, and nobody who reads.
    other.send(b"\r\n*2\r\n$3\r\nGET").await;
    third.say(&["AUTH", "acme/pay", "x"], "+OK\r\n").await;
    me.say(&["CLIENT", "KILL", "ID", "99"], ":0\r\n").await;
    me.say(&["CLIENT", "KILL", "1.2.3.4:5"], "-ERR No such client\r\n").await;
    me.say(&["CLIENT", "KILL", "ID", &id], ":1\r\n").await;
    let mut rest = Vec::new();
    // A reset, where not all that was sent had been read.
    let _ = tokio::io::AsyncReadExt::read_to_end(&mut other.0, &mut rest).await;
    me.say(&["CLIENT", "KILL", "USER", "acme/pay", "SKIPME", "no"], ":1\r\n").await;
    assert_eq!(third.rest().await, b"");
    let address = format!("{}:0", node.path().display());
    me.say(&["CLIENT", "KILL", "ADDR", &address], ":0\r\n").await;
    me.say(&["CLIENT", "KILL", &address], "+OK\r\n").await;
    assert_eq!(me.rest().await, b"", "the old form takes the caller, too");
}

/// Of other tenants' connections nobody is told, and who may only read a shard ends no connection of it.
#[tokio::test]
async fn connections_are_seen_and_killed_as_the_rules_say() {
    let tenants = Tenants::start().await;
    let (mut acme, mut reader) = (tenants.node.connect().await, tenants.node.connect().await);
    let mut stranger = tenants.node.connect().await;
    acme.say(&["AUTH", "acme/pay", ACME], "+OK\r\n").await;
    reader.say(&["AUTH", "acme/mail", READER], "+OK\r\n").await;
    for (client, seen) in [(&mut stranger, 1), (&mut acme, 1), (&mut reader, 2)] {
        let list = text(client, &["CLIENT", "LIST"]).await;
        assert_eq!(list.trim().lines().count(), seen, "{list}");
    }
    reader.say(&["CLIENT", "KILL", "USER", "acme/pay"], ":0\r\n").await;
    acme.say(&["GET", "k"], "$1\r\nv\r\n").await;
}

/// Client libraries look for these, and wait or raise where they are missing.
#[tokio::test]
async fn the_server_tells_what_clients_look_for() {
    let node = Node::start().await;
    let mut client = node.connect().await;
    let info = text(&mut client, &["INFO"]).await;
    for line in [
        "# Server",
        "redis_version:7.4.0",
        "redis_mode:standalone",
        "tcp_port:0",
        "connected_clients:1",
        "maxmemory_policy:noeviction",
        "loading:0",
        "total_connections_received:1",
        "total_commands_processed:1",
        "role:master",
        "cluster_enabled:0",
        "outrigger_node:a",
        "outrigger_epoch:1",
    ] {
        assert!(info.contains(&format!("{line}\r\n")), "{line}: {info}");
    }
    assert_eq!(text(&mut client, &["INFO", "keyspace"]).await, "# Keyspace\r\n\r\n");
    client.say(&["MSET", "a", "1", "b", "2"], "+OK\r\n").await;
    let keyspace = "# Keyspace\r\ndb0:keys=2,expires=0,avg_ttl=0\r\n\r\n";
    assert_eq!(text(&mut client, &["INFO", "KeySpace"]).await, keyspace);
    let all = text(&mut client, &["INFO", "everything"]).await;
    assert!(all.starts_with("# Server\r\n") && all.ends_with(&format!("\r\n\r\n{keyspace}")), "{all}");
    let replication = "# Replication\r\nrole:master\r\nconnected_slaves:0\r\n\r\n";
    assert_eq!(text(&mut client, &["INFO", "replication"]).await, replication);
    // Lettuce's `MasterReplica` does not connect without it.
    client.say(&["ROLE"], "*3\r\n$6\r\nmaster\r\n:0\r\n*0\r\n").await;
    let settings = [
        ("appendonly", "yes"),
        ("databases", "16"),
        ("maxmemory", "0"),
        ("maxmemory-policy", "noeviction"),
        ("save", ""),
        ("timeout", "0"),
    ];
    for (name, value) in settings {
        let reply = format!("*2\r\n${}\r\n{name}\r\n${}\r\n{value}\r\n", name.len(), value.len());
        client.say(&["CONFIG", "GET", &name.to_uppercase()], &reply).await;
    }
}

/// In the shape of Redis 7: it was that of Redis 2.8, and some clients raised.
#[tokio::test]
async fn commands_are_described_as_redis_7_does() {
    let node = Node::start().await;
    let got =
        node.resp(&[&["COMMAND", "INFO", "mget", "nope", "client|id"], &["COMMAND", "DOCS", "get", "nope"]]).await;
    let expected = "*3
        *10 $4 mget :-2 *1 +readonly :1 :-1 :1 *3 +@read +@string +@slow *0
            *1 *6 $5 flags *1 +RO $12 begin_search *4 $4 type $5 index $4 spec *2 $5 index :1
                  $9 find_keys *4 $4 type $5 range $4 spec *6 $7 lastkey :-1 $7 keystep :1 $5 limit :0
            *0
        *-1
        *10 $9 client|id :2 *1 +fast :0 :0 :0 *2 +@connection +@fast *0 *0 *0
        *2 $3 get *8 $7 summary $18 The_value_of_a_key $5 since $5 1.0.0 $5 group $6 string $10 complexity $4 O(1)";
    assert_eq!(
        got.replace(' ', "_").split_whitespace().collect::<Vec<_>>(),
        expected.split_whitespace().collect::<Vec<_>>()
    );
    let client = node.resp(&[&["COMMAND", "INFO", "client"], &["COMMAND", "DOCS"], &["CLIENT", "HELP"]]).await;
    assert!(
        client.contains("client|kill") && client.contains("subcommands") && client.contains("+KILL\r\n"),
        "{client}"
    );
}

/// Programs that make sure of keyspace events as they start got an error.
#[tokio::test]
async fn only_settings_that_hold_are_accepted() {
    let node = Node::start().await;
    for holds in
        ["notify-keyspace-events Ex", "NOTIFY-keyspace-events KEA", "save '' appendonly YES", "proto-max-bulk-len 64KB"]
    {
        assert_eq!(node.typed(&format!("CONFIG SET {holds}")).await, "+OK", "{holds}");
    }
    for (other, why) in [
        ("notify-keyspace-events Em", "it is 'g$lshzxetKE'"),
        ("notify-keyspace-events ''", "from a file"),
        ("timeout 0 maxmemory-policy allkeys-lru", "'maxmemory-policy': it is 'noeviction'"),
        ("proto-max-bulk-len 64k", "it is '65536'"),
        ("hz 10", "no such setting"),
        ("timeout 0 save", "syntax error"),
    ] {
        let reply = node.typed(&format!("CONFIG SET {other}")).await.replace('\\', "");
        assert!(reply.starts_with("-ERR") && reply.contains(why), "{other}: {reply}");
    }
}

#[tokio::test]
async fn a_script_may_ask_for_info() {
    let node = Node::start().await;
    for script in [
        "return redis.call('info', 'server')",
        "return redis.call('info', 'all')",
        "redis.setresp(3) return redis.call('info').verbatim_string.string",
    ] {
        let reply = node.resp(&[&["EVAL", script, "0"]]).await;
        assert!(reply.contains("\r\n# Server\r\nredis_version:"), "{script}: {reply}");
    }
}

#[tokio::test]
async fn the_list_of_commands_can_be_filtered() {
    let node = Node::start().await;
    let list = async |filter| node.typed(&format!("COMMAND LIST FILTERBY {filter}")).await;
    assert_eq!(list("PATTERN WAI*").await, "*2 $4 wait $7 waitaof");
    assert_eq!([list("MODULE json").await, list("COLOUR red").await], ["*0", "-ERR syntax error"]);
    let hashes = list("ACLCAT hash").await;
    assert!(hashes.contains(" hset ") && !hashes.contains(" set "), "{hashes}");
}

#[tokio::test]
async fn a_single_node_counts_no_further_replica() {
    let node = Node::start().await;
    assert_eq!(
        node.typed("SET k v; WAIT 0 0; WAITAOF 1 0 0; WAIT 0 -1").await,
        "+OK :0 *2 :1 :0 -ERR timeout is negative"
    );
    assert_eq!(node.typed("MULTI; WAIT 1 0; EXEC").await, "+OK +QUEUED *1 :0");
    node.connect().await.say(&["WAIT", "1", "5"], ":0\r\n").await;
    assert_eq!(node.typed("WAIT 1 0").await, "", "a client that hangs up waits no more");
}

/// Redisson wraps a batch with `skipResult()` in `OFF` and `ON`, and expects one reply.
#[tokio::test]
async fn replies_can_be_turned_off_or_skipped() {
    let node = Node::start().await;
    for (commands, replies) in [
        ("CLIENT REPLY OFF; SET a 1; INCR a; NOTHING; GET a; MULTI; INCR a; EXEC; CLIENT REPLY ON; GET a", "+OK $1 3"),
        ("GET a; CLIENT REPLY SKIP; GET a; GET b; GET a", "$1 3 $-1 $1 3"),
        ("AUTH default~local any; GET a; CLIENT REPLY SKIP; GET a; GET b", "+OK $1 3 $-1"),
        ("INCR a; CLIENT REPLY SKIP; INCR a; INCR a; CLIENT REPLY SKIP; NOTHING; ECHO x", ":4 :6 $1 x"),
        ("CLIENT REPLY SKIP; CLIENT REPLY SKIP; ECHO 1; ECHO 2", "$1 2"),
        ("CLIENT REPLY OFF; CLIENT REPLY SKIP; ECHO 1; ECHO 2; RESET; ECHO 3", "+RESET $1 3"),
        ("CLIENT REPLY OFF; SUBSCRIBE c", "*3 $9 subscribe $1 c :1"),
    ] {
        assert_eq!(node.typed(commands).await, replies, "{commands}");
    }
}

/// Sentry and RedisInsight read these fields.
#[tokio::test]
async fn info_has_the_processor_time_and_recent_rates() {
    let (node, clock) = Node::with_manual_clock().await;
    let mut client = node.connect().await;
    let mut number = async |name: &str| {
        let info = text(&mut client, &["INFO"]).await;
        info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).unwrap().parse::<f64>().unwrap()
    };
    node.piped(&["ECHO 0123456789"; 1_600].join("; ")).await;
    assert!((1_000.0..1_001.0).contains(&number("instantaneous_ops_per_sec").await));
    assert!((30.0..31.0).contains(&number("instantaneous_input_kbps").await));
    assert!((16.0..20.0).contains(&number("instantaneous_output_kbps").await));
    clock.advance(std::time::Duration::from_secs(2));
    assert!(number("instantaneous_ops_per_sec").await < 1.0);
    assert!(number("total_system_memory").await > number("used_memory").await);
    assert!(number("used_cpu_user").await + number("used_cpu_sys").await > 0.0);
}
