//! `XREAD` and `XREADGROUP`: read the entries after an id, or those not yet delivered to a group, from several streams at once.
//!
//! In place of an id, `$` means the stream's last id when the command begins, and `>` the entries that the group has not got yet. An
//! entry that was delivered to a group's consumer is *pending* until the consumer acknowledges it. `strict_id(word, 0)` parses any other
//! id, with 0 for a sequence number that is left out.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::super::arguments::{or_unlimited, refuse, timeout_of_millis};
use super::super::typed::{ELEMENT_STEPS, Ran, argument_steps, check_listed};
use super::common::{
    AskingConsumer, answer_entries, answer_entry, answer_id, first_of, no_group, not_negative, strict_id,
};
use crate::api::admission::budget::Stop;
use crate::api::error::ApiError;
use crate::api::resp::args::{Args, Limits, OptionReader, Refusal, integer, syntax};
use crate::api::resp::commands::spec::{NO_KEY, O_ANSWERED, Spec};
use crate::api::resp::inline::LineWords;
use crate::api::resp::key_encoding::bytes_of;
use crate::api::resp::keyspace::several_shards;
use crate::api::resp::operation::{Awaited, Several, WAITED_KEYS_MAX, Wait, Workspace};
use crate::api::resp::parse::parse_i64;
use crate::api::resp::reply::Reply;
use crate::api::resp::request::Request;
use crate::collections::Collection as _;
use crate::collections::stream::{ConsumerGroup, PendingEntry, Stream, StreamEdit, StreamId};
use crate::types::Key;

#[rustfmt::skip]
pub(in crate::api::resp::commands) static COMMANDS: &[Spec] = &[
    Spec::new("xread", -4, "readonly", NO_KEY, read)
        .about("stream", "5.0.0", O_ANSWERED, "The entries of streams behind given ids; it may wait for some")
        .names_streams(1).blocking(),
    Spec::new("xreadgroup", -7, "write", NO_KEY, read_group)
        .about("stream", "5.0.0", O_ANSWERED, "Gives a consumer new entries, or its pending ones; it may wait for some")
        .names_streams(4).blocking(),
];

/// The arguments of either command.
struct StreamRead {
    words: LineWords,
    keys: Vec<Key>,
    count: usize,
    /// `None` if the command does not block, and `Some(None)` if it blocks for ever.
    block: Option<Option<Duration>>,
    /// The names of the group and the consumer.
    names: Option<[Vec<u8>; 2]>,
    /// False with `NOACK`: delivered entries do not become pending.
    needs_ack: bool,
}

impl StreamRead {
    fn parse(args: Args<'_>, limits: Limits<'_>, is_of_group: bool) -> Result<Self, Refusal> {
        let (mut count, mut block, mut names, mut needs_ack) = (0, None, None, true);
        let only_in_group = |option: &str| match is_of_group {
            true => Ok(()),
            false => refuse::<_, Refusal>(&format!(
                "The {option} option is only supported by XREADGROUP. You called XREAD instead."
            )),
        };
        let mut options = OptionReader::new(args, 1);
        // `takes(name, n)` consumes the next word if it is `name` and at least `n` words follow.
        while !options.takes("STREAMS", 1) {
            if options.takes("BLOCK", 1) {
                let Some(millis) = parse_i64(options.word()) else {
                    return refuse("timeout is not an integer or out of range");
                };
                block = Some(timeout_of_millis(millis, limits)?);
            } else if options.takes("COUNT", 1) {
                count = not_negative(integer(options.word())?);
            } else if options.takes("GROUP", 2) {
                only_in_group("GROUP")?;
                names = Some([options.word().to_vec(), options.word().to_vec()]);
            } else if options.takes("NOACK", 0) {
                only_in_group("NOACK")?;
                needs_ack = false;
            } else {
                return Err(syntax());
            }
        }
        let streams = options.left() / 2;
        if !options.left().is_multiple_of(2) {
            let (name, symbol) = if is_of_group { ("xreadgroup", '>') } else { ("xread", '$') };
            return refuse(&format!(
                "Unbalanced '{name}' list of streams: for each stream key an ID or '{symbol}' must be specified."
            ));
        }
        if is_of_group && names.is_none() {
            return refuse("Missing GROUP option for XREADGROUP");
        }
        if streams > WAITED_KEYS_MAX {
            return Err(ApiError::TooLarge(format!(
                "a command reads at most {WAITED_KEYS_MAX} streams; this one names {streams}"
            ))
            .into());
        }
        let keys = limits.keys(args.from(args.len() - 2 * streams).take(streams))?;
        Ok(Self { words: LineWords::copy(args), keys, count: or_unlimited(count), block, names, needs_ack })
    }

    /// Each key with its id argument.
    fn streams(&self) -> impl Iterator<Item = (&Key, &[u8])> {
        let args = self.words.args();
        self.keys.iter().zip(args.from(args.len() - self.keys.len()))
    }

