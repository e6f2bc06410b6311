//! One world: machines with a node each, the network between them, and what befalls them, all from one seed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use outrigger::transport::memory::{KillMode, Network};
use outrigger::types::NodeId;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use crate::ahead;
use crate::bank;
use crate::bugs::Bug;
use crate::clients::{self, ANSWERED_WITHIN, Log, Trap};
use crate::counters;
use crate::disk::{SimDisk, Snapshot, seed_sqlite};
use crate::events;
use crate::faults;
use crate::host::Host;
use crate::invariants::{converged, linearizable, progress, scrubbed, survivors, votes};
use crate::job_queue;
use crate::leases;
use crate::linearizable::Finals;
use crate::network::{IDLE_LIMIT, SeededWeather};
use crate::pipelines;
use crate::program::{Handle, Program, STARTS_OVER, Shared};
use crate::random;
use crate::read_mostly;
use crate::report::Report;
use crate::sometimes::{self, sometimes};
use crate::story::{self, tell};
use crate::time::{TICK, Wall};
use crate::voters;

/// The worlds from this seed on use the Raft log. They have one pod without a copy, and leave out what the log lacks.
pub(crate) const FIRST_SEED_ON_LOG: u64 = 1_000_000_000;
/// One world in so many has five machines, the others three.
const FIVE_ONE_IN: u32 = 4;
/// In one world in so many all clients want the same key.
const HOT_ONE_IN: u32 = 3;
/// In one world in so many a sync takes up to this long, and not what is usual.
const SLOW_SYNCS_ONE_IN: u32 = 3;
const SLOW_SYNC: Duration = Duration::from_millis(60);
/// In one world in so many some writes need one node alone.
const LOCAL_ONE_IN: u32 = 2;
/// In one world in so many each start of a node is that of an earlier or a later version.
const MIXED_ONE_IN: u32 = 3;
/// In one world in so many deletions are remembered for no longer than this.
const FORGETFUL_ONE_IN: u32 = 2;
const GRACE_MS: std::ops::Range<u64> = 200..2_000;
/// In one world in so many an application may come late: it does not use its node before so much time has passed since the start.
/// There, one node in two that has lost its disk is killed within so much time, and started again at once.
const LATE_ONE_IN: u32 = 3;
const LATE_MS_MAX: u64 = 8_000;
const BLINKS_WITHIN_MS: u64 = 4_000;
/// How long things go wrong.
const TROUBLE: Duration = Duration::from_secs(30);
/// How long all is well at first.
const PEACE: Duration = Duration::from_secs(3);
/// When the voters first change: after the founding, and before the first fault.
const FIRST_CHANGE_AT: Duration = Duration::from_secs(2);
/// How long after everything was put right a node may serve nothing.
const PROGRESS_WITHIN: Duration = Duration::from_secs(30);
/// How long after the last request the nodes may differ.
const CONVERGED_WITHIN: Duration = Duration::from_secs(20);
/// In one world in so many a row is changed in a file at the end.
const TAMPERED_ONE_IN: u32 = 3;
/// How long it may take until it is what it was, once its node scrubs.
const SCRUBBED_WITHIN: Duration = Duration::from_secs(60);
/// The pause between two events, at most.
const EVENT_EVERY_MS_MAX: u64 = 2_000;
/// By how much a host's clock, in whole milliseconds and a little too fast, may be ahead of the disk's as a sync ends. The host then
/// tells others of it: a loss of power that undid it was a fault of the simulation.
const TOLD_EARLY_MAX: Duration = Duration::from_millis(2);
/// How long a disk is full, or slow, at most.
const RELIEF_MS_MAX: u64 = 4_000;
const DRIFT_PPM_MAX: i64 = 500;
/// How often the state of the nodes is looked at.
const LOOK_EVERY: Duration = Duration::from_millis(50);

