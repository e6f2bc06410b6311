//! Which replica deletes a key's garbage: its *home* among those that are connected and have the shard's rows.
//!
//! A replica that is still fetching rows finds no garbage. If it stayed a home, its share would pile up until writers are throttled.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;

use crate::cluster::membership::{Member, Membership};
use crate::replication::quorum::catch_up::snapshot;
use crate::replication::quorum::handles::{Handles, connected};
use crate::replication::quorum::peer_client::PeerClient;
use crate::types::{Key, ShardId};

/// A replica that does not answer in this time stays a home, until its connection ends.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(super) struct Homes {
    membership: Membership,
    shard: ShardId,
    own_slot: Option<usize>,
    eligible: BTreeSet<usize>,
}

impl Homes {
    /// All connected replicas.
    pub(super) async fn of(handles: &Handles, shard: &ShardId) -> Self {
        let eligible = connected(handles).await;
        Self {
            membership: handles.handshake.membership(),
            shard: shard.clone(),
            own_slot: handles.own_slot(),
            eligible,
        }
    }

    pub(super) fn is_own(&self, key: &Key) -> bool {
        let home = self.membership.home(&self.shard, key, |member| self.eligible.contains(&member.slot_index()));
        home.is_some_and(|home| Some(home.slot_index()) == self.own_slot)
    }

    /// Asks the other replicas, and leaves out those that lack rows. Returns whether there are any.
    pub(super) async fn exclude_incomplete(&mut self, handles: &Handles) -> bool {
        let Self { membership, shard, own_slot, eligible } = &*self;
        let Some(me) = own_slot.filter(|me| membership.is_replica(shard, *me)) else { return false };
        let is_other_home = |slot| slot != me && eligible.contains(&slot) && membership.is_replica(shard, slot);
        let others: Vec<&Member> = membership.voters().filter(|member| is_other_home(member.slot_index())).collect();
        let answers = join_all(others.into_iter().map(|member| slot_if_incomplete(handles, member, shard))).await;
        let incomplete: BTreeSet<usize> = answers.into_iter().flatten().collect();
        self.eligible = &self.eligible - &incomplete;
        !incomplete.is_empty()
    }
}

async fn slot_if_incomplete(handles: &Handles, member: &Member, shard: &ShardId) -> Option<usize> {
    let peer = PeerClient::new(&member.node, handles);
    let lacks_rows = tokio::time::timeout(ANSWER_TIMEOUT, snapshot::lacks_rows(&peer, shard)).await.ok()?.ok()?;
    lacks_rows.then(|| member.slot_index())
}
