//! Runs [`ReceiptHandle`] and [`RunPermit`] through every order of events, for a pipeline of two commands.
//!
//! A row is a register with conditional writes, which the model checks of `register` justify. A node's copy shows any version that the
//! row has had, or none. Requests and writes arrive at any later time or never, answers get lost, and a row may expire at any moment.

use std::collections::{HashSet, VecDeque};

use super::*;

const COMMANDS: usize = 2;
const NOW: Duration = Duration::ZERO;
const START: i64 = 1 << 40;

/// A command's reply is its index.
type Reply = usize;

/// A part of the rule that is broken, by misleading the real code or by disobeying it.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    NumberUsedAgain,
    TwoInFlight,
    HomeIgnoresNumber,
    HomeCreatesRow,
    CreationIgnoresLastChange,
    LateCancelIsConclusive,
    HomeWritesBlindly,
    ReceiptApartFromEffects,
    UnknownWriteIsRefusal,
    ResendAfterSilence,
    SilenceIsRefusal,
    CancelWritesBlindly,
    CancelNotAwaited,
    LocalRowIsMajority,
    ExpiredIsNotRun,
    /// The origin hears a refusal of one copy of a request that was delivered twice.
    DuplicateIsAnswered,
}

/// A request on its way, or at a home.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Request {
    receipt: usize,
    number: u64,
    unwritten_since: Option<Ballot>,
    /// It has the commands from this one on.
    first: usize,
    /// The origin listens to its call.
    is_heard: bool,
    /// The proposed write of the receipt, with the effects of the commands before this index.
    bundle: Option<(Update, usize)>,
}

#[derive(Clone, PartialEq, Eq, Hash)]
enum Origin {
    Idle,
    Calling(u64),
    Cancelling,
    Proposing(Update),
    /// The remaining commands have ended as unknown.
    GaveUp,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct World {
    /// All that each receipt's row has been. The origin uses the last receipt.
    rows: Vec<Vec<Option<Row>>>,
    handle: Option<ReceiptHandle>,
    origin: Origin,
    requests: Vec<Request>,
    /// A cancellation whose proposer has given up, with its receipt.
    late_write: Option<(usize, Update)>,
    sends_left: u8,
    /// Without a bound, cancellations could create a row again and again.
    expiries_left: u8,
    runs: [u8; COMMANDS],
    /// How often each answered command has run, according to its reply.
    told: Vec<u8>,
    harm: Option<&'static str>,
}

impl World {
    fn receipt(&self) -> usize {
        self.rows.len() - 1
    }

    fn handle(&mut self) -> &mut ReceiptHandle {
        self.handle.as_mut().unwrap()
    }

    fn row(&self, receipt: usize) -> Option<Row> {
        self.rows[receipt].last().cloned().flatten()
    }

    /// How often the receipt's row has expired.
    fn expiries(&self, receipt: usize) -> i64 {
        self.rows[receipt].iter().skip(1).filter(|row| row.is_none()).count() as i64
    }

    /// Each receipt has a time of its own, which passes when its row expires.
    fn time(&self, receipt: usize) -> i64 {
        START + self.expiries(receipt) * LIFETIME_NANOS
    }

    /// The version of the receipt's last row. An expired one keeps that until a round deletes it.
    fn last_change(&self, receipt: usize) -> Ballot {
        self.rows[receipt].iter().flatten().next_back().map_or(Ballot::ZERO, |row| row.upd)
    }

    fn write(&mut self, receipt: usize, update: &Update) -> Outcome {
        let version = Ballot(self.time(receipt) + ((self.rows[receipt].len() as i64) << 16));
        let outcome = update.evaluate(self.row(receipt), Ballot::ZERO, version, usize::MAX);
        if outcome.verdict == Verdict::Written {
            self.rows[receipt].push(outcome.after.clone());
        }
        outcome
    }

    fn hang_up(&mut self) {
        self.requests.iter_mut().for_each(|request| request.is_heard = false);
    }

