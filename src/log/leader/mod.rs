//! The leader: it runs each command once, on the shards' rows and the writes in flight, and proposes their effects.
//!
//! One entry is replicated at a time, while the next is gathered. A *leadership* begins with an empty entry. Once that is applied, so is
//! every entry that could ever come before it. If anything goes wrong, the leadership ends and forgets what is in flight. The origins then
//! send their unanswered requests to the next one, which may be on the same voter.

pub(crate) mod deliveries;
mod front;
mod in_flight;
mod leases;
mod runner;
pub(crate) mod sessions;
mod tail;
mod undo;
mod waiters;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::OptionFuture;
use outrigger_protocol::clock::{Clock, nanos};
use outrigger_types::{Ballot, ShardId, Slot};
use tokio::sync::{OwnedSemaphorePermit, mpsc, watch};
use tokio::task::JoinSet;

use self::deliveries::Deliveries;
use self::front::{AnswerSender, Input};
pub(crate) use self::front::{Inbox, serve_holder, serve_origin, serve_query};
pub use self::in_flight::InFlight;
use self::in_flight::Notes;
pub use self::leases::RowReader;
use self::leases::{Leases, Sources};
pub use self::runner::{Prepared, Queries, Ran, Runner, Turn};
use self::sessions::{Access, EntryNumber, Sessions};
use self::tail::LastApplied;
pub use self::waiters::Awaited;
use crate::Time;
use crate::change::{Change, Changes};
use crate::entry::Effects;
use crate::in_place::{LONG_BYTES, polled_in_place_if};
use crate::lease::RecallNumber;
use crate::limits::Limits;
use crate::pop::{Popped, Source};
use crate::raft::{Deposed, Group, Proposal, Term};
use crate::request::{Answer, LeadershipId, OriginId, Request, StillAwaited};

/// How many messages of origins wait for the leader. Beyond that, their streams are not read.
const INPUTS_MAX: usize = 64;
/// An entry takes no further command once its commands have written this many bytes.
const ENTRY_BYTES_MAX: usize = 4 * 1024 * 1024;
/// How long an entry that could be proposed waits for further commands. The timer rounds this up to a millisecond.
const LINGER_MAX: Duration = Duration::from_micros(500);
/// No write is proposed later than this after its deadline, in nanoseconds. So a write that has timed out does not strike much later.
const PROPOSAL_GRACE_NANOS: i64 = 2_000_000_000;

/// See [`ReplicaParts`](crate::ReplicaParts).
#[derive(Clone)]
pub(crate) struct Settings {
    pub(crate) time: Time,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) limits: Limits,
}

/// Leads whenever Raft makes this voter the leader, and publishes each leadership's inbox. Ends when Raft does.
pub(crate) async fn lead(
    group: Group,
    mut runner: Box<dyn Runner>,
    Settings { time, clock, limits }: Settings,
    current: watch::Sender<Option<Arc<Inbox>>>,
) {
    runner.ready().await;
    while let Some((term, id)) = group.begin_leadership().await {
        tracing::info!(group = %group.id, index = id, "this voter leads");
        let ((sender, inputs), (version, kept)) = (mpsc::channel(INPUTS_MAX), group.applied());
        let (last_applied, applied) = watch::channel((id, Arc::default()));
        let (in_flight, rows) = (Arc::<InFlight>::default(), runner.rows());
        let sources = Sources {
            term: term.clone(),
            in_flight: in_flight.clone(),
            rows,
            time: time.clone(),
            clock: clock.clone(),
        };
        let (leases, queries) = (Arc::new(Leases::new(sources, &limits.granted_leases)), runner.queries());
        let inbox = Inbox { leadership: id, sender, applied, term: term.clone(), queries, leases: leases.clone() };
        current.send_replace(Some(Arc::new(inbox)));
        let mut chores = JoinSet::new();
        chores.spawn(runner.chores());
        let mut leadership = Leadership {
            id,
            term: &term,
            runner: &mut *runner,
            time: &time,
            clock: &*clock,
            limits: &limits,
            version,
            sessions: Sessions::new(kept),
            in_flight,
            leases,
            deliveries: Deliveries::default(),
            deleted_in: 0,
            origins: BTreeMap::new(),
            background: JoinSet::new(),
            gathered: None,
            proposal: None,
            proposed: Changes::new(),
            last_applied,
            needs_quorum: false,
        };
        let (in_flight, mut running) = (Arc::clone(&leadership.in_flight), pin!(leadership.run(inputs)));
        let running =
            poll_fn(|context| polled_in_place_if(in_flight.has_large(), running.as_mut()).poll_unpin(context));
        let Deposed(why) = tokio::select! {
            biased;
            deposed = term.ended() => deposed,
            Err(deposed) = running => deposed,
        };
        current.send_replace(None);
        tracing::info!(group = %group.id, why, "this voter has stopped leading");
    }
}

