//! TLS on the TCP port: the certificate in use, and a connection with or without it.
//!
//! One port takes both kinds of client, and the first byte tells them apart. `PortTls` reloads the certificate when its files change.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use parking_lot::RwLock;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::graceful_stream::{GracefulStream, Incoming};
use crate::transport::port_identity::{PortTlsContents, PortTlsPaths};
use crate::transport::tls::Error;
use crate::{blocking, telemetry};

/// The first byte of a TLS handshake. No request of either dialect begins so.
const HANDSHAKE: u8 = 0x16;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const REREAD_EVERY: Duration = Duration::from_secs(2);
/// The limit on encrypted bytes buffered for one client: about one TLS record.
const BUFFER_BYTES: usize = 16 * 1024;

pub(in crate::api) struct PortTls {
    acceptor: RwLock<TlsAcceptor>,
}

impl PortTls {
    /// Loads the certificate files. While the returned future runs, new connections use the files' latest contents.
    pub(in crate::api) fn load(files: PortTlsPaths) -> Result<(Arc<Self>, impl Future<Output = ()>), Error> {
        let pem = files.read()?;
        let this = Arc::new(Self { acceptor: RwLock::new(acceptor(&pem)?) });
        Ok((Arc::clone(&this), this.reload_loop(files, pem)))
    }

    /// Rereads the certificate files regularly. If they become invalid, the previous certificate stays in use.
    async fn reload_loop(self: Arc<Self>, files: PortTlsPaths, mut used: PortTlsContents) {
        let (outdated, mut last_error) = (metrics::gauge!(telemetry::PORT_CERTIFICATE_OUTDATED), None);
        let mut was_valid = true;
        loop {
            // This does not stop the node, whose other clients need no certificate.
            let dates = used.check_dates();
            if let (true, Err(why)) = (was_valid, &dates) {
                tracing::error!(%why, "clients will refuse the certificate of [socket] tls");
            }
            was_valid = dates.is_ok();
            tokio::time::sleep(REREAD_EVERY).await;
            let files = files.clone();
            let Ok(read) = blocking::run(move || files.read()).await else { return };
            let renewed = read.and_then(|pem| {
                if pem != used {
                    if was_valid {
                        pem.check_dates()?;
                    }
                    *self.acceptor.write() = acceptor(&pem)?;
                    used = pem;
                    tracing::info!("the files of [socket] tls have changed: new connections use them");
                }
                Ok(())
            });
            let why = renewed.err().map(|why| why.to_string());
            if let Some(why) = why.as_ref().filter(|_| why != last_error) {
                tracing::error!(why, "the files of [socket] tls have changed and cannot be used: the former ones are");
            }
            outdated.set(f64::from(u8::from(why.is_some())));
            last_error = why;
        }
    }
}

fn acceptor(pem: &PortTlsContents) -> Result<TlsAcceptor, Error> {
    let (config, expires) = pem.configure()?;
    if let Some(at) = expires {
        metrics::gauge!(telemetry::PORT_CERTIFICATE_EXPIRY).set(at as f64);
    }
    Ok(Arc::new(config).into())
}

/// Whether `client` may connect without TLS to a TLS port that listens on `bound`. If the port is open to other machines, clients on this
/// machine may: their data crosses no network, and the certificate is seldom valid for their address.
pub(super) fn may_be_plain(client: SocketAddr, bound: SocketAddr) -> bool {
    client.ip().to_canonical().is_loopback() && !bound.ip().to_canonical().is_loopback()
}

/// A client's connection, with or without TLS. Bytes count as written once the kernel has them, so nothing waits here for a flush.
pub(in crate::api) enum ClientStream {
    Plain(GracefulStream),
    Tls {
        stream: Box<TlsStream<GracefulStream>>,
        /// This many bytes are encrypted but not yet reported as written. The caller will offer them again.
        taken: usize,
    },
}

