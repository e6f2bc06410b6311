//! Nodes that meet another founding of their cluster.

use std::fs;

use super::redis::Redis;
use crate::common::{Cluster, Node, start_all, until};
use crate::operator::{done, members, outrigger, sees};

const REFUSAL: &str = "another founding";

async fn ask(node: &Node, commands: &str) -> Vec<String> {
    Redis::at(&node.socket()).await.ask(commands).await
}

async fn refuses(node: &Node) {
    sees(node, REFUSAL, |status| status.refusals.iter().any(|why| why.contains(REFUSAL))).await;
}

/// Kills the nodes, and starts them on empty disks. The old directories stay as `old`.
async fn found_anew(voters: &mut [Node]) {
    for voter in voters.iter_mut() {
        voter.kill();
        fs::rename(voter.data(), voter.data().with_file_name("old")).unwrap();
    }
    start_all(voters).await;
}

/// One observer of the old cluster kept the new one from starting, or filled it with deleted rows.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn an_observer_joins_afresh_and_its_old_rows_can_be_rescued() {
    let mut cluster = Cluster::prepare_voters(4, 3);
    start_all(&mut cluster.nodes).await;
    assert_eq!(ask(&cluster.nodes[3], "SET old yes; KEYS *").await, ["old"]);
    found_anew(&mut cluster.nodes[..3]).await;
    ask(&cluster.nodes[0], "SET new yes").await;
    members(&cluster.nodes[0], &["n0", "n1", "n2", "n3"]).await;
    cluster.nodes[3].ready().await;
    sees(&cluster.nodes[3], "a note", |status| status.notes.iter().any(|note| note.contains("former-1"))).await;
    for node in &cluster.nodes {
        until("it has the new row alone", async || ask(node, "KEYS *").await == ["new"]).await;
    }

    // As docs/operations.md says.
    let observer = &mut cluster.nodes[3];
    observer.kill();
    let (aside, socket) = (observer.data().join(".outrigger/former-1"), observer.socket());
    let alone = format!(
        "node = {{ name = 'n3', data_dir = '{}' }}\nsocket.path = '{}'\nadmin.listen = '127.0.0.1:0'",
        aside.display(),
        socket.display()
    );
    fs::write(observer.config(), alone).unwrap();
    observer.start();
    until("it answers", async || observer.client().cluster().await.is_ok()).await;
    done(&outrigger(observer, &["cluster", "recover", "--force"]));
    let rescue = observer.data().with_file_name("rescue").display().to_string();
    done(&outrigger(observer, &["backup", &rescue]));
    done(&outrigger(&cluster.nodes[0], &["restore", &rescue, "--if-absent", "--yes"]));
    assert_eq!(ask(&cluster.nodes[0], "MGET old new").await, ["yes", "yes"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_voter_of_an_earlier_founding_is_refused_and_keeps_its_rows() {
    let mut cluster = Cluster::start(3).await;
    ask(&cluster.nodes[2], "SET old yes").await;
    found_anew(&mut cluster.nodes).await;
    let returned = &mut cluster.nodes[2];
    returned.kill();
    fs::remove_dir_all(returned.data()).unwrap();
    fs::rename(returned.data().with_file_name("old"), returned.data()).unwrap();
    returned.start();
    for node in &cluster.nodes {
        refuses(node).await;
    }
    assert_eq!(ask(&cluster.nodes[0], "SET new yes; KEYS *").await, ["new"]);
    done(&outrigger(&cluster.nodes[2], &["cluster", "recover", "--force"]));
    // The kill may have left the write an open vote, which a read of its key settles.
    assert_eq!(ask(&cluster.nodes[2], "GET old").await, ["yes"]);
    assert_eq!(ask(&cluster.nodes[2], "KEYS *").await, ["old"]);
}
