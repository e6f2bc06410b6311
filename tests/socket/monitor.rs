//! `MONITOR`

use crate::socket::access::{ACME, READER, Tenants};
use crate::socket::support::{Client, Node, command, until};

/// The lines up to an `ECHO end`, each with its database and without its time and address.
async fn lines(monitor: &mut Client) -> Vec<String> {
    let text = monitor.read_to("\"ECHO\" \"end\"\r\n").await;
    let line = |line: &str| {
        let (head, words) = line.split_once("] ").unwrap();
        format!("{} {words}", head.split(['[', ' ']).nth(2).unwrap())
    };
    text.lines().map(line).take_while(|line| !line.ends_with("\"end\"")).collect()
}

#[tokio::test]
async fn commands_are_shown_without_secrets() {
    let node = Node::start().await;
    let mut monitor = node.connect().await;
    monitor.say(&["MONITOR"], "+OK\r\n").await;
    node.typed("AUTH a/b secret; HELLO 2 AUTH a/b secret; CONFIG SET requirepass secret; MIGRATE secret; SELECT 2")
        .await;
    node.resp(&[&["SELECT", "3"], &["SET", "'\"\r\n\x07ä", &"v".repeat(1_030)], &["ECHO", "end"]]).await;
    let set = format!(r#"3 "SET" "'\"\r\n\a\xc3\xa4" "{}... (6 more bytes)""#, "v".repeat(1_024));
    let hello = r#"0 "HELLO" "2" "(redacted)" "(redacted)" "(redacted)""#;
    let auth = r#"0 "AUTH" "(redacted)" "(redacted)""#;
    assert_eq!(lines(&mut monitor).await, [auth, hello, r#"0 "SELECT" "2""#, r#"0 "SELECT" "3""#, &set]);
    monitor.say(&["RESET"], "+RESET\r\n").await;
    node.typed("GET a").await;
    monitor.say(&["PING"], "+PONG\r\n").await;
}

#[tokio::test]
async fn a_monitor_sees_only_the_shards_that_it_may_read() {
    let tenants = Tenants::start().await;
    let node = &tenants.node;
    assert!(node.typed("MONITOR").await.starts_with("-NOAUTH"));
    let mut monitor = node.connect().await;
    monitor.talk(&[(&["AUTH", "acme/pay", ACME], "+OK\r\n"), (&["MONITOR"], "+OK\r\n")]).await;
    node.typed(&format!("AUTH acme/mail {READER}; GET hidden")).await;
    node.typed(&format!("AUTH acme/* {READER}; GET ns/mail/hidden")).await;
    node.typed(&format!("AUTH acme/pay {READER}; MULTI; SELECT 1; GET hidden; EXEC; GET hidden")).await;
    node.typed(&format!("AUTH acme/pay {READER}; GET shown; ECHO end")).await;
    let reads: Vec<_> = lines(&mut monitor).await.into_iter().filter(|line| line.contains("GET")).collect();
    assert_eq!(reads, [r#"0 "GET" "shown""#]);
}

#[tokio::test]
async fn monitors_are_few_and_one_that_does_not_read_is_dropped() {
    let (node, mut monitors) = (Node::start().await, Vec::new());
    for _ in 0..16 {
        let mut monitor = node.connect().await;
        monitor.say(&["MONITOR"], "+OK\r\n").await;
        monitors.push(monitor);
    }
    assert!(node.typed("MONITOR").await.starts_with("-ERR at most 16 connections"));
    let load = command(&["ECHO", &"\0".repeat(1_000)]).repeat(200);
    until("a monitor is dropped", async || {
        node.sent(&load).await.finish().await;
        node.typed("MONITOR").await.starts_with("+OK")
    })
    .await;
    for _ in 0..4 {
        node.sent(&load).await.finish().await;
    }
    assert!(monitors[0].rest_text().await.ends_with("connect again, and read faster\r\n"));
}
