//! Parses a command anew from the arguments that were kept of it, or that another node has sent.

use super::args::{Limits, Refusal};
use super::commands::parse;
use super::inline::OwnedArgs;
use super::request::Request;
use crate::api::access::caller::Caller;

/// Parses a command's arguments with this node's limits and clock.
pub(super) fn parse_request(raw_args: &OwnedArgs, caller: &Caller) -> Result<Request, Refusal> {
    let clock = || (caller.time(), caller.clock_offset());
    let limits = Limits::of(caller, &clock);
    Ok(parse(raw_args.args(), limits)?.1)
}
