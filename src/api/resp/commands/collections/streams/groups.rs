//! `XGROUP`: creates and removes a stream's consumer groups and their consumers, and sets a group's position.
//!
//! Arguments are numbered from 0: `XGROUP`, the subcommand, the key (2), the group (3), an id or a consumer (4), and options (from 5).
//! The id `$` means the stream's last id. The string passed to `save` or `save_edit` names the keyspace event.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::super::arguments::refuse;
use super::super::typed::{CommandContext, QuotaGrowth, RunResult, edit_request_at};
use super::common::{
    ReadingConsumer, checked_name, group_of_subcommand, parse_id, parse_range_bound, subcommand_syntax,
};
use crate::api::error::{ApiError, Written};
use crate::api::resp::args::{Args, Limits, OptionReader, Refusal, integer, syntax};
use crate::api::resp::commands::introspection::help;
use crate::api::resp::commands::spec::{NO_KEY, O_1, O_LOG, SECOND_KEY, Spec};
use crate::api::resp::context::{CommandResponse, Context};
use crate::api::resp::inline::OwnedArgs;
use crate::api::resp::reply::Reply;
use crate::api::resp::request::{Job, Request};
use crate::collections::Collection as _;
use crate::collections::stream::{ConsumerGroup, Stream};
use crate::types::KeyspaceEvents;

/// Each row has the name, the number of arguments (negative: at least that many), the flag, the key's position and the parser.
#[rustfmt::skip]
pub(in crate::api::resp::commands) static COMMANDS: &[Spec] = &[
    Spec::new("xgroup", -2, "", NO_KEY, |_, _| Err(syntax()))
        .about("stream", "5.0.0", "Depends on the subcommand", "Commands about the groups of a stream"),
    Spec::new("xgroup|create", -5, "write", SECOND_KEY, create)
        .about("stream", "5.0.0", O_LOG, "Makes a group"),
    Spec::new("xgroup|createconsumer", 5, "write", SECOND_KEY, |a, l| change(a, l, QuotaGrowth::Arguments, create_consumer))
        .about("stream", "6.2.0", O_LOG, "Adds a consumer to a group"),
    Spec::new("xgroup|delconsumer", 5, "write", SECOND_KEY, |a, l| change(a, l, QuotaGrowth::Nothing, delete_consumer))
        .about("stream", "5.0.0", "O(N) where N is the number of its pending entries", "Removes a consumer and its pending entries")
        .when_alone(delete_consumer_of_any_size),
    Spec::new("xgroup|destroy", 4, "write", SECOND_KEY, |a, l| change(a, l, QuotaGrowth::Nothing, destroy))
        .about("stream", "5.0.0", O_LOG, "Removes a group"),
    Spec::new("xgroup|help", 2, "", NO_KEY, |_, _| Ok(help("xgroup")))
        .about("stream", "5.0.0", O_1, "The subcommands of XGROUP"),
    Spec::new("xgroup|setid", -5, "write", SECOND_KEY, set_id)
        .about("stream", "5.0.0", O_LOG, "Sets the id behind which a group goes on"),
];

/// The most pending entries that one write removes of a consumer that is too large for a single write.
const REMOVED_AT_ONCE_MAX: usize = 8_192;

const NO_STREAM: &str = "The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM \
                         option to create an empty stream automatically.";

