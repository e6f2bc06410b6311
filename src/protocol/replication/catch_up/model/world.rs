//! The model's states, and the events between them apart from the steps of fetches.

use super::super::FetchPurpose;
use super::copy::{DELETED, FLOOR, KEPT, Need, Node, TOMBSTONE, VALUE};
use super::steps::Running;
use crate::types::Ballot;

pub(super) const OBSERVER: usize = 3;
/// The voter whose place the observer takes in a change of voters.
const REPLACED: usize = 2;

/// A rule that is broken on purpose.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// As in 0.4.0: a new disk fetches from an observer too, outside of the queue, and adopts a floor whatever has entered meanwhile.
    ObserversFillNewDisks,
    /// As in 0.4.0: a floor is adopted only once the votes up to it are settled.
    AdoptionWaitsForVotes,
    MarkIgnored,
    PeerDoesNotSettle,
    /// As in 0.4.0: what a listing lacks counts without asking the peer again.
    PeerNotConfirmed,
    /// A key counts as deleted only if the peer lists no version of it.
    TombstoneTakenForRow,
    SyncWithoutTurn,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Collection {
    /// Before the first event.
    #[default]
    Done,
    UnderWay,
    Never,
}

/// How the voters differ at first. The observer always has both keys' values.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Start {
    #[default]
    Equal,
    /// The last voter has missed the deletion.
    DeletionMissed,
    /// The second voter has only an open vote for the kept key, and the third nothing.
    KeptKeyOnlyVotedFor,
    /// The first voter and the observer have the deleted row under the floor.
    RowCameBack,
    /// They lack the kept row under the floor.
    RowWasLost,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Scenario {
    pub(super) name: &'static str,
    pub(super) start: Start,
    pub(super) collection: Collection,
    /// The nodes that fetch, from any other.
    pub(super) fetching: &'static [usize],
    /// How many fetches run at once, on all nodes together.
    pub(super) fetches_max: usize,
    /// The voters that get a new disk, in this order, each once the others are ready.
    pub(super) new_disks: &'static [usize],
    /// The same for the loss of a file. The journal then has an old vote for the deleted key.
    pub(super) lost_files: &'static [usize],
    /// How often the deleted key's value arrives late, as a chosen record.
    pub(super) old_messages: u8,
    pub(super) has_readers: bool,
    pub(super) changes_voters: bool,
    /// An observer may drop its copy once.
    pub(super) drops_copy: bool,
    pub(super) fault: Option<Fault>,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Event {
    Begin {
        node: usize,
        peer: usize,
        purpose: FetchPurpose,
    },
    /// The fetch in this slot goes on. If it compares, the peer's log reaches back far enough, or has nothing.
    Proceed {
        slot: usize,
        log_reaches: bool,
    },
    GiveWay(usize),
    /// Its peer disconnects or stalls, or its client leaves.
    Abandon(usize),
    SettleVote(usize),
    VotersAgree,
    RaiseFloor(usize),
    DropTombstone(usize),
    NewDisk(usize),
    LoseFile(usize),
    OldMessage(usize),
    ChangeVoters,
    DropCopy(usize),
}

impl Event {
    /// Whether it happens by itself, so that progress may rely on it.
    pub(super) fn is_certain(self) -> bool {
        use Event::*;
        !matches!(self, Abandon(_) | NewDisk(_) | LoseFile(_) | OldMessage(_) | ChangeVoters | DropCopy(_))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct World {
    pub(super) nodes: [Node; 4],
    pub(super) fetches: Vec<Option<Running>>,
    /// How many of the scenario's faults have happened.
    new_disks: usize,
    lost_files: usize,
    old_messages: u8,
    has_changed_voters: bool,
    has_dropped_copy: bool,
}

impl World {
    pub(super) fn new(scenario: &Scenario) -> Self {
        let voter = || match scenario.collection {
            Collection::Done => Node::new(FLOOR, [None, Some(VALUE)], true),
            _ => Node::new(Ballot::ZERO, [Some(TOMBSTONE), Some(VALUE)], true),
        };
        let mut nodes = [voter(), voter(), voter(), Node::new(Ballot::ZERO, [Some(VALUE); 2], false)];
        nodes[OBSERVER].need = Some(Need::Behind);
        match scenario.start {
            Start::Equal => {}
            Start::DeletionMissed => (nodes[2].rows.by_key[DELETED], nodes[2].need) = (Some(VALUE), Some(Need::Behind)),
            Start::KeptKeyOnlyVotedFor => {
                (1..=OBSERVER).for_each(|n| nodes[n].rows.by_key[KEPT] = None);
                nodes[1].vote = Some(KEPT);
            }
            Start::RowCameBack | Start::RowWasLost => {
                let (key, row) =
                    if scenario.start == Start::RowCameBack { (DELETED, Some(VALUE)) } else { (KEPT, None) };
                for n in [0, OBSERVER] {
                    let damaged = Node::new(FLOOR, [row; 2], n != OBSERVER);
                    nodes[n] = Node { damaged_key: Some(key), ..damaged };
                }
            }
        }
        Self {
            nodes,
            fetches: vec![None; scenario.fetches_max],
            new_disks: 0,
            lost_files: 0,
            old_messages: 0,
            has_changed_voters: false,
            has_dropped_copy: false,
        }
    }

    fn voters(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.is_voter)
    }

    /// The events that may be next. Some turn out to change nothing.
    pub(super) fn events(&self, scenario: &Scenario) -> Vec<Event> {
        let mut events = Vec::new();
        for (slot, _) in self.fetches.iter().enumerate().filter(|(_, running)| running.is_some()) {
            events.extend([true, false].map(|log_reaches| Event::Proceed { slot, log_reaches }));
            events.extend([Event::GiveWay(slot), Event::Abandon(slot)]);
        }
        for &node in scenario.fetching {
            for peer in (0..self.nodes.len()).filter(|peer| *peer != node && self.fetches.contains(&None)) {
                let for_readers = (scenario.has_readers && self.nodes[peer].is_voter).then_some(FetchPurpose::Read);
                let purposes = for_readers.into_iter().chain([self.purpose(scenario, node, peer)]);
                events.extend(purposes.map(|purpose| Event::Begin { node, peer, purpose }));
            }
            events.extend((self.old_messages < scenario.old_messages).then_some(Event::OldMessage(node)));
            let may_drop = scenario.drops_copy && !self.has_dropped_copy && !self.nodes[node].is_voter;
            events.extend((may_drop && self.nodes[node].need != Some(Need::Vote)).then_some(Event::DropCopy(node)));
        }
        for n in 0..self.nodes.len() {
            events.extend([Event::SettleVote(n), Event::RaiseFloor(n), Event::DropTombstone(n)]);
        }
        let is_sound = self.voters().all(|node| node.need.is_none()) && self.nodes[OBSERVER].need != Some(Need::Vote);
        if is_sound {
            events.extend((scenario.collection == Collection::UnderWay).then_some(Event::VotersAgree));
            events.extend(scenario.new_disks.get(self.new_disks).map(|n| Event::NewDisk(*n)));
            events.extend(scenario.lost_files.get(self.lost_files).map(|n| Event::LoseFile(*n)));
            events.extend((scenario.changes_voters && !self.has_changed_voters).then_some(Event::ChangeVoters));
        }
        events
    }

    fn purpose(&self, scenario: &Scenario, node: usize, peer: usize) -> FetchPurpose {
        match self.nodes[node].need.filter(|_| self.nodes[peer].is_voter) {
            None if scenario.fault == Some(Fault::ObserversFillNewDisks) => FetchPurpose::CatchUp,
            None => FetchPurpose::Routine,
            Some(Need::Behind | Need::NewDisk) => FetchPurpose::CatchUp,
            Some(Need::LostFile) => FetchPurpose::Restore,
            Some(Need::FirstCopy) => FetchPurpose::Read,
            Some(Need::Vote) => FetchPurpose::Transfer,
        }
    }

    /// An error says what a fetch that has ended got wrong.
    pub(super) fn apply(&mut self, scenario: &Scenario, event: Event) -> Result<(), String> {
        match event {
            Event::Begin { node, peer, purpose } => {
                let slot = self.fetches.iter().position(Option::is_none).unwrap();
                return self.begin(scenario, slot, (node, peer), (purpose, purpose.priority()));
            }
            Event::Proceed { slot, log_reaches } => return self.proceed(scenario, slot, log_reaches),
            Event::GiveWay(slot) => {
                let Running { node, peer, purpose, priority, ticket, .. } = *self.fetches[slot].as_ref().unwrap();
                let queue = &self.nodes[node].queue;
                if ticket.is_some_and(|ticket| queue.has_turn(ticket) && queue.is_preempted(ticket.work)) {
                    self.end(slot);
                    return self.begin(scenario, slot, (node, peer), (purpose, priority.after_giving_way()));
                }
            }
            Event::Abandon(slot) => self.end(slot),
            // A node without its file takes part in no round.
            Event::SettleVote(n) => {
                let node = &mut self.nodes[n];
                if let Some(key) = node.vote.take_if(|_| node.need != Some(Need::LostFile)) {
                    node.install(key, VALUE);
                }
            }
            Event::VotersAgree => {
                if self.voters().all(|node| node.rows.by_key[DELETED] == Some(TOMBSTONE) && node.vote.is_none()) {
                    self.nodes.iter_mut().for_each(|node| node.may_raise_floor = node.is_voter);
                }
            }
            Event::RaiseFloor(n) => {
                if std::mem::take(&mut self.nodes[n].may_raise_floor) {
                    self.nodes[n].rows.floor = FLOOR;
                }
            }
            Event::DropTombstone(n) => {
                let rows = &mut self.nodes[n].rows;
                rows.by_key[DELETED].take_if(|row| !row.is_live && row.upd <= rows.floor);
            }
            Event::NewDisk(n) => {
                self.new_disks += 1;
                self.end_fetches_of(n);
                self.nodes[n].empty(Need::NewDisk);
            }
            Event::LoseFile(n) => {
                self.lost_files += 1;
                self.nodes[n].empty(Need::LostFile);
                self.nodes[n].vote = Some(DELETED);
            }
            Event::OldMessage(n) => {
                self.old_messages += 1;
                self.nodes[n].install(DELETED, VALUE);
            }
            Event::ChangeVoters => {
                self.has_changed_voters = true;
                self.end_fetches_of(OBSERVER);
                self.nodes[OBSERVER].begin_to_need(Need::Vote);
                self.nodes.iter_mut().for_each(|node| node.may_raise_floor = false);
            }
            Event::DropCopy(n) => {
                self.has_dropped_copy = true;
                self.nodes[n].empty(Need::FirstCopy);
            }
        }
        Ok(())
    }

    pub(super) fn end(&mut self, slot: usize) {
        let running = self.fetches[slot].take().unwrap();
        running.ticket.into_iter().for_each(|ticket| self.nodes[running.node].queue.leave(ticket));
    }

    fn end_fetches_of(&mut self, node: usize) {
        for slot in 0..self.fetches.len() {
            if self.fetches[slot].as_ref().is_some_and(|running| running.node == node) {
                self.end(slot);
            }
        }
    }

    /// The node has fetched all that this voter had. Two voters are a majority without it.
    pub(super) fn count_source(&mut self, n: usize, voter: usize) {
        let node = &mut self.nodes[n];
        node.sources[voter] = node.need.is_some();
        if node.sources.iter().filter(|is_source| **is_source).count() == 2 {
            node.sources = [false; 4];
            if node.need.take() == Some(Need::Vote) {
                (self.nodes[n].is_voter, self.nodes[REPLACED].is_voter) = (true, false);
            }
        }
    }

    /// What must hold in every state.
    pub(super) fn check(&self, scenario: &Scenario) -> Result<(), String> {
        for (n, node) in self.nodes.iter().enumerate() {
            // A node that does not fetch may have missed a row.
            let is_complete = node.rows.floor == FLOOR || (node.need.is_none() && scenario.fetching.contains(&n));
            if is_complete && node.rows.is_live(DELETED) && node.damaged_key != Some(DELETED) {
                return Err(format!("node {n} has the deleted row"));
            }
            if is_complete && !node.rows.is_live(KEPT) && node.damaged_key != Some(KEPT) {
                return Err(format!("node {n} lacks the kept row"));
            }
        }
        Ok(())
    }

    /// Whether no fetch runs, and the nodes that fetch are ready, with the right rows and the highest floor.
    pub(super) fn is_at_rest(&self, scenario: &Scenario) -> bool {
        let floor = self.nodes.iter().map(|node| node.rows.floor).max().unwrap();
        let is_well = |Node { rows, need, vote, .. }: &Node| {
            need.is_none() && vote.is_none() && rows.floor == floor && rows.knows_of_deletion() && rows.is_live(KEPT)
        };
        self.fetches.iter().all(Option::is_none) && scenario.fetching.iter().all(|n| is_well(&self.nodes[*n]))
    }
}
