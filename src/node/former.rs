//! Sets the files of an observer aside when its cluster was founded anew. They may be the last copy of their rows.
//!
//! 1. The stopping node creates `.outrigger/former.new`, and in it a marker that names its disk and boot.
//! 2. A start that finds this directory moves the shards and the journal into it, before it opens any. It moves nothing if a
//!    node has run here since, as a version before 0.4.0 would.
//! 3. It renames the directory to `former-N`, which is a complete data directory.
//!
//! So a start after a crash finishes the move, and no node runs on a part of the old files. Other files in the data directory stay.

use std::io;
use std::path::{Path, PathBuf};

use crate::disk::{self, Disk, Kind};
use crate::replication::journal::{DIRECTORY, Header};
use crate::types::{Namespace, Org};

const UNFINISHED: &str = "former.new";
const MARKER_PREFIX: &str = ".scheduled-";
const PREFIX: &str = "former-";
/// How many earlier directories stay beside the latest. The largest do, so that a few false starts with an empty cluster lose nothing.
const EARLIER_KEPT_MAX: usize = 1;

/// Has the next start set the files aside.
pub(super) fn schedule(disk: &dyn Disk, data_dir: &Path) -> io::Result<()> {
    let own = data_dir.join(DIRECTORY);
    let unfinished = own.join(UNFINISHED);
    disk::create_directory(disk, &unfinished)?;
    if let Some(marker) = marker_name(disk, &own)? {
        disk.create(&unfinished.join(marker))?.sync()?;
    }
    disk.sync_directory(&unfinished)
}

/// The marker for the last run in this directory. `None` once the node header has been moved.
fn marker_name(disk: &dyn Disk, own: &Path) -> io::Result<Option<String>> {
    let last_boot = Header::last_boot(disk, own).map_err(|error| io::Error::other(error.to_string()))?;
    Ok(last_boot.map(|(id, boot)| format!("{MARKER_PREFIX}{id}-{boot}")))
}

/// Sets the files aside if that is scheduled, and returns where they are.
pub(super) fn set_aside_if_scheduled(disk: &dyn Disk, data_dir: &Path) -> io::Result<Option<PathBuf>> {
    let own = data_dir.join(DIRECTORY);
    let unfinished = own.join(UNFINISHED);
    // If `own` cannot be looked into, the journal says why.
    if !is_directory(disk, &own) || !is_directory(disk, &unfinished) {
        return Ok(None);
    }
    let _lock = disk.lock(&own.join("lock"))?.ok_or_else(|| io::Error::other("another process uses it"))?;
    let names = disk.names(&unfinished)?;
    if marker_name(disk, &own)?.is_some_and(|marker| !names.contains(&marker)) {
        if names.iter().all(|name| name.starts_with(MARKER_PREFIX)) {
            remove_tree(disk, &unfinished)?;
        } else {
            let kept = finish(disk, &own, &unfinished)?;
            tracing::warn!(path = %kept.display(), "only some files of an earlier founding were set aside");
        }
        return Ok(None);
    }
    for org in orgs(disk, data_dir)? {
        move_files(disk, &data_dir.join(&org), &unfinished.join(&org), is_shard_file)?;
    }
    // The list of the shard files that have to exist.
    remove_tree(disk, &own.join("shards"))?;
    let is_state = |name: &str| matches!(name, "node" | "name" | "lead") || name.starts_with("journal-");
    move_files(disk, &own, &unfinished.join(DIRECTORY), is_state)?;
    finish(disk, &own, &unfinished).map(Some)
}

/// Gives the directory its number, and removes the earlier ones that are not kept.
fn finish(disk: &dyn Disk, own: &Path, unfinished: &Path) -> io::Result<PathBuf> {
    let path_of = |number: u64| own.join(format!("{PREFIX}{number}"));
    let mut earlier = Vec::new();
    for number in disk.names(own)?.iter().filter_map(|name| name.strip_prefix(PREFIX)?.parse().ok()) {
        if is_directory(disk, &path_of(number)) {
            earlier.push((shard_bytes(disk, &path_of(number))?, number));
        }
    }
    let finished = path_of(earlier.iter().map(|(_, number)| number.saturating_add(1)).max().unwrap_or(1));
    earlier.sort_unstable();
    for (_, number) in earlier.into_iter().rev().skip(EARLIER_KEPT_MAX) {
        tracing::warn!(path = %path_of(number).display(), "removing files that were set aside earlier");
        remove_tree(disk, &path_of(number))?;
    }
    disk.rename(unfinished, &finished)?;
    disk.sync_directory(own)?;
    Ok(finished)
}

/// False for a link to one: none is followed inside the data directory.
fn is_directory(disk: &dyn Disk, path: &Path) -> bool {
    matches!((disk.is_link(path), disk.kind(path)), (Ok(false), Ok(Some(Kind::Directory))))
}

