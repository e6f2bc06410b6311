//! The queue of *parked* tasks, which wait while another thread opens a shard's file or reads a slow one.

use std::sync::Arc;
use std::time::Duration;

use super::Files;
use crate::replication::Decision;
use crate::replication::quorum::input::Input;
use crate::replication::register::{
    Address, Body, Bundle, BundleBody, BundleMessage, Check, LEGACY_ROUND_KEYS_MAX, Message, OpId, Record,
};
use crate::store::transaction::TransactionOutcome;
use crate::store::update::Op;
use crate::store::{self, Rejection};
use crate::types::{Key, NodeId, ShardId};

/// The most tasks that may wait for shard files.
const PARKED_TASKS_MAX: usize = 65_536;
/// How long a shard file that cannot be used is left alone before the next try.
const OPEN_RETRY: Duration = Duration::from_millis(200);

/// Work that needs a key's stored row.
#[derive(Debug)]
pub(crate) enum Task {
    /// A message to this node's acceptor or learner, from the member in slot `from`, as of `epoch`.
    Message { from: usize, epoch: u64, message: Message },
    /// A round to begin.
    Start(Address),
    /// A record that this node's proposer had chosen.
    Chosen { address: Address, record: Record, decisions: Vec<(OpId, Decision)> },
    /// A row from a peer that this node had missed.
    Install(Address, Record),
    /// Closes the key's votes up to its row, or else up to the GC floor.
    CloseVotes(Address),
    /// A message to this node's acceptor about several keys; the address is that of the first.
    Bundle { from: usize, epoch: u64, address: Address, message: BundleMessage, handling: BundleHandling },
    /// A peer's check of the versions that it has read; the address is that of one of its keys.
    Check { from: NodeId, address: Address, check: Arc<Check> },
    /// A settled bundle to commit. If it is a transaction of this node, `completed` has the id and the result for its client.
    CommitBundle { address: Address, bundle: Bundle, completed: Option<(OpId, TransactionOutcome)> },
    /// A local write: journalled and answered here, and proposed later.
    LocalWrite { address: Address, op: Op, id: OpId },
}

/// How the acceptor treats a request about several keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BundleHandling {
    Plain,
    /// An `Accept` that has had no Prepare (rule 21 of docs/protocol.md).
    Conditional,
    /// A `Read` that has waited for a write intent already (rule 26).
    AfterWait,
}

impl Task {
    pub(crate) fn address(&self) -> &Address {
        match self {
            Self::Message { message, .. } => &message.address,
            Self::Start(address)
            | Self::CloseVotes(address)
            | Self::Chosen { address, .. }
            | Self::LocalWrite { address, .. }
            | Self::Bundle { address, .. }
            | Self::Check { address, .. }
            | Self::CommitBundle { address, .. }
            | Self::Install(address, _) => address,
        }
    }

    /// The slot of the member whose message this is.
    pub(crate) fn sender(&self) -> Option<usize> {
        if let Self::Message { from, .. } | Self::Bundle { from, .. } = self { Some(*from) } else { None }
    }

    /// The keys whose rows it needs.
    fn keys(&self) -> Vec<Key> {
        match self {
            Self::Bundle { message, .. } => message.keys(),
            Self::Check { check, .. } => check.versions.iter().map(|read| read.key().clone()).collect(),
            Self::CommitBundle { bundle, .. } => bundle.keys().cloned().collect(),
            _ => vec![self.address().key.clone()],
        }
    }

    /// Whether the task starts a round on so many keys that reading them is slow even from a fast file. Later steps
    /// find the rows in memory.
    fn begins_large_round(&self) -> bool {
        let Self::Bundle { message, .. } = self else { return false };
        matches!(&message.body, BundleBody::Read { keys, .. } | BundleBody::Prepare { keys, .. } if keys.len() > LEGACY_ROUND_KEYS_MAX)
    }

    /// Whether the task carries a chosen record. Such a task should not be dropped, because the record is announced only once.
    pub(crate) fn is_chosen(&self) -> bool {
        match self {
            Self::Message { message, .. } => matches!(message.body, Body::Commit { .. } | Body::Chosen { .. }),
            Self::Chosen { .. } | Self::Install(..) | Self::CommitBundle { .. } => true,
            Self::Start(_)
            | Self::CloseVotes(_)
            | Self::LocalWrite { .. }
            | Self::Bundle { .. }
            | Self::Check { .. } => false,
        }
    }
}

