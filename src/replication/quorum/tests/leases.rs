//! Tests of leases (rule 20 of docs/protocol.md), and of the silence after which fresh reads fall back, on whole drivers.

use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::*;
use crate::replication::register::GRANTOR_TERM;
use crate::store::update::Change;

const MS: Duration = Duration::from_millis(1);
/// Enough for a write with a recall, and far less than a term.
const PROMPT: Duration = Duration::from_millis(40);

/// Loses the protocol's messages to the `deaf` nodes, and closes no connection.
#[derive(Default)]
struct DeafNodes {
    deaf: Mutex<Vec<&'static str>>,
    more_delay_ms: AtomicU64,
    sent_by_observer: AtomicU64,
}

impl NetworkModel for DeafNodes {
    fn message(&self, from: &NodeId, to: &NodeId, lane: Lane, _: usize) -> MessageOutcome {
        self.sent_by_observer.fetch_add(u64::from(lane == Lane::Protocol && from.as_str() == "d"), Ordering::Relaxed);
        let is_lost = self.deaf.lock().contains(&to.as_str());
        if is_lost { MessageOutcome::Lost } else { MessageOutcome::Arrives(self.round_trip() / 2) }
    }

    fn packet(&self, _: &NodeId, _: &NodeId) -> Option<Duration> {
        Some(MS)
    }

    fn round_trip(&self) -> Duration {
        2 * (MS + Duration::from_millis(self.more_delay_ms.load(Ordering::Relaxed)))
    }
}

/// Three voters, and the observer d at index 3. All have the key `k`.
async fn start() -> (Cluster, Arc<DeafNodes>) {
    let model = Arc::<DeafNodes>::default();
    let mut cluster = Cluster::start_on(Network::with_model(model.clone())).await;
    cluster.join("d", &[]).await;
    cluster.nodes[3].wait_ready().await;
    cluster.nodes[3].wait_reachable(3).await;
    cluster.put_everywhere("k", "v").await;
    (cluster, model)
}

impl Node {
    /// Reads as a client does, and returns whether leases have vouched for all versions.
    fn is_leased(&self, read: &[ReadVersion]) -> bool {
        let mut versions = read.iter().cloned().enumerate().collect();
        self.replicator.fresh.remove_leased(&shard(), &mut versions);
        self.replicator.inputs.try_send(Input::RenewLeases).unwrap();
        versions.is_empty()
    }

    async fn lease(&self, names: &[&str]) -> Vec<ReadVersion> {
        let read = self.read_versions(names).await;
        wait_until("the keys are leased", async || self.is_leased(&read)).await;
        read
    }

    async fn time_of(&self, work: impl Future) -> Duration {
        let began = self.clock.monotonic();
        work.await;
        self.clock.monotonic() - began
    }

