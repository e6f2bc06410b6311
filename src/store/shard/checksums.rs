//! Adds checksums to the file of an earlier release, or to one that another program has rewritten.

use super::backup::check_free_space;
use super::{CloseMode, Shard};
use crate::store::Error;
use crate::store::sqlite::{checksums, schema};

impl Shard {
    /// See [`Store::add_checksums`](crate::store::Store::add_checksums).
    pub(in crate::store) fn add_checksums(&self) -> Result<bool, Error> {
        let (config, path) = (self.config(), self.path());
        let _open_close_lock = self.state.open_close_lock.lock();
        self.check_not_poisoned()?;
        self.close_file(CloseMode::Sync, |open| !open.is_held())?;
        if self.has_open_file() {
            return Ok(false);
        }
        if !checksums::are_in(&*config.disk, path)? {
            tracing::info!(shard = %self.id(), bytes = self.bytes_on_disk(), "adding checksums to the file of this shard");
            // A crash may have left a copy, whose space is needed.
            let _ = config.disk.remove(&schema::new_path(path));
            check_free_space(&*config.disk, path, path)?;
            self.with_temporary_writer(|_| Ok(())).inspect_err(|error| self.poison_if_fatal(error))?;
            checksums::add_to(&*config.disk, &config.root_dir, path)?;
        }
        Ok(true)
    }
}
