//! Collections in pages on real nodes: through every kind of backup, and on the command line.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use outrigger::client::Operation;
use outrigger::types::Kind;
use rusqlite::Connection;
use serde_json::{Value, json};

use super::redis::Redis;
use crate::common::{Cluster, Node, until};
use crate::operator::{done, err, fails_with, out, outrigger, raw};

/// Key, type and length. All but the last have several portions.
const COLLECTIONS: [(&str, Kind, usize); 5] = [
    ("hash", Kind::Hash, 1_500),
    ("list", Kind::List, 1_500),
    ("set", Kind::Set, 1_500),
    ("zset", Kind::SortedSet, 500),
    ("middling", Kind::List, 100),
];

fn json_of(kind: Kind, length: usize) -> String {
    let names = (0..length).map(|n| format!("{n:0400}"));
    let json = match kind {
        Kind::Hash => json!(names.map(|name| (name, "v")).collect::<BTreeMap<_, _>>()),
        Kind::SortedSet => names.zip(0..).map(|(name, n)| json!({ "member": name, "score": n.to_string() })).collect(),
        _ => names.collect(),
    };
    json.to_string()
}

/// An upload gives them pages, though each would fit into one value. The set expires.
async fn fill(node: &Node, collections: &[(&str, Kind, usize)]) {
    let client = node.client();
    for (key, kind, length) in collections {
        let mut upload = client.upload(*kind);
        upload.add(json_of(*kind, *length)).await.unwrap();
        upload.finish(key, None, (*kind == Kind::Set).then_some(Duration::from_secs(3600))).await.unwrap();
    }
}

async fn assert_has(node: &Node, collections: &[(&str, Kind, usize)]) {
    for (key, kind, length) in collections {
        let (found, row) = node.quorum_reader().get_typed(key).await.unwrap().unwrap();
        assert!(found == *kind && row.value == json_of(*kind, *length), "{key}");
        assert_eq!(row.expires.is_some(), *kind == Kind::Set, "{key}");
    }
}

fn summary(node: &Node, args: &[&str]) -> Value {
    serde_json::from_str(&done(&outrigger(node, &[args, &["--json"]].concat()))).unwrap()
}

