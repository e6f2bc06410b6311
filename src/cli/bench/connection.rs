//! One benchmark client's connection, over HTTP or RESP.

use std::path::PathBuf;

use bytes::Bytes;

use super::Protocol;
use super::failed::RequestError;
use super::resp::Resp;
use crate::cli::failure::Failure;
use crate::cli::global::Consistency;
use outrigger::client::{self, Client};
use outrigger::token::Token;
use outrigger::types::ShardId;

/// Where and how to connect.
pub(super) struct Target {
    /// For HTTP, with the shard and all options.
    pub(super) builder: client::Builder,
    pub(super) socket: PathBuf,
    pub(super) token: Option<Token>,
    pub(super) shard: ShardId,
    pub(super) protocol: Protocol,
    pub(super) reads: Consistency,
}

impl Target {
    /// Creates a connection, which connects on its first request.
    pub(super) fn connection(&self) -> Connection {
        match self.protocol {
            // Boxed: it is far larger than the other.
            Protocol::Http => Connection::Http(Box::new(self.builder.clone().build())),
            Protocol::Resp => Connection::Resp(Resp::new(&self.socket, &self.shard, self.token.clone(), self.reads)),
        }
    }
}

/// A connection. After it is closed, the next request reopens it.
pub(super) enum Connection {
    Http(Box<Client>),
    Resp(Resp),
}

impl Connection {
    /// Returns false if the key has no value.
    pub(super) async fn get(&mut self, key: &str) -> Result<bool, RequestError> {
        match self {
            Self::Http(client) => Ok(client.get(key).await?.is_some()),
            Self::Resp(resp) => resp.get(key).await,
        }
    }

    pub(super) async fn put(&mut self, key: &str, value: Bytes) -> Result<(), RequestError> {
        match self {
            Self::Http(client) => Ok(client.put(key, value).await.map(drop)?),
            Self::Resp(resp) => resp.set(key, &value).await,
        }
    }

    /// Closes the connection. The HTTP client does that by itself when a request is cancelled.
    pub(super) fn close(&mut self) {
        if let Self::Resp(resp) = self {
            resp.close();
        }
    }
}

impl From<RequestError> for Failure {
    fn from(failed: RequestError) -> Self {
        if failed.kind.is_unavailable() { Self::Unavailable(failed.reason) } else { Self::Other(failed.reason) }
    }
}

#[cfg(test)]
mod tests {
    use outrigger::api::error::{ApiError, PROBLEM_TYPE_PREFIX, Written};

    use super::super::failed::FailureKind;

    /// Each error in the node's table maps to the same kind in both dialects.
    #[test]
    fn both_dialects_name_the_same_kinds() {
        let text = String::new;
        for (error, kind) in [
            (ApiError::Busy(text()), FailureKind::Busy),
            (ApiError::NoQuorum(text()), FailureKind::NoQuorum),
            (ApiError::Timeout(Written::Unknown), FailureKind::Timeout),
            (ApiError::Rejected(text()), FailureKind::Rejected),
            (ApiError::DiskFull(text()), FailureKind::DiskFull),
            (ApiError::TooLarge(text()), FailureKind::Other),
        ] {
            let row = error.row();
            assert_eq!((FailureKind::of_problem(row.label), FailureKind::of_resp(row.resp)), (kind, kind), "{row:?}");
            // 69 is the exit code for "unavailable" (`EX_UNAVAILABLE`).
            assert_eq!(kind.is_unavailable(), row.exit == 69, "{row:?}");
        }
        // HTTP errors are classified by the last part of their problem type, so a colon must come before the label.
        assert!(PROBLEM_TYPE_PREFIX.ends_with(':'));
    }
}
