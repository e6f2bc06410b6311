//! The origin: the part of every node that gets its clients' commands to the leader.
//!
//! It keeps a stream to each voter, on which a new leader announces itself. All clients share the stream to the leader.

pub(crate) mod unanswered;

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use outrigger_types::NodeId;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinSet;

use self::unanswered::{Unanswered, Voter};
use crate::Time;
use crate::request::{Answer, Attachments, Command, Notice, OriginId, Requests};
use crate::stream::{Network, Opening, Reader, Writer};

/// How often a stream to a voter that is out of reach is tried again.
const REOPEN_EVERY: Duration = Duration::from_millis(50);
/// The leader holds answers until they are confirmed, which the next request does. From this many bytes on, that does not wait for one.
const UNCONFIRMED_BYTES_MAX: usize = 1024 * 1024;

/// Why a command has no reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// Nothing was written.
    #[error("no leader was in reach in time; `outrigger status` shows whether a majority of the voters runs")]
    NoLeader,
    /// Nothing was written.
    #[error("the leader did not get to it in time; nothing was written, try again")]
    Late,
    /// It may have been written, or may yet be.
    #[error("the leader has not answered in time")]
    Unknown,
}

/// Sends commands to the leader, and again to the next one, until they are answered. Each takes effect at most once.
pub struct Origin {
    shared: Arc<Shared>,
    time: Time,
    _streams: JoinSet<Infallible>,
}

struct Shared {
    id: OriginId,
    unanswered: Mutex<Unanswered<oneshot::Sender<Answer>>>,
    /// For each voter: wakes the writer of its stream.
    writers: Vec<Notify>,
    unconfirmed_bytes: AtomicUsize,
}

impl Origin {
    /// `id` has to be random, and new for each start.
    pub fn start(id: u64, voters: &[NodeId], network: &Arc<dyn Network>, time: Time) -> Self {
        let writers = voters.iter().map(|_| Notify::new()).collect();
        let shared = Arc::new(Shared { id, unanswered: Mutex::default(), writers, unconfirmed_bytes: 0.into() });
        let mut streams = JoinSet::new();
        for (voter, name) in voters.iter().enumerate() {
            streams.spawn(Arc::clone(&shared).keep_stream(voter, name.clone(), Arc::clone(network)));
        }
        Self { shared, time, _streams: streams }
    }

    /// Whether a voter in reach says that it leads.
    pub fn has_leader(&self) -> bool {
        self.shared.unanswered.lock().leader().is_some()
    }

    /// Queues a command, which no leader begins after the `timeout`. `follows` is the [number](Submitted::number) of the same client's
    /// last command, if the two have to keep their order.
    pub fn submit(&self, command: Command, follows: Option<u64>, timeout: Duration) -> Submitted {
        let deadline = (self.time)().saturating_add(i64::try_from(timeout.as_nanos()).unwrap_or(i64::MAX));
        let (waiter, answer) = oneshot::channel();
        let mut unanswered = self.shared.unanswered.lock();
        let number = unanswered.add(command, follows, deadline, waiter);
        self.shared.wake_writer(unanswered.leader());
        Submitted { shared: Some(Arc::clone(&self.shared)), number, timeout, answer }
    }
}

/// A queued command. Dropping it gives the command up, although it may still take effect.
pub struct Submitted {
    /// `None` once it is answered.
    shared: Option<Arc<Shared>>,
    number: u64,
    timeout: Duration,
    answer: oneshot::Receiver<Answer>,
}

impl Submitted {
    /// Rises with each command of the origin.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Waits for the command's timeout. If a leader may have got it by then, it waits for the outcome for the `overtime` too.
    pub async fn reply(mut self, overtime: Duration) -> Result<Bytes, Failure> {
        let answer = match tokio::time::timeout(self.timeout, &mut self.answer).await {
            Ok(answer) => answer,
            Err(_) if self.withdraw_if_unsent() => return Err(Failure::NoLeader),
            Err(_) => tokio::time::timeout(overtime, &mut self.answer).await.map_err(|_| Failure::Unknown)?,
        };
        self.shared = None;
        match answer {
            Ok(Answer::Reply(reply)) => Ok(reply),
            Ok(Answer::Late) => Err(Failure::Late),
            Ok(Answer::Forgotten) | Err(_) => Err(Failure::Unknown),
        }
    }

    fn withdraw_if_unsent(&self) -> bool {
        self.shared.as_ref().is_some_and(|shared| {
            let mut unanswered = shared.unanswered.lock();
            !unanswered.was_sent(self.number) && unanswered.give_up(self.number)
        })
    }
}

impl Drop for Submitted {
    fn drop(&mut self) {
        if let Some(shared) = &self.shared {
            shared.unanswered.lock().give_up(self.number);
        }
    }
}

impl Shared {
    fn wake_writer(&self, voter: Option<Voter>) {
        if let Some(writer) = voter.and_then(|voter| self.writers.get(voter)) {
            writer.notify_one();
        }
    }

    async fn keep_stream(self: Arc<Self>, voter: Voter, name: NodeId, network: Arc<dyn Network>) -> Infallible {
        loop {
            let Err(error) = self.converse(voter, &name, &*network).await;
            tracing::trace!(voter = %name, %error, "no stream for commands");
            self.unanswered.lock().on_leads(voter, None);
            tokio::time::sleep(REOPEN_EVERY).await;
        }
    }

    async fn converse(&self, voter: Voter, name: &NodeId, network: &dyn Network) -> io::Result<Infallible> {
        let (writer, reader) = network.open(name).await?.begin(&Opening::Requests(self.id)).await?;
        tokio::select! {
            biased;
            broken = self.read_notices(voter, reader) => broken,
            broken = self.write_requests(voter, writer) => broken,
        }
    }

    async fn read_notices(&self, voter: Voter, mut reader: Reader) -> io::Result<Infallible> {
        loop {
            let notice = reader.next().await?;
            let mut unanswered = self.unanswered.lock();
            match notice {
                Notice::Leads(leadership) => {
                    unanswered.on_leads(voter, leadership);
                    self.wake_writer(unanswered.leader());
                }
                Notice::Answers(leadership, answers) => {
                    let mut bytes = 0;
                    for (number, answer) in answers {
                        bytes += if let Answer::Reply(reply) = &answer { reply.len() } else { 0 };
                        if let Some(waiter) = unanswered.on_answer(leadership, number) {
                            let _ = waiter.send(answer);
                        }
                    }
                    if self.unconfirmed_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes >= UNCONFIRMED_BYTES_MAX {
                        self.wake_writer(unanswered.leader());
                    }
                }
            }
        }
    }

    async fn write_requests(&self, voter: Voter, mut writer: Writer) -> io::Result<Infallible> {
        let (mut attachments, woken) =
            (Attachments::default(), self.writers.get(voter).ok_or(io::ErrorKind::NotFound)?);
        loop {
            let must_confirm = self.unconfirmed_bytes.load(Ordering::Relaxed) >= UNCONFIRMED_BYTES_MAX;
            let unsent = self.unanswered.lock().take_unsent(voter);
            let Some((leadership, confirmed, requests)) = unsent.filter(|unsent| must_confirm || !unsent.2.is_empty())
            else {
                woken.notified().await;
                continue;
            };
            self.unconfirmed_bytes.store(0, Ordering::Relaxed);
            let requests = requests.into_iter().map(|request| attachments.pack(request)).collect();
            writer.send(&Requests { leadership, confirmed, requests }).await?;
        }
    }
}
