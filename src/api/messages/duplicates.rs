//! Deduplicates published messages that arrive by several paths, so that each is delivered once and in order. Pure.
//!
//! Each path keeps the order of an org's messages. So a message is new if its number is the highest so far.
//!
//! A *path* is the peer that a copy arrives from: the publishing node itself, or a voter that forwards. Every voter forwards, so a
//! node gets several copies.
//!
//! A peer's messages arrive on one *stream* (`relay.rs`). A path that is new, or has a new stream, may begin in mid-sequence. Delivering
//! its message 9 while 7 and 8 are in transit on an older path would make those two look like duplicates. So a copy from such a
//! path is dropped as long as another path works, because that path will bring the same message in order. If it fails first, the
//! filter reports the loss.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::{KeyMap, NodeId, Org};

/// How long a path counts as working after its last message. On each of its two hops, the next message may be held for up to `WAIT_MAX`,
/// until the writes that preceded it have arrived.
const PATH_ACTIVE_FOR: Duration = super::causality::WAIT_MAX.saturating_mul(2);
/// No copy of a message arrives this much later than another.
const REMEMBERED_FOR: Duration = Duration::from_secs(600);
/// The most pairs of publishing node and org that are tracked. Beyond it, the half that has been silent longest is dropped.
const SOURCES_MAX: usize = 32_768;
/// In place of a stream's id, in the direct copies that a voter sends to all other voters.
pub(super) const TO_ALL_VOTERS: u32 = u32::MAX;

/// Identifies a message across its copies.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct MessageId {
    /// A random id of the publishing node's process.
    pub(super) origin: u64,
    /// Rises with each message of that process.
    pub(super) number: u64,
    /// The id of the stream on which a voter received the message. Messages may be lost between two streams.
    /// A direct copy has 0 or [`TO_ALL_VOTERS`].
    #[serde(rename = "call")]
    pub(super) stream_id: u32,
}

impl MessageId {
    /// Whether this copy comes straight from the publishing node, and not through a voter.
    pub(super) fn is_direct(self) -> bool {
        matches!(self.stream_id, 0 | TO_ALL_VOTERS)
    }

    /// The id of the copy that a voter forwards, after it has received the message on this stream.
    pub(super) fn forwarded_via(self, stream_id: u32) -> Self {
        Self { stream_id, ..self }
    }
}

#[derive(Debug)]
struct MessagePath {
    peer: NodeId,
    stream_id: u32,
    /// The number of its last message, and when that came.
    last: u64,
    at: Duration,
}

/// The state for one publishing process and org.
#[derive(Debug, Default)]
struct MessageSource {
    /// The number of the last message that was delivered.
    delivered: u64,
    /// When the last copy of any message arrived.
    at: Duration,
    paths: Vec<MessagePath>,
}

#[derive(Debug, Default)]
pub(super) struct DuplicateFilter {
    sources: KeyMap<(u64, Org), MessageSource>,
    /// When silent sources were last dropped.
    swept: Duration,
    has_lost: bool,
}

impl DuplicateFilter {
    /// Whether to deliver a message that has come from `peer`.
    pub(super) fn is_new(&mut self, now: Duration, peer: &NodeId, id: MessageId, org: &Org) -> bool {
        self.sweep(now);
        let MessageSource { delivered, at, paths } = self.sources.entry((id.origin, org.clone())).or_default();
        // Take out this peer's previous entry, so that `paths` holds only the other paths.
        let before = paths.iter().position(|path| path.peer == *peer).map(|index| paths.swap_remove(index));
        // A path is in sync if it has brought nothing beyond what was delivered, so that its next message leaves no gap.
        let is_in_sync = |path: &MessagePath| path.last <= *delivered;
        // A new path lacks the earlier messages, which may still be in transit on another path.
        // So drop the copy if it does not continue an in-sync path, and another in-sync path was active recently.
        let continues =
            before.as_ref().is_some_and(|path| (id.is_direct() || path.stream_id == id.stream_id) && is_in_sync(path));
        let leaves_gap = !continues && paths.iter().any(|other| is_in_sync(other) && now < other.at + PATH_ACTIVE_FOR);
        let is_new = id.number > *delivered && !leaves_gap;
        self.has_lost |= is_new && !continues && !before.iter().chain(paths.iter()).all(is_in_sync);
        paths.push(MessagePath { peer: peer.clone(), stream_id: id.stream_id, last: id.number, at: now });
        (*delivered, *at) = (if is_new { id.number } else { *delivered }, now);
        is_new
    }

    /// Drops the paths through `peer`, whose stream has ended.
    pub(super) fn end_paths(&mut self, peer: &NodeId) {
        for MessageSource { delivered, paths, .. } in self.sources.values_mut() {
            paths.retain(|path| path.peer != *peer);
            if paths.iter().all(|path| path.last > *delivered) {
                self.has_lost |= !paths.is_empty();
                paths.clear();
            }
        }
    }

