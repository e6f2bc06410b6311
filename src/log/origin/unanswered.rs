//! An origin's unanswered requests, and the leadership to which it sends them. Pure.

use std::collections::BTreeMap;

use crate::request::{Command, LeadershipId, Request};

/// A message takes no further request once it has this many bytes.
const MESSAGE_BYTES_MAX: usize = 256 * 1024;

/// A voter's position among the origin's voters.
pub(crate) type Voter = usize;

/// `W` is what waits for a request's answer.
pub(crate) struct Unanswered<W> {
    requests: BTreeMap<u64, (Request, W)>,
    next_number: u64,
    /// No request from this number on has ever been sent.
    first_never_sent: u64,
    /// The newest of which this origin has heard.
    leadership: LeadershipId,
    /// Its voter, unless it has ended or is out of reach.
    leader: Option<Voter>,
    /// That voter has been sent all requests below this number.
    first_unsent: u64,
}

impl<W> Default for Unanswered<W> {
    fn default() -> Self {
        let requests = BTreeMap::new();
        Self { requests, next_number: 0, first_never_sent: 0, leadership: 0, leader: None, first_unsent: 0 }
    }
}

impl<W> Unanswered<W> {
    pub(crate) fn leader(&self) -> Option<Voter> {
        self.leader
    }

    /// Returns the request's number. `follows` is that of its client's last request.
    pub(crate) fn add(&mut self, command: Command, follows: Option<u64>, deadline: i64, waiter: W) -> u64 {
        let (number, follows) = (self.next_number, follows.filter(|earlier| self.requests.contains_key(earlier)));
        self.next_number += 1;
        self.requests.insert(number, (Request { number, follows, deadline, command }, waiter));
        number
    }

    /// It is not sent again. Returns whether it is certain never to run.
    pub(crate) fn give_up(&mut self, number: u64) -> bool {
        self.requests.remove(&number).is_some() && !self.was_sent(number)
    }

    pub(crate) fn was_sent(&self, number: u64) -> bool {
        number < self.first_never_sent
    }

    /// The voter says whether it leads. A broken stream counts as `None`.
    pub(crate) fn on_leads(&mut self, voter: Voter, leadership: Option<LeadershipId>) {
        match leadership {
            Some(id) if id >= self.leadership => {
                (self.leadership, self.leader, self.first_unsent) = (id, Some(voter), 0);
            }
            _ => drop(self.leader.take_if(|leader| *leader == voter)),
        }
    }

    /// What waits for this answer. An earlier leadership's answers no longer count: mixed with those of the next, a client's reads could go
    /// back in time.
    pub(crate) fn on_answer(&mut self, leadership: LeadershipId, number: u64) -> Option<W> {
        (leadership == self.leadership).then(|| self.requests.remove(&number))?.map(|(_, waiter)| waiter)
    }

    /// If the voter leads: its leadership, the number below which all is answered or given up, and the next requests to send.
    pub(crate) fn take_unsent(&mut self, voter: Voter) -> Option<(LeadershipId, u64, Vec<Request>)> {
        self.leader.filter(|leader| *leader == voter)?;
        let (mut requests, mut bytes) = (Vec::new(), 0);
        for (number, (request, _)) in self.requests.range(self.first_unsent..) {
            if bytes >= MESSAGE_BYTES_MAX {
                break;
            }
            bytes += request.command.body.len();
            self.first_unsent = number + 1;
            requests.push(request.clone());
        }
        self.first_never_sent = self.first_never_sent.max(self.first_unsent);
        let confirmed = self.requests.keys().next().copied().unwrap_or(self.next_number);
        Some((self.leadership, confirmed, requests))
    }
}
