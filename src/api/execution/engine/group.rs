//! Starts a node's part in one group, and tells who leads that.

use std::sync::Arc;
use std::time::Duration;

use outrigger_log::{Failure, GroupId, Limits, Origin, OriginParts, Replica, SettledVoters, Time, Voters};
use tokio::sync::watch;

use super::copies::NodeCopies;
use super::subscriptions::Barriers;
use super::{CopySettings, LogGroup, LogRole};
use crate::clock::Clock;
use crate::store::Store;
use crate::store::feed::Feed;
use crate::types::NodeId;

/// What all of a node's groups are made of.
pub(crate) struct GroupParts {
    pub(crate) store: Arc<Store>,
    pub(crate) feed: Arc<Feed>,
    pub(crate) copy_settings: Arc<CopySettings>,
    pub(crate) time: Time,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) limits: Limits,
    pub(crate) timeout_default: Duration,
}

impl LogGroup {
    /// It has no role while the node's data is being converted.
    pub(crate) fn start(
        id: GroupId,
        voters: watch::Receiver<Voters>,
        role: Option<&LogRole>,
        parts: &GroupParts,
    ) -> Self {
        let GroupParts { store, feed, copy_settings, time, clock, limits, timeout_default } = parts;
        let fed = Arc::clone(feed);
        let origin = Origin::start(OriginParts {
            id: rand::random(),
            voters: voters.clone(),
            role: role.map(LogRole::parts),
            time: Arc::clone(time),
            clock: Arc::clone(clock),
            limits: limits.clone(),
            on_commit: Box::new(move |committed| fed.push_committed(id, committed)),
        });
        let copies = NodeCopies::new(id, role, Arc::clone(store), Arc::clone(copy_settings));
        let (barriers, feed) = (Barriers::default(), Arc::clone(feed));
        Self { id, voters, origin, copies, barriers, feed, timeout_default: *timeout_default }
    }

    /// See [`Origin::connect`].
    pub(crate) fn connect(&self) {
        self.origin.connect();
    }

    pub(crate) fn has_leader(&self) -> bool {
        self.origin.has_leader()
    }

    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.origin.leader()
    }

    /// `None` on an observer.
    pub(crate) fn replica(&self) -> Option<Arc<Replica>> {
        self.copies.replica()
    }

    pub(in crate::api) fn leads(&self) -> bool {
        self.replica().is_some_and(|replica| replica.leads())
    }

    /// Whether a majority confirms a leader now.
    pub(crate) async fn has_majority(&self) -> bool {
        tokio::select! {
            biased;
            answered = self.origin.catch_up(self.timeout_default) => answered.is_ok(),
            () = self.origin.cut_off() => false,
        }
    }

    /// See [`Origin::settled_voters`].
    pub(crate) async fn settled_voters(&self) -> Option<SettledVoters> {
        self.origin.settled_voters(self.timeout_default).await
    }

    /// A read has no outcome that could be unknown. If its leader has gone without a successor, that is why it has failed.
    pub(super) fn failure_of_read(&self, failure: Failure) -> Failure {
        if failure == Failure::Unknown && (!self.has_leader() || self.origin.is_cut_off()) {
            Failure::NoLeader
        } else {
            failure
        }
    }
}
