//! What a node's copy shows, while nodes lose power and lag.

use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;

use super::{Cluster, PATIENCE, name, pipeline, until};
use crate::tests::fakes::{FakeDisk, FakeShards, shard};
use crate::{ObserverCopies, Origin, Shards};

/// Node 3.
struct Observer {
    origin: Origin,
    copies: Arc<ObserverCopies>,
    shards: Arc<FakeShards>,
    _compacting: JoinSet<()>,
}

impl Observer {
    /// As after a power loss.
    async fn start(cluster: &Cluster, disk: &FakeDisk, id: u64) -> Self {
        let (journal, shards) = disk.open();
        let (copies, mut _compacting) =
            (Arc::new(ObserverCopies::open(journal, shards.clone()).await.unwrap()), JoinSet::new());
        let compacted = copies.clone();
        _compacting.spawn(async move { compacted.compact().await });
        let origin = cluster.wires.origin_with(copies.clone(), id, Some(name(3)), &[0, 1, 2], Box::new(drop));
        Self { origin, copies, shards, _compacting }
    }

    async fn fetch(&self) {
        self.shards.rows.lock().clear();
        self.copies.fetch(&self.origin, &shard(), PATIENCE).await.unwrap();
    }

    fn read(&self, key: &str) -> Option<u64> {
        self.shards.count(key).filter(|_| self.copies.is_complete(&shard()))
    }
}

impl Cluster {
    fn origin_on(&self, voter: usize, id: u64) -> Origin {
        self.wires.origin_with(self.voters[&voter].0.copy().clone(), id, Some(name(voter)), &[0, 1, 2], Box::new(drop))
    }

    fn read_on(&self, voter: usize, key: &str) -> Option<u64> {
        let (replica, shards) = &self.voters[&voter];
        (replica.copy().is_complete() && replica.copy().begin_read()).then(|| shards.count(key))?
    }

    /// It loses what its journal has not synced, and comes back alone.
    async fn lose_power(&mut self, voter: usize) {
        self.wires.cut_off.send_replace(Some(name(voter)));
        drop(self.disks[voter].open());
        self.kill(voter).await;
        self.start(voter).await;
        self.voters[&voter].0.copy().replayed().await;
    }

