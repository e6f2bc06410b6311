//! One sidecar process: wires all modules together, and defines the order in which they start and stop. This is the only module that knows
//! all the others.
//!
//! A [`Member`] is the part that takes part in the cluster: journal, shards, peer connections, driver and gossip. A [`Node`] is a member
//! plus its listeners (the client socket and the admin port) and its background tasks. [`Error`] says why one did not start. A member's
//! `view` holds a handle to each of its parts, and builds the node's status from them (`view.rs`).
//!
//! A node starts its member first and its listeners after that, so that no client meets a half-built node. It stops in these steps:
//!
//! 1. It reports that it is not ready, stops listening, and closes Redis connections while their commands still succeed.
//! 2. It refuses new writes. With backups, it waits until its last writes are in the repository.
//! 3. It tells its peers that it leaves, and finishes the requests in flight. It still votes, so that their rounds can finish too.
//! 4. It closes the HTTP connections, then the peer connections, the driver and the shards.
//! 5. It closes the admin port last, so that probes are answered throughout.

mod builder;
mod checksums;
mod conversion;
mod directory;
mod files;
mod former;
mod housekeeping;
mod kubernetes;
mod limited_disk;
mod log;
mod log_recovery;
mod log_role;
mod log_voters;
mod member;
mod rules;
mod sampler;
mod samples;
mod scaling;
#[cfg(test)]
mod scaling_tests;
mod scrub;
mod settings;
mod view;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::OptionFuture;
use tokio::task::JoinSet;

pub use builder::NodeBuilder;
pub use files::{OPEN_FILES_MIN, OPEN_FILES_WANTED};
pub use member::{Member, Network, NodeEnvironment};
pub use rules::{ConfigReader, SetupReader};

#[doc(inline)]
pub use crate::api::PortError;

use crate::admin::{self, Admin};
use crate::api::{self, Authorizer, Server};
use crate::backup::{BackupScheduler, give_up_initial_restore};
use crate::clock::OsClock;
use crate::cluster::gossip;
use crate::cluster::membership::InvalidMembership;
use crate::config::{Config, Setup};
use crate::memory::MemoryBounds;
use crate::replication::journal::JournalError;
use crate::replication::quorum::StartError;
use crate::store;
use crate::token;
use crate::traces::{Exporter, TraceSettings};
use crate::transport::quic;
use crate::types::NodeId;

use files::FileBudget;
use member::StartKind;
use sampler::Sampler;

/// How long workers, the Redis connections that have sent a blocking pop, get to finish their current jobs when their node stops.
const WORKER_GRACE: Duration = Duration::from_secs(2);
/// How long the connections of each dialect may take to end.
const DRAIN_CONNECTIONS: Duration = Duration::from_secs(2);

