//! A connection's subscriptions, and what is pushed to it between replies: published messages and cache invalidations.
//!
//! An *invalidation* tells a client that uses `CLIENT TRACKING` that a key in its cache has changed.
//!
//! When too many replies are unread, or its time slice is used up, a connection stops writing (`must_pause_replies`). It then starts no
//! command either, and neither does it while too many are in flight (`must_pause_commands` covers both).

use super::connection::{Connection, OUTPUT_BYTES_MAX, StartResult};
use super::pubsub::{Publish, SubscriptionChange, Subscriptions};
use super::reply::Version;
use super::request::Request;
use super::tracking::{self, Tracking};
use crate::api::error::ApiError;
use crate::telemetry;

impl Connection {
    /// True for a RESP2 connection with subscriptions, on which a reply cannot be distinguished from a message.
    pub(super) fn is_subscribed(&self) -> bool {
        self.session.version == Version::Resp2 && self.subscriptions.is_some()
    }

    /// Subscribes or unsubscribes. If the change has to pause, for the client or for other tasks, the rest is returned as `Deferred`.
    pub(super) fn change_subscriptions(&mut self, mut change: SubscriptionChange) -> StartResult {
        if !change.is_unsubscribe() && self.waits_for_voters() {
            return StartResult::Deferred(Request::SubscriptionChange(change));
        }
        self.change_waits.extend(change.catch_up(&self.session.keyspace, &self.caller));
        if !self.change_waits.is_empty() {
            return StartResult::Deferred(Request::SubscriptionChange(change));
        }
        // Messages that arrived before an unsubscribe are delivered before it is confirmed.
        if let Some(subscriptions) = &mut self.subscriptions {
            subscriptions.count_messages_due_before(&mut change);
        }
        while self.subscriptions.as_ref().is_some_and(|subscriptions| subscriptions.has_messages_due()) {
            if self.must_pause_commands() {
                return StartResult::Deferred(Request::SubscriptionChange(change));
            }
            self.deliver_chunk();
        }
        let Self { caller, session, time_slice: slice, .. } = self;
        let subscriptions = self.subscriptions.get_or_insert_with(|| {
            let reservation = caller.service().pools.subscriptions.reservation_for(&session.keyspace.shard.org);
            Box::new(Subscriptions::new(caller.messages(), reservation))
        });
        let mut outcome = Ok(());
        self.replies.push(session.version, |reply| {
            outcome = subscriptions.apply_change(&mut change, &session.keyspace, caller, slice, reply);
        });
        // A connection without any subscription leaves the subscribed state.
        self.subscriptions.take_if(|subscriptions| subscriptions.len() == 0);
        // The connection waits until the other nodes have processed the changed subscriptions.
        self.waits_for_peers = true;
        match outcome {
            Err(refusal) => self.refuse(&refusal),
            Ok(()) if change.is_finished() => {}
            Ok(()) => return StartResult::Deferred(Request::SubscriptionChange(change)),
        }
        StartResult::Started
    }

    /// `PUBLISH`: checks access, queues the message, and replies with the number of subscribers.
    pub(super) fn publish(&mut self, publish: Publish) -> StartResult {
        if self.waits_for_voters() {
            return StartResult::Deferred(Request::Publish(publish));
        }
        let hub = self.caller.messages();
        let published = publish.authorize(&self.session.keyspace, &self.caller).and_then(|message| {
            if hub.is_cut_off() {
                let why = "this node reaches no majority of the voters, so nothing was published; try again";
                return Err(ApiError::NoQuorum(why.to_owned()));
            }
            self.published_after.get_or_insert_with(|| hub.last_number());
            hub.publish(message, &mut self.time_slice)
        });
        match published {
            Ok(published) => {
                self.waits_for_peers |= published.is_congested;
                self.answer(|reply| reply.count(published.subscribers));
            }
            Err(why) => self.fail(&why),
        }
        StartResult::Started
    }

    /// Whether a command has to wait because the node is cut off. Begins that wait.
    fn waits_for_voters(&mut self) -> bool {
        let hub = self.caller.messages();
        let waits = hub.is_cut_off() && self.awaited_gap.as_ref().is_none_or(|gap| gap.has_changed().unwrap_or(false));
        if waits {
            self.awaited_gap.insert(hub.watch_gaps()).mark_unchanged();
            let for_workers = self.shared.executor.outage_wait(&self.session.keyspace.shard);
            self.change_waits.push(Box::pin(hub.wait_for_voters(self.caller.timeout(for_workers))));
        }
        waits
    }

    /// Call it before a subscription is confirmed. One whose keyspace events no replica reports begins with a gap.
    pub(super) fn check_event_sources(&mut self) {
        if self.subscriptions.as_ref().is_some_and(|subscriptions| subscriptions.lacks_events(&self.caller)) {
            self.on_gap();
        }
    }

    /// Disconnects a subscriber that may have missed messages or events, unless it has asked to be told otherwise.
    ///
    /// It gets no error. Libraries subscribe again after a lost connection, whereas many raise an error to the application or ignore it.
    fn on_gap(&mut self) {
        if self.subscriptions.take_if(|subscriptions| !subscriptions.report_gap()).is_some() {
            metrics::counter!(telemetry::SUBSCRIBERS_CUT).increment(1);
            self.session.is_closing = true;
            self.client.killed().cancel();
        }
    }

    /// Appends pending messages after the replies that are ready, as far as the output limit allows.
    pub(super) fn deliver(&mut self) {
        self.deliver_monitored();
        if self.subscriptions.as_mut().is_some_and(|subscriptions| subscriptions.take_gap()) {
            self.on_gap();
        }
        // Client-side caching: process the latest changes now, so that the reply to a write is sent together with its invalidation.
        if self.session.is_tracking {
            self.client.tracking.lock().iter().for_each(Tracking::flush_changes);
        }
        if self.has_space_for_invalidations()
            && let Some(pending) = self.client.invalidations.take()
        {
            let version = self.session.version;
            // RESP2 has no push replies, so there an invalidation is a message on a special channel. Without a subscriber it is dropped.
            if version == Version::Resp3
                || self.subscriptions.as_ref().is_some_and(|subscriptions| subscriptions.has_channel(tracking::CHANNEL))
            {
                self.replies.push(version, |reply| pending.write(version, reply));
            }
        }
        while self.subscriptions.as_ref().is_some_and(|subscriptions| subscriptions.is_notified)
            && !self.must_pause_replies()
            && !self.session.is_closing
        {
            self.deliver_chunk();
        }
    }

    /// Whether there is space for invalidations. They get twice the limit of replies, so that replies do not crowd them out.
    pub(super) fn has_space_for_invalidations(&self) -> bool {
        self.replies.bytes() < 2 * OUTPUT_BYTES_MAX && !self.is_backlog_full && !self.session.is_closing
    }

    /// Writes one chunk of the subscriptions' messages.
    fn deliver_chunk(&mut self) {
        let Some(subscriptions) = &mut self.subscriptions else { return };
        let mut result = Ok(());
        self.replies.push(self.session.version, |reply| {
            result = subscriptions.deliver(&self.caller, &mut self.time_slice, reply);
        });
        if let Err(error) = result {
            // Redis also disconnects a subscriber whose buffer overflows. Here the client gets an error first.
            self.close_with_error(&error);
            self.subscriptions = None;
        }
    }
}
