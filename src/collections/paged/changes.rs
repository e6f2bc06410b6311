//! Changes to a sequence of *cells* (byte strings), by index. A large collection is a tree, each node of which buffers such changes until
//! it passes them down to its children.
//!
//! Changes turn a *base* sequence into a *result*. They consist of *splices*, and the list of all cells that those insert:
//!
//! ```text
//!   base      a b c d e f g
//!   splices   (2, 1, 2) (3, 0, 1)       each is (cells kept, cells removed, cells inserted)
//!   inserted  x y z
//!   result    a b x y d e f z g         the cells after the last splice are kept
//! ```
//!
//! `Changes` is the stored form, in which a splice is three big-endian numbers of four bytes. `ChangesBuilder` makes one. `ResultReader`
//! says where each cell of the result comes from, without reading the base.

use std::ops::Range;

use bytes::Bytes;

use crate::collections::cells::{Cells, CellsBuilder, from_be_u32, partition, to_u32};

const SPLICE_BYTES: usize = 12;
/// Greater than every index.
const END: usize = 1 << 48;

#[derive(Debug, Clone, Default)]
pub(super) struct Changes {
    /// The encoded splices.
    pub(super) splices: Bytes,
    /// The inserted cells of all splices, in order.
    pub(super) cells: Cells,
}

/// A decoded splice: the inserted cells at the indexes `inserted` replace the base's cells at the indexes `removed`.
pub(super) struct IndexedSplice {
    pub(super) removed: Range<usize>,
    pub(super) inserted: Range<usize>,
}

/// Consecutive cells of the result that come from the same source.
#[derive(Debug, Clone)]
pub(super) struct CellRun {
    /// Whether the source is the inserted cells. Otherwise it is the base.
    pub(super) is_inserted: bool,
    /// The indexes in that source.
    pub(super) source_range: Range<usize>,
}

impl Changes {
    /// Changes that turn an empty sequence into `cells`.
    pub(super) fn of<'a>(cells: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let mut changes = ChangesBuilder::default();
        cells.into_iter().for_each(|cell| changes.push(cell));
        changes.finish()
    }

    /// Decodes the splices, and adds their counts up to indexes.
    pub(super) fn splices(&self) -> impl Iterator<Item = IndexedSplice> {
        let (mut base_index, mut inserted_index) = (0, 0);
        let (encoded_splices, _) = self.splices.as_chunks::<SPLICE_BYTES>();
        encoded_splices.iter().map(move |encoded| {
            let [kept_count, removed_count, inserted_count] = decode_counts(*encoded);
            let removed_start = base_index + kept_count;
            let removed = removed_start..removed_start + removed_count;
            let inserted = inserted_index..inserted_index + inserted_count;
            base_index = removed.end;
            inserted_index = inserted.end;
            IndexedSplice { removed, inserted }
        })
    }

    /// How many cells of the base are removed.
    pub(super) fn removed_count(&self) -> usize {
        self.splices().map(|splice| splice.removed.len()).sum()
    }

    /// How many cells the result has.
    pub(super) fn len_after(&self, base_len: usize) -> usize {
        (base_len + self.cells.len()).saturating_sub(self.removed_count())
    }

    pub(super) fn bytes(&self) -> usize {
        self.splices.len() + self.cells.bytes().len()
    }

    pub(super) fn reader(&self) -> ResultReader<impl Iterator<Item = IndexedSplice>> {
        let current = CellRun { is_inserted: true, source_range: 0..0 };
        ResultReader { splices: self.splices(), result_index: 0, current, next_inserted: None, base_index: 0 }
    }

    /// The index at which `probe` belongs in a sorted result, given that it belongs at `base_rank` in the base.
    pub(super) fn rank(&self, base_rank: usize, probe: &[u8]) -> usize {
        // How many cells the splices before the probe remove and insert. An index shifts by the difference.
        let (mut removed_before, mut inserted_before) = (0, 0);
        for IndexedSplice { removed, inserted } in self.splices().take_while(|splice| splice.removed.start <= base_rank)
        {
            if base_rank <= removed.end {
                // The probe falls where this splice replaces cells, so search among those that it inserts.
                let splice_start = removed.start - removed_before + inserted_before;
                return splice_start
                    + partition(inserted.len(), |offset| self.cells.get(inserted.start + offset) < probe);
            }
            removed_before += removed.len();
            inserted_before = inserted.end;
        }
        base_rank - removed_before + inserted_before
    }

    /// Composes these changes with `later`, whose base is the result of these.
    pub(super) fn followed_by(&self, later: &Self) -> Self {
        let mut composed = ChangesBuilder::default();
        let mut earlier_result = self.reader();
        let mut kept_from = 0;
        // For each later splice, copy what it keeps of the earlier result, and then what it inserts. A final, empty splice keeps the rest.
        let keep_the_rest = IndexedSplice { removed: END..END, inserted: 0..0 };
        for splice in later.splices().chain([keep_the_rest]) {
            for CellRun { is_inserted, source_range } in earlier_result.runs_in(kept_from..splice.removed.start) {
                if is_inserted {
                    composed.push_all(&self.cells, source_range);
                } else {
                    // Both changes keep this run of the base. One of them has removed the cells since the previous such run.
                    composed.drop_to(source_range.start);
                    composed.keep_to(source_range.end);
                }
            }
            composed.push_all(&later.cells, splice.inserted);
            kept_from = splice.removed.end;
        }
        composed.finish()
    }
}

