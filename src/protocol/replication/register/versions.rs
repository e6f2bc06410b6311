//! Versions for local writes (rule 9 of docs/protocol.md), and access to the proposer's clock. Local writes take their versions from the
//! same clock as rounds, so the two never share a number, and whatever this node proposes afterwards is newer.
//!
//! That clock is a hybrid one: a ballot is a timestamp that follows the wall clock, but stays above the ballots that came before it.

use std::time::Duration;

use super::proposer::Proposer;
use crate::clock::{Now, TooFarAhead};
use crate::types::Ballot;

impl Proposer {
    /// Issues the version of a local write. It is above `visible_version`, which is what local reads see of the key now. Every ballot
    /// that this node issues from now on is higher still.
    pub fn issue(&mut self, now: Now, visible_version: Ballot) -> Result<Ballot, TooFarAhead> {
        self.clock.merge(visible_version, now.wall)?;
        Ok(self.clock.issue(now.wall))
    }

    /// The latest timestamp among all ballots that this node has issued itself or has seen from other nodes, in the form of a ballot.
    /// A value counts as expired once this is past its expiry (rule 15 of docs/protocol.md).
    #[must_use]
    pub fn reached(&self) -> Ballot {
        self.clock.reached()
    }

    /// Sets the *horizon*, which the driver derives from the ballots that the voters report (`cluster/horizon.rs`). It is ahead of the wall
    /// clock if the cluster's clocks once were. It only decides which ballots are plausible: the proposer follows a ballot that is near the
    /// wall clock or near the horizon, and ignores one that is far ahead of both.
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
