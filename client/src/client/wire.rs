//! The HTTP exchange with a node: one request and its answer. Throughout, `operation` names the operation for error messages.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::{CONTENT_TYPE, ETAG, HOST, HeaderMap, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;

use super::{ANSWER_BYTES_MAX, Client, Error, Problem, Shape};
use crate::types::{Ballot, Expiry};

pub(super) type Body = Full<Bytes>;
pub(super) type Sender = http1::SendRequest<Body>;

/// A whole answer.
#[derive(Debug)]
pub(super) struct Answer {
    pub(super) status: StatusCode,
    pub(super) body: Bytes,
    pub(super) is_stale: bool,
    etag: Option<HeaderValue>,
    expires: Option<HeaderValue>,
    kind: Option<HeaderValue>,
    media_type: Option<HeaderValue>,
}

impl Answer {
    pub(super) fn success(self) -> Result<Self, Error> {
        self.check().map(|()| self)
    }

    pub(super) fn check(&self) -> Result<(), Error> {
        if self.status.is_success() { Ok(()) } else { Err(Error::Problem(self.problem())) }
    }

    /// Whether a node says that the key has no value. The 404 of another server, such as the admin port, says nothing of the key.
    pub(super) fn is_absent(&self) -> bool {
        self.status == StatusCode::NOT_FOUND
            && self.media_type.as_ref().is_some_and(|given| given.as_bytes().starts_with(b"application/problem+json"))
    }

    /// The error in the body, or one made from the status if the body has none.
    pub(super) fn problem(&self) -> Problem {
        let mut problem: Problem = serde_json::from_slice(&self.body).unwrap_or_else(|_| Problem {
            kind: "about:blank".to_owned(),
            title: self.status.canonical_reason().unwrap_or_default().to_owned(),
            status: 0,
            detail: String::from_utf8_lossy(&self.body).trim().chars().take(500).collect(),
            written: None,
        });
        problem.status = self.status.as_u16();
        problem
    }

    pub(super) fn json<T: DeserializeOwned>(&self) -> Result<T, Error> {
        serde_json::from_slice(&self.body).map_err(|error| Error::Unreadable(error.to_string()))
    }

    /// The value's version, which a node sends as the `ETag`.
    pub(super) fn etag(&self) -> Result<Option<Ballot>, Error> {
        let Some(header) = &self.etag else { return Ok(None) };
        let text = header.to_str().unwrap_or_default();
        let upd = text.trim_matches('"').parse().map(Ballot);
        upd.map(Some).map_err(|_| Error::Unreadable(format!("ETag {header:?} is not a version")))
    }

    /// When the value expires.
    pub(super) fn expires(&self) -> Result<Option<Expiry>, Error> {
        let Some(header) = &self.expires else { return Ok(None) };
        let time = humantime::parse_rfc3339(header.to_str().unwrap_or_default());
        let since = time.ok().and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
        let nanos = since.and_then(|since| i64::try_from(since.as_nanos()).ok());
        nanos.map(|nanos| Some(Expiry(nanos))).ok_or_else(|| Error::Unreadable(format!("{header:?} is not a time")))
    }

    pub(super) fn shape(&self) -> Shape {
        self.kind.as_ref().map_or_else(Shape::default, |name| Shape::from_type_name(name.as_bytes()))
    }

    pub(super) fn required_etag(&self) -> Result<Ballot, Error> {
        self.etag()?.ok_or_else(|| Error::Unreadable("it carries no ETag".to_owned()))
    }
}

impl Client {
    /// How many of this client's fresh reads, lists and batches the node has answered from its copy, because no majority was in reach.
    /// Those answers may be stale. If the number is the same after a read as before it, that read was fresh.
    #[must_use]
    pub fn stale_answers(&self) -> u64 {
        self.stale_answers.load(Ordering::Relaxed)
    }

    pub(super) fn count_if_stale(&self, is_stale: bool) {
        self.stale_answers.fetch_add(u64::from(is_stale), Ordering::Relaxed);
    }

    pub(super) async fn send_within(
        &self,
        within: Duration,
        operation: &'static str,
        request: Request<Body>,
    ) -> Result<Answer, Error> {
        // While the lock is held the connection is out of its slot, so a caller that gives up half-way closes it. The
        // rest of an answer must never be taken for the start of the next.
        let mut slot = self.connection.lock().await;
        let idle = slot.take();
        let exchange = exchange(&self.options.socket, idle, operation, request);
        let late = |_| {
            broken(&self.options.socket, operation, &format!("no answer in {}", humantime::format_duration(within)))
        };
        let (answer, sender) = tokio::time::timeout(within, exchange).await.map_err(late)??;
        *slot = Some(sender);
        self.count_if_stale(answer.is_stale);
        Ok(answer)
    }
}

