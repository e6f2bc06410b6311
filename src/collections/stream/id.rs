//! The id of a stream's entry.

use std::fmt;

/// Unix milliseconds, and a sequence number among the entries of that millisecond.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct StreamId {
    pub millis: u64,
    pub sequence: u64,
}

impl StreamId {
    /// No entry has this id.
    pub const ZERO: Self = Self { millis: 0, sequence: 0 };
    pub const MAX: Self = Self { millis: u64::MAX, sequence: u64::MAX };

    /// Reads `<millis>-<sequence>`, or `<millis>` alone, which gets `default_sequence`.
    pub fn parse(text: &[u8], default_sequence: u64) -> Option<Self> {
        let number = |text: &str| text.trim_ascii_start().parse().ok();
        let text = std::str::from_utf8(text).ok()?;
        Some(match text.split_once('-') {
            Some((millis, sequence)) => Self { millis: number(millis)?, sequence: number(sequence)? },
            None => Self { millis: number(text)?, sequence: default_sequence },
        })
    }

    /// Ids sort as these bytes do.
    pub fn to_bytes(self) -> [u8; 16] {
        self.number().to_be_bytes()
    }

    pub fn from_bytes(bytes: [u8; 16]) -> Self {
        Self::of_number(u128::from_be_bytes(bytes))
    }

    pub fn next(self) -> Option<Self> {
        self.number().checked_add(1).map(Self::of_number)
    }

    pub fn previous(self) -> Option<Self> {
        self.number().checked_sub(1).map(Self::of_number)
    }

    /// The id as one integer, with the milliseconds in the high half.
    fn number(self) -> u128 {
        u128::from(self.millis) << 64 | u128::from(self.sequence)
    }

    fn of_number(number: u128) -> Self {
        Self { millis: (number >> 64) as u64, sequence: number as u64 }
    }
}

impl fmt::Display for StreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.millis, self.sequence)
    }
}
