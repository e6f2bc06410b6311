//! Tests of local writes: they are kept without a quorum and across restarts, and later proposed or superseded.
//!
//! A *local write* is journalled and answered at once. It waits in its node's *outbox* until there is a quorum, and is then *drained*
//! (chosen with the version that it already has) or *superseded* by a newer write. `node.read_local` reads as a client does, and sees such
//! writes. `node.stored` sees only committed rows. `wait_for_status(label, condition)` uses the label only in its failure message.

use std::ops::ControlFlow;

use super::*;
use crate::store::{Error, ListQuery};

impl Node {
    /// Makes a local write, or a local deletion if `value` is `None`. Returns its version, or zero for a deletion.
    async fn write_local(&self, name: &str, value: Option<&str>) -> Result<Ballot, Error> {
        let shard = self.store.get(&shard()).await?;
        let outcome = shard.write_local(&key(name), value.map_or_else(Update::del, put), None).await?;
        assert_eq!(outcome.verdict, Verdict::Written);
        Ok(outcome.after.map_or(Ballot::ZERO, |row| row.upd))
    }

    /// Writes through a quorum, and returns the version.
    async fn put_ok(&self, name: &str, value: &str) -> Ballot {
        self.update_ok(name, put(value)).await.after.unwrap().upd
    }

    /// The value that a local read returns.
    async fn value(&self, name: &str) -> Option<Value> {
        self.read_local(name).await.map(|row| row.value)
    }

    /// All keys and values, as a client's list returns them.
    async fn listed(&self) -> Vec<(String, Value)> {
        let (open, mut rows) = (self.open_shard().await, Vec::new());
        let walked = open.walk(&ListQuery::prefix(""), |item| {
            rows.push((item.key.to_string(), item.value.unwrap()));
            ControlFlow::Continue(())
        });
        walked.unwrap();
        rows
    }

    /// Waits until the outbox is empty.
    async fn wait_drained(&self) {
        self.wait_for_status("drained", |status| status.outbox.entries == 0).await;
    }
}

impl Cluster {
    /// Cuts the first node off, and waits until it has noticed that it reaches no peer.
    async fn isolate_first(&self) {
        self.isolate(0);
        self.nodes[0].wait_reachable(1).await;
    }

