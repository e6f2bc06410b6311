//! Routes the requests of this node's clients and of the driver's helper tasks. A request that cannot be served now is
//! dropped, which the caller sees as a closed reply channel. Replies to callers that have gone are ignored.
//!
//! `quorum/input.rs` says what each input means. The core's parts are `requests` (the clients' updates), `rounds` (proposer and acceptor),
//! `members` (peers and configuration) and `files` (shard files). `rounds.confirm(done)` replies once everything that was handed to the
//! journal so far is durable and visible.

use tokio::sync::oneshot;

use super::bundles::step;
use super::{Core, Task};
use crate::clock::Now;
use crate::replication::Decision;
use crate::replication::quorum::input::{Floors, Input, Lost};
use crate::replication::register::{Address, Record};
use crate::types::Ballot;

impl Core {
    pub(crate) fn on_input(&mut self, now: Now, input: Input) {
        let Self { files, rounds, members, requests, handles, .. } = self;
        match input {
            Input::Propose { proposal, on_loss, reply } => {
                requests.propose(now, (proposal, on_loss), reply, members, rounds, files);
            }
            Input::Transact { shard, transaction, timeout, on_loss, reply } => {
                // If the transaction is large, `step` lets another thread take over this thread's other tasks meanwhile.
                step(transaction.cost(), || {
                    match requests.unfit_to_transact(&shard, &transaction, members, rounds, files) {
                        Some(rejection) => requests.tell(reply, Decision::Reject(rejection)),
                        None => requests.transact(now, shard, (transaction, on_loss), timeout, reply, rounds),
                    }
                });
            }
            // A local write, not the Accept of Paxos.
            Input::Accept { proposal, reply } => {
                if let Some(task) = requests.accept(now, proposal, reply, members, rounds, files) {
                    self.run(now, task);
                }
            }
            // Handle the wrapped input. If that admits an update, which shows as a new operation id, start tracing it.
            Input::Traced(traced) => {
                let ((input, update), before) = (*traced, requests.latest_op());
                self.on_input(now, input);
                self.trace_admitted(before, update);
            }
            Input::ReadAhead { shard, result } => self.was_read(now, &shard, result),
            Input::Install { rows, done } => self.on_fetched(now, rows, done),
            Input::Chunked { from, batch } => self.on_chunked(now, &from, batch),
            Input::CaughtUp { peer, task, rows } => members.on_caught_up(peer, task, rows, files),
            Input::Compared { peer, task, same } => members.on_compared(peer, task, same),
            Input::CompareRoots { mine, theirs } => members.compare_roots(now, mine, &theirs, files),
            Input::CompareRoot { peer, mine, theirs } => {
                members.compare_root(now, &peer, Some(mine), Some(theirs), files);
            }
            Input::Epochs { reply } => drop(reply.send(members.epochs())),
            Input::AwaitPeer { peer, met } => members.meet(&peer, met, rounds, files),
            // The caller needs every record that was chosen with this node's vote, which a lost file cannot supply.
            Input::Settle { shard, .. } if rounds.acceptor().has_lost(&shard) => {}
            Input::Inherited { .. } if files.has_lost_any() => {}
            // The highest ballot stands for all undecided votes on the shard.
            Input::Settle { shard, done } => rounds.settle_upto(&shard, Ballot(i64::MAX), done),
            // Reply once the votes from before the joint epoch are decided, but only if this node still has that slot in that epoch.
            Input::Inherited { epoch, slot, done } => {
                if members.active_slot() == Some(slot) && members.epoch() == epoch && members.membership().is_joint() {
                    rounds.settle_inherited(done);
                }
            }
            Input::Lost(asked) => self.on_lost(asked),
            Input::Records { shard, rows, reply } => drop(reply.send(rounds.records(&shard, rows, files))),
            Input::RepairProgress(shard, step) => {
                rounds.on_repair_progress(now, &shard, step, &members.reachable(), handles);
            }
            Input::Floors(asked) => self.on_floors(now, asked),
            Input::PromiseAbove { ballot, done } => {
                if let Some(sealed) = rounds.promise_above(now, ballot, self.ceiling_lead, done) {
                    self.take(now, sealed);
                }
            }
            Input::Voters { reply } => drop(reply.send(members.voters())),
            // A directory failed to sync. That concerns more than one shard, and it is not retried.
            Input::Synced { result: Err(error), .. } if error.is_of_disk() => self.fence(error.without_path()),
            Input::Synced { before, result } => files.on_synced(now, before, result),
            Input::Connected { reply } => drop(reply.send(members.live().chain(members.me()).collect())),
            // Raise the protocol level, if this node has never had a peer.
            Input::RaiseIfLone(level, reply) => {
                let _ = reply.send(handles.handshake.raise_if_lone(level));
                members.enforce_protocol_level(files);
            }
            Input::Avoid(nodes) => members.avoid(&nodes),
            Input::FlushTo(node) => members.flush_to(now, &node),
            Input::Retire(done) => requests.retire(done),
            Input::Close(done) => requests.close(done),
        }
    }

