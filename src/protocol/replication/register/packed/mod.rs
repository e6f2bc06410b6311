//! Encodes and decodes messages and journal entries as MessagePack, with fast paths for the kinds that every write produces.
//!
//! The types' `Serialize` and `Deserialize` define the format. Going through serde costs a fifth of a write, so the usual forms are
//! spelled out here, byte for byte the same. All other forms are left to rmp-serde.

use std::sync::Arc;

use bytes::Bytes;
use rmp_serde::encode::Error;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::acceptor::Entry;
use super::bundles::{BUNDLE_KEYS_MAX, Bundle, BundleBody, BundleMessage};
use super::message::{Address, Body, Message};
use super::record::{LINEAGE_MAX, Lineage, Record};
use crate::messagepack;
use crate::store::update::Op;
use crate::types::{Ballot, Key, Namespace, Org, ShardId, Value};

/// MessagePack's markers for short maps, lists and strings. The length is added to the marker, so both take one byte.
const FIXMAP: u8 = 0x80;
const FIXARRAY: u8 = 0x90;
const FIXSTR: u8 = 0xa0;
/// Markers that are followed by a length or a number of as many bits as their names say.
const BIN_8: u8 = 0xc4;
const BIN_16: u8 = 0xc5;
const BIN_32: u8 = 0xc6;
const UINT_64: u8 = 0xcf;
const STR_8: u8 = 0xd9;
const STR_16: u8 = 0xda;
const STR_32: u8 = 0xdb;
const ARRAY_16: u8 = 0xdc;
const ARRAY_32: u8 = 0xdd;

/// The encoded beginnings of a list of two, a `Record`, an `Op::Put`, and some kinds of `Entry`.
const PAIR: &[u8] = &[FIXARRAY + 2];
const RECORD: &[u8] = &[FIXARRAY + 4];
const PUT: &[u8] = b"\x81\xa1p";
const ACCEPTED_ENTRY: &[u8] = b"\x81\xa1a\x92";
const COMMITTED_ENTRY: &[u8] = b"\x81\xa1c\x92";
const BUNDLED_ENTRY: &[u8] = b"\x81\xa2ba";
const NOTED_ENTRY: &[u8] = b"\x81\xa2bn\x92";
const SETTLED_ENTRY: &[u8] = b"\x81\xa2bs\x92";
/// The encoded bytes of a message body before its record or ballot, and after it. As JSON, the first two are `{"Accept": {"record": _,
/// "next": null}}` and `{"Accepted": {"ballot": _, "granted": false}}`.
const ACCEPT: [&[u8]; 2] = [b"\x81\xa6Accept\x82\xa6record", b"\xa4next\xc0"];
const ACCEPTED: [&[u8]; 2] = [b"\x81\xa8Accepted\x82\xa6ballot", b"\xa7granted\xc2"];
const COMMIT: &[u8] = b"\x81\xa6Commit\x81\xa6ballot";
const CHOSEN: &[u8] = b"\x81\xa6Chosen\x81\xa6record";
/// The bytes before the org and the namespace of a `ShardId`. It is a map, except in an `Address`, where it is a list.
const SHARD: [&[u8]; 2] = [b"\x82\xa1o", b"\xa1n"];
const SHARD_IN_ADDRESS: [&[u8]; 2] = [PAIR, b""];
/// The bytes before each field of a `Bundle` and of a `BundleMessage`.
const BUNDLE: [&[u8]; 4] = [b"\x84\xa1s", b"\xa1i", b"\xa1b", b"\xa1r"];
const BUNDLE_MESSAGE: [&[u8]; 2] = [b"\x82\xa1s", b"\xa1m"];
/// The beginnings of the usual kinds of `BundleBody`.
const BUNDLE_ACCEPT: &[u8] = b"\x81\xa6Accept";
const BUNDLE_ACCEPTED: &[u8] = b"\x81\xa8Accepted";
const BUNDLE_LEARN: &[u8] = b"\x81\xa5Learn";
const BUNDLE_NOTED: &[u8] = b"\x81\xa5Noted";
const BUNDLE_SETTLED: &[u8] = b"\x81\xa7Settled";
const BUNDLE_CHOSEN: &[u8] = b"\x81\xa6Chosen";

/// Appends to a buffer what `rmp_serde::encode::write_named` would.
pub struct PackedWriter<'a>(pub &'a mut Vec<u8>);

