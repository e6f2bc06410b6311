//! The parts of a member that keeps its shards on the Raft logs.
//!
//! The log has the data directory, with its journal and the clients' shards. The driver of `replication::quorum` runs beside it, in a
//! directory of its own, and never sees those shards. It decides who is a member, and keeps the cluster's time.

use std::io;
use std::sync::{Arc, OnceLock};

use futures_util::FutureExt;
use futures_util::future::join_all;
use outrigger_log::{GroupId, Limits, OpenedJournal, PerGroup, Time, Voters, place};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::conversion::{self, EarlierData};
use super::log_role::{Roles, no_role};
use super::scrub::LogPeers;
use super::settings::scrub_config;
use super::{log_recovery, log_voters};
use crate::api::{CopySettings, Engine, GroupParts, LogGroup, LogOutbox};
use crate::blocking;
use crate::clock::Clock;
use crate::cluster::change::ChangeError;
use crate::cluster::identity::FoundingId;
use crate::cluster::status::GroupStatus;
use crate::config::Setup;
use crate::memory::MemoryBounds;
use crate::replication::QuorumReplicator;
use crate::replication::journal::{self, JournalConfig, Recovered, UnconvertedJournal};
use crate::replication::log::StoredShards;
use crate::replication::quorum::{LogRecovery, NodeHandshake, RecoveryOrder, free_space};
use crate::replication::scrubber::Scrubs;
use crate::store::feed::Feed;
use crate::store::{Store, free_space_to_start};
use crate::transport::Transport;
use crate::types::ShardId;

/// The driver writes only the members. Its margin on the disk follows from this too.
pub(super) const DRIVER_SEGMENT_BYTES: u64 = 256 * 1024;

const TASK_ENDED: &str = "the log's task has ended; its panic is in the log above";

pub(super) struct LogMember {
    /// The clients' shards.
    pub(super) store: Arc<Store>,
    pub(super) engine: Arc<Engine>,
    pub(super) scrubs: Scrubs,
    roles: Arc<Roles>,
    recoveries: mpsc::Sender<RecoveryOrder>,
    failure: watch::Receiver<Option<String>>,
    /// What the conversion of an earlier release's data does. It is closed once there is none.
    conversion: watch::Receiver<String>,
    _tasks: JoinSet<()>,
}

/// What a start finds in the data directory. `T` is what an earlier release has left.
pub(super) enum LogData<T> {
    Journal(OpenedJournal),
    Unconverted(Box<T>),
}

/// The same, with the driver's own directory.
pub(super) fn setup_of_driver(setup: &Setup) -> Setup {
    let mut setup = setup.clone();
    setup.config.node.data_dir.extend([journal::DIRECTORY, "members"]);
    setup
}

/// The first step of a start, before anything else takes the space that it releases. An observer's journal holds the changes of its copies.
pub(super) async fn open_journal(
    Setup { config, .. }: &Setup,
    mut journal: JournalConfig,
    memory: &MemoryBounds,
) -> io::Result<(LogData<(UnconvertedJournal, Recovered)>, JournalConfig)> {
    if journal.durability != journal::Durability::Fsync {
        return Err(io::Error::other("it needs store.durability = \"fsync\""));
    }
    // Memory holds the entries of two segments, and of at least two more while a snapshot takes long.
    journal.segment_bytes = journal.segment_bytes.min(memory.journal as u64 / 2);
    free_space_to_start(&*journal.disk, &config.node.data_dir);
    let open = move || match UnconvertedJournal::open(&journal).map_err(io::Error::other)? {
        Some(found) => Ok((LogData::Unconverted(Box::new(found)), journal)),
        None => Ok((LogData::Journal(journal::open_for_log(journal.clone(), rand::random())?), journal)),
    };
    blocking::run(open).await?
}

fn copy_settings(Setup { config, copy_size_max, copy_shards, .. }: &Setup) -> CopySettings {
    let named = copy_shards.clone();
    let is_named =
        Box::new(move |shard: &ShardId| shard.is_system() || named.iter().any(|pattern| pattern.matches(shard)));
    CopySettings::new(*copy_size_max, is_named, config.store.unused_drop_after)
}

