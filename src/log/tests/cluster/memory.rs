//! Voters whose disks do not keep up, and origins that are short of memory.

use std::sync::atomic::AtomicBool;

use super::*;

/// Their entries take many times what a log may hold.
const WRITES: usize = 1_000;

impl Cluster {
    fn all_logs_are_bounded(&self) {
        for (voter, (replica, _)) in &self.voters {
            // A follower's last few messages may exceed the bound.
            assert!(replica.log_bytes() < 2 * LOG_BYTES_MAX, "voter {voter} holds {} bytes", replica.log_bytes());
        }
    }

    fn set_all_stuck(&self, is_stuck: bool) {
        self.disks.iter().for_each(|disk| disk.1.lock().is_stuck = is_stuck);
    }

    /// Counts until a write times out, and returns the count.
    async fn fill_logs(&self) -> u64 {
        let mut count = self.ask("+a").await;
        self.set_all_stuck(true);
        while self.pod.submit(command("+a"), None, Duration::from_secs(1)).reply(Duration::ZERO).await.is_ok() {
            count += 1;
            self.all_logs_are_bounded();
        }
        count
    }

    /// Returns the longest that a write has taken.
    async fn write_many(&self) -> Duration {
        let mut longest = Duration::ZERO;
        for _ in 0..WRITES {
            let began = self.now();
            self.ask("+a").await;
            longest = longest.max(self.now() - began);
            self.all_logs_are_bounded();
        }
        longest
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_cannot_write_slows_nobody_takes_bounded_memory_and_catches_up() {
    for fault in ["file", "journal", "network"] {
        let cluster = Cluster::new().await;
        cluster.ask("+a").await;
        let leader = cluster.leader().await;
        let follower = (leader + 1) % 3;
        let set_fault = |is_on: bool| match fault {
            "file" => cluster.disks[follower].1.lock().is_stuck = is_on,
            "journal" => {
                cluster.disks[follower].1.lock().failures =
                    vec![io::ErrorKind::StorageFull; 1_000 * usize::from(is_on)];
            }
            _ => drop(cluster.wires.cut_off.send_replace(is_on.then(|| name(follower)))),
        };
        set_fault(true);
        let longest = cluster.write_many().await;
        assert!(longest < Duration::from_millis(20), "{fault}: {longest:?}");
        assert_eq!(cluster.leader().await, leader);
        set_fault(false);
        cluster.all_have_the_same_rows().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_never_opens_does_not_keep_the_log_full() {
    let mut cluster = Cluster::new().await;
    cluster.ask("+a").await;
    let follower = (cluster.leader().await + 1) % 3;
    *cluster.wires.frozen.lock() = Some(name(follower));
    cluster.kill(follower).await;
    // The leader opens the next stream while it still has the entry that this follower lacks.
    cluster.ask("+a").await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    // Raft may keep the entries during its pause before the next try.
    assert!(cluster.write_many().await < Duration::from_millis(500));
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_cannot_write_its_files_hands_over_and_is_not_elected() {
    let mut cluster = Cluster::new().await;
    cluster.ask("+a").await;
    let stuck = cluster.leader().await;
    cluster.disks[stuck].1.lock().is_stuck = true;
    assert!(cluster.write_many().await < Duration::from_millis(1_100));
    assert_ne!(cluster.leader().await, stuck);
    cluster.disks[stuck].1.lock().is_stuck = false;
    let last = cluster.voters[&cluster.leader().await].0.applied_version();
    assert!(cluster.voters[&stuck].0.wait_until_applied(last).await);

    cluster.disks[stuck].1.lock().is_stuck = true;
    for _ in 0..10 {
        let leader = cluster.leader().await;
        cluster.kill(leader).await;
        assert_ne!(cluster.leader().await, stuck);
        cluster.start(leader).await;
        cluster.ask("+a").await;
        cluster.all_have_the_same_rows().await;
    }
}

#[tokio::test(start_paused = true)]
async fn while_no_voter_can_write_its_files_writes_stop_and_none_strikes_later() {
    let cluster = Cluster::new().await;
    let count = cluster.fill_logs().await;
    tokio::time::sleep(PATIENCE).await;
    cluster.set_all_stuck(false);
    assert_eq!(cluster.ask("+a").await, count + 1);
}

#[tokio::test(start_paused = true)]
async fn voters_that_start_with_full_logs_go_on() {
    // All start with less memory than their entries take, or only the last, which has missed some writes of the others.
    // After 92, the leader's search for the end of that voter's log begins with a request that reaches beyond it.
    for (first_bytes_max, missed) in [(LOG_BYTES_MAX / 8, 1), (4 * LOG_BYTES_MAX, 1), (4 * LOG_BYTES_MAX, 92)] {
        let mut cluster = Cluster::new().await;
        cluster.disks.iter().for_each(|disk| disk.1.lock().snapshot_bytes = usize::MAX);
        futures_util::stream::iter(0..100).then(|_| cluster.ask("+a")).count().await;
        cluster.all_have_the_same_rows().await;
        for voter in 0..3 {
            cluster.kill(voter).await;
        }
        cluster.log_bytes_max = first_bytes_max;
        for voter in 0..2 {
            cluster.start(voter).await;
        }
        for count in 101..=100 + missed {
            assert_eq!(cluster.ask("+a").await, count);
        }
        // The next leader knows nothing of the last voter's log.
        let leader = cluster.leader().await;
        cluster.kill(leader).await;
        cluster.start(leader).await;
        assert_eq!(cluster.ask("+a").await, 101 + missed);
        cluster.log_bytes_max = LOG_BYTES_MAX / 8;
        cluster.start(2).await;
        cluster.all_have_the_same_rows().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_command_whose_reply_its_origin_cannot_take_has_no_effect() {
    let (cluster, is_short) = (Cluster::new().await, Arc::new(AtomicBool::new(true)));
    let limit = is_short.clone();
    cluster.pod.limit_replies(move || limit.load(Ordering::Relaxed).then_some(1));
    assert_eq!(pipeline(&cluster.pod, &["+a"; 9]).await[8], 9);
    let shards = &cluster.voters[&cluster.leader().await].1;
    let guards = Arc::strong_count(shards);
    assert_eq!(cluster.pod.submit(command("+a"), None, PATIENCE).reply(PATIENCE).await, Err(Failure::NoRoom));
    assert_eq!(Arc::strong_count(shards), guards);
    assert_eq!(pipeline(&cluster.other_pod(), &["+a"]).await, [10]);

    // A worker waits for the room.
    let mut job = Box::pin(cluster.pod.wait(command("-a"), std::future::pending(), PATIENCE, PATIENCE));
    assert!(tokio::time::timeout(Duration::from_secs(1), &mut job).await.is_err());
    is_short.store(false, Ordering::Relaxed);
    assert_eq!(job.await, Ok(Some("10".into())));
}
