//! The admin port, an HTTP server on TCP for operators: `/metrics`, `/livez`, `/readyz`, and a status page that works offline.
//!
//! It is read-only, and shows no key, org, namespace or value, except the orgs that `admin.org_metrics_max` enables. It has its own limits,
//! so that a stuck scraper never takes resources from the node, and idle connections never keep a probe out.
//!
//! `install_metrics` sets up the process's Prometheus recorder, which `/metrics` renders.

mod connection_limit;
mod socket;

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{self, HeaderValue};
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode, Uri};
use hyper_util::rt::{TokioIo, TokioTimer};
use metrics::Gauge;
use metrics_exporter_prometheus::{BuildError, Matcher, PrometheusBuilder, PrometheusHandle};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::connection_limit::{ConnectionLimit, ConnectionPermit};
use self::socket::SocketProbe;
use crate::cluster::status::{ClusterReport, Observe};
use crate::telemetry::{self, Kind, METRICS};

/// How many connections are served at once, if file descriptors are not scarce. A further connection evicts an idle one.
pub const CONNECTIONS_MAX: usize = 64;
/// How long a client may take to send a request's head, and a connection may idle.
pub const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connection may live, whatever it does.
pub const CONNECTION_LIFETIME: Duration = Duration::from_secs(300);
/// How long [`Admin::shutdown`] waits for responses in flight.
pub const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// How often histograms are drained when nobody scrapes them.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);
/// How long to wait after the listener failed, as it does while the process has no file descriptor left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

const SECONDS_BUCKETS: [f64; 17] =
    [0.000_05, 0.000_1, 0.000_2, 0.000_5, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0];
const COUNT_BUCKETS: [f64; 13] = [1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1024.0, 2048.0, 4096.0];

const PAGE: &str = include_str!("status.html");
const TEXT: &str = "text/plain; charset=utf-8";
/// The page runs its own script and style and talks to this server alone.
const PAGE_POLICY: &str = "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; \
                           connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// Why the admin port could not be opened, or metrics not installed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The address is taken, or not this machine's.
    #[error("could not listen on {listen} for /metrics and /readyz: {source}; set [admin] listen to a free address")]
    Listen {
        /// The configured address.
        listen: SocketAddr,
        source: io::Error,
    },
    /// Another recorder is already installed, or the table of metrics is invalid.
    #[error("could not install the metrics recorder: {0}; a process has one, is another library's installed?")]
    Metrics(#[from] BuildError),
}

/// Installs the process's metrics recorder, with buckets for every histogram and a description of every metric.
/// A second call returns the same recorder's handle.
pub fn install_metrics() -> Result<PrometheusHandle, Error> {
    static INSTALLED: Mutex<Option<PrometheusHandle>> = Mutex::new(None);
    let mut installed = INSTALLED.lock();
    if let Some(handle) = &*installed {
        return Ok(handle.clone());
    }
    let handle = recorder()?.install_recorder()?;
    telemetry::describe();
    metrics::gauge!(telemetry::BUILD_INFO, "version" => env!("CARGO_PKG_VERSION")).set(1.0);
    metrics::counter!(telemetry::LOG_DROPPED).increment(0);
    Ok(installed.insert(handle).clone())
}

fn recorder() -> Result<PrometheusBuilder, BuildError> {
    let mut histograms = METRICS.iter().filter(|metric| metric.kind == Kind::Histogram);
    histograms.try_fold(PrometheusBuilder::new(), |builder, metric| {
        let in_seconds = metric.name.ends_with("_seconds");
        let buckets: &[f64] = if in_seconds { &SECONDS_BUCKETS } else { &COUNT_BUCKETS };
        builder.set_buckets_for_metric(Matcher::Full(metric.name.to_owned()), buckets)
    })
}

/// The admin server. Dropping it closes the port and aborts responses in flight. [`Admin::shutdown`] finishes them first.
#[derive(Debug)]
pub struct Admin {
    local_addr: SocketAddr,
    stop: CancellationToken,
    tasks: TaskTracker,
}

struct AdminState {
    observe: Arc<dyn Observe>,
    metrics: PrometheusHandle,
    ready: Gauge,
    limit: Arc<ConnectionLimit>,
    socket: Option<SocketProbe>,
}

