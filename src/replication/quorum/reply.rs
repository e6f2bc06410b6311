//! How the driver answers a proposal of this node.

use std::fmt;

use tokio::sync::oneshot;

use crate::replication::Decision;
use crate::replication::register::{Bundle, Contended, OnConflict};
use crate::store::WritePriority;
use crate::store::transaction::TransactionOutcome;
use crate::store::update::Row;
use crate::types::{Ballot, Key, NodeId};

/// [`OnChosen`](crate::replication::register::OnChosen), with the transaction's outcome if the replicator can tell it.
pub(crate) type OnOutcomeChosen = Box<dyn FnOnce(Option<&TransactionOutcome>) + Send + Sync>;

/// What a transaction's caller wants apart from the decision.
#[derive(Default)]
pub(crate) struct RoundOptions {
    pub(crate) on_chosen: Option<OnOutcomeChosen>,
    /// Gets its bundle if the next transaction may build on that before it is settled (rule 29 of docs/protocol.md).
    pub(crate) noted_tx: Option<oneshot::Sender<Bundle>>,
    /// It has commands that other nodes have forwarded.
    pub(crate) is_forwarded: bool,
    /// Those of these nodes whose copy has to show it before they answer (rule 27 of docs/protocol.md).
    pub(crate) learners: Vec<NodeId>,
    /// Rows that the caller holds anyway, and that need not be loaded if replicas withhold them (rule 30 of docs/protocol.md).
    pub(crate) known_rows: Vec<(Key, Row)>,
    /// The caller of this read does not want withheld values, but [`Undecided::Withheld`].
    pub(crate) leaves_withheld: bool,
    /// How full a disk may be for it.
    pub(crate) priority: WritePriority,
}

/// Why a request has come back without a decision. It has written nothing.
#[derive(Debug)]
pub(crate) enum Undecided {
    /// Its rounds have lost to those of other nodes.
    Contended,
    /// The replicas have withheld values of a read. These are the versions of its keys at one moment. `None` stands for no value.
    Withheld(Vec<Option<Ballot>>),
}

pub(crate) enum DecisionSender<T> {
    /// Lost rounds are retried until the deadline.
    Retrying(oneshot::Sender<Decision<T>>),
    WithOptions(oneshot::Sender<Result<Decision<T>, Undecided>>, OnConflict, Option<Box<RoundOptions>>),
}

impl<T> fmt::Debug for DecisionSender<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.on_conflict().fmt(f)
    }
}

/// A client that has gone needs no answer.
impl<T> DecisionSender<T> {
    pub(super) fn on_conflict(&self) -> OnConflict {
        match self {
            Self::Retrying(_) => OnConflict::Retry,
            Self::WithOptions(_, on_conflict, _) => *on_conflict,
        }
    }

    pub(super) fn priority(&self) -> WritePriority {
        if let Self::WithOptions(.., Some(options)) = self { options.priority } else { WritePriority::default() }
    }

    pub(super) fn send(self, decision: Result<Decision<T>, Undecided>) {
        match self {
            Self::Retrying(sender) => {
                drop(sender.send(decision.unwrap_or_else(|_| Decision::Reject(Contended.into()))));
            }
            Self::WithOptions(sender, ..) => drop(sender.send(decision)),
        }
    }
}
