//! Watching a shard: a stream of its changes, and a mirror of the rows that result from them.
//!
//! The stream is an HTTP response of Server-Sent Events, which `Events` parses. A value's `Shape` is its type and, for a large collection,
//! its length.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt as _;
use hyper::Method;
use hyper::body::Incoming;
use hyper::header::{ACCEPT, HeaderName, HeaderValue};
use serde::Deserialize;

use super::listing::{Item, LINE_BYTES_MAX, Lines, TypedItem};
use super::wire::{self, Body, Sender};
use super::{Builder, Error, Problem, Shape, Versioned};
use crate::types::{Ballot, Expiry, Kind};

/// How long a watch waits for a silent node. A node sends something every few seconds, even if nothing has changed.
pub const WATCH_SILENCE_MAX: Duration = Duration::from_secs(30);

/// An event of a watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Discard all earlier events: all current rows follow, up to [`Change::SnapshotEnd`]. This is the first event, unless
    /// the watch resumes an earlier one. It also comes after a flush, and after a reconnection that took too long to resume.
    Snapshot,
    /// The snapshot is complete. What comes after it has happened since.
    SnapshotEnd,
    /// A key has this value.
    Put {
        /// The key inside its shard.
        key: String,
        /// Its value. Empty for a large collection (JSON is never empty): [`Watch::next_shaped`] reports its type and length.
        value: Bytes,
        /// Its version.
        upd: Ballot,
        /// When it expires. `None` if it never does.
        expires: Option<Expiry>,
    },
    /// A key has no value any more.
    Del {
        /// The key inside its shard.
        key: String,
        /// The version of its deletion.
        upd: Ballot,
        /// Its value had expired; no client deleted it.
        has_expired: bool,
    },
}

/// A watch under way, over a connection of its own. Dropping it ends it.
#[derive(Debug)]
pub struct Watch {
    options: Builder,
    path: String,
    /// How long the node may take to begin its response.
    timeout: Duration,
    id: Option<String>,
    connection: Option<Connection>,
}

#[derive(Debug)]
struct Connection {
    body: Incoming,
    events: Events,
    /// Keeps the connection open.
    _sender: Sender,
}

impl Watch {
    /// Starts a watch, after the event `since` if given. `path` is that of the request, with its query.
    pub(super) async fn start(
        options: Builder,
        path: String,
        timeout: Duration,
        since: Option<&str>,
    ) -> Result<Self, Error> {
        let mut watch = Self { options, path, timeout, id: since.map(str::to_owned), connection: None };
        watch.resume().await?;
        Ok(watch)
    }

    /// The position to resume from: [`Watch::next`] has returned everything up to here. `None` during a snapshot, which
    /// cannot be resumed half-way. Valid on the same node until that restarts. Any other node starts with a snapshot.
    #[must_use]
    pub fn id(&self) -> Option<&str> {
        self.id.as_deref()
    }

    /// Reconnects and resumes after [`Watch::id`]: with the missed changes, or with a snapshot if the node no longer has them.
    pub async fn resume(&mut self) -> Result<(), Error> {
        self.connection = None;
        let mut request = self.options.begin(Method::GET, &self.path).header(ACCEPT, "text/event-stream");
        if let Some(id) = &self.id {
            let id = HeaderValue::from_str(id).map_err(|_| Error::Unreadable(format!("{id:?} is no event's id")))?;
            request = request.header(HeaderName::from_static("last-event-id"), id);
        }
        let request = request.body(Body::default()).map_err(|why| Error::malformed_request(&self.path, &why))?;
        let response_head = wire::open(&self.options.socket, "watch", request, |error| self.ended(&error));
        let response_head = tokio::time::timeout(self.timeout, response_head).await;
        let (response, sender) = response_head.map_err(|_| self.ended(&"no answer in time"))??;
        self.connection = Some(Connection { body: response.into_body(), events: Events::default(), _sender: sender });
        Ok(())
    }

    /// Waits for the next change. An error ends the connection; [`Watch::resume`] makes another. Dropping the future loses
    /// nothing.
    pub async fn next(&mut self) -> Result<Change, Error> {
        Ok(self.read_or_disconnect().await?.1)
    }

    /// [`Watch::next`] with the type of the value that was put. Other changes count as those of a string.
    /// A value of an [unknown type](Shape#unknown-types) is empty.
    pub async fn next_typed(&mut self) -> Result<(Kind, Change), Error> {
        self.next_shaped().await.map(|(shape, change)| (shape.kind, change))
    }

    /// [`Watch::next_typed`] with the length of a large collection, which comes without its value.
    pub async fn next_shaped(&mut self) -> Result<(Shape, Change), Error> {
        let (shape, mut change) = self.read_or_disconnect().await?;
        if let Change::Put { value, .. } = &mut change {
            shape.clear_if_unknown(Some(value));
        }
        Ok((shape, change))
    }