    /// Waits until a local read of the key `name` returns `value` on every node.
    async fn all_show(&self, name: &str, value: Option<&str>) {
        let value = value.map(|value| Value::from(value.as_bytes().to_vec()));
        for node in &self.nodes {
            wait_until(&format!("{name} = {value:?}"), async || node.value(name).await == value).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_local_write_needs_no_peer_and_is_proposed_once_there_is_a_quorum() {
    let mut cluster = Cluster::start().await;
    cluster.nodes[0].put_ok("old", "1").await;
    cluster.isolate_first().await;
    let upd = cluster.nodes[0].write_local("new", Some("mine")).await.unwrap();
    cluster.nodes[0].write_local("old", None).await.unwrap();
    let row = Some(Row { value: Value::from("mine"), upd });
    assert_eq!((cluster.nodes[0].read_local("new").await, cluster.nodes[0].value("old").await), (row.clone(), None));
    assert_eq!(cluster.nodes[0].listed().await, [("new".to_owned(), Value::from("mine"))]);
    assert_eq!(cluster.nodes[0].stored("new").await, None, "the protocol knows nothing of it");

    cluster.restart(0).await;
    assert_eq!((cluster.nodes[0].read_local("new").await, cluster.nodes[0].value("old").await), (row, None));
    let later = cluster.nodes[0].write_local("new", Some("later")).await.unwrap();
    assert!(later > upd);
    // The outbox has one entry per key: the second write of `new` has replaced the first.
    cluster.nodes[0].wait_for_status("two keys", |status| status.outbox.entries == 2).await;

    cluster.rejoin(0);
    cluster.nodes[0].wait_drained().await;
    cluster.all_show("new", Some("later")).await;
    cluster.all_show("old", None).await;
    for node in &cluster.nodes {
        assert_eq!(node.stored("new").await.unwrap().upd, later, "it keeps its version");
    }
}

#[tokio::test(start_paused = true)]
async fn a_local_write_outlives_the_segment_that_it_was_written_to() {
    let mut cluster = Cluster::start().await;
    cluster.isolate_first().await;
    cluster.nodes[0].write_local("small", Some("stays")).await.unwrap();
    let directory = cluster.dirs[0].path().join(crate::replication::journal::DIRECTORY);
    let segments = || {
        let files = std::fs::read_dir(&directory).unwrap().map(|file| file.unwrap().file_name().into_string().unwrap());
        files.filter(|name| name.ends_with(".log")).collect::<Vec<_>>()
    };
    let first = segments().into_iter().min().unwrap();
    // Write values of 8,000 bytes until the journal has dropped its first segment. About eight of them fill a segment.
    let mut written = 0;
    wait_until("the first segment is given up", async || {
        written += 1;
        cluster.nodes[0].write_local("big", Some(&format!("{written:08000}"))).await.unwrap();
        !segments().contains(&first)
    })
    .await;
    cluster.restart(0).await;
    assert_eq!(cluster.nodes[0].value("big").await.unwrap(), Value::from(format!("{written:08000}").into_bytes()));
    assert_eq!(cluster.nodes[0].value("small").await, Some(Value::from("stays")));
}

#[tokio::test(start_paused = true)]
async fn the_later_of_a_local_write_and_a_quorum_write_wins() {
    let cluster = Cluster::start().await;
    cluster.isolate_first().await;
    let [alone, other, _] = cluster.nodes.as_slice() else { panic!() };
    for name in ["overtaken", "gone"] {
        alone.write_local(name, Some("older")).await.unwrap();
        other.put_ok(name, "newer").await;
    }
    other.update_ok("gone", Update::del()).await;
    other.put_ok("wins", "older").await;
    alone.write_local("wins", Some("newer")).await.unwrap();
    assert_eq!(alone.value("overtaken").await, Some(Value::from("older")));
    cluster.rejoin(0);
    alone.wait_drained().await;
    cluster.all_show("overtaken", Some("newer")).await;
    cluster.all_show("gone", None).await;
    cluster.all_show("wins", Some("newer")).await;
    // One local write was chosen (`wins`) and two were superseded. The published status lags, so wait for it.
    let counts = |status: &QuorumStatus| (status.outbox.counts.drained, status.outbox.counts.superseded);
    alone.wait_for_status("counted", |status| counts(status) == (1, 2)).await;
}

/// A local deletion must leave a tombstone even if no replica has the key. Otherwise another node's older local write, proposed later,
/// would bring the key back.
#[tokio::test(start_paused = true)]
async fn a_local_deletion_is_remembered_against_older_local_writes() {
    let cluster = Cluster::start().await;
    cluster.isolate_first().await;
    cluster.nodes[0].write_local("k", Some("older")).await.unwrap();
    cluster.nodes[1].write_local("k", None).await.unwrap();
    cluster.nodes[1].wait_drained().await;
    cluster.rejoin(0);
    cluster.nodes[0].wait_drained().await;
    cluster.all_show("k", None).await;
}

/// Regression: a quorum write that skipped the Prepare (rule 5 of docs/protocol.md) got a lower version than the local write before it.
/// So local reads kept showing the replaced value.
#[tokio::test(start_paused = true)]
async fn a_write_through_the_quorum_is_newer_than_a_local_one_before_it() {
    let cluster = Cluster::start().await;
    let node = &cluster.nodes[0];
    for round in 0..50 {
        let first = node.put_ok("k", "granted").await;
        let own = node.write_local("k", Some("own")).await.unwrap();
        let after = node.put_ok("k", "after").await;
        assert!(first < own && own < after, "round {round}: {first} {own} {after}");
        assert_eq!(node.value("k").await, Some(Value::from("after")));
        assert_eq!(node.update_ok("k", Update::read()).await.after.unwrap().upd, after);
    }
    node.wait_drained().await;
    cluster.all_show("k", Some("after")).await;
}

#[tokio::test(start_paused = true)]
async fn a_full_outbox_is_busy_and_a_key_in_it_can_be_written_again() {
    let cluster = Cluster::start().await;
    cluster.isolate_first().await;
    let alone = &cluster.nodes[0];
    for n in 0..OUTBOX.entries_max {
        alone.write_local(&format!("k{n}"), Some("v")).await.unwrap();
    }
    let refused = alone.write_local("one-more", Some("v")).await;
    assert!(matches!(refused, Err(Error::Rejected(Rejection::Busy(_)))), "{refused:?}");
    alone.write_local("k7", Some("again")).await.unwrap();
    // The status is up to a tick old. Wait until it shows the full outbox, or `wait_drained` could see the empty one from before.
    alone.wait_for_status("full", |status| status.outbox.entries == OUTBOX.entries_max).await;
    cluster.rejoin(0);
    alone.wait_drained().await;
    alone.write_local("one-more", Some("v")).await.unwrap();
    cluster.all_show("k7", Some("again")).await;
    cluster.all_show("one-more", Some("v")).await;
}

#[tokio::test(start_paused = true)]
async fn a_watcher_sees_a_local_write_once() {
    let cluster = Cluster::start().await;
    cluster.nodes[0].put_ok("k", "before").await;
    cluster.all_show("k", Some("before")).await;
    cluster.isolate_first().await;
    let (here, there) = (cluster.nodes[0].watch(""), cluster.nodes[2].watch(""));
    // Waits for a watch's next events, and returns their values.
    let next_values = async |watch: &feed::Watch| {
        tokio::time::timeout(TEST_TIMEOUT, watch.changed()).await.unwrap();
        let events = watch.take(10, 1 << 20).unwrap().events;
        events.iter().map(|event| event.op.value().cloned().unwrap()).collect::<Vec<_>>()
    };
    cluster.nodes[0].write_local("k", Some("own")).await.unwrap();
    assert_eq!(next_values(&here).await, [Value::from("own")]);
    cluster.rejoin(0);
    cluster.nodes[0].wait_drained().await;
    assert_eq!(next_values(&there).await, [Value::from("own")]);
    // The local write has been committed meanwhile. Its own node's watcher must not get a second event for that.
    cluster.nodes[0].put_ok("k", "after").await;
    assert_eq!(next_values(&here).await, [Value::from("after")], "not the first one again");
}

#[tokio::test(start_paused = true)]
async fn a_stopping_node_proposes_its_local_writes_if_it_has_a_quorum() {
    let cluster = Cluster::start().await;
    cluster.isolate_first().await;
    let leaving = &cluster.nodes[0];
    for n in 0..50 {
        leaving.write_local(&format!("k{n}"), Some("v")).await.unwrap();
    }
    // `drain` is the step of a shutdown that refuses new writes and finishes those in flight. Without a quorum it does not wait for the
    // outbox. The second call, with a quorum, does.
    tokio::time::timeout(TEST_TIMEOUT, leaving.replicator.drain()).await.unwrap();
    leaving.wait_for_status("still there", |status| status.outbox.entries == 50).await;
    assert!(matches!(leaving.write_local("late", Some("v")).await, Err(Error::Rejected(Rejection::Busy(_)))));
    cluster.rejoin(0);
    leaving.wait_for_status("not alone", |status| status.reachable > 1).await;
    tokio::time::timeout(TEST_TIMEOUT, leaving.replicator.drain()).await.unwrap();
    for n in 0..50 {
        assert!(leaving.stored(&format!("k{n}")).await.is_some());
    }
}

/// Regression: a local write was chosen in a round with a ballot below its version. Later writes had lower versions, and lost to the same
/// local write when it was proposed again. It takes a node whose clock was ahead, and that has since started over with a new disk ID.
#[tokio::test(start_paused = true)]
async fn a_local_write_numbered_ahead_of_time_waits_until_a_round_can_be_above_it() {
    let mut cluster = Cluster::start().await;
    // Put a local write whose version is an hour ahead into node 0's journal. Fence its disk, so that it takes a new disk ID.
    let upd = Ballot(now() + 3_600_000_000_000);
    let own = LocalWrite { upd, op: Op::Put(Value::from("own")) };
    cluster
        .restart_after(0, |dir| {
            let mut journal = journal_at(dir);
            journal.append(&[Entry::Local(address_of("k"), own)], Lsn(1)).unwrap();
            journal.header_mut().fence("it starts over as another disk").unwrap();
        })
        .await;
    // The node reaches all voters, and still keeps the write in its outbox.
    cluster.nodes[0]
        .wait_for_status("fully connected", |status| status.reachable == 3 && status.outbox.entries == 1)
        .await;
    // Quorum writes must stay readable. Two are made, because with the bug the local write would have replaced the first by then.
    for value in ["1", "2"] {
        let written = cluster.nodes[1].put_ok("k", value).await;
        let read = cluster.nodes[2].update_ok("k", Update::read()).await.after.unwrap();
        assert_eq!((read.upd, read.value), (written, Value::from(value)));
    }
    assert_eq!(cluster.nodes[0].value("k").await, Some(Value::from("own")));
}
