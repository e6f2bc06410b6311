//! Objects in a cloud bucket: put, get, delete and list, and the classification of the store's errors.

use std::error::Error;

use bytes::Bytes;
use object_store::list::PaginatedListOptions;
use object_store::path::Path;
use object_store::{ObjectStoreExt as _, RetryError};

use super::ObjectPage;
use super::clouds::CloudStore;
use super::connector::{HostUnreachable, ListMarker};
use super::xml::ErrorResponse;
use crate::backup::error::BackupError;

/// Error codes that mean "retry", whatever the HTTP status.
const TRANSIENT_CODES: [&str; 6] = [
    "RequestTimeout",
    "OperationAborted",
    "Throttling",
    "ThrottlingException",
    "KMS.ThrottlingException",
    "IDPCommunicationError",
];
const STORE_FULL_ADVICE: &str = "the store is full: give it more room, or lower backup.keep";

pub(super) struct CloudBucket {
    pub(super) store: Box<dyn CloudStore>,
    pub(super) prefix: String,
    /// For error messages: the location, and the variables that give its address.
    pub(super) location: String,
    pub(super) address_variables: &'static str,
    /// Whether expired credentials are renewed automatically.
    pub(super) renews_keys: bool,
}

impl CloudBucket {
    pub(super) async fn put(&self, name: &str, object: Bytes) -> Result<(), BackupError> {
        let written = self.store.put(&self.path(name)?, object.into()).await;
        written.map(drop).map_err(|error| self.to_backup_error("write", name, &error))
    }

    pub(super) async fn get(&self, name: &str) -> Result<Option<Vec<u8>>, BackupError> {
        let path = self.path(name)?;
        match async { self.store.get(&path).await?.bytes().await }.await {
            Ok(object) => Ok(Some(object.into())),
            Err(error) if is_no_object(&error) => Ok(None),
            Err(error) => Err(match self.to_backup_error("read", name, &error) {
                BackupError::Failed(why) if is_withheld(&error) => BackupError::Withheld(why),
                explained => explained,
            }),
        }
    }

    pub(super) async fn delete(&self, name: &str) -> Result<(), BackupError> {
        match self.store.delete(&self.path(name)?).await {
            Err(error) if !is_no_object(&error) => Err(self.to_backup_error("delete", name, &error)),
            _ => Ok(()),
        }
    }

    /// One page of the objects below `folder`. `from` is the previous page's continuation token; without one, it starts after the name
    /// `after`.
    pub(super) async fn list(
        &self,
        folder: &str,
        after: Option<&str>,
        from: Option<String>,
    ) -> Result<ObjectPage, BackupError> {
        let offset = after.filter(|_| from.is_none()).map(|after| format!("{}{after}", self.prefix));
        let mut options = PaginatedListOptions { offset, page_token: from.clone(), ..Default::default() };
        // The marker makes the HTTP connector (`connector.rs`) parse the listing, and attach it to the response as an `ObjectPage`.
        options.extensions.insert(ListMarker);
        let prefix = format!("{}{folder}", self.prefix);
        let listed = self.store.list_paginated(Some(prefix.as_str()).filter(|all| !all.is_empty()), options).await;
        let page = listed.map_err(|error| self.to_backup_error("list", folder, &error))?.result.extensions.remove();
        // A repeated token would loop forever, and a name outside the prefix shows that the server ignored the query.
        let fits = |page: &ObjectPage| {
            (page.next.is_none() || page.next != from)
                && page.objects.iter().all(|found| found.name.starts_with(&prefix))
        };
        let mut page = page.filter(fits).ok_or_else(|| {
            let Self { location: place, address_variables, .. } = self;
            BackupError::Failed(format!("{place} answers with no list of objects: check {address_variables}"))
        })?;
        page.objects.iter_mut().for_each(|object| object.name.replace_range(..self.prefix.len(), ""));
        Ok(page)
    }

    fn path(&self, name: &str) -> Result<Path, BackupError> {
        Path::parse(format!("{}{name}", self.prefix)).map_err(BackupError::failed)
    }

