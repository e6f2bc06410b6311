//! Writes the buffered changes of a large collection into its tree of pages (a *flush*), and keeps the nodes within their size limits. The
//! tree is a B-tree with buffers. Its leaves hold *cells* (byte strings), and each node is stored in one row, a *page*.
//!
//! A node buffers the changes for its children until there are too many. Then the changes for the children with the most move one level
//! down. So one written page carries many changes, however scattered they are. Changes refer to cells by index, in a sorted tree too: each
//! is a *splice*, which replaces a range of cells (`changes.rs`).
//!
//! In a sorted tree each node has a *separator* key, and no cell of the node is less.
//!
//! The *top* is an extra node above the root, with the root as its only child. It is not a page, but is stored in the row of the
//! collection's own key (the *head*). It buffers the newest changes, so that most writes touch only that row.
//!
//! A flush works from the root down. It loads a node and adds its parent's changes (`load_child`). It rebalances the node, which does the
//! same to the children whose changes move down. Then it encodes the resulting nodes (`write`). Nothing is stored here: the caller writes
//! all pages in one transaction.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;

use super::changes::{Changes, ChangesBuilder, IndexedSplice};
use super::keys::Generation;
use super::node::{PagePointer, PageRef, PageSource, TreeChild, TreeNode};
use crate::collections::cells::{CELL_OVERHEAD_BYTES, partition};

/// The size limits of nodes. Trees that were written with other limits can still be read.
#[derive(Debug, Clone, Copy)]
pub(super) struct NodeBounds {
    /// A leaf with a single cell may be larger.
    pub(super) leaf_bytes_max: usize,
    pub(super) changes_bytes_max: usize,
    pub(super) children_max: usize,
}

/// A node that is being changed. A leaf has height 0 and no children, and holds its cells as the insertions in `changes`.
#[derive(Default)]
pub(super) struct DraftNode {
    separator: Bytes,
    height: u8,
    children: Vec<TreeChild>,
    changes: Changes,
}

/// A child, and the changes that are buffered for it.
struct ChildSlot {
    separator: Bytes,
    pointer: PagePointer,
    changes: Changes,
}

/// Collects one child's share of its parent's changes.
struct ChildShare {
    /// The indexes that the child holds, among the cells of all children.
    range: Range<usize>,
    changes: ChangesBuilder,
}

impl ChildShare {
    /// Converts an index among the cells of all children to the nearest index within this child.
    fn local_index(&self, index: usize) -> usize {
        index.clamp(self.range.start, self.range.end) - self.range.start
    }

    /// Removes the part of `removed` that is in this child.
    fn remove(&mut self, removed: &Range<usize>) {
        self.changes.remove(self.local_index(removed.start)..self.local_index(removed.end));
    }

    /// Inserts a cell at `index`, or at the nearer end of this child if `index` is outside it.
    fn insert(&mut self, index: usize, cell: &[u8]) {
        self.changes.keep_to(self.local_index(index));
        self.changes.push(cell);
    }
}

/// The pages that one change of a collection writes.
pub(super) struct Flush<'a> {
    /// The number that the keys of all of the collection's pages contain.
    pub(super) generation: Generation,
    pub(super) source: &'a dyn PageSource,
    pub(super) bounds: NodeBounds,
    /// False for a list, whose cells are found by index alone.
    pub(super) is_sorted: bool,
    /// The version of all pages that this flush writes.
    pub(super) page_version: u64,
    /// The lowest page number that was never used.
    pub(super) next_page: u64,
    pub(super) written: BTreeMap<u64, Bytes>,
    /// Pages that have become empty. New nodes reuse them first.
    pub(super) free: Vec<u64>,
    /// The roots of subtrees that were removed entirely, without being read.
    pub(super) detached: Vec<PagePointer>,
}

