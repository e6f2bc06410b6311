//! The harness for tests of one real node, `a` (`RealNode`), whose peers `b` and `c` are scripted by the test, message by message
//! (`ScriptedPeer`). The tests check what the node sends to whom, and how it handles what it receives.
//!
//! Peers talk in two ways. *Messages* are one-way and carry Paxos; the test sends and awaits each one itself. *Calls* are requests with
//! answers, used to compare rows and collect tombstones; a scripted peer answers them automatically, from the data in its `PeerScript`.
//!
//! Whole clusters rarely reach the states that these tests cover, and hide many faults: another node has the data, or a retry succeeds. To
//! check that something has not happened *yet*, a test waits for the answer to a later message, not for some time.
//!
//! A *hello* is the first message of a connection, in which a node describes itself and its disk.

mod first_copies;
mod gc_floors;
mod inconsistent;
mod joining;
mod liveness;
mod majorities;
mod turns;
mod visibility;
mod voter_changes;
mod votes;
mod waits;

use std::cell::Cell;
use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::AtomicBool;

use parking_lot::Mutex;

use super::paused::PausedDisk;
use super::*;
use crate::cluster::change::VoterChange;
use crate::cluster::hello::Hello;
use crate::cluster::memory::{LastSeenDisk, PeerDiskRecords};
use crate::replication::peer_protocol::ChangesRequest;
use crate::replication::quorum::catch_up::recent::{ChangesAnswer, ChangesHead};
use crate::replication::quorum::voters::installed::configuration_address;
use crate::replication::register::{Body, Message};
use crate::replication::wire::{Answer, Refused};
use crate::store::digest::{Digest, Sum, bucket_of};
use crate::types::{Slot, StorageId};

/// The indexes, and slots, of the scripted peers. The real node has index 0. A node's disk id is its index plus one.
const B: usize = 1;
const C: usize = 2;
/// The index of `d`, which is no member in `epoch_one()`.
const D: usize = 3;

/// The id of the real node's disk.
const REAL_NODE_DISK: StorageId = StorageId(1);
/// A disk id that no node of these tests has.
const UNKNOWN_DISK: StorageId = StorageId(9);
/// The process id in a scripted peer's hello. Any number would do.
const PROCESS_ID: u64 = 7;
/// The ballot of the stored configuration. It is lower than every `old_ballot`.
const CONFIGURATION_BALLOT: Ballot = Ballot(1 << 12);

/// The configuration of epoch 1, with the disks of `a`, `b` and `c`.
fn epoch_one() -> Membership {
    let disk =
        |member: &NodeId| NAMES.iter().position(|name| *name == member.as_str()).map(|n| StorageId(n as u64 + 1));
    let founded = Membership::epoch_one(NAMES.map(node).to_vec()).unwrap().with_disks(disk);
    founded.with_protocol_level_at_least(ProtocolLevel::STREAMS)
}

/// The configuration of epoch 2, in which `d` gets a vote. It is *joint*: decisions need a majority of the old voters and of the new.
fn joint_epoch_two() -> Membership {
    let with_observer_d = epoch_one().register(&node("d"), StorageId(4)).unwrap().unwrap();
    with_observer_d.begin(&VoterChange::Add(node("d"))).unwrap().unwrap()
}

/// The two configurations that take `epoch_one()` to one replica of each shard, and the shards that only `b` keeps then.
fn change_to_one_replica() -> ([Membership; 2], impl Iterator<Item = ShardId>) {
    let joint = epoch_one().begin(&VoterChange::Factor(Some(1))).unwrap().unwrap();
    let last = joint.finish().unwrap();
    let shards = (0..).map(|n| ShardId::parse("acme", &format!("s{n}")).unwrap());
    ([joint, last.clone()], shards.filter(move |shard| last.old_replicas(shard).contains(&B)))
}

/// A ballot from long ago. Ballots are timestamps in nanoseconds, with other fields in their low bits. These are ordered by `n`.
fn old_ballot(n: i64) -> Ballot {
    Ballot(n << 20)
}

/// A plain `Prepare`, from a sender that holds no version of the key.
fn prepare(ballot: Ballot) -> Body {
    Body::Prepare { ballot, holds: None }
}