async fn connect(socket: &Path) -> Result<Sender, Error> {
    let unreachable = |reason| Error::NotReachable { socket: socket.to_owned(), reason };
    let stream = super::stream::connect(socket).await.map_err(unreachable)?;
    let (sender, connection) =
        http1::handshake(TokioIo::new(stream)).await.map_err(|error| unreachable(std::io::Error::other(error)))?;
    // The connection's task ends when the sender is dropped or the node closes the connection. A pending request then fails.
    tokio::spawn(connection);
    Ok(sender)
}

/// Sends `request` over `idle`, or over a new connection if that one is closed, and reads the whole answer.
async fn exchange(
    socket: &Path,
    idle: Option<Sender>,
    operation: &'static str,
    request: Request<Body>,
) -> Result<(Answer, Sender), Error> {
    if let Some(mut sender) = idle
        && sender.ready().await.is_ok()
    {
        // The node may close the idle connection while the request is on its way. It is then sent again on a new one, provided that this is
        // safe: the node cannot have received all of it, or it only reads.
        let retry = request.clone();
        match send(&mut sender, request).await {
            Ok(response) => return Ok((read_answer(socket, operation, response).await?, sender)),
            Err((_, unsent)) if unsent || retry.method() == Method::GET => {
                return fresh_exchange(socket, operation, retry).await;
            }
            Err((error, _)) => return Err(broken(socket, operation, &error)),
        }
    }
    fresh_exchange(socket, operation, request).await
}

async fn fresh_exchange(
    socket: &Path,
    operation: &'static str,
    request: Request<Body>,
) -> Result<(Answer, Sender), Error> {
    let mut sender = connect(socket).await?;
    let response = send(&mut sender, request).await.map_err(|(error, unsent)| match unsent {
        true => Error::NotReachable { socket: socket.to_owned(), reason: std::io::Error::other(error) },
        false => broken(socket, operation, &error),
    })?;
    Ok((read_answer(socket, operation, response).await?, sender))
}

/// Sends `request` over a connection of its own, and leaves the body of a success to be read as it comes.
/// `unanswered` makes the error for a request that gets no response.
pub(super) async fn open(
    socket: &Path,
    operation: &'static str,
    request: Request<Body>,
    unanswered: impl FnOnce(hyper::Error) -> Error,
) -> Result<(Response<Incoming>, Sender), Error> {
    let mut sender = connect(socket).await?;
    let response = send(&mut sender, request).await.map_err(|(error, _)| unanswered(error))?;
    if !response.status().is_success() {
        return Err(Error::Problem(read_answer(socket, operation, response).await?.problem()));
    }
    Ok((response, sender))
}

/// Whether the node stopped reading while the request was being written. It then has no complete request, and does
/// nothing. A node that shuts down stops listening before it closes its connections.
fn is_broken_pipe(error: &hyper::Error) -> bool {
    let mut cause = std::error::Error::source(error);
    while let Some(error) = cause {
        if error.downcast_ref::<std::io::Error>().is_some_and(|error| error.kind() == std::io::ErrorKind::BrokenPipe) {
            return true;
        }
        cause = error.source();
    }
    false
}

/// Returns the head of the answer. An error comes with a flag that is true if the node cannot have received the whole request.
async fn send(sender: &mut Sender, mut request: Request<Body>) -> Result<Response<Incoming>, (hyper::Error, bool)> {
    request.headers_mut().insert(HOST, HeaderValue::from_static("localhost"));
    sender.try_send_request(request).await.map_err(|mut error| {
        let unsent = error.take_message().is_some();
        let error = error.into_error();
        let unsent = unsent || is_broken_pipe(&error);
        (error, unsent)
    })
}

/// Reads the complete body of a response.
async fn read_answer(socket: &Path, operation: &'static str, response: Response<Incoming>) -> Result<Answer, Error> {
    let (head, body) = response.into_parts();
    let body = Limited::new(body, ANSWER_BYTES_MAX).collect().await;
    let body = body.map_err(|error| broken(socket, operation, &error))?.to_bytes();
    let [etag, expires, kind, media_type] =
        [ETAG.as_str(), "outrigger-expires", "outrigger-type", CONTENT_TYPE.as_str()]
            .map(|name| head.headers.get(name).cloned());
    Ok(Answer { status: head.status, etag, expires, kind, media_type, body, is_stale: is_stale(&head.headers) })
}

/// Whether the answer to a fresh read came from the node's copy, because no majority was in reach.
pub(super) fn is_stale(headers: &HeaderMap) -> bool {
    headers.get("outrigger-stale").is_some_and(|value| value == "true")
}

/// The error for a request that was sent, but got no complete answer.
pub(super) fn broken(socket: &Path, operation: &'static str, why: &(impl std::fmt::Display + ?Sized)) -> Error {
    Error::Broken { socket: socket.to_owned(), tried: operation, reason: why.to_string() }
}

/// The error for a node that has sent nothing for `time`.
pub(super) fn timed_out(socket: &Path, operation: &'static str, time: Duration) -> Error {
    broken(socket, operation, &format!("nothing came for {}", humantime::format_duration(time)))
}
