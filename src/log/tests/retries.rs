//! The origin's and the leader's decisions together, while streams break, entries are lost, leaders change and commands take long.
//! Raft is taken as given.
//!
//! Each client pipelines increments and reads of a counter of its own, so every reply is known in advance. Workers wait for the jobs of one
//! queue, and withdraw at any moment. Some have left when their job arrives, and return it.

use std::collections::{BTreeSet, VecDeque};
use std::sync::LazyLock;

use bytes::Bytes;
use outrigger_types::Key;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::fakes::{command, number_in, shard};
use crate::kept::KeptReplies;
use crate::leader::sessions::{Access, HELD_BYTES_MAX, Sessions};
use crate::origin::unanswered::Unanswered;
use crate::request::{Answer, Progress, Request};
use crate::{Awaited, Blocking, Command, Popped, Source};

/// The first one's increments push jobs.
const CLIENTS: usize = 3;
/// The counter of the jobs that are taken.
const TAKEN: usize = CLIENTS;
/// The counter of those that are put back.
const RETURNED: usize = CLIENTS + 1;
const ORIGIN: u64 = 7;
/// A reply's length is its count, and sometimes this much more.
const PADDING: usize = HELD_BYTES_MAX / 2;

type Counts = [u64; CLIENTS + 2];

/// A fault that the check has to find.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    None,
    RepliesAreNotKept,
    JobsAreNotKept,
    OrderIsNotSent,
    WritesInFlightAreNotAwaited,
    OvertakenMessagesAreTaken,
    WithdrawalsAreNotRemembered,
    BackgroundIsNotNoted,
    UndoneJobsKeepTheirReplies,
    ReturnsAreNotSent,
}

struct Leader {
    fault: Fault,
    sessions: Sessions,
    counts: Counts,
    /// The entry of each counter's last write.
    written_in: Counts,
    proposed: Option<(Counts, KeptReplies)>,
    background: VecDeque<Request>,
    has_long_commands: bool,
}

impl Leader {
    fn new((counts, kept): (Counts, KeptReplies), fault: Fault, has_long_commands: bool) -> Self {
        let (written_in, proposed, background) = Default::default();
        Self { fault, sessions: Sessions::new(kept), counts, written_in, proposed, background, has_long_commands }
    }

    /// Returns the withdrawn requests that the planted fault answers by itself.
    fn take(&mut self, (progress, requests): (Progress, Vec<Request>)) -> Vec<u64> {
        if !self.sessions.receive(ORIGIN, &progress, 0) && self.fault != Fault::OvertakenMessagesAreTaken {
            return Vec::new();
        }
        self.begin(requests);
        if self.fault == Fault::WithdrawalsAreNotRemembered {
            return progress
                .withdrawn
                .into_iter()
                .filter(|n| self.sessions.waiters.remove(ORIGIN, *n).is_some())
                .collect();
        }
        progress.withdrawn.into_iter().for_each(|number| self.sessions.withdraw(ORIGIN, number, 0, 0));
        Vec::new()
    }

    fn begin(&mut self, requests: Vec<Request>) {
        for mut request in requests {
            request.follows = request.follows.filter(|_| self.fault != Fault::OrderIsNotSent);
            request.is_returned &= self.fault != Fault::ReturnsAreNotSent;
            if request.is_returned && self.sessions.popped(ORIGIN, request.number).is_some() {
                self.undo(request.number);
                continue;
            }
            if !self.sessions.begin(ORIGIN, &request, 0) {
                continue;
            }
            if request.command.blocking.is_some() || !self.has_long_commands || !request.number.is_multiple_of(13) {
                self.run_and_serve(request);
                continue;
            }
            if self.fault != Fault::BackgroundIsNotNoted {
                self.sessions.enter_background(ORIGIN, request.number);
            }
            self.background.push_back(request);
        }
    }

    fn resume(&mut self, is_oldest: bool) {
        let Some(request) = (if is_oldest { self.background.pop_front() } else { self.background.pop_back() }) else {
            return;
        };
        let parked = self.sessions.leave_background(ORIGIN, request.number);
        self.run_and_serve(request);
        self.begin(parked);
    }

