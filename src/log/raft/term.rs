//! What a leader asks of Raft. Nothing of it succeeds once this voter has lost the term in which it was elected.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use openraft::impls::ProgressResponder;
use openraft::type_config::alias::CommittedLeaderIdOf;
use openraft::{LinearizerOption, Raft, ServerState};

use super::Group;
use super::elections::{Elections, LEASE};
use super::machine::Machine;
use super::storage::Storage;
use super::types::Types;
use crate::entry::{Effects, EncodedEffects};
use crate::lease::GRANTOR_TERM;
use crate::stream::encode;

/// How long a leader waits for a majority to confirm it.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a leadership has ended.
pub(crate) struct Deposed(pub(crate) String);

impl<E: std::error::Error> From<E> for Deposed {
    fn from(error: E) -> Self {
        Self(error.to_string())
    }
}

/// Gives an entry's index once it is committed and applied.
pub(crate) type Proposal = BoxFuture<'static, Result<u64, Deposed>>;

/// Gives this voter's term, once a majority has acknowledged a message that was sent no longer than this before the call.
pub(super) async fn confirmed_leader(
    raft: &Raft<Types, Machine>,
    age_max: Duration,
) -> Result<CommittedLeaderIdOf<Types>, Deposed> {
    let asks_if_older = true;
    let option = LinearizerOption::new(Some(age_max), asks_if_older).with_wait_timeout(CONFIRM_TIMEOUT);
    Ok(*raft.get_local_read_linearizer(option).await?.read_log_id().committed_leader_id())
}

#[derive(Clone)]
pub(crate) struct Term {
    raft: Raft<Types, Machine>,
    storage: Storage,
    leader: CommittedLeaderIdOf<Types>,
    elections: Arc<Elections>,
    generation: u64,
}

impl Term {
    /// Waits until this voter's earlier promises have ended, and it is elected. `None` once Raft has ended.
    pub(super) async fn won(Group { raft, storage, elections, .. }: &Group) -> Option<Self> {
        let generation = elections.next_generation();
        elections.keep_promises().await;
        let mut changes = raft.server_metrics();
        let elected = changes.wait_until(|now| {
            now.state == ServerState::Leader && now.vote.committed && now.vote.leader_id.node_id == now.id
        });
        Some(Self {
            raft: raft.clone(),
            storage: storage.clone(),
            leader: elected.await.ok()?.vote.leader_id,
            elections: Arc::clone(elections),
            generation,
        })
    }

    pub(crate) async fn ended(&self) -> Deposed {
        let mut changes = self.raft.server_metrics();
        let _ = changes.wait_until(|now| now.state != ServerState::Leader || now.vote.leader_id > self.leader).await;
        Deposed("another term has begun".to_owned())
    }

    /// Succeeds if no later term had a leader when this was called. Unless it `needs_quorum`, the leader's lease can show that.
    pub(crate) async fn confirm(&self, needs_quorum: bool) -> Result<(), Deposed> {
        self.confirm_within(if needs_quorum { Duration::ZERO } else { LEASE }).await
    }

    /// Returns whether no other leadership can begin within a [`GRANTOR_TERM`] after the call. The followers' leases see to that, and this
    /// voter's promise.
    pub(crate) async fn promise(&self) -> bool {
        self.elections.on_need();
        self.elections.promise(self.generation) && self.confirm_within(LEASE - GRANTOR_TERM).await.is_ok()
    }

    /// See [`confirmed_leader`].
    async fn confirm_within(&self, age_max: Duration) -> Result<(), Deposed> {
        let leap = self.elections.leap();
        if confirmed_leader(&self.raft, if leap.is_some() { Duration::ZERO } else { age_max }).await? != self.leader {
            return Err(Deposed("another term has begun".to_owned()));
        }
        leap.into_iter().for_each(|leap| self.elections.on_confirmed(leap));
        Ok(())
    }

    /// Whether memory can take another entry.
    pub(crate) fn has_room(&self) -> bool {
        self.storage.has_room()
    }

    /// Waits for that.
    pub(crate) async fn room(&self) {
        self.storage.room().await;
    }

    pub(crate) async fn propose(&self, effects: &Effects) -> Result<Proposal, Deposed> {
        let (responder, applied) = ProgressResponder::complete_only();
        self.raft.write(EncodedEffects(encode(effects)?)).with_leader(self.leader).responder(responder).await?;
        Ok(applied.map(|applied| Ok(applied??.log_id.index)).boxed())
    }
}