/// The tasks that wait for one shard's file.
#[derive(Debug, Default)]
pub(super) struct Parked {
    tasks: Vec<Task>,
    /// The read in progress covers this many of the first tasks.
    being_read: usize,
}

impl Files {
    /// Whether reading the task's rows here would hold the driver up.
    pub(crate) fn would_block(&self, task: &Task) -> bool {
        task.begins_large_round()
            || self.store.would_block(&task.address().shard, || task.keys())
            || self.has_much_to_read(task)
    }

    /// Whether the task is the first to need the versions of large values. Later steps find those in memory.
    fn has_much_to_read(&self, task: &Task) -> bool {
        match task {
            Task::Check { check, .. } => self.is_slow_to_check(check),
            Task::Bundle { message, .. } => match &message.body {
                BundleBody::Read { keys, .. } | BundleBody::Prepare { keys, .. } => {
                    self.are_slow_to_read(&message.shard, keys.iter())
                }
                _ => false,
            },
            _ => false,
        }
    }

    pub(crate) fn is_slow_to_check(&self, check: &Check) -> bool {
        check.versions.len() > 1 && self.are_slow_to_read(&check.shard, check.versions.iter().map(|read| read.key()))
    }

    fn are_slow_to_read<'k>(&self, shard: &ShardId, keys: impl Iterator<Item = &'k Key>) -> bool {
        let open = self.store.get_if_open(shard);
        open.is_some_and(|open| open.with_reads(|reads| reads.are_slow_to_read(keys)).unwrap_or(false))
    }

    pub(crate) fn parked_tasks(&self) -> usize {
        self.parked_tasks
    }

    /// Keeps the task until its rows are read, or hands it back with the reason.
    #[must_use]
    pub(crate) fn park(&mut self, task: Task) -> Option<(Task, Rejection)> {
        if self.parked_tasks >= PARKED_TASKS_MAX {
            let why = Rejection::Busy(format!("{PARKED_TASKS_MAX} operations wait for shard files; try again soon"));
            return Some((task, why));
        }
        if task.begins_large_round() {
            self.store.enlarge_row_cache();
        }
        self.wait_for_file(task, Duration::ZERO);
        None
    }

    /// Handles a task whose file is temporarily unusable. A chosen record waits for the file; a request is returned with the
    /// reason.
    #[must_use]
    pub(crate) fn retry_later(&mut self, task: Task, error: &store::Error) -> Option<(Task, Rejection)> {
        tracing::debug!(shard = %task.address().shard, %error, "a shard file cannot be used now");
        if !task.is_chosen() || self.parked_tasks >= PARKED_TASKS_MAX {
            let why = match error {
                store::Error::Rejected(why) => why.clone(),
                error => Rejection::Busy(error.to_string()),
            };
            return Some((task, why));
        }
        self.wait_for_file(task, OPEN_RETRY);
        None
    }

    /// Parks the task until the file is open and its rows are read. The read starts after the given delay.
    fn wait_for_file(&mut self, task: Task, delay: Duration) {
        let shard = task.address().shard.clone();
        self.parked_tasks += 1;
        self.parked.entry(shard.clone()).or_default().tasks.push(task);
        self.start_read(shard, delay);
    }

    /// Starts a read for all tasks that wait for the file, unless a read is already in progress.
    fn start_read(&mut self, shard: ShardId, delay: Duration) {
        let Some(parked) = self.parked.get_mut(&shard).filter(|parked| parked.being_read == 0) else { return };
        parked.being_read = parked.tasks.len();
        let keys = parked.tasks.iter().map(Task::keys).collect();
        let (store, inputs) = (self.store.clone(), self.inputs.clone());
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            let result = store.read_ahead_for_each(&shard, keys).await;
            // The send fails only during shutdown.
            let _ = inputs.send(Input::ReadAheadDone { shard, result }).await;
        });
    }

    /// Ends a read of the shard's file. Returns the tasks that it covered, or all of the shard's tasks if it failed.
    pub(crate) fn unpark(&mut self, shard: &ShardId, has_succeeded: bool) -> Option<Vec<Task>> {
        let Parked { mut tasks, being_read } = self.parked.remove(shard)?;
        let later = if has_succeeded { tasks.split_off(being_read) } else { Vec::new() };
        self.parked_tasks -= tasks.len();
        if !later.is_empty() {
            self.parked.insert(shard.clone(), Parked { tasks: later, being_read: 0 });
            self.start_read(shard.clone(), Duration::ZERO);
        }
        Some(tasks)
    }
}
