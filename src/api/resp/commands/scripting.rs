//! `EVAL` and `SCRIPT`. Lua itself is in [`script`].
//!
//! `spec.rs` explains the rows of `COMMANDS`. An arity counts the command's name, and a negative one is a minimum.
//! `counts_keys(2)` says that argument 2 is the number of keys. A *digest* is a script's SHA-1.

use std::sync::Arc;

use bytes::Bytes;

use super::introspection::help;
use super::spec::{NO_KEY, O_1, O_LENGTH, O_NAMES, Spec, TABLE_SCAN_STEPS};
use crate::api::access::Permission;
use crate::api::admission::budget::Budget;
use crate::api::resp::args::{Args, Limits, Refusal, copy, integer, lowercase_args, syntax};
use crate::api::resp::peer_queries::PeerQuery;
use crate::api::resp::reply::Reply;
use crate::api::resp::request::{Exclusive, Job, Request};
use crate::api::resp::script::{self, DIGEST_BYTES, ScriptCall, Scripts, no_script};
use crate::types::Org;

#[rustfmt::skip]
pub(super) static COMMANDS: &[Spec] = &[
    Spec::new("eval", -3, "", NO_KEY, |a, l| eval(a, l, false))
        .about("scripting", "2.6.0", O_SCRIPT, "Runs a script in Lua")
        .counts_keys(2).in_scripts(false),
    Spec::new("eval_ro", -3, "readonly", NO_KEY, |a, l| eval(a, l, false))
        .about("scripting", "7.0.0", O_SCRIPT, "Runs a script that writes nothing")
        .counts_keys(2).in_scripts(false),
    Spec::new("evalsha", -3, "", NO_KEY, |a, l| eval(a, l, true))
        .about("scripting", "2.6.0", O_SCRIPT, "Runs a script that a node knows, by its SHA-1")
        .counts_keys(2).in_scripts(false),
    Spec::new("evalsha_ro", -3, "readonly", NO_KEY, |a, l| eval(a, l, true))
        .about("scripting", "7.0.0", O_SCRIPT, "Runs a script that a node knows and that writes nothing")
        .counts_keys(2).in_scripts(false),
    Spec::new("script", -2, "", NO_KEY, |_, _| Err(syntax()))
        .about("scripting", "2.6.0", "Depends on the subcommand", "Commands about scripts that a node knows"),
    Spec::new("script|exists", -3, "", NO_KEY, |a, _| Ok(script_exists(lowercase_args(a, 2))))
        .about("scripting", "2.6.0", O_NAMES, "Which of these scripts a node knows"),
    Spec::new("script|flush", -2, "", NO_KEY, flush)
        .about("scripting", "2.6.0", O_NAMES, "Forgets all scripts of the connection's org")
        .costs(|_| TABLE_SCAN_STEPS),
    Spec::new("script|help", 2, "", NO_KEY, |_, _| Ok(help("script")))
        .about("scripting", "5.0.0", O_1, "The subcommands of SCRIPT"),
    Spec::new("script|load", 3, "", NO_KEY, |a, _| Ok(load(copy(a.at(2)))))
        .about("scripting", "2.6.0", O_LENGTH, "Keeps a script for EVALSHA, and returns its SHA-1"),
];

const O_SCRIPT: &str = "Depends on the script";

/// Parses `EVAL script numkeys key... arg...` and its variants. With `is_digest`, the script is given by its SHA-1.
fn eval(args: Args<'_>, limits: Limits<'_>, is_digest: bool) -> Result<Request, Refusal> {
    let script = copy(args.at(1));
    if is_digest && script.len() != DIGEST_BYTES {
        return Err(no_script());
    }
    let count = integer(args.at(2))?;
    let Ok(count) = usize::try_from(count) else {
        return Err(Refusal::new("ERR Number of keys can't be negative"));
    };
    if count > args.len() - 3 {
        return Err(Refusal::new("ERR Number of keys can't be greater than number of args"));
    }
    let keys = limits.keys(args.from(3).take(count))?;
    let arguments = args.from(3 + count).map(copy).collect();
    let is_read_only = args.is(0, "EVAL_RO") || args.is(0, "EVALSHA_RO");
    let call = if is_digest { ScriptCall::from_digest } else { ScriptCall::from_text };
    Ok(Request::Exclusive(Exclusive::Script(call(script, keys, arguments, is_read_only))))
}

fn script_exists(digests: Vec<Bytes>) -> Request {
    let answer = |digests: &[Bytes], scripts: &Scripts, org: &Org, reply: &mut Reply<'_>| {
        reply.array(digests.len());
        digests.iter().for_each(|digest| reply.count(usize::from(scripts.find(org, digest).is_some())));
    };
    let digests = Arc::new(digests);
    let in_job = Arc::clone(&digests);
    let job = Job::reading(move |context| async move {
        context.fetch_scripts(&in_job).await;
        Ok(context.answer(|reply| answer(&in_job, &context.shared.scripts, &context.keyspace.shard.org, reply)))
    });
    job.or_without_waiting(move |handler_context, reply| {
        answer(&digests, &handler_context.shared.scripts, &handler_context.session.keyspace.shard.org, reply);
    })
}

fn flush(args: Args<'_>, _: Limits<'_>) -> Result<Request, Refusal> {
    if args.len() > 2 + usize::from(args.is(2, "SYNC") || args.is(2, "ASYNC")) {
        return Err(Refusal::new("ERR SCRIPT FLUSH only support SYNC|ASYNC option"));
    }
    Ok(Request::from(Job::writing(|context| async move {
        let (caller, shard) = (&context.caller, &context.keyspace.shard);
        caller.check(Permission::Write(shard))?;
        context.shared.tell_all(caller.service(), PeerQuery::FlushScripts(shard.org.clone())).await;
        Ok(context.answer(|reply| reply.ok()))
    })))
}

/// `SCRIPT LOAD`: checks the script on another thread, keeps it for the org, and replies with its digest.
fn load(text: Bytes) -> Request {
    Request::from(Job::writing(|context| async move {
        let (caller, org) = (&context.caller, &context.keyspace.shard.org);
        caller.check(Permission::Anything)?;
        let (shared, owner, deadline) =
            (Arc::clone(&context.shared), org.clone(), caller.deadline(caller.timeout(None)));
        let load =
            move |budget: &Budget| Ok(script::check(&text, budget)?.and_then(|()| shared.scripts.load(&owner, text)));
        let loaded =
            caller.compute(org, &deadline, load).await.map_err(|stop| stop.error("the command", deadline.timeout))?;
        Ok(context.answer(|reply| match loaded {
            Ok(digest) => reply.bulk(digest.as_bytes()),
            Err(refusal) => reply.error(&refusal.line),
        }))
    }))
}
