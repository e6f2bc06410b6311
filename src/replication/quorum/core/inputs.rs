//! Routes each `Input`, a request of this node's clients or of the driver's background tasks, to a part of the core: `requests` (the
//! clients' updates), `rounds` (proposer and acceptor), `members` (peers and configuration) or `files` (journal and shard files).
//!
//! A request that cannot be served now is dropped, which the caller sees as a closed reply channel. Replies to callers that have gone are
//! ignored.

use tokio::sync::oneshot;

use super::{Core, Task, block_in_place_if_costly};
use crate::clock::Now;
use crate::replication::Decision;
use crate::replication::quorum::input::{GcRequest, Input, RecoveryRequest};
use crate::replication::register::{Address, Record};
use crate::types::{Ballot, ShardId};

impl Core {
    pub(crate) fn on_input(&mut self, now: Now, input: Input) {
        let Self { files, rounds, members, requests, handles, .. } = self;
        match input {
            // Clients' updates.
            Input::Propose { proposal, on_loss, reply } => {
                requests.propose(now, (proposal, on_loss), reply, members, rounds, files);
            }
            Input::Transact { shard, transaction, timeout, on_loss, reply } => {
                block_in_place_if_costly(transaction.cost(), || {
                    match requests.rejection_of_transaction(&shard, &transaction, members, rounds, files) {
                        Some(rejection) => requests.send_reply(reply, Decision::Reject(rejection)),
                        None => requests.transact(now, shard, (transaction, on_loss), timeout, reply, rounds),
                    }
                });
            }
            Input::WriteLocally { proposal, reply } => {
                if let Some(task) = requests.admit_local_write(now, proposal, reply, members, rounds, files) {
                    self.run_task(now, task);
                }
            }
            Input::Traced(traced) => {
                let (update_input, trace) = *traced;
                let previous_op = requests.latest_op_id();
                self.on_input(now, update_input);
                self.trace_admitted(previous_op, trace);
            }

            // The results of file work on other threads.
            Input::ReadAhead { shard, result } => self.on_file_read(now, &shard, result),
            // A directory failed to sync. That concerns more than one shard, and it is not retried.
            Input::ShardFilesSynced { result: Err(error), .. } if error.is_of_disk() => {
                self.fence(error.without_path())
            }
            Input::ShardFilesSynced { before: first_kept_batch, result } => {
                files.on_synced(now, first_kept_batch, result)
            }

            // Comparing rows with peers, and fetching the missed ones.
            Input::Install { rows, done } => self.install_fetched_rows(now, rows, done),
            Input::CaughtUp { peer, task, rows } => members.on_caught_up(peer, task, rows, files),
            Input::ComparisonEnded { peer, task, same } => members.on_compared(peer, task, same),
            Input::GossipedRoots { mine, theirs } => members.compare_roots(now, mine, &theirs, files),
            Input::CommonRoots { peer, mine, theirs } => {
                members.compare_root(now, &peer, Some(mine), Some(theirs), files);
            }
            Input::AddLineages { shard, rows, reply } => drop(reply.send(rounds.with_lineages(&shard, rows, files))),
            Input::RepairProgress(shard, progress) => {
                rounds.on_repair_progress(now, &shard, progress, &members.reachable(), handles);
            }
            Input::Settle { shard, done } => self.notify_when_shard_settled(&shard, done),

            // Changes of voters, garbage collection and lost files.
            Input::AwaitOldEpochVotes { epoch, slot, done } => {
                self.notify_when_pre_joint_votes_settled(epoch, slot, done)
            }
            Input::PromiseAbove { ballot, done } => {
                if let Some(sealed) = rounds.raise_promise_floor(now, ballot, self.ceiling_lead, done) {
                    self.run_when_durable(now, sealed);
                }
            }
            Input::Gc(request) => self.on_gc_request(now, request),
            Input::Recovery(request) => self.on_loss_request(request),

            // The peers.
            Input::Chunked { from, batch } => self.on_chunked_batch(now, &from, batch),
            Input::AwaitPeer { peer, done } => members.notify_when_connected(&peer, done, rounds, files),
            Input::GetPeerEpochs { reply } => drop(reply.send(members.epochs())),
            Input::GetVoters { reply } => drop(reply.send(members.voters())),
            Input::GetConnected { reply } => drop(reply.send(members.connected_slots().chain(members.me()).collect())),
            // Raise the protocol level, if this node has never had a peer.
            Input::RaiseIfSingleNode(level, reply) => {
                let _ = reply.send(handles.handshake.raise_if_single_node(level));
                members.enforce_protocol_level(files);
            }
            Input::StopForwardingTo(nodes) => members.set_leaving_peers(&nodes),
            Input::FlushTo(node) => members.flush_to(now, &node),

            // Shutdown.
            Input::Retire(done) => requests.begin_leaving(done),
            Input::Close(done) => requests.begin_closing(done),
        }
    }

    /// Signals `done` once every record of the shard for which this node has voted is visible. Never if its file is lost, because the
    /// caller needs those records.
    fn notify_when_shard_settled(&mut self, shard: &ShardId, done: oneshot::Sender<()>) {
        if !self.rounds.acceptor().has_lost(shard) {
            let any_ballot = Ballot(i64::MAX);
            self.rounds.notify_when_settled_upto(shard, any_ballot, done);
        }
    }

