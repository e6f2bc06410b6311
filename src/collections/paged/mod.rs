//! Large collections, stored as trees of *pages*. Each page is a row of its own under an internal key. The row of the collection's key
//! is the *head*, which points to the trees.
//!
//! ```text
//!   the key's row: the head        format: 2 │ generation, 8 bytes │ next page, 8 │ carried, 4 │ cells
//!                                     │ (the cells are the top node of each tree, and a stream's header)
//!                                     │ changes move down when there are enough of them
//!   a page: the root               changes │ children
//!                                   ┌─┴─────────┐
//!   pages                          …            …
//!   pages: leaves                  cells        cells
//! ```
//!
//! A change rewrites only the head, which buffers the most recent changes. When the head is full it is *flushed*: one transaction
//! writes the head and the pages that change. Every node counts the *cells* (byte strings, one per element) below it, so a rank is found in
//! one descent. A list has one tree in list order, and a hash or a set has one by name. A sorted set has one by score and one by name. A
//! stream has one that is sorted by the bytes of its cells.
//!
//! Pages are overwritten in place. A pointer includes the *page version*, so a reader detects any other version of the page. All pages
//! of a collection belong to one *generation*, whose number is part of their keys (`names.rs`). In the code, a page version is a `stamp`,
//! and a generation is a `life`.

mod changes;
mod flush;
mod named;
mod names;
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
use self::flush::{Flush, NodeBounds, frees_much};
use self::named::{name_and_value, named_cell};
pub use self::names::{ANCHORS_PREFIX, Generation, PAGES_PREFIX, upload_key};
pub use self::node::{ChildPage, PageSource, TreeNode, WantedPage, children_of};
use self::scores::{score_and_member, scored_cell, sortable};
use self::tree::Tree;
use super::cells::{Cells, CellsBuilder, Malformed, narrow};
use super::element::Element;
use crate::types::{Key, Value, ValueType};

// The former name of `Generation`, kept because a release has exported it.
#[doc(hidden)]
pub use self::names::Generation as Life;

const FORMAT: u8 = Value::PAGED_FORMAT;
/// The head's bytes before its cells: format, generation, next page and carried.
const HEADER_BYTES: usize = 21;
/// The pages that hold the roots of a generation's trees, for as long as it has those trees.
pub const ROOT_PAGES: [u64; 2] = [0, 1];

const BOUNDS: NodeBounds = NodeBounds { leaf_bytes_max: 8 * 1024, changes_bytes_max: 8 * 1024, children_max: 16 };
/// Every write of the head repeats its buffered changes. Once that has cost as much as flushing one tree, the changes are flushed.
const CARRIED_BYTES_MAX: usize = 16 * 1024;
/// The most bytes of changes that a head buffers for one tree.
const HEAD_CHANGES_BYTES_MAX: usize = 8 * 1024;
/// The most removed cells that a head buffers. Consecutive removals count as one change, and only a flush frees their space.
const HEAD_REMOVED_MAX: usize = 256;

/// An open collection. Each tree has a *top* node in the head, which holds the buffered changes and points to the root page. Changes return
/// a modified copy.
#[derive(Debug, Clone)]
pub struct Paged {
    /// The head, as it was when the collection was opened.
    head: Bytes,
    next_page: u64,
    /// The total size of the buffered changes over all writes of the head since the last flush. See `CARRIED_BYTES_MAX`.
    carried: usize,
    tree: Tree,
    /// For a sorted set: its members by name, with their scores.
    by_name: Option<Tree>,
    /// For a stream: its first cell.
    header: Option<Bytes>,
}

/// The rows to write together with a head, in the same transaction.
#[derive(Debug)]
pub struct PageWrites {
    pub life: Generation,
    /// `None` deletes the row.
    pub rows: Vec<(Key, Option<Bytes>)>,
}

/// The generation of a value that is the head of a paged collection.
pub fn life_of(value: &Value) -> Option<Generation> {
    let mut rest = value.as_bytes().get(1..).filter(|_| value.is_paged())?;
    rest.try_get_u64().ok().map(Generation)
}

/// A source without pages, for reading only what the head contains.
pub(super) struct NoPages;

impl PageSource for NoPages {
    fn page(&self, _: WantedPage, _: bool) -> Option<TreeNode> {
        None
    }
}

impl Paged {
    /// Decodes a head. Pages are read from `source` later, as they are needed.
    pub(super) fn open(kind: ValueType, head: Bytes, source: &Rc<dyn PageSource>) -> Result<Self, Malformed> {
        let damaged = Malformed("its head is damaged");
        let Some([FORMAT, numbers @ ..]) = head.first_chunk::<HEADER_BYTES>() else { return Err(damaged) };
        let mut numbers = numbers.as_slice();
        let (life, next_page, carried) = (Generation(numbers.get_u64()), numbers.get_u64(), numbers.get_u32() as usize);
        let tops = Cells::open(head.slice(HEADER_BYTES..))?;
        let tree = |place| {
            let top = TreeNode::open(&tops.shared(place)).filter(|top| top.children() == 1).ok_or(damaged)?;
            Ok(Tree::new(life, Rc::clone(source), top))
        };
        // The head's first cell is the main tree's top. The second is a sorted set's tree by name, or a stream's header.
        let by_name = (kind == ValueType::SortedSet).then(|| tree(1)).transpose()?;
        let header = (kind == ValueType::Stream).then(|| tops.shared(1));
        Ok(Self { tree: tree(0)?, by_name, header, next_page, carried, head })
    }

