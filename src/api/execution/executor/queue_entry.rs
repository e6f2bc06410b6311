//! An *entry* of the executor's schedule: one command of a local client, or the commands that another node has forwarded. It has the
//! channel for its result, and waits for the *latches* (locks) of its keys.
//!
//! The node that forwards commands is their *origin*, and the node that runs them is the shard's *home*. The home records their replies
//! in a *receipt*, a replicated row.
//!
//! A *lease* is an entry that runs nothing. It only holds the home's latches for a while, so that another node can write those keys
//! undisturbed.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use super::Executor;
use super::command::{CommandKind, CommandResult, CommandWork, QueuedCommand};
use super::forwarded_batch::{ReceiptNumber, SentReceipt, UnwrittenReplies};
use super::large_write::LargeWriteNotice;
use super::receipt::{RECORDED_BYTES_MAX, RecordedReply};
use super::sequence::{SequenceTag, after_unknown_error};
use crate::api::error::ApiError;
use crate::api::execution::command::Address;
use crate::api::listening::presence::client_disconnected;
use crate::traces::TraceSpan;
use crate::types::{Ballot, Key, NodeId, ShardId};

/// The name of a latch. The schedule runs commands that need the same latch in order.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum LatchName {
    Key(Address),
    /// Orders one connection's *sequence*: its commands in flight. The number identifies the
    /// connection. Every latch belongs to one shard, so that every batch does too.
    Connection(ShardId, i64),
}

impl LatchName {
    pub(super) fn of(shard: &ShardId, key: &Key) -> Self {
        Self::Key(Address { shard: shard.clone(), key: key.clone() })
    }
}

pub(super) struct QueueEntry {
    pub(super) source: EntrySource,
    /// When the entry was queued, by the monotonic clock.
    pub(super) queued_at: Duration,
    /// When a home handed the entry back, if one did.
    pub(super) handed_back_at: Option<Duration>,
    /// Set if the command is part of its connection's sequence.
    pub(super) sequence: Option<Arc<SequenceTag>>,
    /// For a command on one key: the size of the key's current value, if it is known. It goes into the estimate of the batch's memory.
    pub(super) stored_bytes: Option<usize>,
    /// The trace span of the wait. It ends when a batch starts to run the entry.
    pub(super) wait_span: Option<TraceSpan>,
    /// The entry gets a batch of its own: it is a lease, or it was in a refused batch and may have caused the refusal.
    pub(super) must_run_alone: bool,
    /// The entry cannot be forwarded.
    pub(super) is_local_only: bool,
    /// The entry fails if its batch does, even if it could do without a majority.
    pub(super) is_last_run: bool,
    /// How often the entry was queued again to wait for a key that it had not named.
    pub(super) requeues: u8,
}

/// Who waits for an entry, with the channel for its result: a client of this node, or another node that has forwarded commands.
pub(super) enum EntrySource {
    Client(Arc<QueuedCommand>, oneshot::Sender<CommandResult>),
    Forwarded(Arc<ReceivedBatch>, oneshot::Sender<HomeResult>),
}

/// The commands that another node has forwarded for its clients.
pub(super) struct ReceivedBatch {
    pub(super) receipt: ReceiptNumber,
    /// The hot keys that are the reason for forwarding.
    pub(super) hot_keys: Vec<Key>,
    /// The bytes that remain of the org's quota on the origin.
    pub(super) quota_bytes_left: Option<u64>,
    /// The longest reply that the origin takes without a receipt. `None` if it takes none.
    pub(super) reply_bytes_max: Option<usize>,
    /// The most that one command may add to the receipt.
    pub(super) receipt_bytes_max: usize,
    /// The origin needs the versions that scripts and transactions have read.
    pub(super) wants_versions: bool,
    /// The origin has no copy that must show the write first, so it is answered once that is chosen (rule 26 of docs/protocol.md).
    pub(super) is_answered_once_chosen: bool,
    /// The origin, if its copy must.
    pub(super) origin_with_copy: Option<NodeId>,
    /// `None` if the origin knows no such notice.
    pub(super) large_write: Option<LargeWriteNotice>,
    pub(super) commands: Vec<Arc<QueuedCommand>>,
    /// If the commands are tries for a standing request: the position of each one's pop there.
    pub(super) waiting_pops: Vec<usize>,
    /// Replies that the receipt lists before those of the commands.
    pub(super) earlier_replies: Vec<RecordedReply>,
}

impl ReceivedBatch {
    pub(super) fn new(receipt: ReceiptNumber, commands: Vec<Arc<QueuedCommand>>) -> Self {
        Self {
            receipt,
            hot_keys: Vec::new(),
            quota_bytes_left: None,
            reply_bytes_max: Some(RECORDED_BYTES_MAX),
            receipt_bytes_max: RECORDED_BYTES_MAX,
            wants_versions: false,
            is_answered_once_chosen: false,
            origin_with_copy: None,
            large_write: None,
            commands,
            waiting_pops: Vec::new(),
            earlier_replies: Vec::new(),
        }
    }
}

pub(super) type HomeResult = Result<ForwardOutcome, ForwardError>;

