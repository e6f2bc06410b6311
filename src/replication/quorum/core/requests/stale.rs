//! Votes that this node gave and has heard nothing of since: it completes them itself (rule 7).

use std::time::Duration;

use super::{Members, Requests, Rounds};
use crate::clock::Now;
use crate::store::update::Update;

/// Records completed in the background at once.
const SETTLE_AT_ONCE: usize = 256;
/// How old a record gets before this node asks what became of it.
const STALE_AFTER: Duration = Duration::from_secs(1);
/// How long one background completion may take.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(2);

impl Requests {
    pub(crate) fn settle_stale(&mut self, now: Now, members: &mut Members, rounds: &mut Rounds) {
        if members.active_slot().is_none() {
            return;
        }
        // What a restart left open is asked about at once: local reads of those keys wait for it.
        let (before, deadline) = (now.monotonic.saturating_sub(STALE_AFTER), now.monotonic + SETTLE_TIMEOUT);
        for (address, ballot) in rounds.stale(before, SETTLE_AT_ONCE) {
            if rounds.acceptor().has_lost(&address.shard) {
                continue;
            }
            let id = self.next_op();
            match self.better_home(now, &address, true, members, rounds) {
                // This node takes no part in rounds of this time. What others choose above the vote settles it.
                Some(home) => {
                    let message = self.forward(home, address, id, Update::read_above(ballot), SETTLE_TIMEOUT);
                    members.send(now, home, message);
                }
                None => rounds.complete(address, id, deadline),
            }
        }
        rounds.complete_bundles(now, before, deadline);
    }
}
