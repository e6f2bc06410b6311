//! The stored form of a flat collection (one that fits into a single value), and of the parts of a large collection's page: a sequence of
//! byte strings (*cells*) with random access.
//!
//! ```text
//!   format, 1 byte (= 1) │ n, 4 bytes │ n ends, 4 bytes each │ the bytes of the n cells
//! ```
//!
//! Numbers are big-endian. An *end* is the offset at which a cell ends, counted from the first byte of the first cell. Shard files and
//! backups hold this form, and docs/shard-file.md reads it in SQL, so a different layout needs a different first byte.

use std::ops::Range;

use bytes::Bytes;

use crate::types::Value;

const FORMAT: u8 = 1;
const HEADER_BYTES: usize = 5;
/// The overhead of a cell, besides its bytes.
pub const CELL_OVERHEAD_BYTES: usize = 4;

/// Why bytes are not a valid collection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the value is not a well-formed collection: {0}")]
pub struct Malformed(pub(super) &'static str);

pub(super) fn require(holds: bool, otherwise: &'static str) -> Result<(), Malformed> {
    if holds { Ok(()) } else { Err(Malformed(otherwise)) }
}

/// A view of the stored form. The default has no cells, and no bytes at all.
#[derive(Debug, Clone, Default)]
pub struct Cells {
    bytes: Bytes,
    count: usize,
}

/// A change that removes the cells at the indexes in `range`, and inserts at most one cell instead.
#[derive(Clone)]
pub(super) struct Splice<'a> {
    pub(super) range: Range<usize>,
    /// A sorted set's score, written as the first eight bytes of the new cell.
    pub(super) score: Option<f64>,
    pub(super) cell: Option<&'a [u8]>,
}

impl<'a> Splice<'a> {
    pub(super) fn insert(index: usize, cell: &'a [u8]) -> Self {
        Self { range: index..index, score: None, cell: Some(cell) }
    }

    pub(super) fn remove(range: Range<usize>) -> Self {
        Self { range, score: None, cell: None }
    }

    fn length(&self) -> usize {
        self.score.map_or(0, |_| size_of::<f64>()) + self.cell.map_or(0, <[u8]>::len)
    }
}

impl Cells {
    /// Checks the format and the total length, in constant time.
    pub(super) fn open(bytes: Bytes) -> Result<Self, Malformed> {
        let [FORMAT | Value::EXPIRING_FLAT_FORMAT, a, b, c, d, ref rest @ ..] = *bytes else {
            return Err(Malformed("its format is unknown"));
        };
        let count = from_be_u32([a, b, c, d]);
        require(count <= rest.len() / CELL_OVERHEAD_BYTES, "it is cut short")?;
        let cells = Self { bytes, count };
        require(cells.start(count) == cells.data().len(), "its length is wrong")?;
        Ok(cells)
    }

    /// Like `open`, but malformed bytes count as no cells.
    pub(super) fn or_empty(bytes: &Bytes) -> Self {
        Self::open(bytes.clone()).unwrap_or_default()
    }

    /// The validation that `open` leaves out, because it reads every end.
    pub(super) fn checked(self) -> Result<Self, Malformed> {
        require(self.count > 0, "it is empty")?;
        require(self.ends().is_sorted(), "its elements overlap")?;
        Ok(self)
    }

    /// Whether these are a hash's fields with their times (`field_times.rs`).
    pub(super) fn has_field_times(&self) -> bool {
        self.bytes.first() == Some(&Value::EXPIRING_FLAT_FORMAT)
    }

    /// A copy with a last cell for the times of fields, and the first byte that says so.
    pub(super) fn with_field_times(&self, times: &[u8]) -> Self {
        let Self { bytes, count } = self.spliced([Splice::insert(self.count, times)].into_iter());
        let mut bytes = Vec::from(bytes);
        bytes.first_mut().into_iter().for_each(|format| *format = Value::EXPIRING_FLAT_FORMAT);
        Self { bytes: bytes.into(), count }
    }

    pub(super) fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    pub(super) fn len(&self) -> usize {
        self.count
    }

    pub(super) fn get(&self, index: usize) -> &[u8] {
        self.bytes_of(&(index..index.saturating_add(1)))
    }

