//! The socket file, and who gets in.

use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use outrigger::api;

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::socket::support::{Answer, Client, Node, TEST_TIMEOUT, VALUE_BYTES_MAX, command, until};

#[tokio::test]
async fn the_file_has_its_mode_and_goes_with_the_server() {
    let node = Node::configured(|config| api::Config { mode: 0o600, ..config }).await;
    let path = node.path();
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(node.server.shutdown(TEST_TIMEOUT).await, 0);
    assert!(!path.exists());
}

#[tokio::test]
async fn a_living_socket_is_left_alone_and_a_dead_one_replaced() {
    let node = Node::start().await;
    let path = node.path();
    let second = api::serve(api::Config::at(&path), node.service.clone()).await;
    assert!(matches!(second, Err(api::Error::InUse { .. })), "{second:?}");
    assert_eq!(node.resp(&[&["PING"]]).await, "+PONG\r\n");

    let stale = node.dir.path().join("stale.sock");
    drop(std::os::unix::net::UnixListener::bind(&stale).unwrap());
    assert!(stale.exists());
    let server = api::serve(api::Config::at(&stale), node.service.clone()).await.unwrap();
    // What took its place meanwhile is not the server's to remove.
    std::fs::remove_file(&stale).unwrap();
    let successor = std::os::unix::net::UnixListener::bind(&stale).unwrap();
    server.shutdown(TEST_TIMEOUT).await;
    assert!(stale.exists());
    drop(successor);

    let file = node.dir.path().join("file");
    std::fs::write(&file, "precious").unwrap();
    let refused = api::serve(api::Config::at(&file), node.service.clone()).await;
    assert!(matches!(refused, Err(api::Error::NotASocket { .. })), "{refused:?}");
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "precious");
}

/// Connects until a node answers there.
async fn answered(path: &std::path::Path) {
    loop {
        tokio::time::sleep(Duration::from_millis(50)).await;
        let Ok(stream) = tokio::net::UnixStream::connect(path).await else { continue };
        return Client(stream).say(&["PING"], "+PONG\r\n").await;
    }
}

/// Another program removed the socket's file: the node lived on, called itself ready, and nobody got in any more.
#[tokio::test(start_paused = true)]
async fn a_socket_whose_file_was_removed_is_listened_on_anew() {
    let node = Node::start().await;
    let path = node.path();
    let mut before = node.connect().await;
    for _ in 0..2 {
        std::fs::remove_file(&path).unwrap();
        answered(&path).await;
    }
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o660);
    before.send(&command(&["QUIT"])).await;
    assert_eq!(before.rest().await, b"+OK\r\n", "connections that there are go on");
    // The new file goes with the server as the first one does.
    node.server.shutdown(TEST_TIMEOUT).await;
    assert!(!path.exists());
}

/// The place of another process is never taken; once that is gone, it is.
#[tokio::test(start_paused = true)]
async fn a_socket_that_another_process_replaced_is_waited_for() {
    let node = Node::start().await;
    let path = node.path();
    let mut obstacle = node.server.obstacle();
    std::fs::remove_file(&path).unwrap();
    let other = std::os::unix::net::UnixListener::bind(&path).unwrap();
    let why = obstacle.wait_for(Option::is_some).await.unwrap().clone().unwrap();
    assert!(why.contains("removed or replaced") && why.contains("another process listens"), "{why}");
    tokio::time::sleep(Duration::from_secs(10)).await;
    drop(other);
    // Its file is still there, and nobody listens on it.
    answered(&path).await;
    assert!(obstacle.borrow_and_update().is_none());

    // What is no socket is never removed.
    std::fs::remove_file(&path).unwrap();
    std::fs::write(&path, "precious").unwrap();
    let why = obstacle.wait_for(Option::is_some).await.unwrap().clone().unwrap();
    assert!(why.contains("is not a socket"), "{why}");
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(std::fs::read_to_string(&path).unwrap(), "precious");
    node.server.shutdown(TEST_TIMEOUT).await;
    assert_eq!(std::fs::read_to_string(&path).unwrap(), "precious");
}

