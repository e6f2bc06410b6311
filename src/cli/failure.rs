//! The errors of commands: their messages and exit statuses.

use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;

use outrigger::client;
use outrigger::config::ConfigError;
use outrigger::types::InvalidInput;

/// Why a command failed. The variant determines the exit status.
#[derive(Debug)]
pub(crate) enum Failure {
    /// Exit status 2.
    Usage(String),
    /// Exit status 64.
    Configuration(String),
    /// Exit status 69.
    Unavailable(String),
    /// Exit status 1.
    Other(String),
    /// Exit status 75: another client still holds the lock, or a stopping node's last writes did not reach its backup repository.
    Timeout(String),
    /// The exit status of a child command, which has printed its own error.
    Command(u8),
    /// The reader of our output closed the pipe, as `head` does. Nothing is printed.
    PipeClosed,
}

impl Failure {
    /// The same kind of failure, with its message transformed.
    pub(super) fn map(self, message: impl FnOnce(String) -> String) -> Self {
        match self {
            Self::Usage(text) => Self::Usage(message(text)),
            Self::Configuration(text) => Self::Configuration(message(text)),
            Self::Unavailable(text) => Self::Unavailable(message(text)),
            Self::Other(text) => Self::Other(message(text)),
            Self::Timeout(text) => Self::Timeout(message(text)),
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
            | Self::Timeout(text) => text,
            Self::Command(_) | Self::PipeClosed => "",
        }
    }

    /// The same failure, with `more` appended to its message.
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
            // If a file that the configuration names cannot be used, that is a configuration error.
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

    /// Prints the message on standard error, and returns the exit status.
    pub(crate) fn report(self) -> ExitCode {
        let (code, message) = match self {
            Self::PipeClosed => return ExitCode::SUCCESS,
            Self::Command(status) => return ExitCode::from(status),
            Self::Timeout(message) => (75, message),
            Self::Usage(message) => (2, message),
            Self::Configuration(message) => (64, message),
            Self::Unavailable(message) => (69, message),
            Self::Other(message) => (1, message),
        };
        print_error(&message);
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
                Self::Unavailable(format!("{error}; {}", connect_advice(socket, reason)))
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

/// Advice for when connecting to the socket fails.
fn connect_advice(socket: &Path, reason: &std::io::Error) -> &'static str {
    match reason.kind() {
        std::io::ErrorKind::PermissionDenied => {
            "run as the socket's owner or in its group, or give it another mode (socket.mode, read at the node's start)"
        }
        std::io::ErrorKind::InvalidInput if reason.get_ref().is_some() || socket.to_string_lossy().contains("://") => {
            "correct --socket or OUTRIGGER_SOCKET"
        }
        // This comes from Rust's own check of the path, before any system call.
        std::io::ErrorKind::InvalidInput => "a socket's path has at most 107 bytes: name it by a shorter, relative one",
        _ => "is `outrigger serve` running, and is this its socket (--socket, OUTRIGGER_SOCKET)?",
    }
}

/// For errors in writing to standard output.
impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        if error.kind() == std::io::ErrorKind::BrokenPipe {
            return Self::PipeClosed;
        }
        Self::Other(format!("cannot write to standard output: {error}"))
    }
}

/// The failure of an operation on a file.
pub(super) fn cannot(doing: &str, path: &Path, why: impl std::fmt::Display) -> Failure {
    Failure::Other(format!("cannot {doing} {}: {why}", path.display()))
}

/// Prints an error on standard error. Does nothing if that is closed.
pub(super) fn print_error(message: &str) {
    // Escape the message, as a node's error may echo part of a request.
    let lines: Vec<_> = message.split('\n').map(super::escape::one_line).collect();
    let _ = super::stderr::Lines.write_all(format!("outrigger: {}\n", lines.join("\n")).as_bytes());
}
