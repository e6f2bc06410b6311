//! A small world of holders and replicas, searched in every order of its events.
//!
//! A request arrives late or never, and within a budget twice. Notices, confirmations and Accepts stay in the network, to arrive at any
//! time and any number of times. Holders' clocks are as slow as leases allow. Write *n* has version *n*, and begins once the one before is chosen.
//!
//! In every state, leases must answer for no outdated version, and no Accept may have to wait for more than one term.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::hash::{Hash, Hasher};
use std::rc::Rc;

use super::*;
use crate::cluster::placement::ReplicaLookup;
use crate::replication::register::checks::{Check, CheckAnswer};
use crate::replication::register::model::fingerprint::Fingerprint;
use crate::replication::register::tests::{Voters, nodes};
use crate::replication::register::{Acceptor, AcceptorConfig, Address, Bundle, Restored};

const KEYS: usize = 2;
/// The epoch in which a flush is pending. In the next it is in force.
const PENDING_EPOCH: u8 = 2;
/// More states than any scenario has.
const STATES_MAX: usize = 1_000_000;

/// A part of rule 20 that is left out on purpose, or an assumption of it that fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LeaseFault {
    TermCountedFromAnswer,
    VoteOnceRecallIsSent,
    RenewalWithoutRecalls,
    LateGrantTaken,
    /// A holder keeps its leases although the recalls' numbers skip.
    GapIgnored,
    FreedWhenLinkEnds,
    NoWaitAfterRestart,
    RecallNumbersReused,
    HolderIdReused,
    /// A holder that returns to the same epoch starts without the recalls' numbers.
    RecallNumbersForgotten,
    LeaseWithoutVersion,
    GrantWithoutVouching,
    GrantDuringRecall,
    AnyConfirmationReleases,
    OneLeaseIsEnough,
    BundleHeldByFirstKey,
    EvictionWithoutRecall,
    RenewalForOlderEpoch,
    HandoverWhileTermRuns,
    LeasesKeptAcrossEpochs,
    FrozenClock,
    TooMuchDrift,
    /// Rule 31: a replica reports for a flush before its terms have ended.
    ReportWhileTermRuns,
    /// Rule 31: leases are granted in the epoch in which a flush is pending.
    GrantWhileFlushIsPending,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mishap {
    RequestRepeated,
    ReplicaRestarts,
    HolderRestarts,
    /// Holder 0 loses its slot, and gets one again in the same epoch.
    HolderRejoins,
    /// Replica 0 loses its connections, which changes nothing.
    LinkEnds,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct LeaseScenario {
    pub(super) name: &'static str,
    /// The voters at first and in the end, with bit n for replica n.
    pub(super) voters: (u8, u8),
    /// The replicas that requests reach, and those that Accepts reach.
    pub(super) reached: (u8, u8),
    /// In order, each with its holder and key. A read may find any version that has been chosen.
    pub(super) reads: &'static [(usize, usize)],
    /// In order, each with its keys.
    pub(super) writes: &'static [&'static [usize]],
    /// Unless this is zero, the only write is a flush (rule 31), which recalls nothing. These replicas install its epochs, and the others
    /// never hear of it.
    pub(super) flushed_on: u8,
    /// The steps in which time passes, by the replicas' clocks.
    pub(super) times: &'static [Duration],
    /// Each may happen once.
    pub(super) mishaps: &'static [Mishap],
    /// Whether the holders' monotonic clocks run, and whether their wall clocks do.
    pub(super) running_clocks: (bool, bool),
    /// Changes a new grantor, so that its tables are nearly full.
    pub(super) fill: fn(&mut LeaseGrantor),
    pub(super) holder_bytes: usize,
    pub(super) fault: Option<LeaseFault>,
}

#[derive(Debug, Clone)]
enum LeaseStep {
    Read {
        version: usize,
    },
    Deliver(Rc<LeasePacket>),
    Accept {
        replica: usize,
    },
    /// A replica stores what is chosen.
    Repair {
        replica: usize,
    },
    /// A replica reports for the pending flush.
    Report {
        replica: usize,
    },
    TimePasses,
    Suffer(Mishap),
    NextEpoch,
    HolderLearnsEpoch,
}

