//! Decides which requests the leader runs, which replies go into the log, and when each is answered. Pure.
//!
//! - A request runs at most once, however often it is sent.
//! - No answer shows what is not committed.
//! - A client's requests take effect and are answered in their order. If a write follows a read whose answer may still be lost, the log
//!   keeps that answer too. Otherwise the next leader would run the read again, after the write.

use std::collections::BTreeMap;

use crate::kept::{KeptReplies, may_be_forgotten};
use crate::request::{Answer, OriginId, Request};

/// Counts the entries of one leadership from 1. Zero stands for all before them.
pub(crate) type EntryNumber = u64;

/// The answers for each origin, in order, with the numbers of their requests.
pub(crate) type DueAnswers = BTreeMap<OriginId, Vec<(u64, Answer)>>;

/// What one leadership knows of the origins' requests.
pub(crate) struct Sessions {
    by_origin: BTreeMap<OriginId, Session>,
    /// The entry that is being gathered.
    next_entry: EntryNumber,
    applied: EntryNumber,
    /// For the next entry.
    to_keep: KeptReplies,
    waiting: BTreeMap<EntryNumber, Vec<(OriginId, u64, Answer)>>,
    due: DueAnswers,
}

#[derive(Default)]
struct Session {
    confirmed: u64,
    /// The number after that of the last request that has arrived.
    next_number: u64,
    /// The latest of its requests' deadlines.
    deadline: i64,
    /// The requests that have run, and are not confirmed.
    runs: BTreeMap<u64, Run>,
}

struct Run {
    answer: Answer,
    follows: Option<u64>,
    /// The answer waits for this entry.
    awaits: EntryNumber,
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

impl Sessions {
    pub(crate) fn new(KeptReplies(kept): KeptReplies) -> Self {
        let run = |(number, answer)| (number, Run { answer, follows: None, awaits: 0, is_kept: true });
        let sessions = kept.into_iter().map(|(origin, kept)| {
            let runs = kept.answers.into_iter().map(run).collect();
            (origin, Session { confirmed: kept.confirmed, next_number: 0, deadline: kept.deadline, runs })
        });
        let (to_keep, waiting, due) = Default::default();
        Self { by_origin: sessions.collect(), next_entry: 1, applied: 0, to_keep, waiting, due }
    }

    pub(crate) fn next_entry(&self) -> EntryNumber {
        self.next_entry
    }

    /// The origin sends no request below this number again.
    pub(crate) fn confirm(&mut self, origin: OriginId, confirmed: u64, time: i64) {
        if !self.by_origin.contains_key(&origin) {
            self.by_origin.retain(|_, session| !may_be_forgotten(session.deadline, time));
        }
        let session = self.by_origin.entry(origin).or_insert_with(|| Session { deadline: time, ..Session::default() });
        session.confirmed = session.confirmed.max(confirmed);
        session.runs = session.runs.split_off(&session.confirmed);
    }

    /// Whether the request has to run now, which [`Self::finish`] then ends. Any other request is dealt with.
    pub(crate) fn begin(&mut self, origin: OriginId, request: &Request, time: i64) -> bool {
        let session = self.by_origin.entry(origin).or_default();
        // Its origin has given it up, and a stream that has broken since brings it after later ones.
        let is_overtaken = request.number < session.confirmed.max(session.next_number);
        session.next_number = session.next_number.max(request.number + 1);
        session.deadline = session.deadline.max(request.deadline);
        if let Some(run) = session.runs.get(&request.number) {
            let (answer, awaits) = (run.answer.clone(), run.awaits);
            self.answer(origin, request.number, answer, awaits);
            return false;
        }
        if !is_overtaken && request.deadline < time {
            let answer = if may_be_forgotten(request.deadline, time) { Answer::Forgotten } else { Answer::Late };
            self.finish(origin, request, answer, Access::Read(0));
            return false;
        }
        !is_overtaken
    }

    pub(crate) fn finish(&mut self, origin: OriginId, request: &Request, answer: Answer, access: Access) {
        let session = self.by_origin.entry(origin).or_default();
        let awaits = match access {
            Access::Read(seen) => {
                let earlier = request.follows.and_then(|number| session.runs.get(&number));
                seen.max(earlier.map_or(0, |run| run.awaits))
            }
            Access::Write => self.next_entry,
        };
        session
            .runs
            .insert(request.number, Run { answer: answer.clone(), follows: request.follows, awaits, is_kept: false });
        if let Access::Write = access {
            let to_keep = self.to_keep.0.entry(origin).or_default();
            (to_keep.confirmed, to_keep.deadline) = (session.confirmed, session.deadline);
            let mut next = Some(request.number);
            while let Some(number) = next
                && let Some(run) = session.runs.get_mut(&number).filter(|run| !run.is_kept)
            {
                to_keep.answers.insert(number, run.answer.clone());
                (run.is_kept, next) = (true, run.follows);
            }
        }
        self.answer(origin, request.number, answer, awaits);
    }

    fn answer(&mut self, origin: OriginId, number: u64, answer: Answer, awaits: EntryNumber) {
        if awaits <= self.applied {
            self.due.entry(origin).or_default().push((number, answer));
        } else {
            self.waiting.entry(awaits).or_default().push((origin, number, answer));
        }
    }

    /// Ends the entry that is being gathered, and returns the replies that it has to hold.
    pub(crate) fn seal(&mut self) -> KeptReplies {
        self.next_entry += 1;
        std::mem::take(&mut self.to_keep)
    }

    /// The oldest sealed entry is committed, and the shards show it. Returns its number.
    pub(crate) fn on_applied(&mut self) -> EntryNumber {
        self.applied += 1;
        for (origin, number, answer) in self.waiting.remove(&self.applied).unwrap_or_default() {
            self.due.entry(origin).or_default().push((number, answer));
        }
        self.applied
    }

    /// The caller must know that it still led after these requests had run.
    pub(crate) fn take_due(&mut self) -> DueAnswers {
        std::mem::take(&mut self.due)
    }
}