/// Where the replies to a forwarded batch are.
#[derive(Clone)]
pub(super) enum ForwardOutcome {
    InReceipt(SentReceipt),
    Unwritten(UnwrittenReplies),
}

impl ForwardOutcome {
    /// Fills in the version of the batch's write, which is not known while its commands run.
    pub(super) fn set_version(&mut self, version: Ballot) {
        match self {
            Self::InReceipt((row, _)) => row.upd = version,
            // Commands that have written nothing may still report a row that others of the batch have written.
            Self::Unwritten(unwritten) => unwritten.replies.iter_mut().for_each(|reply| reply.set_version(version)),
        }
    }
}

/// Why a forwarded batch has no replies, as far as the home knows.
pub(super) enum ForwardError {
    /// The first command failed, and none has run.
    CommandFailed(ApiError),
    /// The origin has to run the first command itself.
    RunAtOrigin,
    /// The receipt has expired, or already has this batch's number or a later one. So the batch must not run.
    ReceiptUnusable,
    /// The write was not agreed on, for a reason that no single command is to blame for.
    BatchFailed(ApiError),
}

impl QueueEntry {
    pub(super) fn new(source: EntrySource, since: Duration) -> Self {
        Self {
            source,
            queued_at: since,
            handed_back_at: None,
            sequence: None,
            stored_bytes: None,
            wait_span: None,
            must_run_alone: false,
            is_local_only: false,
            is_last_run: false,
            requeues: 0,
        }
    }

    pub(super) fn commands(&self) -> &[Arc<QueuedCommand>] {
        match &self.source {
            EntrySource::Client(command, _) => std::slice::from_ref(command),
            EntrySource::Forwarded(forwarded_batch, _) => &forwarded_batch.commands,
        }
    }

    pub(super) fn is_answered_once_chosen(&self) -> bool {
        matches!(&self.source, EntrySource::Forwarded(batch, _) if batch.is_answered_once_chosen)
    }

    pub(super) fn is_lease(&self) -> bool {
        self.commands().first().is_some_and(|command| matches!(command.work, CommandWork::Lease { .. }))
    }

    /// Since when the entry has been waiting, not counting the wait for earlier commands of its own connection, or for its home.
    pub(super) fn waits_since(&self) -> Duration {
        let since = self.handed_back_at.unwrap_or(self.queued_at);
        self.sequence.as_ref().map_or(since, |sequence| since.max(*sequence.last_reply.lock()))
    }

    pub(super) fn needs_majority(&self) -> bool {
        let EntrySource::Client(command, _) = &self.source else { return true };
        !matches!(command.kind(), Some(CommandKind::LocalRead | CommandKind::FreshRead | CommandKind::Publish))
    }

    /// Whether the entry has outlived a batch that may take effect, with writes that its connection sent after it.
    pub(super) fn may_be_overtaken(&self) -> bool {
        self.is_last_run && self.sequence.as_ref().is_some_and(|sequence| sequence.has_unknown_outcome())
    }

    /// Why the entry must no longer run, if so.
    pub(super) fn refusal(&self, executor: &Executor) -> Option<ApiError> {
        let EntrySource::Client(command, result_tx) = &self.source else { return None };
        if !command.is_local_or_fresh_read()
            && self.sequence.as_ref().is_some_and(|sequence| sequence.has_unknown_outcome())
        {
            return Some(after_unknown_error());
        }
        // The connection of a script or transaction was killed, or its client has given up.
        let is_cancelled = command.is_cancelled_on_disconnect() && result_tx.is_closed();
        (is_cancelled || self.has_client_left_during_long_wait(command, executor)).then(client_disconnected)
    }

    /// In a shard with job queue workers, a command may wait beyond the default timeout. If its client has left by then, the command must
    /// not run, because the client library may have sent it again.
    fn has_client_left_during_long_wait(&self, command: &QueuedCommand, executor: &Executor) -> bool {
        let (caller, workers) = (&command.caller, &executor.workers);
        let is_overdue = || caller.monotonic() >= self.queued_at + caller.timeout(None);
        workers.has_any()
            && is_overdue()
            && workers.has_any_in(&command.shard)
            && caller.client_probe().is_disconnected()
    }

    /// Sends a local client its result.
    pub(super) fn finish(self, result: CommandResult) {
        if let (Some(sequence), Err(why)) = (&self.sequence, &result) {
            sequence.on_failure(why);
        }
        if let EntrySource::Client(_, result_tx) = self.source {
            // A client that has disconnected needs no reply.
            drop(result_tx.send(result));
        }
    }

    /// Fails the entry with an error that none of its commands has caused.
    pub(super) fn fail(self, why: ApiError) {
        match self.source {
            EntrySource::Client(..) => self.finish(Err(why)),
            EntrySource::Forwarded(_, result_tx) => drop(result_tx.send(Err(ForwardError::BatchFailed(why)))),
        }
    }

    /// Waits until the entry's client abandons it, or its origin cancels it.
    pub(super) async fn abandoned(&mut self) {
        match &mut self.source {
            EntrySource::Client(command, result_tx) if command.is_cancelled_on_disconnect() => result_tx.closed().await,
            EntrySource::Client(..) => std::future::pending().await,
            EntrySource::Forwarded(_, result_tx) => result_tx.closed().await,
        }
    }
}
