//! Handles request heads (the request line and headers) that are malformed or too large. hyper answers these itself, with a bare status.
//! This module replaces that response with an RFC 9457 problem, so that all errors on the socket have the same form.
//!
//! hyper has no hook for this. But whatever it writes while no request is in flight must be its own response. So [`Traffic`] counts the
//! requests in flight, and [`ErrorRewritingStream`], a wrapper around the connection's stream, inspects what is written.
//!
//! hyper does not report how much it buffers either. So [`ErrorRewritingStream`] also keeps that buffer small, and counts a long head as buffered input.

use std::convert::Infallible;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use axum::body::{Body, HttpBody};
use axum::http::header::CONTENT_LENGTH;
use axum::http::{Response, StatusCode};
use bytes::{Buf, Bytes};
use http_body_util::BodyExt as _;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

use super::raw_answer;
use crate::api::admission::pool::{ALLOWANCE_BYTES, Reservation};
use crate::api::error::ApiError;

/// The most bytes that hyper gets from one read: just under what a connection may buffer without a reservation. hyper doubles its buffer
/// after each read that fills it, and never shrinks it.
const READ_BYTES_MAX: u64 = ALLOWANCE_BYTES as u64 - 1;

/// Counts the requests of one connection that have begun, and those that have ended.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    begun: AtomicU64,
    ended: AtomicU64,
}

impl Traffic {
    fn begun(&self) -> u64 {
        self.begun.load(Ordering::Relaxed)
    }

    /// How many requests there were, if the last has been answered.
    fn all_ended(&self) -> Option<u64> {
        let begun = self.begun();
        (self.ended.load(Ordering::Relaxed) == begun).then_some(begun)
    }
}

/// A request under way: ends with its answer's body.
struct InFlightRequest(Arc<Traffic>);

impl Drop for InFlightRequest {
    fn drop(&mut self) {
        self.0.ended.fetch_add(1, Ordering::Relaxed);
    }
}

/// Counts a request as under way, from now until the body of its `answer` is dropped.
pub(super) fn counted<F: Future<Output = Result<Response<Body>, Infallible>>>(
    traffic: Arc<Traffic>,
    answer: F,
) -> impl Future<Output = Result<Response<impl HttpBody<Data = Bytes, Error = axum::Error>>, Infallible>> {
    traffic.begun.fetch_add(1, Ordering::Relaxed);
    let underway = InFlightRequest(traffic);
    // Boxed, or every idle connection would hold memory for this future.
    Box::pin(async move {
        let mut answer = answer.await?;
        if answer.status() == StatusCode::NOT_MODIFIED {
            // This is the length of the empty body, which the client would mistake for the length of the value.
            answer.headers_mut().remove(CONTENT_LENGTH);
        }
        // This closure returns errors unchanged. It exists to own `underway`, so that the guard is dropped together with the body.
        let keeping = move |error: axum::Error| {
            let _underway = &underway;
            error
        };
        Ok(answer.map(|body| body.map_err(keeping)))
    })
}

/// A connection's bytes, with hyper's own answers replaced.
pub(super) struct ErrorRewritingStream<'a, S> {
    inner: &'a mut S,
    traffic: Arc<Traffic>,
    /// The request count at the last flush, if every response had been written by then. While it equals the current count, no request is in
    /// flight.
    idle_at_request_count: Option<u64>,
    /// The error that replaces hyper's response. Once it is set, whatever hyper writes is discarded.
    refusal: Option<ApiError>,
    /// True once the request line of the current request has been read to its end.
    has_request_line: bool,
    /// The part of the error response that is not written yet.
    unwritten: Bytes,
    /// The bytes read so far of the current request head.
    head_bytes: usize,
    /// The longest head so far. hyper never shrinks its buffer, so `reservation` keeps this much memory reserved.
    longest_head_bytes: usize,
    reservation: Reservation,
}

