//! Where the key that signs requests comes from: the environment, or STS in exchange for a web identity token.
//!
//! Absent on purpose: the metadata service of a machine, whose role every pod on it would share.

use std::time::Duration;

use hyper::Request;

use super::http::{Variables, WebHost};
use super::signature::{self, AccessKey};
use crate::backup::error::{BackupError, elsewhere};
use crate::clock::OsClock;

/// STS gives keys for an hour.
const RENEW_AFTER: Duration = Duration::from_secs(30 * 60);
const STS_ANSWER_BYTES_MAX: usize = 64 * 1024;

pub(super) enum KeySource {
    Fixed(AccessKey),
    Web(Box<WebIdentity>),
}

pub(super) struct WebIdentity {
    sts: WebHost,
    role: String,
    session: String,
    /// Kubernetes replaces it now and then.
    token_file: String,
    /// With the monotonic time at which it was asked for.
    latest: tokio::sync::Mutex<Option<(AccessKey, Duration)>>,
}

/// The domain of Amazon's own services in `region`.
pub(super) fn amazon(region: &str) -> String {
    format!("{region}.amazonaws.com{}", if region.starts_with("cn-") { ".cn" } else { "" })
}

impl KeySource {
    pub(super) fn new(region: &str, variable: Variables<'_>) -> Result<Self, BackupError> {
        if let Some((id, secret)) = variable("AWS_ACCESS_KEY_ID").zip(variable("AWS_SECRET_ACCESS_KEY")) {
            return Ok(Self::Fixed(AccessKey { id, secret, session_token: variable("AWS_SESSION_TOKEN") }));
        }
        let Some((role, token_file)) = variable("AWS_ROLE_ARN").zip(variable("AWS_WEB_IDENTITY_TOKEN_FILE")) else {
            let why = "S3 needs credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_ROLE_ARN and \
                       AWS_WEB_IDENTITY_TOKEN_FILE";
            return Err(BackupError::Settings(why.to_owned()));
        };
        let sts = match WebHost::named_by("AWS_ENDPOINT_URL_STS", variable)? {
            Some(sts) => sts,
            None => WebHost::new("AWS_REGION", &format!("https://sts.{}", amazon(region)), variable)?,
        };
        let session = variable("AWS_ROLE_SESSION_NAME").unwrap_or_else(|| "outrigger".to_owned());
        Ok(Self::Web(Box::new(WebIdentity { sts, role, session, token_file, latest: tokio::sync::Mutex::default() })))
    }

    pub(super) async fn key(&self) -> Result<AccessKey, BackupError> {
        let web = match self {
            Self::Fixed(key) => return Ok(key.clone()),
            Self::Web(web) => web,
        };
        let (mut latest, now) = (web.latest.lock().await, OsClock::shared().now().monotonic);
        if let Some((key, _)) = latest.as_ref().filter(|(_, since)| now.saturating_sub(*since) < RENEW_AFTER) {
            return Ok(key.clone());
        }
        Ok(latest.insert((web.exchange().await?, now)).0.clone())
    }
}

impl WebIdentity {
    async fn exchange(&self) -> Result<AccessKey, BackupError> {
        let path = self.token_file.clone();
        let read = move || {
            let unread = |why| BackupError::Settings(format!("AWS_WEB_IDENTITY_TOKEN_FILE={path}: {why}"));
            std::fs::read_to_string(&path).map_err(unread)
        };
        let token = elsewhere(read).await?;
        let form = signature::query(&[
            ("Action", "AssumeRoleWithWebIdentity"),
            ("RoleArn", &self.role),
            ("RoleSessionName", &self.session),
            ("Version", "2011-06-15"),
            ("WebIdentityToken", token.trim()),
        ]);
        let request = || {
            let request = Request::post(format!("{}/", self.sts.base)).header("host", &self.sts.authority);
            request.header("content-type", "application/x-www-form-urlencoded").body(form.clone().into())
        };
        let answer = self.sts.send(request, STS_ANSWER_BYTES_MAX).await?;
        let key =
            answer.field("AccessKeyId").zip(answer.field("SecretAccessKey")).filter(|_| answer.status.is_success());
        let (id, secret) = key.ok_or_else(|| {
            let (host, role, said) = (&self.sts.authority, &self.role, answer.complaint());
            BackupError::Failed(format!(
                "{host} gave no key for the role {role}: {said}; does the role trust this token?"
            ))
        })?;
        Ok(AccessKey { id, secret, session_token: answer.field("SessionToken") })
    }
}