#[derive(Debug, Hash)]
struct LeasePacket {
    holder: usize,
    replica: usize,
    message: LeaseMessage,
}

#[derive(Clone)]
struct GrantingNode {
    grantor: LeaseGrantor,
    acceptor: Rc<Acceptor>,
    /// The versions of its rows, and of its latest votes.
    rows: [usize; KEYS],
    votes: [usize; KEYS],
    starts_at: Duration,
}

impl Hash for GrantingNode {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (&self.grantor, self.rows, self.votes, self.starts_at).hash(hasher);
    }
}

#[derive(Clone)]
struct HoldingNode {
    holder: LeaseHolder,
    epoch: u8,
    started_at: Duration,
}

impl Hash for HoldingNode {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (&self.holder.terms, &self.holder.queue, self.epoch, self.started_at).hash(hasher);
        self.holder.queue.iter().for_each(|hash| self.holder.leases[hash].hash(hasher));
    }
}

#[derive(Clone, Default, Hash)]
struct ScenarioProgress {
    reads: usize,
    chosen_writes: usize,
    /// The replicas that have voted for the next write in this epoch, or reported for the flush.
    voted: u8,
    times: usize,
    /// A bit for each that has happened.
    mishaps: u8,
}

#[derive(Clone)]
struct LeaseWorld<'a> {
    scenario: &'a LeaseScenario,
    replicas: Vec<Rc<GrantingNode>>,
    holders: Vec<Rc<HoldingNode>>,
    network: BTreeMap<u128, Rc<LeasePacket>>,
    voters: Voters,
    done: ScenarioProgress,
}

fn lease_epoch(voters: Voters) -> Option<(u64, ReplicaLookup)> {
    (!voters.is_joint()).then(|| (voters.epoch.into(), voters.quorums().into()))
}

impl<'a> LeaseWorld<'a> {
    fn new(scenario: &'a LeaseScenario) -> Self {
        let (first, last) = scenario.voters;
        let (voters, mut grantor) = (Voters { epoch: 1, old: first, new: first }, LeaseGrantor::new(0, AMPLE_BYTES));
        (scenario.fill)(&mut grantor);
        let acceptor = Rc::new(Acceptor::new(AcceptorConfig::default(), Restored::default()));
        let replica =
            Rc::new(GrantingNode { grantor, acceptor, rows: [0; KEYS], votes: [0; KEYS], starts_at: Duration::ZERO });
        let holder = |id| {
            let holder = LeaseHolder::new(HolderId(id), lease_epoch(voters), scenario.holder_bytes);
            Rc::new(HoldingNode { holder, epoch: 1, started_at: Duration::ZERO })
        };
        let (replicas, holders) = (vec![replica; nodes(first | last).count()], (0..2).map(holder).collect());
        Self { scenario, replicas, holders, network: BTreeMap::new(), voters, done: ScenarioProgress::default() }
    }

    fn has(&self, fault: LeaseFault) -> bool {
        self.scenario.fault == Some(fault)
    }

    fn now(&self) -> Duration {
        self.scenario.times[..self.done.times].iter().sum()
    }

    fn clock_of(&self, holder: usize) -> Now {
        let percent = match self.scenario.fault {
            Some(LeaseFault::FrozenClock) => 0,
            Some(LeaseFault::TooMuchDrift) => 79,
            _ => 80,
        };
        let shown = |time: Duration, is_running| if is_running { time * percent / 100 } else { Duration::ZERO };
        let (monotonic, wall) = self.scenario.running_clocks;
        Now {
            wall: nanos(shown(self.now(), wall)),
            monotonic: shown(self.now() - self.holders[holder].started_at, monotonic),
        }
    }

    /// The key's chosen versions, the current one first.
    fn versions(&self, key: usize) -> impl Iterator<Item = usize> {
        (0..=self.done.chosen_writes).rev().filter(move |n| *n == 0 || self.scenario.writes[n - 1].contains(&key))
    }

    fn current_rows(&self) -> [usize; KEYS] {
        std::array::from_fn(|key| self.versions(key).next().unwrap())
    }

    fn is_running(&self, replica: usize) -> bool {
        self.now() >= self.replicas[replica].starts_at
    }

