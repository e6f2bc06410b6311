//! The parts of a member that keeps its shards on the Raft log.
//!
//! The log has the data directory, with its journal and the clients' shards. The driver of `replication::quorum` runs beside it, in a
//! directory of its own, and never sees those shards. It decides who is a member, and keeps the cluster's time.

use std::io;
use std::sync::{Arc, OnceLock};

use futures_util::future::OptionFuture;
use outrigger_log::{OpenedJournal, Origin, OriginParts, Time, Voters};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::conversion::{self, EarlierData};
use super::log_role::{CurrentRole, Roles};
use super::scrub::LogPeers;
use super::settings::scrub_config;
use crate::api::{CopySettings, Engine, LogOutbox, LogRole, NodeCopies};
use crate::blocking;
use crate::clock::Clock;
use crate::cluster::change::ChangeError;
use crate::cluster::identity::FoundingId;
use crate::cluster::membership::Membership;
use crate::config::Setup;
use crate::memory::MemoryBounds;
use crate::replication::QuorumReplicator;
use crate::replication::journal::{self, JournalConfig, Recovered, UnconvertedJournal};
use crate::replication::log::{PeerStreams, StoredShards};
use crate::replication::quorum::{LogRecovery, NodeHandshake, RecoveryOrder, free_space};
use crate::replication::scrubber::Scrubs;
use crate::store::feed::Feed;
use crate::store::{Store, free_space_to_start};
use crate::transport::Transport;
use crate::types::{NodeId, ShardId};

/// The driver writes only the members. Its margin on the disk follows from this too.
pub(super) const DRIVER_SEGMENT_BYTES: u64 = 256 * 1024;

pub(super) struct LogMember {
    /// The clients' shards.
    pub(super) store: Arc<Store>,
    pub(super) engine: Arc<Engine>,
    pub(super) scrubs: Scrubs,
    checksums_note: Arc<OnceLock<String>>,
    name: NodeId,
    voters: watch::Receiver<Voters>,
    role: Arc<CurrentRole>,
    recoveries: mpsc::Sender<RecoveryOrder>,
    stopping: CancellationToken,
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
    if config.cluster.replication_factor.is_some() {
        return Err(io::Error::other("it has no cluster.replication_factor yet"));
    }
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
    CopySettings { bytes_max: *copy_size_max, is_named, unused_drop_after: config.store.unused_drop_after }
}

fn voters_of(membership: &Membership) -> Voters {
    let [old, new] = [membership.old_voters(), membership.new_voters()].map(|slots| membership.names_of(slots));
    let epoch = if membership.is_stored() || old.len() == 1 { membership.epoch() } else { 0 };
    Voters { epoch, old: old.into_iter().collect(), new: new.into_iter().collect() }
}

