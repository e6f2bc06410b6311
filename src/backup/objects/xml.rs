//! Parses the parts of an object store's responses that the `object_store` crate does not expose: which objects of a listing are archived,
//! and the codes of errors. Pure.

use serde::Deserialize;

use super::{ListedObject, ObjectPage};

/// How much of a store's error message is quoted.
const MESSAGE_CHARS_MAX: usize = 200;
/// Objects of these classes have to be thawed before they can be read. Google's `ARCHIVE` and S3's `GLACIER_IR` need not.
const ARCHIVE_CLASSES: [&str; 3] = ["GLACIER", "DEEP_ARCHIVE", "Archive"];

#[derive(Deserialize)]
enum ListDocument {
    /// S3 and Google.
    #[serde(rename_all = "PascalCase")]
    ListBucketResult {
        #[serde(default)]
        contents: Vec<BucketEntry>,
        is_truncated: Option<bool>,
        next_continuation_token: Option<String>,
    },
    /// Azure.
    #[serde(rename_all = "PascalCase")]
    EnumerationResults { blobs: BlobEntries, next_marker: Option<String> },
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct BucketEntry {
    key: String,
    size: u64,
    storage_class: Option<String>,
}

#[derive(Deserialize)]
struct BlobEntries {
    #[serde(default, rename = "Blob")]
    entries: Vec<BlobEntry>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct BlobEntry {
    name: String,
    properties: BlobProperties,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct BlobProperties {
    #[serde(rename = "Content-Length")]
    size: u64,
    access_tier: Option<String>,
    /// An account with a hierarchical namespace lists its folders too, as `directory`.
    resource_type: Option<String>,
}

/// Parses a listing. `None` if the body is not one, or is truncated without a continuation. Neither may be mistaken for "no objects".
pub(super) fn page(answer: &[u8]) -> Option<ObjectPage> {
    let object = |name, bytes, class: Option<String>| ListedObject {
        name,
        bytes,
        is_archived: class.is_some_and(|class| ARCHIVE_CLASSES.contains(&class.as_str())),
    };
    let non_empty = |token: Option<String>| token.filter(|token| !token.is_empty());
    let mut page = match quick_xml::de::from_reader(answer).ok()? {
        ListDocument::ListBucketResult { contents, is_truncated, next_continuation_token } => ObjectPage {
            objects: contents.into_iter().map(|entry| object(entry.key, entry.size, entry.storage_class)).collect(),
            next: match is_truncated {
                Some(true) => Some(non_empty(next_continuation_token)?),
                Some(false) => None,
                None => non_empty(next_continuation_token),
            },
        },
        ListDocument::EnumerationResults { blobs, next_marker } => {
            let of_blob = |blob: BlobEntry| object(blob.name, blob.properties.size, blob.properties.access_tier);
            let is_file = |blob: &BlobEntry| blob.properties.resource_type.as_deref() != Some("directory");
            let objects = blobs.entries.into_iter().filter(is_file).map(of_blob).collect();
            ObjectPage { objects, next: non_empty(next_marker) }
        }
    };
    // Consoles and gateways create such objects to mark folders.
    page.objects.retain(|object| !object.name.ends_with('/'));
    Some(page)
}

/// The code and message of an error response. The rest of its body is dropped, as it may echo the request's secrets.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct ErrorResponse {
    pub(super) code: String,
    message: String,
}

impl ErrorResponse {
    pub(super) fn of(body: &str) -> Self {
        // AWS's token service (STS) wraps the `Error` element in another one. OAuth answers in JSON.
        let element = body.find("<Error>").and_then(|at| body.get(at..)).unwrap_or(body);
        let Ok(json) = serde_json::from_str::<serde_json::Value>(body) else {
            return quick_xml::de::from_str(element).unwrap_or_default();
        };
        let field = |name| json.get(name).and_then(|text| text.as_str()).unwrap_or_default().to_owned();
        Self { code: field("error"), message: field("error_description") }
    }

    /// `: code: message`, to append to an error text. Empty parts are left out, and the length is limited.
    pub(super) fn as_suffix(&self) -> String {
        let parts = [&self.code, &self.message].into_iter().filter(|part| !part.is_empty());
        let chars = parts.flat_map(|part| ": ".chars().chain(part.chars()));
        chars.map(|c| if c.is_control() { ' ' } else { c }).take(MESSAGE_CHARS_MAX).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listings_report_archived_objects_and_other_documents_are_rejected() {
        let archived = |text: &str| Some(page(text.as_bytes())?.objects.iter().map(|o| o.is_archived).collect());
        let entry =
            |class| format!("<Contents><Key>k</Key><Size>1</Size><StorageClass>{class}</StorageClass></Contents>");
        let entries = ["GLACIER_IR", "DEEP_ARCHIVE", "ARCHIVE"].map(entry).concat();
        assert_eq!(
            archived(&format!("<ListBucketResult>{entries}</ListBucketResult>")),
            Some(vec![false, true, false])
        );
        let azure = "\u{feff}<?xml version=\"1.0\"?><EnumerationResults><Blobs><Blob><Name>k</Name><Properties>\
            <Content-Length>1</Content-Length><AccessTier>Archive</AccessTier></Properties></Blob></Blobs><NextMarker/>\
            </EnumerationResults>";
        assert_eq!(archived(azure), Some(vec![true]));
        for other in ["", "<html></html>", "<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>"] {
            assert_eq!(archived(other), None, "{other}");
        }
    }

    /// Azure refuses to delete a folder that has files, which would stop every deletion of old backups there.
    #[test]
    fn folders_are_left_out_and_a_token_alone_continues_the_listing() {
        let blob = |(name, kind)| {
            format!(
                "<Blob><Name>{name}</Name><Properties><ResourceType>{kind}</ResourceType>\
                 <Content-Length>0</Content-Length></Properties></Blob>"
            )
        };
        let blobs = [("a", "directory"), ("a/b", "file")].map(blob).concat();
        let azure =
            format!("<EnumerationResults><Blobs>{blobs}</Blobs><NextMarker>t</NextMarker></EnumerationResults>");
        let keys = ["a/", "a/b"].map(|key| format!("<Contents><Key>{key}</Key><Size>0</Size></Contents>")).concat();
        let s3 = format!("<ListBucketResult>{keys}<NextContinuationToken>t</NextContinuationToken></ListBucketResult>");
        for answer in [azure, s3] {
            let ObjectPage { objects, next } = page(answer.as_bytes()).unwrap();
            assert_eq!(objects.iter().map(|object| &object.name).collect::<Vec<_>>(), ["a/b"]);
            assert_eq!(next.as_deref(), Some("t"));
        }
    }
}
