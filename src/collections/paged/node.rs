//! The stored form of a node in the tree of a large collection, and the source from which nodes are loaded. Each node is one row, a *page*.
//!
//! As in a B-epsilon tree, a node buffers changes that are meant for its children. It stores them as *splices*, such as "keep 2 cells,
//! remove 1, insert 2", and the list of all *inserted cells* (`changes.rs`). A *cell* is one byte string of the collection.
//!
//! ```text
//!   page     page version, 8 bytes │ node
//!   node     height, 1 byte │ parts: splices, inserted cells, then one for each child
//!   child    page, 8 │ page version, 8 │ bytes, 8 │ length, 4 │ child count, 1 │ separator key
//! ```
//!
//! Numbers are big-endian, and the parts are encoded like cells (`collections/cells.rs`). A leaf has the height 0 and no children, so its
//! inserted cells are all that it holds.

use std::cell::OnceCell;
use std::rc::Rc;

use bytes::{Buf as _, Bytes};

use super::changes::Changes;
use super::keys::Generation;
use crate::collections::cells::{Cells, CellsBuilder, to_u32};
use crate::types::Key;

/// The size of a `child` in the layout above, without its separator key.
const POINTER_BYTES: usize = 29;
const PAGE_VERSION_BYTES: usize = 8;

// The indexes of a node's parts.
const SPLICES_PART: usize = 0;
const INSERTED_PART: usize = 1;
const FIRST_CHILD_PART: usize = 2;

/// What a node knows of a child.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct PagePointer {
    pub(super) page: u64,
    /// Drawn at random whenever the page is written. It distinguishes the expected version from every other.
    pub(super) page_version: u64,
    /// The size of the page and of all pages below it.
    pub(super) bytes: u64,
    /// How many cells the subtree holds.
    pub(super) cell_count: usize,
    pub(super) child_count: u8,
}

/// A node's entry for one child.
#[derive(Default)]
pub(super) struct TreeChild {
    /// In a sorted tree, the cells from this key on belong to this child or a later one. The first child's is ignored.
    pub(super) separator: Bytes,
    pub(super) pointer: PagePointer,
}

#[derive(Debug, Clone, Default)]
pub struct TreeNode {
    pub(super) height: u8,
    pub(super) changes: Changes,
    /// The encoded node, from which the children's entries are read on demand.
    parts: Cells,
    /// The children that have been loaded. Copies of the node share them.
    pub(super) loaded: Rc<[OnceCell<Option<Self>>]>,
}

impl TreeNode {
    pub(super) fn encode(height: u8, changes: &Changes, children: &[TreeChild], out: &mut Vec<u8>) {
        let mut parts = CellsBuilder::default();
        parts.push(&changes.splices);
        parts.push(changes.cells.bytes());
        for TreeChild { separator, pointer } in children {
            let PagePointer { page, page_version, bytes, cell_count: len, child_count } = pointer;
            let numbers = [page, page_version, bytes].map(|number| number.to_be_bytes());
            parts.push_joined(&[numbers.as_flattened(), &to_u32(*len).to_be_bytes(), &[*child_count], separator]);
        }
        out.push(height);
        parts.write(out);
    }

    /// Decodes a node. `None` if it is malformed, as a leaf with children or an inner node without any.
    pub(super) fn decode(bytes: &Bytes) -> Option<Self> {
        let height = *bytes.first()?;
        let parts = Cells::open(bytes.slice(1..)).ok()?;
        let child_count = parts.len().checked_sub(FIRST_CHILD_PART)?;
        let is_leaf = height == 0;
        if is_leaf != (child_count == 0) {
            return None;
        }
        let cells = if parts.get(INSERTED_PART).is_empty() {
            Cells::default()
        } else {
            Cells::open(parts.get_shared(INSERTED_PART)).ok()?
        };
        let changes = Changes { splices: parts.get_shared(SPLICES_PART), cells };
        Some(Self { height, changes, parts, loaded: (0..child_count).map(|_| OnceCell::new()).collect() })
    }

    /// The top of a tree that has no page yet. Its child is known to be missing, so no read asks for it.
    pub(super) fn top_without_root() -> Self {
        let mut encoded = Vec::new();
        Self::encode(1, &Changes::default(), &[TreeChild::default()], &mut encoded);
        Self { loaded: [OnceCell::from(None)].into(), ..Self::decode(&encoded.into()).unwrap_or_default() }
    }

    pub(super) fn child_count(&self) -> usize {
        self.loaded.len()
    }

    /// For the node in a collection's head: the pointer to its only child, the root page.
    pub(super) fn root_pointer(&self) -> PagePointer {
        self.pointer(0)
    }

    pub(super) fn pointer(&self, child: usize) -> PagePointer {
        let Some(mut bytes) = self.parts.get(FIRST_CHILD_PART + child).get(..POINTER_BYTES) else {
            return PagePointer::default();
        };
        PagePointer {
            page: bytes.get_u64(),
            page_version: bytes.get_u64(),
            bytes: bytes.get_u64(),
            cell_count: bytes.get_u32() as usize,
            child_count: bytes.get_u8(),
        }
    }

    pub(super) fn separator(&self, child: usize) -> &[u8] {
        self.parts.get(FIRST_CHILD_PART + child).get(POINTER_BYTES..).unwrap_or_default()
    }

    pub(super) fn all_children(&self) -> Vec<TreeChild> {
        let entry = |child| TreeChild {
            separator: self.parts.bytes().slice_ref(self.separator(child)),
            pointer: self.pointer(child),
        };
        (0..self.child_count()).map(entry).collect()
    }
}

/// A reference to one version of a page, for loading it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct PageRef {
    /// The generation of the collection that the page belongs to. Together with the page's number it gives the row's key.
    pub life: Generation,
    pub(super) pointer: PagePointer,
    pub(super) height: u8,
}

impl PageRef {
    pub fn key(&self) -> Key {
        self.life.page_key(self.pointer.page)
    }

    /// Decodes the page's row. `None` if the bytes are another version of the page, or not a page.
    pub fn decode(&self, page: &Bytes) -> Option<TreeNode> {
        let node =
            page.starts_with(&self.pointer.page_version.to_be_bytes()).then(|| page.slice(PAGE_VERSION_BYTES..))?;
        TreeNode::decode(&node).filter(|node| node.height == self.height)
    }
}

/// Where a paged collection finds its pages.
pub trait PageSource {
    /// `None` if the page is not available. The collection then gives wrong results, so the source has to record the miss: its user then
    /// discards the results, gets the page and runs again. If `is_pinned`, the page stays in memory as long as its collection.
    fn page(&self, wanted: PageRef, is_pinned: bool) -> Option<TreeNode>;
}

/// A page below another.
#[derive(Debug, Clone, Copy)]
pub struct ChildPage {
    pub page: u64,
    /// The page version.
    pub stamp: [u8; PAGE_VERSION_BYTES],
    pub height: u8,
    /// The size of the page and of all pages below it.
    pub bytes: u64,
}

/// The children of a page, if its height is at most `height_max`. An invalid page has none.
pub fn children_of(page: &Bytes, height_max: u8) -> Vec<ChildPage> {
    let node = (page.len() > PAGE_VERSION_BYTES).then(|| TreeNode::decode(&page.slice(PAGE_VERSION_BYTES..))).flatten();
    let node = node.filter(|node| node.height <= height_max).unwrap_or_default();
    let child = |PagePointer { page, page_version, bytes, .. }| ChildPage {
        page,
        stamp: page_version.to_be_bytes(),
        height: node.height - 1,
        bytes,
    };
    (0..node.child_count()).map(|index| child(node.pointer(index))).collect()
}
