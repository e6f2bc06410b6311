//! Carries out the steps of a fetch in the model, as `quorum/catch_up/fetch.rs` does in a node.

use super::super::{
    Compared, FetchEnd, FetchPurpose, FetchStep, Priority, ShardFetch, ShardFileId, Situation, Ticket, is_deleted_below,
};
use super::copy::{DELETED, KEPT, Need, Node, Rows, index, key, stored};
use super::world::{Fault, Scenario, World};
use crate::replication::scrub::{ReplicaReport, Verdict, judge};
use crate::store::digest::{Buckets, bucket_of};
use crate::store::recent::{Checksums, Difference, ListedRow, SummedRow, explain};
use crate::store::{RowState, should_fetch, was_collected_by_peer};
use crate::types::{Key, KeyMap};

const KEYS: [usize; 2] = [DELETED, KEPT];

/// One fetch that has begun and not ended.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Running {
    pub(super) node: usize,
    pub(super) peer: usize,
    pub(super) purpose: FetchPurpose,
    fetch: ShardFetch,
    step: FetchStep,
    pub(super) priority: Priority,
    /// Its place in the queue.
    pub(super) ticket: Option<Ticket>,
    /// The peer's copy at each answer that the step has had so far.
    answers: Vec<Rows>,
    /// The same at its first comparison, if it was a voter with all its rows.
    expected: Option<Rows>,
    /// The same at its last comparison.
    compared: Option<Rows>,
}

/// How many requests a step makes before it uses the answers.
fn requests(step: &FetchStep) -> usize {
    match step {
        FetchStep::ListNewer(_) => 2,
        FetchStep::LoadSnapshot
        | FetchStep::Compare { .. }
        | FetchStep::FetchRows(_)
        | FetchStep::ListDeleted { .. } => 1,
        _ => 0,
    }
}

fn keys_in(buckets: &Buckets) -> impl Iterator<Item = usize> {
    KEYS.into_iter().filter(|index| buckets.contains_key(&key(*index)))
}

fn difference(mine: &Rows, theirs: &Rows, within: &Buckets, log_reaches: bool) -> Difference {
    let listed = KEYS
        .into_iter()
        .filter(|_| log_reaches)
        .filter_map(|index| Some((key(index), ListedRow { theirs: theirs.by_key[index]?, mine: mine.by_key[index] })));
    let [mine, theirs] = [mine, theirs].map(|rows| Checksums::Total(rows.summary()));
    // All other buckets are empty.
    let within = KEYS.into_iter().map(|index| bucket_of(key(index).as_str())).collect::<Buckets>().and(within);
    explain(&mine, &theirs, &within, &listed.collect::<KeyMap<_, _>>(), std::iter::empty())
}

impl World {
    pub(super) fn begin(
        &mut self,
        scenario: &Scenario,
        slot: usize,
        (node, peer): (usize, usize),
        (purpose, priority): (FetchPurpose, Priority),
    ) -> Result<(), String> {
        let situation = Situation {
            file: ShardFileId(self.nodes[node].rows.file),
            is_filling: self.nodes[node].is_filling(),
            is_peer_replica: self.nodes[peer].is_voter || scenario.fault == Some(Fault::ObserversFillNewDisks),
        };
        let (fetch, step) = ShardFetch::begin(purpose, situation);
        let (ticket, answers, expected, compared) = Default::default();
        self.go_on(
            scenario,
            slot,
            Running { node, peer, purpose, fetch, step, priority, ticket, answers, expected, compared },
        )
    }

    /// Gets one answer of the peer, or takes one step. Changes nothing if the fetch has to wait.
    pub(super) fn proceed(&mut self, scenario: &Scenario, slot: usize, log_reaches: bool) -> Result<(), String> {
        let mut running = self.fetches[slot].clone().unwrap();
        if running.answers.len() == requests(&running.step) {
            let answers = std::mem::take(&mut running.answers);
            if let Some(next) = self.take_step(scenario, slot, &mut running, &answers, log_reaches) {
                running.step = next;
            }
            return self.go_on(scenario, slot, running);
        }
        let peer = &self.nodes[running.peer];
        if let FetchStep::Compare { settle, .. } = running.step {
            if self.is_loading(running.peer) || (settle && peer.need == Some(Need::LostFile)) {
                self.end(slot);
                return Ok(());
            }
            if settle && peer.vote.is_some() && scenario.fault != Some(Fault::PeerDoesNotSettle) {
                return Ok(());
            }
            if running.compared.replace(peer.rows).is_none() && peer.is_voter && peer.need.is_none() {
                running.expected = Some(peer.rows);
            }
        }
        running.answers.push(peer.rows);
        self.fetches[slot] = Some(running);
        Ok(())
    }