impl ClientStream {
    /// Waits for a TCP client's first byte, and does the TLS handshake if that byte begins one.
    pub(in crate::api) async fn accept(mut stream: GracefulStream, tls: Option<&PortTls>) -> io::Result<Self> {
        if stream.peek_tcp().await? != Some(HANDSHAKE) {
            return Ok(Self::Plain(stream));
        }
        stream.note_tls();
        let acceptor = tls.map(|tls| tls.acceptor.read().clone());
        let accepted = Box::pin(async {
            let acceptor = acceptor.ok_or_else(|| io::Error::other("[socket] tls is not set"))?;
            tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await?.map(Box::new)
        });
        let mut stream = accepted.await.inspect_err(|error| {
            metrics::counter!(telemetry::PORT_HANDSHAKES_FAILED).increment(1);
            tracing::debug!(%error, "a client's TLS handshake failed");
        })?;
        stream.get_mut().1.set_buffer_limit(Some(BUFFER_BYTES));
        Ok(Self::Tls { stream, taken: 0 })
    }

    pub(in crate::api) fn is_plain(&self) -> bool {
        matches!(self, Self::Plain(_))
    }

    pub(in crate::api) fn socket(&mut self) -> &mut GracefulStream {
        match self {
            Self::Plain(stream) => stream,
            Self::Tls { stream, .. } => stream.get_mut().0,
        }
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_read(context, buf),
            Self::Tls { stream, .. } => {
                let space = buf.remaining();
                match ready!(Pin::new(&mut *stream).poll_read(context, buf)) {
                    // Most clients close without a close_notify, and a stopping node ends the input itself. Both dialects detect a
                    // truncated request on their own.
                    Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {}
                    // Other clients send a close_notify and keep the connection open. Mark the socket's input as ended, so that they
                    // too count as gone, and a blocked pop does not take an element for them.
                    Ok(()) if space > 0 && buf.remaining() == space => stream.get_ref().0.note_end_of_input(),
                    read => read?,
                }
                Poll::Ready(Ok(()))
            }
        }
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        match &mut *self {
            Self::Plain(stream) => Pin::new(stream).poll_write(context, buf),
            Self::Tls { .. } => self.poll_write_vectored(context, &[IoSlice::new(buf)]),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write_vectored(context, bufs),
            Self::Tls { stream, taken } => {
                // Encrypt once, and report the bytes as written only after the flush. If the flush is pending, the caller offers the same
                // bytes again, and `taken` keeps them from being encrypted twice.
                if *taken == 0 {
                    *taken = ready!(Pin::new(&mut *stream).poll_write_vectored(context, bufs))?;
                }
                ready!(Pin::new(stream).poll_flush(context))?;
                let written = bufs.iter().map(|buf| buf.len()).sum::<usize>().min(*taken);
                *taken -= written;
                Poll::Ready(Ok(written))
            }
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Self::Tls { stream, .. } = &mut *self {
            stream.get_mut().1.send_close_notify();
            // A client that reads nothing is not waited for.
            let _ = Pin::new(stream).poll_flush(context);
        }
        Pin::new(self.socket()).poll_shutdown(context)
    }
}

/// Tries to send a close_notify. Without one, a client that uses OpenSSL reports an error in place of the end of its input.
impl Drop for ClientStream {
    fn drop(&mut self) {
        if !self.is_plain() {
            let _ = Pin::new(self).poll_shutdown(&mut Context::from_waker(Waker::noop()));
        }
    }
}

impl Incoming for ClientStream {
    fn poll_is_sending(&mut self, context: &mut Context<'_>) -> bool {
        self.socket().poll_is_sending(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_clients_of_a_non_loopback_port_may_skip_tls() {
        let may = |client: &str, bound: &str| may_be_plain(client.parse().unwrap(), bound.parse().unwrap());
        assert!(may("127.0.0.1:1", "0.0.0.0:6379") && may("[::ffff:127.0.0.1]:1", "[::]:6379"));
        assert!(!may("192.0.2.1:1", "0.0.0.0:6379") && !may("127.0.0.1:1", "127.0.0.1:6379"));
    }
}