    /// Turns the library's error into ours: decides whether a retry can help, and adds advice. `doing` is the verb for the message.
    fn to_backup_error(&self, doing: &str, name: &str, error: &object_store::Error) -> BackupError {
        let object = format!("{}/{name}", self.location);
        if let Some(unreachable) = cause::<HostUnreachable>(error) {
            return BackupError::Unreachable(unreachable.to_string());
        }
        let check_address = format!("check {}", self.address_variables);
        let Some(refusal) = cause::<RetryError>(error) else {
            return BackupError::Failed(format!("cannot {doing} {object}: {error}"));
        };
        let Some(status) = refusal.status() else {
            let why = refusal.source().map(ToString::to_string).unwrap_or_default();
            return BackupError::Failed(format!("cannot {doing} {object}: {why}; {check_address}"));
        };
        let error_response = ErrorResponse::of(refusal.body().unwrap_or_default());
        let message = format!("cannot {doing} {object}: {status}{}", error_response.as_suffix());
        let advice = match (status.as_u16(), error_response.code.as_str()) {
            (_, "InvalidObjectState" | "BlobArchived" | "BlobBeingRehydrated") => {
                return BackupError::Archived(format!("{object} is archived: thaw it in the store first"));
            }
            (404, _) if is_from_gateway(error) => {
                return BackupError::Unreachable(format!("{message}, and not from a store; {check_address}"));
            }
            (507, _) => STORE_FULL_ADVICE,
            (408 | 429 | 500 | 502.., _) => return BackupError::Busy(message),
            (_, code) if TRANSIENT_CODES.contains(&code) => return BackupError::Busy(message),
            (_, code) if code.ends_with("QuotaExceeded") => STORE_FULL_ADVICE,
            (_, code) if code.starts_with("KMS.") => "check the store's own key for it",
            (_, "ExpiredToken") if self.renews_keys => return BackupError::Busy(message),
            (_, "RequestTimeTooSkewed") => "set the clock of this machine, or that of the store",
            (_, "ExpiredToken" | "InvalidIdentityToken" | "invalid_client" | "invalid_grant") => {
                "renew the credentials"
            }
            (400 | 501, _) if message.to_ascii_lowercase().contains("checksum") => {
                "uploads carry a checksum unless AWS_REQUEST_CHECKSUM_CALCULATION is when_required"
            }
            (401 | 403, _) => "check the credentials, and that they may list, read, write and delete there",
            (404, _) => "make the bucket first",
            _ => &check_address,
        };
        BackupError::Failed(format!("{message}; {advice}"))
    }
}

/// The first error of type `T` in the chain of sources.
fn cause<'a, T: Error + 'static>(error: &'a (dyn Error + 'static)) -> Option<&'a T> {
    std::iter::successors(Some(error), |error| (*error).source()).find_map(|error| error.downcast_ref())
}

fn body(error: &object_store::Error) -> &str {
    cause(error).and_then(RetryError::body).unwrap_or_default()
}

/// A gateway whose store is down may answer 404 with its own page. A real store sends an error code, or no body.
fn is_from_gateway(error: &object_store::Error) -> bool {
    !body(error).trim().is_empty() && ErrorResponse::of(body(error)).code.is_empty()
}

fn is_no_object(error: &object_store::Error) -> bool {
    matches!(error, object_store::Error::NotFound { .. })
        && !is_from_gateway(error)
        && !matches!(ErrorResponse::of(body(error)).code.as_str(), "NoSuchBucket" | "ContainerNotFound")
}

/// Whether the refusal may apply to this object alone. Wrong credentials give other codes, and a refusal by Amazon's Security Token Service
/// is another kind of error.
fn is_withheld(error: &object_store::Error) -> bool {
    let code = ErrorResponse::of(body(error)).code;
    code.starts_with("KMS.")
        || (code == "AccessDenied" && matches!(error, object_store::Error::PermissionDenied { .. }))
}