    /// Writes these keys in a transaction that also reads `k`.
    async fn write_beside_k(&self, names: &[&str]) {
        let mut transaction = Transaction::read([key("k")]);
        transaction.then.extend(names.iter().map(|name| (key(name), Change::Put("new".into()))));
        assert!(matches!(self.replicator.transact(&shard(), transaction, None).await, Decision::Accept(_)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_promptly_recalls_the_keys_that_it_changes_and_no_others() {
    let (cluster, _) = start().await;
    let writer = &cluster.nodes[0];
    for (holder, [single, bundled]) in [(0, ["s0", "z0"]), (1, ["s1", "z1"]), (3, ["s3", "z3"])] {
        let holder = &cluster.nodes[holder];
        let read = holder.lease(&["k", single, bundled]).await;
        assert!(writer.time_of(writer.update_ok(single, put("new"))).await < PROMPT);
        assert!(!holder.is_leased(&read[1..2]) && holder.is_leased(&read[2..]));
        assert!(writer.time_of(writer.write_beside_k(&["first", bundled])).await < PROMPT);
        assert!(!holder.is_leased(&read[2..]) && holder.is_leased(&read[..1]));
    }
}

#[tokio::test(start_paused = true)]
async fn a_holder_that_hears_nothing_delays_writes_for_one_term() {
    for is_bundle in [false, true] {
        let (cluster, model) = start().await;
        let (writer, holder) = (&cluster.nodes[0], &cluster.nodes[3]);
        let read = holder.lease(&["x", "y"]).await;
        model.deaf.lock().push("d");
        let reading = async {
            loop {
                holder.is_leased(&read);
                sleep(10 * MS).await;
            }
        };
        let writing = async {
            let write = async {
                if is_bundle {
                    writer.write_beside_k(&["x"]).await;
                } else {
                    drop(writer.update_ok("x", put("new")).await);
                }
            };
            assert!(writer.time_of(write).await < 300 * MS);
            assert!(!holder.is_leased(&read[..1]));
            sleep(100 * MS).await;
            assert!(writer.time_of(writer.update_ok("y", put("new"))).await < PROMPT);
        };
        tokio::select! {
            () = reading => {}
            () = writing => {}
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_holder_sends_nothing_delays_nobody_and_gets_its_other_leases_back() {
    let (cluster, model) = start().await;
    let (writer, holder) = (&cluster.nodes[0], &cluster.nodes[3]);
    let sent_in_a_minute = async || {
        sleep(Duration::from_secs(10)).await;
        model.sent_by_observer.store(0, Ordering::Relaxed);
        sleep(Duration::from_secs(60)).await;
        model.sent_by_observer.load(Ordering::Relaxed)
    };
    let without_leases = sent_in_a_minute().await;
    let read = holder.lease(&["k", "x", "y"]).await;
    assert!(sent_in_a_minute().await <= without_leases + 3);

    model.deaf.lock().push("d");
    assert!(writer.time_of(writer.update_ok("k", put("new"))).await < PROMPT);
    model.deaf.lock().clear();
    assert!(!holder.is_leased(&read[1..2]));
    sleep(PROMPT).await;
    assert!(holder.is_leased(&read[1..]) && !holder.is_leased(&read[..1]));
}

#[tokio::test(start_paused = true)]
async fn a_voter_outlasts_its_terms_when_it_stops_and_when_it_starts() {
    let (mut cluster, _) = start().await;
    // Long enough for the clock to pass the ceiling, for which a start waits too.
    sleep(Duration::from_secs(5)).await;
    cluster.stop(2).await;
    let (read, clock) = (cluster.nodes[3].lease(&["k"]).await, cluster.nodes[3].clock.clone());
    cluster.stop(1).await;
    assert!(!cluster.nodes[3].is_leased(&read));
    sleep(Duration::from_secs(5)).await;
    let began = clock.monotonic();
    cluster.start_node(1).await;
    assert!(clock.monotonic() >= began + GRANTOR_TERM);
}

#[tokio::test(start_paused = true)]
async fn a_majority_is_lost_after_half_a_second_of_silence_beyond_its_round_trip() {
    let (cluster, model) = start().await;
    let (reader, shard) = (&cluster.nodes[3], shard());
    let lost = || reader.replicator.fresh.majority_lost(&shard);
    model.deaf.lock().push("a");
    assert!(timeout(2000 * MS, lost()).await.is_err());

    model.deaf.lock().push("b");
    assert!((490 * MS..650 * MS).contains(&reader.time_of(lost()).await));
    assert!(lost().now_or_never().is_some() && reader.replicator.fallback_warning().is_some());

    model.deaf.lock().pop();
    wait_until("the majority is back", async || reader.replicator.fallback_warning().is_none()).await;
    model.more_delay_ms.store(400, Ordering::Relaxed);
    assert!(timeout(5000 * MS, lost()).await.is_err());
}

/// Regression: a restarted observer read from its copy beside a majority, because it had no slot yet.
#[tokio::test(start_paused = true)]
async fn a_node_that_is_still_joining_does_not_fall_back_beside_a_majority() {
    let (mut cluster, shard) = (Cluster::start().await, shard());
    // The voters cannot agree on a slot, but they are in reach.
    (0..2).for_each(|n| cluster.isolate(n));
    let joining = cluster.join("d", &NAMES).await;
    let fresh = &cluster.nodes[joining].replicator.fresh;
    let refusals = async {
        while !fresh.on_refused(&shard) {
            sleep(10 * MS).await;
        }
    };
    let falls_back = futures_util::future::select(Box::pin(refusals), fresh.majority_lost(&shard));
    assert!(timeout(10_000 * MS, falls_back).await.is_err());
    ["a", "b"].iter().for_each(|voter| cluster.cut("d", voter));
    assert!(timeout(1_000 * MS, fresh.majority_lost(&shard)).await.is_ok());
}
