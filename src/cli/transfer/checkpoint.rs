//! Records how far an import or export has come, so that the next run resumes there.
//!
//! A checkpoint is a key in each database of the target. So it is lost together with the keys that it covers, and a job that starts
//! again on another machine finds it.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::link::Link;
use super::server::OWN_PREFIX;
use super::writer::Destination;
use crate::cli::failure::Failure;

/// A checkpoint expires after this, as the source will have changed too much.
const TTL_SECONDS: &[u8] = b"86400";

/// The progress in one database, stored as JSON.
#[derive(Serialize, Deserialize)]
struct Checkpoint {
    /// Identifies the source and the target. A run between other servers ignores the checkpoint.
    #[serde(rename = "source")]
    run_identity: String,
    /// A cursor of `SCAN`, or an offset in a file. All keys before it are done.
    position: u64,
    /// The database had no keys when the first run began.
    was_empty: bool,
    /// Some keys could not be copied.
    has_problems: bool,
}

/// The checkpoints of one run. With `--check` (`is_dry_run`), none is read or written.
pub(super) struct Checkpoints<'a> {
    destination: &'a Destination,
    /// Identifies the source and the target. None if a later run could not recognize the source.
    run_identity: Option<String>,
    /// By database, the checkpoints of an interrupted run that this one resumes.
    earlier: BTreeMap<u64, Checkpoint>,
    /// The databases with keys that may not be from the source.
    pub(super) databases_with_other_data: BTreeSet<u64>,
    /// No database that is copied had keys when this run began.
    pub(super) is_target_empty: bool,
    /// The databases that have a checkpoint.
    written: RefCell<BTreeSet<u64>>,
    in_flight: RefCell<BatchesInFlight>,
}

/// The key that holds a database's checkpoint.
fn checkpoint_key() -> Vec<u8> {
    format!("{OWN_PREFIX}checkpoint").into_bytes()
}

impl<'a> Checkpoints<'a> {
    /// Reads the checkpoints of the databases that `is_selected` selects. Their positions are used only if `resumes` is set. `source`
    /// identifies the source, if a later run can recognize it.
    pub(super) async fn load(
        destination: &'a Destination,
        source: Option<String>,
        is_selected: impl Fn(u64) -> bool,
        resumes: bool,
    ) -> Result<Self, Failure> {
        // Include the target's identity: a target that restarts can lose keys, and then be given a checkpoint that counts them as done.
        let target = destination.server.identity.as_deref().unwrap_or_default();
        let run_identity = source.map(|source| format!("{source} to {target}"));
        let non_empty: BTreeSet<_> =
            destination.server.key_counts().await?.into_keys().filter(|database| is_selected(*database)).collect();
        let mut checkpoints = Self {
            destination,
            run_identity,
            earlier: BTreeMap::new(),
            databases_with_other_data: non_empty.clone(),
            is_target_empty: non_empty.is_empty(),
            written: RefCell::default(),
            in_flight: RefCell::default(),
        };
        if destination.is_dry_run {
            return Ok(checkpoints);
        }
        let mut link = destination.server.listing_link();
        for database in non_empty {
            link.database = database;
            let reply = link.ask(&[b"GET", &checkpoint_key()]).await?;
            let Some(found) = reply.text().and_then(|text| serde_json::from_slice::<Checkpoint>(text).ok()) else {
                continue;
            };
            checkpoints.written.get_mut().insert(database);
            if Some(&found.run_identity) != checkpoints.run_identity.as_ref() {
                continue;
            }
            // A database that was empty before the first run holds only keys from the source.
            if found.was_empty {
                checkpoints.databases_with_other_data.remove(&database);
            }
            if resumes {
                checkpoints.earlier.insert(database, found);
            }
        }
        if !checkpoints.earlier.is_empty() {
            destination
                .report
                .warn_once("going on from where an earlier run stopped; use --restart if keys have changed since");
        }
        Ok(checkpoints)
    }

    /// Where to begin in a database.
    pub(super) fn position(&self, database: u64) -> u64 {
        self.earlier.get(&database).map_or(0, |checkpoint| checkpoint.position)
    }

