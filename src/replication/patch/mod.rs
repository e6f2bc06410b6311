//! Delta compression of messages. A *patch* encodes a message as its difference to values that the receiver has, the *bases*. Pure.
//!
//! The sender compresses the encoded message with zstd, using the bases as the dictionary, and names each base by key and version. The
//! receiver looks the bases up, decompresses, and verifies a checksum. If that fails, it reports the patch's number as unrestored, and gets
//! the message in full (`link.rs`). So to Paxos, a patch is just a message that may arrive late.
//!
//! On the wire, a batch with patches is the byte `MARKER`, a prefix with the patches and such reports, and then an ordinary batch
//! with the remaining messages. Each patch records its position, so that the receiver can restore the original order.

mod link;
#[cfg(test)]
mod tests;

use std::collections::HashMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use zstd::zstd_safe::{CCtx, DCtx};

pub(super) use self::link::PatchLink;
use super::peer_protocol::{BatchHeader, PeerBatch, PeerMessage};
use super::register::{Address, Body, BundleBody, Message};
use super::wire::{BATCH_MESSAGES_MAX, Malformed};
use crate::messagepack::{self, at_most};
use crate::store::update::Op;
use crate::types::{Ballot, Key, ShardId, Value};

/// No MessagePack value begins with this byte, so no batch does.
const MARKER: u8 = 0xc1;
/// A message is sent in full if it, or the total of its bases, is smaller than this.
pub(super) const PATCHED_BYTES_MIN: usize = 512;
/// The size limit of a patched message, and of its bases. This much takes the driver a millisecond, or a few if all of it is new.
pub(super) const PATCHED_BYTES_MAX: usize = 512 * 1024;
/// A message that is more than this many times the size of its bases is mostly new bytes, and not worth patching.
const GROWTH_MAX: usize = 3;
/// Naming a smaller value as a base costs about as much as it saves.
const BASE_BYTES_MIN: usize = 64;
const BASES_MAX: usize = PATCHED_BYTES_MAX / BASE_BYTES_MIN;
/// The limit on the messages and bases of all patches of one batch together.
const RESTORED_BYTES_MAX: usize = 16 * PATCHED_BYTES_MAX;
/// The zstd level for small bases. It builds no table for the new bytes, which would take longer than everything else.
const QUICK_LEVEL: i32 = -1;
/// The zstd level for large bases: the lowest that finds short matches anywhere in them.
const THOROUGH_LEVEL: i32 = 3;
/// Bases of this total size or more count as large.
const THOROUGH_BYTES_MIN: usize = 24 * 1024;

/// A base: one version (`upd`) of a key's value, which the receiver is expected to have.
#[derive(Debug, Clone, Copy)]
pub(super) struct PatchBase<'a> {
    pub(super) key: &'a Key,
    upd: Ballot,
    value: &'a Value,
}

impl<'a> PatchBase<'a> {
    /// `None` if the value is too small to serve as a base.
    pub(super) fn new(key: &'a Key, upd: Ballot, op: &'a Op) -> Option<Self> {
        op.value().filter(|value| value.as_bytes().len() >= BASE_BYTES_MIN).map(|value| Self { key, upd, value })
    }

    pub(super) fn bytes(&self) -> usize {
        self.value.as_bytes().len()
    }
}

/// A message with its patch. All peers share it.
#[derive(Debug)]
pub(super) struct PatchedMessage {
    /// The full message, which is sent if the receiver cannot restore the patch.
    pub(super) full: PeerMessage,
    patch: Patch,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Patch {
    shard: ShardId,
    #[serde(deserialize_with = "at_most::<_, _, BASES_MAX>")]
    bases: Vec<(Key, Ballot)>,
    /// The round whose request the message answers, if it is an answer.
    #[serde(rename = "answers")]
    answered_round: Option<Ballot>,
    /// The length of the encoded message.
    length: usize,
    checksum: u32,
    /// The compressed message: a zstd frame, unrelated to the frames of the store.
    frame: Bytes,
}

/// The prefix of a batch that contains patches, or that reports patches which could not be restored.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PatchPrefix {
    /// The number of the first of `patches`. The others follow consecutively.
    first_number: u64,
    /// The patches in the order in which they were queued, each with the number of full messages of its kind before it.
    #[serde(deserialize_with = "at_most::<_, _, BATCH_MESSAGES_MAX>")]
    patches: Vec<(usize, Patch)>,
    /// The numbers of the receiver's patches that the sender could not restore.
    #[serde(deserialize_with = "at_most::<_, _, BATCH_MESSAGES_MAX>")]
    #[serde(rename = "lacked")]
    pub(super) unrestored: Vec<u64>,
    /// The receiver may have missed a settled bundle (a finished transaction) that will not come again, and should compare rows.
    #[serde(rename = "has_missed")]
    pub(super) must_compare_rows: bool,
}

