//! Commands on all keys of a database. They are *jobs*: asynchronous commands that each run alone on their connection.
//!
//! All but `FLUSHALL` have a second, synchronous form (`…_in_transaction`) for scripts and `MULTI`. It reads this node's copy of the shard
//! and the transaction buffer. A `Budget` limits processor work, which is counted in *steps*.
//!
//! `catch_up_to_list` does nothing with local reads. Otherwise it first brings this node's copy up to date.

use bytes::{Bytes, BytesMut};

use super::spec::{NO_KEY, O_1, O_KEYS, Spec};
use crate::api::access::Permission;
use crate::api::admission::budget::{Budget, ITEM_STEPS, LARGE_ITEM_STEPS, SLICE_STEPS, Stop, TimeSlice};
use crate::api::admission::work_memory::MemoryUse;
use crate::api::error::ApiError;
use crate::api::execution::list::PAGE_KEYS_MAX;
use crate::api::execution::local_copy::LocalCopy;
use crate::api::glob::{Glob, literal_prefix};
use crate::api::resp::args::{Args, Limits, OptionReader, Refusal, integer, syntax, until_nul};
use crate::api::resp::context::{CommandResponse, Context};
use crate::api::resp::key_encoding::decode_key;
use crate::api::resp::keyspace::{Keyspace, several_shards_error};
use crate::api::resp::peer_queries::PeerQuery;
use crate::api::resp::reply::{REPLY_BYTES_MAX, Reply, check_reply_bytes};
use crate::api::resp::request::{Job, KeySearch, Request};
use crate::api::resp::workspace::Workspace;
use crate::store::transaction::{TRANSACTION_BYTES_MAX, TRANSACTION_KEYS_MAX};
use crate::types::{Key, ValueType};

#[rustfmt::skip]
pub(super) static COMMANDS: &[Spec] = &[
    Spec::new("dbsize", 1, "readonly", NO_KEY, |_, _| Ok(also_in_transaction(Job::reading(size), Box::new(size_in_transaction))))
        .about("server", "1.0.0", O_1, "How many keys the selected database has")
        .in_scripts(true),
    Spec::new("flushdb", -1, "write", NO_KEY, |a, _| Ok(also_in_transaction(flush(a, |_| Vec::new())?, Box::new(flush_in_transaction))))
        .about("server", "1.0.0", O_KEYS, "Deletes all keys of the selected database")
        .in_scripts(true),
    Spec::new("flushall", -1, "write", NO_KEY, |a, _| Ok(flush(a, Keyspace::databases)?.into()))
        .about("server", "1.0.0", O_KEYS, "Deletes all keys of every database that you may write"),
    Spec::new("randomkey", 1, "readonly", NO_KEY, |_, _| Ok(also_in_transaction(Job::reading(random_key), Box::new(random_key_in_transaction))))
        .about("generic", "1.0.0", O_1, "Some key")
        .in_scripts(true),
    Spec::new("keys", 2, "readonly", NO_KEY, keys)
        .about("generic", "1.0.0", O_KEYS, "The keys that match a pattern")
        .in_scripts(true),
    Spec::new("scan", -2, "readonly", NO_KEY, scan)
        .about("generic", "2.8.0", "O(1) for each call", "The keys, some at a time")
        .in_scripts(true),
];

fn also_in_transaction(job: Job, search: KeySearch) -> Request {
    Job { in_transaction: Some(search), ..job }.into()
}

async fn size(mut context: Context) -> Result<CommandResponse, ApiError> {
    context.catch_up_to_list(&context.keyspace.shard.clone()).await?;
    let count = context.caller.count(&context.keyspace.shard).await?;
    Ok(context.answer(|reply| reply.count(usize::try_from(count).unwrap_or(usize::MAX))))
}

fn size_in_transaction(copy: &LocalCopy, workspace: &mut Workspace<'_>, reply: &mut Reply<'_>) -> Result<(), Stop> {
    check_is_selected(copy, workspace.keyspace)?;
    workspace.budget.charge(LARGE_ITEM_STEPS)?;
    reply.count(copy.key_count(workspace.buffer, workspace.budget)?);
    Ok(())
}

