//! The holders', the grantor's and the sessions' decisions together, while messages are late, clocks run at different rates, and leaders
//! change. No leased read may contradict what an answer or another read has shown.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use outrigger_protocol::clock::{Now, nanos};
use outrigger_protocol::store::update::Row;
use outrigger_types::{Ballot, Expiry, Key, Value};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::fakes::shard;
use crate::budget::Budget;
use crate::kept::KeptReplies;
use crate::leader::sessions::{Access, Sessions};
use crate::lease::grantor::{FoundRow, Grantor};
use crate::lease::holder::Holder;
use crate::lease::holds::Touched;
use crate::lease::{Ask, FromHolder, GRANTOR_TERM, Grant, HOLDER_TERM, KeyHash, ToHolder};
use crate::request::{Answer, Request};

const KEYS: usize = 5;
const SEEDS: u64 = 300;

/// For each key, the last write that something shows to have happened.
type Shown = [i64; KEYS];

fn join(one: Shown, other: Shown) -> Shown {
    std::array::from_fn(|key| one[key].max(other[key]))
}

fn key(number: usize) -> Key {
    Key::parse(&number.to_string()).unwrap()
}

fn hash(number: usize) -> KeyHash {
    KeyHash::of(&shard(), &key(number))
}

/// A fault that the check has to find.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    None,
    TermCountsFromTheAnswer,
    GrantorAllowsForNoDrift,
    SuspensionIsOverlooked,
    AnswersDoNotWait,
    KeysThatWereReadAreNotHeld,
    ListsHoldNothing,
    OrderOfClientIsIgnored,
    FlushRecallsNothing,
    WritesInFlightAreLeased,
    RowIsReadBeforeItIsReserved,
    NextLeaderDoesNotWait,
}

/// The keys that the leader has yet to look at, and the rows that it has found.
type Answering = (Vec<(usize, usize)>, Vec<FoundRow>);

#[derive(Default)]
struct Pod {
    holder: Holder,
    sent: VecDeque<FromHolder>,
    on_its_way: VecDeque<ToHolder>,
    answering: Option<Answering>,
    term_ends: Option<Duration>,
    is_cut_off: bool,
    /// How long its machine has been suspended.
    suspended: Duration,
}

struct World {
    fault: Fault,
    random: SmallRng,
    now: Duration,
    pods: [Pod; 2],
    grantor: Grantor,
    sessions: Sessions,
    /// The leadership begins then.
    begins: Duration,
    applied: Shown,
    /// What comes before each key's last write, and before its last read.
    before_write: [Shown; KEYS],
    before_read: [Shown; KEYS],
    /// What comes before each command, by its number. That is also the version of its writes.
    commands: Vec<Shown>,
    /// The last unanswered command of a client that pipelines.
    pipelined: Option<u64>,
    shown: Shown,
    leased_reads: usize,
}

impl World {
    fn new(seed: u64, fault: Fault) -> Self {
        let mut world = Self {
            fault,
            random: SmallRng::seed_from_u64(seed),
            now: Duration::ZERO,
            pods: Default::default(),
            grantor: Grantor::default(),
            sessions: Sessions::new(KeptReplies::default()),
            begins: Duration::ZERO,
            applied: Shown::default(),
            before_write: Default::default(),
            before_read: Default::default(),
            commands: vec![Shown::default()],
            pipelined: None,
            shown: Shown::default(),
            leased_reads: 0,
        };
        world.change_leader();
        (0..2).for_each(|pod| world.open_stream(pod));
        world
    }

    /// The holders' clocks are slow by 7 %.
    fn clock_of(&self, pod: usize) -> Now {
        let read = self.now.mul_f64(0.93);
        let monotonic = read.saturating_sub(self.pods[pod].suspended);
        Now { monotonic, wall: nanos(if self.fault == Fault::SuspensionIsOverlooked { monotonic } else { read }) }
    }

    fn last_writes(&self) -> Shown {
        std::array::from_fn(|key| self.before_write[key][key])
    }

    /// In some worlds the tables are too small for all keys.
    fn change_leader(&mut self) {
        let promised = self.pods.iter_mut().filter_map(|pod| pod.term_ends.take()).max();
        self.begins = promised.filter(|_| self.fault != Fault::NextLeaderDoesNotWait).unwrap_or(self.begins);
        self.grantor = Grantor::new(&Budget::new([300, 10_000][self.random.random_range(0..2)]));
        (self.sessions, self.applied) = (Sessions::new(KeptReplies::default()), self.last_writes());
        self.pipelined = None;
        for pod in &mut self.pods {
            (pod.answering, pod.is_cut_off) = (None, true);
        }
    }

    fn open_stream(&mut self, pod: usize) {
        let holder = Holder::new(&Budget::new([1_300, 10_000][self.random.random_range(0..2)]));
        self.pods[pod] = Pod { holder, suspended: self.pods[pod].suspended, ..Pod::default() };
    }

