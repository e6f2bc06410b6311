//! The origin's and the leader's decisions together, while streams break, entries are lost and leaders change. Raft is taken as given.
//!
//! Each client pipelines increments and reads of a counter of its own, so every reply is known in advance.

use std::collections::VecDeque;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::fakes::{command, number_in};
use crate::kept::KeptReplies;
use crate::leader::sessions::{Access, Sessions};
use crate::origin::unanswered::Unanswered;
use crate::request::{Answer, LeadershipId, Request};

const CLIENTS: usize = 3;
const ORIGIN: u64 = 7;

type Counts = [u64; CLIENTS];

/// A fault that the check has to find.
#[derive(Clone, Copy, PartialEq)]
enum Fault {
    None,
    RepliesAreNotKept,
    OrderIsNotSent,
    WritesInFlightAreNotAwaited,
}

struct Leader {
    sessions: Sessions,
    counts: Counts,
    /// The entry of each counter's last write.
    written_in: Counts,
    proposed: Option<(Counts, KeptReplies)>,
}

impl Leader {
    fn new((counts, kept): (Counts, KeptReplies)) -> Self {
        Self { sessions: Sessions::new(kept), counts, written_in: [0; CLIENTS], proposed: None }
    }

    fn run(&mut self, mut request: Request, fault: Fault) {
        request.follows = request.follows.filter(|_| fault != Fault::OrderIsNotSent);
        if !self.sessions.begin(ORIGIN, &request, 0) {
            return;
        }
        let client = number_in(&request.command.body[1..]) as usize;
        let mut access =
            Access::Read(if fault == Fault::WritesInFlightAreNotAwaited { 0 } else { self.written_in[client] });
        if request.command.body[0] == b'+' {
            (self.counts[client], self.written_in[client]) = (self.counts[client] + 1, self.sessions.next_entry());
            access = Access::Write;
        }
        self.sessions.finish(ORIGIN, &request, Answer::Reply(self.counts[client].to_string().into()), access);
    }
}

/// The counter that a request names, and its reply. A reader outside the client's order can get any.
type Expected = (usize, Option<u64>);

fn holds(seed: u64, fault: Fault) -> bool {
    let mut random = SmallRng::seed_from_u64(seed);
    let mut log = (Counts::default(), KeptReplies::default());
    let (mut leader, mut leadership) = (Leader::new(log.clone()), 1);
    let (mut origin, mut sent, mut last) = (Unanswered::<Expected>::default(), Counts::default(), [None; CLIENTS]);
    let mut requests = VecDeque::<(LeadershipId, u64, Vec<Request>)>::new();
    let mut answers = VecDeque::new();
    let mut open = 0;
    for step in 0..3_000 {
        let (is_stormy, client) = (step < 600, random.random_range(0..CLIENTS));
        match random.random_range(0..12) {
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
                if let Some((_, confirmed, batch)) = requests.pop_front().filter(|sent| sent.0 == leadership) {
                    leader.sessions.confirm(ORIGIN, confirmed, 0);
                    batch.into_iter().for_each(|request| leader.run(request, fault));
                }
            }
            7 => match leader.proposed.take() {
                None => leader.proposed = Some((leader.counts, leader.sessions.seal())),
                Some((counts, kept)) => {
                    log.0 = counts;
                    log.1.add(if fault == Fault::RepliesAreNotKept { KeptReplies::default() } else { kept });
                    leader.sessions.on_applied();
                }
            },
            8 | 9 => {
                for (from, (number, answer)) in answers.drain(..random.random_range(0..=answers.len())) {
                    let (Some((client, expected)), Answer::Reply(reply)) = (origin.on_answer(from, number), answer)
                    else {
                        continue;
                    };
                    open -= 1;
                    if expected.is_some_and(|expected| expected != number_in(&reply))
                        || number_in(&reply) > log.0[client]
                    {
                        return false;
                    }
                }
            }
            // The stream breaks. What it has carried may still arrive.
            10 if is_stormy && random.random_bool(0.3) => {
                answers.clear();
                requests.truncate(random.random_range(0..=requests.len()));
                origin.on_leads(0, None);
            }
            // The next leader may or may not have the entry that was proposed.
            11 if is_stormy && random.random_bool(0.3) => {
                if let Some((counts, kept)) = leader.proposed.take().filter(|_| random.random()) {
                    log.0 = counts;
                    log.1.add(kept);
                }
                (leader, leadership) = (Leader::new(log.clone()), leadership + 1);
                origin.on_leads(0, None);
            }
            _ => {}
        }
        answers.extend(leader.sessions.take_due().into_values().flatten().map(|answer| (leadership, answer)));
    }
    open == 0 && log.0 == sent
}

#[test]
fn every_request_takes_effect_once_and_in_order() {
    assert_eq!((0..300).find(|seed| !holds(*seed, Fault::None)), None);
}

#[test]
fn planted_faults_are_found() {
    for fault in [Fault::RepliesAreNotKept, Fault::OrderIsNotSent, Fault::WritesInFlightAreNotAwaited] {
        assert!((0..300).any(|seed| !holds(seed, fault)));
    }
}

fn request(number: u64, deadline: i64) -> Request {
    Request { number, follows: None, deadline, command: command("+0") }
}

#[test]
fn a_request_is_not_begun_after_its_deadline_or_after_a_later_one() {
    let (mut sessions, hour) = (Sessions::new(KeptReplies::default()), 3_600_000_000_000);
    assert!(!sessions.begin(ORIGIN, &request(0, 0), hour));
    assert!(!sessions.begin(ORIGIN, &request(1, hour - 1), hour));
    assert!(sessions.begin(ORIGIN, &request(3, hour), hour));
    assert!(!sessions.begin(ORIGIN, &request(2, hour), hour));
    assert_eq!(sessions.take_due()[&ORIGIN], [(0, Answer::Forgotten), (1, Answer::Late)]);
}
