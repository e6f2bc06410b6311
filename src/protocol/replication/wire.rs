//! The Paxos messages of a batch and the answers to calls, as MessagePack. `PeerMessage`, in the driver, names the calls.
//!
//! In this file a *floor* is a GC floor, the ballot up to which tombstones are removed.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::register::{BundleMessage, Message, PackedReader, PackedWriter, Record};
use crate::cluster::timekeeping::ClockReading;
use crate::messagepack::{self, at_most};
use crate::store::digest::{Digest, Fingerprint, Summary};
use crate::types::{Ballot, Key, ShardId, StorageId};

/// The most messages of one batch.
pub const BATCH_MESSAGES_MAX: usize = 131_072;

/// The Paxos messages that the driver has queued for one peer since it last sent to that peer.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Batch {
    /// The sender's epoch. An acceptor takes part only in rounds of its own epoch.
    #[serde(rename = "e")]
    pub epoch: u64,
    /// The sender's wall clock in Unix nanoseconds, to show how far the clocks are apart.
    #[serde(rename = "w")]
    pub wall: i64,
    /// How much of `wall` is a correction that the sender applies to its system clock, in nanoseconds.
    #[serde(rename = "k", default)]
    pub correction: i64,
    /// The messages, [`BATCH_MESSAGES_MAX`] at most.
    #[serde(rename = "m", deserialize_with = "at_most::<_, _, BATCH_MESSAGES_MAX>")]
    pub messages: Vec<Message>,
    /// The messages about bundles: the records of one transaction, which are voted on together.
    #[serde(rename = "b", default, skip_serializing_if = "Vec::is_empty")]
    #[serde(deserialize_with = "at_most::<_, _, BATCH_MESSAGES_MAX>")]
    pub bundles: Vec<BundleMessage>,
}

impl Batch {
    /// Gives the same bytes as [`encode`], faster.
    pub fn encode(&self, estimated_bytes: usize) -> Result<Bytes, Malformed> {
        self.append_to(Vec::with_capacity(estimated_bytes))
    }

    /// Appends the encoded batch to the bytes in `encoded`.
    pub fn append_to(&self, mut encoded: Vec<u8>) -> Result<Bytes, Malformed> {
        self.pack(&mut PackedWriter(&mut encoded)).map_err(Malformed::because)?;
        Ok(encoded.into())
    }

    fn pack(&self, writer: &mut PackedWriter<'_>) -> Result<(), rmp_serde::encode::Error> {
        let Self { epoch, wall, correction, messages, bundles } = self;
        // Four fields, and a fifth if there are bundles.
        writer.fields(4 + u8::from(!bundles.is_empty()));
        writer.text("e")?.via_serde(epoch)?;
        writer.text("w")?.via_serde(wall)?;
        writer.text("k")?.via_serde(correction)?;
        writer.text("m")?.messages(messages)?;
        if bundles.is_empty() { Ok(()) } else { writer.text("b")?.via_serde(bundles) }
    }

    /// Gives the same result as [`decode`], and is faster if this release wrote the bytes.
    pub fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        Self::unpack(&mut PackedReader::new(bytes)).map_or_else(|| decode(bytes), Ok)
    }

    /// The fast path of decoding. `None` if the bytes are not laid out exactly as `pack` writes them.
    fn unpack(reader: &mut PackedReader<'_>) -> Option<Self> {
        let fields = reader.fields()?;
        let epoch = reader.field("e")?.via_serde()?;
        let wall = reader.field("w")?.via_serde()?;
        let correction = reader.field("k")?.via_serde()?;
        let messages = reader.field("m")?.messages(BATCH_MESSAGES_MAX)?;
        let bundles = match fields {
            4 => Vec::new(),
            5 => at_most::<_, _, BATCH_MESSAGES_MAX>(&mut messagepack::reader(reader.field("b")?.rest())).ok()?,
            _ => return None,
        };
        Some(Self { epoch, wall, correction, messages, bundles })
    }
}

/// One garbage collection of a shard's tombstones, on all its replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GcRound {
    #[serde(rename = "s")]
    pub shard: ShardId,
    /// The new floor: tombstones up to this ballot are collected. No round has this ballot.
    #[serde(rename = "f")]
    pub floor: Ballot,
    /// The requester's epoch: the set of replicas depends on it.
    #[serde(rename = "e")]
    pub epoch: u64,
}

/// The answer of a replica that now refuses every ballot up to a floor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refused {
    /// The floor that its shard has already.
    #[serde(rename = "f")]
    pub floor: Ballot,
    /// The disk on which the refusal is stored.
    #[serde(rename = "d")]
    pub storage_id: StorageId,
}

