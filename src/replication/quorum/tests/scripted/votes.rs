//! Tests of what a node votes on, whose votes it counts, and what it still knows of them after a start.
//!
//! One real node, `a`, talks to the scripted peers `b` and `c`; their indexes are 0, 1 and 2. `first()` is the configuration of epoch 1.
//! `second()` is epoch 2, which adds a voter and is *joint*: both the old and the new voters count.
//!
//! Nodes remember each peer's disk: its id, its highest ballot (`ceiling`) and its journal position. A disk that comes back with less has
//! lost data, and is *fenced*: it may not vote any more.
//!
//! `RealNode::start` takes a configuration and the entries that its journal holds at the start. `at(name)` is a key's address in the tests'
//! usual shard. The strings passed to `receive`, `until` and `wait_for_status` only label the wait if it times out. In a status, `pending`
//! counts undecided votes, and `unsettled` the keys whose vote from before the start is undecided.

use futures_util::FutureExt as _;

use super::*;
use crate::cluster::memory::Figures;
use crate::replication::register::{Refusal, Vote};
use crate::store;

/// Regression: a node that was told that its disk had lost state kept voting, answering and committing, and its next process would not have
/// known that it must not.
#[tokio::test(start_paused = true)]
async fn a_node_that_learns_its_disk_lost_promises_is_fenced_durably() {
    let real = RealNode::start(second(), Vec::new()).await;
    // b claims to have seen a far higher ballot on a's disk than that disk has now.
    let more = Remembered { storage_id: StorageId(1), ceiling: Ballot(i64::MAX / 2), position: 0 };
    let mut b = ScriptedPeer::join_as(&real, 1, PeerScript { remembers: Some(more), ..PeerScript::default() }).await;
    real.node.wait_for_status("barred", |status| status.barred.is_some()).await;
    // The fenced node must not answer the read with a value. It refuses promises and votes, a new voter's call for its highest promise
    // (`Inherited`), and local writes.
    b.sends(at("read"), Body::Read { round: b.ballot(), holds: None });
    b.prepares("k");
    let (name, answer) = b.next_answer().await;
    assert!(matches!(answer, Body::Refused { why: Refusal::Barred, .. }), "{name}: {answer:?}");
    b.sends(at("k"), Body::Accept { record: record(b.ballot(), "v"), next: None });
    assert!(matches!(b.next_answer().await.1, Body::Refused { why: Refusal::Barred, .. }));
    assert!(b.asks(Request::Inherited { epoch: 2, slot: 0 }).await.is_err());
    let own = real.node.open().await;
    assert!(own.write_local(&key("own"), put("v"), None).await.is_err());
    drop(own);
    real.node.stop().await;
    // The journal records the damage, so the next process is fenced too. 9 is the id that a new disk would get, and is unused here.
    let (_, recovered) = Journal::open(JournalConfig::at(real.dir.path()), 9).unwrap();
    assert!(recovered.damage.is_some(), "it is written down");
}

/// Regression: two of three votes counted as a majority, although one of the two came from a disk that had lost its promises.
#[tokio::test(start_paused = true)]
async fn votes_of_a_disk_that_forgot_do_not_count() {
    let mut peers = PeerMemory::default();
    // The node remembers ceiling and position 9 of c. A scripted peer's hello reports 1 for both, so c has lost data.
    let seen = Figures { storage_id: StorageId(3), run: 1, ceiling: Ballot(9), position: 9 };
    let _ = peers.observe(&node("c"), &seen);
    let real = RealNode::start_as(first(), Vec::new(), peers, NodeOptions::default()).await;
    let _silent = ScriptedPeer::join(&real, 1).await;
    let mut c = ScriptedPeer::join(&real, 2).await;
    let is_as_meant = |status: &QuorumStatus| status.reachable == 2 && status.peers.iter().any(|peer| peer.forgot);
    real.node.wait_for_status("b votes and c forgot", is_as_meant).await;
    let timeout = Some(Duration::from_millis(500));
    let proposal = Proposal { shard: shard(), key: key("k"), update: put("v"), timeout };
    // b stays silent, and c agrees to everything. That must not make a majority.
    let agrees = async {
        loop {
            let (address, asked) =
                c.receive("a question", |said| Some((said.address.clone(), said.body.clone()))).await;
            match asked {
                Body::Prepare { ballot, .. } => {
                    c.sends(address, Body::Promised { ballot, vote: Vote::Absent(Ballot::ZERO) });
                }
                Body::Accept { record: Record { ballot, .. }, .. } => {
                    c.sends(address, Body::Accepted { ballot, granted: false });
                }
                _ => {}
            }
        }
    };
    tokio::select! {
        decision = real.node.replicator.propose(proposal) => assert!(!matches!(decision, Decision::Accept(_))),
        () = agrees => {}
    }
}