#[tokio::test]
async fn one_connection_too_many_is_told_so_in_its_dialect() {
    let node = Node::configured(|config| api::Config { connections_max: 1, ..config }).await;
    let mut first = node.connect().await;
    first.say(&["PING"], "+PONG\r\n").await;
    assert!(node.resp(&[&["PING"]]).await.starts_with("-BUSY "));
    let mut http = node.sent(b"GET /v1/orgs HTTP/1.1\r\nhost: o\r\n\r\n").await;
    let answer = http.answer().await;
    assert_eq!(answer.problem(), (503, "busy".to_owned(), "no".to_owned()));
    assert_eq!(answer.header("retry-after"), Some("1"));
    first.send(&command(&["QUIT"])).await;
    assert_eq!(first.rest().await, b"+OK\r\n");
}

#[tokio::test(start_paused = true)]
async fn half_a_request_is_not_waited_for_for_ever() {
    let node = Node::start().await;
    node.sent(b"GET /v1/orgs HTT").await.rest().await;
    let mut client = node
        .sent(b"PUT /v1/kv/_/default/k HTTP/1.1\r\nhost: o\r\nconnection: close\r\ncontent-length: 5\r\n\r\nab")
        .await;
    assert_eq!(client.answer().await.problem(), (408, "slow-client".to_owned(), "no".to_owned()));
}

/// A body that came byte by byte held on to its room for as long as its client liked: 256 of them kept out all large requests.
#[tokio::test(start_paused = true)]
async fn a_body_that_comes_byte_by_byte_is_not_waited_for_for_ever() {
    let node = Node::start().await;
    let Client(stream) = node.connect().await;
    let (mut reader, mut writer) = stream.into_split();
    let head = b"PUT /v1/kv/_/default/k HTTP/1.1\r\nhost: o\r\nconnection: close\r\ncontent-length: 1000\r\n\r\n";
    writer.write_all(head).await.unwrap();
    let trickling = tokio::spawn(async move {
        // Until the node has closed the connection.
        while writer.write_all(b"x").await.is_ok() {
            tokio::time::sleep(Duration::from_secs(5)).await;
        }
    });
    let mut answer = Vec::new();
    // Ended by a reset, as bytes are on their way.
    let _ = tokio::time::timeout(Duration::from_secs(300), reader.read_to_end(&mut answer)).await.unwrap();
    assert_eq!(Answer::parse(&answer).problem(), (408, "slow-client".to_owned(), "no".to_owned()));
    trickling.await.unwrap();
}

/// Fills the node's room with commands that never end, over connections that are then held open.
async fn fill_the_room(node: &Node) -> Vec<Client> {
    let mut hoarders = Vec::new();
    let piece = "x".repeat(VALUE_BYTES_MAX);
    let half_sent = format!("*4\r\n$4\r\nMSET\r\n$1\r\nk\r\n${VALUE_BYTES_MAX}\r\n{piece}\r\n$1\r\n");
    loop {
        hoarders.push(node.sent(half_sent.as_bytes()).await);
        // As much as one more of them takes: what is refused shows that the room is full.
        let probe = node.http("PUT /v1/kv/_/default/probe", piece.as_bytes()).await;
        if probe.status == 503 {
            return hoarders;
        }
        assert!(hoarders.len() < 100, "the room is never full");
    }
}