    fn undo(&mut self, number: u64) {
        self.counts[RETURNED] += 1;
        if self.fault == Fault::UndoneJobsKeepTheirReplies {
            let popped = self.sessions.popped(ORIGIN, number).cloned().unwrap();
            self.sessions.revise(ORIGIN, number, Answer::Reply(popped.reply), 0);
        } else {
            self.sessions.revise(ORIGIN, number, Answer::Late, 0);
        }
        self.sessions.waiters.on_write(&shard(), [&Key::parse("queue").unwrap()].into_iter());
        self.serve();
    }

    fn run_and_serve(&mut self, request: Request) {
        self.run(request);
        self.serve();
    }

    fn serve(&mut self) {
        while let Some((_, request)) = self.sessions.waiters.take_ready() {
            self.run(request);
        }
    }

    fn run(&mut self, request: Request) {
        static ZEROS: LazyLock<Bytes> = LazyLock::new(|| vec![0; 2 * PADDING].into());
        let (counter, queue) = (number_in(&request.command.body[1..]) as usize, Key::parse("queue").unwrap());
        if counter == TAKEN && self.counts[TAKEN] == self.counts[0] + self.counts[RETURNED] {
            let awaited = Awaited { shard: shard(), keys: vec![(queue, Bytes::new())] };
            return self.sessions.waiters.add(ORIGIN, request, awaited);
        }
        let awaits = self.fault != Fault::WritesInFlightAreNotAwaited;
        let mut access = Access::Read(if awaits { self.written_in[counter] } else { 0 });
        if request.command.body[0] == b'+' {
            (self.counts[counter], self.written_in[counter]) = (self.counts[counter] + 1, self.sessions.next_entry());
            self.sessions.waiters.on_write(&shard(), [&queue].into_iter());
            access = Access::Write;
        }
        let length = self.counts[counter] as usize + if request.number.is_multiple_of(5) { PADDING } else { 0 };
        let (reply, source) =
            (ZEROS.slice(..length), Source { shard: shard(), key: queue, expiry: None, is_emptied: false });
        let answer = match counter {
            TAKEN => Answer::Popped(Box::new(Popped { reply, source, withheld: None })),
            _ => Answer::Reply(reply),
        };
        self.sessions.finish(ORIGIN, &request, answer, access, 0);
    }
}

/// The counter that a request names, and its reply. A worker, or a reader outside the client's order, can get any.
type Expected = (usize, Option<u64>);

