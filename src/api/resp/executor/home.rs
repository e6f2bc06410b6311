//! Takes in the shipments of other nodes. Each is one entry of the schedule, beside the commands of this node's clients.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use super::command::{ArrivedShipment, EntrySource, LatchName, QueueEntry, ShipmentError};
use super::receipt::RecordedReply;
use super::runner::enqueue;
use super::shipment::{HomeAnswer, PeerRequest, Shipment, UnpackError};
use crate::api::command::{Address, Consistency};
use crate::api::error::{ApiError, Written};
use crate::api::gate::Gate;
use crate::api::guest::Guest;
use crate::api::presence::Presence;
use crate::api::resp::Shared;
use crate::api::resp::context::Context;
use crate::api::resp::keyspace::Keyspace;
use crate::api::resp::reply::Version;
use crate::api::service::Service;
use crate::messagepack;
use crate::transport::Call;
use crate::types::NodeId;

/// How often an origin is told that its shipment is being worked on.
const HEARTBEAT: Duration = Duration::from_millis(25);

/// Has the node be a home, and learn of its receipts, for as long as `shared` lives.
pub(in crate::api::resp) fn serve_origins(shared: &Arc<Shared>, service: &Arc<Service>) {
    let Some(peers) = service.peers.get() else { return };
    service.replicator.subscribe(Arc::clone(&shared.executor.outbound.bells) as _);
    let (shared, service, gate) = (Arc::downgrade(shared), Arc::downgrade(service), Gate::open());
    peers.answer_with(move |call| {
        let Some((shared, service)) = shared.upgrade().zip(service.upgrade()) else { return };
        let context = Context {
            guest: Guest::new(service, Arc::clone(&gate), None, Presence::InMemory),
            keyspace: Keyspace::before_login(),
            consistency: Consistency::Quorum,
            writes: Consistency::Quorum,
            version: Version::Resp2,
            shared,
            span: None,
            words: None,
        };
        tokio::spawn(answer(context, call));
    });
}

async fn answer(context: Context, Call { node, request, answers }: Call) -> Option<()> {
    let shipment = match messagepack::decode(&request).ok()? {
        PeerRequest::Run(shipment) => shipment,
        PeerRequest::Hot(shard, keys) => {
            let (now, mut hot) = (context.guest.monotonic(), context.shared.executor.hot.lock());
            keys.into_iter().for_each(|key| hot.heat(Address { shard: shard.clone(), key }, now));
            return Some(());
        }
    };
    let tell = async |answer: HomeAnswer| answers.send(rmp_serde::to_vec(&answer).ok()?.into()).await.ok();
    let mut ended = match take_in(&context, &node, shipment) {
        Ok(ended) => ended,
        Err(answer) => return tell(answer).await,
    };
    let ended = loop {
        match tokio::time::timeout(HEARTBEAT, &mut ended).await {
            Ok(ended) => break ended.ok()?,
            Err(_) => tell(HomeAnswer::Working).await?,
        }
    };
    let answer = match ended {
        Ok(()) => HomeAnswer::SeeReceipt,
        Err(ShipmentError::Closed) => HomeAnswer::Closed,
        // That is how things are here, and need not be at the origin.
        Err(ShipmentError::Returned | ShipmentError::Failed(ApiError::Busy(_))) => HomeAnswer::Returned,
        Err(ShipmentError::Failed(why)) => {
            let answered = context.answer(|reply| reply.failure(&why));
            let (out, error) = (Some(answered.out.freeze()), answered.error.map(str::to_owned));
            HomeAnswer::Failed(RecordedReply { out, error, ..RecordedReply::default() })
        }
        Err(ShipmentError::Batch(why)) if why.row().written == Written::No => HomeAnswer::Unfit,
        // Without an answer the origin takes the shipment back, and goes to another home.
        Err(ShipmentError::Batch(_)) => return None,
    };
    tell(answer).await
}

fn take_in(
    context: &Context,
    origin: &NodeId,
    Shipment { shard, receipt, number, hot, bytes_left, scripts, commands }: Shipment,
) -> Result<oneshot::Receiver<Result<(), ShipmentError>>, HomeAnswer> {
    let (service, executor) = (context.guest.service(), &context.shared.executor);
    let is_replica = service.peers.get().is_some_and(|peers| peers.is_replica(&shard));
    if !is_replica || service.is_draining() || service.is_filling() || !service.replicator.has_copy(&shard) {
        return Err(HomeAnswer::Unfit);
    }
    for text in scripts {
        context.shared.scripts.keep(&shard.org, text).map_err(|_| HomeAnswer::Returned)?;
    }
    let mut unpacked = Vec::with_capacity(commands.len());
    for command in commands {
        match command.unpack(&shard, context) {
            Ok(command) => unpacked.push(command),
            Err(UnpackError::UnknownScript) => return Err(HomeAnswer::NeedsScripts),
            Err(UnpackError::Refused) => break,
        }
    }
    if unpacked.is_empty() {
        return Err(HomeAnswer::Returned);
    }
    let now = service.monotonic();
    for key in &hot {
        executor.hot.lock().on_run(Address { shard: shard.clone(), key: key.clone() }, Some(origin), now);
    }
    let named = unpacked.iter().flat_map(|command| &command.keys);
    let keys: BTreeSet<_> = named.chain(&hot).chain([&receipt]).collect();
    let latches = keys.into_iter().map(|key| LatchName::of(&shard, key)).collect();
    let (shipment, (answer, ended)) =
        (ArrivedShipment { receipt, number, hot, bytes_left, commands: unpacked }, oneshot::channel());
    enqueue(executor, latches, QueueEntry::new(EntrySource::Origin(Box::new(shipment), answer), now));
    Ok(ended)
}
