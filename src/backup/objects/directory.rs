//! A backup repository in a directory, possibly on a network share. Each object is a file, and its name is its path below the directory
//! `root`. Every function here blocks.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::Path;

use rustix::io::Errno;

use super::{ListedObject, ObjectPage, PAGE_NAMES_MAX};
use crate::backup::error::BackupError;
use crate::backup::seal::OBJECT_BYTES_MAX;
use crate::disk::{self, OsDisk};

/// The deepest nesting of folders above an object.
const DEPTH_MAX: usize = 4;

/// Classifies an I/O error. Those of an unavailable network share may be transient.
fn failed(doing: &str, path: &Path, error: &io::Error) -> BackupError {
    use io::ErrorKind::{HostUnreachable, NetworkDown, NotConnected, StaleNetworkFileHandle, TimedOut};
    let failed = BackupError::file(doing, path, error);
    match error.kind() {
        HostUnreachable | NetworkDown | NotConnected | StaleNetworkFileHandle | TimedOut => {
            BackupError::Unreachable(failed.to_string())
        }
        io::ErrorKind::PermissionDenied => {
            BackupError::Failed(format!("{failed}; let one user own the repository and make all of its backups"))
        }
        _ => failed,
    }
}

fn not_there(path: &Path) -> BackupError {
    let path = path.display();
    BackupError::Unreachable(format!("{path} is out of reach: there is no such directory; mount its share, or make it"))
}

/// The first backup creates the directory, but its parent must exist.
pub(super) fn check_present(root: &Path) -> Result<(), BackupError> {
    let has_parent = root.parent().is_none_or(|parent| parent.as_os_str().is_empty() || parent.is_dir());
    if root.is_dir() || (has_parent && !root.is_symlink()) { Ok(()) } else { Err(not_there(root)) }
}

/// Writes an object to a `.partial` file and then renames it, so that a reader never sees half of it.
pub(super) fn put(path: &Path, object: &[u8]) -> Result<(), BackupError> {
    let (folder, temp_path) = (path.parent().unwrap_or(path), path.with_extension("partial"));
    let made = disk::create_directory(&*OsDisk::shared(), folder);
    made.and_then(|()| disk::replace_file(path, &temp_path, object)).map_err(|error| {
        // The file may never have been created.
        let _ = fs::remove_file(&temp_path);
        failed("write", path, &error)
    })
}

/// Reads an object, or returns `None` if it does not exist.
pub(super) fn get(root: &Path, name: &str) -> Result<Option<Vec<u8>>, BackupError> {
    let (path, mut object) = (&root.join(name), Vec::new());
    // A longer file is truncated here, and then fails its integrity check.
    match File::open(path).and_then(|file| file.take(OBJECT_BYTES_MAX as u64).read_to_end(&mut object)) {
        Ok(_) => Ok(Some(object)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            // Without `backups/`, the whole share is probably unmounted, which must not be mistaken for one lost object.
            if root.join("backups").is_dir() { Ok(None) } else { Err(not_there(root)) }
        }
        // `Withheld`: only this one object is unreadable, for example because of its owner or a bad sector.
        Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::ACCESS | Errno::IO)) => {
            Err(BackupError::Withheld(failed("read", path, &error).to_string()))
        }
        Err(error) => Err(failed("read", path, &error)),
    }
}

pub(super) fn delete(root: &Path, name: &str) -> Result<(), BackupError> {
    let path = root.join(name);
    if let Err(error) = fs::remove_file(&path)
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(BackupError::file("remove", &path, &error));
    }
    // Remove the folders that have become empty, up to and including that of the history (one cluster's backups). Top-level folders stay.
    let folders = Path::new(name).ancestors().skip(1).take_while(|folder| folder.components().count() > 1);
    let _ = folders.into_iter().try_for_each(|folder| fs::remove_dir(root.join(folder)));
    Ok(())
}

/// One page of the objects below `folder` whose names sort after `after`. If the page is full, its `next` is the `after` of the next call.
pub(super) fn list(root: &Path, folder: &str, after: &str) -> Result<ObjectPage, BackupError> {
    let mut objects = Vec::new();
    walk(root, folder, after, &mut objects)?;
    let next = objects.last().filter(|_| objects.len() == PAGE_NAMES_MAX).map(|last| last.name.clone());
    Ok(ObjectPage { objects, next })
}

/// The entries of `folder`, sorted. The names of folders end with a slash.
fn names_in(root: &Path, folder: &str) -> io::Result<Vec<String>> {
    let entries = match fs::read_dir(root.join(folder)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut names = Vec::new();
    for entry in entries {
        let entry = entry?;
        let kind = entry.file_type()?;
        let slash = if kind.is_dir() || (kind.is_symlink() && entry.path().is_dir()) { "/" } else { "" };
        names.extend(entry.file_name().to_str().map(|name| format!("{folder}{name}{slash}")));
    }
    // The root of a file system has this folder, which only root can read.
    names.retain(|name| name != "lost+found/");
    names.sort();
    Ok(names)
}

/// Appends the files below `folder` whose names sort after `after`, in order, until the page is full.
fn walk(root: &Path, folder: &str, after: &str, objects: &mut Vec<ListedObject>) -> Result<(), BackupError> {
    let unlisted = |error| failed("list", &root.join(folder), &error);
    for name in names_in(root, folder).map_err(unlisted)? {
        if objects.len() == PAGE_NAMES_MAX {
            break;
        }
        if !name.ends_with('/') {
            match (name.as_str() > after).then(|| fs::metadata(root.join(&name))) {
                Some(Ok(file)) => objects.push(ListedObject { name, bytes: file.len(), is_archived: false }),
                Some(Err(error)) if error.kind() != io::ErrorKind::NotFound => return Err(unlisted(error)),
                // A file that was deleted meanwhile is not listed.
                _ => {}
            }
        } else if name.matches('/').count() <= DEPTH_MAX && (name.as_str() > after || after.starts_with(&name)) {
            walk(root, &name, after, objects)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_of_many_pages_has_each_name_once_and_in_order() {
        let root = tempfile::tempdir().unwrap();
        let names: Vec<_> = (0..2 * PAGE_NAMES_MAX + 1).map(|n| format!("rows/h/{:02}/{n:05}", n / 300)).collect();
        for name in &names {
            fs::create_dir_all(root.path().join(name).parent().unwrap()).unwrap();
            fs::write(root.path().join(name), "").unwrap();
        }
        let (mut found, mut next) = (Vec::new(), Some(String::new()));
        while let Some(after) = next {
            let page = list(root.path(), "rows/", &after).unwrap();
            found.extend(page.objects.into_iter().map(|object| object.name));
            next = page.next;
        }
        assert_eq!(found, names);
    }
}