    fn run_command(&mut self) {
        let (number, kind) = (self.commands.len() as u64, self.random.random_range(0..20));
        let (is_flush, is_list) = (kind == 0, kind == 1);
        let mut some =
            |most| (0..self.random.random_range(0..=most)).map(|_| self.random.random_range(0..KEYS)).collect();
        let (named, written): (Vec<_>, Vec<_>) = (some(1), if is_flush { (0..KEYS).collect() } else { some(1) });
        let read = if is_list { (0..KEYS).collect() } else { named.clone() };
        let is_pipelined = self.random.random_bool(0.8);
        let follows = self.pipelined.filter(|_| is_pipelined);
        self.pipelined = is_pipelined.then_some(number).or(self.pipelined);

        let mut before = follows.map_or(Shown::default(), |earlier| self.commands[earlier as usize]);
        before = read.iter().chain(&written).fold(before, |before, key| join(before, self.before_write[*key]));
        before = written.iter().fold(before, |before, key| join(before, self.before_read[*key]));
        written.iter().for_each(|key| before[*key] = number as i64);
        written.iter().for_each(|key| self.before_write[*key] = before);
        read.iter().for_each(|key| self.before_read[*key] = join(before, self.before_read[*key]));
        self.commands.push(before);

        let request = Request { number, follows, ..Request::default() };
        let named = named.iter().filter(|_| self.fault != Fault::KeysThatWereReadAreNotHeld || written.is_empty());
        let is_all = is_flush || (is_list && self.fault != Fault::ListsHoldNothing);
        let touched = Touched { keys: named.chain(&written).map(|key| hash(*key)).collect(), is_all };
        let recalled = match is_flush {
            true if self.fault == Fault::FlushRecallsNothing => Vec::new(),
            true => vec![KeyHash::all_of(&shard())],
            false => written.iter().map(|key| hash(*key)..=hash(*key)).collect(),
        };
        let earlier =
            if self.fault == Fault::OrderOfClientIsIgnored { 0 } else { self.sessions.awaited_before(0, &request).1 };
        let recall = self.grantor.on_command(self.now, &touched, recalled, earlier);
        let recall = if self.fault == Fault::AnswersDoNotWait { 0 } else { recall };
        self.sessions.finish(0, &request, Answer::Late, Access::Write, recall);
    }

    /// One step of the leader's answer to a question.
    fn answer(&mut self, pod: usize) {
        let (id, last_writes) = (pod as u64, self.last_writes());
        let Some((wanted, rows)) = &mut self.pods[pod].answering else { return };
        let is_reserved_late = self.fault == Fault::RowIsReadBeforeItIsReserved;
        if let Some((position, key)) = wanted.pop() {
            if !is_reserved_late {
                self.grantor.reserve(self.now, id, hash(key));
            }
            if self.applied[key] == last_writes[key] || self.fault == Fault::WritesInFlightAreLeased {
                rows.push((position, hash(key), Some(Row { value: Value::default(), upd: Ballot(self.applied[key]) })));
            } else {
                self.grantor.forget(id, hash(key));
            }
            return;
        }
        rows.iter().filter(|_| is_reserved_late).for_each(|(_, hash, _)| self.grantor.reserve(self.now, id, *hash));
        self.grantor.grant(id, 0, std::mem::take(rows));
        let term = if self.fault == Fault::GrantorAllowsForNoDrift { HOLDER_TERM } else { GRANTOR_TERM };
        (self.pods[pod].answering, self.pods[pod].term_ends) = (None, Some(self.now + term));
    }

    fn receive_at_leader(&mut self, pod: usize) {
        match self.pods[pod].sent.pop_front() {
            Some(FromHolder::Confirm(upto)) => self.grantor.on_confirm(self.now, pod as u64, upto),
            Some(FromHolder::Ask(Ask { wanted, dropped })) => {
                dropped.into_iter().for_each(|hash| self.grantor.forget(pod as u64, hash));
                let mut wanted: Vec<_> =
                    wanted.iter().map(|one| one.key.as_str().parse().unwrap()).enumerate().collect();
                wanted.sort_by_key(|(_, key)| *key);
                wanted.dedup_by_key(|(_, key)| *key);
                self.pods[pod].answering = Some((wanted, Vec::new()));
            }
            None => {}
        }
    }

    fn receive_at_pod(&mut self, number: usize) {
        let (now, pod) = (self.clock_of(number), &mut self.pods[number]);
        let Some(message) = pod.on_its_way.pop_front() else { return };
        let is_grant = matches!(message, ToHolder::Answer(Some(_)));
        pod.sent.extend(pod.holder.receive(message));
        if is_grant && self.fault == Fault::TermCountsFromTheAnswer {
            (0..KEYS).for_each(|number| drop(pod.holder.read(now, &shard(), &[key(number)])));
            pod.holder.take_ask(now);
            pod.holder.receive(ToHolder::Answer(Some(Grant { ends_at: 0, rows: Vec::new() })));
        }
    }

    /// Returns whether the read was right.
    fn read(&mut self, pod: usize) -> bool {
        let (now, number) = (self.clock_of(pod), self.random.random_range(0..KEYS));
        let Some(rows) = self.pods[pod].holder.read(now, &shard(), &[key(number)]) else { return true };
        let version = rows[0].as_ref().unwrap().upd.0;
        self.leased_reads += 1;
        self.shown = join(self.shown, self.commands[version as usize]);
        version >= self.shown[number]
    }

