//! The object store: named objects in a bucket or a directory. Each object is written atomically.

mod bucket;
mod clouds;
mod connector;
mod directory;
mod retries;
mod xml;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;

use self::bucket::CloudBucket;
use self::clouds::CloudSettings;
pub use self::retries::StoreRetries;
use super::error::{BackupError, run_blocking};
use super::location::Location;

/// The most names in one page of a listing.
const PAGE_NAMES_MAX: usize = 1000;

#[derive(Clone)]
pub(super) struct ObjectStore {
    backend: Arc<ObjectBackend>,
    /// Whether an object was written to the directory. From then on, a missing directory means that a network share is gone, and it must
    /// not be recreated on the local disk under the mount point.
    has_written: Arc<AtomicBool>,
    pub(super) retries: Arc<StoreRetries>,
}

enum ObjectBackend {
    Bucket(CloudBucket),
    Directory(PathBuf),
}

#[derive(Debug, Clone)]
pub(super) struct ListedObject {
    pub(super) name: String,
    pub(super) bytes: u64,
    /// It is in an archive storage class, and cannot be read until it is restored from there.
    pub(super) is_archived: bool,
}

/// Some objects in the order of their names.
#[derive(Debug, Clone, Default)]
struct ObjectPage {
    objects: Vec<ListedObject>,
    /// Where the next page starts, or `None` at the end.
    next: Option<String>,
}

impl ObjectStore {
    /// Reads the cloud's settings from environment variables. Sends no request yet.
    pub(super) fn new(location: &Location, instance_credentials: bool) -> Result<Self, BackupError> {
        let variable =
            |name: &str| std::env::var(name).ok().map(|text| text.trim().to_owned()).filter(|t| !t.is_empty());
        let settings = CloudSettings { variable: &variable, instance_credentials };
        // Keys that are given in the environment are not renewed when they expire.
        let renews_keys = variable("AWS_ACCESS_KEY_ID").is_none();
        // `address_variables` names the variables that give the address, for error messages.
        let of = |store, prefix: &str, address_variables| {
            let (prefix, place) = (prefix.to_owned(), location.to_string());
            ObjectBackend::Bucket(CloudBucket { store, prefix, location: place, address_variables, renews_keys })
        };
        let backend = match location {
            Location::S3 { bucket, prefix } => of(settings.s3(bucket)?, prefix, "AWS_REGION and AWS_ENDPOINT_URL"),
            Location::Google { bucket, prefix } => of(settings.google(bucket)?, prefix, "GOOGLE_BASE_URL"),
            Location::Azure { container, prefix } => {
                of(settings.azure(container)?, prefix, "AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ENDPOINT")
            }
            Location::Directory(root) => ObjectBackend::Directory(root.clone()),
        };
        Ok(Self { backend: Arc::new(backend), has_written: Arc::default(), retries: Arc::default() })
    }

    pub(super) async fn put(&self, name: &str, object: Bytes) -> Result<(), BackupError> {
        let attempt = || async {
            let object = object.clone();
            match &*self.backend {
                ObjectBackend::Bucket(bucket) => bucket.put(name, object).await,
                ObjectBackend::Directory(root) => {
                    if self.has_written.load(Ordering::Relaxed) {
                        self.check_present().await?;
                    }
                    let written =
                        on_disk(root, name, move |root, name| directory::put(&root.join(name), &object)).await;
                    written.inspect(|()| self.has_written.store(true, Ordering::Relaxed))
                }
            }
        };
        self.retries.retry(attempt).await
    }

    pub(super) async fn get(&self, name: &str) -> Result<Option<Vec<u8>>, BackupError> {
        let attempt = || async {
            match &*self.backend {
                ObjectBackend::Bucket(bucket) => bucket.get(name).await,
                ObjectBackend::Directory(root) => on_disk(root, name, directory::get).await,
            }
        };
        self.retries.retry(attempt).await
    }

    /// Deleting an object that is already gone succeeds.
    pub(super) async fn delete(&self, name: String) -> Result<(), BackupError> {
        let attempt = || async {
            match &*self.backend {
                ObjectBackend::Bucket(bucket) => bucket.delete(&name).await,
                ObjectBackend::Directory(root) => on_disk(root, &name, directory::delete).await,
            }
        };
        self.retries.retry(attempt).await
    }

    /// All objects below `folder`, which is empty or ends with a slash.
    pub(super) fn list(&self, folder: String) -> ObjectList<'_> {
        ObjectList { store: self, folder, after: None, next: Some(None) }
    }

    /// Lists the objects whose names within `folder` sort after `start`. Some stores list the earlier ones too.
    pub(super) fn list_after(&self, folder: String, start: &str) -> ObjectList<'_> {
        let after = Some(format!("{folder}{start}"));
        ObjectList { after, ..self.list(folder) }
    }

    /// Fails if the location is missing, so that an empty listing would prove nothing. For a missing bucket, the listing itself fails.
    pub(super) async fn check_present(&self) -> Result<(), BackupError> {
        match &*self.backend {
            ObjectBackend::Bucket(_) => Ok(()),
            ObjectBackend::Directory(root) => on_disk(root, "", |root, _| directory::check_present(root)).await,
        }
    }
}

/// Runs `work` on a blocking thread, with the directory and the name.
async fn on_disk<T: Send + 'static>(
    root: &Path,
    name: &str,
    work: impl FnOnce(&Path, &str) -> Result<T, BackupError> + Send + 'static,
) -> Result<T, BackupError> {
    let (root, name) = (root.to_owned(), name.to_owned());
    run_blocking(move || work(&root, &name)).await
}

/// A listing in progress.
pub(super) struct ObjectList<'a> {
    store: &'a ObjectStore,
    folder: String,
    /// The listing begins after this name.
    after: Option<String>,
    /// Where the next page starts: `Some(None)` at the beginning, then the previous page's token, and `None` at the end.
    next: Option<Option<String>>,
}

impl ObjectList<'_> {
    /// The next page. Only the last one may be empty, although a store's own pages can be empty anywhere, as among many delete markers.
    pub(super) async fn page(&mut self) -> Result<Option<Vec<ListedObject>>, BackupError> {
        while let Some(from) = self.next.take() {
            let ObjectPage { objects, next } = self.fetch(from).await?;
            self.next = next.map(Some);
            if !objects.is_empty() || self.next.is_none() {
                return Ok(Some(objects));
            }
        }
        Ok(None)
    }

    async fn fetch(&self, from: Option<String>) -> Result<ObjectPage, BackupError> {
        let attempt = || async {
            match &*self.store.backend {
                ObjectBackend::Bucket(bucket) => bucket.list(&self.folder, self.after.as_deref(), from.clone()).await,
                ObjectBackend::Directory(root) => {
                    let after = from.clone().or_else(|| self.after.clone()).unwrap_or_default();
                    on_disk(root, &self.folder, move |root, folder| directory::list(root, folder, &after)).await
                }
            }
        };
        self.store.retries.retry(attempt).await
    }
}
