//! The address and login of one end of an import or export: a Redis URL, or the node that the global options name. No message shows a
//! password.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use percent_encoding::percent_decode_str;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;

use crate::cli::failure::Failure;
use crate::cli::global::Global;

const DEFAULT_PORT: u16 = 6379;
/// The variable that `redis-cli` reads.
const PASSWORD_VARIABLE: &str = "REDISCLI_AUTH";
const URL_FORM: &str =
    "want redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE], rediss://… or unix://[USER:PASSWORD@]/PATH";

/// A connection of any kind: Unix socket, TCP or TLS.
pub(super) trait Duplex: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Duplex for T {}

#[derive(Debug, Args)]
pub(super) struct TlsFiles {
    /// For rediss://, the certificate authorities to trust, in PEM [default: the system's and Mozilla's]
    #[arg(long, value_name = "FILE")]
    cacert: Option<String>,
    /// For rediss://, the client certificate, in PEM
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// The private key of --cert, in PEM
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
}

impl TlsFiles {
    fn connector(&self) -> Result<TlsConnector, Failure> {
        let unusable = |option: &str, why: &dyn std::fmt::Display| Failure::Usage(format!("{option}: {why}; want PEM"));
        let roots = outrigger::authorities(self.cacert.as_deref()).map_err(|why| unusable("--cacert", &why))?;
        let tls = rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let tls = tls.with_safe_default_protocol_versions().map_err(Failure::other)?.with_root_certificates(roots);
        let Some((cert, key)) = self.cert.as_ref().zip(self.key.as_ref()) else {
            return Ok(Arc::new(tls.with_no_client_auth()).into());
        };
        let chain = CertificateDer::pem_file_iter(cert).and_then(Iterator::collect::<Result<Vec<_>, _>>);
        let chain = chain.map_err(|why| unusable("--cert", &why))?;
        let key = PrivateKeyDer::from_pem_file(key).map_err(|why| unusable("--key", &why))?;
        Ok(Arc::new(tls.with_client_auth_cert(chain, key).map_err(|why| unusable("--cert and --key", &why))?).into())
    }
}

/// How the server is reached.
enum Route {
    /// An Outrigger node, at the value of `--socket`.
    Node(String),
    Unix(String),
    Tcp {
        host: String,
        port: u16,
        tls: Option<TlsConnector>,
    },
}

pub(super) struct Address {
    route: Route,
    /// The arguments of `AUTH`, if any.
    pub(super) login: Vec<Vec<u8>>,
    /// The advice that the error message gives if the login is refused.
    pub(super) login_advice: &'static str,
    /// The one database that the URL names.
    pub(super) database: Option<u64>,
    /// The server's name in messages. It has no password.
    pub(super) name: String,
}

impl Address {
    pub(super) fn of_node(global: &Global) -> Result<Self, Failure> {
        let (shard, token) = (global.shard()?.to_string(), global.token()?);
        // `AUTH` needs a password even if there is no token. The user name selects the shard.
        let password = token.as_ref().map_or("-", |token| token.reveal());
        Ok(Self {
            name: format!("the shard {shard} at {}", global.socket()),
            route: Route::Node(global.socket()),
            login: vec![shard.into_bytes(), password.into()],
            login_advice: "name the file with a token that the node's rules take (--token-file, OUTRIGGER_TOKEN_FILE)",
            database: None,
        })
    }

    pub(super) fn of_url(url: &str, files: &TlsFiles) -> Result<Self, Failure> {
        let malformed = || Failure::Usage(format!("the URL cannot be read: {URL_FORM}"));
        let (scheme, rest) = url.split_once("://").ok_or_else(malformed)?;
        // In `unix:///PATH` there is no login, and an `@` is part of the path.
        let is_path = scheme == "unix" && rest.starts_with('/');
        let (user_info, location) = rest.rsplit_once('@').filter(|_| !is_path).unwrap_or(("", rest));
        let (route, database, name) = match scheme {
            "unix" if location.starts_with('/') && !location.contains('?') => {
                (Route::Unix(location.to_owned()), None, format!("unix://{location}"))
            }
            "redis" | "rediss" => {
                let (host, port, database) = host_port_database(location).ok_or_else(malformed)?;
                let name = format!("{scheme}://{host}:{port}");
                let tls = (scheme == "rediss").then(|| files.connector()).transpose()?;
                (Route::Tcp { host: host.trim_matches(['[', ']']).to_owned(), port, tls }, database, name)
            }
            _ => return Err(malformed()),
        };
        let login_advice = "give user and password in the URL, or the password in REDISCLI_AUTH";
        Ok(Self { route, login: login(user_info), login_advice, database, name })
    }

    pub(super) async fn connect(&self) -> io::Result<Box<dyn Duplex>> {
        let (host, port, tls) = match &self.route {
            Route::Node(socket) => return Ok(Box::new(outrigger::client::connect(socket.as_ref()).await?)),
            Route::Unix(path) => return Ok(Box::new(UnixStream::connect(path).await?)),
            Route::Tcp { host, port, tls } => (host, *port, tls),
        };
        let stream = TcpStream::connect((host.as_str(), port)).await?;
        stream.set_nodelay(true)?;
        let Some(tls) = tls else { return Ok(Box::new(stream)) };
        let name = ServerName::try_from(host.clone()).map_err(io::Error::other)?;
        match tls.connect(name, stream).await {
            Ok(stream) => Ok(Box::new(stream)),
            Err(why) => Err(io::Error::other(format!("TLS: {why}; --cacert names the file of a private authority"))),
        }
    }
}

/// Parses `HOST[:PORT][/DATABASE]`. An IPv6 host keeps its brackets.
fn host_port_database(location: &str) -> Option<(&str, u16, Option<u64>)> {
    let (authority, path) = location.split_once('/').unwrap_or((location, ""));
    let (host, port) = match authority.rsplit_once(':').filter(|_| !authority.ends_with(']')) {
        Some((host, port)) => (host, port.parse().ok()?),
        None => (authority, DEFAULT_PORT),
    };
    let database = if path.is_empty() { None } else { Some(path.parse().ok()?) };
    let is_host =
        |c: char| c.is_ascii_alphanumeric() || "-._".contains(c) || host.starts_with('[') && "[:]".contains(c);
    (!host.is_empty() && host.chars().all(is_host)).then_some((host, port, database))
}

/// The arguments of `AUTH` for a URL's `USER:PASSWORD`. As for `redis-cli`, a word without a colon is the password.
fn login(user_info: &str) -> Vec<Vec<u8>> {
    let (user, password) = user_info.split_once(':').unwrap_or(("", user_info));
    let [user, mut password] = [user, password].map(|text| percent_decode_str(text).collect::<Vec<u8>>());
    if password.is_empty() {
        password = std::env::var_os(PASSWORD_VARIABLE).unwrap_or_default().into_encoded_bytes();
    }
    match (user.is_empty(), password.is_empty()) {
        (true, true) => Vec::new(),
        (true, false) => vec![password],
        (false, _) => vec![user, password],
    }
}