struct Leadership<'a> {
    id: LeadershipId,
    term: &'a Term,
    runner: &'a mut dyn Runner,
    time: &'a Time,
    clock: &'a dyn Clock,
    limits: &'a Limits,
    /// That of the last command.
    version: Ballot,
    sessions: Sessions,
    in_flight: Arc<InFlight>,
    leases: Arc<Leases>,
    deliveries: Deliveries,
    /// The last entry in which a deletion has made a pop final.
    deleted_in: EntryNumber,
    /// Where each origin's answers go.
    origins: BTreeMap<OriginId, AnswerSender>,
    /// Each with its place among the node's, unless another leader has just taken the last.
    background: JoinSet<((OriginId, Request, Prepared), Option<OwnedSemaphorePermit>)>,
    /// The next entry, once it has a write.
    gathered: Option<Gathered>,
    /// The entry that is being replicated.
    proposal: Option<Proposal>,
    /// Its changes.
    proposed: Changes,
    last_applied: watch::Sender<LastApplied>,
    /// A quorum read has run since the leadership was last confirmed.
    needs_quorum: bool,
}

#[derive(Default)]
struct Gathered {
    changes: BTreeMap<ShardId, Vec<Change>>,
    bytes: usize,
    /// The earliest of its writes.
    deadline: Option<i64>,
}

/// A command that has run.
struct Executed {
    /// `None` if its reply is too long for its origin. It has had no effect then.
    ran: Option<Ran>,
    /// The last entry that it has seen.
    seen: EntryNumber,
    /// What it waits for after that.
    recall: RecallNumber,
    /// Set if it can be undone.
    source: Option<Source>,
}

/// Without a duration, it is ready at its first poll. A timer is not.
async fn sleep_if_any(duration: Duration) {
    OptionFuture::from((!duration.is_zero()).then(|| tokio::time::sleep(duration))).await;
}

