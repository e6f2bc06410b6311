//! The client's side of RESP2, the Redis protocol: writes pipelines of commands, and reads replies of a bounded size.
//!
//! A *frame* here is one RESP value, not a frame of the store. The *words* of a command are its name and its arguments.

use std::io::{self, Write as _};

use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader, ReadHalf, WriteHalf,
};

const BUFFER_BYTES: usize = 64 * 1024;
const LINE_BYTES_MAX: u64 = 64 * 1024;
/// How deeply the arrays of a reply may be nested.
const DEPTH_MAX: usize = 8;
/// The limit on the frames in all replies to one pipeline.
const FRAMES_MAX: usize = 8 * 1024 * 1024;
/// A string up to this length is always kept, so that cursors and names survive when another string has used up the memory budget.
const SHORT_BYTES_MAX: usize = 32;

/// A connection of any kind: Unix socket, TCP or TLS.
pub(super) trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Duplex for T {}

/// Commands that are sent together.
#[derive(Default)]
pub(super) struct Pipeline {
    bytes: Vec<u8>,
    /// The offset in `bytes` at which each command ends.
    ends: Vec<usize>,
}

impl Pipeline {
    pub(super) fn of(words: &[&[u8]]) -> Self {
        let mut pipeline = Self::default();
        pipeline.push(words);
        pipeline
    }

    pub(super) fn push(&mut self, words: &[&[u8]]) {
        // Writing into memory cannot fail.
        let _ = write!(self.bytes, "*{}\r\n", words.len());
        for word in words {
            let _ = write!(self.bytes, "${}\r\n", word.len());
            self.bytes.extend_from_slice(word);
            self.bytes.extend_from_slice(b"\r\n");
        }
        self.ends.push(self.bytes.len());
    }

    pub(super) fn len(&self) -> usize {
        self.ends.len()
    }

    /// The commands at these indexes.
    pub(super) fn select(&self, indexes: &[usize]) -> Self {
        let mut only = Self::default();
        for &place in indexes {
            let start = place.checked_sub(1).and_then(|before| self.ends.get(before)).copied().unwrap_or(0);
            let command = self.ends.get(place).and_then(|end| self.bytes.get(start..*end));
            only.bytes.extend_from_slice(command.unwrap_or_default());
            only.ends.push(only.bytes.len());
        }
        only
    }
}

/// A number as an argument.
pub(super) fn decimal_arg(number: &impl ToString) -> Vec<u8> {
    number.to_string().into_bytes()
}

/// One reply, or an element of an array reply.
#[derive(Debug, PartialEq, Eq, Default)]
pub(super) enum Frame {
    #[default]
    Nil,
    /// A simple or a bulk string.
    Text(Vec<u8>),
    /// A string of this many bytes that did not fit in the memory budget.
    Dropped(usize),
    Integer(i64),
    Error(String),
    Array(Vec<Frame>),
}

impl Frame {
    pub(super) fn text(&self) -> Option<&[u8]> {
        if let Self::Text(text) = self { Some(text) } else { None }
    }

    pub(super) fn into_text(self) -> Option<Vec<u8>> {
        if let Self::Text(text) = self { Some(text) } else { None }
    }

    pub(super) fn error(&self) -> Option<&str> {
        if let Self::Error(line) = self { Some(line) } else { None }
    }

    /// An integer, or a number in a string.
    pub(super) fn number<T: std::str::FromStr + TryFrom<i64>>(&self) -> Option<T> {
        match self {
            Self::Integer(number) => T::try_from(*number).ok(),
            other => str::from_utf8(other.text()?).ok()?.parse().ok(),
        }
    }

    pub(super) fn items(&self) -> &[Self] {
        if let Self::Array(items) = self { items } else { &[] }
    }

    pub(super) fn into_items(self) -> Option<Vec<Self>> {
        if let Self::Array(items) = self { Some(items) } else { None }
    }

    /// Looks a name up in an array of alternating names and values.
    pub(super) fn field(&self, name: &str) -> Option<&Self> {
        let mut pairs = self.items().as_chunks().0.iter();
        pairs.find_map(|[found, value]| (found.text() == Some(name.as_bytes())).then_some(value))
    }

    /// The answer of `TIME`, in Unix milliseconds.
    pub(super) fn millis(&self) -> Option<i64> {
        let [seconds, micros] = self.items() else { return None };
        Some(seconds.number::<i64>()?.saturating_mul(1000).saturating_add(micros.number::<i64>()? / 1000))
    }

    /// The length of the longest string in it that was dropped.
    pub(super) fn dropped(&self) -> Option<usize> {
        if let Self::Dropped(bytes) = self { Some(*bytes) } else { self.items().iter().filter_map(Self::dropped).max() }
    }
}

/// A connection to a RESP server, split so that replies can be read while commands are written.
pub(super) struct RespConnection {
    pub(super) replies: FrameReader,
    pub(super) commands: PipelineWriter,
}

impl RespConnection {
    pub(super) fn new(stream: Box<dyn Duplex>) -> Self {
        let (reader, writer) = tokio::io::split(stream);
        let reader = BufReader::with_capacity(BUFFER_BYTES, reader);
        Self { replies: FrameReader { reader, line: Vec::new() }, commands: PipelineWriter(writer) }
    }

    /// Sends the pipeline, and returns one reply for each command. `bytes_max` is the memory budget for their strings. It reads while it
    /// writes, so that neither side blocks on a full buffer.
    pub(super) async fn exchange(&mut self, pipeline: &Pipeline, bytes_max: usize) -> io::Result<Vec<Frame>> {
        let both = tokio::try_join!(self.commands.send(pipeline), self.replies.read(pipeline.len(), bytes_max));
        both.map(|((), frames)| frames)
    }
}

