//! A voter's end of an origin's streams. It tells the origin when this voter leads, and carries requests, answers and changes meanwhile.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::OptionFuture;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::{mpsc, watch};

use super::Queries;
use super::deliveries::PingNumber;
use super::leases::Leases;
use super::tail::{LastApplied, Tail};
use crate::raft::{Group, Term};
use crate::request::{Answer, Answers, Attachments, FromOrigin, LeadershipId, Notice, OriginId, Progress, Request};
use crate::stream::{Reader, Writer};
use crate::subscription::SubscriptionUpdate;

/// A message takes no further answer once it has this many bytes.
const MESSAGE_BYTES_MAX: usize = 1024 * 1024;

/// What the writer of a stream has to do, in order.
enum Output {
    /// They follow the changes up to this index.
    Answers(LeadershipId, u64, Vec<(u64, Answer)>),
    Ping(LeadershipId, PingNumber),
    /// The tail is for the case that the subscription begins with this.
    Subscribe(SubscriptionUpdate, Box<Tail>),
}

/// The way to a leadership that goes on.
pub(crate) struct Inbox {
    pub(super) leadership: LeadershipId,
    pub(super) sender: mpsc::Sender<Input>,
    pub(super) applied: watch::Receiver<LastApplied>,
    pub(super) term: Term,
    pub(super) queries: Queries,
    pub(super) leases: Arc<Leases>,
}

pub(super) struct Input {
    pub(super) origin: OriginId,
    pub(super) progress: Progress,
    pub(super) requests: Vec<Request>,
    pub(super) answers: AnswerSender,
}

/// The origin's unconfirmed answers bound what waits in it.
#[derive(Clone)]
pub(super) struct AnswerSender(mpsc::UnboundedSender<Output>);

impl AnswerSender {
    /// An origin whose stream has broken asks again.
    pub(super) fn send(&self, leadership: LeadershipId, applied: u64, mut answers: Vec<(u64, Answer)>) {
        while !answers.is_empty() {
            let mut bytes = 0;
            let is_full = |(_, answer): &(u64, Answer)| {
                bytes += answer.bytes();
                bytes >= MESSAGE_BYTES_MAX
            };
            let rest = answers.iter().position(is_full).map(|last| answers.split_off(last + 1)).unwrap_or_default();
            let _ = self.0.send(Output::Answers(leadership, applied, std::mem::replace(&mut answers, rest)));
        }
    }

    pub(super) fn ping(&self, leadership: LeadershipId, ping: PingNumber) {
        let _ = self.0.send(Output::Ping(leadership, ping));
    }

    pub(super) fn is_closed(&self) -> bool {
        self.0.is_closed()
    }
}

/// Ends the stream without a message unless a majority confirms that this voter leads, and early if it stops leading.
pub(crate) async fn serve_query(
    query: Bytes,
    mut writer: Writer,
    mut current: watch::Receiver<Option<Arc<Inbox>>>,
) -> io::Result<()> {
    let (inbox, needs_quorum) = (current.borrow_and_update().clone().ok_or(io::ErrorKind::NotConnected)?, true);
    inbox.term.confirm(needs_quorum).await.map_err(|deposed| io::Error::other(deposed.0))?;
    let (mut parts, leases) = ((inbox.queries)(query), Arc::clone(&inbox.leases));
    drop(inbox);
    while let Some(part) = parts.next().await {
        leases.wait_until_released(leases.last()).await;
        // The part may show a write of the next leadership, whose recalls this one does not know.
        if current.has_changed().unwrap_or(true) {
            break;
        }
        writer.send_bytes(part).await?;
    }
    Ok(())
}

/// Ends the stream unless this voter leads, and when it stops leading.
pub(crate) async fn serve_holder(
    stream: (Writer, Reader),
    mut current: watch::Receiver<Option<Arc<Inbox>>>,
) -> io::Result<()> {
    let leases = current.borrow_and_update().as_ref().map(|inbox| Arc::clone(&inbox.leases));
    leases.ok_or(io::ErrorKind::NotConnected)?.serve(stream, current.changed().map(drop)).await;
    Ok(())
}

/// Ends when the stream does. An origin on a voter has a disk.
pub(crate) async fn serve_origin(
    (origin, disk_id): (OriginId, Option<u64>),
    (writer, reader): (Writer, Reader),
    group: &Group,
    current: watch::Receiver<Option<Arc<Inbox>>>,
) -> io::Result<()> {
    // Both run on one task, so the writer takes a subscription's update before any entry that is applied after it.
    let (sender, outputs) = mpsc::unbounded_channel();
    let notices = NoticeWriter { writer, group, disk_id, tail: None };
    tokio::select! {
        biased;
        Err(error) = notices.run(outputs, current.clone()) => Err(error),
        Err(error) = read_requests((origin, disk_id), reader, AnswerSender(sender), group, current) => Err(error),
    }
}

