//! Commands in a transaction that set a time to live. The parser turns that into an expiry time. It has to count from when the
//! transaction runs, so such commands are parsed again at that moment.
//!
//! Otherwise `SET k 0 PX 100 NX; INCR k` would leave a counter that never expires if the transaction had waited for 100 ms: the `SET`
//! would write a value that has already expired, and the `INCR` would create the key anew.

use std::cell::Cell;
use std::sync::Arc;

use super::args::{Limits, Refusal};
use super::atomic::AtomicItem;
use super::commands::{parse, parse_steps};
use super::inline::OwnedArgs;
use super::operation::Operation;
use super::request::{Exclusive, Request};
use super::workspace::Workspace;
use crate::api::access::caller::Caller;

/// Parses a command with the current time, and converts it to an item of the transaction with `into_item`. If the parser
/// has read the clock, the item also carries a function that parses the command again.
pub(super) fn parse_item<E: From<Refusal>>(
    raw_args: &Arc<OwnedArgs>,
    caller: &Caller,
    into_item: impl FnOnce(Request) -> Result<AtomicItem, E>,
) -> Result<AtomicItem, E> {
    let has_read_clock = Cell::new(false);
    let clock = || {
        has_read_clock.set(true);
        (caller.time(), caller.clock_offset())
    };
    let parsed = parse(raw_args.args(), Limits::of(caller, &clock));
    // The processor work of parsing, which each later parse charges to the transaction's budget.
    let steps = parse_steps(&parsed, raw_args.memory_bytes());
    let operation = match into_item(parsed?.1)? {
        AtomicItem::Operation(operation) if has_read_clock.get() => operation,
        item => return Ok(item),
    };
    let (raw_args, caller) = (Arc::clone(raw_args), caller.clone());
    let reparse = move |workspace: &Workspace<'_>| {
        workspace.budget.charge(steps)?;
        let clock = || (workspace.buffer.time(), workspace.buffer.clock_offset());
        Ok(match parse(raw_args.args(), Limits::of(&caller, &clock)) {
            Ok((_, Request::OnKey(key, single_key_op))) => Some(Operation::SingleKey(key, single_key_op)),
            Ok((_, Request::Exclusive(Exclusive::Keys(multi_key_op)))) => Some(Operation::MultiKey(multi_key_op)),
            _ => None,
        })
    };
    Ok(AtomicItem::TimeDependent(operation, Box::new(reparse)))
}
