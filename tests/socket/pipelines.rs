//! Blocking clients: all of a pipeline is sent before anything is read. Each waited for the other, until the node cut the
//! connection without a word.

use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

use outrigger::admin;
use outrigger::api;

use crate::socket::support::{Answer, Node, TEST_TIMEOUT, command};

/// Sends all of `pipeline`, and only then reads: everything until the node closes, or `bytes` of it.
async fn send_then_read(path: PathBuf, pipeline: Vec<u8>, bytes: Option<usize>) -> Vec<u8> {
    let blocking = move || {
        let mut client = UnixStream::connect(path).unwrap();
        client.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        client.set_write_timeout(Some(TEST_TIMEOUT)).unwrap();
        client.write_all(&pipeline).unwrap();
        let mut got = vec![0; bytes.unwrap_or_default()];
        match bytes {
            Some(_) => client.read_exact(&mut got).unwrap(),
            None => drop(client.read_to_end(&mut got).unwrap()),
        }
        got
    };
    tokio::task::spawn_blocking(blocking).await.unwrap()
}

async fn check(node: &Node, pipeline: Vec<u8>, expected: Vec<u8>) {
    let got = send_then_read(node.path(), pipeline, Some(expected.len())).await;
    let differ = got.iter().zip(&expected).position(|(a, b)| a != b);
    assert_eq!(differ, None, "differs from here on");
}

async fn with_bounds(replies_bytes_max: usize, replies_total_bytes_max: usize) -> Node {
    Node::configured(|config| api::Config { replies_bytes_max, replies_total_bytes_max, ..config }).await
}

/// A key that makes a pipeline longer than what the kernel keeps of it.
fn long_key() -> String {
    "k".repeat(200)
}

#[tokio::test]
async fn over_resp_everything_may_be_sent_before_anything_is_read() {
    let node = Node::start().await;
    let (key, kib, small) = (long_key(), "v".repeat(1024), "s".repeat(100));
    node.resp(&[&["MSET", &key, &kib, "small", &small]]).await;
    check(&node, command(&["GET", "small"]).repeat(20_000), format!("$100\r\n{small}\r\n").repeat(20_000).into()).await;
    check(&node, command(&["GET", &key]).repeat(3_000), format!("$1024\r\n{kib}\r\n").repeat(3_000).into()).await;
    let keys = ["small"; 10];
    let mget = [&["MGET"][..], &keys].concat();
    let reply = format!("*10\r\n{}", format!("$100\r\n{small}\r\n").repeat(10));
    check(&node, command(&mget).repeat(3_000), reply.repeat(3_000).into()).await;
    // Writes in between, which wait for something.
    let mut counted = Vec::new();
    for n in 1..=500 {
        counted.extend(format!(":{n}\r\n+OK\r\n$1024\r\n{kib}\r\n$1024\r\n{kib}\r\n$1024\r\n{kib}\r\n").into_bytes());
    }
    let four = [command(&["INCR", "n"]), command(&["SET", "s", "v"]), command(&["GET", &key]).repeat(3)].concat();
    check(&node, four.repeat(500), counted).await;
}

#[tokio::test]
async fn over_http_everything_may_be_sent_before_anything_is_read() {
    let node = Node::start().await;
    let value = "v".repeat(1024);
    assert_eq!(node.http("PUT /v1/kv/_/default/k", value.as_bytes()).await.status, 204);
    let get = format!("GET /v1/kv/_/default/k HTTP/1.1\r\nhost: {}\r\n\r\n", "o".repeat(200)).into_bytes();
    let last = b"GET /v1/kv/_/default/k HTTP/1.1\r\nhost: o\r\nconnection: close\r\n\r\n";
    let got = send_then_read(node.path(), [&get.repeat(2_000)[..], last].concat(), None).await;
    let got = String::from_utf8(got).unwrap();
    assert_eq!((got.matches("HTTP/1.1 200 OK\r\n").count(), got.matches(&value).count()), (2_001, 2_001));
    // A page that holds all is longer than what waits for one who sends nothing more: it goes out at the reader's pace.
    let puts: Vec<u8> = (0..600)
        .flat_map(|n| {
            format!("PUT /v1/kv/_/p/k{n} HTTP/1.1\r\nhost: o\r\ncontent-length: 1024\r\n\r\n{value}").into_bytes()
        })
        .collect();
    let page = b"GET /v1/kv/_/p HTTP/1.1\r\nhost: o\r\nconnection: close\r\n\r\n";
    let got = String::from_utf8(send_then_read(node.path(), [&puts, &page[..]].concat(), None).await).unwrap();
    let (answers, page) = got.split_once("HTTP/1.1 200 OK").unwrap();
    assert_eq!(answers.matches("HTTP/1.1 204 No Content").count(), 600);
    assert_eq!(page.matches("\"key\"").count(), 600);
}

