//! Keys and elements around their bounds.

use outrigger::types::KEY_BYTES_LIMIT;

use crate::socket::support::{Node, VALUE_BYTES_MAX};

/// Django's `cache.get` raised an exception for a long URL.
#[tokio::test]
async fn a_key_that_is_too_long_is_absent_and_cannot_be_written() {
    let node = Node::start().await;
    for bytes in [20_000, KEY_BYTES_LIMIT + 1] {
        let key = &*"k".repeat(bytes);
        for (command, reply) in [
            (&["GET", key][..], "$-1\r\n"),
            (&["MGET", "a", key], "*2\r\n$-1\r\n$-1\r\n"),
            (&["HGETALL", key], "*0\r\n"),
            (&["TTL", key], ":-2\r\n"),
            (&["EXPIRE", key, "1"], ":0\r\n"),
            (&["GETEX", key, "EX", "1"], "$-1\r\n"),
            (&["DEL", key], ":0\r\n"),
            (&["DEL", "a", key], ":0\r\n"),
            (&["EVAL", "redis.call('SET', 'b', 1) return redis.call('EXISTS', KEYS[1])", "1", key], ":0\r\n"),
        ] {
            assert_eq!(node.resp(&[command]).await, reply, "{} with {bytes} bytes", command[0]);
        }
        for write in
            [&["SET", key, "v"][..], &["RENAME", "b", key], &["EVAL", "return redis.call('INCR', KEYS[1])", "1", key]]
        {
            let reply = node.resp(&[write]).await;
            assert!(reply.contains("more than key_size_max"), "{}: {reply:.200}", write[0]);
        }
    }
    assert_eq!(node.typed("DBSIZE").await, ":1");
}

/// Celery's worker was refused the envelope of a job that it had already popped.
#[tokio::test]
async fn the_largest_job_that_a_list_takes_can_be_wrapped_and_moved() {
    let node = Node::start().await;
    let job = "j".repeat(VALUE_BYTES_MAX + VALUE_BYTES_MAX / 16);
    let wrapped = format!("[{job}, {}]", "envelope".repeat(500));
    assert!(
        node.resp(&[&["LPUSH", "jobs", &format!("{job}.")]]).await.contains("and its margin, 69632 in all for a list")
    );
    for command in [
        &["LPUSH", "jobs", &job][..],
        &["HSET", "unacked", "1", &wrapped],
        &["ZADD", "retry", "1", &wrapped],
        &["EVAL", "return redis.call('SADD', 'dead', ARGV[1])", "0", &wrapped],
        &["COPY", "retry", "copy"],
    ] {
        assert_eq!(node.resp(&[command]).await, ":1\r\n", "{}", command[0]);
    }
    // As `restore` writes it.
    assert!(node.http("PUT /v1/kv/_/default/k?type=list", format!("[\"{wrapped}\"]").as_bytes()).await.status < 300);
}

#[tokio::test]
async fn a_script_that_meets_a_bound_writes_nothing() {
    let node = Node::start().await;
    assert_eq!(node.typed("RPUSH jobs one").await, ":1");
    let script = "redis.call('RPOP', 'jobs') redis.call('SET', KEYS[1], ARGV[1])";
    for (key_bytes, value_bytes) in [(20_000, 1), (1, VALUE_BYTES_MAX + 1)] {
        let (key, value) = ("k".repeat(key_bytes), "v".repeat(value_bytes));
        let replies = node.resp(&[&["EVAL", script, "1", &key, &value], &["LLEN", "jobs"]]).await;
        assert!(replies.contains("_size_max") && replies.ends_with(":1\r\n"), "{replies}");
    }
}

#[tokio::test]
async fn a_script_cannot_catch_the_refusal_of_a_long_key() {
    let (node, key) = (Node::start().await, "k".repeat(20_000));
    for call in ["redis.pcall(", "pcall(redis.call, "] {
        let script = format!("{call}'SET', KEYS[1], '') return redis.call('SET', 'short', '')");
        let replies = node.resp(&[&["EVAL", &script, "1", &key], &["EXISTS", "short"]]).await;
        assert!(replies.contains("key_size_max") && replies.ends_with(":0\r\n"), "{replies}");
    }
}
