//! `WAIT` and `WAITAOF`. `replica_wait.rs` does the counting.

use std::sync::atomic::Ordering;

use super::collections::timeout_of_millis;
use super::spec::{NO_KEY, O_1, Spec};
use crate::api::access::Permission;
use crate::api::access::caller::Caller;
use crate::api::error::ApiError;
use crate::api::resp::args::{Args, Limits, Refusal, integer};
use crate::api::resp::context::CommandResponse;
use crate::api::resp::replica_wait::known_replicas;
use crate::api::resp::reply::Reply;
use crate::api::resp::request::{Job, Request};

#[rustfmt::skip]
pub(super) static COMMANDS: &[Spec] = &[
    Spec::new("wait", 3, "", NO_KEY, |a, l| wait(a, l, None))
        .about("generic", "3.0.0", O_1, "Waits until so many further replicas have the connection's writes")
        .in_scripts(true),
    Spec::new("waitaof", 4, "", NO_KEY, wait_for_disks)
        .about("generic", "7.2.0", O_1, "Waits until so many further replicas have the connection's writes on disk"),
];

fn wait_for_disks(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let local_disks = integer(args.at(1))?;
    if !(0..=1).contains(&local_disks) {
        return Err(Refusal::new("ERR value is out of range, value must between 0 and 1"));
    }
    if !matches!(integer(args.at(2)), Ok(0..)) {
        return Err(Refusal::new("ERR value is out of range, must be positive"));
    }
    wait(args, limits, Some(local_disks))
}

/// The last two arguments are the number of replicas, and a timeout in milliseconds. `local_disks` is the first of `WAITAOF`.
fn wait(args: Args<'_>, limits: Limits<'_>, local_disks: Option<i64>) -> Result<Request, Refusal> {
    let wanted = usize::try_from(integer(args.at(args.len() - 2))?).unwrap_or(0);
    let millis =
        integer(args.at(args.len() - 1)).map_err(|_| Refusal::new("ERR timeout is not an integer or out of range"))?;
    let timeout = timeout_of_millis(millis, limits)?;
    let answer = move |replicas, reply: &mut Reply<'_>| {
        if local_disks.is_some() {
            // Every acknowledged write is on one disk at least.
            reply.array(2);
            reply.count(1);
        }
        reply.count(replicas);
    };
    let job = Job::reading(move |mut context| async move {
        if !has_anything_to_count(&context.caller, local_disks)? {
            return Ok(context.answer(no_disks));
        }
        context.caller.prepay(&context.keyspace.shard, 1)?;
        Ok(match context.wait_for_replicas(wanted, timeout).await {
            Some(replicas) => CommandResponse { has_blocked: true, ..context.answer(|reply| answer(replicas, reply)) },
            None => CommandResponse::close_without_reply(),
        })
    });
    Ok(job.or_without_waiting(move |handler_context, reply| {
        match has_anything_to_count(handler_context.caller, local_disks) {
            Ok(false) => no_disks(reply),
            Ok(true) => answer(known_replicas(handler_context.caller, &handler_context.session.keyspace), reply),
            Err(why) => reply.failure(&why),
        }
    }))
}

/// False for `WAITAOF` if no write is ever synced. That is an error if it asks for this node's disk.
fn has_anything_to_count(caller: &Caller, local_disks: Option<i64>) -> Result<bool, ApiError> {
    caller.check(Permission::Anything)?;
    let syncs_writes = caller.service().syncs_writes.load(Ordering::Relaxed);
    if local_disks == Some(1) && !syncs_writes {
        let why = "WAITAOF 1 cannot be used while [store] durability is \"os\", which syncs no write: set it to \"fsync\", or use WAIT";
        return Err(ApiError::Invalid(why.to_owned()));
    }
    Ok(local_disks.is_none() || syncs_writes)
}

fn no_disks(reply: &mut Reply<'_>) {
    reply.array(2);
    reply.count(0);
    reply.count(0);
}
