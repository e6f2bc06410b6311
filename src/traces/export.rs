//! Posts spans to an OpenTelemetry collector by its protocol, OTLP, a batch at a time. No request waits for this task: if it is slow, the
//! queue overflows and drops spans.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::header::{CONNECTION, CONTENT_TYPE, RETRY_AFTER};
use hyper::{Request, StatusCode};
use metrics::Counter;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::otlp::{self, AttributeValue, PartialSuccess, SpanRecord};
use super::settings::{CollectorHeaders, CollectorUrl, TraceSettings};
use super::span::Tracer;
use crate::clock::Clock;
use crate::telemetry;
use crate::web::{self, WebClient, WebError, retry_after};

/// The most spans of one request to the collector. Encoding them takes about a millisecond.
const BATCH_SPANS_MAX: usize = 1_024;
/// How long a batch that is not full waits for more.
const BATCH_DELAY: Duration = Duration::from_millis(250);
const POST_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause before each further try of a batch, unless the collector asks for more.
const RETRY_PAUSES: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(2)];
/// The longest pause that a collector can ask for.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(5 * 60);
const ANSWER_BYTES_MAX: usize = 64 * 1024;
/// How much of a collector's reason is logged.
const REASON_CHARS_MAX: usize = 300;
/// How long a node that stops waits for its last spans to leave.
const FINISH_TIMEOUT: Duration = Duration::from_secs(1);
/// At most one failure is logged per interval.
const LOG_EVERY: Duration = Duration::from_secs(60);

/// The task that sends spans. Dropping this ends it.
pub(crate) struct Exporter {
    finishing: CancellationToken,
    task: AbortOnDropHandle<()>,
}

