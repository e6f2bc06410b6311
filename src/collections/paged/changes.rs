//! Positional changes to a sequence of *cells* (byte strings). A large collection is a tree, each node of which buffers such changes until
//! it passes them down to its children. The cells that the changes insert are their *own* cells, and the sequence that they apply to is the
//! one *below*.
//!
//! ```text
//!   below     a b c d e f g          a mark: (cells kept, cells removed, own cells inserted)
//!   marks     (2, 1, 2) (3, 0, 1)
//!   cells     x y z
//!   result    a b x y d e f z g
//! ```
//!
//! A mark is three big-endian numbers of four bytes. The cells after the last mark are kept.
//!
//! `Changes` is the stored form, `ChangesBuilder` makes one, and `ResultReader` says where each cell of the result comes from, without
//! reading the cells below. `Changes::then` composes two sets of changes into one.

use std::ops::Range;

use bytes::Bytes;

use crate::collections::cells::{Cells, CellsBuilder, narrow, partition, read};

const MARK_BYTES: usize = 12;
/// Greater than every index.
const END: usize = 1 << 48;

/// The encoded marks, and the own cells of all marks in order.
#[derive(Debug, Clone, Default)]
pub(super) struct Changes {
    pub(super) marks: Bytes,
    pub(super) cells: Cells,
}

/// A decoded mark: the own cells at the indexes `own` replace the cells below at the indexes `removed`.
pub(super) struct ChangeMark {
    pub(super) removed: Range<usize>,
    pub(super) own: Range<usize>,
}

/// Consecutive cells of the result that come from the same source.
#[derive(Debug, Clone)]
pub(super) struct Stretch {
    pub(super) is_own: bool,
    /// Indexes among the own cells, or among the cells below.
    pub(super) places: Range<usize>,
}

impl Changes {
    /// Changes that turn an empty sequence into `cells`.
    pub(super) fn of<'a>(cells: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let mut changes = ChangesBuilder::default();
        cells.into_iter().for_each(|cell| changes.push(cell));
        changes.finish()
    }

    /// Decodes the marks. Their counts are relative to the previous mark, and are added up to indexes.
    pub(super) fn marks(&self) -> impl Iterator<Item = ChangeMark> {
        let (mut below, mut own) = (0, 0);
        self.marks.as_chunks::<MARK_BYTES>().0.iter().map(move |&[a, b, c, d, e, f, g, h, i, j, k, l]| {
            let (start, first) = (below + read([a, b, c, d]), own);
            (below, own) = (start + read([e, f, g, h]), first + read([i, j, k, l]));
            ChangeMark { removed: start..below, own: first..own }
        })
    }

    /// How many of the cells below are removed.
    pub(super) fn removed(&self) -> usize {
        self.marks().map(|mark| mark.removed.len()).sum()
    }

    /// How many cells the result has, if there are `below` cells before the changes.
    pub(super) fn len_after(&self, below: usize) -> usize {
        (below + self.cells.len()).saturating_sub(self.removed())
    }

    pub(super) fn bytes(&self) -> usize {
        self.marks.len() + self.cells.bytes().len()
    }

    pub(super) fn reader(&self) -> ResultReader<impl Iterator<Item = ChangeMark>> {
        let ahead = Stretch { is_own: true, places: 0..0 };
        ResultReader { marks: self.marks(), at: 0, ahead, own: None, below: 0 }
    }

    /// The index at which `probe` belongs in a sorted result, given that it belongs at `place` among the cells below.
    pub(super) fn rank(&self, place: usize, probe: &[u8]) -> usize {
        // How many cells the marks before the probe remove and insert. The index shifts by the difference.
        let (mut removed, mut own) = (0, 0);
        for mark in self.marks().take_while(|mark| mark.removed.start <= place) {
            // The probe falls where this mark replaces cells, so search among the mark's own cells.
            if place <= mark.removed.end {
                let before = partition(mark.own.len(), |next| self.cells.get(mark.own.start + next) < probe);
                return mark.removed.start - removed + own + before;
            }
            (removed, own) = (removed + mark.removed.len(), mark.own.end);
        }
        place - removed + own
    }

    /// Composes these changes with `later`, whose indexes refer to the result of these.
    pub(super) fn then(&self, later: &Self) -> Self {
        // Copy what each later mark keeps of the earlier result, then add its own cells. A final mark at `END` keeps the rest.
        let (mut both, mut earlier, mut from) = (ChangesBuilder::default(), self.reader(), 0);
        for mark in later.marks().chain([ChangeMark { removed: END..END, own: 0..0 }]) {
            while let Some(Stretch { is_own, places }) = earlier.next_in(from..mark.removed.start) {
                if is_own {
                    both.push_all(&self.cells, places);
                } else {
                    // Both keep these cells below. Those since the last kept cell were removed by one or the other.
                    both.drop_to(places.start);
                    both.keep_to(places.end);
                }
            }
            both.push_all(&later.cells, mark.own);
            from = mark.removed.end;
        }
        both.finish()
    }
}

