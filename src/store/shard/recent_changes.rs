//! A shard's part in comparing by recent changes (`protocol/store/recent/`).
//!
//! Each commit enters the store's change log with what it adds to the shard's checksum. The last digest that was taken, plus those
//! additions, is the shard's summary at any moment, without a read of the file or a wait for its writer.

use outrigger_protocol::store::old_rows::OldRows;

use super::Shard;
use crate::store::digest::{Buckets, Digest, Sum, Summary, bucket_of};
use crate::store::memory::cache::CacheGeneration;
use crate::store::recent::{Checksums, Difference, ListedRow, RowChange, SummedRow, changes_since, explain};
use crate::store::update::Op;
use crate::store::{Error, Frame, Stored};
use crate::types::{Key, KeyMap};

/// How far a shard looks back for the moment at which it had a peer's summary.
const SEARCHED_CHANGES_MAX: usize = 4_096;

/// A moment in the order of a shard's commits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct CommitPosition {
    /// The shard's newest entry in the change log.
    newest: u64,
    changes: usize,
    /// How many commits had an unknown effect on the checksum.
    unknown: u64,
    /// What the others have added to it.
    added: Sum,
}

/// The moment of a digest, from which later summaries are worked out.
#[derive(Debug, Clone, Copy)]
pub(super) struct SummaryBase {
    pub(super) position: CommitPosition,
    /// It changes if rows change other than by a commit.
    pub(super) generation: CacheGeneration,
    /// `None` until the digest is done.
    pub(super) summary: Option<Summary>,
}

/// Locked while frames enter the overlay, so that the position matches what reads see.
#[derive(Debug, Default)]
pub(super) struct RecentChanges {
    pub(super) position: CommitPosition,
    pub(super) base: Option<SummaryBase>,
    pub(super) old_rows: OldRows,
}

impl RecentChanges {
    /// Returns the position of a digest that begins now. Under steady writes some commit comes before the digest is done, so the effects
    /// of commits are worked out from now on. Otherwise no digest would ever give a summary.
    pub(super) fn begin_digest(&mut self, generation: CacheGeneration) -> CommitPosition {
        let position = self.position;
        self.base = self.valid_base(generation).or(Some(SummaryBase { position, generation, summary: None }));
        position
    }

    /// The base, if the effect of every commit since is known.
    fn valid_base(&self, generation: CacheGeneration) -> Option<SummaryBase> {
        self.base.filter(|base| base.position.unknown == self.position.unknown && base.generation == generation)
    }

    /// Whether these frames may enter. Only a bundle's are committed together, and they share their ballot.
    fn admit(&mut self, frames: &[Frame]) -> bool {
        frames.first().is_none_or(|frame| self.old_rows.admit(frame.ballot))
    }

    /// Unlinks the changes so far, because they no longer tell what the rows are.
    pub(super) fn forget(&mut self) {
        (self.position.newest, self.base) = (0, None);
    }

    fn summary(&self, generation: CacheGeneration) -> Option<Summary> {
        let base = self.valid_base(generation)?;
        let added = self.position.added.minus(base.position.added);
        base.summary.map(|summary| Summary { sum: summary.sum.plus(added), ..summary })
    }
}

/// A copy's checksums, and the rows that it had changed last at that moment.
#[derive(Debug)]
pub(crate) struct ChangeList {
    pub(crate) checksums: Checksums,
    pub(crate) rows: KeyMap<Key, SummedRow>,
    /// No earlier change is known.
    pub(crate) is_all: bool,
}

impl Shard {
    /// Logs the frames and runs `insert`, which puts them into the overlay, unless a GC floor that is being adopted covers them. Returns
    /// whether any was inserted.
    pub(super) fn log_changes(&self, frames: &[Frame], insert: impl FnOnce() -> bool) -> bool {
        let (context, state) = (self.context(), &self.state);
        let generation = state.overlay.cache_generation();
        let mut recent = state.recent.lock();
        // A store without a journal has no peers, and a snapshot would displace the changes of all other shards.
        if context.has_no_journal() || self.is_loading() {
            recent.forget();
            recent.position.unknown += 1;
            return recent.admit(frames) && insert();
        }
        // The driver has just read these rows, so they are seldom in the file alone.
        let may_read_file = recent.valid_base(generation).is_some() && !context.read_latency.is_slow();
        let position = recent.position;
        drop(recent);
        let stored = |key| match may_read_file {
            true => self.committed_row_without_opening(key).ok().flatten(),
            false => self.committed_in_memory(key),
        };
        let changes: Vec<_> = frames.iter().filter_map(|frame| change_by(frame, stored(&frame.key))).collect();
        let mut recent = state.recent.lock();
        if !recent.admit(frames) {
            return false;
        }
        let are_rows_unchanged = recent.position == position && state.overlay.cache_generation() == generation;
        let position = &mut recent.position;
        for mut change in changes {
            change.delta = change.delta.filter(|_| are_rows_unchanged);
            position.changes += 1;
            position.unknown += u64::from(change.delta.is_none());
            position.added = position.added.plus(change.delta.unwrap_or_default());
            position.newest = context.change_log.push(position.newest, change);
        }
        insert()
    }

    /// The summary of all rows as reads see them, if it is known without a digest.
    pub(crate) fn summary_in_memory(&self) -> Option<Summary> {
        self.summary_and_position().map(|(summary, _)| summary)
    }

    fn summary_and_position(&self) -> Option<(Summary, CommitPosition)> {
        let recent = self.state.recent.lock();
        let summary = recent.summary(self.state.overlay.cache_generation())?;
        (summary.floor == self.gc_floor() && !self.is_poisoned()).then_some((summary, recent.position))
    }

