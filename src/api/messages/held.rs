//! Holds one peer's messages until the commits before them are visible here (`causality.rs`). Each org has its own queue, so that its
//! messages delay neither other orgs nor changes of subscriptions.
//!
//! A peer sends a `Commits` item, the versions that it wrote last, ahead of an org's messages. That item begins a *wait*, and the org's
//! later items queue behind it. This file does no waiting itself: it returns `RelayStep`s, which the relay carries out.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::causality::KeyVersion;
use super::send_queue::RelayItem;
use crate::types::Org;

/// Commits that an org's messages wait for.
#[derive(Debug)]
pub(super) struct CommitWait {
    pub(super) org: Org,
    pub(super) versions: Vec<KeyVersion>,
    /// When the `Commits` item arrived, by the monotonic clock.
    pub(super) arrived: Duration,
    /// Distinguishes this wait from later ones of the same org.
    id: u64,
}

/// What is to be done next.
#[derive(Debug)]
pub(super) enum RelayStep {
    /// The caller must process this item now.
    Process(RelayItem),
    /// The caller must call [`HeldMessages::release`] when this wait is over.
    Wait(CommitWait),
    /// A wait was cut short, as too much was held.
    WaitCutShort,
}

/// One org's items, each with its time of arrival.
#[derive(Debug, Default)]
struct HeldQueue {
    /// The id of the wait that these items are queued behind.
    wait_id: u64,
    items: VecDeque<(RelayItem, Duration)>,
    bytes: usize,
}

#[derive(Debug)]
pub(super) struct HeldMessages {
    by_org: BTreeMap<Org, HeldQueue>,
    bytes: usize,
    bytes_max: usize,
    last_wait_id: u64,
}

