//! Commands about parts of values, over the Redis protocol.

use futures_util::future::join_all;
use outrigger::store::replicator::Decision;
use outrigger::store::update::{Change, Condition, Outcome, Row, Verdict};
use outrigger::types::{Ballot, Value};

use crate::socket::support::{Node, Scripted, VALUE_BYTES_MAX, answers, command, pipeline};

/// Answers as redis-server 7.0 gives them, here and below.
#[tokio::test]
async fn parts_of_a_value_are_read_and_written() {
    let not_an_integer = "-ERR value is not an integer or out of range\r\n";
    answers(&[
        (&["SET", "s", "Hello World", "EX", "100"], "+OK\r\n"),
        (&["GETRANGE", "s", "0", "4"], "$5\r\nHello\r\n"),
        (&["GETRANGE", "s", "-5", "-1"], "$5\r\nWorld\r\n"),
        (&["GETRANGE", "s", "6", "100"], "$5\r\nWorld\r\n"),
        (&["GETRANGE", "s", "4", "2"], "$0\r\n\r\n"),
        (&["GETRANGE", "none", "0", "-1"], "$0\r\n\r\n"),
        (&["GETRANGE", "s", "0", "x"], not_an_integer),
        (&["SUBSTR", "s", "0", "0"], "$1\r\nH\r\n"),
        (&["SETRANGE", "s", "6", "Redis"], ":11\r\n"),
        (&["GET", "s"], "$11\r\nHello Redis\r\n"),
        (&["TTL", "s"], ":100\r\n"),
        (&["SETRANGE", "gap", "3", "x"], ":4\r\n"),
        (&["GET", "gap"], "$4\r\n\0\0\0x\r\n"),
        (&["TTL", "gap"], ":-1\r\n"),
        (&["SETRANGE", "new", "7", ""], ":0\r\n"),
        (&["EXISTS", "new"], ":0\r\n"),
        (&["SETRANGE", "s", "0", ""], ":11\r\n"),
        (&["SETRANGE", "s", "-1", "x"], "-ERR offset is out of range\r\n"),
        (&["SETRANGE", "s", "x", "y"], not_an_integer),
    ])
    .await;
}

#[tokio::test]
async fn numbers_with_a_fraction_are_added_to() {
    let not_a_float = "-ERR value is not a valid float\r\n";
    answers(&[
        (&["SET", "f", "10.50", "EX", "100"], "+OK\r\n"),
        (&["INCRBYFLOAT", "f", "0.1"], "$4\r\n10.6\r\n"),
        (&["INCRBYFLOAT", "f", "-5"], "$3\r\n5.6\r\n"),
        (&["INCRBYFLOAT", "f", "5.0e3"], "$22\r\n5005.60000000000000009\r\n"),
        (&["TTL", "f"], ":100\r\n"),
        (&["INCRBYFLOAT", "new", "0.1"], "$3\r\n0.1\r\n"),
        (&["INCRBYFLOAT", "new", "0.2"], "$3\r\n0.3\r\n"),
        (&["INCRBYFLOAT", "new", "inf"], "-ERR increment would produce NaN or Infinity\r\n"),
        (&["INCRBYFLOAT", "new", "x"], not_a_float),
        (&["SET", "text", "abc"], "+OK\r\n"),
        (&["INCRBYFLOAT", "text", "1"], not_a_float),
        (&["GET", "text"], "$3\r\nabc\r\n"),
    ])
    .await;
}

#[tokio::test]
async fn a_value_is_dumped_and_restored() {
    let (node, _) = Node::with_manual_clock().await;
    let mut client = node.connect().await;
    let dumped = b"\x00\x01v\x06\x00\x07\xe5\xa62\xecm\xb6]";
    let restored = |ttl: &'static str, options: &[&'static str]| {
        let options = options.iter().map(|word| word.as_bytes());
        let words: Vec<&[u8]> =
            [b"RESTORE", b"k".as_slice(), ttl.as_bytes(), dumped].into_iter().chain(options).collect();
        command(&words)
    };
    let no_ttl = "-ERR Invalid TTL value, must be >= 0\r\n";
    for (sent, reply) in [
        (command(&["DUMP", "k"]), "$-1\r\n"),
        (restored("0", &[]), "+OK\r\n"),
        (command(&["GET", "k"]), "$1\r\nv\r\n"),
        (restored("0", &[]), "-BUSYKEY Target key name already exists.\r\n"),
        (restored("9000000", &["REPLACE", "FREQ", "3"]), "+OK\r\n"),
        (command(&["TTL", "k"]), ":9000\r\n"),
        (restored("1000", &["REPLACE", "ABSTTL"]), "+OK\r\n"),
        (command(&["EXISTS", "k"]), ":0\r\n"),
        (restored("-1", &[]), no_ttl),
        (restored("0", &["IDLETIME", "1", "FREQ", "1"]), "-ERR syntax error\r\n"),
        (command(&["RESTORE", "k", "0", "v"]), "-ERR DUMP payload version or checksum are wrong\r\n"),
    ] {
        client.send(&sent).await;
        client.expect(reply).await;
    }
}

