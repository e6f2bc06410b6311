//! A client of the Redis protocol, connected to its node in memory.

use bytes::BytesMut;
use outrigger::api::RespInMemory;
use redis_protocol::resp2::decode::decode_bytes_mut;
use redis_protocol::resp2::types::BytesFrame;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

const BUFFER_BYTES: usize = 4 * 1024;
/// The errors after which nothing was written (docs/guide/promises.md).
const REFUSALS: [&str; 4] = ["NOQUORUM", "BUSY", "DISKFULL", "REJECTED"];

/// What a command came to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Said {
    /// The strings and numbers of the reply, as text; none for a nil.
    Words(Vec<String>),
    Refused(String),
    Unknown(String),
}

pub(crate) struct Redis {
    stream: DuplexStream,
    input: BytesMut,
    /// The word that stands for a nil, if it is not to be left out.
    pub(crate) nil: Option<String>,
}

impl Redis {
    pub(crate) fn connect(node: RespInMemory) -> Self {
        Self::connect_with_buffer(node, BUFFER_BYTES)
    }

    pub(crate) fn connect_with_buffer(node: RespInMemory, bytes: usize) -> Self {
        let (stream, theirs) = tokio::io::duplex(bytes);
        tokio::spawn(node.serve(theirs));
        Self { stream, input: BytesMut::new(), nil: None }
    }

    /// From now on it reads its node's own copy.
    pub(crate) async fn read_locally(&mut self) {
        assert_eq!(self.ask("AUTH default~local any").await, Said::Words(vec!["OK".to_owned()]));
    }

    /// Sends one line of words, and waits for the reply.
    pub(crate) async fn ask(&mut self, command: &str) -> Said {
        self.send(command).await;
        self.hear(command).await
    }

    pub(crate) async fn send(&mut self, command: &str) {
        self.stream.write_all(format!("{command}\r\n").as_bytes()).await.expect("the node reads");
    }

    /// The next reply or message.
    pub(crate) async fn hear(&mut self, command: &str) -> Said {
        self.hear_unless_closed(command).await.expect("the node hung up")
    }

    /// A node that is cut off hangs up on subscribers and publishers.
    pub(crate) async fn hear_unless_closed(&mut self, command: &str) -> Option<Said> {
        loop {
            match decode_bytes_mut(&mut self.input).expect("RESP") {
                Some((BytesFrame::Error(why), ..)) => return Some(failure(command, &why)),
                Some((reply, ..)) => return Some(Said::Words(words(&reply, self.nil.as_deref()))),
                None if self.stream.read_buf(&mut self.input).await.expect("a reply") > 0 => {}
                // A node that leaves closes on blocked clients. They end with its process.
                None if blocks(command) => std::future::pending().await,
                None => return None,
            }
        }
    }
}

fn blocks(command: &str) -> bool {
    command.split(' ').any(|word| ["BLPOP", "BLMOVE", "BLOCK"].contains(&word))
}

fn failure(command: &str, why: &str) -> Said {
    let kind = why.split(' ').next().unwrap_or_default();
    assert!(kind != "WRONGTYPE", "a key has lost its type: {command:.60}: {why}");
    assert!(!why.contains("page of this collection is lost"), "{command:.60}: {why}");
    if REFUSALS.contains(&kind) { Said::Refused(why.to_owned()) } else { Said::Unknown(why.to_owned()) }
}

fn words(reply: &BytesFrame, nil: Option<&str>) -> Vec<String> {
    match reply {
        BytesFrame::SimpleString(text) | BytesFrame::BulkString(text) => vec![String::from_utf8_lossy(text).into()],
        BytesFrame::Integer(number) => vec![number.to_string()],
        BytesFrame::Array(replies) => replies.iter().flat_map(|reply| words(reply, nil)).collect(),
        BytesFrame::Null => nil.into_iter().map(str::to_owned).collect(),
        BytesFrame::Error(why) => panic!("an error within a reply: {why}"),
    }
}
