//! Which replica deletes a key's garbage: its *home* among those that answer and have the shard's rows.
//!
//! A replica that is still fetching rows finds no garbage. If it stayed a home, its share would pile up until writers are throttled.

use std::collections::BTreeSet;

use futures_util::future::join_all;

use crate::cluster::membership::{Member, Membership};
use crate::replication::peer_protocol::PeerMessage;
use crate::replication::quorum::handles::{Handles, connected};
use crate::replication::quorum::liveness::NoAnswer;
use crate::replication::wire::{self, Answer};
use crate::timers::GARBAGE_PATIENCE;
use crate::types::{Key, ShardId};

#[derive(Clone)]
pub(super) struct Homes {
    membership: Membership,
    shard: ShardId,
    own_slot: Option<usize>,
    eligible: BTreeSet<usize>,
}

impl Homes {
    /// All connected replicas that are not silent.
    pub(super) async fn of(handles: &Handles, shard: &ShardId) -> Self {
        let (mut eligible, membership) = (connected(handles).await, handles.handshake.membership());
        eligible
            .retain(|slot| membership.member(*slot).is_some_and(|member| !handles.liveness.is_silent(&member.node)));
        Self { membership, shard: shard.clone(), own_slot: handles.own_slot(), eligible }
    }

    pub(super) fn is_own(&self, key: &Key) -> bool {
        let home = self.membership.home(&self.shard, key, |member| self.eligible.contains(&member.slot_index()));
        home.is_some_and(|home| Some(home.slot_index()) == self.own_slot)
    }

    /// Asks the other replicas, and leaves out those that lack rows or fall silent. Returns whether there are any.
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
    let question = PeerMessage::HasAllRows(shard.clone());
    let ask = async { handles.liveness.call(&member.node, GARBAGE_PATIENCE, &question, &[]).await?.next().await };
    let is_incomplete = match ask.await {
        Ok(first_part) => matches!(wire::decode(&first_part), Ok(Answer::Done)),
        Err(why) => why == NoAnswer::Silent,
    };
    is_incomplete.then(|| member.slot_index())
}
