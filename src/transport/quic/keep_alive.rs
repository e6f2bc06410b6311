//! Keeps all accepted connections alive in one wake-up.
//!
//! QUIC's own keep-alive has a timer for each connection, so a voter would wake for each of its observers in turn, and waking costs more
//! than the packet. So the accepting end sends an empty datagram on all its connections together, a little before those timers are due.
//! Sending the datagram restarts this node's timer, and receiving it restarts the peer's. Nothing depends on that: if a datagram is late or
//! lost, or the peer is of a version that takes none, QUIC's own keep-alive goes out.

use std::sync::Weak;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::MissedTickBehavior;

use super::shared::QuicState;
use crate::timers::KEEP_ALIVE;

/// How much earlier than QUIC's own keep-alive the datagram is sent.
const HEAD_START: Duration = Duration::from_millis(25);
/// The size of a connection's buffers for datagrams, enough for two empty ones. They are never read: the oldest is dropped.
pub(super) const DATAGRAM_BUFFER_BYTES: usize = 64;

/// Runs until the transport is dropped.
pub(super) async fn send_together(shared: Weak<QuicState>) {
    let Some(mut link_changes) = shared.upgrade().map(|shared| shared.registry.changes()) else { return };
    let mut ticks = tokio::time::interval(KEEP_ALIVE - HEAD_START);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        link_changes.mark_unchanged();
        let Some(accepted_count) = shared.upgrade().map(|shared| send_on_accepted(&shared)) else { return };
        // With no accepted connection, as is usual on an observer, sleep until the connections change.
        if accepted_count == 0 && link_changes.changed().await.is_err() {
            return;
        }
    }
}

/// Sends an empty datagram on each connection that this node has accepted, and returns their number.
fn send_on_accepted(shared: &QuicState) -> usize {
    let mut links = shared.registry.all();
    links.retain(|link| link.connection.side().is_server());
    for link in &links {
        // This fails if the connection has ended, or the peer takes no datagrams.
        let _ = link.connection.send_datagram(Bytes::new());
    }
    links.len()
}
