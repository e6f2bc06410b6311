//! Reports how much of each storage limit is used, as a metric and as a line of `status`. For a limit that matches several orgs or shards,
//! the fullest one is reported.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::state::LimitUsage;
use crate::api::access::authorizer::Authorizer;
use crate::api::access::limits::{OrgLimit, ShardLimit, limit_of, shard_limit_of};
use crate::api::execution::service::Service;
use crate::store::StoredUsage;
use crate::types::{Org, ShardId};

/// The pause between two measurements is this many times as long as the last one took, with the minimum below.
const REST_FACTOR: u32 = 20;
const REST_MIN: Duration = Duration::from_secs(1);

/// Measures usage periodically, until dropped.
pub(crate) async fn report_use(service: Arc<Service>, authorizer: Arc<Authorizer>) {
    let mut rest = REST_MIN;
    loop {
        tokio::time::sleep(rest).await;
        // `orgs` and `shards` are the configured limits on orgs and on shards.
        let (began, orgs, shards) = (service.monotonic(), authorizer.limits(), service.quotas.limits.read().clone());
        let store = Arc::clone(service.store());
        let uses = if shards.is_empty() && orgs.iter().all(|limit| limit.bytes_max.is_none()) {
            Vec::new()
        } else {
            let measure = move |_: &_| {
                let has_limit = |id: &ShardId| {
                    shard_limit_of(&shards, id).is_some()
                        || limit_of(&orgs, &id.org).is_some_and(|limit| limit.bytes_max.is_some())
                };
                let all = store.all_shards()?.into_iter().filter(|id| !id.is_system() && has_limit(id));
                Ok(uses_of(&orgs, &shards, all.map(|id| (store.usage(&id), id))))
            };
            // `None`: the job runs for the node itself, not for an org.
            let Ok(uses) = service.blocking(None, measure).await else { continue };
            uses
        };
        let mut shown = service.quotas.uses.lock();
        // A gauge cannot be removed, so set those of limits that no longer apply to zero.
        let is_gone = |old: &&LimitUsage| !uses.iter().any(|new| (new.kind, &new.pattern) == (old.kind, &old.pattern));
        shown.iter().filter(is_gone).for_each(|old| old.set_gauge(0.0));
        uses.iter().for_each(|new| new.set_gauge(new.ratio()));
        *shown = uses;
        rest = (service.monotonic().saturating_sub(began) * REST_FACTOR).max(REST_MIN);
    }
}

/// The use of each limit by the fullest org or shard that it matches. `sizes` has the bytes of every shard.
fn uses_of(
    orgs: &[OrgLimit],
    shards: &[ShardLimit],
    sizes: impl Iterator<Item = (StoredUsage, ShardId)>,
) -> Vec<LimitUsage> {
    // `by_org` has each org's total bytes, and its largest shard with that shard's bytes.
    let (mut all, mut by_org) = (Vec::new(), BTreeMap::<Org, (StoredUsage, (ShardId, u64))>::new());
    for (usage, shard) in sizes {
        let bytes = usage.value_bytes;
        if let Some(ShardLimit { shard: pattern, bytes_max, evict, .. }) = shard_limit_of(shards, &shard) {
            let bytes = if *evict { bytes } else { usage.charged(*bytes_max) };
            let (kind, largest) = (if *evict { "cache" } else { "shard" }, (shard.clone(), bytes));
            all.push(LimitUsage { kind, pattern: pattern.to_string(), bytes, bytes_max: *bytes_max, largest });
        }
        let (sum, largest) =
            by_org.entry(shard.org.clone()).or_insert_with(|| (StoredUsage::default(), (shard.clone(), bytes)));
        *sum = sum.plus(usage);
        if bytes > largest.1 {
            *largest = (shard, bytes);
        }
    }
    for (org, (usage, largest)) in by_org {
        if let Some(OrgLimit { org: pattern, bytes_max: Some(bytes_max), .. }) = limit_of(orgs, &org) {
            let bytes = usage.charged(*bytes_max);
            all.push(LimitUsage { kind: "org", pattern: pattern.to_string(), bytes, bytes_max: *bytes_max, largest });
        }
    }
    // Keep only the fullest of each limit.
    all.sort_by(|a, b| (a.kind, &a.pattern, b.bytes).cmp(&(b.kind, &b.pattern, a.bytes)));
    all.dedup_by(|a, b| (a.kind, &a.pattern) == (b.kind, &b.pattern));
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::access::{Pattern, ShardPattern};

    #[test]
    fn tombstones_count_only_beyond_their_allowance() {
        let usage = StoredUsage { value_bytes: 1 << 20, tombstone_bytes: 50 << 20 };
        assert_eq!([1, 40, 50].map(|quota| usage.charged(quota << 20) >> 20), [35, 11, 1]);
    }

    #[test]
    fn each_limit_reports_its_fullest_org_or_shard() {
        let orgs = [OrgLimit { org: Pattern::Any, bytes_max: Some(100 << 20), requests_per_second_max: None }];
        let shards = [ShardLimit {
            shard: ShardPattern::parse("*/cache*").unwrap(),
            bytes_max: 10 << 20,
            evict: true,
            evicts_only_expiring: false,
        }];
        let sizes = [("a", "cache", 8), ("a", "jobs", 1), ("b", "cache.1", 2), ("b", "jobs", 90)];
        let sizes = sizes.map(|(org, name, mebibytes)| {
            (StoredUsage { value_bytes: mebibytes << 20, tombstone_bytes: 9 }, ShardId::parse(org, name).unwrap())
        });
        let lines: Vec<_> = uses_of(&orgs, &shards, sizes.into_iter()).iter().map(LimitUsage::status_line).collect();
        let org = "org b uses 92.0 MiB of 100.0 MiB (92 %); its largest shard is b/jobs, with 90.0 MiB";
        assert_eq!(lines, ["cache a/cache uses 8.0 MiB of 10.0 MiB (80 %)", org]);
    }
}
