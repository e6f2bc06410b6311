//! One round of Paxos, whose value is the result of the conversion. The proposer talks to itself as it does to the others.
//!
//! ```text
//!   proposer                              each voter
//!     ├── its round ──────────────────────► promises it; earlier releases refuse its disk from now on
//!     │◄─ undecided records, and all rows ──┤
//!     ├── all rows, and the records' keys ► │
//!     │◄─ disputes, and those keys' ballots ┤
//!     ├── the result ─────────────────────► syncs the rows, and accepts the result
//!     └── it is chosen ───────────────────► notes that
//! ```
//!
//! No log runs before a majority has noted the result. So a majority begins with the first snapshot, and any majority can elect a leader.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use futures_util::future::try_join_all;
use outrigger_types::{Ballot, Key, NodeId, ShardId, Slot};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use super::configurations::Configuration;
use super::disputes::{Dispute, settle};
use super::undecided::UndecidedByShard;
use super::{OldDisk, merge};
use crate::Time;
use crate::change::Row;
use crate::raft::{CALL_TIMEOUT, FirstSnapshot};
use crate::shards::Shards;
use crate::stream::{Network, Opening, Reader, Stream, Writer, encode};
use crate::transfer::has_key;

/// A counter, and the proposer's disk.
type RoundNumber = (u64, u64);

/// The result of the conversion, for a voter that has its proposer's rows.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Decided {
    /// They replace those in the files.
    pub(super) rows: BTreeMap<ShardId, Vec<Row>>,
    pub(super) snapshot: FirstSnapshot,
}

/// What a voter keeps on its disk.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct SavedRound {
    pub(super) promised: RoundNumber,
    pub(super) accepted: Option<(RoundNumber, Decided)>,
    pub(super) is_chosen: bool,
}

/// A node's first answer. It promises nothing.
#[derive(Serialize, Deserialize)]
pub(super) struct Greeting {
    pub(super) disk_id: u64,
    pub(super) configurations: Vec<Configuration>,
    /// Why it cannot take part.
    pub(super) obstacle: Option<String>,
    promised: RoundNumber,
}

#[derive(Serialize, Deserialize)]
struct Promise {
    accepted: Option<(RoundNumber, Decided)>,
    undecided: UndecidedByShard,
    highest_ballot: Ballot,
}

/// A node that has answered, and waits for a round.
pub(super) struct Participant {
    pub(super) name: NodeId,
    pub(super) greeting: Greeting,
    writer: Writer,
    reader: Reader,
}

pub(super) struct Converter {
    pub(super) name: NodeId,
    pub(super) disk_id: u64,
    pub(super) configurations: Vec<Configuration>,
    pub(super) undecided: UndecidedByShard,
    /// The shards whose files the earlier release was restoring.
    pub(super) lost: BTreeSet<ShardId>,
    /// Or why the files cannot be read. `None` before the first try has ended.
    pub(super) highest_ballot: parking_lot::Mutex<Option<Result<Ballot, String>>>,
    pub(super) saved: tokio::sync::Mutex<SavedRound>,
    /// Each round in which this voter takes part holds a clone.
    pub(super) in_round: Arc<()>,
    pub(super) disk: Arc<dyn OldDisk>,
    pub(super) shards: Arc<dyn Shards>,
    pub(super) network: Arc<dyn Network>,
    pub(super) time: Time,
    pub(super) progress: watch::Sender<String>,
}

impl Converter {
    pub(super) fn report(&self, progress: String) {
        self.progress.send_if_modified(|shown| std::mem::replace(shown, progress) != *shown);
    }

    fn files(&self) -> (&dyn OldDisk, &dyn Shards) {
        (&*self.disk, &*self.shards)
    }

    /// Reads what a round needs, unless that is done. So a damaged file is found while the earlier release can still repair it.
    pub(super) async fn check_files(&self) {
        if !matches!(*self.highest_ballot.lock(), Some(Ok(_))) {
            let reading = async {
                self.disk.summaries().await?;
                self.ballots(self.undecided.keys()).await?;
                self.disk.highest_ballot().await
            };
            let read = reading.await.map_err(|error| error.to_string());
            *self.highest_ballot.lock() = Some(read);
        }
    }