impl Leadership<'_> {
    async fn run(&mut self, mut inbox: mpsc::Receiver<Input>) -> Result<Infallible, Deposed> {
        let (mut inputs, mut released) = (Vec::new(), self.leases.released.subscribe());
        // How many more requests the gathered entry waits for, and until when.
        let (mut expected, mut lingered) = (0_usize, pin!(tokio::time::sleep(Duration::ZERO)));
        self.resume_deliveries();
        loop {
            let overdue = self.deliveries.next_overdue().map(|at| at.saturating_sub(self.clock.monotonic()));
            tokio::select! {
                biased;
                Some(()) = OptionFuture::from(overdue.map(sleep_if_any)) => {
                    self.on_silence().await?;
                    self.confirm().await?;
                }
                Some(applied) = OptionFuture::from(self.proposal.as_mut()) => {
                    self.on_applied(applied)?;
                    // Under load, fewer and fuller entries are cheaper. The clients that are answered now will soon be back.
                    if self.gathered.is_some() {
                        expected = self.sessions.due_count() / 2;
                        lingered.set(tokio::time::sleep(LINGER_MAX));
                    }
                }
                () = &mut lingered, if expected > 0 => expected = 0,
                () = self.term.room(), if self.gathered.is_some() && self.proposal.is_none() && expected == 0 => {}
                Ok(()) = released.changed() => {}
                Some(ended) = self.background.join_next() => {
                    let (command, place) = ended?;
                    drop(place);
                    self.resume(command).await?;
                    self.confirm().await?;
                }
                _ = inbox.recv_many(&mut inputs, INPUTS_MAX) => {
                    for input in inputs.drain(..) {
                        expected = expected.saturating_sub(input.requests.len());
                        self.take(input).await?;
                    }
                    self.confirm().await?;
                }
            }
            self.send_answers();
            if expected == 0 {
                self.propose().await?;
            }
            let is_idle = self.gathered.is_none() && self.proposal.is_none();
            self.in_flight.end_large(if is_idle { EntryNumber::MAX } else { self.sessions.applied() });
        }
    }

    async fn take(&mut self, Input { origin, progress, requests, answers }: Input) -> Result<(), Deposed> {
        if !self.sessions.receive(origin, &progress, self.version.nanos()) {
            return Ok(());
        }
        if self.origins.insert(origin, answers).is_none() {
            for (gone, _) in self.origins.extract_if(.., |_, answers| answers.is_closed()) {
                self.sessions.waiters.remove_all_of(gone);
            }
        }
        if let StillAwaited::Only(_) = progress.blocking {
            self.deliveries.ping_again(origin);
        }
        if let Some(ping) = progress.ping {
            self.on_ping_answered(origin, ping);
        }
        self.begin(origin, requests).await?;
        self.withdraw(origin, progress.withdrawn);
        Ok(())
    }

    fn withdraw(&mut self, origin: OriginId, numbers: Vec<u64>) {
        let last_entry = self.sessions.next_entry() - u64::from(self.gathered.is_none());
        numbers.into_iter().for_each(|number| self.sessions.withdraw(origin, number, last_entry, self.leases.last()));
    }

    async fn begin(&mut self, origin: OriginId, requests: Vec<Request>) -> Result<(), Deposed> {
        for request in requests {
            let time = self.next_version();
            if request.is_returned && self.sessions.popped(origin, request.number).is_some() {
                self.undo(origin, request.number, request.command.body).await?;
                self.serve_waiters().await?;
            } else if self.sessions.begin(origin, &request, time) {
                let turn = self.first_turn(&request);
                self.execute(origin, request, turn).await?;
                self.serve_waiters().await?;
            }
        }
        Ok(())
    }

    fn first_turn(&self, request: &Request) -> Turn {
        let may_leave = request.command.blocking.is_none() && self.limits.background.available_permits() > 0;
        if may_leave { Turn::First } else { Turn::Alone }
    }

    async fn resume(&mut self, (origin, request, prepared): (OriginId, Request, Prepared)) -> Result<(), Deposed> {
        let (parked, time) = (self.sessions.leave_background(origin, request.number), self.next_version());
        // It has begun in time. If it has used all of that time, its reply has to say so.
        if self.sessions.is_in_time(origin, &request, time - PROPOSAL_GRACE_NANOS / 2) {
            self.execute(origin, request, Turn::Resumed(prepared)).await?;
            self.serve_waiters().await?;
        }
        self.begin(origin, parked).await
    }

    /// Returns its time. Versions are even.
    fn next_version(&mut self) -> i64 {
        self.version = Ballot(self.version.0 + 2).max(Ballot::at((self.time)(), Slot::default()));
        self.version.nanos()
    }

    /// Runs the blocked requests for which the last write may have left something, as a rule in the same entry.
    async fn serve_waiters(&mut self) -> Result<(), Deposed> {
        while let Some((origin, request)) = self.sessions.waiters.take_ready() {
            // Nothing is taken for an origin that has gone. One that returns sends its requests again.
            let (is_there, time) =
                (self.origins.get(&origin).is_some_and(|known| !known.is_closed()), self.next_version());
            if is_there && self.sessions.is_in_time(origin, &request, time) {
                self.execute(origin, request, Turn::Alone).await?;
            }
        }
        Ok(())
    }

    /// Leaves the thread to the node's other tasks, until the running command's entry is applied.
    async fn go_on_in_place(&mut self) {
        self.in_flight.note_large();
        tokio::task::yield_now().await;
    }

    /// Puts its writes in flight.
    async fn run_command(&mut self, origin: OriginId, request: &Request, turn: Turn) -> Executed {
        if request.command.body.len() >= LONG_BYTES {
            self.go_on_in_place().await;
        }
        let ran = if request.command.body.is_empty() {
            Ran::Read(Bytes::new())
        } else {
            self.runner.run(&request.command, self.version, request.deadline, &self.in_flight, turn).await
        };
        if matches!(&ran, Ran::Wrote(_, _, changes) if changes.iter().map(Change::bytes).sum::<usize>() >= LONG_BYTES) {
            self.go_on_in_place().await;
        }
        let ((mut seen, touched), Notes { guards, deleted, source }) =
            (self.in_flight.take_seen(), self.in_flight.take_notes());
        if let Ran::Read(reply) | Ran::Wrote(reply, ..) = &ran {
            if !self.sessions.has_room(origin, reply.len()) {
                return Executed { ran: None, seen: 0, recall: 0, source: None };
            }
            seen = seen.max(self.on_deleted(deleted));
        }
        self.needs_quorum |= request.command.is_quorum_read;
        let written = match &ran {
            Ran::Wrote(_, shard, changes) | Ran::Blocked(Awaited { shard, .. }, changes) if !changes.is_empty() => {
                self.in_flight.add(shard, changes, self.sessions.next_entry());
                self.in_flight.hold(guards, self.sessions.next_entry());
                Some((shard, changes.as_slice()))
            }
            _ => None,
        };
        let recall = self.leases.on_command(touched, written, self.sessions.awaited_before(origin, request).1);
        Executed { ran: Some(ran), seen, recall, source }
    }

    async fn execute(&mut self, origin: OriginId, mut request: Request, turn: Turn) -> Result<(), Deposed> {
        let Executed { ran, seen, recall, source } = self.run_command(origin, &request, turn).await;
        let Some(ran) = ran else {
            self.sessions.finish(origin, &request, Answer::NoRoom, Access::Read(seen), recall);
            return Ok(());
        };
        match ran {
            Ran::Read(reply) => {
                self.sessions.finish(origin, &request, Answer::Reply(reply), Access::Read(seen), recall);
            }
            Ran::Wrote(reply, shard, changes) => {
                if source.is_some() && request.command.blocking.is_some_and(|blocking| blocking.has_waited) {
                    self.deliveries.add(origin, request.number, request.command.body.clone(), None);
                }
                let answer = match source {
                    Some(source) => Answer::Popped(Box::new(Popped { reply, source, withheld: None })),
                    None => Answer::Reply(reply),
                };
                let kept_bytes = self.sessions.finish(origin, &request, answer, Access::Write, recall);
                self.on_write(shard, changes, kept_bytes, Some(request.deadline));
            }
            Ran::Blocked(awaited, changes) => {
                if !changes.is_empty() {
                    self.gather(awaited.shard.clone(), changes, 0, Some(request.deadline));
                }
                self.sessions.waiters.add(origin, request, awaited);
            }
            Ran::NeedsAppliedLog => {
                while self.proposal.is_some() || self.gathered.is_some() {
                    self.advance().await?;
                }
                // The entry that has just ended claims all versions so far.
                self.next_version();
                return Box::pin(self.execute(origin, request, Turn::Alone)).await;
            }
            Ran::NeedsTime(more) => {
                (request.deadline, request.command.is_extended) = (request.deadline.saturating_add(nanos(more)), true);
                self.send(origin, vec![(request.number, Answer::Extended(more))]);
                let turn = self.first_turn(&request);
                return Box::pin(self.execute(origin, request, turn)).await;
            }
            Ran::InBackground(work) => {
                self.sessions.enter_background(origin, request.number);
                let place = Arc::clone(&self.limits.background).try_acquire_owned().ok();
                self.background.spawn(async move { ((origin, request, work.await), place) });
            }
        }
        self.advance_if_full().await
    }

    async fn advance_if_full(&mut self) -> Result<(), Deposed> {
        if self.gathered.as_ref().is_some_and(|gathered| gathered.bytes >= ENTRY_BYTES_MAX) {
            self.advance().await?;
        }
        Ok(())
    }

    /// Also wakes the commands that wait for these keys.
    fn on_write(&mut self, shard: ShardId, changes: Vec<Change>, reply_bytes: usize, deadline: Option<i64>) {
        self.sessions.waiters.on_write(&shard, changes.iter().map(|change| &change.row.key));
        self.gather(shard, changes, reply_bytes, deadline);
    }

    fn gather(&mut self, shard: ShardId, changes: Vec<Change>, reply_bytes: usize, deadline: Option<i64>) {
        let gathered = self.gathered.get_or_insert_default();
        gathered.bytes += reply_bytes + changes.iter().map(Change::bytes).sum::<usize>();
        gathered.deadline = gathered.deadline.into_iter().chain(deadline).min();
        gathered.changes.entry(shard).or_default().extend(changes);
    }

    /// Waits for the entry that is being replicated, and proposes the next.
    async fn advance(&mut self) -> Result<(), Deposed> {
        self.confirm().await?;
        if let Some(applied) = OptionFuture::from(self.proposal.as_mut()).await {
            self.on_applied(applied)?;
        }
        self.send_answers();
        if self.gathered.is_some() {
            self.term.room().await;
        }
        self.propose().await
    }

    /// Makes sure that no other voter has led before now. That comes after the commands have run, because a deposed leader's shards take
    /// its successor's entries.
    async fn confirm(&mut self) -> Result<(), Deposed> {
        self.term.confirm(std::mem::take(&mut self.needs_quorum)).await
    }

    fn on_applied(&mut self, applied: Result<u64, Deposed>) -> Result<(), Deposed> {
        self.last_applied.send_replace((applied?, Arc::new(std::mem::take(&mut self.proposed))));
        self.proposal = None;
        self.in_flight.forget(self.sessions.on_applied());
        Ok(())
    }

    fn send_answers(&mut self) {
        for (origin, ping) in self.deliveries.take_pings() {
            self.origins.get(&origin).inspect(|known| known.ping(self.id, ping));
        }
        self.sessions.on_released(*self.leases.released.borrow());
        for (origin, mut answers) in self.sessions.take_due() {
            self.deliveries.withhold(self.clock.monotonic(), origin, &mut answers);
            self.send(origin, answers);
        }
    }

    fn send(&self, origin: OriginId, answers: Vec<(u64, Answer)>) {
        self.origins.get(&origin).inspect(|known| known.send(self.id, self.last_applied.borrow().0, answers));
    }

    /// Proposes the gathered entry, unless another is still being replicated, or the log has no room.
    async fn propose(&mut self) -> Result<(), Deposed> {
        let gathered = self.gathered.take_if(|_| self.proposal.is_none() && self.term.has_room());
        let Some(Gathered { changes, deadline, .. }) = gathered else { return Ok(()) };
        if deadline.is_some_and(|deadline| deadline.saturating_add(PROPOSAL_GRACE_NANOS) < (self.time)()) {
            return Err(Deposed("writes have waited for the log until long after their timeouts".to_owned()));
        }
        // Raft refuses a write while the lease has run out.
        self.confirm().await?;
        let mut changes = changes.into_iter().collect();
        self.in_flight.seal(&mut changes);
        let effects = Effects { version: self.version, changes, replies: self.sessions.seal() };
        self.proposal = Some(self.term.propose(&effects).await?);
        self.proposed = effects.changes;
        Ok(())
    }
}
