//! The data directory: which files are in it, and how much room it has.

pub(super) mod files;
pub(super) mod room;
pub(super) mod roster;
pub(super) mod spare;
