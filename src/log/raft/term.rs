//! What a leader asks of Raft. Nothing of it succeeds once this voter has lost the term in which it was elected.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use openraft::impls::ProgressResponder;
use openraft::type_config::alias::CommittedLeaderIdOf;
use openraft::{LinearizerOption, Raft, ServerState};

use super::machine::Machine;
use super::types::Types;
use crate::entry::{Effects, EncodedEffects};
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

#[derive(Clone)]
pub(crate) struct Term {
    raft: Raft<Types, Machine>,
    leader: CommittedLeaderIdOf<Types>,
}

impl Term {
    /// Waits until this voter is elected. `None` once Raft has ended.
    pub(super) async fn won(raft: &Raft<Types, Machine>) -> Option<Self> {
        let mut changes = raft.server_metrics();
        let elected = changes.wait_until(|now| {
            now.state == ServerState::Leader && now.vote.committed && now.vote.leader_id.node_id == now.id
        });
        Some(Self { raft: raft.clone(), leader: elected.await.ok()?.vote.leader_id })
    }

    pub(crate) async fn ended(&self) -> Deposed {
        let mut changes = self.raft.server_metrics();
        let _ = changes.wait_until(|now| now.state != ServerState::Leader || now.vote.leader_id > self.leader).await;
        Deposed("another term has begun".to_owned())
    }

    /// Succeeds if no later term had a leader when this was called. Unless it `needs_quorum`, the leader's lease can show that.
    pub(crate) async fn confirm(&self, needs_quorum: bool) -> Result<(), Deposed> {
        let (age_max, asks_if_older) = (needs_quorum.then_some(Duration::ZERO), true);
        let option = LinearizerOption::new(age_max, asks_if_older).with_wait_timeout(CONFIRM_TIMEOUT);
        let confirmed = self.raft.get_local_read_linearizer(option).await?;
        if *confirmed.read_log_id().committed_leader_id() != self.leader {
            return Err(Deposed("another term has begun".to_owned()));
        }
        Ok(())
    }

    pub(crate) async fn propose(&self, effects: &Effects) -> Result<Proposal, Deposed> {
        let (responder, applied) = ProgressResponder::complete_only();
        self.raft.write(EncodedEffects(encode(effects)?)).with_leader(self.leader).responder(responder).await?;
        Ok(applied.map(|applied| Ok(applied??.log_id.index)).boxed())
    }
}
