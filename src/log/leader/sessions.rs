//! Decides which requests the leader runs, which replies go into the log, and when each is answered. Pure.
//!
//! - A request runs at most once, however often it is sent.
//! - No answer shows what is not committed, nor what a holder of a lease may still contradict.
//! - A client's requests take effect and are answered in their order. If a write follows a read whose answer may still be lost, the log
//!   keeps that answer too. Otherwise the next leader would run the read again, after the write.
//! - A blocking request takes nothing after it has been answered as late.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use outrigger_types::{Key, ShardId};

use super::waiters::Waiters;
use crate::kept::{KeptReplies, may_be_forgotten};
use crate::lease::RecallNumber;
use crate::pop::Popped;
use crate::request::{Answer, OriginId, Progress, Request, StillAwaited};

/// An origin's next request does not run while the leader holds this many bytes of its unconfirmed replies.
pub(crate) const HELD_BYTES_MAX: usize = 16 * 1024 * 1024;

/// The index of pops is first built anew at this size.
const INDEXED_POPS_MIN: usize = 64;

/// Counts the entries of one leadership from 1. Zero stands for all before them.
pub(crate) type EntryNumber = u64;

/// The answers for each origin, in order, with the numbers of their requests.
pub(crate) type DueAnswers = BTreeMap<OriginId, Vec<(u64, Answer)>>;

/// What one leadership knows of the origins' requests.
#[derive(Default)]
pub(crate) struct Sessions {
    by_origin: BTreeMap<OriginId, Session>,
    /// The entry that is being gathered.
    next_entry: EntryNumber,
    applied: EntryNumber,
    /// For the next entry.
    to_keep: KeptReplies,
    /// The answers that wait for an entry, each with the recall that it waits for after that.
    waiting: BTreeMap<EntryNumber, Vec<(OriginId, u64, Answer, RecallNumber)>>,
    held: BTreeMap<RecallNumber, Vec<(OriginId, u64, Answer)>>,
    released: RecallNumber,
    due: DueAnswers,
    pub(crate) waiters: Waiters,
    /// The requests whose answers are [`Answer::Popped`], by their keys. Some have been confirmed since.
    pops: BTreeSet<(Key, OriginId, u64)>,
    /// At this size it is built anew.
    pops_max: usize,
}

#[derive(Default)]
struct Session {
    confirmed: u64,
    /// The origin's latest. Messages of earlier ones may still arrive, on streams that have broken since.
    round: u64,
    /// No further request of this round runs.
    is_paused: bool,
    /// See [`Progress::reply_bytes_max`].
    reply_bytes_max: Option<usize>,
    /// The latest of its requests' deadlines.
    deadline: i64,
    /// The requests that have run, and are not confirmed, with the bytes of their replies.
    runs: BTreeMap<u64, Run>,
    held_bytes: usize,
    /// The same for blocking requests.
    served: BTreeMap<u64, Run>,
    /// The requests that run in the background.
    in_background: BTreeSet<u64>,
    /// Those that wait for them.
    parked: BTreeMap<u64, Request>,
}

impl Session {
    fn run(&self, number: u64) -> Option<&Run> {
        self.runs.get(&number).or_else(|| self.served.get(&number))
    }

    fn is_pending(&self, number: u64) -> bool {
        self.in_background.contains(&number) || self.parked.contains_key(&number)
    }

    /// Whether the request has to wait for one in the background: for its client's order, or because that one keeps the origin from
    /// confirming any later reply.
    fn must_park(&self, request: &Request) -> bool {
        let has_not_run =
            |number| self.is_pending(number) || (number >= self.confirmed && !self.runs.contains_key(&number));
        !self.in_background.is_empty()
            && request.command.blocking.is_none()
            && (request.follows.is_some_and(has_not_run) || self.held_bytes >= HELD_BYTES_MAX)
    }
}

struct Run {
    answer: Answer,
    follows: Option<u64>,
    /// The answer waits for these.
    awaits: (EntryNumber, RecallNumber),
    is_kept: bool,
}

/// What a command has done with the writes in flight.
#[derive(Clone, Copy)]
pub(crate) enum Access {
    /// It has seen writes of no later entry than this.
    Read(EntryNumber),
    /// It has added to the next entry.
    Write,
}

