//! Decodes untrusted MessagePack with a limit on its nesting. The decoder is recursive, and its default limit of 1024
//! levels overflows a thread's stack.

use std::fmt;
use std::marker::PhantomData;

use rmp_serde::decode::ReadRefReader;
use serde::de::{Deserialize, DeserializeOwned, Deserializer, Error as _, IgnoredAny, SeqAccess, Visitor};

/// The deepest nesting that is read. This program's own output needs less than half of it.
const DEPTH_MAX: usize = 32;
/// The most list entries that are preallocated on the strength of a declared length alone.
pub const PREALLOCATED_ENTRIES_MAX: usize = 256;
/// How the error of [`at_most`] begins. serde has no other way to tell one error from another.
pub const TOO_LONG: &str = "a list of more than";

/// Reads one value; bytes after it are left alone.
pub fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, rmp_serde::decode::Error> {
    T::deserialize(&mut reader(bytes))
}

/// Reads one value, and leaves `bytes` at what follows it.
pub fn decode_next<T: DeserializeOwned>(bytes: &mut &[u8]) -> Result<T, rmp_serde::decode::Error> {
    let mut reader = rmp_serde::Deserializer::new(bytes);
    reader.set_max_depth(DEPTH_MAX);
    T::deserialize(&mut reader)
}

/// Skips the first value and reads the second, if there is one of this type.
pub fn decode_second<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Option<T> {
    let mut reader = reader(bytes);
    IgnoredAny::deserialize(&mut reader).and_then(|_| T::deserialize(&mut reader)).ok()
}

/// What [`decode`] reads with.
pub fn reader(bytes: &[u8]) -> rmp_serde::Deserializer<ReadRefReader<'_, [u8]>> {
    let mut reader = rmp_serde::Deserializer::from_read_ref(bytes);
    reader.set_max_depth(DEPTH_MAX);
    reader
}

/// Reads a list of at most `MAX` entries, for `#[serde(deserialize_with)]`. If entries are larger in memory than on the
/// wire, the size of a message alone does not bound the memory that it takes.
pub fn at_most<'de, D: Deserializer<'de>, T: Deserialize<'de>, const MAX: usize>(
    reader: D,
) -> Result<Vec<T>, D::Error> {
    struct AtMost<T, const MAX: usize>(PhantomData<T>);

    impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for AtMost<T, MAX> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "a list of at most {MAX}")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Vec<T>, A::Error> {
            let mut read = Vec::with_capacity(list.size_hint().unwrap_or(0).min(MAX).min(PREALLOCATED_ENTRIES_MAX));
            while let Some(entry) = list.next_element()? {
                if read.len() == MAX {
                    return Err(A::Error::custom(format_args!("{TOO_LONG} {MAX}")));
                }
                read.push(entry);
            }
            Ok(read)
        }
    }

    reader.deserialize_seq(AtMost::<T, MAX>(PhantomData))
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[test]
    fn a_list_longer_than_it_may_be_is_refused() {
        #[derive(Debug, Deserialize)]
        struct Three(#[serde(deserialize_with = "at_most::<_, _, 3>")] Vec<u8>);
        assert_eq!(decode::<Three>(b"\x93\x01\x02\x03").unwrap().0, [1, 2, 3]);
        assert!(decode::<Three>(b"\x94\x01\x02\x03\x04").unwrap_err().to_string().contains("more than 3"));
    }

    /// Regression: a few thousand bytes of brackets in an unused field crashed the process.
    #[test]
    fn deep_nesting_is_refused() {
        #[derive(Debug, Deserialize)]
        struct Empty {}
        // The map `{"x": [[…[nil]…]]}`, with `depth` arrays.
        let nested = |depth: usize| [b"\x81\xa1x".as_slice(), &vec![0x91; depth], b"\xc0"].concat();
        assert!(decode::<Empty>(&nested(DEPTH_MAX / 2)).is_ok());
        assert!(decode::<Empty>(&nested(10_000)).is_err());
    }
}
