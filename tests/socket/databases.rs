//! `SELECT`: database 3 of `org/ns` is the namespace `ns.3`.

use crate::socket::access::{ACME, Tenants};
use crate::socket::support::{Node, command, put_into};

#[tokio::test]
async fn a_database_is_a_namespace() {
    let node = Node::start().await;
    let got = node.typed("AUTH a/x p; SET k 0; SELECT 3; GET k; SET k 3; SELECT 15; INCR k; SELECT 0; GET k").await;
    assert_eq!(got, "+OK +OK +OK $-1 +OK +OK :1 +OK $1 0");
    assert_eq!(node.http("GET /v1/kv/a/x.3/k", b"").await.text(), "3");
    assert_eq!(
        node.typed("SELECT 3; AUTH a/x p; GET k; RESET; AUTH a/x p; GET k").await,
        "+OK +OK $1 3 +RESET +OK $1 0"
    );
    assert_eq!(node.typed("AUTH a/x.3 p; SELECT 3; GET k; SELECT 0; GET k").await, "+OK +OK $-1 +OK $1 3");
    assert_eq!(node.typed("AUTH a/* p; SELECT 2; SET wf/m/1 v; AUTH a/m p; DBSIZE").await, "+OK +OK +OK +OK :1");
    let info = node.typed("AUTH a/x p; SELECT 3; CLIENT INFO; INFO keyspace").await;
    for part in [" db=3 ", " user=a/x ", "db0:keys=1,", "db3:keys=1,", "db15:keys=1,"] {
        assert!(info.contains(part), "{part}: {info}");
    }
    let got = node.typed("AUTH a/x p; FLUSHDB; DBSIZE; SELECT 3; DBSIZE; FLUSHALL; INFO keyspace").await;
    assert_eq!(got, "+OK +OK :0 +OK :1 +OK $12 # Keyspace");
}

#[tokio::test]
async fn what_happens_at_one_moment_stays_in_one_database() {
    let node = Node::start().await;
    let got = node.typed("MULTI; SELECT 1; SET k 1; EXEC; GET k; COPY k c DB 1; SELECT 0; GET k").await;
    assert_eq!(got, "+OK +QUEUED +QUEUED *2 +OK +OK $1 1 :1 +OK $-1");
    for (commands, said) in [
        ("MULTI; SET k 0; SELECT 1; DEL k; EXEC", "of one database"),
        ("WATCH w; MULTI; SELECT 1; DEL k; EXEC", "of several namespaces"),
        ("WATCH w; INCR w; MULTI; SELECT 1; EXEC", "*-1"),
        ("MULTI; SELECT 1; DISCARD", "+QUEUED +OK"),
        ("COPY w k DB 1", "of one database"),
        ("EVAL \"redis.call('select', 1)\" 0", "of one database"),
    ] {
        let got = node.typed(&format!("{commands}; GET k; SELECT 1; GET k")).await;
        assert!(got.contains(said) && got.ends_with("$-1 +OK $1 1"), "{commands}: {got}");
    }
}

#[tokio::test]
async fn a_long_namespace_has_the_databases_whose_names_fit() {
    let (node, auth) = (Node::start().await, format!("AUTH a/{} p", "n".repeat(126)));
    let got = node.typed(&format!("{auth}; SELECT 9; FLUSHALL; SELECT 10")).await;
    assert!(got.starts_with("+OK +OK +OK -ERR database 10 is the namespace"), "{got}");
    let got = node.typed(&format!("SELECT 10; {auth}; SET k v")).await;
    assert!(got.starts_with("+OK -ERR database 10") && got.contains("-NOAUTH"), "{got}");
}

/// `pay.3` may be older than `SELECT`, and another tenant's.
#[tokio::test]
async fn a_rule_for_a_namespace_does_not_open_its_databases() {
    let tenants = Tenants::start().await;
    let other = tenants.node.shard("acme", "pay.3").await;
    put_into(&other, "k", "v").await;
    let got =
        tenants.node.typed(&format!("AUTH acme/pay {ACME}; FLUSHALL; INFO keyspace; SELECT 3; GET k; FLUSHALL")).await;
    assert!(got.starts_with("+OK +OK $12 # Keyspace  +OK -NOPERM") && got.matches("-NOPERM").count() == 2, "{got}");
    assert_eq!(other.stats().unwrap().keys, 1);
}

#[tokio::test]
async fn notifications_name_their_database() {
    let node = Node::start().await;
    let mut client = node.sent(b"SELECT 2\r\nPSUBSCRIBE __keyevent@*\r\nSUBSCRIBE \"__keyspace@3__:\\x00\"\r\n").await;
    client.expect("+OK\r\n*3\r\n$10\r\npsubscribe\r\n$12\r\n__keyevent@*\r\n:1\r\n").await;
    client.expect("*3\r\n$9\r\nsubscribe\r\n$16\r\n__keyspace@3__:\0\r\n:2\r\n").await;
    for (database, message) in [
        ("3", command(&["message", "__keyspace@3__:\0", "set"])),
        ("2", command(&["pmessage", "__keyevent@*", "__keyevent@2__:set", "\0"])),
    ] {
        node.resp(&[&["SET", "\0", "v"], &["SELECT", database], &["SET", "\0", "v"]]).await;
        client.expect(&String::from_utf8(message).unwrap()).await;
    }
}
