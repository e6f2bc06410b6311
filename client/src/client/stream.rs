//! A connection to a node: by the path of its Unix socket, or by `tcp://HOST:PORT` or `redis://HOST:PORT`.

use std::io;
use std::path::Path;

use tokio::net::{TcpStream, UnixStream};
use tokio_util::either::Either;

#[doc(hidden)]
pub type Stream = Either<UnixStream, TcpStream>;

/// Connects to `socket`, which is a path or one of the URLs above. The `redis://` form only names the address.
#[doc(hidden)]
pub async fn connect(socket: &Path) -> io::Result<Stream> {
    let refuse = |why| Err(io::Error::new(io::ErrorKind::InvalidInput, why));
    let text = socket.to_str().unwrap_or_default();
    match text.split_once("://").map(|(scheme, address)| (scheme, address.trim_end_matches('/'))) {
        // Ignoring a user or database would select another shard than a Redis client gets from the same URL.
        Some(("redis", address)) if address.contains(['@', '/', '?']) => {
            refuse("want redis://HOST:PORT or tcp://HOST:PORT, without user or database: the shard is named apart")
        }
        Some(("tcp" | "redis", address)) => {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            Ok(Either::Right(stream))
        }
        Some(("rediss" | "http" | "https" | "unix", _)) => refuse("want a socket's path, or tcp://HOST:PORT"),
        _ => match UnixStream::connect(socket).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound && is_host_and_port(text) => {
                refuse("there is no such file; for a TCP port, want tcp://HOST:PORT")
            }
            connected => connected.map(Either::Left),
        },
    }
}

fn is_host_and_port(text: &str) -> bool {
    !text.contains('/') && text.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok())
}
