//! HyperLogLogs. The counts and bytes here are those of Redis 7.2; `redis/` compares many more.

use crate::socket::support::{Node, answers};

#[tokio::test]
async fn commands_answer_as_redis_does() {
    let no_sketch = "-WRONGTYPE Key is not a valid HyperLogLog string value.\r\n";
    answers(&[
        (&["PFCOUNT", "a"], ":0\r\n"),
        (&["PFADD", "a"], ":1\r\n"),
        (&["PFADD", "a"], ":0\r\n"),
        (&["EXPIREAT", "a", "4000000000"], ":1\r\n"),
        (&["PFADD", "a", "x", "y", "z"], ":1\r\n"),
        (&["PFADD", "a", "z"], ":0\r\n"),
        (&["PFADD", "b", "z", "w"], ":1\r\n"),
        (&["PFCOUNT", "a", "b", "none"], ":4\r\n"),
        (&["PFMERGE", "a", "b", "none"], "+OK\r\n"),
        (&["EVAL_RO", "return redis.call('PFCOUNT', KEYS[1])", "1", "a"], ":4\r\n"),
        (&["EXPIRETIME", "a"], ":4000000000\r\n"),
        (&["TYPE", "a"], "+string\r\n"),
        (&["APPEND", "b", "more"], ":28\r\n"),
        (&["PFCOUNT", "b"], "-INVALIDOBJ Corrupted HLL object detected\r\n"),
        (&["SET", "text", "HYLL"], "+OK\r\n"),
        (&["PFADD", "text", "x"], no_sketch),
        (&["PFMERGE", "new", "text"], no_sketch),
        (&["EXISTS", "new"], ":0\r\n"),
        (&["SADD", "set", "x"], ":1\r\n"),
        (&["PFCOUNT", "set"], "-WRONGTYPE Operation against a key holding the wrong kind of value\r\n"),
    ])
    .await;
}

#[tokio::test]
async fn the_bytes_are_those_of_redis_before_and_after_it_turns_dense() {
    let node = Node::start().await;
    let mut client = node.connect().await;
    let look = "return redis.sha1hex(redis.call('GET', 'k')) .. ' ' .. redis.call('PFCOUNT', 'k')";
    for (last, wanted) in [
        (3, "1fd9eb6d9dfe9fa3e6bafbdffbd04fb90b96fa88 3"),
        (1600, "ee901f0a73a86ffdd460ceeb3bbf1c8fbb33c649 1611"),
        (1700, "4e428d4214556a89c4aa3e3f3cef970393ab07dd 1709"),
        (40000, "95cdbe68999eefe572ebaf8727d236acf52ab83e 40379"),
    ] {
        let elements = (1..=last).map(|n: u32| n.to_string());
        client
            .say(&["PFADD".to_owned(), "k".to_owned()].into_iter().chain(elements).collect::<Vec<_>>(), ":1\r\n")
            .await;
        client.say(&["EVAL", look, "0"], &format!("${}\r\n{wanted}\r\n", wanted.len())).await;
    }
}
