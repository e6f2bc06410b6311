//! Pops whose clients or nodes are gone.

use std::sync::atomic::AtomicBool;

use super::*;
use crate::Command;
use crate::leader::deliveries::{UNLOGGED_MAX, WITHHELD_MAX};

impl Cluster {
    async fn replace_leader(&mut self) {
        let leader = self.leader().await;
        self.kill(leader).await;
        self.leader().await;
        self.start(leader).await;
    }

    /// Node 3. It can be cut off.
    fn workers_pod(&self) -> Origin {
        self.wires.origin(4, Some(name(3)), &[0, 1, 2], Box::new(drop))
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_for_a_silent_node_goes_back_under_any_leader_unless_its_key_was_deleted() {
    let (deletion, failover) = (Some("!a"), None);
    for steps in
        [&[][..], &[failover], &[failover, failover], &[deletion], &[deletion, failover], &[failover, deletion]]
    {
        let mut cluster = Cluster::new().await;
        let silent = cluster.workers_pod();
        let wait = || Box::pin(silent.wait(command("-a"), std::future::pending(), PATIENCE, PATIENCE));
        let [mut first, mut second] = [wait(), wait()];
        assert!([&mut first, &mut second].into_iter().all(|waiter| waiter.now_or_never().is_none()));
        pipeline(&silent, &["?a"]).await;
        cluster.wires.cut_off.send_replace(Some(name(3)));
        assert_eq!(pipeline(&cluster.pod, &["+a", "?a"]).await, [1, 0]);
        tokio::time::sleep(2 * UNLOGGED_MAX).await;
        for step in steps {
            match step {
                Some(text) => assert_eq!(cluster.ask(text).await, 0),
                None => cluster.replace_leader().await,
            }
        }
        tokio::time::sleep(2 * WITHHELD_MAX).await;
        assert_eq!(cluster.ask("?a").await, u64::from(!steps.contains(&deletion)), "{steps:?}");

        // The node was alive after all. It gets the job once, also if it has to ask the next leader.
        cluster.kill(cluster.leader().await).await;
        cluster.wires.cut_off.send_replace(None);
        // The leader that undoes the pop withdraws the second waiter only if it knows it. Otherwise that one is first now.
        if steps.contains(&failover) && !steps.contains(&deletion) {
            std::mem::swap(&mut first, &mut second);
        }
        assert_eq!(tokio::time::timeout(WITHHELD_MAX, first).await, Ok(Ok(Some("1".into()))), "{steps:?}");
        assert!(tokio::time::timeout(WITHHELD_MAX, second).await.is_err());
        assert_eq!(cluster.ask("?a").await, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_that_a_slow_node_has_got_never_goes_back() {
    for (silent_millis, fails_over_meanwhile) in [(0, false), (100, false), (100, true)] {
        let mut cluster = Cluster::new().await;
        let slow = cluster.workers_pod();
        let mut job = Box::pin(slow.wait(command("-a"), std::future::pending(), PATIENCE, PATIENCE));
        assert!(job.as_mut().now_or_never().is_none());
        pipeline(&slow, &["?a"]).await;
        cluster.wires.cut_off.send_replace(Some(name(3)));
        cluster.ask("+a").await;
        tokio::time::sleep(Duration::from_millis(silent_millis)).await;
        if fails_over_meanwhile {
            cluster.replace_leader().await;
        }
        cluster.wires.cut_off.send_replace(None);
        assert_eq!(tokio::time::timeout(2 * UNLOGGED_MAX, job).await, Ok(Ok(Some("1".into()))));

        // Both die at once, before the node has confirmed anything.
        drop(slow);
        cluster.replace_leader().await;
        tokio::time::sleep(2 * WITHHELD_MAX).await;
        assert_eq!(cluster.ask("?a").await, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn an_unwanted_pop_goes_back_once_under_any_leader_unless_its_key_was_deleted() {
    let (deletion, failover) = (Some("!a"), None);
    for steps in [&[][..], &[failover], &[deletion], &[deletion, failover], &[failover, deletion]] {
        let mut cluster = Cluster::new().await;
        let (pod, wires, has_arrived) =
            (cluster.workers_pod(), cluster.wires.clone(), Arc::new(AtomicBool::new(false)));
        cluster.ask("+a").await;
        // The node is cut off between the reply and its return.
        let arrival = has_arrived.clone();
        let is_unwanted = move || {
            wires.cut_off.send_replace(Some(name(3)));
            !arrival.swap(true, Ordering::Relaxed)
        };
        let pop = pod.submit(Command { is_unwanted: Some(Arc::new(is_unwanted)), ..command("-a") }, None, PATIENCE);
        let pop = tokio::spawn(pop.reply(PATIENCE));
        until(|| has_arrived.load(Ordering::Relaxed).then_some(())).await;
        for step in steps {
            match step {
                Some(text) => assert_eq!(cluster.ask(text).await, 0),
                None => cluster.replace_leader().await,
            }
        }
        cluster.wires.cut_off.send_replace(None);
        let expected = if steps.contains(&deletion) { (Ok("1".into()), 0) } else { (Err(Failure::Late), 1) };
        assert_eq!((pop.await.unwrap(), cluster.ask("?a").await), expected, "{steps:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_goes_back_if_its_client_leaves_after_the_reply_has_reached_its_node() {
    let (cluster, has_left) = (Cluster::new().await, Arc::new(AtomicBool::new(false)));
    cluster.ask("+a").await;
    let left = has_left.clone();
    let pop = Command { is_unwanted: Some(Arc::new(move || left.load(Ordering::Relaxed))), ..command("-a") };
    let pop = cluster.pod.submit(pop, None, PATIENCE);
    // This reply comes after that of the pop.
    assert_eq!(cluster.ask("?a").await, 0);
    has_left.store(true, Ordering::Relaxed);
    assert_eq!((pop.reply(PATIENCE).await, cluster.ask("?a").await), (Err(Failure::Late), 1));
}
