//! Admission control for clients' updates: whether this node accepts an update now, and whether it proposes or forwards
//! it.

use std::time::Duration;

use tokio::sync::oneshot;

use super::clients::{CLIENTS_MAX, ReplyTo};
use super::{Files, Members, Requests, Rounds};
use crate::clock::Now;
use crate::replication::register::OnLoss;
use crate::replication::register::{Address, OpId, REFUSED_AS_AHEAD, weigh};
use crate::replication::{Decision, Proposal};
use crate::store::Rejection;
use crate::store::transaction::{Transacted, Transaction};
use crate::store::update::Writes;
use crate::types::{Key, ShardId};

impl Requests {
    /// Admits a client's update, and proposes it or forwards it to the key's home. `on_loss` says whether an update whose round
    /// loses to another node's is retried, or returned to the caller.
    pub(crate) fn propose(
        &mut self,
        now: Now,
        (proposal, on_loss): (Proposal, OnLoss),
        reply: oneshot::Sender<Decision>,
        members: &mut Members,
        rounds: &mut Rounds,
        files: &Files,
    ) {
        let Proposal { shard, key, update, timeout } = proposal;
        if let Some(rejection) = self.unfit_to_propose(&shard, update.change.may_write(), members, rounds, files) {
            return self.tell(reply, Decision::Reject(rejection));
        }
        let within = timeout.unwrap_or(self.propose_timeout);
        let (id, deadline) = self.admit(now, ReplyTo::Here(reply), within, update.is_read());
        let address = Address { shard, key };
        // Do not forward while the key has a local write here. The home does not know it, and might give this update a lower version.
        let is_free = self.outbox.get(&address).is_none();
        // Reads, and updates that are returned on a loss, are not forwarded merely because the key is contended.
        let stays = update.is_read() || on_loss == OnLoss::Return;
        match self.better_home(now, &address, stays, members, rounds).filter(|_| is_free) {
            Some(home) => members.send(now, home, self.forward(home, address, id, update, within)),
            None => rounds.propose_with(address, id, update, deadline, on_loss),
        }
    }

    /// Takes in a transaction that [`Requests::unfit_to_transact`] has passed.
    pub(crate) fn transact(
        &mut self,
        now: Now,
        shard: ShardId,
        (transaction, on_loss): (Transaction, OnLoss),
        timeout: Option<Duration>,
        reply: oneshot::Sender<Decision<Transacted>>,
        rounds: &mut Rounds,
    ) {
        let within = timeout.unwrap_or(self.propose_timeout);
        let (id, deadline) = self.admit(now, ReplyTo::Several(reply), within, transaction.is_read());
        rounds.transact(now, shard, id, transaction, deadline, on_loss);
    }

    /// Assigns an update its ID, and records its client and deadline.
    pub(super) fn admit(&mut self, now: Now, reply: ReplyTo, within: Duration, is_read: bool) -> (OpId, Duration) {
        let id = self.next_op();
        let deadline = now.monotonic + within;
        self.clients.insert(id, reply, now.monotonic, deadline, is_read);
        (id, deadline)
    }

    /// Why this node can take no update just now, if there is a reason. The `unfit_to_*` functions add further checks to these.
    pub(super) fn unfit(
        &self,
        shard: &ShardId,
        writes: Writes,
        members: &Members,
        rounds: &Rounds,
        files: &Files,
    ) -> Option<Rejection> {
        if self.is_leaving {
            return Some(Rejection::Busy("this node is shutting down".to_owned()));
        }
        if let Some(why) = members.fenced() {
            return Some(Rejection::NoQuorum(format!("this node must not vote: {why}")));
        }
        if let Some(why) = members.not_joined() {
            return Some(Rejection::NoQuorum(why));
        }
        if self.clients.is_full() {
            return Some(Rejection::Busy(format!("{CLIENTS_MAX} updates are under way already; try again soon")));
        }
        // A nearly full disk (`full`) refuses clients' values. Deletions and the cluster's own shard are refused only once it is `blocked`.
        let full = match writes {
            Writes::Nothing => return None,
            Writes::Values if !shard.is_system() => files.full(),
            Writes::Values | Writes::Deletions => files.blocked().map(str::to_owned),
        };
        let busy = || Rejection::Busy("committed frames wait for the disk; try again soon".to_owned());
        full.map(Rejection::DiskFull).or_else(|| rounds.is_overloaded(files).then(busy))
    }

    /// Why this node can take no update that needs a quorum. Beyond `unfit`: its clock is too far ahead, its file of the shard is lost and
    /// too few other replicas are reachable, or too few replicas have free space for values.
    fn unfit_to_propose(
        &self,
        shard: &ShardId,
        writes: Writes,
        members: &Members,
        rounds: &Rounds,
        files: &Files,
    ) -> Option<Rejection> {
        let elsewhere = || if writes == Writes::Values { members.full_elsewhere(shard, rounds, files) } else { None };
        self.unfit(shard, writes, members, rounds, files)
            .or_else(|| members.is_too_far_ahead().then(|| Rejection::Refused(REFUSED_AS_AHEAD.to_owned())))
            .or_else(|| members.no_quorum_without_file(shard, rounds))
            .or_else(elsewhere)
    }

    /// Why this node cannot take this transaction. Beyond `unfit_to_propose`: it is too large (`weigh`), or is for the cluster's own shard.
    pub(crate) fn unfit_to_transact(
        &self,
        shard: &ShardId,
        transaction: &Transaction,
        members: &Members,
        rounds: &Rounds,
        files: &Files,
    ) -> Option<Rejection> {
        let refused = || Rejection::Refused("the cluster's own shard takes no transactions".to_owned());
        self.unfit_to_propose(shard, transaction.may_write(), members, rounds, files)
            .or_else(|| weigh(transaction, self.value_bytes_max, |key: &Key| files.weight_of(shard, key)).err())
            .or_else(|| shard.is_system().then(refused))
    }
}