#[tokio::test]
async fn a_value_is_a_row_of_bits() {
    let bad_offset = "-ERR bit offset is not an integer or out of range\r\n";
    let bad_bit = "-ERR bit is not an integer or out of range\r\n";
    answers(&[
        (&["SETBIT", "bits", "7", "1"], ":0\r\n"),
        (&["SETBIT", "bits", "7", "0"], ":1\r\n"),
        (&["SETBIT", "bits", "17", "1"], ":0\r\n"),
        (&["STRLEN", "bits"], ":3\r\n"),
        (&["GETBIT", "bits", "17"], ":1\r\n"),
        (&["GETBIT", "bits", "4294967295"], ":0\r\n"),
        (&["GETBIT", "bits", "4294967296"], bad_offset),
        (&["GETBIT", "none", "0"], ":0\r\n"),
        (&["SETBIT", "bits", "-1", "1"], bad_offset),
        (&["SETBIT", "bits", "1", "2"], bad_bit),
        (&["SET", "b", "foobar"], "+OK\r\n"),
        (&["BITCOUNT", "b"], ":26\r\n"),
        (&["BITCOUNT", "b", "1", "1", "BYTE"], ":6\r\n"),
        (&["BITCOUNT", "b", "5", "30", "BIT"], ":17\r\n"),
        (&["BITCOUNT", "b", "0"], "-ERR syntax error\r\n"),
        (&["BITCOUNT", "none"], ":0\r\n"),
        (&["BITPOS", "b", "1"], ":1\r\n"),
        (&["BITPOS", "b", "1", "2", "-1", "BIT"], ":2\r\n"),
        (&["BITPOS", "b", "2"], "-ERR The bit argument must be 1 or 0.\r\n"),
        (&["BITPOS", "none", "0"], ":0\r\n"),
        (&["BITPOS", "none", "1"], ":-1\r\n"),
        // Behind its end a value is all zeros, unless the end was named.
        (&["SETBIT", "one", "0", "1"], ":0\r\n"),
        (&["SETRANGE", "one", "0", "\u{7f}"], ":1\r\n"),
        (&["SETBIT", "one", "0", "1"], ":0\r\n"),
        (&["BITPOS", "one", "0"], ":8\r\n"),
        (&["BITPOS", "one", "0", "0"], ":8\r\n"),
        (&["BITPOS", "one", "0", "0", "-1"], ":-1\r\n"),
    ])
    .await;
}

#[tokio::test]
async fn numbers_of_any_width_lie_among_the_bits() {
    answers(&[
        (
            &["BITFIELD", "f", "SET", "u8", "#1", "255", "GET", "u4", "6", "INCRBY", "i5", "100", "1"],
            "*3\r\n:0\r\n:3\r\n:1\r\n",
        ),
        (&["STRLEN", "f"], ":14\r\n"),
        (&["BITFIELD", "f", "OVERFLOW", "FAIL", "INCRBY", "u8", "#1", "1", "GET", "u8", "#1"], "*2\r\n$-1\r\n:255\r\n"),
        (&["BITFIELD", "f", "OVERFLOW", "SAT", "INCRBY", "u8", "#1", "1"], "*1\r\n:255\r\n"),
        (&["BITFIELD", "f", "INCRBY", "u8", "#1", "1"], "*1\r\n:0\r\n"),
        (&["BITFIELD_RO", "none", "GET", "i64", "3"], "*1\r\n:0\r\n"),
        (&["EXISTS", "none"], ":0\r\n"),
        (&["BITFIELD_RO", "f", "SET", "u8", "0", "1"], "-ERR BITFIELD_RO only supports the GET subcommand\r\n"),
        (&["BITFIELD", "f", "OVERFLOW", "NEVER"], "-ERR Invalid OVERFLOW type specified\r\n"),
        (&["BITFIELD", "f", "GET", "u8"], "-ERR syntax error\r\n"),
    ])
    .await;
}

