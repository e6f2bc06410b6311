//! Reads one value of any size from a server in chunks, by the commands of its type, such as `HSCAN` or `LRANGE`.
//!
//! The key is under `WATCH` meanwhile, so a final `EXEC` shows whether it changed. A *page* here is the reply to one such command.
//! Its elements are passed on as one *chunk*, a list of `ValuePart`s.

use outrigger::collections::rdb::file::{EntryId, TimedPart, UnsupportedPart, ValuePart};
use tokio::sync::mpsc::Sender;

use super::fetch::{KeyExpiry, ask_expiry, expiry};
use super::link::{Link, StepFailure};
use super::server::Server;
use crate::cli::wire::{Frame, Pipeline, decimal_arg};

/// The limits of one chunk.
pub(super) const CHUNK_PARTS_MAX: usize = 1024;
pub(super) const CHUNK_BYTES_SOFT_MAX: usize = 1024 * 1024;

/// The first page is small, because the size of the elements is still unknown.
const FIRST_PAGE_ELEMENTS: usize = 8;
/// The byte limit for replies that consist of numbers and status words. The link keeps such short strings regardless.
const NO_LONG_STRINGS: usize = 0;

/// What is known of a value once all its chunks are read.
#[derive(Default)]
pub(super) struct ValueMetadata {
    /// In Unix milliseconds.
    pub(super) expires_at: Option<i64>,
    pub(super) is_absent: bool,
    /// It was written meanwhile, so its chunks may not fit together.
    pub(super) has_changed: bool,
    /// What the value has that cannot be copied, if anything.
    pub(super) unsupported_part: Option<UnsupportedPart>,
}

/// Sends the value of `key` to `chunks`, and then reads its expiry and whether it changed meanwhile.
pub(super) async fn read(
    server: &Server,
    link: &mut Link<'_>,
    key: &[u8],
    chunks: Sender<Vec<TimedPart>>,
) -> Result<ValueMetadata, StepFailure> {
    link.ask(&[b"UNWATCH"]).await?;
    let mut pager = Pager { server, link, key, chunks, count: FIRST_PAGE_ELEMENTS, omission: None };
    pager.ask(&[b"WATCH", key]).await?;
    let connections_at_watch = pager.link.connection_count;
    let read_result = pager.value().await;
    let Pager { link, omission, .. } = pager;

    let mut expiry_query = Pipeline::default();
    ask_expiry(server, key, &mut expiry_query);
    let expiry_replies = link.ask_all(&expiry_query, NO_LONG_STRINGS).await?;
    let was_written = end_watch(server, link, key).await?;
    // A reconnect loses the `WATCH`, so it counts as a change.
    let has_changed = was_written || link.connection_count != connections_at_watch;
    match read_result {
        // The change may have caused the error, for example by giving the key another type.
        Err(StepFailure::KeyError(why)) if has_changed => return Err(StepFailure::Transient(why)),
        other => other?,
    }
    let (is_absent, expires_at) = match expiry(server, link, &mut expiry_replies.into_iter())? {
        KeyExpiry::Absent => (true, None),
        KeyExpiry::Present { expires_at } => (false, expires_at),
    };
    Ok(ValueMetadata { expires_at, is_absent, has_changed, unsupported_part: omission })
}

/// Ends the `WATCH` on `key` with a transaction that writes nothing. Returns whether the key was written while it was watched.
async fn end_watch(server: &Server, link: &mut Link<'_>, key: &[u8]) -> Result<bool, StepFailure> {
    let mut transaction = Pipeline::of(&[b"MULTI"]);
    // For an Outrigger node the transaction reads the key. For Redis it stays empty: at its `maxmemory`, Redis could refuse any command.
    if server.is_outrigger {
        transaction.push(&[b"EXISTS", key]);
    }
    transaction.push(&[b"EXEC"]);
    // `EXEC` is not retried: whatever its reply, it ends the `WATCH`.
    let exec_reply = Box::pin(link.exchange(&transaction, NO_LONG_STRINGS)).await?.pop().unwrap_or_default();
    if let Some(line) = exec_reply.error() {
        return Err(link.step_failure(line));
    }
    Ok(exec_reply == Frame::Nil)
}

