//! The origin: the part of every node that gets its clients' commands to the leader.
//!
//! It keeps a stream to each voter, on which a new leader announces itself. All clients share the stream to the leader.

mod leases;
mod reach;
pub(crate) mod unanswered;

use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};
use outrigger_protocol::clock::Clock;
use outrigger_protocol::store::update::Row;
use outrigger_types::{Ballot, Key, NodeId, ShardId};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, oneshot, watch};
use tokio::task::JoinSet;

use self::leases::HeldLeases;
use self::reach::{ELECTION_TIME_MAX, Reach, SILENCE_MAX};
use self::unanswered::{Unanswered, Voter};
use crate::Time;
use crate::pop::IsUnwanted;
use crate::raft::rest::NEED_EVERY;
use crate::request::{Answer, Answers, Attachments, Blocking, Command, FromOrigin, LeadershipId, Notice, OriginId};
use crate::stream::{Network, Opening, Reader, Writer, decode};
use crate::subscription::{Committed, Copies, Interest, Prefix, Subscription};

/// How often a stream to a voter that is out of reach is tried again.
const REOPEN_EVERY: Duration = Duration::from_millis(50);
/// A blocked command is withdrawn after this long, and sent anew. So it has a deadline like any other, which bounds how long its reply is kept.
const RENEW_EVERY: Duration = Duration::from_secs(60);
/// Each takes one of a connection's streams, and Raft needs some too.
const QUERIES_MAX: usize = 24;
/// The messages that have arrived share one sync of the copies, up to this many bytes.
const NOTICES_BYTES_MAX: usize = 1024 * 1024;

/// Why a command has no reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// Nothing was written.
    #[error("no leader was in reach in time; `outrigger status` shows whether a majority of the voters runs")]
    NoLeader,
    /// Nothing was written.
    #[error("the leader did not get to it in time; nothing was written, try again")]
    Late,
    /// Nothing was written.
    #[error("this node has no memory for so long a reply now ([node] memory_max); nothing was written, try again")]
    NoRoom,
    /// It may have been written, or may yet be.
    #[error("the leader has not answered in time")]
    Unknown,
}

/// Takes the changes under an origin's [prefixes](Origin::subscribe), in order. It must not wait, nor use the origin.
pub type OnCommit = Box<dyn Fn(Committed) + Send + Sync>;

/// What an [`Origin`] is made of.
pub struct OriginParts {
    /// Random, and new for each start.
    pub id: u64,
    /// The names of all voters.
    pub voters: Vec<NodeId>,
    /// To the voters.
    pub network: Arc<dyn Network>,
    /// Deadlines go by it.
    pub time: Time,
    /// The system's, by which leases end.
    pub clock: Arc<dyn Clock>,
    /// For the leases that it holds, with their values.
    pub lease_bytes_max: usize,
    /// For its subscription.
    pub on_commit: OnCommit,
    /// The node's own.
    pub copies: Arc<dyn Copies>,
}

/// Sends commands to the leader, and again to the next one, until they are answered. Each takes effect at most once.
pub struct Origin {
    shared: Arc<Shared>,
    time: Time,
    queries: Arc<Semaphore>,
    _streams: JoinSet<Infallible>,
}

struct Shared {
    id: OriginId,
    voters: Vec<NodeId>,
    network: Arc<dyn Network>,
    on_commit: OnCommit,
    copies: Arc<dyn Copies>,
    reach: Reach,
    /// A request has gone to the leader.
    asked: Notify,
    unanswered: Mutex<Unanswered<oneshot::Sender<Answer>>>,
    /// For each voter: wakes the writer of its stream.
    writers: Vec<Notify>,
    /// Something has needed a leader.
    needed: Notify,
    /// Changes when the voters are to be told so.
    needs: watch::Sender<()>,
    /// Changes when a leader announces itself.
    announcements: watch::Sender<()>,
    leases: HeldLeases,
    last_version: AtomicI64,
    reply_bytes_max: OnceLock<Box<dyn Fn() -> Option<usize> + Send + Sync>>,
}

