//! The HTTP client for external services: object stores for backups, and trace collectors. Every request is limited in time and size.

use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::header::{HeaderValue, USER_AGENT};
use hyper::{Request, Response};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use rustls::RootCertStore;

pub(crate) mod pem;
pub(crate) mod retry_after;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a response may take, plus extra time per byte at the rate below.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
const BYTES_PER_SECOND_MIN: usize = 64 * 1024;
const IDLE_CONNECTIONS_MAX: usize = 8;
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// Where systems keep their CA certificates. Mozilla's are built in.
const SYSTEM_AUTHORITIES: [&str; 2] = ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt"];

/// Why a request got no response. It never shows a URL's path or query, which may hold a secret.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WebError {
    #[error("{0}")]
    Authorities(String),
    #[error("{0}")]
    Broken(String),
    #[error("no answer in time")]
    Timeout,
    #[error("its answer has more than {0} bytes")]
    TooLarge(usize),
}

/// Follows no redirect and uses no proxy.
#[derive(Debug, Clone)]
pub(crate) struct WebClient {
    client: Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
    /// The name of the environment variable for a file of CA certificates. Errors mention it.
    authorities_variable: &'static str,
}

impl WebClient {
    /// Trusts the CA certificates in `file`, which `variable` names. Without a file it trusts the system's and Mozilla's. Blocking.
    pub(crate) fn new(variable: &'static str, file: Option<&str>) -> Result<Self, WebError> {
        let unusable = |why: String| {
            WebError::Authorities(format!(
                "{variable}={}: {why}; want certificates in PEM",
                crate::text::redacted(file.unwrap_or_default())
            ))
        };
        let tls = rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let tls = tls.with_safe_default_protocol_versions().map_err(|why| WebError::Broken(why.to_string()))?;
        let tls = tls.with_root_certificates(authorities(file).map_err(unusable)?).with_no_client_auth();
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(IDLE_CONNECTIONS_MAX)
            .build(HttpsConnector::from((tcp, tls)));
        Ok(Self { client, authorities_variable: variable })
    }

    /// One attempt, up to the head of the answer.
    pub(crate) async fn send(&self, mut request: Request<Bytes>) -> Result<Response<Incoming>, WebError> {
        let agent = HeaderValue::from_static(concat!("outrigger/", env!("CARGO_PKG_VERSION")));
        request.headers_mut().entry(USER_AGENT).or_insert(agent);
        let time_limit = timeout_for(request.body().len());
        let answer = tokio::time::timeout(time_limit, self.client.request(request.map(Full::new))).await;
        answer.map_err(|_| WebError::Timeout)?.map_err(|error| {
            let cause = std::iter::successors(error.source(), |cause| (*cause).source()).last();
            WebError::Broken(self.with_advice(cause.map_or_else(|| error.to_string(), ToString::to_string)))
        })
    }

    /// Adds a hint on how to fix the two common certificate errors.
    fn with_advice(&self, why: String) -> String {
        if why.contains("CaUsedAsEndEntity") {
            format!(
                "TLS: {why}; the server's own certificate is marked as an authority (CA:TRUE): make it with \
                 `-addext basicConstraints=CA:FALSE`, or have a separate authority sign it"
            )
        } else if why.contains("UnknownIssuer") {
            format!("TLS: {why}; {} names the file of a private authority", self.authorities_variable)
        } else {
            why
        }
    }
}

/// All of an answer's body.
pub(crate) async fn read_body(mut incoming: Incoming, bytes_max: usize) -> Result<Bytes, WebError> {
    let read = async {
        let mut body = Vec::new();
        while let Some(frame) =
            tokio::time::timeout(ANSWER_TIMEOUT, incoming.frame()).await.or(Err(WebError::Timeout))?
        {
            let frame = frame.map_err(|why| WebError::Broken(why.to_string()))?;
            body.extend_from_slice(&frame.into_data().unwrap_or_default());
            if body.len() > bytes_max {
                return Err(WebError::TooLarge(bytes_max));
            }
        }
        Ok(body.into())
    };
    tokio::time::timeout(timeout_for(bytes_max), read).await.map_err(|_| WebError::Timeout)?
}

/// The time limit for transferring this many bytes.
fn timeout_for(bytes: usize) -> Duration {
    ANSWER_TIMEOUT + Duration::from_secs((bytes / BYTES_PER_SECOND_MIN) as u64)
}

/// The authorities in `file`, or without one the system's and Mozilla's. Blocking.
pub fn authorities(file: Option<&str>) -> Result<RootCertStore, String> {
    let read =
        |path: &str| pem::certificates(&std::fs::read(path).map_err(|why| why.to_string())?).map_err(str::to_owned);
    let mut roots = RootCertStore::empty();
    if let Some(path) = file {
        roots.add_parsable_certificates(read(path)?);
    } else {
        roots.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned());
        let mut files = std::env::var("SSL_CERT_FILE").into_iter().chain(SYSTEM_AUTHORITIES.map(str::to_owned));
        roots.add_parsable_certificates(files.find_map(|path| read(&path).ok()).unwrap_or_default());
    }
    if roots.is_empty() { Err("it has no certificate".to_owned()) } else { Ok(roots) }
}