impl Admin {
    /// Serves on `listen`, at most `connections_max` at once; port 0 takes a free one.
    pub async fn start(
        listen: SocketAddr,
        connections_max: usize,
        observe: Arc<dyn Observe>,
        metrics: PrometheusHandle,
    ) -> Result<Self, Error> {
        Self::start_beside(None, listen, connections_max, observe, metrics).await
    }

    /// Like `start`, with the path of the client socket that `/livez?socket` probes.
    pub(crate) async fn start_beside(
        socket: Option<PathBuf>,
        listen: SocketAddr,
        connections_max: usize,
        observe: Arc<dyn Observe>,
        metrics: PrometheusHandle,
    ) -> Result<Self, Error> {
        let listener = TcpListener::bind(listen).await.map_err(|source| Error::Listen { listen, source })?;
        let local_addr = listener.local_addr().map_err(|source| Error::Listen { listen, source })?;
        let ready = metrics::gauge!(telemetry::READY);
        let admin_state = Arc::new(AdminState {
            observe,
            metrics,
            ready,
            limit: ConnectionLimit::new(connections_max),
            socket: socket.map(SocketProbe::at),
        });
        let (stop, tasks) = (CancellationToken::new(), TaskTracker::new());
        tasks.spawn(upkeep(admin_state.metrics.clone(), stop.clone()));
        tasks.spawn(accept(listener, admin_state, stop.clone(), tasks.clone()));
        tasks.close();
        Ok(Self { local_addr, stop, tasks })
    }

    /// Where it listens.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// Stops accepting connections, finishes the responses in flight within [`SHUTDOWN_TIMEOUT`], and closes.
    pub async fn shutdown(&self) {
        self.stop.cancel();
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, self.tasks.wait()).await.is_err() {
            tracing::debug!("an admin connection outlived the shutdown; it is cut with the process");
        }
    }
}

