//! What one connection is subscribed to, and its messages: those that were [published](crate::api::messages), and keyspace
//! [notifications](super::notifications).
//!
//! - The node's *hub* routes published messages into the *mailbox* of each subscribed connection.
//! - A subscription is to a channel, a pattern or a shard channel. Its *scope* is the namespace whose channels it sees.
//! - A `Slice` counts CPU work in *steps* of about a nanosecond. After each time slice of work, the connection yields to other tasks.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;

use super::args::Refusal;
use super::keyspace::Keyspace;
use super::notifications::Notifications;
use super::reply::Reply;
use crate::api::access::Want;
use crate::api::access::caller::Caller;
use crate::api::admission::budget::{ITEM_STEPS, Slice, Stop, copy_steps};
use crate::api::admission::pool::Reservation;
use crate::api::error::ApiError;
use crate::api::execution::transaction_buffer::TransactionBuffer;
use crate::api::execution::watch::PORTION_BYTES_SOFT_MAX;
use crate::api::messages::{Hub, Mailbox, Publication, Topic, TopicKind};
use crate::types::ShardId;

/// The most channels and patterns of one connection.
const SUBSCRIPTIONS_MAX: usize = 128 * 1024;

/// A change of a connection's subscriptions. A change with many names takes several time slices.
pub(super) struct SubscriptionChange {
    by: TopicKind,
    /// The channels or patterns that are not processed yet.
    names: VecDeque<Bytes>,
    phase: ChangePhase,
}

#[derive(PartialEq, Eq)]
enum ChangePhase {
    /// The keyspace notifications among the names are not set up yet.
    BeforeSubscribing,
    Subscribing,
    /// The messages that have to be delivered first are not counted yet.
    BeforeUnsubscribing,
    Unsubscribing,
}

impl SubscriptionChange {
    pub(super) fn subscribe(by: TopicKind, names: VecDeque<Bytes>) -> Self {
        Self { by, names, phase: ChangePhase::BeforeSubscribing }
    }

    /// Without names, unsubscribes from all subscriptions of that kind.
    pub(super) fn unsubscribe(by: TopicKind, names: VecDeque<Bytes>) -> Self {
        Self { by, names, phase: ChangePhase::BeforeUnsubscribing }
    }

    pub(super) fn has_no_names(&self) -> bool {
        self.names.is_empty()
    }

    fn is_unsubscribe(&self) -> bool {
        matches!(self.phase, ChangePhase::BeforeUnsubscribing | ChangePhase::Unsubscribing)
    }

    /// The first element of the confirmation that the client gets for each name.
    fn confirmation_name(&self) -> &'static [u8] {
        match (self.by, self.is_unsubscribe()) {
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
    pub(super) by: TopicKind,
    pub(super) channel: Bytes,
    pub(super) payload: Bytes,
}

impl Publish {
    /// The message, if the caller may publish it. Its scope is the shard of the user's database 0, whichever database is selected.
    pub(super) fn authorize(self, keyspace: &Keyspace, caller: &Caller) -> Result<Publication, ApiError> {
        let scope = keyspace.base_shard();
        caller.check_permission(Want::Write(&scope))?;
        caller.charge_request(&scope.org)?;
        Ok(Publication { channel: Topic::new(scope, self.by, self.channel), payload: self.payload })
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
        let (message, mut slice) = (self.authorize(keyspace, caller)?, Slice::default());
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
    /// A subscription stays with the namespace that the connection had when it was made.
    scopes: BTreeMap<TopicKind, BTreeMap<Bytes, ShardId>>,
    notifications: Notifications,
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
            bytes: 0,
            reservation,
            due_before_unsubscribe: 0,
            is_notified: false,
        }
    }

    pub(super) fn count(&self, by: TopicKind) -> usize {
        self.scopes.get(&by).map_or(0, BTreeMap::len)
    }

    pub(super) fn len(&self) -> usize {
        self.scopes.values().map(BTreeMap::len).sum()
    }

    pub(super) fn has_channel(&self, name: &'static [u8]) -> bool {
        self.scope(TopicKind::Channel, &Bytes::from_static(name)).is_some()
    }

    fn scope(&self, by: TopicKind, name: &Bytes) -> Option<&ShardId> {
        self.scopes.get(&by)?.get(name)
    }

    /// Waits until there is something to deliver, and sets `is_notified`. Never returns if that flag is set already.
    pub(super) async fn notified(&mut self) {
        if self.is_notified {
            return std::future::pending().await;
        }
        self.mailbox.notifier.notified().await;
        self.is_notified = true;
        // A task that is woken runs next. Yield to other publishers first, so that their messages are sent in the same write.
        tokio::select! {
            biased;
            () = self.mailbox.notifier.notified() => {}
            () = tokio::task::yield_now() => {}
        }
    }

    /// True while there are undelivered messages that arrived before an unsubscribing `change`.
    pub(super) fn must_deliver_before(&mut self, change: &mut SubscriptionChange) -> bool {
        if change.phase == ChangePhase::BeforeUnsubscribing {
            (change.phase, self.due_before_unsubscribe) = (ChangePhase::Unsubscribing, self.mailbox.waiting());
        }
        self.due_before_unsubscribe > 0
    }

