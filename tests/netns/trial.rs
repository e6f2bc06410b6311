//! A cluster in a network of its own, under load: what every fault is tried on, and what must hold after each.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use outrigger::client::Client;
use parking_lot::Mutex;

use crate::common::{Cluster, Node, TEST_TIMEOUT, within};
use crate::netns::linearizable::{Finals, Stats, Violation, check, check_final};
use crate::netns::load::{End, KEYS, Load, TIMEOUT};
use crate::netns::network::Network;

/// Clients of each node.
const CLIENTS_PER_NODE: usize = 2;
/// How many operations make progress.
const PROGRESS_OPERATIONS: usize = 10;
/// How many refusals in a row tell that a node has noticed.
const REFUSALS: usize = 5;

/// Fields go in the order in which they have to: the load's clients, the processes, their network.
pub(crate) struct Trial {
    load: Load,
    pub(crate) cluster: Cluster,
    pub(crate) network: Network,
    /// The longest time that progress took.
    longest: Mutex<Duration>,
}

impl Trial {
    /// All nodes ready and their clients at work; none where there are no namespaces.
    pub(crate) async fn start(nodes: usize) -> Option<Self> {
        Self::start_with(nodes, |_, _| ()).await
    }

    /// As `start`, after `prepare` made of each node what it wants.
    pub(crate) async fn start_with(nodes: usize, mut prepare: impl FnMut(usize, &mut Node)) -> Option<Self> {
        let network = Network::new(nodes)?;
        let mut cluster = Cluster::prepare_at(&network.places(), nodes);
        for (number, node) in cluster.nodes.iter_mut().enumerate() {
            node.launcher = network.launcher(number);
            node.time_out_after(TIMEOUT);
            prepare(number, node);
            node.start();
        }
        for node in &cluster.nodes {
            ready(node).await;
        }
        let load = Load::start(&cluster.nodes, CLIENTS_PER_NODE);
        let trial = Self { load, cluster, network, longest: Mutex::default() };
        trial.everybody_works().await;
        Some(trial)
    }

    /// Waits until each of these nodes has carried out operations that began after this call.
    pub(crate) async fn work_goes_on(&self, nodes: &[usize]) {
        let since = Instant::now();
        let done = |node: &usize| self.load.count(*node, since, End::Done) >= PROGRESS_OPERATIONS;
        if !within(TEST_TIMEOUT, async || nodes.iter().all(done)).await {
            let stuck: Vec<_> = nodes.iter().filter(|node| !done(node)).collect();
            let told = self.told(nodes, since);
            panic!("no progress on {stuck:?} in {TEST_TIMEOUT:?}: {told}{}", self.logs());
        }
        let mut longest = self.longest.lock();
        *longest = longest.max(since.elapsed());
    }

    pub(crate) async fn everybody_works(&self) {
        self.work_goes_on(&(0..self.cluster.nodes.len()).collect::<Vec<_>>()).await;
    }

    /// Waits until each of these nodes refuses what it is asked.
    pub(crate) async fn work_is_refused(&self, nodes: &[usize]) {
        let since = Instant::now();
        let refused = |node: &usize| self.load.count(*node, since, End::Refused) >= REFUSALS;
        let noticed = within(TEST_TIMEOUT, async || nodes.iter().all(refused)).await;
        let told = || self.told(nodes, since);
        assert!(noticed, "{nodes:?} do not say that they have no quorum: {}{}", told(), self.logs());
    }

    /// Nothing that these nodes were asked since then was answered as if a quorum had agreed.
    pub(crate) fn nothing_was_done(&self, nodes: &[usize], since: Instant) {
        for node in nodes {
            let done = self.load.count(*node, since, End::Done);
            assert_eq!(done, 0, "n{node} answered {done} operations without a quorum{}", self.logs());
        }
    }

    /// Waits until `node` takes `peer` for gone.
    pub(crate) async fn is_missed_by(&self, peer: usize, node: usize) {
        let client = self.cluster.nodes[node].client();
        let name = &self.cluster.nodes[peer].name;
        let is_gone = async || {
            let status = client.cluster().await.unwrap();
            status.nodes.iter().any(|other| other.node.as_str() == name && !other.live)
        };
        assert!(within(TEST_TIMEOUT, is_gone).await, "n{node} still takes {name} for there{}", self.logs());
    }

    /// Waits for `trouble` to end; these nodes make progress all the while, and at least once.
    pub(crate) async fn endure(&self, nodes: &[usize], trouble: impl Future<Output = ()>) {
        let progress = async {
            loop {
                self.work_goes_on(nodes).await;
            }
        };
        let endured = async {
            tokio::select! {
                () = trouble => {}
                () = progress => {}
            }
        };
        tokio::join!(endured, self.work_goes_on(nodes));
    }

    /// Waits until each node says that it has what all others have.
    pub(crate) async fn everybody_is_ready(&self) {
        for node in &self.cluster.nodes {
            ready(node).await;
        }
    }

