//! What one connection is subscribed to, and its messages: those that were [published](crate::api::messages), and keyspace
//! [notifications](super::notifications).
//!
//! - The node's *hub* routes published messages into the *mailbox* of each subscribed connection.
//! - A subscription is to a channel, a pattern or a *shard channel*. That is Redis' term for a channel of `SSUBSCRIBE`, and has nothing to
//!   do with this program's shards.
//! - A subscription's *scope* is the namespace whose channels it sees.
//! - CPU work is counted in *steps* of about a nanosecond. After each time slice of work, the connection yields to other tasks.
//!
//! A connection carries out a [`SubscriptionChange`] in this order:
//!
//! 1. It calls `count_messages_due_before`, and delivers messages while `has_messages_due`. Only an unsubscribe has any.
//! 2. It calls `apply_change` once in each time slice, until the change `is_finished` or has failed.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;

use super::args::Refusal;
use super::keyspace::Keyspace;
use super::notifications::{GAP_CHANNEL, Notifications, reported_shards};
use super::reply::Reply;
use super::tracking;
use crate::api::access::Permission;
use crate::api::access::caller::Caller;
use crate::api::admission::budget::{ITEM_STEPS, Stop, TimeSlice, copy_steps};
use crate::api::admission::pool::Reservation;
use crate::api::error::ApiError;
use crate::api::execution::remote::follower::PollWait;
use crate::api::execution::transaction_buffer::TransactionBuffer;
use crate::api::execution::watch::PORTION_BYTES_SOFT_MAX;
use crate::api::messages::{GapWatch, Hub, Mailbox, Publication, Topic, TopicKind};
use crate::types::ShardId;

/// The most channels and patterns of one connection.
const SUBSCRIPTIONS_MAX: usize = 128 * 1024;

/// A change of a connection's subscriptions. A change with many names takes several time slices.
pub(super) struct SubscriptionChange {
    kind: TopicKind,
    /// The channels or patterns that are not processed yet.
    names: VecDeque<Bytes>,
    phase: ChangePhase,
}

#[derive(PartialEq, Eq)]
enum ChangePhase {
    /// The feed may still lack the events of earlier writes.
    BeforeCatchingUp,
    /// The keyspace notifications among the names are not set up yet.
    BeforeSubscribing,
    Subscribing,
    /// The messages that have to be delivered first are not counted yet.
    BeforeUnsubscribing,
    Unsubscribing,
}

impl SubscriptionChange {
    pub(super) fn subscribe(kind: TopicKind, names: VecDeque<Bytes>) -> Self {
        Self { kind, names, phase: ChangePhase::BeforeCatchingUp }
    }

    /// Without names, unsubscribes from all subscriptions of that kind.
    pub(super) fn unsubscribe(kind: TopicKind, names: VecDeque<Bytes>) -> Self {
        Self { kind, names, phase: ChangePhase::BeforeUnsubscribing }
    }

    /// What a subscription has to wait for, so that it gets no event of an earlier write. Only the first call returns anything.
    pub(super) fn catch_up(&mut self, keyspace: &Keyspace, caller: &Caller) -> Vec<PollWait> {
        if self.phase != ChangePhase::BeforeCatchingUp {
            return Vec::new();
        }
        self.phase = ChangePhase::BeforeSubscribing;
        let shards = reported_shards(self.kind, self.names.iter(), keyspace);
        let readable = shards.iter().filter(|shard| caller.may(Permission::Read(shard)));
        readable.filter_map(|shard| caller.service().events_caught_up(shard)).collect()
    }

    /// Whether all names are processed. Meaningful only after `apply_change`.
    pub(super) fn is_finished(&self) -> bool {
        self.names.is_empty()
    }

    pub(super) fn is_unsubscribe(&self) -> bool {
        matches!(self.phase, ChangePhase::BeforeUnsubscribing | ChangePhase::Unsubscribing)
    }

    /// The first element of the confirmation that the client gets for each name.
    fn confirmation_name(&self) -> &'static [u8] {
        match (self.kind, self.is_unsubscribe()) {
            (TopicKind::Channel, false) => b"subscribe",
            (TopicKind::Pattern, false) => b"psubscribe",
            (TopicKind::ShardChannel, false) => b"ssubscribe",
            (TopicKind::Channel, true) => b"unsubscribe",
            (TopicKind::Pattern, true) => b"punsubscribe",
            (TopicKind::ShardChannel, true) => b"sunsubscribe",
        }
    }
}