impl Origin {
    /// Its streams end when it is dropped.
    #[must_use]
    pub fn start(
        OriginParts { id, voters, network, time, clock, lease_bytes_max, on_commit, copies }: OriginParts,
    ) -> Self {
        let (writers, leases) =
            (voters.iter().map(|_| Notify::new()).collect(), HeldLeases::new(Arc::clone(&clock), lease_bytes_max));
        let (mut unanswered, (needed, needs, announcements)) = (Unanswered::default(), Default::default());
        if let Some((shards, after)) = copies.followed() {
            unanswered.subscription = Subscription::resumed(shards, after);
        }
        let shared = Arc::new(Shared {
            id,
            voters,
            network,
            on_commit,
            copies,
            reach: Reach::new(clock),
            asked: Notify::new(),
            unanswered: Mutex::new(unanswered),
            writers,
            needed,
            needs,
            announcements,
            leases,
            last_version: AtomicI64::default(),
            reply_bytes_max: OnceLock::new(),
        });
        let mut streams = JoinSet::new();
        for voter in 0..shared.voters.len() {
            streams.spawn(Arc::clone(&shared).keep_stream(voter));
        }
        streams.spawn(Arc::clone(&shared).keep_voters_awake());
        streams.spawn(Arc::clone(&shared).keep_leases());
        streams.spawn(Arc::clone(&shared).probe_silent_leader());
        Self { shared, time, queries: Arc::new(Semaphore::new(QUERIES_MAX)), _streams: streams }
    }

    /// While `bytes_max` gives a limit, the leader refuses every command whose reply is longer, before it takes effect. Call this once.
    pub fn limit_replies(&self, bytes_max: impl Fn() -> Option<usize> + Send + Sync + 'static) {
        self.shared.reply_bytes_max.get_or_init(|| Box::new(bytes_max));
    }

    /// Whether a voter in reach says that it leads.
    pub fn has_leader(&self) -> bool {
        self.shared.leader().is_some()
    }

    /// No reply so far has made or shown a write of a higher version.
    pub fn last_version(&self) -> Ballot {
        Ballot(self.shared.last_version.load(Ordering::Relaxed))
    }

    /// Whether no leader has been in reach for longer than an election takes.
    pub fn is_cut_off(&self) -> bool {
        self.shared.reach.is_cut_off()
    }

    /// Waits for that.
    pub async fn cut_off(&self) {
        self.shared.reach.cut_off().await;
    }

    /// Waits until a leader is in reach.
    pub async fn leader_found(&self) {
        self.shared.reach.leader_found().await;
    }

    /// Whether the node's copies lag by no more than what is on its way. After a start or a change of leader, that takes a command
    /// which is no [fresh read](Command::is_fresh_read).
    pub fn is_current(&self) -> bool {
        self.shared.unanswered.lock().is_current()
    }

    /// The node has heard of a write that its copies may lack. They are not [current](Self::is_current) until a later command is answered.
    pub fn fall_behind(&self) {
        self.shared.unanswered.lock().fall_behind();
    }

    /// Waits until the node's [copies](Copies::keep) have kept every write that was acknowledged before the call.
    pub async fn catch_up(&self, timeout: Duration) -> Result<(), Failure> {
        let nothing = Command { is_quorum_read: true, ..Command::default() };
        self.submit(nothing, None, timeout).reply(Duration::ZERO).await.map(drop)
    }

    /// Whether the command of this [number](Submitted::number) is neither answered nor given up.
    pub fn is_pending(&self, number: u64) -> bool {
        self.shared.unanswered.lock().has(number)
    }

    /// Whether the command of this [number](Submitted::number) may have reached a leader.
    pub fn was_sent(&self, number: u64) -> bool {
        self.shared.unanswered.lock().was_sent(number)
    }

    /// What the keys hold at this moment, if this node has leases on all of them. It asks for those of keys that are read again.
    /// Commands that are still unanswered may not have taken effect yet.
    pub fn read_leased(&self, shard: &ShardId, keys: &[Key]) -> Option<Vec<Option<Row>>> {
        self.shared.leases.read(shard, keys)
    }