/// Whether so many connections, at least, were given up for this bound.
fn given_up(bound: &str, count: u64) -> bool {
    let text = admin::install_metrics().unwrap().render();
    let name = format!("outrigger_replies_bound_met_total{{bound=\"{bound}\"}} ");
    let counted = text.lines().find_map(|line| line.strip_prefix(&name)).and_then(|count| count.parse().ok());
    counted.is_some_and(|counted: u64| counted >= count)
}

#[tokio::test]
async fn who_meets_a_bound_gets_what_was_answered_and_an_error_that_says_so() {
    admin::install_metrics().unwrap();
    let (key, kib) = (long_key(), "v".repeat(1024));
    for (node, key_of_bound, bound) in [
        (with_bounds(300 * 1024, usize::MAX).await, "replies_size_max", "connection"),
        (with_bounds(usize::MAX, 300 * 1024).await, "replies_total_size_max", "all"),
    ] {
        node.resp(&[&["MSET", &key, &kib]]).await;
        let pipeline = [command(&["GET", &key]).repeat(3_000), command(&["SET", "late", "v"])].concat();
        let got = String::from_utf8(send_then_read(node.path(), pipeline, None).await).unwrap();
        let (answers, error) = got.split_once("-BUSY ").unwrap();
        assert_eq!(answers, format!("$1024\r\n{kib}\r\n").repeat(answers.len() / 1033), "whole answers, and first");
        assert!(answers.len() > 300 * 1024 && answers.len() < 3_000 * 1033, "{}", answers.len());
        assert!(error.contains(key_of_bound) && error.ends_with("\r\n") && error.lines().count() == 1, "{error}");
        assert!(given_up(bound, 1), "not counted: {bound}");

        let get = format!("GET /v1/kv/_/default/{key} HTTP/1.1\r\nhost: o\r\n\r\n").into_bytes();
        let put = b"PUT /v1/kv/_/default/late HTTP/1.1\r\nhost: o\r\ncontent-length: 1\r\n\r\nv";
        let got = send_then_read(node.path(), [&get.repeat(3_000)[..], put].concat(), None).await;
        let at = got.windows(13).position(|part| part == b"HTTP/1.1 503 ").unwrap();
        let busy = Answer::parse(&got[at..]);
        assert_eq!(busy.problem(), (503, "busy".to_owned(), "no".to_owned()));
        assert_eq!(busy.header("connection"), Some("close"));
        assert!(busy.text().contains(key_of_bound), "{}", busy.text());
        assert!(given_up(bound, 2), "not counted: {bound}");
        assert_eq!(node.resp(&[&["GET", "late"]]).await, "$-1\r\n", "what came later was carried out");
    }
}

