//! The kinds of what goes wrong with an operation.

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

    /// Its name, for people and, with `_` for blanks, in JSON.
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

    /// True where the node or its quorum was out of reach.
    pub(super) fn is_unavailable(self) -> bool {
        match self {
            Self::Busy | Self::NoQuorum | Self::Timeout | Self::Connection => true,
            Self::Rejected | Self::DiskFull | Self::Other => false,
        }
    }

    /// By the last part of a problem's type.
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

    /// By the first word of an error of RESP.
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
pub(super) struct Failed {
    pub(super) kind: FailureKind,
    pub(super) reason: String,
}

impl From<client::Error> for Failed {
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
