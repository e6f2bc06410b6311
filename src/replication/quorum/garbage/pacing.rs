//! Throttles this node's writers of a shard to the pace at which other nodes delete its garbage. An observer deletes
//! none itself.

use std::time::Duration;

use crate::store::{Shard, Throttle};

const GRANT_EVERY: Duration = Duration::from_millis(20);
/// After this many grants the backlog is measured again.
const GRANTS: usize = 10;

/// For a moment, grants credit for each deletion that this copy hears of, as if it freed `bytes_each`.
/// It counts deletions of pages if `of_pages`, and of ordinary keys otherwise.
pub(super) async fn follow_deletions(copy: &Shard, throttle: &Throttle, of_pages: bool, bytes_each: u64) {
    let mut seen = copy.deletions(of_pages);
    for _ in 0..GRANTS {
        tokio::time::sleep(GRANT_EVERY).await;
        let before = std::mem::replace(&mut seen, copy.deletions(of_pages));
        // Grant less than was freed, so that the backlog shrinks.
        throttle.grant((seen - before) * bytes_each * 3 / 4);
    }
}