/// Empties the selected database, and those of the `others` that the caller may write. The rest are skipped, because they may be
/// another tenant's namespaces. Replies once everything is deleted, with either `SYNC` or `ASYNC`.
fn flush(args: Args<'_>, others: fn(&Keyspace) -> Vec<Keyspace>) -> Result<Job, Refusal> {
    if args.len() > 1 + usize::from(args.is(1, "SYNC") || args.is(1, "ASYNC")) {
        return Err(syntax());
    }
    Ok(Job::writing(move |context| async move {
        announce_flush(&context, others(&context.keyspace)).await?;
        let mut shards = vec![context.keyspace.shard.clone()];
        for other in others(&context.keyspace) {
            if other != context.keyspace && context.caller.may(Permission::Write(&other.shard)) {
                shards.push(other.shard);
            }
        }
        context.caller.clear(shards, context.write_consistency).await?;
        Ok(context.answer(|reply| reply.ok()))
    }))
}

/// Deletes the keys one by one, so there may be no more than a transaction can touch.
fn flush_in_transaction(copy: &LocalCopy, workspace: &mut Workspace<'_>, reply: &mut Reply<'_>) -> Result<(), Stop> {
    check_is_selected(copy, workspace.keyspace)?;
    let (_, fetch) = workspace.undeclared_keys.ok_or_else(several_shards_error)?;
    let (mut keys, mut bytes) = (Vec::new(), 0);
    workspace.budget.charge(LARGE_ITEM_STEPS)?;
    copy.each_key(String::new(), workspace.buffer, |key| {
        bytes += key.as_str().len();
        keys.push(key);
        if keys.len() > TRANSACTION_KEYS_MAX || bytes > TRANSACTION_BYTES_MAX {
            let why = "the database has more keys than a script or transaction may touch; nothing was written: send FLUSHDB by itself";
            return Err(ApiError::TooLarge(why.to_owned()).into());
        }
        workspace.budget.charge(ITEM_STEPS)
    })?;
    for key in &keys {
        if !workspace.buffer.is_loaded(key) {
            fetch(key, workspace.buffer)?;
            workspace.reserve_memory(MemoryUse::Rows, workspace.buffer.loaded_bytes())?;
        }
        workspace.buffer.put(key, None);
    }
    workspace.buffer.note_flush();
    reply.ok();
    Ok(())
}

/// Fails if the keys of a transaction have led it into another namespace than the connection's own.
fn check_is_selected(copy: &LocalCopy, keyspace: &Keyspace) -> Result<(), ApiError> {
    if keyspace.shard == copy.shard { Ok(()) } else { Err(several_shards_error()) }
}

/// Has the tracking clients of all nodes empty their caches. A key that they read again before it is deleted is invalidated like any other.
async fn announce_flush(
    Context { caller, keyspace, shared, .. }: &Context,
    others: Vec<Keyspace>,
) -> Result<(), ApiError> {
    caller.check(Permission::Write(&keyspace.shard))?;
    let all = others.into_iter().map(|other| other.shard).chain([keyspace.shard.clone()]);
    let shards = all.filter(|shard| caller.may(Permission::Write(shard))).collect();
    shared.tell_all(caller.service(), PeerQuery::InvalidateAll(shards)).await;
    Ok(())
}

async fn random_key(mut context: Context) -> Result<CommandResponse, ApiError> {
    context.catch_up_to_list(&context.keyspace.shard.clone()).await?;
    let key = context.caller.random_key(&context.keyspace.shard).await?;
    Ok(context.answer(|reply| reply.bulk_or_nil(key.as_ref().map(decode_key).as_deref())))
}

fn random_key_in_transaction(
    copy: &LocalCopy,
    workspace: &mut Workspace<'_>,
    reply: &mut Reply<'_>,
) -> Result<(), Stop> {
    check_is_selected(copy, workspace.keyspace)?;
    workspace.budget.charge(LARGE_ITEM_STEPS)?;
    let key = copy.random_key(workspace.buffer.random(), workspace.buffer)?;
    reply.bulk_or_nil(key.as_ref().map(decode_key).as_deref());
    workspace.found_keys = key.into_iter().collect();
    Ok(())
}

