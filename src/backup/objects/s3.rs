//! Objects in a store that speaks S3: put, get, delete and list.

use bytes::Bytes;
use hyper::{Method, Request, StatusCode};

use super::credentials::{KeySource, amazon};
use super::http::{HostAnswer, Variables, WebHost};
use super::signature::{self, ToSign};
use super::{ObjectPage, xml};
use crate::backup::error::{BackupError, elsewhere};
use crate::backup::format::show_date;
use crate::backup::seal::OBJECT_BYTES_MAX;
use crate::clock::OsClock;

/// The largest answer that is no object: a page of a list, or an error.
const XML_BYTES_MAX: usize = 8 * 1024 * 1024;

pub(in crate::backup) struct S3Bucket {
    host: WebHost,
    /// The bucket's path on the host; empty where the host's name has the bucket's in it.
    root: String,
    bucket: String,
    prefix: String,
    region: String,
    keys: KeySource,
}

impl S3Bucket {
    pub(super) fn new(bucket: &str, prefix: &str, variable: Variables<'_>) -> Result<Self, BackupError> {
        let region = variable("AWS_REGION").or_else(|| variable("AWS_DEFAULT_REGION"));
        let region = region.unwrap_or_else(|| "us-east-1".to_owned());
        if !region.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_')) {
            return Err(BackupError::Settings(format!("AWS_REGION: got {region:?}, want a name such as eu-west-1")));
        }
        let at_amazon =
            |name: &str| WebHost::new("AWS_REGION", &format!("https://{name}.{}", amazon(&region)), variable);
        // Amazon's certificates cover one label before `s3`.
        let is_label = bucket.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-');
        let (host, root) = match WebHost::named_by("AWS_ENDPOINT_URL_S3", variable)? {
            Some(host) => (host, format!("/{bucket}")),
            None if is_label => (at_amazon(&format!("{bucket}.s3"))?, String::new()),
            None => (at_amazon("s3")?, format!("/{bucket}")),
        };
        let (root, keys) = (format!("{}{root}", host.base), KeySource::new(&region, variable)?);
        Ok(Self { host, root, bucket: bucket.to_owned(), prefix: prefix.to_owned(), region, keys })
    }

    pub(super) async fn put(&self, name: &str, object: Bytes) -> Result<(), BackupError> {
        let answer = self.ask(Method::PUT, &self.path(name), "", object, XML_BYTES_MAX).await?;
        self.accepted("write", name, answer).map(drop)
    }

    pub(super) async fn get(&self, name: &str) -> Result<Option<Vec<u8>>, BackupError> {
        let answer = self.ask(Method::GET, &self.path(name), "", Bytes::new(), OBJECT_BYTES_MAX).await?;
        if is_no_object(&answer) { Ok(None) } else { self.accepted("read", name, answer).map(Some) }
    }

    pub(super) async fn delete(&self, name: &str) -> Result<(), BackupError> {
        let answer = self.ask(Method::DELETE, &self.path(name), "", Bytes::new(), XML_BYTES_MAX).await?;
        if is_no_object(&answer) { Ok(()) } else { self.accepted("delete", name, answer).map(drop) }
    }

    pub(super) async fn list(&self, folder: &str, from: Option<&str>) -> Result<ObjectPage, BackupError> {
        let prefix = format!("{}{folder}", self.prefix);
        let mut pairs = Vec::from_iter(from.map(|token| ("continuation-token", token)));
        pairs.extend([("list-type", "2"), ("prefix", &prefix)]);
        let path = if self.root.is_empty() { "/" } else { &self.root };
        let answer = self.ask(Method::GET, path, &signature::query(&pairs), Bytes::new(), XML_BYTES_MAX).await?;
        let body = self.accepted("list", folder, answer)?;
        let page = self.page(folder, &String::from_utf8_lossy(&body));
        page.filter(|page| page.next.is_none() || page.next.as_deref() != from).ok_or_else(|| {
            BackupError::Failed(format!(
                "{} answers with no list of S3: is AWS_ENDPOINT_URL right?",
                self.host.authority
            ))
        })
    }

    fn page(&self, folder: &str, answer: &str) -> Option<ObjectPage> {
        let object = |entry: &str| {
            let name = xml::text(entry, "Key")?.strip_prefix(&self.prefix)?.to_owned();
            Some((name, xml::text(entry, "Size")?.parse().ok()?)).filter(|(name, _)| name.starts_with(folder))
        };
        let objects = xml::elements(answer, "Contents").into_iter().map(object).collect::<Option<_>>()?;
        let is_truncated = xml::text(answer, "IsTruncated")? == "true";
        let next = if is_truncated { Some(xml::text(answer, "NextContinuationToken")?) } else { None };
        Some(ObjectPage { objects, next })
    }

    fn path(&self, name: &str) -> String {
        format!("{}/{}", self.root, signature::path(&format!("{}{name}", self.prefix)))
    }

    async fn ask(
        &self,
        method: Method,
        path: &str,
        query: &str,
        body: Bytes,
        answer_bytes_max: usize,
    ) -> Result<HostAnswer, BackupError> {
        let (key, hashed) = (self.keys.key().await?, body.clone());
        let body_hash = &elsewhere(move || Ok(signature::sha256(&hashed))).await?;
        let request = || {
            let date = show_date(OsClock::shared().now().wall / 1_000_000).replace(['-', ':'], "");
            let time = &format!("{}Z", date.split('.').next().unwrap_or_default());
            let (host, region) = (&self.host.authority, &self.region);
            let signed = ToSign { method: method.as_str(), host, path, query, body_hash, region, time };
            let target = if query.is_empty() { path.to_owned() } else { format!("{path}?{query}") };
            let request = Request::builder().method(&method).uri(target);
            let headers = signature::headers(&signed, &key).into_iter();
            headers.fold(request, |request, (name, value)| request.header(name, value)).body(body.clone())
        };
        Box::pin(self.host.send(request, answer_bytes_max)).await
    }

    fn accepted(&self, doing: &str, name: &str, answer: HostAnswer) -> Result<Vec<u8>, BackupError> {
        if answer.status.is_success() {
            return Ok(answer.body);
        }
        let advice = advice(&answer);
        let (Self { bucket, prefix, .. }, said) = (self, answer.complaint());
        Err(BackupError::Failed(format!("cannot {doing} s3://{bucket}/{prefix}{name}: {said}; {advice}")))
    }
}

