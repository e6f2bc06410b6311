//! Writes the buffered changes of a large collection into its tree of pages (a *flush*), and keeps the nodes within their size limits. The
//! tree is a B-tree with buffers. Its leaves hold *cells* (byte strings), and each node is stored in one row, a *page*.
//!
//! A node buffers the changes for its children until there are too many. Then the changes for the children with the most move one level
//! down. So one written page carries many changes, however scattered they are.
//!
//! A node's *floor* is its separator key: in a sorted tree, no cell of the node is less. The *top* is the node above the root, which is
//! stored in the row of the collection's own key.
//!
//! A flush works from the root down. It loads a node and adds its parent's changes (`take`), and rebalances it (`rebalance`), which does the
//! same to the children whose changes move down. Then it encodes the resulting nodes (`write`). Nothing is stored here: the caller writes
//! all pages in one transaction.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::changes::{Changes, ChangesBuilder};
use super::names::Generation;
use super::node::{PagePointer, PageSource, TreeChild, TreeNode, WantedPage};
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
    floor: Bytes,
    height: u8,
    children: Vec<TreeChild>,
    changes: Changes,
}

/// A child, and the changes that are buffered for it.
struct ChildSlot {
    floor: Bytes,
    pointer: PagePointer,
    changes: Changes,
}

/// The pages that one change of a collection writes.
pub(super) struct Flush<'a> {
    /// The generation: the number that the keys of all of the collection's pages contain.
    pub(super) life: Generation,
    pub(super) source: &'a dyn PageSource,
    pub(super) bounds: NodeBounds,
    /// False for a list, whose cells are found by index alone.
    pub(super) is_sorted: bool,
    /// The page version of all pages that this flush writes.
    pub(super) stamp: u64,
    /// The lowest page number that was never used.
    pub(super) next_page: u64,
    pub(super) written: BTreeMap<u64, Bytes>,
    /// Pages that have become empty. New nodes reuse them first.
    pub(super) free: Vec<u64>,
    /// The roots of subtrees that were removed entirely, without being read.
    pub(super) cut_off: Vec<PagePointer>,
}

