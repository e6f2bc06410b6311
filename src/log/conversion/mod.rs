//! Converts the data of releases up to 0.5.0, which agreed on each key by itself, into the first snapshot of each group's log.
//!
//! The rows in the shards' files are all chosen, so copies can be merged in any order (`merge.rs`). A journal also has records that may or may
//! not be chosen. What becomes of those depends on the majority that is asked (`undecided.rs`), so the voters agree on one result by
//! a last round of Paxos (`agreement.rs`). `configurations.rs` says which voters count.

mod agreement;
mod configurations;
mod disputes;
mod merge;
mod undecided;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::join_all;
use outrigger_protocol::clock::Clock;
use outrigger_protocol::cluster::membership::{Membership, names};
use outrigger_protocol::replication::register::{ALL_BALLOTS, Address, Record, Restored};
use outrigger_protocol::store::digest::{Digest, Summary};
use outrigger_types::{Ballot, Key, NodeId, ShardId};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;

use self::agreement::{Converter, Participant, SavedRound};
use self::configurations::Configuration;
use self::undecided::{UndecidedByShard, row_of};
use crate::Time;
use crate::change::Row;
use crate::groups::GroupId;
use crate::journal::SharedJournal;
use crate::raft::identify;
use crate::shards::Shards;
use crate::stream::{Network, Stream, decode, with_loopback};
use crate::voters::Voters;

/// How often a node looks for the others.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// For so many looks, a voter leaves the first try to each one whose name sorts lower. It waits as long for voters that are missing,
/// since those have to fetch all rows afterwards.
const LOOKS_PER_TURN: usize = 8;

/// What a conversion needs of a node beside its [`Shards`].
#[async_trait]
pub trait OldDisk: Send + Sync + 'static {
    /// Those of all shards whose files can be read.
    async fn summaries(&self) -> io::Result<BTreeMap<ShardId, Summary>>;

    /// A shard without a file has an empty one.
    async fn digest(&self, shard: &ShardId) -> io::Result<Digest>;

    /// The shard has all rows up to this GC floor.
    async fn raise_floor(&self, shard: &ShardId, floor: Ballot) -> io::Result<()>;

    /// That of each key's row. The GC floor stands in for a row that is not there.
    async fn ballots(&self, shard: &ShardId, keys: Vec<Key>) -> io::Result<Vec<Ballot>>;

    /// Of all rows and GC floors.
    async fn highest_ballot(&self) -> io::Result<Ballot>;

    /// The row that stands for this `flush`. It has that `version` in the log, so that no GC floor keeps it out.
    fn flush_marker(&self, flush: Ballot, version: Ballot) -> Row;

    /// Makes the state durable, after it has made earlier releases refuse this disk.
    async fn save(&self, state: Bytes) -> io::Result<()>;

    /// Whether this node, or a connected one, is on that disk, and is not known to have lost any of its votes.
    fn is_trusted(&self, node: &NodeId, disk_id: u64) -> bool;
}

/// One node's part in the conversion. Every node has one, but only voters take part in the agreement.
pub struct Conversion {
    /// This node's.
    pub name: NodeId,
    /// The id of its disk, which the log keeps.
    pub disk_id: u64,
    /// The last configuration that this disk knows to be chosen, with its ballot.
    pub configuration: (Ballot, Membership),
    /// The records in its journal that are chosen.
    pub chosen: Vec<(Address, Record)>,
    /// The others.
    pub restored: Restored,
    /// What it has [saved](OldDisk::save) last.
    pub saved: Option<Bytes>,
    /// The present ones, which a node that comes late does not know from its disk.
    pub voters: watch::Receiver<Voters>,
    /// Its files.
    pub disk: Arc<dyn OldDisk>,
    /// The same, as the log uses them.
    pub shards: Arc<dyn Shards>,
    /// To the voters.
    pub network: Arc<dyn Network>,
    /// The streams that other nodes open.
    pub incoming: mpsc::Receiver<Stream>,
    /// An operator's orders to go on without a majority, each answered with whether this node can. A [recovery](crate::Recovery) has to follow.
    pub forced: mpsc::Receiver<oneshot::Sender<bool>>,
    /// No version in the log is before it.
    pub time: Time,
    /// What this node does or waits for, as an operator reads it.
    pub progress: watch::Sender<String>,
}

/// What becomes of a node once the cluster's data is converted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Converted {
    /// It is a voter, with its disk's id and its files. It has to [`finish`] before its replica starts.
    Voter,
    /// It has no vote on this disk, and its files must not be taken for the log's.
    WithoutVote,
}

impl Conversion {
    /// Ends once the result is chosen. It may be dropped at any point, and begun again.
    pub async fn run(self) -> io::Result<Converted> {
        let Self { name, disk_id, configuration, chosen, restored, saved, voters, disk, shards, .. } = self;
        self.progress.send_replace("reading its files".to_owned());
        let mut rows = BTreeMap::<_, Vec<_>>::new();
        for (Address { shard, key }, record) in chosen {
            rows.entry(shard).or_default().push(row_of(key, record));
        }
        for (shard, rows) in rows {
            shards.apply(&shard, rows).await;
        }
        let is_lost = |(shard, refused): (&ShardId, &Ballot)| (*refused == ALL_BALLOTS).then(|| shard.clone());
        let (network, own_streams) = with_loopback(name.clone(), self.network);
        let converter = Arc::new(Converter {
            configurations: Configuration::of_disk(configuration, &restored)?,
            lost: restored.refused.iter().filter_map(is_lost).collect(),
            undecided: UndecidedByShard::of(restored),
            saved: saved.map_or(Ok(SavedRound::default()), |saved| decode(&saved))?.into(),
            highest_ballot: None.into(),
            in_round: Arc::default(),
            time: self.time,
            progress: self.progress,
            name,
            disk_id,
            disk,
            shards,
            network,
        });
        let mut serving = JoinSet::new();
        for streams in [self.incoming, own_streams] {
            serving.spawn(Arc::clone(&converter).serve(streams));
        }
        Ok(converter.until_converted(&voters, self.forced).await)
    }
}