    fn may_suffer(&self, mishap: Mishap) -> bool {
        self.scenario.mishaps.contains(&mishap) && self.done.mishaps & (1 << mishap as u8) == 0
    }

    fn is_flush_pending(&self) -> bool {
        self.scenario.flushed_on != 0 && self.voters.epoch == PENDING_EPOCH
    }

    /// The latest epoch, if it has leases.
    fn latest_lease_epoch(&self) -> Option<(u64, ReplicaLookup)> {
        lease_epoch(self.voters).filter(|_| !self.is_flush_pending() || self.has(LeaseFault::GrantWhileFlushIsPending))
    }

    fn may_report(&self, replica: usize) -> bool {
        let have_terms_ended = self.now() >= self.replicas[replica].grantor.terms_end(None);
        self.is_flush_pending()
            && self.is_running(replica)
            && (have_terms_ended || self.has(LeaseFault::ReportWhileTermRuns))
    }

    /// The flush takes effect as its epoch begins. Replicas then see its version in their rows.
    fn advance_flush(&mut self) {
        if self.is_flush_pending() {
            (self.done.chosen_writes, self.done.voted) = (1, 0);
            nodes(self.scenario.flushed_on).for_each(|replica| self.repair(replica));
        }
        self.voters.epoch += 1;
    }

    fn may_change_epoch(&self) -> bool {
        if self.scenario.flushed_on != 0 {
            return self.voters.epoch < PENDING_EPOCH
                || self.voters.quorums().is_met(|n| self.done.voted & (1 << n) != 0);
        }
        let has_handed_over = |n: &usize| {
            self.is_running(*n)
                && (self.has(LeaseFault::HandoverWhileTermRuns)
                    || self.now() >= self.replicas[*n].grantor.terms_end(None))
        };
        let Voters { old, new, .. } = self.voters;
        if old == new {
            new != self.scenario.voters.1
        } else {
            2 * nodes(old).filter(has_handed_over).count() > nodes(old).count()
        }
    }

    fn steps(&self) -> Vec<LeaseStep> {
        let (scenario, done) = (self.scenario, &self.done);
        let mut steps: Vec<_> = self.network.values().cloned().map(LeaseStep::Deliver).collect();
        if let Some((_, key)) = scenario.reads.get(done.reads) {
            steps.extend(self.versions(*key).map(|version| LeaseStep::Read { version }));
        }
        let reporters = nodes(scenario.flushed_on & !done.voted).filter(|n| self.may_report(*n));
        steps.extend(reporters.map(|replica| LeaseStep::Report { replica }));
        // After the last write, a row would only repeat what the votes say.
        if done.chosen_writes < scenario.writes.len() && scenario.flushed_on == 0 {
            for replica in
                nodes(scenario.reached.1 & !done.voted).filter(|n| self.voters.has(*n) && self.is_running(*n))
            {
                steps.push(LeaseStep::Accept { replica });
                steps.extend(
                    (self.replicas[replica].rows != self.current_rows()).then_some(LeaseStep::Repair { replica }),
                );
            }
        }
        steps.extend((done.times < scenario.times.len()).then_some(LeaseStep::TimePasses));
        let is_step = |mishap: &Mishap| *mishap != Mishap::RequestRepeated && self.may_suffer(*mishap);
        steps.extend(scenario.mishaps.iter().copied().filter(is_step).map(LeaseStep::Suffer));
        steps.extend(self.may_change_epoch().then_some(LeaseStep::NextEpoch));
        steps.extend((self.holders[0].epoch < self.voters.epoch).then_some(LeaseStep::HolderLearnsEpoch));
        steps
    }

    /// The states that a step may lead to: two if a request may be repeated.
    fn after(&self, step: &LeaseStep) -> impl Iterator<Item = Self> {
        let (mut next, mut repeating) = (self.clone(), None);
        next.take(step);
        if let LeaseStep::Deliver(packet) = step
            && matches!(packet.message, LeaseMessage::Request(..))
        {
            if self.may_suffer(Mishap::RequestRepeated) {
                repeating.insert(next.clone()).suffer(Mishap::RequestRepeated);
            }
            next.network.remove(&Fingerprint::of(packet));
        }
        std::iter::once(next).chain(repeating)
    }

