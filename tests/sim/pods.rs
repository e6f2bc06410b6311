//! A cluster for worlds that follow a script: the world itself asks the nodes, and waits for what should happen.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use outrigger::api::RespInMemory;
use outrigger::backup::BackupConfig;
use outrigger::clock::Clock;
use outrigger::config::{Config, Setup};
use outrigger::node::{Member, Network, NodeEnvironment};
use outrigger::transport::memory::{self, KillMode};
use outrigger::types::NodeId;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::sync::{mpsc, oneshot};

use crate::disk::{SimDisk, seed_sqlite};
use crate::host::Host;
use crate::network::SeededWeather;
use crate::program::{Handle, STARTS_OVER, Shared, config};
use crate::redis::{Redis, Said};
use crate::time::Wall;
use crate::{random, story};

const WITHIN: Duration = Duration::from_secs(60);
/// As Linux gives a Unix socket.
const SOCKET_BUFFER_BYTES: usize = 208 * 1024;
/// About as many changes of a disk as it takes to set the files aside.
const CHANGES_MAX: u64 = 30;

/// How a command's connection reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Url {
    Plain,
    Local,
}

/// Gets a new connection, on the node's own runtime.
type Question = Box<dyn FnOnce(Redis) + Send>;

/// A connection that stays open until this is dropped.
pub(crate) struct Client {
    commands: mpsc::UnboundedSender<String>,
    replies: mpsc::UnboundedReceiver<(Duration, Said)>,
}

impl Client {
    pub(crate) fn send(&self, lines: &str) {
        let _ = self.commands.send(lines.to_owned());
    }

    /// The replies and messages that have arrived since the last call.
    pub(crate) fn heard(&mut self) -> Vec<Said> {
        std::iter::from_fn(|| Some(self.replies.try_recv().ok()?.1)).collect()
    }
}

pub(crate) struct Pod {
    pub(crate) host: Host,
    pub(crate) disk: SimDisk,
    pub(crate) shared: Shared,
    questions: Option<mpsc::UnboundedSender<Question>>,
}

impl Pod {
    pub(crate) fn handle(&self) -> Option<Handle> {
        self.shared.handle.lock().clone()
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.handle().is_some_and(|node| node.view.ready().is_ok())
    }
}

/// What all nodes of a world have in common.
pub(crate) struct Settings {
    pub(crate) voters: usize,
    pub(crate) observers: usize,
    /// How long each machine runs at a time.
    pub(crate) turn: Duration,
    pub(crate) segment_bytes: u64,
    pub(crate) configure: Box<dyn Fn(&mut Config)>,
    pub(crate) backups: Option<BackupConfig>,
    pub(crate) copy_size_max: Option<u64>,
}

pub(crate) struct Pods {
    /// The first voters come first.
    pub(crate) pods: Vec<Pod>,
    pub(crate) weather: Arc<SeededWeather>,
    pub(crate) random: StdRng,
    pub(crate) settings: Settings,
    /// Of the nodes that start from now on.
    pub(crate) memory_max: Option<u64>,
    network: Arc<memory::Network>,
}

impl Pods {
    /// Starts all nodes, lives through `script`, and prints the story if that fails. Returns whether all has held.
    pub(crate) fn live(seed: u64, settings: Settings, script: impl FnOnce(&mut Self)) -> bool {
        random::seed(seed);
        seed_sqlite(1);
        story::begin(false);
        outrigger::blocking::run_inline();
        let (weather, mut random) = (Arc::new(SeededWeather::new(seed)), random::stream(seed, "pods"));
        weather.calm();
        weather.quicken();
        let pod = |n| Pod {
            host: Host::new(NodeId::parse(&format!("n{n}")).unwrap(), 0, Wall::default()),
            disk: SimDisk::new(random.random(), Arc::new(story::now)),
            shared: Shared::default(),
            questions: None,
        };
        let all = settings.voters + settings.observers;
        let (pods, network) = ((0..all).map(pod).collect(), memory::Network::with_model(weather.clone()));
        let mut world = Self { pods, weather, random, settings, memory_max: None, network };
        for place in 0..all {
            world.boot(place);
            // Addresses are given in the order of joining.
            world.until("it has started", |world| world.pods[place].handle().is_some());
        }
        world.until_ready(all);
        // The story has recorded a panic as its failure.
        let _ = std::panic::catch_unwind(AssertUnwindSafe(|| script(&mut world)));
        (0..all).for_each(|place| world.kill(place));
        let report = story::end();
        story::set_time(Duration::ZERO);
        report.story.iter().chain(&report.failure).for_each(|line| println!("    seed {seed}: {line}"));
        report.failure.is_none()
    }

    pub(crate) fn name(&self, place: usize) -> NodeId {
        self.pods[place].host.name.clone()
    }

