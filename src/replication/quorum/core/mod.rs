//! Everything the driver does, without waiting: each input changes the registers, and what follows from it is queued
//! until [`Core::pump`] hands it to the journal and the peers.
//!
//! ```text
//!   Input / Event / WriterEvent ─► Core ─► acceptor, proposer ─► Sealed effects ─► (fsync) ─► send, commit, decide
//! ```

mod clients;
mod compacting;
mod comparing;
mod condition;
mod configuration;
mod date;
pub(super) mod disk;
mod floors;
mod gaps;
mod homes;
mod lost;
mod meeting;
mod metrics;
mod outbox;
mod peers;
mod room;
mod settling;
mod stale;
mod tasks;
pub(super) mod time;
mod transactions;
mod votes;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tokio::sync::oneshot;

use self::clients::{Clients, Reply};
use self::configuration::Configuration;
use self::disk::Disk;
use self::gaps::{Group, TornCopies};
use self::homes::{Contended, Forwarded};
use self::peers::{Link, Peer};
use self::settling::Settling;
use self::tasks::{Parked, Task};
use self::time::Time;
use super::handles::Handles;
use super::{Input, Installed, QuorumConfig};
use crate::clock::{Clock, Now};
use crate::replication::journal::WriterEvent;
use crate::replication::outbox::Outbox;
use crate::replication::register::{
    Acceptor, Action, Address, Body, BundleMessage, Claims, Commit, Message, OpId, Proposer, Record, SealedQueue,
};
use crate::replication::wire::{self, Batch};
use crate::store::replicator::{Decision, Proposal, Rejection};
use crate::store::transaction::Transacted;
use crate::transport::Event;
use crate::types::{Ballot, KeyMap, NodeId, ShardId, StorageId};

/// Tasks that wait for their shard file to be opened.
const PARKED_TASKS_MAX: usize = 65_536;
/// Peers that wait for a record which is not committed here yet.
const PULLS_MAX: usize = 65_536;
/// Updates under way at once from which on it pays to wait a moment for more.
const CROWD: usize = 8;

/// What waits for the journal.
#[derive(Debug)]
enum Effect {
    /// A message of this epoch; to nobody where it asks for a vote or is one, and there is another by then.
    Send {
        epoch: u64,
        to: usize,
        message: Message,
    },
    /// The same about several keys.
    SendBundle {
        epoch: u64,
        to: usize,
        message: BundleMessage,
    },
    Commit(Commit),
    Together(Group),
    /// The end of a transaction.
    Answer(OpId, Transacted),
    Accepted(outbox::Accepted),
    Done(oneshot::Sender<()>),
}

/// Clients whose record is chosen, at this ballot, and not visible here yet.
#[derive(Debug)]
struct Waiting {
    ballot: Ballot,
    decisions: Vec<(OpId, Decision)>,
}