impl Exporter {
    /// Starts the exporter, and returns the tracer that feeds it. Logs a warning and returns `None` if the settings are unusable.
    pub(crate) fn start(settings: TraceSettings, node: &str, clock: Arc<dyn Clock>) -> Option<(Arc<Tracer>, Self)> {
        let Some(url) = settings.collector else {
            tracing::warn!(
                "no traces are sent: OTEL_EXPORTER_OTLP_TRACES_ENDPOINT or OTEL_EXPORTER_OTLP_ENDPOINT is no http:// or https:// URL; set traces.endpoint"
            );
            return None;
        };
        let Some(headers) = settings.headers else {
            tracing::warn!(
                "no traces are sent: OTEL_EXPORTER_OTLP_TRACES_HEADERS or OTEL_EXPORTER_OTLP_HEADERS is malformed; want name=value,name=value"
            );
            return None;
        };
        let authorities = settings.authorities.filter(|_| url.to_string().starts_with("https"));
        let client = WebClient::new("OTEL_EXPORTER_OTLP_CERTIFICATE", authorities.as_deref());
        let client = client.inspect_err(|why| tracing::warn!("no traces are sent: {why}")).ok()?;
        tracing::info!(collector = %url, "traces are sent");
        let mut resource = settings.resource;
        let own = [
            ("service.name", &*settings.service_name),
            ("service.instance.id", node),
            ("service.version", env!("CARGO_PKG_VERSION")),
        ];
        resource.extend(own.map(|(name, value)| (name.to_owned(), value.to_owned())));
        let (tracer, ended) = Tracer::new(Arc::clone(&clock), settings.per_million);
        let poster = SpanPoster {
            url,
            headers,
            client,
            resource: resource.into_iter().map(|(name, value)| (name, AttributeValue::Text(value.into()))).collect(),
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
        let _ = tokio::time::timeout(FINISH_TIMEOUT, self.task).await;
    }
}

#[derive(Debug, thiserror::Error)]
enum PostError {
    #[error("{0}")]
    Web(#[from] WebError),
    #[error("{0}")]
    Request(#[from] hyper::http::Error),
    #[error("no answer within {POST_TIMEOUT:?}")]
    Late,
    #[error("it answered {status}")]
    Refused { status: StatusCode, retry_after: Duration },
}

impl PostError {
    /// Whether OTLP/HTTP allows a retry. A timeout is not retried: the collector may have taken the batch, and needs no more load.
    fn is_retryable(&self) -> bool {
        match self {
            Self::Web(_) => true,
            Self::Refused { status, .. } => matches!(status.as_u16(), 429 | 502..=504),
            Self::Request(_) | Self::Late => false,
        }
    }

    /// The pause that the collector has asked for.
    fn retry_after(&self) -> Duration {
        match self {
            Self::Refused { retry_after, .. } if self.is_retryable() => *retry_after,
            _ => Duration::ZERO,
        }
    }
}

struct SpanPoster {
    url: CollectorUrl,
    headers: CollectorHeaders,
    client: WebClient,
    /// The attributes that describe this process, sent with every batch.
    resource: Vec<(String, AttributeValue)>,
    clock: Arc<dyn Clock>,
    /// When a failure was last logged, by the monotonic clock.
    logged: Option<Duration>,
    sent: Counter,
    failed: Counter,
}

impl SpanPoster {
    /// Posts the finished spans from `ended`, until `finishing` is cancelled and none is left.
    async fn run(mut self, mut ended: mpsc::Receiver<SpanRecord>, finishing: CancellationToken) {
        loop {
            let first = tokio::select! {
                biased;
                Some(span) = ended.recv() => span,
                () = finishing.cancelled() => return,
            };
            if ended.len() < BATCH_SPANS_MAX {
                finishing.run_until_cancelled(tokio::time::sleep(BATCH_DELAY)).await;
            }
            let further = std::iter::from_fn(|| ended.try_recv().ok());
            let batch: Vec<_> = std::iter::once(first).chain(further).take(BATCH_SPANS_MAX).collect();
            match self.post_with_retries(otlp::encode(&self.resource, &batch).into()).await {
                Ok(PartialSuccess { rejected_spans, message }) => {
                    let rejected = rejected_spans.min(batch.len() as u64);
                    self.sent.increment(batch.len() as u64 - rejected);
                    self.failed.increment(rejected);
                    if (rejected > 0 || !message.is_empty()) && self.may_log() {
                        let reason: String = message.chars().take(REASON_CHARS_MAX).collect();
                        tracing::warn!(collector = %self.url, rejected, ?reason, "the collector objects to spans");
                    }
                }
                Err(error) => {
                    self.failed.increment(batch.len() as u64);
                    if self.may_log() {
                        tracing::warn!(collector = %self.url, %error, "spans were dropped; traces.endpoint wants a collector's port for OTLP over HTTP, usually 4318");
                    }
                    // The requested pause applies to the next batch too.
                    tokio::time::sleep(error.retry_after()).await;
                }
            }
        }
    }

    async fn post_with_retries(&self, body: Bytes) -> Result<PartialSuccess, PostError> {
        let mut pauses = RETRY_PAUSES.into_iter();
        loop {
            let posted = tokio::time::timeout(POST_TIMEOUT, self.post(body.clone())).await;
            match (posted.unwrap_or(Err(PostError::Late)), pauses.next()) {
                (Err(error), Some(pause)) if error.is_retryable() => {
                    tokio::time::sleep(pause.max(error.retry_after())).await;
                }
                (posted, _) => return posted,
            }
        }
    }

    /// Posts a batch on a new connection, so that no state outlives a collector's restart or change of address.
    async fn post(&self, body: Bytes) -> Result<PartialSuccess, PostError> {
        let mut request = Request::post(self.url.to_string())
            .header(CONTENT_TYPE, "application/x-protobuf")
            .header(CONNECTION, "close")
            .body(body)?;
        for (name, value) in &self.headers.0 {
            request.headers_mut().entry(name).or_insert_with(|| value.clone());
        }
        let (head, body) = self.client.send(request).await?.into_parts();
        if !head.status.is_success() {
            let asked = head
                .headers
                .get(RETRY_AFTER)
                .and_then(|header| retry_after::parse(header.to_str().ok()?, self.clock.now().wall));
            return Err(PostError::Refused {
                status: head.status,
                retry_after: asked.unwrap_or_default().min(RETRY_AFTER_MAX),
            });
        }
        // The batch was taken, so a body that cannot be read is no reason to send it again.
        let body = web::read_body(body, ANSWER_BYTES_MAX).await;
        Ok(body.map(|body| PartialSuccess::decode(&body)).unwrap_or_default())
    }

    fn may_log(&mut self) -> bool {
        let now = self.clock.monotonic();
        let is_due = self.logged.is_none_or(|logged| now >= logged + LOG_EVERY);
        if is_due {
            self.logged = Some(now);
        }
        is_due
    }
}