#[tokio::test]
async fn values_are_combined_bit_by_bit() {
    answers(&[
        (&["MSET", "a", "abc", "b", "AB"], "+OK\r\n"),
        (&["BITOP", "XOR", "to", "a", "b"], ":3\r\n"),
        (&["GET", "to"], "$3\r\n  c\r\n"),
        (&["BITOP", "AND", "to", "a", "b", "none"], ":3\r\n"),
        (&["GET", "to"], "$3\r\n\0\0\0\r\n"),
        (&["BITOP", "OR", "to", "none", "none"], ":0\r\n"),
        (&["EXISTS", "to"], ":0\r\n"),
        (&["BITOP", "NOT", "to", "a", "b"], "-ERR BITOP NOT must be called with a single source key.\r\n"),
        (&["BITOP", "NAND", "to", "a", "b"], "-ERR syntax error\r\n"),
    ])
    .await;
}

#[tokio::test]
async fn two_values_have_something_in_common() {
    let places = "*4\r\n$7\r\nmatches\r\n*1\r\n*3\r\n*2\r\n:4\r\n:7\r\n*2\r\n:5\r\n:8\r\n:4\r\n$3\r\nlen\r\n:6\r\n";
    answers(&[
        (&["MSET", "a", "ohmytext", "b", "mynewtext"], "+OK\r\n"),
        (&["LCS", "a", "b"], "$6\r\nmytext\r\n"),
        (&["LCS", "a", "b", "LEN"], ":6\r\n"),
        (&["LCS", "a", "b", "IDX", "MINMATCHLEN", "4", "WITHMATCHLEN"], places),
        (&["LCS", "a", "none"], "$0\r\n\r\n"),
        (&["LCS", "a", "b", "LEN", "IDX"], "-ERR If you want both the length and indexes, please just use IDX.\r\n"),
        (&["LCS", "a", "b", "MINMATCHLEN"], "-ERR syntax error\r\n"),
        (&["SETRANGE", "a", "20000", "x"], ":20001\r\n"),
        (&["SETRANGE", "b", "20000", "x"], ":20001\r\n"),
        (&["LCS", "a", "b"], "-ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len\r\n"),
    ])
    .await;
}

#[tokio::test]
async fn clients_may_ask_how_a_value_is_kept() {
    let long = "x".repeat(45);
    answers(&[
        (&["RANDOMKEY"], "$-1\r\n"),
        (&["MSET", "n", "-12", "short", "x", "long", &long], "+OK\r\n"),
        (&["TOUCH", "n", "none", "n"], ":2\r\n"),
        (&["TOUCH", "none"], ":0\r\n"),
        (&["OBJECT", "ENCODING", "n"], "$3\r\nint\r\n"),
        (&["OBJECT", "ENCODING", "short"], "$6\r\nembstr\r\n"),
        (&["object", "encoding", "long"], "$3\r\nraw\r\n"),
        (&["OBJECT", "ENCODING", "none"], "$-1\r\n"),
        (&["OBJECT", "REFCOUNT", "long"], ":1\r\n"),
        (&["OBJECT", "IDLETIME", "none"], "$-1\r\n"),
        (&["OBJECT", "IDLETIME", "n"], "-ERR idle time not tracked: reads leave no trace on keys\r\n"),
        (&["OBJECT", "FREQ", "n"], "-ERR An LFU maxmemory policy is not selected, access frequency not tracked\r\n"),
        (&["OBJECT", "WHAT", "n"], "-ERR unknown subcommand 'WHAT'. Try OBJECT HELP.\r\n"),
        (&["OBJECT", "ENCODING"], "-ERR wrong number of arguments for 'object|encoding' command\r\n"),
        (&["OBJECT", "HELP"], "*11\r\n+OBJECT <subcommand> [<arg> ...]. Subcommands are:\r\n"),
    ])
    .await;
}

#[tokio::test]
async fn every_key_may_be_the_random_one() {
    let node = Node::start().await;
    let mut client = node.connect().await;
    for n in 0..40 {
        client.say(&["SET", &format!("k{n:02}"), "v"], "+OK\r\n").await;
    }
    let mut missing: Vec<String> = (0..40).map(|n| format!("$3\r\nk{n:02}\r\n")).collect();
    // Each is missed by one draw with a chance of 39/40 or so.
    for _ in 0..4_000 {
        let got = node.resp(&[&["RANDOMKEY"]]).await;
        missing.retain(|key| *key != got);
        if missing.is_empty() {
            return;
        }
    }
    panic!("never drawn: {missing:?}");
}