/// A plain `Accept`, which asks for no promise for a next round.
fn accept(record: Record) -> Body {
    Body::Accept { record, next: None }
}

/// The real node, `a`.
struct RealNode {
    dir: TempDir,
    network: Arc<Network>,
    node: Node,
    membership: Membership,
}

impl RealNode {
    /// Starts on a new disk whose journal holds `membership` and `entries`. `peers` is what the node remembers of its peers' disks.
    async fn start_as(
        membership: Membership,
        entries: Vec<Entry>,
        peers: PeerDiskRecords,
        opts: NodeOptions<'_>,
    ) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let config = JournalConfig { segment_bytes: 64 * 1024, ..JournalConfig::at(dir.path()) };
        let (mut journal, _) = Journal::open(config, REAL_NODE_DISK.0).unwrap();
        journal.header_mut().set_peers(peers).unwrap();
        // Mark the disk as caught up, and journal the configuration as chosen, as if the node had long been a member.
        journal.header_mut().set_caught_up(membership.epoch()).unwrap();
        let configuration = Entry::Chosen(configuration_address(), record(CONFIGURATION_BALLOT, membership.encode()));
        journal.append(&std::iter::once(configuration).chain(entries).collect::<Vec<_>>(), Lsn(1)).unwrap();
        drop(journal);
        Self::start_on(dir, membership, opts).await
    }

    /// Starts on an existing data directory.
    async fn start_on(dir: TempDir, membership: Membership, opts: NodeOptions<'_>) -> Self {
        let network = Network::new();
        let node = Node::start_as(&network, dir.path(), "a", opts).await;
        Self { dir, network, node, membership }
    }

    async fn start(membership: Membership, entries: Vec<Entry>) -> Self {
        Self::start_as(membership, entries, PeerDiskRecords::default(), NodeOptions::default()).await
    }

    /// Starts in the configuration `epoch_one()`, on a disk whose operations the test can delay.
    async fn start_with_disk(entries: Vec<Entry>) -> (Self, PausedDisk) {
        let disk = PausedDisk::default();
        let shared: Arc<dyn Disk> = Arc::new(disk.clone());
        let opts = NodeOptions { disk: Some(&shared), ..NodeOptions::default() };
        (Self::start_as(epoch_one(), entries, PeerDiskRecords::default(), opts).await, disk)
    }
}

/// What a scripted peer reports when it connects, and the data that it serves.
#[derive(Clone, Default)]
struct PeerScript {
    /// Its hello says that its disk is new.
    is_new: bool,
    /// It fails every call at first.
    fails_calls: bool,
    /// It delays its answers to calls at first.
    is_slow: bool,
    /// What its hello says that it last saw of the real node's disk.
    remembers: Option<LastSeenDisk>,
    /// Its rows, which are all in the tests' usual shard, `shard()`.
    rows: Vec<(Key, Record)>,
    /// The GC floor of that shard.
    floor: Ballot,
    /// The highest ballot that it may have promised, as reported to a new voter that asks.
    ceiling: Ballot,
    /// The disk with which it says that any other node is connected to it.
    connected_disk: Option<StorageId>,
    /// A second shard. It is empty, and the peer says of it that it has not caught up.
    behind_in: Option<ShardId>,
}

/// A peer that says what the test has it say.
struct ScriptedPeer {
    slot: Slot,
    epoch: u64,
    last_ballot: Cell<Ballot>,
    transport: Arc<MemoryTransport>,
    events: mpsc::Receiver<Event>,
    /// Messages that have arrived from the real node, and that the test has not read yet.
    unread: VecDeque<Message>,
    behavior: Arc<PeerBehavior>,
    /// The real node's hello.
    node_hello: Arc<Mutex<Option<Hello>>>,
}