pub(super) struct Core {
    config: QuorumConfig,
    configuration: Configuration,
    /// This node's own slot; none as long as it is no member.
    me: Option<usize>,
    handles: Handles,
    acceptor: Acceptor,
    proposer: Proposer,
    disk: Disk,
    /// The other members, by their slots.
    peers: BTreeMap<usize, Peer>,
    /// Who is connected, members and others, with which disk.
    connected: BTreeMap<NodeId, StorageId>,
    /// What was voted for when the joint epoch was installed and is open still.
    inherited: BTreeMap<Address, Ballot>,
    /// Those who compare rows with us and whose connection this driver has not heard of yet; bounded by the calls
    /// served at once.
    unmet: Vec<(NodeId, oneshot::Sender<()>)>,
    clients: Clients,
    outbox: Outbox,
    sealed: SealedQueue<Effect>,
    /// Messages of this node to itself.
    local: VecDeque<Message>,
    local_bundles: VecDeque<BundleMessage>,
    /// Decisions that wait until their record is visible here.
    waiting: KeyMap<Address, Vec<Waiting>>,
    /// Who waits for a record that is chosen but not on this disk yet, from which ballot on.
    pulls: KeyMap<Address, BTreeMap<usize, Ballot>>,
    claims: Claims,
    torn: TornCopies,
    contended: Contended,
    forwarded: Forwarded,
    parked: KeyMap<ShardId, Parked>,
    parked_tasks: usize,
    /// A chosen record was let go for want of room: rows are compared anew once there is some.
    missed: bool,
    /// The epoch as of which it was written down that this node has all that it replicates, by this process or the one before.
    noted_level: Option<u64>,
    /// The last writes before a restart whose fate is open.
    unsettled: KeyMap<Address, Ballot>,
    /// Who waits until what was accepted before is committed.
    settling: Settling,
    next_op: u64,
    seq: u64,
    barred: Option<String>,
    /// Shards whose file failed here, and up to where this node may have voted on them.
    lost: BTreeMap<ShardId, Ballot>,
    /// Takes no more updates, and tells these once none is under way.
    is_retiring: bool,
    retired: Vec<oneshot::Sender<()>>,
    closing: Option<oneshot::Sender<()>>,
    time: Time,
    /// Whether it can serve may have changed since that was last shown.
    has_news: bool,
    metrics: metrics::CoreMetrics,
}

impl Core {
    pub(super) fn new(
        config: QuorumConfig,
        installed: Installed,
        handles: Handles,
        acceptor: Acceptor,
        proposer: Proposer,
        disk: Disk,
        time: Time,
    ) -> Self {
        let Installed { membership, row } = installed;
        let others = membership.members().iter().filter(|member| member.node != config.node);
        let noted_level = handles.greeter.noted_level();
        Self {
            me: handles.me(),
            peers: others.map(|member| (member.replica(), Peer::new(member.node.clone()))).collect(),
            connected: BTreeMap::new(),
            inherited: BTreeMap::new(),
            configuration: Configuration::new(membership, row),
            acceptor,
            proposer,
            disk,
            unmet: Vec::new(),
            clients: Clients::default(),
            outbox: Outbox::new(config.outbox),
            sealed: SealedQueue::default(),
            local: VecDeque::new(),
            local_bundles: VecDeque::new(),
            waiting: KeyMap::default(),
            pulls: KeyMap::default(),
            claims: Claims::default(),
            torn: TornCopies::default(),
            contended: Contended::default(),
            forwarded: Forwarded::default(),
            parked: KeyMap::default(),
            parked_tasks: 0,
            missed: false,
            noted_level,
            unsettled: KeyMap::default(),
            settling: Settling::default(),
            // Boots in the high bits here too: an answer to a former self must not be taken for one's own.
            next_op: handles.greeter.boot() << 40,
            // Boots in the high bits: the count rises across restarts without being written down.
            seq: handles.greeter.boot() << 40,
            barred: None,
            lost: BTreeMap::new(),
            is_retiring: false,
            retired: Vec::new(),
            closing: None,
            time,
            has_news: false,
            metrics: metrics::CoreMetrics::default(),
            config,
            handles,
        }
    }

    /// Applies what the journal knew to be chosen, and marks what it left open.
    pub(super) fn recover(&mut self, chosen: Vec<(Address, Record)>, open: Vec<(Address, Ballot)>) {
        for (address, record) in chosen {
            self.publish(&Commit { address, record });
        }
        if self.membership().is_joint() {
            self.inherited = open.iter().cloned().collect();
        }
        for (address, ballot) in open {
            self.handles.manager.unsettle(&address.shard, &address.key);
            self.unsettled.insert(address, ballot);
        }
        self.let_votes_go(self.handles.clock.now());
        self.remember_lost();
        self.keep_time();
        self.see_whether_level();
        self.update_reachable();
    }

    /// True once everything that was asked of it before it was closed has ended.
    pub(super) fn is_finished(&self) -> bool {
        self.closing.is_some() && self.clients.is_empty()
    }

    /// True while many updates are under way here.
    pub(super) fn is_crowded(&self) -> bool {
        self.clients.len() >= CROWD
    }

