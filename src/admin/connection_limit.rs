//! The connection slots of the admin port. A new connection always gets one, if necessary by evicting an idle connection.
//!
//! Probes must get through however many clients there are. If the newest connection were refused, any client could keep probes out by
//! opening connections and sending nothing. So when all slots are taken, the oldest connection that never sent a request is evicted. If
//! there is none, the connection whose last request is oldest is evicted.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// All connection slots.
#[derive(Debug)]
pub(super) struct ConnectionLimit {
    max: usize,
    taken: Mutex<OpenConnections>,
}

#[derive(Debug, Default)]
struct OpenConnections {
    /// A logical clock that orders connections by their last activity.
    events: u64,
    by_id: HashMap<u64, ConnectionUse>,
}

#[derive(Debug)]
struct ConnectionUse {
    /// Whether the connection has sent a request.
    has_sent_request: bool,
    /// The logical time of its last request, or of its arrival.
    last: u64,
    evict: CancellationToken,
}

/// One connection's slot, released when dropped.
#[derive(Debug)]
pub(super) struct ConnectionPermit {
    limit: Arc<ConnectionLimit>,
    id: u64,
    evict: CancellationToken,
}

impl ConnectionLimit {
    pub(super) fn new(max: usize) -> Arc<Self> {
        Arc::new(Self { max, taken: Mutex::default() })
    }

    /// Takes a slot. If none is free, takes that of another connection, which is told to close.
    pub(super) fn take(self: &Arc<Self>) -> ConnectionPermit {
        let mut taken = self.taken.lock();
        if taken.by_id.len() >= self.max {
            let victim =
                taken.by_id.iter().min_by_key(|(_, usage)| (usage.has_sent_request, usage.last)).map(|(id, _)| *id);
            if let Some(usage) = victim.and_then(|id| taken.by_id.remove(&id)) {
                usage.evict.cancel();
            }
        }
        taken.events += 1;
        let (id, evict) = (taken.events, CancellationToken::new());
        taken.by_id.insert(id, ConnectionUse { has_sent_request: false, last: id, evict: evict.clone() });
        ConnectionPermit { limit: Arc::clone(self), id, evict }
    }
}

impl ConnectionPermit {
    /// Records that the connection has sent a request.
    pub(super) fn record_request(&self) {
        let mut taken = self.limit.taken.lock();
        taken.events += 1;
        let now = taken.events;
        if let Some(usage) = taken.by_id.get_mut(&self.id) {
            (usage.has_sent_request, usage.last) = (true, now);
        }
    }

    /// Completes when this connection is evicted.
    pub(super) async fn evicted(&self) {
        self.evict.cancelled().await;
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.limit.taken.lock().by_id.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_without_a_request_are_evicted_first_then_the_longest_idle() {
        let limit = ConnectionLimit::new(3);
        let (a, b, c) = (limit.take(), limit.take(), limit.take());
        a.record_request();
        let has_to_leave = |permit: &ConnectionPermit| permit.evict.is_cancelled();
        let d = limit.take();
        assert_eq!([&a, &b, &c].map(has_to_leave), [false, true, false], "b is the oldest that said nothing");
        [&c, &d, &a].into_iter().for_each(ConnectionPermit::record_request);
        let e = limit.take();
        assert_eq!([&a, &c, &d].map(has_to_leave), [false, true, false], "c asked before the others");
        drop(d);
        let _f = limit.take();
        assert!(!has_to_leave(&a) && !has_to_leave(&e), "there was a free place");
        drop((b, c));
        assert_eq!(limit.taken.lock().by_id.len(), 3);
    }
}
