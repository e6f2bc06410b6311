//! The harness for tests of complete drivers.
//!
//! A `Node` is a driver with a real journal and real shard files, on the in-memory network. A `Cluster` is several of them, by default the
//! voters a, b and c at indexes 0, 1 and 2. There is no gossip: tests dial and cut connections explicitly. Most use one shard, `shard()`.
//!
//! Tests run on a paused clock (`paused.rs`). The few that ask for threads have real time and real syncs, and wait for events alone.

mod basics;
mod catch_up;
mod changes;
mod checks;
mod departures;
mod expiry;
mod faults;
mod founding;
mod heavy;
mod latency;
mod leases;
mod lost;
mod new_voter_reads;
mod outbox;
mod pages;
mod patches;
pub(crate) mod paused;
mod placement;
mod protocol_level;
mod recent_changes;
mod repair;
mod restarted_copies;
mod scripted;
mod scrub;
mod snapshots;
mod time;
mod tombstones;
mod transactions;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tempfile::TempDir;

use super::*;
use crate::clock::{Clock, HybridClock, Now, OsClock};
use crate::cluster::hello::{LocalNode, PROTOCOL_VERSIONS, Versions};
use crate::disk::{Disk, OsDisk};
use crate::memory::MemoryBounds;
use crate::replication::journal::{Durability, Journal, JournalConfig};
use crate::replication::outbox::OutboxBounds;
use crate::replication::peer_protocol::{BatchHeader, PeerBatch, PeerMessage};
use crate::replication::register::{Address, Entry, Lineage, LocalWrite, Lsn, Record};
use crate::replication::wire;
use crate::store::update::{Change, Condition, Op, Outcome, Row, Update, Verdict};
use crate::store::{Frame, Shard, Store, StoreConfig, StoredRow, feed};
use crate::transport::memory::{MemoryTransport, MessageOutcome, Network, NetworkModel};
use crate::transport::{Call, Event, Lane, Transport};
use crate::types::{Ballot, Key, Value};

const NAMES: [&str; 3] = ["a", "b", "c"];
/// Small bounds, so that a test can fill the outbox.
const OUTBOX: OutboxBounds = OutboxBounds { entries_max: 100, bytes_max: 1 << 20 };
/// The timeout after which a test fails.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The time within which something counts as immediate on the paused clock: many round trips and syncs, but less than any node's timeout.
const AT_ONCE: Duration = Duration::from_millis(100);
/// The default grace period of tombstones in these tests.
const GRACE: Duration = Duration::from_secs(60 * 60);

fn node(name: &str) -> NodeId {
    NodeId::parse(name).unwrap()
}

/// Opens the journal of a node that is not running, so that a test can add entries. A new journal gets the arbitrary disk id 7.
fn journal_at(dir: &Path) -> Journal {
    let config = JournalConfig { segment_bytes: 1 << 20, durability: Durability::Os, ..JournalConfig::at(dir) };
    Journal::open(config, 7).unwrap().0
}

fn shard() -> ShardId {
    ShardId::parse("acme", "orders").unwrap()
}

fn key(name: &str) -> Key {
    Key::parse(name).unwrap()
}

fn other_shard() -> ShardId {
    ShardId::parse("acme", "other").unwrap()
}

/// The address of this key in the tests' usual shard.
fn address_of(name: &str) -> Address {
    Address { shard: shard(), key: key(name) }
}

fn now() -> i64 {
    paused::clock().now().wall
}

fn record(ballot: Ballot, value: impl Into<Value>) -> Record {
    Record { ballot, upd: ballot, op: Op::Put(value.into()), lineage: Lineage::default() }
}

/// A frame to commit directly to a store, bypassing its driver.
fn frame(name: &str, op: Op, upd: Ballot) -> Frame {
    Frame { shard: shard(), seq: 1, key: key(name), op, upd, ballot: upd }
}

/// A batch as a node of this release sends it.
fn encode_batch(epoch: u64, wall: i64, messages: impl IntoIterator<Item = PeerMessage>) -> Bytes {
    PeerBatch::new(BatchHeader { epoch, wall, correction: 0 }, messages).encode(Vec::new()).unwrap()
}

fn encode_call(message: &PeerMessage) -> Bytes {
    message.encode_call().unwrap().into()
}

/// `None` if the bytes are no call.
fn decode_call(bytes: &Bytes) -> Option<PeerMessage> {
    PeerMessage::decode_call(&mut bytes.clone()).ok()
}

