//! Serves one accepted connection: its TLS handshake, the detection of its dialect (HTTP or RESP), its requests, and its close.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::sync::OwnedSemaphorePermit;

use super::limit::ClientPermit;
use super::{AcceptContext, REFUSAL_TIMEOUT};
use crate::api::access::caller::{Caller, UNAUTHENTICATED_TIMEOUT};
use crate::api::execution::service::Service;
use crate::api::listening::buffered_stream::{ReplyBufferedStream, SlowClientTimeouts};
use crate::api::listening::dialect::{self, Dialect};
use crate::api::listening::graceful_stream::GracefulStream;
use crate::api::listening::tls::{ClientStream, may_be_plain};
use crate::api::resp::{self, Shared};
use crate::api::{ApiError, http};

/// The timeouts after which a client that does not read its pending replies is dropped: one if it is silent too, one regardless.
const SLOW_CLIENT_TIMEOUTS: SlowClientTimeouts =
    SlowClientTimeouts { silence: Duration::from_secs(30), unread: Duration::from_secs(600) };
/// How long a client may take for the rest of its first line.
const FIRST_LINE_TIMEOUT: Duration = Duration::from_secs(30);
/// The most input that is read and discarded, so that closing with unread input does not make the client miss the error.
const REFUSAL_DISCARD_BYTES_MAX: usize = 1024 * 1024;

impl AcceptContext {
    /// Does the TLS handshake if the client speaks TLS, and reads until the dialect is known.
    async fn handshake(
        &self,
        stream: GracefulStream,
        first_bytes: &mut BytesMut,
    ) -> io::Result<(ClientStream, Dialect)> {
        let mut stream = ClientStream::accept(stream, self.tls.as_deref()).await?;
        let dialect = detect_dialect(&mut stream, first_bytes).await?;
        Ok((stream, dialect))
    }

    /// Whether this client must use TLS on this port.
    fn needs_tls(&self, caller: &Caller) -> bool {
        let Some(bound) = self.bound.filter(|_| self.tls.is_some()) else { return false };
        !caller.client_probe().addresses().is_some_and(|[client, _]| may_be_plain(client, bound))
    }

    /// Serves one connection, from detecting its dialect to closing it.
    pub(super) async fn serve_connection(self, stream: GracefulStream, caller: Caller, mut permit: ClientPermit) {
        // Until its dialect is known, a shutdown treats the connection as one that is not HTTP.
        let (_counted, not_http) = (CountedConnection::new(&self), self.signals.not_http.token());
        let mut first_bytes = BytesMut::with_capacity(4 * 1024);
        let timeout = if caller.is_unauthenticated() { UNAUTHENTICATED_TIMEOUT } else { Duration::MAX };
        let Ok(Ok((mut stream, dialect))) =
            tokio::time::timeout(timeout, self.handshake(stream, &mut first_bytes)).await
        else {
            return;
        };
        if stream.is_plain() && self.needs_tls(&caller) {
            let why = ApiError::Invalid("this port takes TLS alone: connect with rediss:// or https://".to_owned());
            return drop(tokio::time::timeout(REFUSAL_TIMEOUT, refuse(stream, dialect, why)).await);
        }
        let is_resp = dialect == Dialect::Resp;
        if is_resp {
            // A Redis client waits until the starting node can serve it.
            self.signals.stop.run_until_cancelled(self.service.warmed_up()).await;
        } else {
            // At shutdown, an HTTP connection is stopped in a later phase than the others.
            stream.socket().stop_with(self.signals.stop_http.clone());
            drop(not_http);
        }
        // RESP takes the bytes read so far as its input buffer. HTTP reads them again from the stream.
        let (input, replay) =
            if is_resp { (first_bytes, Bytes::new()) } else { (BytesMut::new(), first_bytes.freeze()) };
        let backlog = self.replies.backlog();
        let mut buffered = ReplyBufferedStream::new(
            stream,
            replay,
            caller.input_reservation(),
            Arc::clone(&backlog),
            SLOW_CLIENT_TIMEOUTS,
        );
        // Serve requests until the connection ends. Input that is left then must be drained before closing.
        let has_unread_input = if is_resp {
            match resp::serve(&mut buffered, input, caller, self.shared, backlog, permit.unauthenticated.take()).await {
                resp::Ended::Killed => return,
                ended => ended == resp::Ended::Aborted,
            }
        } else {
            let keep_alive = true;
            http::serve(&mut buffered, caller, Arc::clone(&self.shared.executor), backlog, keep_alive).await
                == http::HttpEnd::Unread
        };
        close(&mut buffered, has_unread_input).await;
    }