impl Converter {
    async fn until_converted(
        &self,
        voters: &watch::Receiver<Voters>,
        mut orders: mpsc::Receiver<oneshot::Sender<bool>>,
    ) -> Converted {
        let (mut known, mut looks, mut is_forced) = (BTreeSet::from([self.name.clone()]), 0, false);
        loop {
            self.check_files().await;
            let Voters { old, new, .. } = voters.borrow().clone();
            known.extend(old.into_iter().chain(new).chain(self.configurations.iter().flat_map(Configuration::voters)));
            let greeted = join_all(known.iter().map(|voter| self.greet(voter))).await;
            let silent = known.iter().zip(&greeted).filter(|(_, greeted)| greeted.is_err());
            let ended = join_all(silent.map(|(voter, _)| self.outcome_if_log_runs(voter))).await;
            if let Some(converted) = ended.into_iter().flatten().min_by_key(|ended| *ended != Converted::Voter) {
                return converted;
            }
            let (mut participants, obstacles) = self.sort_out(greeted.into_iter().flatten());
            let all = participants.iter().flat_map(|one| &one.greeting.configurations).chain(&self.configurations);
            let current = Configuration::current(all);
            let needed: BTreeSet<_> = current.iter().flat_map(Configuration::voters).collect();
            participants.retain(|one| current.iter().any(|of| of.has_voter(&one.name, one.greeting.disk_id)));
            let disks = participants.iter().map(|one| (one.name.clone(), one.greeting.disk_id)).collect();
            let missing: Vec<_> =
                needed.iter().filter(|voter| participants.iter().all(|one| one.name != **voter)).collect();
            let turn = participants.iter().position(|one| one.name == self.name);
            if let Ok(order) = orders.try_recv() {
                is_forced = turn.is_some();
                let _ = order.send(is_forced);
            }
            let has_quorum = is_forced || current.iter().all(|of| of.has_quorum(&disks));
            let turn = turn.filter(|_| has_quorum);
            if Arc::strong_count(&self.in_round) > 1 {
                looks = 0;
            } else if turn.is_some_and(|turn| looks >= LOOKS_PER_TURN * (turn + usize::from(!missing.is_empty()))) {
                match self.propose(participants, &current).await {
                    Ok(()) => return Converted::Voter,
                    Err(error) => tracing::warn!(%error, "the conversion begins again"),
                }
                looks = 0;
            } else if has_quorum {
                self.report("waiting for the voters to begin".to_owned());
                looks += 1;
            } else {
                let way_out = match self.saved.lock().await.promised {
                    (0, _) => "The earlier release can still run on this disk, to recover from lost files or voters",
                    _ => "If they are lost for good, stop them, and see `outrigger cluster recover --help`",
                };
                self.report(format!(
                    "it needs a majority of the voters, and lacks {}{obstacles}. {way_out}",
                    names(missing)
                ));
                looks = 0;
            }
            known.extend(needed);
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// The nodes whose votes count, and why the others' do not.
    fn sort_out(&self, greeted: impl Iterator<Item = Participant>) -> (Vec<Participant>, String) {
        let (mut participants, mut obstacles) = (Vec::new(), Vec::new());
        for one in greeted {
            match &one.greeting.obstacle {
                Some(why) => obstacles.push(format!("; {} cannot take part: {why}", one.name)),
                None if self.disk.is_trusted(&one.name, one.greeting.disk_id) => participants.push(one),
                None => obstacles.push(format!("; the disk of {} has no vote", one.name)),
            }
        }
        (participants, obstacles.concat())
    }

    /// A voter that has lost its disk runs a replica from its start, which says nothing of the others' data.
    async fn outcome_if_log_runs(&self, voter: &NodeId) -> Option<Converted> {
        let running = identify(&*self.network, voter).await.ok()?;
        let has_converted = self.configurations.iter().any(|of| of.names_disk(running.disk_id));
        if self.saved.lock().await.is_chosen {
            return (has_converted || !running.members.is_empty()).then_some(Converted::Voter);
        }
        let is_member = running.members.contains(&self.disk_id) && self.disk.is_trusted(&self.name, self.disk_id);
        let knows_voters = !running.members.is_empty() || (has_converted && running.has_entries());
        knows_voters.then_some(if is_member { Converted::Voter } else { Converted::WithoutVote })
    }
}

/// Writes each group's first snapshot into the log's journal, if this node knows the result by what it has `saved` last. Otherwise the leaders
/// send it theirs. It may be repeated until a replica has started on that journal.
pub async fn finish(
    saved: &[u8],
    journal: &SharedJournal,
    shards: impl Fn(GroupId) -> Arc<dyn Shards>,
    clock: Arc<dyn Clock>,
) -> io::Result<()> {
    let SavedRound { accepted: Some((_, decided)), is_chosen: true, .. } = decode(saved)? else { return Ok(()) };
    for (shard, rows) in decided.rows {
        shards(GroupId::of(&shard)).apply(&shard, rows).await;
    }
    for group in GroupId::all() {
        decided.snapshot.clone().write(journal.of(group), shards(group), Arc::clone(&clock)).await?;
    }
    Ok(())
}
