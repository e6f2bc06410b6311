//! What needs to know a key's row: runs at once where memory or an open file tells it. Where a file has to be opened for that, or a
//! slow one has to be read, other threads do it, and the task waits.

use std::time::Duration;

use super::{Core, PARKED_TASKS_MAX, Waiting};
use crate::clock::Now;
use crate::replication::quorum::Input;
use crate::replication::register::{Address, Body, Bundle, BundleMessage, Message, OpId, Record};
use crate::store::replicator::{Decision, Op, Rejection};
use crate::store::transaction::Transacted;
use crate::store::{self, Stored};
use crate::types::{Ballot, Key, ShardId};

/// How long a shard file that cannot be used is left alone before the next try.
const OPEN_RETRY: Duration = Duration::from_millis(200);

/// What needs to know the row that its shard file holds.
#[derive(Debug)]
pub(super) enum Task {
    /// A message to this node's acceptor or learner, from that replica, as of that epoch.
    Message { from: usize, epoch: u64, message: Message },
    /// A round to begin.
    Start(Address),
    /// A record that this node's proposer had chosen.
    Chosen { address: Address, record: Record, decisions: Vec<(OpId, Decision)> },
    /// A row from a peer that this node had missed.
    Install(Address, Record),
    /// A message to this node's acceptor about several keys; the address is that of the first.
    Bundle { from: usize, epoch: u64, address: Address, message: BundleMessage },
    /// A bundle that is settled, and whose it was.
    Settle { address: Address, bundle: Bundle, ended: Option<(OpId, Transacted)> },
    /// A write for this node alone.
    Accept { address: Address, op: Op, id: OpId },
}

impl Task {
    pub(super) fn address(&self) -> &Address {
        match self {
            Self::Message { message, .. } => &message.address,
            Self::Start(address)
            | Self::Chosen { address, .. }
            | Self::Accept { address, .. }
            | Self::Bundle { address, .. }
            | Self::Settle { address, .. }
            | Self::Install(address, _) => address,
        }
    }

    /// The keys whose rows it needs.
    fn keys(&self) -> Vec<Key> {
        match self {
            Self::Bundle { message, .. } => message.keys(),
            Self::Settle { bundle, .. } => bundle.keys().cloned().collect(),
            _ => vec![self.address().key.clone()],
        }
    }

    /// True where it tells of a chosen record, which nobody tells twice.
    fn is_chosen(&self) -> bool {
        match self {
            Self::Message { message, .. } => matches!(message.body, Body::Commit { .. } | Body::Chosen { .. }),
            Self::Chosen { .. } | Self::Install(..) | Self::Settle { .. } => true,
            Self::Start(_) | Self::Accept { .. } | Self::Bundle { .. } => false,
        }
    }
}

/// The tasks that wait for one shard's file.
#[derive(Debug, Default)]
pub(super) struct Parked {
    tasks: Vec<Task>,
    /// The first so many of them are being read for.
    asked: usize,
}

impl Core {
    /// Runs a task with the row that its shard file holds, unless it has to wait for that.
    pub(super) fn run(&mut self, now: Now, task: Task) {
        if self.handles.manager.has_to_wait(&task.address().shard, || task.keys()) {
            return self.park(now, task);
        }
        self.run_at_once(now, task);
    }

    /// The same, be the file slow or not: only one that is not open is waited for.
    pub(super) fn run_at_once(&mut self, now: Now, task: Task) {
        match self.stored(task.address()) {
            Ok(Some(stored)) => self.run_with(now, task, &stored),
            Ok(None) => self.park(now, task),
            Err(error) if self.handles.manager.is_passing(&error) => self.put_off(now, task, &error),
            Err(error) => {
                self.given_up(&task.address().shard, &error);
                self.end_without_file(now, task);
            }
        }
    }

    /// What is known of the key; `None` where the shard's file has to be opened for it.
    pub(super) fn stored(&self, address: &Address) -> Result<Option<Stored>, store::Error> {
        self.handles.manager.known(&address.shard, &address.key)
    }

    pub(super) fn park(&mut self, now: Now, task: Task) {
        if self.parked_tasks >= PARKED_TASKS_MAX {
            let why = Rejection::Busy(format!("{PARKED_TASKS_MAX} operations wait for shard files; try again soon"));
            return self.let_go(now, task, &why);
        }
        self.wait_for_file(task, Duration::ZERO);
    }

    /// Keeps the task until the file is open and was read for it, which is tried after so long.
    fn wait_for_file(&mut self, task: Task, after: Duration) {
        let shard = task.address().shard.clone();
        self.parked_tasks += 1;
        self.parked.entry(shard.clone()).or_default().tasks.push(task);
        self.read_ahead(shard, after);
    }

