//! A world of three voters and a Deployment's observers: they start at once, are rolled out while the voters restart, and vanish.
//!
//! Every pod writes a key. Some go on writing and publishing, and listen to the others that do. All read a flag under a lease, which a
//! voter changes. Two of three pods keep no copy.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use outrigger::api::RespInMemory;
use outrigger::clock::Clock;
use outrigger::config::Setup;
use outrigger::node::{Member, Network, NodeEnvironment};
use outrigger::transport::Lane;
use outrigger::transport::memory::{self, KillMode, MessageOutcome, NetworkModel};
use outrigger::types::NodeId;
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use tokio::time::sleep;

use crate::disk::{SimDisk, seed_sqlite};
use crate::host::Host;
use crate::network::IDLE_LIMIT;
use crate::program::{Handle, LEFT, Shared, config};
use crate::redis::{Redis, Said};
use crate::time::Wall;
use crate::{random, story};

/// Unless `OBSERVERS` says otherwise. More than gossip as a mesh.
const OBSERVERS: usize = 24;
const TALKERS: usize = 8;
const TALK_EVERY: Duration = Duration::from_secs(1);
const FLAG_EVERY: Duration = Duration::from_secs(3);
/// A turn of each host, and so about the network's delay.
const TURN: Duration = Duration::from_millis(10);
const SEGMENT_BYTES: u64 = 256 * 1024;
/// For each step of the story.
const WITHIN: Duration = Duration::from_secs(30);
const STRUCK_WITHIN: Duration = Duration::from_secs(630);
/// Of gossip and protocol messages, for an idle observer in a second, whatever the fleet's size.
const IDLE_BYTES_MAX: u64 = 6_000;

/// Loses nothing, and counts.
#[derive(Default)]
pub(crate) struct Wire(AtomicU64);

impl NetworkModel for Wire {
    fn message(&self, _: &NodeId, _: &NodeId, _: Lane, bytes: usize) -> MessageOutcome {
        self.0.fetch_add(bytes as u64, Ordering::Relaxed);
        MessageOutcome::Arrives(Duration::ZERO)
    }

    fn packet(&self, _: &NodeId, _: &NodeId) -> Option<Duration> {
        Some(Duration::ZERO)
    }

    fn idle_limit(&self) -> Option<Duration> {
        Some(IDLE_LIMIT)
    }
}

#[derive(Default)]
struct Ledger {
    acknowledged: Mutex<Vec<String>>,
    heard: AtomicU64,
    /// The flag's last acknowledged value.
    flag: AtomicU64,
    /// The reads that took no time, and so no round trip.
    leased_reads: AtomicU64,
    is_quiet: AtomicBool,
}

struct Pod {
    host: Host,
    disk: SimDisk,
    shared: Shared,
    /// Its first key is acknowledged.
    serves: Arc<AtomicBool>,
}

impl Pod {
    fn handle(&self) -> Option<Handle> {
        self.shared.handle.lock().clone()
    }

    fn has_left(&self) -> bool {
        self.shared.ended.lock().is_some()
    }
}

struct Fleet {
    /// The voters first, then the observers from the oldest on.
    pods: Vec<Pod>,
    size: usize,
    started: usize,
    wire: Arc<Wire>,
    network: Arc<memory::Network>,
    ledger: Arc<Ledger>,
    random: StdRng,
}

fn voters() -> Vec<NodeId> {
    ["a", "b", "c"].map(|name| NodeId::parse(name).unwrap()).to_vec()
}

pub(crate) fn holds(seed: u64) -> bool {
    let size = std::env::var("OBSERVERS").map_or(OBSERVERS, |size| size.parse().expect("OBSERVERS is a number"));
    random::seed(seed);
    seed_sqlite(1);
    story::begin(false);
    outrigger::blocking::run_inline();
    let (wire, ledger) = <(Arc<Wire>, _)>::default();
    let (network, random) = (memory::Network::with_model(wire.clone()), random::stream(seed, "fleet"));
    let mut fleet = Fleet { pods: Vec::new(), size, started: 0, wire, network, ledger, random };
    fleet.live();
    let report = story::end();
    (0..fleet.pods.len()).for_each(|place| fleet.kill(place, KillMode::Reset));
    report.story.iter().chain(&report.failure).for_each(|line| println!("    {line}"));
    report.failure.is_none()
}

