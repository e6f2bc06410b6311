//! A disk never shows less than what was acknowledged anywhere before it was first started: neither in local reads, from the first one on
//! and however often its node was restarted since, nor in its rows once the node says that it is ready. A node on a new disk, one
//! that has just joined, one that has just got its vote: each fetches what it lacks before it answers.

use std::collections::BTreeMap;

use outrigger::types::NodeId;

use crate::clients::addresses;
use crate::program::Handle;
use crate::sometimes::sometimes;
use crate::story;

/// Versions by key.
type Versions = BTreeMap<String, i64>;

/// What was acknowledged, now and as each disk was first started.
#[derive(Default)]
pub(crate) struct Anew {
    pub(crate) acknowledged: Versions,
    before: BTreeMap<NodeId, Versions>,
    /// Some writes need one node alone. What that has written it shows, of whatever version: a sum is never written so.
    pub(crate) sums_alone: bool,
}

impl Anew {
    /// A client was told of this version, which a majority has.
    pub(crate) fn told(&mut self, key: &str, upd: i64) {
        let known = self.acknowledged.entry(key.to_owned()).or_insert(upd);
        *known = upd.max(*known);
    }

    /// The node is started on an empty disk.
    pub(crate) fn begins(&mut self, node: &NodeId) {
        self.before.insert(node.clone(), self.acknowledged.clone());
    }

    /// A disk was harmed, and not lost: what it says it has it may not have, and a node that asks a majority may ask it.
    pub(crate) fn harmed(&mut self) {
        self.before.clear();
    }

    /// A local read on the node found this.
    pub(crate) fn read(&self, node: &NodeId, key: &str, upd: Option<i64>) {
        sometimes!(self.before.get(node).is_some_and(|before| !before.is_empty()), "a new disk was read");
        self.hold(node, "a local read", key, upd);
    }

    /// The node says for the first time since it was started that it is ready.
    pub(crate) fn ready(&self, node: &NodeId, handle: &Handle) {
        if self.before.get(node).is_none_or(Versions::is_empty) || !handle.view.membership().is_fully_replicated() {
            return;
        }
        sometimes!("a new disk was ready");
        for (key, at) in addresses().into_iter().filter(|(_, at)| handle.replicates(&at.shard)) {
            // Nothing is opened for this, and a file that cannot be read now is left alone.
            match handle.manager.get_if_open(&at.shard).map(|open| open.committed_row(&at.key)) {
                Some(Ok(known)) => self.hold(node, "its file", &key, known.row.map(|row| row.upd.0)),
                None if !handle.manager.exists(&at.shard) => self.hold(node, "a file that is not there", &key, None),
                Some(Err(_)) | None => {}
            }
        }
    }

    fn hold(&self, node: &NodeId, what: &str, key: &str, upd: Option<i64>) {
        let Some(before) = self.before.get(node).and_then(|before| before.get(key)) else { return };
        let is_sum = key.contains("sum");
        if self.sums_alone && !is_sum {
            return;
        }
        // Nothing at all may be a later deletion, of what is ever deleted.
        if upd.map_or(is_sum, |upd| upd < *before) {
            let shown = upd.map_or("nothing".to_owned(), |upd| format!("@{upd}"));
            story::fail(format!(
                "{node}: {what} shows {shown} of {key}; @{before} was acknowledged before its disk was first started"
            ));
        }
    }
}
