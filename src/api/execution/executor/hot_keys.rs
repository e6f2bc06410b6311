//! Tracks *hot* keys: keys that several nodes are writing at the same time. Pure. This is only a hint that decides where commands run.

use std::collections::hash_map::Entry;
use std::time::Duration;

use crate::api::execution::command::Address;
use crate::types::{Key, KeyMap, NodeId, ShardId};

/// A key stays hot for this long after the last sign that another node uses it.
pub(super) const HOT_FOR: Duration = Duration::from_secs(1);
/// The most keys with a mark. While the table is full, no further key becomes hot.
const KEYS_MAX: usize = 4_096;

/// The table of hot keys. Times are by the monotonic clock.
#[derive(Debug, Default)]
pub(super) struct HotKeys {
    marks: KeyMap<Address, HotMark>,
    /// Keys that are hot for as long as clients wait for them at the home, with the number of their groups.
    pinned: KeyMap<Address, usize>,
    /// The time after which no marked key is hot.
    until: Duration,
    /// The earliest time at which a full table may again be swept for expired marks.
    next_sweep_at: Duration,
}

/// What was recently seen of a key. A key can have a mark without being hot.
#[derive(Debug, Default)]
struct HotMark {
    hot_until: Duration,
    /// When the mark expires.
    kept_until: Duration,
    /// A write of this node has lost a conflict on the key.
    has_had_conflict: bool,
    /// Until then, the key's batches do not wait for returning clients (`anticipation.rs`).
    anticipates_from: Duration,
    /// The node whose command on the key ran here last. `Some(None)` is this node, and `None` means that none has run.
    origin: Option<Option<NodeId>>,
}

impl HotKeys {
    pub(super) fn has_any(&self, now: Duration) -> bool {
        now < self.until || !self.pinned.is_empty()
    }

    pub(super) fn is_hot(&self, address: &Address, now: Duration) -> bool {
        self.marks.get(address).is_some_and(|mark| now < mark.hot_until) || self.pinned.contains_key(address)
    }

    pub(super) fn pin(&mut self, shard: &ShardId, keys: &[Key]) {
        for key in keys {
            *self.pinned.entry(Address { shard: shard.clone(), key: key.clone() }).or_default() += 1;
        }
    }

    pub(super) fn unpin(&mut self, shard: &ShardId, keys: &[Key]) {
        for key in keys {
            if let Entry::Occupied(mut pins) = self.pinned.entry(Address { shard: shard.clone(), key: key.clone() }) {
                *pins.get_mut() -= 1;
                if *pins.get() == 0 {
                    pins.remove();
                }
            }
        }
    }

    pub(super) fn may_anticipate(&self, address: &Address, now: Duration) -> bool {
        self.marks.get(address).is_some_and(|mark| mark.anticipates_from <= now)
    }

    pub(super) fn stop_anticipating(&mut self, address: &Address, until: Duration) {
        if let Some(mark) = self.marks.get_mut(address) {
            mark.anticipates_from = until;
        }
    }

    pub(super) fn mark_hot(&mut self, address: Address, now: Duration) {
        self.mark_hot_if(address, now, |_| true);
    }

    /// Records a conflict: another node wrote the key between this node's read and its write. A single conflict may be due to a lagging
    /// copy, so it takes two to make the key hot: either within `HOT_FOR`, or in one batch, however long its attempts take.
    /// `conflict_count` counts that batch's conflicts so far. Returns whether the key is hot.
    pub(super) fn record_conflict(&mut self, address: Address, conflict_count: usize, now: Duration) -> bool {
        self.mark_hot_if(address, now, |mark| std::mem::replace(&mut mark.has_had_conflict, true) || conflict_count > 1)
    }

    /// Records that a command from `origin` (`None` for this node) runs here. Returns whether the key is hot, in which case the origin
    /// should keep forwarding.
    pub(super) fn record_use(&mut self, address: Address, origin: Option<&NodeId>, now: Duration) -> bool {
        // This node's own commands create no mark. Otherwise the key becomes hot if the last command came from a different node.
        if origin.is_none() && self.marks.get(&address).is_none_or(|mark| mark.kept_until <= now) {
            return false;
        }
        self.mark_hot_if(address, now, |mark| {
            mark.origin.replace(origin.cloned()).is_some_and(|last| last.as_ref() != origin)
        })
    }

    /// Renews the key's mark, and makes the key hot if `is_shared` says that another node uses it. Returns whether the key is hot.
    fn mark_hot_if(&mut self, address: Address, now: Duration, is_shared: impl FnOnce(&mut HotMark) -> bool) -> bool {
        if self.marks.len() >= KEYS_MAX && self.next_sweep_at <= now {
            self.marks.retain(|_, mark| now < mark.kept_until);
            self.next_sweep_at = now + HOT_FOR;
        }
        if self.marks.len() >= KEYS_MAX && !self.marks.contains_key(&address) {
            return false;
        }
        let mark = self.marks.entry(address).or_default();
        if mark.kept_until <= now {
            *mark = HotMark::default();
        }
        mark.kept_until = now + HOT_FOR;
        if is_shared(mark) {
            (mark.hot_until, self.until) = (now + HOT_FOR, now + HOT_FOR);
        }
        now < mark.hot_until
    }

    /// Whether any key may have a mark, or be pinned.
    pub(super) fn is_empty(&self) -> bool {
        self.marks.is_empty() && self.pinned.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(n: usize) -> Address {
        Address { shard: ShardId::parse("a", "b").unwrap(), key: Key::parse(&n.to_string()).unwrap() }
    }

    #[test]
    fn a_key_is_hot_after_two_losses_within_a_second() {
        let (mut keys, ms) = (HotKeys::default(), Duration::from_millis);
        assert_eq!([0, 1_000, 1_999].map(|now| keys.record_conflict(at(0), 1, ms(now))), [false, false, true]);
        assert_eq!([2_998, 2_999].map(|now| keys.is_hot(&at(0), ms(now))), [true, false]);
        assert_eq!([2_998, 2_999].map(|now| keys.has_any(ms(now))), [true, false]);
        assert!(!keys.is_hot(&at(1), ms(2_000)));
        // Two losses of one batch are enough too.
        assert!(keys.record_conflict(at(1), 2, ms(9_000)), "or of one batch");
    }

    #[test]
    fn at_the_home_a_key_is_hot_while_its_commands_come_from_different_nodes() {
        let (mut keys, ms) = (HotKeys::default(), Duration::from_millis);
        let [b, c] = ["b", "c"].map(|name| NodeId::parse(name).unwrap());
        assert!(!keys.record_use(at(0), None, ms(0)) && keys.is_empty());
        let runs = [(&b, 0), (&b, 500), (&c, 600), (&c, 1_500), (&c, 1_600)];
        assert_eq!(
            runs.map(|(node, now)| keys.record_use(at(0), Some(node), ms(now))),
            [false, false, true, true, false]
        );
        // The home's own clients count as one more origin.
        assert!(keys.record_use(at(0), None, ms(1_700)), "its own clients count");
    }

    #[test]
    fn a_full_table_evicts_expired_marks() {
        let mut keys = HotKeys::default();
        (0..2 * KEYS_MAX).for_each(|n| keys.mark_hot(at(n), Duration::ZERO));
        assert_eq!(keys.marks.len(), KEYS_MAX);
        keys.mark_hot(at(0), HOT_FOR);
        assert_eq!(keys.marks.len(), 1);
    }
}
