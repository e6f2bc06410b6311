//! Two small files in a node's data directory: the name of the node that owns it, and the secret for QUIC's stateless resets, by which a
//! restarted node tells its peers that their old connections are gone.

use std::io::{Read as _, Write as _};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use super::Error;
use crate::disk::{self, Disk};
use crate::replication::journal;
use crate::types::NodeId;

/// Whether the directory is marked as this node's. Fails if it is another node's. The peers would detect that too, but only by fencing that
/// other node permanently.
pub(super) fn has_owner_file(disk: &dyn Disk, data_dir: &Path, node: &NodeId) -> Result<bool, Error> {
    let owner = disk.open(&name_file(data_dir)).and_then(|file| disk::read(&*file)).unwrap_or_default();
    // An invalid name is the remains of a power loss, and counts as no mark.
    match NodeId::parse(String::from_utf8_lossy(&owner).trim()) {
        Err(_) => Ok(false),
        Ok(owner) if owner == *node => Ok(true),
        Ok(owner) => {
            Err(Error::ForeignData { path: data_dir.to_owned(), owner: owner.to_string(), node: node.clone() })
        }
    }
}

/// Marks the directory as this node's. Called once the node really starts, so that a mistake in the configuration claims no directory.
pub(super) fn write_owner_file(disk: &dyn Disk, data_dir: &Path, node: &NodeId) {
    let path = name_file(data_dir);
    // The mark is only a precaution, so failing to write it is not fatal: a full disk must not keep a node from serving reads.
    let write = || {
        let file = disk.create(&path)?;
        file.write_at(format!("{node}\n").as_bytes(), 0)?;
        file.sync()
    };
    if let Err(error) = write() {
        tracing::warn!(path = %path.display(), %error, "cannot mark the data directory as this node's");
    }
}

/// Whether users other than the owner and the group can access the data directory.
pub(super) fn is_open_to_others(data_dir: &Path) -> bool {
    std::fs::metadata(data_dir).is_ok_and(|directory| directory.mode() & 0o001 != 0)
}

fn name_file(data_dir: &Path) -> PathBuf {
    data_dir.join(journal::DIRECTORY).join("name")
}

/// The secret behind QUIC's stateless resets: random, and the same after a restart, so that peers learn at once that
/// their old connection is gone.
pub(super) fn reset_key(data_dir: &Path) -> Result<[u8; 32], Error> {
    let path = data_dir.join(journal::DIRECTORY).join("reset-key");
    let mut key = [0; 32];
    let mut read = disk::open_itself(std::fs::File::options().read(true), &path);
    if read.as_mut().is_ok_and(|file| file.read_exact(&mut key).is_ok()) {
        return Ok(key);
    }
    let key: [u8; 32] = rand::random();
    let mut options = std::fs::File::options();
    options.create(true).truncate(true).write(true).mode(0o600);
    let written = disk::open_itself(&mut options, &path).and_then(|mut file| file.write_all(&key));
    written.map_err(|source| Error::ResetKey { path, source })?;
    Ok(key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::OsDisk;

    /// A power loss can leave zeros in place of the name. They must not be taken for another node's name, or the node would refuse to start
    /// on its own data.
    #[test]
    fn a_partly_written_name_counts_as_no_owner() {
        let (dir, a) = (tempfile::tempdir().unwrap(), NodeId::parse("a").unwrap());
        std::fs::create_dir(dir.path().join(journal::DIRECTORY)).unwrap();
        assert!(!has_owner_file(&OsDisk, dir.path(), &a).unwrap());
        for torn in [&b"\0\0"[..], b"", b"\xff\xfe"] {
            std::fs::write(name_file(dir.path()), torn).unwrap();
            assert!(!has_owner_file(&OsDisk, dir.path(), &a).unwrap());
        }
        write_owner_file(&OsDisk, dir.path(), &a);
        assert!(has_owner_file(&OsDisk, dir.path(), &a).unwrap());
        let other = has_owner_file(&OsDisk, dir.path(), &NodeId::parse("b").unwrap());
        assert!(matches!(other, Err(Error::ForeignData { owner, .. }) if owner == "a"));
    }
}
