//! A peer that says anything. Two nodes of three are sound, the third is this test: it sends mutated batches, answers
//! what it is asked with mutated answers, and asks mutated questions. The two go on, and keep what they acknowledged.
//!
//! Nobody is promised protection from a peer that lies on purpose. So the test never speaks of the keys that it looks at,
//! and never sends two records under one ballot, at which a node stops voting by design.

use std::collections::HashMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use outrigger::clock::OsClock;
use outrigger::cluster::hello::{Hello, LocalNode, PROTOCOL_VERSIONS};
use outrigger::cluster::membership::Membership;
use outrigger::replication::QuorumReplicator;
use outrigger::replication::journal::{Durability, Journal, JournalConfig};
use outrigger::replication::outbox::OutboxBounds;
use outrigger::replication::quorum::{DriverParts, InstalledMembership, NodeHandshake, QuorumConfig, QuorumStatus};
use outrigger::replication::register::{
    Address, Body, Bundle, BundleBody, BundleMessage, Lineage, Message, Record, Refusal, Vote,
};
use outrigger::replication::wire::{self, Answer, Batch, GcRound};
use outrigger::store::digest::{Buckets, Digest, Sum};
use outrigger::store::replicator::{Decision, Op, Proposal, Replicator};
use outrigger::store::transaction::Transaction;
use outrigger::store::update::{Change, Update};
use outrigger::store::{Manager, StoreConfig};
use outrigger::transport::memory::{MemoryTransport, Network};
use outrigger::transport::{self, Event, Inbox, Transport};
use outrigger::types::{Ballot, Key, NodeId, ShardId, Slot, StorageId, Value};
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::runtime::Runtime;

use crate::fuzz::engine::{Target, fast_dir, hash};
use crate::fuzz::socket::panics;

/// The first byte of a batch that has patches before it.
const PATCHES: u8 = 0xc1;
const TEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Cases between two looks at how the sound nodes are.
const CHECK_EVERY: u32 = 256;
const WORDS: &[&[u8]] = &[
    b"\xd3\x7f\xff\xff\xff\xff\xff\xff\xff",
    b"\xd3\x80\x00\x00\x00\x00\x00\x00\x00",
    b"\xcf\xff\xff\xff\xff\xff\xff\xff\xff",
    b"\x00",
    b"\xff",
    b"\xc0",
    b"\xc3",
    b"\xa0",
    b"\xdd\xff\xff\xff\xff",
    b"\xdf\xff\xff\xff\xff",
    b"\xdb\xff\xff\xff\xff",
    b"\xc6\xff\xff\xff\xff",
    b"\x91",
    b"\x81",
    b"\xa7Prepare",
    b"\xa8Promised",
    b"\xa6Accept",
    b"\xa8Accepted",
    b"\xa7Refused",
    b"\xa4Read",
    b"\xa4Held",
    b"\xa6Commit",
    b"\xa4Pull",
    b"\xa6Chosen",
    b"\xa5Learn",
    b"\xa5Noted",
    b"\xa7Settled",
    b"\xa6Shards",
    b"\xa6Digest",
    b"\xa5Pairs",
    b"\xa4Rows",
    b"\xa4Done",
];

fn node(name: &str) -> NodeId {
    NodeId::parse(name).unwrap()
}

fn membership() -> Membership {
    Membership::epoch_one(["a", "b", "c"].map(node).to_vec()).unwrap()
}

fn hello() -> Hello {
    Hello {
        versions: PROTOCOL_VERSIONS,
        cluster: "fuzz".to_owned(),
        node: node("c"),
        boot: 1,
        slot: Slot::new(2),
        epoch: 1,
        voters: membership().voter_names(),
        replication_factor: None,
        wall: OsClock::shared().now().wall,
        storage_id: StorageId(7),
        run: 7,
        ceiling: Ballot::ZERO,
        position: 0,
        is_new: true,
        remembered: None,
    }
}

fn call(name: &str, content: impl Serialize) -> Vec<u8> {
    [&[PATCHES][..], &wire::encode(&HashMap::from([(name, content)])).unwrap()].concat()
}

