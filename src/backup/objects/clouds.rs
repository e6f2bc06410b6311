//! Builds the `object_store` client for each cloud from environment variables. No request is sent here.
//!
//! Without credentials, the library would ask the machine's metadata service, whose role every pod on that machine shares. So the library
//! gets only the variables named here. No client is built without a complete set of them, unless the metadata service is explicitly
//! enabled.

use std::error::Error as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use hyper::Uri;
use object_store::aws::{AmazonS3Builder, AwsCredential, AwsCredentialProvider, Checksum};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::list::PaginatedListStore;
use object_store::{CredentialProvider, RetryConfig};
use parking_lot::Mutex;

use super::connector::StoreConnector;
use crate::backup::error::BackupError;
use crate::clock::{Clock, OsClock};
use crate::text::looks_secret;
use crate::web::WebClient;

/// Alternative sets of environment variables, each of which is enough to authenticate. The first complete set is used.
type CredentialSets = &'static [&'static [&'static str]];

const AWS_CREDENTIALS: CredentialSets = &[
    &["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"],
    &["AWS_ROLE_ARN", "AWS_WEB_IDENTITY_TOKEN_FILE"],
    &["AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"],
    &["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"],
];
const AWS_OPTIONS: [&str; 4] =
    ["AWS_SESSION_TOKEN", "AWS_ROLE_SESSION_NAME", "AWS_SERVER_SIDE_ENCRYPTION", "AWS_SSE_KMS_KEY_ID"];
const GOOGLE_CREDENTIALS: CredentialSets = &[&["GOOGLE_APPLICATION_CREDENTIALS"], &[GOOGLE_KEY]];
/// This variable holds JSON, and so is the only one that may contain line breaks.
const GOOGLE_KEY: &str = "GOOGLE_SERVICE_ACCOUNT_KEY";
const AZURE_CREDENTIALS: CredentialSets = &[
    &["AZURE_STORAGE_ACCOUNT_KEY"],
    &["AZURE_STORAGE_SAS_TOKEN"],
    &["AZURE_CLIENT_ID", "AZURE_TENANT_ID", "AZURE_FEDERATED_TOKEN_FILE"],
    &["AZURE_CLIENT_ID", "AZURE_TENANT_ID", "AZURE_CLIENT_SECRET"],
];

/// An object store that can also list its objects page by page.
pub(super) trait CloudStore: object_store::ObjectStore + PaginatedListStore {}

impl<T: object_store::ObjectStore + PaginatedListStore> CloudStore for T {}

pub(super) struct CloudSettings<'a> {
    /// Looks up a variable. An empty one counts as unset.
    pub(super) variable: &'a dyn Fn(&str) -> Option<String>,
    /// Whether the machine's metadata service may be asked.
    pub(super) instance_credentials: bool,
}

fn settings_error(why: impl std::fmt::Display) -> BackupError {
    BackupError::Settings(why.to_string())
}

/// Quick retries for a closed connection or a single 500. Longer failures are retried at a higher layer, which can report them.
fn quick_retries() -> RetryConfig {
    RetryConfig { max_retries: 3, retry_timeout: Duration::from_secs(5), ..RetryConfig::default() }
}

