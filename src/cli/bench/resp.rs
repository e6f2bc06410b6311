//! The benchmark's Redis commands: AUTH, GET and SET, one request at a time.

use std::io;
use std::path::{Path, PathBuf};

use outrigger::client::connect;
use outrigger::token::Token;
use outrigger::types::ShardId;

use super::failed::{FailureKind, RequestError};
use crate::cli::global::Consistency;
use crate::cli::wire::{Frame, Pipeline, RespConnection};

/// A connection that opens with its first request.
pub(super) struct Resp {
    socket: PathBuf,
    /// The user of AUTH: the shard, and a suffix for the consistency of reads.
    user: String,
    token: Option<Token>,
    connection: Option<RespConnection>,
}

impl Resp {
    pub(super) fn new(socket: &Path, shard: &ShardId, token: Option<Token>, reads: Consistency) -> Self {
        let suffix = match reads {
            Consistency::Local => "~local",
            Consistency::Fresh => "",
            Consistency::Quorum => "~quorum",
        };
        Self { socket: socket.to_owned(), user: format!("{shard}{suffix}"), token, connection: None }
    }

    /// Returns false if the key has no value.
    pub(super) async fn get(&mut self, key: &str) -> Result<bool, RequestError> {
        match self.exchange(&[b"GET", key.as_bytes()]).await? {
            Frame::Text(_) | Frame::Dropped(_) => Ok(true),
            Frame::Nil => Ok(false),
            other => Err(self.unexpected(other)),
        }
    }

    pub(super) async fn set(&mut self, key: &str, value: &[u8]) -> Result<(), RequestError> {
        match self.exchange(&[b"SET", key.as_bytes(), value]).await? {
            Frame::Text(_) => Ok(()),
            other => Err(self.unexpected(other)),
        }
    }

    pub(super) fn close(&mut self) {
        self.connection = None;
    }

    /// The failure for a reply that was not the expected one. Unless it is an error reply, the connection is closed too.
    fn unexpected(&mut self, reply: Frame) -> RequestError {
        match reply {
            Frame::Error(line) => {
                let word = line.split(' ').next().unwrap_or_default();
                RequestError { kind: FailureKind::of_resp(word), reason: line }
            }
            other => {
                self.close();
                RequestError {
                    kind: FailureKind::Other,
                    reason: format!("an answer of another sort than was asked for: {other:?}"),
                }
            }
        }
    }

    /// Sends a request and reads its reply, connecting first if necessary.
    async fn exchange(&mut self, request: &[&[u8]]) -> Result<Frame, RequestError> {
        if self.connection.is_none() {
            let stream = connect(self.socket.as_ref()).await.map_err(|error| self.connection_failure(&error))?;
            self.connection = Some(RespConnection::new(Box::new(stream)));
            let (user, token) = (self.user.clone(), self.token.clone());
            // AUTH needs a password even if there is no token.
            let password = token.as_ref().map_or("-", Token::reveal);
            let reply = self.round_trip(&[b"AUTH", user.as_bytes(), password.as_bytes()]).await?;
            if reply.text().is_none() {
                self.close();
                return Err(self.unexpected(reply));
            }
        }
        self.round_trip(request).await
    }

    async fn round_trip(&mut self, request: &[&[u8]]) -> Result<Frame, RequestError> {
        let exchanged = self.try_round_trip(request).await;
        exchanged.map_err(|error| {
            self.close();
            self.connection_failure(&error)
        })
    }

    async fn try_round_trip(&mut self, request: &[&[u8]]) -> io::Result<Frame> {
        let connection = self.connection.as_mut().ok_or(io::ErrorKind::NotConnected)?;
        // Read even if the write failed: a node that refuses a connection sends the reason before it closes.
        let sent = connection.commands.send(&Pipeline::of(request)).await;
        // The benchmark has no use for the contents of a value.
        let kept_bytes = 0;
        match connection.replies.read(1, kept_bytes).await {
            Ok(mut replies) => Ok(replies.pop().unwrap_or_default()),
            Err(error) => sent.and(Err(error)),
        }
    }

    fn connection_failure(&self, error: &io::Error) -> RequestError {
        RequestError {
            kind: FailureKind::Connection,
            reason: format!("over the socket {}: {error}", outrigger_client::text::redacted(&self.socket)),
        }
    }
}
