//! Decides at the leader on the local writes that a node passes on. One that is taken keeps its version.

use std::time::Duration;

use super::WithChanges;
use crate::api::execution::engine::causes::Causes;
use crate::api::execution::engine::messages::{LocalVerdict, PassedWrite};
use crate::api::execution::engine::rows::LeaderRows;
use crate::store::update::Change;
use crate::store::{Error, Shard, WritePriority, flush_marker};
use crate::timers::OUTBOX_RETRY;
use crate::types::Ballot;

/// The versions that a local write has to be above.
#[derive(Clone, Copy, Default)]
struct KeyHistory {
    /// That of the key's row, which may be a tombstone.
    row: Option<Ballot>,
    /// That of the shard's last flush.
    flush: Ballot,
    /// A key without a row may have been deleted up to here.
    floor: Ballot,
}

/// The verdict if that is not to write it. `now` is the command's version.
fn verdict_without_writing(write: &PassedWrite, history: KeyHistory, now: Ballot) -> Option<LocalVerdict> {
    let KeyHistory { row, flush, floor } = history;
    if row == Some(write.version) {
        return Some(LocalVerdict::Taken);
    }
    if write.version <= flush.max(row.unwrap_or_default()) {
        return Some(LocalVerdict::Superseded);
    }
    if row.is_none() && write.version <= floor {
        match write.latest_up_to {
            None => return Some(LocalVerdict::Superseded),
            Some(applied) if applied < floor => return Some(LocalVerdict::Wait(OUTBOX_RETRY)),
            Some(_) => {}
        }
    }
    // Taking it now would move the log's time by one node's clock. That time may also jump, so the node asks again soon.
    let ahead = Duration::from_nanos(write.version.0.abs_diff(now.0));
    (write.version > now).then_some(LocalVerdict::Wait(ahead.min(2 * OUTBOX_RETRY)))
}

/// No key comes twice among the `writes`. Blocking.
pub(super) fn decide(
    rows: &LeaderRows,
    shard: &Shard,
    writes: Vec<PassedWrite>,
    causes: &Causes,
) -> Result<WithChanges<Vec<LocalVerdict>>, Error> {
    // The marker keeps its version when it is deleted.
    let flush = rows.stored_row(&flush_marker())?.map_or(Ballot::ZERO, |marker| marker.upd);
    let (mut verdicts, mut changes, mut reservations) = (Vec::new(), Vec::new(), Vec::new());
    for write in writes {
        let row = rows.last_write(&write.key)?;
        // After the row, since a floor is raised before its tombstones go.
        let floor = rows.stored.as_ref().map_or(Ballot::ZERO, |stored| stored.gc_floor());
        let history = KeyHistory { row: row.as_ref().map(|row| row.upd), flush, floor };
        if let Some(verdict) = verdict_without_writing(&write, history, causes.version) {
            verdicts.push(verdict);
            continue;
        }
        let PassedWrite { key, op, version, is_awaited, .. } = write;
        // The write that waits for it may be the deletion that makes room.
        let priority = if is_awaited { WritePriority::Removal } else { WritePriority::NewData };
        match shard.admit_update(&key, &op.value().cloned().map_or(Change::Del, Change::Put), priority) {
            Ok(reservation) => reservations.push(reservation),
            // It is acknowledged, and its own node's limits on sizes have let it pass.
            Err(Error::Invalid(_)) => {}
            Err(_) => {
                verdicts.push(LocalVerdict::Wait(OUTBOX_RETRY));
                continue;
            }
        }
        causes.note_local_write(&key, version);
        rows.note_deletion(Some(&key));
        verdicts.push(LocalVerdict::Taken);
        changes.push((key, op));
    }
    Ok((verdicts, changes))
}

#[cfg(test)]
mod tests {
    use LocalVerdict::{Superseded, Taken, Wait};

    use super::*;
    use crate::store::update::Op;
    use crate::types::Key;

    #[test]
    fn a_write_has_to_be_the_latest_and_not_from_the_future() {
        let key = Key::parse("k").unwrap();
        let write = PassedWrite { key, op: Op::Del, version: Ballot(10), latest_up_to: None, is_awaited: false };
        let verdict = |write: &PassedWrite, row: Option<i64>, flush, floor, now| {
            let history = KeyHistory { row: row.map(Ballot), flush: Ballot(flush), floor: Ballot(floor) };
            verdict_without_writing(write, history, Ballot(now))
        };
        let by_row = [None, Some(9), Some(10), Some(12)].map(|row| verdict(&write, row, 0, 0, 50));
        assert_eq!(by_row, [None, None, Some(Taken), Some(Superseded)]);
        assert_eq!([8, 12].map(|flush| verdict(&write, None, flush, 0, 50)), [None, Some(Superseded)]);
        assert_eq!([None, Some(9)].map(|row| verdict(&write, row, 0, 20, 50)), [Some(Superseded), None]);

        let of_voter = [18, 20].map(|applied| PassedWrite { latest_up_to: Some(Ballot(applied)), ..write.clone() });
        assert_eq!(of_voter.map(|write| verdict(&write, None, 0, 20, 50)), [Some(Wait(OUTBOX_RETRY)), None]);

        assert_eq!(verdict(&write, None, 0, 0, 4), Some(Wait(Duration::from_nanos(6))));
    }
}
