//! The proposer's methods that give access to its ballot clock.
//!
//! That clock is a hybrid one: a ballot is a timestamp that follows the wall clock, but stays above the ballots that came before it.
//! Local writes (rule 9 of docs/protocol.md) take their versions from the same clock as rounds. So the two never share a number, and
//! whatever this node proposes afterwards is newer.
//!
//! The *horizon* is the time that the ballots of a majority of the voters have reached (`cluster/horizon.rs`). If the cluster's clocks
//! were once too fast and have been set back, the horizon lies in the future. A ballot is *plausible* unless it is far ahead of both the
//! wall clock and the horizon.

use std::time::Duration;

use super::proposer::Proposer;
use crate::clock::{Now, TooFarAhead};
use crate::types::Ballot;

impl Proposer {
    /// Issues the version of a local write. It is above `visible_version`, which is what local reads see of the key now. Every ballot
    /// that this node issues from now on is higher still.
    pub fn issue_local_version(&mut self, now: Now, visible_version: Ballot) -> Result<Ballot, TooFarAhead> {
        self.clock.merge(visible_version, now.wall)?;
        Ok(self.clock.issue(now.wall))
    }

    /// The latest timestamp among all ballots that this node has issued itself or has seen from other nodes, in the form of a ballot.
    #[must_use]
    pub fn latest_ballot_time(&self) -> Ballot {
        self.clock.latest_tick()
    }

    /// Sets the horizon. The clock advances to another node's ballot only if that ballot is plausible.
    pub fn set_horizon(&mut self, horizon: Ballot) {
        self.clock.set_horizon(horizon);
    }

    /// `None` while this proposer's own ballots are plausible. Otherwise, how far they are ahead of both the wall clock and the horizon.
    /// Other nodes then refuse its next ballot.
    #[must_use]
    pub fn excess_skew(&self, now: Now) -> Option<Duration> {
        self.clock.excessive_skew(now.wall)
    }
}