fn keys(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let pattern = limits.pattern(args.at(1))?;
    let search = keys_in_transaction(pattern.clone());
    let job = Job::reading(|mut context| async move {
        let ((shard, prefix), glob) =
            (context.keyspace.shard_and_prefix(&literal_prefix(&pattern))?, Glob::new(&pattern));
        if let Some(searched) = Box::pin(context.search_remotely(&shard, None)).await {
            return searched;
        }
        context.catch_up_to_list(&shard).await?;
        let is_wanted = move |key: &Key, budget: &Budget| glob.matches(&decode_key(key), budget);
        let keys = context.caller.keys_where(&shard, prefix, REPLY_BYTES_MAX, is_wanted).await?;
        answer_keys(&context, BytesMut::new(), keys).await
    });
    Ok(also_in_transaction(job, search))
}

fn keys_in_transaction(pattern: Bytes) -> KeySearch {
    Box::new(move |copy, workspace, reply| {
        let (glob, mut keys, mut bytes) = (Glob::new(&pattern), Vec::new(), 0);
        workspace.budget.charge(LARGE_ITEM_STEPS)?;
        workspace.searched_prefix = prefix_in(copy, workspace.keyspace, &pattern)?;
        copy.each_key(workspace.searched_prefix.clone(), workspace.buffer, |key| {
            workspace.budget.charge(ITEM_STEPS)?;
            if glob.matches(&decode_key(&key), workspace.budget)? {
                bytes += size_of::<Key>() + key.as_str().len();
                keys.push(key);
            }
            Ok(check_reply_bytes(bytes)?)
        })?;
        reply.array(keys.len());
        keys.iter().for_each(|key| reply.bulk(&decode_key(key)));
        workspace.found_keys = keys;
        Ok(())
    })
}

/// The prefix of the keys that match a pattern. Fails unless they live in the transaction's shard.
fn prefix_in(copy: &LocalCopy, keyspace: &Keyspace, pattern: &[u8]) -> Result<String, ApiError> {
    let (shard, prefix) = keyspace.shard_and_prefix(&literal_prefix(pattern))?;
    if shard == copy.shard { Ok(prefix) } else { Err(several_shards_error()) }
}

/// The options after the cursor of `SCAN` and related commands.
#[derive(Clone)]
pub(super) struct Scan {
    pub(super) pattern: Option<Bytes>,
    pub(super) count: usize,
    /// `NOVALUES` or `NOSCORES`.
    pub(super) omits_values: bool,
    /// False if `TYPE` asks for a type that no key here can have.
    is_type_known: bool,
    /// The type that `TYPE` asks for.
    type_filter: Option<ValueType>,
}

impl Scan {
    /// `scanned` is the type of the collection, or `None` for the keys of `SCAN`.
    pub(super) fn parse(
        mut options: OptionReader<'_>,
        limits: Limits<'_>,
        scanned: Option<ValueType>,
    ) -> Result<Self, Refusal> {
        let mut scan = Self { pattern: None, count: 10, omits_values: false, is_type_known: true, type_filter: None };
        while options.remaining() > 0 {
            if options.take_with_operands("MATCH", 1) {
                scan.pattern = Some(limits.pattern(options.next_arg())?);
            } else if options.take_with_operands("COUNT", 1) {
                let count = usize::try_from(integer(options.next_arg())?).ok();
                scan.count = count.filter(|count| *count > 0).ok_or_else(syntax)?;
            } else if options.take_flag("NOVALUES") {
                if scanned != Some(ValueType::Hash) {
                    return Err(Refusal::new("ERR NOVALUES option can only be used in HSCAN"));
                }
                scan.omits_values = true;
            } else if options.take_flag("NOSCORES") {
                if scanned != Some(ValueType::SortedSet) {
                    return Err(Refusal::new("ERR NOSCORES option can only be used in ZSCAN"));
                }
                scan.omits_values = true;
            } else if scanned.is_none() && options.take_with_operands("TYPE", 1) {
                scan.type_filter = ValueType::from_name(options.next_arg());
                scan.is_type_known = scan.type_filter.is_some();
            } else {
                return Err(syntax());
            }
        }
        Ok(scan)
    }
}

fn scan(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let (cursor, scan) = (cursor(args.at(1))?, Scan::parse(OptionReader::new(args, 2), limits, None)?);
    let search = scan_in_transaction(cursor, scan.clone());
    Ok(also_in_transaction(Job::reading(move |context| scan_page(context, cursor, scan)), search))
}

