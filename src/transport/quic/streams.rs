//! Streams of messages in both directions, for the Raft log. One begins like a call, with a request that no call has.

use std::io;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::StreamExt;
use outrigger_log::{GroupId, MessageSender, Stream};
use quinn::SendStream;

use super::link::{Messages, QuicLink};
use crate::transport::wire::length_prefix;

/// No MessagePack begins with this byte. The number of the stream's group follows it.
const OPENING: u8 = 0xc1;
/// Room for the largest transaction, with a reply that has its rows before and after.
const STREAM_MESSAGE_BYTES_MAX: usize = 256 * 1024 * 1024;

struct QuicSender(SendStream);

#[async_trait]
impl MessageSender for QuicSender {
    async fn send(&mut self, message: Bytes) -> io::Result<()> {
        let mut chunks = [Bytes::copy_from_slice(&length_prefix(&message)), message];
        Ok(self.0.write_all_chunks(&mut chunks).await?)
    }
}

pub(super) async fn open(link: &QuicLink, group: GroupId) -> io::Result<Stream> {
    let (send, recv) = link.connection.open_bi().await?;
    let mut stream = of(send, Messages::new(recv, STREAM_MESSAGE_BYTES_MAX));
    stream.sender.send(Bytes::copy_from_slice(&[OPENING, group.number()])).await?;
    Ok(stream)
}

/// `None` if the request is that of a call.
pub(super) fn group_of(request: &[u8]) -> Option<GroupId> {
    if let [OPENING, number] = *request { number.try_into().ok() } else { None }
}

pub(super) fn of(send: SendStream, mut messages: Messages) -> Stream {
    messages.set_bytes_max(STREAM_MESSAGE_BYTES_MAX);
    let next = async |mut messages: Messages| Some((messages.next().await.ok()??, messages));
    Stream { sender: Box::new(QuicSender(send)), receiver: futures_util::stream::unfold(messages, next).fuse().boxed() }
}
