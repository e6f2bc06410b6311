//! Procedures for disks that are lost for good.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::common::{Cluster, Node, REST, until};
use crate::operations::page::Procedure;
use crate::operations::site::*;
use crate::operator::{done, err, fails_with, outrigger, sees};

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_begins_without_a_node_that_cannot_come() {
    let mut cluster = Cluster::prepare(3);
    cluster.nodes[..2].iter_mut().for_each(Node::start);
    sees(&cluster.nodes[0], "who is missing", |now| now.unready.as_ref().is_some_and(|why| why.contains("for n2")))
        .await;
    says(&done(&outrigger(&cluster.nodes[0], &["status"])), "joining");
    let mut page = Procedure::of("A new cluster");
    page.next("recover").done(&cluster);
    says(&page.next("add").done(&cluster), "voters n0, n1\n");
    fill(&cluster.nodes[1], "payments", 1).await;
}

/// The backup failed as a whole, and after `recover` no node could be added.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn the_last_survivor_has_a_damaged_shard() {
    last_survivor(false).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn the_last_survivor_has_set_a_damaged_shard_aside() {
    last_survivor(true).await;
}

async fn last_survivor(has_noticed: bool) {
    let mut cluster = start(3, 3).await;
    fill(&cluster.nodes[0], "sound", 5).await;
    cluster.nodes[1..].iter_mut().for_each(lose_disk);
    sees_voters(&cluster.nodes[0], 1).await;
    damage(&cluster.nodes[0]).await;
    if has_noticed {
        // A scrub leaves a file that nobody can replace. A read that meets the damage does not.
        fails_with(&outrigger(&cluster.nodes[0], &["scrub"]), 1, "files of 1 shards are damaged");
        until("it is set aside", async || {
            outrigger(&cluster.nodes[0], &["list", "--org", "acme", "--ns", "payments", "--consistency", "local"]);
            cluster.nodes[0].data().join("acme/payments.db.lost").exists()
        })
        .await;
    }
    fails_with(&outrigger(&cluster.nodes[0], &["cluster", "add", "n1"]), 69, "1 of 3");

    let mut page = Procedure::of("A majority of the voters is lost");
    fails_with(&page.next("backup").with(0).run(&cluster), 3, "shard acme/payments (36 keys saved)");
    let shards = &manifest(&cluster, "last-0")["shards"];
    assert_eq!((shards[0]["flaw"].as_str(), shards[1]["flaw"].as_str()), (Some("damaged"), None));
    says(&page.next("shards").with(0).done(&cluster), "sound");
    fails_with(&page.next("recover").run(&cluster), 0, "The files of acme/payments failed here");
    let add = page.next("add");
    for n in [1, 2] {
        cluster.nodes[n].start();
        add.with(n).done(&cluster);
    }
    fails_with(&page.next("restore").run(&cluster), 0, "damaged");
    whole(&mut cluster).await;
    cluster.nodes[0].kill();
    assert_eq!(kept(&cluster.nodes[1], "sound", 5).await, 5);
    assert_eq!(kept(&cluster.nodes[1], "payments", ROWS).await, ROWS - 4);
}

/// Five voters with a factor of 3, and a shard on each of these.
async fn placed(shards: &[(&str, [usize; 3])]) -> Cluster {
    let mut cluster = start(5, 5).await;
    done(&outrigger(&cluster.nodes[0], &["cluster", "replication-factor", "3"]));
    for (namespace, on) in shards {
        let to = on.map(|n| format!("n{n}")).join(",");
        done(&outrigger(&cluster.nodes[0], &["migrate", "--org", "acme", "--ns", namespace, "--to", &to]));
    }
    whole(&mut cluster).await;
    for (namespace, on) in shards {
        fill(&cluster.nodes[on[0]], namespace, 5).await;
    }
    cluster
}

/// The chosen node answered that there were no such keys until the other survivor was back.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn the_node_that_decides_alone_takes_what_other_survivors_have() {
    let mut cluster = placed(&[("elsewhere", [1, 3, 4])]).await;
    cluster.nodes[2..].iter_mut().for_each(lose_disk);
    for node in &cluster.nodes[..2] {
        sees_voters(node, 2).await;
    }
    done(&outrigger(&cluster.nodes[0], &["cluster", "recover", "--force"]));
    cluster.nodes[1].kill();
    assert_eq!(kept(&cluster.nodes[0], "elsewhere", 5).await, 5);
}

