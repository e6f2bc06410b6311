//! `XINFO`: the state of a stream, its groups and their consumers.
//!
//! The stream's methods return ranges of indexes, which `group_at`, `consumer_at`, `pending_at` and `entry` look up. A *pending*
//! entry was delivered to a consumer and is not acknowledged yet.

use super::super::arguments::{or_unlimited, refuse};
use super::super::typed::{RunResult, check_reply_size, command_fn};
use super::common::{group_of_subcommand, subcommand_syntax, take_first, write_entries, write_entry, write_id};
use crate::api::resp::args::{Args, Limits, Refusal, integer, syntax};
use crate::api::resp::commands::introspection::help;
use crate::api::resp::commands::spec::{NO_KEY, O_1, O_REPLY_LENGTH, SECOND_KEY, Spec};
use crate::api::resp::reply::Reply;
use crate::api::resp::request::Request;
use crate::api::resp::workspace::Workspace;
use crate::collections::Collection as _;
use crate::collections::stream::{ConsumerGroup, Stream};

#[rustfmt::skip]
pub(in crate::api::resp::commands) static COMMANDS: &[Spec] = &[
    Spec::new("xinfo", -2, "", NO_KEY, |_, _| Err(syntax()))
        .about("stream", "5.0.0", "Depends on the subcommand", "Commands that describe a stream"),
    Spec::new("xinfo|consumers", 4, "readonly", SECOND_KEY, |a, l| describe(a, l, consumers))
        .about("stream", "5.0.0", O_REPLY_LENGTH, "The consumers of a group"),
    Spec::new("xinfo|groups", 3, "readonly", SECOND_KEY, |a, l| describe(a, l, groups))
        .about("stream", "5.0.0", O_REPLY_LENGTH, "The groups of a stream, and how far each has read"),
    Spec::new("xinfo|help", 2, "", NO_KEY, |_, _| Ok(help("xinfo")))
        .about("stream", "5.0.0", O_1, "The subcommands of XINFO"),
    Spec::new("xinfo|stream", -3, "readonly", SECOND_KEY, |a, l| describe(a, l, stream))
        .about("stream", "5.0.0", O_REPLY_LENGTH, "The ids and counts of a stream; with FULL, its entries and groups too"),
];

/// How many entries, and pending entries of each group and consumer, `FULL` lists by default.
const FULL_COUNT_DEFAULT: usize = 10;
/// There is no radix tree here. The reported figures approximate those of Redis, assuming this many entries in each node.
const NODE_ENTRIES: usize = 100;

