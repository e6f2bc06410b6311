//! The data directory: the files in it, and its free disk space.

pub(super) mod disk_budget;
pub(super) mod expected_files;
pub(super) mod files;
pub(super) mod reserve;
pub(super) mod write_priority;
