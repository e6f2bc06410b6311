//! An origin's unanswered requests, and the leadership to which it sends them. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrigger_protocol::clock::nanos;

use crate::request::{Answer, Answers, Command, LeadershipId, Progress, Request, StillAwaited};
use crate::subscription::{Committed, Subscription};

/// A message takes no further request once it has this many bytes.
const MESSAGE_BYTES_MAX: usize = 256 * 1024;
/// The leader holds answers until they are confirmed, which the next request does. From this many bytes on, that does not wait for one.
const UNCONFIRMED_BYTES_MAX: usize = 1024 * 1024;

/// The number that the origin has given a voter.
pub(crate) type Voter = usize;

/// `W` is what waits for a request's answer.
pub(crate) struct Unanswered<W> {
    /// A pop whose waiter has got its answer stays, until it is kept or returned.
    requests: BTreeMap<u64, (Request, Option<W>)>,
    /// The blocking ones among them that are to wait no longer.
    withdrawn: BTreeSet<u64>,
    /// For how much longer some are to be awaited.
    extensions: BTreeMap<u64, Duration>,
    next_number: u64,
    /// All requests below this number have ended, or are blocking.
    confirmed: u64,
    /// No request from this number on has ever been sent.
    first_never_sent: u64,
    /// The newest of which this origin has heard.
    leadership: LeadershipId,
    /// Its voter, unless it has ended or is out of reach.
    leader: Option<Voter>,
    round: Round,
    /// The node's copies have had all entries of this leader, at some time since it has announced itself.
    has_caught_up: bool,
    /// Only the answer to a request from this number on shows that.
    catch_up_from: u64,
    pub(crate) subscription: Subscription,
}

/// One pass over the unanswered requests, and what its next message has to say.
#[derive(Default)]
struct Round {
    number: u64,
    has_begun: bool,
    /// All requests below this number are sent.
    first_unsent: u64,
    /// Blocking requests that are answered or given up.
    ended: Vec<u64>,
    withdrawn: Vec<u64>,
    /// The returned pops that are yet to be sent. They go before all other requests.
    returned: Vec<u64>,
    unconfirmed_bytes: usize,
    ping: Option<u64>,
}

impl<W> Default for Unanswered<W> {
    fn default() -> Self {
        let (requests, withdrawn, extensions, round, subscription) = Default::default();
        let (next_number, confirmed, first_never_sent) = (0, 0, 0);
        Self {
            requests,
            withdrawn,
            extensions,
            next_number,
            confirmed,
            first_never_sent,
            leadership: 0,
            leader: None,
            round,
            has_caught_up: false,
            catch_up_from: 0,
            subscription,
        }
    }
}

impl<W> Unanswered<W> {
    pub(crate) fn leader(&self) -> Option<Voter> {
        self.leader
    }

    /// Whether there is no leader, or it has yet to answer a request that does not wait for a write.
    pub(crate) fn needs_leader(&self) -> bool {
        self.leader.is_none()
            || !self.withdrawn.is_empty()
            || self.requests.range(self.confirmed..).any(|(_, (request, _))| request.command.blocking.is_none())
    }

    /// The leader, if a message to it is due.
    pub(crate) fn recipient(&self) -> Option<Voter> {
        let Round { has_begun, first_unsent, withdrawn, returned, unconfirmed_bytes, .. } = &self.round;
        let has_unsent =
            !returned.is_empty() || self.requests.last_key_value().is_some_and(|(last, _)| last >= first_unsent);
        let is_due = has_unsent || !has_begun || !withdrawn.is_empty() || *unconfirmed_bytes >= UNCONFIRMED_BYTES_MAX;
        self.leader.filter(|_| is_due || self.round.ping.is_some() || self.subscription.has_unsent())
    }

    /// Returns the request's number. `follows` is that of its client's last request.
    pub(crate) fn add(&mut self, command: Command, follows: Option<u64>, deadline: i64, waiter: W) -> u64 {
        let (number, follows) = (self.next_number, follows.filter(|earlier| self.requests.contains_key(earlier)));
        self.next_number += 1;
        self.requests
            .insert(number, (Request { number, follows, deadline, command, is_returned: false }, Some(waiter)));
        number
    }

