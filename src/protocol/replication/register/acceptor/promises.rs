//! Promises in memory, and forgetting the older ones where they are too many (rule 2).

use std::time::Duration;

use super::Acceptor;
use crate::clock::Now;
use crate::replication::register::bundles::NARROW_KEYS_MAX;
use crate::replication::register::message::Address;
use crate::replication::register::rules::BrokenRule;
use crate::types::Ballot;

/// How many times as many promises are kept after a wide round, and for how long. A few such rounds would fill the usual room, and
/// raise the floor over each other again and again.
const WIDE_TIMES: usize = 4;
const WIDE_FOR: Duration = Duration::from_secs(60);

impl Acceptor {
    pub(super) fn promise(&mut self, address: &Address, ballot: Ballot) -> Result<(), BrokenRule> {
        self.note_promise(address, ballot)?;
        self.bound_promises();
        Ok(())
    }

    /// Forgets none between two of the keys: that may raise the floor over `ballot`.
    pub(in crate::replication::register) fn promise_all(
        &mut self,
        now: Now,
        addresses: &[Address],
        ballot: Ballot,
    ) -> Result<(), BrokenRule> {
        if addresses.len() > NARROW_KEYS_MAX {
            self.wide_until = Some(now.monotonic + WIDE_FOR);
        }
        addresses.iter().try_for_each(|address| self.note_promise(address, ballot))?;
        self.bound_promises();
        Ok(())
    }

    fn note_promise(&mut self, address: &Address, ballot: Ballot) -> Result<(), BrokenRule> {
        if ballot <= self.floor {
            return Err(BrokenRule::BelowFloor { address: address.clone(), ballot, floor: self.floor });
        }
        let state = self.keys.entry(address.clone()).or_default();
        state.promised = state.promised.max(ballot);
        Ok(())
    }

    fn bound_promises(&mut self) {
        let usual = self.config.promises_max;
        let room = self
            .wide_until
            .map_or(usual, |_| usual.saturating_mul(WIDE_TIMES).saturating_add(self.bundles.covered_keys()));
        if self.keys.len() - self.pending > room {
            // Of those alone that can be forgotten: beside very many votes, none might be old enough, and all be looked at each time.
            let idle = self.keys.values().filter(|state| state.pending.is_none());
            let mut promised: Vec<Ballot> = idle.map(|state| state.promised).collect();
            let half = promised.len() / 2;
            let (_, upto, _) = promised.select_nth_unstable(half);
            self.forget_promises(*upto);
        }
    }

    /// Forgetting promises raises the floor to them, so that they stay kept.
    pub(in crate::replication::register) fn forget_promises(&mut self, upto: Ballot) {
        self.floor = self.floor.max(upto);
        self.keys.retain(|_, state| state.pending.is_some() || state.promised > upto);
    }
}
