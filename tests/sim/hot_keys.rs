//! How long clients wait for *hot* keys, which three nodes write at once. Rivals back off at random, so the waits depend on the seed.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use outrigger::api::RespInMemory;
use outrigger::node::{Member, Network, NodeEnvironment};
use outrigger::transport::Lane;
use outrigger::transport::memory::{self, KillMode, MessageOutcome, NetworkModel};
use outrigger::types::NodeId;
use parking_lot::Mutex;
use tokio::sync::Barrier;

use crate::disk::{SimDisk, seed_sqlite};
use crate::host::Host;
use crate::network::IDLE_LIMIT;
use crate::program::config;
use crate::redis::{Redis, Said};
use crate::time::{TICK, Wall};
use crate::{random, story};

const NAMES: [&str; 3] = ["a", "b", "c"];
/// Each command increments `n` and returns the result. They use one key, several keys, and undeclared keys.
const COMMANDS: [&str; 3] = [
    "EVAL \"return redis.call('INCR', KEYS[1])\" 1 n",
    "EVAL \"redis.call('LMOVE', KEYS[2], KEYS[2], 'LEFT', 'RIGHT') return redis.call('INCR', KEYS[1])\" 2 n list",
    "EVAL \"local n = redis.call('INCR', 'n') redis.call('SET', 'job:' .. n, n) return n\" 0",
];

const SYNC: Duration = Duration::from_millis(2);
const FAULT_AFTER: Duration = Duration::from_millis(500);
const LASTS_MAX: Duration = Duration::from_secs(60);

/// All nodes are equally far apart.
struct OneWay(Duration);

impl NetworkModel for OneWay {
    fn message(&self, _: &NodeId, _: &NodeId, _: Lane, _: usize) -> MessageOutcome {
        MessageOutcome::Arrives(self.0)
    }

    fn packet(&self, _: &NodeId, _: &NodeId) -> Option<Duration> {
        Some(self.0)
    }

    fn round_trip(&self) -> Duration {
        2 * self.0
    }

    fn idle_limit(&self) -> Option<Duration> {
        Some(IDLE_LIMIT)
    }
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    Killed,
    Paused,
}

#[derive(Debug, Clone, Copy)]
struct Episode {
    one_way: Duration,
    lasts: Duration,
    wait_max: Duration,
    /// It strikes a node without clients.
    fault: Option<(usize, Fault)>,
}

/// What the clients have seen.
#[derive(Default)]
struct Ledger {
    began: Option<Duration>,
    /// Each number, and the node that has given it out.
    numbers: Vec<(usize, usize)>,
    longest_wait: Duration,
    finished_nodes: usize,
}

pub(crate) fn holds(seed: u64) -> bool {
    let episode = |one_way_millis, seconds, wait_millis_max, fault| Episode {
        one_way: Duration::from_millis(one_way_millis),
        lasts: Duration::from_secs(seconds),
        wait_max: Duration::from_millis(wait_millis_max),
        fault,
    };
    let faults = (0..NAMES.len()).flat_map(|victim| [(victim, Fault::Killed), (victim, Fault::Paused)]);
    let with_faults = faults.map(|fault| episode(1, 2, 500, Some(fault)));
    // A script that has lost the first collision leaves a vote on its witness. The round that settles it a second later collides again,
    // which takes up to some 30 round trips.
    [episode(1, 2, 200, None), episode(25, 12, 2_000, None)].into_iter().chain(with_faults).all(|one| live(seed, one))
}