/// One of each thing that a peer may say.
fn seeds() -> Vec<Vec<u8>> {
    let address = || Address { shard: ShardId::parse("hostile", "x").unwrap(), key: Key::parse("k").unwrap() };
    let (ballot, next) = (Ballot(1_000_000), Some(Ballot(2_000_000)));
    let record = |ballot| Record { ballot, upd: ballot, op: Op::Put("v".into()), lineage: Lineage::default() };
    let vote = || Vote::Record { ballot, upd: ballot, op: Some(Op::Del), lineage: Lineage::default(), chosen: true };
    let bodies = [
        Body::Prepare { ballot, holds: Some(ballot) },
        Body::Promised { ballot, vote: vote() },
        Body::Promised { ballot, vote: Vote::Absent(Ballot::ZERO) },
        Body::Accept { record: record(ballot), next },
        Body::Accepted { ballot, granted: true },
        Body::Refused { ballot, above: ballot, why: Refusal::Outbid },
        Body::Read { round: ballot, holds: None },
        Body::Held { round: ballot, vote: vote() },
        Body::Commit { ballot },
        Body::Pull { ballot },
        Body::Chosen { record: record(ballot) },
    ];
    let message = |body| Message { address: address(), body };
    let batch = |messages, bundles| {
        wire::encode(&Batch { epoch: 1, wall: 1_000, correction: 0, messages, bundles }).unwrap().to_vec()
    };
    let mut seeds: Vec<_> = bodies.iter().map(|body| batch(vec![message(body.clone())], Vec::new())).collect();
    seeds.push(batch(bodies.into_iter().map(message).collect(), Vec::new()));
    let Address { shard, key } = address();
    let of_several = |body| batch(Vec::new(), vec![BundleMessage { shard: shard.clone(), body }]);
    seeds.extend(bundles(&shard).into_iter().map(of_several));
    let wanted = json!({"e": 1, "t": [1, 1], "w": [shard, [[key, 0, 0]]]});
    let notice = json!({"n": 2, "r": [7, 8], "g": wanted});
    let leases =
        [json!({"LeaseRequest": [1, wanted]}), json!({"LeaseNotice": [1, notice]}), json!({"LeaseConfirm": [1, 2]})];
    seeds
        .extend(leases.map(|lease| [wire::encode(&[lease]).unwrap().to_vec(), batch(Vec::new(), Vec::new())].concat()));
    let round = GcRound { shard: shard.clone(), floor: Ballot(0xfff), epoch: 1 };
    seeds.extend([
        call("RefuseOldBallots", &round),
        call("OldRowsDigest", (&round, Ballot::ZERO)),
        call("RaiseGcFloor", (&round, StorageId(7))),
        call("DiskOf", node("a")),
        call("Digest", &shard),
        call("ListVersions", (&shard, [0, 1, 1023].into_iter().collect::<Buckets>())),
        call("Rows", (&shard, [&key, &key].to_vec())),
    ]);
    let mut digest = Digest::new(Ballot::ZERO);
    digest.add(7, Sum { live: u64::MAX, dead: 1 });
    let answers = [
        Answer::Shards(vec![(shard, digest.summary())]),
        Answer::Digest(digest),
        Answer::Pairs(vec![(key.clone(), ballot)]),
        Answer::Rows(vec![(key, record(ballot))]),
        Answer::Disk(Some(StorageId(7))),
        Answer::Done,
        Answer::Failed("why".to_owned()),
    ];
    seeds.extend(answers.iter().map(|answer| wire::encode(answer).unwrap().to_vec()));
    seeds.push(hello().encode().to_vec());
    seeds
}

/// One of each thing that a peer may say of several keys.
fn bundles(shard: &ShardId) -> Vec<BundleBody> {
    let (ballot, keys) = (Ballot(1_000_000), ["k", "l"].map(|key| Key::parse(key).unwrap()).to_vec());
    let record = Record { ballot, upd: ballot, op: Op::Put("v".into()), lineage: Lineage::default() };
    let records = keys.iter().map(|key| (key.clone(), record.clone())).collect();
    let bundle = Bundle { shard: shard.clone(), id: ballot, ballot, records };
    let votes = vec![Vote::Absent(Ballot::ZERO); 2];
    vec![
        BundleBody::Read { round: ballot, keys: keys.clone() },
        BundleBody::Held { round: ballot, votes: votes.clone() },
        BundleBody::Prepare { ballot, keys },
        BundleBody::Promised { ballot, votes, bundles: vec![(bundle.clone(), true)] },
        // A conditional Accept.
        BundleBody::Promised { ballot, votes: Vec::new(), bundles: vec![(bundle.clone(), false)] },
        BundleBody::Accept(bundle.clone()),
        BundleBody::Accepted(ballot),
        BundleBody::Learn(bundle.clone()),
        BundleBody::Noted(ballot),
        BundleBody::Refused { ballot, above: ballot, why: Refusal::Outbid },
        BundleBody::Settled(ballot),
        BundleBody::Chosen(bundle),
    ]
}

