//! The stored summary of the times at which the fields of a hash expire.

use bytes::Buf as _;

use super::{Expiry, Value, ValueType};

/// Stands for a key without a time of its own.
const NO_KEY_EXPIRY: i64 = i64::MIN;

/// The summary with which a node stores a hash whose fields expire: these numbers in this order, each of eight bytes and big-endian.
/// Times are in milliseconds of the cluster's time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FieldTimes {
    /// What has to be added to the time that is stored with a field. So all fields are moved to another clock by changing the summary.
    pub origin: i64,
    /// The fields with a time up to this one are gone, although they may still be stored.
    pub expired_up_to: i64,
    /// The earliest time of a stored field.
    pub first: i64,
    /// The next distinct times after `expired_up_to`, as of the last write of fields.
    pub upcoming: [i64; 4],
    /// The latest time of a field, or `NEVER` if one does not expire.
    pub last: i64,
    /// In nanoseconds, as for any key.
    pub key_expiry: Option<Expiry>,
}

impl FieldTimes {
    /// The size of the stored form.
    pub const BYTES: usize = 9 * size_of::<i64>();
    /// Later than any time.
    pub const NEVER: i64 = i64::MAX;
    /// Earlier than any time.
    pub const NONE_EXPIRED: i64 = i64::MIN;

    /// `None` unless the value is a hash in the form for fields that expire.
    #[must_use]
    pub fn of(value: &Value) -> Option<Self> {
        let bytes = value.as_bytes();
        let has_summary = value.value_type() == ValueType::Hash
            && matches!(bytes.first(), Some(&(Value::EXPIRING_FLAT_FORMAT | Value::EXPIRING_PAGED_FORMAT)));
        has_summary.then(|| Self::at_end_of(bytes))?
    }

    /// Decodes the last [`Self::BYTES`] bytes.
    #[must_use]
    pub fn at_end_of(bytes: &[u8]) -> Option<Self> {
        let mut stored = bytes.last_chunk::<{ Self::BYTES }>()?.as_slice();
        let [origin, expired_up_to, first, upcoming @ .., last, key_expiry] = [(); 9].map(|()| stored.get_i64());
        let key_expiry = (key_expiry != NO_KEY_EXPIRY).then_some(Expiry(key_expiry));
        Some(Self { origin, expired_up_to, first, upcoming, last, key_expiry })
    }

    /// The stored form.
    pub fn encode(self) -> impl Iterator<Item = u8> {
        let Self { origin, expired_up_to, first, upcoming: [a, b, c, d], last, key_expiry } = self;
        let key_expiry = key_expiry.map_or(NO_KEY_EXPIRY, |Expiry(nanos)| nanos.max(NO_KEY_EXPIRY + 1));
        [origin, expired_up_to, first, a, b, c, d, last, key_expiry].into_iter().flat_map(i64::to_be_bytes)
    }

    /// Whether fields that are gone are still stored.
    #[must_use]
    pub fn hides_fields(self) -> bool {
        self.first <= self.expired_up_to
    }

    /// From when on a stored field can be removed. `None` if no field expires.
    #[must_use]
    pub fn first_expiry(self) -> Option<Expiry> {
        (self.first != Self::NEVER).then(|| Expiry::at_millis(self.first))
    }
}