    fn take(&mut self, step: &LeaseStep) {
        match *step {
            LeaseStep::Read { version } => self.read(version),
            LeaseStep::Deliver(ref packet) => self.deliver(packet),
            LeaseStep::Accept { replica } => self.accept(replica),
            LeaseStep::Repair { replica } => self.repair(replica),
            LeaseStep::TimePasses => {
                self.done.times += 1;
                let now = self.now();
                self.replicas.iter_mut().for_each(|node| Rc::make_mut(node).grantor.on_slow_tick(now));
            }
            LeaseStep::Suffer(mishap) => self.suffer(mishap),
            LeaseStep::Report { replica } => self.done.voted |= 1 << replica,
            LeaseStep::NextEpoch if self.scenario.flushed_on != 0 => self.advance_flush(),
            LeaseStep::NextEpoch => {
                self.voters =
                    Voters { epoch: self.voters.epoch + 1, old: self.voters.new, new: self.scenario.voters.1 };
                self.done.voted = 0;
                if !self.voters.is_joint() {
                    nodes(self.voters.new).for_each(|replica| self.repair(replica));
                }
            }
            LeaseStep::HolderLearnsEpoch => {
                let epoch = self.latest_lease_epoch();
                let (keeps_leases, node) =
                    (self.has(LeaseFault::LeasesKeptAcrossEpochs), Rc::make_mut(&mut self.holders[0]));
                node.epoch = self.voters.epoch;
                if keeps_leases {
                    node.holder.epoch = epoch;
                } else {
                    node.holder.set_epoch(epoch, AMPLE_BYTES);
                }
            }
        }
    }

    fn send(&mut self, holder: usize, replica: usize, message: Option<LeaseMessage>) {
        let packet = message.map(|message| LeasePacket { holder, replica, message });
        self.network.extend(packet.map(|packet| (Fingerprint::of(&packet), Rc::new(packet))));
    }

    fn send_recalls(&mut self, replica: usize) {
        for (holder, recall) in Rc::make_mut(&mut self.replicas[replica]).grantor.take_recalls() {
            self.send(holder, replica, Some(recall));
        }
    }

    /// Reads twice, which asks for a lease or renews a term.
    fn read(&mut self, version: usize) {
        let (n, key) = self.scenario.reads[self.done.reads];
        self.done.reads += 1;
        let (now, holder) = (self.clock_of(n), &mut Rc::make_mut(&mut self.holders[n]).holder);
        for _ in 0..2 {
            reads_by_lease(holder, now, &shard(), &version_of(key, version));
        }
        holder.candidates.clear();
        for (replica, request) in holder.take_requests(now) {
            self.send(n, replica, (self.scenario.reached.0 & (1 << replica) != 0).then_some(request));
        }
    }

    fn deliver(&mut self, packet: &LeasePacket) {
        let LeasePacket { holder, replica, .. } = *packet;
        let answer = match packet.message.clone() {
            LeaseMessage::Notice(to, notice) => self.on_notice(holder, replica, to, notice),
            _ if !self.is_running(replica) => None,
            LeaseMessage::Request(id, request) => self.on_request(replica, (holder, id), request),
            LeaseMessage::Confirm(id, upto) => {
                let (now, grantor) = (self.now(), &mut Rc::make_mut(&mut self.replicas[replica]).grantor);
                grantor.on_confirm(now, id, upto);
                if self.scenario.fault == Some(LeaseFault::AnyConfirmationReleases) {
                    grantor.recalled.clear();
                }
                None
            }
        };
        self.send(holder, replica, answer);
    }

