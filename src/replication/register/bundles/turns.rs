//! Turns: which node begins transactions on keys that several nodes fight over.
//!
//! Random pauses alone are not fair there. A node that wins has the next transaction ready at once, while the others pause longer and
//! longer. So time is cut into slices, and each replica begins such transactions in its own:
//!
//! ```text
//!   │ a: one after the other   pause │ b …                    pause │ c …                    pause │ a …
//! ```
//!
//! The pause lets the last one end. This is a hint: where clocks differ, nodes collide now and then, and begin anew.
//!
//! On slow links or disks a transaction fits into no slice. There nodes take no turns, and pause for random multiples of a transaction's time.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::replication::register::message::Address;
use crate::types::KeyMap;

/// How long a slice is: some transactions' time, and not long for the others.
const SLICE: Duration = Duration::from_millis(50);
/// The part of it in which transactions begin.
const BEGIN_WITHIN: Duration = Duration::from_millis(40);
/// Prepare, Accept and Learn.
const STEPS: u32 = 3;
/// A new measure of a step's time counts for one part in so many.
const STEP_PARTS: u32 = 8;
/// Rounds that have to lose on a key within [`FORGET_AFTER`] of each other before it is fought over.
const LOST_MIN: u32 = 3;
/// How long after the last of them it is no more.
const FORGET_AFTER: Duration = Duration::from_secs(1);
/// Keys remembered.
const KEYS_MAX: usize = 4_096;

/// The keys on which rounds of this node lost to others lately.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub(super) struct Turns {
    defeats: KeyMap<Address, Defeat>,
    /// How long a majority took to promise lately.
    step: Duration,
}

#[derive(Debug, Clone, Copy)]
struct Defeat {
    count: u32,
    last: Duration,
}

impl Turns {
    pub(super) fn note_step(&mut self, took: Duration) {
        // One stall does not end the turns.
        let took = took.min(2 * self.step + SLICE);
        self.step = (self.step * (STEP_PARTS - 1) + took) / STEP_PARTS;
    }

    /// How long a transaction takes, where that is too long for a turn.
    pub(super) fn too_slow(&self) -> Option<Duration> {
        Some(self.step * STEPS).filter(|whole| *whole > BEGIN_WITHIN)
    }

    /// Learns that a round on this key lost.
    pub(super) fn lost(&mut self, now: Duration, address: Address) {
        let is_recent = |lost: &Defeat| now < lost.last + FORGET_AFTER;
        if self.defeats.len() >= KEYS_MAX {
            self.defeats.retain(|_, lost| is_recent(lost));
        }
        if self.defeats.len() < KEYS_MAX || self.defeats.contains_key(&address) {
            let before = self.defeats.get(&address).filter(|lost| is_recent(lost)).map_or(0, |lost| lost.count);
            self.defeats.insert(address, Defeat { count: before + 1, last: now });
        }
    }

    /// Whether several nodes fight over one of these keys.
    pub(super) fn are_fought_over(&self, now: Duration, mut keys: impl Iterator<Item = Address>) -> bool {
        let is_fought_over = |lost: &Defeat| lost.count >= LOST_MIN && now < lost.last + FORGET_AFTER;
        !self.defeats.is_empty() && keys.any(|address| self.defeats.get(&address).is_some_and(is_fought_over))
    }
}

/// How long the replica `me` has to wait for its turn at this time, in Unix nanoseconds.
pub(super) fn until_turn(time: i64, me: usize, replicas: &BTreeSet<usize>) -> Duration {
    let count = replicas.len().max(1) as u64;
    // One that is no replica shares a replica's turn.
    let place = replicas.iter().position(|replica| *replica == me).unwrap_or(me) as u64 % count;
    let (slice, time) = (SLICE.as_nanos() as u64, time.unsigned_abs());
    let (now, since) = (time / slice % count, Duration::from_nanos(time % slice));
    match (place + count - now) % count {
        0 if since < BEGIN_WITHIN => Duration::ZERO,
        0 => SLICE * count as u32 - since,
        ahead => SLICE * ahead as u32 - since,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Key, ShardId};

    #[test]
    fn each_replica_has_its_turn() {
        let replicas = BTreeSet::from([1, 4, 6]);
        let at = |millis: i64, me| until_turn((1_500_000 + millis) * 1_000_000, me, &replicas).as_millis();
        assert_eq!([at(0, 1), at(0, 4), at(0, 6)], [0, 50, 100]);
        assert_eq!([at(39, 1), at(39, 4), at(39, 6)], [0, 11, 61]);
        assert_eq!([at(40, 1), at(40, 4), at(40, 6)], [110, 10, 60], "what began last may end");
        assert_eq!([at(149, 1), at(149, 4), at(149, 6)], [1, 51, 101]);
        assert_eq!(at(0, 7), 50, "an observer shares a turn");
        assert_eq!(
            until_turn(70_000_000, 0, &BTreeSet::from([0])).as_millis(),
            0,
            "one alone waits for the pause at most"
        );
    }

    #[test]
    fn turns_end_with_many_slow_steps_and_come_back_with_quick_ones() {
        let mut turns = Turns::default();
        let mut after = |count, millis| {
            (0..count).for_each(|_| turns.note_step(Duration::from_millis(millis)));
            turns.too_slow().is_some()
        };
        assert_eq!([after(20, 2), after(1, 5_000), after(8, 50), after(20, 2)], [false, false, true, false]);
    }

    #[test]
    fn a_key_is_fought_over_while_rounds_lose() {
        let address = |key: &str| Address { shard: ShardId::parse("", "a").unwrap(), key: Key::parse(key).unwrap() };
        let mut turns = Turns::default();
        let fought_over =
            |turns: &Turns, now, key| turns.are_fought_over(now, [address("other"), address(key)].into_iter());
        let at = Duration::from_millis;
        turns.lost(at(0), address("k"));
        turns.lost(at(900), address("k"));
        assert!(!fought_over(&turns, at(900), "k"));
        turns.lost(at(1_800), address("k"));
        assert!(fought_over(&turns, at(1_800), "k") && !fought_over(&turns, at(1_800), "l"));
        assert!(fought_over(&turns, at(2_799), "k") && !fought_over(&turns, at(2_800), "k"));
        turns.lost(at(2_800), address("k"));
        assert!(!fought_over(&turns, at(2_800), "k"), "it begins anew");
        (0..KEYS_MAX).for_each(|n| turns.lost(at(2_800), address(&format!("k{n}"))));
        assert_eq!(turns.defeats.len(), KEYS_MAX);
    }
}
