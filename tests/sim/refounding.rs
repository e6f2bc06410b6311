//! A world in which all voters lose their disks under running observers. The cluster has to restore itself from its backups, and the
//! observers have to join it without their old rows, also if they are killed while they set those aside.
//!
//! The repository and the backups' scratch files are real files, so the simulated data directories have the path of a real one.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use outrigger::api::RespInMemory;
use outrigger::backup::BackupConfig;
use outrigger::clock::Clock;
use outrigger::config::{Environment, Overrides, Setup};
use outrigger::node::{Member, Network, NodeEnvironment};
use outrigger::transport::memory::{self, KillMode};
use outrigger::types::NodeId;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use tokio::sync::{mpsc, oneshot};

use crate::disk::{SimDisk, seed_sqlite};
use crate::host::Host;
use crate::network::SeededWeather;
use crate::program::{Handle, STARTS_OVER, Shared, config};
use crate::redis::{Redis, Said};
use crate::time::Wall;
use crate::{random, story};

const OBSERVERS: usize = 3;
const TURN: Duration = Duration::from_millis(10);
const WITHIN: Duration = Duration::from_secs(60);
/// More than it takes to ship a change.
const SHIPPED_WITHIN: Duration = Duration::from_secs(15);
/// About as many changes of a disk as it takes to set the files aside.
const CHANGES_MAX: u64 = 30;

type Question = (String, oneshot::Sender<Said>);

struct Pod {
    host: Host,
    disk: SimDisk,
    shared: Shared,
    questions: Option<mpsc::UnboundedSender<Question>>,
}

struct Refounding {
    voters: Vec<NodeId>,
    /// The voters first.
    pods: Vec<Pod>,
    directory: PathBuf,
    network: Arc<memory::Network>,
    random: StdRng,
}

pub(crate) fn holds(seed: u64) -> bool {
    random::seed(seed);
    seed_sqlite(1);
    story::begin(false);
    outrigger::blocking::run_inline();
    let directory = tempfile::Builder::new().prefix(&format!("sim-{}-", std::process::id())).tempdir().unwrap();
    for made in ["data/.outrigger", "backups"] {
        std::fs::create_dir_all(directory.path().join(made)).unwrap();
    }
    let (weather, mut random) = (Arc::new(SeededWeather::new(seed)), random::stream(seed, "refounding"));
    weather.calm();
    weather.quicken();
    let count = if seed % 3 == 1 { 1 } else { 3 };
    let names: Vec<_> = (0..count + OBSERVERS).map(|n| NodeId::parse(&format!("n{n}")).unwrap()).collect();
    let pod = |name: &NodeId| Pod {
        host: Host::new(name.clone(), 0, Wall::default()),
        disk: SimDisk::new(random.random(), Arc::new(story::now)),
        shared: Shared::default(),
        questions: None,
    };
    let (pods, network) = (names.iter().map(pod).collect(), memory::Network::with_model(weather));
    let mut world =
        Refounding { voters: names[..count].to_vec(), pods, directory: directory.path().to_owned(), network, random };
    world.live();
    (0..names.len()).for_each(|place| world.kill(place));
    let report = story::end();
    story::set_time(Duration::ZERO);
    report.story.iter().chain(&report.failure).for_each(|line| println!("    seed {seed}: {line}"));
    report.failure.is_none()
}

impl Refounding {
    fn live(&mut self) {
        let (voters, all) = (self.voters.len(), self.pods.len());
        for place in 0..all {
            self.boot(place);
            // Addresses are given in the order of joining.
            self.until("it has started", |world| world.pods[place].shared.handle.lock().is_some());
        }
        self.until_ready(all);
        self.expect(0, "SET saved yes", &["OK"]);
        self.pass(SHIPPED_WITHIN);
        // What follows is lost with the voters, and stays on the observers alone.
        copy_tree(&self.directory.join("backups"), &self.directory.join("shipped"));
        for place in voters..all {
            self.expect(place, "SET unsaved yes", &["OK"]);
            self.expect(place, "DBSIZE", &["2"]);
        }
        for place in 0..voters {
            self.kill(place);
            self.pods[place].disk.wipe();
        }
        std::fs::remove_dir_all(self.directory.join("backups")).unwrap();
        std::fs::rename(self.directory.join("shipped"), self.directory.join("backups")).unwrap();
        // One observer meets each voter as it starts, one sleeps until the new cluster serves, and one is down until then.
        self.pods[all - 2].host.stop();
        self.kill(all - 1);
        let mut order: Vec<_> = (0..voters).collect();
        order.shuffle(&mut self.random);
        for place in order {
            self.boot(place);
            let pause = self.random.random_range(0..8_000);
            self.pass(Duration::from_millis(pause));
        }
        self.until_ready(voters);
        self.pods[all - 2].host.wake();
        self.boot(all - 1);
        self.until("all observers have joined", |world| {
            world.pods[0]
                .shared
                .handle
                .lock()
                .as_ref()
                .is_some_and(|node| node.view.membership().members().len() == all)
        });
        self.until_ready(all);
        for place in 0..all {
            self.expect(place, "KEYS *saved", &["saved"]);
            self.expect(place, "INCR pods", &[&(place + 1).to_string()]);
        }
        let aside = self.directory.join("data/.outrigger/former-1").join(outrigger::SENTINEL_ORG).join("default.db");
        for (place, pod) in self.pods.iter().enumerate() {
            if pod.disk.mount().kind(&aside).unwrap().is_some() != (place >= voters) {
                story::fail(format!("{}: observers, and they alone, set their files aside", pod.host.name));
            }
        }
    }

