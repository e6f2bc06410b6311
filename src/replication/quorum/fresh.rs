//! What fresh reads share with the driver: this node's leases (`core/leases.rs`), and which voters are silent (`core/members/silence.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use super::copies::Copies;
use super::input::Input;
use crate::clock::Clock;
use crate::cluster::membership::Membership;
use crate::replication::register::{FreshReads, HolderId, LeaseHolder, ReadVersion};
use crate::timers::PROBE_EVERY;
use crate::types::ShardId;

const FALLBACK_WARNING: &str = "no majority answers: fresh reads are refused, but over HTTP and in the shards of \
                                store.copy_shards they fall back to this node's copy, which may be stale";
const REFUSAL_WARNING: &str = "no majority answers: reads of shards without a copy are refused";
/// The majority counts as lost once reads have been refused for this long, as by replicas that have lost their files. A gap as long
/// ends that.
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
    /// What has become of reads since `silent` was set.
    warnings: Mutex<BTreeSet<&'static str>>,
    copies: Arc<Copies>,
    refusals: Mutex<BTreeMap<ShardId, RefusedPeriod>>,
}

impl FreshReadState {
    pub(super) fn new(
        id: HolderId,
        clock: Arc<dyn Clock>,
        inputs: mpsc::Sender<Input>,
        membership: watch::Receiver<Membership>,
        copies: Arc<Copies>,
    ) -> Self {
        let (holder, (silent, warnings, refusals)) = (Mutex::new(LeaseHolder::new(id, None, 0)), Default::default());
        let is_about_to_ask = AtomicBool::new(true);
        Self { id, holder, clock, inputs, membership, silent, is_about_to_ask, warnings, copies, refusals }
    }

    pub(super) fn set_about_to_ask(&self, is_about_to_ask: bool) {
        self.is_about_to_ask.store(is_about_to_ask, Ordering::Release);
    }

    pub(super) fn set_silent(&self, silent: Option<BTreeSet<usize>>) {
        let is_back = silent.is_none();
        *self.silent.lock() = silent;
        if is_back && !std::mem::take(&mut *self.warnings.lock()).is_empty() {
            tracing::info!("a majority answers again: fresh reads no longer fall back, nor are they refused");
        }
    }

    pub(super) fn warning(&self) -> Option<String> {
        let (now, mut warnings) = (self.clock.monotonic(), self.warnings.lock().clone());
        let by_shard = self.refusals.lock();
        let refused = by_shard.iter().filter(|(_, refusals)| refusals.is_long() && !refusals.is_over(now));
        warnings.extend(refused.map(|(shard, _)| self.warning_for(shard)));
        (!warnings.is_empty()).then(|| Vec::from_iter(warnings).join("; "))
    }

    fn warning_for(&self, shard: &ShardId) -> &'static str {
        if self.copies.is_remote(shard) { REFUSAL_WARNING } else { FALLBACK_WARNING }
    }

    pub(super) fn lacks_majority(&self, shard: &ShardId) -> bool {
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
        let warning = self.warning_for(shard);
        if self.warnings.lock().insert(warning) {
            tracing::warn!("{warning}");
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
            tracing::warn!(%shard, "{}", self.warning_for(shard));
        }
        refusals.is_long()
    }

    fn on_answered(&self, shard: &ShardId) {
        self.refusals.lock().remove(shard);
    }

    fn is_named_copy(&self, shard: &ShardId) -> bool {
        self.copies.limit.names(shard)
    }
}
