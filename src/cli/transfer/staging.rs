//! Writes one large value of an import or export in chunks, by the commands of its type.
//!
//! It is built under a temporary key and then renamed, so no client sees a partial value. The temporary key expires soon after
//! the last chunk, so a transfer that is killed leaves nothing for long.

use std::collections::BTreeMap;

use outrigger::collections::rdb::file::{EntryId, TimedPart, ValuePart};

use super::link::{Link, StepFailure};
use super::server::{OWN_PREFIX, Server};
use crate::cli::failure::Failure;
use crate::cli::wire::{Frame, Pipeline, decimal_arg};

/// The temporary key's time to live, ten minutes. Every chunk renews it.
const TTL_MILLIS: &[u8] = b"600000";
/// The most parts in one transaction if some are a stream's *pending entries* (delivered to a consumer, but not acknowledged). Each of
/// those takes two costly commands, and a node stops a transaction that runs too long.
const PENDING_PARTS_MAX: usize = 128;

pub(super) struct Staging {
    /// The temporary key. Each attempt has a new one, as a chunk of an earlier attempt may still arrive.
    name: Vec<u8>,
    /// The temporary key may exist on the target.
    pub(super) may_exist: bool,
    is_dry_run: bool,
    /// The hash has a field of the key's own name until it is renamed, so that it stays even if all fields so far have expired.
    has_placeholder_field: bool,
    stream: StreamBuilder,
}

impl Staging {
    pub(super) fn new(server: &Server, is_dry_run: bool) -> Self {
        let name = format!("{OWN_PREFIX}{:016x}", rand::random::<u64>()).into_bytes();
        let stream = StreamBuilder { has_counters: server.is_version_7, ..StreamBuilder::default() };
        Self { name, may_exist: false, is_dry_run, has_placeholder_field: false, stream }
    }

    /// Appends a chunk to the temporary key. A *part* is a string, one element of a collection, or one piece of a stream's state.
    pub(super) async fn add(&mut self, link: &mut Link<'_>, parts: &[TimedPart]) -> Result<(), StepFailure> {
        let has_pending = parts.iter().any(|timed| matches!(timed.part, ValuePart::Pending { .. }));
        let size = if has_pending { PENDING_PARTS_MAX } else { parts.len().max(1) };
        for parts in parts.chunks(size) {
            self.add_at_once(link, parts).await?;
        }
        Ok(())
    }

    /// Appends `parts` in one transaction.
    async fn add_at_once(&mut self, link: &mut Link<'_>, parts: &[TimedPart]) -> Result<(), StepFailure> {
        let mut commands = Pipeline::of(&[b"MULTI"]);
        commands.push(&[b"EXISTS", &self.name]);
        self.commands(parts, &mut commands);
        commands.push(&[b"PEXPIRE", &self.name, TTL_MILLIS]);
        if self.is_dry_run {
            return rehearse(link, &commands).await;
        }
        commands.push(&[b"EXEC"]);
        let was_begun = std::mem::replace(&mut self.may_exist, true);
        // `EXISTS` must find the key for every chunk but the first. Otherwise it has expired or was evicted.
        match link.transact(&commands).await?.items() {
            [Frame::Integer(found), ..] if *found == i64::from(was_begun) => Ok(()),
            _ => Err(StepFailure::Transient(format!("{} has lost the chunks of a large value", link.address.name))),
        }
    }

    /// Pushes the commands that add `parts` to the temporary key. They all belong to one value, so the first shows its type.
    fn commands(&mut self, parts: &[TimedPart], out: &mut Pipeline) {
        let command: &[u8] = match parts.first().map(|timed| &timed.part) {
            Some(ValuePart::Text(_)) => b"SET",
            Some(ValuePart::Item(_)) => b"RPUSH",
            Some(ValuePart::Member(_)) => b"SADD",
            Some(ValuePart::Field(..)) => return self.field_commands(parts, out),
            Some(ValuePart::Scored(..)) => b"ZADD",
            _ => return parts.iter().for_each(|timed| self.stream.add(&self.name, &timed.part, out)),
        };
        // The shortest text that reads as the same number.
        let score =
            |part: &ValuePart| if let ValuePart::Scored(_, score) = part { Some(format!("{score:e}")) } else { None };
        let parts = parts.iter().map(|timed| &timed.part);
        let scores: Vec<_> = parts.clone().map(score).collect();
        let mut words = vec![command, &self.name];
        for (part, score) in parts.zip(&scores) {
            words.extend(score.iter().map(String::as_bytes).chain(part.strings()));
        }
        out.push(&words);
    }

    fn field_commands(&mut self, parts: &[TimedPart], out: &mut Pipeline) {
        let mut names_by_time = BTreeMap::<_, Vec<&[u8]>>::new();
        for timed in parts {
            if let TimedPart { part: ValuePart::Field(name, _), expires_at: Some(time) } = timed {
                names_by_time.entry(time).or_default().push(name);
            }
        }
        let mut words = vec![&b"HSET"[..], &self.name];
        words.extend(parts.iter().flat_map(|timed| timed.part.strings()));
        if !names_by_time.is_empty() {
            self.has_placeholder_field = true;
            words.extend([self.name.as_slice(), b""]);
        }
        out.push(&words);
        for (time, names) in names_by_time {
            let (time, count) = (decimal_arg(time), decimal_arg(&names.len()));
            out.push(&[&[&b"HPEXPIREAT"[..], &self.name, &time, b"FIELDS", &count][..], &names].concat());
        }
    }