    fn holds(&mut self) -> bool {
        // How often each pod gets a turn to receive.
        let mut paces = [1.0; 2];
        for _ in 0..5_000 {
            let pod = self.random.random_range(0..2);
            let (leads, is_linked) = (self.now >= self.begins, !self.pods[pod].is_cut_off);
            match self.random.random_range(0..1_000) {
                0..100 => self.now += Duration::from_millis(self.random.random_range(0..12)),
                100..400 if !self.read(pod) => return false,
                400..500 => {
                    let (now, pod) = (self.clock_of(pod), &mut self.pods[pod]);
                    pod.sent.extend(pod.holder.take_ask(now));
                }
                500..600 if is_linked && leads => self.receive_at_leader(pod),
                600..750 => self.answer(pod),
                750..880 if self.random.random_bool(paces[pod]) => self.receive_at_pod(pod),
                880..883 if leads => (0..self.random.random_range(1..8)).for_each(|_| self.run_command()),
                900..970 => {
                    self.sessions.seal();
                    self.sessions.on_applied();
                    self.applied = self.last_writes();
                }
                970..980 => paces[pod] = [0.0, 0.1, 1.0, 1.0][self.random.random_range(0..4)],
                980..990 if !is_linked => self.open_stream(pod),
                990 => self.change_leader(),
                991 => {
                    self.pods[pod].suspended += GRANTOR_TERM.mul_f64(0.93);
                    self.now += GRANTOR_TERM;
                }
                _ => {}
            }
            for (id, pod) in (0..).zip(&mut self.pods).filter(|(_, pod)| !pod.is_cut_off) {
                if pod.term_ends.take_if(|ends| *ends <= self.now).is_some() {
                    self.grantor.end_term(self.now, id);
                }
                pod.on_its_way.extend(self.grantor.take_unsent(id));
            }
            self.sessions.on_released(self.grantor.holds.released());
            for (number, _) in self.sessions.take_due().into_values().flatten() {
                self.shown = join(self.shown, self.commands[number as usize]);
                self.pipelined.take_if(|last| *last == number);
            }
        }
        true
    }
}

#[test]
fn no_leased_read_contradicts_an_answer() {
    let mut leased_reads = 0;
    for seed in 0..SEEDS {
        let mut world = World::new(seed, Fault::None);
        assert!(world.holds(), "{seed}");
        leased_reads += world.leased_reads;
    }
    assert!(leased_reads > 20_000, "{leased_reads}");
}

#[test]
fn planted_faults_are_found() {
    use Fault::*;
    let faults = [
        TermCountsFromTheAnswer,
        GrantorAllowsForNoDrift,
        SuspensionIsOverlooked,
        AnswersDoNotWait,
        KeysThatWereReadAreNotHeld,
        ListsHoldNothing,
        OrderOfClientIsIgnored,
        FlushRecallsNothing,
        WritesInFlightAreLeased,
        RowIsReadBeforeItIsReserved,
        NextLeaderDoesNotWait,
    ];
    let seeds = BTreeMap::from(
        faults.map(|fault| (format!("{fault:?}"), (0..SEEDS).find(|seed| !World::new(*seed, fault).holds()))),
    );
    assert!(seeds.values().all(Option::is_some), "{seeds:?}");
}

fn at(millis: u64) -> Now {
    Now { monotonic: Duration::from_millis(millis), wall: 0 }
}

#[test]
fn a_value_that_may_expire_within_the_term_is_not_read() {
    for (expires, is_read) in [(1, false), (3, true)] {
        let (mut holder, value) =
            (Holder::new(&Budget::new(10_000)), Value::default().expiring(Some(Expiry::at_millis(expires))));
        let read = |holder: &mut Holder| holder.read(at(0), &shard(), &[key(0)]);
        assert_eq!([read(&mut holder), read(&mut holder)], [None, None]);
        holder.take_ask(at(0)).unwrap();
        let rows = vec![(0, Some(Row { value, upd: Ballot(2) }))];
        holder.receive(ToHolder::Answer(Some(Grant { ends_at: Expiry::at_millis(2).0, rows })));
        assert_eq!(read(&mut holder).is_some(), is_read);
    }
}

#[test]
fn a_holder_that_is_slow_to_confirm_gets_no_term_for_a_while() {
    let mut grantor = Grantor::new(&Budget::new(10_000));
    for (holder, confirms_at) in [(0, 50), (1, 150)] {
        grantor.reserve(Duration::ZERO, holder, hash(0));
        grantor.grant(holder, 0, vec![(0, hash(0), None)]);
        let recall = grantor.on_command(Duration::ZERO, &Touched::default(), vec![hash(0)..=hash(0)], 0);
        assert!(grantor.holds.released() < recall);
        grantor.on_confirm(at(confirms_at).monotonic, holder, recall);
        assert_eq!(grantor.holds.released(), recall);
    }
    let may = |millis| [0, 1].map(|holder| grantor.may_have_term(at(millis).monotonic, holder));
    assert_eq!([may(1_000), may(11_000)], [[true, false], [true, true]]);
}
