//! A set: a cell for each member, in the order of their bytes.

use bytes::Bytes;

use super::Collection;
use super::cells::{Cells, Malformed, Splice, require, search};
use crate::types::Kind;

/// So many integers Redis keeps in the order of their values.
const FEW_INTEGERS_MAX: usize = 512;

#[derive(Debug, Clone, Default)]
pub struct Set(pub(super) Cells);

impl Collection for Set {
    const KIND: Kind = Kind::Set;

    fn open(bytes: Bytes) -> Result<Self, Malformed> {
        Cells::open(bytes).map(Self)
    }

    fn bytes(&self) -> &Bytes {
        self.0.bytes()
    }

    fn len(&self) -> usize {
        self.0.len()
    }

    fn name(&self, place: usize) -> &[u8] {
        self.0.get(place)
    }
}

impl Set {
    pub fn contains(&self, member: &[u8]) -> bool {
        self.find(member).is_ok()
    }

    pub fn with<'a>(&self, members: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let mut new: Vec<_> =
            members.into_iter().filter_map(|member| Some((self.find(member).err()?, member))).collect();
        new.sort_unstable();
        new.dedup();
        Self(self.0.spliced(new.iter().map(|(place, member)| Splice::insert(*place, member))))
    }

    pub fn without<'a>(&self, members: impl IntoIterator<Item = &'a [u8]>) -> Self {
        Self(self.0.without(members.into_iter().filter_map(|member| self.find(member).ok()).collect(), 1))
    }

    /// The places of a small set of integers, by value. Redis lists such a set in that order, and programs rely on it.
    pub fn as_few_integers(&self) -> Option<Vec<usize>> {
        if self.len() > FEW_INTEGERS_MAX {
            return None;
        }
        let mut numbers: Vec<_> =
            self.names().zip(0..).map(|(name, place)| Some((integer(name)?, place))).collect::<Option<_>>()?;
        numbers.sort_unstable();
        Some(numbers.into_iter().map(|(_, place)| place).collect())
    }

    fn find(&self, member: &[u8]) -> Result<usize, usize> {
        search(self.len(), |place| self.name(place), member)
    }

    pub(super) fn check(&self) -> Result<(), Malformed> {
        require(self.names().is_sorted_by(|one, next| one < next), "its members are out of order, or there twice")
    }
}

/// An integer in its shortest spelling.
fn integer(text: &[u8]) -> Option<i64> {
    let is_shortest = text.len() <= 20 && matches!(text, b"0" | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    std::str::from_utf8(is_shortest.then_some(text)?).ok()?.parse().ok()
}
