//! Ballots, which number the rounds of Paxos and are the versions of values, and the slots that make them unique.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// A proposer's number in its cluster, `0..=4094`. It is part of every ballot that the proposer issues.
///
/// `new` checks the range. Deserializing does not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Slot(u16);

impl Slot {
    /// The first number that does not fit into a ballot.
    const END: u16 = 4095;

    /// A slot, if it fits.
    #[must_use]
    pub fn new(number: u16) -> Option<Self> {
        (number < Self::END).then_some(Self(number))
    }

    /// The number.
    #[must_use]
    pub fn number(self) -> u16 {
        self.0
    }

    /// The number, as the id of a replica.
    #[must_use]
    pub fn replica(self) -> usize {
        usize::from(self.0)
    }
}

/// The number of a Paxos round, which orders the rounds of one key. It reads as a time in Unix nanoseconds, except in its low 18 bits:
///
/// ```text
///   46 bits  the tick: the time in units of 2^18 ns, about 0.26 ms
///   12 bits  the proposer's slot plus one, so that no two proposers issue the same ballot
///    5 bits  the count, 0 to 31, of that proposer's ballots within the tick. It also encodes the `RoundKind`
///    1 bit   zero in every round's ballot. It is one in the numbers between ballots that `overwritten` makes
/// ```
///
/// So one proposer's ballots within a tick are consecutive, with no other proposer's in between.
///
/// A value's version (`upd`) is the ballot of the round that first wrote it, so the two share this type.
///
/// In JSON it is a string: readers that take every number for a double would round it. Numbers are read too. In MessagePack it
/// is an integer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Ballot(pub i64);

/// What a Paxos round is for. This is encoded in its ballot, so every version shows it too. Agreement does not depend on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[doc(hidden)]
pub enum RoundKind {
    /// One key: three of every four values of the ballot's count (see `Ballot`).
    Single,
    /// Several keys at once: every fourth count.
    Bundle,
    /// A large round on several keys, for which acceptors refuse other rounds on those keys meanwhile: the last count of a tick.
    Claim,
}

impl Serialize for Ballot {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() { serializer.collect_str(&self.0) } else { serializer.serialize_i64(self.0) }
    }
}

impl<'de> Deserialize<'de> for Ballot {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Version;

        impl de::Visitor<'_> for Version {
            type Value = Ballot;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a version, as a string of digits or an integer")
            }

            fn visit_i64<E: de::Error>(self, number: i64) -> Result<Ballot, E> {
                Ok(Ballot(number))
            }

            fn visit_u64<E: de::Error>(self, number: u64) -> Result<Ballot, E> {
                i64::try_from(number).map(Ballot).map_err(|_| E::invalid_value(de::Unexpected::Unsigned(number), &self))
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<Ballot, E> {
                text.parse().map(Ballot).map_err(|_| E::invalid_value(de::Unexpected::Str(text), &self))
            }
        }

        if deserializer.is_human_readable() {
            return deserializer.deserialize_any(Version);
        }
        deserializer.deserialize_i64(Version)
    }
}

impl Ballot {
    /// Below every ballot that a proposer issues: the base of a key that was never written.
    pub const ZERO: Self = Self(0);

    /// How long a tick is, in nanoseconds.
    pub const TICK: i64 = 1 << 18;
    /// The distance between two slots within a tick.
    const SLOT_STRIDE: i64 = 1 << 6;
    /// The distance between two consecutive ballots of one slot.
    const COUNT_STRIDE: i64 = 2;
    const LAST_COUNT: i64 = 31;

    /// The first ballot of `slot` in the tick of `nanos` (Unix time).
    ///
    /// The slot is stored plus one for the sake of upgrades. A node of 0.1.0 has just its slot in the low 12 bits, so in a cluster with
    /// slots below 63, those bits are below 64 in its ballots. Here they are then at least 64, so old and new ballots never collide.
    #[must_use]
    pub fn at(nanos: i64, slot: Slot) -> Self {
        Self((nanos & !(Self::TICK - 1)) + (i64::from(slot.0) + 1) * Self::SLOT_STRIDE)
    }

    /// The clock part, in Unix nanoseconds, rounded down to a tick.
    #[must_use]
    pub fn nanos(self) -> i64 {
        self.0 & !(Self::TICK - 1)
    }

    /// The odd number just below this ballot. It is above all earlier ballots, and no round ever has it. It has two uses:
    ///
    /// - If one round carries several writes of a key, only the last is stored. The clients of the others are told this version.
    /// - A GC floor, the bound up to which tombstones are collected, must not be any round's ballot.
    #[must_use]
    pub fn overwritten(self) -> Self {
        Self((self.0 & !1) - 1)
    }

    /// Whether it is a version that `overwritten` made.
    #[must_use]
    pub fn is_overwritten(self) -> bool {
        self.0 & 1 == 1
    }