/// Reads the result of changes once, from its start.
pub(super) struct ResultReader<M> {
    marks: M,
    /// The index in the result at which `ahead` begins.
    at: usize,
    /// The unread part of the current stretch.
    ahead: Stretch,
    /// The own cells that follow `ahead`.
    own: Option<Range<usize>>,
    /// The index below at which the next kept cells begin.
    below: usize,
}

impl<M: Iterator<Item = ChangeMark>> ResultReader<M> {
    /// The first stretch within these indexes of the result that the reader has not passed yet.
    pub(super) fn next_in(&mut self, places: Range<usize>) -> Option<Stretch> {
        while self.at.max(places.start) < places.end {
            let Range { start, end } = self.ahead.places;
            let skipped = places.start.saturating_sub(self.at);
            // The current stretch reaches into the wanted range: return the overlap. Otherwise go on to the next stretch.
            if start + skipped < end {
                let until = end.min(start + places.end - self.at);
                (self.at, self.ahead.places.start) = (self.at + until - start, until);
                return Some(Stretch { is_own: self.ahead.is_own, places: start + skipped..until });
            }
            self.at += end.saturating_sub(start);
            self.ahead = self.next_stretch();
        }
        None
    }

    /// The next stretch. Each mark gives two: the cells kept before it, then its own. After the last mark, all the rest is kept.
    fn next_stretch(&mut self) -> Stretch {
        if let Some(places) = self.own.take() {
            return Stretch { is_own: true, places };
        }
        let Some(mark) = self.marks.next() else { return Stretch { is_own: false, places: self.below..2 * END } };
        self.own = Some(mark.own);
        Stretch { is_own: false, places: std::mem::replace(&mut self.below, mark.removed.end)..mark.removed.start }
    }
}

/// Builds [`Changes`] from start to end. An index that the builder has already passed is treated as its current position.
#[derive(Default)]
pub(super) struct ChangesBuilder {
    /// For each mark: how many cells are kept, removed and inserted.
    marks: Vec<[usize; 3]>,
    /// How many cells were kept since the last mark.
    kept: usize,
    /// The index below up to which cells have been kept or removed.
    below: usize,
    cells: CellsBuilder,
}

impl ChangesBuilder {
    /// Keeps the cells below, up to the index `place`.
    pub(super) fn keep_to(&mut self, place: usize) {
        self.kept += place.saturating_sub(self.below);
        self.below = self.below.max(place);
    }

    /// Removes the cells below, up to the index `place`.
    pub(super) fn drop_to(&mut self, place: usize) {
        if place > self.below {
            self.note(place - self.below, 0);
            self.below = place;
        }
    }

    pub(super) fn remove(&mut self, places: Range<usize>) {
        self.keep_to(places.start);
        self.drop_to(places.end);
    }

    pub(super) fn push(&mut self, cell: &[u8]) {
        self.note(0, 1);
        self.cells.push(cell);
    }

    pub(super) fn push_all(&mut self, cells: &Cells, places: Range<usize>) {
        (places.start..places.end.min(cells.len())).for_each(|place| self.push(cells.get(place)));
    }

    /// Appends changes whose indexes are relative to `offset`.
    pub(super) fn append(&mut self, offset: usize, changes: &Changes) {
        for mark in changes.marks() {
            self.remove(offset + mark.removed.start..offset + mark.removed.end);
            self.push_all(&changes.cells, mark.own);
        }
    }

    /// Records `removed_count` removed and `inserted_count` inserted cells. They extend the last mark if no cell was kept since.
    fn note(&mut self, removed_count: usize, inserted_count: usize) {
        match self.marks.last_mut() {
            Some([_, removed, own]) if self.kept == 0 => {
                (*removed, *own) = (*removed + removed_count, *own + inserted_count);
            }
            _ => self.marks.push([std::mem::take(&mut self.kept), removed_count, inserted_count]),
        }
    }

    pub(super) fn finish(self) -> Changes {
        let marks: Vec<_> = self.marks.as_flattened().iter().map(|number| narrow(*number).to_be_bytes()).collect();
        Changes { marks: marks.into_flattened().into(), cells: self.cells.finish() }
    }
}
