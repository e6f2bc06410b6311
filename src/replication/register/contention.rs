//! What a round does that loses to another node's. Safety rests on none of it.

use std::time::Duration;

use super::message::Refusal;
use crate::store::Rejection;

/// What becomes of a write whose round keeps losing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnLoss {
    /// It is tried until its time is over. It may go to its key's home, give way, or wait for its node's turn.
    Retry,
    /// It ends as [`crowded_out`] at its second loss, unless a try may still take effect. Its caller has a home to go to.
    Return,
}

/// How long a step that one replica has refused waits for the others. If it has lost to another round and one of those is dead, only a
/// new ballot helps.
pub(super) fn wait_after(why: Refusal, step_timeout: Duration, tries: u32) -> Duration {
    const PART: u32 = 8;
    if matches!(why, Refusal::Outbid | Refusal::Bundled) {
        step_timeout / PART * (1 << tries.min(8))
    } else {
        Duration::MAX / 2
    }
}

/// Why a request ends that has lost to other rounds until its time was over.
pub(crate) fn crowded_out() -> Rejection {
    Rejection::Busy("others changed the same keys all the time; nothing was written".to_owned())
}