    /// The highest ballot in this node's files, or why it cannot take part.
    fn readiness(&self) -> Result<Ballot, String> {
        if let Some(shard) = self.lost.first().or(self.shards.failed().first()) {
            return Err(format!("its file of {shard} is lost"));
        }
        if !self.disk.is_trusted(&self.name, self.disk_id) {
            return Err("its disk has no vote".to_owned());
        }
        match self.highest_ballot.lock().clone() {
            None => Err("it is reading its files".to_owned()),
            Some(_) if !self.shards.is_healthy() => {
                Err("a file takes no rows; if its disk is full, make room or raise node.disk_max".to_owned())
            }
            Some(read) => read,
        }
    }

    async fn ballots(&self, keys: Vec<(ShardId, Vec<Key>)>) -> io::Result<Vec<Vec<Ballot>>> {
        let mut ballots = Vec::new();
        for (shard, keys) in keys {
            ballots.push(self.disk.ballots(&shard, keys).await?);
        }
        Ok(ballots)
    }

    pub(super) async fn greet(&self, name: &NodeId) -> io::Result<Participant> {
        let greeting = async {
            let (writer, mut reader) = self.network.open(name).await?.begin(&Opening::Conversion).await?;
            Ok(Participant { name: name.clone(), greeting: reader.next().await?, writer, reader })
        };
        tokio::time::timeout(CALL_TIMEOUT, greeting).await?
    }

    /// The `voters` are a quorum of each of the `current` configurations. It fails unless all of them note that the result is chosen.
    pub(super) async fn propose(&self, mut voters: Vec<Participant>, current: &[Configuration]) -> io::Result<()> {
        let round = (1 + voters.iter().map(|voter| voter.greeting.promised.0).max().unwrap_or(0), self.disk_id);
        let (mut earlier, mut undecided, mut highest_ballot) = (Vec::new(), UndecidedByShard::default(), Ballot::ZERO);
        for Participant { name, writer, reader, .. } in &mut voters {
            writer.send(&round).await?;
            let promise: Promise = reader.next_in_parts().await?;
            earlier.extend(promise.accepted);
            undecided.add(promise.undecided);
            highest_ballot = highest_ballot.max(promise.highest_ballot);
            merge::receive(self.files(), (writer, reader), None, |rows| {
                self.report(format!("merging from {name}: {rows}"));
            })
            .await?;
        }
        self.report("giving all rows to the voters".to_owned());
        let merging = voters.iter_mut().map(|Participant { writer, reader, .. }| async move {
            merge::send(self.files(), (writer, reader)).await?;
            reader.next_in_parts::<Vec<Dispute>>().await
        });
        let disputes = try_join_all(merging).await?.into_iter().flatten().collect();
        let rows = decide(undecided, &mut voters).await?;
        let decided = &match earlier.into_iter().max_by_key(|(round, _)| *round) {
            Some((_, decided)) => decided,
            None => self.result_of((rows, disputes), highest_ballot, &voters, current)?,
        };
        let accepting = voters.iter_mut().map(|Participant { writer, reader, .. }| async move {
            writer.send_in_parts(decided).await?;
            reader.next::<()>().await
        });
        try_join_all(accepting).await?;
        let noting = voters.iter_mut().map(|Participant { writer, reader, .. }| async {
            writer.send(&()).await?;
            reader.next::<()>().await
        });
        try_join_all(noting).await.map(drop)
    }

    fn result_of(
        &self,
        (mut rows, mut disputes): (BTreeMap<ShardId, Vec<Row>>, Vec<Dispute>),
        highest_ballot: Ballot,
        voters: &[Participant],
        current: &[Configuration],
    ) -> io::Result<Decided> {
        let (chosen, latest) = current.first().zip(current.last()).ok_or(io::ErrorKind::NotFound)?;
        let ballots = rows.values().flatten().map(|row| row.version).chain(latest.flushes().map(|(_, flush)| flush));
        let highest = ballots.fold(highest_ballot, Ballot::max).nanos().max((self.time)());
        let version = Ballot::at(highest + Ballot::TICK, Slot::default());
        disputes.retain(|Dispute { shard, row, .. }| !rows.get(shard).is_some_and(|rows| has_key(rows, &row.key)));
        for (shard, row) in settle(disputes, voters.len(), version) {
            rows.entry(shard).or_default().push(row);
        }
        for (shard, flush) in latest.flushes() {
            rows.entry(shard.clone()).or_default().push(self.disk.flush_marker(flush, version));
        }
        let disks = voters.iter().map(|voter| (voter.name.clone(), voter.greeting.disk_id)).collect();
        let (voters, epoch) = chosen.first_voters(&disks);
        Ok(Decided { rows, snapshot: FirstSnapshot { voters, epoch, version } })
    }