    /// Brings the changes under the prefix, at the latest from the moment at which this origin's next command runs. A reply comes after
    /// the changes of every write that was acknowledged before its command ran.
    pub fn subscribe(&self, prefix: Prefix) {
        self.set_interest(Interest::Prefix(prefix), true);
    }

    /// Some more of its changes may still come.
    pub fn unsubscribe(&self, prefix: Prefix) {
        self.set_interest(Interest::Prefix(prefix), false);
    }

    pub(crate) fn set_interest(&self, interest: Interest, is_wanted: bool) {
        self.shared.change(|unanswered| unanswered.subscription.set(interest, is_wanted));
    }

    /// Has the leader [answer](crate::Queries) a read that may be long, on a stream of its own. The parts end early if that breaks,
    /// or falls silent under another leader. Until the first has come, other leaders are tried.
    /// The `timeout` bounds all but the time that a leader takes to read.
    pub async fn query(&self, query: Bytes, timeout: Duration) -> Result<BoxStream<'static, Bytes>, Failure> {
        self.ask(Opening::Query(query), timeout).await
    }

    pub(crate) async fn ask(&self, opening: Opening, timeout: Duration) -> Result<BoxStream<'static, Bytes>, Failure> {
        let mut timed_out = pin!(tokio::time::sleep(timeout));
        let permit = tokio::select! {
            biased;
            Ok(permit) = Arc::clone(&self.queries).acquire_owned() => permit,
            () = &mut timed_out => return Err(Failure::Late),
        };
        loop {
            self.shared.needed.notify_one();
            let leader = self.shared.leader();
            let opening = async { self.shared.open(leader?, &opening).await.ok() };
            if let Ok(Some((_, Reader(parts)))) = tokio::time::timeout_at(timed_out.deadline(), opening).await {
                let next = move |(shared, mut parts): (Arc<Shared>, BoxStream<'static, Bytes>)| async move {
                    loop {
                        match tokio::time::timeout(REOPEN_EVERY, parts.next()).await {
                            Ok(part) => return Some((part?, (shared, parts))),
                            Err(_) if shared.leader() != leader => return None,
                            Err(_) => {}
                        }
                    }
                };
                let mut parts = stream::unfold((Arc::clone(&self.shared), parts), next).fuse().boxed();
                if let Some(first) = parts.next().await {
                    return Ok(stream::iter([first]).chain(parts).inspect(move |_| _ = &permit).boxed());
                }
            }
            tokio::select! {
                biased;
                () = &mut timed_out => return Err(Failure::NoLeader),
                () = tokio::time::sleep(REOPEN_EVERY) => {}
            }
        }
    }

    /// Queues a command, which no leader begins after the `timeout`. `follows` is the [number](Submitted::number) of the same client's
    /// last command, if the two have to keep their order.
    pub fn submit(&self, mut command: Command, follows: Option<u64>, timeout: Duration) -> Submitted {
        let (waiter, answer) = oneshot::channel();
        let (deadline, is_unwanted) = (self.time_in(timeout), command.is_unwanted.take());
        let number = self.shared.change(|unanswered| unanswered.add(command, follows, deadline, waiter));
        Submitted { shared: Some(Arc::clone(&self.shared)), number, timeout, answer, is_unwanted }
    }

    /// Has a command wait at the leader until it finds something, or its wait is `over`. `None` means that it has taken nothing.
    /// The two durations are those of [`Self::submit`] and [`Submitted::reply`], and count from the end of the wait.
    pub async fn wait(
        &self,
        command: Command,
        over: impl Future<Output = ()>,
        timeout: Duration,
        overtime: Duration,
    ) -> Result<Option<Bytes>, Failure> {
        let (mut over, mut blocking) = (pin!(over), Blocking { since: (self.time)(), has_waited: false });
        loop {
            let command = Command { blocking: Some(blocking), ..command.clone() };
            let mut submitted = self.submit(command, None, RENEW_EVERY + timeout);
            let (answer, is_over) = tokio::select! {
                biased;
                answer = submitted.answer() => (Some(answer), false),
                () = &mut over => (None, true),
                () = tokio::time::sleep(RENEW_EVERY) => (None, false),
            };
            let outcome = match answer {
                // This node's time is far behind, it has not answered the leader for a while, or it is short of memory.
                Some(Some(Answer::Late | Answer::NoRoom)) => {
                    tokio::time::sleep(REOPEN_EVERY).map(|()| Err(Failure::Late)).await
                }
                Some(answer) => submitted.outcome(answer),
                None if !self.has_leader() && submitted.give_up_if_unsent() => Err(Failure::NoLeader),
                None => {
                    let deadline = self.time_in(timeout);
                    self.shared.change(|unanswered| unanswered.withdraw(submitted.number, deadline));
                    submitted.timeout = timeout;
                    submitted.reply(overtime).await
                }
            };
            match outcome {
                Err(Failure::NoLeader | Failure::Late) if is_over || over.as_mut().now_or_never().is_some() => {
                    return Ok(None);
                }
                Err(failure @ (Failure::NoLeader | Failure::Late)) => blocking.has_waited |= failure == Failure::Late,
                outcome => return outcome.map(Some),
            }
        }
    }

    fn time_in(&self, duration: Duration) -> i64 {
        (self.time)().saturating_add(i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX))
    }
}

