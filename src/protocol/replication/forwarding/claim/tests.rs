//! Runs one standing request through every order of events, for a queue with one element.
//!
//! The receipt's row is a register with conditional writes, and each node reads any version that it has had. The home's writes arrive at
//! any later time or never. The origin may give up on the call at any moment, and may die.

use std::collections::{HashSet, VecDeque};
use std::time::Duration;

use super::*;
use crate::replication::forwarding::{CancelStep, ReceiptHandle, RunPermit};
use crate::store::update::{Change, Condition, Outcome, Row, Update, Verdict};

const NOW: Duration = Duration::ZERO;
/// The number of the standing request.
const FIRST: u64 = 1;

/// True for the reply that has the element, and false for the reply to putting it back.
type Reply = bool;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    NoFirstCancel,
    NoSecondCancel,
    PutsBackAfterAnswer,
    PutsBackBlindly,
    PutBackHasNoReply,
    NeverPutsBack,
}

#[derive(Clone, PartialEq, Eq, Hash)]
enum Home {
    /// About to run the batch with this number.
    Ready(u64),
    Proposing(u64, Update),
    Popped(Row),
    Done,
}

#[derive(Clone, PartialEq, Eq, Hash)]
enum Origin {
    Calling,
    /// With a claim it cancels the second number, and with an update it has proposed that.
    Cancelling(Option<PopClaim<Reply>>, Option<Update>),
    Done,
    /// The receipt has served another batch.
    WentOn,
    /// It died before the home could have heard of it again.
    Dead,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct World {
    rows: Vec<Row>,
    handle: ReceiptHandle,
    home: Home,
    origin: Origin,
    in_queue: u8,
    delivered: u8,
}

impl World {
    fn write(&mut self, update: &Update) -> Outcome {
        let version = Ballot((self.rows.len() as i64 + 1) << 16);
        let outcome = update.evaluate(self.rows.last().cloned(), Ballot::ZERO, version, usize::MAX);
        self.rows.extend(outcome.after.clone().filter(|_| outcome.verdict == Verdict::Written));
        outcome
    }

    fn after(&self, event: impl FnOnce(&mut Self)) -> Self {
        let mut next = self.clone();
        event(&mut next);
        next
    }

    fn deliver(&mut self, finished: Option<Finished<Reply>>) {
        self.delivered += u8::from(finished.is_some_and(|(receipt, _)| receipt.replies.contains(&true)));
        self.origin = Origin::Done;
    }

    fn follow(&mut self, claim: Option<PopClaim<Reply>>, step: CancelStep<Reply>, fault: Option<Fault>) {
        let finished = match step {
            CancelStep::Propose(update) => return self.origin = Origin::Cancelling(claim, Some(update)),
            CancelStep::Ended(ended) => Some(self.handle.finish(ended, NOW)),
            CancelStep::Unknown => None,
        };
        match claim {
            Some(claim) => self.deliver(claim.after_second_cancel(finished)),
            None if fault == Some(Fault::NoSecondCancel) => self.deliver(finished),
            None => {
                self.origin = Origin::Done;
                if let Some(claim) = PopClaim::after_first_cancel(finished) {
                    self.handle.begin(0);
                    self.origin = Origin::Cancelling(Some(claim), None);
                }
            }
        }
    }

    fn after_origin(&self, fault: Option<Fault>) -> Vec<Self> {
        match &self.origin {
            Origin::Calling if fault == Some(Fault::NoFirstCancel) => vec![self.after(|next| next.deliver(None))],
            Origin::Calling => vec![
                self.after(|next| next.origin = Origin::Cancelling(None, None)),
                self.after(|next| next.origin = Origin::Dead),
            ],
            Origin::Cancelling(claim, None) => (self.rows.iter().map(Some).chain([None]))
                .map(|row| self.after(|next| next.follow(claim.clone(), self.handle.cancel(row, 0), fault)))
                .collect(),
            Origin::Cancelling(claim, Some(update)) => vec![self.after(|next| {
                let outcome = next.write(update);
                next.follow(claim.clone(), self.handle.on_cancel_outcome(&outcome, 0), fault);
            })],
            Origin::Done => vec![self.after(|next| {
                next.handle.begin(0);
                if let CancelStep::<Reply>::Propose(update) = next.handle.cancel(self.rows.last(), 0) {
                    next.write(&update);
                }
                next.origin = Origin::WentOn;
            })],
            Origin::WentOn | Origin::Dead => Vec::new(),
        }
    }

