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
    /// By the monotonic clock.
    pub(super) arrived: Duration,
    /// Tells this wait from later ones of the same org.
    id: u64,
}

/// What is to be done next.
#[derive(Debug)]
pub(super) enum RelayStep {
    /// The caller must process this item now.
    TakeIn(RelayItem),
    /// The caller must call [`HeldMessages::release`] when this wait is over.
    Wait(CommitWait),
    /// A wait was cut short, as too much was held.
    Early,
}

/// One org's items, each with its time of arrival.
#[derive(Debug, Default)]
struct HeldQueue {
    /// The id of the wait that these items are queued behind.
    wait: u64,
    items: VecDeque<(RelayItem, Duration)>,
    bytes: usize,
}

#[derive(Debug)]
pub(super) struct HeldMessages {
    by_org: BTreeMap<Org, HeldQueue>,
    bytes: usize,
    bytes_max: usize,
    /// How many waits have begun, which is the id of the latest.
    waits: u64,
}

impl HeldMessages {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { by_org: BTreeMap::new(), bytes: 0, bytes_max, waits: 0 }
    }

    /// Takes an item from the peer, and appends what to do to `steps`. The item is held if its org is waiting for commits. Beyond
    /// `bytes_max`, the messages of the largest queue are released early.
    pub(super) fn push(&mut self, item: RelayItem, arrived: Duration, steps: &mut Vec<RelayStep>) {
        let org = match &item {
            RelayItem::Commits(versions) => versions.first().map(KeyVersion::org),
            other => other.message().map(|message| &message.channel.scope.org),
        };
        let Some(queue) = org.and_then(|org| self.by_org.get_mut(org)) else { return self.pass(item, arrived, steps) };
        (queue.bytes, self.bytes) = (queue.bytes + item.weight(), self.bytes + item.weight());
        queue.items.push_back((item, arrived));
        while self.bytes > self.bytes_max
            && let Some((largest, _)) = self.by_org.iter().max_by_key(|(_, queue)| queue.bytes)
        {
            steps.push(RelayStep::Early);
            let items = self.take(&largest.clone()).map(|(item, _)| item);
            steps.extend(items.filter(|item| item.message().is_some()).map(RelayStep::TakeIn));
        }
    }

    /// Ends a wait, and releases its org's messages up to the next commits.
    pub(super) fn release(&mut self, wait: &CommitWait, steps: &mut Vec<RelayStep>) {
        let Some(mut queue) = self.by_org.remove(&wait.org) else { return };
        // The ids differ from the start if this wait was cut short and a later one has begun. Then nothing is released.
        while queue.wait == wait.id {
            let Some((item, arrived)) = queue.items.pop_front() else { return };
            (queue.bytes, self.bytes) = (queue.bytes - item.weight(), self.bytes - item.weight());
            self.pass(item, arrived, steps);
            // If that item began a new wait, the loop ends and the rest stay queued behind it.
            queue.wait = self.by_org.get(&wait.org).map_or(wait.id, |next| next.wait);
        }
        self.by_org.insert(wait.org.clone(), queue);
    }

    /// Handles an item that nothing holds back. Commits begin a new wait, and anything else is to be processed.
    fn pass(&mut self, item: RelayItem, arrived: Duration, steps: &mut Vec<RelayStep>) {
        let RelayItem::Commits(versions) = item else { return steps.push(RelayStep::TakeIn(item)) };
        let Some(org) = versions.first().map(|version| version.org().clone()) else { return };
        self.waits += 1;
        self.by_org.insert(org.clone(), HeldQueue { wait: self.waits, ..HeldQueue::default() });
        steps.push(RelayStep::Wait(CommitWait { org, versions, arrived, id: self.waits }));
    }

    /// Removes the org's queue, which ends its wait, and returns its items.
    fn take(&mut self, org: &Org) -> impl Iterator<Item = (RelayItem, Duration)> + use<> {
        let queue = self.by_org.remove(org).unwrap_or_default();
        self.bytes -= queue.bytes;
        queue.items.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::messages::{By, Publication, Topic};
    use crate::types::{Ballot, Key, ShardId};

    fn message(org: &str, text: &str) -> RelayItem {
        let channel = Topic::new(ShardId::parse(org, "n").unwrap(), By::Channel, "c".into());
        RelayItem::Message(Publication { channel, payload: text.to_owned().into() })
    }

    fn commits(org: &str) -> RelayItem {
        RelayItem::Commits(vec![KeyVersion(ShardId::parse(org, "n").unwrap(), Key::parse("k").unwrap(), Ballot(1))])
    }

    /// Drains the steps into a string and a list of waits. The string has each message's first byte, `.` for another item, and `!` for a
    /// wait that was cut short.
    fn told(steps: &mut Vec<RelayStep>) -> (String, Vec<CommitWait>) {
        let (mut letters, mut waits) = (String::new(), Vec::new());
        for step in steps.drain(..) {
            match step {
                RelayStep::TakeIn(RelayItem::Message(message)) => letters.push(message.payload[0].into()),
                RelayStep::TakeIn(_) => letters.push('.'),
                RelayStep::Early => letters.push('!'),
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
        let (passed, first) = told(steps);
        assert_eq!((passed.as_str(), first.len()), ("x.", 1));
        // The end of the first wait releases message 1. The second commits then begin a new wait, which holds message 2.
        held.release(&first[0], steps);
        let (passed, second) = told(steps);
        assert_eq!((passed.as_str(), second.len()), ("1", 1));
        // Message 3 exceeds the bound, so the second wait is cut short. Message 4 passes, and message 5 is held behind a third wait.
        let items = [message("a", &"3".repeat(10_000)), message("a", "4"), commits("a"), message("a", "5")];
        items.into_iter().for_each(|item| held.push(item, Duration::ZERO, steps));
        let (passed, third) = told(steps);
        assert_eq!(passed, "!234");
        // The late end of the second wait must not release what the third one holds.
        held.release(&second[0], steps);
        assert_eq!(told(steps).0, "", "it was cut short before");
        held.release(&third[0], steps);
        assert_eq!((told(steps).0.as_str(), held.bytes, held.by_org.len()), ("5", 0, 0));
    }
}
