//! Votes that this node gave and has heard nothing of since: it completes them itself (rule 7).

use std::time::Duration;

use super::Core;
use crate::clock::Now;
use crate::replication::register::OpId;
use crate::store::update::Update;

/// Records completed in the background at once.
const SETTLE_AT_ONCE: usize = 256;
/// The same of bundles, which are larger.
const BUNDLES_AT_ONCE: usize = 64;
/// How old a record gets before this node asks what became of it.
const STALE_AFTER: Duration = Duration::from_secs(1);
/// How long one background completion may take.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(2);

impl Core {
    pub(super) fn settle_stale(&mut self, now: Now) {
        let reachable = self.reachable();
        self.claims.expire(now.monotonic, |slot| reachable.contains(&slot));
        if self.barred.is_some() || self.me.is_none() {
            return;
        }
        // What a restart left open is asked about at once: local reads of those keys wait for it.
        let (before, deadline) = (now.monotonic.saturating_sub(STALE_AFTER), now.monotonic + SETTLE_TIMEOUT);
        for (address, ballot) in self.acceptor.stale(before, SETTLE_AT_ONCE) {
            if self.acceptor.has_lost(&address.shard) {
                continue;
            }
            self.next_op += 1;
            let id = OpId(self.next_op);
            match self.better_home(now, &address, true) {
                // Nobody here takes part in rounds of this time. What others choose above the vote settles it.
                Some(home) => self.forward(now, home, address, id, Update::read_above(ballot), SETTLE_TIMEOUT),
                None => self.proposer.settle(address, id, deadline),
            }
        }
        for (shard, keys) in self.acceptor.stale_bundles(before, BUNDLES_AT_ONCE) {
            if self.acceptor.has_lost(&shard) {
                continue;
            }
            self.proposer.settle_bundles(now, &shard, keys, true, deadline);
        }
    }
}
