//! The *trailer* at the end of a page, in the bytes that SQLite [reserves](https://www.sqlite.org/fileformat.html#resbyte) there. Pure.
//!
//! It has four little-endian words:
//!
//! 1. The CRC-32C of the rest of the page.
//! 2. The page's bytes 24 to 27. On the first page, those are the file's change counter.
//! 3. Two words that cancel the first two in [the WAL's own checksum](https://www.sqlite.org/fileformat.html#walcksm).
//!
//! SQLite works that checksum out before it hands a page over for writing, while the trailer is all zeros. It must hold afterwards too,
//! or a recovery would discard the WAL.

const _: () = assert!(cfg!(target_endian = "little"), "the WAL's checksum adds words in the machine's byte order");

/// The page size of a file with checksums.
pub const PAGE_BYTES: usize = 4096;
/// How many bytes of each page such a file has to reserve.
pub const TRAILER_BYTES: u8 = 16;
const BODY_BYTES: usize = PAGE_BYTES - TRAILER_BYTES as usize;

/// How [the file's header](https://www.sqlite.org/fileformat.html#the_database_header) begins. No other page can.
const MAGIC: &[u8] = b"SQLite format 3\0";
const RESERVED_BYTES_AT: usize = 20;
const PAGE_COUNT_WORD: usize = 28 / 4;
/// SQLite raises the change counter whenever it writes the first page, and keeps it in both of these words.
const COUNTER_WORDS: [usize; 2] = [24 / 4, 92 / 4];

/// One page, with its trailer.
pub type Page = [u8; PAGE_BYTES];
type Trailer = [u32; 4];

fn word(page: &Page, index: usize) -> u32 {
    page.as_chunks().0.get(index).copied().map_or(0, u32::from_le_bytes)
}

fn trailer(page: &Page) -> Trailer {
    std::array::from_fn(|index| word(page, BODY_BYTES / 4 + index))
}

fn set_trailer(page: &mut Page, trailer: Trailer) {
    page[BODY_BYTES..].copy_from_slice(trailer.map(u32::to_le_bytes).as_flattened());
}

/// The WAL's checksum takes two words at a time: `s0 += x0 + s1; s1 += x1 + s0`.
fn cancelled(first: u32, second: u32) -> Trailer {
    let sum = first.wrapping_add(second);
    [first, second, sum.wrapping_add(first).wrapping_neg(), sum.wrapping_neg()]
}

fn expected_trailer(page: &Page) -> Trailer {
    // Zeros mean that there is no checksum.
    cancelled(crc32c::crc32c(&page[..BODY_BYTES]).max(1), word(page, COUNTER_WORDS[0]))
}

/// Writes the page's trailer. Its file has to reserve those bytes.
pub fn add_checksum(page: &mut Page) {
    set_trailer(page, expected_trailer(page));
}

pub(crate) fn matches_checksum(page: &Page) -> bool {
    trailer(page) == expected_trailer(page)
}

/// Whether it is that of some page, or zeros.
pub(crate) fn has_cancelling_trailer(page: &Page) -> bool {
    let found @ [first, second, ..] = trailer(page);
    found == cancelled(first, second)
}

/// Does nothing to a first page whose file reserves no trailer.
pub(crate) fn remove_checksum(page: &mut Page) {
    if !is_first(page) || reserves_trailer(page) {
        set_trailer(page, [0; _]);
    }
}

pub(crate) fn is_first(page: &Page) -> bool {
    page.starts_with(MAGIC)
}

/// The length of the file that begins with this page, once its WAL is checkpointed.
pub(crate) fn file_bytes(first: &Page) -> i64 {
    i64::from(word(first, PAGE_COUNT_WORD).swap_bytes()) * PAGE_BYTES as i64
}

fn reserves_trailer(first: &Page) -> bool {
    first[RESERVED_BYTES_AT] >= TRAILER_BYTES
}

/// Whether the file that begins with this page has checksums. No change of a single byte makes that false.
///
/// A file loses them when another program's SQLite writes this page, as it does for a `VACUUM` or a new table.
#[must_use]
pub fn has_checksums(first: &Page) -> bool {
    if !has_cancelling_trailer(first) {
        return reserves_trailer(first);
    }
    let [checksum, known_counter, ..] = trailer(first);
    let [counter, its_copy] = COUNTER_WORDS.map(|index| word(first, index));
    let is_written_by_another = counter == its_copy && counter != known_counter;
    checksum != 0 && !is_written_by_another
}