    pub(super) fn head(&self) -> &Bytes {
        &self.head
    }

    pub(super) fn len(&self) -> usize {
        usize::from(self.header.is_some()) + self.tree.len()
    }

    /// The approximate size of the elements, each counted once.
    pub(super) fn weight(&self) -> usize {
        weight_of(&self.tree)
    }

    /// The approximate size of all pages.
    pub(super) fn stored_bytes(&self) -> usize {
        self.trees().map(weight_of).fold(0, usize::saturating_add)
    }

    fn trees(&self) -> impl Iterator<Item = &Tree> {
        [&self.tree].into_iter().chain(&self.by_name)
    }

    fn with_tree(&self, tree: Tree) -> Self {
        Self { head: self.head.clone(), tree, by_name: self.by_name.clone(), header: self.header.clone(), ..*self }
    }

    /// The element at an index. A stream's header is element 0, so its tree's indexes are one less.
    pub(super) fn element(&self, kind: ValueType, place: usize) -> Element<'_> {
        match (&self.header, place) {
            (Some(header), 0) => Element::plain(header),
            (header, _) => element_of(kind, self.tree.get(place - usize::from(header.is_some()))),
        }
    }

    /// Visits the elements at these indexes until `visit` breaks. A stream's header comes before its tree, or last in reverse.
    pub(super) fn walk(
        &self,
        kind: ValueType,
        places: Range<usize>,
        is_reverse: bool,
        mut visit: impl FnMut(Element<'_>) -> ControlFlow<()>,
    ) {
        let header = self.header.as_deref().filter(|_| places.contains(&0)).map(Element::plain);
        let [start, end] = [places.start, places.end].map(|place| place.saturating_sub(self.header.is_some().into()));
        let mut flow = header.filter(|_| !is_reverse).map_or(ControlFlow::Continue(()), &mut visit);
        if flow.is_continue() {
            self.tree.walk(start..end, is_reverse, &mut |cell| {
                flow = visit(element_of(kind, cell));
                flow
            });
        }
        let _ = header.filter(|_| is_reverse && flow.is_continue()).map(visit);
    }

    /// Passes elements to `visit` in the order of the CRC-32C of their names, from `start` on. If `visit` breaks, the elements with the
    /// same checksum are still visited. Returns the next checksum.
    pub fn scan(&self, start: u32, mut visit: impl FnMut(Element<'_>) -> ControlFlow<()>) -> Option<u32> {
        let Some(by_name) = &self.by_name else {
            return self.tree.scan(start, |cell| visit(element_of(ValueType::Hash, cell)));
        };
        by_name.scan(start, |cell| {
            let (name, score) = name_and_value(cell);
            visit(Element::scored(score_and_member(score).0, name))
        })
    }

    pub(super) fn value_of(&self, name: &[u8]) -> Option<&[u8]> {
        self.tree.value_of(name)
    }

    /// A copy of a hash or a set with these values. A name without a value is removed.
    pub(super) fn with_named<'a>(&self, named: impl IntoIterator<Item = (&'a [u8], Option<&'a [u8]>)>) -> Self {
        self.with_tree(self.tree.with_named(named))
    }

    /// A copy of a list without the elements in the ranges `removed`, which are in order. `elements` are inserted where the last range
    /// was.
    pub(super) fn spliced<'a>(
        &self,
        removed: impl IntoIterator<Item = Range<usize>>,
        elements: impl IntoIterator<Item = &'a [u8]>,
    ) -> Self {
        let mut changes = ChangesBuilder::default();
        removed.into_iter().for_each(|places| changes.remove(places.start.min(self.len())..places.end.min(self.len())));
        elements.into_iter().for_each(|element| changes.push(element));
        self.with_tree(self.tree.changed(&changes.finish()))
    }

    /// Whether the head's changes have to be flushed. `limit_factor` multiplies the usual limits; it is above 1 for a contended key.
    pub(super) fn is_head_full(&self, limit_factor: usize) -> bool {
        let is_full = |Tree { top, .. }: &Tree| {
            top.changes.bytes() > limit_factor * HEAD_CHANGES_BYTES_MAX
                || top.changes.removed() > limit_factor * HEAD_REMOVED_MAX
                || frees_much(&top.changes, top.pointer(0))
        };
        // `carried` adds up the buffer's size over all writes, so it grows with the square of that size.
        self.carried > limit_factor * limit_factor * CARRIED_BYTES_MAX * self.trees().count()
            || self.trees().any(is_full)
    }

    /// Encodes the head with its buffered changes, and leaves the pages as they are. If `is_carried`, their size is added to `carried`. One
    /// write may encode the head several times, and sets this only once.
    pub(super) fn to_head(&self, is_carried: bool) -> Bytes {
        let top = |Tree { top, .. }: &Tree| {
            let mut bytes = Vec::new();
            TreeNode::encode(top.height, &top.changes, &top.all_children(), &mut bytes);
            bytes
        };
        let more: usize = self.trees().filter(|_| is_carried).map(|tree| tree.top.changes.bytes()).sum();
        head_of(self.tree.life, self.next_page, self.carried + more, self.trees().map(top), self.header.as_deref())
    }

    /// Flushes the buffered changes. Returns the head without changes, and the pages that now hold them.
    pub(super) fn flushed(&self, kind: ValueType, stamp: u64) -> (Bytes, PageWrites) {
        self.flushed_within(BOUNDS, kind, stamp)
    }

    fn flushed_within(&self, bounds: NodeBounds, kind: ValueType, stamp: u64) -> (Bytes, PageWrites) {
        let flush = begin(kind, self.tree.life, &*self.tree.source, bounds, stamp, self.next_page);
        finish(flush, self.trees().map(|tree| (Some(&tree.top), &tree.top.changes)), self.header.as_deref())
    }

    /// The head and the pages of a new generation that holds these elements.
    pub(super) fn create<'a>(
        kind: ValueType,
        elements: &(impl Iterator<Item = Element<'a>> + Clone),
        life: Generation,
        stamp: u64,
    ) -> (Bytes, PageWrites) {
        let sorted = |cell: fn(Element<'_>) -> Vec<u8>| {
            let mut cells: Vec<_> = elements.clone().map(cell).collect();
            cells.sort_unstable();
            Changes::of(cells.iter().map(Vec::as_slice))
        };
        // The cells of each tree, as insertions into an empty one. A stream's first element is its header, which stays in the head.
        let trees = match kind {
            ValueType::SortedSet => vec![
                sorted(|member| scored_cell(member.score, member.name)),
                sorted(|member| named_cell(member.name, &sortable(member.score))),
            ],
            ValueType::Hash | ValueType::Set => vec![sorted(|element| named_cell(element.name, element.value))],
            ValueType::List | ValueType::String => vec![Changes::of(elements.clone().map(|element| element.name))],
            ValueType::Stream => vec![Changes::of(elements.clone().skip(1).map(|cell| cell.name))],
        };
        let header = elements.clone().next().filter(|_| kind == ValueType::Stream).map(|cell| cell.name);
        let flush = begin(kind, life, &NoPages, BOUNDS, stamp, ROOT_PAGES.len() as u64);
        finish(flush, trees.iter().map(|cells| (None, cells)), header)
    }
}

