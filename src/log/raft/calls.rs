//! Both ends of Raft's calls between voters. Each call has a stream of its own, so that no entry or snapshot delays a heartbeat.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt, TryStreamExt};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use openraft::type_config::alias::SnapshotOf;
use openraft::{Raft, RaftNetworkFactory, RaftNetworkV2, Snapshot};
use outrigger_types::NodeId;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::appends::{self, Acknowledged, Follower, Hurry};
use super::elections::Elections;
use super::machine::Machine;
use super::snapshot;
use super::types::{Checkpoint, Member, Remembered, Types, Vote};
use crate::groups::GroupId;
use crate::stream::{Callee, Network, Opening, RaftCall, Reader, Writer};

/// A call with one answer is given up after this, so that those to a silent voter do not pile up.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Callers {
    pub(super) group: GroupId,
    pub(super) network: Arc<dyn Network>,
    pub(super) machine: Machine,
    pub(super) acknowledged: Acknowledged,
    pub(super) hurry: Arc<Hurry>,
}

impl RaftNetworkFactory<Types> for Callers {
    type Network = Caller;

    async fn new_client(&mut self, disk_id: u64, member: &Member) -> Caller {
        let follower = Follower {
            disk_id,
            acknowledged: Arc::clone(&self.acknowledged),
            machine: self.machine.clone(),
            hurry: Arc::clone(&self.hurry),
        };
        Caller { group: self.group, network: Arc::clone(&self.network), follower, member: member.clone() }
    }
}

/// Calls one voter.
pub(super) struct Caller {
    group: GroupId,
    network: Arc<dyn Network>,
    follower: Follower,
    member: Member,
}

fn unreachable(error: io::Error) -> Unreachable<Types> {
    Unreachable::new(&{ error })
}

impl Caller {
    async fn open(&self, call: RaftCall) -> io::Result<(Writer, Reader)> {
        let name = NodeId::parse(&self.member.name).map_err(io::Error::other)?;
        let callee = Callee { disk_id: self.follower.disk_id, recovered_in: self.member.recovered_in };
        self.network.open(&name).await?.begin(&Opening::Raft(callee, call)).await
    }

    async fn call<A: DeserializeOwned>(&self, call: RaftCall, request: impl Serialize) -> Result<A, RPCError<Types>> {
        let calling = async move {
            let (mut writer, mut reader) = self.open(call).await?;
            let sending = writer.send(&request);
            sending.await?;
            reader.next().await
        };
        let answer = tokio::time::timeout(CALL_TIMEOUT, calling).await.map_err(io::Error::from).flatten();
        Ok(answer.map_err(unreachable)?)
    }

    async fn send_snapshot(&self, vote: Vote) -> io::Result<SnapshotResponse<Types>> {
        let (mut writer, mut reader) = self.open(RaftCall::Snapshot).await?;
        tracing::info!(group = %self.group, voter = self.member.name, "sending a snapshot");
        writer.send(&vote).await?;
        let state = snapshot::send(&self.follower.machine, &mut writer, &mut reader).await?;
        if state.meta.last_log_id.is_some_and(|last| last.leader_id > vote.leader_id) {
            return Err(io::Error::other("another voter leads now"));
        }
        snapshot::end(state, &mut writer).await?;
        reader.next().await
    }
}

impl RaftNetworkV2<Types> for Caller {
    type SnapshotData = Remembered;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        let answer = self.stream_append(stream::iter([request]), option).await?.next().await;
        answer.ok_or_else(|| unreachable(io::ErrorKind::UnexpectedEof.into()))?
    }

    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<Types>, RPCError<Types>>>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        Box::pin(async move {
            let mut too_far_behind = self.follower.too_far_behind();
            let opened = tokio::select! {
                biased;
                opened = self.open(RaftCall::Append) => opened,
                error = &mut too_far_behind => Err(error),
            };
            let answers = self.follower.append(requests, opened.map_err(unreachable)?, too_far_behind);
            Ok(answers.map_err(|error| unreachable(error).into()).boxed())
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.call(RaftCall::Vote, request).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.call(RaftCall::PreVote, request).await
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        self.call(RaftCall::TransferLeader, request).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        _: SnapshotOf<Types, Remembered>,
        cancelled: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        tokio::select! {
            biased;
            closed = cancelled => Err(closed.into()),
            sent = self.send_snapshot(vote) => Ok(sent.map_err(unreachable)?),
        }
    }
}

/// Answers a call of another voter.
pub(super) async fn answer(
    raft: &Raft<Types, Machine>,
    machine: &Machine,
    elections: &Elections,
    call: RaftCall,
    (mut writer, mut reader): (Writer, Reader),
) -> io::Result<()> {
    match call {
        RaftCall::Append => appends::answer(raft, machine, (writer, reader)).await,
        RaftCall::PreVote => writer.send(&raft.pre_vote(reader.next().await?).await.map_err(io::Error::other)?).await,
        RaftCall::Vote => {
            let answer = raft.vote(reader.next().await?).await.map_err(io::Error::other)?;
            // Raft forgets the lease of a leader that has stepped down or restarted.
            elections.keep_promises().await;
            writer.send(&answer).await
        }
        RaftCall::TransferLeader => {
            writer.send(&raft.handle_transfer_leader(reader.next().await?).await.map_err(io::Error::other)?).await
        }
        RaftCall::Snapshot => {
            let vote = reader.next().await?;
            let Checkpoint { meta, remembered } = snapshot::receive(machine, &mut writer, &mut reader).await?;
            let installed = raft.install_full_snapshot(vote, Snapshot { meta, snapshot: remembered }).await;
            writer.send(&installed.map_err(io::Error::other)?).await
        }
    }
}
