//! A program that uses the crate `outrigger-client`. With `OUTRIGGER` it talks to that program.

use std::path::Path;
use std::time::Duration;

use outrigger_client::types::Kind;
use outrigger_client::{BatchOp, Cas, Change, Client, Expect, Health, Mirror, Operation};
use tokio::process::{Child, Command};

const MINUTE: Duration = Duration::from_secs(60);

async fn start(dir: &Path) -> (Child, Client) {
    let program = std::env::var_os("OUTRIGGER").unwrap_or_else(|| env!("CARGO_BIN_EXE_outrigger").into());
    let flags = ["serve", "--listen=127.0.0.1:0", "--admin=127.0.0.1:0", "--log-level=error"];
    let node = Command::new(program).args(flags).current_dir(dir).kill_on_drop(true).spawn().unwrap();
    let client = Client::builder(dir.join("outrigger.sock")).shard("acme", "shop").unwrap().timeout(MINUTE).build();
    let ready = async {
        while !matches!(client.health().await, Ok(Health::Ready)) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(MINUTE * 2, ready).await.unwrap();
    (node, client)
}

#[tokio::test]
async fn a_shop_with_collections() {
    let dir = tempfile::tempdir().unwrap();
    let (_node, client) = start(dir.path()).await;
    let user = r#"{"name":"Ada"}"#;
    let written = client.put_typed("user", Kind::Hash, user, Some(Expect::Absent), Some(MINUTE * 60)).await.unwrap();
    let (kind, found) = client.get_typed("user").await.unwrap().unwrap();
    assert_eq!((kind, &found.value[..], Cas::Written(found.upd)), (Kind::Hash, user.as_bytes(), written));
    let described = client.describe("user").await.unwrap().unwrap();
    assert_eq!((described.kind, described.upd, described.expires.is_some()), (Kind::Hash, found.upd, true));

    let put = BatchOp::Put { key: "tags".into(), value: r#"["new"]"#.into(), expect: None, ttl: None };
    let done = client.batch_typed(&[put, BatchOp::Get("tags".into())], &[Kind::Set, Kind::String]).await.unwrap();
    assert_eq!(done[1].as_ref().unwrap().0, Kind::Set);
    assert_eq!(client.list("tags", false).await.unwrap().next_typed().await.unwrap().unwrap().0, Kind::Set);

    let jobs: Vec<String> = (0..400).map(|job| format!("{job:0100}")).collect();
    let mut upload = client.upload(Kind::List);
    for portion in jobs.chunks(250) {
        upload.add(serde_json::to_vec(portion).unwrap()).await.unwrap();
    }
    assert_eq!(client.get("jobs").await.unwrap(), None);
    assert!(matches!(upload.finish("jobs", Some(Expect::Absent), None).await.unwrap(), Cas::Written(_)));
    let whole = client.get("jobs").await.unwrap().unwrap();
    assert_eq!(serde_json::from_slice::<Vec<String>>(&whole.value).unwrap(), jobs);
    let (shape, item) = client.list("jobs", false).await.unwrap().next_shaped().await.unwrap().unwrap();
    assert_eq!((shape.kind, shape.length, item.value), (Kind::List, Some(400), None));
    let mut dropped = client.upload(Kind::SortedSet);
    dropped.add(r#"[{"member":"a","score":"1"}]"#).await.unwrap();
    dropped.discard().await.unwrap();

    let (mut watch, mut mirror) = (client.watch("", None).await.unwrap(), Mirror::default());
    while !mirror.is_whole() {
        let (shape, change) = watch.next_shaped().await.unwrap();
        mirror.apply_shaped(shape, change);
    }
    assert_eq!((mirror.rows().len(), mirror.shape("jobs")), (3, Some(shape)));
    assert!(!client.del_if("user", whole.upd).await.unwrap());
    assert!(client.del_if("user", found.upd).await.unwrap());
    assert!(matches!(watch.next_typed().await.unwrap().1, Change::Del { key, .. } if key == "user"));

    let many = (0..200).fold(client.transaction(), |all, key| all.then(Operation::put(format!("many/{key}"), "1")));
    assert!(many.send().await.unwrap().succeeded);
    assert_eq!(client.cluster_report().await.unwrap().versions.len(), 1);
    assert_eq!(client.clear().await.unwrap(), 202);
}
