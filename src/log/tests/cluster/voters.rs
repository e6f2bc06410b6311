//! The voters change.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use outrigger_protocol::clock::Clock;
use outrigger_protocol::store::update::Op;
use outrigger_types::ShardId;
use tokio::sync::watch;

use super::{Cluster, FIRST, PATIENCE, Port, name, pipeline, until, wanted};
use crate::tests::fakes::FakeDisk;
use crate::{Recovery, SettledVoters, Shards};

impl Cluster {
    async fn start_new(&mut self, voter: usize) {
        self.disks.extend((self.disks.len()..=voter).map(|disk| FakeDisk::new(10 + disk as u64)));
        self.start(voter).await;
    }

    fn begin_change(&self, new: &[usize]) {
        self.wires.voters.send_modify(|voters| {
            (voters.epoch, voters.new) = (voters.epoch + 1, new.iter().copied().map(name).collect());
        });
    }

    /// `None` if the log has not followed in that time.
    async fn end_change(&self, within: Duration) -> Option<SettledVoters> {
        let wanted @ crate::Voters { epoch, .. } = &self.wires.voters.borrow().clone();
        let is_away = |node: &_| self.voters.keys().all(|running| name(*running) != *node);
        let settling = async {
            loop {
                match self.pod.settled_voters(PATIENCE).await {
                    Some(settled) if settled.fulfil(wanted, is_away) => return settled,
                    _ => tokio::time::sleep(Duration::from_millis(20)).await,
                }
            }
        };
        let settled = tokio::time::timeout(within, settling).await.ok()?;
        self.wires.voters.send_modify(|voters| (voters.epoch, voters.old) = (epoch + 1, voters.new.clone()));
        Some(settled)
    }

    async fn recover(&self, voter: usize, survivors: &[usize]) -> io::Result<BTreeSet<ShardId>> {
        self.recover_with(1_000_001, voter, survivors).await
    }

    async fn recover_with(&self, epoch: u64, voter: usize, survivors: &[usize]) -> io::Result<BTreeSet<ShardId>> {
        let (survivors, time) = (survivors.iter().copied().map(name).collect(), self.wires.time()());
        let recovery = Recovery { name: name(voter), epoch, survivors, others: [].into(), time };
        let ((journal, shards), network) = (self.disks[voter].open(), Port(self.wires.clone(), Some(name(voter))));
        recovery.run(journal, shards, &network, self.wires.clock.clone()).await
    }

