//! How a home answers the calls of origins, whether they bring batches (`home.rs`) or waiting pops (`parked.rs`).

use std::sync::Arc;

use super::Executor;
use super::dialect::DialectHooks;
use super::forwarded_batch::{BatchAnswer, HomeAnswer};
use super::queue_entry::{ForwardError, ForwardOutcome, HomeResult};
use super::receipt::RecordedReply;
use crate::api::access::caller::Caller;
use crate::api::error::{ApiError, Written};
use crate::api::execution::service::Service;
use crate::types::ShardId;

/// What serving a call needs. The `caller` has all rights, because the origin has checked those of its clients.
pub(super) struct HomeContext {
    pub(super) executor: Arc<Executor>,
    pub(super) dialect: Arc<dyn DialectHooks>,
    pub(super) caller: Caller,
}

/// Translates the result of a forwarded batch into the last answer of its call. `None` if it is unknown whether the batch was written.
/// Without an answer, the origin cancels the batch and turns to another home.
pub(super) fn final_answer(context: &HomeContext, result: HomeResult, has_resp_reply: bool) -> Option<BatchAnswer> {
    let answer = match result {
        Ok(ForwardOutcome::InReceipt(_)) => HomeAnswer::SeeReceipt,
        Ok(ForwardOutcome::Unwritten(unwritten)) => return Some(BatchAnswer::Unwritten(unwritten)),
        Err(ForwardError::ReceiptUnusable) => HomeAnswer::ReceiptUnusable,
        // The cause is local to this node, and may not apply at the origin.
        Err(ForwardError::RunAtOrigin | ForwardError::CommandFailed(ApiError::Busy(_))) => HomeAnswer::RunAtOrigin,
        Err(ForwardError::CommandFailed(_)) if !has_resp_reply => HomeAnswer::RunAtOrigin,
        Err(ForwardError::CommandFailed(why)) => {
            let response = context.dialect.error_reply(&why);
            let (out, error) = (Some(response.encoded_reply.freeze()), response.error.map(str::to_owned));
            HomeAnswer::Failed(RecordedReply { out, error, ..RecordedReply::default() })
        }
        // The write is too large, perhaps only with its receipt. Another home would do no better.
        Err(ForwardError::BatchFailed(ApiError::TooLarge(_) | ApiError::Invalid(_) | ApiError::Rejected(_))) => {
            HomeAnswer::RunAtOrigin
        }
        Err(ForwardError::BatchFailed(why)) => {
            // No command is at fault, so the trouble lies with this node, and the origin should avoid it for a while.
            HomeAnswer::after_failed_write(why.row().written != Written::No)?
        }
    };
    Some(answer.into())
}

/// Whether this node can serve as the shard's home now: it is a replica with a copy, and is neither stopping nor still fetching its data.
pub(super) fn can_be_home(service: &Service, shard: &ShardId) -> bool {
    let is_replica = service.peers.get().is_some_and(|peers| peers.is_replica(shard));
    is_replica && !service.is_draining() && service.loading().is_none() && service.replicator.has_copy(shard)
}
