//! Three voters and a pod in one process, with Raft, on a paused clock.

mod conversion;
mod copies;
mod edges;
mod jobs;
mod memory;
mod voters;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use futures_util::{FutureExt, StreamExt};
use outrigger_protocol::clock::{Clock, nanos};
use outrigger_protocol::store::update::Op;
use outrigger_types::{Key, NodeId};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use super::fakes::{Counters, FakeClock, FakeDisk, FakeShards, command, number_in, shard};
use crate::{
    Change, Committed, Copies, Failure, Limits, Network, OnCommit, Origin, OriginParts, Prefix, Replica, ReplicaParts,
    RoleParts, Shards, Stream, Time, Voters,
};

const LOG_BYTES_MAX: usize = 64 * 1024;
const PATIENCE: Duration = Duration::from_secs(60);
const FIRST: &[usize] = &[0, 1, 2];

fn wanted(epoch: u64, old: &[usize], new: &[usize]) -> Voters {
    let [old, new] = [old, new].map(|nodes| nodes.iter().copied().map(name).collect());
    Voters { epoch, old, new, leader: None }
}

fn name(node: usize) -> NodeId {
    NodeId::parse(&format!("n{node}")).unwrap()
}

fn prefix(text: &str, with_values: bool) -> Prefix {
    Prefix { shard: shard(), text: text.to_owned(), with_values }
}

struct Wires {
    voters: watch::Sender<Voters>,
    listeners: Mutex<BTreeMap<NodeId, mpsc::Sender<Stream>>>,
    /// Messages between this node and the voters are held up.
    cut_off: watch::Sender<Option<NodeId>>,
    /// A stream to this node never opens.
    frozen: Mutex<Option<NodeId>>,
    /// How many messages have arrived.
    messages: AtomicU64,
    clock: Arc<FakeClock>,
}

impl Wires {
    fn time(&self) -> Time {
        let clock = self.clock.clone();
        Arc::new(move || nanos(clock.monotonic()))
    }

    /// One that has a name can be cut off. One that reaches all first voters follows their changes.
    fn origin(self: &Arc<Self>, id: u64, own_name: Option<NodeId>, voters: &[usize], on_commit: OnCommit) -> Origin {
        self.origin_with(Arc::new(NoCopies), id, own_name, voters, on_commit)
    }

    fn origin_with(
        self: &Arc<Self>,
        copies: Arc<dyn Copies>,
        id: u64,
        own_name: Option<NodeId>,
        voters: &[usize],
        on_commit: OnCommit,
    ) -> Origin {
        let voters =
            if voters == FIRST { self.voters.subscribe() } else { watch::channel(wanted(1, voters, voters)).1 };
        let role = Some(RoleParts { network: Arc::new(Port(self.clone(), own_name)), copies });
        let (time, clock) = (self.time(), self.clock.clone());
        let origin =
            Origin::start(OriginParts { id, voters, role, time, clock, limits: Limits::new(0, 0, 1 << 20), on_commit });
        origin.connect();
        origin
    }
}

struct NoCopies;

#[async_trait]
impl Copies for NoCopies {
    async fn keep(&self, _: u64, _: &[&Committed]) {}
}

/// The second field is the node that uses it.
struct Port(Arc<Wires>, Option<NodeId>);

#[async_trait]
impl Network for Port {
    async fn open(&self, to: &NodeId) -> io::Result<Stream> {
        if self.0.frozen.lock().as_ref() == Some(to) {
            std::future::pending::<()>().await;
        }
        let held_up = |stream: Stream| {
            let ends: Vec<_> = self.1.iter().flat_map(|from| [from.clone(), to.clone()]).collect();
            let (cut_off, wires) = (self.0.cut_off.subscribe(), self.0.clone());
            let receiver = stream.receiver.then(move |message| {
                wires.messages.fetch_add(1, Ordering::Relaxed);
                let (mut cut_off, ends) = (cut_off.clone(), ends.clone());
                async move {
                    let _ = cut_off.wait_for(|node| node.as_ref().is_none_or(|node| !ends.contains(node))).await;
                    message
                }
            });
            Stream { sender: stream.sender, receiver: receiver.boxed() }
        };
        let ((near, far), listener) = (Stream::pair(), self.0.listeners.lock().get(to).cloned());
        listener
            .ok_or(io::ErrorKind::NotConnected)?
            .send(held_up(far))
            .await
            .map_err(|_| io::ErrorKind::NotConnected)?;
        Ok(held_up(near))
    }
}

