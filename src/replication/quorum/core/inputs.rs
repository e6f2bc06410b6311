//! Routes each `Input`, a request of this node's clients or of the driver's background tasks, to a part of the core. `requests` has the
//! clients' updates, `rounds` the proposer and the acceptor, `members` the peers and the configuration, and `files` the journal and the
//! shard files. The variants are documented in `quorum/input.rs`.
//!
//! A request that cannot be served now is dropped, which the caller sees as a closed reply channel. Replies to callers that have gone are
//! ignored.
//!
//! - To *fence* this node is to stop it from voting, for good.
//! - A *comparison* is a background task that compares rows with one peer, and fetches the newer ones.
//! - A *root digest* is one hash over many rows. Two nodes whose root digests differ need a comparison.
//! - The *outbox* holds the local writes that wait for a quorum.

use tokio::sync::oneshot;

use super::checks::CheckClient;
use super::{Core, Task};
use crate::clock::Now;
use crate::replication::Decision;
use crate::replication::quorum::input::{GcRequest, Input, RecoveryRequest};
use crate::replication::register::{Address, Commit, Record};
use crate::store::Stored;
use crate::types::{Ballot, Key, ShardId};

impl Core {
    pub(crate) fn on_input(&mut self, now: Now, input: Input) {
        let Self { files, rounds, members, requests, handles, .. } = self;
        match input {
            // Clients' updates. `on_conflict` says whether one that loses to another node's round is retried, or returned to its caller.
            Input::Propose { proposal, reply } => {
                members.apply_backpressure(&proposal.shard, rounds);
                requests.propose(now, proposal, reply, members, rounds, files);
            }
            Input::Transact { shard, transaction, timeout, reply } => {
                members.apply_backpressure(&shard, rounds);
                self.run_step(now, transaction.cost(), |Self { files, rounds, members, requests, .. }| match requests
                    .rejection_of_transaction(&shard, &transaction, reply.priority(), members, rounds, files)
                {
                    Some(rejection) => requests.send_reply(reply, Decision::Reject(rejection)),
                    None => requests.transact(now, shard, transaction, timeout, reply, rounds),
                });
            }
            Input::WriteLocally { proposal, reply } => {
                members.apply_backpressure(&proposal.shard, rounds);
                if let Some(task) = requests.admit_local_write(now, proposal, reply, members, rounds, files) {
                    self.run_task(now, task);
                }
            }
            // One of the inputs above, together with the trace span of its request.
            Input::Traced(traced) => {
                let (update_input, trace) = *traced;
                let previous_op = requests.latest_op_id();
                self.on_input(now, update_input);
                self.trace_admitted(previous_op, trace);
            }
            Input::Check { shard, versions, timeout, reply } => {
                let client = CheckClient { reply, started: now.monotonic, keys: versions.len() };
                self.checker.add(now.monotonic, shard, versions, timeout, client);
            }
            // Every pump sends the requests.
            Input::RenewLeases => {}
            Input::ProbeVoters => members.probe_voters(now),
            Input::GetTermsLeft { reply } => {
                let _ = reply.send(self.leases.grantor.terms_end(None).saturating_sub(now.monotonic));
            }

            // The results of file work on other threads.
            Input::ReadAheadDone { shard, result } => self.on_file_read(now, &shard, result),
            Input::ValuesLoaded { ballot, loaded } => {
                crate::blocking::in_place(|| rounds.on_values(now, ballot, loaded));
            }
            // The error concerns the whole disk, not one shard: a directory failed to sync. That is not retried.
            Input::ShardFilesSynced { result: Err(error), .. } if error.affects_whole_disk() => {
                self.fence(error.without_path());
            }
            Input::ShardFilesSynced { before: first_kept_batch, result } => {
                files.on_shard_files_synced(now, first_kept_batch, result);
            }

            // Comparing rows with peers, and fetching the missed ones.
            Input::CommitFetchedRows { rows, done } => self.install_fetched_rows(now, rows, done),
            Input::CommitSnapshotRows { shard, rows, done } => self.commit_snapshot_rows(now, &shard, rows, done),
            Input::CaughtUp { peer, task: comparison_id, rows } => {
                members.on_caught_up(peer, comparison_id, rows, files);
            }
            Input::ComparisonEnded { peer, task: comparison_id, same } => {
                members.on_comparison_ended(peer, comparison_id, same);
            }
            // The root digests of all rows, this node's and those that gossip has brought.
            Input::GossipedRoots { mine, theirs } => members.check_gossiped_digests(now, mine, &theirs),
            // The root digests of the shards that both this node and the peer hold.
            Input::CommonRoots { peer, mine, theirs } => {
                members.check_peer_digest(now, &peer, Some(mine), Some(theirs));
            }
            Input::AddLineages { shard, rows, reply } => drop(reply.send(rounds.with_lineages(&shard, rows, files))),
            Input::RepairProgress(shard, progress) => {
                rounds.on_repair_progress(now, &shard, progress, &members.reachable(), handles);
            }
            Input::Settle { shard, done } => self.notify_when_shard_settled(&shard, done),

            // A change of voters waits for the votes that were cast before its joint epoch.
            Input::AwaitOldEpochVotes { epoch, slot, done } => {
                self.notify_when_pre_joint_votes_settled(epoch, slot, done);
            }
            // From now on, promise only ballots above this one.
            Input::RaisePromiseFloor { ballot, done } => {
                if let Some(sealed) = rounds.raise_promise_floor(now, ballot, self.ceiling_lead, done) {
                    self.run_when_durable(now, sealed);
                }
            }
            Input::GetHighestBallot { slot, reply } => {
                if members.active_slot() == Some(slot) {
                    let _ = reply.send(rounds.acceptor().highest_ballot(now));
                }
            }

            // Garbage collection and lost files.
            Input::Gc(request) => self.on_gc_request(now, request),
            Input::Recovery(request) => self.on_recovery_request(request),

            // The peers. A very large batch arrives in chunks, and comes here once it is reassembled.
            Input::ReassembledBatch { from, batch } => self.on_chunked_batch(now, &from, batch),
            Input::AwaitPeer { peer, done } => members.notify_when_connected(&peer, done, rounds, files),
            Input::DropTentative { shard, done } => {
                self.drop_tentative_in(&shard);
                let _ = done.send(());
            }
            Input::GetPeerEpochs { reply } => drop(reply.send(members.epochs())),
            Input::GetVoters { reply } => drop(reply.send(members.voters())),
            Input::GetConnected { reply } => drop(reply.send(members.connected_slots().chain(members.me()).collect())),
            // Raise the protocol level, if this node has never had a peer.
            Input::RaiseIfSingleNode(level, reply) => {
                let _ = reply.send(handles.handshake.raise_if_single_node(level));
                members.enforce_protocol_level(files);
            }
            Input::StopForwardingTo(leaving_peers) => members.set_leaving_peers(&leaving_peers),
            Input::FlushTo(node) => members.flush_to(now, &node),

            // Shutdown, in two steps: first refuse new updates and finish those in flight, then end the driver.
            Input::Drain(done) => requests.begin_leaving(done),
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
        rows.retain(|(address, record)| self.admit_chosen(&address.shard, [&record.op]));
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

    fn commit_snapshot_rows(&mut self, now: Now, shard: &ShardId, rows: Vec<(Key, Record)>, done: oneshot::Sender<()>) {
        if !self.admit_chosen(shard, rows.iter().map(|(_, record)| &record.op)) {
            return;
        }
        self.rounds.recover_inconsistent(now, shard, &self.files);
        if rows.is_empty() {
            return self.rounds.notify_when_durable(done);
        }
        for (key, record) in rows {
            let (address, acceptor) = (Address { shard: shard.clone(), key }, self.rounds.acceptor());
            // A row ends older votes and local writes. Those are durable, so such a row has to be too.
            let has_vote = acceptor.peek(&address, &Stored::default()).is_some()
                || acceptor.write_intent_ballot(&address).is_some();
            if has_vote || self.requests.outbox().get(&address).is_some() {
                self.run_task_at_once(now, Task::Install(address, record));
            } else {
                self.files.make_visible(&Commit { address, record });
                self.metrics.synced_rows.increment(1);
            }
        }
        let _ = done.send(());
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
            GcRequest::RefuseOldBallots { shard, floor, epoch, done } => {
                // A local write up to the floor would lose to a deletion that no replica remembers.
                let is_outbox_clear = requests.outbox().oldest().is_none_or(|oldest| oldest > floor);
                let has_all_records = !rounds.acceptor().has_lost(&shard);
                let agrees = epoch == members.epoch() && is_outbox_clear && has_all_records && !files.is_journal_dead();
                if agrees && rounds.refuse_upto(now, &shard, floor) {
                    rounds.notify_when_settled_upto(&shard, floor, done);
                }
            }
            // This node adopts a floor that a peer has already, so there is nothing to agree on.
            GcRequest::DropOldVotes { shard, floor, done } => {
                if !files.is_journal_dead() && rounds.refuse_upto(now, &shard, floor) {
                    rounds.drop_votes_upto(&shard, floor, files);
                    rounds.notify_when_durable(done);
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
            GcRequest::GetRefusals { reply } => {
                let refused_floors = rounds.acceptor().shards_with_refusal();
                drop(reply.send(refused_floors));
            }
            GcRequest::FloorRaised { shard, floor } => rounds.on_gc_floor_raised(&shard, floor),
        }
    }

    /// Handles requests about lost files and disks (rule 13 of docs/protocol.md).
    fn on_recovery_request(&mut self, request: RecoveryRequest) {
        let Self { files, rounds, members, .. } = self;
        match request {
            // The caller waits until the journal has recorded which files are lost.
            RecoveryRequest::AwaitLossesDurable { done } => rounds.notify_when_durable(done),
            // The replicas in `sources` have sent all their rows of a lost shard. That suffices if they still vote, in the same
            // placement epoch.
            RecoveryRequest::ShardRestored { shard, epoch, sources, done } => {
                if epoch == members.membership().placement_epoch()
                    && sources.iter().all(|slot| members.peer_can_vote(*slot))
                {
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
                    tracing::warn!(%shard, "accepting data loss at the operator's request: the local rows of this shard now count as complete");
                    rounds.resume_voting_on_shard(&shard, files);
                }
                rounds.notify_when_durable(done);
            }
        }
    }
}