    fn is_loading(&self, node: usize) -> bool {
        self.fetches.iter().flatten().any(|running| running.node == node && running.step == FetchStep::LoadSnapshot)
    }

    /// `None` if the step has to wait.
    fn take_step(
        &mut self,
        scenario: &Scenario,
        slot: usize,
        running: &mut Running,
        answers: &[Rows],
        log_reaches: bool,
    ) -> Option<FetchStep> {
        let (peer, fetch, fault) = (self.nodes[running.peer].clone(), &mut running.fetch, scenario.fault);
        let node = &mut self.nodes[running.node];
        let mut install = |keys: &[usize], from: &Rows| {
            keys.iter().for_each(|index| from.by_key[*index].into_iter().for_each(|row| node.install(*index, row)));
        };
        Some(match running.step.clone() {
            FetchStep::AwaitTurn(_) if fault == Some(Fault::ObserversFillNewDisks) && !peer.is_voter => {
                fetch.on_turn(false)
            }
            FetchStep::AwaitTurn(work) => {
                let ticket = Ticket { number: slot as u64, work };
                let earlier = running.ticket.replace(ticket);
                let has_waited = earlier == Some(ticket);
                if !has_waited {
                    earlier.into_iter().for_each(|earlier| node.queue.leave(earlier));
                    node.queue.join(ticket, running.priority);
                }
                node.queue.has_turn(ticket).then(|| fetch.on_turn(has_waited))?
            }
            // Either may be, by the shard's size.
            FetchStep::ProbeSnapshot => fetch.on_snapshot_probed(log_reaches && peer.is_voter && !peer.is_filling()),
            FetchStep::LoadSnapshot => {
                install(&KEYS, &answers[0]);
                fetch.on_snapshot_loaded()
            }
            FetchStep::Compare { buckets, .. } => fetch.on_compared(Compared {
                difference: difference(&node.rows, &answers[0], &buckets.unwrap_or_else(Buckets::all), log_reaches),
                is_all: true,
                is_peer_behind: peer.need.is_some(),
                peer: answers[0].mark(),
                own: node.rows.mark(),
            }),
            FetchStep::FetchRows(missed) => {
                let keys: Vec<usize> = missed.iter().map(|(key, _)| index(key)).collect();
                install(&keys, &answers[0]);
                fetch.on_rows_fetched(keys.iter().all(|index| answers[0].by_key[*index].is_some()))
            }
            FetchStep::ListNewer(buckets) => {
                let listed: Vec<usize> =
                    keys_in(&buckets).filter(|index| answers[0].by_key[*index].is_some()).collect();
                install(&listed, &answers[1]);
                let is_old = |index: &usize| {
                    let (theirs, mine) = (answers[0].version(*index).unwrap(), node.rows.version(*index));
                    mine.is_none() && !should_fetch(theirs, mine, node.rows.floor)
                };
                fetch.on_newer_listed(listed.into_iter().filter(is_old).map(key).collect())
            }
            FetchStep::Confirm => {
                let seen = running.compared.filter(|_| fault == Some(Fault::PeerNotConfirmed));
                fetch.on_confirmed(seen.unwrap_or(peer.rows).mark(), node.rows.mark())
            }
            FetchStep::MarkOldRows(floor) => fetch.on_marked(floor, node.old_rows.mark(floor)),
            FetchStep::ListDeleted { buckets, floor } => {
                let is_deleted = |index: &usize| match (node.rows.by_key[*index], answers[0].version(*index)) {
                    (Some(mine), theirs) if fault == Some(Fault::TombstoneTakenForRow) => {
                        mine.is_live && was_collected_by_peer(mine.upd, theirs, floor)
                    }
                    (mine, theirs) => mine.is_some_and(|mine| is_deleted_below(floor, &stored(mine), theirs)),
                };
                fetch.on_deleted_listed(keys_in(&buckets).filter(is_deleted).map(key).collect())
            }
            FetchStep::DropVotes(_) if fault == Some(Fault::AdoptionWaitsForVotes) && node.vote.is_some() => {
                return None;
            }
            FetchStep::DropVotes(_) => {
                node.vote = None;
                fetch.on_votes_dropped()
            }
            FetchStep::AdoptFloor { floor, deleted, mark } => {
                let is_unchecked = matches!(fault, Some(Fault::MarkIgnored | Fault::ObserversFillNewDisks));
                if node.rows.floor < floor && (node.old_rows.begin_adoption(floor, mark) || is_unchecked) {
                    node.rows.floor = floor;
                    for key in &deleted {
                        node.rows.by_key[index(key)].take_if(|row| row.is_live);
                    }
                    node.old_rows.end_adoption();
                }
                fetch.on_adopted(node.rows.floor >= floor)
            }
            step @ (FetchStep::CheckDurability
            | FetchStep::SyncSnapshot
            | FetchStep::FetchRaisedBallots
            | FetchStep::End(_)) => panic!("{step:?} takes no time"),
        })
    }