pub(crate) struct Machine {
    pub(crate) host: Host,
    pub(crate) disk: SimDisk,
    pub(crate) shared: Shared,
    /// What was on its disk some time ago.
    pub(crate) snapshot: Option<Snapshot>,
    boots: u64,
    /// It runs a later version of the program.
    is_later: bool,
    pub(crate) harmed: bool,
    /// All that was done to the disk is that it was emptied.
    pub(crate) lost: bool,
    /// The disk has never been started on.
    pub(crate) is_new: bool,
    /// Its node has said that it is ready since it was started.
    was_ready: bool,
    /// Its process is killed then, and started again at once.
    blinks_at: Option<Duration>,
    /// Its disk was lost, and is a sound one again once the voters' epoch is this and its node has got back from the others
    /// what it had.
    pub(crate) heals_from: Option<u64>,
    /// Its process is killed then.
    doomed_at: Option<Duration>,
    /// Its disk forgets without a trace of it: it stays down once it is, until all who may know are there to tell.
    pub(crate) forgets: bool,
    /// Its disk is ahead of time from its next start on.
    pub(crate) is_ahead: bool,
    relieved_at: Option<Duration>,
}

pub(crate) struct World {
    /// In some worlds nodes keep no copies, or none beyond the first few rows.
    copy_size_max: Option<u64>,
    pub(crate) random: StdRng,
    pub(crate) machines: Vec<Machine>,
    pub(crate) weather: Arc<SeededWeather>,
    pub(crate) faults: u64,
    /// How many of the first voters replicate each shard; none for all.
    pub(crate) factor: Option<usize>,
    /// How many machines vote from the beginning: the first ones.
    pub(crate) first_voters: usize,
    /// Others may vote too.
    pub(crate) is_changing: bool,
    /// What changes them; none where they stay the voters.
    pub(crate) changes: Option<StdRng>,
    /// Everything was put right, and all sound nodes serve.
    is_well: bool,
    /// Which version the next start is of; none where all are of the same.
    versions: Option<StdRng>,
    /// How late applications are; none where all use their nodes from the start on.
    late: Option<StdRng>,
    /// How long deletions are remembered; none where that is as usual.
    grace: Option<Duration>,
    /// The clocks of a majority were wrong together.
    pub(crate) misled: bool,
    /// See [`ahead`].
    ends_ahead: bool,
    /// How much longer than usual local writes may take to be everywhere.
    pub(crate) slack: Duration,
    now: Duration,
    network: Arc<Network>,
    pub(crate) log: Log,
    undecided: bool,
    bug: Option<Bug>,
}

/// Lives through the world of `seed`.
pub(crate) fn live(seed: u64, bug: Option<Bug>, aloud: bool) -> Report {
    random::seed(seed);
    seed_sqlite(1 + (seed % 1_000_000_007) as i32);
    story::begin(aloud);
    outrigger::blocking::run_inline();
    if !random::is_ours() {
        story::fail("the operating system's randomness was asked: is getrandom exported (build.rs)?".to_owned());
    }
    let mut world = World::new(seed, bug);
    if world.log.with(|log| log.pipelines.is_directed) {
        read_mostly::live(&mut world);
        world.undecided = !world.log.with(|log| pipelines::close(&world.sound_nodes(), log));
        if bug.is_none() {
            read_mostly::require_leased_reads(&world);
        }
    } else {
        world.trouble();
        if world.ends_ahead && !story::failed() {
            ahead::befall(&mut world, seed);
        }
        world.recovery();
        survivors::hold(&mut world);
    }
    let operations = world.log.with(|log| log.history.entries().len()) as u64;
    let (simulated_ms, faults, undecided) = (world.now.as_millis() as u64, world.faults, u64::from(world.undecided));
    world.end();
    tell!("{} bytes of randomness drawn", random::drawn());
    Report { seed, simulated_ms, operations, faults, undecided, sometimes: sometimes::counted(), ..story::end() }
}