impl Fleet {
    fn live(&mut self) -> Option<()> {
        voters().into_iter().for_each(|name| self.add(name, false));
        self.until("the voters serve", WITHIN, Self::all_serve)?;
        self.scale_up(self.size)?;
        // A quarter at a time, as Kubernetes does by default.
        for quarter in 0..4 {
            let surge = (self.size + quarter) / 4;
            if quarter < 3 {
                self.restart_voter(quarter)?;
            }
            self.scale_up(surge)?;
            self.pods[3..3 + surge].iter().for_each(|pod| pod.shared.leave.notify_one());
            self.until("old pods have ended", WITHIN, |fleet| fleet.pods[3..3 + surge].iter().all(Pod::has_left))?;
            (3..3 + surge).for_each(|place| self.kill(place, KillMode::Reset));
            self.pods.drain(3..3 + surge);
            self.until("the members are the pods", WITHIN, Self::are_members_pods)?;
        }
        self.ledger.is_quiet.store(true, Ordering::Relaxed);
        self.until("every pod has every key, or no file", WITHIN, Self::is_converged)?;
        self.check_idle_traffic()?;
        (4..self.pods.len()).for_each(|place| self.kill(place, KillMode::Silent));
        self.pods.truncate(4);
        self.until("all that vanished are struck off, and no other", STRUCK_WITHIN, Self::are_members_pods)?;
        let (keys, heard) = (self.ledger.acknowledged.lock().len(), self.ledger.heard.load(Ordering::Relaxed));
        println!("{keys:>12} keys acknowledged, {heard} messages heard from other pods");
        let leased = self.ledger.leased_reads.load(Ordering::Relaxed);
        println!("{leased:>12} reads under a lease");
        (heard == 0 || leased == 0).then(|| story::fail("no message was heard, or no read was leased".to_owned()))
    }

    fn add(&mut self, name: NodeId, talks: bool) {
        let mut host = Host::new(name, 0, Wall::default());
        host.pass_for(story::now());
        let disk = SimDisk::new(self.random.random(), Arc::new(story::now));
        self.pods.push(Pod { host, disk, shared: Shared::default(), serves: Arc::default() });
        self.boot(self.pods.len() - 1, talks);
    }

    fn boot(&mut self, place: usize, talks: bool) {
        let Pod { host, disk, shared, serves } = &mut self.pods[place];
        (*shared, *serves) = Default::default();
        let (name, disk, network) = (host.name.clone(), disk.mount(), Network::Memory(self.network.clone()));
        let application = Application { name, talks, ledger: self.ledger.clone(), serves: serves.clone() };
        let environment = |clock: Arc<dyn Clock>| NodeEnvironment {
            clock,
            disk,
            network,
            segment_bytes: SEGMENT_BYTES,
            open_files_max: None,
        };
        host.boot(|clock| application.run(environment(clock), shared.clone()));
    }

    fn kill(&mut self, place: usize, ending: KillMode) {
        let pod = &mut self.pods[place];
        pod.disk.crash(false);
        self.network.kill(&pod.host.name, ending);
        *pod.shared.handle.lock() = None;
        pod.host.kill();
    }

    fn scale_up(&mut self, by: usize) -> Option<()> {
        for number in self.started..self.started + by {
            let talks = number.is_multiple_of(self.size.div_ceil(TALKERS));
            self.add(NodeId::parse(&format!("web-7d9c5b6f44-{number:05}")).unwrap(), talks);
        }
        self.started += by;
        self.until(&format!("{by} new pods serve"), WITHIN, Self::all_serve)
    }

    fn restart_voter(&mut self, place: usize) -> Option<()> {
        self.kill(place, KillMode::Silent);
        self.pass(IDLE_LIMIT + TALK_EVERY);
        self.boot(place, false);
        self.until("a killed voter is back", WITHIN, |fleet| {
            fleet.all_serve()
                && fleet.pods[place]
                    .handle()
                    .is_some_and(|voter| voter.view.cluster().nodes.iter().all(|node| node.live))
        })
    }

    fn all_serve(&self) -> bool {
        self.pods.iter().all(|pod| pod.serves.load(Ordering::Relaxed))
    }

    fn are_members_pods(&self) -> bool {
        let membership = self.pods[0].handle().expect("a voter").view.membership();
        let mut names: Vec<_> = membership.members().iter().map(|member| &member.node).collect();
        names.sort();
        names.into_iter().eq(self.pods.iter().map(|pod| &pod.host.name)) && membership.epoch() == 1
    }

    fn is_converged(&self) -> bool {
        let (shard, keys) = (outrigger::types::ShardId::parse("", "default").unwrap(), self.ledger.acknowledged.lock());
        self.pods.iter().all(|pod| {
            if let Some(node) = pod.handle().filter(|node| node.is_remote(&shard)) {
                return !node.manager.exists(&shard);
            }
            let Some(copy) = pod.handle().and_then(|node| node.manager.get_if_open(&shard)) else { return false };
            keys.iter().rev().all(|key| matches!(copy.stored(&outrigger::types::Key::parse(key).unwrap()), Ok(Some(_))))
        })
    }

    fn check_idle_traffic(&mut self) -> Option<()> {
        let members = self.pods[0].handle()?.view.membership();
        let knows_all = |pod: &Pod| pod.handle().is_some_and(|node| node.view.membership() == members);
        self.until("every pod knows every other", 4 * WITHIN, |fleet| fleet.pods.iter().all(knows_all))?;
        let before = self.wire.0.load(Ordering::Relaxed);
        self.pass(Duration::from_secs(8));
        let bytes = (self.wire.0.load(Ordering::Relaxed) - before) / 8 / self.size as u64;
        println!("{bytes:>12} bytes a second for each idle observer");
        if bytes > IDLE_BYTES_MAX {
            story::fail(format!("an idle observer costs {bytes} bytes a second"));
        }
        Some(())
    }