    pub(super) async fn serve(self: Arc<Self>, mut streams: mpsc::Receiver<Stream>) {
        // The transport bounds the streams of each peer.
        let mut serving = JoinSet::new();
        while let Some(stream) = streams.recv().await {
            while serving.try_join_next().is_some() {}
            let (converter, (mut writer, mut reader)) = (Arc::clone(&self), stream.split());
            serving.spawn(async move {
                if let Ok(Some(round)) = converter.answer_greeting(&mut writer, &mut reader).await
                    && let Err(error) = converter.take_part(round, &mut writer, &mut reader).await
                {
                    tracing::warn!(%error, "this voter's part in the conversion has broken off");
                }
            });
        }
    }

    /// Returns the round that the other node begins.
    async fn answer_greeting(&self, writer: &mut Writer, reader: &mut Reader) -> io::Result<Option<RoundNumber>> {
        let Opening::Conversion = reader.next().await? else { return Ok(None) };
        let (configurations, promised) = (self.configurations.clone(), self.saved.lock().await.promised);
        writer
            .send(&Greeting { disk_id: self.disk_id, configurations, obstacle: self.readiness().err(), promised })
            .await?;
        reader.next().await.map(Some)
    }

    async fn take_part(&self, round: RoundNumber, writer: &mut Writer, reader: &mut Reader) -> io::Result<()> {
        let (_in_round, highest_ballot) = (Arc::clone(&self.in_round), self.readiness().map_err(io::Error::other)?);
        let accepted = self.save_in(round, |saved| saved.promised = round).await?.accepted;
        self.report("giving its rows to the voter that decides".to_owned());
        writer.send_in_parts(&Promise { accepted, undecided: self.undecided.clone(), highest_ballot }).await?;
        merge::send(self.files(), (writer, reader)).await?;
        let (mut disputes, report) = (Vec::new(), |rows| self.report(format!("getting rows: {rows}")));
        merge::receive(self.files(), (writer, reader), Some(&mut disputes), report).await?;
        writer.send_in_parts(&disputes).await?;
        let ballots = self.ballots(reader.next_in_parts().await?).await?;
        writer.send_in_parts(&ballots).await?;
        let decided = reader.next_in_parts().await?;
        self.report("syncing its files".to_owned());
        self.shards.sync().await?;
        self.save_in(round, |saved| saved.accepted = Some((round, decided))).await?;
        writer.send(&()).await?;
        reader.next::<()>().await?;
        self.save_in(round, |saved| saved.is_chosen = true).await?;
        writer.send(&()).await
    }

    /// Refuses once a later round has this voter's promise.
    async fn save_in(&self, round: RoundNumber, change: impl FnOnce(&mut SavedRound)) -> io::Result<SavedRound> {
        let mut saved = self.saved.lock().await;
        if saved.promised > round {
            return Err(io::Error::other("another voter has begun a later round"));
        }
        let mut changed = saved.clone();
        change(&mut changed);
        self.disk.save(encode(&changed)?).await?;
        saved.clone_from(&changed);
        Ok(changed)
    }
}

/// Checksums cover versions and not ballots, so the merged rows do not tell which votes are outdated. Each voter is asked.
async fn decide(undecided: UndecidedByShard, voters: &mut [Participant]) -> io::Result<BTreeMap<ShardId, Vec<Row>>> {
    let keys = undecided.keys();
    let mut stored = vec![BTreeMap::<Key, Ballot>::new(); keys.len()];
    for Participant { writer, reader, .. } in voters {
        writer.send_in_parts(&keys).await?;
        let ballots: Vec<Vec<Ballot>> = reader.next_in_parts().await?;
        for ((stored, (_, keys)), ballots) in stored.iter_mut().zip(&keys).zip(ballots) {
            for (key, ballot) in keys.iter().zip(ballots) {
                let highest = stored.entry(key.clone()).or_default();
                *highest = ballot.max(*highest);
            }
        }
    }
    Ok(undecided.0.into_iter().zip(stored).map(|((shard, records), stored)| (shard, records.decide(&stored))).collect())
}
