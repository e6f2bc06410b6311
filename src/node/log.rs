//! The parts of a member that keeps its shards on the Raft log.
//!
//! The log has the data directory, with its journal and the clients' shards. The driver of `replication::quorum` runs beside it, in a
//! directory of its own, and never sees those shards. It decides who is a member, and keeps the cluster's time.

use std::io;
use std::sync::Arc;

use outrigger_log::{Copies, Network, ObserverCopies, OpenedJournal, Origin, OriginParts, Replica, ReplicaParts, Time};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use crate::api::{CopySettings, Engine, LogOutbox, NodeCopies};
use crate::blocking;
use crate::clock::Clock;
use crate::cluster::identity::FoundingId;
use crate::config::Setup;
use crate::memory::MemoryBounds;
use crate::replication::journal::{self, JournalConfig};
use crate::replication::log::{PeerStreams, StoredShards};
use crate::replication::quorum::{IdleTimer, free_space};
use crate::store::feed::Feed;
use crate::store::{Store, free_space_to_start};
use crate::transport::Transport;
use crate::types::ShardId;

/// How many streams of peers wait to be accepted.
const INCOMING_STREAMS_MAX: usize = 64;

/// The driver writes only the members. Its margin on the disk follows from this too.
pub(super) const DRIVER_SEGMENT_BYTES: u64 = 256 * 1024;

pub(super) struct LogMember {
    /// The clients' shards.
    pub(super) store: Arc<Store>,
    pub(super) engine: Arc<Engine>,
    /// `None` on an observer.
    pub(super) replica: Option<Arc<Replica>>,
    observer_copies: Option<Arc<ObserverCopies>>,
    _tasks: JoinSet<()>,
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
) -> io::Result<OpenedJournal> {
    if config.cluster.voters.is_empty() {
        return Err(io::Error::other("it needs [cluster] voters"));
    }
    if journal.durability != journal::Durability::Fsync {
        return Err(io::Error::other("it needs store.durability = \"fsync\""));
    }
    // Memory holds the entries of two segments, and of at least two more while a snapshot takes long.
    journal.segment_bytes = journal.segment_bytes.min(memory.journal as u64 / 2);
    free_space_to_start(&*journal.disk, &config.node.data_dir);
    blocking::run(move || journal::open_for_log(journal, rand::random())).await?
}

fn copy_settings(Setup { config, copy_size_max, copy_shards, .. }: &Setup) -> CopySettings {
    let named = copy_shards.clone();
    let is_named =
        Box::new(move |shard: &ShardId| shard.is_system() || named.iter().any(|pattern| pattern.matches(shard)));
    CopySettings { bytes_max: *copy_size_max, is_named, unused_drop_after: config.store.unused_drop_after }
}

impl LogMember {
    pub(super) async fn start(
        setup @ Setup { config, .. }: &Setup,
        (journal, segment_bytes): (OpenedJournal, u64),
        store: Arc<Store>,
        (transport, founding_id): (&Arc<dyn Transport>, watch::Receiver<Option<FoundingId>>),
        (time, clock): (Time, Arc<dyn Clock>),
        idle: &IdleTimer,
        memory: &MemoryBounds,
    ) -> io::Result<Self> {
        let (name, voters) = (config.node.name.clone(), config.cluster.voters.to_vec());
        let mut network: Arc<dyn Network> = Arc::new(PeerStreams(Arc::clone(transport)));
        let (lease_bytes_max, mut tasks) = (memory.lease_table(voters.contains(&name)), JoinSet::new());
        store.set_journalled(true);
        store.order_frames_by_ballot();
        store.track_expected_files().await.map_err(io::Error::other)?;
        free_space::reserve_margin(Arc::clone(&store), segment_bytes).await;
        tasks.spawn(free_space::monitor(Arc::clone(&store), idle.clone()));
        tasks.spawn(free_space::shrink(Arc::clone(&store), idle.clone()));
        let (shards, settings) = (Arc::new(StoredShards::new(Arc::clone(&store))), copy_settings(setup));
        let (mut replica, mut observer_copies) = (None, None);
        let (copies, node_copies): (Arc<dyn Copies>, _) = if voters.contains(&name) {
            let (accepted, incoming) = mpsc::channel(INCOMING_STREAMS_MAX);
            transport.accept_streams(accepted);
            let (voters, time, clock) = (voters.clone(), Arc::clone(&time), Arc::clone(&clock));
            let (shards, log_bytes_max) = (shards.clone(), memory.journal + memory.undecided);
            let parts = ReplicaParts {
                name,
                voters,
                journal,
                shards,
                network,
                incoming,
                time,
                clock,
                lease_bytes_max,
                log_bytes_max,
            };
            let started = replica.insert(Arc::new(Replica::start(parts).await?));
            network = Arc::clone(started.network());
            (started.copy().clone(), NodeCopies::of_voter(started.copy().clone(), Arc::clone(&store), settings))
        } else {
            let copies = observer_copies.insert(Arc::new(ObserverCopies::open(journal, shards.clone()).await?));
            (copies.clone(), NodeCopies::of_observer(copies.clone(), Arc::clone(&store), settings))
        };
        let feed = Feed::new(store.clock(), memory.feed);
        let fed = Arc::clone(&feed);
        let on_commit = Box::new(move |committed| fed.push_committed(committed));
        let origin = Origin::start(OriginParts {
            id: rand::random(),
            voters,
            network,
            time,
            clock,
            lease_bytes_max,
            on_commit,
            copies,
        });
        let of_engine = replica.as_ref().map(Arc::downgrade).unwrap_or_default();
        let (outbox, incoming) = LogOutbox::open(
            Arc::clone(&store),
            Arc::clone(&feed),
            config.store.outbox_entries_max,
            config.store.outbox_size_max,
        )
        .await?;
        let engine = Arc::new(Engine::new(
            origin,
            of_engine,
            (shards, node_copies),
            feed,
            outbox,
            founding_id,
            config.timeouts.propose,
        ));
        store.attach(engine.clone());
        tasks.spawn(engine.clone().keep_copies());
        tasks.spawn(engine.clone().run_outbox(incoming));
        Ok(Self { store, engine, replica, observer_copies, _tasks: tasks })
    }

    pub(super) fn health(&self) -> Result<(), String> {
        if self.replica.as_ref().is_some_and(|replica| !replica.votes()) {
            return Err("this voter's disk has no vote in the log yet".to_owned());
        }
        if !self.engine.has_leader() {
            return Err("no leader of the log is in reach".to_owned());
        }
        if self.engine.has_caught_up_once() { Ok(()) } else { Err("this voter is catching up with the log".to_owned()) }
    }

    pub(super) async fn close(&self) {
        if let Some(replica) = &self.replica {
            replica.close().await;
        }
        if let Some(copies) = &self.observer_copies {
            copies.close().await;
        }
        if let Err(error) = self.store.close().await {
            tracing::warn!(%error, "closing the shards; the next start replays the log");
        }
    }
}
