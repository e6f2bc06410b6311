//! Keeps a second set of counts after a flush: those of the values that were written since. They are what clients and quotas see.

use super::Writer;
use crate::store::counts::{Counts, UnflushedCounts};
use crate::store::error::Error;
use crate::types::Ballot;

impl Writer {
    /// Counts the values above this flush's `version` from now on. Zero stands for no flush.
    pub(crate) fn begin_unflushed(&mut self, version: Ballot) {
        if self.unflushed.map_or(Ballot::ZERO, |unflushed| unflushed.above) != version {
            let is_complete = self.is_counted && self.counts.highest_version() <= version;
            let unflushed = UnflushedCounts { above: version, counts: Counts::default(), is_complete };
            self.unflushed = (version != Ballot::ZERO).then_some(unflushed);
        }
    }

    /// [`Self::begin_unflushed`] for a reader, who finds the counts in the file. Returns whether they are complete.
    pub(crate) fn begin_and_save_unflushed(&mut self, version: Ballot) -> Result<bool, Error> {
        if self.unflushed.is_none_or(|unflushed| unflushed.above < version) {
            self.begin_unflushed(version);
            self.is_unsynced = true;
            self.save_totals()?;
        }
        Ok(self.counted_unflushed().is_some())
    }

    /// What [`Self::correct_unflushed`] takes as `expected`.
    pub(crate) fn unflushed(&self) -> Option<UnflushedCounts> {
        self.unflushed
    }

    pub(crate) fn counted_unflushed(&self) -> Option<UnflushedCounts> {
        self.unflushed.filter(|unflushed| unflushed.is_complete)
    }

    /// Takes the counts that were `found` in a snapshot, from the moment at which this writer had `expected`.
    pub(crate) fn correct_unflushed(&mut self, expected: Option<UnflushedCounts>, found: Counts) -> Result<(), Error> {
        let Some((now, expected)) = self.unflushed.zip(expected).filter(|(now, expected)| now.above == expected.above)
        else {
            return Ok(());
        };
        let counts = now.counts.minus(expected.counts).plus(found);
        (self.unflushed, self.is_unsynced) = (Some(UnflushedCounts { counts, is_complete: true, ..now }), true);
        self.save_totals()
    }
}
