//! The admin port, an HTTP server on TCP for operators: `/metrics`, `/livez`, `/readyz`, and a status page that works offline.
//!
//! It is read-only, and shows no key, org, namespace or value, except the orgs that `admin.org_metrics_max` enables. It has its own limits,
//! so that a stuck scraper never takes resources from the node, and idle connections never keep a probe out.
//!
//! `install_metrics` sets up the process's Prometheus recorder, which `/metrics` renders.

mod connection_limit;
mod socket;
#[cfg(test)]
pub(crate) mod tests;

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
use crate::cluster::status::{ClusterReport, StatusSource};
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

/// The admin server. Dropping it closes the port, and lets responses in flight finish in the background. [`Admin::shutdown`] waits for
/// them.
#[derive(Debug)]
pub struct Admin {
    local_addr: SocketAddr,
    stop: CancellationToken,
    tasks: TaskTracker,
}

struct AdminState {
    observe: Arc<dyn StatusSource>,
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
        observe: Arc<dyn StatusSource>,
        metrics: PrometheusHandle,
    ) -> Result<Self, Error> {
        Self::start_with_socket(None, listen, connections_max, observe, metrics).await
    }

    /// Like `start`, with the path of the client socket that `/livez?socket` probes.
    pub(crate) async fn start_with_socket(
        socket: Option<PathBuf>,
        listen: SocketAddr,
        connections_max: usize,
        observe: Arc<dyn StatusSource>,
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
        permit.record_request();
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
            && let Err(why) = socket.check().await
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
