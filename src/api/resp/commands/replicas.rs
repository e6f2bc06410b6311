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
    Spec::new("wait", 3, "", NO_KEY, |a, l| wait(a, l, false))
        .about("generic", "3.0.0", O_1, "Waits until so many further replicas have the connection's writes")
        .in_scripts(true),
    Spec::new("waitaof", 4, "", NO_KEY, wait_for_disks)
        .about("generic", "7.2.0", O_1, "Waits until so many further replicas have the connection's writes on disk"),
];

fn wait_for_disks(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    if !(0..=1).contains(&integer(args.at(1))?) {
        return Err(Refusal::new("ERR value is out of range, value must between 0 and 1"));
    }
    if !matches!(integer(args.at(2)), Ok(0..)) {
        return Err(Refusal::new("ERR value is out of range, must be positive"));
    }
    wait(args, limits, true)
}

/// The last two arguments are the number of replicas, and a timeout in milliseconds.
fn wait(args: Args<'_>, limits: Limits<'_>, is_about_disks: bool) -> Result<Request, Refusal> {
    let wanted = usize::try_from(integer(args.at(args.len() - 2))?).unwrap_or(0);
    let millis =
        integer(args.at(args.len() - 1)).map_err(|_| Refusal::new("ERR timeout is not an integer or out of range"))?;
    let timeout = timeout_of_millis(millis, limits)?;
    let answer = move |replicas, reply: &mut Reply<'_>| {
        if is_about_disks {
            // Every acknowledged write is on one disk at least.
            reply.array(2);
            reply.count(1);
        }
        reply.count(replicas);
    };
    let job = Job::reading(move |mut context| async move {
        check(&context.caller, is_about_disks)?;
        context.caller.prepay(&context.keyspace.shard, 1)?;
        Ok(match context.wait_for_replicas(wanted, timeout).await {
            Some(replicas) => CommandResponse { has_blocked: true, ..context.answer(|reply| answer(replicas, reply)) },
            None => CommandResponse::close_without_reply(),
        })
    });
    Ok(job.or_without_waiting(move |handler_context, reply| match check(handler_context.caller, is_about_disks) {
        Ok(()) => answer(known_replicas(handler_context.caller, &handler_context.session.keyspace), reply),
        Err(why) => reply.failure(&why),
    }))
}

fn check(caller: &Caller, is_about_disks: bool) -> Result<(), ApiError> {
    caller.check(Permission::Anything)?;
    if is_about_disks && !caller.service().syncs_writes.load(Ordering::Relaxed) {
        let why = "WAITAOF cannot be used while [store] durability is \"os\", which syncs no write: set it to \"fsync\", or use WAIT";
        return Err(ApiError::Invalid(why.to_owned()));
    }
    Ok(())
}
