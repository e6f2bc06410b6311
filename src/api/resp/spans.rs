//! The trace span of a Redis command, from when the command is read until its reply is ready.

use std::pin::pin;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use crate::api::access::caller::Caller;
use crate::traces::{self, TraceSpan};

/// Starts a command's span. `None` if tracing is off or the command is not sampled. `command` is a name from the table of commands, such as
/// `client|id`, never what a client sent.
pub(super) fn begin(caller: &Caller, command: &'static str) -> Option<TraceSpan> {
    let mut span = caller.tracer()?.request(None, [])?;
    let name = command.to_ascii_uppercase().replace('|', " ");
    span.set_text("db.system.name", "redis");
    span.set_text("db.operation.name", name.clone());
    span.rename(name);
    Some(span)
}

pub(super) fn fail(span: &mut Option<TraceSpan>, label: &'static str) {
    if let Some(span) = span {
        span.fail(label);
    }
}

/// Makes the span last as long as `job`, and makes it the parent of the job's spans. `error_of` returns the error's label if the job's
/// result is a failure.
pub(super) fn around<T: 'static>(
    span: Option<TraceSpan>,
    job: BoxFuture<'static, T>,
    error_of: fn(&T) -> Option<&'static str>,
) -> BoxFuture<'static, T> {
    let Some(mut span) = span else { return job };
    let traced = async move {
        let ended = traces::within(Some(span.as_parent().clone()), pin!(job)).await;
        if let Some(label) = error_of(&ended) {
            span.fail(label);
        }
        ended
    };
    traced.boxed()
}
