//! A node's configuration, from a TOML file, then the environment, then flags. A later source overrides an earlier one.
//!
//! ```text
//!   file ──┐
//!   env  ──┼──► layers: key ──► raw value and its origin ───────► validate ──► Config
//!   flags ─┘
//! ```
//!
//! [`KEYS`] lists every key once. Any other key is an error in every source, and every error is one line that names the key, the given
//! value and the expected one. The configuration holds no secrets: it names the files of keys and certificates, and the code that needs
//! them reads them. Relative paths start at the working directory.

mod access;
mod cgroup;
mod error;
mod kubernetes;
mod layers;
mod render;
mod settings;
#[cfg(test)]
mod tests;
mod traces;
mod validate;

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::Path;

use crate::memory::{MEMORY_BYTES_MIN, MemoryBounds};
use crate::token;
use crate::traces::TraceSettings;
use crate::transport::port_identity::PortTlsPaths;

pub use crate::api::access::{Rule, ShardPattern};
pub use crate::api::limits::{OrgLimit, ShardLimit};
pub use crate::backup::{BackupConfig, Location};
pub use crate::replication::journal::Durability;
pub use crate::transport::tls::Identity;
pub use error::ConfigError;
pub(crate) use kubernetes::StatefulSet;
pub use layers::{Environment, KEYS, KeyKind, KeySpec, Overrides};
pub use settings::{
    AdminConfig, ClusterConfig, NodeConfig, PeerConfig, REPLIES_BYTES_LIMIT, SEEDS_MAX, SOCKET_PATH_BYTES_MAX,
    SocketConfig, StoreConfig, TimeoutConfig,
};

/// The largest configuration file, in bytes.
pub const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// What a node starts with. Plain data; made valid by [`Config::load`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// `[node]`
    pub node: NodeConfig,
    /// `[socket]`
    pub socket: SocketConfig,
    /// `[access]`: which callers may do what on the socket. If empty, everybody may do everything.
    pub access: Vec<Rule>,
    /// `[limits]`: what each org may use. An org that no entry matches is unlimited.
    pub limits: Vec<OrgLimit>,
    /// `[peer]`
    pub peer: PeerConfig,
    /// `[cluster]`
    pub cluster: ClusterConfig,
    /// `[admin]`
    pub admin: AdminConfig,
    /// `[store]`
    pub store: StoreConfig,
    /// `[timeouts]`
    pub timeouts: TimeoutConfig,
}

impl Config {
    /// Reads `file` if there is one, applies `environment` and `overrides` on top, and validates the result.
    pub fn load(file: Option<&Path>, environment: &Environment, overrides: Overrides) -> Result<Self, ConfigError> {
        Ok(Setup::load(file, environment, overrides)?.config)
    }

    /// True if this node is the only voter and knows of no other nodes. It then needs no peers, and no identity to present to them.
    #[must_use]
    pub fn is_alone(&self) -> bool {
        self.cluster.voters.len() == 1 && self.peer.seeds.is_empty()
    }

    /// The effective configuration as a file that [`Config::load`] reads back. Files that hold secrets are named, their
    /// contents never shown.
    #[must_use]
    pub fn to_toml(&self) -> String {
        Setup::from(self.clone()).to_toml()
    }
}

