//! The client of each update that is under way.

use std::time::Duration;

use tokio::sync::oneshot;

use crate::replication::Decision;
use crate::replication::register::{Address, OpId};
use crate::store::transaction::Transacted;
use crate::store::update::Update;
use crate::types::KeyMap;

/// How long after its deadline a client is answered "unknown" whatever holds its decision up.
const GRACE: Duration = Duration::from_millis(100);

/// Updates under way at once, peers' included.
pub(super) const CLIENTS_MAX: usize = 65_536;

#[derive(Debug)]
pub(super) enum ReplyTo {
    /// A client of this node.
    Here(oneshot::Sender<Decision>),
    /// One that asked for several keys at once.
    Several(oneshot::Sender<Decision<Transacted>>),
    /// Another replica, which has a client for this number of its own.
    Peer {
        peer: usize,
        number: u64,
        /// The key it is about.
        address: Address,
    },
}

/// One update's client.
#[derive(Debug)]
pub(super) struct Asker {
    pub(super) reply: ReplyTo,
    pub(super) started: Duration,
    pub(super) is_read: bool,
    pub(super) deadline: Duration,
    /// Where the update was handed to, and the update itself, for as long as nothing is known of it from there.
    pub(super) at_home: Option<AtHome>,
}

/// An update that another replica proposes for this one's client.
#[derive(Debug)]
pub(super) struct AtHome {
    pub(super) home: usize,
    pub(super) address: Address,
    pub(super) update: Update,
}

#[derive(Debug, Default)]
pub(super) struct Askers(KeyMap<OpId, Asker>);

impl Askers {
    pub(super) fn insert(&mut self, id: OpId, reply: ReplyTo, started: Duration, deadline: Duration, is_read: bool) {
        self.0.insert(id, Asker { reply, started, is_read, deadline, at_home: None });
    }

    pub(super) fn get(&self, id: OpId) -> Option<&Asker> {
        self.0.get(&id)
    }

    pub(super) fn get_mut(&mut self, id: OpId) -> Option<&mut Asker> {
        self.0.get_mut(&id)
    }

    /// The updates that are at `home`, as far as is known.
    pub(super) fn at_home(&self, home: usize) -> Vec<OpId> {
        let is_there = |client: &Asker| client.at_home.as_ref().is_some_and(|at| at.home == home);
        self.0.iter().filter(|(_, client)| is_there(client)).map(|(id, _)| *id).collect()
    }

    pub(super) fn remove(&mut self, id: OpId) -> Option<Asker> {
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

    /// Late updates whose record is chosen but not yet visible here, or whose shard file takes too long to open: the
    /// proposer's own deadlines do not reach them.
    pub(super) fn overdue(&self, now: Duration) -> Vec<OpId> {
        self.0.iter().filter(|(_, client)| client.deadline + GRACE <= now).map(|(id, _)| *id).collect()
    }
}
