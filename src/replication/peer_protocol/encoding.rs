//! The bytes of batches and calls.
//!
//! - A batch is two MessagePack values. The first is the list of the messages that are not about one key. The second is a `wire::Batch`
//!   without bundles: the header, and the messages about one key. Those are by far the most, and its encoder is written by hand.
//! - A call's request is the byte `MARKER`, and then the message. What follows is its *payload*, which only `api/` reads.

use bytes::{Buf, Bytes};
use serde::Deserialize;

use super::{BatchHeader, PeerBatch, PeerMessage};
use crate::messagepack::{self, at_most};
use crate::replication::register::{PackedReader, PackedWriter};
use crate::replication::wire::{BATCH_MESSAGES_MAX, Batch, Malformed};

/// No MessagePack value begins with this byte.
const MARKER: u8 = 0xc1;
/// The encoded beginnings of the messages that every transaction sends. They too are written and read by hand.
const BUNDLE: &[u8] = b"\x81\xa6Bundle";
const CONDITIONAL_ACCEPT: &[u8] = b"\x81\xb1ConditionalAccept";

#[derive(Debug, thiserror::Error)]
#[error("the request does not begin with its marker")]
struct NoMarker;

#[derive(Deserialize)]
#[serde(transparent)]
struct OtherMessages(#[serde(deserialize_with = "at_most::<_, _, BATCH_MESSAGES_MAX>")] Vec<PeerMessage>);

fn write_others(writer: &mut PackedWriter<'_>, others: &[PeerMessage]) -> Result<(), rmp_serde::encode::Error> {
    writer.list(others.len())?;
    others.iter().try_for_each(|message| match message {
        PeerMessage::Bundle(message) => writer.put(BUNDLE).bundle_message(message).map(drop),
        PeerMessage::ConditionalAccept(bundle) => writer.put(CONDITIONAL_ACCEPT).bundle(bundle).map(drop),
        _ => writer.via_serde(message),
    })
}

/// Leaves `bytes` at what follows the list.
fn read_others(bytes: &mut &[u8]) -> Result<Vec<PeerMessage>, Malformed> {
    let mut reader = PackedReader::new(bytes);
    let others = reader.list_of(BATCH_MESSAGES_MAX, |reader| {
        if reader.skip(BUNDLE).is_some() {
            reader.bundle_message().map(PeerMessage::Bundle)
        } else if reader.skip(CONDITIONAL_ACCEPT).is_some() {
            reader.bundle().map(PeerMessage::ConditionalAccept)
        } else {
            reader.via_serde()
        }
    });
    let Some(others) = others else {
        // A later release may have added a field.
        return Ok(messagepack::decode_next::<OtherMessages>(bytes).map_err(Malformed::because)?.0);
    };
    *bytes = reader.rest();
    Ok(others)
}

impl PeerBatch {
    /// Appends the batch to `encoded`. The batch stays as it is.
    pub(in crate::replication) fn encode(&mut self, mut encoded: Vec<u8>) -> Result<Bytes, Malformed> {
        write_others(&mut PackedWriter(&mut encoded), &self.others).map_err(Malformed::because)?;
        let BatchHeader { epoch, wall, correction } = self.header;
        // `Batch` has to own the messages, so they are lent to it.
        let batch =
            Batch { epoch, wall, correction, messages: std::mem::take(&mut self.messages), bundles: Vec::new() };
        let encoded = batch.append_to(encoded);
        self.messages = batch.messages;
        encoded
    }

    pub(in crate::replication) fn decode(mut bytes: &[u8]) -> Result<Self, Malformed> {
        let others = read_others(&mut bytes)?;
        let Batch { epoch, wall, correction, messages, .. } = Batch::decode(bytes)?;
        Ok(Self { header: BatchHeader { epoch, wall, correction }, messages, others })
    }
}

impl PeerMessage {
    pub(in crate::replication) fn encode_call(&self) -> Result<Vec<u8>, Malformed> {
        let mut encoded = vec![MARKER];
        rmp_serde::encode::write_named(&mut encoded, self).map_err(Malformed::because)?;
        Ok(encoded)
    }

    /// Reads a request, and leaves its payload in `request`.
    pub(in crate::replication) fn decode_call(request: &mut Bytes) -> Result<Self, Malformed> {
        let mut rest = request.strip_prefix(&[MARKER]).ok_or_else(|| Malformed::because(NoMarker))?;
        let message = messagepack::decode_next(&mut rest).map_err(Malformed::because)?;
        request.advance(request.len() - rest.len());
        Ok(message)
    }
}
