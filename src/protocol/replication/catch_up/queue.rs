//! The queue of one shard's fetches. For each kind of long [`Work`], one fetch at a time has the *turn*. The others wait, and then usually
//! find that little is left to do. So no fetch waits behind a listing of all keys unless it needs one too.
//!
//! A wait ends only with the turn. A holder can lose it, and its fetch then begins again, behind those that are as urgent:
//!
//! - Background work gives way as soon as anything more urgent waits, but only once.
//! - Any holder gives way if its peer is silent for too long while another fetch waits.
//!
//! A node answers its peers whatever its queues hold, so no two nodes wait for each other.

use std::cmp::Reverse;
use std::time::Duration;

/// How long the first holder's peer may be silent. A sound peer sends a part of a listing within a second or two.
const FIRST_PATIENCE: Duration = Duration::from_secs(8);
/// The patience doubles with each stall, so that a fetch ends even if all peers are that slow. It stops after about two hours.
const DOUBLINGS_MAX: u32 = 10;

/// Who waits for a fetch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Priority {
    /// Nobody.
    Background,
    /// The node's readiness, its vote on the shard, or a change of voters.
    Node,
    /// A client.
    Client,
}

impl Priority {
    /// That of a fetch which has given way. It is not preempted again, so a stream of clients cannot keep it from ending.
    #[must_use]
    pub fn after_giving_way(self) -> Self {
        self.max(Self::Node)
    }
}

/// What a turn allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Work {
    /// Loading or syncing a snapshot, going far back in the peer's changes, and fetching the rows that they name.
    Rows,
    /// Listing all keys. It also allows what [`Work::Rows`] does, except for work on a snapshot.
    Listing,
}

/// A fetch's place in the queue. No two fetches of a queue have the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Ticket {
    /// Any number.
    pub number: u64,
    /// What the fetch has or wants the turn for.
    pub work: Work,
}

/// The fetches of one shard that have or want a turn.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct TurnQueue {
    /// For each kind of work: the holder, and then the others in the order in which they get the turn.
    lines: [Vec<(Ticket, Priority)>; 2],
    stalls: u32,
}

impl TurnQueue {
    /// Adds a fetch behind those that are at least as urgent.
    pub fn join(&mut self, ticket: Ticket, priority: Priority) {
        let line = self.line_mut(ticket.work);
        line.push((ticket, priority));
        if let Some((_holder, waiting)) = line.split_first_mut() {
            waiting.sort_by_key(|(_, priority)| Reverse(*priority));
        }
    }

    /// Removes a fetch that has ended, given way, or needs another turn. If it had this one, the next fetch gets it.
    pub fn leave(&mut self, ticket: Ticket) {
        self.line_mut(ticket.work).retain(|(other, _)| *other != ticket);
    }

    /// Whether no fetch has or wants a turn.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.lines.iter().all(Vec::is_empty)
    }

    /// Whether this fetch may do its work.
    #[must_use]
    pub fn has_turn(&self, ticket: Ticket) -> bool {
        self.line(ticket.work).first().is_some_and(|(holder, _)| *holder == ticket)
    }

    /// Whether the holder of this turn has to give way to a more urgent fetch now.
    #[must_use]
    pub fn is_preempted(&self, work: Work) -> bool {
        matches!(self.line(work), [(_, Priority::Background), (_, next), ..] if *next > Priority::Background)
    }

    /// How long the peer of this turn's holder may be silent. `None` while no other fetch waits for it.
    #[must_use]
    pub fn patience(&self, work: Work) -> Option<Duration> {
        (self.line(work).len() > 1).then(|| FIRST_PATIENCE * (1 << self.stalls))
    }

    /// A holder's peer was silent for that long.
    pub fn on_stalled(&mut self) {
        self.stalls = DOUBLINGS_MAX.min(self.stalls + 1);
    }

    fn line(&self, work: Work) -> &[(Ticket, Priority)] {
        let [rows, listing] = &self.lines;
        if work == Work::Rows { rows } else { listing }
    }

    fn line_mut(&mut self, work: Work) -> &mut Vec<(Ticket, Priority)> {
        let [rows, listing] = &mut self.lines;
        if work == Work::Rows { rows } else { listing }
    }
}

#[cfg(test)]
mod tests {
    use super::Priority::*;
    use super::*;

    fn listing(number: u64) -> Ticket {
        Ticket { number, work: Work::Listing }
    }

    #[test]
    fn the_turn_goes_by_priority_then_by_arrival_and_only_background_work_is_preempted() {
        let mut queue = TurnQueue::default();
        for (n, priority) in (0..).zip([Background, Background, Background.after_giving_way(), Client, Node]) {
            queue.join(listing(n), priority);
            assert_eq!(queue.is_preempted(Work::Listing), n >= 2);
        }
        for n in [0, 3, 2, 4, 1] {
            assert!(queue.has_turn(listing(n)) && queue.is_preempted(Work::Listing) == (n == 0));
            queue.leave(listing(n));
        }
        assert!(queue.is_empty());
    }

    #[test]
    fn a_listing_neither_delays_nor_gives_way_to_a_fetch_that_needs_none() {
        let (mut queue, other) = (TurnQueue::default(), Ticket { number: 1, work: Work::Rows });
        queue.join(listing(0), Background);
        queue.join(other, Client);
        assert!(queue.has_turn(listing(0)) && queue.has_turn(other) && !queue.is_preempted(Work::Listing));
    }

    #[test]
    fn a_silent_peer_is_waited_for_unless_another_fetch_waits_and_longer_each_time() {
        let mut queue = TurnQueue::default();
        queue.join(listing(0), Node);
        assert_eq!(queue.patience(Work::Listing), None);
        queue.join(listing(1), Background);
        assert_eq!(queue.patience(Work::Listing), Some(FIRST_PATIENCE));
        queue.on_stalled();
        assert_eq!(queue.patience(Work::Listing), Some(2 * FIRST_PATIENCE));
    }
}
