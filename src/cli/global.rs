//! The options that all commands take, and the client that is built from them.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};

use super::failure::Failure;
use super::logging;
use outrigger::client::Client;
use outrigger::token::Token;
use outrigger::types::ShardId;
use outrigger::{client, token};

const DEFAULT_SOCKET: &str = "./outrigger.sock";
const DEFAULT_NAMESPACE: &str = "default";

#[derive(Debug, Args)]
pub(super) struct Global {
    /// The node's Unix socket; for clients also tcp://HOST:PORT or redis://HOST:PORT [for clients also: OUTRIGGER_SOCKET; default: ./outrigger.sock]
    #[arg(long, global = true, value_name = "PATH")]
    pub(super) socket: Option<String>,
    #[command(flatten)]
    pub(super) log: logging::Options,
    #[command(flatten)]
    pub(super) client: ClientOptions,
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Client options")]
pub(super) struct ClientOptions {
    /// The org of the shard [default: `_`, the shared org; for shards, backup and restore: all]
    #[arg(long, global = true, value_parser = org)]
    pub(super) org: Option<String>,
    /// The namespace of the shard [default: `default`; for backup and restore: all]
    #[arg(long, global = true, visible_alias = "namespace")]
    pub(super) ns: Option<String>,
    /// The file with the access token, if the node's rules require one; the first token in it is used
    /// [also: OUTRIGGER_TOKEN_FILE]
    #[arg(long, global = true, value_name = "FILE")]
    pub(super) token_file: Option<PathBuf>,
    /// Use only this node's copy (local), a quorum, or for reads a quorum if there is one (fresh)
    /// [default: fresh for reads, quorum for writes]
    #[arg(long, global = true, value_enum)]
    pub(super) consistency: Option<Consistency>,
    /// How long the node may wait for a quorum, such as 500ms or 2s [default: the node's timeouts.propose]
    #[arg(long, global = true, value_name = "DURATION", value_parser = humantime::parse_duration)]
    pub(super) timeout: Option<Duration>,
    /// Print JSON, one object per line
    #[arg(long, global = true)]
    pub(super) json: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(super) enum Consistency {
    Local,
    Fresh,
    Quorum,
}

impl Consistency {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Local => "local",
            Self::Fresh => "fresh",
            Self::Quorum => "quorum",
        }
    }
}

/// Refuses two common mistakes with specific messages. Other invalid names are refused when the org is used.
fn org(text: &str) -> Result<String, String> {
    if text.is_empty() {
        return Err(
            "the org is empty, as from a variable that is not set: name one, or `_` for the shared org".to_owned()
        );
    }
    match text.split_once('/').and_then(|(org, namespace)| ShardId::parse(org, namespace).ok()) {
        Some(ShardId { org, namespace }) => Err(format!("that names a shard: want --org {org} --ns {namespace}")),
        None => Ok(text.to_owned()),
    }
}

impl Global {
    pub(super) fn socket(&self) -> String {
        let environment = || std::env::var("OUTRIGGER_SOCKET").ok().filter(|path| !path.is_empty());
        self.socket.clone().or_else(environment).unwrap_or_else(|| DEFAULT_SOCKET.to_owned())
    }

    pub(super) fn is_local(&self) -> bool {
        matches!(self.client.consistency, Some(Consistency::Local))
    }

    /// The token to present, or `None` if no token file is given.
    pub(super) fn token(&self) -> Result<Option<Token>, Failure> {
        let environment =
            || std::env::var_os("OUTRIGGER_TOKEN_FILE").filter(|path| !path.is_empty()).map(PathBuf::from);
        let Some(file) = self.client.token_file.clone().or_else(environment) else { return Ok(None) };
        let tokens = token::read_file(&file).map_err(|error| Failure::Usage(format!("--token-file: {error}")))?;
        Ok(tokens.into_iter().next())
    }

    pub(super) fn client(&self) -> Result<client::Builder, Failure> {
        let mut builder = Client::builder(self.socket());
        if let Some(token) = self.token()? {
            builder = builder.token(token);
        }
        builder = match self.client.consistency {
            None => builder,
            Some(Consistency::Local) => builder.consistency(client::Consistency::Local),
            Some(Consistency::Fresh) => builder.fresh_reads(),
            Some(Consistency::Quorum) => builder.consistency(client::Consistency::Quorum),
        };
        if let Some(timeout) = self.client.timeout {
            builder = builder.timeout(timeout);
        }
        Ok(builder)
    }

    /// The shard that the options name.
    pub(super) fn shard(&self) -> Result<ShardId, Failure> {
        let namespace = self.client.ns.as_deref().unwrap_or(DEFAULT_NAMESPACE);
        Ok(ShardId::parse(self.client.org.as_deref().unwrap_or_default(), namespace)?)
    }

    pub(super) fn shard_client(&self) -> Result<Client, Failure> {
        let namespace = self.client.ns.as_deref().unwrap_or(DEFAULT_NAMESPACE);
        Ok(self.client()?.shard(self.client.org.as_deref().unwrap_or_default(), namespace)?.build())
    }
}
