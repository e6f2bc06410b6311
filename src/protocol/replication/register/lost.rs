//! Shards whose file this disk has lost: the acceptor's part in rule 13.
//!
//! ```text
//!   the file fails ─► no vote on any of its keys, durably ─► a quorum of others refuses ≤ C, and has settled that
//!                 ─► all that they have is here ─► votes again, above C
//! ```
//!
//! What was lost is what the file held: records known to be chosen, some by this acceptor's vote. Its promises, and its votes that
//! are open, lie in memory and in the journal.
//!
//! For as long as it lasts, every ballot of the shard counts as [refused](super::refusals), also after a restart.

use std::collections::BTreeSet;

use super::acceptor::{Acceptor, Entry};
use crate::types::{Ballot, ShardId};

/// Stands for every ballot where those of a shard are refused.
pub(in crate::replication) const EVERY: Ballot = Ballot(i64::MAX);

impl Acceptor {
    /// Votes on nothing in this shard from now on; others may be told once all that was appended is durable. Returns the ballot up to
    /// which it may have voted before. None where too many shards refuse something already.
    pub fn lose(&mut self, shard: &ShardId) -> Option<Ballot> {
        let ceiling = self.ceilings_appended.back().map_or(self.ceiling, |(ceiling, _)| *ceiling);
        self.refuse_upto(shard, EVERY).then_some(ceiling)
    }

    /// Whether this disk has lost the shard's file, and has not got back what was in it.
    #[must_use]
    pub fn has_lost(&self, shard: &ShardId) -> bool {
        !self.refused.is_empty() && self.refused.get(shard) == Some(&EVERY)
    }

    /// All of these.
    #[must_use]
    pub fn lost(&self) -> BTreeSet<ShardId> {
        self.refused.iter().filter(|(_, upto)| **upto == EVERY).map(|(shard, _)| shard.clone()).collect()
    }

    /// All that was chosen up to this ballot, up to which nobody votes any more, is here again: votes above it.
    pub fn regain(&mut self, shard: &ShardId, upto: Ballot) {
        if self.has_lost(shard) {
            self.refused.insert(shard.clone(), upto);
            self.append(Entry::Refused(shard.clone(), upto));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replication::journal::Replay;
    use crate::replication::register::{AcceptorConfig, Restored};

    /// A restart in between must not have it vote, nor one afterwards have it refuse for ever.
    #[test]
    fn a_lost_shard_stays_so_over_restarts_until_it_is_regained() {
        let shard = ShardId::parse("acme", "a").unwrap();
        let mut disk = Replay::default();
        let restarted = |disk: &Replay| {
            let restored = Restored { refused: disk.refused.clone(), ..Restored::default() };
            Acceptor::new(AcceptorConfig::default(), restored)
        };
        let mut acceptor = restarted(&disk);
        acceptor.refuse_upto(&shard, Ballot(5));
        assert!(!acceptor.has_lost(&shard));
        acceptor.lose(&shard).unwrap();
        acceptor.refuse_upto(&shard, Ballot(6));
        disk.take(&acceptor.take_entries().0);
        let mut acceptor = restarted(&disk);
        assert_eq!(acceptor.lost(), BTreeSet::from([shard.clone()]));
        acceptor.regain(&shard, Ballot(7));
        disk.take(&acceptor.take_entries().0);
        for acceptor in [acceptor, restarted(&disk)] {
            assert!(!acceptor.has_lost(&shard));
            assert!(acceptor.kept_entries().contains(&Entry::Refused(shard.clone(), Ballot(7))));
        }
    }
}
