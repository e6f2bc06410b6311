//! The stored form of a node in the tree of a large collection, and the source from which nodes are loaded. Each node is one row, a *page*.
//! A node buffers changes for its children: *marks* say where they apply, and its *own cells* are the byte strings that they insert
//! (`changes.rs`).
//!
//! ```text
//!   page     page version, 8 bytes │ node
//!   node     height, 1 byte │ cells: marks, own cells, then one for each child
//!   child    page, 8 │ page version, 8 │ bytes, 8 │ length, 4 │ children, 1 │ floor
//! ```
//!
//! Numbers are big-endian. A *cell* is one byte string of a sequence (`collections/cells.rs`). A leaf has the height 0 and no children, so
//! its own cells are all that it holds.

use std::cell::OnceCell;
use std::rc::Rc;

use bytes::{Buf as _, Bytes};

use super::changes::Changes;
use super::names::Generation;
use crate::collections::cells::{Cells, CellsBuilder, narrow};
use crate::types::Key;

/// The size of a `child` in the layout above, without its floor.
const POINTER_BYTES: usize = 29;
/// The size of a page version, which the code calls a *stamp*.
const STAMP_BYTES: usize = 8;

/// What a node knows of a child.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct PagePointer {
    pub(super) page: u64,
    /// The page version, drawn at random whenever the page is written. It distinguishes the expected version from every other.
    pub(super) stamp: u64,
    /// The size of the page and of all pages below it.
    pub(super) bytes: u64,
    /// How many cells the subtree holds.
    pub(super) len: usize,
    pub(super) children: u8,
}

/// A child, and its *floor* (the separator key): in a sorted tree, the cells from the floor on belong to this child or a later one. The
/// first child's floor is ignored.
pub(super) type TreeChild = (Bytes, PagePointer);

#[derive(Debug, Clone, Default)]
pub struct TreeNode {
    pub(super) height: u8,
    pub(super) changes: Changes,
    /// The encoded node: cell 0 holds the marks, cell 1 the own cells, and cell `2 + n` the pointer and floor of child `n`.
    parts: Cells,
    /// The children that have been loaded. Copies of the node share them.
    pub(super) loaded: Rc<[OnceCell<Option<Self>>]>,
}

impl TreeNode {
    pub(super) fn encode(height: u8, changes: &Changes, children: &[TreeChild], out: &mut Vec<u8>) {
        let mut parts = CellsBuilder::default();
        parts.push(&changes.marks);
        parts.push(changes.cells.bytes());
        for (floor, PagePointer { page, stamp, bytes, len, children }) in children {
            let numbers = [page, stamp, bytes].map(|number| number.to_be_bytes());
            parts.push_joined(&[numbers.as_flattened(), &narrow(*len).to_be_bytes(), &[*children], floor]);
        }
        out.push(height);
        parts.write(out);
    }

    /// Decodes a node. `None` if it is malformed, as a leaf with children or an inner node without any.
    pub(super) fn open(bytes: &Bytes) -> Option<Self> {
        let height = *bytes.first()?;
        let parts = Cells::open(bytes.slice(1..)).ok()?;
        let children = parts.len().checked_sub(2).filter(|children| (*children == 0) == (height == 0))?;
        let cells = if parts.get(1).is_empty() { Cells::default() } else { Cells::open(parts.shared(1)).ok()? };
        let changes = Changes { marks: parts.shared(0), cells };
        Some(Self { height, changes, parts, loaded: (0..children).map(|_| OnceCell::new()).collect() })
    }

    pub(super) fn children(&self) -> usize {
        self.loaded.len()
    }

    pub(super) fn pointer(&self, child: usize) -> PagePointer {
        let Some(mut bytes) = self.parts.get(2 + child).get(..POINTER_BYTES) else { return PagePointer::default() };
        PagePointer {
            page: bytes.get_u64(),
            stamp: bytes.get_u64(),
            bytes: bytes.get_u64(),
            len: bytes.get_u32() as usize,
            children: bytes.get_u8(),
        }
    }

    pub(super) fn floor(&self, child: usize) -> &[u8] {
        self.parts.get(2 + child).get(POINTER_BYTES..).unwrap_or_default()
    }

    pub(super) fn all_children(&self) -> Vec<TreeChild> {
        let child = |child| (self.parts.bytes().slice_ref(self.floor(child)), self.pointer(child));
        (0..self.children()).map(child).collect()
    }
}

/// One version of a page.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct WantedPage {
    /// The generation of the collection that the page belongs to. Together with the page's number it gives the row's key.
    pub life: Generation,
    pub(super) pointer: PagePointer,
    pub(super) height: u8,
}

impl WantedPage {
    pub fn key(&self) -> Key {
        self.life.page_key(self.pointer.page)
    }

    /// `None` if the bytes are another version of the page, or not a page.
    pub fn open(&self, page: &Bytes) -> Option<TreeNode> {
        let node = page.starts_with(&self.pointer.stamp.to_be_bytes()).then(|| page.slice(STAMP_BYTES..))?;
        TreeNode::open(&node).filter(|node| node.height == self.height)
    }
}

/// Where a paged collection finds its pages.
pub trait PageSource {
    /// `None` if the page is not available. The collection then gives wrong results, so the source has to record the miss. If
    /// `is_kept`, the page stays in memory as long as its collection.
    fn page(&self, wanted: WantedPage, is_kept: bool) -> Option<TreeNode>;
}

/// A page below another.
#[derive(Debug, Clone, Copy)]
pub struct ChildPage {
    pub page: u64,
    pub stamp: [u8; STAMP_BYTES],
    pub height: u8,
    /// The size of the page and of all pages below it.
    pub bytes: u64,
}

/// The children of a page, if its height is at most `height_max`. An invalid page has none.
pub fn children_of(page: &Bytes, height_max: u8) -> Vec<ChildPage> {
    let node = (page.len() > STAMP_BYTES).then(|| TreeNode::open(&page.slice(STAMP_BYTES..))).flatten();
    let node = node.filter(|node| node.height <= height_max).unwrap_or_default();
    let child = |PagePointer { page, stamp, bytes, .. }| ChildPage {
        page,
        stamp: stamp.to_be_bytes(),
        height: node.height - 1,
        bytes,
    };
    (0..node.children()).map(|place| child(node.pointer(place))).collect()
}