    pub(super) fn had_problems(&self) -> bool {
        self.earlier.values().any(|checkpoint| checkpoint.has_problems)
    }

    /// Registers a batch that starts at `position`, and returns its number. Batches begin in order, and may end in any order.
    pub(super) fn begin(&self, database: u64, position: u64) -> u64 {
        self.in_flight.borrow_mut().begin(database, position)
    }

    /// Marks a batch as done, and writes its database's checkpoint if the position has advanced.
    pub(super) async fn end(&self, batch: u64, link: &mut Link<'_>) -> Result<(), Failure> {
        let Some((database, position)) = self.in_flight.borrow_mut().end(batch) else { return Ok(()) };
        let Some(run_identity) = self.run_identity.clone() else { return Ok(()) };
        if self.destination.is_dry_run || !self.destination.server.has_database(database) {
            return Ok(());
        }
        let has_problems = self.destination.report.problems.get() > 0 || self.had_problems();
        let checkpoint = Checkpoint {
            run_identity,
            position,
            was_empty: !self.databases_with_other_data.contains(&database),
            has_problems,
        };
        let checkpoint = serde_json::to_vec(&checkpoint).map_err(Failure::other)?;
        link.database = database;
        if let Some(line) = link.ask(&[b"SET", &checkpoint_key(), &checkpoint, b"EX", TTL_SECONDS]).await?.error() {
            self.destination
                .report
                .warn_once(&format!("no checkpoint can be written, so another run would begin anew: {line}"));
        } else {
            self.written.borrow_mut().insert(database);
        }
        Ok(())
    }

    /// Deletes the checkpoints, once all keys are done.
    pub(super) async fn remove(&self) -> Result<(), Failure> {
        let mut link = self.destination.server.link();
        for database in self.written.take() {
            link.database = database;
            if let Some(line) = link.ask(&[b"DEL", &checkpoint_key()]).await?.error() {
                return Err(link.step_failure(line).into_failure());
            }
        }
        Ok(())
    }
}

/// Tracks the batches that have begun and not ended, to find the position before which all keys are done.
#[derive(Default)]
struct BatchesInFlight {
    /// The database and position of each batch, by its number.
    batches: BTreeMap<u64, (u64, u64)>,
    /// For each database, the position of the last batch that began.
    latest: BTreeMap<u64, u64>,
    begun: u64,
}

impl BatchesInFlight {
    fn begin(&mut self, database: u64, position: u64) -> u64 {
        self.begun += 1;
        self.batches.insert(self.begun, (database, position));
        self.latest.insert(database, position);
        self.begun
    }

    /// Returns the batch's database and the position before which all keys are done, if that position has advanced.
    fn end(&mut self, batch: u64) -> Option<(u64, u64)> {
        let (database, position) = self.batches.remove(&batch)?;
        // Find the oldest unfinished batch of this database. If it began before this one, nothing has advanced. Otherwise all keys before
        // its start are done. If there is none, the start of the latest batch is used.
        let reached = match self.batches.iter().find(|(_, (other, _))| *other == database) {
            Some((older, _)) if *older < batch => return None,
            Some((_, (_, next))) => *next,
            None => *self.latest.get(&database)?,
        };
        (reached != position).then_some((database, reached))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_never_passes_a_batch_in_flight() {
        let mut in_flight = BatchesInFlight::default();
        // Pairs of database and position. Cursors of `SCAN` are not ordered, so only the order of the batches counts.
        let [a, b, c, d, other] = [(0, 0), (0, 70), (0, 20), (0, 50), (1, 0)].map(|(db, at)| in_flight.begin(db, at));
        // `b` ends before the older `a`, which changes nothing. The end of `a` advances to the start of `c`, and the end of `c` to the
        // start of `d`. `other` is the only batch of its database, so there is no later position to advance to.
        let reached = [b, a, d, other, c].map(|batch| in_flight.end(batch));
        assert_eq!(reached, [None, Some((0, 20)), None, None, Some((0, 50))]);
    }
}