pub(super) struct PipelineWriter(WriteHalf<Box<dyn Duplex>>);

impl PipelineWriter {
    pub(super) async fn send(&mut self, pipeline: &Pipeline) -> io::Result<()> {
        self.0.write_all(&pipeline.bytes).await?;
        self.0.flush().await
    }
}

pub(super) struct FrameReader {
    reader: BufReader<ReadHalf<Box<dyn Duplex>>>,
    line: Vec<u8>,
}

impl FrameReader {
    /// Reads `count` replies. Strings that would take more than `bytes_max` together are dropped.
    pub(super) async fn read(&mut self, count: usize, mut bytes_max: usize) -> io::Result<Vec<Frame>> {
        // `items` is the array being filled, and `wanted` its final length. `outer` is the stack of the unfinished arrays around it, each
        // with its own final length. The outermost is the list of replies.
        let (mut outer, mut items, mut wanted) = (Vec::new(), Vec::with_capacity(count), count);
        for _ in 0..FRAMES_MAX {
            while items.len() == wanted {
                let Some((around, length)) = outer.pop() else { return Ok(items) };
                let array = std::mem::replace(&mut items, around);
                items.push(Frame::Array(array));
                wanted = length;
            }
            let (kind, rest) = self.next_line().await?;
            let number = str::from_utf8(rest).ok().and_then(|text| text.parse::<i64>().ok());
            let frame = match (kind, number, number.and_then(|number| usize::try_from(number).ok())) {
                (b'+', ..) => Frame::Text(rest.to_vec()),
                (b'-', ..) => Frame::Error(String::from_utf8_lossy(rest).into_owned()),
                (b':', Some(number), _) => Frame::Integer(number),
                (b'$' | b'*', Some(-1), _) => Frame::Nil,
                (b'$', _, Some(length)) => self.bulk(length, &mut bytes_max).await?,
                (b'*', _, Some(length)) if outer.len() < DEPTH_MAX => {
                    outer.push((std::mem::take(&mut items), std::mem::replace(&mut wanted, length)));
                    continue;
                }
                _ => return Err(not_resp()),
            };
            items.push(frame);
        }
        Err(io::Error::new(io::ErrorKind::InvalidData, format!("a reply has more than {FRAMES_MAX} elements")))
    }

    /// Reads one line, and returns its RESP type byte and the rest without the line ending.
    async fn next_line(&mut self) -> io::Result<(u8, &[u8])> {
        self.line.clear();
        (&mut self.reader).take(LINE_BYTES_MAX).read_until(b'\n', &mut self.line).await?;
        match &*self.line {
            [kind, rest @ .., b'\r', b'\n'] => Ok((*kind, rest)),
            [.., b'\n'] => Err(not_resp()),
            line if line.len() as u64 == LINE_BYTES_MAX => Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("a line of its reply has more than {LINE_BYTES_MAX} bytes"),
            )),
            _ => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "it closed the connection")),
        }
    }

    /// Reads a bulk string, and deducts it from the memory budget `budget`. Skips it if it does not fit.
    async fn bulk(&mut self, length: usize, budget: &mut usize) -> io::Result<Frame> {
        let frame = if length <= SHORT_BYTES_MAX.max(*budget) {
            *budget = budget.saturating_sub(length);
            let mut bytes = vec![0; length];
            self.reader.read_exact(&mut bytes).await?;
            Frame::Text(bytes)
        } else {
            tokio::io::copy_buf(&mut (&mut self.reader).take(length as u64), &mut tokio::io::sink()).await?;
            Frame::Dropped(length)
        };
        if self.reader.read_u16().await?.to_be_bytes() == *b"\r\n" { Ok(frame) } else { Err(not_resp()) }
    }
}

fn not_resp() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "it does not answer in the Redis protocol")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_reply_is_read_only_if_it_is_whole() {
        let read = async |text: &str| {
            let stream = std::io::Cursor::new(text.as_bytes().to_vec());
            RespConnection::new(Box::new(stream)).replies.read(1, 0).await.ok()
        };
        for (text, expected) in [
            ("+OK\r\n", Frame::Text(b"OK".into())),
            ("-BUSY later\r\n", Frame::Error("BUSY later".to_owned())),
            ("$-1\r\n", Frame::Nil),
            ("$4\r\na\r\nb\r\n", Frame::Text(b"a\r\nb".into())),
            (&format!("$40\r\n{:40}\r\n", ""), Frame::Dropped(40)),
        ] {
            for cut in 0..text.len() {
                assert_eq!(read(&text[..cut]).await, None, "{text:?} cut at {cut}");
            }
            assert_eq!(read(text).await, Some(vec![expected]));
        }
        for bad in ["\r\n", "$x\r\n", "$99999999999\r\n"] {
            assert_eq!(read(bad).await, None);
        }
    }

    #[tokio::test]
    async fn an_overlong_line_is_not_reported_as_a_closed_connection() {
        let line = vec![b'+'; usize::try_from(LINE_BYTES_MAX).unwrap() + 1];
        let (client, mut server) = tokio::io::duplex(line.len());
        server.write_all(&line).await.unwrap();
        let error = RespConnection::new(Box::new(client)).replies.next_line().await.unwrap_err();
        assert!(error.to_string().contains("has more than"), "{error}");
    }
}
