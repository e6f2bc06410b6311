//! `outrigger watch`: prints the changes of a shard's keys as they happen.

use std::future;
use std::io::{self, Write as _};
use std::os::fd::AsFd as _;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use futures_util::FutureExt as _;
use outrigger::client::{self, Change, Client, Shape};
use serde_json::json;
use tokio::io::Interest;
use tokio::net::unix::pipe;

use super::data::{shaped_line, typed_preview};
use super::escape::one_line;
use super::failure::Failure;
use super::output;

/// The initial and maximum back-off before reconnecting.
const RECONNECT_AFTER_MIN: Duration = Duration::from_millis(100);
const RECONNECT_AFTER_MAX: Duration = Duration::from_secs(5);

/// Print the current rows, then every change as it is committed
#[derive(Debug, Args)]
#[command(after_help = "\
EXAMPLES
  outrigger watch                            all keys of the shard
  outrigger --org acme --ns payments watch wf/
  outrigger watch --json | jq -r .key        an object per line
  outrigger watch --since 00f3a1b2c4d5e6f7.461168601842738790
  outrigger watch --reconnect                until interrupted

OUTPUT
  snapshot              what follows replaces all that was printed before
  put UPD KEY VALUE     a key has this value
  snapshot-end ID       the snapshot is complete
  del UPD KEY           a key was deleted

The output begins with a snapshot. With --since it begins after the event with
that id, if this node still has the later changes. Only the node that issued the
id has them, and only until it restarts. If a key changes several times quickly,
the last change is always delivered. No change comes twice or out of order.

If the node stops, is unreachable, or disconnects this watcher for reading too
slowly, the command exits with status 69 or 1 and prints the --since to resume
with. With --reconnect it retries automatically and resumes where it stopped.")]
pub(super) struct Watch {
    /// Only keys that start with this
    #[arg(default_value = "")]
    prefix: String,
    /// Resume after the event with this id
    #[arg(long, value_name = "ID")]
    since: Option<String>,
    /// Reconnect and resume whenever the connection ends
    #[arg(long)]
    reconnect: bool,
}

impl Watch {
    pub(super) async fn run(self, client: &Client, json: bool) -> Result<(), Failure> {
        tokio::select! {
            ended = self.print(client, json) => ended,
            () = reader_gone() => Err(Failure::PipeClosed),
        }
    }

    async fn print(self, client: &Client, json: bool) -> Result<(), Failure> {
        let mut out = io::BufWriter::new(io::stdout().lock());
        let mut watch = client.watch(&self.prefix, self.since.as_deref()).await?;
        loop {
            let next = match watch.next_shaped().now_or_never() {
                Some(next) => next,
                None => {
                    // No further event is ready, so flush what has been written.
                    out.flush()?;
                    watch.next_shaped().await
                }
            };
            let error = match next {
                Ok((shape, change)) => {
                    write(&mut out, shape, &change, watch.id(), json)?;
                    continue;
                }
                Err(error) => error,
            };
            out.flush()?;
            if !self.reconnect {
                let hint = watch.id().map_or_else(String::new, |id| format!("; go on with --since {id}"));
                return Err(Failure::from(error).with(&hint));
            }
            output::print_error(&format!("{error}; connecting again"));
            resume(&mut watch).await?;
        }
    }
}

/// Completes when the reader of standard output has gone. While nothing changes, no write would reveal that.
async fn reader_gone() {
    let gone = async {
        let out = io::stdout().as_fd().try_clone_to_owned()?;
        // Unchecked, as it may be a terminal or a socket. A file cannot be polled, and has no reader that could leave.
        pipe::Sender::from_owned_fd_unchecked(out)?.ready(Interest::ERROR).await
    };
    if gone.await.is_err() {
        future::pending::<()>().await;
    }
}

/// Reconnects, with exponential back-off.
async fn resume(watch: &mut client::Watch) -> Result<(), Failure> {
    let mut pause = RECONNECT_AFTER_MIN;
    loop {
        tokio::time::sleep(pause).await;
        match watch.resume().await {
            Ok(()) => return Ok(()),
            Err(error) if error.is_bad_request() => return Err(error.into()),
            Err(_) => pause = (pause * 2).min(RECONNECT_AFTER_MAX),
        }
    }
}

/// Prints one event, as text or as JSON. `shape` gives the value's type, `id` is the position to resume from with `--since`, and a change's
/// `upd` is the row's version.
fn write(out: &mut impl io::Write, shape: Shape, change: &Change, id: Option<&str>, json: bool) -> io::Result<()> {
    if json {
        let object = match change {
            Change::Snapshot => json!({ "event": "snapshot" }),
            Change::SnapshotEnd => json!({ "event": "snapshot-end", "id": id }),
            Change::Put { key, value, upd, expires: None } => {
                json!({ "event": "put", "key": key, "value": STANDARD.encode(value), "upd": upd, "id": id })
            }
            Change::Put { key, value, upd, expires } => {
                json!({ "event": "put", "key": key, "value": STANDARD.encode(value), "upd": upd, "expires": expires, "id": id })
            }
            Change::Del { key, upd, has_expired: false } => json!({ "event": "del", "key": key, "upd": upd, "id": id }),
            Change::Del { key, upd, .. } => {
                json!({ "event": "del", "key": key, "upd": upd, "reason": "expired", "id": id })
            }
        };
        return writeln!(out, "{}", shaped_line(shape, object));
    }
    match change {
        Change::Snapshot => writeln!(out, "snapshot"),
        Change::SnapshotEnd => writeln!(out, "snapshot-end  {}", id.unwrap_or_default()),
        Change::Put { key, value, upd, .. } => {
            writeln!(out, "put  {upd}  {}  {}", one_line(key), typed_preview(shape, value))
        }
        Change::Del { key, upd, has_expired } => {
            writeln!(out, "del  {upd}  {}{}", one_line(key), if *has_expired { "  (expired)" } else { "" })
        }
    }
}
