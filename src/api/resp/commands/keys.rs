//! Commands on keys, whatever their values are. Pure.

use super::introspection::help;
use super::spec::{ALL_KEYS, NO_KEY, O_1, O_KEYS, ONE_KEY, SECOND_KEY, Spec, TWO_KEYS};
use crate::api::error::ApiError;
use crate::api::resp::args::{Args, Limits, OptionReader, Refusal, database, integer, syntax};
use crate::api::resp::keyspace::several_databases_error;
use crate::api::resp::operation::{MultiKeyOp, MultiReadReply};
use crate::api::resp::parse::parse_i64;
use crate::api::resp::reply::Reply;
use crate::api::resp::request::Request;
use crate::api::resp::views::OutcomeReply;
use crate::collections::{redis_encoding, stored_bytes};
use crate::store::field_expiry::{key_expiry, with_key_expiry};
use crate::store::transaction::TRANSACTION_BYTES_MAX;
use crate::store::update::Update;
use crate::types::Value;

/// Each entry has the name (`command|subcommand`), the arity (negative for "at least"), a flag, the key positions and the parser.
#[rustfmt::skip]
pub(super) static COMMANDS: &[Spec] = &[
    Spec::new("del", -2, "write", ALL_KEYS, del)
        .creates_no_key()
        .about("generic", "1.0.0", O_KEYS, "Deletes keys"),
    Spec::new("unlink", -2, "write", ALL_KEYS, del)
        .creates_no_key()
        .about("generic", "4.0.0", O_KEYS, "Deletes keys, as DEL does"),
    Spec::new("exists", -2, "readonly", ALL_KEYS, exists)
        .about("generic", "1.0.0", O_KEYS, "How many of the keys there are"),
    Spec::new("touch", -2, "readonly", ALL_KEYS, exists)
        .about("generic", "3.2.1", O_KEYS, "How many of the keys there are, as EXISTS does"),
    Spec::new("type", 2, "readonly", ONE_KEY, type_of)
        .about("generic", "1.0.0", O_1, "The type of a key: string, hash, list, set, zset, stream or none"),
    Spec::new("rename", 3, "write", TWO_KEYS, |a, l| rename(a, l, true))
        .about("generic", "1.0.0", O_1, "Gives a key another name, whatever had it"),
    Spec::new("renamenx", 3, "write", TWO_KEYS, |a, l| rename(a, l, false))
        .about("generic", "1.0.0", O_1, "Gives a key another name, unless there is such a key"),
    Spec::new("copy", -3, "write", TWO_KEYS, copy)
        .about("generic", "6.2.0", O_1, "Copies a value to another key"),
    Spec::new("object", -2, "", NO_KEY, |_, _| Err(syntax()))
        .about("generic", "2.2.3", "Depends on the subcommand", "Commands about how a value is kept"),
    Spec::new("object|encoding", 3, "readonly", SECOND_KEY, |a, l| object(a, l, encoding))
        .about("generic", "2.2.3", O_1, "How Redis would keep the value"),
    Spec::new("object|freq", 3, "readonly", SECOND_KEY, |a, l| object(a, l, |_, reply| reply.error(NO_FREQUENCY)))
        .about("generic", "4.0.0", O_1, "An error: nobody counts reads"),
    Spec::new("object|help", 2, "", NO_KEY, |_, _| Ok(help("object")))
        .about("generic", "6.2.0", O_1, "The subcommands of OBJECT"),
    Spec::new("object|idletime", 3, "readonly", SECOND_KEY, |a, l| object(a, l, |_, reply| reply.failure(&no_idle_time())))
        .about("generic", "2.2.3", O_1, "An error: reads leave no trace on keys"),
    Spec::new("object|refcount", 3, "readonly", SECOND_KEY, |a, l| object(a, l, |_, reply| reply.integer(1)))
        .about("generic", "2.2.3", O_1, "1 for every value"),
    Spec::new("memory", -2, "", NO_KEY, |_, _| Err(syntax()))
        .about("server", "4.0.0", "Depends on the subcommand", "Commands about the size of a value"),
    Spec::new("memory|help", 2, "", NO_KEY, |_, _| Ok(help("memory")))
        .about("server", "4.0.0", O_1, "The subcommands of MEMORY"),
    Spec::new("memory|usage", -3, "readonly", SECOND_KEY, memory_usage)
        .about("server", "4.0.0", O_1, "The bytes of a key and its value"),
];

/// The longest value that Redis embeds in the same allocation as its header, in bytes.
const EMBEDDED_BYTES_MAX: usize = 44;

