//! Requests to one host, over TLS or without: connections are kept, time is bounded, and what may pass is tried again.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::{Request, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::xml;
use crate::backup::error::BackupError;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an answer may take, and more for each byte at the rate below.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
const BYTES_PER_SECOND_MIN: usize = 64 * 1024;
/// The pauses between the attempts at one request. The first is for a connection that the host has closed meanwhile.
const PAUSES: [Duration; 3] = [Duration::ZERO, Duration::from_millis(300), Duration::from_millis(1500)];
const IDLE_CONNECTIONS_MAX: usize = 8;
/// How much of a host's own words an error repeats.
const MESSAGE_CHARS_MAX: usize = 200;
/// Where systems keep their authorities. Those of Mozilla are built in.
const SYSTEM_AUTHORITIES: [&str; 2] = ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt"];

/// Looks up a variable of the environment. An empty one is none.
pub(super) type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;
type HostConnection = SendRequest<Full<Bytes>>;

pub(super) struct WebHost {
    /// As in the header `Host`.
    pub(super) authority: String,
    /// What all paths begin with; it has no slash at its end.
    pub(super) base: String,
    name: String,
    port: u16,
    tls: Option<TlsConnector>,
    idle: Mutex<Vec<HostConnection>>,
}

pub(super) struct HostAnswer {
    pub(super) status: StatusCode,
    pub(super) body: Vec<u8>,
}

impl HostAnswer {
    pub(super) fn field(&self, name: &str) -> Option<String> {
        xml::text(&String::from_utf8_lossy(&self.body), name)
    }

    /// Status, code and message. The rest of the body may repeat the request's secrets.
    pub(super) fn complaint(&self) -> String {
        let words = ["Code", "Message"].into_iter().filter_map(|name| self.field(name)).map(|text| format!(": {text}"));
        let words: String = words.collect();
        let shown: String = words.chars().filter(|c| !c.is_control()).take(MESSAGE_CHARS_MAX).collect();
        format!("{}{shown}", self.status)
    }

    fn may_pass(&self) -> bool {
        self.status.is_server_error()
            || matches!(self.status, StatusCode::TOO_MANY_REQUESTS | StatusCode::REQUEST_TIMEOUT)
            || (self.status == StatusCode::BAD_REQUEST && self.field("Code").as_deref() == Some("RequestTimeout"))
    }
}

impl WebHost {
    /// The host that `own` or `AWS_ENDPOINT_URL` names; none where neither is set.
    pub(super) fn named_by(own: &str, variable: Variables<'_>) -> Result<Option<Self>, BackupError> {
        let named = [own, "AWS_ENDPOINT_URL"].into_iter().find_map(|name| Some((name, variable(name)?)));
        named.map(|(name, url)| Self::new(name, &url, variable)).transpose()
    }

    /// `origin` is the variable that `url` comes from. The URL is not shown: it may have a password in it.
    pub(super) fn new(origin: &str, url: &str, variable: Variables<'_>) -> Result<Self, BackupError> {
        let wrong =
            || BackupError::Settings(format!("{origin} makes no address: want https://HOST or http://HOST:PORT"));
        let url: Uri = url.parse().map_err(|_| wrong())?;
        let authority = url.authority().filter(|found| !found.as_str().contains('@')).ok_or_else(wrong)?;
        let (tls, usual_port) = match url.scheme_str() {
            Some("https") => (Some(connector(variable)?), 443),
            Some("http") => (None, 80),
            _ => return Err(wrong()),
        };
        let port = authority.port_u16().unwrap_or(usual_port);
        Ok(Self {
            authority: if port == usual_port { authority.host() } else { authority.as_str() }.to_owned(),
            base: url.path().trim_end_matches('/').to_owned(),
            name: authority.host().trim_matches(['[', ']']).to_owned(),
            port,
            tls,
            idle: Mutex::default(),
        })
    }