/// Decodes a batch from a peer, and the prefix before it if there is one.
pub(super) fn decode_batch(bytes: &[u8]) -> Result<(Option<PatchPrefix>, PeerBatch), Malformed> {
    let [MARKER, rest @ ..] = bytes else { return Ok((None, PeerBatch::decode(bytes)?)) };
    let mut rest = rest;
    Ok((Some(messagepack::decode_next(&mut rest).map_err(Malformed::because)?), PeerBatch::decode(rest)?))
}

/// The ballot of the bundle's round that this message answers with values. `None` for any other message.
fn answered_round(message: &PeerMessage) -> Option<Ballot> {
    let PeerMessage::Bundle(message) = message else { return None };
    matches!(message.body, BundleBody::Promised { .. } | BundleBody::Held { .. }).then(|| message.ballot())
}

/// Makes patches and restores them. It keeps zstd's tables from one to the next.
#[derive(Default)]
pub(super) struct Patcher {
    compressor: CCtx<'static>,
    decompressor: DCtx<'static>,
}

impl Patcher {
    /// Makes a patch of the message from `build_message`. Returns `None` if a size is out of bounds,
    /// or it would save less than a quarter.
    pub(super) fn patch(
        &mut self,
        build_message: impl FnOnce() -> PeerMessage,
        bases: &[PatchBase<'_>],
    ) -> Option<PatchedMessage> {
        let sizes = PATCHED_BYTES_MIN..=PATCHED_BYTES_MAX;
        let base_bytes = bases.iter().map(PatchBase::bytes).sum();
        if !sizes.contains(&base_bytes) {
            return None;
        }
        let full = build_message();
        let buffer = Vec::with_capacity(full.weight() + PATCHED_BYTES_MIN);
        let plain = PeerBatch::new(BatchHeader::default(), [full.clone()]).encode(buffer).ok()?;
        if !sizes.contains(&plain.len()) || plain.len() > GROWTH_MAX * base_bytes {
            return None;
        }
        let level = if base_bytes < THOROUGH_BYTES_MIN { QUICK_LEVEL } else { THOROUGH_LEVEL };
        // zstd fails if the output exceeds this capacity.
        let mut frame = Vec::with_capacity(3 * plain.len() / 4);
        self.compressor.compress_using_dict(&mut frame, &plain, &dictionary(bases), level).ok()?;
        let patch = Patch {
            shard: full.shard()?.clone(),
            bases: bases.iter().map(|base| (base.key.clone(), base.upd)).collect(),
            answered_round: answered_round(&full),
            length: plain.len(),
            checksum: crc32c::crc32c(&plain),
            frame: Bytes::copy_from_slice(&frame),
        };
        Some(PatchedMessage { full, patch })
    }

    /// Restores the prefix's patches and inserts their messages into the batch. Returns the numbers of those that could not be restored.
    ///
    /// `find_base` looks up a version of a key's value among this node's votes and rows.
    ///
    /// A slow peer's answer may use bases that its round, which has finished, has replaced since. So an answer that cannot be restored is
    /// reported only if `is_awaited` says that its round still waits.
    pub(super) fn restore(
        &mut self,
        prefix: &PatchPrefix,
        batch: &mut PeerBatch,
        find_base: impl Fn(&Address, Ballot) -> Option<Value>,
        is_awaited: impl Fn(Ballot) -> bool,
    ) -> Vec<u64> {
        if prefix.patches.is_empty() {
            return Vec::new();
        }
        // A base may also be a value that arrives in this same batch, in full or in an earlier patch.
        let mut proposed = ProposedValues::default();
        batch.messages.iter().for_each(|message| proposed.add_message(message));
        batch.others.iter().for_each(|message| proposed.add_bundle(message));
        let (mut messages, mut bundles, mut unrestored) = (Vec::new(), Vec::new(), Vec::new());
        let mut budget = RESTORED_BYTES_MAX;
        for (offset, (position, patch)) in (0..).zip(&prefix.patches) {
            let base =
                |address: Address, upd| find_base(&address, upd).or_else(|| proposed.0.get(&(address, upd)).cloned());
            match self.restore_one(patch, &mut budget, base) {
                Some(PeerMessage::Key(message)) => {
                    proposed.add_message(&message);
                    messages.push((*position, message));
                }
                Some(message) => {
                    proposed.add_bundle(&message);
                    bundles.push((*position, message));
                }
                // An answer to a round that is over need not be sent again.
                None if patch.answered_round.is_some_and(|round| !is_awaited(round)) => {}
                None => unrestored.push(prefix.first_number.wrapping_add(offset)),
            }
        }
        insert_all(&mut batch.messages, messages);
        insert_all(&mut batch.others, bundles);
        unrestored
    }

    /// Restores one message, and takes its size and its bases' from `budget`, in bytes. `None` if a base is missing, the budget is used
    /// up, or the result is not the original.
    fn restore_one(
        &mut self,
        patch: &Patch,
        budget: &mut usize,
        base: impl Fn(Address, Ballot) -> Option<Value>,
    ) -> Option<PeerMessage> {
        // Takes bytes from the budget; `None` if too few are left.
        let mut spend = |bytes: usize| budget.checked_sub(bytes).map(|left| *budget = left);
        let mut values = Vec::with_capacity(patch.bases.len());
        for (key, upd) in &patch.bases {
            let value = base(Address { shard: patch.shard.clone(), key: key.clone() }, *upd)?;
            spend(value.as_bytes().len())?;
            values.push(value);
        }
        if patch.length > PATCHED_BYTES_MAX {
            return None;
        }
        spend(patch.length)?;
        let bases = patch.bases.iter().zip(&values).map(|((key, upd), value)| PatchBase { key, upd: *upd, value });
        let mut plain = Vec::with_capacity(patch.length);
        self.decompressor
            .decompress_using_dict(&mut plain, &patch.frame, &dictionary(&bases.collect::<Vec<_>>()))
            .ok()?;
        // Another program may have changed a base in its file.
        if crc32c::crc32c(&plain) != patch.checksum {
            return None;
        }
        let PeerBatch { mut messages, mut others, .. } = PeerBatch::decode(&plain).ok()?;
        messages.pop().map(PeerMessage::Key).or_else(|| others.pop())
    }
}

/// The zstd dictionary for a patch: each base's key, version and value.
fn dictionary(bases: &[PatchBase<'_>]) -> Vec<u8> {
    // The leading zero keeps a key from looking like zstd's magic number, which would make zstd read tables from the dictionary.
    let mut bytes = vec![0];
    bytes.reserve(bases.iter().map(|base| base.key.as_str().len() + size_of::<Ballot>() + base.bytes()).sum());
    for PatchBase { key, upd, value } in bases {
        bytes.extend_from_slice(key.as_str().as_bytes());
        bytes.extend_from_slice(&upd.0.to_be_bytes());
        bytes.extend_from_slice(value.as_bytes());
    }
    bytes
}

/// The values that a batch brings. A later message of the same batch may build on them.
#[derive(Default)]
struct ProposedValues(HashMap<(Address, Ballot), Value>);

impl ProposedValues {
    fn add_message(&mut self, Message { address, body }: &Message) {
        if let Body::Accept { record, .. } | Body::Chosen { record } = body {
            self.add(&address.shard, PatchBase::new(&address.key, record.upd, &record.op));
        }
    }

    fn add_bundle(&mut self, message: &PeerMessage) {
        if let Some(bundle) = message.bundle() {
            bundle
                .records
                .iter()
                .for_each(|(key, record)| self.add(&bundle.shard, PatchBase::new(key, record.upd, &record.op)));
        }
    }

    fn add(&mut self, shard: &ShardId, base: Option<PatchBase<'_>>) {
        if let Some(PatchBase { key, upd, value }) = base {
            self.0.insert((Address { shard: shard.clone(), key: key.clone() }, upd), value.clone());
        }
    }
}

/// Inserts each of `restored` after the given number of elements of `full`.
fn insert_all<T>(full: &mut Vec<T>, restored: Vec<(usize, T)>) {
    if restored.is_empty() {
        return;
    }
    let (mut rest, mut copied) = (std::mem::take(full).into_iter(), 0);
    for (position, message) in restored {
        full.extend(rest.by_ref().take(position.saturating_sub(copied)));
        full.push(message);
        copied = copied.max(position);
    }
    full.extend(rest);
}
