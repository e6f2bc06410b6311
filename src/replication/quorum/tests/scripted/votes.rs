//! Tests of what a node votes on, whose votes it counts, and what it still knows of them after a start.
//!
//! One real node, `a`, talks to the scripted peers `b` and `c` (`mod.rs`). `RealNode::start` takes a configuration, and the entries that
//! its journal holds at the start.
//!
//! Nodes remember each peer's disk: its id, its ceiling and its journal position. A disk that comes back with less has lost data, and is
//! *fenced*: it may not vote any more.
//!
//! In a status, `pending` counts undecided votes, and `unsettled` the keys whose vote from before the start is undecided.

use futures_util::FutureExt as _;

use super::*;
use crate::cluster::memory::DiskReport;
use crate::replication::journal::Recovered;
use crate::replication::register::{Refusal, Vote};
use crate::store;

/// Whether this is the answer of a node that may not vote: it is fenced, or no replica of the shard.
fn is_refusal_to_vote(answer: &Body) -> bool {
    matches!(answer, Body::Refused { why: Refusal::Barred, .. })
}

/// Opens the journal of a real node that has stopped.
fn reopen_journal(dir: &Path) -> (Journal, Recovered) {
    let unused_disk_id = 9;
    Journal::open(JournalConfig::at(dir), unused_disk_id).unwrap()
}

/// Regression: a node that was told that its disk had lost state kept voting, answering and committing, and its next process would not have
/// known that it must not.
#[tokio::test(start_paused = true)]
async fn a_node_that_learns_its_disk_lost_promises_is_fenced_durably() {
    let real = RealNode::start(joint_epoch_two(), Vec::new()).await;
    // b claims to have seen a far higher ballot on a's disk than that disk has now.
    let inflated = LastSeenDisk { storage_id: StorageId(1), ceiling: Ballot(i64::MAX / 2), position: 0 };
    let mut b =
        ScriptedPeer::join_as(&real, B, PeerScript { remembers: Some(inflated), ..PeerScript::default() }).await;
    real.node.wait_fenced().await;
    // The fenced node must not answer the read with a value. It refuses promises and votes, a new voter's request for its
    // ceiling (`Inherited`), and local writes.
    b.send(address_of("read"), Body::Read { round: b.ballot(), holds: None });
    b.send_prepare("k");
    let (name, answer) = b.next_answer().await;
    assert!(is_refusal_to_vote(&answer), "{name}: {answer:?}");
    b.send(address_of("k"), accept(record(b.ballot(), "v")));
    assert!(is_refusal_to_vote(&b.next_answer().await.1));
    assert!(b.call(PeerMessage::AwaitOldVotes { epoch: 2, slot: 0 }).await.is_err());
    let copy = real.node.open_shard().await;
    assert!(copy.write_local(&key("own"), put("v"), None).await.is_err());
    drop(copy);
    real.node.stop().await;
    // The journal records the damage, so the next process is fenced too.
    let (_, recovered) = reopen_journal(real.dir.path());
    assert!(recovered.damage.is_some(), "expected the journal to record the damage");
}

/// Regression: two of three votes counted as a majority, although one of the two came from a disk that had lost its promises.
#[tokio::test(start_paused = true)]
async fn votes_of_a_disk_that_forgot_do_not_count() {
    let mut peers = PeerDiskRecords::default();
    // The node remembers ceiling and position 9 of c. A scripted peer's hello reports 1 for both, so c has lost data.
    let seen = DiskReport { storage_id: StorageId(3), run: 1, ceiling: Ballot(9), position: 9 };
    let _ = peers.observe(&node("c"), &seen);
    let real = RealNode::start_as(epoch_one(), Vec::new(), peers, NodeOptions::default()).await;
    let _silent = ScriptedPeer::join(&real, B).await;
    let mut c = ScriptedPeer::join(&real, C).await;
    let counts_only_b = |status: &QuorumStatus| status.reachable == 2 && status.peers.iter().any(|peer| peer.forgot);
    real.node.wait_for_status("counting b, but not c", counts_only_b).await;
    let timeout = Some(Duration::from_millis(500));
    let proposal = Proposal { shard: shard(), key: key("k"), update: put("v"), timeout };
    // b stays silent, and c promises and accepts everything. That must not make a majority.
    let c_agrees = async {
        loop {
            let (address, request) =
                c.receive("a request", |message| Some((message.address.clone(), message.body.clone()))).await;
            match request {
                Body::Prepare { ballot, .. } => {
                    c.send(address, Body::Promised { ballot, vote: Vote::Absent(Ballot::ZERO) });
                }
                Body::Accept { record: Record { ballot, .. }, .. } => {
                    // `granted` concerns only nodes of release 0.1.0.
                    c.send(address, Body::Accepted { ballot, granted: false });
                }
                _ => {}
            }
        }
    };
    tokio::select! {
        decision = real.node.replicator.propose(proposal) => assert!(!matches!(decision, Decision::Accept(_))),
        () = c_agrees => {}
    }
}