struct Pager<'a, 'b> {
    server: &'a Server,
    link: &'a mut Link<'b>,
    key: &'a [u8],
    chunks: Sender<Vec<TimedPart>>,
    /// How many elements to ask for. It adapts to their size.
    count: usize,
    omission: Option<UnsupportedPart>,
}

impl Pager<'_, '_> {
    /// Reads the value by its type. A type that cannot be copied is noted in `omission`.
    async fn value(&mut self) -> Result<(), StepFailure> {
        match self.ask(&[b"TYPE", self.key]).await?.text().unwrap_or_default() {
            b"none" => Ok(()),
            b"string" => self.string().await,
            b"list" => self.list().await,
            b"set" => self.scan("SSCAN", |[member]| Some(ValuePart::Member(member))).await,
            b"hash" => self.scan("HSCAN", |[name, value]| Some(ValuePart::Field(name, value))).await,
            b"zset" => {
                let scored = |[member, score]: [Vec<u8>; 2]| {
                    Some(ValuePart::Scored(member, str::from_utf8(&score).ok()?.parse().ok()?))
                };
                self.scan("ZSCAN", scored).await
            }
            b"stream" => Box::pin(self.stream()).await,
            other => {
                self.note_omission(UnsupportedPart::Type(String::from_utf8_lossy(other).into_owned()));
                Ok(())
            }
        }
    }

    /// Records something that cannot be copied, unless something more serious is already recorded.
    fn note_omission(&mut self, omission: UnsupportedPart) {
        self.omission = self.omission.take().max(Some(omission));
    }

    async fn ask(&mut self, arguments: &[&[u8]]) -> Result<Frame, StepFailure> {
        match self.link.ask(arguments).await? {
            Frame::Error(line) => Err(self.link.step_failure(&line)),
            reply => Ok(reply),
        }
    }

    /// Fetches one page. `command` builds the request for a given number of elements. If the reply is too large, which shows as
    /// strings that the link has `dropped`, it is requested again with a single element.
    async fn page(&mut self, command: impl Fn(usize) -> Vec<Vec<u8>>) -> Result<Frame, StepFailure> {
        loop {
            let arguments = command(self.count);
            match self.ask(&arguments.iter().map(Vec::as_slice).collect::<Vec<_>>()).await {
                Ok(reply) if reply.dropped().is_none() => return Ok(reply),
                // A node refuses a reply that is too long.
                Ok(_) | Err(StepFailure::KeyError(_)) if self.count > 1 => self.count = 1,
                Ok(_) => {
                    return Err(StepFailure::KeyError(
                        "it has an element that is larger than any setting allows".into(),
                    ));
                }
                Err(step_failure) => return Err(step_failure),
            }
        }
    }

    /// Passes a chunk on, and sizes the next page by this one's elements. The count at most quadruples.
    async fn send(&mut self, parts: Vec<ValuePart>) -> Result<(), StepFailure> {
        if parts.is_empty() {
            return Ok(());
        }
        if let Some(omission) = parts.iter().filter_map(ValuePart::exceeded_limit).max() {
            self.note_omission(omission);
        }
        let bytes: usize = parts.iter().map(ValuePart::approximate_bytes).sum();
        let elements_that_fit = CHUNK_BYTES_SOFT_MAX * parts.len() / bytes.max(1);
        self.count = elements_that_fit.clamp(1, CHUNK_PARTS_MAX.min(4 * self.count));
        let mut times = self.field_expiries(&parts).await?.into_iter();
        let chunk = parts.into_iter().map(|part| TimedPart { part, expires_at: times.next().flatten() }).collect();
        self.chunks.send(chunk).await.map_err(|_| StepFailure::KeyError("its chunks were not taken".to_owned()))
    }

    /// Turns a reply to `command` that could not be parsed into an error.
    fn require_parsed<T>(&self, command: &str, parsed: Option<T>) -> Result<T, StepFailure> {
        parsed.ok_or_else(|| self.link.unexpected(command, &Frame::Nil))
    }

