//! Reads the tree of a large collection, a sequence of *cells* (byte strings) stored in pages: by index, by binary search if it is sorted,
//! or by walking a range.
//!
//! Each node buffers changes to what its children hold (`changes.rs`). So at each level an index leads either to one of the node's *own*
//! cells, which those changes insert, or to an index among the children. `place` and `places` are such indexes. A `Stretch` is a run
//! of them that all lead the same way.

use std::fmt;
use std::ops::{ControlFlow, Range};
use std::rc::Rc;

use super::changes::{Changes, Stretch};
use super::names::Generation;
use super::node::{PageSource, TreeNode, WantedPage};
use crate::collections::cells::partition;

#[derive(Clone)]
pub(in crate::collections) struct Tree {
    /// The id that the keys of all this collection's pages share.
    pub(super) life: Generation,
    pub(super) source: Rc<dyn PageSource>,
    /// The node that is stored in the head. Its only child is the root.
    pub(super) top: TreeNode,
    len: usize,
}

impl fmt::Debug for Tree {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tree").field("life", &self.life).field("len", &self.len).finish_non_exhaustive()
    }
}

type CellVisitor<'a> = &'a mut dyn FnMut(&[u8]) -> ControlFlow<()>;

/// The child that a walk visited last, at each level down the tree: its index, its node unless the page is missing, and the path below it.
/// A walk keeps nothing else in memory.
#[derive(Default)]
struct WalkedPath(Option<Box<(usize, Option<TreeNode>, Self)>>);

impl Tree {
    /// The tree below `top`. Reads no page.
    pub(super) fn new(life: Generation, source: Rc<dyn PageSource>, top: TreeNode) -> Self {
        Self { life, source, len: top.changes.len_after(top.pointer(0).len), top }
    }

    pub(in crate::collections) fn len(&self) -> usize {
        self.len
    }

    /// A copy with these changes added to the top node's buffer. No page changes.
    pub(super) fn changed(&self, changes: &Changes) -> Self {
        let mut top = self.top.clone();
        top.changes = top.changes.then(changes);
        Self::new(self.life, Rc::clone(&self.source), top)
    }

    /// Reads a child's page. `is_kept` tells the source that the page stays in memory with the collection.
    fn load(&self, node: &TreeNode, child: usize, is_kept: bool) -> Option<TreeNode> {
        let height = node.height.checked_sub(1)?;
        self.source.page(WantedPage { life: self.life, pointer: node.pointer(child), height }, is_kept)
    }

    /// A child, which is loaded once and then cached in its parent.
    fn child<'a>(&self, node: &'a TreeNode, child: usize) -> Option<&'a TreeNode> {
        node.loaded.get(child)?.get_or_init(|| self.load(node, child, true)).as_ref()
    }

    /// The cell at the index `place`, or an empty one past the end.
    pub(in crate::collections) fn get(&self, place: usize) -> &[u8] {
        if place < self.len { self.find(&self.top, place).unwrap_or_default() } else { &[] }
    }

    /// The cell at the index `place` in the subtree of `node`. `None` if a page on the way is missing.
    fn find<'a>(&self, node: &'a TreeNode, place: usize) -> Option<&'a [u8]> {
        let Stretch { is_own, places } = node.changes.reader().next_in(place..place + 1)?;
        if is_own {
            return Some(node.changes.cells.get(places.start));
        }
        let (child, places) = among_children(node, places).next()?;
        self.find(self.child(node, child)?, places.start)
    }

    /// How many cells of a sorted tree are less than `probe`.
    pub(super) fn rank(&self, probe: &[u8]) -> usize {
        self.rank_in(&self.top, probe).min(self.len)
    }

    fn rank_in(&self, node: &TreeNode, probe: &[u8]) -> usize {
        // Pick the child by its separator key (`floor`), rank the probe within it, and correct for this node's buffered changes.
        let child = partition(node.children().saturating_sub(1), |before| node.floor(before + 1) <= probe);
        let before: usize = (0..child).map(|child| node.pointer(child).len).sum();
        node.changes.rank(before + self.child(node, child).map_or(0, |child| self.rank_in(child, probe)), probe)
    }

    /// Passes the cells at `places` to `visit`, until `visit` breaks. Memory use does not grow with their number.
    pub(in crate::collections) fn walk(&self, places: Range<usize>, is_reverse: bool, visit: CellVisitor<'_>) {
        let places = places.start..places.end.min(self.len);
        let _ = self.walk_in(&self.top, &mut WalkedPath::default(), places, is_reverse, visit);
    }

    /// Walks one node: splits the range into runs of cells, then visits each run, descending into a child if it holds the run.
    fn walk_in(
        &self,
        node: &TreeNode,
        path: &mut WalkedPath,
        places: Range<usize>,
        is_reverse: bool,
        visit: CellVisitor<'_>,
    ) -> ControlFlow<()> {
        // Each run is either the node's own cells, or cells of one child.
        let (mut reader, mut runs) = (node.changes.reader(), Vec::new());
        while let Some(Stretch { is_own, places }) = reader.next_in(places.clone()) {
            if is_own {
                runs.push((None, places.start..places.end.min(node.changes.cells.len())));
            } else {
                runs.extend(among_children(node, places).map(|(child, places)| (Some(child), places)));
            }
        }
        if is_reverse {
            runs.reverse();
        }
        for (child, mut places) in runs {
            let Some(child) = child else {
                let own = |place| visit(node.changes.cells.get(place));
                if is_reverse { places.rev().try_for_each(own) } else { places.try_for_each(own) }?;
                continue;
            };
            // Reuse the child of the previous run if it is the same. Otherwise take it from the node's cache, or load it without caching
            // it.
            path.0.take_if(|last| last.0 != child);
            let load = || node.loaded.get(child).and_then(|kept| kept.get().cloned());
            let load = || load().unwrap_or_else(|| self.load(node, child, false));
            let (_, loaded, below) = &mut **path.0.get_or_insert_with(|| Box::new((child, load(), WalkedPath(None))));
            // Continue past a missing page, so that the source learns of the other missing pages too.
            if let Some(loaded) = loaded {
                self.walk_in(loaded, below, places, is_reverse, visit)?;
            }
        }
        ControlFlow::Continue(())
    }
}

/// The children that hold these indexes, and the indexes within each child.
fn among_children(node: &TreeNode, places: Range<usize>) -> impl Iterator<Item = (usize, Range<usize>)> {
    let mut end = 0;
    (0..node.children()).filter_map(move |child| {
        let start = end;
        end += node.pointer(child).len;
        let (from, to) = (places.start.max(start), places.end.min(end));
        (from < to).then(|| (child, from - start..to - start))
    })
}