/// How a scripted peer answers the real node's calls, and which calls it got. A test can change it at any time.
#[derive(Default)]
struct PeerBehavior {
    /// What it was asked for.
    requests: Mutex<Vec<PeerMessage>>,
    /// It fails every call until this is cleared.
    fails_calls: AtomicBool,
    /// It delays its answers until this is cleared.
    is_slow: AtomicBool,
    /// Once it has listed its keys twice, it delays its answers until this is cleared.
    pauses_after_second_listing: AtomicBool,
    /// It never answers a request for its keys.
    stalls_listings: AtomicBool,
    /// It loses its file when it is asked for its keys, and has no rows from then on.
    loses_file_at_listing: AtomicBool,
}

impl PeerBehavior {
    async fn answer(self: Arc<Self>, call: Call, script: Arc<PeerScript>) {
        let request = decode_call(&call.request).unwrap();
        // It declines to send a snapshot.
        if matches!(request, PeerMessage::SnapshotRange(_) | PeerMessage::HasAllRows(_)) {
            return drop(call.answers.send(wire::encode(&Answer::Done).unwrap()).await);
        }
        let is_listing = |request: &PeerMessage| matches!(request, PeerMessage::ListVersions(..));
        let asks_for_keys = is_listing(&request);
        let has_lost_file =
            self.loses_file_at_listing.load(Ordering::SeqCst) && (asks_for_keys || self.count_requests(is_listing) > 0);
        let script = if has_lost_file { Arc::default() } else { script };
        let (request, answer) = match request {
            // A scripted peer remembers no changes, so it answers with its digest alone.
            PeerMessage::ListChanges(ChangesRequest { shard: asked, settle, .. }) => {
                let digest = if asked == shard() { script.digest() } else { Digest::new(Ballot::ZERO) };
                let is_behind = script.behind_in.as_ref() == Some(&asked);
                let head = ChangesAnswer::Head(ChangesHead {
                    epoch: 0,
                    checksums: crate::store::recent::Checksums::ByBucket(digest),
                    is_all: true,
                    is_behind,
                    file: None,
                });
                (
                    if settle { PeerMessage::Settle(asked) } else { PeerMessage::Digest(asked) },
                    Some(wire::encode(&head)),
                )
            }
            PeerMessage::CatchUp(_) => return,
            request => {
                let answer = script.answer(&request);
                (request, answer.as_ref().map(wire::encode))
            }
        };
        self.requests.lock().push(request);
        if asks_for_keys && self.stalls_listings.load(Ordering::SeqCst) {
            return call.answers.closed().await;
        }
        let may_pause = !asks_for_keys && self.count_requests(is_listing) >= 2;
        while self.is_slow.load(Ordering::SeqCst)
            || (may_pause && self.pauses_after_second_listing.load(Ordering::SeqCst))
        {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let fails_calls = self.fails_calls.load(Ordering::SeqCst);
        let last = if fails_calls { Answer::Failed("not now".to_owned()) } else { Answer::Done };
        for part in answer.into_iter().chain([wire::encode(&last)]) {
            // The caller may have gone.
            let _ = call.answers.send(part.unwrap()).await;
        }
    }

    /// How many matching requests have arrived.
    fn count_requests(&self, matches: impl Fn(&PeerMessage) -> bool) -> usize {
        self.requests.lock().iter().filter(|request| matches(request)).count()
    }
}

/// A handshake that sends this hello, accepts any peer, and keeps the hello that it received.
struct FixedHello(Hello, Arc<Mutex<Option<Hello>>>);

impl crate::transport::Handshake for FixedHello {
    fn hello(&self, _: &NodeId) -> Bytes {
        Hello { wall: now(), ..self.0.clone() }.encode()
    }

    fn check(&self, _: &NodeId, hello: &[u8]) -> Result<(), String> {
        *self.1.lock() = Some(Hello::decode(hello).unwrap());
        Ok(())
    }
}

impl PeerScript {
    fn digest(&self) -> Digest {
        let mut digest = Digest::new(self.floor);
        for (key, record) in &self.rows {
            let is_live = true;
            digest.add(bucket_of(key.as_str()), Sum::of(key.as_str(), record.upd, is_live));
        }
        digest
    }

