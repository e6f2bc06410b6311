//! Bodies that a handler did not read to their end, as it had seen enough to refuse the request.
//!
//! A connection that is closed with bytes unread looks broken to a client that still sends them: it would see a broken
//! pipe in place of the reason. So every body comes back here when its handler drops it, and what is left of it is
//! read and thrown away before the answer goes out. Where its end is not reached the connection ends, and the answer says so.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::http::HeaderValue;
use axum::http::header::{CONNECTION, EXPECT};
use axum::middleware::Next;
use axum::response::Response;
use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Frame, SizeHint};
use tokio::sync::oneshot;

/// How much is read and thrown away.
const DISCARD_BYTES_MAX: usize = 64 * 1024 * 1024;
/// How long the client may take to send each further piece.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(30);
/// How long for all of it.
const DISCARD_WITHIN: Duration = Duration::from_secs(60);

/// Reads what the handler left of a request's body.
pub(super) async fn discard(request: Request, next: Next) -> Response {
    if request.body().is_end_stream() {
        return next.run(request).await;
    }
    let (home, returned) = oneshot::channel();
    let is_waiting = request.headers().contains_key(EXPECT);
    let lend = |body| Body::new(Lent { body: Some(body), home: Some(home), is_waiting });
    let mut response = next.run(request.map(lend)).await;
    let has_ended = match returned.await {
        Ok(Some(body)) => tokio::time::timeout(DISCARD_WITHIN, read_on(body)).await.unwrap_or(false),
        Ok(None) => false,
        Err(_) => true,
    };
    if !has_ended {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

/// True where the body's end was reached.
async fn read_on(mut body: Body) -> bool {
    let mut discarded = 0;
    while discarded <= DISCARD_BYTES_MAX {
        match tokio::time::timeout(DISCARD_TIMEOUT, body.frame()).await {
            Ok(Some(Ok(frame))) => discarded += frame.data_ref().map_or(0, Bytes::len),
            ended => return matches!(ended, Ok(None)),
        }
    }
    false
}

/// A body that goes home when it is dropped, unless it has ended.
struct Lent {
    body: Option<Body>,
    /// Is sent none where the rest cannot be read.
    home: Option<oneshot::Sender<Option<Body>>>,
    /// The client waits to be told to go on, which the first look at the body does. It sends nothing that nobody asks for.
    is_waiting: bool,
}

impl HttpBody for Lent {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        self.is_waiting = false;
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let polled = Pin::new(body).poll_frame(context);
        match &polled {
            Poll::Ready(None) => (self.body, self.home) = (None, None),
            Poll::Ready(Some(Err(_))) => self.body = None,
            _ => {}
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(|| SizeHint::with_exact(0), HttpBody::size_hint)
    }
}

impl Drop for Lent {
    fn drop(&mut self) {
        if let Some(home) = self.home.take() {
            // Nobody waits for it where the request itself was given up.
            let _ = home.send(self.body.take().filter(|_| !self.is_waiting));
        }
    }
}
