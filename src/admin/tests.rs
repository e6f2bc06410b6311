//! Tests of the admin server.

use metrics_exporter_prometheus::PrometheusRecorder;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;
use crate::cluster::change::VoterChange;
use crate::cluster::membership::Membership;
use crate::cluster::status::ClusterStatus;
use crate::types::{NodeId, ShardId, StorageId};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A node with a fixed status, whose readiness the test sets.
pub(crate) struct Observed(pub(crate) Mutex<Result<(), String>>);

impl StatusSource for Observed {
    fn cluster(&self) -> ClusterStatus {
        let shard = ShardId::parse("a-secret-org", "pay").unwrap();
        let change = VoterChange::Move { shard, to: vec![NodeId::parse("a").unwrap()] }.to_string();
        serde_json::from_value(serde_json::json!({
            "cluster": "<script>alert(1)</script>", "node": "a", "version": "0.1.0", "epoch": 1, "voters": ["a"],
            "pins": [{ "org": "a-secret-org", "namespace": "default", "nodes": ["a"] }],
            "joint": true, "change": { "change": change, "step": "begun", "failed": false },
            "nodes": [{
                "node": "a", "me": true, "live": true, "role": "voter", "storage_id": StorageId(255),
                "address": "127.0.0.1:7117", "epoch": 1, "open_shards": 2, "pending_frames": 0, "in_step": true,
                "lag_frames": 0,
            }],
            "open_shards": 2, "decisions": { "accept": 5, "reject": 1, "timeout": 0 }, "pending_frames": 0,
        }))
        .unwrap()
    }

    fn membership(&self) -> Membership {
        Membership::unknown()
    }

    fn health(&self) -> Result<(), String> {
        Ok(())
    }

    fn ready(&self) -> Result<(), String> {
        self.0.lock().clone()
    }

    fn notes(&self) -> Vec<String> {
        Vec::new()
    }

    fn in_step(&self) -> Vec<NodeId> {
        Vec::new()
    }
}

async fn start() -> (Admin, Arc<Observed>) {
    start_with(&recorder().unwrap().build_recorder()).await
}

/// Scrapes `recorder`, so that what other tests of this process count is not seen.
async fn start_with(recorder: &PrometheusRecorder) -> (Admin, Arc<Observed>) {
    let observed = Arc::new(Observed(Mutex::new(Err("2 of 3 voters are away".into()))));
    let any = ([127, 0, 0, 1], 0).into();
    (Admin::start(any, CONNECTIONS_MAX, observed.clone(), recorder.handle()).await.unwrap(), observed)
}

/// Sends `request` and reads until the server closes.
async fn exchange(addr: SocketAddr, request: &str) -> String {
    let mut stream = TcpStream::connect(addr).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    tokio::time::timeout(TEST_TIMEOUT, stream.read_to_string(&mut answer)).await.unwrap().unwrap();
    answer
}

/// The status, the head in lower case, and the body of a `GET`.
async fn get(admin: &Admin, path: &str) -> (u16, String, String) {
    let request = format!("GET {path} HTTP/1.1\r\nhost: o\r\nconnection: close\r\n\r\n");
    let answer = exchange(admin.local_addr(), &request).await;
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), head.to_lowercase(), body.to_owned())
}

#[tokio::test]
async fn readiness_follows_the_node_and_liveness_does_not() {
    let recorder = recorder().unwrap().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let (admin, observed) = start_with(&recorder).await;
    let (status, _, body) = get(&admin, "/readyz").await;
    assert_eq!((status, &*body), (503, "not ready: 2 of 3 voters are away\n"));
    assert_eq!(get(&admin, "/livez").await.0, 200);
    assert!(get(&admin, "/metrics").await.2.contains("outrigger_ready 0"));
    *observed.0.lock() = Ok(());
    assert_eq!(get(&admin, "/readyz?verbose").await.0, 200);
    assert!(get(&admin, "/metrics").await.2.contains("outrigger_ready 1"));
}