/// One part of an answer. The stream ends after the last part.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Answer {
    Shards(#[serde(deserialize_with = "at_most::<_, _, SHARDS_PER_ANSWER_MAX>")] Vec<(ShardId, Summary)>),
    /// A shard's digest, or the digest of no rows if there is no such shard.
    Digest(Digest),
    /// Some keys with their versions, deleted ones included.
    Pairs(#[serde(deserialize_with = "at_most::<_, _, PAIRS_PER_ANSWER_MAX>")] Vec<(Key, Ballot)>),
    /// Some rows, all of them chosen.
    Rows(#[serde(deserialize_with = "at_most::<_, _, ROWS_PER_ANSWER_MAX>")] Vec<(Key, Record)>),
    /// The joint epoch, and the slots of the old voters with which the peer has compared rows.
    Scanned(u64, BTreeSet<usize>),
    /// The replica refuses the ballots that it was asked to refuse.
    Refused(Refused),
    /// The fingerprints of the rows are the same. The shard has this GC floor.
    SamePrints(Ballot),
    /// The rows differ. Carries the shard's GC floor, and the key, version and fingerprint of some rows. A tombstone has no fingerprint.
    Prints(
        Ballot,
        #[serde(deserialize_with = "at_most::<_, _, PAIRS_PER_ANSWER_MAX>")] Vec<(Key, Ballot, Option<Fingerprint>)>,
    ),
    /// The root hash of the shards.
    Root(u64),
    /// No ballot above this was promised by the node that answers.
    Ceiling(Ballot),
    /// The node's disk, or `None` if the node is not connected.
    Disk(Option<StorageId>),
    /// The last part: nothing is missing.
    Done,
    /// The request could not be answered.
    Failed(String),
}

/// Shards in one [`Answer::Shards`].
pub const SHARDS_PER_ANSWER_MAX: usize = 1024;
/// The most keys in one [`Answer::Pairs`]. Even the longest keys then fit into one message of the transport.
pub const PAIRS_PER_ANSWER_MAX: usize = 1024;
/// The most rows in one [`Answer::Rows`]. The receiver's driver installs them in one go, and handles no votes meanwhile.
pub const ROWS_PER_ANSWER_MAX: usize = 256;
/// Bytes of values after which an [`Answer::Rows`] is sent off.
pub const ROWS_BYTES_PER_ANSWER: usize = 1 << 20;

/// Bytes that could not be read.
#[derive(Debug, thiserror::Error)]
#[error("malformed message: {0}")]
pub struct Malformed(String);

impl Malformed {
    pub fn because(error: impl std::error::Error) -> Self {
        Self(error.to_string())
    }
}

/// Encodes any message type of this file.
pub fn encode(message: &impl Serialize) -> Result<Bytes, Malformed> {
    rmp_serde::to_vec_named(message).map(Bytes::from).map_err(Malformed::because)
}

/// Appends a reading of the node's clock to an encoded hello, as a second value.
pub fn with_reading(encoded: &[u8], reading: ClockReading) -> Bytes {
    [encoded, &encode(&reading).unwrap_or_default()].concat().into()
}

/// Decodes any message type of this file. Names and keys are checked as they are read.
pub fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, Malformed> {
    messagepack::decode(bytes).map_err(Malformed::because)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::hello::Hello;
    use crate::replication::register::{Address, Body, BundleBody, LINEAGE_MAX, Lineage};

    /// The peak address space of this process in KiB, including what was only reserved. Nothing else in these tests
    /// reserves as much as a forged length would.
    fn peak_kib() -> u64 {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let peak = status.lines().find_map(|line| line.strip_prefix("VmPeak:")).unwrap();
        peak.trim().trim_end_matches(" kB").parse().unwrap()
    }

    /// Everything that a peer may say, with each of its lists, maps, texts and blobs in turn claiming four billion entries.
    #[test]
    fn claimed_lengths_take_no_memory() {
        // MessagePack headers of an array, a map, a string and a binary, each of the largest length.
        const HUGE_HEADERS: [&[u8]; 4] =
            [b"\xdd\xff\xff\xff\xff", b"\xdf\xff\xff\xff\xff", b"\xdb\xff\xff\xff\xff", b"\xc6\xff\xff\xff\xff"];
        const GIB_IN_KIB: u64 = 1 << 20;
        let key = || Key::parse("k").unwrap();
        let shard = || ShardId::parse("acme", "a").unwrap();
        let mut digest = Digest::new(Ballot::ZERO);
        let (bucket, checksums) = (7, crate::store::digest::Sum { live: 1, dead: 1 });
        digest.add(bucket, checksums);
        let record = || Record {
            ballot: Ballot(1),
            upd: Ballot(1),
            op: crate::store::update::Op::Put("v".into()),
            lineage: Lineage::default(),
        };
        let address = Address { shard: shard(), key: key() };
        let body = Body::Chosen { record: record() };
        let messages = vec![Message { address, body }];
        let valid_messages = [
            encode(&Batch { epoch: 1, wall: 1, correction: 0, messages, bundles: Vec::new() }).unwrap(),
            encode(&Answer::Shards(vec![(shard(), digest.summary())])).unwrap(),
            encode(&Answer::Digest(digest)).unwrap(),
            encode(&Answer::Pairs(vec![(key(), Ballot(1))])).unwrap(),
            encode(&Answer::Rows(vec![(key(), record())])).unwrap(),
            encode(&Answer::Failed("why".to_owned())).unwrap(),
            encode(&Answer::Prints(Ballot(1), vec![(key(), Ballot(1), Some(Fingerprint::default()))])).unwrap(),
            encode(&serde_json::json!({ "voters": ["a"], "cluster": "c", "node": "a" })).unwrap(),
        ];
        let before = peak_kib();
        let mut tried = 0;
        for valid in &valid_messages {
            // Put each header in place of each of the first 200 bytes. Decoding may fail, but must not reserve the claimed memory.
            for at in 0..valid.len().min(200) {
                for header in HUGE_HEADERS {
                    let forged = [&valid[..at], header, &valid[at + 1..]].concat();
                    let _ = Batch::decode(&forged);
                    let _ = decode::<Answer>(&forged);
                    let _ = Hello::decode(&forged);
                    tried += 1;
                }
            }
        }
        assert!(tried > 700, "{tried}");
        assert!(peak_kib() - before < GIB_IN_KIB, "{} KiB were taken", peak_kib() - before);
    }

    /// Regression: a list of five-byte items that filled a message took a hundred bytes per item in memory.
    #[test]
    fn an_answer_with_too_many_pairs_is_refused() {
        let pairs = |n: usize| encode(&Answer::Pairs(vec![(Key::parse("k").unwrap(), Ballot(1)); n])).unwrap();
        assert!(
            matches!(decode(&pairs(PAIRS_PER_ANSWER_MAX)), Ok(Answer::Pairs(read)) if read.len() == PAIRS_PER_ANSWER_MAX)
        );
        assert!(decode::<Answer>(&pairs(PAIRS_PER_ANSWER_MAX + 1)).is_err());
    }

    /// The hand-written encoder gives the same bytes as serde. What the fast decoder cannot read is still decoded, by serde.
    #[test]
    fn a_batch_has_the_bytes_of_serde_and_other_forms_are_read_too() {
        let (shard, ballot) = (ShardId::parse("", "s").unwrap(), Ballot(1 << 60));
        let address = Address { shard: shard.clone(), key: Key::parse("k").unwrap() };
        let settled = BundleMessage { shard, body: BundleBody::Settled(ballot) };
        // Each case: the number of messages, their `granted` flag, and the bundle messages. That flag says that a further ballot was
        // promised with the vote. Only nodes of 0.1.0 set it, so the fast decoder leaves such a batch to serde.
        for (count, granted, bundles) in [(0, false, vec![]), (65_536, false, vec![settled]), (1, true, vec![])] {
            let message = Message { address: address.clone(), body: Body::Accepted { ballot, granted } };
            let batch = Batch { epoch: 3, wall: ballot.0, correction: -5, messages: vec![message; count], bundles };
            let bytes = encode(&batch).unwrap();
            assert!(batch.encode(0).unwrap() == bytes);
            assert!(encode(&Batch::decode(&bytes).unwrap()).unwrap() == bytes);
            assert_eq!(Batch::unpack(&mut PackedReader::new(&bytes)).is_some(), !granted);
        }
    }

    #[test]
    fn an_oversized_batch_or_lineage_is_refused() {
        let address = Address { shard: ShardId::parse("", "s").unwrap(), key: Key::parse("k").unwrap() };
        let body = Body::Commit { ballot: Ballot(1) };
        let message = Message { address, body };
        let batch = |n: usize| {
            encode(&Batch { epoch: 1, wall: 1, correction: 0, messages: vec![message.clone(); n], bundles: Vec::new() })
                .unwrap()
        };
        assert_eq!(Batch::decode(&batch(BATCH_MESSAGES_MAX)).unwrap().messages.len(), BATCH_MESSAGES_MAX);
        assert!(Batch::decode(&batch(BATCH_MESSAGES_MAX + 1)).is_err());
        let lineage = |n: usize| rmp_serde::to_vec(&vec![Ballot(1); n]).unwrap();
        assert!(messagepack::decode::<Lineage>(&lineage(LINEAGE_MAX)).is_ok());
        assert!(messagepack::decode::<Lineage>(&lineage(LINEAGE_MAX + 1)).is_err());
    }
}
