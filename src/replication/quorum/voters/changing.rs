//! Changing who votes (docs/protocol.md, *Epochs*), by whichever node is asked to; what one began, any other ends.
//!
//! ```text
//!   add, remove, replace ─► new voter level ─► register: joint epoch ─► scan.rs, on every new voter ─► register: new epoch
//!                           (order here)      └──────────────── any voter goes on from here ─────────────────┘
//! ```
//!
//! Each write of the register is conditional on what it was read as, so that two who drive the same change, or different
//! ones, do no harm. Besides what it is asked for, a node does three things on its own: it has itself registered where it is
//! no member, it ends a change that is under way, and it replaces a voter's disk that was lost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};

use super::installed::configuration_address;
use super::scan;
use crate::clock::Clock as _;
use crate::cluster::change::{ChangeError, Refused, VoterChange};
use crate::cluster::founding::Founding;
use crate::cluster::hello::Refusal;
use crate::cluster::membership::{FIRST_EPOCH, Member, Membership};
use crate::cluster::status::ChangeStatus;
use crate::replication::quorum::Input;
use crate::replication::quorum::catching_up;
use crate::replication::quorum::catching_up::rows::With;
use crate::replication::quorum::handles::{Error, Handles, Scanned, blocking, connected};
use crate::replication::quorum::input::{Lost, Voters};
use crate::replication::register::{Address, Lineage, Record};
use crate::store::replicator::{Decision, Op, Proposal};
use crate::store::update::{self, Condition, Update, Verdict};
use crate::types::{Ballot, NodeId, ShardId, StorageId, Value};

/// Orders that wait.
pub(in crate::replication::quorum) const ORDERS_MAX: usize = 4;
/// How often a node looks whether there is something to do.
const LOOK: Duration = Duration::from_millis(250);
/// How much longer each further voter leaves it to those before it.
const PRECEDENCE: Duration = Duration::from_secs(2);
/// How long one read or write of the register may take.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a disk must be away, and its node there with another, before that takes its place.
const LOST_FOR: Duration = Duration::from_secs(2);
/// How long an observer may be away before it is struck off the list; it registers anew where it comes back.
const ABSENT_FOR: Duration = Duration::from_secs(600);
/// How long a peer may take to say how far it is.
const ASK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long one may take to say with which disk another is connected: whoever asked for a slot waits.
const TWIN_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a write is tried that another one came before.
const WRITES_MAX: usize = 8;

/// What a node is asked for.
#[derive(Debug)]
pub(in crate::replication::quorum) enum Order {
    /// A change of voters; answered when it is begun, or with why it cannot be.
    Change(VoterChange, oneshot::Sender<Result<(), ChangeError>>),
    /// To decide alone from now on.
    Recover(oneshot::Sender<Result<(), ChangeError>>),
}

/// What is written in the register.
struct Written {
    membership: Membership,
    /// None where nothing is.
    upd: Option<Ballot>,
}

/// Serves orders, and does what is due without one. Ends with the driver.
pub(in crate::replication::quorum) async fn serve(mut orders: mpsc::Receiver<Order>, handles: Handles) {
    let mut look = tokio::time::interval(LOOK);
    look.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut due = Due::default();
    let mut begun: Option<tokio::task::JoinHandle<()>> = None;
    loop {
        tokio::select! {
            order = orders.recv() => match order {
                None => return,
                Some(Order::Recover(reply)) => {
                    // Whoever asked and has gone needs no answer.
                    let _ = reply.send(recover(&handles).await);
                }
                Some(Order::Change(_, reply)) if begun.as_ref().is_some_and(|task| !task.is_finished()) => {
                    let _ = reply.send(Err(unavailable("this node prepares another change; try again when it is done")));
                }
                Some(Order::Change(change, reply)) => match check(&handles, &change).await {
                    Ok(true) => {
                        say(&handles, &change.to_string(), "begun".to_owned(), false);
                        begun = Some(tokio::spawn(begin(handles.clone(), change)));
                        let _ = reply.send(Ok(()));
                    }
                    Ok(false) => {
                        handles.progress.send_replace(None);
                        let _ = reply.send(Ok(()));
                    }
                    Err(why) => drop(reply.send(Err(why))),
                },
            },
            _ = look.tick() => due.look(&handles).await,
        }
    }
}