    /// The answer to a call, computed from this peer's rows. `None` if the call is only acknowledged.
    fn answer(&self, request: &PeerMessage) -> Option<Answer> {
        let keys_with = |ballot_of: fn(&Record) -> Ballot| {
            Answer::Pairs(self.rows.iter().map(|(key, record)| (key.clone(), ballot_of(record))).collect())
        };
        match request {
            // A comparison asks for a checksum of each shard, a shard's digest, its keys with their versions, and then rows.
            PeerMessage::ListShards => {
                let empty = self.behind_in.clone().map(|second| (second, Digest::new(Ballot::ZERO).summary()));
                Some(Answer::Shards(empty.into_iter().chain([(shard(), self.digest().summary())]).collect()))
            }
            PeerMessage::Digest(asked) if *asked == shard() => Some(Answer::Digest(self.digest())),
            PeerMessage::Digest(_) => Some(Answer::Digest(Digest::new(Ballot::ZERO))),
            PeerMessage::ListVersions(asked, _) if *asked == shard() => Some(keys_with(|record| record.upd)),
            PeerMessage::Rows(..) => Some(Answer::Rows(self.rows.clone())),

            // Before a node gets a slot: "Is a process of that name connected to you?"
            PeerMessage::DiskOf(_) => Some(Answer::Disk(self.connected_disk)),

            // In a change of voters: "Settle your votes from before the joint epoch, and report your ceiling."
            PeerMessage::AwaitOldVotes { .. } => Some(Answer::Ceiling(self.ceiling)),
            // "List your keys with the ballots at which they were last chosen."
            PeerMessage::ListRaisedBallots(asked) if *asked == shard() => Some(keys_with(|record| record.ballot)),
            // "With which old voters have you compared rows?" The answer is none.
            PeerMessage::CaughtUpWith => Some(Answer::Scanned(0, BTreeSet::new())),

            // In a collection of tombstones: "Refuse all ballots up to the new GC floor."
            PeerMessage::RefuseOldBallots(_) => {
                Some(Answer::Refused(Refused { floor: Ballot::ZERO, storage_id: UNKNOWN_DISK }))
            }
            // "Report a digest of your rows up to that floor." The answer is that of no rows.
            PeerMessage::OldRowsDigest(..) => Some(Answer::Digest(Digest::new(Ballot::ZERO))),
            _ => None,
        }
    }
}

impl ScriptedPeer {
    /// Connects as the node with index `n`, which is `B`, `C` or `D`.
    async fn join(real: &RealNode, n: usize) -> Self {
        Self::join_as(real, n, PeerScript::default()).await
    }

    /// Like `join`, for a peer that behaves as `script` says.
    async fn join_as(real: &RealNode, n: usize, script: PeerScript) -> Self {
        let slot = Slot::new(u16::try_from(n).unwrap()).unwrap();
        let (name, epoch) = (node(if n == D { "d" } else { NAMES[n] }), real.membership.epoch());
        let node_hello = Arc::<Mutex<Option<Hello>>>::default();
        let hello = Hello {
            versions: PROTOCOL_VERSIONS,
            cluster: "test".to_owned(),
            node: name.clone(),
            boot: 1,
            slot: Some(slot).filter(|_| n != D),
            epoch,
            voters: real.membership.old_voter_names(),
            replication_factor: real.membership.current_placement().replication_factor,
            wall: 0,
            storage_id: StorageId(n as u64 + 1),
            run: PROCESS_ID,
            ceiling: Ballot(1),
            position: 1,
            is_new: script.is_new,
            remembered: script.remembers,
        };
        let (transport, mut inbox) = real.network.join(name, Arc::new(FixedHello(hello, node_hello.clone())));
        let behavior = Arc::new(PeerBehavior {
            fails_calls: AtomicBool::new(script.fails_calls),
            is_slow: AtomicBool::new(script.is_slow),
            ..PeerBehavior::default()
        });
        // Answer the real node's calls in the background.
        let (script, shared_behavior) = (Arc::new(script), behavior.clone());
        tokio::spawn(async move {
            while let Some(call) = inbox.calls.recv().await {
                tokio::spawn(shared_behavior.clone().answer(call, script.clone()));
            }
        });
        transport.dial(real.node.transport.local_addr());
        let (events, unread) = (inbox.events, VecDeque::new());
        let peer = Self { slot, epoch, last_ballot: Cell::default(), transport, events, unread, behavior, node_hello };
        wait_until("the peer is connected", async || !peer.transport.links().is_empty()).await;
        peer
    }