struct Sound {
    dir: tempfile::TempDir,
    manager: Arc<Manager>,
    replicator: Arc<QuorumReplicator>,
    transport: Arc<MemoryTransport>,
}

impl Sound {
    async fn start(network: &Arc<Network>, name: &str) -> Self {
        let (clock, dir) = (OsClock::shared(), fast_dir());
        let data_dir = dir.path().to_owned();
        let config =
            JournalConfig { segment_bytes: 64 * 1024, durability: Durability::Os, ..JournalConfig::at(data_dir) };
        let (journal, recovered) = Journal::open(config, rand::random()).unwrap();
        let manager = Manager::with_config(StoreConfig::at(dir.path()), clock.clone()).unwrap();
        let installed = InstalledMembership::read(&manager, &recovered, membership()).await.unwrap();
        let local = LocalNode {
            versions: PROTOCOL_VERSIONS,
            cluster: "fuzz".to_owned(),
            node: node(name),
            membership: membership(),
        };
        let ceiling = recovered.restored.ceiling;
        let handshake = NodeHandshake::new(local, journal.header(), ceiling, rand::random(), clock.clone());
        let handshake = Arc::new(handshake);
        let (transport, Inbox { events, calls, .. }) = network.join(node(name), handshake.clone());
        let config = QuorumConfig {
            waits_for_log: false,
            node: node(name),
            max_skew: Duration::from_secs(10),
            ceiling_lead: Duration::from_millis(100),
            propose_timeout: TEST_TIMEOUT,
            value_bytes_max: 1 << 20,
            outbox: OutboxBounds::default(),
            tombstone_grace: Duration::from_secs(3600),
            scrub: outrigger::replication::quorum::ScrubConfig { every: Duration::ZERO, rate_bytes: 1 << 20 },
            unused_drop_after: Duration::from_secs(3600),
            seed: 1,
        };
        let (manager_too, transport_too) = (manager.clone(), transport.clone());
        let foundations =
            DriverParts { clock, greeter: handshake, manager, transport, events, calls, journal, recovered, installed };
        let replicator = QuorumReplicator::start(config, foundations).await.unwrap();
        Self { dir, manager: manager_too, replicator, transport: transport_too }
    }