impl World {
    fn new(seed: u64, bug: Option<Bug>) -> Self {
        let mut random = random::stream(seed, "world");
        let weather = Arc::new(SeededWeather::new(seed));
        let network = Network::with_model(weather.clone());
        let uses_log = seed >= FIRST_SEED_ON_LOG;
        let ends_ahead = bug.is_none() && ahead::is_meant(seed) && !uses_log;
        let count = if random.random_ratio(1, FIVE_ONE_IN) && !ends_ahead { 5 } else { 3 };
        let read_mostly = bug.map_or(read_mostly::voters(seed), |bug| (bug == Bug::LocalUrl).then_some(3));
        let (count, is_usual) = (read_mostly.unwrap_or(count), read_mostly.is_none());
        sometimes!(count == 5, "five nodes");
        let has_slow_syncs = random.random_ratio(1, SLOW_SYNCS_ONE_IN) && is_usual;
        let changes = voters::of(seed).filter(|_| !ends_ahead && is_usual);
        let others = if is_usual { changes.as_ref().map_or(0, |_| voters::NEWCOMERS) } else { read_mostly::OBSERVERS };
        let mut machines = Vec::new();
        for n in 0..count + others.max(usize::from(uses_log)) {
            let name = NodeId::parse(&format!("n{n}")).expect("a fine name");
            let drift_ppm = random.random_range(-DRIFT_PPM_MAX..=DRIFT_PPM_MAX);
            let host = Host::new(name, drift_ppm, Wall::off_by(random.random_range(0..1_000_000)));
            let disk = SimDisk::new(random.random(), Arc::new(story::now));
            disk.reserve_nothing(random.random_bool(0.5));
            disk.lie(bug == Some(Bug::LyingDisks));
            if has_slow_syncs {
                disk.set_sync_takes(Duration::from_millis(1), SLOW_SYNC);
            }
            let shared = Shared::default();
            machines.push(Machine {
                host,
                disk,
                shared,
                snapshot: None,
                boots: 0,
                is_later: false,
                harmed: false,
                lost: false,
                is_new: true,
                was_ready: false,
                blinks_at: None,
                heals_from: None,
                doomed_at: None,
                forgets: false,
                is_ahead: false,
                relieved_at: None,
            });
        }
        let log = Log::default();
        let hot = random.random_ratio(1, HOT_ONE_IN).then(|| random.random_range(0..clients::addresses().len()));
        let local = random.random_ratio(1, LOCAL_ONE_IN).then(|| random.random_range(0.02..0.4));
        let local = local.filter(|_| !ends_ahead);
        // A stream of its own: worlds without leases are what they were.
        let leases = random::stream(seed, "leases").random_ratio(1, leases::ONE_IN);
        log.with(|log| (log.leases, log.uses_log) = (leases, uses_log));
        let bank = random::stream(seed, "bank").random_ratio(1, bank::ONE_IN)
            || matches!(bug, Some(Bug::SplitTransfers | Bug::ReadsBeside));
        log.with(|log| log.bank.is_open = bank);
        let depot = random::stream(seed, "depot").random_ratio(1, job_queue::ONE_IN) || bug == Some(Bug::PeekedPops);
        let is_bulky = random::stream(seed, "bulky").random_bool(0.5);
        log.with(|log| (log.depot.is_open, log.depot.is_bulky) = (depot, is_bulky));
        log.with(|log| log.depot.has_rushes = random::stream(seed, "rushes").random_bool(0.5));
        log.with(|log| log.pipelines.is_open = bug.is_none() && (pipelines::is_meant(seed) || uses_log));
        log.with(|log| log.pipelines.is_directed = !is_usual);
        counters::install();
        log.with(|log| (log.bug, log.hot, log.local) = (bug, hot, local.unwrap_or(0.0)));
        let mut versions = random::stream(seed, "versions");
        let versions = versions.random_ratio(1, MIXED_ONE_IN).then_some(versions).filter(|_| !uses_log);
        let mut late = random::stream(seed, "late");
        let late = late.random_ratio(1, LATE_ONE_IN).then_some(late);
        log.with(|log| log.anew.sums_alone = local.is_some());
        let mut graces = random::stream(seed, "grace");
        let is_forgetful = graces.random_ratio(1, FORGETFUL_ONE_IN);
        let grace = is_forgetful.then(|| Duration::from_millis(graces.random_range(GRACE_MS)));
        let factor = voters::factor(seed).filter(|_| !ends_ahead && is_usual);
        log.with(|log| log.choosy = factor.map(|factor| factor + seed as usize % 3));
        let mut world = Self {
            copy_size_max: [Some(0), None, Some(1_024), None][random::stream(seed, "copies").random_range(0..4)],
            random,
            machines,
            weather,
            faults: 0,
            first_voters: count,
            is_changing: changes.is_some(),
            changes,
            is_well: false,
            versions,
            late,
            grace,
            factor,
            undecided: false,
            misled: false,
            ends_ahead,
            slack: Duration::ZERO,
            now: Duration::ZERO,
            network,
            log,
            bug,
        };
        let newcomer =
            voters::first_newcomer(&world).filter(|_| bug.is_none()).or((uses_log && is_usual).then_some(count));
        (0..count).chain(newcomer).for_each(|machine| world.boot(machine));
        world
    }

