//! How a command fails: what is said, and the exit status.

use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;

use outrigger::client;
use outrigger::config::ConfigError;
use outrigger::types::InvalidInput;

/// Why a command did not succeed: what to say, and which exit status to say it with.
#[derive(Debug)]
pub(crate) enum Failure {
    /// 2
    Usage(String),
    /// 64
    Configuration(String),
    /// 69
    Unavailable(String),
    /// 1
    Other(String),
    /// 75: another has what was waited for, or a node's last writes were not shipped.
    NotInTime(String),
    /// The status of a command that was run, which has said itself what was wrong.
    Command(u8),
    /// The reader of our output has seen enough, as `head` does: nobody is left to complain to.
    PipeClosed,
}

impl Failure {
    /// With another message.
    pub(super) fn map(self, message: impl FnOnce(String) -> String) -> Self {
        match self {
            Self::Usage(text) => Self::Usage(message(text)),
            Self::Configuration(text) => Self::Configuration(message(text)),
            Self::Unavailable(text) => Self::Unavailable(message(text)),
            Self::Other(text) => Self::Other(message(text)),
            Self::NotInTime(text) => Self::NotInTime(message(text)),
            Self::Command(_) | Self::PipeClosed => self,
        }
    }

    pub(crate) fn other(error: impl std::fmt::Display) -> Self {
        Self::Other(error.to_string())
    }

    /// What [`Failure::report`] says.
    pub(super) fn message(&self) -> &str {
        match self {
            Self::Usage(text)
            | Self::Configuration(text)
            | Self::Unavailable(text)
            | Self::Other(text)
            | Self::NotInTime(text) => text,
            Self::Command(_) | Self::PipeClosed => "",
        }
    }

    /// The same, with a word more.
    pub(super) fn with(self, more: &str) -> Self {
        self.map(|why| why + more)
    }

    /// A node that did not start, with every cause on one line.
    pub(crate) fn start(failed: &outrigger::node::Error) -> Self {
        let mut message = failed.to_string();
        let mut cause = std::error::Error::source(failed);
        while let Some(error) = cause {
            let text = error.to_string();
            // Errors that already quote their cause would say everything twice.
            if !message.contains(&text) {
                message = format!("{message}: {text}");
            }
            cause = error.source();
        }
        match failed {
            // Files that the configuration names: where they cannot be used, it is at fault.
            outrigger::node::Error::Transport(outrigger::transport::quic::Error::Identity(_)) => {
                Self::identity(&message)
            }
            outrigger::node::Error::Access(_) | outrigger::node::Error::ForeignData { .. } => {
                Self::Configuration(message)
            }
            _ => Self::Other(message),
        }
    }

    /// Files of keys or certificates that cannot be used.
    pub(crate) fn identity(message: &str) -> Self {
        Self::Configuration(format!("cluster.key_file or cluster.tls: {message}"))
    }

    /// Says it on standard error.
    pub(crate) fn report(self) -> ExitCode {
        let (code, message) = match self {
            Self::PipeClosed => return ExitCode::SUCCESS,
            Self::Command(status) => return ExitCode::from(status),
            Self::NotInTime(message) => (75, message),
            Self::Usage(message) => (2, message),
            Self::Configuration(message) => (64, message),
            Self::Unavailable(message) => (69, message),
            Self::Other(message) => (1, message),
        };
        complain(&message);
        ExitCode::from(code)
    }
}

impl From<ConfigError> for Failure {
    fn from(error: ConfigError) -> Self {
        Self::Configuration(error.to_string())
    }
}

impl From<InvalidInput> for Failure {
    fn from(error: InvalidInput) -> Self {
        Self::Usage(error.to_string())
    }
}

impl From<client::Error> for Failure {
    fn from(error: client::Error) -> Self {
        match &error {
            client::Error::NotReachable { reason, socket, .. } => {
                Self::Unavailable(format!("{error}; {}", what_to_do(socket, reason)))
            }
            client::Error::Problem(problem) if problem.status == 401 => Self::Other(format!(
                "{error}; name the file with a token that the node's rules take (--token-file, OUTRIGGER_TOKEN_FILE)"
            )),
            _ if error.is_unavailable() => Self::Unavailable(error.to_string()),
            _ if error.is_bad_request() => Self::Usage(error.to_string()),
            _ => Self::Other(error.to_string()),
        }
    }
}

/// Where nobody answers at the socket.
fn what_to_do(socket: &Path, reason: &std::io::Error) -> &'static str {
    match reason.kind() {
        std::io::ErrorKind::PermissionDenied => {
            "run as the socket's owner or in its group, or give it another mode (socket.mode, read at the node's start)"
        }
        std::io::ErrorKind::InvalidInput if reason.get_ref().is_some() || socket.to_string_lossy().contains("://") => {
            "correct --socket or OUTRIGGER_SOCKET"
        }
        // Rust's own check of the path, which never reaches the system.
        std::io::ErrorKind::InvalidInput => "a socket's path has at most 107 bytes: name it by a shorter, relative one",
        _ => "is `outrigger serve` running, and is this its socket (--socket, OUTRIGGER_SOCKET)?",
    }
}

/// Of standard output.
impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        if error.kind() == std::io::ErrorKind::BrokenPipe {
            return Self::PipeClosed;
        }
        Self::Other(format!("cannot write to standard output: {error}"))
    }
}

/// What could not be done to a file.
pub(super) fn cannot(doing: &str, path: &Path, why: impl std::fmt::Display) -> Failure {
    Failure::Other(format!("cannot {doing} {}: {why}", path.display()))
}

/// A line on standard error; where even that is closed there is nobody to tell.
pub(super) fn complain(message: &str) {
    // What a node says may repeat what was in a request.
    let lines: Vec<_> = message.split('\n').map(super::escape::one_line).collect();
    let _ = super::stderr::Lines.write_all(format!("outrigger: {}\n", lines.join("\n")).as_bytes());
}
