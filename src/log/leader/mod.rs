//! The leader: it runs each command once, on the shards' rows and the writes in flight, and proposes their effects.
//!
//! One entry is replicated at a time, while the next is gathered. A *leadership* begins with an empty entry. Once that is applied, so is
//! every entry that could ever come before it. If anything goes wrong, the leadership ends and forgets what is in flight. The origins then
//! send their unanswered requests to the next one, which may be on the same voter.

mod front;
mod in_flight;
pub(crate) mod sessions;

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::OptionFuture;
use outrigger_protocol::store::update::Op;
use outrigger_types::{Ballot, Key, ShardId, Slot};
use tokio::sync::{mpsc, watch};

use self::front::{AnswerSender, Input};
pub(crate) use self::front::{Inbox, serve_origin};
pub use self::in_flight::InFlight;
use self::sessions::{Access, Sessions};
use crate::Time;
use crate::entry::Effects;
use crate::raft::{Deposed, Group, Proposal, Term};
use crate::request::{Answer, Command, LeadershipId, OriginId, Request};

/// How many messages of origins wait for the leader. Beyond that, their streams are not read.
const INPUTS_MAX: usize = 64;
/// An entry takes no further command once its commands have written this many bytes.
const ENTRY_BYTES_MAX: usize = 4 * 1024 * 1024;
/// No write is proposed later than this after its deadline, in nanoseconds. So a write that has timed out does not strike much later.
const PROPOSAL_GRACE_NANOS: i64 = 2_000_000_000;

/// Runs commands for the leader.
#[async_trait]
pub trait Runner: Send + 'static {
    /// Runs a command on the writes in flight, and on the shards for all other keys. It changes neither. What it writes gets this `version`,
    /// which also tells a time that never goes back.
    async fn run(&mut self, command: &Command, version: Ballot, in_flight: &Arc<InFlight>) -> Ran;
}

/// How a run has ended.
pub enum Ran {
    /// With this reply, and without a write.
    Read(Bytes),
    /// With this reply, and these changes of one shard. There is at least one.
    Wrote(Bytes, ShardId, Vec<(Key, Op)>),
    /// The command is to run again once nothing is in flight, for example because it lists keys.
    NeedsAppliedLog,
}

/// Leads whenever Raft makes this voter the leader, and publishes each leadership's inbox. Ends when Raft does.
pub(crate) async fn lead(group: Group, mut runner: Box<dyn Runner>, time: Time, current: watch::Sender<Option<Inbox>>) {
    while let Some((term, id)) = group.begin_leadership().await {
        tracing::info!(index = id, "this voter leads");
        let ((sender, inputs), (version, kept)) = (mpsc::channel(INPUTS_MAX), group.applied());
        current.send_replace(Some(Inbox { leadership: id, sender }));
        let mut leadership = Leadership {
            id,
            term: &term,
            runner: &mut *runner,
            time: &time,
            version,
            sessions: Sessions::new(kept),
            in_flight: Arc::default(),
            origins: BTreeMap::new(),
            gathered: None,
            proposal: None,
            needs_quorum: false,
        };
        let Deposed(why) = tokio::select! {
            biased;
            deposed = term.ended() => deposed,
            Err(deposed) = leadership.run(inputs) => deposed,
        };
        current.send_replace(None);
        tracing::info!(why, "this voter has stopped leading");
    }
}

struct Leadership<'a> {
    id: LeadershipId,
    term: &'a Term,
    runner: &'a mut dyn Runner,
    time: &'a Time,
    /// That of the last command.
    version: Ballot,
    sessions: Sessions,
    in_flight: Arc<InFlight>,
    /// Where each origin's answers go.
    origins: BTreeMap<OriginId, AnswerSender>,
    /// The next entry, once it has a write.
    gathered: Option<Gathered>,
    /// The entry that is being replicated.
    proposal: Option<Proposal>,
    /// A quorum read has run since the leadership was last confirmed.
    needs_quorum: bool,
}

struct Gathered {
    bytes: usize,
    /// The earliest of its writes.
    deadline: i64,
}

