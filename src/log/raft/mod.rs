//! A voter's Raft node. Only this folder knows openraft.

mod appends;
mod calls;
mod copy;
mod elections;
mod first_snapshot;
mod founding;
mod handover;
mod lost_files;
mod machine;
mod membership;
mod record;
mod recovery;
pub(crate) mod rest;
mod shown;
mod snapshot;
mod storage;
mod term;
mod types;
mod voters;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::{Config, LogIdOptionExt, Raft, ServerState, SnapshotPolicy, StepDownPolicy};
use outrigger_protocol::clock::Clock;
use outrigger_types::{Ballot, NodeId, ShardId};
use tokio::sync::watch;

use self::appends::Hurry;
pub(crate) use self::calls::CALL_TIMEOUT;
use self::calls::Callers;
pub use self::copy::VoterCopy;
use self::elections::{Elections, HEARTBEAT, LEASE};
pub(crate) use self::first_snapshot::FirstSnapshot;
pub use self::founding::is_unfounded;
pub(crate) use self::machine::Machine;
pub use self::recovery::Recovery;
pub(crate) use self::storage::Storage;
pub(crate) use self::term::{Deposed, Proposal, Term};
pub(crate) use self::types::Types;
pub use self::voters::SettledVoters;
pub(crate) use self::voters::identify;
use crate::budget::Budget;
use crate::entry::{Effects, EncodedEffects};
use crate::groups::GroupId;
use crate::journal::GroupJournal;
use crate::kept::KeptReplies;
use crate::request::LeadershipId;
use crate::shards::Shards;
use crate::stream::{Callee, Network, RaftCall, Reader, Writer};
use crate::subscription::Position;

/// How often a full log is looked at.
const FULL_CHECK_EVERY: Duration = Duration::from_millis(20);

/// One voter's part in a group's log.
#[derive(Clone)]
pub(crate) struct Group {
    pub(crate) id: GroupId,
    raft: Raft<Types, Machine>,
    storage: Storage,
    machine: Machine,
    elections: Arc<Elections>,
    hurry: Arc<Hurry>,
    is_called_by_later_log: watch::Sender<bool>,
}

impl Group {
    pub(crate) async fn start(
        journal: GroupJournal,
        shards: Arc<dyn Shards>,
        network: Arc<dyn Network>,
        clock: Arc<dyn Clock>,
        memory: &Budget,
    ) -> io::Result<Self> {
        let [heartbeat, lease] = [HEARTBEAT, LEASE].map(|timer| timer.subsec_millis().into());
        let config = Config {
            heartbeat_interval: heartbeat,
            heartbeat_min_interval: Some(heartbeat),
            // The longer one is also the leader's lease.
            election_timeout_min: lease - 1,
            election_timeout_max: lease,
            enable_elect: false,
            // A former leader's campaign would end its followers' leases early.
            enable_leader_restore: Some(false),
            // So would a transfer, unless `hand_over` makes it.
            removed_leader_step_down: StepDownPolicy::Never,
            enable_local_lease_read: Some(true),
            backoff: Some("50ms ...400ms".to_owned()),
            // These count entries. `compact` goes by bytes.
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            ..Config::default()
        };
        let config = Arc::new(config.validate().map_err(io::Error::other)?);
        let (id, storage) = (journal.group, Storage::open(journal, memory)?);
        let machine = Machine::new(shards, storage.clone(), Arc::clone(&clock));
        let hurry = Arc::new(Hurry::new(Arc::clone(&clock)));
        let callers = Callers {
            group: id,
            network,
            machine: machine.clone(),
            acknowledged: Arc::default(),
            hurry: Arc::clone(&hurry),
        };
        let raft = Raft::new(storage.disk_id(), config, callers, storage.clone(), machine.clone()).await;
        Ok(Self {
            id,
            raft: raft.map_err(io::Error::other)?,
            storage,
            machine,
            elections: Arc::new(Elections::new(clock)),
            hurry,
            is_called_by_later_log: watch::Sender::default(),
        })
    }

    /// The future completes it after a start. Until then, it is not read.
    pub(crate) fn copy(&self) -> io::Result<(VoterCopy, impl Future<Output = ()> + use<>)> {
        VoterCopy::open(*self.raft.node_id(), self.machine.clone())
    }

    /// The clients of the follower on this disk wait for its entries.
    pub(crate) fn hurry(&self, disk_id: u64) {
        self.hurry.extend(disk_id);
    }

    /// `None` if the log does not know that entry.
    pub(crate) fn position(&self, index: u64) -> Option<Position> {
        self.storage.position(index)
    }

    /// Never ends. `name` is this voter's.
    pub(crate) async fn restore_lost_files(self, name: NodeId, network: Arc<dyn Network>) {
        lost_files::restore(&self.machine, || self.other_voters(&name), &*network).await;
    }

    pub(crate) fn shards(&self) -> &dyn Shards {
        &*self.machine.shards
    }

    pub(crate) async fn send_rows(&self, shard: ShardId, needed: u64, writer: Writer) -> io::Result<()> {
        lost_files::send_rows(&self.machine, shard, needed, writer).await
    }

