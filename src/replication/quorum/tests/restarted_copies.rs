//! Tests that a node which is no replica of a shard trusts its copy after a restart only if that shows what the node has acknowledged
//! (rule 28 of docs/protocol.md).

use super::placement::opts;
use super::*;
use crate::replication::quorum::copies::CopyState;
use crate::replication::register::Bundle;
use crate::store;
use crate::timers::VOTE_STALE_AFTER;
use crate::types::RoundKind;

const COPY_SIZE_MAX: u64 = 256 * 1024;

/// Five voters, one of the shard's replicas, and a node that has a copy in which `k` is `old`.
async fn start_with_follower(opts: NodeOptions<'static>) -> (Cluster, usize, usize) {
    let cluster = Cluster::start_five(Network::new(), opts).await;
    let (replicas, others) = cluster.replicas_and_others();
    cluster.nodes[replicas[0]].update_ok("k", put("old")).await;
    cluster.nodes[others[0]].wait_for_value("k", "old").await;
    (cluster, replicas[0], others[0])
}

impl Cluster {
    /// Adds entries to the journal of the stopped node `n`.
    fn journal(&self, n: usize, entries: &[Entry]) {
        journal_at(self.dirs[n].path()).append(entries, Lsn(entries.len() as u64)).unwrap();
    }

    /// Starts the stopped node `n`, and has it dial the others.
    async fn start_and_dial(&mut self, n: usize) {
        self.nodes[n] = Node::start_as(&self.network, self.dirs[n].path(), self.opts.voters[n], self.opts).await;
        self.nodes[n].dial(self.all_but(n));
    }
}

/// Regression: the file kept its mark. After a restart, local reads lacked the writes that the node had made without the copy.
#[tokio::test(start_paused = true)]
async fn a_copy_that_was_given_up_is_not_trusted_after_a_restart() {
    for was_unused in [false, true] {
        let (mut cluster, replica, n) =
            start_with_follower(NodeOptions { copy_size_max: Some(COPY_SIZE_MAX), ..opts() }).await;
        let follower = &cluster.nodes[n];
        // A reader keeps the file from being removed.
        let reader = follower.open_shard().await;
        if was_unused {
            (0..2).for_each(|_| follower.replicator.copies.release_unused(|_| false));
        }
        for name in ["a", "b", "c", "d"] {
            cluster.nodes[replica].update_ok(name, put(&"x".repeat(COPY_SIZE_MAX as usize))).await;
        }
        follower.update_ok("first use", put("v")).await;
        wait_until("remote", async || follower.replicator.is_remote(&shard())).await;
        follower.update_ok("k", put("new")).await;
        let (store, disk) = (&follower.store, follower.replicator.handshake.disk_id());
        assert!(!store.is_complete(&shard(), disk).unwrap());
        // A mark that could not be removed at first is removed later.
        store.mark_complete(&shard(), disk).unwrap();
        wait_until("unmarked", async || !store.is_complete(&shard(), disk).unwrap()).await;

        cluster.stop(n).await;
        drop(reader);
        cluster.opts.copy_size_max = None;
        cluster.start_and_dial(n).await;
        let follower = &cluster.nodes[n];
        assert_eq!(follower.replicator.copies.state_of(&shard()), Some(CopyState::Fetching), "{was_unused}");
        follower.wait_ready().await;
        assert_eq!(follower.read_local("k").await.unwrap().value, Value::from("new"));
    }
}