    /// Processes and confirms names until the time slice ends. An error applies to all remaining names.
    pub(super) fn change(
        &mut self,
        change: &mut SubscriptionChange,
        keyspace: &Keyspace,
        caller: &Caller,
        slice: &mut Slice,
        reply: &mut Reply<'_>,
    ) -> Result<(), Refusal> {
        let (by, scope) = (change.by, keyspace.base_shard());
        if change.phase == ChangePhase::BeforeSubscribing {
            self.notifications.subscribe(by, change.names.iter(), keyspace, caller, &self.mailbox.notifier)?;
            change.phase = ChangePhase::Subscribing;
        } else if change.has_no_names() {
            // An unsubscribe without names applies to all subscriptions of its kind.
            change.names.extend(self.scopes.entry(by).or_default().keys().cloned());
            if change.has_no_names() {
                self.confirm(change, None, reply);
            }
        }
        let mut outcome = Ok(());
        while outcome.is_ok()
            && let Some(name) = change.names.pop_front()
        {
            slice.spend(ITEM_STEPS);
            if change.is_unsubscribe() {
                self.remove(by, &name, slice);
            } else {
                outcome = self.add(Topic::new(scope.clone(), by, name.clone()), caller, slice);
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
            let is_kept = |by, name: &Bytes| self.scopes.get(&by).is_some_and(|names| names.contains_key(name));
            self.notifications.retain(is_kept, caller, &self.mailbox.notifier);
            // The reservation only shrinks, so this cannot fail.
            let _ = self.reservation.resize(self.bytes);
        }
        Ok(outcome?)
    }

    /// Writes the confirmation for one name, with the number of subscriptions that the connection now has. Shard channels are counted
    /// separately from channels and patterns.
    fn confirm(&self, change: &SubscriptionChange, name: Option<&[u8]>, reply: &mut Reply<'_>) {
        let sharded = self.count(TopicKind::ShardChannel);
        reply.push(3);
        reply.bulk(change.confirmation_name());
        reply.bulk_or_nil(name);
        reply.count(if change.by == TopicKind::ShardChannel { sharded } else { self.len() - sharded });
    }

    fn add(&mut self, topic: Topic, caller: &Caller, slice: &mut Slice) -> Result<(), ApiError> {
        if self.scope(topic.kind, &topic.name) == Some(&topic.scope) {
            return Ok(());
        }
        // The user `org/*` may have the right to see changes in a key's namespace, but not the channels of the default namespace. Such a
        // subscription gets only keyspace notifications, and is not registered with the hub.
        let is_notifications_only =
            !caller.may(Want::Read(&topic.scope)) && self.notifications.has(topic.kind, &topic.name);
        if !is_notifications_only {
            caller.check_permission(Want::Read(&topic.scope))?;
        }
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

    fn remove(&mut self, by: TopicKind, name: &Bytes, slice: &mut Slice) {
        if let Some(scope) = self.scopes.get_mut(&by).and_then(|names| names.remove(name)) {
            let topic = Topic::new(scope, by, name.clone());
            self.hub.unsubscribe(&topic, &self.mailbox, slice);
            self.bytes -= topic.weight();
        }
    }

    /// Writes a chunk of messages. An error ends all subscriptions.
    pub(super) fn deliver(
        &mut self,
        caller: &Caller,
        slice: &mut Slice,
        reply: &mut Reply<'_>,
    ) -> Result<(), ApiError> {
        let (deliveries, has_more) = self.mailbox.take(PORTION_BYTES_SOFT_MAX)?;
        self.due_before_unsubscribe = self.due_before_unsubscribe.saturating_sub(deliveries.len());
        // The subscription that was checked last, so that a run of its messages is checked once.
        let mut last_authorized = None;
        for delivery in &deliveries {
            let Publication { channel, payload } = delivery.message();
            slice.spend(ITEM_STEPS + copy_steps(payload.len()));
            let (by, name) = delivery
                .pattern
                .as_ref()
                .map_or((channel.kind, &channel.name), |pattern| (TopicKind::Pattern, pattern));
            if last_authorized != Some((by, name, &channel.scope)) {
                // Nothing may follow the confirmation that a subscription has ended.
                if self.scope(by, name) != Some(&channel.scope) {
                    continue;
                }
                // The token may have been revoked in the meantime.
                caller.check_permission(Want::Read(&channel.scope))?;
                last_authorized = Some((by, name, &channel.scope));
            }
            let parts: &[&[u8]] = match by {
                TopicKind::Channel => &[b"message", name, payload],
                TopicKind::Pattern => &[b"pmessage", name, &channel.name, payload],
                TopicKind::ShardChannel => &[b"smessage", name, payload],
            };
            reply.push(parts.len());
            parts.iter().for_each(|part| reply.bulk(part));
        }
        self.is_notified = self.notifications.deliver(caller, slice, reply)? || has_more;
        Ok(())
    }
}

impl Drop for Subscriptions {
    /// Unsubscribes from everything. What does not fit into one time slice is left to a spawned task.
    fn drop(&mut self) {
        let (hub, mailbox, mut slice) = (Arc::clone(&self.hub), Arc::clone(&self.mailbox), Slice::default());
        let topics_of_kind = |(by, names): (TopicKind, BTreeMap<_, _>)| {
            names.into_iter().map(move |(name, scope)| Topic::new(scope, by, name))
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
                slice.spend_and_yield(0).await;
            }
        });
    }
}
