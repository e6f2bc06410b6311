//! Makes a node a voter of the log while the cluster's configuration names it, and an observer otherwise.
//!
//! Each role begins with an empty journal, and so with a new disk id. A recovery starts the voter again on the journal that it has.
//! The node's clients stay connected through both.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use outrigger_log::{ObserverCopies, OpenedJournal, Replica, ReplicaParts, Time, Voters};
use tokio::sync::{Mutex, mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::api::{Engine, LogRole};
use crate::blocking;
use crate::clock::Clock;
use crate::memory::MemoryBounds;
use crate::replication::QuorumReplicator;
use crate::replication::journal::{self, JournalConfig};
use crate::replication::log::{PeerStreams, StoredShards};
use crate::replication::quorum::RecoveryOrder;
use crate::transport::Transport;
use crate::types::NodeId;

/// How many streams of peers wait to be accepted.
const INCOMING_STREAMS_MAX: usize = 64;
/// How often the leader is asked whether it has changed the voters.
const ASK_EVERY: Duration = Duration::from_millis(100);

/// The role that a node has now. It is locked while that changes, and `None` once the node has stopped.
pub(super) type CurrentRole = Mutex<Option<LogRole>>;

/// What a node's roles are made of.
pub(super) struct Roles {
    pub(super) name: NodeId,
    pub(super) voters: watch::Receiver<Voters>,
    pub(super) journal: JournalConfig,
    pub(super) shards: Arc<StoredShards>,
    pub(super) transport: Arc<dyn Transport>,
    pub(super) time: Time,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) memory: MemoryBounds,
    pub(super) stopping: CancellationToken,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RoleStart {
    Observer,
    Voter,
    Recovery { epoch: u64 },
}

impl Roles {
    /// A journal that has records decides, since the configuration that a node starts with may be outdated.
    pub(super) async fn first(&self, journal: OpenedJournal) -> io::Result<LogRole> {
        let is_voter = journal.is_of_voter()?.unwrap_or_else(|| self.voters.borrow().contains(&self.name));
        self.open(journal, if is_voter { RoleStart::Voter } else { RoleStart::Observer }).await
    }

    async fn open(&self, journal: OpenedJournal, start: RoleStart) -> io::Result<LogRole> {
        let (shards, network) = (self.shards.clone(), Arc::new(PeerStreams(Arc::clone(&self.transport))));
        if start == RoleStart::Observer {
            return Ok(LogRole::Observer(Arc::new(ObserverCopies::open(journal, shards).await?), network));
        }
        let (accepted, incoming) = mpsc::channel(INCOMING_STREAMS_MAX);
        self.transport.accept_streams(accepted);
        let parts = ReplicaParts {
            name: self.name.clone(),
            voters: self.voters.clone(),
            journal,
            shards,
            network,
            incoming,
            time: Arc::clone(&self.time),
            clock: Arc::clone(&self.clock),
            lease_bytes_max: self.memory.lease_table(true),
            log_bytes_max: self.memory.journal + self.memory.undecided,
            recovery_epoch: if let RoleStart::Recovery { epoch } = start { Some(epoch) } else { None },
        };
        Ok(LogRole::Voter(Arc::new(Replica::start(parts).await?)))
    }

    /// Ends once the node can take no further part, and says why.
    pub(super) async fn follow(
        &self,
        current: &CurrentRole,
        (engine, driver): (&Engine, &QuorumReplicator),
        mut recoveries: mpsc::Receiver<RecoveryOrder>,
    ) -> String {
        loop {
            let replica = engine.replica();
            let (next, on_done) = tokio::select! {
                biased;
                Some(why) = OptionFuture::from(replica.as_deref().map(Replica::failed)) => return why,
                never = engine.keep_copies() => match never {},
                Some((epoch, on_done)) = recoveries.recv(), if replica.is_some() => (RoleStart::Recovery { epoch }, Some(on_done)),
                () = self.until_other_role_is_due(replica.as_deref(), engine, driver) => {
                    (if replica.is_some() { RoleStart::Observer } else { RoleStart::Voter }, None)
                }
            };
            if let Err(error) = self.change(current, engine, next).await {
                return format!("this node cannot change its role in the log: {error}");
            }
            tracing::info!(?next, "this node has changed its role in the log");
            on_done.into_iter().for_each(|on_done| _ = on_done.send(()));
        }
    }

    async fn change(&self, current: &CurrentRole, engine: &Engine, next: RoleStart) -> io::Result<()> {
        let stopped = || io::Error::other("it has stopped");
        engine.end_role().await;
        let mut current = current.lock().await;
        current.take().ok_or_else(stopped)?.close().await;
        let (discarded, config) = (self.journal.clone(), self.journal.clone());
        if !matches!(next, RoleStart::Recovery { .. }) {
            blocking::run(move || journal::discard_for_log(&discarded)).await??;
        }
        let opening = async {
            engine.remove_copies().await;
            self.open(blocking::run(move || journal::open_for_log(config, rand::random())).await??, next).await
        };
        let new = self.stopping.run_until_cancelled(opening).await.ok_or_else(stopped)??;
        engine.begin_role(current.insert(new));
        Ok(())
    }

    /// A voter keeps its journal until the log has gone on without it. Meanwhile, this tells the driver when a change of voters may end.
    async fn until_other_role_is_due(&self, replica: Option<&Replica>, engine: &Engine, driver: &QuorumReplicator) {
        let mut changes = self.voters.clone();
        loop {
            let voters = changes.borrow_and_update().clone();
            let leaving = match (replica, voters.contains(&self.name)) {
                (None, true) => return,
                (Some(replica), _) if replica.is_superseded() => return,
                (replica, is_named) => replica.filter(|_| !is_named),
            };
            if replica.is_none() || (leaving.is_none() && !voters.is_changing()) {
                // Its sender outlives this task.
                let _ = changes.changed().await;
                continue;
            }
            if let Some(settled) = engine.settled_voters().await {
                driver.on_voters_logged(settled.epoch);
                if leaving.is_some_and(|replica| replica.is_left_out(&settled)) {
                    return;
                }
            }
            tokio::time::sleep(ASK_EVERY).await;
        }
    }
}