    fn on_request(&mut self, replica: usize, from: (usize, HolderId), request: LeaseRequest) -> Option<LeaseMessage> {
        let (now, fault) = (self.now(), self.scenario.fault);
        let misses_flush = self.scenario.flushed_on != 0 && self.scenario.flushed_on & (1 << replica) == 0;
        let own_epoch = if misses_flush { 1 } else { self.voters.epoch.into() };
        let has_leases = misses_flush || self.latest_lease_epoch().is_some();
        let GrantingNode { grantor, acceptor, rows, .. } = Rc::make_mut(&mut self.replicas[replica]);
        let (mut epoch, mut hidden) = (has_leases.then_some(own_epoch), BTreeMap::new());
        match fault {
            Some(LeaseFault::RenewalForOlderEpoch) => epoch = Some(request.epoch),
            Some(LeaseFault::GrantDuringRecall) => hidden = std::mem::take(&mut grantor.recalled),
            Some(LeaseFault::EvictionWithoutRecall) if request.wanted.is_some() => grantor.leased.clear(),
            _ => {}
        }
        let row_of = |key: &Key| Some(stored(rows[key.as_str().parse::<usize>().unwrap()]));
        let vouch = |check: &Check| match fault {
            Some(LeaseFault::GrantWithoutVouching) => CheckAnswer::VouchesExcept(Vec::new()),
            _ => acceptor.on_check(check, own_epoch, row_of),
        };
        let answer = grantor.on_request(now, from, request, epoch, vouch);
        grantor.recalled.append(&mut hidden);
        self.send_recalls(replica);
        answer
    }

    fn on_notice(&mut self, n: usize, from: usize, to: HolderId, mut notice: LeaseNotice) -> Option<LeaseMessage> {
        let (now, holder) = (self.clock_of(n), &mut Rc::make_mut(&mut self.holders[n]).holder);
        if let Some(known) = holder.terms.iter_mut().find(|term| term.slot == from).map(|term| &mut term.last_recall) {
            match (self.scenario.fault, &mut notice.granted) {
                (Some(LeaseFault::TermCountedFromAnswer), Some(granted)) => {
                    granted.sent_at = (nanos(now.monotonic), now.wall);
                }
                (Some(LeaseFault::RenewalWithoutRecalls), Some(_)) => {
                    notice.last_recall -= std::mem::take(&mut notice.recalls).len() as u64;
                }
                (Some(LeaseFault::LateGrantTaken), _) => notice.last_recall = notice.last_recall.max(*known),
                (Some(LeaseFault::GapIgnored), _) => {
                    *known = (notice.last_recall - notice.recalls.len() as u64).max(*known);
                }
                _ => {}
            }
        }
        holder.on_notice(from, to, notice)
    }

    fn accept(&mut self, replica: usize) {
        let (now, keys, version) =
            (self.now(), self.scenario.writes[self.done.chosen_writes], self.done.chosen_writes + 1);
        let shown = if self.has(LeaseFault::BundleHeldByFirstKey) { 1 } else { keys.len() };
        let node = Rc::make_mut(&mut self.replicas[replica]);
        let (records, rows): (Vec<_>, Vec<_>) =
            keys.iter().map(|n| ((key(*n), record(version)), stored(node.rows[*n]))).unzip();
        let changes = records.iter().zip(&rows).map(|((key, record), stored)| (key, record, stored));
        let awaited = node.grantor.on_accept(now, &shard(), changes.take(shown));
        assert!(
            awaited.is_none_or(|key| node.grantor.is_released(now + GRANTOR_TERM, key)),
            "an Accept waits too long"
        );
        if awaited.is_none() || self.scenario.fault == Some(LeaseFault::VoteOnceRecallIsSent) {
            let (acceptor, ballot) = (Rc::make_mut(&mut node.acceptor), record(version).ballot);
            let address = Address { shard: shard(), key: key(keys[0]) };
            match &rows[..] {
                [row] => drop(acceptor.on_accept(at(now), &address, record(version), row).unwrap()),
                _ => drop(
                    acceptor
                        .on_accept_all(at(now), Bundle { shard: shard(), id: ballot, ballot, records }, &rows)
                        .unwrap(),
                ),
            }
            if acceptor.voted_for(&address, ballot).is_some() {
                keys.iter().for_each(|key| node.votes[*key] = version);
                self.done.voted |= 1 << replica;
            }
        }
        if self.voters.quorums().is_met(|n| self.done.voted & (1 << n) != 0) {
            (self.done.chosen_writes, self.done.voted) = (version, 0);
        }
        self.send_recalls(replica);
    }