impl PackedWriter<'_> {
    /// Writes any value through rmp-serde.
    pub fn via_serde(&mut self, value: &impl Serialize) -> Result<(), Error> {
        rmp_serde::encode::write_named(self.0, value)
    }

    /// Begins a struct of less than 16 fields.
    pub(in crate::replication) fn fields(&mut self, count: u8) {
        self.0.push(FIXMAP + count);
    }

    pub(in crate::replication) fn messages(&mut self, messages: &[Message]) -> Result<(), Error> {
        self.list(messages.len())?;
        messages.iter().try_for_each(|message| self.message(message))
    }

    pub fn entries(&mut self, entries: &[Entry]) -> Result<(), Error> {
        self.list(entries.len())?;
        entries.iter().try_for_each(|entry| self.entry(entry))
    }

    fn message(&mut self, Message { address, body }: &Message) -> Result<(), Error> {
        self.put(PAIR).address(address)?;
        match body {
            Body::Accept { record, next: None } => self.put(ACCEPT[0]).record(record)?.put(ACCEPT[1]),
            Body::Accepted { ballot, granted: false } => self.put(ACCEPTED[0]).ballot(*ballot)?.put(ACCEPTED[1]),
            Body::Commit { ballot } => self.put(COMMIT).ballot(*ballot)?,
            _ => return self.via_serde(body),
        };
        Ok(())
    }

    fn entry(&mut self, entry: &Entry) -> Result<(), Error> {
        match entry {
            Entry::Accepted(address, record) => self.put(ACCEPTED_ENTRY).address(address)?.record(record)?,
            Entry::Committed(address, ballot) => self.put(COMMITTED_ENTRY).address(address)?.ballot(*ballot)?,
            Entry::Bundled(bundle) => self.put(BUNDLED_ENTRY).bundle(bundle)?,
            Entry::Noted(shard, id) => self.put(NOTED_ENTRY).shard(SHARD, shard)?.ballot(*id)?,
            Entry::Settled(shard, id) => self.put(SETTLED_ENTRY).shard(SHARD, shard)?.ballot(*id)?,
            _ => return self.via_serde(entry),
        };
        Ok(())
    }

    fn address(&mut self, Address { shard, key }: &Address) -> Result<&mut Self, Error> {
        self.put(PAIR).shard(SHARD_IN_ADDRESS, shard)?.text(key.as_str())
    }

    fn shard(&mut self, form: [&[u8]; 2], ShardId { org, namespace }: &ShardId) -> Result<&mut Self, Error> {
        self.put(form[0]).text(org.as_str())?.put(form[1]).text(namespace.as_str())
    }

    pub fn bundle_message(&mut self, BundleMessage { shard, body }: &BundleMessage) -> Result<&mut Self, Error> {
        self.put(BUNDLE_MESSAGE[0]).shard(SHARD, shard)?.put(BUNDLE_MESSAGE[1]);
        match body {
            BundleBody::Accept(bundle) => self.put(BUNDLE_ACCEPT).bundle(bundle),
            BundleBody::Accepted(ballot) => self.put(BUNDLE_ACCEPTED).ballot(*ballot),
            BundleBody::Learn(bundle) => self.put(BUNDLE_LEARN).bundle(bundle),
            BundleBody::Noted(ballot) => self.put(BUNDLE_NOTED).ballot(*ballot),
            BundleBody::Settled(id) => self.put(BUNDLE_SETTLED).ballot(*id),
            BundleBody::Chosen(bundle) => self.put(BUNDLE_CHOSEN).bundle(bundle),
            _ => self.via_serde(body).map(|()| self),
        }
    }

    pub fn bundle(&mut self, Bundle { shard, id, ballot, records }: &Bundle) -> Result<&mut Self, Error> {
        self.put(BUNDLE[0]).shard(SHARD, shard)?.put(BUNDLE[1]).ballot(*id)?.put(BUNDLE[2]).ballot(*ballot)?;
        self.put(BUNDLE[3]).list(records.len())?;
        records.iter().try_fold(self, |writer, (key, record)| writer.put(PAIR).text(key.as_str())?.record(record))
    }

    fn record(&mut self, Record { ballot, upd, op, lineage }: &Record) -> Result<&mut Self, Error> {
        self.put(RECORD).ballot(*ballot)?.ballot(*upd)?.via_serde(op)?;
        self.list(lineage.len())?;
        lineage.0.iter().try_fold(self, |writer, ballot| writer.ballot(*ballot))
    }

    #[inline]
    fn ballot(&mut self, ballot: Ballot) -> Result<&mut Self, Error> {
        // MessagePack has shorter forms for these, which rmp-serde picks.
        if ballot.0 <= i64::from(u32::MAX) {
            return self.via_serde(&ballot).map(|()| self);
        }
        let mut bytes = [UINT_64; 9];
        bytes[1..].copy_from_slice(&ballot.0.to_be_bytes());
        Ok(self.put(&bytes))
    }

    pub(in crate::replication) fn text(&mut self, text: &str) -> Result<&mut Self, Error> {
        match u8::try_from(text.len()) {
            Ok(length @ ..32) => Ok(self.put(&[FIXSTR + length]).put(text.as_bytes())),
            _ => self.via_serde(&text).map(|()| self),
        }
    }

    /// Writes the header of a list. The caller writes the elements.
    pub fn list(&mut self, length: usize) -> Result<(), Error> {
        match u32::try_from(length).map_err(|_| Error::UnknownLength)?.to_be_bytes() {
            [0, 0, 0, short @ ..16] => self.put(&[FIXARRAY + short]),
            [0, 0, high, low] => self.put(&[ARRAY_16, high, low]),
            long => self.put(&[ARRAY_32]).put(&long),
        };
        Ok(())
    }

    /// Appends bytes that are encoded already.
    #[inline]
    pub fn put(&mut self, bytes: &[u8]) -> &mut Self {
        self.0.extend_from_slice(bytes);
        self
    }
}

