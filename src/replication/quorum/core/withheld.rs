//! Loads the values that replicas have withheld from this node's rounds (rule 30 of docs/protocol.md), on tasks beside the driver.

use std::collections::BTreeMap;

use tokio_util::task::AbortOnDropHandle;

use super::Core;
use crate::clock::Now;
use crate::replication::peer_protocol::PeerMessage;
use crate::replication::quorum::handles::{Handles, HelperError, blocking};
use crate::replication::quorum::input::Input;
use crate::replication::quorum::peer_client::PeerClient;
use crate::replication::quorum::reply::Undecided;
use crate::replication::register::WantedValues;
use crate::replication::repair::split_into_requests;
use crate::replication::wire::Answer;
use crate::store::Rejection;
use crate::store::transaction::FOUND_BYTES_MAX;
use crate::store::update::{Op, Row};
use crate::timers::VALUE_SOURCE_STALL;
use crate::types::{Ballot, Key, NodeId, ShardId};

/// A round without a client settles a bundle, whose keys stay blocked until then. So it may load more than any transaction.
const SETTLING_BYTES_MAX: usize = 4 * FOUND_BYTES_MAX;
/// How many rows are read from this node's file in one go. A load that is given up ends after those.
const READ_KEYS_MAX: usize = 8;

impl Core {
    pub(super) fn load_wanted_values(&mut self, now: Now) {
        for WantedValues { ballot, shard, versions, has_others_keys, replicas, snapshot } in
            self.rounds.take_wanted_values()
        {
            let (has_copy, is_complete) = (!self.is_remote(&shard), self.has_complete_copy(&shard));
            let client = self.rounds.proposer().client_of(ballot);
            let options = client.and_then(|id| self.requests.options_of(id));
            if options.as_ref().is_some_and(|options| options.leaves_withheld)
                && let Some((id, snapshot)) = client.zip(snapshot)
            {
                self.rounds.drop_loading_read(now, ballot);
                self.requests.return_to_caller(id, Undecided::Withheld(snapshot));
                continue;
            }
            let bytes_max = match client {
                Some(_) if is_complete => FOUND_BYTES_MAX,
                // No memory is reserved for them, because their size was not known.
                Some(_) => self.handles.store.memory().request_work.min(FOUND_BYTES_MAX),
                None => SETTLING_BYTES_MAX,
            };
            let mut load = ValueLoader { shard, missing: versions, found: Vec::new(), bytes: 0, bytes_max };
            for (key, Row { value, upd }) in options.map(|options| options.known_rows.clone()).unwrap_or_default() {
                load.add(key, upd, Op::Put(value));
            }
            let peers = self.members.voters().peers.into_iter().filter(|(slot, _)| replicas.contains(slot));
            let peers = peers.map(|(_, node)| node).collect();
            let handles = self.handles.clone();
            let task = tokio::spawn(async move {
                let loaded = load
                    .run(&handles, has_copy, peers)
                    .await
                    .ok_or_else(|| too_large_error(bytes_max, has_others_keys));
                // The send fails only during shutdown.
                let _ = handles.inputs.send(Input::ValuesLoaded { ballot, loaded }).await;
            });
            self.value_loads.insert(ballot, AbortOnDropHandle::new(task));
        }
    }

    /// Ends the loads for which no round waits any more.
    pub(super) fn drop_unwanted_loads(&mut self) {
        self.value_loads.retain(|ballot, _| self.rounds.proposer().is_reading_or_preparing(*ballot));
    }
}

fn too_large_error(bytes_max: usize, has_others_keys: bool) -> Rejection {
    if has_others_keys {
        return Rejection::Busy("an unfinished transaction on large values has one of the keys; try again".to_owned());
    }
    Rejection::Refused(format!(
        "the keys of a transaction hold at most {bytes_max} bytes on this node; name fewer of them at once"
    ))
}

/// Waits for the next step of a source. The last source may take any time, since its link may just be slow.
async fn step_of_source<T>(
    is_last: bool,
    step: impl Future<Output = Result<T, HelperError>>,
) -> Result<T, HelperError> {
    if is_last {
        return step.await;
    }
    tokio::time::timeout(VALUE_SOURCE_STALL, step).await.unwrap_or(Err(HelperError::GaveWay))
}

struct ValueLoader {
    shard: ShardId,
    missing: BTreeMap<Key, Ballot>,
    found: Vec<(Key, Row)>,
    bytes: usize,
    bytes_max: usize,
}

impl ValueLoader {
    /// What a source lacks or fails to give is left to the next. The round starts over if none has it. `None` if the values are too large.
    async fn run(mut self, handles: &Handles, has_copy: bool, peers: Vec<NodeId>) -> Option<Vec<(Key, Row)>> {
        if has_copy && let Err(error) = self.read_copy(handles, peers.is_empty()).await {
            tracing::debug!(shard = %self.shard, %error, "withheld values were not read here");
        }
        for peer in &peers {
            if let Err(error) = self.fetch(&PeerClient::new(peer, handles), peers.last() == Some(peer)).await {
                tracing::debug!(shard = %self.shard, %peer, %error, "withheld values were not fetched");
            }
        }
        (!self.is_full()).then_some(self.found)
    }

    fn is_full(&self) -> bool {
        self.bytes > self.bytes_max
    }

    fn missing_keys(&self) -> Vec<Key> {
        if self.is_full() { Vec::new() } else { self.missing.keys().cloned().collect() }
    }

    fn add(&mut self, key: Key, upd: Ballot, op: Op) {
        if let Op::Put(value) = op
            && self.missing.get(&key) == Some(&upd)
        {
            self.missing.remove(&key);
            self.bytes += value.as_bytes().len();
            self.found.push((key, Row { value, upd }));
        }
    }

    async fn read_copy(&mut self, handles: &Handles, is_last: bool) -> Result<(), HelperError> {
        let Some(copy) = step_of_source(is_last, async { Ok(handles.store.find(&self.shard).await?) }).await? else {
            return Ok(());
        };
        for keys in self.missing_keys().chunks(READ_KEYS_MAX) {
            let (copy, keys) = (copy.clone(), keys.to_vec());
            let read = move || {
                keys.into_iter().map(|key| Ok((copy.stored_without_caching(&key)?, key))).collect::<Result<Vec<_>, _>>()
            };
            for (row, key) in step_of_source(is_last, blocking(read)).await? {
                row.into_iter().for_each(|row| self.add(key.clone(), row.upd, row.op));
            }
            if self.is_full() {
                break;
            }
        }
        Ok(())
    }

    async fn fetch(&mut self, peer: &PeerClient<'_>, is_last: bool) -> Result<(), HelperError> {
        for keys in split_into_requests(self.missing_keys()) {
            let mut answers = step_of_source(is_last, peer.ask(&PeerMessage::Rows(self.shard.clone(), keys))).await?;
            while let Some(answer) = step_of_source(is_last, answers.next()).await? {
                let Answer::Rows(rows) = answer else { return Err(HelperError::UnexpectedAnswer) };
                rows.into_iter().for_each(|(key, record)| self.add(key, record.upd, record.op));
                if self.is_full() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}
