//! Backups in a *repository*: a directory, or a prefix in a bucket. `format.rs` describes its layout and defines the terms.
//!
//! ```text
//!   scheduler (on the lease holder) ──┐                                    ┌─► keeper/fill: a new cluster
//!                                     ├─► run ─► repository ─► staging ────┤
//!   `outrigger backup` ───────────────┘            │ seal                  └─► `outrigger restore`
//!                                                  ▼
//!                                          objects: bucket, directory
//! ```
//!
//! The plain directory of SQLite files that `outrigger backup DIR` writes is a different format, implemented in `cli/`.

mod choice;
mod clearing;
mod error;
mod format;
mod keeper;
mod lineage;
mod objects;
mod packer;
mod place;
mod point;
mod precedence;
mod repository;
mod run;
mod scratch;
mod seal;
mod slips;
mod staging;
#[cfg(test)]
mod tests;
mod tree;
mod verify;

pub use choice::{RestorePlan, RestoreTarget};
pub use error::BackupError;
pub use format::{BackupId, BackupManifest, BackupName, show_date};
pub(crate) use keeper::{BackupNews, Keeper, KeeperParts, give_up_fill};
pub use lineage::Maker;
pub use objects::StorePatience;
pub use packer::ChunkPacker;
pub use place::{BackupConfig, Location};
pub use point::RestorePoint;
pub use repository::Repository;
pub use run::{BackupRun, RunFigures};
pub use slips::slip_in_place;
pub use staging::Staged;
pub use tree::SavedTree;