    /// Has a blocking request answered even if it has found nothing. No leader begins it after this `deadline` either.
    pub(crate) fn withdraw(&mut self, number: u64, deadline: i64) {
        let Some((request, _)) = self.requests.get_mut(&number).filter(|sent| sent.0.command.blocking.is_some()) else {
            return;
        };
        request.deadline = request.deadline.min(deadline);
        self.withdrawn.insert(number);
        self.round.withdrawn.extend((number < self.round.first_unsent).then_some(number));
    }

    /// It is not sent again. Returns whether it is certain never to run.
    pub(crate) fn give_up(&mut self, number: u64) -> bool {
        self.withdraw(number, i64::MAX);
        self.remove(number).is_some() && !self.was_sent(number)
    }

    /// The pop's client gets its reply.
    pub(crate) fn keep(&mut self, number: u64, answer: &Answer) {
        self.round.unconfirmed_bytes += answer.bytes();
        self.remove(number);
    }

    /// Asks the leader to undo the pop. False if that has become final.
    pub(crate) fn give_back(&mut self, number: u64, waiter: W) -> bool {
        let Some((request, waiting)) = self.requests.get_mut(&number) else { return false };
        (request.is_returned, *waiting) = (true, Some(waiter));
        self.round.returned.push(number);
        true
    }

    fn remove(&mut self, number: u64) -> Option<W> {
        let (request, waiter) = self.requests.remove(&number)?;
        self.extensions.remove(&number);
        if request.command.blocking.is_some() {
            self.withdrawn.remove(&number);
            self.round.ended.extend((self.round.has_begun && self.leader.is_some()).then_some(number));
        }
        waiter
    }

    /// The further time that a leader has given the request since the last call.
    pub(crate) fn take_extension(&mut self, number: u64) -> Option<Duration> {
        self.extensions.remove(&number)
    }

    pub(crate) fn has(&self, number: u64) -> bool {
        self.requests.contains_key(&number)
    }

    pub(crate) fn was_sent(&self, number: u64) -> bool {
        number < self.first_never_sent
    }

    /// The voter says whether it leads. A broken stream counts as `None`.
    pub(crate) fn on_leads(&mut self, voter: Voter, leadership: Option<LeadershipId>) {
        match leadership {
            Some(id) if id >= self.leadership => {
                (self.leadership, self.leader, self.has_caught_up) = (id, Some(voter), false);
                self.subscription.send_again();
                self.begin_round();
            }
            _ => drop(self.leader.take_if(|leader| *leader == voter)),
        }
    }

    fn begin_round(&mut self) {
        let returned = self.requests.values().filter_map(|(request, _)| request.is_returned.then_some(request.number));
        self.round = Round { number: self.round.number + 1, returned: returned.collect(), ..Round::default() };
    }

    pub(crate) fn on_ping(&mut self, leadership: LeadershipId, ping: u64) {
        self.round.ping = self.round.ping.max((leadership == self.leadership).then_some(ping));
    }

    /// See [`Origin::fall_behind`](super::Origin::fall_behind).
    pub(crate) fn fall_behind(&mut self) {
        (self.has_caught_up, self.catch_up_from) = (false, self.next_number);
    }

    /// Whether the node's copies lag by no more than what is on its way.
    pub(crate) fn is_current(&self) -> bool {
        self.has_caught_up && self.leader.is_some()
    }

    /// Drops the messages that do not count: an earlier leadership may lack some interests, and the next sends the same changes again.
    /// Returns whether the node's copies have to keep what the others show, before any client sees it.
    pub(crate) fn screen(&self, messages: &mut Vec<Answers>) -> bool {
        messages.retain(|message| message.leadership == self.leadership);
        if let Some(first) = messages.iter_mut().find_map(|message| message.committed.as_mut()) {
            first.has_gap |= self.subscription.has_gap();
        }
        let is_kept = |(number, _): &(u64, Answer)| {
            self.requests.get(number).is_some_and(|(request, _)| !request.command.is_fresh_read)
        };
        messages.iter().any(|Answers { committed, answers, .. }| {
            committed.as_ref().is_some_and(|committed| committed.is_due || committed.has_gap)
                || answers.iter().any(is_kept)
        })
    }