/// The test's clock, with a wall clock that can be set by hand.
#[derive(Debug)]
struct SettableClock {
    os: Arc<dyn Clock>,
    skew_nanos: AtomicI64,
}

impl SettableClock {
    /// Sets the wall clock this many seconds ahead of the true time.
    fn set_skew_seconds(&self, seconds: i64) {
        self.skew_nanos.store(seconds * 1_000_000_000, Ordering::Relaxed);
    }
}

impl Clock for SettableClock {
    fn now(&self) -> Now {
        let now = self.os.now();
        Now { wall: now.wall + self.skew_nanos.load(Ordering::Relaxed), ..now }
    }
}

/// Delays every message and every packet by this long.
struct Latency(Duration);

impl NetworkModel for Latency {
    fn message(&self, _: &NodeId, _: &NodeId, _: Lane, _: usize) -> MessageOutcome {
        MessageOutcome::Arrives(self.0)
    }

    fn packet(&self, _: &NodeId, _: &NodeId) -> Option<Duration> {
        Some(self.0)
    }
}

/// Delays each message in proportion to its size.
struct Bandwidth {
    bytes_per_second: u32,
}

impl NetworkModel for Bandwidth {
    fn message(&self, _: &NodeId, _: &NodeId, _: Lane, bytes: usize) -> MessageOutcome {
        MessageOutcome::Arrives(Duration::from_secs(bytes as u64) / self.bytes_per_second)
    }
}

/// The options with which a node is started.
#[derive(Clone, Copy)]
struct NodeOptions<'a> {
    /// The voters of epoch 1. Empty for a node that has to learn them from its peers.
    voters: &'a [&'a str],
    /// The replication factor. `None` puts every shard on all voters.
    factor: Option<usize>,
    /// How long tombstones are kept.
    grace: Duration,
    /// How long it keeps a copy that nobody uses.
    unused_drop_after: Duration,
    /// The size above which it uses a shard without a copy.
    copy_size_max: Option<u64>,
    /// How many seconds its wall clock is ahead.
    skew_seconds: i64,
    /// The node's disk, for a test that stalls it.
    disk: Option<&'a Arc<dyn Disk>>,
    /// The protocol versions that it announces in the handshake.
    versions: Versions,
    memory: MemoryBounds,
}

impl Default for NodeOptions<'_> {
    fn default() -> Self {
        Self {
            voters: &NAMES,
            factor: None,
            grace: GRACE,
            unused_drop_after: GRACE,
            copy_size_max: None,
            skew_seconds: 0,
            disk: None,
            versions: PROTOCOL_VERSIONS,
            memory: MemoryBounds::UNLIMITED,
        }
    }
}

struct Node {
    store: Arc<Store>,
    replicator: Arc<QuorumReplicator>,
    transport: Arc<MemoryTransport>,
    clock: Arc<SettableClock>,
}

impl Node {
    async fn start(network: &Arc<Network>, dir: &Path, name: &str, voters: &[&str]) -> Self {
        Self::start_as(network, dir, name, NodeOptions { voters, ..NodeOptions::default() }).await
    }

    /// Starts a node that is the only voter, without waiting until it is ready.
    async fn start_alone(dir: &Path) -> Self {
        Self::start(&Network::new(), dir, "a", &["a"]).await
    }

    async fn ready_alone(dir: &Path) -> Self {
        let only = Self::start_alone(dir).await;
        only.wait_ready().await;
        only
    }

    async fn start_as(network: &Arc<Network>, dir: &Path, name: &str, opts: NodeOptions<'_>) -> Self {
        Self::start_intercepted(network, dir, name, opts, |events| events).await
    }