fn live(seed: u64, episode: Episode) -> bool {
    random::seed(seed);
    seed_sqlite(1);
    story::begin(false);
    story::set_time(Duration::ZERO);
    outrigger::blocking::run_inline();
    let network = memory::Network::with_model(Arc::new(OneWay(episode.one_way)));
    let (names, ledger) = (NAMES.map(|name| NodeId::parse(name).unwrap()), Arc::<Mutex<Ledger>>::default());
    let all_ready = Arc::new(Barrier::new(NAMES.len()));
    let writers: Vec<_> = (0..NAMES.len()).filter(|node| episode.fault.is_none_or(|fault| fault.0 != *node)).collect();
    let mut machines = [0, 1, 2].map(|node| {
        let (config, own_disk) =
            (config(&names[node], &names, 0, None, None), SimDisk::new(seed, Arc::new(story::now)));
        own_disk.time_only_journal(SYNC);
        let (disk, network) = (own_disk.mount(), Network::Memory(network.clone()));
        let (ledger, all_ready, writes) = (ledger.clone(), all_ready.clone(), writers.contains(&node));
        let mut host = Host::new(names[node].clone(), 0, Wall::default());
        host.boot(|clock| async move {
            let environment = NodeEnvironment { clock, disk, network, segment_bytes: 1 << 20, open_files_max: None };
            let member = Box::pin(Member::start(&config, environment)).await.expect("it starts");
            member.wait_ready().await;
            all_ready.wait().await;
            let server = RespInMemory::new(member.service());
            if writes {
                let client = |command| count(Redis::connect(server.clone()), command, node, episode.lasts, &ledger);
                join_all(COMMANDS.map(client)).await;
                ledger.lock().finished_nodes += 1;
            }
            std::future::pending::<()>().await;
        });
        (host, own_disk)
    });
    while !story::failed() && ledger.lock().finished_nodes < writers.len() {
        if story::now() > LASTS_MAX {
            story::fail("a command was never answered".to_owned());
        }
        story::set_time(story::now() + TICK);
        match episode.fault.filter(|_| ledger.lock().began.is_some_and(|began| story::now() == began + FAULT_AFTER)) {
            Some((victim, Fault::Killed)) => {
                network.kill(&names[victim], KillMode::Reset);
                machines[victim].0.kill();
            }
            Some((victim, Fault::Paused)) => machines[victim].0.stop(),
            None => {}
        }
        machines.iter_mut().for_each(|(host, _)| host.pass());
    }
    if episode.fault.is_some_and(|(victim, _)| machines[victim].0.is_up() && !machines[victim].0.is_stopped()) {
        story::fail("the fault never struck".to_owned());
    }
    judge(&mut ledger.lock(), &writers, episode);
    let report = story::end();
    for (host, disk) in &mut machines {
        disk.crash(false);
        network.kill(&host.name, KillMode::Reset);
        host.kill();
    }
    report.failure.iter().for_each(|failure| println!("    seed {seed}, {episode:?}: {failure}"));
    report.failure.is_none()
}

async fn count(mut redis: Redis, command: &str, node: usize, lasts: Duration, ledger: &Mutex<Ledger>) {
    let until = *ledger.lock().began.get_or_insert_with(story::now) + lasts;
    while story::now() < until {
        let sent = story::now();
        let said = redis.ask(command).await;
        let Said::Words(words) = said else { return story::fail(format!("{command}: {said:?}")) };
        let mut ledger = ledger.lock();
        ledger.numbers.push((words[0].parse().unwrap(), node));
        ledger.longest_wait = ledger.longest_wait.max(story::now() - sent);
    }
}

fn judge(Ledger { numbers, longest_wait, .. }: &mut Ledger, writers: &[usize], episode: Episode) {
    let shares: Vec<_> = writers.iter().map(|node| numbers.iter().filter(|(_, of)| of == node).count()).collect();
    println!("    {shares:?} commands, longest wait {longest_wait:?}");
    numbers.sort_unstable();
    if !numbers.iter().map(|(number, _)| *number).eq(1..=numbers.len()) {
        story::fail("a number was skipped, or given out twice".to_owned());
    }
    // A fair share is a third of all commands.
    if shares.iter().any(|share| *share < numbers.len() / 8) {
        story::fail("a node has starved".to_owned());
    }
    if *longest_wait > episode.wait_max {
        story::fail("a client has waited too long".to_owned());
    }
}