impl Flush<'_> {
    /// Applies `changes` to the tree below `top`, and writes it with its root in the page `root`. Returns the stored form of its new
    /// top.
    pub(super) fn flush_tree(&mut self, root: u64, top: Option<&TreeNode>, changes: &Changes) -> Vec<u8> {
        // Load the root, which is the top's only child, and add the changes to it. A new tree begins as an empty leaf.
        let old = top.map(|top| self.read(top.root_pointer(), top.height.saturating_sub(1))).unwrap_or_default();
        let mut level = self.rebalance(DraftNode { changes: old.changes.followed_by(changes), ..old });
        // Grow or shrink the tree until its highest level is a single node, the root.
        let root_node = loop {
            if level.len() > 1 {
                level = self.add_level_above(level);
                continue;
            }
            let mut node = level.pop().unwrap_or_default();
            if node.height == 0 || node.children.len() != 1 {
                break node;
            }
            // A node with a single child gives way to that child.
            let TreeChild { separator, pointer } = node.children.pop().unwrap_or_default();
            let child = self.load_child(ChildSlot { separator, pointer, changes: node.changes }, node.height - 1);
            level = self.rebalance(child);
        };
        let (height, mut top) = (root_node.height + 1, Vec::new());
        let pointer = self.write(root_node, Some(root)).pointer;
        TreeNode::encode(height, &Changes::default(), &[TreeChild { separator: Bytes::new(), pointer }], &mut top);
        top
    }

    /// Writes these nodes, and returns one or more new parents for them.
    fn add_level_above(&mut self, nodes: Vec<DraftNode>) -> Vec<DraftNode> {
        let height = nodes.first().map_or(0, |first| first.height) + 1;
        let children = nodes.into_iter().map(|node| self.write(node, None)).collect();
        self.rebalance(DraftNode { height, children, ..DraftNode::default() })
    }

    /// Loads a node, from this flush's pages if it has written that page. A missing page reads as empty, and the source records the miss.
    fn read(&self, pointer: PagePointer, height: u8) -> DraftNode {
        let page_ref = PageRef { life: self.generation, pointer, height };
        // A pinned page stays in memory as long as the collection.
        let is_pinned = true;
        let node = match self.written.get(&pointer.page) {
            Some(page) => page_ref.decode(page),
            None => self.source.page(page_ref, is_pinned),
        };
        let node = node.unwrap_or_default();
        DraftNode { separator: Bytes::new(), height, children: node.all_children(), changes: node.changes }
    }

    /// Loads a child from its page, and adds the changes that are buffered for it.
    fn load_child(&mut self, ChildSlot { separator, pointer, changes }: ChildSlot, height: u8) -> DraftNode {
        // A child whose cells are all removed need not be read. If it has pages below it, they are deleted later, in the background.
        let is_all_removed = changes.removed_count() >= pointer.cell_count;
        let node = if is_all_removed {
            DraftNode { separator, height, children: Vec::new(), changes: Changes::of(changes.cells.iter()) }
        } else {
            let old = self.read(pointer, height);
            DraftNode { separator, changes: old.changes.followed_by(&changes), ..old }
        };
        if is_all_removed && height > 0 {
            self.detached.push(pointer);
        } else {
            self.written.remove(&pointer.page);
            self.free.push(pointer.page);
        }
        node
    }

    /// Encodes a node into `page`, or else into a free or new page. Returns its entry for the parent.
    fn write(&mut self, DraftNode { separator, height, children, changes }: DraftNode, page: Option<u64>) -> TreeChild {
        let page = page.or_else(|| self.free.pop()).unwrap_or_else(|| {
            self.next_page += 1;
            self.next_page - 1
        });
        let mut bytes = self.page_version.to_be_bytes().to_vec();
        TreeNode::encode(height, &changes, &children, &mut bytes);
        let pointer = PagePointer {
            page,
            page_version: self.page_version,
            bytes: children.iter().fold(bytes.len() as u64, |bytes, child| bytes.saturating_add(child.pointer.bytes)),
            cell_count: changes.len_after(cell_count(&children)),
            child_count: u8::try_from(children.len()).unwrap_or(u8::MAX),
        };
        self.written.insert(page, bytes.into());
        TreeChild { separator, pointer }
    }

    /// Rebalances a node, writes the resulting nodes, and appends an entry for each to `slots`, the parent's new children.
    fn write_rebalanced(&mut self, node: DraftNode, slots: &mut Vec<ChildSlot>) {
        for node in self.rebalance(node) {
            let TreeChild { separator, pointer } = self.write(node, None);
            slots.push(ChildSlot { separator, pointer, changes: Changes::default() });
        }
    }

    /// Rebalances a node. Returns nodes of the same height that are within the limits and hold the same cells. None of them is empty.
    fn rebalance(&mut self, node: DraftNode) -> Vec<DraftNode> {
        let Some(child_height) = node.height.checked_sub(1) else { return self.split_leaf(node) };
        let separator = node.separator.clone();
        let slots = self.move_changes_down(node, child_height);
        let mut slots = self.merge_small_neighbours(slots, child_height);
        // The first child takes over this node's separator, and `build_parents` hands it back to the first parent.
        if let Some(first) = slots.first_mut() {
            first.separator = separator;
        }
        self.build_parents(slots, child_height + 1)
    }

    /// Moves changes from an inner node into the children for which that is due. Those may split or vanish. Returns the new children.
    fn move_changes_down(&mut self, node: DraftNode, child_height: u8) -> Vec<ChildSlot> {
        let mut new_slots = Vec::new();
        if node.children.is_empty() {
            // All old children were removed, so the node's inserted cells go into new ones.
            self.write_rebalanced(DraftNode { height: child_height, ..node }, &mut new_slots);
            return new_slots;
        }
        for (slot, is_due) in self.select_due(self.divide_changes(node)) {
            if is_due {
                let child = self.load_child(slot, child_height);
                self.write_rebalanced(child, &mut new_slots);
            } else {
                new_slots.push(slot);
            }
        }
        new_slots
    }

    fn merge_small_neighbours(&mut self, slots: Vec<ChildSlot>, height: u8) -> Vec<ChildSlot> {
        let mut new_slots = Vec::<ChildSlot>::new();
        for right in slots {
            match new_slots.pop_if(|left| self.should_merge(left, &right)) {
                Some(left) => {
                    let merged = merge_nodes(self.load_child(left, height), self.load_child(right, height));
                    self.write_rebalanced(merged, &mut new_slots);
                }
                None => new_slots.push(right),
            }
        }
        new_slots
    }

    /// Divides a node's buffered changes among its children, with indexes relative to each child.
    ///
    /// All indexes count the cells as the children hold them, before any buffered change. Each splice removes the range `removed`, and
    /// inserts its cells where that range began.
    fn divide_changes(&self, DraftNode { children, changes, .. }: DraftNode) -> Vec<ChildSlot> {
        let mut shares = Vec::with_capacity(children.len());
        let mut start = 0;
        for child in &children {
            shares.push(ChildShare {
                range: start..start + child.pointer.cell_count,
                changes: ChangesBuilder::default(),
            });
            start += child.pointer.cell_count;
        }
        let last_child = children.len().saturating_sub(1);
        for IndexedSplice { removed, inserted } in changes.splices() {
            // The removal begins in `first_child`, and may extend into later ones.
            let first_child = shares.partition_point(|share| share.range.end <= removed.start).min(last_child);
            for share in shares.iter_mut().skip(first_child).take_while(|share| share.range.start < removed.end) {
                share.remove(&removed);
            }
            // `take` bounds the loop even if the page is corrupt.
            for cell in inserted.take(changes.cells.len()).map(|index| changes.cells.get(index)) {
                // A sorted tree must respect the separators. In a list, the cell goes where the removal began.
                let child = if self.is_sorted { child_for_cell(&children, cell) } else { first_child };
                if let Some(share) = shares.get_mut(child) {
                    share.insert(removed.start, cell);
                }
            }
        }
        let slot = |(TreeChild { separator, pointer }, share): (TreeChild, ChildShare)| ChildSlot {
            separator,
            pointer,
            changes: share.changes.finish(),
        };
        children.into_iter().zip(shares).map(slot).collect()
    }

    /// Decides for each child whether its changes move down now. They do if they free much space. Of the rest, the smallest stay as long as
    /// they fit into the buffer.
    fn select_due(&self, slots: Vec<ChildSlot>) -> Vec<(ChildSlot, bool)> {
        let with_due = |slot: ChildSlot| {
            let is_due = removes_a_quarter(&slot.changes, slot.pointer);
            (slot, is_due)
        };
        let mut slots: Vec<_> = slots.into_iter().map(with_due).collect();
        let mut waiting: Vec<_> = slots.iter_mut().filter(|(_, is_due)| !is_due).collect();
        waiting.sort_by_key(|(slot, _)| slot.changes.bytes());
        let mut buffered_bytes = 0;
        for (slot, is_due) in waiting {
            buffered_bytes += slot.changes.bytes();
            *is_due = buffered_bytes > self.bounds.changes_bytes_max;
        }
        slots
    }

    /// Whether two neighbours should be merged: one is at most a quarter full, and together they are at most three quarters full, so they
    /// would not be split again soon. Leaves are measured in bytes, other nodes in children.
    fn should_merge(&self, left: &ChildSlot, right: &ChildSlot) -> bool {
        let is_leaf = left.pointer.child_count == 0;
        let [left, right] = [left, right].map(|ChildSlot { pointer, changes, .. }| match is_leaf {
            true => (pointer.bytes as usize).saturating_add(changes.bytes()),
            false => usize::from(pointer.child_count),
        });
        let max = if is_leaf { self.bounds.leaf_bytes_max } else { self.bounds.children_max };
        left.min(right) <= max / 4 && left.saturating_add(right) <= 3 * max / 4
    }

    /// Makes one parent for the children, or, if there are too many, several that are at most three quarters full.
    fn build_parents(&self, slots: Vec<ChildSlot>, height: u8) -> Vec<DraftNode> {
        let (count, max) = (slots.len(), self.bounds.children_max);
        let groups = if count <= max { count.min(1) } else { count.div_ceil(3 * max / 4) };
        let mut slots = slots.into_iter();
        let build_parent = |group: usize| {
            let (mut children, mut changes, mut offset) = (Vec::new(), ChangesBuilder::default(), 0);
            for slot in slots.by_ref().take(even_share(count, groups, group)) {
                changes.append(offset, &slot.changes);
                offset += slot.pointer.cell_count;
                children.push(TreeChild { separator: slot.separator, pointer: slot.pointer });
            }
            let separator = children.first_mut().map(|first| std::mem::take(&mut first.separator)).unwrap_or_default();
            DraftNode { separator, height, children, changes: changes.finish() }
        };
        (0..groups).map(build_parent).collect()
    }

    /// Splits a leaf that is too large into even parts, each about three quarters full at most. An empty leaf is dropped.
    fn split_leaf(&self, leaf: DraftNode) -> Vec<DraftNode> {
        let (cells, max) = (&leaf.changes.cells, self.bounds.leaf_bytes_max);
        if cells.bytes().len() <= max {
            return (cells.len() > 0).then_some(leaf).into_iter().collect();
        }
        let part_count = cells.bytes().len().div_ceil(3 * max / 4);
        let target_bytes = cells.bytes().len().div_ceil(part_count);
        // The index of each part's first cell, and the size of the last part so far.
        let (mut starts, mut bytes) = (vec![0], 0);
        for (index, cell_bytes) in cells.iter().map(|cell| cell.len() + CELL_OVERHEAD_BYTES).enumerate() {
            if bytes > 0 && (bytes >= target_bytes || bytes + cell_bytes > max) {
                starts.push(index);
                bytes = 0;
            }
            bytes += cell_bytes;
        }
        let part = |(start, end): (usize, usize)| {
            let separator = match start.checked_sub(1) {
                None => leaf.separator.clone(),
                Some(before) if self.is_sorted => separator_between(cells.get(before), cells.get(start)),
                Some(_) => Bytes::new(),
            };
            DraftNode {
                separator,
                changes: Changes::of((start..end).map(|index| cells.get(index))),
                ..DraftNode::default()
            }
        };
        let ends = starts.iter().copied().skip(1).chain([cells.len()]);
        starts.iter().copied().zip(ends).map(part).collect()
    }
}