impl Leadership<'_> {
    async fn run(&mut self, mut inbox: mpsc::Receiver<Input>) -> Result<std::convert::Infallible, Deposed> {
        let mut inputs = Vec::new();
        loop {
            tokio::select! {
                biased;
                Some(applied) = OptionFuture::from(self.proposal.as_mut()) => self.on_applied(applied)?,
                _ = inbox.recv_many(&mut inputs, INPUTS_MAX) => {
                    for input in inputs.drain(..) {
                        self.take(input).await?;
                    }
                    self.confirm().await?;
                }
            }
            self.send_answers();
            self.propose().await?;
        }
    }

    async fn take(&mut self, Input { origin, confirmed, requests, answers }: Input) -> Result<(), Deposed> {
        if self.origins.get(&origin).is_none_or(|known| known.stream < answers.stream) {
            self.origins.retain(|_, known| !known.sender.is_closed());
            self.origins.insert(origin, answers);
        }
        self.sessions.confirm(origin, confirmed, self.version.nanos());
        for request in requests {
            // Versions are even.
            self.version = Ballot(self.version.0 + 2).max(Ballot::at((self.time)(), Slot::default()));
            if self.sessions.begin(origin, &request, self.version.nanos()) {
                self.execute(origin, &request).await?;
            }
            if self.gathered.as_ref().is_some_and(|gathered| gathered.bytes >= ENTRY_BYTES_MAX) {
                self.advance().await?;
            }
        }
        Ok(())
    }

    async fn execute(&mut self, origin: OriginId, request: &Request) -> Result<(), Deposed> {
        let (reply, access) = loop {
            let ran = self.runner.run(&request.command, self.version, &self.in_flight).await;
            let seen = self.in_flight.take_seen();
            match ran {
                Ran::Read(reply) => break (reply, Access::Read(seen)),
                Ran::Wrote(reply, shard, changes) => {
                    let gathered = self.gathered.get_or_insert(Gathered { bytes: 0, deadline: request.deadline });
                    let bytes: usize = changes.iter().map(|(key, op)| key.as_str().len() + op.value_bytes()).sum();
                    gathered.bytes += bytes + reply.len();
                    gathered.deadline = gathered.deadline.min(request.deadline);
                    self.in_flight.add(shard, changes, self.version, self.sessions.next_entry());
                    break (reply, Access::Write);
                }
                Ran::NeedsAppliedLog => {
                    while self.proposal.is_some() || self.gathered.is_some() {
                        self.advance().await?;
                    }
                }
            }
        };
        self.needs_quorum |= request.command.is_quorum_read;
        self.sessions.finish(origin, request, Answer::Reply(reply), access);
        Ok(())
    }

    /// Waits for the entry that is being replicated, and proposes the next.
    async fn advance(&mut self) -> Result<(), Deposed> {
        self.confirm().await?;
        if let Some(applied) = OptionFuture::from(self.proposal.as_mut()).await {
            self.on_applied(applied)?;
        }
        self.send_answers();
        self.propose().await
    }

    /// Makes sure that no other voter has led before now. That comes after the commands have run, because a deposed leader's shards take
    /// its successor's entries.
    async fn confirm(&mut self) -> Result<(), Deposed> {
        self.term.confirm(std::mem::take(&mut self.needs_quorum)).await
    }

    fn on_applied(&mut self, applied: Result<u64, Deposed>) -> Result<(), Deposed> {
        applied?;
        self.proposal = None;
        self.in_flight.forget(self.sessions.on_applied());
        Ok(())
    }

    fn send_answers(&mut self) {
        for (origin, answers) in self.sessions.take_due() {
            if let Some(known) = self.origins.get(&origin) {
                // An origin whose stream has broken asks again.
                let _ = known.sender.send((self.id, answers));
            }
        }
    }

    /// Proposes the gathered entry, unless another is still being replicated.
    async fn propose(&mut self) -> Result<(), Deposed> {
        let Some(Gathered { deadline, .. }) = self.gathered.take_if(|_| self.proposal.is_none()) else { return Ok(()) };
        if deadline.saturating_add(PROPOSAL_GRACE_NANOS) < (self.time)() {
            return Err(Deposed("writes have waited for the log until long after their timeouts".to_owned()));
        }
        let effects = Effects { version: self.version, rows: self.in_flight.rows(), replies: self.sessions.seal() };
        self.proposal = Some(self.term.propose(&effects).await?);
        Ok(())
    }
}
