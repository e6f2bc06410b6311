//! The origin: the part of every node that gets its clients' commands to a group's leader.
//!
//! From its first use on, it keeps a stream to each voter, on which a new leader announces itself. All clients share the stream to the leader.

mod leases;
mod reach;
mod streams;
mod submitted;
pub(crate) mod unanswered;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::OptionFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};
use outrigger_protocol::clock::Clock;
use outrigger_protocol::store::update::Row;
use outrigger_types::{Ballot, Key, NodeId, ShardId};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, Semaphore, oneshot, watch};
use tokio::task::JoinSet;

use self::leases::HeldLeases;
use self::reach::Reach;
use self::streams::VoterStream;
pub use self::submitted::Submitted;
use self::unanswered::{Unanswered, Voter};
use crate::Time;
use crate::limits::Limits;
use crate::raft::SettledVoters;
use crate::raft::rest::NEED_EVERY;
use crate::request::{Answer, Blocking, Command, OriginId};
use crate::stream::{Network, Opening, Reader, Writer, decode};
use crate::subscription::{Committed, Copies, Interest, Prefix, Subscription};
use crate::voters::Voters;

/// How often a stream to a voter that is out of reach is tried again.
const REOPEN_EVERY: Duration = Duration::from_millis(50);
/// A blocked command is withdrawn after this long, and sent anew. So it has a deadline like any other, which bounds how long its reply is kept.
const RENEW_EVERY: Duration = Duration::from_secs(60);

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
    /// It looks for the leader among the old and the new ones.
    pub voters: watch::Receiver<Voters>,
    /// For the node's first role, if it has one yet.
    pub role: Option<RoleParts>,
    /// Deadlines go by it.
    pub time: Time,
    /// The system's, by which leases end.
    pub clock: Arc<dyn Clock>,
    /// The node's.
    pub limits: Limits,
    /// For its subscription.
    pub on_commit: OnCommit,
}

/// The parts that depend on whether the node is a voter or an observer.
pub struct RoleParts {
    /// To the voters.
    pub network: Arc<dyn Network>,
    /// The node's own.
    pub copies: Arc<dyn Copies>,
}

/// Sends commands to the leader, and again to the next one, until they are answered. Each takes effect at most once.
pub struct Origin {
    shared: Arc<Shared>,
    time: Time,
    queries: Arc<Semaphore>,
    _streams: JoinSet<()>,
}

struct Shared {
    id: OriginId,
    streams: RwLock<BTreeMap<Voter, Arc<VoterStream>>>,
    role: watch::Sender<Option<RoleParts>>,
    on_commit: OnCommit,
    reach: Reach,
    /// A request has gone to the leader.
    asked: Notify,
    unanswered: Mutex<Unanswered<oneshot::Sender<Answer>>>,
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
    pub fn start(OriginParts { id, voters, role, time, clock, limits, on_commit }: OriginParts) -> Self {
        let leases = HeldLeases::new(Arc::clone(&clock), &limits.held_leases);
        let (mut unanswered, needed, (needs, announcements)) =
            (Unanswered::default(), Notify::new(), Default::default());
        if let Some((shards, after)) = role.as_ref().and_then(|role| role.copies.followed()) {
            unanswered.subscription = Subscription::resumed(shards, after);
            needed.notify_one();
        }
        let shared = Arc::new(Shared {
            id,
            streams: RwLock::default(),
            role: watch::Sender::new(role),
            on_commit,
            reach: Reach::new(clock),
            asked: Notify::new(),
            unanswered: Mutex::new(unanswered),
            needed,
            needs,
            announcements,
            leases,
            last_version: AtomicI64::default(),
            reply_bytes_max: OnceLock::new(),
        });
        let mut streams = JoinSet::new();
        streams.spawn(Arc::clone(&shared).run(voters));
        Self { shared, time, queries: limits.queries, _streams: streams }
    }

    /// Has it look for the leader before its first use.
    pub fn connect(&self) {
        self.shared.change(|_| {});
    }