    async fn string(&mut self) -> Result<(), StepFailure> {
        let length = self.ask(&[b"STRLEN", self.key]).await?.number().unwrap_or(0_u64);
        if length > outrigger::types::VALUE_BYTES_LIMIT as u64 {
            self.note_omission(UnsupportedPart::HugeElement(length));
            return Ok(());
        }
        let text = self.ask(&[b"GET", self.key]).await?.into_text();
        self.send(text.map(ValuePart::Text).into_iter().collect()).await
    }

    /// Reads only up to the list's initial length, so that writers cannot keep the read from ending.
    async fn list(&mut self) -> Result<(), StepFailure> {
        let (key, mut start) = (self.key, 0);
        let length = self.ask(&[b"LLEN", key]).await?.number().unwrap_or(0_usize);
        while start < length {
            let page = self.page(|count| {
                vec![b"LRANGE".into(), key.into(), decimal_arg(&start), decimal_arg(&(start + count - 1))]
            });
            let page = page.await?;
            let items = self.require_parsed("LRANGE", texts(page))?;
            start = if items.is_empty() { length } else { start + items.len() };
            self.send(items.into_iter().map(ValuePart::Item).collect()).await?;
        }
        Ok(())
    }

    /// Reads a set, hash or sorted set by `command`. `part` makes one element of each `N` strings in the reply.
    async fn scan<const N: usize>(
        &mut self,
        command: &str,
        part: impl Fn([Vec<u8>; N]) -> Option<ValuePart>,
    ) -> Result<(), StepFailure> {
        let (key, mut cursor) = (self.key, b"0".to_vec());
        loop {
            let page = self
                .page(|count| vec![command.into(), key.into(), cursor.clone(), b"COUNT".into(), decimal_arg(&count)]);
            let page = page.await?;
            let (next, mut items) = self.require_parsed(command, cursor_and_texts(page))?;
            let tuples = items.as_chunks_mut().0.iter_mut().map(|tuple| part(tuple.each_mut().map(std::mem::take)));
            self.send(self.require_parsed(command, tuples.collect())?).await?;
            if next == b"0" {
                return Ok(());
            }
            cursor = next;
        }
    }

    /// When each of these parts expires. Empty unless they are fields, on a server where those can.
    async fn field_expiries(&mut self, parts: &[ValuePart]) -> Result<Vec<Option<i64>>, StepFailure> {
        if !self.server.has_expiring_fields || !matches!(parts, [ValuePart::Field(..), ..]) {
            return Ok(Vec::new());
        }
        let count = decimal_arg(&parts.len());
        let mut arguments: Vec<&[u8]> = vec![b"HPEXPIRETIME", self.key, b"FIELDS", &count];
        arguments.extend(parts.iter().filter_map(|part| part.strings().next()));
        // -1 is a field without a time. One that has expired since it was read has -2, and gets a time that is long past.
        let expiry = |time: &Frame| Some(time.number::<i64>().filter(|time| *time != -1)?.max(0));
        Ok(self.ask(&arguments).await?.items().iter().map(expiry).collect())
    }

    /// Sends a stream's consumer groups first, then its entries, then its last id and counters.
    async fn stream(&mut self) -> Result<(), StepFailure> {
        let key = self.key;
        for group in self.ask(&[b"XINFO", b"GROUPS", key]).await?.items() {
            self.group(group).await?;
        }
        let info = self.ask(&[b"XINFO", b"STREAM", key]).await?;
        let last_id = self.require_parsed("XINFO", id_in(&info, "last-generated-id"))?;
        let counters = info.field("entries-added").and_then(Frame::number).zip(id_in(&info, "max-deleted-entry-id"));
        // The ids by which the stream recognizes repeated messages (`XADD IDMP`) cannot be copied.
        if info.field("pids-tracked").and_then(Frame::number::<u64>) > Some(0) {
            self.note_omission(UnsupportedPart::ProducerIds);
        }
        let mut from = Some(EntryId::default());
        while let Some(start) = from.filter(|start| *start <= last_id) {
            let range = [b"XRANGE".into(), key.into(), decimal_arg(&start), decimal_arg(&last_id), b"COUNT".into()];
            let page = self.page(|count| [&range[..], &[decimal_arg(&count)]].concat()).await?;
            let entries = page.into_items().and_then(|entries| entries.into_iter().map(entry).collect());
            let entries: Vec<_> = self.require_parsed("XRANGE", entries)?;
            from = entries.last().and_then(next_id);
            self.send(entries).await?;
        }
        self.send(vec![ValuePart::StreamEnd { last_id, counters }]).await
    }

