//! Claims: an acceptor reserves keys for one round that runs a large transaction or completes a heavy or contested bundle, and
//! refuses other rounds on those keys meanwhile.
//!
//! A heavy bundle takes seconds to send, and a Prepare a millisecond. Without claims, each client that waits for one of the keys
//! would outbid the round that is about to free it. A claim only makes an acceptor refuse, which is always safe.
//!
//! A bundle is *heavy* from 1 MiB on (`heavy.rs`). A round claims its keys by using a ballot of the kind `RoundKind::Claim`. Each of its
//! *steps*, such as the Prepare and the Accept, renews the claim.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::Bundle;
use super::heavy::{processing_time, slowest_transfer, transfer_time};
use crate::clock::nanos;
use crate::types::{Ballot, Key, RoundKind, ShardId};

/// The most claims at a time. Further rounds run without a claim.
const CLAIMS_MAX: usize = 256;
/// How long after its next step was due a claim still counts as active.
const ACTIVE_FOR: Duration = Duration::from_secs(2);
/// Rivals back off by the time of a Prepare, which syncs nothing. On slow disks they would outbid each other's Accept and Learn for ever.
const CONTESTED_AFTER: Duration = Duration::from_secs(1);

/// Whether a round long after its first has taken up this unsettled bundle, and has not completed it either.
pub(super) fn is_contested(bundle: &Bundle) -> bool {
    bundle.ballot.nanos().saturating_sub(bundle.id.nanos()) >= nanos(CONTESTED_AFTER)
}

#[derive(Debug)]
struct Claim {
    shard: ShardId,
    /// Sorted.
    keys: Vec<Key>,
    /// Until then this node delays its own claims on these keys.
    active_until: Duration,
    /// When the claim expires, and other rounds are no longer refused.
    expires_at: Duration,
}

impl Claim {
    fn overlaps(&self, shard: &ShardId, keys: &[Key]) -> bool {
        let (few, many) = if keys.len() < self.keys.len() { (keys, &*self.keys) } else { (&*self.keys, keys) };
        self.shard == *shard && few.iter().any(|key| many.binary_search(key).is_ok())
    }
}

/// The claims on one acceptor, by the ballots of their rounds.
#[derive(Debug, Default)]
pub struct Claims {
    held: BTreeMap<Ballot, Claim>,
    /// The claims that were released last. A release may overtake the long Prepare that makes the claim.
    released: VecDeque<Ballot>,
}

impl Claims {
    /// Whether a Prepare of `ballot` has to be refused, because another round has claimed one of its keys. Every ballot includes its
    /// proposer's *slot*, the node's number in the cluster. If two nodes claim a key, the lower slot wins on every acceptor.
    pub fn should_refuse(&self, shard: &ShardId, keys: &[Key], ballot: Ballot) -> bool {
        let outranks = |held: &Ballot| ballot.kind() == RoundKind::Claim && ballot.slot() <= held.slot();
        self.held.iter().any(|(held, claim)| !outranks(held) && claim.overlaps(shard, keys))
    }

    /// Whether this node should delay its own claim. Otherwise the lowest slot would interrupt every large round of the other nodes.
    pub fn should_defer(&self, now: Duration, shard: &ShardId, keys: &[Key], own: Ballot) -> bool {
        own.kind() == RoundKind::Claim && self.active_on(now, shard, keys).any(|held| held.slot() != own.slot())
    }

    /// The rounds that claim one of these keys, and whose next step is not overdue.
    pub fn active_on(&self, now: Duration, shard: &ShardId, keys: &[Key]) -> impl Iterator<Item = Ballot> {
        let active = self.held.iter().filter(move |(_, claim)| now < claim.active_until && claim.overlaps(shard, keys));
        active.map(|(held, _)| *held)
    }

