//! The TCP port for clients, which is optional and in addition to the Unix socket.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpSocket};

/// The listen backlog. It is large because all workers of a pod open their connection pools at once.
const BACKLOG: u32 = 4096;
/// The idle time after which TCP keepalive probes start. The same as in Redis.
const KEEPALIVE: Duration = Duration::from_secs(300);

/// Why the TCP port for clients is not open.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PortError {
    /// The address is reachable from other machines, and the access rules do not require a token of them.
    #[error(
        "[socket] listen = \"{0}\" is open to other machines: that takes rules of [access] with tokens, and none for anyone"
    )]
    Unguarded(SocketAddr),
    /// The operating system refused to listen on this address.
    #[error(
        "cannot listen for clients on {0}: {1}; set another [socket] listen, or stop the program that has this port"
    )]
    Listen(SocketAddr, io::Error),
    /// The files of `socket.tls` cannot be used.
    #[error("[socket] tls: {0}")]
    Tls(String),
}

/// Listens on `address`. Also returns the bound address, which has the port that the system chose if 0 was asked for. Accepted connections
/// inherit the socket options.
pub(super) fn bind(address: SocketAddr) -> io::Result<(TcpListener, SocketAddr)> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.set_nodelay(true)?;
    SockRef::from(&socket).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE))?;
    socket.bind(address)?;
    let bound = socket.local_addr()?;
    Ok((socket.listen(BACKLOG)?, bound))
}
