//! Classifies the failures of benchmark operations.

use outrigger::client;

/// What kind of thing went wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FailureKind {
    Busy,
    NoQuorum,
    Timeout,
    Rejected,
    DiskFull,
    Connection,
    Other,
}

impl FailureKind {
    pub(super) const ALL: [Self; 7] =
        [Self::Busy, Self::NoQuorum, Self::Timeout, Self::Rejected, Self::DiskFull, Self::Connection, Self::Other];

    /// The kind's name for display. JSON uses it with `_` for spaces.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Busy => "busy",
            Self::NoQuorum => "no quorum",
            Self::Timeout => "timeout",
            Self::Rejected => "rejected",
            Self::DiskFull => "disk full",
            Self::Connection => "connection",
            Self::Other => "other",
        }
    }

    /// True if the node or its quorum was unreachable, overloaded or too slow.
    pub(super) fn is_unavailable(self) -> bool {
        match self {
            Self::Busy | Self::NoQuorum | Self::Timeout | Self::Connection => true,
            Self::Rejected | Self::DiskFull | Self::Other => false,
        }
    }

    /// Classifies an HTTP error by the last part of its problem type.
    pub(super) fn of_problem(label: &str) -> Self {
        match label {
            "busy" => Self::Busy,
            "no-quorum" => Self::NoQuorum,
            "timeout" => Self::Timeout,
            "frame-rejected" => Self::Rejected,
            "disk-full" => Self::DiskFull,
            _ => Self::Other,
        }
    }

    /// Classifies a RESP error by its first word.
    pub(super) fn of_resp(word: &str) -> Self {
        match word {
            "BUSY" => Self::Busy,
            "NOQUORUM" => Self::NoQuorum,
            "TIMEOUT" => Self::Timeout,
            "REJECTED" => Self::Rejected,
            "DISKFULL" => Self::DiskFull,
            _ => Self::Other,
        }
    }
}

/// A request that did not succeed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RequestError {
    pub(super) kind: FailureKind,
    pub(super) reason: String,
}

impl From<client::Error> for RequestError {
    fn from(error: client::Error) -> Self {
        let kind = match &error {
            client::Error::Problem(problem) => {
                FailureKind::of_problem(problem.kind.rsplit(':').next().unwrap_or_default())
            }
            _ if error.is_unavailable() => FailureKind::Connection,
            _ => FailureKind::Other,
        };
        Self { kind, reason: error.to_string() }
    }
}