    fn send(&mut self, number: u64) {
        self.sends_left -= 1;
        self.origin = Origin::Calling(number);
        let unwritten_since = self.handle().unwritten_since();
        self.requests.push(Request {
            receipt: self.receipt(),
            number,
            unwritten_since,
            first: self.told.len(),
            is_heard: true,
            bundle: None,
        });
    }

    fn forward(&mut self, fault: Option<Fault>) {
        if !self.handle.as_ref().is_some_and(|handle| handle.is_usable(NOW)) {
            self.rows.push(vec![None]);
            self.handle = Some(ReceiptHandle::new(0, NOW));
        }
        if fault == Some(Fault::NumberUsedAgain) {
            self.handle().number = 0;
        }
        let time = self.time(self.receipt());
        let number = self.handle().begin(time);
        self.send(number);
    }

    fn end_call(&mut self, mut answer: Option<CallAnswer<Reply>>, fault: Option<Fault>) {
        self.hang_up();
        let resends = answer.as_ref().map_or(fault == Some(Fault::ResendAfterSilence), CallAnswer::allows_resend);
        if let Origin::Calling(number) = self.origin
            && resends
            && self.sends_left > 0
        {
            return self.send(number);
        }
        if fault == Some(Fault::SilenceIsRefusal) {
            answer.get_or_insert(CallAnswer::CannotBeHome);
        }
        self.origin = Origin::Idle;
        match self.handle().on_call_end(answer) {
            AfterCall::Cancel => self.origin = Origin::Cancelling,
            AfterCall::FailFirst(_) => self.told.push(0),
            AfterCall::RunLocally => {
                self.run(self.told.len());
                self.told.push(1);
            }
            AfterCall::TryAgain => {}
        }
    }

    fn run(&mut self, command: usize) {
        if self.runs[command..].iter().any(|runs| *runs > 0) {
            self.harm = Some("a command runs twice, or after a later one");
        }
        self.runs[command] += 1;
    }

    fn finish(&mut self, ended: EndedBatch<Reply>) {
        self.hang_up();
        self.origin = Origin::Idle;
        for reply in self.handle().finish(ended, NOW).0.replies {
            if reply != self.told.len() {
                self.harm = Some("a command gets another's reply");
            }
            self.told.push(1);
        }
    }

    fn follow(&mut self, step: CancelStep<Reply>, fault: Option<Fault>) {
        match step {
            CancelStep::Propose(update) if fault == Some(Fault::CancelWritesBlindly) => {
                self.origin = Origin::Proposing(Update::always(update.change));
            }
            CancelStep::Propose(update) => self.origin = Origin::Proposing(update),
            CancelStep::Ended(ended) => self.finish(ended),
            CancelStep::Unknown if fault == Some(Fault::ExpiredIsNotRun) => self.origin = Origin::Idle,
            CancelStep::Unknown if self.expiries(self.receipt()) > 0 => self.origin = Origin::GaveUp,
            CancelStep::Unknown => self.harm = Some("an outcome is unknown although no row has expired"),
        }
    }

    /// The home is done with a request.
    fn answer(&mut self, index: usize, answer: CallAnswer<Reply>, fault: Option<Fault>) {
        if self.requests.remove(index).is_heard {
            self.end_call(Some(answer), fault);
        }
    }

    /// The home executes the commands before `end`, with this `row` in its copy.
    fn execute(&mut self, index: usize, row: Option<&Row>, end: usize, fault: Option<Fault>) {
        let Request { receipt, number, unwritten_since, first, .. } = self.requests[index];
        let shown = match (fault, row) {
            (Some(Fault::HomeCreatesRow), None) | (Some(Fault::HomeIgnoresNumber), Some(_)) => {
                Some(without_replies(0, 0))
            }
            _ => row.map(|row| row.value.clone()),
        };
        let permit = match (&shown, unwritten_since) {
            (None, Some(since)) => RunPermit::to_create(number, since, &Stored::default()),
            _ => RunPermit::check::<Reply>(shown.as_ref(), number),
        };
        let Some(permit) = permit else { return self.answer(index, CallAnswer::ReceiptUnusable, fault) };
        let condition = match fault {
            Some(Fault::HomeWritesBlindly) => Condition::Always,
            _ => row.map_or(Condition::Absent, |row| Condition::UpdIs(row.upd)),
        };
        let change = Change::Put(permit.into_row((first..end).collect(), Vec::new(), Vec::new(), self.time(receipt)));
        self.requests[index].bundle = Some((Update { condition, change }, end));
    }

