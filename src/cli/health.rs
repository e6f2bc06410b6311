//! `outrigger health`: a one-line health check for programs that poll it, such as a container runtime.

use std::time::Duration;

use clap::Args;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::body::Bytes;
use hyper::{Request, StatusCode, header};
use hyper_util::rt::TokioIo;
use outrigger::client;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::failure::Failure;
use super::output;

/// How long a node may take to answer. Shorter than the timeout that container runtimes give a check.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The most that is read from the admin port, in bytes: the status of the largest cluster.
const ANSWER_BYTES_MAX: usize = 4 << 20;

/// Print a node's health in one line: exits 0 if it serves, even in a degraded cluster, or 69 with the reason
#[derive(Debug, Args)]
#[command(after_help = "\
EXAMPLES
  outrigger health                        can this node serve quorum operations?
  outrigger health || outrigger status    show the status if it is unhealthy
  outrigger health --admin 10.0.0.7:9464  is that node ready, and has it caught
                                          up with the others?
  outrigger health --live                 does a node answer on the socket at
                                          all? With --admin, does that port also
                                          report that it is alive?

A node on a new disk is not healthy until it may vote with that disk.
The node has 3 s to answer.")]
pub(super) struct Health {
    /// Query `/readyz` on this admin port instead of the socket
    #[arg(long, value_name = "HOST:PORT")]
    admin: Option<String>,
    /// Check only that the process responds; if it does not, a restart would help
    #[arg(long)]
    live: bool,
}

impl Health {
    /// Runs the check. `path` is the address of the node's socket, and `socket` builds a client for it.
    pub(super) async fn run(self, path: &str, socket: client::Builder) -> Result<(), Failure> {
        let said = match (self.admin, self.live) {
            (None, false) => ask_socket(socket).await?,
            (None, true) => check_alive(path).await?,
            (Some(admin), false) => ask_port(&admin, "/readyz").await?,
            (Some(admin), true) => {
                ask_port(&admin, "/livez").await?;
                check_alive(path).await?
            }
        };
        let line = match said.split_once("degraded: ") {
            // A degraded node still serves, so this is not a failure. Taking it out of service would make things worse.
            Some((_, why)) => format!("degraded: {why}\n"),
            None => format!("healthy: {said}\n"),
        };
        Ok(output::print(&line)?)
    }
}

/// The body that the admin port returns for `path`. Fails unless the status is 200.
pub(super) async fn ask_port(admin: &str, path: &str) -> Result<String, Failure> {
    let why = match tokio::time::timeout(TIMEOUT, ask_admin(admin, path)).await {
        Ok(Ok((StatusCode::OK, said))) => return Ok(said),
        Ok(Ok((status, said))) => format!("{admin} answers {}: {said}", status.as_u16()),
        Ok(Err(why)) => format!("no node answers at the admin port {admin}: {why}"),
        Err(_) => format!("no answer from the admin port {admin} within {TIMEOUT:?}"),
    };
    Err(Failure::Unavailable(why))
}

/// Checks that a process accepts connections on the socket and reacts to them. An error response counts, and so does a silent close because
/// of too many clients. Only a hung process does not react.
async fn check_alive(socket: &str) -> Result<String, Failure> {
    let shown = outrigger_client::text::redacted(socket);
    let ask = async {
        let mut stream = client::connect(socket.as_ref()).await?;
        // A node that refuses clients may close before it reads. The read below shows how it reacted.
        let _ =
            stream.write_all(b"GET /v1/cluster/health HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n").await;
        let _ = stream.read(&mut [0; 16]).await;
        Ok::<_, std::io::Error>(())
    };
    match tokio::time::timeout(TIMEOUT, ask).await {
        Ok(Ok(())) => Ok("alive".to_owned()),
        Ok(Err(why)) => Err(Failure::Unavailable(format!("no node answers at the socket {shown}: {why}"))),
        Err(_) => Err(Failure::Unavailable(format!("no answer from the socket {shown} within {TIMEOUT:?}"))),
    }
}

/// Asks the node over its socket whether it can serve quorum operations.
async fn ask_socket(socket: client::Builder) -> Result<String, Failure> {
    match socket.answer_within(TIMEOUT).build().health().await {
        Ok(client::Health::Ready) => Ok("this node serves quorum operations".to_owned()),
        Ok(client::Health::Degraded(why)) => Ok(format!("degraded: {why}")),
        Ok(client::Health::Unready(reason)) => Err(Failure::Unavailable(reason)),
        Err(error) if error.is_unavailable() => Err(error.into()),
        // Whatever else may be answering on the socket, it is not serving clients.
        Err(error) => Err(Failure::Unavailable(error.to_string())),
    }
}

/// What the admin port answers at `path`, in one line.
async fn ask_admin(admin: &str, path: &str) -> anyhow::Result<(StatusCode, String)> {
    let stream = TcpStream::connect(admin).await?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let connection = tokio::spawn(connection);
    let request = Request::get(path).header(header::HOST, admin).body(Empty::<Bytes>::new())?;
    let answer = sender.send_request(request).await?;
    let status = answer.status();
    let body = Limited::new(answer.into_body(), ANSWER_BYTES_MAX).collect().await;
    connection.abort();
    let body = body.map_err(|why| anyhow::anyhow!("{why}"))?.to_bytes();
    Ok((status, String::from_utf8_lossy(&body).split_whitespace().collect::<Vec<_>>().join(" ")))
}
