//! Backups in a *repository*: a directory, or a prefix in a store that speaks S3. `format.rs` draws what lies there.
//!
//! ```text
//!   keeper (the node with the lease) ─┐                                    ┌─► keeper/fill: a new cluster
//!                                     ├─► run ─► repository ─► staging ────┤
//!   `outrigger backup` ───────────────┘            │ seal                  └─► `outrigger restore`
//!                                                  ▼
//!                                          objects: S3, directory
//! ```
//!
//! The plain directory of SQLite files that `outrigger backup DIR` writes is another thing, and lies in `cli/`.

mod choice;
mod clearing;
mod error;
mod format;
mod keeper;
mod objects;
mod packer;
mod place;
mod repository;
mod run;
mod scratch;
mod seal;
mod staging;
#[cfg(test)]
mod tests;
mod tree;

pub use choice::RestorePoint;
pub use error::BackupError;
pub use format::{BackupId, BackupManifest, BackupName, show_date};
pub(crate) use keeper::{BackupNews, Keeper, KeeperParts};
pub use packer::ChunkPacker;
pub use place::{BackupConfig, Location};
pub use repository::Repository;
pub use run::{BackupRun, Maker, RunFigures};
pub use staging::Staged;
pub use tree::SavedTree;