/// Since when something has been waiting to be done by somebody, and what was said last of the cluster's founding.
#[derive(Debug, Default)]
struct Due(Option<(Task, Duration)>, Option<Founding>);

/// What a node does without being asked to.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Task {
    /// Ending the joint epoch.
    Finish(u64),
    /// Putting a new disk in a lost one's place.
    Replace(VoterChange),
    /// Striking an observer off the list that has not been seen for long.
    Strike(VoterChange),
    /// Writing down which disks the voters of epoch 1 have.
    Bind,
}

impl Due {
    async fn look(&mut self, handles: &Handles) {
        let membership = handles.membership.borrow().clone();
        let Some(me) = handles.me() else {
            self.0 = None;
            return match handles.greeter.founding() {
                Some(founding) => {
                    if self.1.as_ref() != Some(&founding) {
                        tracing::info!("this node's disk is new and knows of no cluster yet: {founding}");
                        self.1 = Some(founding);
                    }
                    found(handles, &membership).await;
                }
                None => have_registered(handles, &membership).await,
            };
        };
        let connected = connected(handles).await;
        let Some(task) = task(&membership, &connected) else {
            self.0 = None;
            return;
        };
        let now = handles.clock.now().monotonic;
        let since = match &self.0 {
            Some((same, since)) if *same == task => *since,
            _ => {
                self.0 = Some((task.clone(), now));
                now
            }
        };
        let rank =
            membership.voters().filter(|voter| voter.replica() < me && connected.contains(&voter.replica())).count();
        let patience = match task {
            Task::Finish(_) => Duration::ZERO,
            Task::Replace(_) | Task::Bind => LOST_FOR,
            Task::Strike(_) => ABSENT_FOR,
        };
        let is_mine = membership.is_voter(me)
            && now.saturating_sub(since) >= patience + PRECEDENCE * u32::try_from(rank).unwrap_or(u32::MAX);
        if !is_mine {
            return;
        }
        let done = match &task {
            Task::Finish(_) => finish(handles, &membership).await,
            Task::Replace(change) | Task::Strike(change) => {
                write(handles, |now| now.begin(change).map_err(refused(change))).await.map(drop)
            }
            Task::Bind => write(handles, |now| Ok(Some(now.clone()))).await.map(drop),
        };
        if let Err(error) = done {
            tracing::warn!(?task, %error, "changing the cluster's configuration; it is tried again");
        }
    }
}

fn task(membership: &Membership, connected: &BTreeSet<usize>) -> Option<Task> {
    if membership.is_joint() {
        return Some(Task::Finish(membership.epoch()));
    }
    if let Some(change) = membership.lost_disk(|slot| connected.contains(&slot)) {
        return Some(Task::Replace(change));
    }
    let is_unbound = membership.voters().any(|voter| voter.storage_id.is_none());
    let all_there = membership.voters().all(|voter| connected.contains(&voter.replica()));
    let several = membership.members().len() > 1;
    if is_unbound && all_there && several && membership.epoch() >= FIRST_EPOCH {
        return Some(Task::Bind);
    }
    membership.absent_observer(|slot| connected.contains(&slot)).map(Task::Strike)
}

