//! The Redis keyspace events, such as `hset`, that caused a version of a value. They are kept as a bit set.

use serde::{Deserialize, Serialize};

/// How many of the names in `KeyspaceEvents::NAMES` release 0.2.0 knows. They have the lowest bits on the wire.
const FIRST_NAMES: u32 = 33;
const FIRST_NAMES_MASK: u64 = (1 << FIRST_NAMES) - 1;
/// The wire bit at which the later names begin. 0.2.0 drops these bits and publishes a `set` event instead. For an unknown
/// lower bit it would publish no event at all.
const LATER_NAMES_BIT: u32 = 48;
/// How many names release 0.4.0 knows. The wire bits of newer ones lie between those of the first and the later names, and it drops them.
const RELEASED_NAMES: u32 = 48;
const RELEASED_NAMES_MASK: u64 = (1 << RELEASED_NAMES) - 1;
/// These are reported before the other events of a version: fields expire before a command runs, and a string is set before it gets its
/// time to live.
const REPORTED_FIRST: [&str; 2] = ["hexpired", "set"];

/// A set of Redis' keyspace events. It travels with a record, so that subscribers on every node hear what was done. It is no part of
/// the value: shard files do not keep it, and comparisons leave it out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(from = "u64", into = "u64")]
#[doc(hidden)]
pub struct KeyspaceEvents([u8; 7]);

impl KeyspaceEvents {
    /// A name's index gives its bit on the wire, so new names go at the end. At most 56 fit.
    #[rustfmt::skip]
    pub const NAMES: &[&str] = &[
        "hset", "hincrby", "hincrbyfloat", "hdel", "lpush", "rpush", "linsert", "lset", "lpop", "rpop", "lrem", "ltrim",
        "sortstore", "sadd", "srem", "spop", "sinterstore", "sunionstore", "sdiffstore", "zadd", "zincr", "zrem",
        "zremrangebyscore", "zremrangebyrank", "zremrangebylex", "zpopmin", "zpopmax", "zinterstore", "zunionstore",
        "zdiffstore", "zrangestore", "georadiusstore", "geosearchstore", "expire", "persist", "copy_to", "rename_to", "restore",
        "xadd", "xtrim", "xdel", "xsetid", "xgroup-create", "xgroup-destroy", "xgroup-setid", "xgroup-createconsumer",
        "xgroup-delconsumer", Self::NO_EVENT, "hexpired", "hexpire", "hpersist", "set", Self::DELETIONS_ARE_RENAMES,
    ];

    /// The cause of a change for which Redis has no event, such as that of `XACK`.
    pub const NO_EVENT: &str = "unannounced";

    /// No event of the value's own key. It says that every key which was deleted in the same write was renamed, since a deletion has no
    /// value to say so itself.
    pub const DELETIONS_ARE_RENAMES: &str = "rename_from";

    #[must_use]
    pub fn is_empty(self) -> bool {
        self == Self::default()
    }

    #[must_use]
    pub fn contains(self, name: &str) -> bool {
        !self.is_empty() && self.in_bit_order().any(|own| own == name)
    }

    /// This set with the event `name` added. A name that is not in `NAMES` adds nothing.
    #[must_use]
    pub fn with(self, name: &str) -> Self {
        Self::NAMES
            .iter()
            .position(|known| *known == name)
            .map_or(self, |bit| Self::from_mask(self.mask() | (1 << bit)))
    }

    /// The names, in the order in which they are reported.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        let is_first = |name: &&str| REPORTED_FIRST.contains(name);
        self.in_bit_order().filter(is_first).chain(self.in_bit_order().filter(move |name| !is_first(name)))
    }

    fn in_bit_order(self) -> impl Iterator<Item = &'static str> {
        let mask = self.mask();
        Self::NAMES.iter().enumerate().filter(move |(bit, _)| mask & (1 << bit) != 0).map(|(_, name)| *name)
    }

    /// The set with this bit mask, in which bit n stands for `NAMES[n]`.
    fn from_mask(mask: u64) -> Self {
        let [low @ .., _] = mask.to_le_bytes();
        Self(low)
    }

    /// The set as such a bit mask.
    fn mask(self) -> u64 {
        self.0.iter().rev().fold(0, |mask, byte| (mask << 8) | u64::from(*byte))
    }
}

impl From<u64> for KeyspaceEvents {
    fn from(bits: u64) -> Self {
        let released = (bits & FIRST_NAMES_MASK) | (bits >> LATER_NAMES_BIT << FIRST_NAMES);
        Self::from_mask((released & RELEASED_NAMES_MASK) | (bits >> FIRST_NAMES << RELEASED_NAMES))
    }
}

impl From<KeyspaceEvents> for u64 {
    fn from(causes: KeyspaceEvents) -> Self {
        let (released, newer) = (causes.mask() & RELEASED_NAMES_MASK, causes.mask() >> RELEASED_NAMES);
        (released & FIRST_NAMES_MASK) | (released >> FIRST_NAMES << LATER_NAMES_BIT) | (newer << FIRST_NAMES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_event_has_a_bit_of_its_own() {
        for name in KeyspaceEvents::NAMES {
            assert_eq!(KeyspaceEvents::default().with(name).with("unknown").names().collect::<Vec<_>>(), [*name]);
        }
    }

    #[test]
    fn expired_fields_are_reported_first() {
        let events = KeyspaceEvents::default().with("hexpire").with("hset").with("hexpired");
        assert_eq!(events.names().collect::<Vec<_>>(), ["hexpired", "hset", "hexpire"]);
    }

    #[test]
    fn release_0_4_0_reads_its_own_names_and_drops_the_newer_ones() {
        for (bit, name) in KeyspaceEvents::NAMES.iter().enumerate() {
            let causes = KeyspaceEvents::default().with(name);
            let sent = u64::from(causes);
            assert_eq!(KeyspaceEvents::from(sent), causes);
            let read_by_0_4_0 = ((sent & 0x1_ffff_ffff) | (sent >> 48 << 33)) & 0xffff_ffff_ffff;
            assert_eq!(read_by_0_4_0, if bit < 48 { 1 << bit } else { 0 }, "{name}");
        }
    }
}