    /// Installs rows that this node had missed. If some cannot be installed at once, `done` is dropped and the helper compares
    /// again.
    fn on_fetched(&mut self, now: Now, mut rows: Vec<(Address, Record)>, done: oneshot::Sender<()>) {
        let fetched = rows.len();
        rows.retain(|(address, record)| self.files.fits(&address.shard, [&record.op]));
        let is_all = rows.len() == fetched;
        let parked = self.files.parked_tasks();
        for (address, record) in rows {
            self.run_at_once(now, Task::Install(address, record));
        }
        if is_all && self.files.parked_tasks() <= parked {
            self.rounds.confirm(done);
        }
    }

    /// This replica's part in garbage-collecting tombstones (rule 10 of docs/protocol.md): it refuses old ballots, settles its votes, and
    /// confirms both. Every floor here is a GC floor: the ballot up to which tombstones are dropped.
    fn on_floors(&mut self, now: Now, asked: Floors) {
        let Self { files, rounds, members, requests, .. } = self;
        match asked {
            // With its file lost, this node lacks records that were chosen up to the floor.
            Floors::Refuse { shard, epoch: Some(_), .. } | Floors::Confirm { shard, .. }
                if rounds.acceptor().has_lost(&shard) => {}
            Floors::Replicas { shard, reply } => {
                drop(reply.send(members.all_replicas(&shard, rounds).filter(|_| !requests.is_leaving())));
            }
            Floors::Refuse { shard, floor, epoch, done } => {
                let is_known = epoch.is_none_or(|epoch| epoch == members.epoch());
                // Refuse only once no local write up to the floor is left in the outbox. It would lose to a deletion that no replica
                // remembers.
                let is_handed_on = epoch.is_none() || requests.outbox().oldest().is_none_or(|oldest| oldest > floor);
                if is_known && is_handed_on && !files.is_journal_dead() {
                    rounds.refuse_upto(now, &shard, floor, done);
                }
            }
            Floors::Confirm { shard, floor, epoch, done } => {
                let is_same = epoch == members.epoch() && members.fenced().is_none();
                if is_same && rounds.acceptor().is_settled(&shard, floor) {
                    rounds.confirm(done);
                }
            }
            Floors::Refusals { reply } => drop(reply.send(rounds.acceptor().refusing())),
            Floors::Raised { shard, floor } => rounds.on_floor(&shard, floor),
        }
    }

    /// Handles requests about lost files and disks (rule 13 of docs/protocol.md).
    fn on_lost(&mut self, asked: Lost) {
        let Self { files, rounds, members, .. } = self;
        match asked {
            Lost::Noted { done } => rounds.confirm(done),
            // The replicas in `told` have sent all their rows of a lost shard. That suffices if they still vote, in the same epoch.
            Lost::Regained { shard, epoch, told, done } => {
                if epoch == members.epoch() && told.iter().all(|slot| members.peer_votes(*slot)) {
                    rounds.vote_again(&shard, files);
                    rounds.confirm(done);
                }
            }
            Lost::Journal { why } => members.stop_voting(why, rounds),
            // The operator has declared these old voters lost. Stop waiting for earlier votes on shards that have lost their majority.
            Lost::Voters { epoch, slots } => {
                if epoch == members.epoch() {
                    rounds.give_up_inherited(|address| members.membership().has_lost_majority(&address.shard, &slots));
                }
            }
            // The operator has declared that the local rows of the lost shards are all that is left.
            Lost::TakenAsIs { done } => {
                for shard in rounds.acceptor().lost() {
                    tracing::warn!(%shard, "what is here of this shard counts as all there is, as it was told to");
                    rounds.vote_again(&shard, files);
                }
                rounds.confirm(done);
            }
        }
    }
}