    /// Kills every node, does something to each, and starts all again; returns once all are ready.
    pub(crate) async fn restart_everybody(&mut self, meanwhile: impl Fn(&Node)) {
        for node in 0..self.cluster.nodes.len() {
            self.kill(node);
        }
        for node in &mut self.cluster.nodes {
            meanwhile(node);
            node.start();
        }
        self.everybody_is_ready().await;
    }

    /// SIGKILL.
    pub(crate) fn kill(&mut self, node: usize) {
        self.cluster.nodes[node].kill();
        self.load.on_killed(node);
    }

    /// The end of every trial, once all faults are healed and all nodes run: all get ready, all work, all agree, and
    /// what the clients were told is linearizable.
    pub(crate) async fn end(mut self) {
        self.everybody_is_ready().await;
        self.everybody_works().await;
        self.load.stop().await;
        for (number, node) in self.cluster.nodes.iter().enumerate() {
            self.load.read_all(number, &node.quorum_reader()).await;
        }
        let finals = agreed(&self.cluster.nodes).await;
        let logs = self.logs();
        let Self { load, cluster, network, longest } = self;
        let (history, told) = load.take();
        let count = |end| told.iter().filter(|told| told.end == end).count();
        let (done, refused, unknown) = (count(End::Done), count(End::Refused), count(End::Unknown));
        let slowest = told.iter().map(|told| told.took).max().unwrap_or_default();
        let longest = longest.into_inner();
        eprintln!(
            "{done} done, {refused} refused, {unknown} unknown, the slowest after {slowest:.1?}; went on within {longest:.1?}"
        );
        check_final(&history, &finals).unwrap_or_else(|violation| panic!("{violation}{logs}"));
        drop(cluster);
        drop(network);
    }

    /// What a node's clients would be told if it answered quorum reads from its own copy, as part of what all were told.
    pub(crate) async fn check_with_local_reads(mut self, node: usize, others: &[usize]) -> Result<Stats, Violation> {
        self.load.stop().await;
        for other in others {
            self.load.read_all(*other, &self.cluster.nodes[*other].quorum_reader()).await;
        }
        self.load.read_all(node, &self.cluster.nodes[node].local_reader()).await;
        let (history, _) = self.load.take();
        check(&history)
    }

    /// What became of the operations that began since then on these nodes, and what the threads of each node's process do.
    fn told(&self, nodes: &[usize], since: Instant) -> String {
        let of = |node: &usize| {
            let (done, failures) = (self.load.count(*node, since, End::Done), self.load.failures(*node, since));
            format!("\nn{node}: {done} done, and not done {failures:#?}")
        };
        let threads = |node: &Node| {
            let tasks = fs::read_dir(PathBuf::from("/proc").join(node.pid().to_string()).join("task"));
            let stat = |task: PathBuf| fs::read_to_string(task.join("stat")).unwrap_or_default();
            let state = |stat: String| stat.split(' ').skip(1).take(2).collect::<Vec<_>>().join(" ");
            let states: Vec<_> = tasks.into_iter().flatten().flatten().map(|task| state(stat(task.path()))).collect();
            format!("\n{}: {}", node.name, states.join(", "))
        };
        nodes.iter().map(of).chain(self.cluster.nodes.iter().map(threads)).collect()
    }

    fn logs(&self) -> String {
        self.cluster.nodes.iter().map(|node| format!("\n--- {}\n{}", node.name, node.log())).collect()
    }
}

/// Waits until the node is ready and in step with every other, not just with a majority. It is asked over its socket:
/// its admin port is in its own namespace.
async fn ready(node: &Node) {
    let client = node.client();
    let is_ready = async || {
        let status = client.cluster().await;
        status.is_ok_and(|status| status.unready.is_none() && status.nodes.iter().all(|node| node.me || node.in_step))
    };
    assert!(within(TEST_TIMEOUT, is_ready).await, "{} does not get ready:\n{}", node.name, node.log());
}

/// Waits until all nodes' own copies are the same; these.
async fn agreed(nodes: &[Node]) -> Finals {
    let clients: Vec<Client> = nodes.iter().map(Node::client).collect();
    let mut finals = Finals::new();
    for key in KEYS {
        let mut copies = Vec::new();
        let same = within(TEST_TIMEOUT, async || {
            copies.clear();
            for client in &clients {
                copies.push(client.get(key).await.map_err(|why| why.to_string()));
            }
            copies.iter().all(|copy| copy.is_ok() && *copy == copies[0])
        });
        assert!(same.await, "the nodes' copies of {key} differ: {copies:?}");
        for (node, copy) in nodes.iter().zip(copies) {
            let rows = finals.entry(node.name.clone()).or_default();
            rows.extend(copy.unwrap().map(|row| (key.to_owned(), (row.value.to_vec(), row.upd.0))));
        }
    }
    finals
}
