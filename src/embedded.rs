//! The writes of a program that embeds the store. They take the way of the socket's: through replication, down to the store.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::replication::local::Unreplicated;
use crate::replication::register::OnLoss;
use crate::replication::writes::{self, AckBy};
use crate::replication::{Proposal, Replicator};
use crate::store::transaction::{Transacted, Transaction};
use crate::store::update::{Outcome, Update, Verdict};
use crate::store::{Error, Shard, Store};
use crate::types::{Ballot, Key, ShardId, Value};

impl Shard {
    /// Writes `value` at `key`, whatever was there. Returns the new version.
    ///
    /// [`Error::Invalid`] and [`Error::Rejected`] mean that nothing was written; [`Error::Timeout`] that nobody knows.
    pub async fn put(&self, key: &str, value: impl Into<Bytes>) -> Result<Ballot, Error> {
        let value = Value::parse(value.into(), self.config().value_bytes_max)?;
        let outcome = self.update(&self.parse_key(key)?, Update::put(value), None).await?;
        Ok(outcome.after.map(|row| row.upd).unwrap_or_default())
    }

    /// Deletes `key`. False where there was nothing to delete.
    pub async fn del(&self, key: &str) -> Result<bool, Error> {
        let outcome = self.update(&self.parse_key(key)?, Update::del(), None).await?;
        Ok(outcome.verdict == Verdict::Written)
    }

    /// Has one update of `key` agreed on, and returns what it came to. `timeout` is how long to wait; the replicator's
    /// default where there is none.
    ///
    /// Without a replicator the update is evaluated here. Then, and with one that is not durable, what was written is
    /// in the shard file and synced on return.
    pub async fn update(&self, key: &Key, update: Update, timeout: Option<Duration>) -> Result<Outcome, Error> {
        let proposal = Proposal { shard: self.id().clone(), key: key.clone(), update, timeout };
        writes::update(&*self.decider(), self, proposal, AckBy::Quorum).await
    }

    /// Has a transaction over keys of this shard agreed on: all that it writes, or nothing. See [`Shard::update`].
    pub async fn transact(&self, transaction: Transaction, timeout: Option<Duration>) -> Result<Transacted, Error> {
        writes::transact(&*self.decider(), self, transaction, timeout, OnLoss::Retry).await
    }

    /// Makes a [blind](Update::blind) update of `key` on this node alone: on return it is on this disk and shown to this node's clients, and it is
    /// proposed to the others as soon as there is a quorum. Whatever is agreed on with a higher version supersedes it.
    ///
    /// Without a replicator, or one that has no others, this is a write like any other.
    pub async fn write_local(&self, key: &Key, update: Update, timeout: Option<Duration>) -> Result<Outcome, Error> {
        let proposal = Proposal { shard: self.id().clone(), key: key.clone(), update, timeout };
        writes::update(&*self.decider(), self, proposal, AckBy::ThisNode).await
    }

    fn decider(&self) -> Arc<dyn Replicator> {
        self.replicator().unwrap_or_else(|| Arc::new(Unreplicated(self.share())))
    }
}

impl Store {
    /// Has one update of `key` agreed on, as [`Shard::update`] does. The shard's file is opened only where memory does not know the
    /// key.
    pub async fn update(
        &self,
        id: &ShardId,
        key: &Key,
        update: Update,
        timeout: Option<Duration>,
    ) -> Result<Outcome, Error> {
        self.shard(id).update(key, update, timeout).await
    }
}
