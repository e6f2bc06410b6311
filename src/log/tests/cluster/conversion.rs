//! Voters with an earlier release's data, which are killed at any step of its conversion.

use std::collections::HashMap;
use std::sync::atomic::AtomicI64;

use bytes::Bytes;
use outrigger_protocol::cluster::membership::Membership;
use outrigger_protocol::replication::register::{Address, Bundle, Lineage, Record, Restored};
use outrigger_protocol::store::digest::{Digest, Sum, Summary, bucket_of};
use outrigger_types::{Ballot, ShardId, StorageId, Value};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::Notify;

use super::*;
use crate::Row;
use crate::conversion::{Conversion, Converted, OldDisk, finish};

/// An hour ahead of the tests' clock.
const LATEST: i64 = 3_600_000_000_000;

fn key(text: &str) -> Key {
    Key::parse(text).unwrap()
}

/// Its value is its version.
fn record(upd: i64, ballot: i64) -> Record {
    let op = Op::Put(Value::from(Bytes::from(upd.to_string())));
    Record { ballot: Ballot(ballot), upd: Ballot(upd), op, lineage: Lineage::default() }
}

fn at(text: &str, ballot: i64) -> (Address, Record) {
    (Address { shard: shard(), key: key(text) }, record(ballot, ballot))
}

fn bundle(keys: &[&str], ballot: i64, is_noted: bool) -> (Bundle, bool) {
    let records = keys.iter().map(|text| (key(text), record(ballot, ballot))).collect();
    (Bundle { shard: shard(), id: Ballot(ballot), ballot: Ballot(ballot), records }, is_noted)
}

fn configuration(voters: usize) -> Membership {
    let disk_of = |node: &NodeId| (0..voters).find(|n| name(*n) == *node).map(|n| StorageId(10 + n as u64));
    Membership::epoch_one((0..voters).map(name).collect()).unwrap().with_disks(disk_of)
}

/// What outlives a process.
#[derive(Default)]
struct OldVoter {
    chosen: Vec<(Address, Record)>,
    restored: Restored,
    floor: Ballot,
    saved: Mutex<Option<Bytes>>,
}

/// Dies at one of its steps.
struct Mortal {
    voter: Arc<OldVoter>,
    shards: Arc<FakeShards>,
    steps_left: AtomicI64,
    death: Notify,
}

impl Mortal {
    async fn step(&self) {
        tokio::time::sleep(Duration::from_millis(3)).await;
        if self.steps_left.fetch_sub(1, Ordering::Relaxed) <= 0 {
            self.death.notify_one();
            std::future::pending::<()>().await;
        }
    }

    fn floor(&self) -> Ballot {
        self.shards.disk.lock().floor
    }
}

#[async_trait]
impl OldDisk for Mortal {
    async fn summaries(&self) -> io::Result<BTreeMap<ShardId, Summary>> {
        Ok([(shard(), self.digest(&shard()).await?.summary())].into())
    }

    async fn digest(&self, _: &ShardId) -> io::Result<Digest> {
        self.step().await;
        let mut digest = Digest::new(self.floor());
        for (key, row) in self.shards.rows.lock().iter() {
            digest.add(bucket_of(key.as_str()), Sum::above(self.floor(), key.as_str(), row.upd(), row.op != Op::Del));
        }
        Ok(digest)
    }

    async fn raise_floor(&self, _: &ShardId, floor: Ballot) -> io::Result<()> {
        self.step().await;
        if floor > self.floor() {
            self.shards.sync().await?;
            self.shards.disk.lock().floor = floor;
        }
        Ok(())
    }

    async fn ballots(&self, _: &ShardId, keys: Vec<Key>) -> io::Result<Vec<Ballot>> {
        self.step().await;
        Ok(keys.iter().map(|key| self.shards.rows.lock().get(key).map_or(self.floor(), |row| row.version)).collect())
    }

    async fn highest_ballot(&self) -> io::Result<Ballot> {
        Ok(self.shards.rows.lock().values().map(|row| row.version).fold(self.floor(), Ballot::max))
    }

    fn flush_marker(&self, _: Ballot, _: Ballot) -> Row {
        unreachable!("the tests of the program have a flush")
    }

    async fn save(&self, state: Bytes) -> io::Result<()> {
        self.step().await;
        *self.voter.saved.lock() = Some(state);
        self.step().await;
        Ok(())
    }

