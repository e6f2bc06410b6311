//! Withheld values (rule 30 of docs/protocol.md): a replica reports large rows by their versions alone, and the proposer's driver loads
//! each value once, from any copy that has that version.

use std::collections::BTreeMap;
use std::time::Duration;

use super::BundleBody;
use super::heavy::HEAVY_BYTES;
use super::resolve::agreeing_majority;
use super::round::{BundlePhase, BundleRound, ValueLoad, WantedValues};
use crate::clock::Now;
use crate::cluster::flushes::Flushes;
use crate::replication::Decision;
use crate::replication::register::proposer::Proposer;
use crate::replication::register::record::Vote;
use crate::store::update::{Op, Row};
use crate::store::{Rejection, is_flushed};
use crate::types::{Ballot, Key};

impl BundleBody {
    /// Takes the value of version `upd` out of the vote at this `position`, if this is the answer to a Read or a Prepare.
    pub fn withhold(&mut self, position: usize, upd: Ballot) {
        if let Self::Held { votes, .. } | Self::Promised { votes, .. } = self
            && let Some(Vote::Record { upd: voted, op, .. }) = votes.get_mut(position)
            && *voted == upd
        {
            op.take_if(|op| op.value().is_some());
        }
    }
}

impl Proposer {
    /// The rounds that have begun to wait for values. Each waits until [`Self::on_values`], its deadline, or a call that ends it.
    pub fn take_wanted_values(&mut self) -> Vec<WantedValues> {
        std::mem::take(&mut self.transactions.wanted_values)
    }

    /// Hands a round the rows that were found. It starts over if one of the wanted versions is not among them.
    pub fn on_values(&mut self, now: Now, ballot: Ballot, rows: Vec<(Key, Row)>) {
        let Some(mut round) = self.take_if_loading(ballot) else { return };
        round.loaded.extend(rows);
        round.value_load = ValueLoad::Done;
        self.start_step_timer(now, &mut round, 0);
        if round.fill_in_values() && round.wanted_values(ballot, self.config.electorate.flushes()).is_some() {
            // A busy key would be overwritten during each load, so the next Prepare claims the keys.
            round.has_missed_a_value = true;
            self.back_off_bundle(now, ballot, round);
        } else if matches!(round.phase, BundlePhase::Reading(_)) {
            self.try_answer_read(now, ballot, round);
        } else {
            self.on_majority_promised(now, ballot, round);
        }
    }

    /// Ends a round whose values will not be loaded.
    pub fn reject_round(&mut self, now: Now, ballot: Ballot, why: Rejection) {
        if let Some(round) = self.take_if_loading(ballot) {
            let decision = if round.tries.is_empty() { Decision::Reject(why) } else { Decision::Timeout };
            self.end_job(now, &round, Some(decision));
        }
    }

    /// Ends a read without a decision, for a caller to whom its [`WantedValues::snapshot`] is enough.
    pub fn drop_loading_read(&mut self, now: Now, ballot: Ballot) {
        if let Some(round) = self.take_if_loading(ballot) {
            self.end_job(now, &round, None);
        }
    }

    fn take_if_loading(&mut self, ballot: Ballot) -> Option<Box<BundleRound>> {
        let is_loading = self.transactions.running.get(&ballot)?.value_load == ValueLoad::Pending;
        if is_loading && self.is_reading_or_preparing(ballot) {
            self.transactions.running.remove(&ballot)
        } else {
            None
        }
    }

    /// Puts the loaded values into the answers of the round's step. Returns the round, unless it has to wait for more of them.
    pub(super) fn unless_loading(&mut self, ballot: Ballot, mut round: Box<BundleRound>) -> Option<Box<BundleRound>> {
        if round.fill_in_values()
            && round.value_load == ValueLoad::NotAsked
            && let Some(wanted) = round.wanted_values(ballot, self.config.electorate.flushes())
        {
            self.transactions.wanted_values.push(wanted);
            (round.value_load, round.step_deadline) = (ValueLoad::Pending, Duration::MAX);
            round.message_bytes = round.message_bytes.max(HEAVY_BYTES);
        }
        if round.value_load != ValueLoad::Pending {
            return Some(round);
        }
        self.transactions.running.insert(ballot, round);
        None
    }
}

impl BundleRound {
    /// Returns whether any vote still lacks its value.
    fn fill_in_values(&mut self) -> bool {
        let mut lacks_any = false;
        let fill_in = |votes: &mut Vec<Vote>| {
            for (key, vote) in self.keys.iter().zip(votes) {
                if let Vote::Record { upd, op: op @ None, .. } = vote {
                    *op = self.loaded.get(key).filter(|row| row.upd == *upd).map(|row| Op::Put(row.value.clone()));
                    lacks_any |= op.is_none();
                }
            }
        };
        match &mut self.phase {
            BundlePhase::Reading(replies) => replies.values_mut().for_each(fill_in),
            BundlePhase::Preparing(promises) => promises.values_mut().map(|own| &mut own.votes).for_each(fill_in),
            _ => {}
        }
        lacks_any
    }

    /// What the round lacks of the records that it will build on. `None` if nothing, or if it does not know those yet.
    fn wanted_values(&self, ballot: Ballot, flushes: &Flushes) -> Option<WantedValues> {
        let answers: Vec<(usize, &[Vote])> = match &self.phase {
            BundlePhase::Reading(replies) => agreeing_majority(replies, &self.replica_set.quorums)?,
            BundlePhase::Preparing(promises) => promises.iter().map(|(voter, own)| (*voter, &*own.votes)).collect(),
            _ => return None,
        };
        let (mut versions, mut snapshot) = (BTreeMap::new(), Vec::new());
        for (index, key) in self.keys.iter().enumerate() {
            let rank = |vote: &&Vote| match vote {
                Vote::Record { ballot, op, .. } => (*ballot, Some(op.is_some())),
                Vote::Absent(floor) => (*floor, None),
            };
            let highest = answers.iter().filter_map(|(_, votes)| votes.get(index)).max_by_key(rank)?;
            if let Vote::Record { upd, op: None, .. } = highest {
                versions.insert(key.clone(), *upd);
            }
            snapshot.push(match highest {
                Vote::Absent(_) | Vote::Record { op: Some(Op::Del), .. } => None,
                Vote::Record { upd, .. } => {
                    Some(*upd).filter(|upd| !is_flushed(*upd, flushes.version_for(&self.job.shard, key)))
                }
            });
        }
        (!versions.is_empty()).then(|| WantedValues {
            ballot,
            shard: self.job.shard.clone(),
            has_others_keys: versions.keys().any(|key| !self.job.has_key(key)),
            versions,
            replicas: answers.iter().map(|(voter, _)| *voter).collect(),
            snapshot: matches!(self.phase, BundlePhase::Reading(_)).then_some(snapshot),
        })
    }
}
