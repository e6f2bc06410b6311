//! Runs the commands that undo pops whose client or node has gone. [`QueuedCommand::undo`] makes them.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::TryFutureExt;

use super::Executor;
use super::command::QueuedCommand;
use super::forwarded_batch::{ForwardedCommand, ForwardedItem, ForwardedWork};
use super::workers::is_outage;
use crate::api::error::ApiError;
use crate::timers::{OUTAGE_BACK_OFF, OUTCOME_WAIT};

impl Executor {
    /// Runs one on the node of the client, and again while an outage or overload refuses it. It is queued on return.
    pub(in crate::api) fn put_back(
        self: &Arc<Self>,
        undo: QueuedCommand,
    ) -> impl Future<Output = Result<(), ApiError>> + use<> {
        let (executor, undo) = (Arc::clone(self), Arc::new(undo));
        let (first_try, deadline) = (self.submit_shared(Arc::clone(&undo), None), self.service.deadline(OUTCOME_WAIT));
        let result = async move {
            let mut result = first_try.await;
            while result.as_ref().is_err_and(|why| is_outage(why) || matches!(why, ApiError::Busy(_)))
                && !executor.service.is_draining()
                && !deadline.left().is_zero()
            {
                tokio::time::sleep(OUTAGE_BACK_OFF).await;
                result = executor.submit_shared(Arc::clone(&undo), None).await;
            }
            match result?.filter(|response| response.error.is_some()) {
                Some(refusal) => {
                    Err(ApiError::Invalid(String::from_utf8_lossy(refusal.encoded_reply.trim_ascii()).into_owned()))
                }
                None => Ok(()),
            }
        };
        result.inspect_err(
            |why| tracing::warn!(%why, "an element that was popped for a client that has left could not be put back"),
        )
    }

    /// Several as one transaction, since a home has to undo all pops of a receipt or none (rule 25 of docs/protocol.md).
    pub(super) fn undo_together(&self, undos: &[QueuedCommand]) -> Option<QueuedCommand> {
        let item = |undo: &QueuedCommand| match undo.pack()?.work {
            ForwardedWork::Undo(args) => Some(ForwardedItem::Args(args)),
            _ => None,
        };
        let (first, items) = (undos.first()?, undos.iter().map(item).collect::<Option<_>>()?);
        let keys = undos.iter().flat_map(|undo| &undo.keys).collect::<BTreeSet<_>>().into_iter().cloned().collect();
        let work = ForwardedWork::Atomic { items, is_multi: true, watched: Vec::new() };
        self.dialect
            .upgrade()?
            .unpack(ForwardedCommand { keys, work, ..first.pack()? }, &first.shard, &first.caller)
            .ok()
    }
}
