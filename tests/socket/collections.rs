//! Commands on collections where Redis cannot be the judge: bounds, chance and cursors. `redis/` compares the rest with a real server.

use std::collections::BTreeSet;

use outrigger::store::transaction::BASELINE_KEYS_MAX;

use crate::socket::support::{Node, VALUE_BYTES_MAX};

/// The answers to commands that are parted by `; `, without the lengths of strings and arrays.
async fn said(node: &Node, commands: &str) -> String {
    let answers = node.piped(commands).await;
    answers.lines().filter(|line| !line.starts_with(['$', '*'])).collect::<Vec<_>>().join(" ")
}

#[tokio::test]
async fn each_family_answers() {
    let node = Node::start().await;
    for (commands, expected) in [
        ("HSET h b 1 a 2; HINCRBY h b 4; HGETALL h; HDEL h a b; EXISTS h", ":2 :5 b 5 a 2 :2 :0"),
        ("RPUSH l 3 1 2; LMOVE l m LEFT LEFT; BRPOP none l 0; LRANGE m 0 -1", ":3 3 l 2 3"),
        ("EXPIRE m 900; RPOPLPUSH m m; PERSIST m", ":1 3 :1"),
        ("SADD s 10 9 -1; SMEMBERS s; MSET w9 1 w10 2; SORT s BY w* DESC GET w*", ":3 -1 9 10 +OK 2 1"),
        ("ZADD z 1.5 9 2 a; ZINTERSTORE y 2 z s; ZPOPMIN y; ZRANGE z (1.5 +inf BYSCORE", ":2 :1 9 2.5 a"),
        (
            "EVAL redis.setresp(3)return{redis.call('zscore','z','a').double,redis.call('smembers','s').set['9']} 0",
            ":2 :1",
        ),
        ("GEOADD g 0 0 a 1 0 b; GEOSEARCH g FROMMEMBER b BYRADIUS 111 km", ":2 b"),
        ("COMMAND GETKEYS ZUNIONSTORE d 2 a b WEIGHTS 1 2; COMMAND GETKEYS SORT a GET store STORE b", "d a b a b"),
        ("SET n four; MEMORY USAGE n SAMPLES 0; MEMORY USAGE none; MEMORY USAGE n SAMPLES", "+OK :5 -ERR syntax error"),
        ("COMMAND GETKEYS BLPOP a b 0; COMMAND GETKEYS EVAL x 1 k v", "a b k"),
    ] {
        assert_eq!(said(&node, commands).await, expected, "{commands}");
    }
}

#[tokio::test]
async fn a_collection_outgrows_the_limit_of_a_value_and_shrinks_again() {
    let (node, full) = (Node::start().await, "x".repeat(VALUE_BYTES_MAX));
    assert_eq!(said(&node, &format!("RPUSH from a {full}; RPUSH to {full} b")).await, ":2 :2");
    let commands = "MULTI; RPOPLPUSH from to; RENAME to moved; COPY moved copy; LPUSH copy c; LSET moved 0 d; EXEC";
    assert_eq!(said(&node, commands).await, format!("+OK{} {full} +OK :1 :4 +OK", " +QUEUED".repeat(5)));
    assert_eq!(said(&node, "LRANGE moved 0 -1; LINDEX copy 1; DBSIZE").await, format!("d {full} b {full} :3"));
    assert_eq!(said(&node, "LTRIM copy 0 0; MEMORY USAGE copy; OBJECT ENCODING copy").await, "+OK :14 listpack");
}

/// A restore would refuse the collection that held it.
#[tokio::test]
async fn a_script_cannot_add_too_long_an_element_and_loses_none_over_that() {
    let node = Node::start().await;
    let script = format!("redis.pcall('rpush','to',redis.call('lpop','from'):rep({}))", VALUE_BYTES_MAX / 16 * 17 + 1);
    let answer = said(&node, &format!("RPUSH from x; EVAL {script} 0; LLEN from; LLEN to")).await;
    assert!(answer.contains("more than value_size_max") && answer.ends_with(":1 :0"), "{answer}");
}

#[tokio::test]
async fn replies_that_repeat_elements_are_bounded() {
    let (node, long) = (Node::start().await, "x".repeat(60_000));
    said(&node, &format!("SADD s {long}; HSET h f {long}")).await;
    for command in [
        "SRANDMEMBER s -4611686018427387904",
        "HRANDFIELD h -100000 WITHVALUES",
        &format!("HMGET h{}", " f".repeat(2_000)),
        &format!("SORT s ALPHA{}", " GET #".repeat(2_000)),
    ] {
        assert!(said(&node, command).await.contains("the reply would exceed"), "{command:.30}");
    }
}

#[tokio::test]
async fn a_scan_answers_once_what_stays_while_other_members_come_and_go() {
    let node = Node::start().await;
    let names = |prefix: &str, count| (0..count).map(|number| format!(" {prefix}{number}")).collect::<String>();
    said(&node, &format!("SADD s{}", names("stays", 300))).await;
    let (mut cursor, mut found) = ("0".to_owned(), Vec::new());
    for (turn, change) in ["SADD", "SREM"].iter().cycle().enumerate() {
        let page = said(&node, &format!("{change} s{}; SSCAN s {cursor} MATCH st* COUNT 30", names("goes", 200))).await;
        let mut words = page.split(' ').skip(1).map(str::to_owned);
        cursor = words.next().unwrap();
        found.extend(words);
        if cursor == "0" {
            assert!(turn > 5);
            break;
        }
    }
    assert_eq!((found.len(), found.iter().collect::<BTreeSet<_>>().len()), (300, 300));
}

#[tokio::test]
async fn every_member_can_be_picked_and_none_is_taken_twice() {
    let node = Node::start().await;
    said(&node, "SADD s a b c d e f").await;
    for (commands, count) in [("SRANDMEMBER s -500", 500), ("SPOP s 4; SPOP s; SPOP s 9", 6)] {
        let picked = said(&node, commands).await;
        assert_eq!((picked.split(' ').count(), picked.split(' ').collect::<BTreeSet<_>>().len()), (count, 6));
    }
}

/// A plain `SORT` was told that a script touches too many keys.
#[tokio::test]
async fn a_sort_of_too_many_keys_is_told_so_by_name() {
    let node = Node::with_little_memory().await;
    let ids: String = (0..BASELINE_KEYS_MAX).map(|id| format!(" {id}")).collect();
    let answer = said(&node, &format!("RPUSH ids{ids}; SORT ids BY weight:* LIMIT 0 1")).await;
    assert!(answer.contains("-ERR SORT touches at most 16384 keys") && answer.contains("BY"), "{answer}");
}
