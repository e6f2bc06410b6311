//! Reads the log for one origin's subscription, at the pace of its stream. So a slow origin takes no memory.

use std::io;
use std::sync::Arc;

use outrigger_types::Ballot;
use tokio::sync::watch;

use super::leases::Leases;
use crate::change::Changes;
use crate::entry::Effects;
use crate::in_place::in_place_if_long;
use crate::raft::Group;
use crate::request::LeadershipId;
use crate::stream::decode;
use crate::subscription::{Committed, Filter, Position};

/// A message covers no further entry after this many bytes of entries.
const READ_BYTES_MAX: usize = 1024 * 1024;
/// The origin hears how far it has got whenever this share of the log has passed, so that it can go on with another leader.
const LOG_DIVISOR: usize = 2;

/// The index of a leadership's last applied entry, and its changes.
pub(super) type LastApplied = (u64, Arc<Changes>);

pub(super) struct Tail {
    pub(super) leadership: LeadershipId,
    pub(super) applied: watch::Receiver<LastApplied>,
    pub(super) leases: Arc<Leases>,
    pub(super) filter: Filter,
    /// The last entry that was read.
    upto: u64,
    /// Of the entries that were read since the last message.
    untold_bytes: usize,
    /// That of the last write that was read.
    version: Ballot,
    /// The origin wanted to go on from an entry that this log does not know.
    has_gap: bool,
}

impl Tail {
    pub(super) fn new(
        leadership: LeadershipId,
        mut applied: watch::Receiver<LastApplied>,
        leases: Arc<Leases>,
        (group, after): (&Group, Option<Position>),
    ) -> Self {
        applied.mark_changed();
        let known = after.filter(|after| group.position(after.index) == Some(*after));
        let upto = known.map_or_else(|| applied.borrow().0, |known| known.index);
        Self {
            leadership,
            applied,
            leases,
            filter: Filter::default(),
            upto,
            untold_bytes: 0,
            version: Ballot::ZERO,
            has_gap: known != after,
        }
    }

    /// Reads some entries, at most up to the index `until`. Unless the result [is due](Committed::is_due), all are read.
    pub(super) fn read(&mut self, group: &Group, until: u64) -> io::Result<Committed> {
        let (mut committed, bytes_max) = (
            Committed { has_gap: std::mem::take(&mut self.has_gap), ..Committed::default() },
            READ_BYTES_MAX.min(group.log_bytes_min() / LOG_DIVISOR),
        );
        while self.upto < until && self.untold_bytes <= bytes_max {
            self.upto += 1;
            let Some((effects, bytes)) = group.effects_at(self.upto) else {
                (self.upto, committed.has_gap) = (until, true);
                break;
            };
            self.untold_bytes += bytes;
            let last = self.applied.borrow().clone();
            let changes = match (last, effects) {
                ((index, changes), _) if index == self.upto => changes,
                (_, Some(effects)) => Arc::new(decode::<Effects>(&effects.0)?.changes),
                (_, None) => continue,
            };
            let last_writes = changes.iter().filter_map(|(_, changes)| changes.last());
            self.version = last_writes.map(|change| change.row.version).fold(self.version, Ballot::max);
            in_place_if_long(bytes, || committed.changes.extend(self.filter.select(&changes)));
        }
        let is_due = committed.has_gap || !committed.changes.is_empty() || self.untold_bytes > bytes_max;
        if is_due {
            self.untold_bytes = 0;
        }
        // An entry that has just been purged gives a position from which no leader goes on.
        let upto = group.position(self.upto).unwrap_or(Position { index: self.upto, leader: 0 });
        Ok(Committed { upto, version: self.version, is_due, ..committed })
    }
}