/// Reads what a [`PackedWriter`] wrote. `None` means only that the bytes are in another form, or are invalid. The caller then reads
/// the whole batch again with rmp-serde.
pub struct PackedReader<'a> {
    rest: &'a [u8],
    /// The last message's shard and its bytes. The next message is usually for the same shard, which then needs no parsing.
    shard: Option<(&'a [u8], ShardId)>,
}

impl<'a> PackedReader<'a> {
    #[must_use]
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes, shard: None }
    }

    /// What has not been read.
    #[must_use]
    pub fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// Reads any value through rmp-serde. Meant for small values: the bytes of a large one would be copied twice.
    pub fn via_serde<T: DeserializeOwned>(&mut self) -> Option<T> {
        messagepack::decode_next(&mut self.rest).ok()
    }

    /// The number of fields of a struct.
    pub(in crate::replication) fn fields(&mut self) -> Option<u8> {
        self.byte()?.checked_sub(FIXMAP).filter(|count| *count < 16)
    }

    /// Passes over the name of a field, which has to be this one.
    pub(in crate::replication) fn field(&mut self, name: &str) -> Option<&mut Self> {
        (self.text()? == name).then_some(self)
    }

    pub(in crate::replication) fn messages(&mut self, count_max: usize) -> Option<Vec<Message>> {
        self.list_of(count_max, |reader| Some(Message { address: reader.skip(PAIR)?.address()?, body: reader.body()? }))
    }

    /// Reads a list, unless it is longer than `count_max`.
    pub fn list_of<T>(&mut self, count_max: usize, element: impl Fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let count = self.list().filter(|count| *count <= count_max)?;
        let mut elements = Vec::with_capacity(count.min(messagepack::PREALLOCATED_ENTRIES_MAX));
        for _ in 0..count {
            elements.push(element(self)?);
        }
        Some(elements)
    }

    fn address(&mut self) -> Option<Address> {
        Some(Address { shard: self.skip(PAIR)?.shard(SHARD_IN_ADDRESS)?, key: self.key()? })
    }

    fn key(&mut self) -> Option<Key> {
        Key::parse_stored(self.text()?).ok()
    }

    fn shard(&mut self, form: [&[u8]; 2]) -> Option<ShardId> {
        let start = self.rest;
        if let Some((bytes, shard)) = &self.shard
            && let Some(rest) = start.strip_prefix(*bytes)
        {
            self.rest = rest;
            return Some(shard.clone());
        }
        let org = Org::of_any(self.skip(form[0])?.text()?).ok()?;
        let shard = ShardId { org, namespace: Namespace::parse(self.skip(form[1])?.text()?).ok()? };
        self.shard = Some((start.get(..start.len() - self.rest.len())?, shard.clone()));
        Some(shard)
    }

    pub fn bundle_message(&mut self) -> Option<BundleMessage> {
        let shard = self.skip(BUNDLE_MESSAGE[0])?.shard(SHARD)?;
        Some(BundleMessage { shard, body: self.skip(BUNDLE_MESSAGE[1])?.bundle_body()? })
    }

    fn bundle_body(&mut self) -> Option<BundleBody> {
        if self.skip(BUNDLE_ACCEPTED).is_some() {
            self.ballot().map(BundleBody::Accepted)
        } else if self.skip(BUNDLE_SETTLED).is_some() {
            self.ballot().map(BundleBody::Settled)
        } else if self.skip(BUNDLE_NOTED).is_some() {
            self.ballot().map(BundleBody::Noted)
        } else if self.skip(BUNDLE_LEARN).is_some() {
            self.bundle().map(BundleBody::Learn)
        } else if self.skip(BUNDLE_ACCEPT).is_some() {
            self.bundle().map(BundleBody::Accept)
        } else if self.skip(BUNDLE_CHOSEN).is_some() {
            self.bundle().map(BundleBody::Chosen)
        } else {
            self.via_serde()
        }
    }

    pub fn bundle(&mut self) -> Option<Bundle> {
        let keyed_record = |reader: &mut Self| Some((reader.skip(PAIR)?.key()?, reader.record()?));
        Some(Bundle {
            shard: self.skip(BUNDLE[0])?.shard(SHARD)?,
            id: self.skip(BUNDLE[1])?.ballot()?,
            ballot: self.skip(BUNDLE[2])?.ballot()?,
            records: self.skip(BUNDLE[3])?.list_of(BUNDLE_KEYS_MAX, keyed_record)?,
        })
    }

    fn body(&mut self) -> Option<Body> {
        if self.skip(COMMIT).is_some() {
            Some(Body::Commit { ballot: self.ballot()? })
        } else if self.skip(ACCEPTED[0]).is_some() {
            let ballot = self.ballot()?;
            self.skip(ACCEPTED[1]).map(|_| Body::Accepted { ballot, granted: false })
        } else if self.skip(ACCEPT[0]).is_some() {
            let record = self.record()?;
            self.skip(ACCEPT[1]).map(|_| Body::Accept { record, next: None })
        } else if self.skip(CHOSEN).is_some() {
            Some(Body::Chosen { record: self.record()? })
        } else {
            self.via_serde()
        }
    }

    fn record(&mut self) -> Option<Record> {
        let (ballot, upd, op) = (self.skip(RECORD)?.ballot()?, self.ballot()?, self.op()?);
        let mut lineage = [Ballot::ZERO; LINEAGE_MAX];
        let lineage = lineage.get_mut(..self.list()?)?;
        for earlier in &mut *lineage {
            *earlier = self.ballot()?;
        }
        Some(Record { ballot, upd, op, lineage: Lineage(Arc::from(&*lineage)) })
    }

    /// Reads a deletion or a put. The forms are those of [`Value`]'s `Serialize`:
    ///
    /// - a pair: `[bytes, expiry]`;
    /// - a map with one entry: `{type: [bytes, expiry, keyspace events]}`;
    /// - just the bytes.
    fn op(&mut self) -> Option<Op> {
        if self.skip(PUT).is_none() {
            return self.via_serde();
        }
        Some(Op::Put(if self.skip(PAIR).is_some() {
            self.value()?.expiring(Some(self.via_serde()?))
        } else if self.skip(&[FIXMAP + 1]).is_some() {
            let kind = self.via_serde()?;
            self.skip(&[FIXARRAY + 3])?
                .value()?
                .with_type(kind)
                .expiring(self.via_serde()?)
                .with_keyspace_events(self.via_serde()?)
        } else {
            self.value()?
        }))
    }

    fn value(&mut self) -> Option<Value> {
        let length = match self.byte()? {
            BIN_8 => self.length::<1>(),
            BIN_16 => self.length::<2>(),
            BIN_32 => self.length::<4>(),
            _ => None,
        };
        Some(Bytes::copy_from_slice(self.rest.split_off(..length?)?).into())
    }

    #[inline]
    fn ballot(&mut self) -> Option<Ballot> {
        match self.rest.split_first_chunk::<9>() {
            Some((&[UINT_64, number @ ..], rest)) => {
                self.rest = rest;
                u64::from_be_bytes(number).try_into().map(Ballot).ok()
            }
            _ => self.via_serde(),
        }
    }

    fn text(&mut self) -> Option<&'a str> {
        let length = match self.byte()? {
            short @ FIXSTR..0xc0 => Some(usize::from(short - FIXSTR)),
            STR_8 => self.length::<1>(),
            STR_16 => self.length::<2>(),
            STR_32 => self.length::<4>(),
            _ => None,
        };
        std::str::from_utf8(self.rest.split_off(..length?)?).ok()
    }

    /// Reads the header of a list, and returns its length.
    fn list(&mut self) -> Option<usize> {
        match self.byte()? {
            short @ FIXARRAY..FIXSTR => Some(usize::from(short - FIXARRAY)),
            ARRAY_16 => self.length::<2>(),
            ARRAY_32 => self.length::<4>(),
            _ => None,
        }
    }

    fn length<const BYTES: usize>(&mut self) -> Option<usize> {
        Some(self.rest.split_off(..BYTES)?.iter().fold(0, |length, byte| (length << 8) | usize::from(*byte)))
    }

    fn byte(&mut self) -> Option<u8> {
        self.rest.split_off_first().copied()
    }

    /// Passes over these bytes, if they come next.
    #[inline]
    pub fn skip(&mut self, bytes: &[u8]) -> Option<&mut Self> {
        self.rest = self.rest.strip_prefix(bytes)?;
        Some(self)
    }
}

#[cfg(test)]
mod tests;