    /// Starts a node whose transport events pass through `events`.
    async fn start_intercepted(
        network: &Arc<Network>,
        dir: &Path,
        name: &str,
        opts: NodeOptions<'_>,
        events: impl FnOnce(mpsc::Receiver<Event>) -> mpsc::Receiver<Event>,
    ) -> Self {
        let NodeOptions { voters, factor, grace, unused_drop_after, skew_seconds, disk, versions, memory, .. } = opts;
        let clock = Arc::new(SettableClock { os: paused::clock(), skew_nanos: AtomicI64::new(0) });
        clock.set_skew_seconds(skew_seconds);
        // Open the journal, with small segments so that tests see them rotate, and the store.
        let segment_bytes = 64 * 1024;
        let may_start_over = voters.len() > 1;
        let disk = disk.map_or_else(paused::disk, Arc::clone);
        let config = JournalConfig { segment_bytes, may_start_over, disk: disk.clone(), ..JournalConfig::at(dir) };
        let (journal, recovered) = Journal::open(config, rand::random()).unwrap();
        let store =
            Store::without_evictor(StoreConfig { disk, ..StoreConfig::at(dir) }, clock.clone(), memory).unwrap();
        // The initial configuration counts only if none is stored on disk.
        let first = match voters {
            [] => Membership::unknown(),
            voters => Membership::epoch_one(voters.iter().map(|name| node(name)).collect()).unwrap(),
        };
        let first = if voters.is_empty() { first } else { first.with_replication_factor(factor).unwrap() };
        let installed = InstalledMembership::read(&store, &recovered, first).await.unwrap();
        // Join the in-memory network, and start the driver.
        let local = LocalNode {
            versions,
            cluster: "test".to_owned(),
            node: node(name),
            membership: installed.membership.clone(),
        };
        let ceiling = recovered.restored.ceiling;
        let handshake = NodeHandshake::new(local, journal.header(), ceiling, rand::random(), clock.clone());
        let handshake = Arc::new(handshake);
        let (transport, inbox) = network.join(node(name), handshake.clone());
        let config = QuorumConfig {
            waits_for_log: false,
            node: node(name),
            max_skew: Duration::from_secs(10),
            ceiling_lead: Duration::from_millis(100),
            propose_timeout: Duration::from_secs(5),
            value_bytes_max: 1 << 20,
            outbox: OUTBOX,
            tombstone_grace: grace,
            scrub: ScrubConfig { every: Duration::ZERO, rate_bytes: 1 << 30 },
            unused_drop_after,
            seed: 1,
        };
        let foundations = DriverParts {
            clock: clock.clone(),
            greeter: handshake,
            manager: store.clone(),
            transport: transport.clone(),
            events: events(inbox.events),
            calls: inbox.calls,
            journal,
            recovered,
            installed,
        };
        let copy_limit = CopyLimit::new(opts.copy_size_max, |_| false);
        let replicator = QuorumReplicator::start_with_copy_limit(config, foundations, copy_limit).await.unwrap();
        Self { store, replicator, transport, clock }
    }

    async fn stop(self) {
        self.close().await.unwrap();
    }

    async fn close(&self) -> Result<(), crate::store::Error> {
        self.replicator.close().await;
        self.transport.close().await;
        paused::wait_for_writer().await;
        self.store.close().await
    }