    fn is_trusted(&self, _: &NodeId, _: u64) -> bool {
        true
    }
}

/// One process. `None` if it has died.
async fn convert(
    wires: &Arc<Wires>,
    node: usize,
    (disk, voter): (&FakeDisk, &Arc<OldVoter>),
    steps: i64,
) -> Option<Converted> {
    let ((journal, shards), (listener, incoming)) = (disk.open_all(), mpsc::channel(16));
    wires.listeners.lock().insert(name(node), listener);
    if voter.floor > disk.1.lock().floor {
        let old = voter.chosen.iter().filter(|(_, record)| record.ballot < voter.floor).cloned();
        let row = |(Address { key, .. }, Record { op, ballot, .. })| Row { key, op, version: ballot, backdated: None };
        shards.apply(&shard(), old.map(row).collect()).await;
        shards.sync().await.unwrap();
        disk.1.lock().floor = voter.floor;
    }
    let mortal =
        Mortal { voter: voter.clone(), shards: shards.clone(), steps_left: steps.into(), death: Notify::new() };
    let (mortal, saved) = (Arc::new(mortal), voter.saved.lock().clone());
    let conversion = Conversion {
        name: name(node),
        disk_id: disk.0,
        configuration: (Ballot(1), configuration(3)),
        chosen: voter.chosen.clone(),
        restored: voter.restored.clone(),
        saved,
        voters: wires.voters.subscribe(),
        disk: mortal.clone(),
        shards: shards.clone(),
        network: Arc::new(Port(wires.clone(), Some(name(node)))),
        incoming,
        forced: mpsc::channel(1).1,
        time: wires.time(),
        progress: watch::Sender::default(),
    };
    let converted = tokio::select! {
        biased;
        () = mortal.death.notified() => return None,
        converted = Box::pin(conversion.run()) => converted.unwrap(),
    };
    shards.sync().await.unwrap();
    let saved = voter.saved.lock().clone();
    if let Some(saved) = saved {
        finish(&saved, &journal, |_| shards.clone(), wires.clock.clone()).await.unwrap();
    }
    Some(converted)
}

/// Each comment says what had happened.
fn old_voters() -> [Arc<OldVoter>; 3] {
    let mut voters: [OldVoter; 3] = Default::default();
    for (n, voter) in voters.iter_mut().enumerate() {
        // Nobody else has these, so they count or not with their voter.
        voter.restored.pending.push(at(&format!("own{n}"), 200));
        voter.restored.bundles.push(bundle(&[&format!("x{n}"), &format!("y{n}")], 202 + 2 * n as i64, false));
        voter.chosen.extend([at("again", 110), at("kept", 20)]);
    }
    let [a, b, c] = &mut voters;
    // Two have voted, and at most one has heard that it is chosen.
    a.chosen.push(at("half", 210));
    b.restored.pending.extend([at("half", 210), at("votes", 212)]);
    c.restored.pending.push(at("votes", 212));
    // The value was chosen again, above a stray vote.
    a.chosen.push((at("again", 0).0, record(110, 130)));
    b.chosen.push((at("again", 0).0, record(110, 130)));
    c.restored.pending.push(at("again", 120));
    // Two have collected its tombstone.
    c.chosen.push(at("deleted", 30));
    c.restored.pending.push(at("stray", 40));
    (a.floor, b.floor) = (Ballot(101), Ballot(101));
    // A transaction was settled, and one of its keys was written again.
    for voter in [&mut *a, &mut *b] {
        voter.restored.bundles.push(bundle(&["p", "q"], 220, true));
        voter.chosen.extend([at("p", 230), at("r", 250), at("latest", LATEST)]);
    }
    // One was bypassed.
    c.restored.bundles.push(bundle(&["r", "s"], 240, false));
    voters.map(Arc::new)
}

fn values(shards: &FakeShards) -> BTreeMap<String, u64> {
    let value = |(key, row): (&Key, &Row)| Some((key.to_string(), number_in(row.op.value()?.as_bytes())));
    shards.rows.lock().iter().filter_map(value).collect()
}