    pub(crate) async fn send_whole_log(&self, stream: (Writer, Reader)) -> io::Result<()> {
        recovery::send_whole_log(&self.machine, stream).await
    }

    /// Ends a rest, or puts it off.
    pub(crate) fn on_need(&self) {
        self.elections.on_need();
    }

    /// Sends heartbeats and campaigns, while the group is needed.
    pub(crate) async fn keep_leader(self) {
        let _ = tokio::join!(biased; self.elections.send_heartbeats(&self.raft), self.elections.campaign(&self.raft, &self.machine));
    }

    /// Waits until this voter is elected and has applied an entry of its own. `None` once Raft has ended.
    pub(crate) async fn begin_leadership(&self) -> Option<(Term, LeadershipId)> {
        loop {
            let term = Term::won(self).await?;
            let beginning = async {
                // Raft refuses a write while the lease has run out.
                term.confirm(false).await?;
                term.propose(&Effects::default()).await?.await
            };
            match beginning.await {
                Ok(index) => return Some((term, index)),
                Err(Deposed(why)) => tracing::debug!(why, "this voter cannot lead yet"),
            }
            tokio::time::sleep(HEARTBEAT).await;
        }
    }

    /// The last version, and the kept replies.
    pub(crate) fn applied(&self) -> (Ballot, KeptReplies) {
        let remembered = self.machine.checkpoint().remembered;
        (remembered.version, remembered.replies)
    }

    pub(crate) fn applied_version(&self) -> Ballot {
        self.machine.version()
    }

    pub(crate) async fn wait_until_applied(&self, version: Ballot) -> bool {
        self.raft.metrics().wait_until(|_| self.machine.version() >= version).await.is_ok()
    }

    /// See [`Storage::effects_at`]. Only an applied entry stays as it is.
    pub(crate) fn effects_at(&self, index: u64) -> Option<(Option<EncodedEffects>, usize)> {
        self.storage.effects_at(index)
    }

    /// See [`Storage::version_upto`].
    pub(crate) fn version_upto(&self, index: u64) -> Option<Ballot> {
        self.storage.version_upto(index)
    }

    /// The indexes after the last entry that is applied, and after the last of all.
    pub(crate) fn applied_and_stored_ends(&self) -> (u64, u64) {
        let applied = self.machine.last_applied();
        (applied.next_index(), applied.max(self.storage.last()).next_index())
    }

    #[cfg(test)]
    pub(crate) fn log_bytes(&self) -> usize {
        self.storage.bytes()
    }

    /// How far the log reaches back at least, unless a snapshot was installed since.
    pub(crate) fn log_bytes_min(&self) -> usize {
        self.storage.kept_bytes()
    }

    /// Takes snapshots. The log reaches back to the one before the last, so a voter that is a little behind needs none.
    /// A full log reaches back only to the last.
    pub(crate) async fn compact(self) {
        let mut due = self.storage.snapshots_due();
        loop {
            if self.storage.has_room() {
                let _ = due.changed().await;
            } else {
                tokio::time::sleep(FULL_CHECK_EVERY).await;
                due.mark_unchanged();
                self.storage.check_room();
            }
            let (purgeable, needs_snapshot) = self.storage.surplus();
            // The triggers fail only once Raft has ended.
            if let Some(last) = purgeable {
                let _ = self.raft.trigger().purge_log(last.index).await;
                self.storage.demand_purge(last);
            }
            if needs_snapshot && purgeable < self.machine.last_applied() {
                let _ = self.raft.trigger().snapshot().await;
            }
            self.storage.repeat_if_overdue();
        }
    }

    pub(crate) async fn answer(&self, callee: Callee, call: RaftCall, stream: (Writer, Reader)) -> io::Result<()> {
        if callee.disk_id != *self.raft.node_id() {
            return Err(io::Error::other("the call is for an earlier disk of this voter"));
        }
        // Such a call is of another log, which must not be mixed with this one.
        if self.has_always_been_alone() {
            return Err(io::Error::other("this voter has begun a log of its own"));
        }
        if let Some(own) = self.recovered_in().filter(|own| *own != callee.recovered_in) {
            self.is_called_by_later_log.send_modify(|is_called| *is_called |= own < callee.recovered_in);
            return Err(io::Error::other("a recovery lies between this voter's log and the caller's"));
        }
        calls::answer(&self.raft, &self.machine, &self.elections, call, stream).await
    }

    pub(crate) async fn called_by_later_log(&self) {
        let _ = self.is_called_by_later_log.subscribe().wait_for(|is_called| *is_called).await;
    }

    /// Waits until Raft has ended, and says why.
    pub(crate) async fn failed(&self) -> String {
        let _ = self.raft.server_metrics().wait_until(|now| now.state == ServerState::Shutdown).await;
        let ended = self.raft.metrics().borrow_watched().running_state.clone();
        let why = self.storage.fenced().or_else(|| Some(ended.err()?.to_string()));
        why.map_or_else(|| "the log has stopped".to_owned(), |why| format!("the log has stopped: {why}"))
    }

    pub(crate) async fn close(&self) {
        self.storage.save_marks();
        if let Err(error) = self.storage.close_after(self.raft.shutdown()).await {
            tracing::warn!(%error, "the log did not stop in order");
        }
        self.machine.close();
    }
}