    /// Like `get`, as a reference-counted slice.
    pub(super) fn get_shared(&self, index: usize) -> Bytes {
        self.bytes.slice_ref(self.get(index))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &[u8]> + Clone {
        let (data, mut start) = (self.data(), 0);
        let cell = move |end| data.get(std::mem::replace(&mut start, end)..end).unwrap_or_default();
        self.ends().iter().copied().map(from_be_u32).map(cell)
    }

    fn ends(&self) -> &[[u8; CELL_OVERHEAD_BYTES]] {
        self.bytes.get(HEADER_BYTES..HEADER_BYTES + CELL_OVERHEAD_BYTES * self.count).unwrap_or_default().as_chunks().0
    }

    fn data(&self) -> &[u8] {
        self.bytes.get(HEADER_BYTES + CELL_OVERHEAD_BYTES * self.count..).unwrap_or_default()
    }

    /// The offset at which a cell begins. For the first cell the index wraps around, finds no end, and so gives 0.
    fn start(&self, index: usize) -> usize {
        self.ends().get(index.wrapping_sub(1)).copied().map_or(0, from_be_u32)
    }

    /// The bytes of several consecutive cells.
    fn bytes_of(&self, range: &Range<usize>) -> &[u8] {
        self.data().get(self.start(range.start)..self.start(range.end)).unwrap_or_default()
    }

    /// A copy with these changes, which have to be in index order. Allocates once, and no more than it needs.
    pub(super) fn spliced<'a>(&self, splices: impl Iterator<Item = Splice<'a>> + Clone) -> Self {
        // Pairs each change with the unchanged cells before it. An empty change is added at the end, for the cells after the last one.
        let steps = splices.chain([Splice::remove(self.count..self.count)]).scan(0, |next, splice| {
            let kept = *next..splice.range.start.clamp(*next, self.count);
            *next = splice.range.end.clamp(kept.end, self.count);
            Some((kept, splice))
        });
        let (count, length) = steps.clone().fold((0, 0), |(count, length), (kept, splice)| {
            (
                count + kept.len() + usize::from(splice.cell.is_some()),
                length + self.bytes_of(&kept).len() + splice.length(),
            )
        });
        let mut bytes = Vec::with_capacity(HEADER_BYTES + CELL_OVERHEAD_BYTES * count + length);
        bytes.push(FORMAT);
        bytes.extend(to_u32(count).to_be_bytes());
        // Write all ends first, shifted by what was inserted or removed before them, and then the cells' bytes.
        let mut end = 0;
        for (kept, splice) in steps.clone() {
            let shift = to_u32(end).wrapping_sub(to_u32(self.start(kept.start)));
            end += self.bytes_of(&kept).len() + splice.length();
            append_shifted(self.ends().get(kept).unwrap_or_default(), shift, &mut bytes);
            if splice.cell.is_some() {
                bytes.extend(to_u32(end).to_be_bytes());
            }
        }
        for (kept, splice) in steps {
            bytes.extend_from_slice(self.bytes_of(&kept));
            if let Some(score) = splice.score {
                bytes.extend(score.to_be_bytes());
            }
            bytes.extend_from_slice(splice.cell.unwrap_or_default());
        }
        Self { bytes: bytes.into(), count }
    }

    /// A copy without the entries at `indexes`, which may be in any order. Each entry consists of `width` cells.
    pub(super) fn without(&self, mut indexes: Vec<usize>, width: usize) -> Self {
        indexes.sort_unstable();
        self.spliced(indexes.iter().map(|index| Splice::remove(width * index..width * (index + 1))))
    }
}

/// Makes [`Cells`] one by one.
#[derive(Default)]
pub(super) struct CellsBuilder {
    ends: Vec<[u8; CELL_OVERHEAD_BYTES]>,
    data: Vec<u8>,
}

impl CellsBuilder {
    pub(super) fn push(&mut self, cell: &[u8]) {
        self.push_joined(&[cell]);
    }

    /// Adds one cell, the concatenation of `parts`.
    pub(super) fn push_joined(&mut self, parts: &[&[u8]]) {
        parts.iter().for_each(|part| self.data.extend_from_slice(part));
        self.ends.push(to_u32(self.data.len()).to_be_bytes());
    }

    /// The size of the stored form.
    pub(super) fn bytes(&self) -> usize {
        HEADER_BYTES + CELL_OVERHEAD_BYTES * self.ends.len() + self.data.len()
    }

    pub(super) fn write(&self, out: &mut Vec<u8>) {
        out.reserve_exact(self.bytes());
        out.push(FORMAT);
        out.extend(to_u32(self.ends.len()).to_be_bytes());
        out.extend_from_slice(self.ends.as_flattened());
        out.extend_from_slice(&self.data);
    }

    pub(super) fn finish(self) -> Cells {
        if self.ends.is_empty() {
            return Cells::default();
        }
        let mut bytes = Vec::new();
        self.write(&mut bytes);
        Cells { bytes: bytes.into(), count: self.ends.len() }
    }
}

/// Appends `ends`, each increased by `shift`. The addition wraps, so a shift can be negative.
fn append_shifted(ends: &[[u8; CELL_OVERHEAD_BYTES]], shift: u32, bytes: &mut Vec<u8>) {
    let from = bytes.len();
    bytes.extend_from_slice(ends.as_flattened());
    if shift != 0 {
        for end in bytes.split_at_mut(from).1.as_chunks_mut().0 {
            *end = u32::from_be_bytes(*end).wrapping_add(shift).to_be_bytes();
        }
    }
}

pub(super) fn from_be_u32(number: [u8; 4]) -> usize {
    u32::from_be_bytes(number) as usize
}

/// Converts a count or an offset to 32 bits. It never saturates, as the size limit of a value is far lower.
pub(super) fn to_u32(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

/// Binary search: the first of `count` indexes for which `is_before` is false.
pub(super) fn partition(count: usize, is_before: impl Fn(usize) -> bool) -> usize {
    let (mut low, mut high) = (0, count);
    while low < high {
        let middle = low.midpoint(high);
        (low, high) = if is_before(middle) { (middle + 1, high) } else { (low, middle) };
    }
    low
}

/// The index of `name` among `count` sorted names, or the index at which it would be inserted.
pub(super) fn search<'a>(count: usize, name_at: impl Fn(usize) -> &'a [u8], name: &[u8]) -> Result<usize, usize> {
    let index = partition(count, |index| name_at(index) < name);
    if index < count && name_at(index) == name { Ok(index) } else { Err(index) }
}

pub(super) fn are_distinct<'a>(names: impl Iterator<Item = &'a [u8]>) -> bool {
    let mut names: Vec<_> = names.collect();
    names.sort_unstable();
    names.is_sorted_by(|one, next| one < next)
}