    /// For a node that becomes a voter or an observer. The new copies must follow no subscription yet. While there is no role, commands wait.
    pub fn set_role(&self, role: Option<RoleParts>) {
        self.shared.role.send_replace(role);
        self.fall_behind();
    }

    /// Asks the leader. `None` if there is none in time, or it is changing the voters.
    pub async fn settled_voters(&self, timeout: Duration) -> Option<SettledVoters> {
        let asking = async { decode(&self.ask(Opening::Voters, timeout).await.ok()?.next().await?).ok()? };
        tokio::time::timeout(timeout, asking).await.ok()?
    }

    /// While `bytes_max` gives a limit, the leader refuses every command whose reply is longer, before it takes effect. Call this once.
    pub fn limit_replies(&self, bytes_max: impl Fn() -> Option<usize> + Send + Sync + 'static) {
        self.shared.reply_bytes_max.get_or_init(|| Box::new(bytes_max));
    }

    /// Whether a voter in reach says that it leads.
    pub fn has_leader(&self) -> bool {
        self.shared.leader().is_some()
    }

    /// That voter.
    pub fn leader(&self) -> Option<NodeId> {
        Some(self.shared.route(self.shared.leader()?)?.1)
    }

    /// No reply so far has made or shown a write of a higher version.
    pub fn last_version(&self) -> Ballot {
        Ballot(self.shared.last_version.load(Ordering::Relaxed))
    }

    /// Whether it has looked for a leader in vain, for longer than an election takes.
    pub fn is_cut_off(&self) -> bool {
        self.shared.reach.is_cut_off()
    }

    /// Waits for that.
    pub async fn cut_off(&self) {
        self.shared.reach.cut_off().await;
    }

    /// Waits until a leader is in reach and has not been silent, unless it is unused. The node is not [cut off](Self::is_cut_off) soon after that.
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
        loop {
            self.shared.needed.notify_one();
            let (mut announcements, leader) = (self.shared.announcements.subscribe(), self.shared.leader());
            // A group without a leader takes no place from the others.
            let permit = OptionFuture::from(leader.map(|_| Arc::clone(&self.queries).acquire_owned()));
            let permit = tokio::time::timeout_at(timed_out.deadline(), permit).await.map_err(|_| Failure::Late)?;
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
            drop(permit);
            tokio::select! {
                biased;
                () = &mut timed_out => return Err(Failure::NoLeader),
                _ = announcements.changed() => {}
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

impl Shared {
    async fn run(self: Arc<Self>, voters: watch::Receiver<Voters>) {
        self.needed.notified().await;
        self.reach.on_first_use();
        let mut tasks = JoinSet::new();
        tasks.spawn(Arc::clone(&self).keep_streams(voters));
        tasks.spawn(Arc::clone(&self).keep_voters_awake());
        tasks.spawn(Arc::clone(&self).keep_leases());
        tasks.spawn(self.probe_silent_leader());
        tasks.join_all().await;
    }

    /// Wakes the writer of the leader's stream, if the change has made a message due.
    fn change<T>(&self, change: impl FnOnce(&mut Unanswered<oneshot::Sender<Answer>>) -> T) -> T {
        let mut unanswered = self.unanswered.lock();
        let result = change(&mut unanswered);
        let wake = |voter| self.streams.read().get(&voter).map(|stream| stream.woken.notify_one());
        if unanswered.recipient().and_then(wake).is_some() || unanswered.leader().is_none() {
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

    fn route(&self, voter: Voter) -> Option<(Arc<dyn Network>, NodeId)> {
        let name = self.streams.read().get(&voter)?.name.clone();
        Some((Arc::clone(&self.role.borrow().as_ref()?.network), name))
    }

    async fn open(&self, voter: Voter, opening: &Opening) -> io::Result<(Writer, Reader)> {
        let (network, name) = self.route(voter).ok_or(io::ErrorKind::NotConnected)?;
        network.open(&name).await?.begin(opening).await
    }
}