impl<'a, S: AsyncWrite + Unpin> ErrorRewritingStream<'a, S> {
    pub(super) fn new(inner: &'a mut S, traffic: Arc<Traffic>, reservation: Reservation) -> Self {
        Self {
            inner,
            traffic,
            idle_at_request_count: Some(0),
            refusal: None,
            has_request_line: false,
            unwritten: Bytes::new(),
            head_bytes: 0,
            longest_head_bytes: 0,
            reservation,
        }
    }

    /// Why the connection's last head was refused.
    pub(super) fn refusal(&self) -> Option<&ApiError> {
        self.refusal.as_ref()
    }

    /// Detects a response that hyper generated itself, and prepares its replacement. `written` begins with the status line.
    fn intercept_hyper_response(&mut self, written: &[u8]) -> bool {
        if self.refusal.is_some() {
            return true;
        }
        // A request is in flight, so these bytes are a handler's response.
        if self.idle_at_request_count != Some(self.traffic.begun()) {
            return false;
        }
        let own = String::from_utf8_lossy(written);
        // The status follows the HTTP version, which is that of the previous request.
        let refusal = match own.split(' ').nth(1) {
            Some("400") => ApiError::Invalid("the head of the request cannot be read as HTTP/1.1".to_owned()),
            // 431 means "head too large". If even the request line has not ended, it is the target that is too long.
            Some("431") if self.has_request_line => {
                let (max, headers) = (super::HEAD_BYTES_MAX, super::HEADERS_MAX);
                ApiError::TooLarge(format!(
                    "the head of the request has more than {max} bytes, or more than {headers} headers"
                ))
            }
            _ => {
                let max = super::TARGET_BYTES_MAX;
                ApiError::TargetTooLong(format!("the target of the request has more than {max} bytes"))
            }
        };
        self.unwritten = raw_answer(&refusal, own.lines().find(|line| line.starts_with("date: ")));
        self.refusal = Some(refusal);
        true
    }

    /// Reserves memory for the head read so far, before more is read. On error, the connection ends with an error response.
    fn reserve_for_head(&mut self) -> io::Result<()> {
        if self.idle_at_request_count != Some(self.traffic.begun()) || self.head_bytes <= self.longest_head_bytes {
            return Ok(());
        }
        self.longest_head_bytes = self.head_bytes;
        self.reservation.resize(self.head_bytes).map_err(|refusal| {
            self.unwritten = raw_answer(&refusal, None);
            self.refusal = Some(refusal);
            io::ErrorKind::OutOfMemory.into()
        })
    }

    fn poll_unwritten(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unwritten.is_empty() {
            match ready!(Pin::new(&mut *self.inner).poll_write(context, &self.unwritten))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.unwritten.advance(count),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for ErrorRewritingStream<'_, S> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        self.reserve_for_head()?;
        ready!(Pin::new(&mut (&mut *self.inner).take(READ_BYTES_MAX)).poll_read(context, buf))?;
        self.head_bytes = self.head_bytes.saturating_add(buf.filled().len() - before);
        if !self.has_request_line {
            // Empty lines before a request are not part of it.
            let read = buf.filled().get(before..).unwrap_or_default().trim_ascii_start();
            self.has_request_line = read.contains(&b'\n');
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ErrorRewritingStream<'_, S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if self.intercept_hyper_response(buf) {
            return Poll::Ready(Ok(buf.len()));
        }
        Pin::new(&mut *self.inner).poll_write(context, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.intercept_hyper_response(bufs.first().map_or(&[][..], |first| first)) {
            return Poll::Ready(Ok(bufs.iter().map(|buf| buf.len()).sum()));
        }
        Pin::new(&mut *self.inner).poll_write_vectored(context, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    /// hyper flushes once it has written all it had.
    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_unwritten(context))?;
        // If all responses are now written, the next bytes read begin a new request head.
        let idle_at_request_count = self.traffic.all_ended();
        if idle_at_request_count != self.idle_at_request_count {
            (self.idle_at_request_count, self.has_request_line, self.head_bytes) = (idle_at_request_count, false, 0);
        }
        Pin::new(&mut *self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_unwritten(context))?;
        Pin::new(&mut *self.inner).poll_shutdown(context)
    }
}