    /// Brings a digest that was taken at position `at` up to now. `None` if the change log does not explain the shard's present summary.
    pub(super) fn advance_digest(
        &self,
        (mut digest, at): (Digest, CommitPosition),
    ) -> Option<(Digest, CommitPosition)> {
        let (summary, position) = self.summary_and_position()?;
        for RowChange { key, delta, .. } in self.changes_before(position).take(position.changes - at.changes) {
            digest.add(bucket_of(key.as_str()), delta?);
        }
        (digest.summary() == summary).then_some((digest, position))
    }

    fn checksums(&self, by_bucket: bool) -> Result<(Checksums, CommitPosition), Error> {
        if let Some((summary, position)) = self.summary_and_position().filter(|_| !by_bucket) {
            return Ok((Checksums::Total(summary), position));
        }
        let (digest, position) = self.digest_and_position()?;
        Ok((if by_bucket { Checksums::ByBucket(digest) } else { Checksums::Total(digest.summary()) }, position))
    }

    fn changes_before(&self, position: CommitPosition) -> impl Iterator<Item = RowChange> {
        self.context().change_log.back_from(position.newest)
    }

    /// Lists the changes since this copy had the summary `since`, or else the last `depth`. With `buckets`, it lists only theirs, and
    /// gives a checksum for each bucket. Blocking.
    pub(crate) fn list_changes(
        &self,
        since: Option<Summary>,
        depth: usize,
        buckets: Option<&Buckets>,
    ) -> Result<ChangeList, Error> {
        let (checksums, position) = self.checksums(buckets.is_some())?;
        let exact_depth = match (&checksums, since) {
            (Checksums::Total(now), Some(then)) => {
                changes_since(*now, &then, self.changes_before(position).take(SEARCHED_CHANGES_MAX))
            }
            _ => None,
        };
        let (mut changes, mut rows) = (self.changes_before(position), KeyMap::default());
        for RowChange { key, row, delta } in changes.by_ref().take(exact_depth.unwrap_or(depth)) {
            if buckets.is_none_or(|buckets| buckets.contains_key(&key)) && !rows.contains_key(&key) {
                let row = if delta.is_some() { Some(row) } else { self.stored(&key)?.as_ref().map(SummedRow::of) };
                rows.extend(row.map(|row| (key, row)));
            }
        }
        Ok(ChangeList { checksums, rows, is_all: changes.next().is_none() })
    }

    /// Compares these buckets with a peer's list, going back at most `depth` changes here. Blocking.
    pub(crate) fn compare_changes(
        &self,
        theirs: ChangeList,
        within: &Buckets,
        depth: usize,
    ) -> Result<Difference, Error> {
        let mut listed: KeyMap<_, _> =
            theirs.rows.into_iter().map(|(key, theirs)| (key, ListedRow { theirs, mine: None })).collect();
        let note = |listed: &mut KeyMap<Key, ListedRow>, change: RowChange| {
            listed.get_mut(&change.key).into_iter().for_each(|row| row.mine = row.mine.max(Some(change.row)));
        };
        // Most listed keys have changed here too, so the log saves reading their rows.
        let before = self.state.recent.lock().position;
        let known = self.changes_before(before).take(2 * listed.len()).take_while(|change| change.delta.is_some());
        known.for_each(|change| note(&mut listed, change));
        for (key, row) in listed.iter_mut().filter(|(_, row)| row.mine.is_none()) {
            row.mine = self.stored(key)?.as_ref().map(SummedRow::of);
        }
        let (mine, position) = self.checksums(matches!(theirs.checksums, Checksums::ByBucket(_)))?;
        let meanwhile = self.changes_before(position).take(position.changes - before.changes);
        meanwhile.for_each(|change| note(&mut listed, change));
        Ok(explain(&mine, &theirs.checksums, within, &listed, self.changes_before(position).take(depth)))
    }
}

/// The change that a frame makes to its key's row, if that is known. `None` if the version stays.
fn change_by(frame: &Frame, stored: Option<Stored>) -> Option<RowChange> {
    let (key, row) = (frame.key.clone(), SummedRow { upd: frame.upd, is_live: frame.op != Op::Del });
    let Some(stored) = stored else { return Some(RowChange { key, row, delta: None }) };
    let before = stored.row.as_ref().map(SummedRow::of);
    let is_newer = frame.ballot > stored.ballot() && before.is_none_or(|before| before != row && before.upd <= row.upd);
    is_newer.then(|| RowChange { delta: Some(row.replacing(before, &key, stored.floor)), key, row })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Ballot, ShardId};

    /// Regression: a commit during a digest had an unknown effect, so a busy shard took one digest after the other.
    #[test]
    fn the_effect_of_a_commit_is_known_from_the_beginning_of_a_digest() {
        let (_dir, _clock, store) = crate::store::tests::store_with_manual_clock();
        let shard = store.open(&ShardId::parse("acme", "a").unwrap()).unwrap();
        store.set_journalled(true);
        let effect_of_deleting = |name| {
            let (key, upd) = (Key::parse(name).unwrap(), Ballot(1));
            shard.commit(&[Frame { shard: shard.id().clone(), seq: 0, key, op: Op::Del, upd, ballot: upd }]);
            let position = shard.state.recent.lock().position;
            shard.changes_before(position).next().unwrap().delta
        };
        effect_of_deleting("the file is not empty");
        shard.flush().unwrap();
        assert_eq!(effect_of_deleting("before"), None);
        shard.state.recent.lock().begin_digest(shard.state.overlay.cache_generation());
        assert!(effect_of_deleting("meanwhile").is_some());
    }
}
