//! The limits of the configuration's `[limits]` section: an org's bytes and requests per second, and a shard's bytes.
//! `Buckets` enforces the rates. Pure: time is passed in.

use std::collections::HashMap;
use std::time::Duration;

use super::rules::{Pattern, ShardPattern};
use crate::store::update::Change;
use crate::types::{Key, Org, ShardId};

/// The most limits that may be configured.
pub const LIMITS_MAX: usize = 1024;
/// How many seconds' worth of operations one request may contain. Its org then waits about that long.
pub(super) const DEBT_SECONDS_MAX: u32 = 10;
/// How many orgs are tracked at once.
const ORGS_MAX: usize = 4096;
/// The maximum age of a measurement of an org's stored bytes. Writes admitted since then are added to it.
const STORED_AGE_MAX: Duration = Duration::from_secs(1);
/// The longest decimal text of a 64-bit integer, in bytes.
pub(in crate::api) const INTEGER_BYTES_MAX: usize = 20;

/// The limits of each org that the pattern `org` matches. If several entries match an org, the first applies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OrgLimit {
    pub org: Pattern,
    /// The bytes of keys and values that the org's shards may hold together on this node.
    pub bytes_max: Option<u64>,
    /// The org's operations per second, with a burst of one second's worth.
    pub requests_per_second_max: Option<u32>,
}

/// The limit that applies to `org`.
#[must_use]
pub fn limit_of<'a>(limits: &'a [OrgLimit], org: &Org) -> Option<&'a OrgLimit> {
    limits.iter().find(|limit| limit.org.matches(org.as_str()))
}

/// The size limit of each shard that the pattern `shard` matches. If several entries match a shard, the first applies.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShardLimit {
    pub shard: ShardPattern,
    /// The bytes of keys and values that the shard may hold.
    pub bytes_max: u64,
    /// The shard is a cache: at its limit, keys are evicted instead of writes being refused.
    pub evict: bool,
    /// The cache evicts only keys that have a time to live. It refuses writes if the others fill it.
    pub evicts_only_expiring: bool,
}

pub(in crate::api) fn shard_limit_of<'a>(limits: &'a [ShardLimit], shard: &ShardId) -> Option<&'a ShardLimit> {
    limits.iter().find(|limit| limit.shard.matches(shard))
}

/// A warning for each entry that can never apply.
pub(crate) fn limit_warnings(orgs: &[OrgLimit], shards: &[ShardLimit]) -> Vec<String> {
    let hidden = |list: &str, entry: String, by: String| {
        format!(
            "limits.{list}: the entry {entry:?} never applies, because {by:?} matches first; move it up, or remove it"
        )
    };
    let mut warnings = Vec::new();
    for (index, OrgLimit { org, .. }) in orgs.iter().enumerate() {
        let earlier = orgs.iter().take(index).find(|earlier| earlier.org.covers(org));
        warnings.extend(earlier.map(|earlier| hidden("orgs", org.to_string(), earlier.org.to_string())));
    }
    for (index, ShardLimit { shard, bytes_max, evict, .. }) in shards.iter().enumerate() {
        let earlier = shards.iter().take(index).find(|earlier| earlier.shard.covers(shard));
        warnings.extend(earlier.map(|earlier| hidden("shards", shard.to_string(), earlier.shard.to_string())));
        let applies_at = if *evict { cache_full_bytes(*bytes_max) } else { *bytes_max };
        if let Some(first) = orgs.iter().find(|limit| limit.org.covers(shard.orgs()) || shard.orgs().covers(&limit.org))
            && first.org.covers(shard.orgs())
            && first.bytes_max.is_some_and(|org_max| org_max < applies_at)
        {
            warnings.push(format!(
                "limits.shards: the entry \"{shard}\" never applies, because the quota of \"{}\" in limits.orgs refuses writes first; \
                 lower the shard's bytes_max, or raise the org's",
                first.org
            ));
        }
    }
    warnings
}

/// Above this many bytes, a cache with this limit evicts.
pub(in crate::api) fn cache_full_bytes(limit: u64) -> u64 {
    limit / 10 * 9
}

/// The key of a change that replaces its whole value.
pub(in crate::api) fn replaced_key<'a>(key: &'a Key, change: &Change) -> Option<&'a Key> {
    matches!(change, Change::Put(_) | Change::PutKeepingExpiry(_) | Change::Add(_)).then_some(key)
}