    /// The bundle is decided. If it is refused, the home executes the commands again.
    fn decide(&mut self, index: usize, fault: Option<Fault>) {
        let Request { receipt, first, unwritten_since, .. } = self.requests[index];
        let (update, end) = self.requests[index].bundle.take().unwrap();
        if update.condition == Condition::Absent
            && unwritten_since.is_some_and(|since| self.last_change(receipt) > since)
            && fault != Some(Fault::CreationIgnoresLastChange)
        {
            return;
        }
        if self.write(receipt, &update).verdict == Verdict::Written || fault == Some(Fault::ReceiptApartFromEffects) {
            (first..end).for_each(|command| self.run(command));
            self.requests.remove(index);
        }
    }

    fn violation(&self) -> Option<&'static str> {
        let has_hidden_run =
            self.origin == Origin::Idle && self.runs.iter().skip(self.told.len()).any(|runs| *runs > 0);
        let is_mistaken = has_hidden_run || !self.runs.starts_with(&self.told);
        self.harm.or(is_mistaken.then_some("the origin is wrong about what has run"))
    }
}

/// The worlds that are one event after `world`.
struct Successors<'a> {
    world: &'a World,
    fault: Option<Fault>,
    found: Vec<World>,
}

impl Successors<'_> {
    fn add(&mut self, event: impl FnOnce(&mut World)) {
        let mut next = self.world.clone();
        event(&mut next);
        self.found.push(next);
    }

    fn of_origin(&mut self) {
        let (world, fault) = (self.world, self.fault);
        if world.origin == Origin::Idle && world.told.len() < COMMANDS && world.sends_left > 0 {
            self.add(|next| next.forward(fault));
        }
        let (Some(handle), Some(local_rows)) = (&world.handle, world.rows.last()) else { return };
        let time = world.time(world.receipt());
        match &world.origin {
            Origin::Idle | Origin::GaveUp => {}
            Origin::Calling(_) => {
                for ended in local_rows.iter().flatten().filter_map(|row| handle.end_in(row)) {
                    self.add(|next| next.finish(ended));
                }
                // None of these promises anything, so they may come at any time.
                for answer in [None, Some(CallAnswer::Working), Some(CallAnswer::Granted), Some(CallAnswer::SeeReceipt)]
                {
                    self.add(|next| next.end_call(answer, fault));
                }
                // Other clients' batch takes the receipt if it may, and ends first.
                if handle.is_usable(NOW) || fault == Some(Fault::TwoInFlight) {
                    let mut other = handle.clone();
                    other.begin(time);
                    if let CancelStep::<Reply>::Propose(update) =
                        other.cancel(world.row(world.receipt()).as_ref(), time)
                    {
                        self.add(|next| drop(next.write(world.receipt(), &update)));
                    }
                }
            }
            Origin::Cancelling => {
                for row in local_rows {
                    let step = if fault == Some(Fault::LocalRowIsMajority) {
                        handle.on_cancel_outcome(
                            &Update::read().evaluate(row.clone(), Ballot::ZERO, Ballot::ZERO, 0),
                            time,
                        )
                    } else {
                        handle.cancel(row.as_ref(), time)
                    };
                    self.add(|next| next.follow(step, fault));
                }
                // No majority is within reach.
                self.add(|next| next.origin = Origin::GaveUp);
            }
            Origin::Proposing(update) => {
                self.add(|next| {
                    let (outcome, mut handle) = (next.write(world.receipt(), update), handle.clone());
                    handle.unwritten_since.take_if(|_| fault == Some(Fault::LateCancelIsConclusive));
                    next.follow(handle.on_cancel_outcome(&outcome, time), fault);
                });
                self.add(|next| {
                    next.late_write = Some((world.receipt(), update.clone()));
                    next.origin =
                        if fault == Some(Fault::CancelNotAwaited) { Origin::Idle } else { Origin::Cancelling };
                });
            }
        }
    }

    fn of_home(&mut self, index: usize) {
        use CallAnswer::{CannotBeHome, Failed, NeedsScripts, RunAtOrigin};
        let (world, fault, request) = (self.world, self.fault, &self.world.requests[index]);
        if request.bundle.is_some() {
            self.add(|next| next.decide(index, fault));
            // The write fails for good, or the home gives up on one that is still under way.
            self.add(|next| next.answer(index, CallAnswer::after_failed_write(false).unwrap(), fault));
            if request.is_heard {
                let answer = CallAnswer::after_failed_write(fault != Some(Fault::UnknownWriteIsRefusal));
                self.add(|next| next.end_call(answer, fault));
            }
            return;
        }
        for refusal in [NeedsScripts, Failed(request.first), RunAtOrigin, CannotBeHome] {
            self.add(|next| next.answer(index, refusal, fault));
        }
        for row in &world.rows[request.receipt] {
            for end in request.first + 1..=COMMANDS {
                self.add(|next| next.execute(index, row.as_ref(), end, fault));
            }
        }
        // The receipt alone keeps a duplicate from running. A refusal speaks only for its own copy.
        if world.sends_left > 0 {
            self.add(|next| {
                next.sends_left -= 1;
                next.requests[index].is_heard &= fault == Some(Fault::DuplicateIsAnswered);
                next.requests.push(Request { is_heard: false, ..request.clone() });
            });
        }
    }

    fn of_rows(&mut self) {
        let world = self.world;
        if let Some((receipt, update)) = &world.late_write {
            self.add(|next| {
                next.late_write = None;
                next.write(*receipt, update);
            });
        }
        let may_expire = |receipt: &usize| world.row(*receipt).is_some() && world.expiries_left > 0;
        for receipt in (0..world.rows.len()).filter(may_expire) {
            self.add(|next| {
                next.rows[receipt].push(None);
                next.expiries_left -= 1;
                // Its value has a time of expiry too, which has passed with this one.
                next.late_write.take_if(|(of, _)| *of == receipt);
            });
        }
    }
}

