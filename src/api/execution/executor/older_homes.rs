//! Forwarding between this release and one before 0.5.0, in either direction. This file goes once no release rolls from those.
//!
//! Their homes record every batch in a receipt, also one that writes nothing, whose row the origin has to create first.
//! They keep no waiting pops, and their answers are not sent in parts.

use bytes::Bytes;

use super::forwarded_batch::{
    BatchAnswer, BatchRequest, ForwardedCommand, ForwardedWork, HomeAnswer, OlderBatch, PeerRequest, ReceiptNumber,
    SentReceipt,
};
use crate::api::error::{ApiError, Written};
use crate::api::execution::command::Address;
use crate::api::execution::service::Service;
use crate::messagepack;
use crate::replication::forwarding::ReceiptHandle;
use crate::types::ShardId;

/// A new receipt, whose row exists.
pub(super) async fn create_receipt(service: &Service, shard: &ShardId) -> Result<ReceiptHandle, ApiError> {
    let (receipt, update) = ReceiptHandle::create(rand::random(), service.monotonic(), service.store().time());
    match service.write_internal_row(Address { shard: shard.clone(), key: receipt.key().clone() }, update).await {
        Ok(_) => Ok(receipt),
        // None of the commands has left this node.
        Err(ApiError::Timeout(_)) => Err(ApiError::Timeout(Written::No)),
        Err(why) => Err(why),
    }
}

impl OlderBatch {
    pub(super) fn into_request(self, has_copy: bool) -> BatchRequest {
        let Self { shard, receipt, number, hot, bytes_left, scripts, commands } = self;
        let receipt = ReceiptNumber { key: receipt, number, unwritten_since: None };
        BatchRequest {
            shard,
            receipt,
            hot_keys: hot,
            quota_bytes_left: bytes_left,
            scripts,
            commands,
            has_copy,
            reply_bytes_max: None,
            wants_versions: false,
            silent: Vec::new(),
        }
    }
}

/// The request for as many of the commands as such a home knows. `None` if that is not even the first.
pub(super) fn request(request: &BatchRequest) -> Option<PeerRequest> {
    let ReceiptNumber { key: receipt, number, .. } = request.receipt.clone();
    let is_known = |command: &&ForwardedCommand| {
        !matches!(
            command.work,
            ForwardedWork::PopFromAny(_) | ForwardedWork::MultiAfterAbsence { .. } | ForwardedWork::Undo(_)
        )
    };
    let as_known = |command: &ForwardedCommand| ForwardedCommand {
        wants_sole_writes: None,
        is_beside_worker: false,
        ..command.clone()
    };
    let batch = OlderBatch {
        shard: request.shard.clone(),
        receipt,
        number,
        hot: request.hot_keys.clone(),
        bytes_left: request.quota_bytes_left,
        scripts: request.scripts.clone(),
        commands: request.commands.iter().take_while(is_known).map(as_known).collect(),
    };
    let run = if request.has_copy { PeerRequest::Run } else { PeerRequest::RunWithoutCopy };
    (!batch.commands.is_empty()).then(|| run(batch))
}

/// A receipt follows the answer `SeeReceipt`, as a second value.
pub(super) fn encode_answer(answer: &BatchAnswer) -> Option<Bytes> {
    match answer {
        BatchAnswer::Home(answer) => rmp_serde::to_vec(answer).ok().map(Bytes::from),
        BatchAnswer::Receipt(sent) => {
            Some([rmp_serde::to_vec(&HomeAnswer::SeeReceipt).ok()?, rmp_serde::to_vec(sent).ok()?].concat().into())
        }
        BatchAnswer::Unwritten(_) | BatchAnswer::LargeWrite => None,
    }
}

pub(super) fn decode_answer(encoded: &[u8]) -> Option<BatchAnswer> {
    let sent = messagepack::decode_second::<SentReceipt>(encoded).map(BatchAnswer::Receipt);
    sent.or_else(|| messagepack::decode(encoded).ok().map(BatchAnswer::Home))
}