/// The bytes that a change adds to storage. `None` if it adds nothing, in which case no quota refuses it.
#[must_use]
pub fn growth(key: &Key, change: &Change) -> Option<u64> {
    let value = match change {
        Change::Add(_) => INTEGER_BYTES_MAX,
        Change::Read | Change::Del | Change::Expire(_) => return None,
        Change::Put(_) | Change::PutKeepingExpiry(_) | Change::Append(_) => change.value_bytes(),
    };
    u64::try_from(key.as_str().len() + value).ok()
}

/// One token bucket for each org (a single-rate meter, as in RFC 2697). It holds a second's worth of tokens, and fills at the org's rate.
#[derive(Debug, Default)]
pub struct Buckets(HashMap<Org, Bucket>);

#[derive(Debug)]
struct Bucket {
    /// The tokens available at time `at`. Negative after a request of more than a second's worth.
    level: f64,
    at: Duration,
    per_second: u32,
}

impl Bucket {
    fn level_at(&self, now: Duration) -> f64 {
        let rate = f64::from(self.per_second);
        let filled = self.level + now.saturating_sub(self.at).as_secs_f64() * rate;
        filled.min(rate)
    }
}

impl Buckets {
    /// Takes one token from the org's bucket. Returns false if there is none.
    pub fn take(&mut self, org: &Org, per_second: u32, now: Duration) -> bool {
        self.take_many(org, 1, per_second, now)
    }

    /// Takes `count` tokens, all or none. More than the bucket's capacity can be taken from a full bucket, which then goes into debt.
    pub(in crate::api) fn take_many(&mut self, org: &Org, count: u32, per_second: u32, now: Duration) -> bool {
        self.debit(org, count, per_second, now, false)
    }

    /// Takes `count` tokens for operations that have already run, going into debt if necessary.
    pub(super) fn take_on_credit(&mut self, org: &Org, count: u32, per_second: u32, now: Duration) {
        self.debit(org, count.min(per_second.saturating_mul(DEBT_SECONDS_MAX)), per_second, now, true);
    }

    /// Takes `count` tokens, and returns whether it did. If `already_ran`, the operations have already run, and are charged regardless of
    /// the level.
    fn debit(&mut self, org: &Org, count: u32, per_second: u32, now: Duration, already_ran: bool) -> bool {
        if !self.0.contains_key(org) && self.0.len() >= ORGS_MAX {
            // A full bucket is equivalent to no bucket.
            self.0.retain(|_, bucket| bucket.level_at(now) < f64::from(bucket.per_second));
            if self.0.len() >= ORGS_MAX {
                return false;
            }
        }
        let full = || Bucket { level: f64::from(per_second), at: now, per_second };
        let bucket = self.0.entry(org.clone()).or_insert_with(full);
        let level = bucket.level_at(now);
        // A request needs its tokens, but never more than a full bucket. The rest becomes debt.
        let is_allowed = already_ran || level >= f64::from(count.min(per_second).max(1));
        let level = if is_allowed { level - f64::from(count) } else { level };
        *bucket = Bucket { level, at: now.max(bucket.at), per_second };
        is_allowed
    }
}

/// Each org's stored bytes: a recent measurement, plus the writes admitted since. Nodes no longer use it, but a release has exported it.
#[derive(Debug, Default)]
pub struct Usage(HashMap<Org, StoredBytes>);

#[derive(Debug)]
struct StoredBytes {
    bytes: u64,
    /// The bytes of the writes admitted since the measurement.
    admitted_bytes: u64,
    at: Duration,
}

impl Usage {
    /// The bytes that `org` has stored. `None` if this caller should measure them again, while other callers use the old figure.
    pub fn of(&mut self, org: &Org, now: Duration) -> Option<u64> {
        let stored = self.0.get_mut(org)?;
        if now.saturating_sub(stored.at) > STORED_AGE_MAX {
            // Restart the age, so that only this caller measures again.
            stored.at = now;
            return None;
        }
        Some(stored.bytes.saturating_add(stored.admitted_bytes))
    }

    /// Records a measurement that started at `now`.
    pub fn found(&mut self, org: &Org, bytes: u64, now: Duration) {
        if self.0.len() >= ORGS_MAX && !self.0.contains_key(org) {
            self.0.clear();
        }
        self.0.insert(org.clone(), StoredBytes { bytes, admitted_bytes: 0, at: now });
    }