fn later(one: (EntryNumber, RecallNumber), other: (EntryNumber, RecallNumber)) -> (EntryNumber, RecallNumber) {
    (one.0.max(other.0), one.1.max(other.1))
}

impl Sessions {
    pub(crate) fn new(KeptReplies(kept): KeptReplies) -> Self {
        let run = |(number, answer)| (number, Run { answer, follows: None, awaits: (0, 0), is_kept: true });
        let sessions = kept.into_iter().map(|(origin, kept)| {
            let (confirmed, deadline) = (kept.confirmed, kept.deadline);
            let held_bytes = kept.answers.values().map(Answer::bytes).sum();
            let runs = kept.answers.into_iter().map(run).collect();
            let served = kept.served.into_iter().filter_map(|(number, answer)| Some(run((number, answer?)))).collect();
            (origin, Session { confirmed, deadline, runs, held_bytes, served, ..Session::default() })
        });
        let mut new = Self { by_origin: sessions.collect(), next_entry: 1, ..Self::default() };
        new.index_pops();
        new
    }

    pub(crate) fn next_entry(&self) -> EntryNumber {
        self.next_entry
    }

    pub(crate) fn applied(&self) -> EntryNumber {
        self.applied
    }

    /// Begins to take a message. Returns false if it is to be dropped, as a later round has overtaken it.
    pub(crate) fn receive(&mut self, origin: OriginId, progress: &Progress, time: i64) -> bool {
        if !self.by_origin.contains_key(&origin) {
            self.by_origin.retain(|_, session| !may_be_forgotten(session.deadline, time));
        }
        let session = self.by_origin.entry(origin).or_insert_with(|| Session { deadline: time, ..Session::default() });
        if progress.round < session.round {
            return false;
        }
        session.reply_bytes_max = progress.reply_bytes_max;
        session.is_paused &= progress.round == session.round;
        (session.round, session.confirmed) = (progress.round, session.confirmed.max(progress.confirmed));
        let mut has_given_up = false;
        while let Some(first) = session.runs.first_entry().filter(|first| *first.key() < session.confirmed) {
            has_given_up |= first.get().awaits.0 > self.applied;
            session.held_bytes -= first.remove().answer.bytes();
        }
        // An entry may wait for as long as the logs are full.
        for answers in self.waiting.values_mut().filter(|_| has_given_up) {
            let is_awaited = |number, answer: &Answer| answer.bytes() == 0 || session.run(number).is_some();
            answers.retain(|(of, number, answer, _)| *of != origin || is_awaited(*number, answer));
        }
        match &progress.blocking {
            StillAwaited::Only(numbers) => {
                session.served.retain(|number, run| numbers.contains(number) || run.answer.is_withheld());
                self.waiters.remove_all_of(origin);
            }
            StillAwaited::AllBut(ended) => {
                for number in ended {
                    session.served.extract_if(number..=number, |_, run| !run.answer.is_withheld()).for_each(drop);
                    self.waiters.remove(origin, *number);
                }
            }
        }
        true
    }

    /// Whether a request that has arrived has to run now. It then [finishes](Self::finish), becomes a waiter, or goes to the background.
    /// Any other is dealt with.
    pub(crate) fn begin(&mut self, origin: OriginId, request: &Request, time: i64) -> bool {
        let (session, number) = (self.by_origin.entry(origin).or_default(), request.number);
        session.deadline = session.deadline.max(request.deadline);
        if session.is_paused || session.is_pending(number) {
            return false;
        }
        if session.run(number).is_some() {
            self.answer_again(origin, number);
            return false;
        }
        if session.must_park(request) {
            session.parked.insert(number, request.clone());
            return false;
        }
        // Only earlier answers can be confirmed while this request is unanswered, and only up to one in the background.
        let may_confirm = session.in_background.is_empty() && session.runs.range(..number).next().is_some();
        if session.held_bytes >= HELD_BYTES_MAX && may_confirm {
            session.is_paused = true;
            let awaits = session.runs.values().fold((0, 0), |last, run| later(last, run.awaits));
            self.answer(origin, number, Answer::SendAgain, awaits);
            return false;
        }
        self.is_in_time(origin, request, time)
    }