fn holds(seed: u64, fault: Fault) -> bool {
    let mut random = SmallRng::seed_from_u64(seed);
    let mut log = (Counts::default(), KeptReplies::default());
    let commit = |log: &mut (Counts, KeptReplies), (counts, mut kept): (Counts, KeptReplies)| {
        kept.0.retain(|_, _| fault != Fault::RepliesAreNotKept);
        kept.0.values_mut().filter(|_| fault == Fault::JobsAreNotKept).for_each(|kept| kept.served.clear());
        log.0 = counts;
        log.1.add(kept);
    };
    let (mut leader, mut leadership) = (Leader::new(log.clone(), fault, seed % 4 == 1), 1);
    let (mut origin, mut sent, mut last) = (Unanswered::<Expected>::default(), Counts::default(), [None; CLIENTS]);
    let (mut requests, mut delayed, mut answers) = (VecDeque::new(), VecDeque::new(), VecDeque::new());
    let (mut open, mut workers, mut jobs) = (0, Vec::new(), BTreeSet::new());
    for step in 0..6_000 {
        let (is_stormy, client) = (step < 600, random.random_range(0..CLIENTS));
        match random.random_range(0..15) {
            0..=2 if is_stormy => {
                let verb = ["+", "?", "!"][random.random_range(0..3)];
                sent[client] += u64::from(verb == "+");
                let (follows, expected) = if verb == "!" { (None, None) } else { (last[client], Some(sent[client])) };
                let number = origin.add(command(&format!("{verb}{client}")), follows, 1, (client, expected));
                (last[client], open) = (expected.and(Some(number)).or(last[client]), open + 1);
            }
            3 if origin.leader().is_none() => origin.on_leads(0, Some(leadership)),
            3 | 4 => requests.extend(origin.take_unsent(0)),
            5 | 6 => {
                let stream = if random.random_bool(0.1) { &mut delayed } else { &mut requests };
                if let Some(message) = stream.pop_front().filter(|message| message.0.leadership == leadership) {
                    let late = leader.take(message).into_iter();
                    answers
                        .extend(leader.sessions.take_due().into_values().flatten().map(|answer| (leadership, answer)));
                    answers.extend(late.map(|number| (leadership, (number, Answer::Late))));
                }
            }
            7 => match leader.proposed.take() {
                None => leader.proposed = Some((leader.counts, leader.sessions.seal())),
                Some(entry) => {
                    commit(&mut log, entry);
                    leader.sessions.on_applied();
                }
            },
            8 | 9 => {
                for (from, (number, answer)) in answers.drain(..random.random_range(0..=answers.len())) {
                    let Some((counter, expected)) = origin.on_answer(from, number, &answer) else { continue };
                    if answer.popped().is_some() {
                        if number.is_multiple_of(3) {
                            assert!(origin.give_back(number, (counter, expected)));
                            continue;
                        }
                        origin.keep(number, &answer);
                    }
                    open -= 1;
                    let count = (answer.bytes() % PADDING) as u64;
                    let is_second = counter == TAKEN && answer != Answer::Late && !jobs.insert(count);
                    if is_second || expected.is_some_and(|expected| expected != count) || count > log.0[counter] {
                        return false;
                    }
                }
            }
            // The stream breaks. Some of what it has carried may still arrive, even after the messages of the next.
            10 if is_stormy && random.random_bool(0.3) => {
                answers.clear();
                requests.truncate(random.random_range(0..=requests.len()));
                delayed = std::mem::take(&mut requests);
                origin.on_leads(0, None);
            }
            // The next leader may or may not have the entry that was proposed.
            11 if is_stormy && random.random_bool(0.3) => {
                leader
                    .proposed
                    .take()
                    .filter(|_| random.random())
                    .into_iter()
                    .for_each(|entry| commit(&mut log, entry));
                (leader, leadership) = (Leader::new(log.clone(), fault, seed % 4 == 1), leadership + 1);
                origin.on_leads(0, None);
            }
            12 if is_stormy => {
                let blocking = Some(Blocking { since: step, has_waited: false });
                workers.push(origin.add(Command { blocking, ..command(&format!("+{TAKEN}")) }, None, 1, (TAKEN, None)));
                open += 1;
            }
            13 if !workers.is_empty() => origin.withdraw(workers.swap_remove(random.random_range(0..workers.len())), 1),
            14 if !leader.background.is_empty() => leader.resume(random.random()),
            _ => {}
        }
        answers.extend(leader.sessions.take_due().into_values().flatten().map(|answer| (leadership, answer)));
    }
    (sent[TAKEN], sent[RETURNED]) = (jobs.len() as u64 + log.0[RETURNED], log.0[RETURNED]);
    open == 0 && log.0 == sent
}

#[test]
fn every_request_takes_effect_once_and_in_order_and_no_job_is_lost() {
    assert_eq!((0..300).find(|seed| !holds(*seed, Fault::None)), None);
}

#[test]
fn planted_faults_are_found() {
    use Fault::*;
    for fault in [
        RepliesAreNotKept,
        JobsAreNotKept,
        OrderIsNotSent,
        WritesInFlightAreNotAwaited,
        OvertakenMessagesAreTaken,
        WithdrawalsAreNotRemembered,
        BackgroundIsNotNoted,
        UndoneJobsKeepTheirReplies,
        ReturnsAreNotSent,
    ] {
        assert!((0..3_000).any(|seed| !holds(seed, fault)), "{fault:?}");
    }
}

#[test]
fn a_request_is_not_begun_after_its_deadline() {
    let request = |number, deadline| Request { number, deadline, command: command("+0"), ..Request::default() };
    let (mut sessions, hour) = (Sessions::new(KeptReplies::default()), 3_600_000_000_000);
    assert!(!sessions.begin(ORIGIN, &request(0, 0), hour));
    assert!(!sessions.begin(ORIGIN, &request(1, hour - 1), hour));
    assert!(sessions.begin(ORIGIN, &request(2, hour), hour));
    assert_eq!(sessions.take_due()[&ORIGIN], [(0, Answer::Forgotten), (1, Answer::Late)]);
}