    fn count_forever(&self, key: &'static str) -> JoinSet<()> {
        let (pod, mut writing) = (self.pod.clone(), JoinSet::new());
        writing.spawn(async move {
            loop {
                pipeline(&pod, &[key]).await;
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        });
        writing
    }
}

#[tokio::test(start_paused = true)]
async fn an_observer_has_all_that_it_has_shown_whenever_it_loses_power() {
    let (cluster, disk, mut random) = (Cluster::new().await, FakeDisk::new(20), StdRng::seed_from_u64(1));
    disk.1.lock().sync_millis = 7;
    disk.1.lock().snapshot_bytes = 512;
    let (mut observer, _writing) = (Observer::start(&cluster, &disk, 100).await, cluster.count_forever("+other"));
    for round in 1..25 {
        if observer.origin.catch_up(PATIENCE).await.is_ok() && !observer.copies.is_complete(&shard()) {
            observer.fetch().await;
        }
        assert_eq!((pipeline(&observer.origin, &["+own"]).await[0], observer.read("own")), (round, Some(round)));
        tokio::time::sleep(Duration::from_millis(random.random_range(0..3) * 5)).await;
        let shown = observer.read("other").unwrap();
        drop(observer);
        observer = Observer::start(&cluster, &disk, 100 + round).await;
        assert_eq!(observer.read("own"), Some(round));
        assert!(observer.read("other").unwrap() >= shown);
    }
    assert!(disk.1.lock().batches.keys().next() > Some(&1), "the journal has dropped nothing");
}

#[tokio::test(start_paused = true)]
async fn an_observer_goes_on_from_its_entry_or_else_loses_the_keys_that_were_deleted_unseen() {
    let (cluster, disk) = (Cluster::new().await, FakeDisk::new(20));
    pipeline(&cluster.pod, &["+a", "+b", "+c", "+d", "+gone"]).await;
    Observer::start(&cluster, &disk, 100).await.fetch().await;
    cluster.ask("+a").await;
    let observer = Observer::start(&cluster, &disk, 101).await;
    observer.origin.catch_up(PATIENCE).await.unwrap();
    assert_eq!(["a", "gone"].map(|key| observer.read(key)), [Some(2), Some(1)]);
    drop(observer);

    cluster.ask("-gone").await;
    for _ in 0..100 {
        cluster.ask("+b").await;
    }
    cluster.voters.values().for_each(|(_, shards)| shards.rows.lock().retain(|_, row| row.op.value().is_some()));
    let observer = Observer::start(&cluster, &disk, 102).await;
    assert_eq!(pipeline(&observer.origin, &["+a"]).await, [3]);
    drop(observer);
    let observer = Observer::start(&cluster, &disk, 103).await;
    assert_eq!(observer.read("a"), None, "it lacks its own write");
    observer.fetch().await;
    drop(observer);
    let observer = Observer::start(&cluster, &disk, 104).await;
    assert_eq!(["a", "b", "gone"].map(|key| observer.read(key)), [Some(3), Some(101), Some(0)]);
}

#[tokio::test(start_paused = true)]
async fn an_observer_does_not_go_on_in_the_log_of_another_cluster() {
    let (cluster, disk) = (Cluster::new().await, FakeDisk::new(20));
    cluster.ask("+old").await;
    Observer::start(&cluster, &disk, 100).await.fetch().await;
    let mut other = Cluster::new().await;
    for voter in 0..3 {
        other.kill(voter).await;
        other.disks[voter] = FakeDisk::new(30 + voter as u64);
    }
    for voter in 0..3 {
        other.start(voter).await;
    }
    let observer = Observer::start(&other, &disk, 101).await;
    observer.origin.catch_up(PATIENCE).await.unwrap();
    assert_eq!(observer.read("old"), None);
    observer.fetch().await;
    assert_eq!(observer.read("old"), Some(0));
}

#[tokio::test(start_paused = true)]
async fn a_voter_shows_its_own_writes_and_never_an_older_value_whenever_it_loses_power() {
    let (mut cluster, mut random) = (Cluster::new().await, StdRng::seed_from_u64(2));
    let (_writing, mut answered) = (cluster.count_forever("+other"), 0);
    for round in 1..25 {
        let (voter, sync_millis) = (random.random_range(0..3), [1, 20, 300][random.random_range(0..3)]);
        let origin = cluster.origin_on(voter, 100 + round);
        origin.catch_up(PATIENCE).await.unwrap();
        until(|| cluster.voters[&voter].0.copy().is_complete().then_some(())).await;
        cluster.disks[voter].1.lock().sync_millis = sync_millis;
        assert_eq!(pipeline(&origin, &["+own"]).await, [round]);
        assert!(cluster.read_on(voter, "own").is_none_or(|count| count == round));
        tokio::time::sleep(Duration::from_millis(random.random_range(0..3) * 15)).await;
        let shown = cluster.read_on(voter, "other").unwrap_or(0);
        drop(origin);
        cluster.lose_power(voter).await;
        assert!(cluster.read_on(voter, "own").is_none_or(|count| count == round));
        assert!(cluster.read_on(voter, "other").is_none_or(|count| count >= shown));
        answered += usize::from(cluster.read_on(voter, "own").is_some());
        cluster.disks[voter].1.lock().sync_millis = 1;
        cluster.wires.cut_off.send_replace(None);
    }
    assert!(answered > 5, "only {answered} reads were answered");
}

#[tokio::test(start_paused = true)]
async fn a_follower_gets_its_own_write_at_once_and_keeps_it_through_a_quiet_crash() {
    let mut cluster = Cluster::new().await;
    let follower = (cluster.leader().await + 1) % 3;
    cluster.disks[follower].1.lock().sync_millis = 3;
    let origin = cluster.origin_on(follower, 100);
    origin.catch_up(PATIENCE).await.unwrap();
    for count in 1..20 {
        let began = cluster.now();
        pipeline(&origin, &["+own"]).await;
        assert!(cluster.now() - began < Duration::from_millis(8), "it took {:?}", cluster.now() - began);
        assert_eq!(cluster.read_on(follower, "own"), Some(count));
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.lose_power(follower).await;
    assert_eq!(cluster.read_on(follower, "own"), Some(19));
}

#[tokio::test(start_paused = true)]
async fn a_new_disk_is_not_read_before_it_has_caught_up() {
    let mut cluster = Cluster::new().await;
    cluster.ask("+a").await;
    let voter = (cluster.leader().await + 1) % 3;
    cluster.disks[voter] = FakeDisk::new(30);
    cluster.lose_power(voter).await;
    assert_eq!(cluster.read_on(voter, "a"), None);
    cluster.wires.cut_off.send_replace(None);
    cluster.origin_on(voter, 100).catch_up(PATIENCE).await.unwrap();
    assert_eq!(until(|| cluster.read_on(voter, "a")).await, 1);
}

#[tokio::test(start_paused = true)]
async fn a_lost_file_comes_back_although_its_voter_loses_power_and_takes_snapshots_meanwhile() {
    let mut cluster = Cluster::new().await;
    for key in 0..30 {
        cluster.ask(&format!("+k{key}")).await;
    }
    let (voter, writing) = ((cluster.leader().await + 1) % 3, cluster.count_forever("+other"));
    tokio::time::sleep(Duration::from_secs(2)).await;
    cluster.disks[voter].1.lock().is_damaged = true;
    until(|| (1..30).contains(&cluster.voters[&voter].1.rows.lock().len()).then_some(())).await;
    cluster.lose_power(voter).await;
    assert!(!cluster.voters[&voter].1.is_healthy());
    cluster.wires.cut_off.send_replace(None);
    until(|| cluster.voters[&voter].1.is_healthy().then_some(())).await;
    drop(writing);
    cluster.all_have_the_same_rows().await;
}