/// Regression: a disk that had lost state went unnoticed once the peer that knew its earlier state had restarted. If it had lost only its
/// last vote, it went unnoticed even without a restart.
#[tokio::test(start_paused = true)]
async fn a_peers_disk_and_highest_vote_are_remembered_and_sent_in_the_hello() {
    let real = RealNode::start(epoch_one(), Vec::new()).await;
    let mut b = ScriptedPeer::join(&real, B).await;
    real.node.wait_reachable(2).await;
    // b promises but never accepts, so the write cannot complete. Stopping the node waits for this timeout.
    let timeout = Some(Duration::from_secs(10));
    let proposal = Proposal { shard: shard(), key: key("k"), update: put("v"), timeout };
    let write = real.node.replicator.propose(proposal);
    let promise = async {
        let prepare_ballot = |message: &Message| match message.body {
            Body::Prepare { ballot, .. } if message.address == address_of("k") => Some(ballot),
            _ => None,
        };
        let ballot = b.receive("the Prepare", prepare_ballot).await;
        b.send(address_of("k"), Body::Promised { ballot, vote: Vote::Absent(Ballot::ZERO) });
        b.receive("the Accept", |message| matches!(message.body, Body::Accept { .. }).then_some(ballot)).await
    };
    let voted = tokio::select! {
        voted = promise => voted,
        decision = write => panic!("{decision:?}"),
    };
    // When b reconnects, the node's hello reports b's disk and the ballot that b promised.
    b.transport.close().await;
    real.node.wait_reachable(1).await;
    let reconnected = ScriptedPeer::join(&real, B).await;
    let remembered = reconnected.node_hello.lock().clone().unwrap().remembered.unwrap();
    assert!(remembered.storage_id == StorageId(2) && remembered.ceiling >= voted, "{remembered:?}, {voted}");
    real.node.stop().await;
    // What the node knows of b is in its journal's header, so it survives a restart.
    let (journal, _) = reopen_journal(real.dir.path());
    assert!(journal.header().peers().remembered(&node("b")).is_some());
}

/// Regression: a vote that was requested in another epoch was counted, and made a majority that had no node in common with a majority of
/// the next epoch.
#[tokio::test(start_paused = true)]
async fn a_request_counts_only_in_its_epoch_but_a_cast_vote_survives_the_change() {
    let real = RealNode::start(epoch_one(), Vec::new()).await;
    let mut b = ScriptedPeer::join(&real, B).await;
    let voted = b.obtain_vote("voted", "v").await;
    // b has the new configuration before the real node. Its request of epoch 2 is held, and answered once the node has that epoch too.
    b.epoch = 2;
    b.send_prepare("early");
    b.install_config(&real, &joint_epoch_two()).await;
    assert_eq!(b.next_answer().await.0, key("early"), "expected the held request to be answered");
    // A request of the old epoch is ignored, so the next answer is about `voted`, and reports the vote cast in epoch 1.
    b.send_in_epoch(1, address_of("late"), prepare(b.ballot()));
    b.send_prepare("voted");
    match b.next_answer().await {
        (name, Body::Promised { vote: Vote::Record { ballot, .. }, .. }) => {
            assert_eq!((name, ballot), (key("voted"), voted.ballot));
        }
        other => panic!("{other:?}"),
    }
}

