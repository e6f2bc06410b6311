//! The acceptor's promises, which are kept in memory only. If there are too many, the older ones are dropped, and the *promise floor* is
//! raised to cover them: every ballot up to it is refused, for all keys (rule 2 of docs/protocol.md).
//!
//! A key may have a *pending* record: one that is accepted or chosen here, and is not yet a row. The promise of such a key is never
//! dropped, and does not count toward the limit.

use std::time::Duration;

use super::Acceptor;
use crate::clock::Now;
use crate::replication::register::bundles::LEGACY_ROUND_KEYS_MAX;
use crate::replication::register::message::Address;
use crate::replication::register::rules::BrokenRule;
use crate::types::Ballot;

/// A round over more keys than this raises the limit on promises for a while. A few such rounds would exceed the usual limit, and would
/// keep raising the floor above each other's ballots.
const MANY_KEYS: usize = LEGACY_ROUND_KEYS_MAX;
/// The factor by which such a round raises the limit.
const RAISED_LIMIT_FACTOR: usize = 4;
/// How long the limit stays raised. `on_slow_tick` lowers it again.
const RAISED_LIMIT_DURATION: Duration = Duration::from_secs(60);

impl Acceptor {
    pub(super) fn promise(&mut self, address: &Address, ballot: Ballot) -> Result<(), BrokenRule> {
        self.record_promise(address, ballot)?;
        self.enforce_promise_limit();
        Ok(())
    }

    /// Promises all keys, and drops no old promise in between: that could raise the floor above `ballot`.
    pub(in crate::replication::register) fn promise_all(
        &mut self,
        now: Now,
        addresses: &[Address],
        ballot: Ballot,
    ) -> Result<(), BrokenRule> {
        if addresses.len() > MANY_KEYS {
            self.promise_limit_raised_until = Some(now.monotonic + RAISED_LIMIT_DURATION);
        }
        addresses.iter().try_for_each(|address| self.record_promise(address, ballot))?;
        self.enforce_promise_limit();
        Ok(())
    }

    /// Records one promise, without enforcing the limit. A ballot at or below the promise floor breaks the rule.
    fn record_promise(&mut self, address: &Address, ballot: Ballot) -> Result<(), BrokenRule> {
        if ballot <= self.promise_floor {
            return Err(BrokenRule::BelowFloor { address: address.clone(), ballot, floor: self.promise_floor });
        }
        let state = self.keys.entry(address.clone()).or_default();
        state.promised = state.promised.max(ballot);
        Ok(())
    }

    /// The most promises to keep. The raised limit also allows for the keys that unfinished transactions hold (their write intents).
    fn promise_limit(&self) -> usize {
        let usual = self.config.promises_max;
        if self.promise_limit_raised_until.is_none() {
            return usual;
        }
        usual.saturating_mul(RAISED_LIMIT_FACTOR).saturating_add(self.bundles.intent_count())
    }

    /// Drops the older half of the promises if there are too many.
    fn enforce_promise_limit(&mut self) {
        let droppable_count = self.keys.len() - self.pending_record_count;
        if droppable_count <= self.promise_limit() {
            return;
        }
        // Take the median of the droppable promises only, so that half of them go however many records are pending.
        let droppable = self.keys.values().filter(|state| state.pending.is_none());
        let mut ballots: Vec<Ballot> = droppable.map(|state| state.promised).collect();
        let middle = ballots.len() / 2;
        let (_, median, _) = ballots.select_nth_unstable(middle);
        self.forget_promises(*median);
    }

    /// Drops promises and raises the floor to cover them, so that they are still honoured.
    pub(in crate::replication::register) fn forget_promises(&mut self, upto: Ballot) {
        self.promise_floor = self.promise_floor.max(upto);
        self.keys.retain(|_, state| state.pending.is_some() || state.promised > upto);
    }
}