/// The complete configuration. Embedding programs build a [`Config`] field by field, so it cannot gain fields, and newer keys go here.
///
/// "For `Node::builder`" on a field means that it takes effect when this `Setup` is passed to that function.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Setup {
    /// For `Node::builder`.
    pub config: Config,
    /// `socket.listen`, the TCP port for clients: for `Node::listen`.
    pub listen: Option<SocketAddr>,
    /// `socket.connections_max`, if it is set: for `Node::builder`.
    pub connections_max: Option<usize>,
    /// `admin.org_metrics_max`, how many orgs `/metrics` names: for `Node::builder`.
    pub org_metrics_max: usize,
    /// `socket.quorum_reads`, the shards whose keys are always read through a quorum: for `Node::builder`.
    pub quorum_reads: Vec<ShardPattern>,
    /// `socket.local_reads`, the shards that Redis connections read from the node's copy by default: for `Node::builder`.
    pub local_reads: Vec<ShardPattern>,
    /// `limits.shards`, the bounds of single shards and caches: for `Node::builder`.
    pub shard_limits: Vec<ShardLimit>,
    /// `socket.open`, whether the TCP port serves anyone who reaches it, at any address: for `Node::builder`.
    pub is_open: bool,
    /// `socket.http_without_token`, whether the TCP port serves HTTP requests that have no known token: for `Node::builder`.
    pub http_without_token: bool,
    /// `socket.browser`, whether the TCP port serves the key browser: for `Node::builder`.
    pub browser: bool,
    /// `socket.tls`, the certificate of the TCP port.
    pub(crate) tls: Option<PortTlsPaths>,
    /// `node.memory_max` in bytes, or else the limit of the process's control group: for `Node::builder`.
    pub memory_max: Option<u64>,
    /// `node.disk_max` in bytes, or the variable `OUTRIGGER_EMPTY_DIR_LIMIT` if that is less: for `Node::builder`.
    pub disk_max: Option<u64>,
    /// `store.copy_size_max` in bytes: for `Node::builder`.
    pub copy_size_max: Option<u64>,
    /// `store.copy_shards`, the shards that are copied whatever `copy_size_max` says: for `Node::builder`.
    pub copy_shards: Vec<ShardPattern>,
    /// The Kubernetes StatefulSet that the environment variable `OUTRIGGER_STATEFUL_SET` names.
    pub(crate) stateful_set: Option<StatefulSet>,
    /// Whether the shards are on the Raft log, which `OUTRIGGER_REPLICATION=log` asks for. That is unfinished, and not in the manual.
    #[doc(hidden)]
    pub uses_log: bool,
    /// Whether the environment is that of a container in Kubernetes.
    pub(crate) is_in_pod: bool,
    /// `[traces]`, if tracing is enabled.
    pub(crate) traces: Option<TraceSettings>,
    /// `[backup]`, if it names a location: for `Node::builder`.
    pub backup: Option<BackupConfig>,
}

impl From<Config> for Setup {
    fn from(config: Config) -> Self {
        Self {
            config,
            listen: None,
            connections_max: None,
            org_metrics_max: 0,
            quorum_reads: Vec::new(),
            local_reads: Vec::new(),
            shard_limits: Vec::new(),
            is_open: false,
            http_without_token: false,
            browser: false,
            tls: None,
            memory_max: None,
            disk_max: None,
            copy_size_max: None,
            copy_shards: Vec::new(),
            stateful_set: None,
            uses_log: false,
            is_in_pod: false,
            traces: None,
            backup: None,
        }
    }
}

impl Setup {
    /// Reads and checks as [`Config::load`] does.
    pub fn load(file: Option<&Path>, environment: &Environment, overrides: Overrides) -> Result<Self, ConfigError> {
        let mut layers = layers::Layers::default();
        if let Some(path) = file {
            layers.add_file(path)?;
        }
        layers.add_environment(environment)?;
        layers.add_overrides(overrides);
        let memory_max = validate::optional_size(&layers, "node.memory_max", MEMORY_BYTES_MIN)?
            .or(environment.memory_limit.map(|bytes| bytes.max(MEMORY_BYTES_MIN)));
        let config = validate::validate(&layers, environment.pod_ip(), &MemoryBounds::of(memory_max))?;
        Ok(Self {
            memory_max,
            disk_max: validate::disk_max(&layers, environment)?,
            copy_size_max: validate::optional_size(&layers, "store.copy_size_max", 0)?,
            copy_shards: validate::shard_patterns(&layers, "store.copy_shards")?,
            listen: validate::port_in(environment, &layers, &config.access)?,
            connections_max: validate::connections_max(&layers)?,
            quorum_reads: validate::shard_patterns(&layers, "socket.quorum_reads")?,
            local_reads: validate::shard_patterns(&layers, "socket.local_reads")?,
            shard_limits: access::shard_limits(&layers)?,
            is_open: layers.boolean("socket.open")?,
            http_without_token: layers.boolean("socket.http_without_token")?,
            browser: validate::browser(&layers, &config.access)?,
            stateful_set: kubernetes::stateful_set(environment)?,
            uses_log: environment.get("OUTRIGGER_REPLICATION") == Some("log"),
            is_in_pod: kubernetes::is_in_pod(environment),
            tls: validate::port_identity(&layers, &config.access)?,
            traces: traces::settings(&layers, environment)?,
            org_metrics_max: validate::org_metrics_max(&layers)?,
            backup: validate::backup(&layers)?,
            config,
        })
    }