    /// Writes all the time to keys that nobody looks at, so that there are rounds to be disturbed.
    fn keep_busy(&self) {
        let replicator = self.replicator.clone();
        tokio::spawn(async move {
            for n in 0_u64.. {
                let (shard, key) = (ShardId::parse("busy", "x").unwrap(), Key::parse(&format!("k{}", n % 8)).unwrap());
                let (update, timeout) = (Update::put("v".into()), Some(Duration::from_millis(50)));
                let decision = replicator.propose(Proposal { shard, key, update, timeout }).await;
                let keys = ["k1", "k2"].map(|key| (Key::parse(key).unwrap(), Change::Put("v".into())));
                let transaction = Transaction { then: keys.to_vec(), ..Transaction::default() };
                let shard = ShardId::parse("busy", "x").unwrap();
                drop(replicator.transact(&shard, transaction, timeout).await);
                if !matches!(decision, Decision::Timeout) {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            }
        });
    }

    async fn update(&self, shard: &ShardId, key: &Key, update: Update) -> Decision {
        let (shard, key, timeout) = (shard.clone(), key.clone(), Some(TEST_TIMEOUT / 2));
        let proposed = self.replicator.propose(Proposal { shard, key, update, timeout });
        tokio::time::timeout(TEST_TIMEOUT, proposed).await.expect("a proposal that never ended")
    }
}

/// Says what the third node says first; believes everything.
struct Hostile;

impl transport::Handshake for Hostile {
    fn hello(&self, _: &NodeId) -> Bytes {
        hello().encode()
    }
    fn check(&self, _: &NodeId, _: &[u8]) -> Result<(), String> {
        Ok(())
    }
}

/// What the third node has heard and is about to say.
#[derive(Default)]
struct Heard {
    /// The latest ballots that it was asked about.
    asked: Vec<(Address, Ballot)>,
    /// The same of several keys.
    asked_of_several: Vec<(ShardId, Ballot)>,
    /// What to answer to the next calls.
    answers: Vec<Bytes>,
}

struct World {
    runtime: Runtime,
    network: Arc<Network>,
    sound: Vec<Sound>,
    cut: bool,
    transport: Arc<MemoryTransport>,
    heard: Arc<Mutex<Heard>>,
    /// Records said to have been accepted, by ballot.
    said: HashMap<(Address, Ballot), Record>,
    said_of_several: HashMap<(ShardId, Ballot), Bundle>,
    acknowledged: Vec<(Key, Value)>,
    last: Option<Address>,
}

impl World {
    fn start() -> Self {
        panics();
        let runtime = Runtime::new().unwrap();
        let heard = Arc::new(Mutex::new(Heard::default()));
        let (network, sound, transport) = runtime.block_on(async {
            let network = Network::new();
            let sound = vec![Sound::start(&network, "a").await, Sound::start(&network, "b").await];
            let (transport, inbox) = network.join(node("c"), Arc::new(Hostile));
            listen(inbox, heard.clone());
            for one in &sound {
                transport.dial(one.transport.local_addr());
                sound[0].transport.dial(one.transport.local_addr());
            }
            for one in &sound {
                let mut status = one.replicator.watch();
                let ready = tokio::time::timeout(TEST_TIMEOUT, status.wait_for(|status| status.ready().is_ok())).await;
                assert!(matches!(ready, Ok(Ok(_))), "{:?}", one.replicator.status());
            }
            sound.iter().for_each(Sound::keep_busy);
            (network, sound, transport)
        });
        Self {
            runtime,
            network,
            sound,
            cut: false,
            transport,
            heard,
            said: HashMap::new(),
            said_of_several: HashMap::new(),
            acknowledged: Vec::new(),
            last: None,
        }
    }

    /// Says an input in every way in which it can be understood; a hash of what it was.
    fn say(&mut self, input: &[u8], rng: &mut StdRng) -> u64 {
        let mut kinds = Vec::new();
        if let Some(batch) = roundtrip::<Batch>(input) {
            kinds.extend(batch.messages.iter().map(|message| format!("{:?}", std::mem::discriminant(&message.body))));
            kinds.extend(
                batch.bundles.iter().map(|several| format!("several {:?}", std::mem::discriminant(&several.body))),
            );
            self.send(batch, rng);
        } else if matches!(input, [PATCHES | 0x91..=0x9f, ..]) || rng.random_ratio(1, 16) {
            // A batch begins with a list.
            self.tell(Bytes::copy_from_slice(input), rng);
        }
        // A call begins with the same byte as patches do.
        if input.starts_with(&[PATCHES]) {
            self.ask(Bytes::copy_from_slice(input), rng);
        }
        if roundtrip::<Answer>(input).is_some() {
            kinds.push("answer".to_owned());
            let mut heard = self.heard.lock();
            heard.answers.push(Bytes::copy_from_slice(input));
            heard.answers.truncate(16);
        }
        if let Ok(hello) = Hello::decode(input) {
            kinds.push(format!("hello {}", hello.voters.len()));
            assert_eq!(Hello::decode(&hello.encode()).unwrap(), hello);
        }
        // Where the reading of it ended, apart from what stood there.
        let read = wire::decode::<Batch>(input);
        if let Ok(batch) = &read {
            assert_eq!(wire::encode(&Batch::decode(input).unwrap()).unwrap(), wire::encode(batch).unwrap());
        }
        let ended = Batch::decode(input).err().map(|why| why.to_string());
        kinds.extend(ended.map(|why| why.chars().filter(|c| c.is_ascii_alphabetic() || *c == '`').collect()));
        hash(&kinds)
    }