    /// Signals `done` once the votes that this node cast before the joint `epoch` are settled. Never if it has lost a file, or is not in
    /// that `slot` and that epoch any more.
    fn notify_when_pre_joint_votes_settled(&mut self, epoch: u64, slot: usize, done: oneshot::Sender<()>) {
        let Self { files, rounds, members, .. } = self;
        let is_in_that_epoch = members.epoch() == epoch && members.membership().is_joint();
        if !files.has_lost_any_shard() && members.active_slot() == Some(slot) && is_in_that_epoch {
            rounds.notify_when_pre_joint_votes_settled(done);
        }
    }

    /// Installs rows that this node had missed. If some cannot be installed at once, `done` is dropped and the caller compares
    /// again.
    fn install_fetched_rows(&mut self, now: Now, mut rows: Vec<(Address, Record)>, done: oneshot::Sender<()>) {
        let fetched = rows.len();
        rows.retain(|(address, record)| self.files.has_space_for(&address.shard, [&record.op]));
        let all_fit = rows.len() == fetched;
        let parked_before = self.files.parked_tasks();
        for (address, record) in rows {
            self.run_task_at_once(now, Task::Install(address, record));
        }
        let none_was_parked = self.files.parked_tasks() <= parked_before;
        if all_fit && none_was_parked {
            self.rounds.notify_when_durable(done);
        }
    }

    /// This replica's part in garbage-collecting tombstones (rule 10 of docs/protocol.md). Before a shard's GC floor is raised, each
    /// replica refuses all ballots up to the new `floor`, settles its votes up to there, and confirms both.
    fn on_gc_request(&mut self, now: Now, request: GcRequest) {
        let Self { files, rounds, members, requests, .. } = self;
        match request {
            GcRequest::GetReplicas { shard, reply } => {
                drop(reply.send(members.replicas_for_gc(&shard, rounds).filter(|_| !requests.is_leaving())));
            }
            // A collection in this epoch asks whether this replica agrees to the floor.
            GcRequest::Refuse { shard, floor, epoch: Some(epoch), done } => {
                // A local write up to the floor would lose to a deletion that no replica remembers.
                let is_outbox_clear = requests.outbox().oldest().is_none_or(|oldest| oldest > floor);
                let has_all_records = !rounds.acceptor().has_lost(&shard);
                if epoch == members.epoch() && is_outbox_clear && has_all_records && !files.is_journal_dead() {
                    rounds.refuse_upto(now, &shard, floor, done);
                }
            }
            // This node adopts a floor that a peer has already, so there is nothing to agree on.
            GcRequest::Refuse { shard, floor, epoch: None, done } => {
                if !files.is_journal_dead() {
                    rounds.refuse_upto(now, &shard, floor, done);
                }
            }
            GcRequest::Confirm { shard, floor, epoch, done } => {
                let still_votes = epoch == members.epoch() && members.fence_reason().is_none();
                let has_all_records = !rounds.acceptor().has_lost(&shard);
                if still_votes && has_all_records && rounds.acceptor().is_settled(&shard, floor) {
                    rounds.notify_when_durable(done);
                }
            }
            // Asks for the shards in which ballots are refused for a floor that their file does not have yet.
            GcRequest::GetRefusals { reply } => drop(reply.send(rounds.acceptor().refusing())),
            GcRequest::FloorRaised { shard, floor } => rounds.on_gc_floor_raised(&shard, floor),
        }
    }

    /// Handles requests about lost files and disks (rule 13 of docs/protocol.md).
    fn on_loss_request(&mut self, request: RecoveryRequest) {
        let Self { files, rounds, members, .. } = self;
        match request {
            // The caller waits until the journal has recorded which files are lost.
            RecoveryRequest::AwaitLossesDurable { done } => rounds.notify_when_durable(done),
            // The replicas in `sources` have sent all their rows of a lost shard. That suffices if they still vote, in the same epoch.
            RecoveryRequest::ShardRestored { shard, epoch, sources, done } => {
                if epoch == members.epoch() && sources.iter().all(|slot| members.peer_can_vote(*slot)) {
                    rounds.resume_voting_on_shard(&shard, files);
                    rounds.notify_when_durable(done);
                }
            }
            // The journal's files have disappeared.
            RecoveryRequest::JournalGone { why } => members.stop_voting(why, rounds),
            // The operator has declared these old voters lost. Stop waiting for earlier votes on shards that have lost their majority.
            RecoveryRequest::VotersLost { epoch, slots } => {
                if epoch == members.epoch() {
                    rounds.give_up_pre_joint_votes(|address| {
                        members.membership().has_lost_majority(&address.shard, &slots)
                    });
                }
            }
            // The operator has declared that the local rows of the lost shards are all that is left.
            RecoveryRequest::AcceptLosses { done } => {
                for shard in rounds.acceptor().lost() {
                    tracing::warn!(%shard, "what is here of this shard counts as all there is, as it was told to");
                    rounds.resume_voting_on_shard(&shard, files);
                }
                rounds.notify_when_durable(done);
            }
        }
    }
}
