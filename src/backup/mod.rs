//! Backups in a *repository*: a directory, or a prefix in a bucket. A backup is a *manifest* that lists *chunks* of rows. Between scheduled
//! backups, all changes are logged too, so a restore can go to any moment. `format.rs` describes the layout.
//!
//! ```text
//!   scheduler (on the lease holder) ──┐                                    ┌─► scheduler: a new cluster
//!                                     ├─► run ─► repository ─► staging ────┤
//!   `outrigger backup` ───────────────┘            │ seal                  └─► `outrigger restore`
//!                                                  ▼
//!                                          objects: bucket, directory
//! ```
//!
//! `run` makes one backup, for the scheduler on the one node that holds the backup lease, or for the command. `repository` reads and writes
//! objects, `seal` wraps each so that damage is detected, and `objects` talks to the store. `staging` assembles the rows to restore in a
//! temporary file. From there the command writes them, or a new cluster restores itself. `retention` deletes expired objects.
//!
//! The plain directory of SQLite files that `outrigger backup DIR` writes is a different format, implemented in `cli/`.

mod ancestry;
mod choice;
mod error;
mod format;
mod location;
mod objects;
mod packer;
mod point;
mod precedence;
mod repository;
mod retention;
mod run;
mod scheduler;
mod scratch;
mod seal;
mod staging;
#[cfg(test)]
mod tests;
mod tree;
mod typos;
mod verify;

pub use ancestry::BackupTemplate;
pub use choice::{RestorePlan, RestoreTarget};
pub use error::BackupError;
pub use format::{BackupId, BackupManifest, BackupName, show_date};
pub use location::{BackupConfig, Location};
pub use objects::StoreRetries;
pub use packer::ChunkPacker;
pub use point::RestorePoint;
pub use repository::Repository;
pub use run::{BackupRun, BackupStats};
pub(crate) use scheduler::{BackupHealth, BackupScheduler, SchedulerContext, give_up_initial_restore};
pub use staging::StagedRows;
pub use tree::SavedTree;
pub use typos::location_typo;
