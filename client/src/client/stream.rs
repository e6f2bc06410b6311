//! A connection to a node: by the path of its Unix socket, or by `tcp://HOST:PORT`.

use std::io;
use std::path::Path;

use tokio::net::{TcpStream, UnixStream};
use tokio_util::either::Either;

#[doc(hidden)]
pub type Stream = Either<UnixStream, TcpStream>;

#[doc(hidden)]
pub async fn connect(socket: &Path) -> io::Result<Stream> {
    match socket.to_str().and_then(|url| url.split_once("://")) {
        Some(("tcp", address)) => {
            let stream = TcpStream::connect(address.trim_end_matches('/')).await?;
            stream.set_nodelay(true)?;
            Ok(Either::Right(stream))
        }
        Some(("redis" | "http" | "unix", _)) => {
            Err(io::Error::new(io::ErrorKind::InvalidInput, "want a socket's path, or tcp://HOST:PORT"))
        }
        _ => UnixStream::connect(socket).await.map(Either::Left),
    }
}
