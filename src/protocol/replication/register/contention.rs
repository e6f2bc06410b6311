//! What rounds on one key and on several share when they are outbid or find no quorum: formulas for timeouts and back-offs, and the errors
//! for clients. Safety depends on none of this.
//!
//! A *step* is one request to the replicas and the wait for the answers of a majority. A *rival* is another round on the same key.

use std::collections::BTreeSet;
use std::time::Duration;

use super::message::Refusal;
use crate::cluster::placement::ReplicaLookup;
use crate::replication::replicator::Contended;
use crate::store::Rejection;
use crate::types::ShardId;

/// What becomes of a write whose round rivals keep outbidding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnConflict {
    /// It is retried until its deadline.
    Retry,
    /// It is rejected with `contention_error`, so that the caller can forward it to a home. The exception is a write that was sent out
    /// for votes and may still take effect: that is retried.
    ReturnToCaller,
}

impl From<Contended> for Rejection {
    fn from(Contended: Contended) -> Self {
        contention_error()
    }
}

impl Refusal {
    /// Whether a rival caused the refusal: by a higher ballot (`Outbid`), or by a transaction's write intent on the key (`Bundled`).
    pub(super) fn is_due_to_rival(self) -> bool {
        matches!(self, Self::Outbid | Self::Bundled)
    }
}

/// A moving average of how long a step takes, measured on Prepares.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct StepTime(Duration);

impl StepTime {
    pub(super) fn add_sample(&mut self, sample: Duration) {
        /// The average weighs a new sample as one of this many.
        const WINDOW: u32 = 8;
        // Cap the sample, so that one stall does not lengthen the back-off by much.
        let sample = sample.min(2 * self.0 + Duration::from_millis(50));
        self.0 = if self.0.is_zero() { sample } else { (self.0 * (WINDOW - 1) + sample) / WINDOW };
    }

    pub(super) fn average(self) -> Duration {
        self.0
    }

    /// How long a transaction takes: its three steps are Prepare, Accept and Learn.
    pub(super) fn transaction_time(self) -> Duration {
        3 * self.0
    }

    /// The longest back-off of a round over several keys. It begins as the time of three transactions, or as `min` if that is more.
    ///
    /// It grows slowly, because only many retries suggest many competing nodes. Among few nodes, faster growth would make a frequent
    /// loser wait so long that the last winner keeps the keys.
    pub(super) fn back_off_max(self, min: Duration, retries: u32) -> Duration {
        const RETRIES_PER_DOUBLING: u32 = 8;
        const DOUBLINGS_MAX: u32 = 6;
        let doublings = (retries / RETRIES_PER_DOUBLING).min(DOUBLINGS_MAX);
        (3 * self.transaction_time()).max(min) * (1 << doublings)
    }
}

/// The timeout of a step after this many retries. It begins as `first_timeout`, and doubles with each retry.
pub(super) fn step_timeout_after(first_timeout: Duration, retries: u32) -> Duration {
    const DOUBLINGS_MAX: u32 = 4;
    first_timeout * (1 << retries.min(DOUBLINGS_MAX))
}

/// How much longer a step waits for the other replicas after one has refused it. `None` leaves the step's deadline as it is.
///
/// If a rival caused the refusal, a new ballot would succeed, whereas one of the other replicas may be dead and never answer. So the step
/// waits only a fraction of its timeout. The wait doubles each time that the round has timed out, to allow for slow links.
pub(super) fn wait_after_refusal(why: Refusal, step_timeout: Duration, timeouts: u32) -> Option<Duration> {
    const TIMEOUT_DIVISOR: u32 = 8;
    const DOUBLINGS_MAX: u32 = 8;
    why.is_due_to_rival().then(|| step_timeout / TIMEOUT_DIVISOR * (1 << timeouts.min(DOUBLINGS_MAX)))
}

/// The error for a client whose update the other replicas refuse because its ballot is too far ahead.
pub const REFUSED_AS_AHEAD: &str = "the other replicas refuse this node's numbers as more than max_skew ahead of their clocks: set \
    the clock that is wrong; `outrigger status` shows how far they are apart";

/// The rejection of a request whose replicas are reachable but did not answer in time.
pub fn no_answer_error() -> Rejection {
    Rejection::NoQuorum("too few replicas answered in time; nothing was stored".to_owned())
}

/// The rejection of a request that rivals kept from its keys: until its deadline, or, with [`OnConflict::ReturnToCaller`], until it
/// gave up.
pub fn contention_error() -> Rejection {
    Rejection::Busy("others changed the same keys all the time; nothing was written".to_owned())
}

/// Checks that enough replicas of the shard are reachable. If not, the error says how many are.
pub(super) fn check_quorum(
    electorate: &ReplicaLookup,
    shard: &ShardId,
    reachable: &BTreeSet<usize>,
) -> Result<(), Rejection> {
    let is_reachable = |replica| reachable.contains(&replica);
    if electorate.for_shard(shard).quorums.is_met(is_reachable) {
        return Ok(());
    }
    Err(Rejection::NoQuorum(format!("in reach: {}", electorate.describe_reachable(shard, is_reachable))))
}