/// The three big-endian numbers of a splice.
fn decode_counts([a, b, c, d, e, f, g, h, i, j, k, l]: [u8; SPLICE_BYTES]) -> [usize; 3] {
    [from_be_u32([a, b, c, d]), from_be_u32([e, f, g, h]), from_be_u32([i, j, k, l])]
}

/// Reads the result of changes as runs of cells. It only moves forward.
pub(super) struct ResultReader<S> {
    splices: S,
    /// The unread part of the current run.
    current: CellRun,
    /// The index in the result at which `current` begins.
    result_index: usize,
    /// The inserted cells that follow `current`, if that is a run of the base.
    next_inserted: Option<Range<usize>>,
    /// The index in the base at which its next run begins.
    base_index: usize,
}

impl<S: Iterator<Item = IndexedSplice>> ResultReader<S> {
    /// The runs that make up these indexes of the result. The reader advances past them.
    pub(super) fn runs_in(&mut self, wanted: Range<usize>) -> impl Iterator<Item = CellRun> {
        std::iter::from_fn(move || self.next_in(&wanted))
    }

    fn next_in(&mut self, wanted: &Range<usize>) -> Option<CellRun> {
        while self.result_index.max(wanted.start) < wanted.end {
            let run_len = self.current.source_range.len();
            // The offsets within the current run at which the wanted part begins and ends.
            let from = wanted.start.saturating_sub(self.result_index);
            if from < run_len {
                let to = run_len.min(wanted.end - self.result_index);
                let source_start = self.current.source_range.start;
                self.current.source_range.start += to;
                self.result_index += to;
                return Some(CellRun {
                    is_inserted: self.current.is_inserted,
                    source_range: source_start + from..source_start + to,
                });
            }
            self.result_index += run_len;
            self.current = self.next_run();
        }
        None
    }

    /// Each splice gives two runs: the cells kept before it, then those that it inserts.
    fn next_run(&mut self) -> CellRun {
        if let Some(source_range) = self.next_inserted.take() {
            return CellRun { is_inserted: true, source_range };
        }
        let kept_from = self.base_index;
        let Some(splice) = self.splices.next() else {
            // All the rest is kept. The base's length is unknown here, so the run is long enough to reach past `END` in the result.
            return CellRun { is_inserted: false, source_range: kept_from..2 * END };
        };
        self.next_inserted = Some(splice.inserted);
        self.base_index = splice.removed.end;
        CellRun { is_inserted: false, source_range: kept_from..splice.removed.start }
    }
}

/// Builds [`Changes`] from start to end. An index that the builder has already passed is treated as its current position.
#[derive(Default)]
pub(super) struct ChangesBuilder {
    /// For each splice: how many cells are kept, removed and inserted.
    splices: Vec<[usize; 3]>,
    /// How many cells were kept since the last splice.
    kept: usize,
    /// The index in the base up to which cells have been kept or removed.
    base_index: usize,
    cells: CellsBuilder,
}

impl ChangesBuilder {
    /// Keeps the base's cells up to `index`.
    pub(super) fn keep_to(&mut self, index: usize) {
        self.kept += index.saturating_sub(self.base_index);
        self.base_index = self.base_index.max(index);
    }

    /// Removes the base's cells up to `index`.
    pub(super) fn drop_to(&mut self, index: usize) {
        if index > self.base_index {
            self.record_splice(index - self.base_index, 0);
            self.base_index = index;
        }
    }

    pub(super) fn remove(&mut self, range: Range<usize>) {
        self.keep_to(range.start);
        self.drop_to(range.end);
    }

    pub(super) fn push(&mut self, cell: &[u8]) {
        self.record_splice(0, 1);
        self.cells.push(cell);
    }

    pub(super) fn push_all(&mut self, cells: &Cells, range: Range<usize>) {
        (range.start..range.end.min(cells.len())).for_each(|index| self.push(cells.get(index)));
    }

    /// Appends changes whose indexes are relative to `offset`.
    pub(super) fn append(&mut self, offset: usize, changes: &Changes) {
        for splice in changes.splices() {
            self.remove(offset + splice.removed.start..offset + splice.removed.end);
            self.push_all(&changes.cells, splice.inserted);
        }
    }

    /// Records removed and inserted cells. They extend the last splice if no cell was kept since.
    fn record_splice(&mut self, removed_count: usize, inserted_count: usize) {
        match self.splices.last_mut() {
            Some([_kept, removed, inserted]) if self.kept == 0 => {
                *removed += removed_count;
                *inserted += inserted_count;
            }
            _ => self.splices.push([std::mem::take(&mut self.kept), removed_count, inserted_count]),
        }
    }

    pub(super) fn finish(self) -> Changes {
        let splices: Vec<_> = self.splices.as_flattened().iter().map(|number| to_u32(*number).to_be_bytes()).collect();
        Changes { splices: splices.into_flattened().into(), cells: self.cells.finish() }
    }
}