    /// True while time matters.
    pub(super) fn is_busy(&self) -> bool {
        self.proposer.is_busy() || self.peers.values().any(Peer::holds_back)
    }

    pub(super) fn on_input(&mut self, now: Now, input: Input) {
        match input {
            Input::Propose { proposal, reply } => self.propose(now, proposal, reply),
            Input::Transact { shard, transaction, timeout, reply } => {
                self.transact(now, shard, transaction, timeout, reply);
            }
            Input::Accept { proposal, reply } => self.accept(now, proposal, reply),
            Input::ReadAhead { shard, result } => self.was_read(now, &shard, result),
            Input::Install { mut rows, done } => {
                let fetched = rows.len();
                rows.retain(|(address, record)| self.fits(&address.shard, [&record.op]));
                let is_all = rows.len() == fetched;
                let waiting = self.parked_tasks;
                for (address, record) in rows {
                    self.run_at_once(now, Task::Install(address, record));
                }
                if self.parked_tasks > waiting || !is_all {
                    // Not taken in yet: who waits is not told so, and compares again.
                    return;
                }
                let sealed = self.acceptor.after_all(Effect::Done(done));
                self.take(now, sealed);
            }
            Input::Parcel { from, batch } => self.on_parcel(now, &from, batch),
            Input::CaughtUp { peer, task, rows } => self.caught_up(peer, task, rows),
            Input::Compared { peer, task, same } => self.compared(peer, task, same),
            Input::Look { mine, theirs } => self.look(now, mine, &theirs),
            Input::LookAt { peer, mine, theirs } => self.look_at(now, &peer, Some(mine), Some(theirs)),
            Input::Epochs { reply } => {
                // Whoever asked and has gone needs no answer.
                let _ = reply.send(self.peers.iter().map(|(slot, peer)| (*slot, peer.epoch)).collect());
            }
            Input::Meet { peer, met } => self.meet(now, &peer, met),
            // Who asks wants all that was chosen with this node's vote.
            Input::Settle { shard, .. } if self.acceptor.has_lost(&shard) => {}
            Input::Inherited { .. } if !self.lost.is_empty() => {}
            Input::Settle { shard, done } => self.settle_upto(now, &shard, Ballot(i64::MAX), done),
            Input::Inherited { epoch, slot, done } => self.settle_inherited(now, epoch, slot, done),
            Input::Lost(asked) => self.on_lost(now, asked),
            Input::Records { shard, rows, reply } => drop(reply.send(self.records(&shard, rows))),
            Input::Mending(shard, step) => self.on_mending(now, &shard, step),
            Input::Floors(asked) => self.on_floors(now, asked),
            Input::PromiseAbove { ballot, done } => self.promise_above(now, ballot, done),
            Input::Voters { reply } => {
                // Whoever asked and has gone needs no answer.
                let _ = reply.send(self.voters());
            }
            Input::Synced { before, result } => self.on_synced(now, before, result),
            Input::Connected { reply } => {
                let slots = self.peers.iter().filter(|(_, peer)| peer.is_live()).map(|(slot, _)| *slot);
                // Whoever asked and has gone needs no answer.
                let _ = reply.send(slots.chain(self.me).collect());
            }
            Input::Avoid(nodes) => self.avoid(&nodes),
            Input::Retire(done) => {
                self.is_retiring = true;
                self.retired.push(done);
            }
            Input::Close(done) => self.closing = Some(done),
        }
    }