    /// The home runs a batch with this `row` in its copy.
    fn execute(&mut self, number: u64, row: Option<&Row>, fault: Option<Fault>) {
        let (permit, mut condition) = match row {
            Some(row) => (RunPermit::check::<Reply>(Some(&row.value), number), Condition::UpdIs(row.upd)),
            None => (RunPermit::to_create(number, Ballot::ZERO, &crate::store::Stored::default()), Condition::Absent),
        };
        let Some(permit) = permit else { return self.home = Home::Done };
        let mut replies = vec![number == FIRST];
        match fault.filter(|_| number > FIRST) {
            Some(Fault::PutBackHasNoReply) => replies.clear(),
            Some(Fault::PutsBackBlindly) => condition = Condition::Always,
            _ => {}
        }
        let change = Change::Put(permit.into_row(replies, Vec::new(), Vec::new(), 0));
        self.home = Home::Proposing(number, Update { condition, change });
    }

    fn after_home(&self, fault: Option<Fault>) -> Vec<Self> {
        match &self.home {
            Home::Ready(number) => {
                let rows = self.rows.iter().map(Some).chain((*number == FIRST).then_some(None));
                rows.map(|row| self.after(|next| next.execute(*number, row, fault))).collect()
            }
            Home::Proposing(number, update) => vec![self.after(|next| {
                let Outcome { verdict, after, .. } = next.write(update);
                (next.home, next.in_queue) = match (verdict, *number) {
                    (Verdict::Written, FIRST) => (Home::Popped(after.unwrap()), self.in_queue - 1),
                    (Verdict::Written, _) => (Home::Done, self.in_queue + 1),
                    _ => (Home::Ready(*number), self.in_queue),
                };
            })],
            Home::Popped(row) => {
                let put_back = if fault == Some(Fault::NeverPutsBack) { Home::Done } else { Home::Ready(FIRST + 1) };
                let mut found = vec![self.after(|next| next.home = put_back.clone())];
                // The origin has answered the ping. The answer is heard only if it is still calling.
                if self.origin != Origin::Dead {
                    found.push(self.after(|next| {
                        next.home = if fault == Some(Fault::PutsBackAfterAnswer) { put_back } else { Home::Done };
                        if self.origin == Origin::Calling {
                            let finished = next.handle.end_in(row).map(|ended| next.handle.finish(ended, NOW));
                            next.deliver(finished);
                        }
                    }));
                }
                found
            }
            Home::Done => Vec::new(),
        }
    }
}

/// All worlds in which nothing more happens, or what is wrong on the way to one.
fn explore(fault: Option<Fault>) -> Result<Vec<World>, &'static str> {
    let mut handle = ReceiptHandle::new(0, NOW);
    assert_eq!(handle.begin(0), FIRST);
    let (home, origin) = (Home::Ready(FIRST), Origin::Calling);
    let first = World { rows: Vec::new(), handle, home, origin, in_queue: 1, delivered: 0 };
    let (mut seen, mut open, mut ends) = (HashSet::new(), VecDeque::from([first]), Vec::new());
    while let Some(world) = open.pop_front() {
        let successors = [world.after_origin(fault), world.after_home(fault)].concat();
        match world.in_queue + world.delivered {
            2.. => return Err("the element is doubled"),
            0 if successors.is_empty() => return Err("the element is lost"),
            _ if successors.is_empty() => ends.push(world),
            _ => open.extend(successors.into_iter().filter(|next| seen.insert(next.clone()))),
        }
    }
    Ok(ends)
}

#[test]
fn an_element_ends_in_the_queue_or_with_the_origin() {
    let ends = explore(None).unwrap();
    let was_put_back = |world: &World| world.in_queue == 1 && world.rows.len() > 1;
    assert!(ends.iter().any(|world| world.origin == Origin::Dead && was_put_back(world)));
    // The row was written by the pop, by the second cancellation and by the next batch.
    assert!(ends.iter().any(|world| world.delivered == 1 && world.rows.len() == 3));
}

#[test]
fn each_part_of_the_rule_is_needed() {
    for fault in [
        Fault::NoFirstCancel,
        Fault::NoSecondCancel,
        Fault::PutsBackAfterAnswer,
        Fault::PutsBackBlindly,
        Fault::PutBackHasNoReply,
        Fault::NeverPutsBack,
    ] {
        let harm = explore(Some(fault)).err().unwrap_or_else(|| panic!("{fault:?} goes unnoticed"));
        println!("{fault:?}: {harm}");
    }
}