/// Regression: a disk that had lost state went unnoticed once the peer that knew its earlier state had restarted. If it had lost only its
/// last vote, it went unnoticed even without a restart.
#[tokio::test(start_paused = true)]
async fn a_peers_disk_and_highest_vote_are_remembered_and_sent_in_the_hello() {
    let real = RealNode::start(first(), Vec::new()).await;
    let mut b = ScriptedPeer::join(&real, 1).await;
    real.node.wait_reachable(2).await;
    // The write never completes, and stopping the node waits for this timeout.
    let timeout = Some(Duration::from_secs(10));
    let proposal = Proposal { shard: shard(), key: key("k"), update: put("v"), timeout };
    let asks = real.node.replicator.propose(proposal);
    let votes = async {
        let asked = |said: &Message| match said.body {
            Body::Prepare { ballot, .. } if said.address == at("k") => Some(ballot),
            _ => None,
        };
        let ballot = b.receive("a question", asked).await;
        b.sends(at("k"), Body::Promised { ballot, vote: Vote::Absent(Ballot::ZERO) });
        b.receive("the next", |said| matches!(said.body, Body::Accept { .. }).then_some(ballot)).await
    };
    let voted = tokio::select! {
        voted = votes => voted,
        decision = asks => panic!("{decision:?}"),
    };
    // When b reconnects, the node's hello reports b's disk and the ballot that b promised.
    b.transport.close().await;
    real.node.wait_reachable(1).await;
    let again = ScriptedPeer::join(&real, 1).await;
    let told = again.node_hello.lock().clone().unwrap().remembered.unwrap();
    assert!(told.storage_id == StorageId(2) && told.ceiling >= voted, "{told:?}, {voted}");
    real.node.stop().await;
    // What the node knows of b is in its journal's header, so it survives a restart.
    let (journal, _) = Journal::open(JournalConfig::at(real.dir.path()), 9).unwrap();
    assert!(journal.header().peers().remembered(&node("b")).is_some());
}

/// Regression: a vote that was requested in another epoch was counted, and made a majority that had no node in common with a majority of
/// the next epoch.
#[tokio::test(start_paused = true)]
async fn a_request_counts_only_in_its_epoch_but_a_cast_vote_survives_the_change() {
    let real = RealNode::start(first(), Vec::new()).await;
    let mut b = ScriptedPeer::join(&real, 1).await;
    let voted = b.obtain_vote("voted", "v").await;
    // b has the new configuration before the real node. Its request of epoch 2 is held, and answered once the node has that epoch too.
    b.epoch = 2;
    b.prepares("early");
    b.install_config(&real, &second()).await;
    assert_eq!(b.next_answer().await.0, key("early"), "it is answered once the configuration is here");
    // A request of the old epoch is ignored, so the next answer is about `voted`, and reports the vote cast in epoch 1.
    b.sends_in_epoch(1, at("late"), Body::Prepare { ballot: b.ballot(), holds: None });
    b.prepares("voted");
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
    let (real, disk) = RealNode::start_with_disk(vec![Entry::Chosen(at("k"), record(Ballot(1 << 20), "v"))]).await;
    let mut b = ScriptedPeer::join(&real, 1).await;
    // The chosen row has made the node create the org's directory. Put a second shard's file there, and make opening it slow.
    assert!(real.node.stored("k").await.is_some(), "its directory is there");
    let other = other_shard();
    let path = real.node.manager.shard_path(&other);
    rusqlite::Connection::open(&path).unwrap().execute_batch("CREATE TABLE t(x)").unwrap();
    let held = disk.hold_opening(path);
    let asks = |b: &ScriptedPeer, name| {
        let address = Address { shard: other.clone(), key: key(name) };
        b.sends(address, Body::Prepare { ballot: b.ballot(), holds: None });
    };
    // Both requests wait for the file. `before` is of the old epoch and must be dropped, so the first answer is for `after`.
    asks(&b, "before");
    b.install_config(&real, &second()).await;
    asks(&b, "after");
    drop(held);
    assert_eq!(b.next_answer().await.0, key("after"));
    // `before` is not answered late either: well after the delay in opening the file, the next answer is for a new request.
    tokio::time::sleep(2 * paused::HELD_FOR).await;
    asks(&b, "last");
    assert_eq!(b.next_answer().await.0, key("last"));
}

