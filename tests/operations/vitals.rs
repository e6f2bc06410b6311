//! What operators see of load and data: in metrics, on the page and in `top`.

use serde_json::Value;

use crate::common::{Cluster, Node, eventually, until};
use crate::operations::site::{ROWS, client, fill, says, sees_voters, start};
use crate::operator::{done, outrigger};

async fn metrics_with(node: &Node, part: &str) -> String {
    eventually(part, async || node.admin("/metrics").await.filter(|text| text.contains(part))).await
}

async fn page(node: &Node) -> Value {
    let answer = node.admin("/status.json").await.unwrap();
    serde_json::from_str(answer.split_once("\r\n\r\n").unwrap().1).unwrap()
}

/// The cells of one node's line.
fn top(node: &Node, name: &str) -> Vec<String> {
    let table = done(&outrigger(node, &["top", "-n", "1"]));
    table.lines().find(|line| line.starts_with(name)).unwrap().split_whitespace().map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn one_node_shows_the_vitals_of_all_and_tells_degraded_from_no_quorum() {
    let mut cluster = start(3, 3).await;
    let [first, second, third] = &mut cluster.nodes[..] else { panic!("three nodes") };
    until("the third node's keys and load", async || {
        client(third, "payments").get("invoice-0").await.ok();
        let vitals = page(first).await["vitals"]["n2"].take();
        vitals["keys"] == ROWS && ["requests_per_s", "proposals_per_s"].iter().all(|rate| vitals[*rate] != 0)
    })
    .await;
    assert_eq!(page(first).await["vitals"]["n2"]["admin"], format!("127.0.0.1:{}", third.admin_port));
    let line = top(first, "n2");
    assert!(line.contains(&ROWS.to_string()) && line.iter().all(|cell| cell != "-"), "{line:?}");
    assert!(!metrics_with(third, "outrigger_stored_keys").await.contains("acme"), "orgs are named only on request");

    third.kill();
    sees_voters(first, 2).await;
    assert_eq!(top(first, "n2")[1..4], ["away", "-", "-"]);
    assert_eq!(page(first).await["has_quorum"], true);
    second.kill();
    until("no quorum", async || page(first).await["has_quorum"] == false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_are_counted_in_closed_files_too_and_only_the_largest_orgs_are_named() {
    let mut cluster = Cluster::start(1).await;
    let node = &mut cluster.nodes[0];
    fill(node, "payments", ROWS).await;
    node.client().put("small", "v").await.unwrap();
    assert!(node.terminate().success());
    node.reconfigure("[admin]\n", "[admin]\norg_metrics_max = 1\n");
    node.start();
    let text = metrics_with(node, &format!("\noutrigger_stored_keys {}\n", ROWS + 1)).await;
    says(&text, &format!("outrigger_org_stored_keys{{org=\"acme\"}} {ROWS}\n"));
    assert_eq!(text.matches("{org=").count(), 2, "{text}");

    client(node, "payments").del("invoice-0").await.unwrap();
    node.client().put("small", vec![0; 900_000]).await.unwrap();
    metrics_with(node, &format!("\noutrigger_stored_keys {ROWS}\n")).await;
    let text = metrics_with(node, "outrigger_org_stored_keys{org=\"_\"} 1\n").await;
    assert!(!text.contains("acme"), "{text}");
}