#[test]
fn a_request_that_waits_for_long_makes_the_log_keep_no_other_reply() {
    let (mut origin, mut leader) = (Unanswered::default(), Leader::new(Default::default(), Fault::None, false));
    let (mut kept, blocking) = (KeptReplies::default(), Some(Blocking { since: 0, has_waited: false }));
    let pop = Command { blocking, ..command(&format!("+{TAKEN}")) };
    origin.on_leads(0, Some(1));
    origin.add(Command { blocking: Some(Blocking { since: 1, has_waited: false }), ..pop.clone() }, None, 1, ());
    for _ in 0..100 {
        origin.add(pop.clone(), None, 1, ());
        origin.add(command("+0"), None, 1, ());
        leader.take(origin.take_unsent(0).unwrap());
        kept.add(leader.sessions.seal());
        leader.sessions.on_applied();
        let answers = leader.sessions.take_due().remove(&ORIGIN).unwrap();
        assert_eq!(answers.iter().filter_map(|(number, answer)| origin.on_answer(1, *number, answer)).count(), 2);
        answers.iter().for_each(|(number, answer)| origin.keep(*number, answer));
        assert_eq!((kept.0[&ORIGIN].answers.len(), kept.0[&ORIGIN].served.len()), (1, 1));
    }
}

#[test]
fn the_leader_keeps_no_answer_that_its_origin_has_given_up() {
    let (mut origin, mut leader) = (Unanswered::default(), Leader::new(Default::default(), Fault::None, false));
    origin.on_leads(0, Some(1));
    let mut last = origin.add(command("+0"), None, 1, ());
    for _ in 0..10 {
        leader.take(origin.take_unsent(0).unwrap());
        origin.give_up(last);
        last = origin.add(command("?0"), None, 1, ());
    }
    leader.sessions.seal();
    leader.sessions.on_applied();
    assert_eq!(leader.sessions.due_count(), 1);
}

#[test]
fn returned_pops_are_sent_last_to_first_in_any_round() {
    let (mut origin, key) = (Unanswered::default(), Key::parse("queue").unwrap());
    let source = Source { shard: shard(), key, expiry: None, is_emptied: false };
    let popped = Answer::Popped(Box::new(Popped { reply: Bytes::new(), source, withheld: None }));
    origin.on_leads(0, Some(1));
    let pops = [(); 2].map(|()| origin.add(command(""), None, 1, ()));
    origin.take_unsent(0);
    assert!(
        pops.into_iter().all(|number| origin.on_answer(1, number, &popped).is_some() && origin.give_back(number, ()))
    );
    assert_eq!(pops.map(|number| origin.on_answer(1, number, &popped)), [None; 2]);
    for leadership in [2, 3] {
        assert!(origin.take_unsent(0).unwrap().1.iter().map(|request| request.number).eq([1, 0]));
        origin.on_leads(0, Some(leadership));
    }
}

#[test]
fn a_pop_whose_client_is_busy_holds_up_no_other_reply() {
    let (mut origin, mut leader) = (Unanswered::default(), Leader::new(Default::default(), Fault::None, false));
    origin.on_leads(0, Some(1));
    origin.add(command("+0"), None, 1, ());
    // It is neither kept nor returned.
    origin.add(command(&format!("+{TAKEN}")), None, 1, ());
    let (reads, mut answered) = (20, 0);
    for _ in 0..reads {
        origin.add(command("?1"), None, 1, ());
    }
    for _ in 0..reads {
        let Some(message) = origin.take_unsent(0) else { break };
        leader.take(message);
        leader.sessions.seal();
        leader.sessions.on_applied();
        let answers = leader.sessions.take_due().into_values().flatten();
        answered += answers.filter_map(|(number, answer)| origin.on_answer(1, number, &answer)).count();
    }
    assert_eq!(answered, 2 + reads);
}

#[test]
fn a_long_reply_of_a_pop_is_confirmed_as_soon_as_it_is_kept() {
    let (mut origin, key) = (Unanswered::default(), Key::parse("queue").unwrap());
    let source = Source { shard: shard(), key, expiry: None, is_emptied: false };
    let popped = Answer::Popped(Box::new(Popped { reply: vec![0; PADDING].into(), source, withheld: None }));
    origin.on_leads(0, Some(1));
    let number = origin.add(command(""), None, 1, ());
    origin.take_unsent(0);
    origin.on_answer(1, number, &popped);
    origin.take_unsent(0);
    origin.keep(number, &popped);
    assert_eq!(origin.take_unsent(0).map(|(progress, _)| progress.confirmed), Some(number + 1));
}