    fn pass(&mut self, time: Duration) {
        for _ in 0..time.as_millis() / TURN.as_millis() {
            story::set_time(story::now() + TURN);
            let mut order: Vec<_> = self.pods.iter_mut().collect();
            order.shuffle(&mut self.random);
            order.into_iter().for_each(|pod| pod.host.pass_for(TURN));
        }
    }

    /// None if the world has failed.
    fn until(&mut self, what: &str, within: Duration, is_so: impl Fn(&Self) -> bool) -> Option<()> {
        let began = story::now();
        while !story::failed() && !is_so(self) {
            if story::now() > began + within {
                story::fail(format!("not within {within:?}: {what}"));
            }
            self.pass(25 * TURN);
        }
        (!story::failed()).then(|| println!("{:>10.2} s {what}", (story::now() - began).as_secs_f64()))
    }
}

struct Application {
    name: NodeId,
    talks: bool,
    ledger: Arc<Ledger>,
    serves: Arc<AtomicBool>,
}

impl Application {
    async fn run(self, environment: NodeEnvironment, shared: Shared) {
        let mut config = config(&self.name, &voters(), 0, None, None);
        config.store.unused_drop_after = Duration::from_secs(3_600);
        let mut setup = Setup::from(config);
        setup.copy_size_max = (self.name.as_str().bytes().map(usize::from).sum::<usize>() % 3 > 0).then_some(0);
        let member = Box::pin(Member::start_with(&setup, environment)).await.expect("it starts");
        let (node, manager) = (self.name.clone(), member.store().clone());
        *shared.handle.lock() = Some(Handle { node, view: member.view(), manager, govern: member.govern() });
        member.wait_ready().await;
        let node = RespInMemory::new(member.service());
        tokio::select! {
            () = self.write(Redis::connect(node.clone())) => {}
            () = self.use_flag(Redis::connect(node.clone())) => {}
            () = self.listen(node), if self.talks => {}
            () = shared.leave.notified() => {}
        }
        member.leave().await;
        member.close().await;
        *shared.ended.lock() = Some(LEFT.to_owned());
    }

    /// A majority is in reach all the time, so nothing may fail.
    async fn write(&self, mut redis: Redis) {
        for number in 0.. {
            let key = format!("{}:{number}", self.name);
            assert_eq!(redis.ask(&format!("SET {key} v")).await, Said::Words(vec!["OK".to_owned()]), "{key}");
            self.ledger.acknowledged.lock().push(key.clone());
            self.serves.store(true, Ordering::Relaxed);
            redis.ask(&format!("PUBLISH keys \"{key} {}\"", story::now().as_millis())).await;
            sleep(TALK_EVERY).await;
            if !self.talks || self.ledger.is_quiet.load(Ordering::Relaxed) {
                return std::future::pending().await;
            }
        }
    }

    /// The first voter changes the flag. No other node may read an older value than was acknowledged.
    async fn use_flag(&self, mut redis: Redis) {
        let Ledger { flag, leased_reads, is_quiet, .. } = &*self.ledger;
        let number =
            |said: Said| if let Said::Words(words) = said { words[0].parse().unwrap_or(0) } else { panic!("{said:?}") };
        while !is_quiet.load(Ordering::Relaxed) {
            if self.name.as_str() == "a" {
                flag.store(number(redis.ask("INCR flag").await), Ordering::Relaxed);
                sleep(FLAG_EVERY).await;
            }
            for _ in 0..4 {
                let (least, began) = (flag.load(Ordering::Relaxed), story::now());
                assert!(least == 0 || number(redis.ask("GET flag").await) >= least, "{} read an old flag", self.name);
                leased_reads.fetch_add(u64::from(least > 0 && story::now() == began), Ordering::Relaxed);
                sleep(3 * TURN).await;
            }
            sleep(TALK_EVERY).await;
        }
        std::future::pending::<()>().await;
    }

    /// From an observer's first message on, all come, in order and behind their writes.
    async fn listen(&self, node: RespInMemory) {
        let (mut subscriber, mut reader, mut last) =
            (Redis::connect(node.clone()), Redis::connect(node), BTreeMap::new());
        reader.read_locally().await;
        subscriber.ask("SUBSCRIBE keys").await;
        while let Said::Words(message) = subscriber.hear("a message").await {
            let key = crate::prices::check_written(&message[2], &mut reader, false).await;
            let (pod, number) = key.split_once(':').expect("a pod and a number");
            let number: u64 = number.parse().expect("a number");
            if pod.starts_with("web")
                && let Some(before) = last.insert(pod.to_owned(), number)
            {
                assert_eq!(number, before + 1, "a message of {pod}");
            }
            self.ledger
                .heard
                .fetch_add(u64::from(pod.starts_with("web") && pod != self.name.as_str()), Ordering::Relaxed);
        }
    }
}
