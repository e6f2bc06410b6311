//! Listings: a page at a time, or all of it as a stream of lines.

use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt as _;
use hyper::Request;
use hyper::body::Incoming;
use hyper::header::{ACCEPT, HeaderValue};
use serde::{Deserialize, Deserializer};

use super::wire::{self, Body, Sender};
use super::{Error, Problem, Shape};
use crate::types::{Ballot, Expiry, KEY_BYTES_LIMIT, Kind, VALUE_BYTES_LIMIT};

/// The longest line of a stream, in bytes: the largest value in base64, the longest key with every byte escaped as `\u0000`, and the other
/// fields.
pub(super) const LINE_BYTES_MAX: usize = VALUE_BYTES_LIMIT / 3 * 4 + 6 * KEY_BYTES_LIMIT + 1024;

/// One key of a listing.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Item {
    /// The key inside its shard.
    pub key: String,
    /// Its value. Absent if only keys were asked for, and for a large collection (see [`Shape::length`]).
    #[serde(default, deserialize_with = "base64_bytes")]
    pub value: Option<Bytes>,
    /// Its version.
    pub upd: Ballot,
    /// When its value expires. `None` if it never does, or if only keys were asked for.
    #[serde(default)]
    pub expires: Option<Expiry>,
}

/// An item as a node sends it.
#[derive(Deserialize)]
pub(super) struct TypedItem {
    #[serde(flatten)]
    pub(super) shape: Shape,
    #[serde(flatten)]
    pub(super) item: Item,
}

/// One page of a listing.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Page {
    /// In key order.
    pub items: Vec<Item>,
    /// What to ask for with `after` next; absent on the last page.
    pub next: Option<String>,
}

fn base64_bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Bytes>, D::Error> {
    let text: Option<String> = Option::deserialize(deserializer)?;
    let bytes = text.map(|text| STANDARD.decode(text)).transpose().map_err(serde::de::Error::custom)?;
    Ok(bytes.map(Bytes::from))
}

/// A streaming listing in progress. Dropping it ends the stream.
#[derive(Debug)]
pub struct Listing {
    socket: PathBuf,
    /// The longest wait for the next part of the body.
    timeout: Duration,
    body: Incoming,
    lines: Lines,
    pub(super) is_stale: bool,
    /// The connection's request handle, kept for as long as the stream.
    _sender: Sender,
}

/// Sends a list request that asks for one JSON item per line, and waits up to `timeout` for the response to begin.
pub(super) async fn start(socket: &Path, mut request: Request<Body>, timeout: Duration) -> Result<Listing, Error> {
    request.headers_mut().insert(ACCEPT, HeaderValue::from_static("application/x-ndjson"));
    let response_head = wire::open(socket, "list", request, |error| wire::broken(socket, "list", &error));
    let response_head = tokio::time::timeout(timeout, response_head).await;
    let (response, sender) = response_head.map_err(|_| wire::timed_out(socket, "list", timeout))??;
    let is_stale = wire::is_stale(response.headers());
    let (socket, body) = (socket.to_owned(), response.into_body());
    Ok(Listing { socket, timeout, body, lines: Lines::default(), is_stale, _sender: sender })
}

impl Listing {
    /// The next item; `None` after the last. An error ends the listing: it is incomplete.
    pub async fn next(&mut self) -> Result<Option<Item>, Error> {
        Ok(self.read_item().await?.map(|(_, item)| item))
    }

    /// [`Listing::next`] with the type of the value. If only keys were asked for, all count as strings.
    /// A value of an [unknown type](Shape#unknown-types) is empty.
    pub async fn next_typed(&mut self) -> Result<Option<(Kind, Item)>, Error> {
        Ok(self.next_shaped().await?.map(|(shape, item)| (shape.kind, item)))
    }

    /// [`Listing::next_typed`] with the length of a large collection, which comes without its value.
    pub async fn next_shaped(&mut self) -> Result<Option<(Shape, Item)>, Error> {
        let Some((shape, mut item)) = self.read_item().await? else { return Ok(None) };
        shape.clear_if_unknown(item.value.as_mut());
        Ok(Some((shape, item)))
    }

    async fn read_item(&mut self) -> Result<Option<(Shape, Item)>, Error> {
        loop {
            if let Some(line) = self.lines.take() {
                if line.iter().all(u8::is_ascii_whitespace) {
                    continue;
                }
                return parse_line(&line).map(Some);
            }
            if self.lines.unread.len() > LINE_BYTES_MAX {
                return Err(Error::Unreadable(format!("a line has more than {LINE_BYTES_MAX} bytes")));
            }
            let frame = tokio::time::timeout(self.timeout, self.body.frame()).await;
            match frame.map_err(|_| wire::timed_out(&self.socket, "list", self.timeout))? {
                Some(Ok(frame)) => {
                    if let Some(data) = frame.data_ref() {
                        self.lines.unread.extend_from_slice(data);
                    }
                }
                Some(Err(error)) => return Err(wire::broken(&self.socket, "list", &error)),
                None if self.lines.unread.is_empty() => return Ok(None),
                None => return parse_line(&std::mem::take(&mut self.lines).unread).map(Some),
            }
        }
    }
}

/// Cuts what was read into lines.
#[derive(Debug, Default)]
pub(super) struct Lines {
    pub(super) unread: BytesMut,
    /// How much of `unread` is known to hold no line's end.
    searched: usize,
}

impl Lines {
    /// The next whole line, with its end.
    pub(super) fn take(&mut self) -> Option<BytesMut> {
        let end = self.unread.iter().skip(self.searched).position(|byte| *byte == b'\n');
        let Some(end) = end else {
            self.searched = self.unread.len();
            return None;
        };
        let line = self.unread.split_to(self.searched + end + 1);
        self.searched = 0;
        Some(line)
    }
}

/// Parses an item, or the error that cut the stream short after its HTTP status had already reported success.
fn parse_line(line: &[u8]) -> Result<(Shape, Item), Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum ListingLine {
        Item(TypedItem),
        Problem(Problem),
    }
    match serde_json::from_slice(line) {
        Ok(ListingLine::Item(TypedItem { shape, item })) => Ok((shape, item)),
        Ok(ListingLine::Problem(problem)) if problem.status != 0 => Err(Error::Problem(problem)),
        _ => Err(Error::Unreadable(format!("a line of {} bytes is not an item", line.len()))),
    }
}
