//! Reads the tree of a large collection, a sequence of *cells* (byte strings) stored in pages: by index, by binary search if it is sorted,
//! or by walking a range.
//!
//! Each node buffers changes to what its children hold (`changes.rs`). So at each level an index leads either to a cell that the node's
//! changes insert, or to an index among the cells of its children.

use std::fmt;
use std::ops::{ControlFlow, Range};
use std::rc::Rc;

use super::changes::{CellRun, Changes, ChangesBuilder};
use super::keys::Generation;
use super::node::{PageRef, PageSource, TreeNode};
use crate::collections::cells::partition;

#[derive(Clone)]
pub(in crate::collections) struct Tree {
    /// The id that the keys of all this collection's pages share.
    pub(super) generation: Generation,
    pub(super) source: Rc<dyn PageSource>,
    /// The node that is stored in the head. Its only child is the root.
    pub(super) top: TreeNode,
    len: usize,
}

impl fmt::Debug for Tree {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tree").field("generation", &self.generation).field("len", &self.len).finish_non_exhaustive()
    }
}

type CellVisitor<'a> = &'a mut dyn FnMut(&[u8]) -> ControlFlow<()>;

/// The child that a walk visited last, at each level down the tree. A walk keeps nothing else in memory.
#[derive(Default)]
struct WalkedPath {
    last_child: Option<Box<VisitedChild>>,
}

struct VisitedChild {
    index: usize,
    /// `None` if its page is missing.
    node: Option<TreeNode>,
    path: WalkedPath,
}

impl WalkedPath {
    /// Moves to the child at `index`. Calls `load` unless that child was also the last one visited.
    fn descend(&mut self, index: usize, load: impl FnOnce() -> Option<TreeNode>) -> &mut VisitedChild {
        self.last_child.take_if(|last| last.index != index);
        self.last_child.get_or_insert_with(|| Box::new(VisitedChild { index, node: load(), path: Self::default() }))
    }
}

impl Tree {
    /// The tree below `top`. Reads no page.
    pub(super) fn new(generation: Generation, source: Rc<dyn PageSource>, top: TreeNode) -> Self {
        Self { generation, source, len: top.changes.len_after(top.root_pointer().cell_count), top }
    }

    /// A further tree of the same collection, without cells. It has no root page until it is flushed.
    pub(super) fn empty_sibling(&self) -> Self {
        Self::new(self.generation, Rc::clone(&self.source), TreeNode::top_without_root())
    }

    pub(in crate::collections) fn len(&self) -> usize {
        self.len
    }

    /// A copy with these changes added to the top node's buffer. No page changes.
    pub(super) fn changed(&self, changes: &Changes) -> Self {
        let mut top = self.top.clone();
        top.changes = top.changes.followed_by(changes);
        Self::new(self.generation, Rc::clone(&self.source), top)
    }

    /// A copy of a sorted tree. Each cell comes with whether it is inserted or removed.
    pub(super) fn with_sorted_cells(&self, mut cells: Vec<(Vec<u8>, bool)>) -> Self {
        cells.sort_unstable();
        let mut changes = ChangesBuilder::default();
        for (cell, is_inserted) in cells {
            // `changes` is built from left to right.
            let rank = self.rank(&cell);
            if is_inserted {
                changes.keep_to(rank);
                changes.push(&cell);
            } else {
                changes.remove(rank..rank + 1);
            }
        }
        self.changed(&changes.finish())
    }

    /// Reads a child's page. `is_pinned` tells the source that the page stays in memory with the collection.
    fn load(&self, node: &TreeNode, child: usize, is_pinned: bool) -> Option<TreeNode> {
        let height = node.height.checked_sub(1)?;
        self.source.page(PageRef { life: self.generation, pointer: node.pointer(child), height }, is_pinned)
    }

