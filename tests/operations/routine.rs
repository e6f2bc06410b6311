//! Procedures that lose nothing.

use std::fs;

use crate::common::{Cluster, secret, until};
use crate::operations::page::{Procedure, read};
use crate::operations::site::*;
use crate::operator::{done, err, fails_with, outrigger, sees, status};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn voters_change_and_shards_move() {
    let cluster = start(5, 3).await;
    let first = &cluster.nodes[0];
    says(&Procedure::of("Operations").next("status").done(&cluster), "quorum: 3 of 3");
    says(&Procedure::of("Alerts").next("status").with(4).done(&cluster), "seen by n4");
    for (with, why) in [("n1", "runs on the disk that votes for it"), ("n2", "n2 has a vote already")] {
        fails_with(&outrigger(first, &["cluster", "replace", "n1", "--with", with]), 1, why);
    }

    let mut page = Procedure::of("Change voters by hand");
    says(&page.next("add").done(&cluster), "voters n0, n1, n2, n3\n");
    says(&page.next("remove").done(&cluster), "voters n0, n1, n2\n");
    says(&page.next("replace").done(&cluster), "voters n0, n1, n4\n");
    for node in ["n2", "n3"] {
        done(&outrigger(first, &["cluster", "add", node]));
    }

    let mut page = Procedure::of("On how many voters each shard is");
    let three = page.next("factor 3");
    says(&three.done(&cluster), "on 3 of the voters");
    says(&page.next("factor all").done(&cluster), "on all voters");
    three.done(&cluster);
    says(&page.next("shards").done(&cluster), "payments");
    for pinned in [1, 3, 0] {
        page.next("migrate").done(&cluster);
        assert_eq!(status(first).await.pins.iter().map(|pin| pin.nodes.len()).sum::<usize>(), pinned);
    }

    let mut page = Procedure::of("Scale");
    says(&page.next("status").done(&cluster), "5 of 5");
    says(&page.next("--and-higher").done(&cluster), "voters n0, n1, n2;");
    assert_eq!(kept(&cluster.nodes[1], "payments", ROWS).await, ROWS);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn votes_are_taken_from_pods_that_went_and_given_to_those_without() {
    let mut cluster = start(4, 4).await;
    cluster.nodes[3].terminate();
    says(&Procedure::of("OutriggerVoterGone").next("remove").done(&cluster), "voters n0, n1, n2\n");
    cluster.nodes[3].start();
    whole(&mut cluster).await;
    let mut page = Procedure::of("OutriggerNoVote");
    lose_disk(&mut cluster.nodes[2]);
    cluster.nodes[2].start();
    // The voters do the same after two seconds, and may be first.
    let (replace, before) = (page.next("replace").with(2), status(&cluster.nodes[0]).await.epoch);
    until("it is replaced", async || {
        replace.run(&cluster).status.success() || status(&cluster.nodes[0]).await.epoch > before
    })
    .await;
    whole(&mut cluster).await;
    says(&page.next("add").with(3).done(&cluster), "voters n0, n1, n2, n3\n");
    says(&Procedure::of("OutriggerChangeStuck").next("status").with(0).done(&cluster), r#""change":"add n3""#);
}

/// `health` said yes before the new disk had its vote, and a script that went by it lost the majority. A deleted directory went
/// unnoticed.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn disks_and_nodes_are_replaced_one_after_the_other() {
    let mut cluster = start(4, 3).await;
    let mut page = Procedure::of("Replace a node");
    lose_disk(&mut cluster.nodes[2]);
    cluster.nodes[2].start();
    let health = page.next("health");
    until("it is healthy", async || health.run(&cluster).status.success()).await;
    assert_eq!(status(&cluster.nodes[2]).await.epoch, 3);

    until("it is deleted", async || fs::remove_dir_all(cluster.nodes[1].data()).is_ok()).await;
    sees(&cluster.nodes[1], "its new disk vote", |now| now.epoch >= 5 && now.unready.is_none()).await;
    whole(&mut cluster).await;
    has_all(&cluster.nodes[1], "payments", ROWS).await;

    cluster.nodes[2].terminate();
    says(&page.next("replace").done(&cluster), "voters n0, n1, n3\n");
    cluster.nodes[1].terminate();
    says(&page.next("remove").done(&cluster), "voters n0, n3\n");
    assert_eq!(kept(&cluster.nodes[3], "payments", ROWS).await, ROWS);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_that_was_moved_away_serves_again_once_it_is_back() {
    let mut cluster = start(1, 1).await;
    let node = &mut cluster.nodes[0];
    let (journal, away) = (node.data().join(".outrigger"), node.dir.join("away"));
    fs::rename(&journal, &away).unwrap();
    until("it is noticed", async || err(&outrigger(node, &["health"])).contains("deleted or moved away")).await;
    fails_with(&outrigger(node, &["put", "k", "v"]), 69, "deleted or moved away");
    node.kill();
    fs::rename(away, journal).unwrap();
    node.start_ready().await;
    assert_eq!(kept(node, "payments", ROWS).await, ROWS);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_node_is_measured() {
    let cluster = Cluster::start(1).await;
    says(&Procedure::of("Size").next("bench").done(&cluster), "errors: 0");
    assert_eq!(cluster.nodes[0].client().shards(None).await.unwrap().len(), 0, "it deletes what it wrote");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_is_taken_and_restored() {
    let cluster = start(3, 3).await;
    let backup = Procedure::of("Back up").next("backup");
    says(&backup.done(&cluster), "1 shard, 40 keys");
    let (mut page, payments) = (Procedure::of("Restore"), client(&cluster.nodes[1], "payments"));
    for (words, restored) in [("restore", ROWS), ("--if-absent", ROWS - 1)] {
        payments.put("invoice-1", "changed").await.unwrap();
        payments.del("invoice-2").await.unwrap();
        page.next(words).done(&cluster);
        assert_eq!(kept(&cluster.nodes[2], "payments", ROWS).await, restored);
    }
    for name in ["_manifest.json", "manifest.json"] {
        fs::remove_file(cluster.dir.path().join("backups/monday").join(name)).unwrap();
    }
    fails_with(&backup.run(&cluster), 1, "unfinished backup");
}

/// By the last block of docs/guide/backup.md.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn the_directory_of_a_stopped_node_is_backed_up() {
    let mut cluster = start(3, 3).await;
    let page = read("docs/guide/backup.md");
    let mut lines = page.lines().skip_while(|line| !line.starts_with("outrigger serve"));
    let node = &mut cluster.nodes[0];
    node.terminate();
    let mut next = || {
        let line = lines.next().unwrap().replace("--name a", "--name n0").replace("COPY", "data");
        format!("cd {} && exec {}", node.dir.display(), line.replacen("outrigger", "\"$0\"", 1))
    };
    let (serve, backup) = (next(), next());
    node.launcher = vec!["sh".to_owned(), "-c".to_owned(), serve];
    node.start();
    until("it runs without a port for peers", async || {
        node.log().replace('"', "").replace(':', "=").contains("peer=none")
    })
    .await;
    let run = |line: &str| {
        std::process::Command::new("sh").args(["-c", line, env!("CARGO_BIN_EXE_outrigger")]).output().unwrap()
    };
    fails_with(&run(&backup.replace("local", "quorum")), 69, "`--consistency local`");
    says(&done(&run(&backup)), "1 shard, 40 keys");
}

/// A node that had missed the rolling of the key said only that it had no quorum.
#[tokio::test(flavor = "multi_thread")]
async fn health_names_a_refused_connection() {
    let mut cluster = Cluster::start(2).await;
    let node = &mut cluster.nodes[1];
    node.terminate();
    secret(&cluster.dir.path().join("other.key"), &"fedcba9876543210".repeat(2));
    node.reconfigure("cluster.key", "other.key");
    node.start();
    until("it says why", async || err(&outrigger(node, &["health"])).contains("no connection to")).await;
    says(&node.admin("/readyz").await.unwrap(), "no connection to");
}
