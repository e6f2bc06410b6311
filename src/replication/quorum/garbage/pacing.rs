//! Throttles this node's writers of a shard to the pace at which other nodes delete its garbage. An observer deletes
//! none itself.

use std::time::Duration;

use crate::store::{Shard, Throttle};

const GRANT_EVERY: Duration = Duration::from_millis(20);
/// After this many grants the backlog is measured again.
const GRANTS: usize = 10;

/// The kind of rows whose deletions are counted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DeletedRows {
    Pages,
    Keys,
}

/// For a moment, grants throttled writers credit for each deletion that arrives from other nodes, as if it freed `bytes_each`.
pub(super) async fn credit_remote_deletions(copy: &Shard, throttle: &Throttle, rows: DeletedRows, bytes_each: u64) {
    let of_pages = rows == DeletedRows::Pages;
    let mut seen = copy.deletions(of_pages);
    for _ in 0..GRANTS {
        tokio::time::sleep(GRANT_EVERY).await;
        let before = std::mem::replace(&mut seen, copy.deletions(of_pages));
        // Grant less than was freed, so that the backlog shrinks.
        throttle.grant((seen - before) * bytes_each * 3 / 4);
    }
}
