//! The hub's guard against silent loss. A *gap* is a time in which this node may have missed messages or events.
//!
//! Subscribers and clients' caches are told of each gap. Publishers get their replies only once the voters have confirmed their messages.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::watch;

use super::hub::Hub;
use super::reach::Reach;
use super::send_queue::PeerQueue;
use crate::timers::OUTAGE_WAIT;
use crate::types::NodeId;

/// The pause between two looks for the call of a peer that has just connected.
const CALL_CHECK_PAUSE: Duration = Duration::from_millis(5);

/// Changes when a gap begins and when it ends. The value says whether the node is cut off now.
pub(in crate::api) type GapWatch = watch::Receiver<bool>;

/// For this node's clients.
impl Hub {
    pub(in crate::api) fn is_cut_off(&self) -> bool {
        *self.gaps.borrow()
    }

    /// Reports the gaps from now on, and one that has not ended.
    pub(in crate::api) fn watch_gaps(&self) -> GapWatch {
        let mut gaps = self.gaps.subscribe();
        if *gaps.borrow() {
            gaps.mark_changed();
        }
        gaps
    }

    /// Waits until the node is not cut off, for `timeout` at most. A node takes writes a moment before its messages flow.
    pub(in crate::api) fn wait_for_voters(&self, timeout: Duration) -> impl Future<Output = ()> + use<> {
        let mut gaps = self.gaps.subscribe();
        async move { drop(tokio::time::timeout(timeout, gaps.wait_for(|is_cut_off| !is_cut_off)).await) }
    }

    /// Waits until the messages after this [number](Self::last_number) have arrived. Returns false if some may be lost.
    ///
    /// A peer that does not answer is not waited for, as long as enough voters do. That peer is the one that is cut off.
    pub(in crate::api) async fn confirm_published(&self, after: u64) -> bool {
        if self.is_cut_off() || !self.has_sent_after(after) {
            return !self.is_cut_off();
        }
        let by_voters = tokio::time::timeout(OUTAGE_WAIT, self.confirm_by_voters(after));
        tokio::join!(biased; by_voters, self.flush()).0.unwrap_or(false)
    }

    async fn confirm_by_voters(&self, after: u64) -> bool {
        let ask = |(voter, send_queue): (NodeId, Arc<PeerQueue>)| {
            let mark = send_queue.put_mark();
            async move { (send_queue.confirmation(mark).await && !send_queue.has_dropped_after(after)).then_some(voter) }
        };
        let mut answers: FuturesUnordered<_> = self.voter_queues().into_iter().map(ask).collect();
        let mut confirmed = BTreeSet::new();
        while !self.reach.lock().suffices(|voter| confirmed.contains(voter)) {
            let Some(answer) = answers.next().await else { return false };
            confirmed.extend(answer);
        }
        true
    }
}

/// For the relay.
impl Hub {
    /// Counts the peer as in reach once a mark has come back, which shows that the streams work both ways. Call it after calling the peer.
    pub(super) async fn greet(&self, peer: &NodeId) {
        loop {
            if let Some(send_queue) = self.send_queue(peer)
                && send_queue.probe().await
            {
                break;
            }
            tokio::time::sleep(CALL_CHECK_PAUSE).await;
        }
        for witness in self.change_reach(|reach| reach.on_open(peer)) {
            self.send_queue(&witness).inspect(|send_queue| _ = send_queue.put_mark());
        }
    }

    /// `has_stopped` says that the peer has shut down in good order.
    pub(super) fn on_stream_end(&self, peer: &NodeId, has_stopped: bool) {
        if self.change_reach(|reach| reach.on_end(peer, has_stopped)) {
            self.report_gap();
        }
    }

    /// Reports a gap that is over already.
    pub(super) fn report_gap(&self) {
        self.gaps.send_modify(|_| {});
    }

    pub(super) fn change_reach<T>(&self, change: impl FnOnce(&mut Reach) -> T) -> T {
        let mut reach = self.reach.lock();
        let (result, is_cut_off) = (change(&mut reach), reach.is_cut_off());
        self.gaps.send_if_modified(|before| std::mem::replace(before, is_cut_off) != is_cut_off);
        result
    }
}
