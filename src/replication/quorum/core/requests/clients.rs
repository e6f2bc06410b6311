//! The table of updates in flight, with the client and the deadline of each.

use std::time::Duration;

use crate::replication::quorum::reply::DecisionSender;
use crate::replication::register::{Address, OpId};
use crate::store::transaction::TransactionOutcome;
use crate::store::update::{Outcome, Update};
use crate::timers::PROPOSAL_GRACE;
use crate::types::KeyMap;

/// Updates in flight at once, peers' included.
pub(super) const CLIENTS_MAX: usize = 65_536;

/// Where the decision on an update is sent.
#[derive(Debug)]
pub(super) enum ReplyTo {
    /// A client of this node.
    Local(DecisionSender<Outcome>),
    /// A client of this node with a multi-key transaction.
    LocalTransaction(DecisionSender<TransactionOutcome>),
    /// Another replica, which forwarded the update to this node. `number` is that replica's own id for the update.
    Peer {
        peer: usize,
        number: u64,
        /// The key it is about.
        address: Address,
    },
}

/// One update's client.
#[derive(Debug)]
pub(super) struct Requester {
    pub(super) reply: ReplyTo,
    pub(super) started: Duration,
    pub(super) is_read: bool,
    pub(super) deadline: Duration,
    /// The home that the update was forwarded to, and the update itself, until the home answers.
    pub(super) forwarded: Option<ForwardedUpdate>,
}

/// An update that another replica proposes for this one's client.
#[derive(Debug)]
pub(super) struct ForwardedUpdate {
    pub(super) home: usize,
    pub(super) address: Address,
    pub(super) update: Update,
}

/// The client of each update in flight, by the id under which the proposer knows the update.
#[derive(Debug, Default)]
pub(super) struct Requesters(KeyMap<OpId, Requester>);

impl Requesters {
    pub(super) fn insert(&mut self, id: OpId, reply: ReplyTo, started: Duration, deadline: Duration, is_read: bool) {
        self.0.insert(id, Requester { reply, started, is_read, deadline, forwarded: None });
    }

    pub(super) fn get(&self, id: OpId) -> Option<&Requester> {
        self.0.get(&id)
    }

    pub(super) fn get_mut(&mut self, id: OpId) -> Option<&mut Requester> {
        self.0.get_mut(&id)
    }

    /// The updates that were forwarded to `home`, and that it has not answered yet.
    pub(super) fn forwarded_to(&self, home: usize) -> Vec<OpId> {
        let is_at_home = |client: &Requester| client.forwarded.as_ref().is_some_and(|forwarded| forwarded.home == home);
        self.0.iter().filter(|(_, client)| is_at_home(client)).map(|(id, _)| *id).collect()
    }

    pub(super) fn remove(&mut self, id: OpId) -> Option<Requester> {
        self.0.remove(&id)
    }

    pub(super) fn is_full(&self) -> bool {
        self.0.len() >= CLIENTS_MAX
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The updates that are past their deadline. The proposer's own deadlines miss those whose record is chosen but not
    /// yet visible here, and those whose shard file is slow to open.
    pub(super) fn overdue(&self, now: Duration) -> Vec<OpId> {
        self.0.iter().filter(|(_, client)| client.deadline + PROPOSAL_GRACE <= now).map(|(id, _)| *id).collect()
    }
}
