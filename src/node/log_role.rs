//! Makes a node a voter of each group that the cluster's configuration gives it, and an observer of the others.
//!
//! Each role begins without records in the journal, and with a new disk id. A recovery starts the voter again on the records that it has.
//! The node's clients stay connected through both.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::{OptionFuture, join_all, try_join_all};
use outrigger_log::{
    GroupId, Limits, ObserverCopies, PerGroup, Recovery, Replica, ReplicaParts, SharedJournal, Stream, Time, Voters,
};
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

use super::checksums;
use crate::api::{Engine, LogGroup, LogRole};
use crate::blocking;
use crate::clock::Clock;
use crate::replication::journal::{self, JournalConfig};
use crate::replication::log::{PeerStreams, StoredShards};
use crate::transport::Transport;
use crate::types::{NodeId, ShardId};

/// How many streams of peers wait to be accepted.
const INCOMING_STREAMS_MAX: usize = 64;
/// How often a leader is asked whether it has made a change.
pub(super) const ASK_EVERY: Duration = Duration::from_millis(100);

/// A recovery of one group, and where the shards go whose files it gives up.
pub(super) type GroupRecovery = (Recovery, oneshot::Sender<io::Result<BTreeSet<ShardId>>>);

/// A node's roles, and what they are made of.
pub(super) struct Roles {
    pub(super) name: NodeId,
    pub(super) voters: PerGroup<watch::Receiver<Voters>>,
    pub(super) may_found: PerGroup<watch::Sender<bool>>,
    pub(super) journal_config: JournalConfig,
    /// Set once the node has its first roles.
    pub(super) journal: OnceLock<SharedJournal>,
    /// Each is locked while it changes, and `None` once the node has stopped.
    pub(super) current: PerGroup<Mutex<Option<LogRole>>>,
    pub(super) shards: Arc<StoredShards>,
    pub(super) transport: Arc<dyn Transport>,
    pub(super) time: Time,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) limits: Limits,
    pub(super) stopping: CancellationToken,
    /// Set if some files could not get checksums.
    pub(super) checksums_note: OnceLock<String>,
}

impl Roles {
    /// A group's records in the journal decide, since the configuration that a node starts with may be outdated.
    pub(super) async fn open_first(
        &self,
        journal: SharedJournal,
        on_progress: impl Fn(String),
    ) -> io::Result<PerGroup<Option<LogRole>>> {
        let journal = self.journal.get_or_init(|| journal);
        if let Some(note) = checksums::add_to_all(&self.shards, on_progress).await {
            self.checksums_note.get_or_init(|| note);
        }
        if self.on_journal(journal::has_leftover_files).await? {
            try_join_all(
                GroupId::all().map(|group| journal.of(group).discard(rand::random(), false)).collect::<Vec<_>>(),
            )
            .await?;
            self.on_journal(journal::remove_leftover_mark).await?;
        }
        let mut roles = PerGroup::default();
        for group in GroupId::all() {
            let (mut current, is_named) =
                (self.current[group].lock().await, self.voters[group].borrow().contains(&self.name));
            let is_voter = journal.of(group).is_of_voter().unwrap_or(is_named);
            let opening = self.stopping.run_until_cancelled(Box::pin(self.open(group, is_voter)));
            *current = Some(opening.await.ok_or_else(stopped)??);
            roles[group] = current.clone();
        }
        Ok(roles)
    }

    fn journal(&self) -> io::Result<&SharedJournal> {
        self.journal.get().ok_or_else(|| io::Error::other("the journal has not been opened"))
    }

    /// Whether that node is this one, or connected to it.
    pub(super) fn reaches(&self, node: &NodeId) -> bool {
        *node == self.name || self.transport.links().iter().any(|link| link.node == *node)
    }

    pub(super) fn network(&self, group: GroupId) -> PeerStreams {
        PeerStreams(Arc::clone(&self.transport), group)
    }

    async fn open(&self, group: GroupId, is_voter: bool) -> io::Result<LogRole> {
        let (journal, shards, network) =
            (self.journal()?.of(group), self.shards.of(group), Arc::new(self.network(group)));
        if !is_voter {
            return Ok(LogRole::Observer(Arc::new(ObserverCopies::open(journal, shards).await?), network));
        }
        let parts = ReplicaParts {
            name: self.name.clone(),
            voters: self.voters[group].clone(),
            may_found: self.may_found[group].subscribe(),
            journal,
            shards,
            network,
            incoming: self.accept_streams(group),
            time: Arc::clone(&self.time),
            clock: Arc::clone(&self.clock),
            limits: self.limits.clone(),
        };
        Ok(LogRole::Voter(Arc::new(Replica::start(parts).await?)))
    }