/// Writes the reply of one subcommand. `RunResult` is its result: success, or why it has stopped.
type Describe = fn(&Stream, Args<'_>, &Workspace<'_>, &mut Reply<'_>) -> RunResult;

/// Builds a read-only request that opens the stream and calls `answer`.
fn describe(args: Args<'_>, limits: Limits<'_>, answer: Describe) -> Result<Request, Refusal> {
    let key = limits.key(args.at(2))?;
    let keys = [key.clone()];
    let run = command_fn(args, move |args, workspace, reply| {
        let stream: Stream = workspace.open(&key)?;
        if stream.is_empty() { refuse("no such key") } else { answer(&stream, args, workspace, reply) }
    });
    Ok(Request::query(keys, run))
}

/// Writes the name of a field, and returns the reply for its value.
fn field<'r, 'b>(reply: &'r mut Reply<'b>, name: &str) -> &'r mut Reply<'b> {
    reply.bulk(name.as_bytes());
    reply
}

/// Checks the reply's size, and charges the command's budget of processor work as for four elements.
/// Called before each group, consumer or pending entry of a reply.
fn charge_item(workspace: &Workspace<'_>, reply: &Reply<'_>) -> RunResult {
    check_reply_size(reply)?;
    workspace.charge_elements(4)
}

fn consumers(stream: &Stream, args: Args<'_>, workspace: &Workspace<'_>, reply: &mut Reply<'_>) -> RunResult {
    let (group, now) = (group_of_subcommand(stream, args)?.name, workspace.now_unix_millis());
    let indexes = stream.consumers(&group);
    reply.array(indexes.len());
    for consumer in indexes.map(|index| stream.consumer_at(index)) {
        charge_item(workspace, reply)?;
        reply.map(4);
        field(reply, "name").bulk(&consumer.name);
        field(reply, "pending").count(stream.pending(&group, Some(&consumer.name)).len());
        field(reply, "idle").integer(now.saturating_sub(consumer.seen_at).max(0));
        field(reply, "inactive").integer(consumer.active_at.map_or(-1, |at| now.saturating_sub(at).max(0)));
    }
    Ok(())
}

fn groups(stream: &Stream, _: Args<'_>, workspace: &Workspace<'_>, reply: &mut Reply<'_>) -> RunResult {
    let indexes = stream.groups();
    reply.array(indexes.len());
    for group in indexes.map(|index| stream.group_at(index)) {
        charge_item(workspace, reply)?;
        reply.map(6);
        field(reply, "name").bulk(&group.name);
        field(reply, "consumers").count(stream.consumers(&group.name).len());
        field(reply, "pending").count(stream.pending(&group.name, None).len());
        progress(stream, &group, reply);
    }
    Ok(())
}

/// Writes the three fields that show a group's progress.
fn progress(stream: &Stream, group: &ConsumerGroup, reply: &mut Reply<'_>) {
    write_id(group.last_delivered_id, field(reply, "last-delivered-id"));
    for (name, count) in [("entries-read", group.entries_read), ("lag", stream.lag(group))] {
        match count {
            Some(count) => field(reply, name).integer(count),
            None => field(reply, name).nil(),
        }
    }
}

fn stream(stream: &Stream, args: Args<'_>, workspace: &Workspace<'_>, reply: &mut Reply<'_>) -> RunResult {
    // With `FULL`, how many entries to list. `COUNT 0` means all, and a negative count means the default.
    let full = match args.len() {
        3 => None,
        4 if args.is(3, "FULL") => Some(FULL_COUNT_DEFAULT),
        6 if args.is(3, "FULL") && args.is(4, "COUNT") => {
            Some(usize::try_from(integer(args.at(5))?).map_or(FULL_COUNT_DEFAULT, or_unlimited))
        }
        _ => return Err(subcommand_syntax(args).into()),
    };
    let (header, entries, groups) = (stream.header(), stream.entries(), stream.groups());
    reply.map(if full.is_some() { 9 } else { 10 });
    field(reply, "length").count(header.length);
    field(reply, "radix-tree-keys").count(header.length.div_ceil(NODE_ENTRIES));
    field(reply, "radix-tree-nodes").count(header.length.div_ceil(NODE_ENTRIES) + 1);
    write_id(header.last_id, field(reply, "last-generated-id"));
    write_id(header.max_deleted_id, field(reply, "max-deleted-entry-id"));
    field(reply, "entries-added").integer(header.entries_added);
    write_id(stream.first_entry_id(), field(reply, "recorded-first-entry-id"));
    let Some(count) = full else {
        field(reply, "groups").count(groups.len());
        for (name, index) in [("first-entry", entries.clone().next()), ("last-entry", entries.clone().next_back())] {
            match index {
                Some(index) => write_entry(stream.entry(index), field(reply, name)),
                None => field(reply, name).nil(),
            }
        }
        return Ok(());
    };
    workspace.charge_elements(count.min(entries.len()))?;
    write_entries(stream, take_first(entries, count), false, field(reply, "entries"));
    field(reply, "groups").array(groups.len());
    groups.into_iter().try_for_each(|index| full_group(stream, &stream.group_at(index), count, workspace, reply))?;
    Ok(check_reply_size(reply)?)
}

/// Writes one group of `XINFO STREAM … FULL`, with at most `count` pending entries for the group and for each consumer.
fn full_group(
    stream: &Stream,
    group: &ConsumerGroup,
    count: usize,
    workspace: &Workspace<'_>,
    reply: &mut Reply<'_>,
) -> RunResult {
    // Lists the pending entries of one consumer, or those of the whole group, each with its consumer's name.
    let pending = |consumer: Option<&[u8]>, reply: &mut Reply<'_>| -> RunResult {
        let all = stream.pending(&group.name, consumer);
        field(reply, "pel-count").count(all.len());
        field(reply, "pending").array(count.min(all.len()));
        for entry in all.take(count).map(|index| stream.pending_at(index)) {
            charge_item(workspace, reply)?;
            reply.array(if consumer.is_some() { 3 } else { 4 });
            write_id(entry.id, reply);
            if consumer.is_none() {
                reply.bulk(&entry.consumer);
            }
            reply.integer(entry.delivered_at);
            reply.integer(entry.deliveries);
        }
        Ok(())
    };
    charge_item(workspace, reply)?;
    reply.map(7);
    field(reply, "name").bulk(&group.name);
    progress(stream, group, reply);
    pending(None, reply)?;
    let consumers = stream.consumers(&group.name);
    field(reply, "consumers").array(consumers.len());
    for consumer in consumers.map(|index| stream.consumer_at(index)) {
        charge_item(workspace, reply)?;
        reply.map(5);
        field(reply, "name").bulk(&consumer.name);
        field(reply, "seen-time").integer(consumer.seen_at);
        field(reply, "active-time").integer(consumer.active_at.unwrap_or(-1));
        pending(Some(&consumer.name), reply)?;
    }
    Ok(())
}