const NO_FREQUENCY: &str = "ERR An LFU maxmemory policy is not selected, access frequency not tracked";
fn no_idle_time() -> ApiError {
    ApiError::Invalid("idle time not tracked: reads leave no trace on keys".to_owned())
}

fn del(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    if args.len() == 2 {
        return Ok(Request::write(limits.key(args.at(1))?, Update::del(), OutcomeReply::ONE_IF_WRITTEN));
    }
    Ok(MultiKeyOp::DeleteEach(limits.keys(args.from(1))?).into())
}

fn exists(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    if args.len() == 2 {
        return Ok(Request::read(limits.key(args.at(1))?, |value, reply| reply.count(usize::from(value.is_some()))));
    }
    Ok(MultiKeyOp::ReadEach(limits.keys(args.from(1))?, MultiReadReply::Count).into())
}

fn type_of(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    Ok(Request::read(limits.key(args.at(1))?, |value, reply| {
        reply.simple(value.map_or("none", |value| value.value_type().name()));
    }))
}

fn rename(args: Args<'_>, limits: Limits<'_>, replaces: bool) -> Result<Request, Refusal> {
    let (from, to) = (limits.key(args.at(1))?, limits.key(args.at(2))?);
    Ok(Request::atomic(vec![from.clone(), to.clone()], move |workspace, reply| {
        let Some(value) = workspace.buffer.get(&from) else {
            reply.error("ERR no such key");
            return Ok(());
        };
        let is_free = from != to && workspace.buffer.get(&to).is_none();
        if from != to && (replaces || is_free) {
            // A rename only moves data, so a full quota allows it.
            workspace.buffer.set_removing_or_moving(true);
            workspace.buffer.rename(&from, &to, value);
        }
        if replaces {
            reply.ok();
        } else {
            reply.count(usize::from(is_free));
        }
        Ok(())
    }))
}

fn copy(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    // The options begin at argument 3.
    let (mut options, mut replaces, mut target) = (OptionReader::new(args, 3), false, None);
    while options.remaining() > 0 {
        if options.take_flag("REPLACE") {
            replaces = true;
        } else if options.take_with_operands("DB", 1) {
            target = Some(database(options.next_arg())?);
        } else {
            return Err(syntax());
        }
    }
    let (from, to) = (limits.key(args.at(1))?, limits.key(args.at(2))?);
    Ok(Request::atomic(vec![from.clone(), to.clone()], move |workspace, reply| {
        if target.is_some_and(|target| target != workspace.keyspace.database()) {
            reply.failure(&several_databases_error("COPY"));
            return Ok(());
        }
        if from == to {
            reply.refusal(&Refusal::new("ERR source and destination objects are the same"));
            return Ok(());
        }
        let value = workspace.buffer.get(&from).filter(|_| replaces || workspace.buffer.get(&to).is_none());
        reply.count(usize::from(value.is_some()));
        match value {
            // Pages belong to one key, so the collection has to be copied.
            Some(head) if head.is_paged() => {
                let copy = workspace.encode_collection(
                    &workspace.flattened(&head, TRANSACTION_BYTES_MAX)?,
                    head.value_type(),
                    true,
                )?;
                workspace.buffer.put_as(&to, Some(with_key_expiry(copy, key_expiry(&head))), "copy_to");
            }
            Some(value) => workspace.buffer.put_as(&to, Some(value), "copy_to"),
            None => {}
        }
        Ok(())
    }))
}

/// An `OBJECT` subcommand. Replies with `answer` if the key has a value, and with nil otherwise.
fn object(args: Args<'_>, limits: Limits<'_>, answer: fn(&Value, &mut Reply<'_>)) -> Result<Request, Refusal> {
    Ok(Request::read(limits.key(args.at(2))?, move |value, reply| match value {
        Some(value) => answer(value, reply),
        None => reply.nil(),
    }))
}

/// `SAMPLES` makes no difference: nothing is sampled.
fn memory_usage(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    for index in (3..args.len()).step_by(2) {
        if !args.is(index, "SAMPLES") || index + 1 == args.len() || integer(args.at(index + 1))? < 0 {
            return Err(syntax());
        }
    }
    let key_bytes = args.at(2).len();
    Ok(Request::read(limits.key(args.at(2))?, move |value, reply| match value {
        Some(value) => reply.count(key_bytes + stored_bytes(value)),
        None => reply.nil(),
    }))
}

fn encoding(value: &Value, reply: &mut Reply<'_>) {
    reply.bulk(match value.as_bytes().len() {
        _ if value.is_collection() => redis_encoding(value).as_bytes(),
        _ if parse_i64(value.as_bytes()).is_some() => b"int",
        ..=EMBEDDED_BYTES_MAX => b"embstr",
        _ => b"raw",
    });
}