    /// Every machine has one turn, in an order that the seed decides.
    fn step(&mut self) {
        self.now += TICK;
        story::set_time(self.now);
        let mut order: Vec<usize> = (0..self.machines.len()).collect();
        order.shuffle(&mut self.random);
        for place in order {
            let machine = &mut self.machines[place];
            machine.host.pass();
            if machine.disk.is_cut() {
                sometimes!("the power failed in the middle of the node's work");
                self.kill(place, true, KillMode::Silent);
            } else if self.log.with(|log| log.trap == Trap::Sprung) {
                sometimes!("the power failed everywhere as a write was acknowledged");
                self.log.with(|log| log.trap = Trap::None);
                return self.lose_power();
            } else if self.now.as_millis().is_multiple_of(LOOK_EVERY.as_millis()) {
                self.look_at(place);
            }
        }
    }

    fn look_at(&mut self, place: usize) {
        let machine = &mut self.machines[place];
        if machine.relieved_at.is_some_and(|at| at <= self.now) {
            machine.relieve();
        }
        if machine.harmed {
            let handle = machine.shared.handle.lock().clone();
            sometimes!(handle.as_ref().is_some_and(Handle::is_barred), "a harmed node stopped voting");
        } else if self.bug.is_none() {
            votes::hold(machine.host.name.as_str(), &machine.shared);
        }
        if let Some(handle) = machine.shared.handle.lock().as_ref() {
            if self.changes.is_some() {
                voters::note(&handle.view.cluster(), self.first_voters);
            }
            if !machine.was_ready && handle.view.ready().is_ok() {
                machine.was_ready = true;
                self.log.with(|log| log.anew.ready(&machine.host.name, handle));
            }
        }
        let ended = machine.shared.ended.lock().clone();
        if machine.blinks_at.take_if(|at| *at <= self.now).is_some() {
            sometimes!("a node was restarted soon after its disk was lost");
            self.kill(place, false, KillMode::Silent);
            self.boot(place);
        } else if machine.doomed_at.take_if(|at| *at <= self.now).is_some() {
            sometimes!("a node died that had been asked for a change of voters");
            self.kill(place, false, KillMode::Silent);
        } else if let Some(why) = ended {
            self.kill(place, false, KillMode::Reset);
            if why == STARTS_OVER {
                self.boot(place);
            }
        } else if voters::is_healed(self, place) {
            self.heal(place);
        }
    }

    /// Its process will be killed.
    pub(crate) fn doom(&mut self, place: usize, within: Duration) {
        self.machines[place].doomed_at = Some(self.now + within);
    }

    /// The lost disk was replaced: the new one counts as any other.
    fn heal(&mut self, place: usize) {
        let machine = &mut self.machines[place];
        tell!("the disk of {} is replaced", machine.host.name);
        sometimes!("a lost disk was replaced");
        (machine.heals_from, machine.harmed, machine.lost, machine.snapshot) = (None, false, false, None);
        self.log.with(|log| log.shown.healed(&machine.host.name));
    }

    pub(crate) fn boot(&mut self, place: usize) {
        if self.machines[place].forgets && !self.is_well {
            return;
        }
        let voters = voters::first(self);
        self.choose_version(place);
        self.begin_anew(place);
        let late = self.late.as_mut().map_or(Duration::ZERO, |late| {
            // Half of them come at once.
            Duration::from_millis(late.random_range(0..2 * LATE_MS_MAX).saturating_sub(LATE_MS_MAX))
        });
        let machine = &mut self.machines[place];
        machine.boots += 1;
        machine.was_ready = false;
        machine.shared = Shared::default();
        tell!("{} boots{}", machine.host.name, if machine.is_later { " as a later version" } else { "" });
        let program = Program {
            name: machine.host.name.clone(),
            voters,
            boot: machine.boots,
            late,
            grace: self.grace,
            factor: self.factor,
            is_ahead: std::mem::take(&mut machine.is_ahead),
            // Every third start copies all shards, and the next finds their files.
            copy_size_max: self.copy_size_max.filter(|_| !(machine.boots as usize + place).is_multiple_of(3)),
            disk: machine.disk.mount(),
            network: Arc::clone(&self.network),
            shared: machine.shared.clone(),
            log: self.log.clone(),
            random: StdRng::seed_from_u64(self.random.random()),
        };
        machine.host.boot(|clock| program.run(clock));
    }

