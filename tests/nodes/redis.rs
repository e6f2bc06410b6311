//! A small client of the Redis protocol.

use std::path::Path;

use bytes::BytesMut;
use redis_protocol::resp2::decode::decode_bytes_mut;
use redis_protocol::resp2::types::BytesFrame;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

pub(super) struct Redis(pub(super) UnixStream, BytesMut);

impl Redis {
    pub(super) async fn at(socket: &Path) -> Self {
        Self(UnixStream::connect(socket).await.unwrap(), BytesMut::new())
    }

    /// Sends commands that are parted by `; `. Returns the words of the last reply. An error begins with a minus.
    pub(super) async fn ask(&mut self, commands: &str) -> Vec<String> {
        self.0.write_all(format!("{}\r\n", commands.replace("; ", "\r\n")).as_bytes()).await.unwrap();
        let mut last = Vec::new();
        for _ in commands.split("; ") {
            last = self.reply().await;
        }
        last
    }

    pub(super) async fn reply(&mut self) -> Vec<String> {
        loop {
            match decode_bytes_mut(&mut self.1).unwrap() {
                Some((reply, ..)) => return words(&reply),
                None => assert!(self.0.read_buf(&mut self.1).await.unwrap() > 0, "the node hung up"),
            }
        }
    }

    /// Sends the commands as one pipeline. None may fail.
    pub(super) async fn all(&mut self, commands: impl Iterator<Item = String>) {
        let lines: Vec<_> = commands.map(|command| command + "\r\n").collect();
        self.0.write_all(lines.concat().as_bytes()).await.unwrap();
        for line in &lines {
            let reply = self.reply().await;
            assert!(!reply.first().is_some_and(|word| word.starts_with('-')), "{line:.60}: {reply:?}");
        }
    }

    pub(super) async fn number(&mut self, commands: &str) -> usize {
        let reply = self.ask(commands).await;
        reply.last().and_then(|word| word.parse().ok()).unwrap_or_else(|| panic!("{commands}: {reply:?}"))
    }
}

fn words(reply: &BytesFrame) -> Vec<String> {
    match reply {
        BytesFrame::SimpleString(text) | BytesFrame::BulkString(text) => vec![String::from_utf8_lossy(text).into()],
        BytesFrame::Integer(number) => vec![number.to_string()],
        BytesFrame::Array(replies) => replies.iter().flat_map(words).collect(),
        BytesFrame::Null => Vec::new(),
        BytesFrame::Error(why) => vec![format!("-{why}")],
    }
}

/// Has the node write all rows of the default shard into its file.
pub(super) fn checkpoint(node: &crate::common::Node) {
    let request = "POST /v1/shards/_/default/checkpoint HTTP/1.1\r\nhost: n\r\nconnection: close\r\n\r\n";
    let answer = crate::operator::raw(node, request);
    assert!(answer.starts_with("HTTP/1.1 204"), "{answer}");
}