/// Regression: a request that waited for a shard's file to open was answered in the new epoch that had begun meanwhile.
#[tokio::test(start_paused = true)]
async fn a_request_that_waited_for_a_file_is_dropped_if_the_epoch_changed() {
    let (real, disk) =
        RealNode::start_with_disk(vec![Entry::Chosen(address_of("k"), record(old_ballot(1), "v"))]).await;
    let mut b = ScriptedPeer::join(&real, B).await;
    // The chosen row has made the node create the org's directory. Put a second shard's file there, and make opening it slow.
    assert!(real.node.stored("k").await.is_some(), "expected the org's directory to exist");
    let other = other_shard();
    let path = real.node.store.shard_path(&other);
    rusqlite::Connection::open(&path).unwrap().execute_batch("CREATE TABLE t(x)").unwrap();
    let slow_open = disk.hold_opening(path);
    let send_prepare_for = |b: &ScriptedPeer, name| {
        let address = Address { shard: other.clone(), key: key(name) };
        b.send(address, prepare(b.ballot()));
    };
    // Both requests wait for the file. `before` is of the old epoch and must be dropped, so the first answer is for `after`.
    send_prepare_for(&b, "before");
    b.install_config(&real, &joint_epoch_two()).await;
    send_prepare_for(&b, "after");
    drop(slow_open);
    assert_eq!(b.next_answer().await.0, key("after"));
    // `before` is not answered late either: well after the delay in opening the file, the next answer is for a new request.
    tokio::time::sleep(2 * paused::DELAY).await;
    send_prepare_for(&b, "last");
    assert_eq!(b.next_answer().await.0, key("last"));
}

/// Regression: a voter's votes were counted in a shard that it does not replicate. And its undecided votes from the time when it was a
/// replica kept it from ever being ready.
#[tokio::test(start_paused = true)]
async fn only_replicas_vote_and_their_votes_leave_with_the_shard() {
    let ([joint, one_replica_each], mut shards) = change_to_one_replica();
    let elsewhere = shards.next().unwrap();
    let address = Address { shard: elsewhere.clone(), key: key("k") };
    // The real node has an undecided vote there, which it has cast before or after its start.
    for is_restarted in [false, true] {
        let mut vote = record(old_ballot(1), "v");
        let entries = is_restarted.then(|| Entry::Accepted(address.clone(), vote.clone()));
        let real = RealNode::start(epoch_one(), entries.into_iter().collect()).await;
        let mut b = ScriptedPeer::join(&real, B).await;
        if !is_restarted {
            vote = record(b.ballot(), "v");
            b.send(address.clone(), accept(vote.clone()));
            assert!(matches!(b.next_answer().await.1, Body::Accepted { .. }));
        }
        b.install_config(&real, &joint).await;
        b.install_config(&real, &one_replica_each).await;
        // Once the node is no longer a replica, it refuses to vote in that shard.
        b.send(address.clone(), prepare(b.ballot()));
        assert!(is_refusal_to_vote(&b.next_answer().await.1));
        if is_restarted {
            // It may have acknowledged that write. So it begins to fetch the shard, although nobody uses it.
            let is_fetch = |request: &PeerMessage| matches!(request, PeerMessage::SizeOf(asked) if *asked == elsewhere);
            wait_until("the replica is asked", async || b.behavior.count_requests(is_fetch) > 0).await;
        }
        real.node.wait_for_status("settled", |status| status.unsettled == 0 && status.pending == 0).await;
    }
}

/// Regression: a node that was asked for a record a moment before that was committed never answered: the peer that had asked had to compare
/// all rows.
#[tokio::test(start_paused = true)]
async fn an_early_pull_is_answered_once_the_record_is_committed() {
    let real = RealNode::start(epoch_one(), Vec::new()).await;
    let mut b = ScriptedPeer::join(&real, B).await;
    let undecided = b.obtain_vote("k", "v").await;
    // A pull asks for a chosen record. The answer to a later request shows that the pull has arrived before the commit.
    b.send(address_of("k"), Body::Pull { ballot: undecided.ballot });
    b.send_prepare("later");
    assert_eq!(b.next_answer().await.0, key("later"));
    b.send(address_of("k"), Body::Commit { ballot: undecided.ballot });
    let chosen_ballot = |message: &Message| match &message.body {
        Body::Chosen { record } if message.address == address_of("k") => Some(record.ballot),
        _ => None,
    };
    assert_eq!(b.receive("the record", chosen_ballot).await, undecided.ballot);
}