    /// Sends one consumer group, its consumers and its pending entries. `info` is its entry in `XINFO GROUPS`.
    async fn group(&mut self, info: &Frame) -> Result<(), StepFailure> {
        let name_in = |info: &Frame| info.field("name").and_then(Frame::text).map(<[u8]>::to_vec);
        let (name, last_id) = self.require_parsed("XINFO", name_in(info).zip(id_in(info, "last-delivered-id")))?;
        let (key, entries_read) = (self.key, info.field("entries-read").and_then(Frame::number));
        self.send(vec![ValuePart::Group { name: name.clone(), last_id, entries_read }]).await?;
        for consumers in self.ask(&[b"XINFO", b"CONSUMERS", key, &name]).await?.items().chunks(CHUNK_PARTS_MAX) {
            let consumers = consumers.iter().map(|info| name_in(info).map(ValuePart::Consumer)).collect();
            self.send(self.require_parsed("XINFO", consumers)?).await?;
        }
        let mut from = Some(EntryId::default());
        while let Some(start) = from {
            let now = self.ask(&[b"TIME"]).await?.millis();
            let now = self.require_parsed("TIME", now)?;
            let range = [b"XPENDING".into(), key.into(), name.clone(), decimal_arg(&start), b"+".into()];
            let page = self.page(|count| [&range[..], &[decimal_arg(&count)]].concat()).await?;
            // An idle time of -1 marks an entry that has no consumer.
            if page.items().iter().any(|entry| entry.items().get(2) == Some(&Frame::Integer(-1))) {
                self.omission = Some(UnsupportedPart::UnownedPending);
            }
            let entries = page.items().iter().map(|entry| pending(entry, now)).collect();
            let entries: Vec<_> = self.require_parsed("XPENDING", entries)?;
            from = entries.last().and_then(next_id);
            self.send(entries).await?;
        }
        Ok(())
    }
}

fn texts(array: Frame) -> Option<Vec<Vec<u8>>> {
    array.into_items()?.into_iter().map(Frame::into_text).collect()
}

/// Parses the reply to `SCAN`, `HSCAN`, `SSCAN` or `ZSCAN`. An entry of a stream has the same shape.
pub(super) fn cursor_and_texts(reply: Frame) -> Option<(Vec<u8>, Vec<Vec<u8>>)> {
    let [cursor, items] = <[Frame; 2]>::try_from(reply.into_items()?).ok()?;
    cursor.into_text().zip(texts(items))
}

fn id_in(info: &Frame, name: &str) -> Option<EntryId> {
    EntryId::parse(info.field(name)?.text()?)
}

fn entry(reply: Frame) -> Option<ValuePart> {
    let (id, fields) = cursor_and_texts(reply)?;
    Some(ValuePart::Entry(EntryId::parse(&id)?, fields))
}

/// Parses one entry of the reply to `XPENDING`. `now` is the server's time in milliseconds, which turns the idle time into a date.
fn pending(reply: &Frame, now: i64) -> Option<ValuePart> {
    let [id, consumer, idle, deliveries, ..] = reply.items() else { return None };
    Some(ValuePart::Pending {
        id: EntryId::parse(id.text()?)?,
        consumer: consumer.text()?.to_vec(),
        delivered_at: now.saturating_sub(idle.number()?),
        deliveries: deliveries.number()?,
    })
}

/// The id that follows that of an entry.
fn next_id(part: &ValuePart) -> Option<EntryId> {
    let (ValuePart::Entry(id, _) | ValuePart::Pending { id, .. }) = part else { return None };
    let EntryId(millis, sequence) = *id;
    match sequence.checked_add(1) {
        Some(next_sequence) => Some(EntryId(millis, next_sequence)),
        None => Some(EntryId(millis.checked_add(1)?, 0)),
    }
}
