//! The Redis keyspace events, such as `hset`, that caused a version of a collection. They are kept as a bit set.

use serde::{Deserialize, Serialize};

/// How many of the names in `KeyspaceEvents::NAMES` release 0.2.0 knows. They have the lowest bits on the wire.
const FIRST_NAMES: u32 = 33;
const FIRST_NAMES_MASK: u64 = (1 << FIRST_NAMES) - 1;
/// The wire bit at which the later names begin. 0.2.0 drops these bits and publishes a `set` event instead. For an unknown
/// lower bit it would publish no event at all.
const LATER_NAMES_BIT: u32 = 48;

/// A set of Redis' keyspace events. It travels with a record, so that subscribers on every node hear what was done. It is no part of
/// the value: shard files do not keep it, and comparisons leave it out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(from = "u64", into = "u64")]
#[doc(hidden)]
pub struct KeyspaceEvents([u8; 6]);

impl KeyspaceEvents {
    /// A name's index gives its bit on the wire, so new names go at the end. At most 48 fit.
    #[rustfmt::skip]
    pub const NAMES: &[&str] = &[
        "hset", "hincrby", "hincrbyfloat", "hdel", "lpush", "rpush", "linsert", "lset", "lpop", "rpop", "lrem", "ltrim",
        "sortstore", "sadd", "srem", "spop", "sinterstore", "sunionstore", "sdiffstore", "zadd", "zincr", "zrem",
        "zremrangebyscore", "zremrangebyrank", "zremrangebylex", "zpopmin", "zpopmax", "zinterstore", "zunionstore",
        "zdiffstore", "zrangestore", "georadiusstore", "geosearchstore", "expire", "persist", "copy_to", "rename_to", "restore",
        "xadd", "xtrim", "xdel", "xsetid", "xgroup-create", "xgroup-destroy", "xgroup-setid", "xgroup-createconsumer",
        "xgroup-delconsumer", Self::NO_EVENT,
    ];

    /// The cause of a change for which Redis has no event, such as that of `XACK`.
    pub const NO_EVENT: &str = "unannounced";

    /// This set with the event `name` added. A name that is not in `NAMES` adds nothing.
    #[must_use]
    pub fn with(self, name: &str) -> Self {
        Self::NAMES
            .iter()
            .position(|known| *known == name)
            .map_or(self, |bit| Self::from_mask(self.mask() | (1 << bit)))
    }

    pub fn names(self) -> impl Iterator<Item = &'static str> {
        let mask = self.mask();
        Self::NAMES.iter().enumerate().filter(move |(bit, _)| mask & (1 << bit) != 0).map(|(_, name)| *name)
    }

    /// The set with this bit mask, in which bit n stands for `NAMES[n]`.
    fn from_mask(mask: u64) -> Self {
        let [low @ .., _, _] = mask.to_le_bytes();
        Self(low)
    }

    /// The set as such a bit mask.
    fn mask(self) -> u64 {
        self.0.iter().rev().fold(0, |mask, byte| (mask << 8) | u64::from(*byte))
    }
}

impl From<u64> for KeyspaceEvents {
    fn from(bits: u64) -> Self {
        Self::from_mask((bits & FIRST_NAMES_MASK) | (bits >> LATER_NAMES_BIT << FIRST_NAMES))
    }
}

impl From<KeyspaceEvents> for u64 {
    fn from(causes: KeyspaceEvents) -> Self {
        (causes.mask() & FIRST_NAMES_MASK) | (causes.mask() >> FIRST_NAMES << LATER_NAMES_BIT)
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
    fn names_added_after_0_2_0_use_only_wire_bits_that_it_drops() {
        for (bit, name) in KeyspaceEvents::NAMES.iter().enumerate() {
            let causes = KeyspaceEvents::default().with(name);
            let sent = u64::from(causes);
            assert_eq!(KeyspaceEvents::from(sent), causes);
            // Below bit 48, each of the first 33 names sets its own bit, and a later name sets none.
            assert_eq!(sent & 0xffff_ffff_ffff, if bit < 33 { 1 << bit } else { 0 }, "{name}");
        }
    }
}