/// All worlds that so many requests and expiries can lead to, or what is wrong in one of them.
fn explore(sends_left: u8, expiries_left: u8, fault: Option<Fault>) -> Result<HashSet<World>, &'static str> {
    let first = World {
        rows: Vec::new(),
        handle: None,
        origin: Origin::Idle,
        requests: Vec::new(),
        late_write: None,
        sends_left,
        expiries_left,
        runs: [0; COMMANDS],
        told: Vec::new(),
        harm: None,
    };
    let (mut seen, mut open) = (HashSet::new(), VecDeque::from([first]));
    while let Some(world) = open.pop_front() {
        if let Some(why) = world.violation() {
            return Err(why);
        }
        let mut successors = Successors { world: &world, fault, found: Vec::new() };
        successors.of_origin();
        successors.of_rows();
        (0..world.requests.len()).for_each(|index| successors.of_home(index));
        open.extend(successors.found.into_iter().filter(|next| !seen.contains(next) && seen.insert(next.clone())));
    }
    Ok(seen)
}

fn assert_safe(sends: u8, expiries: u8) {
    let worlds = explore(sends, expiries, None).unwrap();
    println!("{} states", worlds.len());
    // In one world a receipt has served all batches, and in another it was replaced, which takes three requests.
    let done = || worlds.iter().filter(|world| world.told == [1, 1]);
    assert!(done().any(|world| world.rows[0].iter().flatten().count() > usize::from(sends)));
    assert!(sends < 3 || done().any(|world| world.rows.len() > 1));
}

