//! Makes a node a voter of the log while the cluster's configuration names it, and an observer otherwise.
//!
//! Each role begins with an empty journal, and so with a new disk id. The node's clients stay connected, and their commands wait meanwhile.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use outrigger_log::{ObserverCopies, OpenedJournal, Replica, ReplicaParts, Time, Voters};
use tokio::sync::{Mutex, mpsc, watch};

use crate::api::{Engine, LogRole};
use crate::blocking;
use crate::clock::Clock;
use crate::memory::MemoryBounds;
use crate::replication::QuorumReplicator;
use crate::replication::journal::{self, JournalConfig};
use crate::replication::log::{PeerStreams, StoredShards};
use crate::store::Store;
use crate::transport::Transport;
use crate::types::NodeId;

/// How many streams of peers wait to be accepted.
const INCOMING_STREAMS_MAX: usize = 64;
/// How often the leader is asked whether it has changed the voters.
const ASK_EVERY: Duration = Duration::from_millis(100);

/// What a node's roles are made of.
pub(super) struct Roles {
    pub(super) name: NodeId,
    pub(super) voters: watch::Receiver<Voters>,
    pub(super) journal: JournalConfig,
    pub(super) store: Arc<Store>,
    pub(super) shards: Arc<StoredShards>,
    pub(super) transport: Arc<dyn Transport>,
    pub(super) time: Time,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) memory: MemoryBounds,
}

impl Roles {
    /// A journal that has records decides, since the configuration that a node starts with may be outdated.
    pub(super) async fn open(&self, journal: OpenedJournal) -> io::Result<LogRole> {
        let (shards, network) = (self.shards.clone(), Arc::new(PeerStreams(Arc::clone(&self.transport))));
        if !journal.is_of_voter()?.unwrap_or_else(|| self.voters.borrow().contains(&self.name)) {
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
        };
        Ok(LogRole::Voter(Arc::new(Replica::start(parts).await?)))
    }

    /// Ends once the node can take no further part, and says why. `current` is `None` after its close.
    pub(super) async fn follow(
        &self,
        current: &Mutex<Option<LogRole>>,
        engine: &Engine,
        driver: &QuorumReplicator,
    ) -> String {
        loop {
            let replica = engine.replica();
            tokio::select! {
                biased;
                Some(why) = OptionFuture::from(replica.as_deref().map(Replica::failed)) => return why,
                never = engine.keep_copies() => match never {},
                () = self.until_other_role_is_due(replica.as_deref(), engine, driver) => {}
            }
            engine.remove_copies().await;
            let mut current = current.lock().await;
            let Some(old) = current.take() else { return "the node has stopped".to_owned() };
            engine.end_role();
            old.close().await;
            match self.open_anew().await {
                Ok(new) => engine.begin_role(current.insert(new)),
                Err(error) => return format!("this node cannot change between voter and observer: {error}"),
            }
            tracing::info!(is_voter = engine.replica().is_some(), "this node has changed its role in the log");
        }
    }

    /// A voter keeps its journal until the log has gone on without it. Meanwhile, this tells the driver when a change of voters may end.
    async fn until_other_role_is_due(&self, replica: Option<&Replica>, engine: &Engine, driver: &QuorumReplicator) {
        let mut changes = self.voters.clone();
        loop {
            let voters = changes.borrow_and_update().clone();
            let leaving = match (replica, voters.contains(&self.name)) {
                (None, true) => return,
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

    async fn open_anew(&self) -> io::Result<LogRole> {
        // A voter's files stay, and count as an observer's incomplete copies.
        self.store.shards_missing_rows().iter().for_each(|shard| self.store.end_restoring(shard));
        let config = self.journal.clone();
        let open =
            move || journal::discard_for_log(&config).and_then(|()| journal::open_for_log(config, rand::random()));
        self.open(blocking::run(open).await??).await
    }
}