/// Writes down the first configuration, where that is for this node to do and none of the others has heard of one since they
/// connected. Nobody votes without it, so that it is as good as chosen.
async fn found(handles: &Handles, membership: &Membership) {
    let (before, me) = (handles.greeter.founding(), handles.greeter.node());
    let voters = match &before {
        // One that was lost a moment ago included.
        Some(Founding::Found(first)) => first.voter_names().into_iter().filter(|voter| *voter != me).collect(),
        _ => known_voters(handles, membership),
    };
    let asked = voters.into_iter().map(async |peer| {
        let asked = tokio::time::timeout(ASK_TIMEOUT, With::new(&peer, handles).fetch_all(ShardId::is_system)).await;
        asked
            .unwrap_or(Err(Error::Unsettled))
            .inspect_err(|error| tracing::debug!(%peer, %error, "asking for the configuration"))
    });
    let has_heard_all = futures_util::future::join_all(asked).await.iter().all(Result::is_ok);
    // Who has come while the others were asked has yet to be.
    let is_as_before = |now: &Founding| before.as_ref() == Some(now);
    let founding = handles.greeter.founding().filter(|now| has_heard_all && is_as_before(now));
    let Some(Founding::Found(first)) = founding else { return };
    tracing::info!(voters = ?first.voter_names(), "all first voters are there, on new disks: a new cluster");
    if let Err(error) = decree(handles, &first, 0).await {
        tracing::warn!(%error, "writing down the first configuration; it is tried again");
    }
}

/// The voters that are connected; one that knows of none asks whom it knows.
fn known_voters(handles: &Handles, membership: &Membership) -> Vec<NodeId> {
    let links: BTreeSet<NodeId> = handles.transport.links().into_iter().map(|link| link.node).collect();
    let voters: Vec<_> = membership.voter_names().into_iter().filter(|voter| links.contains(voter)).collect();
    if voters.is_empty() { links.into_iter().collect() } else { voters }
}

