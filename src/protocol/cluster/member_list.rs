//! The members of a configuration, indexed by slot and by name. Pure.

use std::ops::Deref;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::types::{NodeId, Slot, StorageId};

/// A node on one disk, and the number it proposes under.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub node: NodeId,
    /// Its number in the configuration and in its ballots.
    pub slot: Slot,
    /// The id of its data directory. `None` in epoch 1 until the cluster has recorded it.
    pub storage_id: Option<StorageId>,
}

impl Member {
    /// Its slot as a `usize`, the form in which sets of voters and replicas hold it.
    #[must_use]
    pub fn slot_index(&self) -> usize {
        self.slot.replica()
    }

    /// True for this node on this disk.
    #[must_use]
    pub fn is_node_on_disk(&self, node: &NodeId, disk: StorageId) -> bool {
        self.node == *node && self.storage_id.is_none_or(|known| known == disk)
    }
}

/// The members in the order of their slots. Cheap to clone and to search, as that is done for single messages and commands.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct MemberList {
    by_slot: Arc<[Member]>,
    /// The members sorted by name, then by slot.
    by_name: Arc<[Member]>,
}

impl From<Vec<Member>> for MemberList {
    fn from(mut members: Vec<Member>) -> Self {
        members.sort_by(|a, b| (&a.node, a.slot).cmp(&(&b.node, b.slot)));
        let by_name = members.as_slice().into();
        members.sort_unstable_by_key(|member| member.slot);
        Self { by_slot: members.into(), by_name }
    }
}

impl Deref for MemberList {
    type Target = [Member];

    fn deref(&self) -> &[Member] {
        &self.by_slot
    }
}

impl MemberList {
    pub(super) fn get_by_slot(&self, slot: usize) -> Option<&Member> {
        self.by_slot.get(self.by_slot.binary_search_by_key(&slot, Member::slot_index).ok()?)
    }

    /// The members with this node name. There is one for each of the node's disks in the configuration.
    pub(super) fn named(&self, node: &NodeId) -> &[Member] {
        let (_, from) = self.by_name.split_at(self.by_name.partition_point(|member| member.node < *node));
        from.split_at(from.iter().take_while(|member| member.node == *node).count()).0
    }

    /// Changes the members, and rebuilds both indexes.
    pub(super) fn edit(&mut self, edit: impl FnOnce(&mut Vec<Member>)) {
        let mut members = self.by_name.to_vec();
        edit(&mut members);
        *self = members.into();
    }

    pub(super) fn retain(&mut self, keep: impl Fn(&Member) -> bool) {
        if !self.iter().all(&keep) {
            self.edit(|members| members.retain(keep));
        }
    }
}