#[tokio::test]
async fn histograms_have_buckets_of_their_unit() {
    let recorder = recorder().unwrap().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    telemetry::describe();
    let (admin, _) = start_with(&recorder).await;
    metrics::histogram!(telemetry::FSYNC_SECONDS).record(0.000_15);
    metrics::histogram!(telemetry::BATCH_ENTRIES).record(3.0);
    let (status, head, text) = get(&admin, "/metrics").await;
    assert_eq!(status, 200);
    assert!(head.contains("content-type: text/plain; version=0.0.4"), "{head}");
    for line in [
        "# HELP outrigger_journal_fsync_seconds Time to write and sync one batch of the journal.",
        "# TYPE outrigger_journal_fsync_seconds histogram",
        r#"outrigger_journal_fsync_seconds_bucket{le="0.0001"} 0"#,
        r#"outrigger_journal_fsync_seconds_bucket{le="0.0002"} 1"#,
        r#"outrigger_journal_fsync_seconds_bucket{le="10"} 1"#,
        r#"outrigger_journal_batch_entries_bucket{le="2"} 0"#,
        r#"outrigger_journal_batch_entries_bucket{le="4"} 1"#,
        r#"outrigger_journal_batch_entries_bucket{le="4096"} 1"#,
    ] {
        assert!(text.lines().any(|found| found == line), "no {line:?} in\n{text}");
    }
}

#[tokio::test]
async fn the_page_is_self_contained_and_its_data_is_plain_json() {
    let (admin, _) = start().await;
    let (status, head, page) = get(&admin, "/").await;
    assert_eq!(status, 200);
    assert!(head.contains("content-security-policy: default-src 'none'"), "{head}");
    assert!(!page.contains("http:") && !page.contains("https:"), "nothing is loaded from elsewhere");
    for unsafe_way in ["innerHTML", "outerHTML", "insertAdjacentHTML", "document.write", "eval("] {
        // The page must not insert data as HTML, since a name could contain a script.
        assert!(!page.contains(unsafe_way), "text goes in as text, never by {unsafe_way}");
    }
    let (status, head, json) = get(&admin, "/status.json").await;
    assert_eq!(status, 200);
    assert!(head.contains("content-type: application/json"), "{head}");
    // The pin and the change in `Observed` name the org "a-secret-org". Both must be left out.
    assert!(!json.contains("secret"), "what names shards is not for visitors of this port: {json}");
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!((&json["joint"], &json["change"]), (&true.into(), &serde_json::Value::Null));
    assert_eq!(json["waits_for"], "2 of 3 voters are away");
    assert_eq!(json["decisions"]["accept"], 5);
    assert_eq!(json["nodes"][0]["storage_id"], "00000000000000ff");
}

/// Clients of this port are unauthenticated, so it must serve no route of the client API, and no method that changes anything.
#[tokio::test]
async fn the_client_api_is_not_served_on_the_admin_port() {
    let (admin, _) = start().await;
    // Take the routes of the client API from its source, so that new ones are covered too.
    let socket = include_str!("../api/http/mod.rs");
    let paths: Vec<_> = socket.split(".route(\"").skip(1).map(|rest| rest.split('"').next().unwrap()).collect();
    assert!(paths.len() > 10 && paths.iter().all(|path| path.starts_with("/v1/")), "{paths:?}");
    for path in paths {
        let path = path.replace("{*rest}", "acme/pay/k").replace(['{', '}'], "");
        assert_eq!(get(&admin, &path).await.0, 404, "{path}");
    }
    for path in ["/", "/status.json", "/metrics", "/livez", "/readyz"] {
        for method in ["PUT", "POST", "DELETE", "PATCH"] {
            let request = format!("{method} {path} HTTP/1.1\r\nhost: o\r\nconnection: close\r\n\r\n");
            let answer = exchange(admin.local_addr(), &request).await;
            assert!(answer.starts_with("HTTP/1.1 405 "), "{method} {path}: {answer}");
        }
    }
    // RESP is not served here.
    assert!(!exchange(admin.local_addr(), "*1\r\n$4\r\nPING\r\n").await.contains("PONG"));
}

