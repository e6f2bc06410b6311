//! Large collections, stored as trees of *pages*. Each page is a row of its own under an internal key. The row of the collection's key
//! is the *head*. It holds the *top* of each tree: a node that buffers the most recent changes, and points to the tree's root page.
//!
//! ```text
//!   the head     format: 2 │ generation, 8 bytes │ next page, 8 │ rewritten bytes, 4 │ each tree's top, and a stream's header
//!                                                                                        │
//!   a page       the root: changes │ children ◄──────────────────────────────────────────┘
//!                                   ┌─┴─────────┐
//!   pages                          …            …          changes move down when there are enough of them
//!   pages        the leaves:       cells        cells
//! ```
//!
//! A change rewrites only the head. When the head is full it is *flushed*: one transaction writes the head and the pages that change.
//!
//! A *cell* is the byte string of one element. Every node counts the cells below it, so an index is found in one descent. A list has one
//! tree in list order, and a hash or a set has one *by name*: sorted by the CRC-32C of each field or member. A sorted set has one by
//! score and one by name. A stream has one that is sorted by the bytes of its cells.
//!
//! A hash whose fields expire has a second tree for their times (`expiries.rs`). Its head has the format 4, and ends with their summary.
//!
//! Pages are overwritten in place. A pointer includes the *page version*, so a reader detects any other version of the page. All pages
//! of a collection belong to one *generation*, whose number is part of their keys (`keys.rs`).
//!
//! A flush does not read a subtree whose cells are all removed. It *detaches* the subtree: it writes a marker row, which tells the garbage
//! collector to delete those pages later.

mod changes;
mod expiries;
mod flush;
mod keys;
mod named_cells;
mod node;
mod scores;
mod stream;
#[cfg(test)]
mod tests;
mod tree;

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::rc::Rc;

use bytes::{Buf as _, Bytes};

use self::changes::{Changes, ChangesBuilder};
use self::expiries::ExpiryIndex;
use self::flush::{Flush, NodeBounds, removes_a_quarter};
pub use self::keys::{ANCHORS_PREFIX, Generation, PAGES_PREFIX, upload_key};
use self::named_cells::{name_and_value, named_cell};
pub use self::node::{ChildPage, PageRef, PageSource, TreeNode, children_of};
use self::scores::{score_and_member, scored_cell, sortable};
use self::tree::Tree;
use super::cells::{Cells, CellsBuilder, Malformed, to_u32};
use super::element::Element;
use super::field_times::summarize;
use crate::types::{FieldTimes, Key, Value, ValueType};

const FORMAT: u8 = Value::PAGED_FORMAT;
/// The size of the head's fixed fields: format, generation, next page and rewritten bytes.
const HEAD_PREFIX_BYTES: usize = 21;
/// The pages that hold the roots of a generation's trees, for as long as it has those trees.
pub const ROOT_PAGES: [u64; 2] = [0, 1];

const BOUNDS: NodeBounds = NodeBounds { leaf_bytes_max: 8 * 1024, changes_bytes_max: 8 * 1024, children_max: 16 };
/// Every write of the head rewrites all its buffered changes. Once that adds up to this, about the cost of flushing one tree, they are
/// flushed.
const REWRITTEN_BYTES_MAX: usize = 16 * 1024;
/// The most bytes of changes that a head buffers for one tree.
const HEAD_CHANGES_BYTES_MAX: usize = 8 * 1024;
/// The most removed cells that a head buffers. Consecutive removals count as one change, and only a flush frees their space.
const HEAD_REMOVED_MAX: usize = 256;
/// A scan returns what it has once it has passed so many expired fields.
const SCANNED_HIDDEN_MAX: usize = 1_024;

/// An open collection. Changes return a modified copy.
#[derive(Debug, Clone)]
pub struct Paged {
    /// The head, as it was when the collection was opened.
    head: Bytes,
    /// The lowest page number that was never used.
    next_page: u64,
    /// The size of the buffered changes, summed over all writes of the head since the last flush.
    rewritten_bytes: usize,
    tree: Tree,
    /// For a sorted set: its members by name, with their scores.
    by_name: Option<Tree>,
    /// For a stream: its first cell.
    stream_header: Option<Bytes>,
    /// For a hash in which fields have been given times.
    expiries: Option<ExpiryIndex>,
}

