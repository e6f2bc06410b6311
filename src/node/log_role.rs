//! Makes a node a voter of the log while the cluster's configuration names it, and an observer otherwise.
//!
//! Each role begins with an empty journal, and so with a new disk id. A recovery starts the voter again on the journal that it has.
//! The node's clients stay connected through both.

use std::convert::Infallible;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::OptionFuture;
use outrigger_log::{ObserverCopies, OpenedJournal, Recovery, Replica, ReplicaParts, Stream, Time, Voters};
use tokio::sync::{Mutex, MutexGuard, mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::checksums;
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
    /// Set if some files could not get checksums.
    pub(super) checksums_note: Arc<OnceLock<String>>,
}

enum RoleChange {
    ToObserver,
    ToVoter,
    Recovery(RecoveryOrder),
}

impl Roles {
    /// A journal that has records decides, since the configuration that a node starts with may be outdated.
    pub(super) async fn first(&self, journal: OpenedJournal, on_progress: impl Fn(String)) -> io::Result<LogRole> {
        if let Some(note) = checksums::add_to_all(&self.shards, on_progress).await {
            self.checksums_note.get_or_init(|| note);
        }
        let may_vote = self.voters.borrow().contains(&self.name) && !journal::has_leftover_files(&self.journal)?;
        let is_voter = journal.is_of_voter()?.unwrap_or(may_vote);
        self.open(journal, is_voter).await
    }

    async fn open(&self, journal: OpenedJournal, is_voter: bool) -> io::Result<LogRole> {
        let (shards, network) = (self.shards.clone(), Arc::new(PeerStreams(Arc::clone(&self.transport))));
        if !is_voter {
            return Ok(LogRole::Observer(Arc::new(ObserverCopies::open(journal, shards).await?), network));
        }
        let parts = ReplicaParts {
            name: self.name.clone(),
            voters: self.voters.clone(),
            journal,
            shards,
            network,
            incoming: self.accept_streams(),
            time: Arc::clone(&self.time),
            clock: Arc::clone(&self.clock),
            lease_bytes_max: self.memory.lease_table(true),
            log_bytes_max: self.memory.journal + self.memory.undecided,
        };
        Ok(LogRole::Voter(Arc::new(Replica::start(parts).await?)))
    }

    /// The streams that peers open from now on.
    pub(super) fn accept_streams(&self) -> mpsc::Receiver<Stream> {
        let (accepted, incoming) = mpsc::channel(INCOMING_STREAMS_MAX);
        self.transport.accept_streams(accepted);
        incoming
    }

    /// Ends once the node can take no further part, and says why.
    pub(super) async fn follow(
        &self,
        current: &CurrentRole,
        (engine, driver): (&Engine, &QuorumReplicator),
        mut recoveries: mpsc::Receiver<RecoveryOrder>,
    ) -> Result<Infallible, String> {
        loop {
            let replica = engine.replica();
            let change = tokio::select! {
                biased;
                Some(why) = OptionFuture::from(replica.as_deref().map(Replica::failed)) => return Err(why),
                never = engine.keep_copies() => match never {},
                Some(order) = recoveries.recv(), if replica.is_some() => RoleChange::Recovery(order),
                () = self.until_other_role_is_due(replica.as_deref(), engine, driver) => {
                    if replica.is_some() { RoleChange::ToObserver } else { RoleChange::ToVoter }
                }
            };
            engine.end_role().await;
            let mut current = current.lock().await;
            OptionFuture::from(current.take().as_ref().map(LogRole::close)).await;
            self.begin(current, engine, Box::pin(self.next(change, engine))).await?;
            tracing::info!(is_voter = engine.replica().is_some(), "this node has changed its role in the log");
        }
    }

    /// For a node without a role.
    pub(super) async fn begin(
        &self,
        mut current: MutexGuard<'_, Option<LogRole>>,
        engine: &Engine,
        next: impl Future<Output = io::Result<LogRole>>,
    ) -> Result<(), String> {
        let next = self.stopping.run_until_cancelled(next).await.ok_or("this node has stopped")?;
        let next = next.map_err(|error| format!("this node cannot take its role in the log: {error}"))?;
        engine.begin_role(current.insert(next));
        Ok(())
    }

    /// The last role is closed.
    async fn next(&self, change: RoleChange, engine: &Engine) -> io::Result<LogRole> {
        let is_voter = !matches!(change, RoleChange::ToObserver);
        match change {
            RoleChange::ToObserver => self.on_journal(journal::discard_for_log).await?,
            RoleChange::ToVoter => {
                self.on_journal(journal::discard_for_log).await?;
                engine.remove_copies().await;
                self.on_journal(journal::on_leftover_files_removed).await?;
            }
            RoleChange::Recovery(RecoveryOrder { epoch, survivors, on_done }) => {
                let recovery = Recovery { name: self.name.clone(), epoch, survivors, time: (self.time)() };
                let (network, clock) = (PeerStreams(Arc::clone(&self.transport)), Arc::clone(&self.clock));
                let _ =
                    on_done.send(recovery.run(self.open_journal().await?, self.shards.clone(), &network, clock).await);
            }
        }
        self.open(self.open_journal().await?, is_voter).await
    }

    pub(super) async fn open_journal(&self) -> io::Result<OpenedJournal> {
        self.on_journal(|config| journal::open_for_log(config.clone(), rand::random())).await
    }

    pub(super) async fn on_journal<T: Send + 'static>(
        &self,
        work: fn(&JournalConfig) -> io::Result<T>,
    ) -> io::Result<T> {
        let config = self.journal.clone();
        blocking::run(move || work(&config)).await?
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