/// Asks one voter after the other for a slot.
async fn have_registered(handles: &Handles, membership: &Membership) {
    let disk = handles.greeter.figures().storage_id;
    for peer in known_voters(handles, membership) {
        let why = match tokio::time::timeout(REGISTER_TIMEOUT, With::new(&peer, handles).register(disk)).await {
            Ok(Ok(())) => {
                handles.greeter.set_unregistered(None);
                return tracing::info!(%peer, "registered as a member");
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => "it took too long".to_owned(),
        };
        tracing::debug!(%peer, why, "registering as a member");
        handles.greeter.set_unregistered(Some(format!("{peer} was asked: {why}")));
    }
}

/// Refuses a disk a slot while a process of the same name is connected to another voter on another disk: each of the two
/// would have itself put in the other's place, without end. A voter that does not answer knows of none. Of two that both have
/// no slot, the lower disk gets one.
async fn refuse_twin(handles: &Handles, node: &NodeId, disk: StorageId) -> Result<(), ChangeError> {
    let membership = handles.membership.borrow().clone();
    let voters = known_voters(handles, &membership).into_iter().filter(|voter| voter != node);
    let is_meant = |other| membership.newest_disk(node).is_none_or(|meant| meant == other);
    let is_before = |other| other != disk && (is_meant(other) || other < disk);
    let asked = voters.map(async |voter| {
        let known = tokio::time::timeout(TWIN_TIMEOUT, With::new(&voter, handles).disk_of(node)).await;
        (voter, known.ok().and_then(Result::ok).flatten())
    });
    let mut known = futures_util::future::join_all(asked).await.into_iter();
    match known.find(|(_, known)| known.is_some_and(is_before)) {
        Some((us, _)) => Err(unavailable(Refusal::Twin { node: node.clone(), us })),
        None => Ok(()),
    }
}

/// Gives another node's disk a slot.
pub(in crate::replication::quorum) async fn register(
    handles: &Handles,
    node: &NodeId,
    disk: StorageId,
) -> Result<(), ChangeError> {
    refuse_twin(handles, node, disk).await?;
    write(handles, |now| now.register(node, disk).map_err(unavailable)).await.map(drop)
}

/// True where the change is to be made, false where all is as wished.
async fn check(handles: &Handles, change: &VoterChange) -> Result<bool, ChangeError> {
    let Written { membership, .. } = read(handles).await?;
    let Some(next) = membership.begin(change).map_err(refused(change))? else { return Ok(false) };
    decides(handles, &next).await.map(|()| true)
}

/// Whether those who are to decide from then on are there: once the joint epoch has begun there is no way back.
async fn decides(handles: &Handles, next: &Membership) -> Result<(), ChangeError> {
    let connected = connected(handles).await;
    let Some(told) = next.cannot_decide(|slot| connected.contains(&slot)) else { return Ok(()) };
    Err(unavailable(format!(
        "old and new voters could not decide together now, and nothing could be written: in reach {told}; \
         nothing was changed, try again when more of them are up"
    )))
}

/// Says how a change stands, where that is news.
fn say(handles: &Handles, change: &str, step: String, failed: bool) {
    let status = Some(ChangeStatus { change: change.to_owned(), step, failed });
    handles.progress.send_if_modified(|known| {
        let is_news = *known != status;
        if is_news {
            tracing::info!(?status, "changing voters");
            known.clone_from(&status);
        }
        is_news
    });
}

/// Lets the new voter get level, then begins.
async fn begin(handles: Handles, change: VoterChange) {
    let say = |step: String, failed: bool| say(&handles, &change.to_string(), step, failed);
    let next = handles.membership.borrow().begin(&change);
    if let Ok(Some(next)) = next
        && let Err(why) = prepare(&handles, &change, &next, &say).await
    {
        return say(why, true);
    }
    match write(&handles, |now| now.begin(&change).map_err(refused(&change))).await {
        Ok(next) if next.is_joint() => {
            say(format!("epoch {}: old and new voters decide together", next.epoch()), false);
        }
        Ok(next) => say(format!("done: epoch {}", next.epoch()), false),
        Err(ChangeError::Refused(_, why)) => say(why.to_string(), true),
        Err(error) => say(format!("it could not be begun: {error}"), true),
    }
}

/// Has those who are to replicate more than they do copy it, so that the joint epoch is short, and looks whether it can be
/// left again.
async fn prepare(
    handles: &Handles,
    change: &VoterChange,
    next: &Membership,
    say: &impl Fn(String, bool),
) -> Result<(), String> {
    let gaining: Vec<&NodeId> =
        next.members().iter().filter(|member| next.may_gain(member.replica())).map(|member| &member.node).collect();
    if !gaining.is_empty() {
        let names = gaining.iter().map(|node| node.as_str()).collect::<Vec<_>>().join(", ");
        say(format!("copying what a majority has, on {names}"), false);
    }
    let levelled = gaining.iter().map(async |node| (*node, level(handles, next, node).await));
    for (node, levelled) in futures_util::future::join_all(levelled).await {
        match levelled {
            Err(error) if change.needs(node) => {
                return Err(format!("{node} could not copy what a majority has: {error}; nothing was changed"));
            }
            // It will have to copy the more when it compares.
            Err(error) => tracing::info!(%node, error, "copying what it is to replicate"),
            Ok(()) => {}
        }
    }
    decides(handles, next).await.map_err(|why| why.to_string())
}

/// Waits until a node has all that a majority has of what it is to replicate and does not yet.
async fn level(handles: &Handles, next: &Membership, node: &NodeId) -> Result<(), String> {
    if handles.greeter.node() == *node {
        return catching_up::level::all(handles, next).await.map_err(|why| why.to_string());
    }
    With::new(node, handles).wait_level(next).await.map_err(|error| error.to_string())
}

/// Ends a joint epoch where its new voters know what the old ones chose.
async fn finish(handles: &Handles, membership: &Membership) -> Result<(), ChangeError> {
    let new = membership.new_voters().iter().filter_map(|slot| membership.member(*slot));
    let asked = futures_util::future::join_all(new.map(|new| how_far(handles, new))).await;
    let scanned: BTreeMap<usize, Scanned> = asked.into_iter().flatten().collect();
    let has_compared = |new, old| scan::has_compared(&scanned, membership.epoch(), new, old);
    let new = membership.new_voters();
    let step = format!(
        "epoch {}: {} of {} new voters have compared their rows with a majority of the old ones",
        membership.epoch(),
        new.iter().filter(|new| membership.is_level(**new, has_compared)).count(),
        new.len()
    );
    let change =
        handles.progress.borrow().as_ref().map_or_else(|| "change of voters".to_owned(), |known| known.change.clone());
    say(handles, &change, step, false);
    if !membership.is_scanned(has_compared) {
        return Ok(());
    }
    let joint = membership.epoch();
    let done = write(handles, |now| Ok(if now.epoch() == joint { now.finish() } else { None })).await?;
    say(handles, &change, format!("done: epoch {}", done.epoch()), false);
    Ok(())
}

/// With whom a new voter has compared its rows, as far as it says so.
async fn how_far(handles: &Handles, new: &Member) -> Option<(usize, Scanned)> {
    let slot = new.replica();
    if handles.greeter.slot() == Some(new.slot) {
        return Some((slot, handles.scanned.lock().clone()));
    }
    let asked = tokio::time::timeout(ASK_TIMEOUT, With::new(&new.node, handles).scanned()).await;
    let error = match asked.unwrap_or(Err(Error::Unsettled)) {
        Ok(scanned) => return Some((slot, scanned)),
        Err(error) => error,
    };
    tracing::debug!(peer = %new.node, %error, "asking how far a new voter is");
    None
}

/// Decides alone from now on, as the only voter.
async fn recover(handles: &Handles) -> Result<(), ChangeError> {
    let (membership, disk) = (handles.membership.borrow().clone(), handles.greeter.figures().storage_id);
    let voters = handles.ask(|reply| Input::Voters { reply }).await.map_err(unavailable)?;
    let Voters { me: voting, peers, .. } = voters.ok_or_else(|| unavailable(Error::Stopping))?;
    // Those who are new do not vote, though they are there.
    let is_new = handles.greeter.founding().is_some();
    let has_lost = !handles.lost.borrow().is_empty();
    let is_there = |slot| voting == Some(slot) || peers.iter().any(|(peer, _)| *peer == slot);
    if has_lost && membership.voters().all(|voter| is_there(voter.replica())) {
        // No voter is missing, so nobody will come who has more of what was in the files that failed here.
        return take_as_is(handles, &peers).await;
    }
    if !is_new && membership.quorums().is_met(is_there) {
        return Err(ChangeError::NotLost(
            "a majority of the voters is in reach; to replace a disk, see `cluster replace`",
        ));
    }
    if voting.is_none() && handles.greeter.slot().is_some() {
        // It would be a cluster whose only voter may not vote.
        return Err(ChangeError::NotLost(
            "this node's disk must not vote any more; restart the node, which makes it another disk with the same rows, \
             and ask it again",
        ));
    }
    let alone = membership
        .forced(&handles.greeter.node(), disk)
        .ok_or(ChangeError::NotLost("this node has not heard of any configuration"))?;
    tracing::warn!(epoch = alone.epoch(), was = ?membership.voter_names(), "this node decides alone from now on, as it was told to");
    // As good as chosen: by the decision of whoever runs the cluster.
    decree(handles, &alone, handles.clock.now().wall).await?;
    if has_lost { take_as_is(handles, &[]).await } else { Ok(()) }
}

/// Has this node vote again on shards whose files failed here, with whatever the new ones and these peers have.
async fn take_as_is(handles: &Handles, peers: &[(usize, NodeId)]) -> Result<(), ChangeError> {
    let lost = handles.lost.borrow().clone();
    for shard in lost.clone() {
        let manager = handles.manager.clone();
        blocking(move || manager.renew_if_damaged(&shard)).await.map_err(unavailable)?;
    }
    for (_, peer) in peers {
        With::new(peer, handles).fetch_all(|shard| lost.contains(shard)).await.map_err(unavailable)?;
    }
    let taken = handles.ask(|done| Input::Lost(Lost::TakenAsIs { done })).await.map_err(unavailable)?;
    taken.ok_or_else(|| unavailable(Error::Stopping))
}

/// Goes by this configuration, and tells it, with no vote: in a round of that time, or above what this node knows.
async fn decree(handles: &Handles, membership: &Membership, wall: i64) -> Result<(), ChangeError> {
    let slot = membership.slot_of(&handles.greeter.node(), handles.greeter.figures().storage_id);
    let Some(slot) = slot else { return Err(ChangeError::NotLost("this node would have no slot")) };
    let address = configuration_address();
    let known = match handles.manager.find(&address.shard).await.map_err(unavailable)? {
        Some(open) => open.stored(&address.key).map_err(unavailable)?.map_or(Ballot::ZERO, |row| row.ballot),
        None => Ballot::ZERO,
    };
    let ballot = Ballot::at(wall, slot).max(known.next_of(slot));
    let op = Op::Put(Value::from(membership.encode()));
    let record = Record { ballot, upd: ballot, op, lineage: Lineage::default() };
    install(handles, address, record).await
}

async fn install(handles: &Handles, address: Address, record: Record) -> Result<(), ChangeError> {
    let installed =
        handles.ask(|done| Input::Install { rows: vec![(address, record)], done }).await.map_err(unavailable)?;
    installed.ok_or_else(|| unavailable("the configuration could not be written to this disk"))
}

/// What is in the register, or what it begins with.
async fn read(handles: &Handles) -> Result<Written, ChangeError> {
    let outcome = propose(handles, Update::read()).await?;
    let first = handles.greeter.membership();
    match outcome.before {
        None => Ok(Written { membership: first, upd: None }),
        Some(row) => {
            let membership = Membership::decode(row.value.as_bytes()).map_err(unavailable)?;
            Ok(Written { membership, upd: Some(row.upd) })
        }
    }
}

/// Writes what `change` makes of what is in the register, unless it makes nothing; and waits until this node goes by it.
async fn write(
    handles: &Handles,
    change: impl Fn(&Membership) -> Result<Option<Membership>, ChangeError>,
) -> Result<Membership, ChangeError> {
    for _ in 0..WRITES_MAX {
        let Written { membership, upd } = read(handles).await?;
        let known = membership.with_disks(|node| handles.greeter.disk_of(node));
        let next = match change(&known)? {
            Some(next) if next != membership => next,
            _ => return Ok(membership),
        };
        let condition = upd.map_or(Condition::Absent, Condition::UpdIs);
        let put = update::Change::Put(Value::from(next.encode()));
        let outcome = propose(handles, Update { condition, change: put }).await?;
        if outcome.verdict == Verdict::Written {
            return Ok(next);
        }
    }
    Err(unavailable("others change the configuration at the same time; try again"))
}

fn unavailable(why: impl std::fmt::Display) -> ChangeError {
    ChangeError::Unavailable(why.to_string())
}

fn refused(change: &VoterChange) -> impl Fn(Refused) -> ChangeError {
    move |why| ChangeError::Refused(Box::new(change.clone()), why)
}

async fn propose(handles: &Handles, update: Update) -> Result<update::Outcome, ChangeError> {
    let Address { shard, key } = configuration_address();
    let proposal = Proposal { shard, key, update, timeout: Some(REGISTER_TIMEOUT) };
    let decision = handles.ask(|reply| Input::Propose { proposal, reply }).await.map_err(unavailable)?;
    match decision.ok_or_else(|| unavailable(Error::Stopping))? {
        Decision::Accept(outcome) => Ok(outcome),
        Decision::Reject(why) => Err(unavailable(why)),
        Decision::Timeout => Err(unavailable("no answer in time; it may have been written all the same")),
    }
}