    /// Blocks only if `is_awaited` holds for all ids. Any other id has an immediate reply, which needs no new entry.
    fn wait_only_with(&mut self, is_awaited: impl Fn(&[u8]) -> bool) {
        self.block = self.block.filter(|_| self.streams().all(|(_, word)| is_awaited(word)));
    }

    /// Builds the request: a blocking one that waits for `awaited`, or else a read (`XREAD`) or an atomic write (`XREADGROUP`). `run`
    /// executes the command, and returns false if it has found nothing.
    fn into_request(
        self,
        awaited: Awaited,
        run: impl Fn(&Self, &mut Workspace<'_>, &mut Reply<'_>) -> Ran<bool> + Send + Sync + 'static,
    ) -> Request {
        let (keys, block) = (self.keys.clone(), self.block);
        let program = move |work: &mut Workspace<'_>, reply: &mut Reply<'_>| -> Result<bool, Stop> {
            work.budget.pay(argument_steps(&self.words))?;
            run(&self, work, reply).or_else(|halt| halt.write_reply(reply).map(|()| true))
        };
        match block {
            Some(timeout) => Request::blocking(Wait { keys, awaited, target: None, put_back: None, timeout }, program),
            None if awaited.is_read() => {
                Several::Query(keys, Box::new(move |work, reply| program(work, reply).map(drop))).into()
            }
            None => Request::atomic(keys, move |work, reply| program(work, reply).map(drop)),
        }
    }
}

/// The entries that one stream adds to the reply, by index.
enum FoundEntries {
    New(Range<usize>),
    /// A pending entry has no index once it is deleted.
    Pending(Vec<(StreamId, Option<usize>)>),
}

/// Writes the reply of either command. Returns false if no stream has anything to report.
fn answer(found: &[(&Key, Stream, FoundEntries)], reply: &mut Reply<'_>) -> Ran<bool> {
    if found.is_empty() {
        reply.nil_array();
        return Ok(false);
    }
    reply.map_of_pairs(found.len());
    for (key, stream, found) in found {
        reply.pair_of_map();
        reply.bulk(&bytes_of(key));
        match found {
            FoundEntries::New(indexes) => answer_entries(stream, indexes.clone(), false, reply),
            FoundEntries::Pending(entries) => {
                reply.array(entries.len());
                for (id, index) in entries {
                    answer_pending(stream, *id, *index, reply);
                    check_listed(reply)?;
                }
            }
        }
        check_listed(reply)?;
    }
    Ok(true)
}

fn answer_pending(stream: &Stream, id: StreamId, index: Option<usize>, reply: &mut Reply<'_>) {
    if let Some(index) = index {
        return answer_entry(stream.entry(index), reply);
    }
    reply.array(2);
    answer_id(id, reply);
    reply.nil_array();
}

/// `XREAD`.
fn read(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let mut read = StreamRead::parse(args, limits, false)?;
    read.wait_only_with(|word| word == b"$" || strict_id(word, 0).is_ok());
    // The id after which each stream is read. For `$` it stays unset until the command begins to wait.
    let given = |(_, word): (&Key, &[u8])| strict_id(word, 0).map_or_else(|_| OnceLock::new(), OnceLock::from);
    let ids: Arc<[OnceLock<StreamId>]> = read.streams().map(given).collect();
    Ok(read.into_request(Awaited::EntryAfter(Arc::clone(&ids)), move |read, work, reply| {
        let (mut found, mut shard) = (Vec::new(), None);
        for ((key, word), after) in read.streams().zip(&*ids) {
            let of_key = work.keyspace.shard_of(key.as_str())?;
            if *shard.get_or_insert_with(|| of_key.clone()) != of_key {
                return Err(Refusal::from(several_shards()).into());
            }
            let stream: Stream = work.open(key)?;
            match word {
                b"$" => {}
                b">" => {
                    return refuse(
                        "The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
                    );
                }
                _ => _ = strict_id(word, 0)?,
            }
            let indexes = after.get().map_or(0..0, |after| first_of(stream.entries_after(*after), read.count));
            if !indexes.is_empty() {
                // Charge for the entries that are returned, estimating their bytes from the stream's average entry.
                let bytes = (stream.form().weight() / stream.len()).saturating_mul(indexes.len());
                work.budget.pay(indexes.len().saturating_mul(ELEMENT_STEPS).saturating_add(bytes))?;
                found.push((key, stream, FoundEntries::New(indexes)));
            }
        }
        answer(&found, reply)
    }))
}

