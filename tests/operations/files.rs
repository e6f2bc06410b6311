//! Procedures for files that were changed, damaged or lost.

use std::fs;
use std::process::Stdio;

use crate::common::{Node, until};
use crate::operations::page::Procedure;
use crate::operations::site::*;
use crate::operator::{command, done, err, fails_with, outrigger, sees};

async fn meddle(node: &Node, sql: &str) {
    rusqlite::Connection::open(file(node).await).unwrap().execute_batch(sql).unwrap();
}

/// `scrub` said nothing of a deleted row, and the alert on unclear rows went on for a week after they were written again.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn changed_rows_are_found_and_set_right() {
    let cluster = start(3, 3).await;
    let scrub = Procedure::of("Scrub").next("scrub");
    meddle(&cluster.nodes[0], "DELETE FROM kv WHERE key = 'invoice-2'").await;
    fails_with(&scrub.run(&cluster), 0, "found rows added, deleted");
    has_all(&cluster.nodes[0], "payments", ROWS).await;
    assert!(!err(&scrub.run(&cluster)).contains("found rows"));

    for n in [0, 1] {
        meddle(&cluster.nodes[n], &format!("UPDATE kv SET value = x'0{n}' WHERE key = 'invoice-1'")).await;
    }
    fails_with(&scrub.run(&cluster), 1, "1 rows differ");
    let mut page = Procedure::of("OutriggerRowsUnclear");
    let (backup, select) = (page.next("backup"), page.next("SELECT"));
    for n in [0, 1] {
        backup.with(n).done(&cluster);
        if crate::skip::has_program("sqlite3") {
            says(&done(&select.with(n).run(&cluster)), &format!("|0{n}\n"));
        }
    }
    page.next("put").done(&cluster);
    let metrics = async || cluster.nodes[0].admin("/metrics").await.unwrap();
    until("the alert ends", async || metrics().await.contains("\noutrigger_scrub_unclear_rows 0\n")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_file_heals_once_the_others_are_back() {
    let mut cluster = start(3, 3).await;
    let scrub = Procedure::of("OutriggerShardDamaged").next("scrub");
    cluster.nodes[2].terminate();
    sees_voters(&cluster.nodes[0], 2).await;
    damage(&cluster.nodes[0]).await;
    fails_with(&scrub.run(&cluster), 1, "files of 1 shards");
    fails_with(&outrigger(&cluster.nodes[0], &["cluster", "recover", "--force"]), 1, "is in reach");
    cluster.nodes[2].start();
    whole(&mut cluster).await;
    until("a scrub finds nothing wrong", async || scrub.run(&cluster).status.success()).await;
    until("it is set aside", async || cluster.nodes[0].data().join("acme/payments.db.lost").exists()).await;
    has_all(&cluster.nodes[0], "payments", ROWS).await;
}

/// One replica has lost its file and another its disk: the file waited for a change of voters, and that for the file, without a word.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_lost_file_beside_a_lost_disk_is_recovered() {
    let mut cluster = start(3, 3).await;
    cluster.nodes[2].terminate();
    fs::remove_dir_all(cluster.nodes[2].data()).unwrap();
    damage(&cluster.nodes[0]).await;
    // A start reads the rows that are in the journal.
    cluster.nodes[0].terminate();
    cluster.nodes[0].start();
    until("it is set aside", async || cluster.nodes[0].data().join("acme/payments.db.lost").exists()).await;
    sees_voters(&cluster.nodes[0], 2).await;
    let mut remove = command(&cluster.nodes[0], &["cluster", "remove", "n2", "--within", "1m"]);
    let told = cluster.dir.path().join("told");
    let mut remove = remove.stdout(Stdio::null()).stderr(fs::File::create(&told).unwrap()).spawn().unwrap();
    let is_why = |line: &str| line.starts_with("waiting: ") && line.contains("cluster recover");
    until("it says why it waits", async || fs::read_to_string(&told).unwrap().lines().any(is_why)).await;
    fails_with(&outrigger(&cluster.nodes[0], &["cluster", "add", "n2"]), 1, "files of 1 shards failed");
    fails_with(&outrigger(&cluster.nodes[0], &["cluster", "recover", "--force"]), 1, "start it, with an empty disk");
    cluster.nodes[2].start();
    sees(&cluster.nodes[0], "the new disk", |now| now.nodes.iter().filter(|node| node.live).count() == 3).await;

    let mut page = Procedure::of("Shards whose files are lost");
    fails_with(&page.next("backup").run(&cluster), 3, "shard acme/payments");
    fails_with(&page.next("recover").run(&cluster), 0, "The files of acme/payments failed here");
    whole(&mut cluster).await;
    assert!(remove.wait().unwrap().success());
    assert_eq!(kept(&cluster.nodes[2], "payments", ROWS).await, ROWS);
    says(&page.next("restore").done(&cluster), " 0 written");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_alone_keeps_what_can_be_read_of_a_file_that_was_cut_short() {
    let cluster = start(1, 1).await;
    let cut = fs::File::options().write(true).open(file(&cluster.nodes[0]).await).unwrap();
    cut.set_len(cut.metadata().unwrap().len() - 2 * 4096).unwrap();
    let mut page = Procedure::of("Shards whose files are lost");
    fails_with(&page.next("backup").run(&cluster), 3, "damaged");
    page.next("recover").done(&cluster);
    page.next("restore").done(&cluster);
    assert!((ROWS - 8..ROWS).contains(&kept(&cluster.nodes[0], "payments", ROWS).await));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_local_backup_names_the_shard_that_it_leaves_out() {
    let cluster = start(1, 1).await;
    let node = &cluster.nodes[0];
    let later = node.data().join("acme/later.db");
    let sql = "CREATE TABLE outrigger_meta(key TEXT PRIMARY KEY, value NOT NULL); INSERT INTO outrigger_meta VALUES('format', 999)";
    rusqlite::Connection::open(node.dir.join("later")).unwrap().execute_batch(sql).unwrap();
    fs::rename(node.dir.join("later"), later).unwrap();
    let to = cluster.dir.path().join("backups/some");
    let backup = outrigger(node, &["backup", to.to_str().unwrap(), "--consistency", "local"]);
    fails_with(&backup, 3, "acme/later is left out");
    let manifest = manifest(&cluster, "some");
    assert_eq!(manifest["left_out"][0]["namespace"], "later");
    assert_eq!(manifest["shards"][0]["keys"], ROWS);
}
