//! The arguments of a command, in the form in which it is kept and forwarded. Pure.

use std::ops::Range;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// An owned list of arguments: the words of an inline command, or a copy of the arguments of any other command.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(in crate::api) struct OwnedArgs {
    /// The words, concatenated and without their quotes.
    pub(in crate::api) text: Vec<u8>,
    /// The range of each word in `text`.
    pub(in crate::api) ranges: Vec<Range<usize>>,
}

impl OwnedArgs {
    /// Adds a word at the end.
    pub(in crate::api) fn push(&mut self, word: &[u8]) {
        let start = self.text.len();
        self.text.extend_from_slice(word);
        self.ranges.push(start..self.text.len());
    }

    /// The approximate size in memory, in bytes.
    pub(in crate::api) fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.text.len() + self.ranges.len() * size_of::<Range<usize>>()
    }
}

/// Serialized as a list of byte strings.
impl Serialize for OwnedArgs {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        struct Word<'a>(&'a [u8]);

        impl Serialize for Word<'_> {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_bytes(self.0)
            }
        }

        serializer.collect_seq(self.ranges.iter().map(|range| Word(self.text.get(range.clone()).unwrap_or_default())))
    }
}

impl<'de> Deserialize<'de> for OwnedArgs {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut words = Self::default();
        Vec::<&[u8]>::deserialize(deserializer)?.into_iter().for_each(|word| words.push(word));
        Ok(words)
    }
}