    /// Whether the origin can take a reply of this length.
    pub(crate) fn has_room(&self, origin: OriginId, reply_bytes: usize) -> bool {
        self.by_origin.get(&origin).and_then(|session| session.reply_bytes_max).is_none_or(|max| reply_bytes <= max)
    }

    /// Other clients' requests run meanwhile. A blocking request must not go there.
    pub(crate) fn enter_background(&mut self, origin: OriginId, number: u64) {
        self.by_origin.entry(origin).or_default().in_background.insert(number);
    }

    /// The request has to finish now. Returns those that have to [begin](Self::begin) again after that.
    pub(crate) fn leave_background(&mut self, origin: OriginId, number: u64) -> Vec<Request> {
        let session = self.by_origin.entry(origin).or_default();
        session.in_background.remove(&number);
        std::mem::take(&mut session.parked).into_values().collect()
    }

    /// Answers the request if it is not.
    pub(crate) fn is_in_time(&mut self, origin: OriginId, request: &Request, time: i64) -> bool {
        if request.deadline < time {
            let answer = if may_be_forgotten(request.deadline, time) { Answer::Forgotten } else { Answer::Late };
            self.finish(origin, request, answer, Access::Read(0), 0);
        }
        request.deadline >= time
    }

    /// Answers the request if it still waits. It has found nothing in the entries up to `seen`, whose last `recall` is this.
    pub(crate) fn withdraw(&mut self, origin: OriginId, number: u64, seen: EntryNumber, recall: RecallNumber) {
        if let Some(request) = self.waiters.remove(origin, number) {
            self.finish(origin, &request, Answer::Late, Access::Read(seen), recall);
        }
    }

    /// The entry and the recall that the same client's request before this one waits for.
    pub(crate) fn awaited_before(&self, origin: OriginId, request: &Request) -> (EntryNumber, RecallNumber) {
        let earlier = request.follows.and_then(|number| self.by_origin.get(&origin)?.runs.get(&number));
        earlier.map_or((0, 0), |run| run.awaits)
    }

    /// The answer waits for the `recall` too. Returns the bytes of the replies that this adds to the next entry.
    pub(crate) fn finish(
        &mut self,
        origin: OriginId,
        request: &Request,
        answer: Answer,
        access: Access,
        recall: RecallNumber,
    ) -> usize {
        let entry = if let Access::Read(seen) = access { seen } else { self.next_entry };
        let awaits = later((entry, recall), self.awaited_before(origin, request));
        let session = self.by_origin.entry(origin).or_default();
        let run = Run { answer: answer.clone(), follows: request.follows, awaits, is_kept: false };
        let runs = if request.command.blocking.is_some() {
            &mut session.served
        } else {
            session.held_bytes += answer.bytes();
            &mut session.runs
        };
        runs.insert(request.number, run);
        let mut kept_bytes = 0;
        if let Access::Write = access {
            let (to_keep, mut next) = (self.to_keep.0.entry(origin).or_default(), Some(request.number));
            while let Some(number) = next
                && let Some(run) = runs.get_mut(&number).filter(|run| !run.is_kept)
            {
                match request.command.blocking {
                    Some(_) => drop(to_keep.served.insert(number, Some(run.answer.clone()))),
                    None => drop(to_keep.answers.insert(number, run.answer.clone())),
                }
                (run.is_kept, next, kept_bytes) = (true, run.follows, kept_bytes + run.answer.bytes());
            }
        }
        if let Some(popped) = answer.popped() {
            self.pops.insert((popped.source.key.clone(), origin, request.number));
            if self.pops.len() > self.pops_max {
                self.index_pops();
            }
        }
        self.answer(origin, request.number, answer, awaits);
        kept_bytes
    }

    /// For a request that has run, and is not confirmed.
    pub(crate) fn answer_again(&mut self, origin: OriginId, number: u64) {
        if let Some(run) = self.by_origin.get(&origin).and_then(|session| session.run(number)) {
            self.answer(origin, number, run.answer.clone(), run.awaits);
        }
    }

