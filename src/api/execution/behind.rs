//! Local reads of a node that [is behind](crate::replication::Replicator::is_behind). They ask a majority, or wait until the node has
//! caught up, whichever is sooner. Without a majority they answer from the copy, as ever. Reads during a first copy are alike.

use std::sync::Arc;
use std::time::Duration;

use super::command::{Address, Consistency, Get};
use super::service::Service;
use crate::api::error::ApiError;
use crate::store::Shard;
use crate::store::update::Row;
use crate::types::ShardId;

/// Before a majority is asked again. A node that starts has none for a moment.
const BACK_OFF: Duration = Duration::from_millis(10);
/// How long the read that begins a first copy waits for it.
const FIRST_COPY_WAIT: Duration = Duration::from_millis(100);

impl Service {
    /// The row by a quorum. None if this node's copy is to answer.
    pub(super) async fn read_while_behind(&self, get: &Get) -> Result<Option<Option<Row>>, ApiError> {
        // A quorum knows nothing of a local write.
        if self.has_own(get) {
            return Ok(None);
        }
        self.while_behind(self.timeout(get.timeout), |left| self.read_row(&get.at, Some(left))).await
    }

    /// What a `local` read finds once the shard's first copy is there, or what a majority tells before that.
    pub(super) async fn read_beside_first_copy<E>(
        &self,
        get: &Get,
        local: impl Future<Output = Result<Option<Row>, E>>,
    ) -> Result<Option<Row>, E> {
        let mut local = std::pin::pin!(local);
        // A quorum knows nothing of a local write.
        if self.has_own(get) {
            return local.await;
        }
        // A small shard is whole after its first read, which then lasts through an outage.
        if !self.replicator.holds(&get.at.shard)
            && let Ok(read) = tokio::time::timeout(FIRST_COPY_WAIT, &mut local).await
        {
            return read;
        }
        tokio::select! {
            biased;
            read = local => read,
            Ok(row) = self.read_row(&get.at, get.timeout) => Ok(row),
        }
    }

    /// A quorum read in place of a local one, which shows stored rows only. A quorum read that shares its round with writes may find
    /// what a later one of them overwrites. It is answered once this node has stored the round's record, so that is read instead.
    pub(super) async fn read_row(&self, at: &Address, timeout: Option<Duration>) -> Result<Option<Row>, ApiError> {
        let deadline = self.deadline(self.timeout(timeout));
        loop {
            let row = self.read_quorum(at.clone(), Some(deadline.left())).await?;
            if !row.as_ref().is_some_and(|row| row.upd.is_overwritten()) {
                return Ok(row);
            }
            // That fails while the shard's file is lost. The next round tells then.
            if let Ok(Some(shard)) = self.store().find(&at.shard).await
                && let Ok(stored) = shard.read_elsewhere(&at.key).await
            {
                return Ok(stored);
            }
            if deadline.left().is_zero() {
                return Err(ApiError::Busy(format!("this node's copy of {} cannot be read yet; try again", at.shard)));
            }
        }
    }

    fn has_own(&self, get: &Get) -> bool {
        self.store().resident(&get.at.shard).is_some_and(|shard| shard.has_own(&get.at.key))
    }

    /// [`Service::find`] for a local look at many keys.
    pub(in crate::api) async fn find_current(&self, shard: &ShardId) -> Result<Option<Arc<Shard>>, ApiError> {
        // A first copy is fetched from a majority anyway.
        if self.replicator.is_behind() && self.replicator.has_copy(shard) {
            Box::pin(self.while_behind(self.timeout(None), |_| self.catch_up_to_list(shard))).await?;
        }
        self.find(shard).await
    }

    /// Waits until this node's copy has every write that any node has acknowledged.
    pub(in crate::api) async fn catch_up_to_list(&self, shard: &ShardId) -> Result<(), ApiError> {
        let within = self.config().timeout_max;
        let late = |_| ApiError::Busy(format!("this node is still fetching what it has missed of {shard}; try again"));
        tokio::time::timeout(within, self.catch_up(shard, Consistency::Quorum)).await.map_err(late)?
    }

    /// What `ask` gets from a majority, in the time that it is given. None once the node has caught up, or if no majority answers.
    pub(super) async fn while_behind<T, F: Future<Output = Result<T, ApiError>>>(
        &self,
        within: Duration,
        ask: impl Fn(Duration) -> F,
    ) -> Result<Option<T>, ApiError> {
        let deadline = self.deadline(within);
        let asked = async {
            loop {
                match ask(deadline.left()).await {
                    Ok(answer) => return Ok(Some(answer)),
                    Err(_) if deadline.left() > 2 * BACK_OFF => tokio::time::sleep(BACK_OFF).await,
                    Err(why @ ApiError::Busy(_)) => return Err(why),
                    Err(_) => return Ok(None),
                }
            }
        };
        tokio::select! {
            biased;
            () = self.replicator.caught_up() => Ok(None),
            asked = asked => asked,
        }
    }
}