    /// Sends what `request` makes until the answer is final. All requests here can be repeated without harm.
    pub(super) async fn send(
        &self,
        request: impl Fn() -> hyper::http::Result<Request<Bytes>>,
        answer_bytes_max: usize,
    ) -> Result<HostAnswer, BackupError> {
        let mut pauses = PAUSES.into_iter();
        loop {
            let unfit =
                |_| BackupError::Settings("the AWS_ variables hold characters that no request can carry".to_owned());
            let why = match self.attempt(request().map_err(unfit)?, answer_bytes_max).await {
                Ok(answer) if answer.may_pass() => answer.complaint(),
                Ok(answer) => return Ok(answer),
                Err(why) => why,
            };
            self.idle.lock().clear();
            let Some(pause) = pauses.next() else {
                return Err(BackupError::Unreachable(format!("{} is out of reach: {why}", self.authority)));
            };
            tokio::time::sleep(pause.mul_f64(rand::random_range(0.5..1.0))).await;
        }
    }

    async fn attempt(&self, request: Request<Bytes>, answer_bytes_max: usize) -> Result<HostAnswer, String> {
        let within = |bytes: usize| ANSWER_TIMEOUT + Duration::from_secs((bytes / BYTES_PER_SECOND_MIN) as u64);
        let idle = self.idle.lock().pop().filter(|connection| !connection.is_closed());
        let mut connection = match idle {
            Some(connection) => connection,
            None => {
                tokio::time::timeout(CONNECT_TIMEOUT, self.connect()).await.map_err(|_| "no connection in time")??
            }
        };
        let patience = within(request.body().len());
        let asked = async {
            connection.ready().await?;
            connection.send_request(request.map(Full::new)).await
        };
        let answer = tokio::time::timeout(patience, asked).await.map_err(|_| "no answer in time")?;
        let (head, mut incoming) = answer.map_err(|why| why.to_string())?.into_parts();
        let mut body = Vec::new();
        let read = async {
            let stalled = |_| "its answer stalled";
            while let Some(frame) = tokio::time::timeout(ANSWER_TIMEOUT, incoming.frame()).await.map_err(stalled)? {
                body.extend_from_slice(&frame.map_err(|why| why.to_string())?.into_data().unwrap_or_default());
                if body.len() > answer_bytes_max {
                    return Err(format!("its answer has more than {answer_bytes_max} bytes"));
                }
            }
            Ok(())
        };
        tokio::time::timeout(within(answer_bytes_max), read).await.map_err(|_| "its answer took too long")??;
        let mut idle = self.idle.lock();
        if idle.len() < IDLE_CONNECTIONS_MAX {
            idle.push(connection);
        }
        Ok(HostAnswer { status: head.status, body })
    }

    async fn connect(&self) -> Result<HostConnection, String> {
        let stream = TcpStream::connect((self.name.as_str(), self.port)).await.map_err(|why| why.to_string())?;
        stream.set_nodelay(true).map_err(|why| why.to_string())?;
        let Some(tls) = &self.tls else { return speak(stream).await };
        let name = ServerName::try_from(self.name.clone()).map_err(|why| why.to_string())?;
        let secured = Box::pin(tls.connect(name, stream)).await;
        speak(secured.map_err(|why| format!("TLS: {why}; AWS_CA_BUNDLE names the file of a private authority"))?).await
    }
}

async fn speak(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) -> Result<HostConnection, String> {
    let (sender, connection) = http1::handshake(TokioIo::new(Box::new(stream))).await.map_err(|why| why.to_string())?;
    // It ends with its sender, which is told of its errors.
    tokio::spawn(connection);
    Ok(sender)
}

fn connector(variable: Variables<'_>) -> Result<TlsConnector, BackupError> {
    let read = |path: &str| CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let mut roots = rustls::RootCertStore::empty();
    if let Some(path) = variable("AWS_CA_BUNDLE") {
        let wrong =
            |why: String| BackupError::Settings(format!("AWS_CA_BUNDLE={path}: {why}; want certificates in PEM"));
        roots.add_parsable_certificates(read(&path).map_err(|why| wrong(why.to_string()))?);
        if roots.is_empty() {
            return Err(wrong("it has no certificate".to_owned()));
        }
    } else {
        roots.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned());
        let files = variable("SSL_CERT_FILE").into_iter().chain(SYSTEM_AUTHORITIES.map(str::to_owned));
        roots.add_parsable_certificates(files.into_iter().find_map(|path| read(&path).ok()).unwrap_or_default());
    }
    let config = rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let config = config.with_safe_default_protocol_versions().map_err(BackupError::failed)?;
    Ok(Arc::new(config.with_root_certificates(roots).with_no_client_auth()).into())
}
