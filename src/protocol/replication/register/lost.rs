//! Shards whose file this disk has lost: the acceptor's part in rule 13 of docs/protocol.md.
//!
//! The file held chosen records, some with this acceptor's vote. If the acceptor went on voting, a majority that includes it could miss
//! such a record. Its promises and open votes survive, in memory and in the journal. So it recovers in three steps:
//!
//! 1. `mark_file_lost` durably [refuses](super::refusals) every ballot of the shard. It returns C, the highest ballot at which the acceptor
//!    may have voted.
//! 2. A quorum of the other replicas settles its open votes. This node then fetches their rows, and so has all that the file held.
//! 3. `mark_file_restored` lowers the refusal to C, so the acceptor votes again above C.

use std::collections::BTreeSet;

use super::acceptor::{Acceptor, Entry};
use crate::types::{Ballot, ShardId};

/// As the upper bound of a shard's refusal, this means that every ballot is refused.
pub const ALL_BALLOTS: Ballot = Ballot(i64::MAX);

impl Acceptor {
    /// Stops voting in this shard. Other nodes may be notified once all appended entries are durable. Returns the highest ballot at
    /// which the acceptor may have voted before, or `None` if too many shards already have a refusal.
    pub fn mark_file_lost(&mut self, shard: &ShardId) -> Option<Ballot> {
        // The latest ceiling counts, even if its journal entry is not durable yet.
        let ceiling = self.ceilings_appended.back().map_or(self.ceiling, |(ceiling, _)| *ceiling);
        self.refuse_upto(shard, ALL_BALLOTS).then_some(ceiling)
    }

    /// Whether this disk has lost the shard's file, and has not got back what was in it.
    #[must_use]
    pub fn has_lost(&self, shard: &ShardId) -> bool {
        !self.refused_upto_by_shard.is_empty() && self.refused_upto_by_shard.get(shard) == Some(&ALL_BALLOTS)
    }

    /// All shards whose file is lost.
    #[must_use]
    pub fn lost(&self) -> BTreeSet<ShardId> {
        self.refused_upto_by_shard
            .iter()
            .filter(|(_, upto)| **upto == ALL_BALLOTS)
            .map(|(shard, _)| shard.clone())
            .collect()
    }

    /// Resumes voting above this ballot. Every chosen record that the file held has been restored here, or a later one of its key.
    pub fn mark_file_restored(&mut self, shard: &ShardId, upto: Ballot) {
        if self.has_lost(shard) {
            self.refused_upto_by_shard.insert(shard.clone(), upto);
            self.append(Entry::Refused(shard.clone(), upto));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replication::journal::Replay;
    use crate::replication::register::{AcceptorConfig, Restored};

    /// A restart must not make the acceptor vote while the shard is lost, nor refuse for ever after it is restored.
    #[test]
    fn a_lost_shard_stays_so_over_restarts_until_it_is_regained() {
        let shard = ShardId::parse("acme", "a").unwrap();
        // `disk` stands for the journal: it collects the acceptor's entries, and `restarted` builds a new acceptor from them.
        let mut disk = Replay::default();
        let restarted = |disk: &Replay| {
            let restored = Restored { refused: disk.refused.clone(), ..Restored::default() };
            Acceptor::new(AcceptorConfig::default(), restored)
        };
        let mut acceptor = restarted(&disk);
        // An ordinary refusal is not a loss.
        acceptor.refuse_upto(&shard, Ballot(5));
        assert!(!acceptor.has_lost(&shard));
        acceptor.mark_file_lost(&shard).unwrap();
        // A later, lower refusal must not undo the loss.
        acceptor.refuse_upto(&shard, Ballot(6));
        disk.apply(&acceptor.take_entries().0);
        let mut acceptor = restarted(&disk);
        assert_eq!(acceptor.lost(), BTreeSet::from([shard.clone()]));
        acceptor.mark_file_restored(&shard, Ballot(7));
        disk.apply(&acceptor.take_entries().0);
        // With or without a restart, the shard is no longer lost, and the refusal up to 7 is kept when the journal is compacted.
        for acceptor in [acceptor, restarted(&disk)] {
            assert!(!acceptor.has_lost(&shard));
            assert!(acceptor.entries_to_rewrite().contains(&Entry::Refused(shard.clone(), Ballot(7))));
        }
    }
}
