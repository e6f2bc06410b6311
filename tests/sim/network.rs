//! The network between the hosts: seeded delays, losses, doubles, and directions that are cut.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use outrigger::transport::Lane;
use outrigger::transport::memory::{MessageOutcome, NetworkModel, TrafficKind};
use outrigger::types::NodeId;
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::later;
use crate::random;
use crate::sometimes::sometimes;

/// As QUIC's idle timeout.
pub(crate) const IDLE_LIMIT: Duration = Duration::from_secs(3);
const DELAY_MS_MAX: u64 = 40;
/// One packet in so many takes many times as long.
const SLOW_ONE_IN: u32 = 100;
const SLOWER: u64 = 20;

pub(crate) struct SeededWeather {
    inner: Mutex<Inner>,
}

struct Inner {
    random: StdRng,
    /// Directions that nothing passes.
    cuts: BTreeSet<(NodeId, NodeId)>,
    /// Directions in which everything takes this much longer.
    lags: BTreeMap<(NodeId, NodeId), Duration>,
    /// The nodes that run a later version of the program.
    later: BTreeSet<NodeId>,
    /// The range of delays of this world.
    delay_ms_max: u64,
    loss: f64,
    twice: f64,
    /// Of all messages, requests and answers that each node has sent.
    bytes: BTreeMap<NodeId, usize>,
    /// How many requests each node has sent, without the periodic question whether any rows differ.
    requests: BTreeMap<NodeId, usize>,
}

impl SeededWeather {
    pub(crate) fn new(seed: u64) -> Self {
        let mut random = random::stream(seed, "weather");
        let delay_ms_max = random.random_range(0..=DELAY_MS_MAX);
        // Half of the worlds lose and double nothing of what is not cut.
        let rough = random.random_bool(0.5);
        let (loss, twice) =
            if rough { (random.random_range(0.0..0.05), random.random_range(0.0..0.15)) } else { (0.0, 0.0) };
        let (cuts, lags, later, bytes, requests) = Default::default();
        Self { inner: Mutex::new(Inner { random, cuts, lags, later, delay_ms_max, loss, twice, bytes, requests }) }
    }

    /// From now on nothing passes from `from` to `to`; what passes the other way is up to the other direction.
    pub(crate) fn cut(&self, from: &NodeId, to: &NodeId) {
        self.inner.lock().cuts.insert((from.clone(), to.clone()));
    }

    /// From now on everything passes between the two in both directions, and takes this much longer.
    pub(crate) fn link(&self, one: &NodeId, other: &NodeId, lag: Duration) {
        let mut inner = self.inner.lock();
        for direction in [(one.clone(), other.clone()), (other.clone(), one.clone())] {
            inner.cuts.remove(&direction);
            inner.lags.insert(direction, lag);
        }
    }

    /// From now on what `node` says is said by a later version of the program, or by this one.
    pub(crate) fn set_version(&self, node: &NodeId, is_later: bool) {
        let mut inner = self.inner.lock();
        if is_later {
            inner.later.insert(node.clone());
        } else {
            inner.later.remove(node);
        }
    }

    /// All directions are whole again.
    pub(crate) fn mend(&self) {
        let mut inner = self.inner.lock();
        inner.cuts.clear();
        inner.lags.clear();
    }

    /// From now on delays are those within a data centre.
    pub(crate) fn quicken(&self) {
        self.inner.lock().delay_ms_max = 2;
    }

    /// From now on the only delays are the lags of links.
    pub(crate) fn steady(&self) {
        self.inner.lock().delay_ms_max = 0;
    }

    /// How many requests this node has sent so far, and how many bytes all nodes have.
    pub(crate) fn traffic(&self, of: &NodeId) -> (usize, usize) {
        let inner = self.inner.lock();
        (inner.requests.get(of).copied().unwrap_or_default(), inner.bytes.values().sum())
    }

    pub(crate) fn bytes_sent_by(&self, node: &NodeId) -> usize {
        self.inner.lock().bytes.get(node).copied().unwrap_or_default()
    }

    /// From now on nothing is lost or doubled by chance.
    pub(crate) fn calm(&self) {
        let mut inner = self.inner.lock();
        (inner.loss, inner.twice) = (0.0, 0.0);
    }
}

impl Inner {
    fn delay(&mut self, from: &NodeId, to: &NodeId) -> Duration {
        let lag = self.lags.get(&(from.clone(), to.clone())).copied().unwrap_or_default();
        let slow = if self.random.random_ratio(1, SLOW_ONE_IN) { SLOWER } else { 1 };
        lag + Duration::from_millis(self.random.random_range(0..=self.delay_ms_max) * slow)
    }

    fn loses(&mut self, from: &NodeId, to: &NodeId) -> bool {
        self.cuts.contains(&(from.clone(), to.clone())) || self.random.random_bool(self.loss)
    }
}

impl NetworkModel for SeededWeather {
    fn message(&self, from: &NodeId, to: &NodeId, _lane: Lane, _bytes: usize) -> MessageOutcome {
        let mut inner = self.inner.lock();
        if inner.loses(from, to) {
            sometimes!("a message was lost");
            return MessageOutcome::Lost;
        }
        let twice = inner.twice;
        if inner.random.random_bool(twice) {
            sometimes!("a message came twice");
            return MessageOutcome::Twice(inner.delay(from, to), inner.delay(from, to));
        }
        MessageOutcome::Arrives(inner.delay(from, to))
    }

    fn packet(&self, from: &NodeId, to: &NodeId) -> Option<Duration> {
        let mut inner = self.inner.lock();
        (!inner.loses(from, to)).then(|| inner.delay(from, to))
    }

    fn said(&self, by: &NodeId, words: TrafficKind, bytes: Bytes) -> Bytes {
        let mut inner = self.inner.lock();
        *inner.bytes.entry(by.clone()).or_default() += bytes.len();
        let is_counted = words == TrafficKind::Request && !bytes.ends_with(b"Root");
        *inner.requests.entry(by.clone()).or_default() += usize::from(is_counted);
        let is_later = inner.later.contains(by);
        drop(inner);
        let enclosure = later::enclosure_of(words, &bytes).unwrap_or_default();
        if is_later { [enclosure, &later::said(words, &bytes[enclosure.len()..])].concat().into() } else { bytes }
    }

    fn idle_limit(&self) -> Option<Duration> {
        Some(IDLE_LIMIT)
    }
}
