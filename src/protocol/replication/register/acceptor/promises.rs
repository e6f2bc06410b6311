//! The acceptor's promises, which are kept in memory only. If there are too many, the older ones are dropped, and the *promise floor* is
//! raised to cover them: every ballot up to it is refused, for all keys (rule 2 of docs/protocol.md).
//!
//! A key is *pending* while it has an accepted record that is not committed yet. Its promise is never dropped, and does not count
//! toward the limit.

use std::time::Duration;

use super::Acceptor;
use crate::clock::Now;
use crate::replication::register::bundles::NARROW_KEYS_MAX;
use crate::replication::register::message::Address;
use crate::replication::register::rules::BrokenRule;
use crate::types::Ballot;

/// The factor by which the limit on promises grows after a wide round (one over very many keys), and for how long. A few such rounds would
/// exceed the usual limit, and would keep raising the floor above each other's ballots.
const WIDE_LIMIT_FACTOR: usize = 4;
const WIDE_LIMIT_DURATION: Duration = Duration::from_secs(60);

impl Acceptor {
    pub(super) fn promise(&mut self, address: &Address, ballot: Ballot) -> Result<(), BrokenRule> {
        self.note_promise(address, ballot)?;
        self.bound_promises();
        Ok(())
    }

    /// Promises all keys, and drops no old promise in between: that could raise the floor above `ballot`.
    pub(in crate::replication::register) fn promise_all(
        &mut self,
        now: Now,
        addresses: &[Address],
        ballot: Ballot,
    ) -> Result<(), BrokenRule> {
        if addresses.len() > NARROW_KEYS_MAX {
            self.wide_until = Some(now.monotonic + WIDE_LIMIT_DURATION);
        }
        addresses.iter().try_for_each(|address| self.note_promise(address, ballot))?;
        self.bound_promises();
        Ok(())
    }

    /// Records one promise, without enforcing the limit. A ballot at or below the promise floor breaks the rule.
    fn note_promise(&mut self, address: &Address, ballot: Ballot) -> Result<(), BrokenRule> {
        if ballot <= self.floor {
            return Err(BrokenRule::BelowFloor { address: address.clone(), ballot, floor: self.floor });
        }
        let state = self.keys.entry(address.clone()).or_default();
        state.promised = state.promised.max(ballot);
        Ok(())
    }

    /// Drops the older half of the promises if there are too many.
    fn bound_promises(&mut self) {
        let usual = self.config.promises_max;
        // After a wide round the limit is higher, and also allows for the keys of unsettled bundles.
        let capacity = self
            .wide_until
            .map_or(usual, |_| usual.saturating_mul(WIDE_LIMIT_FACTOR).saturating_add(self.bundles.intent_count()));
        if self.keys.len() - self.pending > capacity {
            // The median of the promises that can be dropped. With very many pending votes, the median of all keys might drop
            // nothing, and every call would scan all keys again.
            let idle = self.keys.values().filter(|state| state.pending.is_none());
            let mut promised: Vec<Ballot> = idle.map(|state| state.promised).collect();
            let half = promised.len() / 2;
            let (_, upto, _) = promised.select_nth_unstable(half);
            self.forget_promises(*upto);
        }
    }

    /// Drops promises and raises the floor to cover them, so that they are still honoured.
    pub(in crate::replication::register) fn forget_promises(&mut self, upto: Ballot) {
        self.floor = self.floor.max(upto);
        self.keys.retain(|_, state| state.pending.is_some() || state.promised > upto);
    }
}
