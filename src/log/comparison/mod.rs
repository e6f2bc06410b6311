//! Compares a node's rows with those of the voters, a range of keys at a time, to find what another program has changed in its file.
//!
//! The node names a version up to which it has every write, and each voter answers once it has got that far. Rows up to that version
//! are then the same everywhere. A voter sends its rows only if their fingerprint differs.

mod verdict;

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use outrigger_protocol::cluster::membership::majority;
use outrigger_protocol::store::digest::Fingerprint;
use outrigger_types::{Ballot, Key, NodeId, ShardId};
use serde::{Deserialize, Serialize};

use self::verdict::{Verdict, judge};
use crate::change::Row;
use crate::in_place::in_place_if_long;
use crate::raft::{CALL_TIMEOUT, Group, identify};
use crate::shards::Shards;
use crate::stream::{ComparedRange, Network, Opening, Writer};
use crate::transfer::rows_to_send;

/// How long a voter may take to read and send a range, which can have a value of the largest size.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Serialize, Deserialize)]
struct RangeAnswer {
    /// The range's last key, or an earlier one if the voter has not read further.
    last: Option<Key>,
    /// `None` if the fingerprints are equal.
    rows: Option<Vec<Row>>,
}

/// A node, and the voters with which it compares.
pub struct Comparison {
    /// The node's.
    pub name: NodeId,
    /// They may include the node.
    pub voters: BTreeSet<NodeId>,
    /// The node's.
    pub shards: Arc<dyn Shards>,
    /// To the voters.
    pub network: Box<dyn Network>,
}

/// What one range has shown.
#[derive(Default)]
pub struct Compared {
    /// The range's last key. `None` if the shard ends with it.
    pub last: Option<Key>,
    /// How many values the node has in it.
    pub values: u64,
    /// Those of their keys included.
    pub bytes: u64,
    /// Each key with the node's row, and the different one of a majority.
    pub wrong: Vec<(Key, Option<Row>, Option<Row>)>,
    /// The keys for which no value has a majority, each with the version of the node's row.
    pub unclear: Vec<(Key, Ballot)>,
}

fn up_to<'a>(rows: &'a [Row], last: Option<&Key>) -> &'a [Row] {
    rows.split_at(rows.partition_point(|row| last.is_none_or(|last| row.key <= *last))).0
}

fn find<'a>(rows: &'a [Row], key: &Key) -> Option<&'a Row> {
    rows.get(rows.binary_search_by_key(&key, |row| &row.key).ok()?)
}

fn fingerprint(rows: &[Row]) -> Fingerprint {
    let of_value = |row: &Row| Some(Fingerprint::of(row.key.as_str(), row.upd(), row.op.value()?));
    let sum = || rows.iter().filter_map(of_value).fold(Fingerprint::default(), Fingerprint::plus);
    in_place_if_long(rows.iter().map(Row::bytes).sum(), sum)
}

impl Comparison {
    fn others(&self) -> impl Iterator<Item = &NodeId> {
        self.voters.iter().filter(|voter| **voter != self.name)
    }

    /// Whether there are other voters, and all are in reach and have their files.
    pub async fn are_others_healthy(&self) -> bool {
        let identities = join_all(self.others().map(|voter| identify(&*self.network, voter))).await;
        !identities.is_empty()
            && identities.iter().all(|identity| identity.as_ref().is_ok_and(|voter| voter.is_healthy))
    }

    /// Compares the next keys. The node has had all writes up to `version` since before the call. It fails without a majority's answers.
    pub async fn next_range(&self, shard: &ShardId, after: Option<Key>, version: Ballot) -> io::Result<Compared> {
        let own = rows_to_send(&*self.shards, shard, after.clone()).await?;
        let last = own.last().map(|row| row.key.clone());
        let range = ComparedRange { shard: shard.clone(), after, last, version, fingerprint: fingerprint(&own) };
        let answers: Vec<_> =
            join_all(self.others().map(|voter| self.ask(voter, &range))).await.into_iter().flatten().collect();
        let last = answers.iter().filter_map(|answer| answer.last.clone()).chain(range.last).min();
        let own = up_to(&own, last.as_ref());
        let others = answers.iter().map(|answer| answer.rows.as_deref().map_or(own, |rows| up_to(rows, last.as_ref())));
        let votes: Vec<_> = others.chain(self.voters.contains(&self.name).then_some(own)).collect();
        if votes.len() < majority(self.voters.len()) {
            return Err(io::Error::other("too few voters have answered"));
        }
        let mut compared = Compared { last, ..Compared::default() };
        for row in own.iter().filter(|row| row.op.value().is_some()) {
            (compared.values, compared.bytes) = (compared.values + 1, compared.bytes + row.bytes() as u64);
        }
        if answers.iter().all(|answer| answer.rows.is_none()) {
            return Ok(compared);
        }
        for key in votes.iter().copied().flatten().chain(own).map(|row| &row.key).collect::<BTreeSet<_>>() {
            let (own, votes) = (find(own, key), votes.iter().map(|rows| find(rows, key)).collect::<Vec<_>>());
            match judge(own, &votes, self.voters.len(), version) {
                Verdict::Stays => {}
                Verdict::Replace(right) => compared.wrong.push((key.clone(), own.cloned(), right.cloned())),
                Verdict::Unclear => compared.unclear.push((key.clone(), own.map_or(version, Row::upd))),
            }
        }
        Ok(compared)
    }

    async fn ask(&self, voter: &NodeId, range: &ComparedRange) -> Option<RangeAnswer> {
        let asking =
            async { self.network.open(voter).await?.begin(&Opening::Compare(range.clone())).await?.1.next().await };
        let answer = tokio::time::timeout(ANSWER_TIMEOUT, asking).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        answer.inspect_err(|error: &io::Error| tracing::debug!(%voter, %error, "no rows to compare with")).ok()
    }
}

pub(crate) async fn answer(group: &Group, range: ComparedRange, mut writer: Writer) -> io::Result<()> {
    if !tokio::time::timeout(CALL_TIMEOUT, group.wait_until_applied(range.version)).await? {
        return Ok(());
    }
    let read = rows_to_send(group.shards(), &range.shard, range.after).await?;
    let last = read.last().map(|row| row.key.clone()).into_iter().chain(range.last).min();
    let rows = up_to(&read, last.as_ref());
    let rows = (fingerprint(rows) != range.fingerprint).then(|| rows.to_vec());
    writer.send(&RangeAnswer { last, rows }).await
}
