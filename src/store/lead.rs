//! `.outrigger/lead`: by how many seconds the times in the shards' files are ahead of dates. A number as text. The file is there only
//! once clocks were set.

use std::io;
use std::path::PathBuf;

use super::error::Error;
use super::files::OWN_DIRECTORY;
use super::manager::Manager;
use crate::clock::Lead;
use crate::disk;

/// No clock is wrong by more: 150 years.
const LEAD_SECONDS_MAX: u64 = 150 * 365 * 24 * 3600;

impl Manager {
    /// What was saved last. Without it a node still starts: it learns the lead from its peers, or from its journal. Blocking.
    pub(crate) fn saved_lead(&self) -> Lead {
        let path = self.lead_path();
        let read = || {
            let bytes = disk::read(&*self.shared.config.disk.open(&path)?)?;
            let seconds = String::from_utf8_lossy(&bytes).trim().parse::<i64>().ok();
            let seconds = seconds.filter(|seconds| seconds.unsigned_abs() <= LEAD_SECONDS_MAX);
            seconds.map(Lead::of_seconds).ok_or_else(|| io::Error::other("want a number of seconds"))
        };
        read().unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(%error, path = %path.display(), "the lead of the cluster's time counts as 0");
            }
            Lead::NONE
        })
    }

    /// Blocking.
    pub(crate) fn save_lead(&self, lead: Lead) -> Result<(), Error> {
        let (config, path) = (&self.shared.config, self.lead_path());
        let draft = path.with_extension("new");
        let write = || {
            let file = config.disk.create(&draft)?;
            file.write_at(format!("{}\n", lead.seconds()).as_bytes(), 0)?;
            file.sync()?;
            config.disk.rename(&draft, &path)?;
            config.disk.sync_directory(&config.root_dir.join(OWN_DIRECTORY))
        };
        write().map_err(|source| Error::io("writing", &path, source))
    }

    fn lead_path(&self) -> PathBuf {
        self.shared.config.root_dir.join(OWN_DIRECTORY).join("lead")
    }
}