/// `recover` was refused, as three of five are a majority, and the new disks began a change that could not end.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn two_of_three_replicas_are_lost() {
    let mut cluster = placed(&[("hit", [1, 3, 4]), ("spared", [1, 2, 3])]).await;
    cluster.nodes[3..].iter_mut().for_each(Node::kill);
    // A direct round, which leaves a vote on n1 that the old replicas can never settle.
    let open = ["put", "--org", "acme", "--ns", "hit", "invoice-4", "open", "--timeout", "200ms"];
    assert!(!outrigger(&cluster.nodes[1], &open).status.success());
    cluster.nodes[3..].iter().for_each(|node| fs::remove_dir_all(node.data()).unwrap());
    cluster.nodes[3].start();
    for node in &cluster.nodes[..3] {
        sees_voters(node, 3).await;
    }
    sees(&cluster.nodes[0], "the new disk", |now| now.nodes.iter().filter(|node| node.live).count() == 4).await;
    says(&done(&outrigger(&cluster.nodes[0], &["health"])), "some shards have no majority");
    fails_with(&outrigger(&cluster.nodes[0], &["cluster", "add", "n3"]), 69, "cluster recover");

    let (spared, stop) = (client(&cluster.nodes[2], "spared"), Arc::new(AtomicBool::new(false)));
    let stopped = Arc::clone(&stop);
    let writer = tokio::spawn(async move {
        let mut written = Vec::new();
        while !stopped.load(Ordering::Relaxed) {
            let key = format!("meanwhile-{}", written.len());
            spared.put(&key, "v").await.unwrap();
            written.push(key);
            tokio::time::sleep(REST).await;
        }
        written
    });
    let mut page = Procedure::of("A majority of a shard's replicas is lost");
    let backup = page.next("backup");
    for n in 0..3 {
        assert!(matches!(backup.with(n).run(&cluster).status.code(), Some(0 | 3)));
    }
    assert_eq!(manifest(&cluster, "last-1")["shards"][0]["namespace"], "hit");
    let recovered = page.next("recover").run(&cluster);
    says(&done(&recovered), "voters n0, n1, n2, n3;");
    assert!(err(&recovered).contains("acme/hit") && !err(&recovered).contains("acme/spared"));
    assert!(
        !cluster.nodes[0].admin("/status.json").await.unwrap().contains("acme/hit"),
        "the admin port names no shard"
    );
    stop.store(true, Ordering::Relaxed);
    let written = writer.await.unwrap();
    cluster.nodes[4].start();
    let add = page.next("add");
    for n in [3, 4] {
        add.with(n).done(&cluster);
    }
    whole(&mut cluster).await;
    cluster.nodes[1].terminate();
    assert_eq!(kept(&cluster.nodes[0], "hit", 4).await, 4);
    fill(&cluster.nodes[0], "hit", 5).await;
    for key in written {
        assert!(client(&cluster.nodes[3], "spared").get(&key).await.unwrap().is_some(), "{key}");
    }
}

/// It had started over as another disk, and refused every backup: it had "no copy yet".
#[tokio::test(flavor = "multi_thread")]
async fn a_survivor_that_lost_its_journal_is_backed_up_and_recovers() {
    let mut cluster = start(3, 3).await;
    cluster.nodes[1..].iter_mut().for_each(lose_disk);
    let node = &mut cluster.nodes[0];
    lose_journal(node);
    node.start();
    sees_voters(node, 0).await;
    let mut page = Procedure::of("A majority of the voters is lost");
    fails_with(&page.next("backup").with(0).run(&cluster), 3, "(40 keys saved): the node had not caught up");
    page.next("shards").with(0).done(&cluster);
    page.next("recover").done(&cluster);
    cluster.nodes[1].start();
    page.next("add").with(1).done(&cluster);
    says(&page.next("restore").done(&cluster), " 0 written");
}

/// Its rows were left out, as its disk had no vote.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn recovery_takes_the_rows_of_a_survivor_that_lost_its_journal() {
    let mut cluster = start(3, 3).await;
    cluster.nodes[0].terminate();
    fill(&cluster.nodes[1], "later", 5).await;
    lose_disk(&mut cluster.nodes[2]);
    lose_journal(&mut cluster.nodes[1]);
    cluster.nodes[..2].iter_mut().for_each(Node::start);
    sees(&cluster.nodes[0], "that a majority is lost", |now| now.unready.is_some()).await;
    until("they are connected", async || {
        cluster.nodes[0].admin("/metrics").await.is_some_and(|all| all.contains("round_trip_seconds{peer=\"n1\"}"))
    })
    .await;
    done(&outrigger(&cluster.nodes[0], &["cluster", "recover", "--force"]));
    cluster.nodes[1].kill();
    assert_eq!(kept(&cluster.nodes[0], "later", 5).await, 5);
}

/// Each started over on an empty disk, and together they founded a cluster that was healthy and had no data.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn directories_that_vanish_together_found_no_new_cluster() {
    let mut cluster = start(3, 3).await;
    cluster.nodes.iter().for_each(|node| fs::rename(node.data(), node.dir.join("moved")).unwrap());
    for node in &cluster.nodes {
        let is_why = |why: &String| why.contains("moved away");
        sees(node, "why it has no vote", |now| now.unready.as_ref().is_some_and(is_why)).await;
    }
    until("one starts over", async || cluster.nodes.iter().any(|node| node.data().join(".outrigger/name").exists()))
        .await;
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes.iter_mut().for_each(Node::start);
    sees(&cluster.nodes[0], "all nodes", |now| now.nodes.iter().filter(|node| node.live).count() == 3).await;
    assert!(client(&cluster.nodes[0], "payments").get("invoice-0").await.is_err());

    cluster.nodes.iter_mut().for_each(lose_disk);
    cluster.nodes.iter().for_each(|node| fs::rename(node.dir.join("moved"), node.data()).unwrap());
    cluster.nodes.iter_mut().for_each(Node::start);
    assert_eq!(kept(&cluster.nodes[0], "payments", ROWS).await, ROWS);
}