/// What a head has after the tops of its trees.
#[derive(Clone, Copy)]
enum HeadEnd<'a> {
    Nothing,
    StreamHeader(&'a [u8]),
    FieldTimes(FieldTimes),
}

/// The rows to write together with a head, in the same transaction.
#[derive(Debug)]
pub struct PageWrites {
    /// The generation that the pages belong to.
    pub life: Generation,
    /// `None` deletes the row.
    pub rows: Vec<(Key, Option<Bytes>)>,
}

/// The generation of a value that is the head of a paged collection.
pub fn generation_of(value: &Value) -> Option<Generation> {
    let mut rest = value.as_bytes().get(1..).filter(|_| value.is_paged())?;
    rest.try_get_u64().ok().map(Generation)
}

/// A source without pages, for reading only what the head contains.
pub(super) struct NoPages;

impl PageSource for NoPages {
    fn page(&self, _: PageRef, _is_pinned: bool) -> Option<TreeNode> {
        None
    }
}

impl Paged {
    /// Decodes a head. Pages are read from `source` later, as they are needed.
    pub(super) fn open(kind: ValueType, head: Bytes, source: &Rc<dyn PageSource>) -> Result<Self, Malformed> {
        let damaged = Malformed("its head is damaged");
        let Some([format @ (FORMAT | Value::EXPIRING_PAGED_FORMAT), numbers @ ..]) =
            head.first_chunk::<HEAD_PREFIX_BYTES>()
        else {
            return Err(damaged);
        };
        let mut numbers = numbers.as_slice();
        let generation = Generation(numbers.get_u64());
        let next_page = numbers.get_u64();
        let rewritten_bytes = numbers.get_u32() as usize;
        let parts = Cells::open(head.slice(HEAD_PREFIX_BYTES..))?;
        let tree = |index| {
            let top = TreeNode::decode(&parts.get_shared(index)).filter(|top| top.child_count() == 1).ok_or(damaged)?;
            Ok(Tree::new(generation, Rc::clone(source), top))
        };
        // The first part is the main tree's top. The second is the top of a sorted set's tree by name, or a stream's header.
        let by_name = (kind == ValueType::SortedSet).then(|| tree(1)).transpose()?;
        let stream_header = (kind == ValueType::Stream).then(|| parts.get_shared(1));
        let index = || {
            let summary = FieldTimes::at_end_of(parts.get(2)).filter(|_| kind == ValueType::Hash);
            Ok(ExpiryIndex::open(tree(1)?, summary.ok_or(damaged)?))
        };
        let expiries = (*format == Value::EXPIRING_PAGED_FORMAT).then(index).transpose()?;
        Ok(Self { tree: tree(0)?, by_name, stream_header, expiries, next_page, rewritten_bytes, head })
    }

    pub(super) fn head(&self) -> &Bytes {
        &self.head
    }

    pub(super) fn len(&self) -> usize {
        (usize::from(self.stream_header.is_some()) + self.tree.len()).saturating_sub(self.hidden_count())
    }

    /// The approximate size of the elements, each counted once.
    pub(super) fn approximate_bytes(&self) -> usize {
        approximate_bytes_of(&self.tree)
    }

    /// The approximate size of all pages.
    pub(super) fn stored_bytes(&self) -> usize {
        self.trees().map(approximate_bytes_of).fold(0, usize::saturating_add)
    }

    /// Reads all of them.
    pub fn has_all_pages(&self) -> bool {
        self.trees().all(|tree| tree.has_all_pages_below(&tree.top))
    }

    fn trees(&self) -> impl Iterator<Item = &Tree> {
        [&self.tree].into_iter().chain(&self.by_name).chain(self.expiries.as_ref().map(|index| &index.tree))
    }

    fn has_new_tree(&self) -> bool {
        self.expiries.as_ref().is_some_and(|index| index.is_new)
    }

