//! Objects by name, in a bucket or a directory. An object is there whole or not at all.

mod credentials;
mod directory;
mod http;
mod s3;
mod signature;
mod xml;

use std::path::PathBuf;

use bytes::Bytes;

use super::error::{BackupError, elsewhere};
use super::place::Location;

/// The most names of one page.
const PAGE_NAMES_MAX: usize = 1000;

pub(super) enum ObjectStore {
    S3(Box<s3::S3Bucket>),
    Directory(PathBuf),
}

/// Some objects in the order of their names, with their sizes.
#[derive(Debug, Default)]
struct ObjectPage {
    objects: Vec<(String, u64)>,
    /// Where to go on; none at the end.
    next: Option<String>,
}

impl ObjectStore {
    /// Reads the variables of this process. Asks the store nothing yet.
    pub(super) fn new(location: &Location) -> Result<Self, BackupError> {
        let variable =
            |name: &str| std::env::var(name).ok().map(|text| text.trim().to_owned()).filter(|t| !t.is_empty());
        Ok(match location {
            Location::S3 { bucket, prefix } => Self::S3(Box::new(s3::S3Bucket::new(bucket, prefix, &variable)?)),
            Location::Directory(root) => Self::Directory(root.clone()),
        })
    }

    pub(super) async fn put(&self, name: &str, object: Bytes) -> Result<(), BackupError> {
        match self {
            Self::S3(bucket) => bucket.put(name, object).await,
            Self::Directory(root) => {
                let path = root.join(name);
                elsewhere(move || directory::put(&path, &object)).await
            }
        }
    }

    pub(super) async fn get(&self, name: &str) -> Result<Option<Vec<u8>>, BackupError> {
        match self {
            Self::S3(bucket) => bucket.get(name).await,
            Self::Directory(root) => {
                let path = root.join(name);
                elsewhere(move || directory::get(&path)).await
            }
        }
    }

    /// It is no error that the object is gone already.
    pub(super) async fn delete(&self, name: String) -> Result<(), BackupError> {
        match self {
            Self::S3(bucket) => bucket.delete(&name).await,
            Self::Directory(root) => {
                let root = root.clone();
                elsewhere(move || directory::delete(&root, &name)).await
            }
        }
    }

    /// All objects below `folder`, which ends with a slash.
    pub(super) fn list(&self, folder: String) -> ObjectList<'_> {
        ObjectList { store: self, folder, next: Some(None) }
    }
}

/// A list under way.
pub(super) struct ObjectList<'a> {
    store: &'a ObjectStore,
    folder: String,
    /// None at the end.
    next: Option<Option<String>>,
}

impl ObjectList<'_> {
    /// The next names and sizes.
    pub(super) async fn page(&mut self) -> Result<Option<Vec<(String, u64)>>, BackupError> {
        let Some(from) = self.next.take() else { return Ok(None) };
        let page = match self.store {
            ObjectStore::S3(bucket) => bucket.list(&self.folder, from.as_deref()).await?,
            ObjectStore::Directory(root) => {
                let (root, folder) = (root.clone(), self.folder.clone());
                elsewhere(move || directory::list(&root, &folder, &from.unwrap_or_default())).await?
            }
        };
        self.next = page.next.map(Some);
        Ok(Some(page.objects))
    }
}