    async fn read_or_disconnect(&mut self) -> Result<(Shape, Change), Error> {
        self.read_change().await.inspect_err(|_| self.connection = None)
    }

    /// Reads the next change, and keeps `id` up to date.
    async fn read_change(&mut self) -> Result<(Shape, Change), Error> {
        loop {
            let Some(connection) = &mut self.connection else { return Err(self.ended(&"it has ended")) };
            while let Some(event) = connection.events.next()? {
                if let Some(id) = event.id {
                    self.id = Some(id);
                }
                if let Some((shape, change)) = read(&event.name, &event.data)? {
                    if change == Change::Snapshot {
                        self.id = None;
                    }
                    return Ok((shape, change));
                }
            }
            match tokio::time::timeout(WATCH_SILENCE_MAX, connection.body.frame()).await {
                Err(_) => {
                    let silence = humantime::format_duration(WATCH_SILENCE_MAX);
                    return Err(self.ended(&format!("nothing came for {silence}")));
                }
                Ok(None) => return Err(self.ended(&"the node closed the connection")),
                Ok(Some(Err(error))) => return Err(self.ended(&error)),
                Ok(Some(Ok(frame))) => {
                    if let Some(data) = frame.data_ref() {
                        connection.events.lines.unread.extend_from_slice(data);
                    }
                }
            }
        }
    }

    fn ended(&self, why: &dyn std::fmt::Display) -> Error {
        Error::WatchEnded { socket: self.options.socket.clone(), reason: why.to_string() }
    }
}

#[derive(Deserialize)]
struct Deleted {
    key: String,
    upd: Ballot,
    reason: Option<String>,
}

/// Parses an event. Returns `None` for a kind that only a later version knows.
fn read(name: &str, data: &[u8]) -> Result<Option<(Shape, Change)>, Error> {
    fn json<'a, T: Deserialize<'a>>(data: &'a [u8]) -> Result<T, Error> {
        serde_json::from_slice(data).map_err(|why| Error::Unreadable(why.to_string()))
    }
    let change = match name {
        "snapshot" => Change::Snapshot,
        "snapshot-end" => Change::SnapshotEnd,
        "put" => {
            let TypedItem { shape, item: Item { key, value, upd, expires } } = json(data)?;
            return Ok(Some((shape, Change::Put { key, value: value.unwrap_or_default(), upd, expires })));
        }
        "del" => {
            let Deleted { key, upd, reason } = json(data)?;
            Change::Del { key, upd, has_expired: reason.as_deref() == Some("expired") }
        }
        "error" => return Err(Error::Problem(json::<Problem>(data)?)),
        _ => return Ok(None),
    };
    Ok(Some((Shape::default(), change)))
}

/// One event of the Server-Sent Events (SSE) stream that carries a watch.
#[derive(Debug, Default, PartialEq, Eq)]
struct SseEvent {
    name: String,
    data: Vec<u8>,
    id: Option<String>,
}

/// Cuts what was read into events.
#[derive(Debug, Default)]
struct Events {
    lines: Lines,
    /// The event whose lines are being read. An empty line completes it.
    partial: SseEvent,
}

impl Events {
    fn next(&mut self) -> Result<Option<SseEvent>, Error> {
        while let Some(line) = self.take_line()? {
            if line.is_empty() {
                return Ok(Some(std::mem::take(&mut self.partial)));
            }
            let colon = line.iter().position(|byte| *byte == b':').unwrap_or(line.len());
            let (field, value) = line.split_at(colon);
            let value = value.strip_prefix(b":").unwrap_or(value);
            let value = value.strip_prefix(b" ").unwrap_or(value);
            match field {
                b"event" => self.partial.name = String::from_utf8_lossy(value).into_owned(),
                b"id" => self.partial.id = Some(String::from_utf8_lossy(value).into_owned()),
                b"data" => {
                    if !self.partial.data.is_empty() {
                        self.partial.data.push(b'\n');
                    }
                    self.partial.data.extend_from_slice(value);
                    check_bytes(self.partial.data.len())?;
                }
                // A comment, or what only a later version knows.
                _ => {}
            }
        }
        Ok(None)
    }

    fn take_line(&mut self) -> Result<Option<BytesMut>, Error> {
        let Some(mut line) = self.lines.take() else {
            check_bytes(self.lines.unread.len())?;
            return Ok(None);
        };
        line.truncate(line.len() - 1);
        if line.last() == Some(&b'\r') {
            line.truncate(line.len() - 1);
        }
        Ok(Some(line))
    }
}

fn check_bytes(bytes: usize) -> Result<(), Error> {
    if bytes > LINE_BYTES_MAX {
        return Err(Error::Unreadable(format!("an event has more than {LINE_BYTES_MAX} bytes")));
    }
    Ok(())
}