/// The formats of the objects in a folder of a repository.
pub(super) fn formats(folder: &Path) -> Vec<u8> {
    let of = |path: &Path| if path.is_dir() { formats(path) } else { vec![fs::read(path).unwrap()[4]] };
    fs::read_dir(folder).unwrap().flat_map(|entry| of(&entry.unwrap().path())).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_directory_brings_them_back_over_whatever_is_there() {
    let (cluster, dir) = (Cluster::start(3).await, tempfile::tempdir().unwrap());
    let ([a, b, c], backup) = ([0, 1, 2].map(|n| &cluster.nodes[n]), dir.path().join("backup"));
    fill(a, &COLLECTIONS).await;
    assert_eq!(summary(b, &["backup", backup.to_str().unwrap()])["keys"], 5);
    for manifest in ["_manifest.json", "manifest.json"] {
        assert_eq!(serde_json::from_slice::<Value>(&fs::read(backup.join(manifest)).unwrap()).unwrap()["format"], 4);
    }
    assert!(done(&outrigger(b, &["list"])).contains("-  list  (list) 1500 elements"));
    let listed = summary(b, &["list", "zset"]);
    assert_eq!((&listed["type"], &listed["length"], listed.get("value")), (&json!("zset"), &json!(500), None));

    let restore = |more: &[&str]| {
        let told = summary(c, &[&["restore", backup.to_str().unwrap(), "--yes"], more].concat());
        assert!(told["seconds"].as_f64().unwrap() > 0.001, "{told}");
        ["written", "unchanged", "kept"].map(|count| told[count].as_u64().unwrap())
    };
    assert_eq!(raw(a, "LTRIM list 700 -1\r\nDEL hash\r\nRENAME zset moved\r\n"), "+OK\r\n:1\r\n+OK\r\n");
    assert_eq!(restore(&["--if-absent"]), [2, 1, 2]);
    assert_eq!(restore(&["--merge"]), [4, 1, 0]);
    assert_has(a, &COLLECTIONS).await;
    assert_has(b, &[("moved", Kind::SortedSet, 500)]).await;
    done(&outrigger(a, &["put", "--type", "set", "small", r#"["a"]"#]));
    assert_eq!(raw(a, "SCARD small\r\n"), ":1\r\n");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_transaction_answers_with_all_that_it_deletes() {
    let (cluster, keys) = (Cluster::start(1).await, Vec::from_iter((0..100).map(|n| format!("k{n}"))));
    let (node, json) = (&cluster.nodes[0], json_of(Kind::List, 50));
    fill(node, &keys.iter().map(|key| (key.as_str(), Kind::List, 50)).collect::<Vec<_>>()).await;
    assert!(err(&outrigger(node, &["list", "--json"])).contains("without a value: 100 large collections"));
    let client = node.client();
    let taken =
        keys.iter().fold(client.transaction(), |all, key| all.then(Operation::get(key)).then(Operation::del(key)));
    for result in taken.send().await.unwrap().results.into_iter().step_by(2) {
        assert!(result.unwrap().value.unwrap() == json);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_collection_is_named_and_the_others_are_restored() {
    let (cluster, dir) = (Cluster::start(1).await, tempfile::tempdir().unwrap());
    let (node, backup) = (&cluster.nodes[0], dir.path().join("backup"));
    fill(node, &COLLECTIONS).await;
    done(&outrigger(node, &["backup", backup.to_str().unwrap()]));
    let path = backup.join("_/default.db");
    let file = Connection::open(&path).unwrap();
    for (key, spoil) in [("list", "DELETE FROM kv"), ("middling", "UPDATE kv SET value = zeroblob(100)")] {
        let pages = "SELECT char(0, 112) || lower(hex(substr(value, 2, 8))) || '.' FROM kv WHERE key = ?1";
        let pages: String = file.query_row(pages, [key], |row| row.get(0)).unwrap();
        assert_eq!(file.execute(&format!("{spoil} WHERE key = ?1"), [pages + "3"]).unwrap(), 1);
    }
    drop(file);
    // As a backup of a torn copy would be: its hash is right.
    let (bytes, manifest) = (fs::read(&path).unwrap(), backup.join("_manifest.json"));
    let hash = ring::digest::digest(&ring::digest::SHA256, &bytes);
    let mut told: Value = serde_json::from_slice(&fs::read(&manifest).unwrap()).unwrap();
    told["shards"][0]["sha256"] = hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect::<String>().into();
    told["shards"][0]["bytes"] = bytes.len().into();
    fs::write(manifest, told.to_string()).unwrap();

    assert_eq!(raw(node, "FLUSHDB\r\nSET list live\r\n"), "+OK\r\n+OK\r\n");
    let restored = outrigger(node, &["restore", backup.to_str().unwrap(), "--yes"]);
    fails_with(&restored, 1, "2 rows left out");
    for (key, why) in [("list", "is missing"), ("middling", "is of another version")] {
        let is_named = |line: &str| line.contains(&format!("key {key:?}")) && line.contains(why);
        assert!(err(&restored).lines().any(is_named), "{}", err(&restored));
    }
    assert_has(node, &[COLLECTIONS[0], COLLECTIONS[2], COLLECTIONS[3]]).await;
    assert_eq!(raw(node, "GET list\r\nDBSIZE\r\n"), "$4\r\nlive\r\n:4\r\n");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_repository_has_its_new_format_only_with_pages() {
    let (old, dir) = (Cluster::start(1).await, tempfile::tempdir().unwrap());
    let (from, place) = (&old.nodes[0], format!("file://{}", dir.path().display()));
    from.client().put("string", "v").await.unwrap();
    done(&outrigger(from, &["backup", &place]));
    assert_eq!(formats(dir.path()), [1, 1]);
    fill(from, &COLLECTIONS).await;
    assert_eq!(summary(from, &["backup", &place])["keys"], 6);
    assert!(formats(&dir.path().join("backups")).contains(&2));

    // Here the middling one does not fit into a batch.
    let new = Cluster::start_with(1, "[store]\nvalue_size_max = \"16KiB\"\n").await;
    let to = &new.nodes[0];
    let restored = summary(to, &["restore", &place, "--yes"]);
    assert_eq!([&restored["rows"], &restored["written"]], [6, 6]);
    assert_has(to, &COLLECTIONS).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_fills_itself_from_a_scheduled_backup_and_the_changes_after_it() {
    let (mut old, dir) = (Cluster::start(1).await, tempfile::tempdir().unwrap());
    let (from, place) = (&mut old.nodes[0], format!("file://{}", dir.path().display()));
    let (before, after) = COLLECTIONS.split_at(2);
    fill(from, before).await;
    from.terminate();
    from.configure(&format!("[backup]\nto = {place:?}\n"));
    from.start_ready().await;
    until("there is a backup", async || {
        out(&outrigger(from, &["restore", &place, "--list", "--json"])).contains(r#""keys":2"#)
    })
    .await;
    fill(from, after).await;
    assert_eq!(raw(from, "LTRIM list 0 1399\r\n"), "+OK\r\n");
    // It ships what is left as it stops.
    from.terminate();
    assert!(formats(&dir.path().join("changes")).contains(&2));

    let new = Cluster::start_with(1, &format!("[backup]\nto = {place:?}\nrestore_if_new = true\n")).await;
    assert_has(&new.nodes[0], &[&[COLLECTIONS[0], ("list", Kind::List, 1_400)], after].concat()).await;
}

/// Recovery can leave a tree without a page. The pages below that one are then found by their keys alone.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_collection_that_lost_its_root_says_so_and_leaves_nothing_behind() {
    let mut cluster = Cluster::start(1).await;
    let node = &mut cluster.nodes[0];
    fill(node, &COLLECTIONS[..1]).await;
    assert!(node.terminate().success());
    let path = node.data().join("_/default.db");
    let run = |sql: &str| Connection::open(&path).unwrap().query_row(sql, [], |row| row.get::<_, i64>(0)).unwrap();
    run("UPDATE kv SET value = x'00' WHERE key < char(1) AND hex(key) LIKE '%2E30' RETURNING upd");
    node.start_ready().await;
    let answer = raw(node, "HGET hash field\r\n");
    assert!(answer.contains("a page of this collection is lost"), "{answer}");
    assert_eq!(raw(node, "DEL hash\r\n"), ":1\r\n");
    until("all pages are swept", async || run("SELECT count(*) FROM kv") == 0).await;
}

/// Its writes are of the head alone and of pages in turn. The first kind overtook the news that the second was settled, and was refused.
#[tokio::test(flavor = "multi_thread")]
async fn a_busy_stream_of_one_node_needs_no_second_tries() {
    let cluster = Cluster::start(3).await;
    let (node, add) = (&cluster.nodes[0], format!("XADD stream * job {}", "j".repeat(200)));
    let producer = async |_| {
        let mut redis = Redis::at(&node.socket()).await;
        for _ in 0..100 {
            redis.all(std::iter::once(add.clone())).await;
        }
    };
    futures_util::future::join_all((0..48).map(producer)).await;
    let count = async |series| node.metric(series).await.unwrap_or(0.0);
    until("the rounds are counted", async || node.has_counted("outrigger_rounds_total{kind=\"direct\"}").await).await;
    let (direct, refused) =
        (count("outrigger_rounds_total{kind=\"direct\"}").await, count("outrigger_rounds_refused_total").await);
    assert!(refused < direct / 4.0, "{refused} of {direct} direct rounds were refused");
}