    /// The proposer's next ballot, with no other proposer's in between. `None` if its tick has no more.
    #[must_use]
    pub fn adjacent(self) -> Option<Self> {
        let next = Self((self.0 & !1) + Self::COUNT_STRIDE);
        (next.0 / Self::SLOT_STRIDE == self.0 / Self::SLOT_STRIDE).then_some(next)
    }

    /// What the round with this ballot is for.
    #[doc(hidden)]
    pub fn kind(self) -> RoundKind {
        if self.is_overwritten() {
            return RoundKind::Single;
        }
        match self.count() {
            Self::LAST_COUNT => RoundKind::Claim,
            count if count % 4 == 3 => RoundKind::Bundle,
            _ => RoundKind::Single,
        }
    }

    fn count(self) -> i64 {
        (self.0 & (Self::SLOT_STRIDE - 1)) / Self::COUNT_STRIDE
    }

    /// The lowest ballot of `slot` above this one.
    #[must_use]
    pub fn next_of(self, slot: Slot) -> Self {
        let first = Self::at(self.0, slot);
        if first > self {
            return first;
        }
        match self.adjacent() {
            Some(adjacent) if self.slot() == slot => adjacent,
            _ => Self::at(self.0 + Self::TICK, slot),
        }
    }

    /// The slot of the proposer that issued it.
    #[must_use]
    pub fn slot(self) -> Slot {
        let slot_plus_one = (self.0 & (Self::TICK - 1)) / Self::SLOT_STRIDE;
        // If those bits are zero, as in `Ballot::ZERO`, the result is a slot that no proposer has.
        Slot(u16::try_from(slot_plus_one - 1).unwrap_or(Slot::END))
    }
}

impl fmt::Debug for Ballot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl fmt::Display for Ballot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: JavaScript and jq round numbers above 2^53, so a condition on such a version failed or matched wrongly.
    #[test]
    fn a_version_is_text_in_json_and_an_integer_in_messagepack() {
        let upd = Ballot(1_795_536_002_779_742_209);
        let text = serde_json::to_string(&upd).unwrap();
        assert_eq!(text, "\"1795536002779742209\"");
        for same in [text.as_str(), "1795536002779742209"] {
            assert_eq!(serde_json::from_str::<Ballot>(same).unwrap(), upd);
        }
        for bad in ["1.7e18", "18446744073709551615", "\"1.5\"", "\"\"", "null"] {
            assert!(serde_json::from_str::<Ballot>(bad).is_err(), "{bad}");
        }
        let packed = rmp_serde::to_vec(&upd).unwrap();
        assert_eq!(packed, rmp_serde::to_vec(&upd.0).unwrap());
        assert_eq!(rmp_serde::from_slice::<Ballot>(&packed).unwrap(), upd);
    }

    #[test]
    fn ballots_are_unique_by_slot_and_ordered_by_time() {
        let [a, b] = [1, 2].map(|n| Slot::new(n).unwrap());
        let now = 1_700_000_000_123_456_789;
        assert!(Ballot::at(now, a) < Ballot::at(now, b) && Ballot::at(now, b) < Ballot::at(now + Ballot::TICK, a));
        assert!((0..Ballot::TICK).contains(&(now - Ballot::at(now, b).nanos())));
        assert!(Slot::new(4095).is_none());
        assert_eq!([a, b, Slot(0), Slot(4094)].map(|slot| Ballot::at(now, slot).slot()), [a, b, Slot(0), Slot(4094)]);
    }

    #[test]
    fn a_proposers_ballots_within_a_tick_are_consecutive() {
        let [a, b, last] = [1, 2, 4094].map(|n| Slot::new(n).unwrap());
        let first = Ballot::at(1_700_000_000_123_456_789, a);
        // All ballots of slot `a` in one tick: 32, as the count has 5 bits.
        let ballots: Vec<Ballot> = std::iter::successors(Some(first), |ballot| ballot.adjacent()).collect();
        assert_eq!(ballots.len(), 32);
        assert!(ballots.iter().all(|ballot| ballot.slot() == a && ballot.nanos() == first.nanos()));
        // `next_of` steps through them, and each `overwritten` version lies strictly between two of them.
        assert!(
            ballots
                .iter()
                .zip(ballots.iter().skip(1))
                .all(|(one, next)| one.next_of(a) == *next && one < &next.overwritten())
        );
        assert!(
            ballots.iter().all(|ballot| ballot.overwritten() < *ballot && !ballots.contains(&ballot.overwritten()))
        );
        assert_eq!(ballots[31].next_of(a), Ballot::at(first.0 + Ballot::TICK, a));
        // The next ballot above another proposer's is in the same tick if the own slot is higher, and otherwise in the next tick.
        assert_eq!((ballots[31].next_of(b), first.next_of(last)), (Ballot::at(first.0, b), Ballot::at(first.0, last)));
        assert_eq!(Ballot::at(first.0, last).next_of(a), Ballot::at(first.0 + Ballot::TICK, a));
        assert_eq!(Ballot::at(first.0, last).overwritten().next_of(last), Ballot::at(first.0, last));
    }
}