fn advice(refusal: &HostAnswer) -> &'static str {
    match refusal.status.as_u16() {
        _ if refusal.field("Code").as_deref() == Some("RequestTimeTooSkewed") => {
            "set the clock of this machine, or that of the store"
        }
        401 | 403 => "check the credentials, and that they may list, read, write and delete there",
        404 => "make the bucket first",
        _ => "check AWS_REGION and AWS_ENDPOINT_URL",
    }
}

fn is_no_object(answer: &HostAnswer) -> bool {
    answer.status == StatusCode::NOT_FOUND && answer.field("Code").as_deref() != Some("NoSuchBucket")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nothing is sent here.
    fn address(bucket: &str, more: &[(&str, &str)]) -> Result<String, BackupError> {
        let all = [more, &[("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "secret")]].concat();
        let variable = |name: &str| all.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned());
        S3Bucket::new(bucket, "a b/", &variable).map(|bucket| format!("{}{}", bucket.host.authority, bucket.path("x")))
    }

    /// A wrong clock got the advice to check the credentials.
    #[test]
    fn the_advice_follows_from_the_code() {
        let refusal = |code| HostAnswer {
            status: StatusCode::FORBIDDEN,
            body: format!("<Error><Code>{code}</Code></Error>").into(),
        };
        assert!(advice(&refusal("RequestTimeTooSkewed")).contains("clock"));
        assert!(advice(&refusal("AccessDenied")).contains("credentials"));
    }

    #[test]
    fn the_address_follows_from_the_variables() {
        let region = [("AWS_REGION", "eu-west-1")];
        assert_eq!(address("b", &region).unwrap(), "b.s3.eu-west-1.amazonaws.com/a%20b/x");
        assert_eq!(address("b.c", &region).unwrap(), "s3.eu-west-1.amazonaws.com/b.c/a%20b/x");
        let both = [("AWS_ENDPOINT_URL", "http://all"), ("AWS_ENDPOINT_URL_S3", "http://[::1]:9000/s3/")];
        assert_eq!(address("b", &both).unwrap(), "[::1]:9000/s3/b/a%20b/x");
        let refused = address("b", &[("AWS_ENDPOINT_URL", "http://me:hunter2@host")]).unwrap_err().to_string();
        assert!(refused.contains("AWS_ENDPOINT_URL") && !refused.contains("hunter2"), "{refused}");
    }
}
