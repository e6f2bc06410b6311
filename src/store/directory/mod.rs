//! The data directory: the files in it, and its free disk space.

pub(super) mod files;
pub(super) mod room;
pub(super) mod roster;
pub(super) mod spare;