    /// Gives a pop another answer, which waits for the next entry and the `recall`.
    pub(crate) fn revise(&mut self, origin: OriginId, number: u64, answer: Answer, recall: RecallNumber) {
        let Some(session) = self.by_origin.get_mut(&origin) else { return };
        let to_keep = self.to_keep.0.entry(origin).or_default();
        let run = if let Some(run) = session.runs.get_mut(&number) {
            session.held_bytes = session.held_bytes + answer.bytes() - run.answer.bytes();
            to_keep.answers.insert(number, answer.clone());
            run
        } else {
            let Some(run) = session.served.get_mut(&number) else { return };
            to_keep.served.insert(number, Some(answer.clone()));
            run
        };
        (run.answer, run.awaits) = (answer, later(run.awaits, (self.next_entry, recall)));
        self.answer_again(origin, number);
    }

    /// The request's answer, if it is a pop that can be undone.
    pub(crate) fn popped(&self, origin: OriginId, number: u64) -> Option<&Popped> {
        self.by_origin.get(&origin)?.run(number)?.answer.popped()
    }

    pub(crate) fn all_popped(&self) -> impl Iterator<Item = (OriginId, u64, &Popped)> {
        self.by_origin.iter().flat_map(|(origin, session)| {
            let runs = session.runs.iter().chain(&session.served);
            runs.filter_map(|(number, run)| Some((*origin, *number, run.answer.popped()?)))
        })
    }

    /// Those of this key, or of the whole shard, with their replies.
    pub(crate) fn popped_from(&self, shard: &ShardId, key: Option<&Key>) -> Vec<(OriginId, u64, Bytes)> {
        let pops = match key {
            Some(key) => self.pops.range((key.clone(), 0, 0)..=(key.clone(), OriginId::MAX, u64::MAX)),
            None => self.pops.range(..),
        };
        let reply = |origin, number| {
            Some(self.popped(origin, number).filter(|popped| popped.source.shard == *shard)?.reply.clone())
        };
        pops.filter_map(|&(_, origin, number)| Some((origin, number, reply(origin, number)?))).collect()
    }

    fn index_pops(&mut self) {
        self.pops =
            self.all_popped().map(|(origin, number, popped)| (popped.source.key.clone(), origin, number)).collect();
        // The walk over all runs is then paid for by as many pops.
        let runs: usize = self.by_origin.values().map(|session| 1 + session.runs.len() + session.served.len()).sum();
        self.pops_max = self.pops.len() + runs.max(INDEXED_POPS_MIN);
    }

    fn answer(&mut self, origin: OriginId, number: u64, answer: Answer, (entry, recall): (EntryNumber, RecallNumber)) {
        if entry > self.applied {
            self.waiting.entry(entry).or_default().push((origin, number, answer, recall));
        } else if recall > self.released {
            self.held.entry(recall).or_default().push((origin, number, answer));
        } else {
            self.due.entry(origin).or_default().push((number, answer));
        }
    }

    /// Ends the entry that is being gathered, and returns the replies that it has to hold.
    pub(crate) fn seal(&mut self) -> KeptReplies {
        self.next_entry += 1;
        for (origin, to_keep) in &mut self.to_keep.0 {
            let Some(session) = self.by_origin.get(origin) else { continue };
            (to_keep.confirmed, to_keep.deadline) = (session.confirmed, session.deadline);
            for (number, _) in session.served.iter().filter(|(_, run)| run.is_kept) {
                to_keep.served.entry(*number).or_default();
            }
        }
        std::mem::take(&mut self.to_keep)
    }

    /// The oldest sealed entry is committed, and the shards show it. Returns its number.
    pub(crate) fn on_applied(&mut self) -> EntryNumber {
        self.applied += 1;
        for (origin, number, answer, recall) in self.waiting.remove(&self.applied).unwrap_or_default() {
            self.answer(origin, number, answer, (0, recall));
        }
        self.applied
    }

    /// All recalls up to this one are over.
    pub(crate) fn on_released(&mut self, upto: RecallNumber) {
        self.released = upto;
        for (origin, number, answer) in self.held.extract_if(..=upto, |_, _| true).flat_map(|(_, answers)| answers) {
            self.due.entry(origin).or_default().push((number, answer));
        }
    }

    pub(crate) fn due_count(&self) -> usize {
        self.due.values().map(Vec::len).sum()
    }

    /// The caller must know that it still led after these requests had run.
    pub(crate) fn take_due(&mut self) -> DueAnswers {
        std::mem::take(&mut self.due)
    }
}