    /// Renames the temporary key to `key`, and gives it the value's own expiry, in Unix milliseconds, or none.
    pub(super) async fn commit(
        &self,
        link: &mut Link<'_>,
        key: &[u8],
        expires_at: Option<i64>,
    ) -> Result<(), StepFailure> {
        let mut commands = Pipeline::of(&[b"MULTI"]);
        commands.push(&[b"RENAME", &self.name, key]);
        if self.has_placeholder_field {
            commands.push(&[b"HDEL", key, &self.name]);
        }
        match expires_at {
            Some(millis) => commands.push(&[b"PEXPIREAT", key, &decimal_arg(&millis)]),
            None => commands.push(&[b"PERSIST", key]),
        }
        if self.is_dry_run {
            rehearse(link, &commands).await?;
            // An empty transaction shows whether `EXEC` is allowed.
            commands = Pipeline::of(&[b"MULTI"]);
        }
        commands.push(&[b"EXEC"]);
        match link.transact(&commands).await? {
            Frame::Array(_) => Ok(()),
            other => Err(link.unexpected("EXEC", &other)),
        }
    }

    pub(super) async fn discard(&self, link: &mut Link<'_>) -> Result<(), Failure> {
        if self.may_exist {
            link.ask(&[b"UNLINK", &self.name]).await?;
        }
        Ok(())
    }
}

/// Rehearses the commands after the `MULTI` of a transaction that has no `EXEC` yet.
async fn rehearse(link: &mut Link<'_>, transaction: &Pipeline) -> Result<(), StepFailure> {
    link.rehearse_all(&transaction.select(&Vec::from_iter(1..transaction.len()))).await
}

/// Turns the parts of a stream into commands. They come in this order: its consumer groups, its entries, and its end (last id, counters).
///
/// An entry may be pending though it was trimmed away, but `XCLAIM` takes only existing entries. So each pending entry is claimed on a
/// *placeholder* with its id. Before the next group and before the real entries, the stream is emptied and its last id set back.
#[derive(Default)]
struct StreamBuilder {
    /// The target is of version 7 or later, and so takes `ENTRIESADDED`, `MAXDELETEDID` and `ENTRIESREAD`.
    has_counters: bool,
    /// The stream's key has been created, by a first placeholder.
    is_made: bool,
    has_placeholder: bool,
    entries: u64,
    /// The groups created so far: the name, the last delivered id, and how many entries the group has read.
    groups: Vec<(Vec<u8>, EntryId, Option<u64>)>,
}

impl StreamBuilder {
    fn add(&mut self, key: &[u8], part: &ValuePart, out: &mut Pipeline) {
        if !std::mem::replace(&mut self.is_made, true) {
            self.placeholder(key, b"0-1", out);
        }
        if !matches!(part, ValuePart::Pending { .. }) && std::mem::take(&mut self.has_placeholder) {
            out.push(&[b"XTRIM", key, b"MAXLEN", b"0"]);
            out.push(&[b"XSETID", key, b"0-0"]);
        }
        match part {
            ValuePart::Group { name, last_id, entries_read } => {
                out.push(&[b"XGROUP", b"CREATE", key, name, &decimal_arg(last_id)]);
                self.groups.push((name.clone(), *last_id, *entries_read));
            }
            ValuePart::Consumer(name) => out.push(&[b"XGROUP", b"CREATECONSUMER", key, self.group(), name]),
            ValuePart::Pending { id, consumer, delivered_at, deliveries } => {
                let (id, time, count) = (decimal_arg(id), decimal_arg(delivered_at), decimal_arg(deliveries));
                self.placeholder(key, &id, out);
                let options: [&[u8]; 6] = [b"TIME", &time, b"RETRYCOUNT", &count, b"FORCE", b"JUSTID"];
                out.push(&[[b"XCLAIM", key, self.group(), consumer, b"0", &id], options].concat());
            }
            ValuePart::Entry(id, _) => {
                let id = decimal_arg(id);
                out.push(&[&b"XADD"[..], key, &id].into_iter().chain(part.strings()).collect::<Vec<_>>());
                self.entries += 1;
            }
            ValuePart::StreamEnd { last_id, counters } => self.end(key, *last_id, *counters, out),
            _ => {}
        }
    }

    /// The name of the latest group, to which the consumers and pending entries that follow it belong.
    fn group(&self) -> &[u8] {
        self.groups.last().map(|(name, ..)| name.as_slice()).unwrap_or_default()
    }

    fn placeholder(&mut self, key: &[u8], id: &[u8], out: &mut Pipeline) {
        out.push(&[b"XADD", key, b"MAXLEN", b"1", id, b"-", b"-"]);
        self.has_placeholder = true;
    }

    fn end(&self, key: &[u8], last_id: EntryId, counters: Option<(u64, EntryId)>, out: &mut Pipeline) {
        if !self.has_counters {
            return out.push(&[b"XSETID", key, &decimal_arg(&last_id)]);
        }
        let (added, deleted) = counters.unwrap_or((self.entries, EntryId::default()));
        // A stream that was written while it was read may have more entries than it had counted.
        let added = decimal_arg(&added.max(self.entries));
        out.push(&[
            b"XSETID",
            key,
            &decimal_arg(&last_id),
            b"ENTRIESADDED",
            &added,
            b"MAXDELETEDID",
            &decimal_arg(&deleted),
        ]);
        // This comes after `XSETID`, as newer servers cap a group's entries-read at the stream's entries-added.
        for (name, last_id, entries_read) in &self.groups {
            if let Some(read) = entries_read {
                out.push(&[b"XGROUP", b"SETID", key, name, &decimal_arg(last_id), b"ENTRIESREAD", &decimal_arg(read)]);
            }
        }
    }
}
