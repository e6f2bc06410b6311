//! Versions beside rounds (rule 9): a write that this node accepts on its own is numbered by the same clock as its rounds, so
//! that one is never the other's, and what is proposed here afterwards is newer.

use super::proposer::Proposer;
use std::time::Duration;

use crate::clock::{Now, TooFarAhead};
use crate::types::Ballot;

impl Proposer {
    /// Issues the version of a write that this node accepts on its own, above `shown`, what it shows of the key. Whatever
    /// is proposed here from now on is numbered above it.
    pub fn issue(&mut self, now: Now, shown: Ballot) -> Result<Ballot, TooFarAhead> {
        self.clock.merge(shown, now.wall)?;
        Ok(self.clock.issue(now.wall))
    }

    /// How far numbers have come, as this proposer knows: by their time values expire (rule 15).
    #[must_use]
    pub fn reached(&self) -> Ballot {
        self.clock.reached()
    }

    /// Learns how far the numbers of the voters have come.
    pub fn set_horizon(&mut self, horizon: Ballot) {
        self.clock.set_horizon(horizon);
    }

    /// By how much this proposer's numbers are further ahead than the others follow, if they are.
    #[must_use]
    pub fn overshoot(&self, now: Now) -> Option<Duration> {
        self.clock.overshoot(now.wall)
    }
}
