//! Admission control for clients' updates: whether this node accepts an update now, and whether it proposes the update itself or forwards
//! it to another replica (`ahead.rs`).
//!
//! The checks read the other parts of the core: `members` has the peers and the configuration, `rounds` the proposer and the acceptor, and
//! `files` the journal and the shard files. A *fenced* node has stopped voting, for example because its disk failed.

use std::time::Duration;

use super::ahead::forward_target;
use super::clients::{CLIENTS_MAX, ReplyTo};
use super::{Files, Members, Requests, Rounds};
use crate::clock::Now;
use crate::replication::quorum::reply::{DecisionSender, Undecided};
use crate::replication::register::{Address, OnConflict, OpId, REFUSED_AS_AHEAD, check_transaction_size};
use crate::replication::{Decision, Proposal};
use crate::store::transaction::{Transaction, TransactionOutcome};
use crate::store::update::{Outcome, Writes};
use crate::store::{Rejection, WritePriority};
use crate::types::{Key, ShardId};

impl Requests {
    /// Admits a client's update, and proposes it or forwards it.
    pub(crate) fn propose(
        &mut self,
        now: Now,
        proposal: Proposal,
        reply: DecisionSender<Outcome>,
        members: &mut Members,
        rounds: &mut Rounds,
        files: &Files,
    ) {
        let Proposal { shard, key, update, timeout } = proposal;
        let (writes, priority) = (update.change.may_write(), reply.priority());
        if let Some(rejection) = self.rejection_of_proposal(&shard, writes, priority, members, rounds, files) {
            return self.send_reply(reply, Decision::Reject(rejection));
        }
        let (timeout, on_conflict) = (timeout.unwrap_or(self.propose_timeout), reply.on_conflict());
        let (id, deadline) = self.admit(now, ReplyTo::Local(reply), timeout, update.is_read());
        let address = Address { shard, key };
        // Do not forward while the key has a local write here. The home does not know it, and might give this update a lower version.
        let has_local_write = self.outbox.get(&address).is_some();
        let home = if has_local_write { None } else { forward_target(now, &address, members, rounds) };
        match home {
            Some(home) => members.send(now, home, self.mark_forwarded(home, address, id, update, timeout)),
            None => rounds.propose_with(address, id, update, deadline, on_conflict),
        }
    }

    /// Starts a transaction that [`Requests::rejection_of_transaction`] has passed.
    pub(crate) fn transact(
        &mut self,
        now: Now,
        shard: ShardId,
        transaction: Transaction,
        timeout: Option<Duration>,
        reply: DecisionSender<TransactionOutcome>,
        rounds: &mut Rounds,
    ) {
        let (timeout, on_conflict) = (timeout.unwrap_or(self.propose_timeout), reply.on_conflict());
        // The peers would refuse this node's ballots. The caller can have the work done elsewhere, or key by key.
        if on_conflict == OnConflict::ReturnToCaller && rounds.proposer().excess_skew(now).is_some() {
            return reply.send(Err(Undecided::Contended));
        }
        let (id, deadline) = self.admit(now, ReplyTo::LocalTransaction(reply), timeout, transaction.is_read());
        rounds.transact(now, shard, id, transaction, deadline, on_conflict);
    }

    /// Assigns an update its ID, and records its client and deadline.
    pub(super) fn admit(&mut self, now: Now, reply: ReplyTo, timeout: Duration, is_read: bool) -> (OpId, Duration) {
        let id = self.next_op_id();
        let deadline = now.monotonic + timeout;
        self.clients.insert(id, reply, now.monotonic, deadline, is_read);
        (id, deadline)
    }

    /// Why this node can take no update just now, if there is a reason. The two functions below add further checks to these.
    pub(super) fn general_rejection(
        &self,
        shard: &ShardId,
        writes: Writes,
        priority: WritePriority,
        members: &Members,
        rounds: &Rounds,
        files: &Files,
    ) -> Option<Rejection> {
        if self.is_leaving {
            return Some(Rejection::Busy("this node is shutting down".to_owned()));
        }
        if let Some(why) = members.fence_reason() {
            return Some(Rejection::NoQuorum(format!("this node must not vote: {why}")));
        }
        if let Some(why) = members.why_not_joined() {
            return Some(Rejection::NoQuorum(why));
        }
        if self.clients.is_full() {
            return Some(Rejection::Busy(format!("{CLIENTS_MAX} updates are under way already; try again soon")));
        }
        // A nearly full disk refuses clients' values, but still takes deletions and writes to the cluster's own shard.
        let disk_full = match writes {
            Writes::Nothing => return None,
            Writes::Values if !shard.is_system() => files.disk_full_error().filter(|_| files.refuses(priority)),
            Writes::Values | Writes::Deletions => files.deletions_refused_error().map(str::to_owned),
        };
        let busy = || Rejection::Busy("committed frames wait for the disk; try again soon".to_owned());
        disk_full.map(Rejection::DiskFull).or_else(|| rounds.is_overloaded(files).then(busy))
    }

    /// Why this node can take no update that needs a quorum. Beyond `general_rejection`:
    ///
    /// - Its time is so far ahead of the voters' that it begins no rounds at all.
    /// - Its file of the shard is lost, and too few other replicas are reachable.
    /// - Too few replicas have free space for values.
    fn rejection_of_proposal(
        &self,
        shard: &ShardId,
        writes: Writes,
        priority: WritePriority,
        members: &Members,
        rounds: &Rounds,
        files: &Files,
    ) -> Option<Rejection> {
        let peers_full = || {
            if writes == Writes::Values { members.reject_if_peers_full(shard, priority, rounds, files) } else { None }
        };
        let writes_here =
            if writes == Writes::Values && files.is_full_but_remote(shard) { Writes::Deletions } else { writes };
        self.general_rejection(shard, writes_here, priority, members, rounds, files)
            .or_else(|| members.is_too_far_ahead().then(|| Rejection::Refused(REFUSED_AS_AHEAD.to_owned())))
            .or_else(|| members.reject_if_no_quorum_without_file(shard, rounds))
            .or_else(peers_full)
    }

    /// Whether this node would take a quorum read of the shard now.
    pub(crate) fn may_read(&self, shard: &ShardId, members: &Members, rounds: &Rounds, files: &Files) -> bool {
        self.rejection_of_proposal(shard, Writes::Nothing, WritePriority::default(), members, rounds, files).is_none()
    }

    /// Why this node cannot take this transaction. Beyond `rejection_of_proposal`: it is too large, or is for the cluster's own shard.
    pub(crate) fn rejection_of_transaction(
        &self,
        shard: &ShardId,
        transaction: &Transaction,
        priority: WritePriority,
        members: &Members,
        rounds: &Rounds,
        files: &Files,
    ) -> Option<Rejection> {
        let refused = || Rejection::Refused("the cluster's own shard takes no transactions".to_owned());
        self.rejection_of_proposal(shard, transaction.may_write(), priority, members, rounds, files)
            .or_else(|| {
                check_transaction_size(transaction, self.value_bytes_max, |key: &Key| files.value_size(shard, key))
                    .err()
            })
            .or_else(|| shard.is_system().then(refused))
    }
}
