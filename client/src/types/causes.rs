//! Which commands made a version of a collection.

use serde::{Deserialize, Serialize};

/// A set of Redis' keyspace events. It travels with a record, so that subscribers on every node hear what was done. It is no part of
/// the value: shard files do not keep it, and comparisons leave it out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(from = "u64", into = "u64")]
#[doc(hidden)]
pub struct Causes([u8; 6]);

impl Causes {
    /// A name's place is its bit on the wire, so new names go to the end. There is room for 48.
    #[rustfmt::skip]
    pub const NAMES: &[&str] = &[
        "hset", "hincrby", "hincrbyfloat", "hdel", "lpush", "rpush", "linsert", "lset", "lpop", "rpop", "lrem", "ltrim",
        "sortstore", "sadd", "srem", "spop", "sinterstore", "sunionstore", "sdiffstore", "zadd", "zincr", "zrem",
        "zremrangebyscore", "zremrangebyrank", "zremrangebylex", "zpopmin", "zpopmax", "zinterstore", "zunionstore",
        "zdiffstore", "zrangestore", "georadiusstore", "geosearchstore",
    ];

    /// These and the event `name`, if there is such an event.
    #[must_use]
    pub fn and(self, name: &str) -> Self {
        Self::NAMES.iter().position(|known| *known == name).map_or(self, |bit| (u64::from(self) | (1 << bit)).into())
    }

    pub fn names(self) -> impl Iterator<Item = &'static str> {
        let bits = u64::from(self);
        Self::NAMES.iter().enumerate().filter(move |(bit, _)| bits & (1 << bit) != 0).map(|(_, name)| *name)
    }
}

impl From<u64> for Causes {
    fn from(bits: u64) -> Self {
        let [low @ .., _, _] = bits.to_le_bytes();
        Self(low)
    }
}

impl From<Causes> for u64 {
    fn from(Causes(bytes): Causes) -> Self {
        bytes.iter().rev().fold(0, |bits, byte| (bits << 8) | Self::from(*byte))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_event_has_a_bit_of_its_own() {
        for name in Causes::NAMES {
            assert_eq!(Causes::default().and(name).and("unknown").names().collect::<Vec<_>>(), [*name]);
        }
    }
}