    fn send(&mut self, mut batch: Batch, rng: &mut StdRng) {
        let asked = self.heard.lock().asked.clone();
        for message in &mut batch.messages {
            // Half of the answers are to something that was really asked.
            let at = asked.len().saturating_sub(1 + rng.random_range(0..4));
            if let Some((address, asked)) = asked.get(at).filter(|_| rng.random())
                && let Body::Promised { ballot, .. }
                | Body::Accepted { ballot, .. }
                | Body::Refused { ballot, .. }
                | Body::Held { round: ballot, .. } = &mut message.body
            {
                *ballot = *asked;
                message.address = address.clone();
            }
        }
        self.send_bundles(&mut batch.bundles, rng);
        let said = &mut self.said;
        batch.messages.retain(|message| {
            let Body::Accept { record, .. } = &message.body else { return true };
            let known = said.entry((message.address.clone(), record.ballot)).or_insert_with(|| record.clone());
            known == record
        });
        batch.messages.retain(|message| message.address.shard != shard());
        self.last = batch.messages.last().map(|message| message.address.clone()).or(self.last.take());
        // A list of named messages, and then those about one key.
        let named: Vec<_> = batch.bundles.drain(..).map(|message| HashMap::from([("Bundle", message)])).collect();
        let bytes = wire::encode(&named).unwrap().to_vec();
        if let Ok(bytes) = batch.append_to(bytes) {
            self.tell(bytes, rng);
        }
    }

    /// Makes half of the answers answer something, and leaves out what would be two bundles under one ballot.
    fn send_bundles(&mut self, bundles: &mut Vec<BundleMessage>, rng: &mut StdRng) {
        let asked = self.heard.lock().asked_of_several.clone();
        for message in bundles.iter_mut() {
            if let Some((shard, asked)) = asked.last().filter(|_| rng.random())
                && let BundleBody::Promised { ballot, .. }
                | BundleBody::Held { round: ballot, .. }
                | BundleBody::Refused { ballot, .. }
                | BundleBody::Accepted(ballot)
                | BundleBody::Noted(ballot) = &mut message.body
            {
                *ballot = *asked;
                message.shard = shard.clone();
            }
        }
        let said = &mut self.said_of_several;
        bundles.retain(|message| {
            let (BundleBody::Accept(bundle) | BundleBody::Learn(bundle) | BundleBody::Chosen(bundle)) = &message.body
            else {
                return message.shard != shard();
            };
            let known = said.entry((message.shard.clone(), bundle.ballot)).or_insert_with(|| bundle.clone());
            message.shard != shard() && known == bundle
        });
    }

    fn tell(&self, bytes: Bytes, rng: &mut StdRng) {
        // A queue that is full is emptied by the time it is needed again.
        let _ = self.transport.send(&node(["a", "b"][rng.random_range(0..2)]), bytes);
    }

    fn ask(&self, request: Bytes, rng: &mut StdRng) {
        let to = node(["a", "b"][rng.random_range(0..2)]);
        self.runtime.block_on(async {
            let answered = tokio::time::timeout(TEST_TIMEOUT, async {
                let Ok(mut answers) = self.transport.call(&to, request).await else { return };
                while let Some(Ok(answer)) = answers.recv().await {
                    // Some answers have types that are not public.
                    wire::decode::<serde::de::IgnoredAny>(&answer).expect("an answer that is no MessagePack");
                }
            });
            answered.await.expect("a call that never ended");
        });
    }

    fn check(&mut self, rng: &mut StdRng) {
        assert_eq!(panics(), 0, "something panicked in a node");
        self.cut(false);
        let [a, b] = self.sound.as_slice() else { unreachable!() };
        for one in [a, b] {
            assert_eq!(one.replicator.status().barred, None);
            assert!(one.manager.failure().is_none() && one.dir.path().exists());
            let mut status = one.replicator.watch();
            let is_whole = |status: &QuorumStatus| status.peers.iter().filter(|peer| peer.live).count() == 2;
            let whole =
                self.runtime.block_on(async { tokio::time::timeout(TEST_TIMEOUT, status.wait_for(is_whole)).await });
            assert!(matches!(whole, Ok(Ok(_))), "{:?}", one.replicator.status());
        }
        let key = Key::parse(&format!("{:032x}", rng.random::<u128>())).unwrap();
        let value = Value::from(rng.random::<[u8; 16]>().to_vec());
        let written = self.runtime.block_on(a.update(&shard(), &key, Update::put(value.clone())));
        assert!(matches!(written, Decision::Accept(_)), "{written:?}");
        self.acknowledged.push((key, value));
        let (key, value) = &self.acknowledged[rng.random_range(0..self.acknowledged.len())];
        let read = self.runtime.block_on(b.update(&shard(), key, Update::read()));
        let Decision::Accept(outcome) = read else { panic!("{read:?}") };
        assert_eq!(outcome.before.map(|row| row.value).as_ref(), Some(value), "an acknowledged write is gone");
        if let Some(Address { shard, key }) = self.last.take() {
            // Whatever comes of a key that a liar spoke of: it ends.
            self.runtime.block_on(a.update(&shard, &key, Update::put("x".into())));
        }
        // Half of the time each of them has this one alone to agree with.
        self.cut(rng.random());
    }