/// Whether the changes remove at least a quarter of a child's cells, so that its space should be freed now.
pub(super) fn removes_a_quarter(changes: &Changes, child: PagePointer) -> bool {
    4 * changes.removed_count() >= child.cell_count
}

/// In a sorted tree: the index of the last child whose separator is not greater than `cell`.
fn child_for_cell(children: &[TreeChild], cell: &[u8]) -> usize {
    let is_cell_after = |child: usize| children.get(child + 1).is_some_and(|next| next.separator.as_ref() <= cell);
    partition(children.len().saturating_sub(1), is_cell_after)
}

/// How many of `count` items the group with this index gets, if they are spread evenly over `groups`.
fn even_share(count: usize, groups: usize, index: usize) -> usize {
    (index + 1) * count / groups - index * count / groups
}

fn cell_count(children: &[TreeChild]) -> usize {
    children.iter().map(|child| child.pointer.cell_count).sum()
}

/// Merges two neighbouring nodes of the same height.
fn merge_nodes(mut left: DraftNode, mut right: DraftNode) -> DraftNode {
    let mut changes = ChangesBuilder::default();
    changes.append(0, &left.changes);
    changes.append(cell_count(&left.children), &right.changes);
    if let Some(first) = right.children.first_mut() {
        first.separator = right.separator;
    }
    left.children.append(&mut right.children);
    DraftNode { changes: changes.finish(), ..left }
}

/// The shortest prefix of `right` that is greater than `left`.
fn separator_between(left: &[u8], right: &[u8]) -> Bytes {
    let common = left.iter().zip(right).take_while(|(left, right)| left == right).count();
    Bytes::copy_from_slice(right.get(..=common).unwrap_or(right))
}