    fn dial<'a>(&self, others: impl IntoIterator<Item = &'a Self>) {
        others.into_iter().for_each(|other| self.transport.dial(other.transport.local_addr()));
    }

    async fn update(&self, name: &str, update: Update) -> Decision {
        self.update_in(shard(), name, update).await
    }

    async fn update_in(&self, shard: ShardId, name: &str, update: Update) -> Decision {
        // A disk that many tests share may stall for seconds.
        let timeout = Some(TEST_TIMEOUT);
        self.replicator.propose(Proposal { shard, key: key(name), update, timeout }).await
    }

    /// Runs an update through a quorum, and panics unless it is accepted.
    async fn update_ok(&self, name: &str, update: Update) -> Outcome {
        match self.update(name, update.clone()).await {
            Decision::Accept(outcome) => outcome,
            other => panic!("{name}: {update:?} came to {other:?}"),
        }
    }

    /// A local read. Fetches a copy of the shard first if the node has none.
    async fn read_local(&self, name: &str) -> Option<Row> {
        if !self.replicator.has_copy(&shard()) {
            self.replicator.fetch_copy(&shard()).await.unwrap();
        }
        self.open_shard().await.read(&key(name)).unwrap()
    }

    /// The key's committed row in this node's store, even a tombstone. Unlike `read_local`, it does not fetch a copy.
    async fn stored(&self, name: &str) -> Option<StoredRow> {
        self.open_shard().await.stored(&key(name)).unwrap()
    }

    /// Waits until a local read of the key returns this value.
    async fn wait_for_value(&self, name: &str, value: &str) {
        let value = Value::from(value.as_bytes().to_vec());
        wait_until(&format!("{name} = {value:?}"), async || {
            self.read_local(name).await.is_some_and(|row| row.value == value)
        })
        .await;
    }

    /// Waits for a matching status. `what` describes it if the wait times out.
    async fn wait_for_status(&self, what: &str, condition: impl Fn(&QuorumStatus) -> bool) {
        let mut status = self.replicator.watch();
        let seen = tokio::time::timeout(TEST_TIMEOUT, status.wait_for(condition)).await;
        assert!(matches!(seen, Ok(Ok(_))), "never {what}: {:?}", self.replicator.status());
    }

    async fn wait_ready(&self) {
        self.wait_for_status("ready", |status| status.ready().is_ok()).await;
    }

    /// Waits until the node is *fenced*: its disk has failed or lost data, and must not vote.
    async fn wait_fenced(&self) {
        self.wait_for_status("fenced", |status| status.barred.is_some()).await;
    }

    /// Waits until exactly this many voters are connected, counting this node.
    async fn wait_reachable(&self, voters: usize) {
        self.wait_for_status(&format!("{voters} voters are reachable"), |status| status.reachable == voters).await;
    }

    /// Waits until the node has found the same rows on every peer.
    async fn wait_in_sync(&self) {
        self.wait_for_status("in sync", is_in_sync).await;
    }

    /// Waits until the node has installed a matching configuration.
    async fn wait_for_config(&self, condition: impl Fn(&Membership) -> bool) -> Membership {
        let mut membership = self.replicator.membership();
        if let Ok(Ok(seen)) = tokio::time::timeout(TEST_TIMEOUT, membership.wait_for(condition)).await {
            return seen.clone();
        }
        let (status, change) = (self.replicator.status(), self.replicator.change_status());
        panic!("never such a configuration: {:?} {status:?} {change:?}", *membership.borrow());
    }

    /// Waits for a configuration of this epoch or a later one in which no change is under way.
    async fn wait_for_epoch(&self, epoch: u64) {
        self.wait_for_config(|membership| membership.epoch() >= epoch && !membership.is_joint()).await;
    }

    /// The tests' usual shard, `shard()`, in this node's store.
    async fn open_shard(&self) -> Arc<Shard> {
        self.store.get(&shard()).await.unwrap()
    }

    fn watch(&self, prefix: &str) -> feed::Watch {
        self.store.feed().watch(&shard(), vec![prefix.to_owned()], None, Arc::default()).unwrap()
    }
}

fn is_in_sync(status: &QuorumStatus) -> bool {
    status.peers.iter().all(|peer| peer.in_step)
}

/// Polls until the condition holds.
async fn wait_until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let waited = tokio::time::timeout(TEST_TIMEOUT, async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
    assert!(waited.await.is_ok(), "never came true: {what}");
}

struct Cluster {
    network: Arc<Network>,
    opts: NodeOptions<'static>,
    dirs: Vec<TempDir>,
    nodes: Vec<Node>,
}

impl Cluster {
    async fn start() -> Self {
        Self::start_on(Network::new()).await
    }

    async fn start_on(network: Arc<Network>) -> Self {
        Self::start_unconnected(network, NodeOptions::default()).await.connected().await
    }

    /// Starts a cluster whose messages take this long, so that a test can act between the phases of a round.
    async fn start_with_latency_ms(millis: u64) -> Self {
        Self::start_on(Network::with_model(Arc::new(Latency(Duration::from_millis(millis))))).await
    }

    /// Starts a cluster that garbage-collects tombstones after `grace`.
    async fn start_with_grace(grace: Duration) -> Self {
        Self::start_unconnected(Network::new(), NodeOptions { grace, ..NodeOptions::default() }).await.connected().await
    }

    /// Starts the initial voters without connecting them.
    async fn start_unconnected(network: Arc<Network>, opts: NodeOptions<'static>) -> Self {
        let dirs: Vec<_> = opts.voters.iter().map(|_| tempfile::tempdir().unwrap()).collect();
        let mut nodes = Vec::new();
        for (name, dir) in opts.voters.iter().zip(&dirs) {
            nodes.push(Node::start_as(&network, dir.path(), name, opts).await);
        }
        Self { network, opts, dirs, nodes }
    }

    async fn connected(self) -> Self {
        self.dial();
        for node in &self.nodes {
            node.wait_ready().await;
            // Two nodes are enough to be ready, but a connection must exist before a test cuts it.
            node.wait_reachable(self.nodes.len()).await;
        }
        self
    }