#[tokio::test]
async fn no_value_grows_beyond_its_bound() {
    let too_large = format!("-ERR the value would exceed value_size_max = {VALUE_BYTES_MAX} bytes\r\n");
    let (last, next) = ((VALUE_BYTES_MAX - 1).to_string(), VALUE_BYTES_MAX.to_string());
    let next_bit = (VALUE_BYTES_MAX * 8).to_string();
    answers(&[
        (&["SETRANGE", "k", &last, "x"], &format!(":{VALUE_BYTES_MAX}\r\n")),
        (&["SETRANGE", "k", &next, "x"], &too_large),
        (&["SETRANGE", "k", "536870912", "x"], "-ERR string exceeds maximum allowed size (proto-max-bulk-len)\r\n"),
        (&["SETBIT", "k", &next_bit, "1"], &too_large),
        (&["STRLEN", "k"], &format!(":{VALUE_BYTES_MAX}\r\n")),
    ])
    .await;
}

/// What such a command does depends on the value that is there, which one node alone cannot know.
#[tokio::test]
async fn a_local_write_is_no_change_of_what_is_there() {
    let refusal = "-ERR a condition, and a change of the value that is there, need a quorum: leave consistency=local out, \
        or write a whole value without a condition\r\n";
    answers(&[
        (&["CLIENT", "WRITES", "LOCAL"], "+OK\r\n"),
        (&["SETRANGE", "k", "0", "x"], refusal),
        (&["SETBIT", "k", "0", "1"], refusal),
        (&["INCRBYFLOAT", "k", "1"], refusal),
    ])
    .await;
}

/// Many clients at once: none of their changes is lost, and none is made twice.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_change_counts_once_however_many_make_them() {
    const CLIENTS: usize = 40;
    const CHANGES: usize = 25;
    let node = Node::start().await;
    let client = async |n: usize| {
        let mut client = node.connect().await;
        for change in 0..CHANGES {
            client.send(&command(&["SETBIT", "bits", &(n * CHANGES + change).to_string(), "1"])).await;
            client.send(&command(&["INCRBYFLOAT", "sum", "0.5"])).await;
        }
        let got = client.finish().await;
        assert_eq!((got.matches(":0").count(), got.matches('$').count()), (CHANGES, CHANGES), "{got}");
    };
    join_all((0..CLIENTS).map(&client)).await;
    let got = node.resp(&[&["BITCOUNT", "bits"], &["GET", "sum"]]).await;
    assert_eq!(got, format!(":{}\r\n$3\r\n{}\r\n", CLIENTS * CHANGES, CLIENTS * CHANGES / 2));
}

fn decided(verdict: Verdict, before: Option<Row>) -> Decision {
    Decision::Accept(Outcome { verdict, after: before.clone(), before })
}

/// A key that others write all the time ends in an answer, and the write was proposed on what the last refusal brought.
#[tokio::test]
async fn a_change_that_always_comes_too_late_is_given_up() {
    let row = Row { value: Value::from("1.5"), upd: Ballot(9) };
    let scripted = Scripted::new(decided(Verdict::ConditionFailed, Some(row)), 1_000_000);
    let node = Node::hasty(|_| scripted.clone()).await;
    let got = node.resp(&[&["INCRBYFLOAT", "k", "1"]]).await;
    assert_eq!(got, "-BUSY others change this key all the time; nothing was written, try again\r\n");
    let asked = scripted.asked.lock();
    let update = &asked.last().unwrap().update;
    assert_eq!(update.condition, Condition::UpdIs(Ballot(9)));
    assert_eq!(update.change, Change::PutKeepingExpiry(Value::from("2.5")));
}

/// A write that was not answered may have been made. A second one would count twice, so there is none.
#[tokio::test]
async fn a_change_without_an_answer_is_not_made_again() {
    let (node, scripted) = Node::scripted(Decision::Timeout, 1_000_000).await;
    let got = node.resp(&[&["INCRBYFLOAT", "k", "1"]]).await;
    assert!(got.starts_with("-TIMEOUT no answer in time: the outcome is unknown"), "{got}");
    assert_eq!(scripted.asked.lock().len(), 1);
}

