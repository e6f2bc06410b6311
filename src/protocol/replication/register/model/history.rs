//! The clients' requests and answers in the model, and the check that they are *linearizable*: some order of the updates explains every
//! answer, and puts each update after all those that were answered before it was requested.

use std::hash::Hash;
use std::rc::Rc;

use super::fingerprint::{Fingerprint, hash_outcome};
use super::scenario::VALUE_BYTES_MAX;
use crate::replication::Decision;
use crate::store::update::{Outcome, Row, Update, Verdict};
use crate::types::{Ballot, Value};

/// A set of updates. Bit n stands for the scenario's update number n.
type Updates = u32;

/// The number of the flush, which is above those of all updates.
const FLUSH_NUMBER: usize = 16;

/// What a client knows of its update.
#[derive(Debug, Clone)]
enum Status {
    /// Not answered, or answered "unknown", or its node died: it may take effect at any time, or never.
    Open,
    Done(Outcome),
    /// It has taken effect, and its answer says no more. That is so for a flush.
    Applied,
    /// It never takes effect.
    Rejected,
}

/// One update of a client.
#[derive(Debug, Clone)]
struct Call {
    /// The update's number in the scenario.
    number: usize,
    update: Rc<Update>,
    status: Status,
    /// The updates that had been answered before this one was requested.
    predecessors: Updates,
    /// The highest version of a local write that the client's node had acknowledged by then. The update must not write a lower one.
    min_version: Ballot,
}

/// What the key must hold at the end of the order.
#[derive(Clone, Copy)]
pub(super) enum FinalValue<'a> {
    Any,
    /// `None` means that the key is absent.
    Is(Option<&'a Value>),
}

#[derive(Debug, Clone, Default)]
pub(super) struct History {
    /// What the key holds in the beginning.
    pub(super) initial_row: Option<Row>,
    /// Sorted by number, so that the order in which independent calls were made does not tell two states apart.
    calls: Vec<Call>,
}

impl History {
    pub(super) fn hash(&self, into: &mut Fingerprint) {
        for call in &self.calls {
            (call.number, call.predecessors, call.min_version).hash(into);
            match &call.status {
                Status::Open => 0_u8.hash(into),
                Status::Done(outcome) => hash_outcome(outcome, into),
                Status::Rejected => 1_u8.hash(into),
                Status::Applied => 2_u8.hash(into),
            }
        }
    }

    pub(super) fn add_call(&mut self, number: usize, update: Rc<Update>, min_version: Ballot) {
        let predecessors = self.answered();
        self.calls.push(Call { number, update, status: Status::Open, predecessors, min_version });
        self.calls.sort_by_key(|call| call.number);
    }

    /// To the key, a flush is a deletion.
    pub(super) fn add_flush_call(&mut self) {
        self.add_call(FLUSH_NUMBER, Rc::new(Update::del()), Ballot::ZERO);
    }

    pub(super) fn add_flush_answer(&mut self) {
        self.calls.iter_mut().find(|call| call.number == FLUSH_NUMBER).unwrap().status = Status::Applied;
    }

    /// Records the answer to an update. Returns the invariant that it violates, if any.
    pub(super) fn add_answer(&mut self, number: usize, decision: Decision) -> Result<(), String> {
        let Some(call) = self.calls.iter_mut().find(|call| call.number == number) else { return Ok(()) };
        if !matches!(call.status, Status::Open) {
            return Err(format!("update {number} was decided twice"));
        }
        call.status = match decision {
            Decision::Accept(outcome) => Status::Done(outcome),
            Decision::Reject(_) => Status::Rejected,
            Decision::Timeout => Status::Open,
        };
        if let Status::Done(Outcome { verdict: Verdict::Written, after: Some(row), .. }) = &call.status
            && row.upd < call.min_version
        {
            let (version, earlier) = (row.upd, call.min_version);
            return Err(format!("last writer: update {number} got version {version}, below an earlier {earlier}"));
        }
        if !self.is_linearizable(FinalValue::Any) {
            return Err(format!("linearizability: {}", self.describe()));
        }
        Ok(())
    }

    pub(super) fn is_all_done(&self) -> bool {
        self.calls.iter().all(|call| matches!(call.status, Status::Done(_) | Status::Applied))
    }

    fn answered(&self) -> Updates {
        let done = self.calls.iter().filter(|call| matches!(call.status, Status::Done(_) | Status::Applied));
        done.fold(0, |set, call| set | 1 << call.number)
    }

    pub(super) fn is_linearizable(&self, final_value: FinalValue<'_>) -> bool {
        self.can_extend_order(0, self.initial_row.as_ref(), final_value)
    }

    /// Searches for a valid order, depth first. It begins with the updates in `ordered`, which leave the key as `row`. An update without an
    /// answer may be left out.
    fn can_extend_order(&self, ordered: Updates, row: Option<&Row>, final_value: FinalValue<'_>) -> bool {
        let are_ordered = |updates: Updates| updates & !ordered == 0;
        let has_final_value = match final_value {
            FinalValue::Any => true,
            FinalValue::Is(value) => value == row.map(|row| &row.value),
        };
        if are_ordered(self.answered()) && has_final_value {
            return true;
        }
        // A value with an expiry may vanish at any point, so also try to go on without it.
        if row.is_some_and(|row| row.value.expires().is_some()) && self.can_extend_order(ordered, None, final_value) {
            return true;
        }
        let may_come_next = |call: &&Call| {
            !are_ordered(1 << call.number) && are_ordered(call.predecessors) && !matches!(call.status, Status::Rejected)
        };
        // Any version will do that rises along the order.
        let version = Ballot(i64::from(ordered) + 1);
        self.calls.iter().filter(may_come_next).any(|call| {
            let outcome = call.update.evaluate(row.cloned(), Ballot::ZERO, version, VALUE_BYTES_MAX);
            let explains_answer = match &call.status {
                Status::Done(answer) => is_same_but_for_versions(answer, &outcome),
                _ => true,
            };
            explains_answer && self.can_extend_order(ordered | 1 << call.number, outcome.after.as_ref(), final_value)
        })
    }

    /// The history, for people to read.
    pub(super) fn describe(&self) -> String {
        let value = |row: &Option<Row>| row.as_ref().map_or("nothing".to_owned(), |row| format!("{:?}", row.value));
        let describe_call = |call: &Call| {
            let answer = match &call.status {
                Status::Open => "open".to_owned(),
                Status::Done(outcome) => {
                    format!("{:?}, {} -> {}", outcome.verdict, value(&outcome.before), value(&outcome.after))
                }
                Status::Applied => "flushed".to_owned(),
                Status::Rejected => "rejected".to_owned(),
            };
            format!("#{} {:?}: {answer} (after {:b})", call.number, call.update.change, call.predecessors)
        };
        self.calls.iter().map(describe_call).collect::<Vec<_>>().join("; ")
    }
}

fn is_same_but_for_versions(answer: &Outcome, outcome: &Outcome) -> bool {
    let value = |row: &Option<Row>| row.as_ref().map(|row| row.value.clone());
    answer.verdict == outcome.verdict
        && value(&answer.before) == value(&outcome.before)
        && value(&answer.after) == value(&outcome.after)
}
