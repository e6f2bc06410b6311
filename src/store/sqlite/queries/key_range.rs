//! A range of keys, as a scan of a shard's file and of its overlay takes it.

use rusqlite::types::Value as SqlValue;

use crate::store::keys;
use crate::store::memory::overlay::{Overlay, OverlayCopy, Visibility};
use crate::types::Key;

/// A range of keys: from `start` on, before `end`.
#[derive(Debug, Clone)]
pub(crate) struct KeyRange {
    pub(crate) start: String,
    pub(crate) end: Option<String>,
}

impl KeyRange {
    /// Copies the overlay's frames in this range, at most `frames_max`. Calls `under_lock` under the overlay's lock.
    pub(crate) fn copy_overlay(
        &self,
        visibility: Visibility,
        overlay: &Overlay,
        frames_max: usize,
        under_lock: impl FnOnce(),
    ) -> OverlayCopy {
        overlay.copy_range(visibility, &self.start, self.end.as_deref(), frames_max, under_lock)
    }

    /// The keys under `prefix` and after `after`.
    pub(crate) fn new(prefix: &str, after: Option<&Key>) -> Self {
        let start = match after {
            // No key holds a NUL after its first byte, so this is the least text above `after`.
            Some(after) if after.as_str() >= prefix => format!("{after}\0"),
            _ => prefix.to_owned(),
        };
        Self { start, end: keys::prefix_end(prefix) }
    }

    /// [`KeyRange::new`] without the internal keys, which come before all others.
    pub(crate) fn for_clients(prefix: &str, after: Option<&Key>) -> Self {
        let Self { start, end } = Self::new(prefix, after);
        let visible = |key: String| if key.as_str() < "\u{1}" { "\u{1}".to_owned() } else { key };
        Self { start: visible(start), end: end.map(visible) }
    }

    /// The keys after `after`, or all from the first on, and up to `upto`, or to the last.
    pub(crate) fn between(after: Option<&Key>, upto: Option<&Key>) -> Self {
        Self { end: upto.map(|upto| format!("{upto}\0")), ..Self::new("", after) }
    }

    /// The SQL parameters of this range. All text sorts below all blobs, so an empty blob means "no upper bound".
    pub(super) fn sql_bounds(&self) -> Vec<SqlValue> {
        let end = self.end.clone().map_or(SqlValue::Blob(Vec::new()), SqlValue::Text);
        vec![SqlValue::Text(self.start.clone()), end]
    }
}
