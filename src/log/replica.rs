//! A voter's replica of a group's log: starts its parts, and hands each incoming stream to the one that it is for.

use std::io;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use outrigger_protocol::clock::Clock;
use outrigger_types::{Ballot, NodeId};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use crate::Time;
use crate::comparison;
use crate::history::{self, History, HistoryQuery};
use crate::journal::GroupJournal;
use crate::leader::{self, Inbox, Runner, Settings};
use crate::limits::Limits;
use crate::raft::{Group, SettledVoters, VoterCopy};
use crate::shards::Shards;
use crate::stream::{Network, Opening, Stream, with_loopback};
use crate::voters::Voters;

/// What a [`Replica`] is made of.
pub struct ReplicaParts {
    /// This voter's.
    pub name: NodeId,
    /// While it leads, it makes these the log's voters.
    pub voters: watch::Receiver<Voters>,
    /// It founds no log before this is true.
    pub may_found: watch::Receiver<bool>,
    /// Holds the entries and the vote.
    pub journal: GroupJournal,
    /// Gets the committed rows.
    pub shards: Arc<dyn Shards>,
    /// To the other voters.
    pub network: Arc<dyn Network>,
    /// The streams that other nodes open.
    pub incoming: mpsc::Receiver<Stream>,
    /// Versions and deadlines go by it.
    pub time: Time,
    /// The system's, by which leases and rests end.
    pub clock: Arc<dyn Clock>,
    /// The node's.
    pub limits: Limits,
}

/// One voter's replica of a group's log.
pub struct Replica {
    voters: watch::Receiver<Voters>,
    group: Group,
    copy: Arc<VoterCopy>,
    network: Arc<dyn Network>,
    settings: Settings,
    leadership: watch::Sender<Option<Arc<Inbox>>>,
    tasks: Mutex<JoinSet<()>>,
}

