//! One element of a collection of any type.

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Element<'a> {
    /// The field, the element of a list, or the member.
    pub name: &'a [u8],
    /// The value, for a field of a hash.
    pub value: &'a [u8],
    /// The score, for a member of a sorted set.
    pub score: f64,
}

impl<'a> Element<'a> {
    pub(super) fn plain(name: &'a [u8]) -> Self {
        Self::pair(name, &[])
    }

    pub(super) fn pair(name: &'a [u8], value: &'a [u8]) -> Self {
        Self { name, value, score: 0.0 }
    }

    pub(super) fn scored(score: f64, name: &'a [u8]) -> Self {
        Self { name, value: &[], score }
    }
}