/// Why a node did not start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The data directory cannot be made.
    #[error("cannot make the data directory {path}: {source}; set [node] data_dir to a place this user may write")]
    DataDirectory {
        /// The directory.
        path: PathBuf,
        /// What the system said.
        source: std::io::Error,
    },
    /// The data belongs to another node. Taking it over would fence that node from voting permanently.
    #[error(
        "node.data_dir: got {}, which holds the data of node {owner:?}, want the directory of {node}, or an empty one",
        path.display()
    )]
    ForeignData {
        /// The directory.
        path: PathBuf,
        /// The node that owns the data.
        owner: String,
        /// The node that tried to use it.
        node: NodeId,
    },
    /// The secret for stateless resets cannot be stored.
    #[error("cannot write {path}: {source}")]
    ResetKey {
        /// The secret's file.
        path: PathBuf,
        /// What the system said.
        source: std::io::Error,
    },
    /// The journal cannot be opened.
    #[error(transparent)]
    Journal(#[from] JournalError),
    /// The Raft log cannot be started.
    #[error("cannot start the log: {0}")]
    Log(#[source] std::io::Error),
    /// The store cannot be opened.
    #[error(transparent)]
    Store(#[from] store::Error),
    /// The configured voters do not form a valid membership.
    #[error("[cluster] voters: {0}")]
    Voters(#[from] InvalidMembership),
    /// There is more than one voter, but no credentials with which the nodes can authenticate each other.
    #[error("[cluster] key_file or tls is needed to talk to other voters")]
    NoIdentity,
    /// The peers' endpoint cannot be opened.
    #[error(transparent)]
    Transport(#[from] quic::Error),
    /// The driver cannot start.
    #[error(transparent)]
    Driver(#[from] StartError),
    /// The advertised address cannot be resolved.
    #[error("[peer] advertise = {address:?} cannot be resolved: {reason}")]
    Advertise {
        /// As configured.
        address: String,
        /// What the resolver said.
        reason: String,
    },
    /// Gossip cannot start.
    #[error(transparent)]
    Gossip(#[from] gossip::Error),
    /// The process's limit on open files is too low.
    #[error(
        "this process may have {limit} files open, and a node needs at least {min}, better {wanted}: raise the hard limit \
         (ulimit -Hn {wanted}, LimitNOFILE={wanted} in a unit of systemd, nofile of the container runtime)"
    )]
    TooFewFiles {
        /// The current limit.
        limit: usize,
        /// The minimum that a node needs.
        min: usize,
        /// The limit at which none of the node's own limits has to be lowered.
        wanted: usize,
    },
    /// A file of tokens cannot be used.
    #[error("access.rules: {0}")]
    Access(#[from] token::Error),
    /// The socket cannot be opened.
    #[error(transparent)]
    Socket(#[from] api::Error),
    /// The admin port cannot be opened.
    #[error(transparent)]
    Admin(#[from] admin::Error),
}

/// A running sidecar.
pub struct Node {
    member: Member,
    server: Server,
    admin: Admin,
    authorizer: Arc<Authorizer>,
    /// `socket.open`.
    is_open: bool,
    exporter: Option<Exporter>,
    backup_scheduler: Option<BackupScheduler>,
    /// Whether the first step of the shutdown has run, so that it is not repeated.
    is_stopping: bool,
    /// The background tasks, which end with the node.
    tasks: JoinSet<()>,
}

impl Node {
    /// Prepares a node from a [`Setup`], or from a [`Config`] with the defaults of all further keys.
    ///
    /// ```no_run
    /// use outrigger::config::Setup;
    /// use outrigger::node::Node;
    ///
    /// # async fn run(setup: Setup) -> Result<(), Box<dyn std::error::Error>> {
    /// let node = Node::builder(setup).start().await?;
    /// node.member().wait_ready().await;
    /// // Applications use the socket until the node is drained.
    /// node.drain().await;
    /// # Ok(()) }
    /// ```
    pub fn builder(setup: impl Into<Setup>) -> NodeBuilder {
        NodeBuilder::new(setup.into())
    }

    /// Starts the member, then the listeners, then the background tasks.
    ///
    /// `start_kind` tells a first start from a restart within this process. A restart that finds no journal has lost its data directory.
    async fn start_as(start_kind: StartKind, setup: Setup, environment: NodeEnvironment) -> Result<Self, Error> {
        let memory = setup.memory_bounds();
        setup.unused_entry_warnings().iter().for_each(|warning| tracing::warn!("{warning}"));
        let Setup {
            config,
            quorum_reads,
            local_reads,
            shard_limits,
            org_metrics_max,
            browser,
            tls,
            traces,
            backup,
            ..
        } = setup.clone();
        let metrics = admin::install_metrics()?;
        let authorizer =
            Authorizer::with_read_settings(config.access.clone(), config.limits.clone(), quorum_reads, local_reads)?;
        let connections_max = setup.connections_within(&memory);
        let file_budget = FileBudget::for_limit(environment.open_files_max, connections_max)?;
        file_budget.log_limits(environment.open_files_max, connections_max);
        log_memory_bounds(&memory);

        // 1. Join the cluster, and start the backup scheduler.
        let disk = Arc::clone(&environment.disk);
        let member = Member::start_as(start_kind, &setup, memory, environment).await?;
        let may_restore_from_backups = backup.as_ref().is_some_and(|backup| backup.restore_if_new);
        let backup_scheduler = match backup {
            Some(backup) => Some(member.start_backups(backup).await),
            None => None,
        };

        // 2. Configure the service, before any client can reach it.
        log_access_rules(&authorizer, &setup);
        member.service().set_port_http(api::PortHttp {
            has_key_browser: browser,
            needs_no_token: setup.http_without_token || setup.is_open,
            takes_bare_host_names: setup.is_open,
        });
        member.service().quotas.set_limits(shard_limits);
        let exporter = traces.and_then(|traces| start_tracing(traces, &config, &member));

        // 3. Open the listeners. From `warm_up()` on, Redis clients have to wait. The future that it returns, which is spawned below,
        // ends that wait once the node accepts writes.
        let end_warm_up = member.warm_up();
        let socket_config = socket_config(&config, &file_budget, Arc::clone(&authorizer));
        let mut server = api::serve(socket_config, member.service()).await?;
        server.set_tls(tls);
        // The node is not ready while clients cannot connect, as when the socket file was removed.
        member.watch_socket_error(server.obstacle());
        let (socket_path, admin_connections_max) = (Some(config.socket.path.clone()), file_budget.admin_connections);
        let status_source = Arc::clone(&member.view);
        let admin = Admin::start_with_socket(
            socket_path,
            config.admin.listen,
            admin_connections_max,
            status_source,
            metrics.clone(),
        )
        .await?;

        // 4. Start the background tasks.
        member.view.samples.lock().orgs_max = org_metrics_max;
        let sampler =
            Sampler { view: member.view.clone(), disk: member.disk.clone(), metrics, admin: admin.local_addr() };
        let mut node = Self {
            member,
            server,
            admin,
            authorizer,
            is_open: setup.is_open,
            exporter,
            backup_scheduler,
            is_stopping: false,
            tasks: JoinSet::new(),
        };
        node.tasks.spawn(end_warm_up.boxed());
        node.spawn_background_tasks(sampler, may_restore_from_backups);
        node.tasks.spawn(housekeeping::watch_directory(node.member.view.clone(), disk).boxed());
        Ok(node)
    }

    fn spawn_background_tasks(&mut self, sampler: Sampler, may_restore_from_backups: bool) {
        let Self { tasks, member, authorizer, .. } = self;
        let view = &member.view;
        // In Kubernetes, keeps the voters in line with the pods of the `StatefulSet`.
        if let Some(scaling) = view.scaling.clone() {
            tasks.spawn(scaling.run(view.replicator.clone()).boxed());
        }
        // A node that was started without the setting `restore_if_new` cancels any restore from backups that this setting began earlier.
        // That is how an operator stops such a restore.
        if !may_restore_from_backups {
            let giving_up =
                give_up_initial_restore(member.store().clone(), view.clients_replicator(), view.replicator.watch());
            let caught_up = OptionFuture::from(view.log.get().map(|log| log.engine.clone().caught_up_once()));
            tasks.spawn(caught_up.then(|_| giving_up).boxed());
        }
        // Maintenance of cache shards, and measurements for quotas and metrics.
        tasks.spawn(api::quota::watch_caches(member.service()).boxed());
        tasks.spawn(api::quota::report_use(member.service(), Arc::clone(authorizer)).boxed());
        tasks.spawn(sampler.run().boxed());
        tasks.spawn(sampler::publish_pool_metrics(member.service(), view.replicator.idle.clone()).boxed());
        tasks.spawn(sampler::count_stored(view.clone()).boxed());
    }

    /// Serves clients over TCP too. Returns the address, with the port that the system chose for a 0.
    pub fn listen(&self, address: SocketAddr) -> Result<SocketAddr, PortError> {
        if !self.is_open {
            return self.server.listen(address);
        }
        tracing::warn!(%address, "socket.open is set, so this port is open to anyone who reaches it");
        self.server.listen_unguarded(address)
    }

    /// Starts a task that rereads the configuration through `read_config`, and applies changed access rules and limits. All other settings
    /// stay as they were at startup.
    pub fn reload_config_with(&mut self, read_config: ConfigReader) {
        let read_rules = move || Ok((read_config()?, None));
        self.tasks.spawn(
            rules::reload_periodically(
                Arc::clone(&self.authorizer),
                self.member.service(),
                Arc::new(read_rules),
                self.member.view.replicator.idle.clone(),
            )
            .boxed(),
        );
    }

    /// Like [`Node::reload_config_with`], but also applies changes to [`Setup::shard_limits`].
    pub fn reload_setup_with(&mut self, read: SetupReader) {
        let read = move || read().map(|setup| (setup.config, Some(setup.shard_limits)));
        self.tasks.spawn(
            rules::reload_periodically(
                Arc::clone(&self.authorizer),
                self.member.service(),
                Arc::new(read),
                self.member.view.replicator.idle.clone(),
            )
            .boxed(),
        );
    }

    /// The node without its listeners.
    #[must_use]
    pub fn member(&self) -> &Member {
        &self.member
    }

    /// Where the admin port listens.
    #[must_use]
    pub fn admin_addr(&self) -> SocketAddr {
        self.admin.local_addr()
    }

    /// In a pod of a `StatefulSet` that is being scaled down, keeps serving until the voters have changed. Call it before [`Node::drain`].
    pub async fn hand_over(&self) {
        if let Some(scaling) = &self.member.view.scaling {
            scaling.hand_over(&*self.member.view).await;
        }
    }

    /// Runs the first two steps of [`Node::drain`], for a caller that wants to know whether the backups are complete.
    ///
    /// The node becomes unready, and closes the connections of Redis clients. With [`Setup::backup`], it then refuses writes, and waits
    /// until the last ones are in the backup repository. That takes about 20 s at most. An error says why the backups may lack writes
    /// that this node has acknowledged.
    pub async fn begin_shutdown_and_finish_backups(&mut self) -> Result<(), String> {
        self.begin_shutdown().await;
        // The repository now belongs to the new founding, which a last backup of this node's old rows must not outrank.
        let backup_scheduler = self.backup_scheduler.take().filter(|_| !self.member.is_superseded());
        let Some(backup_scheduler) = backup_scheduler else { return Ok(()) };
        self.member.refuse_writes();
        backup_scheduler.stop().await
    }

    /// Makes the node unready, and closes the connections of Redis clients. Does nothing if it has run before.
    async fn begin_shutdown(&mut self) {
        if self.is_stopping {
            return;
        }
        self.is_stopping = true;
        self.member.become_unready();
        self.server.dismiss_redis_clients(WORKER_GRACE, DRAIN_CONNECTIONS).await;
    }

    /// Stops: ends the connections of Redis clients, refuses new writes, finishes what is in flight (within a time limit), leaves the
    /// cluster, and closes every file.
    pub async fn drain(mut self) {
        if let Err(why) = self.begin_shutdown_and_finish_backups().await {
            tracing::warn!("the backups may lack this node's last writes: {why}");
        }
        self.member.leave().await;
        self.server.shutdown(DRAIN_CONNECTIONS).await;
        self.member.close().await;
        if let Some(exporter) = self.exporter {
            exporter.finish().await;
        }
        self.admin.shutdown().await;
    }
}

/// Starts the exporter of OpenTelemetry spans, and has the member's service trace its requests.
fn start_tracing(traces: TraceSettings, config: &Config, member: &Member) -> Option<Exporter> {
    let (tracer, exporter) = Exporter::start(traces, config.node.name.as_str(), OsClock::shared())?;
    member.service().set_tracer(tracer);
    Some(exporter)
}

/// The settings of the client socket.
fn socket_config(config: &Config, file_budget: &FileBudget, authorizer: Arc<Authorizer>) -> api::Config {
    api::Config {
        path: config.socket.path.clone(),
        mode: config.socket.mode,
        connections_max: file_budget.connections,
        refusals_max: file_budget.refusals,
        replies_bytes_max: config.socket.replies_size_max,
        replies_total_bytes_max: config.socket.replies_total_size_max,
        gate: authorizer,
    }
}

fn log_memory_bounds(memory: &MemoryBounds) {
    if let Some(bytes) = memory.limit {
        let MemoryBounds { connections, open_shards, .. } = *memory;
        tracing::info!(bytes, connections, open_shards, "the bounds on memory derive from [node] memory_max");
    }
}

/// Logs how well the data is protected from other processes.
fn log_access_rules(authorizer: &Authorizer, Setup { config, is_in_pod, .. }: &Setup) {
    let rules = authorizer.rules();
    if rules == 0 {
        tracing::info!(
            "there are no rules in [access]: any process that can open the socket may read and write everything"
        );
        return;
    }
    // The kubelet makes a volume's mode, and only the containers that mount the volume reach it.
    if !is_in_pod && directory::is_open_to_others(&config.node.data_dir) {
        let path = config.node.data_dir.display();
        tracing::warn!(%path, "other users of this machine may look into the data directory, which bypasses the rules of [access]; chmod o-rwx it");
    }
    tracing::info!(rules, "what no rule of [access] allows is denied on the socket");
}