/// Regression: the end of such a pipeline stayed in the socket, so its client counted as stuck in a send, and was disconnected.
#[tokio::test]
async fn who_has_sent_a_short_pipeline_may_begin_to_read_late() {
    const COUNT: usize = 500;
    const LATE: Duration = Duration::from_secs(3);
    let node = with_bounds(300 * 1024, usize::MAX).await;
    let (key, value) = (long_key(), "v".repeat(64 * 1024));
    node.resp(&[&["MSET", &key, &value]]).await;
    let get = |headers| format!("GET /v1/kv/_/default/{key} HTTP/1.1\r\nhost: o\r\n{headers}\r\n").into_bytes();
    let pipelines = [
        [command(&["GET", &key]).repeat(COUNT), command(&["QUIT"])].concat(),
        [get("").repeat(COUNT - 1), get("connection: close\r\n")].concat(),
    ];
    let clients = pipelines.map(|pipeline| {
        let path = node.path();
        tokio::task::spawn_blocking(move || {
            let (mut client, mut got) = (UnixStream::connect(path).unwrap(), Vec::new());
            client.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
            client.write_all(&pipeline).unwrap();
            std::thread::sleep(LATE);
            client.read_to_end(&mut got).unwrap();
            got.len()
        })
    });
    for (dialect, client) in ["RESP", "HTTP"].into_iter().zip(clients) {
        let bytes = client.await.unwrap();
        assert!(bytes > COUNT * value.len(), "{dialect}: {bytes} bytes");
    }
}

/// Being slower than the node is no reason to be sent away, whatever the bound.
#[tokio::test]
async fn who_reads_while_it_sends_is_served_at_its_own_pace() {
    let node = with_bounds(300 * 1024, 400 * 1024).await;
    let (key, kib) = (long_key(), "v".repeat(1024));
    node.resp(&[&["MSET", &key, &kib]]).await;
    let (path, pipeline) = (node.path(), command(&["GET", &key]).repeat(2_000));
    let reading = move || {
        let client = UnixStream::connect(path).unwrap();
        client.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        let mut writer = client.try_clone().unwrap();
        let writing = std::thread::spawn(move || writer.write_all(&pipeline).unwrap());
        let mut client = BufReader::with_capacity(64 * 1024, client);
        let mut read = 0;
        while read < 2_000 * 1033 {
            std::thread::sleep(Duration::from_millis(20));
            let count = client.fill_buf().unwrap().len();
            assert!(count > 0, "cut off after {read} bytes");
            client.consume(count);
            read += count;
        }
        writing.join().unwrap();
    };
    tokio::task::spawn_blocking(reading).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn pipelines_as_long_as_redis_takes_them() {
    let node = Node::start().await;
    let kib = "v".repeat(1024);
    node.resp(&[&["MSET", "small", "v", "kib", &kib]]).await;
    check(&node, command(&["GET", "small"]).repeat(200_000), b"$1\r\nv\r\n".repeat(200_000)).await;
    check(&node, command(&["GET", "kib"]).repeat(20_000), format!("$1024\r\n{kib}\r\n").repeat(20_000).into()).await;
    let both = format!("*2\r\n$1024\r\n{kib}\r\n$1024\r\n{kib}\r\n");
    check(&node, command(&["MGET", "kib", "kib"]).repeat(20_000), both.repeat(20_000).into()).await;
    // Writes of one key wait for one another, each for the disk.
    let each = |words: [&str; 3], name: usize| command(&[words[0], &format!("{}{}", words[1], name % 1_000), words[2]]);
    let sets: Vec<u8> = (0..200_000).flat_map(|n| each(["SET", "s", "v"], n)).collect();
    check(&node, sets, b"+OK\r\n".repeat(200_000)).await;
    let counts: Vec<u8> = (0..200_000).flat_map(|n| each(["INCRBY", "n", "1"], n)).collect();
    check(&node, counts, (0..200_000).flat_map(|n| format!(":{}\r\n", n / 1_000 + 1).into_bytes()).collect()).await;
    for (name, count) in [("small", 200_000), ("kib", 20_000)] {
        let get = format!("GET /v1/kv/_/default/{name} HTTP/1.1\r\nhost: o\r\n\r\n").into_bytes();
        let last = format!("GET /v1/kv/_/default/{name} HTTP/1.1\r\nhost: o\r\nconnection: close\r\n\r\n").into_bytes();
        let got = send_then_read(node.path(), [get.repeat(count), last].concat(), None).await;
        assert_eq!(String::from_utf8(got).unwrap().matches("HTTP/1.1 200 OK").count(), count + 1, "{name}");
    }
}