    fn head_end(&self) -> HeadEnd<'_> {
        match (&self.stream_header, &self.expiries) {
            (Some(header), _) => HeadEnd::StreamHeader(header),
            (None, Some(index)) => HeadEnd::FieldTimes(index.summary(self.tree.len())),
            (None, None) => HeadEnd::Nothing,
        }
    }

    fn with_tree(&self, tree: Tree) -> Self {
        Self {
            head: self.head.clone(),
            tree,
            by_name: self.by_name.clone(),
            stream_header: self.stream_header.clone(),
            expiries: self.expiries.clone(),
            ..*self
        }
    }

    /// The element at an index. A stream's header is element 0, so its tree's indexes are one less.
    pub(super) fn element(&self, kind: ValueType, index: usize) -> Element<'_> {
        match (&self.stream_header, index) {
            (Some(stream_header), 0) => Element::plain(stream_header),
            (stream_header, _) => {
                element_of(kind, self.tree.get(self.stored_index(index - usize::from(stream_header.is_some()))))
            }
        }
    }

    /// Visits the elements at these indexes until `visit` breaks. A stream's header comes before its tree, or last in reverse.
    pub(super) fn walk(
        &self,
        kind: ValueType,
        range: Range<usize>,
        is_reverse: bool,
        mut visit: impl FnMut(Element<'_>) -> ControlFlow<()>,
    ) {
        let stream_header = self.stream_header.as_deref().filter(|_| range.contains(&0)).map(Element::plain);
        if !is_reverse
            && let Some(stream_header) = stream_header
            && visit(stream_header).is_break()
        {
            return;
        }
        let header_count = usize::from(self.stream_header.is_some());
        let tree_range = range.start.saturating_sub(header_count)..range.end.saturating_sub(header_count);
        let tree_range = self.stored_index(tree_range.start)..self.stored_index(tree_range.end).min(self.tree.len());
        let (mut flow, mut indexes, hidden) = (ControlFlow::Continue(()), tree_range.clone(), self.hidden_indexes());
        self.tree.walk(tree_range, is_reverse, &mut |cell| {
            let index = if is_reverse { indexes.next_back() } else { indexes.next() };
            if index.is_none_or(|index| hidden.binary_search(&index).is_err()) {
                flow = visit(element_of(kind, cell));
            }
            flow
        });
        if is_reverse
            && flow.is_continue()
            && let Some(stream_header) = stream_header
        {
            let _ = visit(stream_header);
        }
    }

    /// Passes elements to `visit` in the order of the CRC-32C of their names, from `start` on. If `visit` breaks, the elements with the
    /// same checksum are still visited. Returns the next checksum.
    pub fn scan(&self, start: u32, mut visit: impl FnMut(Element<'_>) -> ControlFlow<()>) -> Option<u32> {
        let Some(by_name) = &self.by_name else {
            let mut hidden_seen = 0;
            return self.tree.scan(start, |cell| {
                let element = element_of(ValueType::Hash, cell);
                if !self.hides(element.name) {
                    return visit(element);
                }
                hidden_seen += 1;
                if hidden_seen < SCANNED_HIDDEN_MAX { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            });
        };
        by_name.scan(start, |cell| {
            let (name, score) = name_and_value(cell);
            visit(Element::scored(score_and_member(score).0, name))
        })
    }

    pub(super) fn value_of(&self, name: &[u8]) -> Option<&[u8]> {
        self.tree.value_of(name).filter(|_| !self.hides(name))
    }

    /// A copy of a hash or a set with these values. A name without a value is removed. None of these fields expires any more.
    pub(super) fn with_entries<'a>(&self, entries: impl IntoIterator<Item = (&'a [u8], Option<&'a [u8]>)>) -> Self {
        let Some(index) = &self.expiries else { return self.with_tree(self.tree.with_entries(entries)) };
        let entries: BTreeMap<_, _> = entries.into_iter().collect();
        let expiries = Some(index.with_times(entries.keys().map(|name| (*name, None))));
        Self { expiries, ..self.with_tree(self.tree.with_entries(entries)) }
    }

    /// A copy of a list without the elements in the ranges `removed`, which are in order. `elements` are inserted where the last range
    /// was.
    pub(super) fn spliced<'a>(
        &self,
        removed: impl IntoIterator<Item = Range<usize>>,
        elements: impl IntoIterator<Item = &'a [u8]>,
    ) -> Self {
        let mut changes = ChangesBuilder::default();
        removed.into_iter().for_each(|range| changes.remove(range.start.min(self.len())..range.end.min(self.len())));
        elements.into_iter().for_each(|element| changes.push(element));
        self.with_tree(self.tree.changed(&changes.finish()))
    }

    /// Whether the head's changes have to be flushed. `limit_factor` multiplies the usual limits; it is above 1 for a contended key.
    pub(super) fn is_head_full(&self, limit_factor: usize) -> bool {
        let is_full = |Tree { top, .. }: &Tree| {
            top.changes.bytes() > limit_factor * HEAD_CHANGES_BYTES_MAX
                || top.changes.removed_count() > limit_factor * HEAD_REMOVED_MAX
                || removes_a_quarter(&top.changes, top.root_pointer())
        };
        // A buffer that grows to n times the size is also written n times as often, so this limit grows with the square of the factor.
        let rewritten_bytes_max = limit_factor * limit_factor * REWRITTEN_BYTES_MAX * self.trees().count();
        self.rewritten_bytes > rewritten_bytes_max || self.has_new_tree() || self.trees().any(is_full)
    }

    /// Encodes the head with its buffered changes, and leaves the pages as they are.
    ///
    /// Several commands may change the head before it is written once. Only the first sets `is_new_write`, so that the write is counted
    /// once in `rewritten_bytes`.
    pub(super) fn to_head(&self, is_new_write: bool) -> Bytes {
        let encode_top = |Tree { top, .. }: &Tree| {
            let mut bytes = Vec::new();
            TreeNode::encode(top.height, &top.changes, &top.all_children(), &mut bytes);
            bytes
        };
        let mut rewritten_bytes = self.rewritten_bytes;
        if is_new_write {
            rewritten_bytes += self.trees().map(|tree| tree.top.changes.bytes()).sum::<usize>();
        }
        encode_head(
            self.tree.generation,
            self.next_page,
            rewritten_bytes,
            self.trees().map(encode_top),
            self.head_end(),
        )
    }

    /// Flushes the buffered changes. Returns the head without changes, and the pages that now hold them.
    pub(super) fn flushed(&self, kind: ValueType, page_version: u64) -> (Bytes, PageWrites) {
        self.flushed_within(BOUNDS, kind, page_version)
    }

    fn flushed_within(&self, bounds: NodeBounds, kind: ValueType, page_version: u64) -> (Bytes, PageWrites) {
        let flush = begin_flush(kind, self.tree.generation, &*self.tree.source, bounds, page_version, self.next_page);
        // Only the second tree can be new.
        let has_root = [true, !self.has_new_tree()];
        let trees =
            self.trees().zip(has_root).map(|(tree, has_root)| (has_root.then_some(&tree.top), &tree.top.changes));
        finish_flush(flush, trees, self.head_end())
    }

    /// The head and the pages of a new generation that holds these elements. `times` has one for each field of a hash in which any expires.
    pub(super) fn create<'a>(
        kind: ValueType,
        elements: &(impl Iterator<Item = Element<'a>> + Clone),
        times: Option<Vec<Option<i64>>>,
        generation: Generation,
        page_version: u64,
    ) -> (Bytes, PageWrites) {
        let sorted = |cell: fn(Element<'_>) -> Vec<u8>| {
            let mut cells: Vec<_> = elements.clone().map(cell).collect();
            cells.sort_unstable();
            Changes::of(cells.iter().map(Vec::as_slice))
        };
        // The cells of each tree, as insertions into an empty one. A stream's first element is its header, which stays in the head.
        let mut trees = match kind {
            ValueType::SortedSet => vec![
                sorted(|member| scored_cell(member.score, member.name)),
                sorted(|member| named_cell(member.name, &sortable(member.score))),
            ],
            ValueType::Hash | ValueType::Set => vec![sorted(|element| named_cell(element.name, element.value))],
            ValueType::List | ValueType::String => vec![Changes::of(elements.clone().map(|element| element.name))],
            ValueType::Stream => vec![Changes::of(elements.clone().skip(1).map(|cell| cell.name))],
        };
        let stream_header = elements.clone().next().filter(|_| kind == ValueType::Stream);
        let mut end = stream_header.map_or(HeadEnd::Nothing, |cell| HeadEnd::StreamHeader(cell.name));
        if let Some(times) = times {
            let timed = elements.clone().zip(&times).filter_map(|(field, time)| Some((field.name, (*time)?)));
            let mut cells: Vec<_> = timed.flat_map(|(name, time)| expiries::cells_of(name, time)).collect();
            cells.sort_unstable();
            trees.push(Changes::of(cells.iter().map(Vec::as_slice)));
            end = HeadEnd::FieldTimes(summarize(times.iter().map(|time| time.unwrap_or(FieldTimes::NEVER)).collect()));
        }
        let flush = begin_flush(kind, generation, &NoPages, BOUNDS, page_version, ROOT_PAGES.len() as u64);
        finish_flush(flush, trees.iter().map(|cells| (None, cells)), end)
    }
}

