//! The write methods for a program that embeds the store. They take the same path as the socket's writes: through replication to the store.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::replication::local::Unreplicated;
use crate::replication::register::OnConflict;
use crate::replication::writes::{self, AckBy};
use crate::replication::{Proposal, Replicator};
use crate::store::transaction::{Transaction, TransactionOutcome};
use crate::store::update::{Outcome, Update, Verdict};
use crate::store::{Error, Rejection, Shard, Store, WritePriority};
use crate::types::{Ballot, Key, ShardId, Value};

impl Shard {
    /// Writes `value` at `key`, whatever was there. Returns the new version.
    ///
    /// [`Error::Invalid`] and [`Error::Rejected`] mean that nothing was written. [`Error::Timeout`] means that the outcome is unknown.
    pub async fn put(&self, key: &str, value: impl Into<Bytes>) -> Result<Ballot, Error> {
        let value = Value::parse(value.into(), self.config().value_bytes_max)?;
        let outcome = self.update(&self.parse_key(key)?, Update::put(value), None).await?;
        Ok(outcome.after.map(|row| row.upd).unwrap_or_default())
    }

    /// Deletes `key`. False if there was nothing to delete.
    pub async fn del(&self, key: &str) -> Result<bool, Error> {
        let outcome = self.update(&self.parse_key(key)?, Update::del(), None).await?;
        Ok(outcome.verdict == Verdict::Written)
    }

    /// Proposes one update of `key`, and returns its outcome. `timeout` is how long to wait; `None` selects the replicator's default.
    ///
    /// Without a replicator the update is evaluated here. In that case, and with a replicator that is not durable, the
    /// write is in the shard file and synced on return.
    pub async fn update(&self, key: &Key, update: Update, timeout: Option<Duration>) -> Result<Outcome, Error> {
        let proposal = Proposal { shard: self.id().clone(), key: key.clone(), update, timeout };
        Ok(writes::update(
            &*self.decider(),
            self,
            proposal,
            AckBy::Quorum(OnConflict::Retry),
            WritePriority::NewData,
            None,
        )
        .await?
        .map_err(Rejection::from)?)
    }

    /// Proposes a transaction over keys of this shard. It writes everything or nothing. See [`Shard::update`].
    pub async fn transact(
        &self,
        transaction: Transaction,
        timeout: Option<Duration>,
    ) -> Result<TransactionOutcome, Error> {
        let replicator = self.decider();
        let decide =
            |transaction| async { Ok::<_, Rejection>(replicator.transact(self.id(), transaction, timeout).await) };
        Ok(writes::transact(&*replicator, self, transaction, timeout, WritePriority::NewData, decide).await??)
    }

    /// Makes a [blind](Update::blind) update of `key` on this node alone. On return it is on this disk and visible to this node's clients.
    /// It is proposed to the other nodes as soon as there is a quorum, and any agreed write with a higher version supersedes it.
    ///
    /// Without a replicator, or with one that has no peers, this is an ordinary write.
    pub async fn write_local(&self, key: &Key, update: Update, timeout: Option<Duration>) -> Result<Outcome, Error> {
        let proposal = Proposal { shard: self.id().clone(), key: key.clone(), update, timeout };
        Ok(writes::update(&*self.decider(), self, proposal, AckBy::ThisNode, WritePriority::NewData, None)
            .await?
            .map_err(Rejection::from)?)
    }

    /// The replicator, or without one a stand-in that evaluates updates on this shard alone.
    fn decider(&self) -> Arc<dyn Replicator> {
        self.replicator().unwrap_or_else(|| Arc::new(Unreplicated(self.clone_with_file())))
    }
}

impl Store {
    /// Proposes one update of `key`, as [`Shard::update`] does. The shard's file is opened only if the key is not known in memory.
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