    pub(super) fn on_event(&mut self, now: Now, event: Event) {
        match event {
            Event::Up { node, hello } => self.on_up(&node, &hello),
            Event::Down { node, reason } => {
                let index = self.index(&node);
                self.connected.remove(&node);
                self.handles.greeter.lost(&node);
                self.handles.arrivals.forget(&node);
                self.torn.lose(&node);
                self.time.lose(&node);
                tracing::debug!(peer = %node, reason, "peer lost");
                let Some(index) = index else { return };
                self.note_votes();
                if let Some(peer) = self.peers.get_mut(&index) {
                    peer.down();
                }
                self.home_lost(now, index);
                self.update_reachable();
            }
            Event::Message { node, message } => match wire::decode::<Batch>(&message) {
                Ok(batch) => {
                    let is_empty = batch.messages.is_empty() && batch.bundles.is_empty();
                    match self.index(&node) {
                        Some(from) => self.on_batch(now, from, batch),
                        None => self.on_guest(now, &node, batch),
                    }
                    if is_empty {
                        self.hear_reading(&node, &message);
                    }
                }
                Err(malformed) => {
                    self.metrics.malformed.increment(1);
                    tracing::warn!(peer = %node, %malformed, "a batch was dropped");
                }
            },
        }
    }

    pub(super) fn on_writer(&mut self, now: Now, event: WriterEvent) {
        match event {
            WriterEvent::Durable { durable, position, rotated_at, closed_segments } => {
                self.acceptor.on_durable(durable);
                self.handles.greeter.set_durable(self.acceptor.ceiling(), position);
                let synced_before = self.disk.on_durable(now, rotated_at, closed_segments);
                for effect in self.sealed.release(durable) {
                    self.effect(now, effect);
                }
                // Only now, as what was just committed may be in an old segment.
                if let Some(before) = synced_before {
                    self.sync_files(before);
                }
            }
            WriterEvent::Full(error) => {
                self.disk.on_full(now, &error);
                self.has_news = true;
            }
            WriterEvent::RoomAgain => {
                self.disk.on_room();
                self.has_news = true;
            }
            WriterEvent::Remembered => {
                let known = self.disk.on_remembered();
                for peer in self.peers.values_mut() {
                    if matches!(peer.link, Link::Meeting(needed) if needed <= known) {
                        peer.link = Link::Up;
                    }
                }
                self.update_reachable();
            }
            WriterEvent::Failed(error) => {
                self.disk.on_failed();
                self.bar(error.to_string());
            }
        }
    }

    /// Lets time pass for rounds in flight.
    pub(super) fn on_tick(&mut self, now: Now) {
        self.proposer.on_tick(now);
    }

    /// What is done a few times a second, busy or not.
    pub(super) fn on_slow_tick(&mut self, now: Now, waiting: usize) {
        self.on_tick(now);
        let overdue: Vec<OpId> = self.clients.overdue(now.monotonic);
        for id in overdue {
            self.decide(now, id, Decision::Timeout, Ballot::ZERO);
        }
        self.settle_stale(now);
        self.note_mended();
        self.mend_torn(now);
        if self.missed && self.has_room() && self.full().is_none() && !self.handles.manager.is_any_clogged() {
            self.missed = false;
            self.compare_anew();
        }
        self.acceptor.hasten();
        self.acceptor.on_slow_tick(now);
        self.peers.values_mut().for_each(Peer::unblock);
        self.note_votes();
        self.correct_date(now);
        self.keep_time();
        self.see_to_room(now);
        for (shard, failure) in self.handles.manager.failures() {
            self.given_up(&shard, &failure);
        }
        self.metrics.inbox.set(waiting as f64);
        self.metrics.update(self.proposer.counts(), self.acceptor.pending(), self.live());
        self.metrics.show_outbox(&self.outbox_status(now));
    }

    /// Does everything that follows from what came in, up to what must wait for the disk or a peer.
    pub(super) fn pump(&mut self, now: Now) {
        self.drain(now);
        loop {
            let actions = self.proposer.take_actions();
            let has_local = !self.local.is_empty() || !self.local_bundles.is_empty();
            if actions.is_empty() && (!has_local || self.me.is_none()) {
                break;
            }
            for action in actions {
                self.act(now, action);
            }
            while let Some((me, message)) = self.me.and_then(|me| Some((me, self.local.pop_front()?))) {
                self.receive(now, me, message);
            }
            while let Some((me, message)) = self.me.and_then(|me| Some((me, self.local_bundles.pop_front()?))) {
                self.receive_bundle(now, me, message);
            }
        }
        self.append(now);
        let stamp = self.stamp(now);
        // Who leaves may not come back to it.
        let is_leaving = self.is_retiring || self.closing.is_some();
        for peer in self.peers.values_mut() {
            match is_leaving {
                true => peer.flush(stamp, &*self.handles.transport),
                false => peer.flush_due(now.monotonic, stamp, &*self.handles.transport),
            }
        }
        if self.take_back_unsent() {
            return self.pump(now);
        }
        if self.clients.is_empty() && self.is_handed_on() {
            for done in self.retired.drain(..) {
                // Whoever waited and has gone needs no answer.
                let _ = done.send(());
            }
        }
    }