fn approximate_bytes_of(Tree { top, .. }: &Tree) -> usize {
    (top.root_pointer().bytes as usize).saturating_add(top.changes.bytes())
}

fn element_of(kind: ValueType, cell: &[u8]) -> Element<'_> {
    match kind {
        ValueType::List | ValueType::Stream | ValueType::String => Element::plain(cell),
        ValueType::Hash | ValueType::Set => {
            let (name, value) = name_and_value(cell);
            Element::pair(name, value)
        }
        ValueType::SortedSet => {
            let (score, member) = score_and_member(cell);
            Element::scored(score, member)
        }
    }
}

/// Begins a flush whose pages get the version `page_version`.
fn begin_flush(
    kind: ValueType,
    generation: Generation,
    source: &dyn PageSource,
    bounds: NodeBounds,
    page_version: u64,
    next_page: u64,
) -> Flush<'_> {
    let (written, free, detached) = (BTreeMap::new(), Vec::new(), Vec::new());
    Flush {
        generation,
        source,
        bounds,
        is_sorted: kind != ValueType::List,
        page_version,
        next_page,
        written,
        free,
        detached,
    }
}

/// Applies each tree's changes below its top node (`None` for a new tree). Returns the new head, and the rows to write and delete.
fn finish_flush<'a>(
    mut flush: Flush<'_>,
    trees: impl Iterator<Item = (Option<&'a TreeNode>, &'a Changes)>,
    end: HeadEnd<'_>,
) -> (Bytes, PageWrites) {
    let tops: Vec<_> =
        trees.zip(ROOT_PAGES).map(|((top, changes), root)| flush.flush_tree(root, top, changes)).collect();
    let Flush { generation, next_page, written, free, detached, .. } = flush;
    let written = written.into_iter().map(|(page, bytes)| (generation.page_key(page), Some(bytes)));
    let freed = free.into_iter().map(|page| (generation.page_key(page), None));
    let markers = detached.into_iter().map(|subtree_root| {
        (
            generation.detached_marker_key(subtree_root.page),
            Some(subtree_root.page_version.to_be_bytes().to_vec().into()),
        )
    });
    let rows = written.chain(freed).chain(markers).collect();
    let rewritten_bytes = 0;
    (encode_head(generation, next_page, rewritten_bytes, tops.into_iter(), end), PageWrites { life: generation, rows })
}

/// Encodes a head, in the layout at the top of this file.
fn encode_head(
    generation: Generation,
    next_page: u64,
    rewritten_bytes: usize,
    tops: impl Iterator<Item = Vec<u8>>,
    end: HeadEnd<'_>,
) -> Bytes {
    let format = if matches!(end, HeadEnd::FieldTimes(_)) { Value::EXPIRING_PAGED_FORMAT } else { FORMAT };
    let mut head =
        [&[format][..], &generation.0.to_be_bytes(), &next_page.to_be_bytes(), &to_u32(rewritten_bytes).to_be_bytes()]
            .concat();
    let mut parts = CellsBuilder::default();
    tops.for_each(|top| parts.push(&top));
    match end {
        HeadEnd::Nothing => {}
        HeadEnd::StreamHeader(header) => parts.push(header),
        HeadEnd::FieldTimes(summary) => parts.push(&summary.encode().collect::<Vec<_>>()),
    }
    parts.write(&mut head);
    head.into()
}
