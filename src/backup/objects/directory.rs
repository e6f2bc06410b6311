//! Objects as files. All of it blocks.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::Path;

use super::{ObjectPage, PAGE_NAMES_MAX};
use crate::backup::error::BackupError;
use crate::backup::seal::OBJECT_BYTES_MAX;
use crate::disk::{self, OsDisk};

/// How many folders deep the deepest object lies.
const FOLDERS_MAX: usize = 4;

pub(super) fn put(path: &Path, object: &[u8]) -> Result<(), BackupError> {
    let (folder, draft) = (path.parent().unwrap_or(path), path.with_extension("partial"));
    let made = disk::create_directory(&*OsDisk::shared(), folder);
    made.and_then(|()| disk::replace_file(path, &draft, object)).map_err(|error| {
        // It may never have been made.
        let _ = fs::remove_file(&draft);
        BackupError::file("write", path, &error)
    })
}

pub(super) fn get(path: &Path) -> Result<Option<Vec<u8>>, BackupError> {
    let mut object = Vec::new();
    // One that is longer fails its check.
    match File::open(path).and_then(|file| file.take(OBJECT_BYTES_MAX as u64).read_to_end(&mut object)) {
        Ok(_) => Ok(Some(object)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(BackupError::file("read", path, &error)),
    }
}

pub(super) fn delete(root: &Path, name: &str) -> Result<(), BackupError> {
    let path = root.join(name);
    if let Err(error) = fs::remove_file(&path)
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(BackupError::file("remove", &path, &error));
    }
    // Folders go as far as they are empty, up to that of the history.
    let folders = Path::new(name).ancestors().skip(1).take_while(|folder| folder.components().count() > 2);
    let _ = folders.into_iter().try_for_each(|folder| fs::remove_dir(root.join(folder)));
    Ok(())
}

pub(super) fn list(root: &Path, folder: &str, after: &str) -> Result<ObjectPage, BackupError> {
    let mut objects = Vec::new();
    walk(root, folder, after, &mut objects).map_err(|error| BackupError::file("list", &root.join(folder), &error))?;
    let next = objects.last().filter(|_| objects.len() == PAGE_NAMES_MAX).map(|(name, _)| name.clone());
    Ok(ObjectPage { objects, next })
}

fn walk(root: &Path, folder: &str, after: &str, objects: &mut Vec<(String, u64)>) -> io::Result<()> {
    let entries = match fs::read_dir(root.join(folder)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    let mut names = Vec::new();
    for entry in entries {
        let entry = entry?;
        let slash = if entry.file_type()?.is_dir() { "/" } else { "" };
        names.extend(entry.file_name().to_str().map(|name| format!("{folder}{name}{slash}")));
    }
    names.sort();
    for name in names {
        if objects.len() == PAGE_NAMES_MAX {
            break;
        }
        if !name.ends_with('/') {
            // One that went meanwhile is not listed.
            let found = (name.as_str() > after).then(|| fs::metadata(root.join(&name)).ok()).flatten();
            objects.extend(found.map(|file| (name, file.len())));
        } else if name.matches('/').count() <= FOLDERS_MAX && (name.as_str() > after || after.starts_with(&name)) {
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
            found.extend(page.objects.into_iter().map(|(name, _)| name));
            next = page.next;
        }
        assert_eq!(found, names);
    }
}
