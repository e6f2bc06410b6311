//! One shard, whether its file is open or not.
//!
//! ```text
//!   Shard ─┬─► state: overlay, GC floor, failures   stays when the file is closed
//!          └─► file: one writer, a few readers      opened on first use, and kept open while the handle lives
//! ```
//!
//! A `Shard` value is a *handle*, and all handles of a shard share its state. A handle *holds* the file from its first use of it until
//! it is dropped.
//!
//! | files | what they do |
//! | --- | --- |
//! | `state`, `file`, `context` | the two parts above, and what all shards of a store have in common |
//! | `open_files`, `closed_file` | open and close files within their bound; work on a file that stays closed |
//! | `rollback` | notices a file that has lost writes |
//! | `admission`, `frames`, `queue`, `applier` | a write: disk space for it, its frame in memory, its row in the file |
//! | `reads`, `bounded_rows`, `value_size`, `scans`, `list`, `cursor`, `portable_scan` | read keys and ranges |
//! | `compare`, `recent_changes`, `scrub`, `tombstones`, `expiry`, `flushed` | serve repair and garbage collection |
//! | `pages`, `orphans`, `torn_collections` | serve collections that are stored in pages |
//! | `remote_rows` | rows of a shard that is used without a copy |
//! | `counts` | numbers of keys and bytes |
//! | `backup`, `salvage`, `transfer` | copy the shard |
//! | `victims` | picks the keys to evict from a shard that is used as a cache |
//! | `flag` | the flag that marks a copy as inconsistent, and on which readers wait |

mod admission;
pub(super) mod applier;
pub(super) mod backup;
pub(super) mod bounded_rows;
mod checksums;
mod closed_file;
pub mod compare;
pub(super) mod context;
mod counts;
pub(super) mod cursor;
mod expired_fields;
pub mod expiry;
mod file;
mod flag;
pub(super) mod flushed;
pub(super) mod frames;
pub(super) mod list;
pub(super) mod open_files;
pub(super) mod orphans;
pub(super) mod pages;
mod portable_scan;
mod queue;
pub(super) mod reads;
pub(super) mod recent_changes;
mod remote_rows;
mod rollback;
mod salvage;
mod scans;
pub(super) mod scrub;
mod state;
mod tombstones;
mod torn_collections;
pub(super) mod transfer;
mod value_size;
pub(super) mod victims;

use std::fmt;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use self::context::StoreContext;
pub(super) use self::file::CloseMode;
use self::file::ShardFile;
pub(crate) use self::state::ReadBarrier;
use self::state::ShardState;
use super::Error;
use super::attachment::Attachment;
use super::config::StoreConfig;
use super::memory::overlay::Visibility;
use crate::clock::Clock;
use crate::types::{Namespace, Org, ShardId};

/// One (org, namespace): a SQLite file with one writer and a few readers that never wait for it.
///
/// Cheap to share. Its file stays open for as long as it is held. After [`Shard::close`] every method returns
/// [`Error::Closed`], and [`Store::get`](super::Store::get) opens the file anew.
pub struct Shard {
    pub(super) state: Arc<ShardState>,
    /// Set only once. A scan must not continue in the empty file that has replaced a failed one, and take its result
    /// for complete.
    file: OnceLock<Arc<ShardFile>>,
    shows_local_writes: bool,
}

impl fmt::Debug for Shard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shard").field("id", self.id()).field("path", &self.path()).finish_non_exhaustive()
    }
}

impl Shard {
    pub(super) fn new(id: ShardId, context: Arc<StoreContext>, has_file: bool) -> Self {
        Self {
            state: Arc::new(ShardState::new(id, context, has_file)),
            file: OnceLock::new(),
            shows_local_writes: true,
        }
    }

    /// Another handle, which has not used the file and so does not keep it open.
    pub(super) fn clone_without_file(&self) -> Self {
        Self { state: Arc::clone(&self.state), file: OnceLock::new(), ..*self }
    }

    /// Another handle on the very file that this one uses.
    pub(crate) fn clone_with_file(&self) -> Self {
        Self { state: Arc::clone(&self.state), file: self.file.clone(), ..*self }
    }

    /// The same, for the clients of other nodes.
    pub(crate) fn without_local_writes(&self) -> Self {
        Self { shows_local_writes: false, ..self.clone_with_file() }
    }

    /// Which of the overlay's frames a read through this handle sees.
    fn in_overlay(&self, visibility: Visibility) -> Visibility {
        if self.shows_local_writes { visibility } else { Visibility::Committed }
    }

    /// Which shard this is.
    #[must_use]
    pub fn id(&self) -> &ShardId {
        &self.state.id
    }

    /// The namespace, which names the file.
    #[must_use]
    pub fn namespace(&self) -> &Namespace {
        &self.id().namespace
    }

    /// The org, which names the directory.
    #[must_use]
    pub fn org(&self) -> &Org {
        &self.id().org
    }

    /// The file: `<root>/<org>/<namespace>.db`.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.state.path
    }

    pub(crate) fn config(&self) -> &StoreConfig {
        &self.context().config
    }

    pub(crate) fn clock(&self) -> &dyn Clock {
        &*self.context().clock
    }

    /// The one value that the store keeps for the layers above it, such as the state of an embedding program's writes.
    pub(crate) fn attachment(&self) -> &Attachment {
        &self.context().attachment
    }

    fn context(&self) -> &StoreContext {
        &self.state.context
    }

    /// Fails if the shard is closed or has failed. Otherwise counts as a use, and returns the context. Opens no file.
    fn check_usable(&self) -> Result<&StoreContext, Error> {
        self.context().check_open()?;
        self.file.get().map_or(Ok(()), |file| file.check_open())?;
        self.check_not_poisoned()?;
        self.touch();
        Ok(self.context())
    }
}