/// Regression: a voter's votes were counted in a shard that it does not replicate. And its undecided votes from the time when it was a
/// replica kept it from ever being ready.
#[tokio::test(start_paused = true)]
async fn only_replicas_vote_and_their_votes_leave_with_the_shard() {
    let everywhere = first();
    let joint = everywhere.begin(&VoterChange::Factor(Some(1))).unwrap().unwrap();
    let alone = joint.finish().unwrap();
    let shards = (0..).map(|n| ShardId::parse("acme", &format!("s{n}")).unwrap());
    // Find a shard that the real node loses when the replication factor drops to 1, and give it an undecided vote there.
    let elsewhere = shards.take(100).find(|shard| !alone.old_replicas(shard).contains(&0)).unwrap();
    let address = Address { shard: elsewhere, key: key("k") };
    let open = Entry::Accepted(address.clone(), record(Ballot(1 << 20), "v"));
    let real = RealNode::start(everywhere, vec![open]).await;
    let mut b = ScriptedPeer::join(&real, 1).await;
    real.node.wait_for_status("open", |status| status.unsettled == 1 && status.pending == 1).await;
    // Once the node is no longer a replica, it refuses to vote in that shard, and drops its undecided vote.
    b.install_config(&real, &alone).await;
    b.sends(address, Body::Prepare { ballot: b.ballot(), holds: None });
    assert!(matches!(b.next_answer().await.1, Body::Refused { why: Refusal::Barred, .. }));
    real.node.wait_for_status("settled", |status| status.unsettled == 0 && status.pending == 0).await;
}

/// Regression: a node that was asked for a record a moment before that was committed never answered: the peer that had asked had to compare
/// all rows.
#[tokio::test(start_paused = true)]
async fn an_early_pull_is_answered_once_the_record_is_committed() {
    let real = RealNode::start(first(), Vec::new()).await;
    let mut b = ScriptedPeer::join(&real, 1).await;
    let open = b.obtain_vote("k", "v").await;
    // A pull asks for a chosen record. The answer to a later request shows that the pull has arrived before the commit.
    b.sends(at("k"), Body::Pull { ballot: open.ballot });
    b.prepares("later");
    assert_eq!(b.next_answer().await.0, key("later"));
    b.sends(at("k"), Body::Commit { ballot: open.ballot });
    let handed = |said: &Message| match &said.body {
        Body::Chosen { record } if said.address == at("k") => Some(record.ballot),
        _ => None,
    };
    assert_eq!(b.receive("the record", handed).await, open.ballot);
}

