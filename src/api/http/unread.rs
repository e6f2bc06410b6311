//! Drains request bodies that a handler did not read to the end, because it refused the request early.
//!
//! If a connection is closed with unread input, a client that is still sending sees a broken pipe instead of the error. So a body that its
//! handler drops is returned to this middleware, which reads and discards the rest before the response is sent. If the end of the body is
//! not reached, the connection is closed, and the response announces that.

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
/// How long the client may take to send each chunk.
const DISCARD_CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the client may take for the whole rest of the body.
const DISCARD_TOTAL_TIMEOUT: Duration = Duration::from_secs(60);

/// Reads what the handler left of a request's body.
pub(super) async fn discard(request: Request, next: Next) -> Response {
    if request.body().is_end_stream() {
        return next.run(request).await;
    }
    let (give_back, returned) = oneshot::channel();
    let awaits_continue = request.headers().contains_key(EXPECT);
    let lend = |body| Body::new(ReturnedOnDrop { body: Some(body), give_back: Some(give_back), awaits_continue });
    let mut response = next.run(request.map(lend)).await;
    // The channel closes without a message if the handler has read the whole body.
    let has_ended = match returned.await {
        Ok(Some(body)) => tokio::time::timeout(DISCARD_TOTAL_TIMEOUT, drain(body)).await.unwrap_or(false),
        Ok(None) => false,
        Err(_) => true,
    };
    if !has_ended {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

/// Reads and discards the body. Returns true if its end was reached.
async fn drain(mut body: Body) -> bool {
    let mut discarded = 0;
    while discarded <= DISCARD_BYTES_MAX {
        match tokio::time::timeout(DISCARD_CHUNK_TIMEOUT, body.frame()).await {
            Ok(Some(Ok(frame))) => discarded += frame.data_ref().map_or(0, Bytes::len),
            ended => return matches!(ended, Ok(None)),
        }
    }
    false
}

/// A body that is sent back to the middleware when it is dropped, unless it was read to the end.
struct ReturnedOnDrop {
    body: Option<Body>,
    /// The way back to the middleware. It carries `None` if the rest of the body cannot be read.
    give_back: Option<oneshot::Sender<Option<Body>>>,
    /// The client is waiting for `100 Continue`, which the first poll of the body triggers. Until then it sends no body.
    awaits_continue: bool,
}

impl HttpBody for ReturnedOnDrop {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        self.awaits_continue = false;
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let polled = Pin::new(body).poll_frame(context);
        match &polled {
            Poll::Ready(None) => (self.body, self.give_back) = (None, None),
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

impl Drop for ReturnedOnDrop {
    fn drop(&mut self) {
        if let Some(give_back) = self.give_back.take() {
            // There is no receiver if the request itself was cancelled.
            let _ = give_back.send(self.body.take().filter(|_| !self.awaits_continue));
        }
    }
}
