//! Hands each message of a peer to the code that handles it.
//!
//! The driver calls this for the messages of a batch. The task that accepts calls does so for their requests, which never pass the driver.

use futures_util::FutureExt as _;

use super::Core;
use crate::clock::Now;
use crate::replication::peer_protocol::PeerMessage;
use crate::replication::quorum::serve::CallPool::{Listings, LongLists, Others, ShortLists, Unlimited};
use crate::replication::quorum::serve::ServedCall;
use crate::replication::register::LeaseMessage;
use crate::store::WritePriority;
use crate::types::NodeId;

/// How a message has come.
pub(in crate::replication::quorum) enum Arrival<'a> {
    /// `slot` is the sender's, if it is a member.
    InBatch {
        core: &'a mut Core,
        now: Now,
        node: &'a NodeId,
        slot: Option<usize>,
    },
    AsCall(ServedCall),
}

impl Arrival<'_> {
    /// Handles a batch's message from any connected node.
    fn of_node(self, handle: impl FnOnce(&mut Core, Now, &NodeId)) -> Option<()> {
        let Self::InBatch { core, now, node, .. } = self else { return None };
        handle(core, now, node);
        Some(())
    }

    /// Handles a batch's message if a member has sent it, and ignores it otherwise.
    fn of_member(self, handle: impl FnOnce(&mut Core, Now, usize)) -> Option<()> {
        let Self::InBatch { core, now, slot, .. } = self else { return None };
        if let Some(from) = slot {
            handle(core, now, from);
        }
        Some(())
    }

    fn call(self) -> Option<ServedCall> {
        let Self::AsCall(call) = self else { return None };
        Some(call)
    }
}