impl CloudSettings<'_> {
    pub(super) fn s3(&self, bucket: &str) -> Result<Box<dyn CloudStore>, BackupError> {
        let region = self.region()?;
        let (endpoint, has_bucket) = self.s3_endpoint(bucket, &region)?;
        // STS is Amazon's Security Token Service, which exchanges a web identity token for temporary credentials.
        let sts = self.endpoint(&["AWS_ENDPOINT_URL_STS", "AWS_ENDPOINT_URL"])?;
        let sts = sts.unwrap_or_else(|| format!("https://sts.{}", amazon(&region)));
        // The file of trusted certificate authorities, which is needed only for HTTPS.
        let authorities =
            (self.variable)("AWS_CA_BUNDLE").filter(|_| [&endpoint, &sts].iter().any(|url| url.starts_with("https")));
        let client = WebClient::new("AWS_CA_BUNDLE", authorities.as_deref()).map_err(settings_error)?;
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name(bucket)
            .with_region(region)
            .with_endpoint(endpoint)
            .with_virtual_hosted_style_request(has_bucket)
            .with_disable_bulk_delete(true)
            .with_retry(quick_retries())
            .with_http_connector(StoreConnector(client));
        // Object Lock demands a checksum. The variable is that of Amazon's own libraries, for stores that refuse one.
        if !self.is("AWS_REQUEST_CHECKSUM_CALCULATION", "when_required") {
            builder = builder.with_checksum_algorithm(Checksum::SHA256);
        }
        // The library would ignore the key without this.
        if (self.variable)("AWS_SSE_KMS_KEY_ID").is_some() {
            builder = builder.with_config("aws_server_side_encryption".parse().map_err(settings_error)?, "aws:kms");
        }
        // Our defaults come first, so that the variables override them.
        let own =
            [("endpoint_url_sts".to_owned(), format!("{sts}/")), ("role_session_name".into(), "outrigger".into())];
        for (key, value) in own.into_iter().chain(self.options("S3", AWS_CREDENTIALS, &AWS_OPTIONS)?) {
            builder = builder.with_config(key.parse().map_err(settings_error)?, value);
        }
        // Build a client once just to get the library's credential provider, and wrap that for the real client.
        let source = Arc::clone(builder.clone().build().map_err(settings_error)?.credentials());
        let credentials = Arc::new(LastGoodCredentials { source, clock: OsClock::shared(), last: Mutex::default() });
        Ok(Box::new(builder.with_credentials(credentials).build().map_err(settings_error)?))
    }

    pub(super) fn google(&self, bucket: &str) -> Result<Box<dyn CloudStore>, BackupError> {
        let mut builder = GoogleCloudStorageBuilder::new()
            .with_bucket_name(bucket)
            .with_disable_bulk_delete(true)
            .with_retry(quick_retries())
            .with_http_connector(system_ca_connector()?);
        if let Some(url) = self.endpoint(&["GOOGLE_BASE_URL"])? {
            builder = builder.with_config(GoogleConfigKey::BaseUrl, url);
        }
        for (key, value) in self.options("Google Cloud Storage", GOOGLE_CREDENTIALS, &[])? {
            builder = builder.with_config(key.parse().map_err(settings_error)?, value);
        }
        // The library's error may quote the key.
        let unusable = |error: object_store::Error| {
            let mut causes = std::iter::successors(error.source(), |cause| (*cause).source());
            let why = causes.find_map(|cause| cause.downcast_ref::<std::io::Error>()).map(ToString::to_string);
            let want = "want a service account's JSON as Google made it, without quotes around it; the type external_account is not supported";
            settings_error(format!(
                "cannot read the key of GOOGLE_APPLICATION_CREDENTIALS or {GOOGLE_KEY}: {}",
                why.as_deref().unwrap_or(want)
            ))
        };
        Ok(Box::new(builder.build().map_err(unusable)?))
    }

    pub(super) fn azure(&self, container: &str) -> Result<Box<dyn CloudStore>, BackupError> {
        let account = (self.variable)("AZURE_STORAGE_ACCOUNT_NAME");
        let account = account.filter(|name| name.chars().all(|c| c.is_ascii_alphanumeric()));
        let account =
            account.ok_or_else(|| settings_error("Azure needs AZURE_STORAGE_ACCOUNT_NAME, of letters and digits"))?;
        let mut builder = MicrosoftAzureBuilder::new()
            .with_account(account)
            .with_container_name(container)
            .with_retry(quick_retries())
            .with_http_connector(system_ca_connector()?);
        for (name, key) in [
            ("AZURE_STORAGE_ENDPOINT", AzureConfigKey::Endpoint),
            ("AZURE_AUTHORITY_HOST", AzureConfigKey::AuthorityHost),
        ] {
            if let Some(url) = self.endpoint(&[name])? {
                builder = builder.with_config(key, url);
            }
        }
        for (key, value) in self.options("Azure", AZURE_CREDENTIALS, &["AZURE_CLIENT_ID"])? {
            builder = builder.with_config(key.parse().map_err(settings_error)?, value);
        }
        Ok(Box::new(builder.build().map_err(settings_error)?))
    }

    /// The credentials, and the variables of `more` that are set, under the library's option names.
    fn options(&self, cloud: &str, sets: CredentialSets, more: &[&str]) -> Result<Vec<(String, String)>, BackupError> {
        let complete_set = sets.iter().copied().find(|set| set.iter().all(|name| (self.variable)(name).is_some()));
        if complete_set.is_none() && !self.instance_credentials {
            let sets = sets.iter().map(|set| set.join(" and ")).collect::<Vec<_>>().join(", or ");
            return Err(settings_error(format!(
                "{cloud} needs credentials: set {sets}; or let the machine's metadata service give them \
                 (backup.instance_credentials, --instance-credentials)"
            )));
        }
        let set = complete_set
            .unwrap_or_default()
            .iter()
            .chain(more)
            .filter_map(|name| Some((*name, (self.variable)(name)?)));
        set.map(|(name, value)| {
            let is_path = name.ends_with("_FILE") || name == "GOOGLE_APPLICATION_CREDENTIALS";
            if is_path && looks_secret(&value) && !Path::new(&value).exists() {
                return Err(settings_error(format!("{name}: want the path of a file, not its contents")));
            }
            if name != GOOGLE_KEY && value.contains(char::is_control) {
                return Err(settings_error(format!("{name} holds characters that no request can carry")));
            }
            Ok((name.to_ascii_lowercase(), value))
        })
        .collect()
    }

    /// Whether the variable `name` has this value, ignoring case.
    fn is(&self, name: &str, value: &str) -> bool {
        (self.variable)(name).is_some_and(|found| found.eq_ignore_ascii_case(value))
    }

    fn region(&self) -> Result<String, BackupError> {
        let region = ["AWS_REGION", "AWS_DEFAULT_REGION"].into_iter().find_map(self.variable);
        let region = region.unwrap_or_else(|| "us-east-1".to_owned());
        if !region.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_')) {
            return Err(settings_error(format!("AWS_REGION: got {region:?}, want a name such as eu-west-1")));
        }
        Ok(region)
    }

    /// The S3 endpoint, and whether the bucket is part of its host name.
    fn s3_endpoint(&self, bucket: &str, region: &str) -> Result<(String, bool), BackupError> {
        // Amazon's TLS certificates cover only one DNS label before `s3`. So a bucket with a dot in its name, say, must go in the path.
        let is_label = bucket.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-');
        Ok(match self.endpoint(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"])? {
            Some(url) => (url, self.is("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "true")),
            None if is_label => (format!("https://{bucket}.s3.{}", amazon(region)), true),
            None => (format!("https://s3.{}", amazon(region)), false),
        })
    }

    /// The URL in the first of these variables that is set. An error does not show it: it may hold a password.
    fn endpoint(&self, names: &[&str]) -> Result<Option<String>, BackupError> {
        let Some((name, text)) = names.iter().find_map(|name| Some((name, (self.variable)(name)?))) else {
            return Ok(None);
        };
        // Normalize the URL: HTTP or HTTPS only, the host in lower case, no default port and no trailing slash.
        let normal = |url: Uri| {
            let (scheme, host) = (url.scheme_str()?, url.host().filter(|host| !host.is_empty())?);
            let port = match (scheme, url.authority()?.as_str().strip_prefix(host)?) {
                ("http", "" | ":80") | ("https", "" | ":443") => String::new(),
                ("http" | "https", _) => format!(":{}", url.port_u16()?),
                _ => return None,
            };
            Some(format!("{scheme}://{}{port}{}", host.to_ascii_lowercase(), url.path().trim_end_matches('/')))
        };
        let url = text.parse().ok().filter(|_| !text.contains('@')).and_then(normal);
        url.map(Some)
            .ok_or_else(|| settings_error(format!("{name} makes no address: want https://HOST or http://HOST:PORT")))
    }
}

/// A connector that trusts the system's certificate authorities.
fn system_ca_connector() -> Result<StoreConnector, BackupError> {
    WebClient::new("SSL_CERT_FILE", None).map(StoreConnector).map_err(settings_error)
}

/// The domain of Amazon's own services in `region`.
fn amazon(region: &str) -> String {
    format!("{region}.amazonaws.com{}", if region.starts_with("cn-") { ".cn" } else { "" })
}

/// The last valid credentials. The library renews credentials five minutes before they expire, and fails if the renewal does. The old ones
/// are still worth trying then.
#[derive(Debug)]
struct LastGoodCredentials {
    source: AwsCredentialProvider,
    clock: Arc<dyn Clock>,
    /// The credentials, and the monotonic time at which `source` last returned them.
    last: Mutex<Option<(Arc<AwsCredential>, Duration)>>,
}

#[async_trait]
impl CredentialProvider for LastGoodCredentials {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        /// After this long the old credentials have expired, and the renewal's error is more informative.
        const USED_FOR_MAX: Duration = Duration::from_secs(5 * 60);
        let (renewed, now) = (self.source.get_credential().await, self.clock.monotonic());
        let mut last = self.last.lock();
        match renewed {
            Ok(key) => Ok(Arc::clone(&last.insert((key, now)).0)),
            Err(error) => {
                last.clone().filter(|(_, since)| now < *since + USED_FOR_MAX).map(|(key, _)| key).ok_or(error)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Calls `ask` with settings in which exactly the variables in `all` are set.
    fn with<T>(all: &[(&str, &str)], ask: impl Fn(&CloudSettings<'_>) -> T) -> T {
        let variable = |name: &str| all.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned());
        ask(&CloudSettings { variable: &variable, instance_credentials: false })
    }

    #[test]
    fn the_address_follows_from_the_variables() {
        let address = |bucket, all: &[_]| with(all, |settings| settings.s3_endpoint(bucket, "eu-west-1"));
        assert_eq!(address("b", &[]).unwrap(), ("https://b.s3.eu-west-1.amazonaws.com".to_owned(), true));
        assert_eq!(address("b.c", &[]).unwrap(), ("https://s3.eu-west-1.amazonaws.com".to_owned(), false));
        let both = [("AWS_ENDPOINT_URL", "http://all"), ("AWS_ENDPOINT_URL_S3", "http://[::1]:9000/s3/")];
        assert_eq!(address("b", &both).unwrap(), ("http://[::1]:9000/s3".to_owned(), false));
        let refused = address("b", &[("AWS_ENDPOINT_URL", "http://me:hunter2@host")]).unwrap_err().to_string();
        assert!(refused.contains("AWS_ENDPOINT_URL") && !refused.contains("hunter2"), "{refused}");
    }

    /// Building a client sends no request, whatever the result.
    #[test]
    fn no_client_is_made_without_a_whole_set_of_credentials() {
        let halves = ["AWS_ROLE_ARN", "AWS_ACCESS_KEY_ID", "AZURE_CLIENT_ID", "AZURE_STORAGE_ACCOUNT_NAME"];
        for made in with(&halves.map(|name| (name, "x")), |all| [all.s3("b"), all.google("b"), all.azure("b")]) {
            assert!(made.err().unwrap().to_string().contains("needs credentials"));
        }
    }
}