/// `XREADGROUP`. It writes, because the group records what was delivered to which consumer.
fn read_group(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let mut read = StreamRead::parse(args, limits, true)?;
    read.wait_only_with(|word| history_after(word) == Ok(None));
    let [group, consumer] = read.names.clone().unwrap_or_default();
    let awaited = Awaited::Undelivered { group: group.clone(), count: read.count };
    Ok(read.into_request(awaited, move |read, work, reply| {
        // First open all streams and check the arguments, so that an error changes nothing. A key may come twice, and is saved once:
        // `streams` has each key's current stream, and the keyspace event to save it with if it has changed.
        let (mut streams, mut wanted) = (BTreeMap::new(), Vec::new());
        for (key, word) in read.streams() {
            let stream: Stream = work.open_to_change(key)?;
            stream.group(&group).ok_or_else(|| no_group(&bytes_of(key), &group, " in XREADGROUP with GROUP option"))?;
            wanted.push((key, history_after(word)?));
            streams.insert(key, (stream, None));
        }
        // Then deliver from each stream in turn, and finally save those that have changed.
        let (now, mut found) = (work.millis(), Vec::new());
        for (key, after) in wanted {
            let Some((stream, event)) = streams.get_mut(key) else { continue };
            let asking = AskingConsumer::new(stream, &group, &consumer, now)?;
            let state = stream.group(&group).unwrap_or_default();
            let mut delivery = GroupDelivery { stream, edit: stream.edit(), group: state, consumer: &consumer, now };
            let given = match after {
                Some(after) => Some(delivery.again(after, read.count, work)?),
                None => delivery.new_entries(read, work)?,
            };
            // Record the consumer in the edit. `what` is the change's keyspace event, and `taken` returns the new stream if it has changed.
            let (mut edit, is_active) = (delivery.edit, read.needs_ack && matches!(given, Some(FoundEntries::New(_))));
            let what = asking.finish(&group, is_active, &mut edit);
            found.extend(given.map(|given| (key, stream.clone(), given)));
            if let Some(after) = work.taken(stream, edit) {
                (*stream, *event) = (after, event.or(Some(what)));
            }
        }
        for (key, (stream, event)) in &streams {
            event.map_or(Ok(()), |event| work.save(key, stream, event))?;
        }
        answer(&found, reply)
    }))
}

/// The id after which a consumer asks for its pending entries. `None` if it asks for new entries, with `>` or the highest possible id.
fn history_after(word: &[u8]) -> Result<Option<StreamId>, Refusal> {
    match word {
        b">" => Ok(None),
        b"$" => refuse(
            "The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by specifying a \
             proper ID, or use the > ID to get new messages. The $ ID would just return an empty result set.",
        ),
        _ => strict_id(word, 0).map(|id| Some(id).filter(|id| *id != StreamId::MAX)),
    }
}

/// The delivery of one stream's entries to a consumer.
struct GroupDelivery<'a> {
    stream: &'a Stream,
    edit: StreamEdit<'a>,
    group: ConsumerGroup,
    consumer: &'a [u8],
    now: i64,
}

impl GroupDelivery<'_> {
    /// Delivers the entries that the group has not got yet. `None` if there are none.
    fn new_entries(&mut self, read: &StreamRead, work: &Workspace<'_>) -> Ran<Option<FoundEntries>> {
        let Self { stream, edit, group, consumer, now } = self;
        let indexes = first_of(stream.entries_after(group.last_delivered_id), read.count);
        if indexes.is_empty() {
            return Ok(None);
        }
        work.pay_pending(indexes.len(), group.name.len() + consumer.len())?;
        stream.walk_entries(indexes.clone(), false, |entry| {
            stream.advance(group, entry.id);
            if read.needs_ack {
                let pending =
                    PendingEntry { id: entry.id, consumer: consumer.to_vec(), delivered_at: *now, deliveries: 1 };
                edit.set_pending(&group.name, pending);
            }
            ControlFlow::Continue(())
        });
        edit.set_group(group.clone());
        Ok(Some(FoundEntries::New(indexes)))
    }

    /// Delivers the consumer's own pending entries after this id once more.
    fn again(&mut self, after: StreamId, count: usize, work: &Workspace<'_>) -> Ran<FoundEntries> {
        let Self { stream, edit, group, consumer, now } = self;
        let ids = after.next().unwrap_or(StreamId::MAX)..=StreamId::MAX;
        let indexes = first_of(stream.pending_in(&group.name, Some(consumer), &ids), count);
        work.pay_pending(indexes.len(), group.name.len() + consumer.len())?;
        let deliver = |pending: PendingEntry| {
            let (id, index) = (pending.id, stream.find_entry(pending.id));
            if index.is_some() {
                let deliveries = pending.deliveries.saturating_add(1);
                edit.set_pending(&group.name, PendingEntry { delivered_at: *now, deliveries, ..pending });
            }
            (id, index)
        };
        Ok(FoundEntries::Pending(indexes.map(|index| stream.pending_at(index)).map(deliver).collect()))
    }
}