/// The state after a power loss: only the journal has what was chosen, or accepted, a moment before.
#[tokio::test(start_paused = true)]
async fn after_a_start_chosen_records_are_visible_and_undecided_keys_block_reads() {
    let [older, old, undecided] = [1, 2, 3].map(old_ballot);
    let local_write = LocalWrite { upd: old, op: Op::Put(Value::from("own")) };
    let entries = vec![
        Entry::Chosen(address_of("chosen"), record(old, "v")),
        Entry::Accepted(address_of("undecided"), record(undecided, "v")),
        Entry::Accepted(address_of("local"), record(undecided, "v")),
        Entry::Local(address_of("local"), local_write),
    ];
    let real = RealNode::start(epoch_one(), entries).await;
    assert_eq!(real.node.stored("chosen").await.unwrap().upd, old);
    let mut b = ScriptedPeer::join(&real, B).await;
    // A chosen record that is older than the undecided vote is stored, but does not settle the key: the vote may have been chosen since.
    b.send(address_of("undecided"), Body::Chosen { record: record(older, "older") });
    wait_until("the older record is stored", async || real.node.stored("undecided").await.is_some()).await;
    b.send_prepare("later");
    assert_eq!(b.next_answer().await.0, key("later"));
    let shard = real.node.open_shard().await;
    // Reads of both keys fail until their votes are committed, even though the second also has a local write.
    for name in ["undecided", "local"] {
        assert!(matches!(shard.read(&key(name)), Err(store::Error::Unsettled)), "{name}");
        b.send(address_of(name), Body::Commit { ballot: undecided });
        wait_until("the read shows the committed vote", async || {
            shard.read(&key(name)).is_ok_and(|row| row.unwrap().upd == undecided)
        })
        .await;
    }
}

/// Regression: after a restart, reads showed an old local write from the journal instead of the newer chosen value in the shard's file.
#[tokio::test(start_paused = true)]
async fn a_local_write_is_not_shown_over_what_is_newer_in_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let [old, new] = [1, 2].map(old_ballot);
    let (mut journal, _) = Journal::open(JournalConfig::at(dir.path()), 1).unwrap();
    let local_write = LocalWrite { upd: old, op: Op::Put(Value::from("own")) };
    journal.append(&[Entry::Local(address_of("k"), local_write)], Lsn(1)).unwrap();
    drop(journal);
    let store = Store::with_config(StoreConfig::at(dir.path()), paused::clock()).unwrap();
    store.on_commit(&frame("k", Op::Put("chosen".into()), new));
    store.close().await.unwrap();
    let single_node = Node::start_alone(dir.path()).await;
    assert_eq!(single_node.read_local("k").await.unwrap().value, Value::from("chosen"));
    assert_eq!(single_node.replicator.status().outbox.entries, 0);
}

/// Regression: a clock that was behind gave a local write a lower version than the row that it was to replace, so the row stayed.
#[tokio::test(start_paused = true)]
async fn a_local_write_is_newer_than_what_its_key_shows() {
    // The row's version is five seconds ahead of the node's clock.
    let ahead = Ballot(now() + 5_000_000_000);
    let real = RealNode::start(epoch_one(), vec![Entry::Chosen(address_of("k"), record(ahead, "chosen"))]).await;
    let copy = real.node.open_shard().await;
    let written = copy.write_local(&key("k"), put("own"), None).await.unwrap().after.unwrap();
    assert!(written.upd > ahead, "{written:?}");
    assert_eq!(copy.read(&key("k")).unwrap(), Some(written));
}

/// Regression: a node that was asked to leave went before its own client had heard what became of a write.
#[tokio::test(start_paused = true)]
async fn a_node_leaves_once_its_clients_are_answered() {
    let real = RealNode::start(epoch_one(), Vec::new()).await;
    let mut b = ScriptedPeer::join(&real, B).await;
    real.node.wait_reachable(2).await;
    let timeout = Some(Duration::from_millis(500));
    let mut write = real.node.replicator.propose(Proposal { shard: shard(), key: key("k"), update: put("v"), timeout });
    // Poll the write once, so that it is proposed. b receives its request, but never votes.
    let mut decision = write.as_mut().now_or_never();
    b.receive("the request for k", |message| (message.address == address_of("k")).then_some(())).await;
    real.node.replicator.drain().await;
    // By the time `drain` returns, the write must have its decision. Without votes, that cannot be an acceptance.
    decision = decision.or_else(|| write.now_or_never());
    assert!(
        !matches!(decision.expect("the write must have its decision"), Decision::Accept(_)),
        "the write cannot succeed without votes"
    );
}