/// The arguments of `PUBLISH` and `SPUBLISH`.
#[derive(Clone)]
pub(super) struct Publish {
    pub(super) kind: TopicKind,
    pub(super) channel: Bytes,
    pub(super) payload: Bytes,
}

impl Publish {
    /// The message, if the caller may publish it. Its scope is the shard of the user's database 0, whichever database is selected.
    pub(super) fn authorize(self, keyspace: &Keyspace, caller: &Caller) -> Result<Publication, ApiError> {
        let scope = keyspace.base_shard();
        caller.check_permission(Permission::Write(&scope))?;
        caller.charge_request(&scope.org)?;
        Ok(Publication { channel: Topic::new(scope, self.kind, self.channel), payload: self.payload })
    }

    /// Publishes from a transaction or a script: the message waits in the transaction buffer until the transaction has taken effect.
    /// Returns the steps spent.
    pub(super) fn publish_after_commit(
        self,
        buffer: &mut TransactionBuffer,
        keyspace: &Keyspace,
        caller: &Caller,
        reply: &mut Reply<'_>,
    ) -> Result<usize, Stop> {
        let (message, mut slice) = (self.authorize(keyspace, caller)?, TimeSlice::default());
        let receivers = caller.messages().recipient_count(&message.channel, &mut slice)?;
        reply.count(receivers);
        buffer.publish(message)?;
        Ok(slice.spent())
    }
}

/// The subscriptions of a connection, created with its first one. Dropping this ends them all.
pub(super) struct Subscriptions {
    hub: Arc<Hub>,
    mailbox: Arc<Mailbox>,
    /// The scope of each subscription, by kind and name. A subscription stays with the namespace in which it was made.
    scopes: BTreeMap<TopicKind, BTreeMap<Bytes, ShardId>>,
    notifications: Notifications,
    gaps: GapWatch,
    /// The memory that the subscriptions take, which `reservation` reserves.
    bytes: usize,
    reservation: Reservation,
    /// How many messages still have to be sent before the connection may unsubscribe.
    due_before_unsubscribe: usize,
    /// There may be something to deliver.
    pub(super) is_notified: bool,
}

impl Subscriptions {
    pub(super) fn new(hub: &Arc<Hub>, reservation: Reservation) -> Self {
        let (mailbox, scopes, notifications) = Default::default();
        Self {
            hub: Arc::clone(hub),
            mailbox,
            scopes,
            notifications,
            gaps: hub.watch_gaps(),
            bytes: 0,
            reservation,
            due_before_unsubscribe: 0,
            is_notified: false,
        }
    }

    pub(super) fn count(&self, kind: TopicKind) -> usize {
        self.scopes.get(&kind).map_or(0, BTreeMap::len)
    }

    pub(super) fn len(&self) -> usize {
        self.scopes.values().map(BTreeMap::len).sum()
    }

    pub(super) fn has_channel(&self, name: &'static [u8]) -> bool {
        self.scope(TopicKind::Channel, &Bytes::from_static(name)).is_some()
    }

    fn scope(&self, kind: TopicKind, name: &Bytes) -> Option<&ShardId> {
        self.scopes.get(&kind)?.get(name)
    }

    /// Whether the node has had a gap since the last call.
    pub(super) fn take_gap(&mut self) -> bool {
        self.gaps.borrow_and_update().has_changed()
    }

    /// Whether no replica reports the keyspace events of some shard that is subscribed to.
    pub(super) fn lacks_events(&self, caller: &Caller) -> bool {
        self.notifications.shards().any(|shard| caller.service().lacks_events(shard))
    }

    /// Tells the client of a gap. Returns false if only a disconnection can do that.
    pub(super) fn report_gap(&mut self) -> bool {
        if self.has_channel(GAP_CHANNEL) {
            self.notifications.note_gap_everywhere();
            self.is_notified = true;
            return true;
        }
        // The trackers invalidate everything.
        self.len() == 1 && self.has_channel(tracking::CHANNEL)
    }

    /// Waits for a gap, or until there is something to deliver, and then sets `is_notified`. With that flag set, it waits only for a gap.
    pub(super) async fn notified(&mut self) {
        tokio::select! {
            biased;
            () = self.mailbox.notifier.notified(), if !self.is_notified => {}
            // This is left for `take_gap` to find.
            _ = self.gaps.changed() => return self.gaps.mark_changed(),
        }
        self.is_notified = true;
        // A task that is woken runs next. Yield to other publishers first, so that their messages are sent in the same write.
        tokio::select! {
            biased;
            () = self.mailbox.notifier.notified() => {}
            () = tokio::task::yield_now() => {}
        }
    }