/// Ends once the node can take no further part, and says why.
async fn follow_roles(roles: Arc<Roles>, engine: Arc<Engine>, orders: mpsc::Receiver<RecoveryOrder>) -> String {
    let mut following = JoinSet::new();
    let recoveries = PerGroup::new(|id| {
        let ((sender, recoveries), roles, engine) = (mpsc::channel(1), Arc::clone(&roles), Arc::clone(&engine));
        following.spawn(async move {
            let group = &engine.groups[id];
            tokio::select! {
                biased;
                Err(why) = roles.follow((&engine, group), recoveries) => why,
                never = group.reset_caches_around_outages() => match never {},
            }
        });
        sender
    });
    let beside = async {
        let recovering = log_recovery::carry_out(orders, (&roles, &engine), recoveries);
        tokio::join!(biased; recovering, log_voters::allow_founding(&roles, &engine));
        std::future::pending().await
    };
    tokio::select! {
        biased;
        Some(ended) = following.join_next() => ended.unwrap_or_else(|_| TASK_ENDED.to_owned()),
        why = beside => why,
    }
}

impl LogMember {
    pub(super) async fn start(
        setup @ Setup { config, .. }: &Setup,
        ((data, journal), segment_bytes): ((LogData<EarlierData>, JournalConfig), u64),
        store: Arc<Store>,
        (driver, transport, handshake): (Arc<QuorumReplicator>, Arc<dyn Transport>, Arc<NodeHandshake>),
        (time, clock): (Time, Arc<dyn Clock>),
        memory: MemoryBounds,
    ) -> io::Result<Self> {
        let (name, mut tasks) = (config.node.name.clone(), JoinSet::new());
        store.set_journalled(true);
        store.order_frames_by_ballot();
        store.track_expected_files().await.map_err(io::Error::other)?;
        free_space::reserve_margin(Arc::clone(&store), segment_bytes).await;
        tasks.spawn(free_space::monitor(Arc::clone(&store), driver.idle.clone()));
        tasks.spawn(free_space::shrink(Arc::clone(&store), driver.idle.clone()));
        let (memberships, shards) = (driver.membership(), Arc::new(StoredShards::new(Arc::clone(&store))));
        let placed = place(&memberships.borrow());
        let voters = PerGroup::new(|group| watch::Sender::new(placed[group].clone()));
        let held_lease_bytes = memory.lease_table(placed[GroupId::SYSTEM].contains(&name));
        let limits = Limits::new(memory.journal + memory.undecided, memory.lease_table(true), held_lease_bytes);
        let roles = Arc::new(Roles {
            name: name.clone(),
            voters: PerGroup::new(|group| voters[group].subscribe()),
            may_found: PerGroup::default(),
            journal_config: journal,
            journal: OnceLock::new(),
            current: PerGroup::default(),
            shards: Arc::clone(&shards),
            transport,
            time: Arc::clone(&time),
            clock: Arc::clone(&clock),
            limits: limits.clone(),
            stopping: CancellationToken::new(),
            checksums_note: OnceLock::new(),
        });
        let (first, earlier) = match data {
            LogData::Journal(opened) => {
                (roles.open_first(conversion::finish(&roles, opened).await?, drop).await?, None)
            }
            LogData::Unconverted(earlier) => (PerGroup::default(), Some(earlier)),
        };
        let feed = Feed::new(store.clock(), memory.feed);
        let (outbox, incoming) = LogOutbox::open(
            Arc::clone(&store),
            Arc::clone(&feed),
            config.store.outbox_entries_max,
            config.store.outbox_size_max,
        )
        .await?;
        let (copy_settings, timeout_default) = (Arc::new(copy_settings(setup)), config.timeouts.propose);
        let parts = GroupParts { store: Arc::clone(&store), feed, copy_settings, time, clock, limits, timeout_default };
        let groups = PerGroup::new(|id| LogGroup::start(id, voters[id].subscribe(), first[id].as_ref(), &parts));
        let is_first = config.cluster.voters.iter().eq([&name]) && !memberships.borrow().is_stored();
        let founding_id = (handshake.watch_founding_id(), is_first.then(|| FoundingId(handshake.disk_id().0)));
        let engine = Arc::new(Engine::new(groups, shards, parts.feed, outbox, founding_id, timeout_default));
        store.attach(engine.clone());
        let peers = LogPeers { roles: Arc::clone(&roles), engine: Arc::clone(&engine) };
        let (scrubs, scrubber) = Scrubs::new(scrub_config(config), Arc::clone(&store), Box::new(peers));
        tasks.spawn(scrubber);
        let (placed, configured) = (Arc::clone(&roles), Arc::clone(&engine));
        tasks.spawn(async move {
            log_voters::follow_configuration(&placed, (memberships, voters), (&configured, &driver)).await;
        });
        let ((failed, failure), (recoveries, mut orders)) = (watch::channel(None), mpsc::channel(1));
        let (progress, conversion) = watch::channel(String::new());
        let converting = earlier.map(|earlier| (earlier, progress, recoveries.clone()));
        let (followed, of_roles) = (Arc::clone(&roles), Arc::clone(&engine));
        let running = async move {
            if let Some((earlier, progress, recoveries)) = converting {
                let converting =
                    earlier.convert(&followed, (&of_roles, handshake), progress, (&recoveries, &mut orders));
                let converted = followed.stopping.run_until_cancelled(Box::pin(converting)).await;
                if let Err(why) =
                    converted.map_or(Err("this node has stopped".to_owned()), |ended| ended.map_err(no_role))
                {
                    return why;
                }
            }
            follow_roles(followed, of_roles, orders).await
        };
        tasks.spawn(running.map(move |why| drop(failed.send_replace(Some(why)))));
        tasks.spawn(engine.clone().run_outbox(incoming));
        Ok(Self { store, engine, scrubs, roles, recoveries, failure, conversion, _tasks: tasks })
    }