/// This node may not know the newest value. Where nothing is to be written, a quorum is asked before the answer.
#[tokio::test]
async fn what_this_node_knows_is_no_answer_by_itself() {
    let row = Row { value: Value::from("abc"), upd: Ballot(9) };
    let (node, _) = Node::scripted(decided(Verdict::Unchanged, Some(row)), 1_000_000).await;
    assert_eq!(node.resp(&[&["SETRANGE", "k", "0", ""]]).await, ":3\r\n");
    assert_eq!(node.resp(&[&["INCRBYFLOAT", "k", "1"]]).await, "-ERR value is not a valid float\r\n");
}

/// A dump is 16 bytes longer than its value, and was refused as too long an argument.
#[tokio::test]
async fn the_dump_of_the_largest_value_is_restored() {
    let node = Node::start().await;
    let mut client = node.sent(&pipeline(&format!("SET a {}; DUMP a; QUIT", "x".repeat(VALUE_BYTES_MAX)))).await;
    client.expect(&format!("+OK\r\n${}\r\n", VALUE_BYTES_MAX + 16)).await;
    let rest = client.rest().await;
    let mut client = node.connect().await;
    let too_long = "-ERR the value has 65537 bytes, more than value_size_max = 65536\r\n";
    let no_value = "-ERR the value has 65553 bytes, more than value_size_max = 65536\r\n";
    for (name, more, answer) in [("RESTORE", 17, no_value), ("SETEX", 1, too_long), ("restore", 16, "+OK\r\n")] {
        client.say(&[name.as_bytes(), b"b", b"600000", &rest[..VALUE_BYTES_MAX + more]], answer).await;
    }
    assert_eq!(node.resp(&[&["STRLEN", "b"]]).await, format!(":{VALUE_BYTES_MAX}\r\n"));
}

#[tokio::test]
async fn faults_in_arguments_are_found_in_the_order_of_redis() {
    answers(&[
        (&["GETEX", "k", "EX", "0"], "$-1\r\n"),
        (&["BITPOS", "k", "1", "x"], ":-1\r\n"),
        (&["SCAN", "0\0x"], "*2\r\n$1\r\n0\r\n*0\r\n"),
        (&["SET", "k", "v", "EX", "x", "NX", "XX"], "-ERR syntax error\r\n"),
        (&["SET", "k", "v", "EX", "x", "EX", "1000"], "+OK\r\n"),
        (&["GETEX", "k", "EX", "0"], "-ERR invalid expire time in 'getex' command\r\n"),
        (&["RESTORE", "k", "-1", "x"], "-BUSYKEY Target key name already exists.\r\n"),
        (&["EXPIRE", "k", "x", "y"], "-ERR Unsupported option y\r\n"),
    ])
    .await;
}