    /// Notes how many messages have arrived before an unsubscribing `change`. Only the first call for a change has an effect.
    pub(super) fn count_messages_due_before(&mut self, change: &mut SubscriptionChange) {
        if change.phase == ChangePhase::BeforeUnsubscribing {
            change.phase = ChangePhase::Unsubscribing;
            self.due_before_unsubscribe = self.mailbox.waiting();
        }
    }

    /// Whether some of those messages are still to be delivered.
    pub(super) fn has_messages_due(&self) -> bool {
        self.due_before_unsubscribe > 0
    }

    /// Carries out as much of the change as fits into the time slice. Must not be called again once the change is finished or has failed.
    pub(super) fn apply_change(
        &mut self,
        change: &mut SubscriptionChange,
        keyspace: &Keyspace,
        caller: &Caller,
        slice: &mut TimeSlice,
        reply: &mut Reply<'_>,
    ) -> Result<(), Refusal> {
        let kind = change.kind;
        if change.phase == ChangePhase::BeforeSubscribing {
            self.notifications.subscribe(kind, change.names.iter(), keyspace, caller, &self.mailbox.notifier)?;
            change.phase = ChangePhase::Subscribing;
        } else if change.names.is_empty() {
            // An unsubscribe without names applies to all subscriptions of its kind. If there are none, it is confirmed with nil.
            change.names.extend(self.scopes.entry(kind).or_default().keys().cloned());
            if change.names.is_empty() {
                self.confirm(change, None, reply);
            }
        }
        Ok(self.process_names(change, &keyspace.base_shard(), caller, slice, reply)?)
    }

    /// Subscribes to or unsubscribes from one name after the other, and confirms each. Ends with the time slice, or at the first error.
    fn process_names(
        &mut self,
        change: &mut SubscriptionChange,
        scope: &ShardId,
        caller: &Caller,
        slice: &mut TimeSlice,
        reply: &mut Reply<'_>,
    ) -> Result<(), ApiError> {
        let kind = change.kind;
        let mut outcome = Ok(());
        while outcome.is_ok()
            && let Some(name) = change.names.pop_front()
        {
            slice.spend(ITEM_STEPS);
            if change.is_unsubscribe() {
                self.remove(kind, &name, slice);
            } else {
                outcome = self.add(Topic::new(scope.clone(), kind, name.clone()), caller, slice);
            }
            if outcome.is_ok() {
                self.confirm(change, Some(&name), reply);
            }
            if slice.is_overdrawn() {
                break;
            }
        }
        // End the keyspace notifications of names that were removed, or that an error has kept from being added.
        if outcome.is_err() || change.is_unsubscribe() {
            let is_kept = |kind, name: &Bytes| self.scopes.get(&kind).is_some_and(|names| names.contains_key(name));
            self.notifications.retain(is_kept, caller, &self.mailbox.notifier);
            // The reservation only shrinks, so this cannot fail.
            let _ = self.reservation.resize(self.bytes);
        }
        outcome
    }

    /// Writes the confirmation for one name, with the number of subscriptions that the connection now has. Shard channels are counted
    /// separately from channels and patterns.
    fn confirm(&self, change: &SubscriptionChange, name: Option<&[u8]>, reply: &mut Reply<'_>) {
        let shard_channel_count = self.count(TopicKind::ShardChannel);
        reply.push_header(3);
        reply.bulk(change.confirmation_name());
        reply.bulk_or_nil(name);
        reply.count(if change.kind == TopicKind::ShardChannel {
            shard_channel_count
        } else {
            self.len() - shard_channel_count
        });
    }

