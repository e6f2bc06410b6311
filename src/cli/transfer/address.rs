//! The address and login of one end of an import or export: a Redis URL, or the node that the global options name. No message shows a
//! password.

use std::io;
use std::path::Path;

use rustls::pki_types::ServerName;
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;

use super::tls::{self, TlsOptions};
use super::url::{RedisLocation, RedisUrl};
use crate::cli::failure::Failure;
use crate::cli::global::Global;
use crate::cli::wire::Duplex;

/// The variable that `redis-cli` reads.
const PASSWORD_VARIABLE: &str = "REDISCLI_AUTH";
const URL_FORM: &str =
    "want redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE], rediss://… or unix://[USER:PASSWORD@]/PATH";

/// How the server is reached.
enum Route {
    /// An Outrigger node, at the value of `--socket`.
    Node(String),
    Unix(String),
    Tcp {
        host: String,
        port: u16,
        tls: Option<(TlsConnector, ServerName<'static>)>,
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
            name: format!("the shard {shard} at {}", shown(&global.socket())),
            route: Route::Node(global.socket()),
            login: vec![shard.into_bytes(), password.into()],
            login_advice: "name the file with a token that the node's rules take (--token-file, OUTRIGGER_TOKEN_FILE)",
            database: None,
        })
    }

    pub(super) fn of_url(url: &str, options: &TlsOptions) -> Result<Self, Failure> {
        let RedisUrl { location, user, password, database, has_tls, tls } = RedisUrl::parse(url, options.clone())
            .map_err(|why| Failure::Usage(format!("the URL cannot be read: {why}; {URL_FORM}")))?;
        let (route, name) = match location {
            RedisLocation::Tcp { host, port } => {
                let name = format!("{}://{host}:{port}", if has_tls { "rediss" } else { "redis" });
                let host = host.trim_matches(['[', ']']).to_owned();
                (Route::Tcp { tls: has_tls.then(|| tls.connector(&host)).transpose()?, host, port }, name)
            }
            RedisLocation::Unix(path) => (Route::Unix(path.clone()), format!("unix://{}", shown(&path))),
        };
        if !matches!(route, Route::Tcp { tls: Some(_), .. })
            && (*options != TlsOptions::default() || tls.cacert.or(tls.cert).is_some())
        {
            let why = "--cacert, --cert, --key, --sni and --insecure need rediss://; with this URL nothing would be encrypted";
            return Err(Failure::Usage(why.to_owned()));
        }
        let login_advice = "give user and password in the URL, or the password in REDISCLI_AUTH";
        Ok(Self { route, login: login(user, password), login_advice, database, name })
    }

    /// Why no connection came about, with advice.
    pub(super) fn explain(&self, error: &io::Error) -> String {
        use io::ErrorKind::{BrokenPipe, ConnectionReset, InvalidData, TimedOut, UnexpectedEof};
        let advice = match (&self.route, error.kind()) {
            (Route::Tcp { tls: None, .. }, ConnectionReset | UnexpectedEof | InvalidData) => {
                "; if it wants TLS, use rediss://"
            }
            (Route::Tcp { tls: Some(_), .. }, ConnectionReset | UnexpectedEof | BrokenPipe | TimedOut) => {
                "; it may want a client certificate (--cert, --key), or no TLS (redis://)"
            }
            _ => "",
        };
        tls::explain(error).unwrap_or_else(|| format!("{error}{advice}"))
    }

    pub(super) async fn connect(&self) -> io::Result<Box<dyn Duplex>> {
        let (host, port, tls) = match &self.route {
            Route::Node(socket) => return Ok(Box::new(outrigger::client::connect(socket.as_ref()).await?)),
            Route::Unix(path) => return Ok(Box::new(UnixStream::connect(path).await?)),
            Route::Tcp { host, port, tls } => (host, *port, tls),
        };
        let stream = TcpStream::connect((host.as_str(), port)).await?;
        stream.set_nodelay(true)?;
        let Some((tls, name)) = tls else { return Ok(Box::new(stream)) };
        Ok(Box::new(tls.connect(name.clone(), stream).await?))
    }
}

/// A socket's address for messages, unless a password may have slipped into it.
fn shown(socket: &str) -> &str {
    if socket.contains(['@', '=']) && !Path::new(socket).exists() { "…" } else { socket }
}

/// The arguments of `AUTH`.
fn login(user: Vec<u8>, mut password: Vec<u8>) -> Vec<Vec<u8>> {
    if password.is_empty() {
        password = std::env::var_os(PASSWORD_VARIABLE).unwrap_or_default().into_encoded_bytes();
    }
    match (user.is_empty(), password.is_empty()) {
        (true, true) => Vec::new(),
        (true, false) => vec![password],
        (false, _) => vec![user, password],
    }
}