/// Symfony's cache tags have NUL in their keys, and that cache silently kept nothing.
#[tokio::test]
async fn a_key_may_have_any_bytes() {
    let node = Node::start().await;
    let got = node.typed(r#"SET "a\x00\xff" v; KEYS a??; SCAN 0 MATCH "a\x00*"; RANDOMKEY"#).await;
    assert_eq!(got, r"+OK *1 $3 a\x00\xff *2 $1 0 *1 $3 a\x00\xff $3 a\x00\xff");
    let got = node.typed(r#"EVAL "return {KEYS[1], redis.call('keys', KEYS[1])}" 1 "a\x00\xff""#).await;
    assert_eq!(got, r"*2 $3 a\x00\xff *1 $3 a\x00\xff");
    assert_eq!(node.http("GET /v1/kv/_/default/a%EF%B7%9000%EF%B7%90ff", b"").await.text(), "v");
    assert_eq!(node.typed("GET a\u{fdd0}00\u{fdd0}ff").await, "$-1", "its spelling is another key");
}

/// django-cacheops gives each script its prefix as a key, and has none unless one is set.
#[tokio::test]
async fn a_key_may_have_no_bytes() {
    let node = Node::start().await;
    assert_eq!(node.typed(r#"EVAL "return KEYS[1] .. 'conj'" 1 """#).await, "$4 conj");
    assert_eq!(node.typed(r#"SET "" v; KEYS *; KEYS ?*; RANDOMKEY; GET """#).await, "+OK *1 $0  *0 $0  $1 v");
    assert_eq!(node.http("GET /v1/kv/_/default/%EF%B7%90empty", b"").await.text(), "v");
    assert_eq!(node.typed("GET \u{fdd0}empty").await, "$-1", "its spelling is another key");
}

/// Rate limiters that read and write back have no way to send `READWRITE`.
#[tokio::test]
async fn a_user_name_asks_for_quorum_reads() {
    let row = Row { value: Value::from("new"), upd: Ballot(9) };
    let (node, _) = Node::scripted(decided(Verdict::Unchanged, Some(row)), 100).await;
    assert_eq!(node.typed("AUTH a/b p; GET k").await, "+OK $-1");
    for login in ["AUTH a/b", "AUTH a%2Fb", "AUTH a/*", "AUTH default", "HELLO 2 AUTH a/b"] {
        let got = node.typed(&format!("{login}~quorum p; SELECT 1; GET k; RESET; GET k")).await;
        assert!(got.ends_with("+OK $3 new +RESET $-1"), "{login}: {got}");
    }
}

/// `RESTORE` refused an entry of 16,383 bytes in a listpack of Redis 8, and a hash in which a field had once had a time to live.
#[tokio::test]
async fn hashes_of_newer_servers_are_restored() {
    let node = Node::start().await;
    let mut client = node.connect().await;
    let restore = |head: &[u8], entries: &[u8]| {
        let pack = [&(entries.len() as u32 + 7).to_le_bytes()[..], &[0xff; 2], entries, &[0xff]].concat();
        let mut dump = [head, &[0x80], &(pack.len() as u32).to_be_bytes(), &pack, &[14, 0]].concat();
        dump.extend(outrigger::collections::rdb::file::CHECKSUM.checksum(&dump).to_le_bytes());
        [b"RESTORE".to_vec(), b"h".to_vec(), b"0".to_vec(), dump, b"REPLACE".to_vec()]
    };
    for backward_length in [&[0x7f, 0xff][..], &[0, 0xff, 0xff]] {
        let entries = [&b"\x81f\x02\xf0\xfa\x3f\0\0"[..], &[b'x'; 16_378], backward_length].concat();
        client.say(&restore(&[16], &entries), "+OK\r\n").await;
        client.say(&["HSTRLEN", "h", "f"], ":16378\r\n").await;
    }
    let with_times = [25, 0, 0, 0, 0, 0, 0, 0, 0];
    client.say(&restore(&with_times, b"\x81f\x02\x81v\x02\x00\x01"), "+OK\r\n").await;
    client.say(&["HGETALL", "h"], "*2\r\n$1\r\nf\r\n$1\r\nv\r\n").await;
    client.say(&restore(&with_times, b"\x81f\x02\x81v\x02\x07\x01"), "+OK\r\n").await;
    client.say(&["EXISTS", "h"], ":0\r\n").await;
}

#[tokio::test]
async fn a_key_is_changed_only_if_its_value_or_digest_is_as_expected() {
    let (node, hash) = (Node::start().await, "9555e8555c62dcfd");
    assert_eq!(node.typed("SET k hello; DIGEST k; DIGEST none").await, format!("+OK $16 {hash} $-1"));
    assert_eq!(
        node.typed(&format!("DELEX k IFEQ other; DELEX k IFDNE {hash}; SET k new IFDNE {hash}")).await,
        ":0 :0 $-1"
    );
    assert_eq!(node.typed(&format!("SET k new IFDEQ {hash} GET; DELEX k IFEQ new; EXISTS k")).await, "$5 hello :1 :0");
}

#[tokio::test]
async fn several_keys_are_set_with_one_expiry_or_not_at_all() {
    let (node, _) = Node::with_manual_clock().await;
    assert_eq!(node.typed("MSETEX 2 a 1 b 2 NX EX 100; MSETEX 2 b 3 c 4 NX; MSETEX 2 b 3 c 4 XX").await, ":1 :0 :0");
    assert_eq!(node.typed("MSETEX 2 b 5 c 6 KEEPTTL; TTL a; TTL b; TTL c; GET b").await, ":1 :100 :100 :-1 $1 5");
}

#[tokio::test]
async fn a_rate_limiter_counts_up_to_its_bound_within_one_window() {
    let node = Node::start().await;
    let take = "INCREX hits BYINT 2 UBOUND 3 EX 600 ENX";
    assert_eq!(node.typed(&format!("{take}; {take}; {take} SATURATE")).await, "*2 :2 :2 *2 :2 :0 *2 :3 :1");
    assert_eq!(node.typed("PERSIST hits; DELIFEQ hits 2; DELIFEQ hits 3; EXISTS hits").await, ":1 :0 :1 :0");
}