    /// Whether, since the last call, a path has failed that was to bring the message of a dropped copy.
    pub(super) fn take_loss(&mut self) -> bool {
        std::mem::take(&mut self.has_lost)
    }

    /// Drops the sources that have long been silent, or the older half if there are too many.
    fn sweep(&mut self, now: Duration) {
        let silent_since = if self.sources.len() >= SOURCES_MAX {
            let mut times: Vec<_> = self.sources.values().map(|source| source.at).collect();
            *times.select_nth_unstable(SOURCES_MAX / 2).1
        } else if now >= self.swept + REMEMBERED_FOR {
            now - REMEMBERED_FOR
        } else {
            return;
        };
        self.sources.retain(|_, source| source.at > silent_since);
        self.swept = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `paths` lists the message numbers that each of two paths brings. Returns the numbers that are delivered, for every interleaving of
    /// the two lists that begins with path 0.
    fn deliveries(paths: [&[u64]; 2]) -> impl Iterator<Item = Vec<u64>> {
        let steps = paths[0].len() + paths[1].len();
        // Bit n of `order` names the path of the nth arrival.
        let is_possible = move |order: &u32| order & 1 == 0 && order.count_ones() as usize == paths[1].len();
        (0..1 << steps).filter(is_possible).map(move |order| {
            let (mut filter, mut left) = (DuplicateFilter::default(), paths.map(<[u64]>::iter));
            let arrive = |step| {
                let path = (order >> step & 1) as usize;
                let (peer, number) = (NodeId::parse(["a", "b"][path]).unwrap(), *left[path].next().unwrap());
                let id = MessageId { origin: 0, number, stream_id: 1 };
                filter.is_new(Duration::ZERO, &peer, id, &Org::parse("acme").unwrap()).then_some(number)
            };
            (0..steps).filter_map(arrive).collect()
        })
    }

    #[test]
    fn all_come_once_and_in_order_if_one_path_brings_all() {
        const ALL: [u64; 6] = [2, 3, 5, 6, 9, 10];
        for cut in 1..=ALL.len() {
            // The other path either ends early, having brought `ends`, or begins late, and brings `begins`.
            let (ends, begins) = ALL.split_at(cut);
            for paths in [[&ALL[..], ends], [ends, &ALL], [&ALL, begins]] {
                deliveries(paths).for_each(|delivered| assert_eq!(delivered, ALL, "{paths:?}"));
            }
        }
    }

    #[test]
    fn a_new_path_takes_over_from_one_that_has_ended_or_is_silent() {
        let ([a, b], org) = (["a", "b"].map(|name| NodeId::parse(name).unwrap()), Org::parse("acme").unwrap());
        let (mut filter, id) = (DuplicateFilter::default(), |number| MessageId { origin: 0, number, stream_id: 1 });
        assert!(filter.is_new(Duration::ZERO, &a, id(1), &org) && filter.is_new(PATH_ACTIVE_FOR, &b, id(5), &org));
        filter.end_paths(&b);
        assert!(filter.is_new(PATH_ACTIVE_FOR, &a, MessageId { stream_id: 2, ..id(9) }, &org));
    }

    #[test]
    fn a_dropped_copy_is_a_loss_if_the_other_path_ends_or_is_silent() {
        let ([a, b], org) = (["a", "b"].map(|name| NodeId::parse(name).unwrap()), Org::parse("acme").unwrap());
        for (is_brought, has_ended) in [(false, false), (false, true), (true, false), (true, true)] {
            let (mut filter, id) = (DuplicateFilter::default(), |number| MessageId { origin: 0, number, stream_id: 1 });
            assert!(filter.is_new(Duration::ZERO, &a, id(1), &org) && !filter.is_new(Duration::ZERO, &b, id(2), &org));
            assert!(!is_brought || filter.is_new(Duration::ZERO, &a, id(2), &org));
            if has_ended {
                filter.end_paths(&a);
                assert_eq!(filter.take_loss(), !is_brought);
            }
            assert!(filter.is_new(PATH_ACTIVE_FOR, &b, id(3), &org));
            assert_eq!(filter.take_loss(), !is_brought && !has_ended);
        }
    }

    #[test]
    fn a_link_that_returns_does_not_overtake_the_forwarded_messages() {
        let ([voter, publisher], org) =
            (["a", "web"].map(|name| NodeId::parse(name).unwrap()), Org::parse("acme").unwrap());
        let (mut filter, id) =
            (DuplicateFilter::default(), |number, stream_id| MessageId { origin: 0, number, stream_id });
        assert!(filter.is_new(Duration::ZERO, &voter, id(1, 7), &org));
        assert!(!filter.is_new(Duration::ZERO, &publisher, id(3, 0), &org));
        assert!([2, 3].into_iter().all(|number| filter.is_new(Duration::ZERO, &voter, id(number, 7), &org)));
        assert!(filter.is_new(Duration::ZERO, &publisher, id(4, 0), &org));
    }
}