/// A queued command. Dropping it gives the command up, although it may still take effect.
pub struct Submitted {
    /// `None` once it is answered.
    shared: Option<Arc<Shared>>,
    number: u64,
    timeout: Duration,
    answer: oneshot::Receiver<Answer>,
    is_unwanted: Option<IsUnwanted>,
}

impl Submitted {
    /// Rises with each command of the origin.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Waits for the command's timeout, which the leader may extend. If a leader may have got it by then, it waits for the outcome for the `overtime` too.
    pub async fn reply(self, overtime: Duration) -> Result<Bytes, Failure> {
        self.reply_unless(std::future::pending(), overtime).await
    }

    /// The same, but the command is given up if no leader has got it by the time that it is `unwanted`.
    pub async fn reply_unless(
        mut self,
        unwanted: impl Future<Output = ()>,
        overtime: Duration,
    ) -> Result<Bytes, Failure> {
        let (mut timed_out, mut unwanted) = (pin!(tokio::time::sleep(self.timeout)), pin!(unwanted.fuse()));
        let answer = loop {
            tokio::select! {
                biased;
                answer = self.answer() => break Ok(answer),
                () = &mut timed_out => match self.take_extension() {
                    Some(more) => timed_out.set(tokio::time::sleep(more)),
                    None => break Err(()),
                },
                () = &mut unwanted => if self.give_up_if_unsent() { return Err(Failure::NoLeader) },
            }
        };
        let answer = match answer {
            Ok(answer) => answer,
            Err(()) if self.give_up_if_unsent() => return Err(Failure::NoLeader),
            Err(()) => tokio::time::timeout(overtime, self.answer()).await.map_err(|_| Failure::Unknown)?,
        };
        self.outcome(answer)
    }

    /// Whether a pop is wanted is asked as late as can be, since a client that leaves after that loses its job. Cancel-safe.
    async fn answer(&mut self) -> Option<Answer> {
        loop {
            let (answer, shared) = ((&mut self.answer).await.ok()?, self.shared.as_ref()?);
            if answer.popped().is_none() {
                return Some(answer);
            }
            if !self.is_unwanted.as_ref().is_some_and(|is_unwanted| is_unwanted()) {
                shared.change(|unanswered| unanswered.keep(self.number, &answer));
                return Some(answer);
            }
            let (waiter, next) = oneshot::channel();
            if !shared.change(|unanswered| unanswered.give_back(self.number, waiter)) {
                return Some(answer);
            }
            self.answer = next;
        }
    }

    fn outcome(mut self, answer: Option<Answer>) -> Result<Bytes, Failure> {
        self.shared = None;
        match answer {
            Some(Answer::Reply(reply)) => Ok(reply),
            Some(Answer::Popped(popped)) => Ok(popped.reply),
            Some(Answer::Late) => Err(Failure::Late),
            Some(Answer::NoRoom) => Err(Failure::NoRoom),
            Some(Answer::Forgotten | Answer::SendAgain | Answer::Extended(_)) | None => Err(Failure::Unknown),
        }
    }