    /// Reads and checks the files with keys, certificates and tokens. One that is missing, or that this user may not read, is skipped:
    /// a configuration is often checked on a machine without its secrets. The error names setting, file and remedy. Blocking.
    pub fn check_files(&self) -> Result<(), String> {
        let verdict = |key: &str, error: &dyn std::error::Error| {
            let cause = error.source().and_then(|cause| cause.downcast_ref()).map(std::io::Error::kind);
            if !matches!(cause, Some(ErrorKind::NotFound | ErrorKind::PermissionDenied)) {
                return Err(format!("{key}: {error}"));
            }
            Ok(())
        };
        let Config { node, cluster, access, .. } = &self.config;
        // A node without peers does not read these files either.
        if let Some(identity) = cluster.identity.as_ref().filter(|_| !self.config.is_alone()) {
            identity.check(&node.name).or_else(|error| verdict("cluster.key_file or cluster.tls", &error))?;
        }
        if let Some(files) = &self.tls {
            let checked = files.read().and_then(|pem| pem.configure().and_then(|_| pem.check_dates()));
            checked.or_else(|error| verdict("socket.tls", &error))?;
        }
        for file in access.iter().filter_map(|rule| rule.token_file.as_ref()) {
            token::read_file(file).map(drop).or_else(|error| verdict("access.rules", &error))?;
        }
        if let Some(file) = self.backup.as_ref().and_then(|backup| backup.key_file.as_ref()) {
            token::read_keys(file).map(drop).or_else(|error| verdict("backup.key_file", &error))?;
        }
        Ok(())
    }

    /// A warning if `environment` allows less memory than a node with this configuration may take.
    #[must_use]
    pub fn memory_warning(&self, environment: &Environment) -> Option<String> {
        let limit = environment.memory_limit.filter(|limit| self.memory_max.is_none_or(|max| *limit < max))?;
        Some(format!(
            "the memory limit of this process, {}, is below node.memory_max, so the node may be killed under load: raise the limit, \
             or restart the node with a lower memory_max or none",
            render::size(usize::try_from(limit).unwrap_or(usize::MAX))
        ))
    }

    /// A warning for each entry of `[limits]` and `socket.local_reads` that can never apply.
    #[must_use]
    pub fn unused_entry_warnings(&self) -> Vec<String> {
        let mut warnings = crate::api::limits::limit_warnings(&self.config.limits, &self.shard_limits);
        warnings.extend(self.local_reads.iter().filter_map(|local| {
            let quorum = self.quorum_reads.iter().find(|quorum| quorum.covers(local))?;
            Some(format!(
                "socket.local_reads: the entry \"{local}\" never applies, because \"{quorum}\" in socket.quorum_reads overrides it; \
                 narrow that entry, or remove this one"
            ))
        }));
        warnings
    }

    pub(crate) fn connections_within(&self, memory: &MemoryBounds) -> usize {
        self.connections_max.unwrap_or(memory.connections)
    }

    pub(crate) fn memory_bounds(&self) -> MemoryBounds {
        let Config { store, socket, .. } = &self.config;
        MemoryBounds::of(self.memory_max).with_settings(store.value_size_max, socket.replies_total_size_max)
    }

    /// A file that [`Setup::load`] reads back.
    #[must_use]
    pub fn to_toml(&self) -> String {
        render::to_toml(self)
    }
}