struct Cluster {
    wires: Arc<Wires>,
    disks: Vec<FakeDisk>,
    voters: BTreeMap<usize, (Replica, Arc<FakeShards>)>,
    pod: Arc<Origin>,
    /// What the pod's subscription has brought. `None` stands for a gap.
    changes: Arc<Mutex<Vec<Option<Change>>>>,
    /// For the voters that start from now on.
    log_bytes_max: usize,
}

impl Cluster {
    async fn new() -> Self {
        let mut cluster = Self::stopped();
        for voter in 0..3 {
            cluster.start(voter).await;
        }
        cluster
    }

    fn stopped() -> Self {
        let (listeners, cut_off, frozen, messages) = Default::default();
        let (voters, clock) = (watch::Sender::new(wanted(1, FIRST, FIRST)), Arc::new(FakeClock::new()));
        let wires = Arc::new(Wires { voters, listeners, cut_off, frozen, messages, clock });
        let changes = Arc::<Mutex<Vec<_>>>::default();
        let heard = changes.clone();
        let on_commit = move |Committed { has_gap, changes, .. }| {
            let changes = changes.into_iter().flat_map(|(_, changes)| changes).map(Some);
            heard.lock().extend(has_gap.then_some(None).into_iter().chain(changes));
        };
        let pod = Arc::new(wires.origin(1, None, FIRST, Box::new(on_commit)));
        let disks = (10..13).map(FakeDisk::new).collect();
        Self { wires, disks, voters: BTreeMap::new(), pod, changes, log_bytes_max: LOG_BYTES_MAX }
    }

    async fn start(&mut self, voter: usize) {
        self.start_with(voter, self.wires.voters.subscribe()).await;
    }

    async fn start_with(&mut self, voter: usize, voters: watch::Receiver<Voters>) {
        let ((journal, shards), (listener, incoming)) = (self.disks[voter].open(), mpsc::channel(16));
        self.wires.listeners.lock().insert(name(voter), listener);
        let parts = ReplicaParts {
            name: name(voter),
            voters,
            may_found: watch::channel(true).1,
            journal,
            shards: shards.clone(),
            network: Arc::new(Port(self.wires.clone(), Some(name(voter)))),
            incoming,
            time: self.wires.time(),
            clock: self.wires.clock.clone(),
            limits: Limits::new(self.log_bytes_max, 1 << 20, 0),
        };
        let replica = Replica::start(parts).await.unwrap();
        replica.run_commands(Box::new(Counters(shards.clone())));
        self.voters.insert(voter, (replica, shards));
    }

    async fn kill(&mut self, voter: usize) {
        self.voters.remove(&voter).unwrap().0.close().await;
    }

    async fn leader(&self) -> usize {
        until(|| self.voters.iter().find(|(_, (replica, _))| replica.leads()).map(|(voter, _)| *voter)).await
    }

    async fn ask(&self, text: &str) -> u64 {
        pipeline(&self.pod, &[text]).await[0]
    }

    /// Takes the pod's changes, as `key=value` or `gap`.
    fn heard(&self) -> Vec<String> {
        let text = |Change { row, .. }| format!("{}={}", row.key, row.op.value().unwrap().as_bytes().escape_ascii());
        self.changes.lock().drain(..).map(|change| change.map_or("gap".to_owned(), text)).collect()
    }

