//! The shards in which a client, on any node, waits for the events of expiry. Their expired values are not left to a slow backlog.
//!
//! A node with watchers finds the backlog in its own copy, and tells the replicas for as long as it lasts. For the watchers of a node without a
//! copy, the replica that serves them does so.

use crate::clock::Clock as _;
use crate::replication::peer_protocol::PeerMessage;
use crate::replication::quorum::handles::Handles;
use crate::timers::{EXPIRY_AWAITED_FOR, GARBAGE_PATIENCE};
use crate::types::ShardId;

pub(in crate::replication::quorum) fn on_notice(handles: &Handles, shard: ShardId) {
    let (now, mut by_shard) = (handles.clock.monotonic(), handles.expiry_awaited_until.lock());
    by_shard.retain(|_, until| now < *until);
    by_shard.insert(shard, now + EXPIRY_AWAITED_FOR);
}

pub(super) fn is_awaited(handles: &Handles, shard: &ShardId) -> bool {
    let until = handles.expiry_awaited_until.lock().get(shard).copied();
    until.is_some_and(|until| handles.clock.monotonic() < until) || handles.store.feed().has_event_readers(shard)
}

/// Tells the other replicas, if the shard has watchers on this node. Nothing waits for that.
pub(super) fn notify_replicas(handles: &Handles, shard: &ShardId) {
    if !handles.store.feed().has_event_readers(shard) {
        return;
    }
    let membership = handles.handshake.membership();
    let replicas = membership.voters().filter(|member| membership.is_replica(shard, member.slot_index()));
    for replica in replicas.filter(|member| handles.handshake.connected_disk(&member.node).is_some()) {
        let (caller, to, notice) =
            (handles.caller.clone(), replica.node.clone(), PeerMessage::ExpiryAwaited(shard.clone()));
        let call = async move { caller.call(&to, &notice, &[]).await.ok()?.recv().await };
        tokio::spawn(tokio::time::timeout(GARBAGE_PATIENCE.total(), call));
    }
}
