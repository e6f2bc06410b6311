//! Gives a cluster the id of its founding, be it new or upgraded.
//!
//! The id has a register of its own beside the configuration, which versions before 0.4.0 would refuse with an unknown field. They
//! replicate this register like any other, so they can run beside newer nodes and after them.

use std::sync::Arc;

use super::installed::FOUNDING_KEY;
use crate::cluster::identity::FoundingId;
use crate::replication::quorum::QuorumReplicator;
use crate::replication::{Proposal, Replicator as _};
use crate::store::update::{Change, Condition, Update};
use crate::timers::CONFIGURATION_ROUND_TIMEOUT;
use crate::timers::FOUNDING_ID_RETRY;
use crate::types::{Key, ShardId, Value};

impl QuorumReplicator {
    /// Once this node votes under a stored configuration, proposes an id unless the cluster has one.
    pub(crate) async fn ensure_founding_id(self: Arc<Self>) {
        let Ok(key) = Key::parse(FOUNDING_KEY) else { return };
        let (me, mut membership, mut status) = (self.handshake.node(), self.membership(), self.watch());
        while membership.wait_for(|current| current.is_stored() && current.has_vote(&me)).await.is_ok()
            && status.wait_for(|status| status.health().is_ok()).await.is_ok()
            && self.handshake.founding_id().is_none()
        {
            let id = Value::from(FoundingId(rand::random()).to_string().into_bytes());
            let update = Update { condition: Condition::Absent, change: Change::Put(id) };
            // Whichever node's id is chosen, the driver passes it to the handshake.
            let timeout = Some(CONFIGURATION_ROUND_TIMEOUT);
            let _ = self.propose(Proposal { shard: ShardId::system(), key: key.clone(), update, timeout }).await;
            tokio::time::sleep(FOUNDING_ID_RETRY).await;
        }
    }
}
