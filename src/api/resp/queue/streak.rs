//! When a node leaves a hot key to the others for a moment. Pure.
//!
//! An edit holds only on the version that it was worked out on. The node that wrote last knows that version first, so it would win
//! every round, and never learn that others lose. So it pauses after a *streak* of rounds, long enough for another node to learn the
//! version and write. Once it has lost a round itself its streaks are short, and they grow again while it loses none.

use std::hash::BuildHasher;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use crate::api::command::Address;
use crate::types::Seeded;

/// The longest streak. Another node gets several chances within the default timeout.
const STREAK_MAX: Duration = Duration::from_millis(200);
/// The rounds of a streak after one was lost.
const CONTENDED_ROUNDS: u32 = 2;
/// A node that lost needs a round to learn the version, and one with a prepare to write.
const PAUSE_ROUNDS: u32 = 4;
const PAUSE_MIN: Duration = Duration::from_millis(2);
/// Bounds what pauses cost a node that has the key to itself.
const PAUSE_ALONE_MAX: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// A key that was left alone for so long no longer counts as wanted by other nodes.
const CONTENDED_FOR: Duration = PAUSE_MAX.saturating_mul(4);
const STREAKS: usize = 1024;

/// The streaks of all keys. Keys whose hashes meet share one, which costs them a pause too many at worst.
pub(super) struct Streaks {
    hasher: Seeded,
    all: Box<[Mutex<Streak>; STREAKS]>,
}

impl Default for Streaks {
    fn default() -> Self {
        Self { hasher: Seeded::default(), all: Box::new(std::array::from_fn(|_| Mutex::default())) }
    }
}

impl Streaks {
    #[expect(clippy::indexing_slicing, reason = "a remainder of the length")]
    pub(super) fn of(&self, at: &Address) -> MutexGuard<'_, Streak> {
        self.all[self.hasher.hash_one(at) as usize % STREAKS].lock()
    }
}

/// Times are those of the monotonic clock.
#[derive(Debug, Default)]
pub(super) struct Streak {
    began: Duration,
    ended: Duration,
    rounds: u32,
    /// None while no other node is known to want the key.
    rounds_max: Option<u32>,
    /// The mean time of the streak's rounds.
    round_time: Duration,
}

impl Streak {
    /// How long the key has to be left alone for a streak to be over.
    pub(super) fn pause(&self) -> Duration {
        (self.round_time * PAUSE_ROUNDS)
            .clamp(PAUSE_MIN, if self.rounds_max.is_some() { PAUSE_MAX } else { PAUSE_ALONE_MAX })
    }

    pub(super) fn is_contended(&self) -> bool {
        self.rounds_max.is_some()
    }

    pub(super) fn lost(&mut self, now: Duration) {
        (self.rounds, self.rounds_max, self.ended) = (0, Some(CONTENDED_ROUNDS), now);
    }

    /// Takes note of a round that wrote. Returns the pause to make now, if the streak is over.
    pub(super) fn won(&mut self, began: Duration, ended: Duration) -> Option<Duration> {
        self.rounds_max.take_if(|_| began >= self.ended + CONTENDED_FOR);
        if self.rounds == 0 || began >= self.ended + self.pause() {
            (self.began, self.rounds) = (began, 0);
        }
        self.round_time = (self.round_time * self.rounds + ended.saturating_sub(began)) / (self.rounds + 1);
        (self.ended, self.rounds) = (ended, self.rounds + 1);
        let (is_long, pause) = (ended >= self.began + STREAK_MAX, self.pause());
        if !is_long && self.rounds_max.is_none_or(|max| self.rounds < max) {
            return None;
        }
        (self.rounds, self.rounds_max) = (0, self.rounds_max.filter(|_| !is_long).map(|max| max.saturating_mul(2)));
        Some(pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUND: Duration = Duration::from_millis(1);

    /// How many rounds it wins before a pause, if it makes one. They are `gap` apart.
    fn length(streak: &mut Streak, gap: Duration) -> Option<usize> {
        (1..1_000).find(|_| streak.won(streak.ended + gap, streak.ended + gap + ROUND).is_some())
    }

    #[test]
    fn streaks_are_short_after_a_loss_and_grow_again() {
        let mut streak = Streak::default();
        assert_eq!((length(&mut streak, Duration::ZERO), streak.pause()), (Some(200), 4 * ROUND));
        streak.lost(streak.ended);
        let lengths: Vec<_> = (0..9).filter_map(|_| length(&mut streak, Duration::ZERO)).collect();
        assert_eq!(lengths, [2, 4, 8, 16, 32, 64, 128, 200, 200]);
    }

    #[test]
    fn a_node_that_leaves_gaps_never_pauses() {
        let mut streak = Streak::default();
        streak.lost(streak.ended);
        assert_eq!((length(&mut streak, 4 * ROUND), streak.is_contended()), (None, true));
        assert_eq!((length(&mut streak, CONTENDED_FOR), streak.is_contended()), (None, false));
    }
}
