//! What a round does that loses to another node's or finds no quorum, and what its caller is told. Safety rests on none of it.

use std::collections::BTreeSet;
use std::time::Duration;

use super::message::Refusal;
use crate::cluster::placement::Electorate;
use crate::store::Rejection;
use crate::types::ShardId;

/// What becomes of a write whose round keeps losing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnLoss {
    /// It is tried until its time is over. An update may go to its key's home.
    Retry,
    /// It ends as [`crowded_out`] once it has lost to a rival, unless a try may still take effect. Its caller has a home to go to.
    Return,
}

/// How long a majority took to promise lately.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct StepTime(Duration);

impl StepTime {
    pub(super) fn note(&mut self, took: Duration) {
        const PARTS: u32 = 8;
        // One stall does not lengthen the back-off by much.
        let took = took.min(2 * self.0 + Duration::from_millis(50));
        self.0 = if self.0.is_zero() { took } else { (self.0 * (PARTS - 1) + took) / PARTS };
    }

    pub(super) fn transaction(self) -> Duration {
        3 * self.0
    }

    /// The longest back-off of a round over several keys: the time of three transactions. It grows late, for a crowd of nodes. Among
    /// few, one that has lost often would otherwise leave the keys to the one that won last.
    pub(super) fn back_off(self, least: Duration, retries: u32) -> Duration {
        const DOUBLES_AFTER: u32 = 8;
        (3 * self.transaction()).max(least) * (1 << (retries / DOUBLES_AFTER).min(6))
    }
}

/// How long a step that one replica has refused waits for the others. If it has lost to another round and one of those is dead, only a
/// new ballot helps. It grows for the sake of long links, so only with the steps that got no answer in time.
pub(super) fn wait_after(why: Refusal, step_timeout: Duration, timeouts: u32) -> Duration {
    const PART: u32 = 8;
    if matches!(why, Refusal::Outbid | Refusal::Bundled) {
        step_timeout / PART * (1 << timeouts.min(8))
    } else {
        Duration::MAX / 2
    }
}

/// Why a request ends whose replicas are in reach, and have not answered it in time.
pub fn unanswered() -> Rejection {
    Rejection::NoQuorum("too few replicas answered in time; nothing was stored".to_owned())
}

/// Why a request ends that has lost to other rounds until its time was over.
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
