//! Tests how long clients wait for *hot* keys, which several nodes write at once. Runs three complete nodes on a simulated network, with a
//! paused clock.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::time::sleep;

use super::{Member, Network, NodeEnvironment};
use crate::api::RespInMemory;
use crate::config::{Config, Environment, Overrides};
use crate::replication::quorum::tests::paused;
use crate::transport::Lane;
use crate::transport::memory::{self, KillMode, MessageOutcome, NetworkModel};
use crate::types::NodeId;

const NAMES: [&str; 3] = ["a", "b", "c"];
const CLIENTS_EACH: usize = 3;
/// Each command increments `n` and returns the result. They use one key, several keys, and undeclared keys.
const COMMANDS: [&str; 3] = [
    "EVAL \"return redis.call('INCR', KEYS[1])\" 1 n",
    "EVAL \"redis.call('LMOVE', KEYS[2], KEYS[2], 'LEFT', 'RIGHT') return redis.call('INCR', KEYS[1])\" 2 n list",
    "EVAL \"local n = redis.call('INCR', 'n') redis.call('SET', 'job:' .. n, n) return n\" 0",
];

/// All nodes are equally far apart. One may be silent, as a paused process is.
struct UniformLatency {
    one_way: Duration,
    silent: Mutex<Option<NodeId>>,
}

impl NetworkModel for UniformLatency {
    fn message(&self, from: &NodeId, to: &NodeId, _: Lane, _: usize) -> MessageOutcome {
        self.packet(from, to).map_or(MessageOutcome::Lost, MessageOutcome::Arrives)
    }

    fn packet(&self, from: &NodeId, to: &NodeId) -> Option<Duration> {
        self.silent.lock().as_ref().is_none_or(|silent| silent != from && silent != to).then_some(self.one_way)
    }

    fn round_trip(&self) -> Duration {
        2 * self.one_way
    }

    /// The same idle timeout as the QUIC transport has.
    fn idle_limit(&self) -> Option<Duration> {
        Some(Duration::from_secs(3))
    }
}

struct HotCluster {
    /// The network model, through which a test can silence a node.
    model: Arc<UniformLatency>,
    network: Arc<memory::Network>,
    /// Each node, and its Redis server for in-memory connections.
    nodes: Vec<(Member, RespInMemory)>,
    _directory: tempfile::TempDir,
}

/// What the clients of one node saw.
#[derive(Debug, Default)]
struct ClientWaits {
    done: Cell<usize>,
    longest: Cell<Duration>,
}

impl HotCluster {
    async fn start(one_way_millis: u64) -> Self {
        let model =
            Arc::new(UniformLatency { one_way: Duration::from_millis(one_way_millis), silent: Mutex::new(None) });
        let (network, directory) = (memory::Network::with_model(model.clone()), tempfile::tempdir().unwrap());
        let mut nodes = Vec::new();
        for name in NAMES {
            let overrides = Overrides::default()
                .text("node.name", Some(name.to_owned()))
                .text("node.data_dir", Some(directory.path().join(name).display().to_string()))
                .text("peer.listen", Some("127.0.0.1:0".to_owned()))
                .list("peer.seeds", (1..=NAMES.len()).map(|n| format!("10.0.0.{n}:7117")).collect())
                .list("cluster.voters", NAMES.map(str::to_owned).to_vec())
                .text("cluster.key_file", Some("/key".to_owned()));
            let config = Config::load(None, &Environment::default(), overrides).unwrap();
            let network = Network::Memory(network.clone());
            let environment =
                NodeEnvironment { clock: paused::clock(), disk: paused::disk(), network, ..NodeEnvironment::default() };
            let member = Box::pin(Member::start(&config, environment)).await.unwrap();
            let clients = RespInMemory::new(member.service());
            nodes.push((member, clients));
        }
        join_all(nodes.iter().map(|(member, _)| member.wait_ready())).await;
        Self { model, network, nodes, _directory: directory }
    }

    /// Has clients of the nodes with the indexes `at` increment the counter for `time`. Each result must be unique, and no number may be
    /// skipped.
    async fn run_increments(&self, at: &[usize], time: Duration) -> Vec<ClientWaits> {
        let clock = paused::clock();
        let (until, numbers) = (clock.monotonic() + time, RefCell::new(Vec::new()));
        let waits: Vec<_> = at.iter().map(|_| ClientWaits::default()).collect();
        let client = async |node: usize, waits: &ClientWaits, command: &str| {
            let (ours, theirs) = tokio::io::duplex(4_096);
            tokio::spawn(self.nodes[node].1.clone().serve(theirs));
            let mut stream = BufReader::new(ours);
            while clock.monotonic() < until {
                let (began, mut reply) = (clock.monotonic(), String::new());
                stream.write_all(format!("{command}\r\n").as_bytes()).await.unwrap();
                stream.read_line(&mut reply).await.unwrap();
                // The reply is a RESP integer, such as `:42`.
                numbers.borrow_mut().push(reply[1..].trim().parse::<usize>().unwrap_or_else(|_| panic!("{reply}")));
                waits.done.update(|done| done + 1);
                waits.longest.update(|longest| longest.max(clock.monotonic() - began));
            }
        };
        let commands = || COMMANDS.iter().cycle().take(CLIENTS_EACH);
        let each = at.iter().zip(&waits).flat_map(|(node, waits)| commands().map(move |one| (*node, waits, one)));
        join_all(each.map(|(node, waits, command)| client(node, waits, command))).await;
        let mut numbers = numbers.into_inner();
        numbers.sort_unstable();
        assert!(numbers.iter().copied().eq(1..=numbers.len()), "{numbers:?}");
        println!("{waits:?}");
        waits
    }
}

#[tokio::test(start_paused = true)]
async fn no_node_starves_on_hot_keys_and_nobody_waits_long_whatever_the_distance() {
    for (one_way_millis, seconds, wait_millis_max) in [(1, 2, 200), (25, 12, 1_000)] {
        let cluster = HotCluster::start(one_way_millis).await;
        let waits = cluster.run_increments(&[0, 1, 2], Duration::from_secs(seconds)).await;
        let all: usize = waits.iter().map(|waits| waits.done.get()).sum();
        // A fair share is a third of all commands. A node with less than an eighth counts as starved.
        assert!(waits.iter().all(|waits| waits.done.get() >= all / 8), "{one_way_millis} ms: {waits:?}");
        let longest = waits.iter().map(|waits| waits.longest.get()).max().unwrap();
        assert!(longest <= Duration::from_millis(wait_millis_max), "{one_way_millis} ms: {waits:?}");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn clients_of_hot_keys_hardly_notice_that_another_node_is_killed_or_paused() {
    for (victim, is_killed) in (0..NAMES.len()).flat_map(|victim| [(victim, true), (victim, false)]) {
        let (cluster, node) = (HotCluster::start(1).await, NodeId::parse(NAMES[victim]).unwrap());
        // After half a second the victim is either killed, which breaks its links at once, or paused, which only silences it.
        let disturb = async {
            sleep(Duration::from_millis(500)).await;
            match is_killed {
                true => cluster.network.kill(&node, KillMode::Reset),
                false => *cluster.model.silent.lock() = Some(node),
            }
        };
        let others: Vec<_> = (0..NAMES.len()).filter(|node| *node != victim).collect();
        let (waits, ()) = tokio::join!(cluster.run_increments(&others, Duration::from_secs(2)), disturb);
        let longest = waits.iter().map(|waits| waits.longest.get()).max().unwrap();
        assert!(longest <= Duration::from_millis(500), "{victim}, {is_killed}: {waits:?}");
    }
}
