//! The queue of one shard's fetches. One of them at a time has the *turn*, and may do long work: load a snapshot, go far back in the
//! peer's changes, or list all keys. The others wait, and then usually find that little is left to do.
//!
//! A wait ends only with the turn. A holder can lose it, and its fetch then begins again at the end of the queue:
//!
//! - Background work gives way as soon as anything more urgent waits.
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

/// A fetch's place in the queue. No two fetches of a queue have the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Ticket(pub u64);

/// The fetches of one shard that have or want the turn.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct TurnQueue {
    /// The holder, and then the others in the order in which they get the turn.
    fetches: Vec<(Ticket, Priority)>,
    stalls: u32,
}

impl TurnQueue {
    /// Adds a fetch behind those that are at least as urgent.
    pub fn join(&mut self, ticket: Ticket, priority: Priority) {
        self.fetches.push((ticket, priority));
        if let Some((_holder, waiting)) = self.fetches.split_first_mut() {
            waiting.sort_by_key(|(_, priority)| Reverse(*priority));
        }
    }

    /// Removes a fetch that has ended or given way. If it had the turn, the next one gets it.
    pub fn leave(&mut self, ticket: Ticket) {
        self.fetches.retain(|(other, _)| *other != ticket);
    }

    /// Whether no fetch has or wants the turn.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.fetches.is_empty()
    }

    /// Whether this fetch may do long work.
    #[must_use]
    pub fn has_turn(&self, ticket: Ticket) -> bool {
        self.fetches.first().is_some_and(|(holder, _)| *holder == ticket)
    }

    /// Whether the holder has to give way to a more urgent fetch now.
    #[must_use]
    pub fn is_preempted(&self) -> bool {
        matches!(self.fetches.as_slice(), [(_, Priority::Background), (_, next), ..] if *next > Priority::Background)
    }

    /// How long the holder's peer may be silent. `None` while no other fetch waits.
    #[must_use]
    pub fn patience(&self) -> Option<Duration> {
        (self.fetches.len() > 1).then(|| FIRST_PATIENCE * (1 << self.stalls))
    }

    /// The holder's peer was silent for that long.
    pub fn on_stalled(&mut self) {
        self.stalls = DOUBLINGS_MAX.min(self.stalls + 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_turn_goes_by_priority_then_by_arrival_and_only_background_work_is_preempted() {
        use Priority::*;
        let mut queue = TurnQueue::default();
        for (n, priority) in (0..).zip([Background, Background, Node, Client, Node]) {
            queue.join(Ticket(n), priority);
            assert_eq!(queue.is_preempted(), n >= 2);
        }
        for n in [0, 3, 2, 4, 1] {
            assert!(queue.has_turn(Ticket(n)) && queue.is_preempted() == (n == 0));
            queue.leave(Ticket(n));
        }
        assert!(queue.is_empty());
    }

    #[test]
    fn a_silent_peer_is_waited_for_unless_another_fetch_waits_and_longer_each_time() {
        let mut queue = TurnQueue::default();
        queue.join(Ticket(0), Priority::Node);
        assert_eq!(queue.patience(), None);
        queue.join(Ticket(1), Priority::Background);
        assert_eq!(queue.patience(), Some(FIRST_PATIENCE));
        queue.on_stalled();
        assert_eq!(queue.patience(), Some(2 * FIRST_PATIENCE));
    }
}
