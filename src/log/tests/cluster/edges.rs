//! Streams that break, and leaderships that end, at awkward moments.

use tokio::time::{sleep, timeout};

use super::*;
use crate::leader::deliveries::WITHHELD_MAX;

/// The network of node 3. Naming a voter breaks the open streams to it, and loses what they have yet to deliver.
struct Brittle(Port, watch::Sender<Option<NodeId>>);

#[async_trait]
impl Network for Brittle {
    async fn open(&self, to: &NodeId) -> io::Result<Stream> {
        let (Stream { sender, receiver }, mut named, to) = (self.0.open(to).await?, self.1.subscribe(), to.clone());
        let broken = async move { while named.changed().await.is_ok() && named.borrow().as_ref() != Some(&to) {} };
        Ok(Stream { sender, receiver: receiver.take_until(broken).boxed() })
    }
}

/// Node 3, and what breaks its streams to a voter.
fn brittle_pod(Cluster { wires, .. }: &Cluster) -> (Origin, impl Fn(usize) + use<>) {
    let named = watch::Sender::new(None);
    let pod = Origin::start(OriginParts {
        id: 4,
        voters: wires.voters.subscribe(),
        role: Some(crate::RoleParts {
            network: Arc::new(Brittle(Port(wires.clone(), Some(name(3))), named.clone())),
            copies: Arc::new(super::NoCopies),
        }),
        time: wires.time(),
        clock: wires.clock.clone(),
        limits: crate::Limits::new(0, 0, 0),
        on_commit: Box::new(drop),
    });
    (pod, move |voter| drop(named.send_replace(Some(name(voter)))))
}

#[tokio::test(start_paused = true)]
async fn a_query_shows_no_write_that_the_next_leader_holds() {
    let cluster = Cluster::new().await;
    cluster.ask("+a").await;
    let former = cluster.leader().await;
    let parts = cluster.pod.query("a".into(), PATIENCE).await.unwrap();
    cluster.voters[&former].0.hand_over().await;
    let holder = cluster.wires.origin(4, Some(name(3)), &[0, 1, 2], Box::new(drop));
    until(|| leased(&holder)).await;
    cluster.wires.cut_off.send_replace(Some(name(3)));
    let before = cluster.voters[&former].0.applied_version();
    let _held = cluster.pod.submit(command("+a"), None, PATIENCE);
    until(|| (cluster.voters[&former].0.applied_version() > before).then_some(())).await;

    // The former leader has the write by now. A stream buffers far fewer parts than these.
    let shown = parts.take(100).fold(0, async |most, part| number_in(&part).max(most)).await;
    assert_eq!((shown, leased(&holder)), (1, Some(1)));
}

#[tokio::test(start_paused = true)]
async fn a_job_whose_ping_was_lost_reaches_its_worker_on_the_next_stream() {
    let cluster = Cluster::new().await;
    let (worker, break_streams_to) = brittle_pod(&cluster);
    let mut job = Box::pin(worker.wait(command("-a"), std::future::pending(), PATIENCE, PATIENCE));
    assert!(job.as_mut().now_or_never().is_none());
    pipeline(&worker, &["?a"]).await;
    cluster.wires.cut_off.send_replace(Some(name(3)));
    assert_eq!(pipeline(&cluster.pod, &["+a", "?a"]).await, [1, 0]);
    break_streams_to(cluster.leader().await);
    cluster.wires.cut_off.send_replace(None);

    let broken_at = cluster.now();
    assert_eq!(job.await, Ok(Some("1".into())));
    let took = cluster.now() - broken_at;
    assert!(took < WITHHELD_MAX / 10, "the job took {took:?}");
    sleep(2 * WITHHELD_MAX).await;
    assert_eq!(cluster.ask("?a").await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_new_stream_to_a_resting_follower_causes_no_election() {
    let cluster = Cluster::new().await;
    let (pod, break_streams_to) = brittle_pod(&cluster);
    pipeline(&pod, &["+a"]).await;
    let (leader, rest) = (cluster.leader().await, Duration::from_secs(10));
    sleep(rest).await;
    break_streams_to((leader + 1) % 3);
    let deposed = until(|| (!cluster.voters[&leader].0.leads()).then_some(()));
    assert!(timeout(rest, deposed).await.is_err(), "the leader was deposed");
}

/// Voter 2 gets a new disk, the power fails halfway through that change of voters, and voter 2 starts on its old disk again.
/// It is elected so shortly before it checks the disks that it has synced no entry of its term. So it completes the change.
async fn with_a_leader_that_has_removed_itself() -> Cluster {
    let (mut cluster, millis) = (Cluster::new().await, Duration::from_millis);
    cluster.ask("+a").await;
    cluster.all_have_the_same_rows().await;
    assert_eq!(cluster.leader().await, 0);
    cluster.kill(2).await;
    let old_disk = std::mem::replace(&mut cluster.disks[2], FakeDisk::new(20));
    cluster.start(2).await;
    cluster.all_have_the_same_rows().await;
    // By then the journal has noted the last commit.
    sleep(millis(500)).await;
    // The next entry begins the change, and this disk delays its commit.
    cluster.disks[1].1.lock().sync_millis = 100;
    let synced = || cluster.disks[0].1.lock().batches.keys().next_back().copied();
    let before = synced();
    until(|| (synced() > before).then_some(())).await;
    for voter in 0..3 {
        cluster.kill(voter).await;
    }

    cluster.disks[1].1.lock().sync_millis = 1;
    cluster.disks[2] = old_disk;
    cluster.start(2).await;
    let check_at = cluster.now() + millis(1_000);
    // The others' checks come later, and so cannot take the change back.
    sleep(millis(100)).await;
    for voter in 0..2 {
        cluster.start(voter).await;
    }
    let leader = cluster.leader().await;
    // The election takes two syncs, and the check comes during the third.
    sleep(check_at - millis(250) - cluster.now()).await;
    cluster.disks[2].1.lock().sync_millis = 100;
    cluster.voters[&leader].0.hand_over().await;
    until(|| cluster.voters[&leader].0.votes().then_some(())).await;
    assert_eq!((cluster.leader().await, cluster.voters[&2].0.votes()), (2, false));
    cluster
}

#[tokio::test(start_paused = true)]
async fn no_lease_outlasts_a_leader_that_is_no_longer_a_voter() {
    let cluster = with_a_leader_that_has_removed_itself().await;
    let holder = cluster.wires.origin(4, Some(name(3)), &[2], Box::new(drop));
    until(|| leased(&holder)).await;
    cluster.wires.cut_off.send_replace(Some(name(3)));
    assert_eq!((cluster.ask("+a").await, leased(&holder)), (2, None));
    until(|| cluster.voters[&2].0.votes().then_some(())).await;
}