    /// A disk that is started on for the first time is not behind what there is, where those that it asks have what they say.
    fn begin_anew(&mut self, place: usize) {
        let is_new = std::mem::take(&mut self.machines[place].is_new);
        let mut others = self.machines.iter().enumerate().filter(|(other, _)| *other != place);
        if is_new && self.bug.is_none() && others.all(|(_, other)| !other.harmed || other.lost) {
            let name = &self.machines[place].host.name;
            self.log.with(|log| log.anew.begins(name));
        }
    }

    /// Its disk was lost, and its node may be restarted while it fetches what was on it.
    pub(crate) fn may_blink(&mut self, place: usize) {
        let Some(late) = self.late.as_mut() else { return };
        if late.random_bool(0.5) {
            let within = Duration::from_millis(late.random_range(0..BLINKS_WITHIN_MS));
            self.machines[place].blinks_at = Some(self.now + within);
        }
    }

    /// Upgrades come one machine at a time, and may be taken back.
    fn choose_version(&mut self, place: usize) {
        let Some(versions) = &mut self.versions else { return };
        let is_later = versions.random_bool(0.5);
        let machine = &mut self.machines[place];
        sometimes!(machine.boots > 0 && !machine.is_later && is_later, "a node was upgraded");
        sometimes!(machine.is_later && !is_later, "a node was downgraded");
        machine.is_later = is_later;
        self.weather.set_version(&machine.host.name, is_later);
        let differs = |other: &Machine| other.host.is_up() && other.is_later != is_later;
        sometimes!(self.machines.iter().any(differs), "nodes of different versions ran side by side");
    }

    /// The process is gone; with the power, so is what was never synced.
    pub(crate) fn kill(&mut self, place: usize, power_loss: bool, ending: KillMode) {
        let machine = &mut self.machines[place];
        if !machine.host.is_up() && !power_loss {
            return;
        }
        tell!("{} {}: {ending:?}", machine.host.name, if power_loss { "loses power" } else { "is killed" });
        // Before the process: what runs as it is torn down finds no disk and no network.
        machine.disk.end_syncs_within(TOLD_EARLY_MAX);
        machine.disk.crash(power_loss);
        self.network.kill(&machine.host.name, ending);
        *machine.shared.handle.lock() = None;
        machine.host.kill();
        // What it came to in its last moments, its disk gone already, is no end of its own.
        *machine.shared.ended.lock() = None;
    }

    /// The power fails everywhere.
    pub(crate) fn lose_power(&mut self) {
        (0..self.machines.len()).for_each(|place| self.kill(place, true, KillMode::Silent));
    }

    /// It will, when the next write is acknowledged: at no other moment do disks hold less of what was said to be on them.
    pub(crate) fn set_trap(&self) {
        self.log.with(|log| log.trap = Trap::Set);
    }

    pub(crate) fn wake(&mut self, place: usize) {
        tell!("{} goes on", self.machines[place].host.name);
        let missed = self.machines[place].host.wake();
        sometimes!(missed > 2 * IDLE_LIMIT, "a host stood still until its peers gave it up");
    }

    /// Whether one more disk may lose its vote.
    pub(crate) fn may_harm(&self, place: usize) -> bool {
        let harmed = self.machines.iter().filter(|machine| machine.harmed).count();
        let most = voters::may_lose(self);
        !self.ends_ahead && (self.machines[place].harmed || harmed < most)
    }

    pub(crate) fn harm(&mut self, place: usize, what: &str) {
        let machine = &mut self.machines[place];
        tell!("the disk of {}: {what}", machine.host.name);
        (machine.harmed, machine.heals_from, machine.lost) = (true, None, false);
        self.log.with(|log| {
            log.shown.harmed(&machine.host.name);
            log.acknowledged.lost(&machine.host.name);
            log.anew.harmed();
        });
    }