    /// Has the file read for all tasks that wait for it, unless it is being read for some: then that comes first.
    fn read_ahead(&mut self, shard: ShardId, after: Duration) {
        let Some(parked) = self.parked.get_mut(&shard).filter(|parked| parked.asked == 0) else { return };
        parked.asked = parked.tasks.len();
        let keys = parked.tasks.iter().flat_map(Task::keys).collect();
        let (manager, inputs) = (self.handles.manager.clone(), self.handles.inputs.clone());
        tokio::spawn(async move {
            tokio::time::sleep(after).await;
            let result = manager.read_ahead(&shard, keys).await;
            // Nobody listens any more only while the node stops.
            let _ = inputs.send(Input::ReadAhead { shard, result }).await;
        });
    }

    pub(super) fn was_read(&mut self, now: Now, shard: &ShardId, result: Result<(), store::Error>) {
        let Some(Parked { mut tasks, asked }) = self.parked.remove(shard) else { return };
        // What keeps some from their rows keeps all.
        let later = if result.is_ok() { tasks.split_off(asked) } else { Vec::new() };
        self.parked_tasks -= tasks.len();
        if !later.is_empty() {
            self.parked.insert(shard.clone(), Parked { tasks: later, asked: 0 });
            self.read_ahead(shard.clone(), Duration::ZERO);
        }
        match result {
            Ok(()) => tasks.into_iter().for_each(|task| self.run_at_once(now, task)),
            Err(store::Error::Closed) => {}
            Err(error) if self.handles.manager.is_passing(&error) => {
                tasks.into_iter().for_each(|task| self.put_off(now, task, &error));
            }
            Err(error) => {
                self.given_up(shard, &error);
                tasks.into_iter().for_each(|task| self.end_without_file(now, task));
            }
        }
    }

    /// A shard file that cannot be used just now: what was chosen waits for it, and what was asked is refused.
    fn put_off(&mut self, now: Now, task: Task, error: &store::Error) {
        let shard = task.address().shard.clone();
        tracing::debug!(%shard, %error, "a shard file cannot be used now");
        if !task.is_chosen() || self.parked_tasks >= PARKED_TASKS_MAX {
            let why = match error {
                store::Error::Rejected(why) => why.clone(),
                error => Rejection::Busy(error.to_string()),
            };
            return self.let_go(now, task, &why);
        }
        self.wait_for_file(task, OPEN_RETRY);
    }

    /// A question is as good as lost: whoever asked asks again or runs into a deadline. What was chosen comes with the
    /// next comparison of rows.
    pub(super) fn let_go(&mut self, now: Now, task: Task, why: &Rejection) {
        self.missed |= task.is_chosen();
        match task {
            Task::Start(address) => self.proposer.not_begun(&address, why),
            Task::Accept { id, .. } => self.decide(now, id, Decision::Reject(why.clone()), Ballot::ZERO),
            Task::Message { .. }
            | Task::Chosen { .. }
            | Task::Install(..)
            | Task::Bundle { .. }
            | Task::Settle { .. } => {}
        }
    }

    pub(super) fn run_with(&mut self, now: Now, task: Task, stored: &Stored) {
        match task {
            Task::Message { epoch, message, .. }
                if epoch != self.membership().epoch() && message.body.is_of_epoch() => {}
            Task::Message { from, message, .. } => self.on_message(now, from, message, stored),
            Task::Start(address) => {
                let own = self.outbox.get(&address).map(|own| own.upd).unwrap_or_default();
                self.proposer.start(now, &address, &mut self.acceptor, stored, own);
            }
            Task::Chosen { address, record, decisions } => {
                let ballot = record.ballot;
                if stored.ballot() >= ballot {
                    self.acceptor.on_stored(&address, ballot);
                    self.settled(now, &address, ballot);
                    return decisions.into_iter().for_each(|(id, decision)| self.decide(now, id, decision, ballot));
                }
                if !decisions.is_empty() {
                    self.waiting.entry(address.clone()).or_default().push(Waiting { ballot, decisions });
                }
                self.learn(now, &address, record, stored);
            }
            Task::Bundle { epoch, .. } if epoch != self.membership().epoch() => {}
            Task::Bundle { from, address, message, .. } => self.on_bundle(now, from, address, message),
            Task::Settle { bundle, ended, .. } => self.on_settled(now, bundle, ended),
            Task::Accept { address, op, id } => self.write_down(now, &address, op, id, stored),
            Task::Install(address, record) => {
                if self.install(now, &address, record, stored) {
                    self.metrics.synced_rows.increment(1);
                }
            }
        }
    }
}