    fn cut(&mut self, cut: bool) {
        if cut == self.cut {
            return;
        }
        self.cut = cut;
        let (a, b) = (node("a"), node("b"));
        if cut {
            self.network.cut(&a, &b);
        } else {
            self.network.heal(&a, &b);
        }
    }
}

fn shard() -> ShardId {
    ShardId::parse("sound", "x").unwrap()
}

/// Takes in what the sound nodes say, for as long as they do.
fn listen(inbox: Inbox, heard: Arc<Mutex<Heard>>) {
    let Inbox { mut events, mut calls, .. } = inbox;
    let answering = heard.clone();
    tokio::spawn(async move {
        while let Some(call) = calls.recv().await {
            let mut answers = std::mem::take(&mut answering.lock().answers);
            if answers.is_empty() {
                // Else the cluster was never founded, which asks everybody whether there is one.
                answers.push(wire::encode(&Answer::Done).unwrap());
            }
            for answer in answers {
                let _ = call.answers.try_send(answer);
            }
        }
    });
    tokio::spawn(async move {
        while let Some(event) = events.recv().await {
            let Event::Message { message, .. } = event else { continue };
            let mut rest = &message[..];
            if let Some(patches) = message.strip_prefix(&[PATCHES]) {
                rest = patches;
                rmpv::decode::read_value(&mut rest).expect("patches that are none");
            }
            let others = rmpv::decode::read_value(&mut rest).expect("a list of messages that is none");
            let batch = wire::decode::<Batch>(rest).expect("a batch that is none");
            for BundleMessage { shard, body } in others.as_array().unwrap().iter().filter_map(bundle_message_in) {
                if let BundleBody::Prepare { ballot, .. }
                | BundleBody::Accept(Bundle { ballot, .. })
                | BundleBody::Learn(Bundle { ballot, .. })
                | BundleBody::Read { round: ballot, .. } = body
                {
                    heard.lock().asked_of_several = vec![(shard, ballot)];
                }
            }
            for Message { address, body } in batch.messages {
                if let Body::Prepare { ballot, .. }
                | Body::Accept { record: Record { ballot, .. }, .. }
                | Body::Read { round: ballot, .. } = body
                {
                    let asked = &mut heard.lock().asked;
                    asked.push((address, ballot));
                    if asked.len() > 8 {
                        asked.remove(0);
                    }
                }
            }
        }
    });
}

/// The contents of a message, if its name is `Bundle`.
fn bundle_message_in(message: &rmpv::Value) -> Option<BundleMessage> {
    let mut bytes = Vec::new();
    rmpv::encode::write_value(&mut bytes, &message["Bundle"]).unwrap();
    wire::decode(&bytes).ok()
}

/// What is read is written as something that reads the same.
fn roundtrip<T: Serialize + DeserializeOwned + Debug>(input: &[u8]) -> Option<T> {
    let read: T = wire::decode(input).ok()?;
    let again: T = wire::decode(&wire::encode(&read).unwrap()).unwrap();
    assert_eq!(format!("{read:?}"), format!("{again:?}"));
    Some(read)
}

#[test]
fn a_peer_that_says_anything_is_borne() {
    let (mut world, mut cases) = (World::start(), 0_u32);
    Target { name: "peers", mutations: 500, seeds: seeds(), words: WORDS }.run(|input, rng| {
        cases += 1;
        if cases.is_multiple_of(CHECK_EVERY) {
            world.check(rng);
        }
        world.say(input, rng)
    });
}