/// The state after a power loss: only the journal has what was chosen, or accepted, a moment before.
#[tokio::test(start_paused = true)]
async fn after_a_start_chosen_records_are_visible_and_undecided_keys_block_reads() {
    let [older, old, open] = [1, 2, 3].map(|n| Ballot(n << 20));
    let own = LocalWrite { upd: old, op: Op::Put(Value::from("own")) };
    let entries = vec![
        Entry::Chosen(at("chosen"), record(old, "v")),
        Entry::Accepted(at("open"), record(open, "v")),
        Entry::Accepted(at("own"), record(open, "v")),
        Entry::Local(at("own"), own),
    ];
    let real = RealNode::start(first(), entries).await;
    assert_eq!(real.node.stored("chosen").await.unwrap().upd, old);
    let mut b = ScriptedPeer::join(&real, 1).await;
    // A chosen record that is older than the undecided vote is stored, but does not settle the key: the vote may have been chosen since.
    b.sends(at("open"), Body::Chosen { record: record(older, "older") });
    until("it is here", async || real.node.stored("open").await.is_some()).await;
    b.prepares("later");
    assert_eq!(b.next_answer().await.0, key("later"));
    let shard = real.node.open().await;
    // Reads of both keys fail until their votes are committed, even though `own` also has a local write.
    for name in ["open", "own"] {
        assert!(matches!(shard.read(&key(name)), Err(store::Error::Unsettled)), "{name}");
        b.sends(at(name), Body::Commit { ballot: open });
        until("it is settled", async || shard.read(&key(name)).is_ok_and(|row| row.unwrap().upd == open)).await;
    }
}

/// Regression: after a restart, reads showed an old local write from the journal instead of the newer chosen value in the shard's file.
#[tokio::test(start_paused = true)]
async fn a_local_write_is_not_shown_over_what_is_newer_in_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let [old, new] = [1, 2].map(|n| Ballot(n << 20));
    let (mut journal, _) = Journal::open(JournalConfig::at(dir.path()), 1).unwrap();
    let own = LocalWrite { upd: old, op: Op::Put(Value::from("own")) };
    journal.append(&[Entry::Local(at("k"), own)], Lsn(1)).unwrap();
    drop(journal);
    let manager = Store::with_config(StoreConfig::at(dir.path()), paused::clock()).unwrap();
    manager.on_commit(&frame("k", Op::Put("chosen".into()), new));
    manager.close().await.unwrap();
    let only = Node::start_alone(dir.path()).await;
    assert_eq!(only.local("k").await.unwrap().value, Value::from("chosen"));
    assert_eq!(only.replicator.status().outbox.entries, 0);
}

/// Regression: a clock that was behind gave a local write a lower version than the row that it was to replace, so the row stayed.
#[tokio::test(start_paused = true)]
async fn a_local_write_is_newer_than_what_its_key_shows() {
    // The row's version is five seconds ahead of the node's clock.
    let ahead = Ballot(now() + 5_000_000_000);
    let real = RealNode::start(first(), vec![Entry::Chosen(at("k"), record(ahead, "chosen"))]).await;
    let own = real.node.open().await;
    let written = own.write_local(&key("k"), put("own"), None).await.unwrap().after.unwrap();
    assert!(written.upd > ahead, "{written:?}");
    assert_eq!(own.read(&key("k")).unwrap(), Some(written));
}

/// Regression: a node that was asked to leave went before its own client had heard what became of a write.
#[tokio::test(start_paused = true)]
async fn a_node_leaves_once_its_clients_are_answered() {
    let real = RealNode::start(first(), Vec::new()).await;
    let mut b = ScriptedPeer::join(&real, 1).await;
    real.node.wait_reachable(2).await;
    let timeout = Some(Duration::from_millis(500));
    let mut write = real.node.replicator.propose(Proposal { shard: shard(), key: key("k"), update: put("v"), timeout });
    // Poll the write once, so that it is proposed. b receives its request, but never votes.
    let mut ended = write.as_mut().now_or_never();
    b.receive("the question", |said| (said.address == at("k")).then_some(())).await;
    real.node.replicator.retire().await;
    // By the time `retire` returns, the write must have its decision. Without votes, that cannot be an acceptance.
    ended = ended.or_else(|| write.now_or_never());
    assert!(!matches!(ended.expect("its client is answered"), Decision::Accept(_)), "no peer votes");
}