    /// The streams that peers open for this group from now on.
    pub(super) fn accept_streams(&self, group: GroupId) -> mpsc::Receiver<Stream> {
        let (accepted, incoming) = mpsc::channel(INCOMING_STREAMS_MAX);
        self.transport.accept_streams(group, accepted);
        incoming
    }

    /// Ends once the node can take no further part, and says why.
    pub(super) async fn follow(
        &self,
        (engine, group): (&Engine, &LogGroup),
        mut recoveries: mpsc::Receiver<GroupRecovery>,
    ) -> Result<Infallible, String> {
        loop {
            let replica = group.replica();
            let recovery = tokio::select! {
                biased;
                Some(why) = OptionFuture::from(replica.as_deref().map(Replica::failed)) => return Err(why),
                never = group.keep_copies() => match never {},
                Some(recovery) = recoveries.recv() => Some(recovery),
                Some(()) = OptionFuture::from(replica.as_deref().map(Replica::called_by_later_log)) => None,
                () = self.until_other_role_is_due(replica.as_deref(), group) => None,
            };
            group.end_role().await;
            let mut current = self.current[group.id].lock().await;
            OptionFuture::from(current.take().as_ref().map(LogRole::close)).await;
            let next = Box::pin(self.next(group, replica.is_some(), recovery));
            let next = self.stopping.run_until_cancelled(next).await.unwrap_or_else(|| Err(stopped()));
            engine.begin_role(group, current.insert(next.map_err(no_role)?));
            tracing::info!(group = %group.id, is_voter = group.replica().is_some(), "this node has changed its role in the log");
        }
    }

    /// The last role is closed.
    async fn next(&self, group: &LogGroup, was_voter: bool, recovery: Option<GroupRecovery>) -> io::Result<LogRole> {
        let (journal, is_voter) = (self.journal()?.of(group.id), !was_voter || recovery.is_some());
        if !is_voter {
            // A full disk must not hold this up. The observer touches no file before its own records are durable.
            tokio::select! {
                biased;
                discarded = journal.discard(rand::random(), false) => discarded?,
                () = journal.stalled() => {}
            }
        } else if !was_voter {
            // For a recovery, the copies may be the last ones.
            if recovery.is_none() {
                // After a crash, neither copies nor a voter begin on what is left of the files.
                journal.discard(rand::random(), false).await?;
                group.remove_copies().await;
            }
            journal.discard(rand::random(), true).await?;
        }
        if let Some((recovery, on_done)) = recovery {
            let (shards, network) = (self.shards.of(group.id), self.network(group.id));
            let _ = on_done.send(recovery.run(journal, shards, &network, Arc::clone(&self.clock)).await);
        }
        self.open(group.id, is_voter).await
    }

    pub(super) async fn on_journal<T: Send + 'static>(
        &self,
        work: fn(&JournalConfig) -> io::Result<T>,
    ) -> io::Result<T> {
        let config = self.journal_config.clone();
        blocking::run(move || work(&config)).await?
    }

    /// A voter keeps its records until the group's log has gone on without it.
    async fn until_other_role_is_due(&self, replica: Option<&Replica>, group: &LogGroup) {
        let mut changes = group.voters.clone();
        loop {
            let is_named = changes.borrow_and_update().contains(&self.name);
            match (replica, is_named) {
                (None, true) => return,
                (Some(replica), _) if replica.is_superseded() => return,
                (Some(replica), false) => {
                    if group.settled_voters().await.is_some_and(|settled| replica.is_left_out(&settled)) {
                        return;
                    }
                    tokio::time::sleep(ASK_EVERY).await;
                }
                // Its sender outlives this task.
                _ => drop(changes.changed().await),
            }
        }
    }

    pub(super) async fn close(&self) {
        self.stopping.cancel();
        let close = async |current: &Mutex<Option<LogRole>>| {
            let role = current.lock().await.take();
            OptionFuture::from(role.as_ref().map(LogRole::close)).await;
        };
        join_all(self.current.values().map(close).collect::<Vec<_>>()).await;
        OptionFuture::from(self.journal.get().map(SharedJournal::close)).await;
    }
}

fn stopped() -> io::Error {
    io::Error::other("it has stopped")
}

pub(super) fn no_role(error: impl std::fmt::Display) -> String {
    format!("this node cannot take its role in the log: {error}")
}