    /// Its disk is gone, and an empty one is in its place.
    pub(crate) fn lose(&mut self, place: usize, what: &str) {
        let machine = &mut self.machines[place];
        tell!("the disk of {}: {what}", machine.host.name);
        // What it may have kept of earlier harm is gone with it; not what others have of that.
        machine.lost |= !machine.harmed;
        (machine.harmed, machine.heals_from, machine.is_new) = (true, None, true);
        machine.disk.wipe();
        self.log.with(|log| {
            log.shown.harmed(&machine.host.name);
            log.acknowledged.lost(&machine.host.name);
        });
    }

    /// What was done to the disk passes.
    pub(crate) fn relieve_later(&mut self, place: usize) {
        let after = Duration::from_millis(self.random.random_range(1..=RELIEF_MS_MAX));
        self.machines[place].relieved_at = Some(self.now + after);
    }

    /// Events at random moments.
    fn trouble(&mut self) {
        let mut next = PEACE;
        let mut forgetting = self.bug.filter(|bug| matches!(bug, Bug::DisksRolledBack | Bug::DisksEmptied));
        while self.now < TROUBLE && !story::failed() {
            if self.now == FIRST_CHANGE_AT && self.bug.is_none() {
                voters::order_first_change(self);
            }
            if self.now >= next {
                let machine = self.random.random_range(0..self.machines.len());
                if self.machines[machine].snapshot.is_none() && self.random.random_bool(0.2) {
                    self.machines[machine].snapshot = Some(self.machines[machine].disk.snapshot());
                }
                match forgetting.take_if(|_| self.now > TROUBLE / 2) {
                    Some(bug) => self.forget_everywhere(bug),
                    None => faults::befall(self, machine),
                }
                voters::befall(self, machine);
                next = self.now + Duration::from_millis(self.random.random_range(1..=EVENT_EVERY_MS_MAX));
            }
            self.step();
        }
    }

    /// What no store survives: every disk forgets.
    fn forget_everywhere(&mut self, bug: Bug) {
        for place in 0..self.machines.len() {
            self.kill(place, true, KillMode::Reset);
            let Machine { disk, snapshot, .. } = &mut self.machines[place];
            match snapshot.take() {
                Some(then) if bug == Bug::DisksRolledBack => disk.restore(&then),
                _ => disk.wipe(),
            }
        }
    }

    fn step_until(&mut self, last: Duration, mut is_done: impl FnMut(&mut Self) -> bool) -> bool {
        while self.now < last && !story::failed() {
            if self.now.as_millis().is_multiple_of(LOOK_EVERY.as_millis()) && is_done(self) {
                return true;
            }
            self.step();
        }
        false
    }

    /// Lets so much time pass at most.
    pub(crate) fn pass(&mut self, time: Duration, is_done: impl FnMut(&mut Self) -> bool) {
        self.step_until(self.now + time, is_done);
    }

    pub(crate) fn put_right(&mut self) {
        tell!("everything is put right");
        self.log.with(|log| log.trap = Trap::None);
        self.weather.mend();
        self.weather.calm();
        for place in 0..self.machines.len() {
            self.machines[place].relieve();
            self.machines[place].host.wall.set_off(0);
            if self.machines[place].host.is_stopped() {
                self.wake(place);
            }
        }
        if self.misled && self.random.random_bool(0.5) {
            sometimes!("all were started with right clocks after a majority's had been wrong");
            self.lose_power();
        }
        self.boot_those(|_| true);
    }