fn weight_of(Tree { top, .. }: &Tree) -> usize {
    (top.pointer(0).bytes as usize).saturating_add(top.changes.bytes())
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

/// Begins a flush whose pages get the version `stamp`.
fn begin(
    kind: ValueType,
    life: Generation,
    source: &dyn PageSource,
    bounds: NodeBounds,
    stamp: u64,
    next_page: u64,
) -> Flush<'_> {
    let (written, free, cut_off) = (BTreeMap::new(), Vec::new(), Vec::new());
    Flush { life, source, bounds, is_sorted: kind != ValueType::List, stamp, next_page, written, free, cut_off }
}

/// Applies each tree's changes below its top node (`None` for a new tree). Returns the new head, and the rows to write and delete.
fn finish<'a>(
    mut flush: Flush<'_>,
    trees: impl Iterator<Item = (Option<&'a TreeNode>, &'a Changes)>,
    header: Option<&[u8]>,
) -> (Bytes, PageWrites) {
    let tops: Vec<_> = trees.zip(ROOT_PAGES).map(|((top, changes), root)| flush.tree(root, top, changes)).collect();
    let Flush { life, next_page, written, free, cut_off, .. } = flush;
    let written = written.into_iter().map(|(page, bytes)| (life.page_key(page), Some(bytes)));
    let freed = free.into_iter().map(|page| (life.page_key(page), None));
    // A note on each detached subtree lets the garbage collector delete its pages later.
    let notes =
        cut_off.into_iter().map(|top| (life.cut_off_key(top.page), Some(top.stamp.to_be_bytes().to_vec().into())));
    let rows = written.chain(freed).chain(notes).collect();
    (head_of(life, next_page, 0, tops.into_iter(), header), PageWrites { life, rows })
}

/// Encodes a head, in the layout at the top of this file.
fn head_of(
    life: Generation,
    next_page: u64,
    carried: usize,
    tops: impl Iterator<Item = Vec<u8>>,
    header: Option<&[u8]>,
) -> Bytes {
    let mut head =
        [&[FORMAT][..], &life.0.to_be_bytes(), &next_page.to_be_bytes(), &narrow(carried).to_be_bytes()].concat();
    let mut cells = CellsBuilder::default();
    tops.for_each(|top| cells.push(&top));
    header.into_iter().for_each(|header| cells.push(header));
    cells.write(&mut head);
    head.into()
}