impl Flush<'_> {
    /// Applies `changes` to the tree below `top`, and writes it with its root in the page `root`. Returns the stored form of its new
    /// top.
    pub(super) fn tree(&mut self, root: u64, top: Option<&TreeNode>, changes: &Changes) -> Vec<u8> {
        // Load the root, which is the top's only child, and add the changes to it. A new tree begins as an empty leaf.
        let old = top.map(|top| self.read(top.pointer(0), top.height.saturating_sub(1))).unwrap_or_default();
        let mut level = self.rebalance(DraftNode { changes: old.changes.then(changes), ..old });
        // Until one node is left as the root: a node with a single child gives way to that child, and several nodes get a new parent.
        let root_node = loop {
            level = match <[DraftNode; 1]>::try_from(level) {
                Ok([DraftNode { height: height @ 1.., children, changes, .. }]) if children.len() == 1 => {
                    let only = children.into_iter().next().unwrap_or_default();
                    let child = self.take(ChildSlot { floor: only.0, pointer: only.1, changes }, height - 1);
                    self.rebalance(child)
                }
                Ok([only]) => break only,
                Err(none) if none.is_empty() => break DraftNode::default(),
                Err(many) => {
                    let height = many.first().map_or(0, |first| first.height) + 1;
                    let children = many.into_iter().map(|node| self.write(node, None)).collect();
                    self.rebalance(DraftNode { height, children, ..DraftNode::default() })
                }
            };
        };
        let (height, mut top) = (root_node.height + 1, Vec::new());
        let (_, pointer) = self.write(root_node, Some(root));
        TreeNode::encode(height, &Changes::default(), &[(Bytes::new(), pointer)], &mut top);
        top
    }

    /// Loads a node, from this flush's pages if it has written that page. A missing page reads as empty, and the source records the miss.
    fn read(&self, pointer: PagePointer, height: u8) -> DraftNode {
        let wanted = WantedPage { life: self.life, pointer, height };
        let node = match self.written.get(&pointer.page) {
            Some(page) => wanted.open(page),
            // With `true`, the source keeps the page in memory as long as the collection.
            None => self.source.page(wanted, true),
        };
        let node = node.unwrap_or_default();
        DraftNode { floor: Bytes::new(), height, children: node.all_children(), changes: node.changes }
    }

    /// Loads a child from its page, and adds the changes that are buffered for it.
    fn take(&mut self, ChildSlot { floor, pointer, changes }: ChildSlot, height: u8) -> DraftNode {
        // A child whose cells are all removed need not be read. If it has pages below it, they are deleted later, in the background.
        let is_gone = changes.removed() >= pointer.len;
        let node = if is_gone {
            DraftNode { floor, height, children: Vec::new(), changes: Changes::of(changes.cells.iter()) }
        } else {
            let old = self.read(pointer, height);
            DraftNode { floor, changes: old.changes.then(&changes), ..old }
        };
        if is_gone && height > 0 {
            self.cut_off.push(pointer);
        } else {
            self.written.remove(&pointer.page);
            self.free.push(pointer.page);
        }
        node
    }

    /// Encodes a node into `page`, or else into a free or new page. Returns its entry for the parent.
    fn write(&mut self, DraftNode { floor, height, children, changes }: DraftNode, page: Option<u64>) -> TreeChild {
        let page = page.or_else(|| self.free.pop()).unwrap_or_else(|| {
            self.next_page += 1;
            self.next_page - 1
        });
        let mut bytes = self.stamp.to_be_bytes().to_vec();
        TreeNode::encode(height, &changes, &children, &mut bytes);
        let pointer = PagePointer {
            page,
            stamp: self.stamp,
            bytes: children.iter().fold(bytes.len() as u64, |bytes, (_, child)| bytes.saturating_add(child.bytes)),
            len: changes.len_after(len_of(&children)),
            children: u8::try_from(children.len()).unwrap_or(u8::MAX),
        };
        self.written.insert(page, bytes.into());
        (floor, pointer)
    }

    /// Rebalances a node, writes the resulting nodes, and appends an entry for each to `slots`, the parent's new children.
    fn put(&mut self, node: DraftNode, slots: &mut Vec<ChildSlot>) {
        for node in self.rebalance(node) {
            let (floor, pointer) = self.write(node, None);
            slots.push(ChildSlot { floor, pointer, changes: Changes::default() });
        }
    }

    /// Rebalances a node. Returns nodes of the same height that are within the limits and hold the same cells. None of them is empty.
    fn rebalance(&mut self, node: DraftNode) -> Vec<DraftNode> {
        // A leaf can only be split. In any other node, first move changes down into the children, which may split or vanish.
        let Some(below) = node.height.checked_sub(1) else { return self.split_leaf(node) };
        let (floor, mut flushed, mut slots) = (node.floor.clone(), Vec::new(), Vec::<ChildSlot>::new());
        // All old children were removed, so the node's inserted cells go into new ones.
        if node.children.is_empty() {
            self.put(DraftNode { height: below, ..node }, &mut flushed);
        } else {
            for (slot, is_due) in self.due(self.slots_of(node)) {
                if is_due {
                    let child = self.take(slot, below);
                    self.put(child, &mut flushed);
                } else {
                    flushed.push(slot);
                }
            }
        }
        // Merge neighbours that have become small.
        for slot in flushed {
            match slots.pop_if(|left| self.should_merge(left, &slot)) {
                Some(left) => {
                    let both = merge_nodes(self.take(left, below), self.take(slot, below));
                    self.put(both, &mut slots);
                }
                None => slots.push(slot),
            }
        }
        // The first child takes over this node's separator key, and `grouped` hands it back to the first parent.
        if let Some(first) = slots.first_mut() {
            first.floor = floor;
        }
        self.grouped(slots, below + 1)
    }

    /// Divides a node's buffered changes among its children, with indexes relative to each child.
    fn slots_of(&self, DraftNode { children, changes, .. }: DraftNode) -> Vec<ChildSlot> {
        let mut end = 0;
        // For each child: the range of indexes that it holds, and a builder for its changes.
        let part = |(_, child): &TreeChild| {
            end += child.len;
            (end - child.len..end, ChangesBuilder::default())
        };
        let mut parts: Vec<_> = children.iter().map(part).collect();
        let last = children.len().saturating_sub(1);
        // A mark is one buffered change: the cells at the indexes `own` of `changes.cells` replace the node's cells at `removed`.
        for mark in changes.marks() {
            // Split the mark's removal among the children that it overlaps, from `first` on.
            let first = parts.partition_point(|(places, _)| places.end <= mark.removed.start).min(last);
            for (places, part) in parts.iter_mut().skip(first).take_while(|(places, _)| places.start < mark.removed.end)
            {
                let [start, end] =
                    [mark.removed.start, mark.removed.end].map(|place| place.clamp(places.start, places.end));
                part.remove(start - places.start..end - places.start);
            }
            // In a sorted tree, an inserted cell goes to the last child whose separator key is not greater. In a list it goes to `first`.
            for cell in mark.own.take(changes.cells.len()).map(|own| changes.cells.get(own)) {
                let is_below =
                    |before: usize| children.get(before + 1).is_some_and(|(floor, _)| floor.as_ref() <= cell);
                if let Some((places, part)) =
                    parts.get_mut(if self.is_sorted { partition(last, is_below) } else { first })
                {
                    part.keep_to(mark.removed.start.clamp(places.start, places.end) - places.start);
                    part.push(cell);
                }
            }
        }
        let slot = |((floor, pointer), (_, part)): (_, (_, ChangesBuilder))| ChildSlot {
            floor,
            pointer,
            changes: part.finish(),
        };
        children.into_iter().zip(parts).map(slot).collect()
    }

    /// Decides for each child whether its changes move down now. They do if they free much space. Of the rest, the smallest stay as long as
    /// they fit into the buffer.
    fn due(&self, slots: Vec<ChildSlot>) -> Vec<(ChildSlot, bool)> {
        let with_due = |slot: ChildSlot| {
            let is_due = frees_much(&slot.changes, slot.pointer);
            (slot, is_due)
        };
        let mut slots: Vec<_> = slots.into_iter().map(with_due).collect();
        let mut waiting: Vec<_> = slots.iter_mut().filter(|(_, is_due)| !is_due).collect();
        waiting.sort_by_key(|(slot, _)| slot.changes.bytes());
        let mut kept = 0;
        for (slot, is_due) in waiting {
            kept += slot.changes.bytes();
            *is_due = kept > self.bounds.changes_bytes_max;
        }
        slots
    }

    /// Whether two neighbours should be merged: one is at most a quarter full, and together they are at most three quarters full, so they
    /// would not be split again soon. Leaves are measured in bytes, other nodes in children.
    fn should_merge(&self, left: &ChildSlot, right: &ChildSlot) -> bool {
        let is_leaf = left.pointer.children == 0;
        let [left, right] = [left, right].map(|ChildSlot { pointer, changes, .. }| match is_leaf {
            true => (pointer.bytes as usize).saturating_add(changes.bytes()),
            false => usize::from(pointer.children),
        });
        let max = if is_leaf { self.bounds.leaf_bytes_max } else { self.bounds.children_max };
        left.min(right) <= max / 4 && left.saturating_add(right) <= 3 * max / 4
    }

    /// Makes one parent for the children, or, if there are too many, several that are at most three quarters full.
    fn grouped(&self, slots: Vec<ChildSlot>, height: u8) -> Vec<DraftNode> {
        let (count, max) = (slots.len(), self.bounds.children_max);
        let groups = if count <= max { count.min(1) } else { count.div_ceil(3 * max / 4) };
        let mut slots = slots.into_iter();
        let group = |group: usize| {
            let (mut children, mut all, mut offset) = (Vec::new(), ChangesBuilder::default(), 0);
            for slot in slots.by_ref().take((group + 1) * count / groups - group * count / groups) {
                all.append(offset, &slot.changes);
                offset += slot.pointer.len;
                children.push((slot.floor, slot.pointer));
            }
            let floor = children.first_mut().map(|(floor, _)| std::mem::take(floor)).unwrap_or_default();
            DraftNode { floor, height, children, changes: all.finish() }
        };
        (0..groups).map(group).collect()
    }

    /// Splits a leaf that is too large into even parts, each about three quarters full at most. An empty leaf is dropped.
    fn split_leaf(&self, leaf: DraftNode) -> Vec<DraftNode> {
        let (cells, max) = (&leaf.changes.cells, self.bounds.leaf_bytes_max);
        if cells.bytes().len() <= max {
            return (cells.len() > 0).then_some(leaf).into_iter().collect();
        }
        // The target size of a part. `starts` collects the index of each part's first cell.
        let target_bytes = cells.bytes().len().div_ceil(cells.bytes().len().div_ceil(3 * max / 4));
        let (mut starts, mut bytes) = (vec![0], 0);
        for (place, more) in cells.iter().map(|cell| cell.len() + CELL_OVERHEAD_BYTES).enumerate() {
            if bytes > 0 && (bytes >= target_bytes || bytes + more > max) {
                starts.push(place);
                bytes = 0;
            }
            bytes += more;
        }
        let part = |(start, end): (usize, usize)| {
            let floor = match start.checked_sub(1) {
                None => leaf.floor.clone(),
                Some(before) if self.is_sorted => floor_between(cells.get(before), cells.get(start)),
                Some(_) => Bytes::new(),
            };
            DraftNode {
                floor,
                changes: Changes::of((start..end).map(|place| cells.get(place))),
                ..DraftNode::default()
            }
        };
        starts.iter().copied().zip(starts.iter().copied().skip(1).chain([cells.len()])).map(part).collect()
    }
}

/// Whether the changes remove at least a quarter of a child's cells, so that its space should be freed now.
pub(super) fn frees_much(changes: &Changes, child: PagePointer) -> bool {
    4 * changes.removed() >= child.len
}

fn len_of(children: &[TreeChild]) -> usize {
    children.iter().map(|(_, child)| child.len).sum()
}

/// Merges two neighbouring nodes of the same height.
fn merge_nodes(mut left: DraftNode, mut right: DraftNode) -> DraftNode {
    let mut changes = ChangesBuilder::default();
    changes.append(0, &left.changes);
    changes.append(len_of(&left.children), &right.changes);
    if let Some((floor, _)) = right.children.first_mut() {
        *floor = right.floor;
    }
    left.children.append(&mut right.children);
    DraftNode { changes: changes.finish(), ..left }
}

/// The shortest prefix of `right` that is greater than `left`.
fn floor_between(left: &[u8], right: &[u8]) -> Bytes {
    let common = left.iter().zip(right).take_while(|(left, right)| left == right).count();
    Bytes::copy_from_slice(right.get(..=common).unwrap_or(right))
}
