//! The TCP port for clients.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::time::Duration;

use crate::common::{Cluster, Node, TEST_TIMEOUT, secret, until};
use crate::operator::{done, fails_with, outrigger, raw};

const TOKEN: &str = "0123456789abcdef0123456789abcdef";

/// A node alone, with these rules. Its TCP port has the number of its UDP port.
fn prepare(ip: &str, rules: &str) -> Cluster {
    let cluster = Cluster::prepare(1);
    let (node, tokens) = (&cluster.nodes[0], cluster.dir.path().join("tokens"));
    secret(&tokens, TOKEN);
    node.reconfigure(
        "[socket]",
        &format!("[socket]\nhttp_without_token = true\nlisten = \"{ip}:{}\"", node.peer.port()),
    );
    let rules = rules.replace("TOKEN", &format!("token_file = {tokens:?}"));
    let rules = rules.replace("ALL", r#"orgs = ["*"], namespaces = ["*"], allow = "write""#);
    node.configure(&format!("[access]\nrules = [{rules}]\n"));
    cluster
}

async fn start(rules: &str) -> Cluster {
    let mut cluster = prepare("127.0.0.1", rules);
    cluster.nodes[0].start_ready().await;
    until("the port is open", async || TcpStream::connect(cluster.nodes[0].peer).is_ok()).await;
    cluster
}

fn send(node: &Node, request: &str) -> TcpStream {
    let mut stream = TcpStream::connect(node.peer).unwrap();
    stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    stream
}

/// As `nc` does it: the input ends before the answer is read.
fn ask(node: &Node, request: &str) -> String {
    let (mut stream, mut answer) = (send(node, request), String::new());
    stream.shutdown(Shutdown::Write).unwrap();
    stream.read_to_string(&mut answer).unwrap();
    answer
}

#[tokio::test(flavor = "multi_thread")]
async fn both_dialects_and_the_command_line_work_and_the_port_is_free_again_after_a_stop() {
    let mut cluster = start("").await;
    let node = &mut cluster.nodes[0];
    let url = format!("tcp://{}", node.peer);
    assert_eq!(ask(node, "SET a 1\r\nKEYS *\r\n"), "+OK\r\n*1\r\n$1\r\na\r\n");
    assert_eq!(done(&outrigger(node, &["--socket", &url, "get", "a"])).trim(), "1");
    done(&outrigger(node, &["--socket", &url, "health", "--live"]));
    assert_eq!(done(&outrigger(node, &["--socket", &url.replace("tcp", "redis"), "get", "a"])).trim(), "1");
    for scheme in ["", "http://", "redis://acme%2Fweb:any@"] {
        let refused = outrigger(node, &["--socket", &url.replace("tcp://", scheme), "get", "a"]);
        fails_with(&refused, 69, "tcp://HOST:PORT");
        fails_with(&refused, 69, "correct --socket");
    }

    let (mut last, mut answer) = (send(node, "PING\r\n"), String::new());
    assert!(node.terminate().success());
    last.read_to_string(&mut answer).unwrap();
    assert_eq!(answer, "+PONG\r\n");
    node.start();
    until("it listens again", async || outrigger(node, &["--socket", &url, "get", "a"]).status.success()).await;
}

/// `get` on the admin port said that a key has no value, which had one.
#[tokio::test(flavor = "multi_thread")]
async fn the_wrong_port_points_to_the_right_one() {
    let cluster = start("").await;
    let node = &cluster.nodes[0];
    let admin = format!("tcp://127.0.0.1:{}", node.admin_port);
    for command in ["get", "ttl"] {
        fails_with(&outrigger(node, &["--socket", &admin, command, "a"]), 1, "this is the admin port");
        fails_with(&outrigger(node, &[command, "a"]), 1, "no value at key");
    }
    let mut answer = String::new();
    send(node, "GET /metrics HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n")
        .read_to_string(&mut answer)
        .unwrap();
    assert!(answer.contains("404") && answer.contains("admin port"), "{answer}");
}

/// All clients showed the socket's path as their address, so to kill one by it ended all of them.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_is_known_by_its_address() {
    let cluster = start("").await;
    let node = &cluster.nodes[0];
    let (mut killed, spared) = (send(node, "PING\r\n"), send(node, "PING\r\n"));
    let [killed_line, spared_line] =
        [&killed, &spared].map(|client| format!(" addr={} laddr={} ", client.local_addr().unwrap(), node.peer));
    until("both are listed", async || {
        let list = raw(node, "CLIENT LIST\r\n");
        list.contains(&killed_line) && list.contains(&spared_line) && list.matches(" flags=N ").count() == 2
    })
    .await;
    assert_eq!(raw(node, &format!("CLIENT KILL ADDR {}\r\n", killed.local_addr().unwrap())), ":1\r\n");
    // Its end may come as a reset.
    let _ = killed.read_to_end(&mut Vec::new());
    assert!(raw(node, "CLIENT LIST\r\n").contains(&spared_line));
}