    /// Takes the steps that do nothing in the model, and ends the fetch or keeps it.
    fn go_on(&mut self, scenario: &Scenario, slot: usize, mut running: Running) -> Result<(), String> {
        self.fetches[slot] = None;
        // That fault bypasses the queue, and is to be caught by the row that it brings back.
        let is_loading = self.is_loading(running.node) && scenario.fault != Some(Fault::ObserversFillNewDisks);
        let file = ShardFileId(self.nodes[running.node].rows.file);
        loop {
            running.step = match running.step {
                FetchStep::LoadSnapshot | FetchStep::SyncSnapshot if is_loading => {
                    return Err(format!("two fetches of node {} work on a snapshot at once", running.node));
                }
                FetchStep::CheckDurability if scenario.fault == Some(Fault::SyncWithoutTurn) => FetchStep::SyncSnapshot,
                FetchStep::CheckDurability => running.fetch.on_durability_checked(!is_loading, file),
                FetchStep::SyncSnapshot => running.fetch.on_synced(file),
                FetchStep::FetchRaisedBallots => running.fetch.on_ballots_fetched(),
                _ => break,
            };
        }
        let Running { node, peer, purpose, expected, .. } = running;
        let end = if let FetchStep::End(end) = &running.step { Some(end.clone()) } else { None };
        self.fetches[slot] = Some(running);
        let Some(end) = end else { return Ok(()) };
        self.end(slot);
        let Ok(FetchEnd { disputed, .. }) = end else { return Ok(()) };
        disputed.iter().for_each(|key| self.follow_majority(node, key));
        let Some(expected) = expected else { return Ok(()) };
        let Node { rows, damaged_key, .. } = self.nodes[node];
        if expected.knows_of_deletion() && rows.is_live(DELETED) && damaged_key != Some(DELETED) {
            return Err(format!("at the end of a fetch, node {node} has the deleted row"));
        }
        if expected.is_live(KEPT) && !rows.is_live(KEPT) && damaged_key != Some(KEPT) {
            return Err(format!("at the end of a fetch, node {node} lacks the kept row"));
        }
        if purpose != FetchPurpose::Routine {
            self.count_source(node, peer);
        }
        Ok(())
    }

    fn follow_majority(&mut self, n: usize, key: &Key) {
        let state = |rows: &Rows| RowState::of(key, rows.by_key[index(key)].map(stored).as_ref(), rows.floor);
        let others = self.nodes.iter().enumerate().filter(|(other, node)| *other != n && node.is_voter);
        let reports: Vec<_> =
            others.map(|(_, node)| ReplicaReport { floor: node.rows.floor, seen: state(&node.rows) }).collect();
        let node = &mut self.nodes[n];
        if let Verdict::Mend(correct) = judge(node.rows.floor, state(&node.rows), &reports, 3, node.is_voter) {
            node.rows.by_key[index(key)] = correct.map(|row| SummedRow { upd: row.upd, is_live: true });
        }
    }

    /// The step of the fetch in this slot, for the story of a violation.
    pub(super) fn describe(&self, slot: usize) -> String {
        let Running { node, peer, step, answers, .. } = self.fetches[slot].as_ref().unwrap();
        let name = format!("{step:?}").chars().take_while(char::is_ascii_alphabetic).collect::<String>();
        let part = if answers.len() < requests(step) { "is answered" } else { "takes effect" };
        format!("{node} from {peer}: {name} {part}")
    }
}