/// The rows under a watch's prefix, as its node has them, built up from the watch's changes.
///
/// For a large collection it has the version and an empty value. [`Mirror::shape`] identifies such a row, and
/// [`Client::get`](super::Client::get) reads it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Mirror {
    /// The rows that callers see.
    shown: MirroredRows,
    /// A snapshot that is not complete yet.
    incoming: Option<MirroredRows>,
    is_whole: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct MirroredRows {
    rows: BTreeMap<String, Versioned>,
    /// The shapes of the rows that are not strings.
    shapes: BTreeMap<String, Shape>,
}

impl Mirror {
    /// Applies a change. A snapshot replaces all rows at once, when it is complete.
    pub fn apply(&mut self, change: Change) {
        self.apply_shaped(Shape::default(), change);
    }

    /// [`Mirror::apply`] for what [`Watch::next_shaped`] returns.
    pub fn apply_shaped(&mut self, shape: Shape, change: Change) {
        let MirroredRows { rows, shapes } = self.incoming.as_mut().unwrap_or(&mut self.shown);
        match change {
            Change::Snapshot => self.incoming = Some(MirroredRows::default()),
            Change::SnapshotEnd => {
                if let Some(snapshot) = self.incoming.take() {
                    (self.shown, self.is_whole) = (snapshot, true);
                }
            }
            Change::Put { key, value, upd, expires } => {
                if shape == Shape::default() {
                    shapes.remove(&key);
                } else {
                    shapes.insert(key.clone(), shape);
                }
                rows.insert(key, Versioned { value, upd, expires });
            }
            Change::Del { key, .. } => {
                shapes.remove(&key);
                rows.remove(&key);
            }
        }
    }

    /// The type of a row, and its length if its value is left out. What came through [`Mirror::apply`] counts as a string.
    #[must_use]
    pub fn shape(&self, key: &str) -> Option<Shape> {
        self.shown.rows.contains_key(key).then(|| self.shown.shapes.get(key).copied().unwrap_or_default())
    }

    /// The rows by key.
    #[must_use]
    pub fn rows(&self) -> &BTreeMap<String, Versioned> {
        &self.shown.rows
    }

    /// False until a first snapshot was complete: before that there are no rows, or only those that changed.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.is_whole
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a stream that arrives in these chunks.
    fn events(pieces: &[&str]) -> Vec<SseEvent> {
        let (mut events, mut found) = (Events::default(), Vec::new());
        for piece in pieces {
            events.lines.unread.extend_from_slice(piece.as_bytes());
            while let Some(event) = events.next().unwrap() {
                found.push(event);
            }
        }
        found
    }

    #[test]
    fn events_are_parsed_however_the_stream_is_split() {
        let text = "event: put\nid: a.1\ndata: {\"k\":1}\n\n:\nid:a.2\r\n\r\ndata: x\ndata:y\nnew: 1\n\nevent: half";
        let event = |name: &str, id: Option<&str>, data: &str| SseEvent {
            name: name.to_owned(),
            data: data.as_bytes().to_vec(),
            id: id.map(str::to_owned),
        };
        let expected = [event("put", Some("a.1"), "{\"k\":1}"), event("", Some("a.2"), ""), event("", None, "x\ny")];
        assert_eq!(events(&[text]), expected);
        for cut in 0..text.len() {
            assert_eq!(events(&[&text[..cut], &text[cut..]]), expected, "cut at {cut}");
        }
    }

    #[test]
    fn an_oversized_event_is_an_error() {
        let mut events = Events::default();
        events.lines.unread.resize(LINE_BYTES_MAX + 1, b'x');
        assert!(matches!(events.next(), Err(Error::Unreadable(_))));
    }

    #[test]
    fn a_snapshot_replaces_the_mirror_at_once() {
        let put =
            |key: &str, upd| Change::Put { key: key.to_owned(), value: Bytes::new(), upd: Ballot(upd), expires: None };
        let mut mirror = Mirror::default();
        let keys = |mirror: &Mirror| mirror.rows().keys().cloned().collect::<Vec<_>>().join(" ");
        for (change, expected, is_whole) in [
            (Change::Snapshot, "", false),
            (put("a", 1), "", false),
            (Change::SnapshotEnd, "a", true),
            (put("b", 2), "a b", true),
            (Change::Del { key: "a".to_owned(), upd: Ballot(3), has_expired: false }, "b", true),
            (Change::Snapshot, "b", true),
            (put("c", 4), "b", true),
            // Cut off half-way, and begun again.
            (Change::Snapshot, "b", true),
            (put("d", 5), "b", true),
            (Change::SnapshotEnd, "d", true),
        ] {
            mirror.apply(change);
            assert_eq!((keys(&mirror).as_str(), mirror.is_whole()), (expected, is_whole));
        }
    }
}