#[tokio::test]
async fn other_paths_and_methods_are_refused() {
    let (admin, _) = start().await;
    for path in ["/nothing", "/metrics/", "/../etc/passwd", "/%2e%2e/x"] {
        assert_eq!(get(&admin, path).await.0, 404, "{path}");
    }
    let request = "POST /livez HTTP/1.1\r\nhost: o\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
    let answer = exchange(admin.local_addr(), request).await;
    assert!(answer.starts_with("HTTP/1.1 405") && answer.contains("allow: GET, HEAD"), "{answer}");
    let head = exchange(admin.local_addr(), "HEAD /livez HTTP/1.1\r\nhost: o\r\nconnection: close\r\n\r\n").await;
    assert!(head.starts_with("HTTP/1.1 200") && head.ends_with("\r\n\r\n"), "{head}");
    let garbage = exchange(admin.local_addr(), "\u{1}\u{2}\u{3} what\r\n\r\n").await;
    assert!(garbage.is_empty() || garbage.starts_with("HTTP/1.1 400"), "{garbage}");
}

/// Guards against 64 idle connections making `/livez` answer 503 until the pod is restarted.
#[tokio::test]
async fn silent_connections_keep_no_probe_out() {
    let (admin, _) = start().await;
    let mut scraper = TcpStream::connect(admin.local_addr()).await.unwrap();
    scraper.write_all(b"GET /livez HTTP/1.1\r\nhost: o\r\n\r\n").await.unwrap();
    // Its answer proves that it was admitted; it then idles.
    assert_eq!(scraper.read_u8().await.unwrap(), b'H');
    let mut silent = Vec::new();
    for n in 0..2 * CONNECTIONS_MAX {
        silent.push(TcpStream::connect(admin.local_addr()).await.unwrap());
        if n % 2 == 0 {
            // Some begin a head and never end it.
            silent[n].write_all(b"GET /livez HT").await.unwrap();
        }
        assert_eq!(get(&admin, "/livez").await.0, 200, "with {n} silent connections");
    }
    // The oldest connections are evicted, and one that has sent a request keeps its slot.
    let gone = tokio::time::timeout(TEST_TIMEOUT, silent[0].read(&mut [0; 8])).await.unwrap();
    assert!(matches!(gone, Ok(0) | Err(_)), "{gone:?}");
    scraper.write_all(b"GET /livez HTTP/1.1\r\nhost: o\r\nconnection: close\r\n\r\n").await.unwrap();
    let mut rest = String::new();
    scraper.read_to_string(&mut rest).await.unwrap();
    assert!(rest.contains("HTTP/1.1 200 OK"), "{rest}");
}

#[tokio::test]
async fn shutdown_closes_idle_connections_and_the_port() {
    let (admin, _) = start().await;
    let mut idle = TcpStream::connect(admin.local_addr()).await.unwrap();
    idle.write_all(b"GET /livez HTTP/1.1\r\nhost: o\r\n\r\n").await.unwrap();
    assert_eq!(idle.read_u8().await.unwrap(), b'H');
    tokio::time::timeout(TEST_TIMEOUT, admin.shutdown()).await.unwrap();
    let mut rest = Vec::new();
    tokio::time::timeout(TEST_TIMEOUT, idle.read_to_end(&mut rest)).await.unwrap().unwrap();
    assert!(TcpStream::connect(admin.local_addr()).await.is_err());
}

#[test]
fn metrics_are_installed_once_for_all_callers() {
    let [first, second] = [install_metrics().unwrap(), install_metrics().unwrap()];
    metrics::counter!(telemetry::REQUESTS, "dialect" => "only here").increment(3);
    for handle in [first, second] {
        assert!(handle.render().contains("outrigger_requests_total{dialect=\"only here\"} 3"));
    }
}

#[tokio::test]
async fn a_taken_port_is_named_in_the_error() {
    let (admin, observed) = start().await;
    let taken = admin.local_addr();
    let recorder = recorder().unwrap().build_recorder();
    let refused = Admin::start(taken, CONNECTIONS_MAX, observed, recorder.handle()).await;
    let error = refused.unwrap_err().to_string();
    assert!(error.contains(&taken.to_string()) && error.contains("[admin] listen"), "{error}");
}