    /// Returns the changes for watchers, if the message still counts.
    pub(crate) fn on_committed(&mut self, message: &mut Answers, is_kept: bool) -> Option<Committed> {
        if message.leadership != self.leadership {
            return None;
        }
        self.has_caught_up |= is_kept && message.answers.iter().any(|(number, _)| *number >= self.catch_up_from);
        self.subscription.on_committed(message.committed.take()?)
    }

    /// What waits for this answer. An earlier leadership's answers no longer count: mixed with those of the next, a client's reads could go
    /// back in time. A pop that can be undone has to be [kept](Self::keep) or [returned](Self::give_back) then.
    pub(crate) fn on_answer(&mut self, leadership: LeadershipId, number: u64, answer: &Answer) -> Option<W> {
        if leadership != self.leadership {
            return None;
        }
        if *answer == Answer::SendAgain {
            // No later reply can be confirmed before that of a pop which is neither kept nor returned, so this one becomes final.
            self.requests.retain(|_, (request, waiter)| waiter.is_some() || request.command.blocking.is_some());
            self.begin_round();
            return None;
        }
        if let Answer::Extended(more) = *answer {
            let (request, _) = self.requests.get_mut(&number)?;
            request.deadline = request.deadline.saturating_add(nanos(more));
            *self.extensions.entry(number).or_default() += more;
            return None;
        }
        if let Answer::Popped(_) = answer {
            let (request, waiter) = self.requests.get_mut(&number)?;
            return waiter.take_if(|_| !request.is_returned);
        }
        self.round.unconfirmed_bytes += answer.bytes();
        self.remove(number)
    }

    /// The next message to this voter, if one is due.
    pub(crate) fn take_unsent(&mut self, voter: Voter) -> Option<(Progress, Vec<Request>)> {
        self.recipient().filter(|leader| *leader == voter)?;
        let (round, mut bytes) = (&mut self.round, 0);
        // The last pop is undone first, which restores the order of a list.
        round.returned.sort_unstable();
        let returned = round.returned.drain(..).rev().filter_map(|number| self.requests.get(&number));
        let mut requests: Vec<_> = returned.map(|(request, _)| request.clone()).collect();
        for (number, (request, _)) in self.requests.range_mut(round.first_unsent..) {
            if bytes >= MESSAGE_BYTES_MAX {
                break;
            }
            bytes += request.command.body.len();
            round.first_unsent = number + 1;
            round.withdrawn.extend(self.withdrawn.get(number));
            requests.extend((!request.is_returned).then(|| request.clone()));
            request.command.blocking.iter_mut().for_each(|blocking| blocking.has_waited = true);
        }
        self.first_never_sent = self.first_never_sent.max(round.first_unsent);
        let from = |number| self.requests.range(number..).map(|(_, (request, _))| request);
        let first_plain = from(self.confirmed).find(|request| request.command.blocking.is_none());
        self.confirmed = first_plain.map_or(self.next_number, |request| request.number);
        let blocking = if std::mem::replace(&mut round.has_begun, true) {
            StillAwaited::AllBut(std::mem::take(&mut round.ended))
        } else {
            StillAwaited::Only(
                from(0).filter_map(|request| request.command.blocking.and(Some(request.number))).collect(),
            )
        };
        round.unconfirmed_bytes = 0;
        let (leadership, confirmed, withdrawn) =
            (self.leadership, self.confirmed, std::mem::take(&mut round.withdrawn));
        let (subscription, ping) = (self.subscription.take_unsent(), round.ping.take());
        let (round, reply_bytes_max) = (round.number, None);
        Some((
            Progress { leadership, round, confirmed, blocking, withdrawn, subscription, ping, reply_bytes_max },
            requests,
        ))
    }
}