/// Keeps the sender even if the driver ends.
async fn pass_on_voters(mut memberships: watch::Receiver<Membership>, voters: watch::Sender<Voters>) {
    while memberships.changed().await.is_ok() {
        let new = voters_of(&memberships.borrow_and_update());
        voters.send_if_modified(|voters| std::mem::replace(voters, new) != *voters);
    }
    voters.closed().await;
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
        let mut memberships = driver.membership();
        let (sender, voters) = watch::channel(voters_of(&memberships.borrow_and_update()));
        tasks.spawn(pass_on_voters(memberships, sender));
        let shards = Arc::new(StoredShards::new(Arc::clone(&store)));
        let roles = Roles {
            name: name.clone(),
            voters: voters.clone(),
            journal,
            shards: Arc::clone(&shards),
            transport,
            time: Arc::clone(&time),
            clock: Arc::clone(&clock),
            memory,
            stopping: CancellationToken::new(),
            checksums_note: Arc::default(),
        };
        let (role, earlier) = match data {
            LogData::Journal(opened) => {
                (Some(roles.first(conversion::finish(&roles, opened).await?, drop).await?), None)
            }
            LogData::Unconverted(earlier) => (None, Some(earlier)),
        };
        let is_voter = role.as_ref().map_or(voters.borrow().contains(&name), |role| matches!(role, LogRole::Voter(_)));
        let feed = Feed::new(store.clock(), memory.feed);
        let fed = Arc::clone(&feed);
        let on_commit = Box::new(move |committed| fed.push_committed(committed));
        let origin = Origin::start(OriginParts {
            id: rand::random(),
            voters: voters.clone(),
            role: role.as_ref().map(LogRole::parts),
            time,
            clock,
            lease_bytes_max: memory.lease_table(is_voter),
            on_commit,
        });
        let (outbox, incoming) = LogOutbox::open(
            Arc::clone(&store),
            Arc::clone(&feed),
            config.store.outbox_entries_max,
            config.store.outbox_size_max,
        )
        .await?;
        let copies = (shards, NodeCopies::new(role.as_ref(), Arc::clone(&store), copy_settings(setup)));
        let is_first = config.cluster.voters.iter().eq([&name]) && !driver.membership().borrow().is_stored();
        let founding_id = (handshake.watch_founding_id(), is_first.then(|| FoundingId(handshake.disk_id().0)));
        let engine = Arc::new(Engine::new(origin, copies, feed, outbox, founding_id, config.timeouts.propose));
        store.attach(engine.clone());
        let peers = LogPeers {
            name: name.clone(),
            voters: voters.clone(),
            engine: Arc::clone(&engine),
            shards: Arc::clone(&roles.shards),
            network: PeerStreams(Arc::clone(&roles.transport)),
        };
        let (scrubs, scrubber) = Scrubs::new(scrub_config(config), Arc::clone(&store), Box::new(peers));
        tasks.spawn(scrubber);
        let checksums_note = Arc::clone(&roles.checksums_note);
        let (role, (failed, failure)) = (Arc::new(CurrentRole::new(role)), watch::channel(None));
        let (current, of_role) = (Arc::clone(&role), Arc::clone(&engine));
        let ((recoveries, mut orders), stopping) = (mpsc::channel(1), roles.stopping.clone());
        let (progress, conversion) = watch::channel(String::new());
        let converting = earlier.map(|earlier| (earlier, progress, recoveries.clone()));
        tasks.spawn(async move {
            let running = async {
                if let Some((earlier, progress, recoveries)) = converting {
                    let first_role = Box::pin(earlier.convert(
                        &roles,
                        (&of_role, handshake),
                        progress.clone(),
                        (&recoveries, &mut orders),
                    ));
                    roles.begin(current.lock().await, &of_role, first_role).await?;
                }
                roles.follow(&current, (&of_role, &driver), orders).await
            };
            let Err(why) = running.await;
            failed.send_replace(Some(why));
        });
        tasks.spawn(engine.clone().run_outbox(incoming));
        Ok(Self {
            store,
            engine,
            scrubs,
            checksums_note,
            name,
            voters,
            role,
            recoveries,
            stopping,
            failure,
            conversion,
            _tasks: tasks,
        })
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

    pub(super) fn health(&self) -> Result<(), String> {
        // A node that gains or loses its vote serves like an observer meanwhile.
        let stays_voter = |voters: &Voters| voters.old.contains(&self.name) && voters.new.contains(&self.name);
        if stays_voter(&self.voters.borrow()) && !self.engine.replica().is_some_and(|replica| replica.votes()) {
            return Err("this voter's disk has no vote in the log yet".to_owned());
        }
        if !self.engine.has_leader() {
            return Err("no leader of the log is in reach".to_owned());
        }
        if self.engine.has_caught_up_once() { Ok(()) } else { Err("this voter is catching up with the log".to_owned()) }
    }

    /// For the node's status.
    pub(super) fn notes(&self) -> impl Iterator<Item = String> {
        self.engine.notes().chain(self.checksums_note.get().cloned())
    }

    /// Waits until this node can take no further part, and says why.
    pub(super) async fn failed(&self) -> String {
        let why = self.failure.clone().wait_for(Option::is_some).await.ok().and_then(|why| why.clone());
        why.unwrap_or_else(|| "the log's task has ended; its panic is in the log above".to_owned())
    }

    /// The `driver` decides whether a majority is lost. It knows nothing of the clients' files.
    pub(super) async fn recover(&self, driver: &QuorumReplicator) -> Result<(), ChangeError> {
        let has_lost_last_file = match self.engine.replica() {
            Some(replica) => replica.has_lost_last_file(),
            None if self.engine.is_converting() && self.voters.borrow().contains(&self.name) => false,
            None => return Err(ChangeError::NotLost("this node is an observer; ask a voter")),
        };
        let log = LogRecovery { orders: self.recoveries.clone(), has_lost_last_file };
        driver.recover_with(Some(log)).await
    }

    /// Prepares to stop.
    pub(super) async fn hand_over(&self) {
        if let Some(replica) = self.engine.replica() {
            replica.hand_over().await;
        }
    }

    pub(super) async fn close(&self) {
        self.stopping.cancel();
        let role = self.role.lock().await.take();
        OptionFuture::from(role.as_ref().map(LogRole::close)).await;
        if let Err(error) = self.store.close().await {
            tracing::warn!(%error, "closing the shards; the next start replays the log");
        }
    }
}