/// Parses a cursor as Redis does: an empty one is 0, and there may be a sign.
pub(super) fn cursor(word: &[u8]) -> Result<u64, Refusal> {
    let number = |text| std::str::from_utf8(text).ok()?.parse().ok();
    let cursor = match until_nul(word) {
        [] => Some(0),
        [b'-', digits @ ..] if !digits.starts_with(b"+") => number(digits).map(u64::wrapping_neg),
        text => number(text),
    };
    cursor.ok_or_else(|| Refusal::new("ERR invalid cursor"))
}

async fn scan_page(mut context: Context, cursor: u64, scan: Scan) -> Result<CommandResponse, ApiError> {
    let pattern = scan.pattern.as_deref().unwrap_or(b"*");
    let ((shard, _), glob) = (context.keyspace.shard_and_prefix(&literal_prefix(pattern))?, Glob::new(pattern));
    if let Some(searched) = Box::pin(context.search_remotely(&shard, Some(cursor))).await {
        return searched;
    }
    // A scan has to return the keys that exist from its first page on, so a new scan catches up first. A scan is new here unless its
    // cursor came from this node's file of the shard.
    if !context.caller.service().store().loaded_shard(&shard).is_some_and(|copy| copy.has_issued(cursor)) {
        context.catch_up_to_list(&shard).await?;
    }
    let listed = context.caller.scan_keys(&shard, scan.type_filter, cursor, scan.count.min(PAGE_KEYS_MAX)).await?;
    let keys = if scan.is_type_known { listed.keys } else { Vec::new() };
    let keys = context.compute_read(SLICE_STEPS, move |budget| matching(&keys, &glob, budget)).await?;
    let head = context.answer(|reply| {
        reply.array(2);
        reply.bulk(listed.cursor.to_string().as_bytes());
    });
    answer_keys(&context, head.encoded_reply, keys).await
}

fn scan_in_transaction(cursor: u64, scan: Scan) -> KeySearch {
    Box::new(move |copy, workspace, reply| {
        let (pattern, limit) = (scan.pattern.as_deref().unwrap_or(b"*"), scan.count.min(PAGE_KEYS_MAX));
        let prefix = prefix_in(copy, workspace.keyspace, pattern)?;
        workspace.searched_prefix.clone_from(&prefix);
        workspace.budget.charge(LARGE_ITEM_STEPS + limit * ITEM_STEPS)?;
        let listed = copy.scan_page((prefix, scan.type_filter), cursor, limit, workspace.buffer, workspace.budget)?;
        let keys = if scan.is_type_known {
            matching(&listed.keys, &Glob::new(pattern), workspace.budget)?
        } else {
            Vec::new()
        };
        reply.array(2);
        reply.bulk(listed.cursor.to_string().as_bytes());
        reply.array(keys.len());
        keys.iter().for_each(|key| reply.bulk(&decode_key(key)));
        workspace.found_keys = keys;
        Ok(())
    })
}

fn matching(keys: &[Key], glob: &Glob, budget: &Budget) -> Result<Vec<Key>, Stop> {
    let kept = |key: &Key| glob.matches(&decode_key(key), budget).map(|is| is.then(|| key.clone()));
    keys.iter().filter_map(|key| kept(key).transpose()).collect()
}

/// Appends the keys as an array to `out`, the start of the reply. Yields to other tasks in between.
async fn answer_keys(context: &Context, mut out: BytesMut, keys: Vec<Key>) -> Result<CommandResponse, ApiError> {
    // Reserve the reply's memory. The reply carries the reservation with it.
    let mut reservation = context.caller.reply_reservation(&context.keyspace.shard.org);
    reservation.resize(keys.iter().map(|key| key.as_str().len()).sum())?;
    let (mut reply, mut slice) = (Reply::new(&mut out, context.version), TimeSlice::default());
    reply.array(keys.len());
    for key in keys {
        reply.bulk(&decode_key(&key));
        slice.spend_and_yield(ITEM_STEPS).await;
    }
    Ok(CommandResponse { encoded_reply: out, reservation: Some(reservation), ..CommandResponse::default() })
}