    fn propose(&mut self, now: Now, proposal: Proposal, reply: oneshot::Sender<Decision>) {
        let Proposal { shard, key, update, timeout } = proposal;
        if let Some(rejection) = self.unfit_to_propose(&shard, update.change.may_write()) {
            return self.tell(reply, Decision::Reject(rejection));
        }
        let within = timeout.unwrap_or(self.config.propose_timeout);
        let (id, deadline) = self.admit(now, Reply::Here(reply), within, update.is_read());
        let address = Address { shard, key };
        // A home does not know what was accepted here alone, and might number this below it.
        let is_free = self.outbox.get(&address).is_none();
        match self.better_home(now, &address, update.is_read()).filter(|_| is_free) {
            Some(home) => self.forward(now, home, address, id, update, within),
            None => self.proposer.propose(address, id, update, deadline),
        }
    }

    fn act(&mut self, now: Now, action: Action) {
        match action {
            Action::Start(address) => self.run(now, Task::Start(address)),
            // A question promises nothing and its number never becomes a ballot: it need not wait for the disk.
            Action::Ask { message, .. } if matches!(message.body, Body::Read { .. }) => {
                for &to in &self.proposer.electors(&message.address.shard).replicas {
                    self.send(now, to, message.clone());
                }
            }
            // Its slot is another's now, or nobody's: what was begun under it is not gone on with.
            Action::Ask { .. } if self.me.is_none() => {}
            Action::Ask { ballot, message } => {
                // The ballot was issued here: it must be under the durable ceiling before anybody hears of it.
                let epoch = self.membership().epoch();
                for &to in &self.proposer.electors(&message.address.shard).replicas {
                    let effect = Effect::Send { epoch, to, message: message.clone() };
                    let sealed = self.acceptor.seal(ballot, now, effect);
                    self.take(now, sealed);
                }
            }
            Action::Chosen { address, record, announce, decisions } => {
                if announce {
                    self.announce(now, &address, record.ballot);
                }
                self.metrics.folded.record(decisions.len() as f64);
                self.run(now, Task::Chosen { address, record, decisions });
            }
            // The same, with what can be done.
            Action::Decide(id, Decision::Reject(Rejection::NoQuorum(why))) => {
                let why = self.missing_voters().unwrap_or(why);
                self.decide(now, id, Decision::Reject(Rejection::NoQuorum(why)), Ballot::ZERO);
            }
            Action::Decide(id, decision) => self.decide(now, id, decision, Ballot::ZERO),
            Action::Contended(address) => self.contended.mark(now.monotonic, address),
            Action::AskAll { .. } if self.me.is_none() => {}
            Action::AskAll { ballot, message } => self.ask_all(now, ballot, &message),
            Action::Settled { bundle, noted, ended } => self.settled_bundle(now, bundle, &noted, ended),
            Action::Transacted(id, decision) => self.answer(now, id, decision),
        }
    }

    fn announce(&mut self, now: Now, address: &Address, ballot: Ballot) {
        for to in self.told_of(&address.shard) {
            self.send(now, to, Message { address: address.clone(), body: Body::Commit { ballot } });
        }
    }