    fn take_extension(&self) -> Option<Duration> {
        self.shared.as_ref()?.unanswered.lock().take_extension(self.number)
    }

    fn give_up_if_unsent(&self) -> bool {
        self.shared.as_ref().is_some_and(|shared| {
            let mut unanswered = shared.unanswered.lock();
            !unanswered.was_sent(self.number) && unanswered.give_up(self.number)
        })
    }
}

impl Drop for Submitted {
    fn drop(&mut self) {
        if let Some(shared) = &self.shared {
            shared.change(|unanswered| unanswered.give_up(self.number));
        }
    }
}

impl Shared {
    /// Wakes the writer of the leader's stream, if the change has made a message due.
    fn change<T>(&self, change: impl FnOnce(&mut Unanswered<oneshot::Sender<Answer>>) -> T) -> T {
        let mut unanswered = self.unanswered.lock();
        let result = change(&mut unanswered);
        let writer = unanswered.recipient().and_then(|voter| self.writers.get(voter));
        if writer.inspect(|writer| writer.notify_one()).is_some() || unanswered.leader().is_none() {
            self.needed.notify_one();
        }
        result
    }

    async fn keep_voters_awake(self: Arc<Self>) -> Infallible {
        loop {
            if !self.unanswered.lock().needs_leader() {
                self.needed.notified().await;
            }
            self.needs.send_replace(());
            tokio::time::sleep(NEED_EVERY).await;
        }
    }

    /// The leases are those of one stream to one leadership.
    async fn keep_leases(self: Arc<Self>) -> Infallible {
        loop {
            self.leases.until_there_is_a_question().await;
            let mut announcements = self.announcements.subscribe();
            let conversing = async {
                let leader = self.leader().ok_or(io::ErrorKind::NotConnected)?;
                self.leases.converse(self.open(leader, &Opening::Leases).await?).await
            };
            tokio::select! {
                biased;
                _ = announcements.changed() => {}
                Err(error) = conversing => tracing::trace!(%error, "no stream for leases"),
            }
            self.leases.clear();
            tokio::time::sleep(REOPEN_EVERY).await;
        }
    }

    fn leader(&self) -> Option<Voter> {
        self.unanswered.lock().leader()
    }

    async fn open(&self, voter: Voter, opening: &Opening) -> io::Result<(Writer, Reader)> {
        self.network.open(self.voters.get(voter).ok_or(io::ErrorKind::NotFound)?).await?.begin(opening).await
    }

    async fn keep_stream(self: Arc<Self>, voter: Voter) -> Infallible {
        loop {
            let Err(error) = self.converse(voter).await;
            tracing::trace!(voter, %error, "no stream for commands");
            self.on_leads(voter, None);
            tokio::time::sleep(REOPEN_EVERY).await;
        }
    }

    async fn converse(&self, voter: Voter) -> io::Result<Infallible> {
        let (writer, reader) = self.open(voter, &Opening::Requests(self.id, self.copies.disk_id())).await?;
        // That wakes this voter, which must not find the leader at rest.
        self.needed.notify_one();
        tokio::select! {
            biased;
            broken = self.read_notices(voter, reader) => broken,
            broken = self.write_requests(voter, writer) => broken,
        }
    }

    async fn probe_silent_leader(self: Arc<Self>) -> Infallible {
        loop {
            let is_awaited = || self.unanswered.lock().needs_leader() || self.reach.is_cut_off();
            if self.leader().is_none() || !is_awaited() {
                self.asked.notified().await;
            }
            let signs = self.reach.signs();
            tokio::time::sleep(SILENCE_MAX).await;
            let Some(leader) = self.leader().filter(|_| self.reach.signs() == signs && is_awaited()) else { continue };
            let round_trip = self.voters.get(leader).map(|name| self.network.round_trip(name)).unwrap_or_default();
            let asking = async { self.open(leader, &Opening::Identify).await.ok()?.1.0.next().await };
            let has_answered =
                matches!(tokio::time::timeout(ELECTION_TIME_MAX + 2 * round_trip, asking).await, Ok(Some(_)));
            let unanswered = self.unanswered.lock();
            match unanswered.leader() == Some(leader) && self.reach.signs() == signs {
                true if has_answered => self.reach.on_sign_of_leader(),
                true => self.reach.cut_off_in(Duration::ZERO),
                false => {}
            }
        }
    }