fn orgs(disk: &dyn Disk, data_dir: &Path) -> io::Result<Vec<String>> {
    let mut names = disk.names(data_dir)?;
    names.retain(|name| Org::of_any(name).is_ok() && is_directory(disk, &data_dir.join(name)));
    Ok(names)
}

fn is_shard_file(name: &str) -> bool {
    let namespace = [".db", ".db-wal", ".db-shm", ".db-journal"].iter().find_map(|suffix| name.strip_suffix(suffix));
    namespace.is_some_and(|namespace| Namespace::parse(namespace).is_ok())
}

fn shard_bytes(disk: &dyn Disk, data_dir: &Path) -> io::Result<u64> {
    let mut total = 0;
    for org in orgs(disk, data_dir)?.iter().map(|org| data_dir.join(org)) {
        for name in disk.names(&org)? {
            if let Some(Kind::File(bytes)) = disk.kind(&org.join(name))? {
                total += bytes;
            }
        }
    }
    Ok(total)
}

fn move_files(disk: &dyn Disk, from: &Path, to: &Path, is_moved: fn(&str) -> bool) -> io::Result<()> {
    disk::create_directory(disk, to)?;
    for name in disk.names(from)?.iter().filter(|name| is_moved(name)) {
        let path = from.join(name);
        let explain = |error: io::Error| {
            io::Error::new(error.kind(), format!("{}: {error}; move it to {} by hand", path.display(), to.display()))
        };
        disk.rename(&path, &to.join(name)).map_err(explain)?;
    }
    disk.sync_directory(to)?;
    disk.sync_directory(from)
}

pub(super) fn remove_tree(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    if !is_directory(disk, path) {
        return disk
            .remove(path)
            .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) });
    }
    disk.names(path)?.iter().try_for_each(|name| remove_tree(disk, &path.join(name)))?;
    disk.sync_directory(path)?;
    disk.remove_directory(path)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::disk::OsDisk;
    use crate::replication::journal::{Journal, JournalConfig};

    fn boot(data_dir: &Path) {
        drop(Journal::open(JournalConfig::at(data_dir), 1).unwrap());
    }

    fn write(path: &Path, bytes: usize) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, vec![1; bytes]).unwrap();
    }

    #[test]
    fn a_move_that_broke_off_anywhere_is_finished_and_leaves_other_files() {
        let moved = ["acme/a.db", "acme/a.db-wal", ".outrigger/node", ".outrigger/journal-1.log"];
        let others = ["cluster.key", "backups/acme/a.db", "acme/notes.txt", ".outrigger/reset-key"];
        for already_moved in 0..1 << moved.len() {
            let dir = tempfile::tempdir().unwrap();
            let (data, own) = (dir.path(), dir.path().join(DIRECTORY));
            boot(data);
            let header = fs::read(own.join("node")).unwrap();
            for file in others.iter().chain(&[".outrigger/shards/acme/a.db.kept"]) {
                write(&data.join(file), 1);
            }
            schedule(&OsDisk, data).unwrap();
            fs::remove_file(own.join("node")).unwrap();
            for (n, file) in moved.iter().enumerate() {
                let place = if already_moved & (1 << n) == 0 { data.to_owned() } else { own.join(UNFINISHED) };
                write(&place.join(file), 1);
                if *file == ".outrigger/node" {
                    fs::write(place.join(file), &header).unwrap();
                }
            }
            let aside = set_aside_if_scheduled(&OsDisk, data).unwrap().unwrap();
            assert!(moved.iter().all(|file| aside.join(file).exists() && !data.join(file).exists()));
            assert!(others.iter().all(|file| data.join(file).exists()) && !own.join("shards").exists());
            assert_eq!(set_aside_if_scheduled(&OsDisk, data).unwrap(), None);
        }
    }

    #[test]
    fn the_latest_and_the_largest_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        for bytes in [10, 500, 20, 30, 1] {
            write(&dir.path().join("acme/a.db"), bytes);
            schedule(&OsDisk, dir.path()).unwrap();
            set_aside_if_scheduled(&OsDisk, dir.path()).unwrap();
        }
        let mut names = OsDisk.names(&dir.path().join(DIRECTORY)).unwrap();
        names.sort();
        assert_eq!(names, ["former-2", "former-5", "lock"]);
    }

    #[test]
    fn nothing_is_moved_if_a_node_has_run_since_it_was_scheduled() {
        for has_begun in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let (data, own) = (dir.path(), dir.path().join(DIRECTORY));
            boot(data);
            schedule(&OsDisk, data).unwrap();
            if has_begun {
                write(&own.join(UNFINISHED).join("acme/old.db"), 1);
            }
            boot(data);
            write(&data.join("acme/a.db"), 1);
            assert_eq!(set_aside_if_scheduled(&OsDisk, data).unwrap(), None);
            assert!(data.join("acme/a.db").exists() && !own.join(UNFINISHED).exists());
            assert_eq!(own.join("former-1/acme/old.db").exists(), has_begun);
        }
    }
}
