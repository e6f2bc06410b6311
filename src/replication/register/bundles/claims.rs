//! Keys that an acceptor keeps other rounds away from, while one round completes a heavy bundle on them.
//!
//! A heavy bundle travels for seconds, and a Prepare for a millisecond. Left alone, each client that waits for one of its keys would
//! outbid the round that is about to free it. A claim only makes an acceptor refuse, which is always safe.

use std::collections::BTreeMap;
use std::time::Duration;

use super::heavy::longest_journey;
use crate::types::{Ballot, Key, RoundKind, ShardId};

/// Claims at once. Further rounds go without one.
const CLAIMS_MAX: usize = 256;

#[derive(Debug)]
struct Claim {
    shard: ShardId,
    /// In order.
    keys: Vec<Key>,
    until: Duration,
}

impl Claim {
    fn has_any(&self, shard: &ShardId, keys: &[Key]) -> bool {
        self.shard == *shard && keys.iter().any(|key| self.keys.binary_search(key).is_ok())
    }
}

/// The claims on one acceptor, by their rounds.
#[derive(Debug, Default)]
pub(in crate::replication) struct Claims(BTreeMap<Ballot, Claim>);

impl Claims {
    /// Whether a Prepare of `ballot` has to be refused. Of two nodes that claim a key, the lower slot gets it on every acceptor.
    pub(in crate::replication) fn refuse(&self, shard: &ShardId, keys: &[Key], ballot: Ballot) -> bool {
        let outranks = |held: &Ballot| ballot.kind() == RoundKind::Claim && ballot.slot() <= held.slot();
        self.0.iter().any(|(held, claim)| !outranks(held) && claim.has_any(shard, keys))
    }

    /// The acceptor went along with a step of the round `ballot`, in which so many bytes travel.
    pub(in crate::replication) fn on_step(
        &mut self,
        now: Duration,
        shard: &ShardId,
        keys: Vec<Key>,
        ballot: Ballot,
        bytes: usize,
    ) {
        if ballot.kind() != RoundKind::Claim {
            return;
        }
        self.0.retain(|_, claim| !claim.has_any(shard, &keys));
        if self.0.len() < CLAIMS_MAX {
            self.0.insert(ballot, Claim { shard: shard.clone(), keys, until: now + longest_journey(bytes) });
        }
    }

    pub(in crate::replication) fn is_held_by(&self, ballot: Ballot) -> bool {
        self.0.contains_key(&ballot)
    }

    pub(in crate::replication) fn release(&mut self, ballot: Ballot) {
        self.0.remove(&ballot);
    }

    /// Ends the claims whose time is over, or whose node is out of reach.
    pub(in crate::replication) fn expire(&mut self, now: Duration, is_in_reach: impl Fn(usize) -> bool) {
        self.0.retain(|ballot, claim| now < claim.until && is_in_reach(ballot.slot().replica()));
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
    fn a_claim_yields_to_a_better_one_alone_and_ends_in_any_case() {
        let shard = ShardId::parse("", "s").unwrap();
        let keys = |names: &[&str]| names.iter().map(|name| Key::parse(name).unwrap()).collect::<Vec<_>>();
        let after = |kind| {
            let mut claims = Claims::default();
            claims.on_step(Duration::ZERO, &shard, keys(&["k", "l"]), ballot(kind, 1), 40 << 20);
            claims
        };
        let refuses = |claims: &Claims, key, kind, slot| claims.refuse(&shard, &keys(&[key]), ballot(kind, slot));
        assert!(!refuses(&after(RoundKind::Bundle), "k", RoundKind::Single, 0));
        let claims = after(RoundKind::Claim);
        assert!(refuses(&claims, "k", RoundKind::Single, 0) && refuses(&claims, "l", RoundKind::Bundle, 1));
        assert!(!refuses(&claims, "m", RoundKind::Single, 0));
        assert_eq!([0, 1, 2].map(|slot| refuses(&claims, "k", RoundKind::Claim, slot)), [false, false, true]);
        for (seconds, is_in_reach, holds) in [(1, true, true), (1, false, false), (60, true, false)] {
            let mut claims = after(RoundKind::Claim);
            claims.expire(Duration::from_secs(seconds), |_| is_in_reach);
            assert_eq!(refuses(&claims, "k", RoundKind::Single, 0), holds);
        }
    }
}