impl Drop for Admin {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

/// Drains the recorder's histogram samples regularly, so that they do not pile up without scrapes.
async fn upkeep(metrics: PrometheusHandle, stop: CancellationToken) {
    let mut ticks = tokio::time::interval(UPKEEP_INTERVAL);
    while stop.run_until_cancelled(ticks.tick()).await.is_some() {
        metrics.run_upkeep();
    }
}

async fn accept(listener: TcpListener, admin_state: Arc<AdminState>, stop: CancellationToken, tasks: TaskTracker) {
    while let Some(accepted) = stop.run_until_cancelled(listener.accept()).await {
        match accepted {
            Ok((stream, _)) => admit(stream, &admin_state, &stop, &tasks),
            Err(error) => {
                tracing::debug!(%error, "could not accept an admin connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Serves a connection on its own task, until it ends, reaches its maximum lifetime, or is evicted for a newer one.
fn admit(stream: TcpStream, admin_state: &Arc<AdminState>, stop: &CancellationToken, tasks: &TaskTracker) {
    let permit = Arc::new(admin_state.limit.take());
    let (admin_state, stop) = (admin_state.clone(), stop.clone());
    tasks.spawn(async move {
        let serving = tokio::time::timeout(CONNECTION_LIFETIME, serve(stream, admin_state, permit.clone(), stop));
        tokio::select! {
            served = serving => if let Ok(Err(error)) = served {
                tracing::trace!(%error, "an admin connection broke");
            },
            () = permit.evicted() => {}
        }
    });
}

async fn serve(
    stream: TcpStream,
    admin_state: Arc<AdminState>,
    permit: Arc<ConnectionPermit>,
    stop: CancellationToken,
) -> Result<(), hyper::Error> {
    let service = service_fn(move |request: Request<Incoming>| {
        // A connection that has sent a request is evicted only after those that never have.
        permit.asks();
        let (admin_state, (head, _)) = (Arc::clone(&admin_state), request.into_parts());
        async move { Ok::<_, Infallible>(admin_state.answer(&head.method, &head.uri).await) }
    });
    let connection = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .serve_connection(TokioIo::new(stream), service);
    let mut connection = std::pin::pin!(connection);
    tokio::select! {
        ended = &mut connection => return ended,
        () = stop.cancelled() => connection.as_mut().graceful_shutdown(),
    }
    connection.await
}

/// What the status page shows: the node's readiness, and everything in `GET /v1/cluster` that names no shard.
#[derive(Serialize)]
struct Status {
    #[serde(flatten)]
    cluster: ClusterReport,
    /// What the node waits for before it serves; absent once it does.
    waits_for: Option<String>,
    has_quorum: bool,
}

impl AdminState {
    async fn answer(&self, method: &Method, uri: &Uri) -> Response<Full<Bytes>> {
        let path = uri.path();
        if !matches!(path, "/" | "/status.json" | "/metrics" | "/livez" | "/readyz") {
            return reply(
                StatusCode::NOT_FOUND,
                TEXT,
                "not here: this is the admin port, with / /metrics /livez /readyz; keys are at the node's socket\n",
            );
        }
        if !matches!(*method, Method::GET | Method::HEAD) {
            let mut refused = reply(StatusCode::METHOD_NOT_ALLOWED, TEXT, "this port is read only\n");
            refused.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET, HEAD"));
            return refused;
        }
        match path {
            "/livez" => self.livez(uri.query().unwrap_or_default()).await,
            "/readyz" => self.readyz(),
            "/metrics" => self.metrics(),
            "/status.json" => self.status(),
            _ => page(),
        }
    }

    /// The liveness probe. With `?socket`, the node must also answer on its client socket.
    async fn livez(&self, query: &str) -> Response<Full<Bytes>> {
        if query.split('&').any(|pair| pair.split('=').next() == Some("socket"))
            && let Some(socket) = &self.socket
            && let Err(why) = socket.answers().await
        {
            return reply(StatusCode::SERVICE_UNAVAILABLE, TEXT, format!("not alive: {why}\n"));
        }
        reply(StatusCode::OK, TEXT, "alive\n")
    }

    fn readyz(&self) -> Response<Full<Bytes>> {
        match self.observe.ready() {
            Ok(()) => {
                let degraded = self.observe.cluster().degraded.map(|why| format!("degraded: {why}\n"));
                let notes = self.observe.notes().into_iter().map(|note| format!("note: {note}\n"));
                reply(StatusCode::OK, TEXT, format!("ready\n{}", degraded.into_iter().chain(notes).collect::<String>()))
            }
            Err(reason) => reply(StatusCode::SERVICE_UNAVAILABLE, TEXT, format!("not ready: {reason}\n")),
        }
    }

    fn metrics(&self) -> Response<Full<Bytes>> {
        self.ready.set(if self.observe.ready().is_ok() { 1.0 } else { 0.0 });
        let text = self.metrics.render() + &self.observe.measured_metrics();
        reply(StatusCode::OK, "text/plain; version=0.0.4; charset=utf-8", text)
    }

    fn status(&self) -> Response<Full<Bytes>> {
        // `showing` filters the shards. This port shows none of them.
        let cluster = self.observe.report(self.observe.cluster().showing(|_| false));
        let status = Status { cluster, waits_for: self.observe.ready().err(), has_quorum: self.observe.has_quorum() };
        match serde_json::to_vec(&status) {
            Ok(json) => reply(StatusCode::OK, "application/json", json),
            Err(error) => {
                reply(StatusCode::INTERNAL_SERVER_ERROR, TEXT, format!("could not write the status: {error}\n"))
            }
        }
    }
}

fn page() -> Response<Full<Bytes>> {
    let mut page = reply(StatusCode::OK, "text/html; charset=utf-8", PAGE);
    let policy = HeaderValue::from_static(PAGE_POLICY);
    page.headers_mut().insert(header::CONTENT_SECURITY_POLICY, policy);
    page
}

fn reply(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

#[cfg(test)]
mod tests {
    use metrics_exporter_prometheus::PrometheusRecorder;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::cluster::change::VoterChange;
    use crate::cluster::membership::Membership;
    use crate::cluster::status::ClusterStatus;
    use crate::types::{NodeId, ShardId, StorageId};

    const TEST_TIMEOUT: Duration = Duration::from_secs(60);

    /// A node with a fixed status, whose readiness the test sets.
    struct Observed(Mutex<Result<(), String>>);

    impl Observe for Observed {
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
}