    fn repair(&mut self, replica: usize) {
        let (rows, node) = (self.current_rows(), Rc::make_mut(&mut self.replicas[replica]));
        node.rows = rows;
        for (n, version) in rows.into_iter().enumerate() {
            Rc::make_mut(&mut node.acceptor)
                .on_stored(&Address { shard: shard(), key: key(n) }, record(version).ballot);
        }
    }

    /// Replica 0 and holder 0 are the ones that suffer.
    fn suffer(&mut self, mishap: Mishap) {
        self.done.mishaps |= 1 << mishap as u8;
        let (now, epoch, has) = (self.now(), self.latest_lease_epoch(), |fault| self.scenario.fault == Some(fault));
        let (replica, node) = (Rc::make_mut(&mut self.replicas[0]), Rc::make_mut(&mut self.holders[0]));
        match mishap {
            Mishap::ReplicaRestarts => {
                replica.grantor =
                    LeaseGrantor::new(if has(LeaseFault::RecallNumbersReused) { 0 } else { 1 << 40 }, AMPLE_BYTES);
                replica.starts_at = if has(LeaseFault::NoWaitAfterRestart) { now } else { now + GRANTOR_TERM };
            }
            Mishap::HolderRestarts => {
                let id = HolderId(if has(LeaseFault::HolderIdReused) { 0 } else { u64::MAX });
                (node.holder, node.started_at) = (LeaseHolder::new(id, epoch, AMPLE_BYTES), now);
            }
            Mishap::HolderRejoins => {
                node.holder.set_epoch(None, AMPLE_BYTES);
                node.holder.set_epoch(epoch, AMPLE_BYTES);
                if has(LeaseFault::RecallNumbersForgotten) {
                    node.holder.terms.clear();
                }
            }
            Mishap::LinkEnds if has(LeaseFault::FreedWhenLinkEnds) => replica.grantor.leased.clear(),
            Mishap::LinkEnds | Mishap::RequestRepeated => {}
        }
    }

    /// Whether leases answer for this version on any holder.
    fn is_leased(&self, key: usize, version: usize) -> bool {
        self.holders.iter().enumerate().filter(|(_, node)| node.holder.keys() > 0).any(|(n, node)| {
            let (mut holder, read) = (node.holder.clone(), version_of(key, version));
            for lease in holder.leases.values_mut() {
                match self.scenario.fault {
                    Some(LeaseFault::LeaseWithoutVersion) => lease.version = read.clone(),
                    Some(LeaseFault::OneLeaseIsEnough) => lease.needed = 1,
                    _ => {}
                }
            }
            reads_by_lease(&mut holder, self.clock_of(n), &shard(), &read)
        })
    }

    fn fingerprint(&self) -> u128 {
        let network = self.network.keys().fold(0_u128, |sum, packet| sum.wrapping_add(*packet));
        Fingerprint::of(&(&self.replicas, &self.holders, network, self.voters, &self.done))
    }
}

/// Visits every state. Returns their number, or the fewest steps that lead to a stale read.
pub(super) fn search(scenario: &LeaseScenario) -> Result<usize, String> {
    let (mut visited, mut frontier) = (HashSet::new(), VecDeque::from([(LeaseWorld::new(scenario), Vec::new())]));
    let (mut can_read, mut can_write) = (false, false);
    while let Some((world, story)) = frontier.pop_front() {
        if (0..KEYS).any(|key| world.versions(key).skip(1).any(|outdated| world.is_leased(key, outdated))) {
            return Err(story.iter().map(|step| format!("  {step:?}")).collect::<Vec<_>>().join("\n"));
        }
        can_read = can_read || (0..KEYS).any(|key| world.is_leased(key, 0));
        can_write |= world.done.chosen_writes == scenario.writes.len() && world.holders[0].holder.keys() > 0;
        for step in world.steps() {
            let unseen = world.after(&step).filter(|next| visited.insert(next.fingerprint()));
            frontier.extend(unseen.map(|next| (next, story.iter().chain([&step]).cloned().collect())));
        }
        assert!(visited.len() < STATES_MAX, "{} is not small any more", scenario.name);
    }
    assert!(can_read && can_write, "{}: leases never answer, or writes never end", scenario.name);
    Ok(visited.len())
}
