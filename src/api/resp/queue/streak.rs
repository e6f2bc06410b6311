//! When a node leaves a hot key to the others for a moment. Pure.
//!
//! An edit holds only on the version that it was worked out on. The node that wrote last knows that version first, so it would win
//! every round, and never learn that others lose. So it pauses after a *streak* of rounds, long enough for another node to learn the
//! version and write. Once it has lost a round itself its streaks are short, and they grow again while it loses none.

use std::hash::BuildHasher;
use std::time::Duration;

use crate::api::command::Address;
use crate::types::{KeyMap, Seeded};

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

/// A streak is forgotten once its key has been left alone for so many pauses.
const KEPT_PAUSES: u32 = 3;
/// Fewer streaks are not worth clearing.
const CLEARED_FROM: usize = 256;

/// Of the keys that were edited in the last moments, by their hashes. Times are those of the monotonic clock.
#[derive(Default)]
pub(super) struct Streaks {
    hasher: Seeded,
    by_hash: KeyMap<u64, Streak>,
    /// How many the last clearing has left. The next is due at twice as many.
    left: usize,
}

impl Streaks {
    pub(super) fn of(&mut self, at: &Address, now: Duration) -> &mut Streak {
        if self.by_hash.len() >= CLEARED_FROM.max(2 * self.left) {
            self.by_hash.retain(|_, streak| streak.is_recent(now));
            self.left = self.by_hash.len();
        }
        let streak = self.by_hash.entry(self.hasher.hash_one(at)).or_default();
        if !streak.is_recent(now) {
            *streak = Streak::default();
        }
        streak
    }
}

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

    fn is_recent(&self, now: Duration) -> bool {
        now < self.ended + self.pause() * KEPT_PAUSES
    }

    pub(super) fn is_contended(&self) -> bool {
        self.rounds_max.is_some()
    }

    pub(super) fn lost(&mut self, began: Duration, ended: Duration) {
        // So that it is not forgotten during the next try.
        self.round_time = self.round_time.max(ended.saturating_sub(began));
        (self.rounds, self.rounds_max, self.ended) = (0, Some(CONTENDED_ROUNDS), ended);
    }

    /// Takes note of a round that wrote. Returns the pause to make now, if the streak is over.
    pub(super) fn won(&mut self, began: Duration, ended: Duration) -> Option<Duration> {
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
    use crate::types::{Key, ShardId};

    const ROUND: Duration = Duration::from_millis(1);

    /// How many rounds it wins before a pause, if it makes one. They are `gap` apart.
    fn length(streak: &mut Streak, gap: Duration) -> Option<usize> {
        (1..1_000).find(|_| streak.won(streak.ended + gap, streak.ended + gap + ROUND).is_some())
    }

    #[test]
    fn streaks_are_short_after_a_loss_and_grow_again() {
        let mut streak = Streak::default();
        assert_eq!((length(&mut streak, Duration::ZERO), streak.pause()), (Some(200), 4 * ROUND));
        streak.lost(streak.ended, streak.ended);
        let lengths: Vec<_> = (0..9).filter_map(|_| length(&mut streak, Duration::ZERO)).collect();
        assert_eq!(lengths, [2, 4, 8, 16, 32, 64, 128, 200, 200]);
    }

    #[test]
    fn a_node_that_leaves_gaps_never_pauses() {
        let mut streak = Streak::default();
        streak.lost(streak.ended, streak.ended);
        assert_eq!(length(&mut streak, 4 * ROUND), None);
    }

    #[test]
    fn a_loss_counts_for_its_key_alone_and_is_forgotten() {
        let shard = ShardId::parse("a", "b").unwrap();
        let at = |n: u32| Address { shard: shard.clone(), key: Key::parse(&n.to_string()).unwrap() };
        let mut streaks = Streaks::default();
        for n in 1..10_000 {
            streaks.of(&at(n), n * ROUND).lost(n * ROUND, n * ROUND);
            let is_contended =
                [n, n + 1, n.saturating_sub(10)].map(|key| streaks.of(&at(key), n * ROUND).is_contended());
            assert_eq!(is_contended, [true, false, false]);
        }
        assert!(streaks.by_hash.len() <= CLEARED_FROM);
        streaks.of(&at(0), Duration::ZERO).lost(Duration::ZERO, 40 * ROUND);
        assert!(streaks.of(&at(0), 200 * ROUND).is_contended(), "slow rounds are remembered for longer");
    }
}
