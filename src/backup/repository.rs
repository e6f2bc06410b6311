//! Typed access to a repository's objects: manifests, chunks and segments. Everything that is read is verified.
//!
//! A *manifest* lists the *chunks* of rows that make up one backup, and a *segment* holds later changes. A *history* is all backups of one
//! cluster, and a *run* makes one backup. `format.rs` has the layout. Objects are *sealed* for storage (`seal.rs`), and the keyring's
//! `open` undoes that.

use std::path::Path;
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::error::{BackupError, run_blocking};
use super::format::{BackupId, BackupManifest, BackupName, ChunkRows, SavedChunk, SegmentId};
use super::location::Location;
use super::objects::{ObjectStore, StoreRetries};
use super::seal::Keyring;
use crate::messagepack;

/// How many manifests in a row may be damaged before a history counts as unreadable.
const DAMAGED_MANIFESTS_MAX: usize = 16;
/// The most concurrent requests to the store for one operation.
pub(super) const REQUESTS_MAX: usize = 4;

/// The backup repository at one location.
pub struct Repository {
    pub(super) objects: ObjectStore,
    pub(super) keyring: Arc<Keyring>,
    /// The location, for messages.
    pub(super) location: String,
}

impl Repository {
    /// Reads the key file and the cloud's environment variables. Sends no request yet. Blocking.
    pub fn open(location: &Location, key_file: Option<&Path>) -> Result<Arc<Self>, BackupError> {
        Self::open_with(location, key_file, false)
    }

    /// Like [`Self::open`]. With `instance_credentials`, it may also ask the machine's metadata service for credentials.
    pub fn open_with(
        location: &Location,
        key_file: Option<&Path>,
        instance_credentials: bool,
    ) -> Result<Arc<Self>, BackupError> {
        let (objects, keys) = (ObjectStore::new(location, instance_credentials)?, Arc::new(Keyring::read(key_file)?));
        Ok(Arc::new(Self { objects, keyring: keys, location: location.to_string() }))
    }

    /// The same repository, with retries while the store is unavailable.
    #[must_use]
    pub fn with_retries(&self, retries: StoreRetries) -> Arc<Self> {
        let mut objects = self.objects.clone();
        objects.retries = Arc::new(retries);
        Arc::new(Self { objects, keyring: Arc::clone(&self.keyring), location: self.location.clone() })
    }

    /// Why a request is waiting to be tried again, if one is.
    #[must_use]
    pub fn retry_reason(&self) -> Option<String> {
        self.objects.retries.retry_reason()
    }

    /// Whether a directory has been used as a repository. Blocking.
    #[must_use]
    pub fn is_repository_dir(directory: &Path) -> bool {
        let is_history = |entry: std::fs::DirEntry| entry.file_name().to_str().and_then(BackupId::parse).is_some();
        let has_one = |folder| std::fs::read_dir(directory.join(folder)).is_ok_and(|all| all.flatten().any(is_history));
        ["backups", "rows"].into_iter().any(has_one)
    }

    /// All finished backups, sorted by history and run.
    pub async fn backups(&self) -> Result<Vec<BackupName>, BackupError> {
        let (mut list, mut names) = (self.objects.list("backups/".to_owned()), Vec::new());
        while let Some(page) = list.page().await? {
            names.extend(page.iter().filter_map(|object| BackupName::parse(&object.name)));
        }
        names.sort();
        Ok(names)
    }

    /// Reads the manifest of a backup.
    pub async fn manifest(&self, name: BackupName) -> Result<BackupManifest, BackupError> {
        self.read(name.to_string()).await
    }

    /// The last of `names` whose manifest is readable, if any, and the error of the very last name if that one is not. The search goes
    /// backwards. It skips damaged or archived manifests, and stops at one that is unreadable for another reason, such as a
    /// wrong key.
    pub(super) async fn last_readable(
        &self,
        names: &[BackupName],
    ) -> Result<(Option<(BackupName, BackupManifest)>, Option<BackupError>), BackupError> {
        let mut first_error = None;
        for name in names.iter().rev().take(DAMAGED_MANIFESTS_MAX) {
            match self.manifest(*name).await {
                Ok(manifest) => return Ok((Some((*name, manifest)), first_error)),
                Err(error) if error.is_damaged_or_archived() => first_error = first_error.or(Some(error)),
                Err(error) if error.is_unreadable() => return Ok((None, first_error.or(Some(error)))),
                Err(error) => return Err(error),
            }
        }
        Ok((None, first_error))
    }

    /// Reads a chunk, and checks its number of rows against the manifest's entry, `chunk`.
    pub(super) async fn chunk(&self, history: BackupId, chunk: &SavedChunk) -> Result<ChunkRows, BackupError> {
        let name = chunk.name.object_name(history);
        let rows: ChunkRows = self.read(name.clone()).await?;
        if rows.0.len() as u64 != chunk.keys.saturating_add(chunk.internal_rows) {
            return Err(self.damaged(&name, "it does not have the rows that its manifest counts"));
        }
        Ok(rows)
    }

    pub(super) async fn read<T: DeserializeOwned + Send + 'static>(&self, name: String) -> Result<T, BackupError> {
        let object = self.objects.get(&name).await?.ok_or_else(|| self.damaged(&name, "it is missing"))?;
        let (keys, location) = (Arc::clone(&self.keyring), self.location.clone());
        run_blocking(move || {
            let content = keys.open(&location, &name, object)?;
            let why = |why| format!("this version cannot read what it holds: {why}");
            let decode_error = |error| BackupError::Damaged { object: format!("{location}/{name}"), why: why(error) };
            messagepack::decode(&content).map_err(decode_error)
        })
        .await
    }

    /// Seals `content`, marked with this `format` version, and stores it under this name.
    pub(super) async fn write(
        &self,
        name: String,
        content: impl Serialize + Send + 'static,
        format: u8,
    ) -> Result<(), BackupError> {
        let (keys, object_name) = (Arc::clone(&self.keyring), name.clone());
        let seal =
            move || keys.seal(&object_name, &rmp_serde::to_vec_named(&content).map_err(BackupError::failed)?, format);
        self.put(name, run_blocking(seal).await?).await
    }

    /// Stores a sealed object.
    pub(super) async fn put(&self, name: String, object: bytes::Bytes) -> Result<(), BackupError> {
        let refusal = match self.objects.put(&name, object.clone()).await {
            Err(refusal @ BackupError::Failed(_)) => refusal,
            outcome => return outcome,
        };
        // A write-once store refuses to repeat an upload whose answer was lost, each store with another status.
        let Ok(Some(stored)) = self.objects.get(&name).await else { return Err(refusal) };
        let keys = Arc::clone(&self.keyring);
        // Compare the contents, since each encryption has another salt.
        let is_same = move || Ok(keys.open("", &name, stored)? == keys.open("", &name, object.into())?);
        if matches!(run_blocking(is_same).await, Ok(true)) { Ok(()) } else { Err(refusal) }
    }

    pub(super) fn missing_segment(&self, history: BackupId, id: SegmentId) -> BackupError {
        self.damaged(&format!("{}{:010}", id.folder(history), id.number), "it is missing")
    }

    pub(super) fn damaged(&self, name: &str, why: &str) -> BackupError {
        BackupError::Damaged { object: format!("{}/{name}", self.location), why: why.to_owned() }
    }
}