    /// A child, which is loaded once and then cached in its parent.
    fn child<'a>(&self, node: &'a TreeNode, child: usize) -> Option<&'a TreeNode> {
        node.loaded.get(child)?.get_or_init(|| self.load(node, child, true)).as_ref()
    }

    /// A child from its parent's cache if it is there, and otherwise from its page.
    fn child_without_caching(&self, node: &TreeNode, child: usize) -> Option<TreeNode> {
        match node.loaded.get(child).and_then(|cache| cache.get()) {
            Some(cached) => cached.clone(),
            None => self.load(node, child, false),
        }
    }

    /// Whether the source has every page below `node`, in the version that its parent names.
    pub(super) fn has_all_pages_below(&self, node: &TreeNode) -> bool {
        let is_whole = |child| self.load(node, child, false).is_some_and(|child| self.has_all_pages_below(&child));
        (0..node.child_count()).all(is_whole)
    }

    /// The cell at `index`, or an empty one past the end.
    pub(in crate::collections) fn get(&self, index: usize) -> &[u8] {
        if index < self.len { self.find(&self.top, index).unwrap_or_default() } else { &[] }
    }

    /// The cell at `index` in the subtree of `node`. `None` if a page on the way is missing.
    fn find<'a>(&self, node: &'a TreeNode, index: usize) -> Option<&'a [u8]> {
        let CellRun { is_inserted, source_range } = node.changes.reader().runs_in(index..index + 1).next()?;
        if is_inserted {
            return Some(node.changes.cells.get(source_range.start));
        }
        let (child, range_in_child) = among_children(node, source_range).next()?;
        self.find(self.child(node, child)?, range_in_child.start)
    }

    /// How many cells of a sorted tree are less than `probe`.
    pub(super) fn rank(&self, probe: &[u8]) -> usize {
        self.rank_in(&self.top, probe).min(self.len)
    }

    fn rank_in(&self, node: &TreeNode, probe: &[u8]) -> usize {
        let last_child = node.child_count().saturating_sub(1);
        let is_probe_after = |child| node.separator(child + 1) <= probe;
        let child = partition(last_child, is_probe_after);
        let cells_before_child: usize = (0..child).map(|earlier| node.pointer(earlier).cell_count).sum();
        let rank_in_child = self.child(node, child).map_or(0, |child| self.rank_in(child, probe));
        // Correct for this node's buffered changes.
        node.changes.rank(cells_before_child + rank_in_child, probe)
    }

    /// Passes the cells at `range` to `visit`, until `visit` breaks. Memory use does not grow with their number.
    pub(in crate::collections) fn walk(&self, range: Range<usize>, is_reverse: bool, visit: CellVisitor<'_>) {
        let range = range.start..range.end.min(self.len);
        let _ = self.walk_in(&self.top, &mut WalkedPath::default(), range, is_reverse, visit);
    }

    /// Walks one node: splits the range into runs of cells, then visits each run, descending into a child if it holds the run.
    fn walk_in(
        &self,
        node: &TreeNode,
        path: &mut WalkedPath,
        range: Range<usize>,
        is_reverse: bool,
        visit: CellVisitor<'_>,
    ) -> ControlFlow<()> {
        // Each run has the child that holds it, or `None` for cells that this node's changes insert.
        let mut runs = Vec::new();
        for CellRun { is_inserted, source_range } in node.changes.reader().runs_in(range) {
            if is_inserted {
                runs.push((None, source_range.start..source_range.end.min(node.changes.cells.len())));
            } else {
                runs.extend(
                    among_children(node, source_range).map(|(child, range_in_child)| (Some(child), range_in_child)),
                );
            }
        }
        if is_reverse {
            runs.reverse();
        }
        for (child, mut run) in runs {
            let Some(child) = child else {
                let visit_inserted = |index| visit(node.changes.cells.get(index));
                if is_reverse { run.rev().try_for_each(visit_inserted) } else { run.try_for_each(visit_inserted) }?;
                continue;
            };
            let visited = path.descend(child, || self.child_without_caching(node, child));
            // Continue past a missing page, so that the source learns of the other missing pages too.
            if let Some(child_node) = &visited.node {
                self.walk_in(child_node, &mut visited.path, run, is_reverse, visit)?;
            }
        }
        ControlFlow::Continue(())
    }
}

/// The children that hold these indexes, and the indexes within each child.
fn among_children(node: &TreeNode, range: Range<usize>) -> impl Iterator<Item = (usize, Range<usize>)> {
    let mut end = 0;
    (0..node.child_count()).filter_map(move |child| {
        let start = end;
        end += node.pointer(child).cell_count;
        let (from, to) = (range.start.max(start), range.end.min(end));
        (from < to).then(|| (child, from - start..to - start))
    })
}