    fn backups(&self) -> BackupConfig {
        let overrides = Overrides::default()
            .text("backup.to", Some(self.directory.join("backups").display().to_string()))
            .text("backup.restore_if_new", Some("true".to_owned()));
        Setup::load(None, &Environment::default(), overrides).unwrap().backup.unwrap()
    }

    fn boot(&mut self, place: usize) {
        let backups = self.backups();
        let pod = &mut self.pods[place];
        let mut config = config(&pod.host.name, &self.voters, 0, None, None);
        config.node.data_dir = self.directory.join("data");
        config.store.unused_drop_after = Duration::from_secs(3_600);
        let (sender, mut questions) = mpsc::unbounded_channel::<Question>();
        (pod.shared, pod.questions) = (Shared::default(), Some(sender));
        let (shared, disk, network) = (pod.shared.clone(), pod.disk.mount(), Network::Memory(self.network.clone()));
        pod.host.boot(|clock: Arc<dyn Clock>| async move {
            let environment = NodeEnvironment { clock, disk, network, segment_bytes: 256 * 1024, open_files_max: None };
            let member = match Box::pin(Member::start(&config, environment)).await {
                Ok(member) => member,
                Err(error) => return story::tell!("does not start: {error}"),
            };
            let scheduler = member.schedule_backups(backups).await;
            let (node, manager) = (config.node.name.clone(), member.store().clone());
            *shared.handle.lock() = Some(Handle { node, view: member.view(), manager, govern: member.govern() });
            let answer = async {
                while let Some((command, reply)) = questions.recv().await {
                    let mut redis = Redis::connect(RespInMemory::new(member.service()));
                    redis.read_locally().await;
                    let _ = reply.send(redis.ask(&command).await);
                }
            };
            tokio::select! {
                () = answer => {}
                () = member.wait_until_restart_needed() => {}
            }
            drop(scheduler);
            member.leave().await;
            member.close().await;
            *shared.ended.lock() = Some(STARTS_OVER.to_owned());
        });
    }

    fn kill(&mut self, place: usize) {
        let pod = &mut self.pods[place];
        pod.disk.crash(false);
        self.network.kill(&pod.host.name, KillMode::Silent);
        *pod.shared.handle.lock() = None;
        pod.host.kill();
    }

    fn expect(&mut self, place: usize, command: &str, words: &[&str]) {
        let (reply, mut answer) = oneshot::channel();
        let _ = self.pods[place].questions.as_ref().unwrap().send((command.to_owned(), reply));
        self.until(command, |_| !answer.is_empty());
        let said = answer.try_recv();
        if !matches!(&said, Ok(Said::Words(said)) if said == words) {
            story::fail(format!("n{place}: {command}: {said:?}, not {words:?}"));
        }
    }

    fn pass(&mut self, time: Duration) {
        for _ in 0..time.as_millis() / TURN.as_millis() {
            story::set_time(story::now() + TURN);
            for place in 0..self.pods.len() {
                self.pods[place].host.pass_for(TURN);
                let starts_over = self.pods[place].shared.ended.lock().is_some();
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

    fn until_ready(&mut self, pods: usize) {
        let is_ready = |pod: &Pod| pod.shared.handle.lock().as_ref().is_some_and(|node| node.view.ready().is_ok());
        self.until(&format!("{pods} pods are ready"), |world| world.pods[..pods].iter().all(is_ready));
    }

    fn until(&mut self, what: &str, is_so: impl Fn(&Self) -> bool) {
        let deadline = story::now() + WITHIN;
        while !story::failed() && !is_so(self) {
            if story::now() > deadline {
                story::fail(format!("not within {WITHIN:?}: {what}"));
            }
            self.pass(10 * TURN);
        }
    }
}

fn copy_tree(from: &Path, to: &Path) {
    if from.is_file() {
        std::fs::copy(from, to).unwrap();
        return;
    }
    std::fs::create_dir(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        copy_tree(&entry.path(), &to.join(entry.file_name()));
    }
}