impl Replica {
    /// Replays the journal, and votes from then on.
    #[inline(never)]
    #[must_use]
    pub fn start(parts: ReplicaParts) -> BoxFuture<'static, io::Result<Self>> {
        // The box has all of Raft compiled with this crate, and not with each user.
        Box::pin(Self::open(parts))
    }

    async fn open(parts: ReplicaParts) -> io::Result<Self> {
        let ReplicaParts { name, voters, may_found, journal, shards, network, incoming, time, clock, limits } = parts;
        let (network, own_streams) = with_loopback(name.clone(), network);
        let group = Group::start(journal, shards, Arc::clone(&network), Arc::clone(&clock), &limits.entries).await?;
        let (leadership, mut tasks) = (watch::Sender::new(None), JoinSet::new());
        for streams in [incoming, own_streams] {
            tasks.spawn(accept(streams, group.clone(), leadership.subscribe()));
        }
        tasks.spawn(group.clone().restore_lost_files(name.clone(), Arc::clone(&network)));
        tasks.spawn(group.clone().found(name.clone(), voters.clone(), may_found, Arc::clone(&network)));
        tasks.spawn(group.clone().keep_voters(name, voters.clone(), Arc::clone(&network)));
        tasks.spawn(group.clone().compact());
        tasks.spawn(group.clone().keep_leader());
        let (copy, completing) = group.copy()?;
        tasks.spawn(completing);
        Ok(Self {
            voters,
            group,
            copy: Arc::new(copy),
            network,
            settings: Settings { time, clock, limits },
            leadership,
            tasks: Mutex::new(tasks),
        })
    }

    /// Reaches this voter too, for its own [`Origin`](crate::Origin).
    #[must_use]
    pub fn network(&self) -> &Arc<dyn Network> {
        &self.network
    }

    /// Its shards, as its own clients may read them.
    #[must_use]
    pub fn copy(&self) -> &Arc<VoterCopy> {
        &self.copy
    }

    /// From now on, this voter runs commands whenever it is elected. Call it once.
    pub fn run_commands(&self, runner: Box<dyn Runner>) {
        let leading = leader::lead(self.group.clone(), runner, self.settings.clone(), self.leadership.clone());
        self.tasks.lock().spawn(leading);
    }

    /// Whether it runs the commands now.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.leadership.borrow().is_some()
    }

    /// The shards show every write up to this version.
    #[must_use]
    pub fn applied_version(&self) -> Ballot {
        self.group.applied_version()
    }

    /// Waits until the shards show every write up to this version. False if the log stops first.
    pub async fn wait_until_applied(&self, version: Ballot) -> bool {
        self.group.wait_until_applied(version).await
    }

    /// The next changes after a position, from this voter's entries. It may compute for long.
    /// `None` if they do not tell how the keys have changed since: they lack that position, or the shard was flushed.
    #[must_use]
    pub fn history(&self, query: &HistoryQuery) -> Option<History> {
        history::read(&self.group, query)
    }

    /// False for a new disk until it has caught up, and has wholly taken the place of the one before.
    #[must_use]
    pub fn votes(&self) -> bool {
        self.group.settled_voters().is_some()
    }

    /// Whether the log has gone on without this disk. Its journal may be discarded then, and its id must never be used with another.
    #[must_use]
    pub fn is_left_out(&self, settled: &SettledVoters) -> bool {
        self.group.is_left_out(settled)
    }

    /// The same if the wanted voters show that the cluster has another log. Its shards' files must not be used with that one either.
    #[must_use]
    pub fn is_superseded(&self) -> bool {
        self.group.is_superseded(&self.voters.borrow())
    }

    /// Waits until a voter of such a log has called, which a recovery of only this group shows in no other way.
    pub async fn called_by_later_log(&self) {
        self.group.called_by_later_log().await;
    }

    /// Whether it is the only voter, and has lost a file. Only a [recovery](crate::Recovery) ends that.
    #[must_use]
    pub fn has_lost_last_file(&self) -> bool {
        self.group.has_lost_last_file()
    }

    /// What its entries take in memory.
    #[cfg(test)]
    pub(crate) fn log_bytes(&self) -> usize {
        self.group.log_bytes()
    }

    /// Waits until it can take no further part, as after a failed sync, and says why.
    pub async fn failed(&self) -> String {
        self.group.failed().await
    }

    /// Prepares to stop: it goes on voting, but lets another voter lead.
    pub async fn hand_over(&self) {
        self.group.hand_over().await;
    }

    /// Stops it. What it has acknowledged is in its journal.
    pub async fn close(&self) {
        let mut tasks = std::mem::take(&mut *self.tasks.lock());
        tasks.shutdown().await;
        self.group.close().await;
    }
}

async fn accept(mut streams: mpsc::Receiver<Stream>, group: Group, leadership: watch::Receiver<Option<Arc<Inbox>>>) {
    // The transport bounds the streams of each peer.
    let mut serving = JoinSet::new();
    while let Some(stream) = streams.recv().await {
        while serving.try_join_next().is_some() {}
        let (group, leadership) = (group.clone(), leadership.clone());
        serving.spawn(async move {
            if let Err(error) = serve(stream, &group, leadership).await {
                tracing::debug!(%error, "a stream has ended early");
            }
        });
    }
}

async fn serve(stream: Stream, group: &Group, leadership: watch::Receiver<Option<Arc<Inbox>>>) -> io::Result<()> {
    let (mut writer, mut reader) = stream.split();
    match reader.next().await? {
        Opening::Requests(origin, disk_id) => {
            leader::serve_origin((origin, disk_id), (writer, reader), group, leadership).await
        }
        Opening::Query(query) => leader::serve_query(query, writer, leadership).await,
        Opening::Rows(shard, needed) => group.send_rows(shard, needed, writer).await,
        Opening::Compare(range) => comparison::answer(group, range, writer).await,
        Opening::Leases => leader::serve_holder((writer, reader), leadership).await,
        Opening::Identify => group.identify(writer).await,
        Opening::Voters => writer.send(&group.settled_voters()).await,
        Opening::WholeLog => group.send_whole_log((writer, reader)).await,
        Opening::Conversion => Ok(()),
        Opening::Raft(callee, call) => group.answer(callee, call, (writer, reader)).await,
    }
}
