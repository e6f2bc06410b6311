//! `/livez?socket`: a liveness probe that checks whether the node still answers on its client socket.
//!
//! Earlier versions ignore the query and report that they are alive, so one probe works with the images of all versions.

use std::path::PathBuf;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::sync::Mutex;

/// How long to wait for the socket's answer. It is shorter than the timeout of the liveness probe in the Helm chart.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Probes the node's socket. Probes run one at a time, so the admin port uses at most one of the socket's connections.
#[derive(Debug)]
pub(super) struct SocketProbe(Mutex<PathBuf>);

impl SocketProbe {
    pub(super) fn at(path: PathBuf) -> Self {
        Self(Mutex::new(path))
    }

    /// An error counts as an answer, also one for too many clients: a restart would not cure that.
    pub(super) async fn check(&self) -> Result<(), String> {
        let ask = async {
            let path = self.0.lock().await;
            let mut stream =
                UnixStream::connect(&*path).await.map_err(|why| format!("the socket cannot be opened: {why}"))?;
            let _ = stream
                .write_all(b"GET /v1/cluster/health HTTP/1.1\r\nhost: outrigger\r\nconnection: close\r\n\r\n")
                .await;
            let _ = stream.read(&mut [0; 16]).await;
            Ok(())
        };
        tokio::time::timeout(PROBE_TIMEOUT, ask)
            .await
            .unwrap_or_else(|_| Err(format!("no answer from the socket within {PROBE_TIMEOUT:?}")))
    }
}