    async fn change(&self, new: &[usize]) -> SettledVoters {
        self.begin_change(new);
        self.end_change(PATIENCE).await.unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn writes_go_on_exactly_while_every_leader_is_replaced() {
    let mut cluster = Cluster::new().await;
    let (pod, (progress, rounds)) = (cluster.pod.clone(), watch::channel(0));
    let clock = cluster.wires.clock.clone();
    cluster.ask("?a").await;
    let counting = tokio::spawn(async move {
        for count in 1.. {
            let began = clock.monotonic();
            assert_eq!(pipeline(&pod, &["+a"]).await, [count]);
            // An election would take longer.
            assert!(clock.monotonic() - began < Duration::from_millis(150));
            if progress.send(count).is_err() {
                return;
            }
        }
    });
    for (new, count) in (3..).zip([3, 3, 2, 1, 1, 2]) {
        let leader = cluster.leader().await;
        let staying = cluster.voters.keys().copied().filter(|voter| *voter != leader);
        let voters: Vec<_> = staying.take(count - 1).chain([new]).collect();
        cluster.start_new(new).await;
        // A voter does not lead while leases from before its start may run.
        tokio::time::sleep(crate::lease::GRANTOR_TERM).await;
        let settled = cluster.change(&voters).await;
        for voter in cluster.voters.keys().copied().collect::<Vec<_>>() {
            assert_eq!(cluster.voters[&voter].0.is_left_out(&settled), !voters.contains(&voter));
            if !voters.contains(&voter) {
                cluster.kill(voter).await;
            }
        }
    }
    assert!(*rounds.borrow() > 100);
    drop(rounds);
    counting.await.unwrap();
    cluster.all_have_the_same_rows().await;
}

#[tokio::test(start_paused = true)]
async fn a_change_waits_for_a_new_voter_to_catch_up_but_not_for_one_that_is_away() {
    let mut cluster = Cluster::new().await;
    cluster.ask("+a").await;
    cluster.start_new(3).await;
    cluster.disks[3].1.lock().sync_millis = 5_000;
    cluster.begin_change(&[0, 1, 2, 3]);
    let lost = (cluster.leader().await + 1) % 3;
    cluster.kill(lost).await;
    cluster.disks[lost] = FakeDisk::new(20);
    cluster.start(lost).await;
    assert!(cluster.end_change(Duration::from_secs(4)).await.is_none() && cluster.voters[&lost].0.votes());
    cluster.disks[3].1.lock().is_stuck = true;
    cluster.disks[3].1.lock().sync_millis = 1;
    assert!(cluster.end_change(Duration::from_secs(20)).await.is_none());
    cluster.disks[3].1.lock().is_stuck = false;
    cluster.end_change(PATIENCE).await.unwrap();

    cluster.change(&[0, 1, 2, 3, 4]).await;
    cluster.start_new(4).await;
    while !cluster.voters[&4].0.votes() {
        cluster.ask("?a").await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    for voter in [0, 1] {
        cluster.kill(voter).await;
    }
    assert_eq!(cluster.ask("+a").await, 2);
}

#[tokio::test(start_paused = true)]
async fn no_change_leaves_the_log_without_a_majority() {
    let mut cluster = Cluster::new().await;
    cluster.ask("+a").await;
    let leader = cluster.leader().await;
    let [gone, other] = [1, 2].map(|offset| (leader + offset) % 3);
    cluster.kill(gone).await;
    cluster.begin_change(&[leader, gone]);
    assert!(cluster.end_change(Duration::from_secs(10)).await.is_none());
    assert_eq!(cluster.ask("+a").await, 2);
    cluster.start(gone).await;
    assert!(cluster.voters[&other].0.is_left_out(&cluster.end_change(PATIENCE).await.unwrap()));
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_has_not_heard_of_a_change_does_not_undo_it() {
    let mut cluster = Cluster::new().await;
    cluster.ask("+a").await;
    let before = cluster.pod.settled_voters(PATIENCE).await.unwrap();
    cluster.start_new(3).await;
    cluster.change(&[0, 1, 2, 3]).await;
    assert!(!cluster.voters[&3].0.is_left_out(&before));
    for voter in 0..4 {
        cluster.kill(voter).await;
        cluster.start_with(voter, watch::channel(wanted(1, FIRST, FIRST)).1).await;
    }
    for _ in 0..10 {
        cluster.ask("+a").await;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    assert!(!cluster.voters[&3].0.is_left_out(&cluster.pod.settled_voters(PATIENCE).await.unwrap()));
    until(|| cluster.voters[&3].0.votes().then_some(())).await;
}

#[tokio::test(start_paused = true)]
async fn a_recovery_keeps_all_that_a_survivor_has_and_new_voters_get_it() {
    // The survivor's own log, another's that reaches back far enough, and another's snapshot.
    for (recovering, writes) in [(1, 1), (2, 1), (2, 200)] {
        let mut cluster = Cluster::new().await;
        cluster.ask("+a").await;
        cluster.kill(2).await;
        for _ in 0..writes {
            cluster.ask("+b").await;
        }
        // So it does not know that its last entry is committed.
        drop(cluster.disks[1].open());
        for voter in [0, 1] {
            cluster.kill(voter).await;
        }
        let survivors: Vec<_> = (1..recovering).collect();
        for survivor in &survivors {
            assert!(cluster.recover(recovering, &survivors).await.is_err(), "it has not started");
            cluster.start(*survivor).await;
        }
        assert!(cluster.recover(recovering, &survivors).await.unwrap().is_empty());
        cluster.start(recovering).await;
        cluster.wires.voters.send_replace(wanted(1_000_001, &[recovering], &[recovering]));
        assert_eq!(pipeline(&cluster.pod, &["+a", "?b"]).await, [2, writes]);

        cluster.start(0).await;
        let settled = cluster.pod.settled_voters(PATIENCE).await.unwrap();
        for voter in (0..3).filter(|voter| *voter != recovering) {
            if let Some((replica, _)) = cluster.voters.get(&voter) {
                assert!(replica.is_left_out(&settled) && replica.is_superseded());
                cluster.kill(voter).await;
            }
        }
        cluster.kill(recovering).await;
        cluster.start(recovering).await;
        cluster.start_new(3).await;
        cluster.change(&[3]).await;
        assert_eq!(pipeline(&cluster.pod, &["+a", "?b"]).await, [3, writes]);
    }
}

#[tokio::test(start_paused = true)]
async fn the_log_that_a_new_disk_has_begun_alone_is_never_mixed_with_that_of_its_cluster() {
    let mut cluster = Cluster::new().await;
    cluster.ask("+a").await;
    cluster.start_new(3).await;
    cluster.change(&[0, 1, 2, 3]).await;
    cluster.kill(3).await;
    cluster.disks[3] = FakeDisk::new(20);
    let (heard, voters) = watch::channel(wanted(1, &[3], &[3]));
    cluster.wires.frozen.lock().replace(name(3));
    cluster.start_with(3, voters).await;
    until(|| cluster.voters[&3].0.leads().then_some(())).await;
    cluster.wires.frozen.lock().take();
    for _ in 0..10 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        cluster.ask("+a").await;
    }
    let (replica, shards) = &cluster.voters[&3];
    assert!(replica.leads() && !replica.is_superseded() && shards.count("a") == Some(0));
    heard.send_replace(cluster.wires.voters.borrow().clone());
    let before = cluster.leader().await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(replica.is_superseded());
    assert_eq!((cluster.ask("+a").await, cluster.leader().await), (12, before));
}

#[tokio::test(start_paused = true)]
async fn a_recovery_gives_up_a_lost_file_only_if_no_survivor_has_it() {
    for survivors in [&[1][..], &[]] {
        let mut cluster = Cluster::new().await;
        cluster.ask("+old").await;
        for _ in 0..200 {
            cluster.ask("+new").await;
        }
        drop(cluster.disks[1].open());
        for voter in 0..3 {
            cluster.kill(voter).await;
        }
        cluster.start(1).await;
        cluster.disks[2].1.lock().is_damaged = true;
        assert_eq!(cluster.recover(2, survivors).await.unwrap().is_empty(), !survivors.is_empty());
        cluster.start(2).await;
        assert_eq!(cluster.ask("?old").await, survivors.len() as u64);
    }
}

#[tokio::test(start_paused = true)]
async fn an_old_copy_in_the_place_of_a_lost_file_brings_no_deleted_key_back() {
    let mut cluster = Cluster::new().await;
    pipeline(&cluster.pod, &["+a", "+b", "+c", "+d", "+e", "+z"]).await;
    cluster.all_have_the_same_rows().await;
    let old_copy = cluster.voters[&2].1.rows.lock().clone();
    pipeline(&cluster.pod, &["-a", "-z"]).await;
    for _ in 0..200 {
        cluster.ask("+c").await;
    }
    for voter in 0..2 {
        cluster.kill(voter).await;
        cluster.disks[voter].1.lock().synced_rows.retain(|_, row| row.op != Op::Del);
    }
    cluster.disks[2].1.lock().is_damaged = true;
    until(|| (!cluster.disks[2].1.lock().is_damaged).then_some(())).await;
    cluster.kill(2).await;
    cluster.disks[2].1.lock().synced_rows = old_copy;
    for voter in 0..3 {
        cluster.start(voter).await;
    }
    let restored = &cluster.voters[&2].1;
    until(|| restored.is_healthy().then_some(())).await;
    let values = restored.rows.lock().values().filter(|row| row.op != Op::Del).count();
    assert_eq!(values, 4);
}

#[tokio::test(start_paused = true)]
async fn a_log_that_is_founded_anew_after_a_recovery_is_that_of_its_cluster() {
    let mut cluster = Cluster::new().await;
    cluster.wires.voters.send_replace(wanted(1_000_001, &[3], &[3]));
    cluster.start_new(3).await;
    until(|| cluster.voters[&3].0.leads().then_some(())).await;
    assert!(!cluster.voters[&3].0.is_superseded());
}

#[tokio::test(start_paused = true)]
async fn a_new_disk_gets_its_vote_although_no_client_keeps_the_leader_awake() {
    let mut cluster = Cluster::new().await;
    cluster.ask("+a").await;
    let lost = (cluster.leader().await + 1) % 3;
    cluster.kill(lost).await;
    cluster.disks[lost] = FakeDisk::new(20);
    cluster.start(lost).await;
    cluster.disks[lost].1.lock().sync_millis = 20_000;
    cluster.ask("+a").await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    cluster.disks[lost].1.lock().sync_millis = 1;
    until(|| cluster.voters[&lost].0.votes().then_some(())).await;
}

#[tokio::test(start_paused = true)]
async fn a_new_voter_that_has_never_come_does_not_count_as_a_lost_disk() {
    let mut cluster = Cluster::new().await;
    cluster.ask("+a").await;
    cluster.begin_change(&[0, 1, 2, 3]);
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.kill(0).await;
    cluster.disks[0] = FakeDisk::new(20);
    cluster.start(0).await;
    assert_eq!(cluster.ask("+a").await, 2);
    until(|| cluster.voters[&0].0.votes().then_some(())).await;
    cluster.start_new(3).await;
    cluster.end_change(PATIENCE).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_preferred_voter_gets_the_lead_of_a_group_at_rest_once_it_has_stayed_well() {
    let cluster = Cluster::new().await;
    cluster.ask("+a").await;
    let first = cluster.leader().await;
    let preferred = (first + 1) % 3;
    cluster.wires.voters.send_modify(|voters| voters.leader = Some(name(preferred)));
    for is_stuck in [true, false].repeat(5) {
        cluster.disks[preferred].1.lock().is_stuck = is_stuck;
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert_eq!(cluster.leader().await, first);
    }
    until(|| cluster.voters[&preferred].0.leads().then_some(())).await;
    assert_eq!(cluster.ask("+a").await, 2);
}

#[tokio::test(start_paused = true)]
async fn voters_that_were_given_up_and_return_harm_no_recovered_log() {
    let mut cluster = Cluster::new().await;
    cluster.ask("+a").await;
    cluster.all_have_the_same_rows().await;
    for voter in 0..3 {
        cluster.kill(voter).await;
    }
    cluster.recover_with(0, 0, &[]).await.unwrap();
    let before = cluster.wires.voters.send_replace(super::wanted(2, &[0], &[0]));
    cluster.start(0).await;
    assert_eq!(cluster.ask("+a").await, 2);
    for voter in [1, 2] {
        cluster.start_with(voter, watch::channel(before.clone()).1).await;
    }
    until(|| [1, 2].iter().any(|voter| cluster.voters[voter].0.leads()).then_some(())).await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(cluster.ask("+a").await, 3);
    let settled = cluster.pod.settled_voters(PATIENCE).await.unwrap();
    assert!([1, 2].iter().all(|voter| cluster.voters[voter].0.is_left_out(&settled)));

    cluster.begin_change(&[0, 1]);
    tokio::time::timeout(PATIENCE, cluster.voters[&1].0.called_by_later_log()).await.unwrap();
}
