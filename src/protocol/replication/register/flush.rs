//! What a proposer and an acceptor do for a flush (rule 31 of docs/protocol.md). `cluster/flush_steps.rs` has its steps.

use std::collections::BTreeMap;

use super::acceptor::Acceptor;
use super::base::Base;
use super::message::Address;
use super::proposer::Proposer;
use super::record::Record;
use super::tries::TryHistory;
use crate::cluster::flushes::Flushes;
use crate::store::is_flushed;
use crate::store::update::Op;
use crate::types::{Ballot, Key, ShardId};

impl Record {
    /// What is proposed in place of this record after a flush of this `version`. A flushed value gets no new ballot, or it could outlast
    /// the GC floor for which the flush is forgotten.
    pub(super) fn after_flush(self, version: Ballot) -> Self {
        if self.op != Op::Del && is_flushed(self.upd, version) {
            Self { upd: version, op: Op::Del, ..self }
        } else {
            self
        }
    }
}

impl Proposer {
    /// Ends the direct rounds that this node began before it knew of a flush, unless that waited for its report. Such a round may have
    /// begun after the flush, so its answer may be wrong. Or it was chosen before, so it cannot be evaluated again either.
    pub(super) fn end_direct_rounds_behind_flushes(&mut self) {
        let (me, flushes) = (self.config.me, self.config.electorate.flushes());
        let mut ended = Vec::new();
        for (address, queue) in &mut self.keys {
            let is_missed = flushes.in_force().get(&address.shard).is_some_and(|flush| !flush.reporters.contains(&me));
            let is_behind = |history: &TryHistory| {
                let version = flushes.version_for(&address.shard, &address.key);
                is_missed && history.open_direct_try().is_some_and(|attempt| is_flushed(attempt.upd, version))
            };
            let round = queue.round.take_if(|round| round.earlier_tries.as_ref().is_some_and(is_behind));
            ended.extend(round.and_then(|round| round.earlier_tries).map(|history| (address.clone(), history)));
        }
        for (address, history) in ended {
            self.report_unknown(history.updates().into_iter().map(|pending| pending.id));
            self.on_round_ended(&address);
        }
    }

    /// Whether the shard's rounds may only read in this epoch. The others send nothing, and start over in the next.
    pub(super) fn awaits_flush(&self, shard: &ShardId) -> bool {
        self.config.electorate.flushes().pending().contains_key(shard)
    }

    pub(super) fn after_flush(&self, address: &Address, base: Base) -> Base {
        base.after_flush(self.config.electorate.flushes().version_for(&address.shard, &address.key))
    }

    pub(super) fn all_after_flush(&self, shard: &ShardId, mut bases: BTreeMap<Key, Base>) -> BTreeMap<Key, Base> {
        for (key, base) in &mut bases {
            base.flushed_up_to = self.config.electorate.flushes().version_for(shard, key);
        }
        bases
    }
}

impl Acceptor {
    /// Refuses the ballots up to these flushes, under which a write would be deleted at once. Call it for each configuration that is
    /// installed, and after a restart.
    pub fn refuse_flushed_ballots(&mut self, flushes: &Flushes) {
        let versions = flushes.in_force().values().map(|flush| flush.version);
        self.promise_floor = versions.fold(self.promise_floor, Ballot::max);
    }
}
