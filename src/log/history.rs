//! Reads from a voter's log what has changed under a prefix since some position, so that a watch can go on from there.

use outrigger_types::{Ballot, ShardId};
use serde::{Deserialize, Serialize};

use crate::change::{Cause, Change, Changes};
use crate::entry::Effects;
use crate::raft::Group;
use crate::stream::decode;

/// A read takes no further entry after this many bytes of entries.
const READ_BYTES_MAX: usize = 4 * 1024 * 1024;
/// It takes no further change once its changes have this many bytes, unless their entry is large.
const CHANGES_BYTES_SOFT_MAX: usize = 256 * 1024;
/// Each read decodes a whole entry. So a large one is handed out in about this many parts at most.
const ENTRY_PARTS_MAX: usize = 16;
/// What a change counts beside its key and value.
const CHANGE_OVERHEAD_BYTES: usize = 64;

/// How far a reader has got among the changes under its prefix. The order is that of the log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WatchPosition {
    /// It has the changes of all commands up to this version.
    pub version: Ballot,
    /// It also has so many changes of the command whose version is one higher.
    pub count: u32,
}

impl WatchPosition {
    /// After all commands up to this version.
    #[must_use]
    pub fn after(version: Ballot) -> Self {
        Self { version, count: 0 }
    }

    /// One change further, within the command that has this version.
    #[must_use]
    pub fn next_within(self, command: Ballot) -> Self {
        Self { version: command.overwritten(), count: self.count_within(command) + 1 }
    }

    fn count_within(self, command: Ballot) -> u32 {
        if self.version == command.overwritten() { self.count } else { 0 }
    }

    /// The version of the command after which it is, or in which.
    fn command(self) -> Ballot {
        Ballot(self.version.0.saturating_add((self.count > 0).into()))
    }
}

impl Change {
    /// The version of its command. If that overwrites an expired value, the deletion has the odd version just below.
    #[must_use]
    pub fn command_version(&self) -> Ballot {
        Ballot(self.row.version.0 + i64::from(self.row.version.is_overwritten()))
    }

    /// A watcher gets no such change, and a [`WatchPosition`] does not count it.
    #[must_use]
    pub fn lacks_value(&self) -> bool {
        self.is_hollow && self.row.op.value().is_some()
    }
}

/// Asks for the changes after a position.
#[derive(Clone, Serialize, Deserialize)]
pub struct HistoryQuery {
    /// That of the keys.
    pub shard: ShardId,
    /// What they begin with.
    pub prefix: String,
    /// Where the changes begin.
    pub after: WatchPosition,
    /// The position may be made up, or be of writes that the cluster has lost. So it counts only if the log has its very version.
    pub is_from_client: bool,
}

/// The next changes after a position.
#[derive(Default, Serialize, Deserialize)]
pub struct History {
    /// In the order of the log.
    pub changes: Vec<Change>,
    /// With them, the reader has all changes up to this version. Some of the next command may follow it.
    pub upto: Ballot,
    /// They reach the last entry that is applied.
    pub is_complete: bool,
}

/// `None` if the log does not tell how the keys have changed: it lacks the position, or the shard was flushed since.
pub(crate) fn read(group: &Group, query: &HistoryQuery) -> Option<History> {
    let (applied_end, end) = group.applied_and_stored_ends();
    let first = partition_point(end, |index| group.version_upto(index).is_none_or(|upto| upto <= query.after.version));
    let before = first.checked_sub(1).map_or(Some(Ballot::ZERO), |index| group.version_upto(index))?;
    // The reader may be ahead of what this voter has applied.
    let has_command = || {
        let mut changes = effects_at(group, first)?.0.changes.into_iter().flat_map(|(_, changes)| changes);
        changes.find(|change| change.command_version() == query.after.command())
    };
    if query.is_from_client && WatchPosition::after(before) != query.after {
        has_command()?;
    }
    let (mut selection, mut read_bytes) = (Selection::new(query), 0);
    for index in first..applied_end {
        let (Effects { version, changes, .. }, bytes) = effects_at(group, index)?;
        let is_whole = selection.add(changes, CHANGES_BYTES_SOFT_MAX.max(bytes / ENTRY_PARTS_MAX))?;
        if is_whole {
            selection.history.upto = selection.history.upto.max(version);
        }
        read_bytes += bytes;
        if !is_whole || (read_bytes >= READ_BYTES_MAX && index + 1 < applied_end) {
            return Some(selection.history);
        }
    }
    // A reader that is within a command gets the rest of it from here too, once that is applied.
    Some(History { is_complete: query.after.count == 0 || first < applied_end, ..selection.history })
}