    /// Takes or renews the claim of the round `ballot`, after a step that carries this many bytes. The driver calls this for a Prepare
    /// that was promised or merely outbid, and for every step of a round that already holds its claim.
    pub fn on_step(&mut self, now: Duration, shard: &ShardId, keys: Vec<Key>, ballot: Ballot, bytes: usize) {
        if ballot.kind() != RoundKind::Claim || self.released.contains(&ballot) {
            return;
        }
        // The claim replaces all earlier ones that share a key with it.
        self.held.retain(|_, claim| !claim.overlaps(shard, &keys));
        if self.held.len() < CLAIMS_MAX {
            let (active_until, expires_at) = (
                now + transfer_time(bytes) + processing_time(keys.len(), bytes) + ACTIVE_FOR,
                now + slowest_transfer(bytes),
            );
            self.held.insert(ballot, Claim { shard: shard.clone(), keys, active_until, expires_at });
        }
    }

    pub fn is_held_by(&self, ballot: Ballot) -> bool {
        self.held.contains_key(&ballot)
    }

    pub fn release(&mut self, ballot: Ballot) {
        if ballot.kind() == RoundKind::Claim {
            self.held.remove(&ballot);
            self.released.truncate(CLAIMS_MAX - 1);
            self.released.push_front(ballot);
        }
    }

    /// Ends the claims that have timed out, or whose node is unreachable.
    pub fn expire(&mut self, now: Duration, is_reachable: impl Fn(usize) -> bool) {
        self.held.retain(|ballot, claim| now < claim.expires_at && is_reachable(ballot.slot().replica()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::HybridClock;
    use crate::types::Slot;

    fn ballot(kind: RoundKind, slot: u16) -> Ballot {
        HybridClock::new(Slot::new(slot).unwrap(), Duration::MAX, Ballot::ZERO).issue_for(kind, 1 << 40)
    }

    #[test]
    fn a_node_defers_to_an_active_claim_and_a_released_claim_is_not_renewed() {
        let (shard, keys) = (ShardId::parse("", "s").unwrap(), [Key::parse("k").unwrap()]);
        let (mut claims, [own, other]) = (Claims::default(), [0, 1].map(|slot| ballot(RoundKind::Claim, slot)));
        // Another node claims the key. This node defers at first, but no longer once `ACTIVE_FOR` has passed.
        claims.on_step(Duration::ZERO, &shard, keys.to_vec(), other, 0);
        assert!(
            claims.should_defer(Duration::ZERO, &shard, &keys, own)
                && !claims.should_defer(ACTIVE_FOR, &shard, &keys, own)
        );
        // A step that arrives after the release does not bring the claim back.
        claims.release(other);
        claims.on_step(Duration::ZERO, &shard, keys.to_vec(), other, 0);
        assert!(!claims.is_held_by(other));
    }

    #[test]
    fn a_claim_yields_only_to_a_claim_of_no_higher_slot_and_expires() {
        let shard = ShardId::parse("", "s").unwrap();
        let keys = |names: &[&str]| names.iter().map(|name| Key::parse(name).unwrap()).collect::<Vec<_>>();
        // The claims after a round of this kind, from slot 1, has sent 40 MiB for the keys k and l.
        let after = |kind| {
            let mut claims = Claims::default();
            claims.on_step(Duration::ZERO, &shard, keys(&["k", "l"]), ballot(kind, 1), 40 << 20);
            claims
        };
        let refuses =
            |claims: &Claims, key, kind, slot| claims.should_refuse(&shard, &keys(&[key]), ballot(kind, slot));
        // An ordinary bundle claims nothing. A claim refuses ordinary rounds of any slot, but only on its own keys.
        assert!(!refuses(&after(RoundKind::Bundle), "k", RoundKind::Single, 0));
        let claims = after(RoundKind::Claim);
        assert!(refuses(&claims, "k", RoundKind::Single, 0) && refuses(&claims, "l", RoundKind::Bundle, 1));
        assert!(!refuses(&claims, "m", RoundKind::Single, 0));
        // Of rival claims, only the one from a slot above 1 is refused.
        assert_eq!([0, 1, 2].map(|slot| refuses(&claims, "k", RoundKind::Claim, slot)), [false, false, true]);
        // Each case: the time that has passed, whether the claiming node is reachable, and whether the claim still holds.
        for (seconds, is_reachable, holds) in [(1, true, true), (1, false, false), (60, true, false)] {
            let mut claims = after(RoundKind::Claim);
            claims.expire(Duration::from_secs(seconds), |_| is_reachable);
            assert_eq!(refuses(&claims, "k", RoundKind::Single, 0), holds);
        }
    }
}