#[tokio::test]
async fn what_finds_no_room_is_refused_and_small_requests_go_on() {
    let node = Node::with_room(256 * 1024).await;
    let hoarders = fill_the_room(&node).await;
    let large = "x".repeat(VALUE_BYTES_MAX);
    let answer = node.http("PUT /v1/kv/_/default/k", large.as_bytes()).await;
    assert_eq!(answer.problem(), (503, "busy".to_owned(), "no".to_owned()));
    assert_eq!(answer.header("retry-after"), Some("1"));
    // A command that comes in pieces; its connection stays usable.
    let mut client = node.connect().await;
    let refused = "-BUSY the requests on their way in take up all of the ";
    client.say(&["MSET", "k", &large, "l", &large, "m", &large, "n", &large], refused).await;
    client.send(&command(&["SET", "small", "v"])).await;
    client.send(&command(&["QUIT"])).await;
    let rest = client.rest_text().await;
    assert!(rest.ends_with("\r\n+OK\r\n+OK\r\n"), "{rest}");
    assert_eq!(node.http("GET /v1/kv/_/default/k", b"").await.status, 404);
    drop(hoarders);
    // The node notices by and by that they are gone.
    until("room", async || node.http("PUT /v1/kv/_/default/k", large.as_bytes()).await.status == 204).await;
}

/// A request that was on its way when the node stopped was thrown away with its connection: its client could not know
/// whether it had been carried out. Here most have not been read when the node is told to stop, half of them come over
/// connections that were not even accepted, and some come later.
#[tokio::test]
async fn what_was_sent_before_the_end_is_answered_and_later_nothing_can_be_sent() {
    let node = Node::start().await;
    let put = |n: usize| {
        let head = format!("PUT /v1/kv/_/default/h{n} HTTP/1.1\r\nhost: o\r\ncontent-length: 1\r\n\r\nv");
        if n.is_multiple_of(2) { head.into_bytes() } else { command(&["SET", &format!("r{n}"), "v"]) }
    };
    let mut kept = Vec::new();
    for n in 0..20 {
        let mut client = node.sent(&put(n)).await;
        client.read_to(if n.is_multiple_of(2) { "\r\n\r\n" } else { "+OK\r\n" }).await;
        kept.push(client);
    }
    let late = kept.split_off(10);
    for n in 0..20_usize {
        kept.push(node.connect().await);
        if n.is_multiple_of(5) {
            tokio::task::yield_now().await;
        }
    }
    // All of it is sent before the node has its next turn: this runtime has one thread.
    let mut asked = Vec::new();
    for (n, mut client) in kept.into_iter().enumerate() {
        let request = put(100 + n);
        assert_eq!(client.0.try_write(&request).unwrap(), request.len());
        asked.push(tokio::spawn(async move { client.rest().await }));
    }
    let stopping = tokio::spawn(node.server.shutdown(TEST_TIMEOUT));
    for (n, asked) in asked.into_iter().enumerate() {
        let rest = asked.await.unwrap();
        assert!(!rest.is_empty(), "request {n} was never answered");
    }
    assert_eq!(stopping.await.unwrap(), 0, "none had to be cut off");
    for (n, mut client) in late.into_iter().enumerate() {
        let sent = client.0.write_all(&put(200 + n)).await;
        assert_eq!(sent.unwrap_err().kind(), std::io::ErrorKind::BrokenPipe);
    }
}

/// A client that is told goes elsewhere before its connection is closed under it.
#[tokio::test]
async fn a_draining_node_says_goodbye_with_each_answer() {
    let node = Node::start().await;
    node.service.drain();
    for (line, status) in [
        ("PUT /v1/kv/_/default/k", 503),
        ("GET /v1/kv/_/default/k?consistency=quorum", 404),
        ("GET /v1/backup/_/default", 503),
        ("GET /v1/orgs", 200),
    ] {
        let mut client = node.sent(format!("{line} HTTP/1.1\r\nhost: o\r\ncontent-length: 0\r\n\r\n").as_bytes()).await;
        let answer = client.answer().await;
        assert_eq!((answer.status, answer.header("connection")), (status, Some("close")), "{line}");
    }
    assert!(node.resp(&[&["SET", "k", "v"]]).await.starts_with("-BUSY "));
}