    /// A fresh ballot of this peer: the current time, and above its last one.
    fn ballot(&self) -> Ballot {
        self.last_ballot.update(|last| Ballot::at(now(), self.slot).max(last.next_of(self.slot)));
        self.last_ballot.get()
    }

    /// Sends the real node one message.
    fn send(&self, address: Address, body: Body) {
        self.send_in_epoch(self.epoch, address, body);
    }

    fn send_in_epoch(&self, epoch: u64, address: Address, body: Body) {
        self.transport
            .send(&node("a"), encode_batch(epoch, now(), [PeerMessage::Key(Message { address, body })]))
            .unwrap();
    }

    /// Sends a `Prepare` with a fresh ballot for the key `name`.
    fn send_prepare(&self, name: &str) {
        self.send(address_of(name), prepare(self.ballot()));
    }

    /// Skips the real node's messages until `matches` returns a value for one. `what` describes it if the wait times out.
    async fn receive<T>(&mut self, what: &str, matches: impl Fn(&Message) -> Option<T>) -> T {
        let received = tokio::time::timeout(TEST_TIMEOUT, async {
            loop {
                while let Some(message) = self.unread.pop_front() {
                    if let Some(found) = matches(&message) {
                        return found;
                    }
                }
                if let Event::Message { message, .. } = self.events.recv().await.unwrap() {
                    self.unread.extend(PeerBatch::decode(&message).unwrap().messages);
                }
            }
        });
        received.await.unwrap_or_else(|_| panic!("timed out waiting for {what}"))
    }

    /// The next answer to a `Prepare` (`Promised`), an `Accept` (`Accepted`) or a `Read` (`Held`), or the next refusal.
    async fn next_answer(&mut self) -> (Key, Body) {
        let matches = |message: &Message| {
            let is_answer = matches!(
                message.body,
                Body::Promised { .. } | Body::Accepted { .. } | Body::Refused { .. } | Body::Held { .. }
            );
            is_answer.then(|| (message.address.key.clone(), message.body.clone()))
        };
        self.receive("an answer", matches).await
    }

    /// Makes the real node vote for this value. Returns the record, which stays undecided until the test commits it.
    async fn obtain_vote(&mut self, name: &str, value: &str) -> Record {
        let record = record(self.ballot(), value.as_bytes().to_vec());
        self.send(address_of(name), accept(record.clone()));
        let answer = self.next_answer().await;
        assert!(matches!(answer.1, Body::Accepted { .. }), "{answer:?}");
        record
    }

    /// Switches to this configuration, and sends it to the real node.
    async fn install_config(&mut self, real: &RealNode, membership: &Membership) {
        self.epoch = membership.epoch();
        let record = record(self.ballot(), membership.encode());
        self.send(configuration_address(), Body::Chosen { record });
        real.node.wait_for_config(|installed| installed == membership).await;
    }

    /// Gives the real node time to handle all earlier requests: sleeps, and then makes a few calls that have no effect.
    async fn let_node_run(&self) {
        // This is longer than a simulated sync. The clock is paused, so the sleep ends only once all other tasks are idle.
        tokio::time::sleep(Duration::from_millis(10)).await;
        // Each call is a round trip through the node's driver. There are several, since a request may need more than one such step.
        for _ in 0..3 {
            self.call(PeerMessage::Settle(other_shard())).await.unwrap();
        }
    }

    /// Makes a request as a peer that compares rows would. Returns an error if it is refused.
    async fn call(&self, request: PeerMessage) -> Result<Vec<Answer>, String> {
        let mut parts = self.transport.call(&node("a"), encode_call(&request)).await.unwrap();
        let mut answers = Vec::new();
        loop {
            let part =
                tokio::time::timeout(TEST_TIMEOUT, parts.recv()).await.expect("no answer").expect("cut off").unwrap();
            match wire::decode(&part).unwrap() {
                Answer::Done => return Ok(answers),
                Answer::Failed(why) => return Err(why),
                answer => answers.push(answer),
            }
        }
    }
}
