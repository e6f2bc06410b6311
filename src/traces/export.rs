//! Posts spans to the collector, a batch at a time. Nobody waits for this task: where it is slow, the queue overflows.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{CONNECTION, CONTENT_TYPE, HOST, USER_AGENT};
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use metrics::Counter;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::otlp::{self, Attribute, AttributeValue, SpanRecord};
use super::settings::{CollectorUrl, TraceSettings};
use super::span::Tracer;
use crate::clock::Clock;
use crate::telemetry;

/// The most spans of one request to the collector. Encoding them takes about a millisecond.
const BATCH_SPANS_MAX: usize = 1_024;
/// How long a batch that is not full waits for more.
const GATHER_FOR: Duration = Duration::from_millis(250);
const POST_WITHIN: Duration = Duration::from_secs(10);
/// The pause before each further try of a batch.
const RETRY_AFTER: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(2)];
/// How long a node that stops waits for its last spans to leave.
const FINISH_WITHIN: Duration = Duration::from_secs(1);
/// One failure in this time is logged.
const LOG_EVERY: Duration = Duration::from_secs(60);

/// The task that sends. It ends with this.
pub(crate) struct Exporter {
    finishing: CancellationToken,
    task: AbortOnDropHandle<()>,
}

impl Exporter {
    /// None where there is no collector to send to, which is logged.
    pub(crate) fn start(settings: TraceSettings, node: &str, clock: Arc<dyn Clock>) -> Option<(Arc<Tracer>, Self)> {
        let Some(url) = settings.collector else {
            tracing::warn!(
                "no traces are sent: OTEL_EXPORTER_OTLP_TRACES_ENDPOINT or OTEL_EXPORTER_OTLP_ENDPOINT is no plain http:// URL; set traces.endpoint"
            );
            return None;
        };
        tracing::info!(collector = %url, "traces are sent");
        let text = |text: &str| AttributeValue::Text(text.to_owned().into());
        let (tracer, ended) = Tracer::new(Arc::clone(&clock), settings.per_million);
        let poster = SpanPoster {
            url,
            resource: vec![
                ("service.name", text(&settings.service_name)),
                ("service.instance.id", text(node)),
                ("service.version", text(env!("CARGO_PKG_VERSION"))),
            ],
            clock,
            logged: None,
            sent: metrics::counter!(telemetry::SPANS_SENT),
            failed: metrics::counter!(telemetry::SPANS_DROPPED, "reason" => "collector"),
        };
        let finishing = CancellationToken::new();
        let task = AbortOnDropHandle::new(tokio::spawn(poster.run(ended, finishing.clone())));
        Some((tracer, Self { finishing, task }))
    }

    /// Sends what is left, if that goes quickly.
    pub(crate) async fn finish(self) {
        self.finishing.cancel();
        let _ = tokio::time::timeout(FINISH_WITHIN, self.task).await;
    }
}

#[derive(Debug, thiserror::Error)]
enum PostError {
    #[error("{0}")]
    Connect(#[from] std::io::Error),
    #[error("{0}")]
    Http(#[from] hyper::Error),
    #[error("{0}")]
    Request(#[from] hyper::http::Error),
    #[error("no answer within {POST_WITHIN:?}")]
    Late,
    #[error("it answered {0}")]
    Refused(StatusCode),
}

impl PostError {
    /// As OTLP/HTTP has it. A collector that is late may have taken the batch, and needs no more work.
    fn is_passing(&self) -> bool {
        match self {
            Self::Connect(_) | Self::Http(_) => true,
            Self::Refused(status) => matches!(status.as_u16(), 429 | 502..=504),
            Self::Request(_) | Self::Late => false,
        }
    }
}

struct SpanPoster {
    url: CollectorUrl,
    resource: Vec<Attribute>,
    clock: Arc<dyn Clock>,
    logged: Option<Duration>,
    sent: Counter,
    failed: Counter,
}

impl SpanPoster {
    async fn run(mut self, mut ended: mpsc::Receiver<SpanRecord>, finishing: CancellationToken) {
        loop {
            let first = tokio::select! {
                biased;
                Some(span) = ended.recv() => span,
                () = finishing.cancelled() => return,
            };
            if ended.len() < BATCH_SPANS_MAX {
                finishing.run_until_cancelled(tokio::time::sleep(GATHER_FOR)).await;
            }
            let further = std::iter::from_fn(|| ended.try_recv().ok());
            let batch: Vec<_> = std::iter::once(first).chain(further).take(BATCH_SPANS_MAX).collect();
            match self.post_patiently(otlp::encode(&self.resource, &batch).into()).await {
                Ok(()) => self.sent.increment(batch.len() as u64),
                Err(error) => {
                    self.failed.increment(batch.len() as u64);
                    self.log(&error);
                }
            }
        }
    }

    async fn post_patiently(&self, body: Bytes) -> Result<(), PostError> {
        let mut pauses = RETRY_AFTER.into_iter();
        loop {
            let posted = tokio::time::timeout(POST_WITHIN, self.post(body.clone())).await;
            match (posted.unwrap_or(Err(PostError::Late)), pauses.next()) {
                (Err(error), Some(pause)) if error.is_passing() => tokio::time::sleep(pause).await,
                (posted, _) => return posted,
            }
        }
    }

    /// On a connection of its own: no state outlives a collector's restart or change of address.
    async fn post(&self, body: Bytes) -> Result<(), PostError> {
        let request = Request::post(&self.url.path)
            .header(HOST, &self.url.address)
            .header(CONTENT_TYPE, "application/x-protobuf")
            .header(USER_AGENT, concat!("outrigger/", env!("CARGO_PKG_VERSION")))
            .header(CONNECTION, "close")
            .body(Full::new(body))?;
        let stream = TcpStream::connect(&self.url.address).await?;
        stream.set_nodelay(true)?;
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        let _connection = AbortOnDropHandle::new(tokio::spawn(connection));
        let status = sender.send_request(request).await?.status();
        if status.is_success() { Ok(()) } else { Err(PostError::Refused(status)) }
    }

    fn log(&mut self, error: &PostError) {
        let now = self.clock.monotonic();
        if self.logged.is_none_or(|logged| now >= logged + LOG_EVERY) {
            self.logged = Some(now);
            tracing::warn!(collector = %self.url, %error, "spans were dropped; traces.endpoint wants a collector's port for OTLP over HTTP, usually 4318");
        }
    }
}