    /// The peers that are told of all that is chosen in the shard.
    fn told_of(&self, shard: &ShardId) -> Vec<usize> {
        let (electors, copies) = (self.proposer.electors(shard), &self.handles.copies);
        let holds = |(slot, peer): (&usize, &Peer)| {
            let holds =
                shard.is_system() || electors.replicas.contains(slot) || copies.is_followed_by(&peer.node, shard);
            holds.then_some(*slot)
        };
        self.peers.iter().filter_map(holds).collect()
    }

    fn on_batch(&mut self, now: Now, from: usize, batch: Batch) {
        if let Some(peer) = self.peers.get_mut(&from) {
            peer.hear_date(self.time.date.at(now.monotonic), batch.wall, batch.correction);
            peer.epoch = batch.epoch;
        }
        self.correct_date(now);
        if batch.epoch != self.membership().epoch() {
            return self.on_other_epoch(now, from, batch);
        }
        for message in batch.messages {
            self.receive(now, from, message);
        }
        for message in batch.bundles {
            self.receive_bundle(now, from, message);
        }
    }

    fn receive(&mut self, now: Now, from: usize, message: Message) {
        if let Body::Prepare { ballot, .. }
        | Body::Accept { record: Record { ballot, .. }, .. }
        | Body::Commit { ballot } = message.body
        {
            self.proposer.observe(now, ballot);
        }
        match message.body {
            Body::Refused { .. } if message.body == room::IS_FULL => self.on_peer_full(now, from),
            Body::Promised { .. } | Body::Held { .. } | Body::Accepted { .. } | Body::Refused { .. } => {
                let peer = self.peers.get_mut(&from).filter(|peer| peer.votes());
                if self.me == Some(from) || peer.is_some() {
                    if let (Some(peer), Body::Promised { ballot, .. } | Body::Accepted { ballot, .. }) =
                        (peer, &message.body)
                    {
                        peer.voted = peer.voted.max(Some(*ballot));
                    }
                    self.proposer.on_message(now, from, message);
                }
            }
            _ => self.run(now, Task::Message { from, epoch: self.membership().epoch(), message }),
        }
    }

    /// Names an update and remembers who waits for it, and until when.
    fn admit(&mut self, now: Now, reply: Reply, within: Duration, is_read: bool) -> (OpId, Duration) {
        self.next_op += 1;
        let id = OpId(self.next_op);
        let deadline = now.monotonic + within;
        self.clients.insert(id, reply, now.monotonic, deadline, is_read);
        (id, deadline)
    }

    /// Tells who waits for an update how it ended; `on` is the ballot of the record that the answer stands on, zero
    /// where there is none.
    fn decide(&mut self, now: Now, id: OpId, decision: Decision, on: Ballot) {
        // Neither background completions nor what comes out of the outbox have a client.
        let Some(client) = self.clients.remove(id) else { return self.drained(now, id, &decision) };
        match client.reply {
            Reply::Here(reply) => {
                self.metrics.took(client.is_read, now.monotonic.saturating_sub(client.started));
                self.tell(reply, decision);
            }
            // Of several keys nothing is decided here but that their time is over.
            Reply::Several(reply) => {
                self.metrics.took(client.is_read, now.monotonic.saturating_sub(client.started));
                self.tell(reply, Decision::Timeout);
            }
            Reply::Peer { peer, number, address } => self.decide_for(now, peer, number, address, decision, on),
        }
    }

    /// Tells a client of this node how what it asked for ended, or that it was not even begun.
    fn tell<T>(&mut self, reply: oneshot::Sender<Decision<T>>, decision: Decision<T>) {
        self.metrics.count(&decision);
        // A client that has gone needs no answer.
        let _ = reply.send(decision);
    }

    /// Says that it has ended, to who closed it.
    pub(super) fn finish(mut self) {
        self.peers.values_mut().for_each(Peer::stop_comparing);
        self.tell_what_stays();
        self.note_mended();
        self.torn = TornCopies::default();
        self.disk.append_last(&mut self.acceptor);
        let closing = self.closing.take();
        // The journal's thread ends here, after everything that was submitted.
        drop(self);
        if let Some(done) = closing {
            let _ = done.send(());
        }
    }
}