/// Regression: the replicas refused the rounds that were to decide them, and the node was not ready until time had caught up.
#[tokio::test(start_paused = true)]
async fn a_disk_that_is_ahead_fetches_its_copy_in_place_of_its_tentative_records() {
    let (mut cluster, replica, n) = start_with_follower(opts()).await;
    cluster.stop(n).await;
    cluster.nodes[replica].update_ok("k", put("new")).await;
    let chosen = cluster.nodes[replica].stored("k").await.unwrap().ballot;
    let mut clock = HybridClock::new(Slot::new(u16::try_from(n).unwrap()).unwrap(), Duration::ZERO, chosen);
    let (in_an_hour, ballot) = (now() + 3_600_000_000_000, clock.issue_for(RoundKind::Bundle, now()));
    let records = ["x", "y"].map(|name| (key(name), record(ballot, "never chosen"))).into();
    let entries = [
        Entry::Accepted(address_of("k"), record(chosen, "new")),
        Entry::Bundled(Bundle { shard: shard(), id: ballot, ballot, records }),
        Entry::Accepted(address_of("z"), record(clock.issue_for(RoundKind::Single, in_an_hour), "never chosen")),
        Entry::Ceiling(Ballot(in_an_hour + 1_000_000_000)),
    ];
    cluster.journal(n, &entries);
    cluster.start_and_dial(n).await;
    let follower = &cluster.nodes[n];
    follower.wait_for_status("settled", |status| status.overshoot.is_some() && status.unsettled == 0).await;
    assert_eq!(follower.read_local("k").await.unwrap().value, Value::from("new"));
    for name in ["x", "y", "z"] {
        assert_eq!(follower.read_local(name).await, None);
    }
}

#[tokio::test(start_paused = true)]
async fn a_copy_is_not_trusted_between_the_drop_of_its_tentative_records_and_its_fetch() {
    let (mut cluster, _, n) = start_with_follower(opts()).await;
    cluster.stop(n).await;
    cluster.journal(n, &[Entry::Accepted(address_of("k"), record(Ballot(now() + 1_000_000_000), "new"))]);
    cluster.isolate(n);
    cluster.start_and_dial(n).await;
    // While the copy is complete, the record waits for a round, and the other keys can be read.
    let follower = &cluster.nodes[n];
    tokio::time::sleep(2 * VOTE_STALE_AFTER).await;
    assert_eq!((follower.replicator.status().unsettled, follower.read_local("other").await), (1, None));
    let earlier_reader = follower.open_shard().await;
    // Once it has gone unused, it is to be fetched instead, which cannot be done here.
    let other_program = rusqlite::Connection::open(follower.store.shard_path(&shard())).unwrap();
    other_program.execute_batch("BEGIN IMMEDIATE").unwrap();
    (0..2).for_each(|_| follower.replicator.copies.release_unused(|_| false));
    // The record stays for as long as the file's mark cannot be removed.
    let refused = follower.replicator.fetch_copy(&shard()).await;
    assert!(matches!(&refused, Err(Rejection::Busy(why)) if why.contains("locked")), "{refused:?}");
    assert_eq!(follower.replicator.status().unsettled, 1);
    drop(other_program);
    follower.wait_for_status("dropped", |status| status.unsettled == 0).await;
    assert!(matches!(earlier_reader.read(&key("k")), Err(store::Error::Unsettled)));
    drop(earlier_reader);
    cluster.stop(n).await;
    cluster.start_and_dial(n).await;
    assert_eq!(cluster.nodes[n].replicator.copies.state_of(&shard()), Some(CopyState::Fetching));
}

/// The shard has no file, since the dropped record was its first write.
#[tokio::test(start_paused = true)]
async fn a_read_that_began_before_a_record_was_dropped_is_refused_until_the_copy_is_complete() {
    let cluster = Cluster::start().await;
    let (store, copies) = (&cluster.nodes[0].store, &cluster.nodes[0].replicator.copies);
    for is_given_up in [false, true] {
        let id = ShardId::parse("acme", &is_given_up.to_string()).unwrap();
        assert!(copies.mark_used_and_is_complete(&id));
        store.mark_unsettled(&id, &key("k"));
        if is_given_up {
            copies.set_remote(&id);
        } else {
            copies.set_incomplete(&id);
        }
        store.mark_settled(&id, &key("k"));
        let file = store.find(&id).await.unwrap().unwrap();
        assert!(matches!(file.read(&key("k")), Err(store::Error::Unsettled)));
        assert!(!store.shards_being_written().contains(&id) && !copies.mark_used_and_is_complete(&id));
        store.summaries().unwrap();
        assert!(store.is_non_empty(&id));
        // The fetch needs no reader to ask for it.
        wait_until("readable", async || matches!(file.read(&key("k")), Ok(None))).await;
    }
}
