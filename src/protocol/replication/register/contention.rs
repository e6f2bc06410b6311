//! Back-off and error messages for rounds that lose to another node's round or find no quorum. Safety depends on none of this.

use std::collections::BTreeSet;
use std::time::Duration;

use super::message::Refusal;
use crate::cluster::placement::Electorate;
use crate::store::Rejection;
use crate::types::ShardId;

/// What becomes of a write whose round keeps losing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnLoss {
    /// It is retried until its deadline. An update may be forwarded to its key's home.
    Retry,
    /// It ends as [`crowded_out`] once it has lost to another node's round, unless one of its attempts may still take effect. The caller
    /// can then forward it to a home.
    Return,
}

/// The duration of a *step*: one request to the replicas and the answers of a majority. It is a moving average over Prepares.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct StepTime(Duration);

impl StepTime {
    /// Adds a measurement, with a weight of one eighth.
    pub(super) fn note(&mut self, took: Duration) {
        const PARTS: u32 = 8;
        // One stall does not lengthen the back-off by much.
        let took = took.min(2 * self.0 + Duration::from_millis(50));
        self.0 = if self.0.is_zero() { took } else { (self.0 * (PARTS - 1) + took) / PARTS };
    }

    /// How long a transaction takes: its three steps are Prepare, Accept and Learn.
    pub(super) fn transaction(self) -> Duration {
        3 * self.0
    }

    /// The longest back-off of a round over several keys: the time of three transactions, but at least `least`. It doubles only
    /// after every eight retries, which suggest many competing nodes, and six times at most. Among few nodes, faster growth would make
    /// a frequent loser leave the keys to the last winner.
    pub(super) fn back_off(self, least: Duration, retries: u32) -> Duration {
        const DOUBLES_AFTER: u32 = 8;
        (3 * self.transaction()).max(least) * (1 << (retries / DOUBLES_AFTER).min(6))
    }
}

/// How long a step waits for the other replicas after one has refused it. If the step lost to another round and one of the others is
/// dead, only a new ballot helps. The wait grows to allow for slow links, so only steps that timed out make it grow.
pub(super) fn wait_after(why: Refusal, step_timeout: Duration, timeouts: u32) -> Duration {
    const PART: u32 = 8;
    // The step has lost to a higher ballot (`Outbid`), or to a transaction's write intent on the key (`Bundled`).
    if matches!(why, Refusal::Outbid | Refusal::Bundled) {
        step_timeout / PART * (1 << timeouts.min(8))
    } else {
        // Any other refusal does not shorten the wait. The maximum is halved so that adding the current time cannot overflow.
        Duration::MAX / 2
    }
}

/// The rejection of a request whose replicas are reachable but did not answer in time.
pub fn unanswered() -> Rejection {
    Rejection::NoQuorum("too few replicas answered in time; nothing was stored".to_owned())
}

/// The rejection of a request that kept losing to other rounds until its deadline.
pub fn crowded_out() -> Rejection {
    Rejection::Busy("others changed the same keys all the time; nothing was written".to_owned())
}

/// Whether enough replicas of the shard are in reach. If not, the error says how many are.
pub(super) fn find_quorum(
    electorate: &Electorate,
    shard: &ShardId,
    reachable: &BTreeSet<usize>,
) -> Result<(), Rejection> {
    let is_there = |replica| reachable.contains(&replica);
    if electorate.on(shard).quorums.is_met(is_there) {
        return Ok(());
    }
    Err(Rejection::NoQuorum(format!("in reach: {}", electorate.tell(shard, is_there))))
}