/// With the entry's size. One of Raft's own has no effects.
fn effects_at(group: &Group, index: u64) -> Option<(Effects, usize)> {
    let (effects, bytes) = group.effects_at(index)?;
    Some((effects.map_or(Ok(Effects::default()), |effects| decode(&effects.0)).ok()?, bytes))
}

/// The first index below `end` that is not `is_before`, or else `end`.
fn partition_point(mut end: u64, is_before: impl Fn(u64) -> bool) -> u64 {
    let mut start = 0;
    while start < end {
        let middle = start.midpoint(end);
        (start, end) = if is_before(middle) { (middle + 1, end) } else { (start, middle) };
    }
    start
}

/// Gathers a query's changes from one entry after the other.
struct Selection<'a> {
    query: &'a HistoryQuery,
    /// That of the last change under the prefix that it has looked at.
    position: WatchPosition,
    history: History,
    bytes: usize,
}

impl<'a> Selection<'a> {
    fn new(query: &'a HistoryQuery) -> Self {
        let history = History { upto: query.after.version, ..History::default() };
        Self { query, position: WatchPosition::default(), history, bytes: 0 }
    }

    /// Returns whether it had room for all that the entry has for it. `None` at a flush.
    fn add(&mut self, entry: Changes, bytes_max: usize) -> Option<bool> {
        let HistoryQuery { shard, prefix, after, .. } = self.query;
        let changes = entry.into_iter().filter(|(of, _)| of == shard).flat_map(|(_, changes)| changes);
        for change in changes.filter(|change| change.command_version() > after.version) {
            match change.cause {
                Cause::Flush => return None,
                Cause::Internal => continue,
                _ if change.lacks_value() || !change.row.key.as_str().starts_with(prefix) => continue,
                _ => self.position = self.position.next_within(change.command_version()),
            }
            if self.position <= *after {
                continue;
            }
            if self.bytes >= bytes_max {
                return Some(false);
            }
            self.bytes += CHANGE_OVERHEAD_BYTES + change.bytes();
            self.history.changes.push(change);
        }
        Some(true)
    }
}

#[cfg(test)]
mod tests {
    use outrigger_protocol::store::update::Op;
    use outrigger_types::{Key, Value};

    use super::*;
    use crate::entry::EncodedEffects;
    use crate::stream::encode;
    use crate::tests::fakes::shard;

    fn change(key: &str, version: i64, cause: Cause) -> Change {
        let op = if cause == Cause::Expired { Op::Del } else { Op::Put(Value::default()) };
        Change::new(Key::parse(key).unwrap(), op, Ballot(version), cause)
    }

    fn query(after: WatchPosition) -> HistoryQuery {
        HistoryQuery { shard: shard(), prefix: "k".to_owned(), after, is_from_client: true }
    }

    #[test]
    fn reads_of_one_change_each_bring_every_change_once() {
        let wanted = [
            change("k1", 4, Cause::Client),
            change("k2", 6, Cause::Client),
            change("k3", 5, Cause::Expired),
            change("k3", 6, Cause::Client),
            change("k4", 8, Cause::Client),
        ];
        let mut entry = wanted.to_vec();
        entry.insert(2, change("other", 6, Cause::Client));
        entry.insert(2, change("k4", 6, Cause::Client).hollowed());
        entry.insert(2, change("k5", 6, Cause::Internal));
        entry.insert(0, change("k0", 2, Cause::Flush));
        let mut position = WatchPosition::after(Ballot(2));
        for (index, next) in wanted.iter().enumerate() {
            let query = query(position);
            let mut selection = Selection::new(&query);
            assert_eq!(selection.add(vec![(shard(), entry.clone())], 1), Some(index == wanted.len() - 1));
            assert_eq!(selection.history.changes, std::slice::from_ref(next));
            position = position.next_within(next.command_version());
        }
        assert_eq!(Selection::new(&query(WatchPosition::default())).add(vec![(shard(), entry)], 1), None);
    }

    #[test]
    fn an_entry_tells_its_version_without_being_decoded() {
        let changes = vec![(shard(), vec![change("k", 2, Cause::Client)])];
        let effects = Effects { version: Ballot(1 << 60), changes, ..Effects::default() };
        assert_eq!(EncodedEffects(encode(&effects).unwrap()).version(), Some(effects.version));
    }
}
