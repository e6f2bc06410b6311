//! `SLOWLOG`. A caller sees the commands on shards that it may read, and removes those on shards that it may write.

use super::introspection::help;
use super::spec::{NO_KEY, O_1, Spec, TABLE_SCAN_STEPS};
use crate::api::access::Permission;
use crate::api::resp::args::{Args, Limits, Refusal, integer, syntax, wrong_arity};
use crate::api::resp::reply::Reply;
use crate::api::resp::request::{HandlerContext, Request};
use crate::api::resp::slow_log::SlowCommand;

const O_ENTRIES: &str = "O(N) where N is the number of entries";

#[rustfmt::skip]
pub(super) static COMMANDS: &[Spec] = &[
    Spec::new("slowlog", -2, "", NO_KEY, |_, _| Err(syntax()))
        .about("server", "2.2.12", "Depends on the subcommand", "Commands about the log of slow commands"),
    Spec::new("slowlog|get", -2, "admin", NO_KEY, get)
        .about("server", "2.2.12", O_ENTRIES, "The last commands that took long")
        .costs(|_| TABLE_SCAN_STEPS),
    Spec::new("slowlog|len", 2, "admin", NO_KEY, |_, _| Ok(Request::server_query(length)))
        .about("server", "2.2.12", O_ENTRIES, "How many commands the log has")
        .costs(|_| TABLE_SCAN_STEPS),
    Spec::new("slowlog|reset", 2, "admin", NO_KEY, |_, _| Ok(Request::server_query(reset)))
        .about("server", "2.2.12", O_ENTRIES, "Empties the log")
        .costs(|_| TABLE_SCAN_STEPS),
    Spec::new("slowlog|help", 2, "", NO_KEY, |_, _| Ok(help("slowlog")))
        .about("server", "6.2.0", O_1, "The subcommands of SLOWLOG"),
];

/// Up to `limit` entries that the caller may see, each with its id.
fn visible(handler_context: &HandlerContext<'_>, limit: usize) -> Vec<(i64, SlowCommand)> {
    let log = handler_context.shared.slow_log.lock();
    log.entries()
        .filter(|(_, command)| handler_context.caller.may(Permission::Read(&command.shard)))
        .take(limit)
        .cloned()
        .collect()
}

fn get(args: Args<'_>, _: Limits<'_>) -> Result<Request, Refusal> {
    // Without a count, ten entries are returned. A count of -1 means all.
    let limit = match args.len() {
        2 => 10,
        3 => match integer(args.at(2)) {
            Ok(count @ -1..) => usize::try_from(count).unwrap_or(usize::MAX),
            _ => return Err(Refusal::new("ERR count should be greater than or equal to -1")),
        },
        _ => return Err(wrong_arity("slowlog|get")),
    };
    Ok(Request::server_query(move |handler_context, reply| {
        let entries = visible(handler_context, limit);
        reply.array(entries.len());
        for (number, command) in entries {
            reply.array(6);
            reply.integer(number);
            reply.integer(command.unix_seconds);
            reply.integer(i64::try_from(command.took.as_micros()).unwrap_or(i64::MAX));
            reply.array(command.words.len());
            command.words.iter().for_each(|word| reply.bulk(word));
            reply.bulk(command.address.as_bytes());
            reply.bulk(&command.client_name);
        }
    }))
}

fn length(handler_context: &HandlerContext<'_>, reply: &mut Reply<'_>) {
    reply.count(visible(handler_context, usize::MAX).len());
}

fn reset(handler_context: &HandlerContext<'_>, reply: &mut Reply<'_>) {
    handler_context.shared.slow_log.lock().remove(|shard| handler_context.caller.may(Permission::Write(shard)));
    reply.ok();
}