impl HeldMessages {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { by_org: BTreeMap::new(), bytes: 0, bytes_max, last_wait_id: 0 }
    }

    /// Takes an item from the peer, and appends what to do to `steps`. The item is held if its org is waiting for commits. Beyond
    /// `bytes_max`, the messages of the largest queue are released early.
    pub(super) fn push(&mut self, item: RelayItem, arrived: Duration, steps: &mut Vec<RelayStep>) {
        let org = match &item {
            RelayItem::Commits(versions) => versions.first().map(KeyVersion::org),
            other => other.message().map(|message| &message.channel.scope.org),
        };
        let Some(queue) = org.and_then(|org| self.by_org.get_mut(org)) else {
            self.dispatch(item, arrived, steps);
            return;
        };
        let item_bytes = item.weight();
        queue.bytes += item_bytes;
        self.bytes += item_bytes;
        queue.items.push_back((item, arrived));
        while self.bytes > self.bytes_max
            && let Some((largest, _)) = self.by_org.iter().max_by_key(|(_, queue)| queue.bytes)
        {
            steps.push(RelayStep::WaitCutShort);
            let items = self.remove_queue(&largest.clone()).map(|(item, _)| item);
            // The queue's later `Commits` items are dropped, so none of its messages waits.
            steps.extend(items.filter(|item| item.message().is_some()).map(RelayStep::Process));
        }
    }

    /// Ends a wait, and releases its org's messages up to the next commits.
    pub(super) fn release(&mut self, wait: &CommitWait, steps: &mut Vec<RelayStep>) {
        // A wait that was cut short releases nothing: the org's queue, if it has one, belongs to a later wait.
        if self.by_org.get(&wait.org).is_none_or(|queue| queue.wait_id != wait.id) {
            return;
        }
        let Some(mut queue) = self.by_org.remove(&wait.org) else { return };
        while let Some((item, arrived)) = queue.items.pop_front() {
            let item_bytes = item.weight();
            queue.bytes -= item_bytes;
            self.bytes -= item_bytes;
            if let Some(next_queue) = self.dispatch(item, arrived, steps) {
                // That item has begun a new wait, which holds the remaining items.
                next_queue.items = queue.items;
                next_queue.bytes = queue.bytes;
                return;
            }
        }
    }

    /// Handles an item that nothing holds back. Commits begin a new wait, whose empty queue is returned. Anything else is to be processed.
    fn dispatch(&mut self, item: RelayItem, arrived: Duration, steps: &mut Vec<RelayStep>) -> Option<&mut HeldQueue> {
        let RelayItem::Commits(versions) = item else {
            steps.push(RelayStep::Process(item));
            return None;
        };
        let org = versions.first()?.org().clone();
        self.last_wait_id += 1;
        let id = self.last_wait_id;
        steps.push(RelayStep::Wait(CommitWait { org: org.clone(), versions, arrived, id }));
        Some(self.by_org.entry(org).or_insert(HeldQueue { wait_id: id, ..HeldQueue::default() }))
    }

    /// Removes the org's queue, which ends its wait, and returns its items.
    fn remove_queue(&mut self, org: &Org) -> impl Iterator<Item = (RelayItem, Duration)> + use<> {
        let queue = self.by_org.remove(org).unwrap_or_default();
        self.bytes -= queue.bytes;
        queue.items.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::messages::duplicates::MessageId;
    use crate::api::messages::{Publication, Topic, TopicKind};
    use crate::types::{Ballot, Key, ShardId};

    fn message(org: &str, text: &str) -> RelayItem {
        let channel = Topic::new(ShardId::parse(org, "n").unwrap(), TopicKind::Channel, "c".into());
        RelayItem::Numbered(Publication { channel, payload: text.to_owned().into() }, MessageId::default())
    }

    fn commits(org: &str) -> RelayItem {
        RelayItem::Commits(vec![KeyVersion(ShardId::parse(org, "n").unwrap(), Key::parse("k").unwrap(), Ballot(1))])
    }

    /// Drains the steps into a string and a list of waits. The string has each message's first byte, `.` for another item, and `!` for a
    /// wait that was cut short.
    fn drain_steps(steps: &mut Vec<RelayStep>) -> (String, Vec<CommitWait>) {
        let (mut letters, mut waits) = (String::new(), Vec::new());
        for step in steps.drain(..) {
            match step {
                RelayStep::Process(RelayItem::Numbered(message, _)) => letters.push(message.payload[0].into()),
                RelayStep::Process(_) => letters.push('.'),
                RelayStep::WaitCutShort => letters.push('!'),
                RelayStep::Wait(wait) => waits.push(wait),
            }
        }
        (letters, waits)
    }

    /// One org's missing commit must not block all that the peer sends, which would delay subscriptions and drop messages.
    #[test]
    fn only_the_orgs_own_messages_wait_and_only_up_to_the_bound() {
        // Org `a` waits for its first commits. Org `b`'s message and the mark, which belongs to no org, pass at once.
        let (mut held, steps) = (HeldMessages::new(10_000), &mut Vec::new());
        let items =
            [commits("a"), message("a", "1"), message("b", "x"), commits("a"), message("a", "2"), RelayItem::Mark(1)];
        items.into_iter().for_each(|item| held.push(item, Duration::ZERO, steps));
        let (passed, first) = drain_steps(steps);
        assert_eq!((passed.as_str(), first.len()), ("x.", 1));
        // The end of the first wait releases message 1. The second commits then begin a new wait, which holds message 2.
        held.release(&first[0], steps);
        let (passed, second) = drain_steps(steps);
        assert_eq!((passed.as_str(), second.len()), ("1", 1));
        // Message 3 exceeds the bound, so the second wait is cut short. Message 4 passes, and message 5 is held behind a third wait.
        let items = [message("a", &"3".repeat(10_000)), message("a", "4"), commits("a"), message("a", "5")];
        items.into_iter().for_each(|item| held.push(item, Duration::ZERO, steps));
        let (passed, third) = drain_steps(steps);
        assert_eq!(passed, "!234");
        // The late end of the second wait must not release what the third one holds.
        held.release(&second[0], steps);
        assert_eq!(drain_steps(steps).0, "", "a wait that was cut short releases nothing");
        held.release(&third[0], steps);
        assert_eq!((drain_steps(steps).0.as_str(), held.bytes, held.by_org.len()), ("5", 0, 0));
    }
}