/// `None` if a call has come in a batch, or the other way round.
#[rustfmt::skip]
#[must_use]
pub(in crate::replication::quorum) fn dispatch(message: PeerMessage, it: Arrival<'_>) -> Option<()> {
    use PeerMessage as M;
    match message {
        M::Key(message) => it.of_member(|core, now, from| core.receive(now, from, message))?,
        M::Bundle(message) => it.of_member(|core, now, from| core.receive_bundle(now, from, message))?,
        M::ConditionalAccept(bundle) => it.of_member(|core, now, from| core.on_conditional_accept(now, from, bundle))?,
        M::Learners(ballot, slots) => it.of_member(|core, now, _| core.learner.set_learners(now.monotonic, ballot, slots))?,
        M::ReleaseClaim(_, ballot) => it.of_member(|core, _, _| core.rounds.release_claim(ballot))?,
        M::ExpectPrepare(ballot) => it.of_member(|core, now, _| core.rounds.expect_prepare(now, ballot, &core.files))?,
        M::Overdue(id) => it.of_member(|core, _, _| core.members.suspect_proposer(id))?,
        M::LongStep => it.of_member(|core, now, from| core.members.on_long_step(now, from))?,
        M::Relay(keys, bundles) => it.of_member(|core, now, from| core.members.relay_for_observer(now, from, &keys, bundles))?,

        M::Check(check) => it.of_node(|core, now, node| core.on_check(now, node, check))?,
        M::Checked(id, answer) => it.of_member(|core, now, from| core.on_checked(now, from, id, &answer))?,
        M::LeaseRequest(holder, request) => it.of_member(lease(LeaseMessage::Request(holder, request)))?,
        M::LeaseNotice(holder, notice) => it.of_member(lease(LeaseMessage::Notice(holder, notice)))?,
        M::LeaseConfirm(holder, upto) => it.of_member(lease(LeaseMessage::Confirm(holder, upto)))?,

        M::Clock(reading) => it.of_node(|core, _, node| core.members.on_clock_reading(node, reading, &mut core.rounds))?,
        M::DiskFull => it.of_member(|core, now, from| core.members.on_peer_full(now, from, WritePriority::Removal))?,
        M::DiskFullUpTo(priority) => it.of_member(|core, now, from| core.members.on_peer_full(now, from, priority))?,
        M::Backlog => it.of_member(|core, now, from| core.members.on_peer_backlog(now, from))?,
        M::Probe => it.of_member(|core, now, from| core.members.on_probe(now, from))?,
        M::ProbeAnswer => it.of_member(|core, now, from| _ = core.members.accept_answer(now, from, None))?,

        M::Follow { shards, replaces } => it.call()?.serve(Others, move |call| call.follow(shards, replaces).boxed()),
        M::Unfollow(shard) => it.call()?.serve(Others, |call| call.unfollow(shard).boxed()),
        M::SizeOf(shard) => it.call()?.serve(Others, |call| call.send_size(shard).boxed()),
        M::Root => it.call()?.serve(Others, |call| call.send_common_root().boxed()),
        M::ListShards => it.call()?.serve(Others, |call| call.send_shard_summaries().boxed()),
        M::ListChanges(list) if list.buckets.is_some() => it.call()?.serve(LongLists, |call| call.send_changes(list).boxed()),
        M::ListChanges(list) => it.call()?.serve(ShortLists, |call| call.send_changes(list).boxed()),
        M::Digest(shard) => it.call()?.serve(Others, |call| call.send_digest(shard).boxed()),
        M::ListVersions(shard, buckets) => it.call()?.serve(Listings, |call| call.send_versions(shard, buckets).boxed()),
        M::ListRaisedBallots(shard) => it.call()?.serve(Listings, |call| call.send_raised_ballots(shard).boxed()),
        M::Rows(shard, keys) => it.call()?.serve(Others, |call| call.send_rows(shard, keys).boxed()),
        M::SnapshotRange(range) => it.call()?.serve(Listings, |call| call.send_range(range).boxed()),
        M::Settle(shard) => it.call()?.serve(Others, |call| call.settle(shard).boxed()),
        M::Fingerprints { shard, after, upto, sum } => {
            it.call()?.serve(Others, move |call| call.send_fingerprints(shard, (after, upto), sum).boxed());
        }

        M::RefuseOldBallots(round) => it.call()?.serve(Others, |call| call.refuse_old_ballots(round).boxed()),
        M::OldRowsDigest(round, floor) => it.call()?.serve(Others, move |call| call.send_old_digest(round, floor).boxed()),
        M::CatchUp(round) => it.call()?.serve(Unlimited, |call| call.catch_up(round).boxed()),
        M::RaiseGcFloor(round, disk) => it.call()?.serve(Others, move |call| call.raise_gc_floor(round, disk).boxed()),
        M::HasAllRows(shard) => it.call()?.serve(ShortLists, |call| call.say_if_complete(shard).boxed()),
        M::ExpiryAwaited(shard) => it.call()?.serve(Unlimited, |call| call.hasten_expiry(shard).boxed()),

        M::Register(disk) => it.call()?.serve(Unlimited, move |call| call.register(disk).boxed()),
        M::Leave(disk) => it.call()?.serve(Unlimited, move |call| call.deregister(disk).boxed()),
        M::ListConnected => it.call()?.serve(Unlimited, |call| call.send_connected().boxed()),
        M::DiskOf(node) => it.call()?.serve(Others, |call| call.send_connected_disk(node).boxed()),
        M::HellosSeen => it.call()?.serve(Others, |call| call.send_hellos_seen().boxed()),
        M::FetchAssignedShards(next) => it.call()?.serve(Unlimited, |call| call.fetch_assigned_shards(next).boxed()),
        M::AwaitOldVotes { epoch, slot } => it.call()?.serve(Others, move |call| call.send_ceiling(epoch, slot).boxed()),
        M::HighestBallot { shard, epoch, slot } => {
            it.call()?.serve(Unlimited, move |call| call.send_highest_ballot(shard, epoch, slot).boxed());
        }
        M::CaughtUpWith => it.call()?.serve(Others, |call| call.send_comparison_progress().boxed()),
        M::VotersLost { epoch, slots } => it.call()?.serve(Others, move |call| call.note_lost_voters(epoch, slots).boxed()),

        M::Chunk(chunk) => it.call()?.serve(Others, |call| call.receive_chunk(chunk).boxed()),
        M::Ping => it.call()?.serve(Unlimited, |_| std::future::ready(Ok(())).boxed()),

        M::Commands => it.call()?.hand_to_api(|api| &api.commands),
        M::RemoteShard => it.call()?.hand_to_api(|api| &api.remote_shard),
        M::LongRequest => it.call()?.hand_to_api(|api| &api.long_request),
        M::Query => it.call()?.hand_to_api(|api| &api.query),
        M::AccessTimes => it.call()?.hand_to_api(|api| &api.access_times),
        M::Publications => it.call()?.hand_to_api(|api| &api.publications),
    }
    Some(())
}

fn lease(message: LeaseMessage) -> impl FnOnce(&mut Core, Now, usize) {
    |core, now, from| core.on_lease_message(now, from, message)
}