/// A request that runs `run` on the stream, or fails if the key does not exist. `adds` says what counts against the org's quota.
fn change(
    args: Args<'_>,
    limits: Limits<'_>,
    adds: QuotaGrowth,
    run: impl Fn(&Stream, &mut CommandContext<'_, '_>, &mut Reply<'_>) -> RunResult + Send + Sync + 'static,
) -> Result<Request, Refusal> {
    edit_request_at(2, args, limits, adds, move |stream: &Stream, context, reply| {
        if stream.is_empty() { refuse(NO_STREAM) } else { run(stream, context, reply) }
    })
}

/// Parses the options. Returns the value of `ENTRIESREAD` (`None` if absent or -1), and whether `MKSTREAM` was given.
fn options_of(args: Args<'_>, is_create: bool) -> Result<(Option<i64>, bool), Refusal> {
    let (mut options, mut entries_read, mut may_create) = (OptionReader::new(args, 5), None, false);
    while options.remaining() > 0 {
        if is_create && options.take_flag("MKSTREAM") {
            may_create = true;
        } else if options.take_with_operands("ENTRIESREAD", 1) {
            entries_read = match integer(options.next_arg())? {
                ..-1 => return refuse("value for ENTRIESREAD must be positive or -1"),
                -1 => None,
                count => Some(count),
            };
        } else {
            return Err(subcommand_syntax(args));
        }
    }
    Ok((entries_read, may_create))
}

/// `XGROUP CREATE key group id [MKSTREAM] [ENTRIESREAD n]`: at most 8 arguments.
fn create(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let (entries_read, may_create) = options_of(args, true)?;
    edit_request_at(2, args, limits, QuotaGrowth::Arguments, move |stream: &Stream, context, reply| {
        let args = context.args;
        if stream.is_empty() && !may_create {
            return refuse(NO_STREAM);
        } else if args.len() > 8 {
            return Err(subcommand_syntax(args).into());
        }
        let last_delivered_id = if args.at(4) == b"$" { stream.header().last_id } else { parse_id(args.at(4))? };
        if stream.group(args.at(3)).is_some() {
            return Err(Refusal::new("BUSYGROUP Consumer Group name already exists").into());
        }
        let mut edit = stream.edit();
        edit.set_group(ConsumerGroup { name: checked_name(args.at(3))?, last_delivered_id, entries_read });
        context.save(&edit.finish(), "xgroup-create")?;
        reply.ok();
        Ok(())
    })
}

/// `XGROUP SETID key group id [ENTRIESREAD n]`: at most 7 arguments.
fn set_id(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let (entries_read, _) = options_of(args, false)?;
    change(args, limits, QuotaGrowth::Nothing, move |stream, context, reply| {
        let (args, group) = (context.args, group_of_subcommand(stream, context.args)?);
        if args.len() > 7 {
            return Err(subcommand_syntax(args).into());
        }
        let last_delivered_id =
            if args.at(4) == b"$" { stream.header().last_id } else { parse_range_bound(args.at(4), 0)? };
        let mut edit = stream.edit();
        edit.set_group(ConsumerGroup { last_delivered_id, entries_read, ..group });
        context.save(&edit.finish(), "xgroup-setid")?;
        reply.ok();
        Ok(())
    })
}

fn destroy(stream: &Stream, context: &mut CommandContext<'_, '_>, reply: &mut Reply<'_>) -> RunResult {
    let (name, mut edit) = (context.args.at(3), stream.edit());
    edit.remove_group(name);
    context.workspace.save_edit(context.key, edit, "xgroup-destroy")?;
    reply.count(usize::from(stream.group(name).is_some()));
    Ok(())
}

fn create_consumer(stream: &Stream, context: &mut CommandContext<'_, '_>, reply: &mut Reply<'_>) -> RunResult {
    let group = group_of_subcommand(stream, context.args)?.name;
    let reader = ReadingConsumer::new(stream, &group, context.args.at(4), context.workspace.now_unix_millis())?;
    let (is_new, mut edit) = (reader.is_new, stream.edit());
    if is_new {
        let (event, has_received_entries) = (reader.keyspace_event(), false);
        reader.record(&group, has_received_entries, &mut edit);
        context.workspace.save_edit(context.key, edit, event)?;
    }
    reply.count(usize::from(is_new));
    Ok(())
}

fn delete_consumer(stream: &Stream, context: &mut CommandContext<'_, '_>, reply: &mut Reply<'_>) -> RunResult {
    shrink_consumer(stream, context, usize::MAX).map(|removed| reply.count(removed))
}

/// Removes up to `count_max` of the consumer's pending entries, and returns their number. If there are fewer, removes the consumer too.
fn shrink_consumer(stream: &Stream, context: &mut CommandContext<'_, '_>, count_max: usize) -> RunResult<usize> {
    let (group, name) = (group_of_subcommand(stream, context.args)?.name, context.args.at(4));
    let (count, mut edit) = (stream.pending(&group, Some(name)).len().min(count_max), stream.edit());
    context.workspace.charge_pending_entries(count, group.len())?;
    let event = if count < count_max {
        edit.remove_consumer(&group, name);
        "xgroup-delconsumer"
    } else {
        edit.remove_pending_of(&group, name, count);
        KeyspaceEvents::NO_EVENT
    };
    context.workspace.save_edit(context.key, edit, event)?;
    Ok(count)
}

/// Deletes a consumer in one write if it can. Its pending entries lie among those of the whole group, so that may take more memory or
/// pages than one write has. It is then done in several.
fn delete_consumer_of_any_size(args: Args<'_>, _: Limits<'_>) -> Result<Request, Refusal> {
    let args = Arc::new(OwnedArgs::copy(args));
    Ok(Request::from(Job::writing(|context| async move {
        let too_large = Some(ApiError::TooLarge(String::new()).row().label);
        let (mut count_max, mut total) = (usize::MAX, 0);
        loop {
            let result = context.queue_shrinking(&args, count_max).await;
            let error = result.as_ref().map_or_else(|why| Some(why.row().label), |(response, _)| response.error);
            match (result, error) {
                _ if error == too_large && count_max > 1 => count_max = (count_max / 2).min(REMOVED_AT_ONCE_MAX),
                (Ok((_, removed)), None) if removed == count_max => total += removed,
                (result, _) if total == 0 => return result.map(|(response, _)| response),
                (Ok((_, removed)), None) => return Ok(context.answer(|reply| reply.count(total + removed))),
                (_, error) => {
                    let detail = format!(
                        "the consumer does not fit into one transaction, and was deleted in part: at least {total} pending entries are \
                         gone, and the next write failed ({}). Send the command again",
                        error.unwrap_or_default()
                    );
                    return Err(ApiError::Internal { detail, written: Written::Unknown });
                }
            }
        }
    })))
}

impl Context {
    /// Runs `shrink_consumer` as one write. Returns its reply, and if it has run on this node, how many entries it has removed.
    async fn queue_shrinking(
        &self,
        args: &Arc<OwnedArgs>,
        count_max: usize,
    ) -> Result<(CommandResponse, usize), ApiError> {
        let (caller, removed) = (&self.caller, Arc::new(AtomicUsize::new(0)));
        let request = {
            let clock = || (caller.time(), caller.clock_offset());
            let limits = Limits::of(caller, &clock);
            let removed = Arc::clone(&removed);
            change(args.args(), limits, QuotaGrowth::Nothing, move |stream, context, reply| {
                let count = shrink_consumer(stream, context, count_max)?;
                removed.store(count, Ordering::Relaxed);
                reply.count(count);
                Ok(())
            })
        };
        let Ok(Request::OnKey(key, edit)) = request else {
            return Ok((self.answer(|reply| reply.refusal(&request.err().unwrap_or_else(syntax))), 0));
        };
        // Only the whole command can be forwarded to the shard's home.
        let context = Self { raw_args: (count_max == usize::MAX).then(|| Arc::clone(args)), ..self.clone() };
        let response = context.queue_on_key(self.keyspace.address(key)?, None, edit, None).await?;
        Ok((response, removed.load(Ordering::Relaxed)))
    }
}