/// Health checks and the pages of job queues read it.
#[tokio::test(flavor = "multi_thread")]
async fn info_tells_the_memory_in_use() {
    let cluster = start("").await;
    let info = ask(&cluster.nodes[0], "INFO memory\r\nQUIT\r\n");
    let used = info.lines().find_map(|line| line.strip_prefix("used_memory:")?.parse::<u64>().ok());
    assert!(used > Some(1 << 20) && info.contains("used_memory_peak_human:"), "{info}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_is_not_given_to_a_waiter_that_has_left() {
    let cluster = start("").await;
    let (node, hour) = (&cluster.nodes[0], Duration::from_secs(3600));
    let over_tcp = outrigger::Client::builder(format!("tcp://{}", node.peer)).build();
    let held = over_tcp.lock("job", "first", hour, hour).await.unwrap().unwrap();
    let answer = ask(node, "POST /v1/locks/_/default/job?ttl=1h&wait=50s HTTP/1.1\r\nhost: localhost\r\n\r\n");
    assert!(answer.contains("the client left"), "{answer}");
    held.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn web_pages_need_a_token() {
    let cluster = start("{ anyone = true, ALL }, { TOKEN, ALL }").await;
    for (headers, status) in [
        ("host: 127.0.0.1:6379", 200),
        ("host: [::1]", 200),
        ("host: LOCALHOST\r\nsec-fetch-site: none", 200),
        ("host: rebound.example:6379", 403),
        ("host: rebound.example\r\nauthorization: Bearer made-up", 403),
        ("host: localhost\r\norigin: null", 403),
        ("host: localhost\r\nsec-fetch-site: cross-site", 403),
        (&format!("host: app.example\r\norigin: null\r\nauthorization: Bearer {TOKEN}"), 200),
    ] {
        let answer = ask(&cluster.nodes[0], &format!("GET /v1/openapi.json HTTP/1.1\r\n{headers}\r\n\r\n"));
        assert!(answer.starts_with(&format!("HTTP/1.1 {status}")), "{headers}: {answer:.300}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rules_by_uid_do_not_hold() {
    let cluster = start(&format!("{{ uid = {}, ALL }}, {{ TOKEN, ALL }}", rustix::process::geteuid().as_raw())).await;
    let node = &cluster.nodes[0];
    assert_eq!(raw(node, "SET a 1\r\n"), "+OK\r\n");
    assert!(ask(node, "GET a\r\n").starts_with("-NOAUTH"));
    assert_eq!(ask(node, &format!("AUTH {TOKEN}\r\nGET a\r\n")), "+OK\r\n$1\r\n1\r\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn other_addresses_than_loopback_take_tokens() {
    for (rules, is_allowed) in [
        ("", false),
        ("{ uid = 1, ALL }", false),
        ("{ TOKEN, ALL }, { anyone = true, ALL }", false),
        ("{ TOKEN, ALL }", true),
    ] {
        let cluster = prepare("0.0.0.0", rules);
        let checked = outrigger(&cluster.nodes[0], &["check-config", cluster.nodes[0].config().to_str().unwrap()]);
        if is_allowed {
            assert!(done(&checked).contains("listen = \"0.0.0.0:"));
        } else {
            fails_with(&checked, 64, "a loopback address");
        }
    }
}

#[test]
fn a_port_that_is_taken_is_named() {
    let mut cluster = prepare("127.0.0.1", "");
    let node = &mut cluster.nodes[0];
    let _other = TcpListener::bind(node.peer).unwrap();
    node.start();
    assert!(!node.wait().success() && !node.socket().exists());
    assert!(node.log().contains(&format!("cannot listen for clients on {}", node.peer)), "{}", node.log());
}

/// The end of its input waited behind commands that the node did not read, so the next job was popped for nobody.
#[tokio::test(flavor = "multi_thread")]
async fn a_blocked_client_that_has_left_behind_many_commands_takes_no_job() {
    let cluster = start("").await;
    let node = &cluster.nodes[0];
    let is_blocked = || ask(node, "INFO clients\r\n").contains("blocked_clients:1");
    let mut worker = send(node, "BLPOP jobs 0\r\n");
    until("it is blocked", async || is_blocked()).await;
    worker.set_write_timeout(Some(TEST_TIMEOUT)).unwrap();
    worker.write_all("PING\r\n".repeat(200_000).as_bytes()).unwrap();
    drop(worker);
    until("it is gone", async || !is_blocked()).await;
    assert_eq!(ask(node, "RPUSH jobs a\r\nLLEN jobs\r\n"), ":1\r\n:1\r\n");
}
