//! A voter's end of an origin's stream. It tells the origin when this voter leads, and carries requests and answers meanwhile.

use std::convert::Infallible;
use std::io;

use tokio::sync::{mpsc, watch};

use crate::request::{Answer, Attachments, LeadershipId, Notice, OriginId, Progress, Request, Requests};
use crate::stream::{Reader, Writer};

/// A message takes no further answer once it has this many bytes.
const MESSAGE_BYTES_MAX: usize = 1024 * 1024;

type Answers = (LeadershipId, Vec<(u64, Answer)>);

/// The way to a leadership that goes on.
#[derive(Clone)]
pub(crate) struct Inbox {
    pub(super) leadership: LeadershipId,
    pub(super) sender: mpsc::Sender<Input>,
}

pub(super) struct Input {
    pub(super) origin: OriginId,
    pub(super) progress: Progress,
    pub(super) requests: Vec<Request>,
    pub(super) answers: AnswerSender,
}

/// The origin's unconfirmed answers bound what waits in it.
#[derive(Clone)]
pub(super) struct AnswerSender(mpsc::UnboundedSender<Answers>);

impl AnswerSender {
    /// An origin whose stream has broken asks again.
    pub(super) fn send(&self, leadership: LeadershipId, mut answers: Vec<(u64, Answer)>) {
        while !answers.is_empty() {
            let mut bytes = 0;
            let is_full = |(_, answer): &(u64, Answer)| {
                bytes += answer.bytes();
                bytes >= MESSAGE_BYTES_MAX
            };
            let rest = answers.iter().position(is_full).map(|last| answers.split_off(last + 1)).unwrap_or_default();
            let _ = self.0.send((leadership, std::mem::replace(&mut answers, rest)));
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.0.is_closed()
    }
}

/// Ends when the stream does.
pub(crate) async fn serve_origin(
    origin: OriginId,
    (writer, reader): (Writer, Reader),
    current: watch::Receiver<Option<Inbox>>,
) -> io::Result<()> {
    let (sender, answers) = mpsc::unbounded_channel();
    tokio::select! {
        biased;
        Err(error) = write_notices(writer, answers, current.clone()) => Err(error),
        Err(error) = read_requests(origin, reader, AnswerSender(sender), current) => Err(error),
    }
}

async fn read_requests(
    origin: OriginId,
    mut reader: Reader,
    answers: AnswerSender,
    current: watch::Receiver<Option<Inbox>>,
) -> io::Result<Infallible> {
    let mut attachments = Attachments::default();
    loop {
        let Requests(progress, requests) = reader.next().await?;
        let requests = requests.into_iter().map(|request| attachments.unpack(request)).collect::<Option<_>>();
        let requests = requests.ok_or(io::ErrorKind::InvalidData)?;
        let inbox = current.borrow().clone().filter(|inbox| inbox.leadership == progress.leadership);
        if let Some(inbox) = inbox {
            // If that leadership ends first, the origin hears of the next.
            let _ = inbox.sender.send(Input { origin, progress, requests, answers: answers.clone() }).await;
        }
    }
}

async fn write_notices(
    mut writer: Writer,
    mut answers: mpsc::UnboundedReceiver<Answers>,
    mut current: watch::Receiver<Option<Inbox>>,
) -> io::Result<Infallible> {
    current.mark_changed();
    loop {
        let notice = tokio::select! {
            biased;
            Some((leadership, answers)) = answers.recv() => Notice::Answers(leadership, answers),
            changed = current.changed() => {
                changed.map_err(io::Error::other)?;
                Notice::Leads(current.borrow_and_update().as_ref().map(|inbox| inbox.leadership))
            }
        };
        writer.send(&notice).await?;
    }
}