    fn other_pod(&self) -> Origin {
        self.wires.origin(3, None, FIRST, Box::new(drop))
    }

    /// Node 3, with a lease on the key `a`, which holds 1. It reaches only the leader.
    async fn holder(&self) -> Origin {
        self.ask("+a").await;
        let holder = self.wires.origin(4, Some(name(3)), &[self.leader().await], Box::new(drop));
        until(|| leased(&holder)).await;
        holder
    }

    fn now(&self) -> Duration {
        self.wires.clock.monotonic()
    }

    async fn all_have_the_same_rows(&self) {
        let rows = || self.voters.values().map(|(_, shards)| shards.rows.lock().clone()).collect::<Vec<_>>();
        until(|| rows().is_sorted_by(|one, other| one == other).then_some(())).await;
    }
}

fn leased(origin: &Origin) -> Option<u64> {
    let rows = origin.read_leased(&shard(), &[Key::parse("a").unwrap()])?;
    Some(number_in(rows[0].as_ref().unwrap().value.as_bytes()))
}

async fn until<T>(found: impl Fn() -> Option<T>) -> T {
    let polling = async {
        loop {
            if let Some(found) = found() {
                return found;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(PATIENCE, polling).await.unwrap()
}

async fn pipeline(origin: &Origin, texts: &[&str]) -> Vec<u64> {
    let mut last = None;
    let submit = |text: &&str| {
        let submitted = origin.submit(command(text), last, PATIENCE);
        last = Some(submitted.number());
        submitted.reply(Duration::ZERO)
    };
    join_all(texts.iter().map(submit)).await.into_iter().map(|reply| number_in(&reply.unwrap())).collect()
}

#[tokio::test(start_paused = true)]
async fn pipelines_go_on_exactly_while_leaders_die_stop_and_are_cut_off() {
    let mut cluster = Cluster::new().await;
    cluster.pod.subscribe(prefix("a", true));
    let (pod, (progress, mut rounds)) = (cluster.pod.clone(), watch::channel(0));
    let counting = tokio::spawn(async move {
        for round in 0.. {
            let before = 2 * round;
            assert_eq!(pipeline(&pod, &["?a", "+a", "?a", "+a"]).await, [before, before + 1, before + 1, before + 2]);
            if progress.send(round).is_err() {
                return;
            }
        }
    });
    let mut goes_on = async || {
        let wanted = *rounds.borrow() + 10;
        rounds.wait_for(|round| *round > wanted).await.unwrap();
    };
    for turn in 0..6 {
        goes_on().await;
        let leader = cluster.leader().await;
        if turn % 3 == 0 {
            cluster.wires.cut_off.send_replace(Some(name(leader)));
            goes_on().await;
            cluster.wires.cut_off.send_replace(None);
            continue;
        }
        if turn % 3 == 1 {
            cluster.voters[&leader].0.hand_over().await;
        }
        cluster.kill(leader).await;
        goes_on().await;
        cluster.start(leader).await;
    }
    drop(rounds);
    counting.await.unwrap();
    let count = cluster.ask("?a").await;
    let versions: Vec<_> = cluster.changes.lock().iter().map(|change| change.as_ref().unwrap().row.version).collect();
    assert!(versions.is_sorted_by(|one, next| one < next) && versions.len() as u64 == count);
    cluster.all_have_the_same_rows().await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_is_cut_off_answers_no_stale_read() {
    let cluster = Cluster::new().await;
    assert_eq!(cluster.ask("+a").await, 1);
    let leader = cluster.leader().await;
    let beside_it = cluster.wires.origin(2, None, &[leader], Box::new(drop));
    until(|| beside_it.has_leader().then_some(())).await;
    cluster.wires.cut_off.send_replace(Some(name(leader)));
    assert_eq!(cluster.ask("+a").await, 2);
    let read = beside_it.submit(command("?a"), None, Duration::from_millis(200)).reply(Duration::ZERO).await;
    assert!(matches!(read, Err(Failure::Unknown | Failure::NoLeader)));
}

#[tokio::test(start_paused = true)]
async fn a_list_of_keys_sees_the_writes_before_it() {
    let cluster = Cluster::new().await;
    assert_eq!(pipeline(&cluster.pod, &["+a", "+b", "*", "+c", "#d", "*"]).await, [1, 1, 2, 1, 1, 4]);
}

#[tokio::test(start_paused = true)]
async fn a_command_that_turns_out_large_outlasts_its_timeout_and_its_leader() {
    let mut cluster = Cluster::new().await;
    cluster.ask("+a").await;
    let long = cluster.pod.submit(command("&a"), None, Duration::from_secs(1)).reply(Duration::ZERO);
    let beside = async {
        tokio::time::sleep(Duration::from_secs(5)).await;
        cluster.kill(cluster.leader().await).await;
        assert_eq!(cluster.ask("+a").await, 2);
    };
    assert_eq!(tokio::join!(biased; long, beside).0, Ok("3".into()));
}

#[tokio::test(start_paused = true)]
async fn a_power_loss_of_all_and_new_disks_one_by_one_lose_nothing() {
    let mut cluster = Cluster::new().await;
    for key in 0..100 {
        assert_eq!(cluster.ask(&format!("+k{key}")).await, 1);
    }
    until(|| cluster.disks.iter().all(|disk| !disk.1.lock().batches.contains_key(&1)).then_some(())).await;
    for voter in 0..3 {
        cluster.kill(voter).await;
    }
    for voter in 0..3 {
        cluster.start(voter).await;
    }
    for voter in 0..3 {
        assert_eq!(cluster.ask("*").await, 100);
        cluster.kill(voter).await;
        cluster.disks[voter] = FakeDisk::new(20 + voter as u64);
        cluster.start(voter).await;
        until(|| cluster.voters[&voter].0.votes().then_some(())).await;
    }
    assert_eq!((cluster.ask("*").await, cluster.ask("+k0").await), (100, 2));
    cluster.all_have_the_same_rows().await;
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_no_commit_needs_syncs_less_often_and_takes_over_from_a_slower_one() {
    let cluster = Cluster::new().await;
    cluster.ask("?a").await;
    let leader = cluster.leader().await;
    for (fast, slow) in [(1, 2), (2, 1)] {
        let [fast, slow] = [fast, slow].map(|offset| &cluster.disks[(leader + offset) % 3].1);
        (fast.lock().sync_millis, slow.lock().sync_millis) = (1, 2);
        let syncs = || [fast, slow].map(|disk| *disk.lock().batches.keys().next_back().unwrap());
        let (before, writes) = (syncs(), futures_util::stream::iter(0..200).then(|_| cluster.ask("+a")).count());
        // The slower disk would take 400 ms.
        tokio::time::timeout(Duration::from_millis(300), writes).await.unwrap();
        let [fast, slow] = [0, 1].map(|disk| syncs()[disk] - before[disk]);
        assert!(3 * slow < fast, "{fast} and {slow} syncs");
    }
    cluster.all_have_the_same_rows().await;
}

#[tokio::test(start_paused = true)]
async fn a_disk_that_was_rolled_back_is_fenced() {
    let mut cluster = Cluster::new().await;
    cluster.ask("+a").await;
    cluster.all_have_the_same_rows().await;
    let follower = (cluster.leader().await + 1) % 3;
    let earlier = cluster.disks[follower].1.lock().clone();
    cluster.ask("+a").await;
    cluster.all_have_the_same_rows().await;
    cluster.kill(follower).await;
    cluster.disks[follower] = FakeDisk(cluster.disks[follower].0, Arc::new(Mutex::new(earlier)));
    cluster.start(follower).await;
    let why = tokio::time::timeout(PATIENCE, cluster.voters[&follower].0.failed()).await.unwrap();
    assert!(why.contains("rolled back"), "{why}");
    assert!((0..3).all(|voter| cluster.disks[voter].1.lock().is_fenced == (voter == follower)));
    assert_eq!(cluster.ask("+a").await, 3);
}

#[tokio::test(start_paused = true)]
async fn without_a_majority_a_write_is_refused_and_never_takes_effect() {
    let mut cluster = Cluster::new().await;
    assert_eq!(cluster.ask("+a").await, 1);
    let leader = cluster.leader().await;
    for voter in [leader, (leader + 1) % 3] {
        cluster.kill(voter).await;
    }
    until(|| (!cluster.pod.has_leader()).then_some(())).await;
    let write = cluster.pod.submit(command("+a"), None, Duration::from_millis(50));
    assert_eq!(write.reply(PATIENCE).await, Err(Failure::NoLeader));
    cluster.start(leader).await;
    assert_eq!(cluster.ask("?a").await, 1);
}

#[tokio::test(start_paused = true)]
async fn waiters_are_served_in_order_by_the_next_leader_unless_they_have_left() {
    let mut cluster = Cluster::new().await;
    let pod = cluster.pod.clone();
    let wait = |over| Box::pin(pod.wait(command("-a"), tokio::time::sleep(over), PATIENCE, PATIENCE));
    let [mut left, mut first, mut second] = [PATIENCE; 3].map(wait);
    assert!([&mut left, &mut first, &mut second].into_iter().all(|waiter| waiter.now_or_never().is_none()));
    assert_eq!(wait(Duration::from_millis(10)).await, Ok(None));
    cluster.kill(cluster.leader().await).await;
    assert_eq!(cluster.ask("?a").await, 0);
    drop(left);
    assert_eq!(cluster.ask("?a").await, 0);
    assert_eq!(pipeline(&pod, &["+a", "?a"]).await, [1, 0]);
    assert_eq!((first.await, second.as_mut().now_or_never()), (Ok(Some("1".into())), None));
    assert_eq!(pipeline(&pod, &["+a", "+a", "?a"]).await, [1, 1, 1]);
    assert_eq!(second.await, Ok(Some("1".into())));
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_deletes_the_keys_whose_tombstones_are_gone() {
    let mut cluster = Cluster::new().await;
    let keys = ["a", "b", "c", "d", "e", "f", "g", "h", "y", "z"];
    for key in keys {
        cluster.ask(&format!("+{key}")).await;
    }
    cluster.all_have_the_same_rows().await;
    let behind = (cluster.leader().await + 1) % 3;
    cluster.voters[&behind].1.sync().await.unwrap();
    cluster.kill(behind).await;
    assert_eq!(pipeline(&cluster.pod, &["-a", "-d", "-e", "-f", "-y", "-z"]).await, [1; 6]);
    for _ in 0..200 {
        cluster.ask("+c").await;
    }
    for (replica, shards) in cluster.voters.values() {
        shards.rows.lock().retain(|_, row| row.op != Op::Del || row.version > replica.copy().version());
        assert_eq!(shards.rows.lock().len(), 4);
    }
    cluster.start(behind).await;
    let values =
        |voter: &(_, Arc<FakeShards>)| voter.1.rows.lock().values().filter(|row| row.op != Op::Del).cloned().collect();
    until(|| cluster.voters.values().map(values).is_sorted_by(|one: &Vec<_>, other| one == other).then_some(())).await;
}

#[tokio::test(start_paused = true)]
async fn a_reply_follows_the_changes_under_the_prefixes_of_that_time() {
    let cluster = Cluster::new().await;
    let other = cluster.other_pod();
    cluster.ask("+a0").await;
    [prefix("a", true), prefix("b", false)].into_iter().for_each(|prefix| cluster.pod.subscribe(prefix));
    pipeline(&cluster.pod, &["+a1", "+b1", "+c1", "+a1"]).await;
    assert_eq!(cluster.heard(), ["a1=", "b1=", "a1=2"]);
    cluster.pod.unsubscribe(prefix("a", true));
    cluster.ask("?a").await;
    pipeline(&other, &["+a2", "+b2"]).await;
    until(|| (!cluster.changes.lock().is_empty()).then_some(())).await;
    assert_eq!(cluster.heard(), ["b2="]);
}

#[tokio::test(start_paused = true)]
async fn a_quiet_subscription_outlasts_the_log_and_its_leader() {
    let mut cluster = Cluster::new().await;
    let other = cluster.other_pod();
    cluster.pod.subscribe(prefix("a", true));
    cluster.ask("?a").await;
    for _ in 0..200 {
        pipeline(&other, &["+b"]).await;
    }
    cluster.kill(cluster.leader().await).await;
    pipeline(&other, &["+a"]).await;
    cluster.ask("?a").await;
    assert_eq!(cluster.heard(), ["a=1"]);
}

#[tokio::test(start_paused = true)]
async fn a_query_goes_to_the_next_leader_and_sees_all_writes() {
    let mut cluster = Cluster::new().await;
    pipeline(&cluster.pod, &["+a", "+b"]).await;
    cluster.kill(cluster.leader().await).await;
    assert_eq!(cluster.pod.query("".into(), PATIENCE).await.unwrap().collect::<Vec<_>>().await, ["a", "b"]);
    cluster.kill(cluster.leader().await).await;
    assert_eq!(cluster.pod.query("".into(), Duration::from_millis(100)).await.err(), Some(Failure::NoLeader));
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_machine_was_suspended_trusts_no_lease() {
    let cluster = Cluster::new().await;
    cluster.ask("+a").await;
    let leader = cluster.leader().await;
    let read = async || cluster.pod.submit(command("?a"), None, Duration::from_millis(20)).reply(Duration::ZERO).await;
    cluster.wires.cut_off.send_replace(Some(name(leader)));
    assert_eq!(read().await, Ok("1".into()));
    cluster.wires.clock.1.store(nanos(PATIENCE), Ordering::Relaxed);
    assert_eq!(read().await, Err(Failure::Unknown));
}

#[tokio::test(start_paused = true)]
async fn a_recall_adds_no_time_to_a_write_and_the_key_is_leased_again() {
    let cluster = Cluster::new().await;
    let holder = cluster.holder().await;
    let took = async |text| {
        let began = cluster.now();
        cluster.ask(text).await;
        cluster.now() - began
    };
    assert!(took("+a").await <= took("+b").await);
    assert_eq!(leased(&holder), None);
    assert_eq!(until(|| leased(&holder)).await, 2);
}

#[tokio::test(start_paused = true)]
async fn a_silent_holder_delays_only_what_would_show_the_write() {
    let cluster = Cluster::new().await;
    let (holder, other) = (cluster.holder().await, cluster.other_pod());
    cluster.pod.subscribe(prefix("a", true));
    cluster.ask("?b").await;
    cluster.wires.cut_off.send_replace(Some(name(3)));
    let write = async {
        assert_eq!(pipeline(&other, &["+a"]).await, [2]);
        assert_eq!(leased(&holder), None);
    };
    let beside = async {
        assert_eq!((pipeline(&other, &["+b"]).await, pipeline(&other, &["?b"]).await), (vec![1], vec![1]));
        assert_eq!(leased(&holder), Some(1));
        let read = pipeline(&other, &["?a"]).map(drop).boxed_local();
        let list = other.query("".into(), PATIENCE).map(drop).boxed_local();
        let event = until(|| cluster.heard().pop()).map(drop).boxed_local();
        join_all([read, list, event].map(|shown| shown.map(|()| assert_eq!(leased(&holder), None)))).await;
    };
    tokio::join!(biased; write, beside);
}

#[tokio::test(start_paused = true)]
async fn no_lease_outlasts_its_leader() {
    for fault in ["cut off", "stopped", "killed", "restarted"] {
        let mut cluster = Cluster::new().await;
        let (holder, leader) = (cluster.holder().await, cluster.leader().await);
        cluster.wires.cut_off.send_replace(Some(name(if fault == "cut off" { leader } else { 3 })));
        match fault {
            "stopped" => cluster.voters[&leader].0.hand_over().await,
            "killed" | "restarted" => cluster.kill(leader).await,
            _ => {}
        }
        if fault == "restarted" {
            cluster.start(leader).await;
        }
        let renewing = until(|| leased(&holder).is_none().then_some(()));
        let ((), count) = tokio::join!(biased; renewing, cluster.ask("+a").map(|count| (count, leased(&holder))));
        assert_eq!(count, (2, None), "{fault}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_group_rests_in_silence_and_elects_only_if_its_leader_is_gone() {
    let cluster = Cluster::new().await;
    cluster.ask("+a").await;
    let (leader, messages) = (cluster.leader().await, || cluster.wires.messages.load(Ordering::Relaxed));
    for count in [2, 3] {
        tokio::time::sleep(Duration::from_secs(10)).await;
        let before = messages();
        tokio::time::sleep(PATIENCE).await;
        assert_eq!((messages(), cluster.leader().await), (before, leader));
        cluster.wires.cut_off.send_replace((count == 3).then(|| name(leader)));
        let within = Duration::from_millis(if count == 3 { 300 } else { 10 });
        assert_eq!(tokio::time::timeout(within, cluster.ask("+a")).await, Ok(count));
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_disk_catches_up_although_the_log_turns_over_during_its_snapshot() {
    let mut cluster = Cluster::new().await;
    let writes: Vec<_> = (0..300).map(|key| format!("+k{key}")).collect();
    pipeline(&cluster.pod, &writes.iter().map(String::as_str).collect::<Vec<_>>()).await;
    let new = (cluster.leader().await + 1) % 3;
    cluster.kill(new).await;
    cluster.disks[new] = FakeDisk::new(20);
    cluster.start(new).await;
    let (began, leader) = (cluster.now(), cluster.leader().await);
    for write in writes.iter().cycle() {
        let applied = |voter| cluster.voters[&voter].0.applied_version().nanos();
        cluster.ask(write).await;
        if cluster.voters[&new].0.votes() && applied(leader) - applied(new) < 20_000_000 {
            break;
        }
        assert!(cluster.now() < began + Duration::from_secs(4));
    }
    cluster.all_have_the_same_rows().await;
}

#[tokio::test(start_paused = true)]
async fn the_journal_shrinks_when_its_disk_fills() {
    let cluster = Cluster::new().await;
    let disk = &cluster.disks[cluster.leader().await].1;
    for (snapshot_bytes, is_long) in [(usize::MAX, true), (1_024, false)] {
        disk.lock().snapshot_bytes = snapshot_bytes;
        futures_util::stream::iter(0..50).then(|_| cluster.ask("+a")).count().await;
        assert_eq!(disk.lock().batches.len() >= 50, is_long);
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_disk_of_the_leader_delays_nobody_and_slow_disks_of_all_still_elect() {
    let mut cluster = Cluster::new().await;
    cluster.ask("+a").await;
    let leader = cluster.leader().await;
    cluster.disks[leader].1.lock().sync_millis = 500;
    let writes = futures_util::stream::iter(0..200).then(|_| cluster.ask("+a")).count();
    tokio::time::timeout(Duration::from_millis(400), writes).await.unwrap();
    cluster.disks.iter().for_each(|disk| disk.1.lock().sync_millis = 500);
    assert_eq!((cluster.ask("+a").await, cluster.leader().await), (202, leader));
    cluster.kill(leader).await;
    assert_eq!(cluster.ask("+a").await, 203);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_command_of_many_keys_or_bytes_leaves_the_thread_to_the_heartbeats() {
    let cluster = Cluster::new().await;
    for command in ["%10000".to_owned(), format!("%0{}", " ".repeat(1 << 20))] {
        assert_eq!(cluster.ask(&command).await, 1);
    }
}
