//! A connection's subscriptions, and what is pushed to it between replies: published messages and cache invalidations.

use super::connection::{Begun, Connection, OUTPUT_BYTES_MAX};
use super::pubsub::{Publish, SubscriptionChange, Subscriptions};
use super::reply::Version;
use super::request::Request;
use super::tracking::{self, Tracking};

impl Connection {
    /// True for a RESP2 connection with subscriptions, on which a reply cannot be distinguished from a message.
    pub(super) fn is_subscribed(&self) -> bool {
        self.session.version == Version::Resp2 && self.subscriptions.is_some()
    }

    /// Subscribes or unsubscribes. If the change has to pause, for the client or for other tasks, the rest comes back as `NotYet`.
    pub(super) fn pubsub(&mut self, mut change: SubscriptionChange) -> Begun {
        // Messages that arrived before an unsubscribe are delivered before it is confirmed.
        while self.subscriptions.as_mut().is_some_and(|subscriptions| subscriptions.must_deliver_before(&mut change)) {
            if self.is_full() {
                return Begun::NotYet(Request::SubscriptionChange(change));
            }
            self.deliver_chunk();
        }
        let Self { caller, session, slice, .. } = self;
        // Creates the connection's `Subscriptions`, if it has none yet. `slice` counts the work done since the task last yielded.
        let create = || {
            Subscriptions::new(
                caller.messages(),
                caller.service().pools.subscriptions.reservation_for(&session.keyspace.shard.org),
            )
        };
        let (subscriptions, mut outcome) = (self.subscriptions.get_or_insert_with(|| Box::new(create())), Ok(()));
        self.replies.write(session.version, |reply| {
            outcome = subscriptions.change(&mut change, &session.keyspace, caller, slice, reply);
        });
        self.subscriptions.take_if(|subscriptions| subscriptions.len() == 0);
        // The connection waits until the other nodes have processed the changed subscriptions.
        self.waits_for_peers = true;
        match outcome {
            Err(refusal) => self.refuse(&refusal),
            Ok(()) if change.has_no_names() => {}
            Ok(()) => return Begun::NotYet(Request::SubscriptionChange(change)),
        }
        Begun::Yes
    }

    /// `PUBLISH`: checks access, queues the message, and replies with the number of subscribers.
    pub(super) fn publish(&mut self, publish: Publish) {
        let message = publish.authorize(&self.session.keyspace, &self.caller);
        match message.and_then(|message| self.caller.messages().publish(message, &mut self.slice)) {
            Ok(published) => {
                self.waits_for_peers |= published.is_congested;
                self.answer(|reply| reply.count(published.subscribers));
            }
            Err(why) => self.fail(&why),
        }
    }

    /// Appends pending messages after the replies that are ready, as far as the output limit allows.
    pub(super) fn deliver(&mut self) {
        // Client-side caching: process the latest changes now, so that the reply to a write is sent together with its invalidation.
        if self.session.is_tracking {
            self.client.tracking.lock().iter().for_each(Tracking::flush_changes);
        }
        if self.takes_invalidations()
            && let Some(pending) = self.client.invalidations.take()
        {
            let version = self.session.version;
            // RESP2 has no push replies, so there an invalidation is a message on a special channel. Without a subscriber it is dropped.
            if version == Version::Resp3
                || self.subscriptions.as_ref().is_some_and(|some| some.has_channel(tracking::CHANNEL))
            {
                self.answer(|reply| pending.write(version, reply));
            }
        }
        while self.subscriptions.as_ref().is_some_and(|some| some.is_notified)
            && !self.is_output_full()
            && !self.session.ended
        {
            self.deliver_chunk();
        }
    }

    /// Whether there is space for invalidations. They get twice the limit of replies, so that replies do not crowd them out.
    /// `backlog.reached_limit()` is the limit on unread replies that has been reached, if any.
    pub(super) fn takes_invalidations(&self) -> bool {
        self.replies.bytes() < 2 * OUTPUT_BYTES_MAX && self.backlog.reached_limit().is_none() && !self.session.ended
    }

    /// Writes one chunk of the subscriptions' messages.
    fn deliver_chunk(&mut self) {
        let Some(subscriptions) = &mut self.subscriptions else { return };
        let mut cut = Ok(());
        self.replies
            .write(self.session.version, |reply| cut = subscriptions.deliver(&self.caller, &mut self.slice, reply));
        if let Err(cut) = cut {
            // Redis also disconnects a subscriber whose buffer overflows. Here the client gets an error first.
            self.give_up(&cut);
            self.subscriptions = None;
        }
    }
}