#[tokio::test(start_paused = true)]
async fn all_voters_end_with_one_result_whenever_they_are_killed() {
    let mut outcomes = HashMap::new();
    for seed in 0..60 {
        let (mut cluster, (ended, mut endings)) = (Cluster::stopped(), mpsc::unbounded_channel());
        for (node, voter) in old_voters().into_iter().enumerate() {
            let (wires, disk, ended) = (cluster.wires.clone(), cluster.disks[node].clone(), ended.clone());
            let mut random = StdRng::seed_from_u64(3 * seed + node as u64);
            tokio::spawn(async move {
                for life in 0.. {
                    tokio::time::sleep(Duration::from_millis(random.random_range(0..8_000))).await;
                    let steps = if life < 3 { random.random_range(0..32) } else { i64::MAX };
                    if let Some(converted) = convert(&wires, node, (&disk, &voter), steps).await {
                        return ended.send((node, converted)).unwrap();
                    }
                }
            });
        }
        for _ in 0..3 {
            let (node, converted) = tokio::time::timeout(5 * PATIENCE, endings.recv()).await.unwrap().unwrap();
            assert_eq!(converted, Converted::Voter, "seed {seed}");
            cluster.start(node).await;
        }
        let leader = cluster.leader().await;
        assert!(cluster.voters[&leader].0.applied_version() > Ballot(LATEST), "seed {seed}");
        let mut found = values(&cluster.voters[&leader].1);
        until(|| cluster.voters.values().all(|(_, shards)| values(shards) == found).then_some(())).await;
        let counted = [0, 1, 2].map(|n| ["own", "x", "y"].map(|key| found.remove(&format!("{key}{n}")).is_some()));
        assert!(counted.iter().all(|keys| *keys == [keys[0]; 3]), "seed {seed}: {counted:?}");
        *outcomes.entry(counted.map(|keys| keys[0])).or_insert(0) += 1;
        let due = [
            ("again", 110),
            ("half", 210),
            ("kept", 20),
            ("latest", LATEST as u64),
            ("p", 230),
            ("q", 220),
            ("r", 250),
            ("votes", 212),
        ];
        assert_eq!(found, due.map(|(key, value)| (key.to_owned(), value)).into(), "seed {seed}");
        for node in 0..3 {
            cluster.kill(node).await;
        }
    }
    assert_eq!(outcomes.len(), 4, "each majority has decided, and so have all three: {outcomes:?}");
}

/// Two are a majority of three voters, but not of four.
#[tokio::test(start_paused = true)]
async fn it_waits_for_the_voters_of_a_configuration_that_may_be_chosen() {
    let (cluster, mut voters) = (Cluster::stopped(), old_voters());
    let op = Op::Put(Value::from(Bytes::from(configuration(4).encode())));
    let address = Address { shard: ShardId::system(), key: Key::configuration() };
    Arc::get_mut(&mut voters[1]).unwrap().restored.pending.push((address, Record { op, ..record(300, 300) }));
    let of = |node: usize| convert(&cluster.wires, node, (&cluster.disks[node], &voters[node]), i64::MAX);
    let mut two = Box::pin(futures_util::future::select(Box::pin(of(0)), Box::pin(of(1))));
    assert!(tokio::time::timeout(PATIENCE, &mut two).await.is_err());
    assert!(voters.iter().all(|voter| voter.saved.lock().is_none()), "the earlier release can still run");
    let all = futures_util::future::select(two, Box::pin(of(2)));
    assert!(tokio::time::timeout(PATIENCE, all).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_majority_decides_on_values_that_differ_below_the_floor() {
    let mut cluster = Cluster::stopped();
    let voters = [0, 1, 2].map(|n| {
        let kept = (0..3).filter(|lost_on| *lost_on != n).map(|lost_on| at(&format!("live{lost_on}"), 10));
        let chosen =
            kept.chain([at(&format!("deleted{n}"), 20)]).chain((n == 0).then(|| at("deleted2", 200))).collect();
        Arc::new(OldVoter { chosen, floor: Ballot(101), ..OldVoter::default() })
    });
    let (wires, disks) = (cluster.wires.clone(), cluster.disks.clone());
    let of = |node: usize| convert(&wires, node, (&disks[node], &voters[node]), i64::MAX);
    let (first, _, others) = futures_util::future::select_all([0, 1, 2].map(|node| Box::pin(of(node)))).await;
    cluster.start(0).await;
    assert!(join_all(others).await.into_iter().chain([first]).all(|converted| converted == Some(Converted::Voter)));
    let due =
        [("deleted2", 200), ("live0", 10), ("live1", 10), ("live2", 10)].map(|(key, value)| (key.to_owned(), value));
    assert!(disks.iter().all(|disk| values(&disk.open().1) == due.clone().into()));
}
