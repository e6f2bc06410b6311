//! A voter's end of an origin's stream. It tells the origin when this voter leads, and carries requests and answers meanwhile.

use std::convert::Infallible;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::{mpsc, watch};

use crate::request::{Answer, Attachments, LeadershipId, Notice, OriginId, Request, Requests};
use crate::stream::{Reader, Writer};

type Answers = (LeadershipId, Vec<(u64, Answer)>);

/// The way to a leadership that goes on.
#[derive(Clone)]
pub(crate) struct Inbox {
    pub(super) leadership: LeadershipId,
    pub(super) sender: mpsc::Sender<Input>,
}

pub(super) struct Input {
    pub(super) origin: OriginId,
    pub(super) confirmed: u64,
    pub(super) requests: Vec<Request>,
    pub(super) answers: AnswerSender,
}

#[derive(Clone)]
pub(super) struct AnswerSender {
    /// A later stream has a higher number.
    pub(super) stream: u64,
    /// The origin's unanswered requests bound what waits here.
    pub(super) sender: mpsc::UnboundedSender<Answers>,
}

/// Ends when the stream does.
pub(crate) async fn serve_origin(
    origin: OriginId,
    (writer, reader): (Writer, Reader),
    current: watch::Receiver<Option<Inbox>>,
) -> io::Result<()> {
    static STREAMS: AtomicU64 = AtomicU64::new(0);
    let (sender, answers) = mpsc::unbounded_channel();
    let sender = AnswerSender { stream: STREAMS.fetch_add(1, Ordering::Relaxed), sender };
    tokio::select! {
        biased;
        Err(error) = write_notices(writer, answers, current.clone()) => Err(error),
        Err(error) = read_requests(origin, reader, sender, current) => Err(error),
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
        let Requests { leadership, confirmed, requests } = reader.next().await?;
        let requests = requests.into_iter().map(|request| attachments.unpack(request)).collect::<Option<_>>();
        let requests = requests.ok_or(io::ErrorKind::InvalidData)?;
        let inbox = current.borrow().clone().filter(|inbox| inbox.leadership == leadership);
        if let Some(inbox) = inbox {
            // If that leadership ends first, the origin hears of the next.
            let _ = inbox.sender.send(Input { origin, confirmed, requests, answers: answers.clone() }).await;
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
