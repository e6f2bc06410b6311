//! Whether this node is *behind*: it has to suspect that it has missed writes, and could ask a majority about them.
//!
//! That is so from its start, and from the end of an outage, until it has compared its rows with a majority of each shard's replicas.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::status::QuorumStatus;
use crate::clock::Clock;

/// A node that has met no majority so long after its start answers from its copy.
const CONNECT_WITHIN: Duration = Duration::from_secs(2);

pub(super) struct Lag {
    clock: Arc<dyn Clock>,
    /// Until then a node that starts expects its majority. None once it has met one.
    connects_until: Option<Duration>,
    was_joined: bool,
    is_behind: watch::Sender<bool>,
}

impl Lag {
    /// Of a node that starts.
    pub(super) fn new(clock: Arc<dyn Clock>) -> (Self, watch::Receiver<bool>) {
        let (is_behind, shown) = watch::channel(true);
        (Self { connects_until: Some(clock.monotonic() + CONNECT_WITHIN), was_joined: false, clock, is_behind }, shown)
    }

    pub(super) fn update(&mut self, status: &QuorumStatus, has_to_compare: bool) {
        // With a full disk it can neither catch up nor take in what a quorum tells.
        let is_fit = status.barred.is_none() && status.full.is_none();
        let has_majority = status.not_joined.is_none() && status.no_quorum.is_none();
        // An observer that was struck off while it was away learns so from its majority, and has to join again.
        if std::mem::replace(&mut self.was_joined, status.not_joined.is_none()) && status.not_joined.is_some() {
            self.connects_until = Some(self.clock.monotonic() + CONNECT_WITHIN);
        }
        self.connects_until.take_if(|until| has_majority || self.clock.monotonic() >= *until);
        let is_behind = is_fit && (self.connects_until.is_some() || (has_majority && has_to_compare));
        self.is_behind.send_if_modified(|shown| std::mem::replace(shown, is_behind) != is_behind);
    }
}