    pub(super) fn voters(&self) -> PerGroup<watch::Receiver<Voters>> {
        self.roles.voters.clone()
    }

    pub(super) fn group_statuses(&self) -> Vec<GroupStatus> {
        let status = |group: &LogGroup| {
            let mut status = GroupStatus::default();
            (status.number, status.leader) = (group.id.number(), group.leader());
            status.voters = group.voters.borrow().all().cloned().collect();
            status
        };
        self.engine.groups.values().map(status).collect()
    }

    /// Fails while the data of an earlier release is being converted.
    pub(super) fn check_converted(&self) -> Result<(), String> {
        if self.engine.is_converting() {
            return Err(format!("this node converts the data of the earlier release: {}", *self.conversion.borrow()));
        }
        Ok(())
    }

    /// Waits until that is over.
    pub(super) async fn converted(&self) {
        let _ = self.conversion.clone().wait_for(|_| false).await;
    }

    /// A group whose majority is away leaves the node healthy for the others.
    pub(super) fn health(&self) -> Result<(), String> {
        let (name, groups) = (&self.roles.name, &self.engine.groups);
        // A node that gains or loses its vote serves like an observer meanwhile.
        let stays_voter = |voters: &Voters| voters.old.contains(name) && voters.new.contains(name);
        let lacks_vote = |group: &LogGroup| {
            stays_voter(&group.voters.borrow()) && !group.replica().is_some_and(|replica| replica.votes())
        };
        let may_work = |group: &LogGroup| group.voters.borrow().is_majority(|voter| self.roles.reaches(voter));
        if groups.values().any(|group| lacks_vote(group) && may_work(group)) {
            return Err("this voter's disk has no vote in the log yet".to_owned());
        }
        if !groups[GroupId::SYSTEM].has_leader() {
            return Err("no leader of the log is in reach".to_owned());
        }
        let has_caught_up = groups.values().all(|group| group.has_caught_up_once() || !may_work(group));
        if has_caught_up { Ok(()) } else { Err("this voter is catching up with the log".to_owned()) }
    }

    /// For the node's status.
    pub(super) fn notes(&self) -> impl Iterator<Item = String> {
        self.engine.notes().chain(self.roles.checksums_note.get().cloned())
    }

    /// Waits until this node can take no further part, and says why.
    pub(super) async fn failed(&self) -> String {
        let why = self.failure.clone().wait_for(Option::is_some).await.ok().and_then(|why| why.clone());
        why.unwrap_or_else(|| TASK_ENDED.to_owned())
    }

    /// The `driver` decides whether a majority is lost. It knows nothing of the clients' files.
    pub(super) async fn recover(&self, driver: &QuorumReplicator) -> Result<(), ChangeError> {
        let system = &self.engine.groups[GroupId::SYSTEM];
        if system.replica().is_none()
            && !(self.engine.is_converting() && system.voters.borrow().contains(&self.roles.name))
        {
            return Err(ChangeError::NotLost("this node is an observer; ask a voter"));
        }
        let has_lost_last_file = self.replicas().any(|replica| replica.has_lost_last_file());
        let log = LogRecovery { orders: self.recoveries.clone(), has_lost_last_file };
        driver.recover_with(Some(log)).await
    }

    fn replicas(&self) -> impl Iterator<Item = Arc<outrigger_log::Replica>> {
        self.engine.groups.values().filter_map(LogGroup::replica)
    }

    /// Prepares to stop.
    pub(super) async fn hand_over(&self) {
        let replicas: Vec<_> = self.replicas().collect();
        join_all(replicas.iter().map(|replica| replica.hand_over())).await;
    }

    pub(super) async fn close(&self) {
        self.roles.close().await;
        if let Err(error) = self.store.close().await {
            tracing::warn!(%error, "closing the shards; the next start replays the log");
        }
    }
}
