//! Versions for local writes (rule 9 of docs/protocol.md), and access to the proposer's clock. Local writes take their versions from the
//! same clock as rounds, so the two never share a number, and whatever this node proposes afterwards is newer.

use super::proposer::Proposer;
use std::time::Duration;

use crate::clock::{Now, TooFarAhead};
use crate::types::Ballot;

impl Proposer {
    /// Issues the version of a local write. It is above `shown`, the version of the key that local reads see. Every
    /// ballot that this node issues from now on is higher.
    pub fn issue(&mut self, now: Now, shown: Ballot) -> Result<Ballot, TooFarAhead> {
        self.clock.merge(shown, now.wall)?;
        Ok(self.clock.issue(now.wall))
    }

    /// The highest ballot that this proposer knows to have been reached. Values expire by its timestamp (rule 15 of docs/protocol.md).
    #[must_use]
    pub fn reached(&self) -> Ballot {
        self.clock.reached()
    }

    /// Sets the horizon: how far the voters' ballots have advanced, which may be further than the clock.
    pub fn set_horizon(&mut self, horizon: Ballot) {
        self.clock.set_horizon(horizon);
    }

    /// How far this proposer's ballots are ahead of both the wall clock and the horizon, if that is more than the tolerated skew. Other
    /// nodes then refuse its next ballot.
    #[must_use]
    pub fn overshoot(&self, now: Now) -> Option<Duration> {
        self.clock.overshoot(now.wall)
    }
}