    fn add(&mut self, topic: Topic, caller: &Caller, slice: &mut TimeSlice) -> Result<(), ApiError> {
        if self.scope(topic.kind, &topic.name) == Some(&topic.scope) {
            return Ok(());
        }
        // After a login to a whole org, a subscription can name a key in another namespace than `topic.scope`. The caller may have the
        // right to read only that other namespace. Then it gets only keyspace notifications, and is not registered with the hub.
        let is_notifications_only =
            !caller.may(Permission::Read(&topic.scope)) && self.notifications.has(topic.kind, &topic.name);
        if !is_notifications_only {
            caller.check_permission(Permission::Read(&topic.scope))?;
        }
        // The connection may have subscribed to the same name in another scope. The new subscription replaces that one.
        self.remove(topic.kind, &topic.name, slice);
        if self.len() >= SUBSCRIPTIONS_MAX {
            return Err(ApiError::Busy(format!(
                "a connection may have {SUBSCRIPTIONS_MAX} subscriptions; use a pattern"
            )));
        }
        self.reservation.resize(self.bytes + topic.weight())?;
        if !is_notifications_only {
            self.hub.subscribe(&topic, &self.mailbox, slice)?;
        }
        self.bytes += topic.weight();
        self.scopes.entry(topic.kind).or_default().insert(topic.name, topic.scope);
        Ok(())
    }

    fn remove(&mut self, kind: TopicKind, name: &Bytes, slice: &mut TimeSlice) {
        if let Some(scope) = self.scopes.get_mut(&kind).and_then(|names| names.remove(name)) {
            let topic = Topic::new(scope, kind, name.clone());
            self.hub.unsubscribe(&topic, &self.mailbox, slice);
            self.bytes -= topic.weight();
        }
    }

    /// Writes a chunk of messages. An error ends all subscriptions.
    pub(super) fn deliver(
        &mut self,
        caller: &Caller,
        slice: &mut TimeSlice,
        reply: &mut Reply<'_>,
    ) -> Result<(), ApiError> {
        let (deliveries, has_more) = self.mailbox.take(PORTION_BYTES_SOFT_MAX)?;
        self.due_before_unsubscribe = self.due_before_unsubscribe.saturating_sub(deliveries.len());
        // The subscription that was checked last, so that a run of its messages is checked once.
        let mut last_authorized = None;
        for delivery in &deliveries {
            let Publication { channel, payload } = delivery.message();
            slice.spend(ITEM_STEPS + copy_steps(payload.len()));
            // The subscription through which the message has come.
            let (kind, name) = match &delivery.pattern {
                Some(pattern) => (TopicKind::Pattern, pattern),
                None => (channel.kind, &channel.name),
            };
            if last_authorized != Some((kind, name, &channel.scope)) {
                // Nothing may follow the confirmation that a subscription has ended.
                if self.scope(kind, name) != Some(&channel.scope) {
                    continue;
                }
                // The token may have been revoked in the meantime.
                caller.check_permission(Permission::Read(&channel.scope))?;
                last_authorized = Some((kind, name, &channel.scope));
            }
            let parts: &[&[u8]] = match kind {
                TopicKind::Channel => &[b"message", name, payload],
                TopicKind::Pattern => &[b"pmessage", name, &channel.name, payload],
                TopicKind::ShardChannel => &[b"smessage", name, payload],
            };
            reply.push_header(parts.len());
            parts.iter().for_each(|part| reply.bulk(part));
        }
        self.is_notified = self.notifications.deliver(caller, slice, reply)? || has_more;
        for database in std::mem::take(&mut self.notifications.gaps) {
            if self.has_channel(GAP_CHANNEL) {
                reply.push_header(3);
                [b"message", GAP_CHANNEL, database.to_string().as_bytes()].iter().for_each(|part| reply.bulk(part));
            }
        }
        Ok(())
    }
}

impl Drop for Subscriptions {
    /// Unsubscribes from everything. What does not fit into one time slice is left to a spawned task.
    fn drop(&mut self) {
        let (hub, mailbox, mut slice) = (Arc::clone(&self.hub), Arc::clone(&self.mailbox), TimeSlice::default());
        let topics_of_kind = |(kind, names): (TopicKind, BTreeMap<_, _>)| {
            names.into_iter().map(move |(name, scope)| Topic::new(scope, kind, name))
        };
        let mut topics = std::mem::take(&mut self.scopes).into_iter().flat_map(topics_of_kind);
        while !slice.is_overdrawn() {
            let Some(topic) = topics.next() else { return };
            hub.unsubscribe(&topic, &mailbox, &mut slice);
        }
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        runtime.spawn(async move {
            for topic in topics {
                hub.unsubscribe(&topic, &mailbox, &mut slice);
                // `unsubscribe` has counted its own work, so this only yields if the time slice is used up.
                slice.spend_and_yield(0).await;
            }
        });
    }
}