    fn on_leads(&self, voter: Voter, leadership: Option<LeadershipId>) {
        self.change(|unanswered| {
            unanswered.on_leads(voter, leadership);
            match unanswered.leader() {
                None => self.reach.cut_off_in(ELECTION_TIME_MAX),
                Some(leader) if leader == voter => self.reach.on_sign_of_leader(),
                Some(_) => {}
            }
        });
        self.announcements.send_if_modified(|()| leadership.is_some());
    }

    async fn read_notices(&self, voter: Voter, Reader(messages): Reader) -> io::Result<Infallible> {
        let (mut messages, mut gathered) = (messages.fuse(), Vec::new());
        loop {
            let (mut next, mut bytes) = (Some(messages.next().await.ok_or(io::ErrorKind::UnexpectedEof)?), 0);
            while let Some(message) = next {
                bytes += message.len();
                match decode(&message)? {
                    Notice::Leads(leadership) => {
                        self.deliver(&mut gathered).await;
                        self.on_leads(voter, leadership);
                    }
                    Notice::Ping(leadership, ping) => self.change(|unanswered| unanswered.on_ping(leadership, ping)),
                    Notice::Answers(answers, version) => {
                        self.last_version.fetch_max(version.0, Ordering::Relaxed);
                        gathered.push(answers);
                    }
                }
                next = (bytes < NOTICES_BYTES_MAX).then(|| messages.next().now_or_never()).flatten().flatten();
            }
            self.deliver(&mut gathered).await;
        }
    }

    /// The node's copies get the changes first, then its watchers, and then its clients get the answers.
    async fn deliver(&self, messages: &mut Vec<Answers>) {
        let is_kept = {
            let unanswered = self.unanswered.lock();
            let is_kept = unanswered.screen(messages);
            if !messages.is_empty() && unanswered.leader().is_some() {
                self.reach.on_sign_of_leader();
            }
            is_kept
        };
        if let Some(last) = messages.last().filter(|_| is_kept) {
            let committed: Vec<_> = messages.iter().filter_map(|message| message.committed.as_ref()).collect();
            self.copies.keep(last.applied, &committed).await;
        }
        for mut message in messages.drain(..) {
            self.change(|unanswered| {
                unanswered.on_committed(&mut message, is_kept).into_iter().for_each(&self.on_commit);
                for (number, answer) in message.answers {
                    if let Some(waiter) = unanswered.on_answer(message.leadership, number, &answer) {
                        let _ = waiter.send(answer);
                    }
                }
            });
        }
    }

    async fn write_requests(&self, voter: Voter, mut writer: Writer) -> io::Result<Infallible> {
        let (mut attachments, woken) =
            (Attachments::default(), self.writers.get(voter).ok_or(io::ErrorKind::NotFound)?);
        let mut needs = self.needs.subscribe();
        loop {
            let Some((mut progress, requests)) = self.unanswered.lock().take_unsent(voter) else {
                tokio::select! {
                    biased;
                    // All clients whose commands have arrived get their turn first, and so share one message.
                    () = woken.notified() => tokio::task::yield_now().await,
                    Ok(()) = needs.changed() => writer.send(&FromOrigin::Need).await?,
                }
                continue;
            };
            self.asked.notify_one();
            progress.reply_bytes_max = self.reply_bytes_max.get().and_then(|bytes_max| bytes_max());
            let requests = requests.into_iter().map(|request| attachments.pack(request)).collect();
            writer.send(&FromOrigin::Requests(progress, requests)).await?;
        }
    }
}