    pub(crate) fn boot(&mut self, place: usize) {
        let voters: Vec<_> = (0..self.settings.voters).map(|place| self.name(place)).collect();
        let (backups, segment_bytes) = (self.settings.backups.clone(), self.settings.segment_bytes);
        let pod = &mut self.pods[place];
        let mut config = config(&pod.host.name, &voters, 0, None, None);
        config.store.unused_drop_after = Duration::from_secs(3_600);
        (self.settings.configure)(&mut config);
        let mut setup = Setup::from(config);
        setup.copy_size_max = self.settings.copy_size_max;
        setup.memory_max = self.memory_max;
        let (sender, mut questions) = mpsc::unbounded_channel::<Question>();
        (pod.shared, pod.questions) = (Shared::default(), Some(sender));
        let (shared, disk, network) = (pod.shared.clone(), pod.disk.mount(), Network::Memory(self.network.clone()));
        pod.host.boot(|clock: Arc<dyn Clock>| async move {
            let environment = NodeEnvironment { clock, disk, network, segment_bytes, open_files_max: None };
            let member = match Box::pin(Member::start_with(&setup, environment)).await {
                Ok(member) => member,
                Err(error) => return story::tell!("does not start: {error}"),
            };
            let scheduler = match backups {
                Some(backups) => Some(member.schedule_backups(backups).await),
                None => None,
            };
            let (node, manager) = (setup.config.node.name.clone(), member.store().clone());
            *shared.handle.lock() = Some(Handle { node, view: member.view(), manager, govern: member.govern() });
            let server = RespInMemory::new(member.service());
            let answer = async {
                while let Some(question) = questions.recv().await {
                    question(Redis::connect_with_buffer(server.clone(), SOCKET_BUFFER_BYTES));
                }
            };
            let ending = tokio::select! {
                () = answer => STARTS_OVER,
                () = member.wait_until_restart_needed() => STARTS_OVER,
                () = shared.leave.notified() => crate::program::LEFT,
            };
            drop(scheduler);
            member.leave().await;
            member.close().await;
            *shared.ended.lock() = Some(ending.to_owned());
        });
    }

    pub(crate) fn kill(&mut self, place: usize) {
        let pod = &mut self.pods[place];
        pod.disk.crash(false);
        self.network.kill(&pod.host.name, KillMode::Silent);
        *pod.shared.handle.lock() = None;
        pod.host.kill();
    }

    /// Sends a command on a connection of its own.
    pub(crate) fn send(&self, place: usize, url: Url, command: &str) -> oneshot::Receiver<Said> {
        let (reply, answer) = oneshot::channel();
        let command = command.to_owned();
        self.run_on(place, move |mut redis| async move {
            if url == Url::Local {
                redis.read_locally().await;
            }
            let _ = reply.send(redis.ask(&command).await);
        });
        answer
    }

    fn run_on<F: Future<Output = ()> + Send + 'static>(
        &self,
        place: usize,
        client: impl FnOnce(Redis) -> F + Send + 'static,
    ) {
        let question = Box::new(|redis| drop(tokio::spawn(client(redis))));
        let _ = self.pods[place].questions.as_ref().unwrap().send(question);
    }

    pub(crate) fn connect(&self, place: usize) -> Client {
        let ((commands, mut to_send), (heard, replies)) =
            (mpsc::unbounded_channel::<String>(), mpsc::unbounded_channel());
        self.run_on(place, |mut redis| async move {
            let mut last = String::new();
            loop {
                tokio::select! {
                    biased;
                    lines = to_send.recv() => {
                        let Some(lines) = lines else { return };
                        redis.send(&lines).await;
                        last = lines;
                    }
                    said = redis.hear(&last) => drop(heard.send((story::now(), said))),
                }
            }
        });
        Client { commands, replies }
    }

    /// Waits for so many replies or messages. Returns when the last one came, too.
    pub(crate) fn hear(&mut self, client: &mut Client, count: usize, what: &str) -> (Duration, Vec<Said>) {
        self.until(what, |_| client.replies.len() >= count);
        let (times, replies): (Vec<_>, _) = std::iter::from_fn(|| client.replies.try_recv().ok()).take(count).unzip();
        (times.last().copied().unwrap_or_else(story::now), replies)
    }

    /// Stops a node as SIGTERM does, and starts it again.
    pub(crate) fn restart(&mut self, place: usize) {
        self.pods[place].shared.leave.notify_one();
        self.until("it has left", |world| world.pods[place].shared.ended.lock().is_some());
        self.kill(place);
        self.boot(place);
    }

    /// `None` if the world has failed meanwhile.
    pub(crate) fn ask(&mut self, place: usize, url: Url, command: &str) -> Option<Said> {
        let mut answer = self.send(place, url, command);
        self.until(command, |_| !answer.is_empty());
        answer.try_recv().ok()
    }

    /// Asks under `~local`.
    pub(crate) fn expect(&mut self, place: usize, command: &str, words: &[&str]) {
        let said = self.ask(place, Url::Local, command);
        if !matches!(&said, Some(Said::Words(said)) if said == words) {
            story::fail(format!("n{place}: {command:.60}: {said:?}, not {words:?}"));
        }
    }

    /// A node that starts over meanwhile is started again, and loses its power while it sets its files aside.
    pub(crate) fn pass(&mut self, time: Duration) {
        let turn = self.settings.turn;
        for _ in 0..time.as_millis() / turn.as_millis() {
            story::set_time(story::now() + turn);
            for place in 0..self.pods.len() {
                self.pods[place].host.pass_for(turn);
                let starts_over = self.pods[place].shared.ended.lock().as_deref() == Some(STARTS_OVER);
                if starts_over || self.pods[place].disk.is_cut() {
                    self.kill(place);
                    self.boot(place);
                }
                if starts_over {
                    self.pods[place].disk.cut_after(self.random.random_range(0..CHANGES_MAX));
                }
            }
        }
    }

    pub(crate) fn until_ready(&mut self, pods: usize) {
        self.until(&format!("{pods} pods are ready"), |world| world.pods[..pods].iter().all(Pod::is_ready));
    }

    pub(crate) fn until(&mut self, what: &str, mut is_so: impl FnMut(&mut Self) -> bool) {
        let deadline = story::now() + WITHIN;
        while !story::failed() && !is_so(self) {
            if story::now() > deadline {
                story::fail(format!("not within {WITHIN:?}: {what:.60}"));
            }
            self.pass(10 * self.settings.turn);
        }
    }
}