async fn read_requests(
    (origin, disk_id): (OriginId, Option<u64>),
    mut reader: Reader,
    answers: AnswerSender,
    group: &Group,
    current: watch::Receiver<Option<Arc<Inbox>>>,
) -> io::Result<Infallible> {
    let mut attachments = Attachments::default();
    loop {
        // A new stream counts too, since its node may be a voter that has to catch up.
        group.on_need();
        let FromOrigin::Requests(mut progress, requests) = reader.next().await? else { continue };
        let requests = requests.into_iter().map(|request| attachments.unpack(request)).collect::<Option<_>>();
        let requests = requests.ok_or(io::ErrorKind::InvalidData)?;
        let inbox = current.borrow().clone().filter(|inbox| inbox.leadership == progress.leadership);
        let Some(inbox) = inbox else { continue };
        disk_id.into_iter().for_each(|disk_id| group.hurry(disk_id));
        if let Some(update) = progress.subscription.take() {
            let tail =
                Tail::new(inbox.leadership, inbox.applied.clone(), Arc::clone(&inbox.leases), (group, update.after));
            let _ = answers.0.send(Output::Subscribe(update, Box::new(tail)));
        }
        // If that leadership ends first, the origin hears of the next.
        let _ = inbox.sender.send(Input { origin, progress, requests, answers: answers.clone() }).await;
    }
}

struct NoticeWriter<'a> {
    writer: Writer,
    group: &'a Group,
    disk_id: Option<u64>,
    /// While the origin has a subscription.
    tail: Option<Box<Tail>>,
}

impl NoticeWriter<'_> {
    async fn run(
        mut self,
        mut outputs: mpsc::UnboundedReceiver<Output>,
        mut current: watch::Receiver<Option<Arc<Inbox>>>,
    ) -> io::Result<Infallible> {
        current.mark_changed();
        loop {
            tokio::select! {
                biased;
                Some(output) = outputs.recv() => match output {
                    Output::Answers(leadership, applied, answers) => self.send(leadership, applied, answers).await?,
                    Output::Ping(leadership, ping) => self.writer.send(&Notice::Ping(leadership, ping)).await?,
                    Output::Subscribe(update, new) => {
                        let mut tail = self.tail.take_if(|tail| tail.leadership == new.leadership).unwrap_or(new);
                        tail.filter.update(update);
                        self.tail = Some(tail).filter(|tail| !tail.filter.is_empty());
                    }
                },
                changed = current.changed() => {
                    changed.map_err(io::Error::other)?;
                    let leadership = current.borrow_and_update().as_ref().map(|inbox| inbox.leadership);
                    self.writer.send(&Notice::Leads(leadership)).await?;
                }
                Some(Ok(())) = OptionFuture::from(self.tail.as_mut().map(|tail| tail.applied.changed())) => {
                    let Some(tail) = &self.tail else { continue };
                    let (leadership, applied) = (tail.leadership, tail.applied.borrow().0);
                    self.send(leadership, applied, Vec::new()).await?;
                }
            }
        }
    }

    /// Sends the changes up to the index `applied`, and the answers with the last of them.
    async fn send(&mut self, leadership: LeadershipId, applied: u64, answers: Vec<(u64, Answer)>) -> io::Result<()> {
        while let Some(tail) = self.tail.as_mut().filter(|tail| tail.leadership == leadership) {
            let committed = tail.read(self.group, applied)?;
            tail.leases.wait_until_released(tail.leases.awaited_by(&committed.changes)).await;
            let upto = committed.upto.index;
            if upto < applied {
                self.write(Answers { leadership, applied: upto, committed: Some(committed), answers: Vec::new() })
                    .await?;
            } else if committed.is_due || !answers.is_empty() {
                return self.write(Answers { leadership, applied: upto, committed: Some(committed), answers }).await;
            } else {
                return Ok(());
            }
        }
        self.write(Answers { leadership, applied, committed: None, answers }).await
    }

    async fn write(&mut self, answers: Answers) -> io::Result<()> {
        self.disk_id.into_iter().for_each(|disk_id| self.group.hurry(disk_id));
        self.writer.send(&Notice::Answers(answers, self.group.applied_version())).await
    }
}