    /// Everything is put right: soon all sound nodes serve, and then hold the same rows, which follow from what the
    /// clients were told.
    fn recovery(&mut self) {
        if story::failed() {
            return;
        }
        self.put_right();
        let sound = self.machines.iter().filter(|machine| !machine.harmed);
        let sound: Vec<NodeId> = sound.map(|machine| machine.host.name.clone()).collect();
        self.log.with(|log| log.done.clear());
        let idle = |world: &mut Self| world.log.with(|log| progress::idle(&sound, &log.done).len());
        let all_serve = |world: &mut Self| {
            // What was leaving when everything was put right.
            world.boot_those(|machine| !machine.harmed);
            idle(world) == 0
        };
        if !self.step_until(self.now + PROGRESS_WITHIN, all_serve) {
            let idle = self.log.with(|log| format!("{:?}", progress::idle(&sound, &log.done)));
            return story::fail(format!("{PROGRESS_WITHIN:?} after everything was put right, {idle} serve nothing"));
        }
        self.is_well = true;
        self.boot_those(|_| true);
        self.log.with(|log| log.quiet = true);
        let answered = self.now + ANSWERED_WITHIN;
        let mut held = Err("nothing was looked at".to_owned());
        self.step_until(self.now + CONVERGED_WITHIN + self.slack, |world| {
            world.boot_those(|machine| !machine.harmed);
            held = converged::look(&world.sound_nodes());
            if let Ok(finals) = &held
                && let Err(why) = world.log.with(|log| log.watched.are_in_step(finals))
            {
                held = Err(why);
            }
            held.is_ok() && world.now > answered
        });
        match held {
            Err(why) => story::fail(format!("{CONVERGED_WITHIN:?} after the last request {why}")),
            Ok(finals) => {
                self.log.with(|log| log.acknowledged.hold(&self.sound_nodes()));
                self.log.with(|log| bank::close(&self.sound_nodes(), &log.bank));
                self.log.with(|log| job_queue::close(&self.sound_nodes(), &log.depot));
                self.log.with(|log| events::close(&self.sound_nodes(), &log.events));
                self.undecided = !self.log.with(|log| linearizable::hold(&log.history, &finals));
                self.undecided |= !self.log.with(|log| pipelines::close(&self.sound_nodes(), log));
                self.scrub(&finals);
            }
        }
    }

    /// Another program changes a row in a file, and what all nodes hold is soon what it was.
    fn scrub(&mut self, finals: &Finals) {
        if story::failed() || !self.random.random_ratio(1, TAMPERED_ONE_IN) || self.log.with(|log| log.uses_log) {
            return;
        }
        let (nodes, machines) = (self.sound_nodes(), &self.machines);
        let mount = |name: &str| {
            let machine = machines.iter().find(|machine| machine.host.name.as_str() == name);
            machine.expect("a machine").disk.mount()
        };
        let Some((victim, key)) = scrubbed::tamper(&nodes, finals, &mut self.random, mount) else { return };
        tell!("in a file of {victim} the value of {key} is changed");
        sometimes!("a value was changed in a file");
        let mut held = Err("nothing was looked at".to_owned());
        // A node may have been starting when all others were done.
        let is_as_before = |held: &Result<Finals, String>| {
            held.as_ref().is_ok_and(|held| finals.iter().all(|(node, rows)| held.get(node) == Some(rows)))
        };
        self.step_until(self.now + SCRUBBED_WITHIN, |world| {
            let nodes = world.sound_nodes();
            let Some(node) = nodes.get(&victim) else { return false };
            if !node.view.cluster().scrub.running {
                // Too many at once is said, and the next look asks again.
                let _ = node.govern.scrub(None);
            }
            held = converged::look(&nodes);
            is_as_before(&held)
        });
        if !is_as_before(&held) {
            story::fail(format!(
                "{SCRUBBED_WITHIN:?} after {key} was changed in a file of {victim}: {held:?}, not {finals:?}"
            ));
        }
    }

    /// Boots those of these machines on which nothing runs.
    fn boot_those(&mut self, which: impl Fn(&Machine) -> bool) {
        for place in 0..self.machines.len() {
            if !self.machines[place].host.is_up() && which(&self.machines[place]) {
                self.boot(place);
            }
        }
    }

    pub(crate) fn sound_nodes(&self) -> BTreeMap<String, Handle> {
        let sound = self.machines.iter().filter(|machine| !machine.harmed);
        let node = |machine: &Machine| Some((machine.host.name.to_string(), machine.shared.handle.lock().clone()?));
        sound.filter_map(node).collect()
    }

    fn end(mut self) {
        for place in 0..self.machines.len() {
            self.kill(place, false, KillMode::Reset);
        }
        let digests: Vec<u64> = self.machines.iter().map(|machine| machine.disk.digest()).collect();
        tell!("on the disks: {digests:x?}");
    }
}

impl Machine {
    /// There is room again, and speed.
    fn relieve(&mut self) {
        self.disk.set_quota(u64::MAX);
        self.disk.slow(Duration::ZERO);
        self.relieved_at = None;
    }
}