#[test]
fn commands_run_in_order_once_at_most_and_their_origin_knows_which() {
    assert_safe(2, 2);
}

#[test]
#[ignore = "long"]
fn a_third_request_does_no_harm() {
    assert_safe(3, 1);
}

#[test]
fn each_part_of_the_rule_is_needed() {
    for fault in [
        Fault::NumberUsedAgain,
        Fault::TwoInFlight,
        Fault::HomeIgnoresNumber,
        Fault::HomeCreatesRow,
        Fault::CreationIgnoresLastChange,
        Fault::LateCancelIsConclusive,
        Fault::HomeWritesBlindly,
        Fault::ReceiptApartFromEffects,
        Fault::UnknownWriteIsRefusal,
        Fault::ResendAfterSilence,
        Fault::SilenceIsRefusal,
        Fault::CancelWritesBlindly,
        Fault::CancelNotAwaited,
        Fault::LocalRowIsMajority,
        Fault::ExpiredIsNotRun,
        Fault::DuplicateIsAnswered,
    ] {
        let harm = explore(2, 2, Some(fault)).err().unwrap_or_else(|| panic!("{fault:?} goes unnoticed"));
        println!("{fault:?}: {harm}");
    }
}

#[test]
fn a_receipt_is_used_again_only_soon_after_its_last_write() {
    let mut handle = ReceiptHandle::new(0, NOW);
    handle.begin(0);
    handle.on_call_end(Some(CallAnswer::<Reply>::CannotBeHome));
    assert!(handle.is_usable(IDLE_MAX / 2) && !handle.is_usable(IDLE_MAX));
    let row = Row { value: without_replies(handle.begin(0), 0), upd: Ballot::ZERO };
    handle.finish(handle.end_in::<Reply>(&row).unwrap(), IDLE_MAX / 2);
    assert!(handle.is_usable(IDLE_MAX));
}

#[test]
fn a_garbage_collection_since_a_first_batch_began_keeps_it_from_running() {
    use crate::store::transaction::Transaction;
    let (since, receipt) = (Ballot(START), ReceiptHandle::new(0, NOW).key);
    let write =
        Transaction { when: vec![(receipt.clone(), Condition::Below(Ballot(since.0 + 1)))], ..Transaction::default() };
    for (floor, may_run) in [(since.overwritten(), true), (Ballot(2 * START).overwritten(), false)] {
        let before = [(receipt.clone(), (None, floor))].into();
        assert_eq!(write.evaluate(&before, Ballot(3 * START), 0).succeeded, may_run);
        assert_eq!(RunPermit::to_create(1, since, &Stored { row: None, floor }).is_some(), may_run);
    }
}

#[test]
fn a_vote_on_the_absence_of_a_receipt_does_not_keep_its_first_batch_from_running() {
    use crate::store::{StoredRow, update::Op};
    for (upd, may_run) in [(Ballot(2), true), (Ballot(2 * START), false)] {
        let row = Some(StoredRow { op: Op::Del, upd, ballot: Ballot(2 * START) });
        assert_eq!(RunPermit::to_create(1, Ballot(START), &Stored { row, floor: Ballot::ZERO }).is_some(), may_run);
    }
}

#[test]
fn rows_and_answers_are_encoded_as_released() {
    let row =
        RunPermit { number: 7, unwritten_since: None }.into_row(vec![5], vec![Key::parse("k").unwrap()], Vec::new(), 0);
    assert_eq!(row.as_bytes(), b"\x94\x07\x91\x05\x91\xa1k\x90");
    assert_eq!(without_replies(7, 0).as_bytes(), b"\x94\x07\x90\x90\x90");
    let answers = [CallAnswer::<Reply>::RunAtOrigin, CallAnswer::ReceiptUnusable, CallAnswer::CannotBeHome];
    assert_eq!(rmp_serde::to_vec(&answers).unwrap(), b"\x93\xa8Returned\xa6Closed\xa5Unfit");
}