    /// Records an admitted write of `bytes`.
    pub fn add(&mut self, org: &Org, bytes: u64) {
        if let Some(stored) = self.0.get_mut(org) {
            stored.admitted_bytes = stored.admitted_bytes.saturating_add(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn org(name: &str) -> Org {
        Org::parse(name).unwrap()
    }

    #[test]
    fn entries_that_never_apply_get_a_warning() {
        let warned = |orgs: &[(&str, u64)], shards: &[&str]| {
            let org = |&(name, max)| OrgLimit {
                org: Pattern::of_orgs(name).unwrap(),
                bytes_max: Some(max),
                requests_per_second_max: None,
            };
            let shard = |name: &&str| ShardLimit {
                shard: ShardPattern::parse(name).unwrap(),
                bytes_max: 100,
                evict: true,
                evicts_only_expiring: false,
            };
            let warnings =
                limit_warnings(&Vec::from_iter(orgs.iter().map(org)), &Vec::from_iter(shards.iter().map(shard)));
            warnings.iter().map(|warning| warning.split('"').nth(1).unwrap()).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(warned(&[], &["a/jobs", "a/j*", "a/*", "*/jobs"]), "");
        assert_eq!(warned(&[], &["a/j*", "a/jobs", "a/jo*", "b/x", "b/x"]), "a/jobs a/jo* b/x");
        assert_eq!(warned(&[("a*", 100), ("ab", 100), ("*", 50)], &["a/x", "b/x", "*/y"]), "ab b/x");
    }

    /// How many of 100 requests at `now` are admitted, at a limit of 10 per second.
    fn count_admitted(buckets: &mut Buckets, org: &Org, now: Duration) -> usize {
        (0..100).filter(|_| buckets.take(org, 10, now)).count()
    }

    #[test]
    fn a_bucket_holds_a_seconds_worth_and_fills_at_its_rate() {
        let (mut buckets, a, b) = (Buckets::default(), org("a"), org("b"));
        let at = Duration::from_millis;
        assert_eq!(count_admitted(&mut buckets, &a, at(0)), 10);
        assert_eq!(count_admitted(&mut buckets, &b, at(0)), 10, "each org has its own");
        assert_eq!(count_admitted(&mut buckets, &a, at(50)), 0);
        assert_eq!(count_admitted(&mut buckets, &a, at(350)), 3);
        assert_eq!(count_admitted(&mut buckets, &a, at(60_000)), 10, "never more than a second's worth");
        assert_eq!(count_admitted(&mut buckets, &a, at(59_000)), 0, "a clock that went back gives nothing");
    }

    /// A request for more tokens than the bucket holds must not be refused forever. At 10 per second, taking 30 leaves a debt of 20, which
    /// is paid after 2 s. A request that is refused takes no tokens.
    #[test]
    fn a_request_larger_than_the_bucket_is_admitted_and_leaves_a_debt() {
        let (mut buckets, a, at) = (Buckets::default(), org("a"), Duration::from_millis);
        assert!(buckets.take_many(&a, 30, 10, at(0)));
        assert_eq!(count_admitted(&mut buckets, &a, at(2_000)), 0);
        assert!(!buckets.take_many(&a, 30, 10, at(2_500)));
        assert_eq!(count_admitted(&mut buckets, &a, at(2_500)), 5, "what was refused cost nothing");
    }

    #[test]
    fn full_buckets_are_dropped_when_too_many_orgs_are_tracked() {
        let mut buckets = Buckets::default();
        for n in 0..ORGS_MAX {
            assert!(buckets.take(&org(&format!("o{n}")), 1, Duration::ZERO));
        }
        assert!(!buckets.take(&org("one-more"), 1, Duration::ZERO));
        assert!(buckets.take(&org("one-more"), 1, Duration::from_secs(2)));
        assert_eq!(buckets.0.len(), 1);
    }

    #[test]
    fn admitted_writes_count_until_the_next_measurement() {
        let (mut usage, a) = (Usage::default(), org("a"));
        let at = Duration::from_millis;
        assert_eq!(usage.of(&a, at(0)), None);
        usage.found(&a, 100, at(0));
        usage.add(&a, 7);
        assert_eq!(usage.of(&a, at(900)), Some(107));
        // The measurement is now too old. The first caller is told to measure again, and later ones get the old figure meanwhile.
        assert_eq!(usage.of(&a, at(1100)), None);
        assert_eq!(usage.of(&a, at(1200)), Some(107), "one caller measures again, and the others use the old figure");
        usage.found(&a, 50, at(1100));
        assert_eq!(usage.of(&a, at(1300)), Some(50));
    }
}
