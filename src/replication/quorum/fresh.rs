//! What fresh reads share with the driver: this node's leases (`core/leases.rs`), and which voters are silent (`core/members/silence.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use super::input::Input;
use crate::clock::Clock;
use crate::cluster::membership::Membership;
use crate::replication::register::{FreshReads, HolderId, LeaseHolder, ReadVersion};
use crate::timers::PROBE_EVERY;
use crate::types::ShardId;

const FALLBACK_WARNING: &str = "no majority answers: fresh reads fall back to this node's copy, which may be stale";
/// Reads fall back once they have been refused for this long, as by replicas that have lost their files. A gap as long ends that.
const REFUSED_FOR_MAX: Duration = Duration::from_secs(1);

/// A time in which all reads of a shard were refused, by the monotonic clock.
struct RefusedPeriod {
    first: Duration,
    last: Duration,
}

impl RefusedPeriod {
    fn is_over(&self, now: Duration) -> bool {
        now > self.last + REFUSED_FOR_MAX
    }

    fn is_long(&self) -> bool {
        self.last >= self.first + REFUSED_FOR_MAX
    }
}

pub(super) struct FreshReadState {
    pub(super) id: HolderId,
    pub(super) holder: Mutex<LeaseHolder>,
    /// The system's clock, by which the holder counts its terms. The cluster's time would hide a suspension of the machine.
    pub(super) clock: Arc<dyn Clock>,
    inputs: mpsc::Sender<Input>,
    membership: watch::Receiver<Membership>,
    /// The slots of the silent voters, if a shard may lack its majority without them.
    silent: Mutex<Option<BTreeSet<usize>>>,
    /// The node cannot ask a majority yet, but nothing says that none is in reach. Reads then wait or are refused, and do not fall back.
    is_about_to_ask: AtomicBool,
    /// A read has fallen back since `silent` was set.
    has_fallen_back: AtomicBool,
    refusals: Mutex<BTreeMap<ShardId, RefusedPeriod>>,
}

impl FreshReadState {
    pub(super) fn new(
        id: HolderId,
        clock: Arc<dyn Clock>,
        inputs: mpsc::Sender<Input>,
        membership: watch::Receiver<Membership>,
    ) -> Self {
        let (holder, (silent, has_fallen_back, refusals)) =
            (Mutex::new(LeaseHolder::new(id, None, 0)), Default::default());
        let is_about_to_ask = AtomicBool::new(true);
        Self { id, holder, clock, inputs, membership, silent, is_about_to_ask, has_fallen_back, refusals }
    }

    pub(super) fn set_about_to_ask(&self, is_about_to_ask: bool) {
        self.is_about_to_ask.store(is_about_to_ask, Ordering::Release);
    }

    pub(super) fn set_silent(&self, silent: Option<BTreeSet<usize>>) {
        let is_back = silent.is_none();
        *self.silent.lock() = silent;
        if is_back && self.has_fallen_back.swap(false, Ordering::Relaxed) {
            tracing::info!("a majority answers again: fresh reads no longer fall back");
        }
    }

    pub(super) fn warning(&self) -> Option<String> {
        let now = self.clock.monotonic();
        let is_refused = self.refusals.lock().values().any(|refusals| refusals.is_long() && !refusals.is_over(now));
        (is_refused || self.has_fallen_back.load(Ordering::Relaxed)).then(|| FALLBACK_WARNING.to_owned())
    }

    fn lacks_majority(&self, shard: &ShardId) -> bool {
        if self.is_about_to_ask.load(Ordering::Acquire) {
            return false;
        }
        let silent = self.silent.lock().clone();
        silent.is_some_and(|silent| !self.membership.borrow().quorums_on(shard).is_met(|slot| !silent.contains(&slot)))
    }
}

#[async_trait]
impl FreshReads for FreshReadState {
    fn remove_leased(&self, shard: &ShardId, versions: &mut Vec<(usize, ReadVersion)>) {
        let mut holder = self.holder.lock();
        let had_requests = holder.has_requests();
        holder.remove_leased(self.clock.now(), shard, versions);
        // The check of what is left wakes the driver anyway, and so does a full inbox.
        if holder.has_requests() && !had_requests && versions.is_empty() {
            drop(holder);
            let _ = self.inputs.try_send(Input::RenewLeases);
        }
    }

    async fn majority_lost(&self, shard: &ShardId) {
        while !self.lacks_majority(shard) {
            tokio::time::sleep(PROBE_EVERY).await;
            // Many reads may wait, and their probes must not fill the inbox.
            if self.inputs.capacity() > self.inputs.max_capacity() / 2 {
                let _ = self.inputs.try_send(Input::ProbeVoters);
            }
        }
        if !self.has_fallen_back.swap(true, Ordering::Relaxed) {
            tracing::warn!("{FALLBACK_WARNING}");
        }
    }

    fn on_refused(&self, shard: &ShardId) -> bool {
        if self.is_about_to_ask.load(Ordering::Acquire) {
            return false;
        }
        let (now, mut by_shard) = (self.clock.monotonic(), self.refusals.lock());
        if by_shard.get(shard).is_none_or(|refusals| refusals.is_over(now)) {
            by_shard.retain(|_, refusals| !refusals.is_over(now));
        }
        let refusals = by_shard.entry(shard.clone()).or_insert(RefusedPeriod { first: now, last: now });
        let was_long = refusals.is_long();
        refusals.last = now;
        if refusals.is_long() && !was_long {
            tracing::warn!(%shard, "{FALLBACK_WARNING}");
        }
        refusals.is_long()
    }

    fn on_answered(&self, shard: &ShardId) {
        self.refusals.lock().remove(shard);
    }
}