    /// Tells a client beyond the limit `why` it is not served. Only an operator's request on the Unix socket gets in.
    pub(super) async fn refuse_connection(
        self,
        stream: GracefulStream,
        caller: Caller,
        why: ApiError,
        place: OwnedSemaphorePermit,
    ) {
        let (mut is_over, mut first_bytes) = (pin!(self.limit.refusal_is_over()), BytesMut::new());
        let (stream, dialect) = {
            let mut handshake = pin!(self.handshake(stream, &mut first_bytes));
            tokio::select! {
                biased;
                result = &mut handshake => if let Ok(detected) = result { detected } else { return },
                // Only Redis clients connect long before their first request. A client of TLS could not read the error.
                () = &mut is_over => {
                    if !caller.client_probe().is_over_tls() && !self.needs_tls(&caller) {
                        caller.client_probe().send_last(&refusal(Dialect::Resp, &why));
                    }
                    return;
                }
            }
        };
        let is_operator =
            dialect == Dialect::Http && !caller.client_probe().is_over_tcp() && http::is_for_operators(&first_bytes);
        if is_operator && let Some(_permit) = self.limit.admit_operator() {
            drop(place);
            return Box::pin(self.serve_one_request(stream, first_bytes.freeze(), caller)).await;
        }
        tokio::select! {
            biased;
            _ = refuse(stream, dialect, why) => {}
            () = is_over => {}
        }
    }

    async fn serve_one_request(&self, mut stream: ClientStream, first_bytes: Bytes, caller: Caller) {
        stream.socket().stop_with(self.signals.stop_http.clone());
        let (backlog, keep_alive) = (self.replies.backlog(), false);
        let mut buffered = ReplyBufferedStream::new(
            stream,
            first_bytes,
            caller.input_reservation(),
            Arc::clone(&backlog),
            SLOW_CLIENT_TIMEOUTS,
        );
        let end = http::serve(&mut buffered, caller, Arc::clone(&self.shared.executor), backlog, keep_alive).await;
        close(&mut buffered, end == http::HttpEnd::Unread).await;
    }
}

/// Sends the pending replies, and closes the connection.
async fn close(stream: &mut (impl AsyncReadExt + AsyncWriteExt + Unpin), has_unread_input: bool) {
    if stream.shutdown().await.is_ok() && has_unread_input {
        let _ = tokio::time::timeout(REFUSAL_TIMEOUT, linger(stream)).await;
    }
}

/// Reads into `first_bytes` until it is clear which dialect the client speaks.
async fn detect_dialect(stream: &mut (impl AsyncRead + Unpin), first_bytes: &mut BytesMut) -> io::Result<Dialect> {
    // There is no timeout until the client has sent its first byte.
    if stream.read_buf(first_bytes).await? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let rest = async {
        loop {
            // Both dialects ignore leading blank lines.
            let blank = first_bytes.iter().take_while(|byte| matches!(byte, b'\r' | b'\n')).count();
            first_bytes.advance(blank);
            if let Some(dialect) = dialect::detect(first_bytes) {
                return Ok(dialect);
            }
            if stream.read_buf(first_bytes).await? == 0 {
                return Ok(dialect::guess(first_bytes));
            }
        }
    };
    tokio::time::timeout(FIRST_LINE_TIMEOUT, rest).await?
}

/// Counts a connection as open, in the shared state and in the metrics, until it is dropped.
struct CountedConnection {
    service: Arc<Service>,
    shared: Arc<Shared>,
}

impl CountedConnection {
    fn new(AcceptContext { service, shared, .. }: &AcceptContext) -> Self {
        shared.connections.fetch_add(1, Ordering::Relaxed);
        service.metrics.connections.increment(1.0);
        Self { service: Arc::clone(service), shared: Arc::clone(shared) }
    }
}

impl Drop for CountedConnection {
    fn drop(&mut self) {
        self.shared.connections.fetch_sub(1, Ordering::Relaxed);
        self.service.metrics.connections.decrement(1.0);
    }
}

/// Tells a client why it is not served, in its own dialect.
async fn refuse(mut stream: ClientStream, dialect: Dialect, why: ApiError) -> io::Result<()> {
    stream.write_all(&refusal(dialect, &why)).await?;
    linger(&mut stream).await
}

fn refusal(dialect: Dialect, why: &ApiError) -> Bytes {
    match dialect {
        Dialect::Resp => Bytes::from(format!("-{}\r\n", why.resp_line())),
        Dialect::Http => http::raw_answer(why, None),
    }
}

/// Shuts down the sending side and keeps reading briefly. Closing with unread input would reset the connection before the client has read
/// the last reply.
async fn linger(stream: &mut (impl AsyncReadExt + AsyncWriteExt + Unpin)) -> io::Result<()> {
    stream.shutdown().await?;
    let (mut discarded, mut chunk) = (0, [0_u8; 4 * 1024]);
    while discarded < REFUSAL_DISCARD_BYTES_MAX {
        match stream.read(&mut chunk).await? {
            0 => break,
            count => discarded += count,
        }
    }
    Ok(())
}