    /// Each of the first voters dials every other node.
    fn dial(&self) {
        (0..self.opts.voters.len()).for_each(|n| self.nodes[n].dial(self.all_but(n)));
    }

    fn all_but(&self, n: usize) -> impl Iterator<Item = &Node> {
        self.nodes[..n].iter().chain(&self.nodes[n + 1..])
    }

    fn cut(&self, one: &str, other: &str) {
        self.network.cut(&node(one), &node(other));
    }

    fn heal(&self, one: &str, other: &str) {
        self.network.heal(&node(one), &node(other));
    }

    /// Cuts the links between the initial voter with this index and the other initial voters.
    fn isolate(&self, n: usize) {
        let name = self.opts.voters[n];
        self.opts.voters.iter().filter(|other| **other != name).for_each(|other| self.cut(name, other));
    }

    fn rejoin(&self, n: usize) {
        let name = self.opts.voters[n];
        self.opts.voters.iter().filter(|other| **other != name).for_each(|other| self.heal(name, other));
    }

    async fn wait_for_value_everywhere(&self, name: &str, value: &str) {
        for node in &self.nodes {
            node.wait_for_value(name, value).await;
        }
    }

    /// Writes the value on the first node, and waits until all nodes have it.
    async fn put_everywhere(&self, name: &str, value: &str) -> Row {
        let row = self.nodes[0].update_ok(name, put(value)).await.after.unwrap();
        self.wait_for_value_everywhere(name, value).await;
        row
    }

    async fn restart(&mut self, n: usize) {
        self.restart_with_skew(n, 0).await;
    }

    /// Restarts node `n` with its clock this many seconds ahead.
    async fn restart_with_skew(&mut self, n: usize, seconds: i64) {
        self.stop(n).await;
        self.start_with_skew(n, seconds).await;
    }

    /// Restarts node `n`, and calls `meanwhile` with its data directory while it is stopped.
    async fn restart_after(&mut self, n: usize, meanwhile: impl FnOnce(&Path)) {
        self.stop(n).await;
        meanwhile(self.dirs[n].path());
        self.start_node(n).await;
    }

    /// Stops all nodes, and starts them again with their clocks this many seconds ahead.
    async fn restart_all(&mut self, seconds: i64) {
        self.stop_all().await;
        for n in 0..NAMES.len() {
            self.start_with_skew(n, seconds).await;
        }
        for node in &self.nodes {
            node.wait_reachable(NAMES.len()).await;
        }
    }

    async fn stop_all(&mut self) {
        for n in 0..self.opts.voters.len() {
            self.stop(n).await;
        }
    }

    /// Stops node `n`. An unconnected placeholder takes its index, so that the other nodes keep theirs.
    async fn stop(&mut self, n: usize) {
        let (placeholder, name) = (tempfile::tempdir().unwrap(), self.opts.voters[n]);
        let stand_in = Node::start(&Network::new(), placeholder.path(), name, &[name]).await;
        std::mem::replace(&mut self.nodes[n], stand_in).stop().await;
    }

    /// Starts the stopped node `n`.
    async fn start_node(&mut self, n: usize) {
        self.start_with_skew(n, 0).await;
    }

    /// Starts the stopped node `n` with its clock this many seconds ahead.
    async fn start_with_skew(&mut self, n: usize, seconds: i64) {
        let opts = NodeOptions { skew_seconds: seconds, ..self.opts };
        self.nodes[n] = Node::start_as(&self.network, self.dirs[n].path(), opts.voters[n], opts).await;
        self.dial();
    }
}

fn put(value: &str) -> Update {
    Update::put(Value::from(value.as_bytes().to_vec()))
}

/// Waits for clients that increment `n`. The counter must include all accepted increments, and otherwise only some with
/// an unknown outcome. Returns the numbers of accepted and unknown ones.
async fn assert_counted_once(clients: tokio::task::JoinSet<(usize, usize)>, reader: &Node) -> (usize, usize) {
    let (accepted, unknown) =
        clients.join_all().await.into_iter().fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1));
    let read = reader.update_ok("n", Update::read()).await.before.unwrap();
    let sum: usize = std::str::from_utf8(read.value.as_bytes()).unwrap().parse().unwrap();
    assert!((accepted..=accepted + unknown).contains(&sum), "{sum}, {accepted} accepted, {unknown} unknown");
    (accepted, unknown)
}
