//! Backup and restore on real processes: what was acknowledged anywhere before is in a backup taken through any node,
//! what is restored is what was backed up, and what is no whole backup changes nothing.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use outrigger::client::{BatchOp, Client};
use parking_lot::Mutex;

use crate::common::{Cluster, Node, REST, items, rows_of, text, until};
use crate::operator::{command, err, out};

/// Lets the test's other futures go on meanwhile.
async fn run(node: &Node, args: &[&str]) -> Output {
    tokio::process::Command::from(command(node, args)).output().await.unwrap()
}

fn assert_exit(output: &Output, code: i32) {
    assert_eq!(output.status.code(), Some(code), "{}\n{}", out(output), err(output));
}

/// A failure of one line that says all of this.
fn assert_refused(output: &Output, code: i32, says: &[&str]) {
    assert_exit(output, code);
    let said = err(output);
    let is_progress = |line: &&str| line.starts_with("backup: ") || line.starts_with("restore: ");
    assert_eq!(said.lines().skip_while(is_progress).count(), 1, "{said}");
    assert!(says.iter().all(|part| said.contains(part)), "{says:?} of: {said}");
}

fn summary(output: &Output) -> serde_json::Value {
    assert_exit(output, 0);
    serde_json::from_slice(&output.stdout).unwrap()
}

fn client(node: &Node, org: &str, namespace: &str) -> Client {
    node.shard(org, namespace).build()
}

async fn rows(client: &Client) -> BTreeMap<String, Vec<u8>> {
    items(client, "").await.unwrap().into_iter().map(|item| (item.key, item.value.unwrap().to_vec())).collect()
}

fn backed_up(file: &Path) -> BTreeMap<String, Vec<u8>> {
    rows_of(file).into_iter().map(|(key, value, _)| (key, value)).collect()
}

fn path(dir: &Path) -> &str {
    dir.to_str().unwrap()
}

/// A cluster with three shards, one of them with a value that is larger than a portion of anything, and its backup.
async fn cluster_and_backup() -> (Cluster, PathBuf) {
    let cluster = Cluster::start(3).await;
    for (n, (org, namespace)) in [("", "default"), ("acme", "pay"), ("acme", "orders")].into_iter().enumerate() {
        let client = client(&cluster.nodes[n], org, namespace);
        let row = |key: usize| BatchOp::Put {
            key: format!("k/{key:03}"),
            value: format!("{namespace} {key}").into(),
            expect: None,
            ttl: None,
        };
        let written = client.batch(&(0..300).map(row).collect::<Vec<_>>()).await.unwrap();
        assert!(written.iter().all(Result::is_ok), "{written:?}");
        client.put("large", vec![b'x'; 1 << 20]).await.unwrap();
        client.put("gone", "soon").await.unwrap();
        client.del("gone").await.unwrap();
    }
    let dir = cluster.dir.path().join("backup");
    let done = summary(&run(&cluster.nodes[2], &["backup", path(&dir), "--json"]).await);
    assert_eq!((&done["shards"], &done["keys"]), (&3.into(), &903.into()), "{done}");
    (cluster, dir)
}

#[derive(Default)]
struct Writes {
    /// By key: a value that only grows.
    acknowledged: Mutex<BTreeMap<String, u64>>,
    total: AtomicU64,
    stop: AtomicBool,
}

async fn write(client: Client, writer: usize, writes: Arc<Writes>) {
    let mut number = 0_u64;
    while !writes.stop.load(Ordering::Relaxed) {
        number += 1;
        let key = format!("w{writer}/{}", number % 50);
        if client.put(&key, number.to_string()).await.is_ok() {
            writes.acknowledged.lock().insert(key, number);
            writes.total.fetch_add(1, Ordering::Relaxed);
        }
        tokio::time::sleep(REST).await;
    }
}

/// A backup through one node has what another had acknowledged a moment before it began, while all go on writing.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_backup_under_load_has_every_write_acknowledged_before() {
    let cluster = Cluster::start(3).await;
    let writes = Arc::<Writes>::default();
    let of = |n: usize| client(&cluster.nodes[n % 3], "acme", &format!("load{}", n % 2));
    let writers: Vec<_> = (0..9).map(|n| tokio::spawn(write(of(n), n, writes.clone()))).collect();
    for round in 0..6 {
        let before_round = writes.total.load(Ordering::Relaxed);
        until("writes go on", async || writes.total.load(Ordering::Relaxed) > before_round + 500).await;
        let before = writes.acknowledged.lock().clone();
        let dir = cluster.dir.path().join(format!("backup{round}"));
        let done = summary(&run(&cluster.nodes[round % 3], &["backup", path(&dir), "--json"]).await);
        assert_eq!(done["shards"], 2);
        let mut rows = BTreeMap::new();
        for name in ["load0", "load1"] {
            let file = dir.join(format!("acme/{name}.db"));
            let open = rusqlite::Connection::open(&file).unwrap();
            let sound: String = open.query_row("PRAGMA integrity_check", [], |row| row.get(0)).unwrap();
            assert_eq!(sound, "ok");
            rows.extend(backed_up(&file));
        }
        let beside: Vec<_> = fs::read_dir(dir.join("acme")).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(beside.len(), 2, "more than the files themselves: {beside:?}");
        for (key, number) in before {
            let found: Option<u64> = rows.get(&key).map(|value| text(value).parse().unwrap());
            assert!(found >= Some(number), "{key} was acknowledged as {number}; in backup {round} it is {found:?}");
        }
    }
    writes.stop.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.await.unwrap();
    }
    for node in &cluster.nodes {
        let left: Vec<_> =
            fs::read_dir(node.data().join(".outrigger")).unwrap().map(|e| e.unwrap().file_name()).collect();
        assert!(left.iter().all(|name| !name.to_str().unwrap().starts_with("copy-")), "{left:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_fresh_cluster_gets_the_same_rows_and_a_second_run_writes_nothing() {
    let (old, dir) = cluster_and_backup().await;
    let new = Cluster::start(3).await;
    let restore = ["restore", path(&dir), "--yes", "--json"];
    let done = summary(&run(&new.nodes[0], &restore).await);
    assert_eq!((&done["rows"], &done["written"], &done["unchanged"]), (&903.into(), &903.into(), &0.into()), "{done}");
    for (org, namespace) in [("", "default"), ("acme", "pay"), ("acme", "orders")] {
        let wanted = rows(&client(&old.nodes[1], org, namespace)).await;
        assert_eq!(wanted.len(), 301);
        for node in &new.nodes {
            let copy = node.shard(org, namespace).consistency(outrigger::client::Consistency::Local).build();
            until("all rows are on every node", async || rows(&copy).await == wanted).await;
        }
    }
    let pay = client(&new.nodes[0], "acme", "pay");
    let (first, second) = (pay.get("k/000").await.unwrap().unwrap(), pay.get("k/127").await.unwrap().unwrap());
    assert_eq!(first.upd, second.upd, "new keys are written by transactions");
    let again = summary(&run(&new.nodes[2], &restore).await);
    assert_eq!((&again["written"], &again["unchanged"]), (&0.into(), &903.into()), "{again}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_cluster_with_data_of_its_own_keeps_what_the_backup_has_not() {
    let (cluster, dir) = cluster_and_backup().await;
    let pay = client(&cluster.nodes[0], "acme", "pay");
    let other = pay.put("k/000", "other").await.unwrap();
    pay.del("k/001").await.unwrap();
    pay.put("new", "stays").await.unwrap();

    let gaps = ["restore", path(&dir), "--yes", "--json", "--if-absent", "--org", "acme"];
    let done = summary(&run(&cluster.nodes[1], &gaps).await);
    let figures = [&done["rows"], &done["written"], &done["unchanged"], &done["kept"]].map(|n| n.as_u64().unwrap());
    assert_eq!(figures, [602, 1, 600, 1], "{done}");
    assert_eq!(pay.get("k/000").await.unwrap().unwrap().value, "other");

    // One shard, while another client writes to it: quorum writes like any others.
    let all = ["restore", path(&dir), "--yes", "--merge", "--org", "acme", "--ns", "pay"];
    let (restored, _) = tokio::join!(run(&cluster.nodes[1], &all), pay.put("meanwhile", "too"));
    assert_exit(&restored, 0);
    let told = err(&restored);
    assert!(told.contains("1 shard, 301 rows") && told.contains("not in the backup stay"), "{told}");
    assert!(out(&restored).contains("1 written, 300 were there already"), "{}", out(&restored));
    until("the restored value is here", async || pay.get("k/000").await.unwrap().unwrap().value == "pay 0").await;
    assert!(pay.get("k/000").await.unwrap().unwrap().upd > other, "a restored value is a new version");
    for key in ["new", "meanwhile", "k/001"] {
        assert!(pay.get(key).await.unwrap().is_some(), "{key}");
    }
    // Nobody is asked, and nothing is assumed.
    assert_exit(&run(&cluster.nodes[1], &["restore", path(&dir), "--merge"]).await, 2);
    let none = run(&cluster.nodes[1], &["restore", path(&dir), "--yes", "--org", "nobody"]).await;
    assert_refused(&none, 1, &["no shard nobody", "in this backup"]);
}

/// An org may be called `manifest.json`, as a backup's own file once was: from then on no full backup came to an end.
#[tokio::test(flavor = "multi_thread")]
async fn an_org_may_have_any_name_and_older_backups_are_read() {
    let cluster = Cluster::start(1).await;
    let orgs = ["manifest.json", "manifest.json.partial", "acme"];
    for org in orgs {
        client(&cluster.nodes[0], org, "default").put("k", org).await.unwrap();
    }
    let dir = cluster.dir.path().join("backup");
    let done = summary(&run(&cluster.nodes[0], &["backup", path(&dir), "--json"]).await);
    assert_eq!(done["shards"], 3);
    let empty = Cluster::start(1).await;
    assert_exit(&run(&empty.nodes[0], &["restore", path(&dir), "--yes"]).await, 0);
    for org in orgs {
        assert_eq!(client(&empty.nodes[0], org, "default").get("k").await.unwrap().unwrap().value, org);
    }

    let older = cluster.dir.path().join("older");
    assert_exit(&run(&cluster.nodes[0], &["backup", path(&older), "--org", "acme"]).await, 0);
    fs::rename(older.join("_manifest.json"), older.join("manifest.json")).unwrap();
    let read = summary(&run(&empty.nodes[0], &["restore", path(&older), "--yes", "--json"]).await);
    assert_eq!(read["unchanged"], 1);
}

/// Scripts look for `manifest.json`. So do builds before expiry, which would restore sessions and locks to stay for ever.
#[tokio::test(flavor = "multi_thread")]
async fn the_manifest_has_its_earlier_name_too_and_there_tells_of_values_that_expire() {
    let cluster = Cluster::start(1).await;
    let (node, [plain, expiring]) =
        (&cluster.nodes[0], ["plain", "expiring"].map(|name| cluster.dir.path().join(name)));
    let both = |dir: &Path| {
        let read = |name| serde_json::from_slice::<serde_json::Value>(&fs::read(dir.join(name)).unwrap()).unwrap();
        ["_manifest.json", "manifest.json"].map(read)
    };
    let upd = client(node, "acme", "pay").put("k", "v").await.unwrap();
    assert_exit(&run(node, &["backup", path(&plain)]).await, 0);
    let [mut own, earlier] = both(&plain);
    own["shards"][0]["last_upd"] = upd.0.into();
    assert_eq!(own, earlier);

    client(node, "acme", "web").put_for("k", "v", Duration::from_secs(3600)).await.unwrap();
    assert_exit(&run(node, &["backup", path(&expiring)]).await, 0);
    let [own, earlier] = both(&expiring);
    assert_eq!([&own["format"], &earlier["format"]], [1, 2]);
    fs::remove_file(expiring.join("_manifest.json")).unwrap();
    assert_eq!(summary(&run(node, &["restore", path(&expiring), "--yes", "--json"]).await)["rows"], 2);
}

/// The first row that was too large for the nodes ended the whole restore.
#[tokio::test(flavor = "multi_thread")]
async fn rows_that_no_node_can_hold_are_left_out_and_named() {
    let old = Cluster::start(1).await;
    let written = client(&old.nodes[0], "acme", "pay");
    for n in 0..5 {
        written.put(&format!("k{n}"), "small").await.unwrap();
    }
    written.put("k2/large", vec![b'x'; 100_000]).await.unwrap();
    let dir = old.dir.path().join("backup");
    let made = run(&old.nodes[0], &["backup", path(&dir)]).await;
    assert_exit(&made, 0);
    assert!(out(&made).contains(": 1 shard, 6 keys, "), "{}", out(&made));

    let small = Cluster::start_with(1, "[store]\nvalue_size_max = \"64KiB\"\n").await;
    for figure in ["written", "unchanged"] {
        let restored = run(&small.nodes[0], &["restore", path(&dir), "--yes", "--json"]).await;
        assert_exit(&restored, 1);
        let done: serde_json::Value = serde_json::from_slice(&restored.stdout).unwrap();
        let told = (&done[figure], &done["left_out"], &done["complete"]);
        assert_eq!(told, (&5.into(), &1.into(), &false.into()), "{done}");
        let said = err(&restored);
        assert!(said.contains("shard acme/pay, key \"k2/large\": ") && said.contains("value_size_max"), "{said}");
        assert!(said.contains("1 row left out"), "{said}");
    }
    let mut wanted = rows(&written).await;
    wanted.remove("k2/large").unwrap();
    assert_eq!(rows(&client(&small.nodes[0], "acme", "pay")).await, wanted);
}

/// Copies a backup, spoils the copy, and expects it to be refused in one line with nothing changed.
async fn spoilt(cluster: &Cluster, backup: &Path, name: &str, spoil: impl FnOnce(&Path), says: &[&str]) {
    let copy = backup.with_file_name(name);
    assert!(Command::new("cp").arg("-r").arg(backup).arg(&copy).status().unwrap().success());
    spoil(&copy);
    let refused = run(&cluster.nodes[0], &["restore", path(&copy), "--yes"]).await;
    assert_refused(&refused, 1, says);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn what_is_no_whole_backup_is_refused_and_changes_nothing() {
    let (cluster, dir) = cluster_and_backup().await;
    let empty = Cluster::start(1).await;
    let edit = |text: &'static str, by: &'static str| {
        move |dir: &Path| {
            let path = dir.join("_manifest.json");
            let manifest = fs::read_to_string(&path).unwrap();
            assert!(manifest.contains(text));
            fs::write(path, manifest.replacen(text, by, 1)).unwrap();
        }
    };
    let flip = |dir: &Path| {
        let path = dir.join("acme/pay.db");
        let mut bytes = fs::read(&path).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::write(path, bytes).unwrap();
    };
    spoilt(&empty, &dir, "flipped", flip, &["acme/pay.db", "another hash", "damaged"]).await;
    let cut = |dir: &Path| {
        fs::File::options().write(true).open(dir.join("acme/pay.db")).unwrap().set_len(4096).unwrap();
    };
    spoilt(&empty, &dir, "cut", cut, &["acme/pay.db", "has 4096 bytes"]).await;
    let lose = |dir: &Path| fs::remove_file(dir.join("_/default.db")).unwrap();
    spoilt(&empty, &dir, "missing", lose, &["_/default.db", "is missing"]).await;
    spoilt(&empty, &dir, "later", edit("\"format\": 1", "\"format\": 2"), &["_manifest.json", "format 2", "reads 1"])
        .await;
    spoilt(&empty, &dir, "astray", edit("\"acme/pay.db\"", "\"../pay.db\""), &["../pay.db"]).await;
    spoilt(&empty, &dir, "upward", edit("\"namespace\": \"pay\"", "\"namespace\": \"..\""), &["_manifest.json"]).await;
    let unfinish = |dir: &Path| {
        ["_manifest.json", "manifest.json"].iter().for_each(|name| fs::remove_file(dir.join(name)).unwrap());
    };
    spoilt(&empty, &dir, "half", unfinish, &["no _manifest.json", "not finished"]).await;
    let garble = |dir: &Path| fs::write(dir.join("_manifest.json"), "{").unwrap();
    spoilt(&empty, &dir, "garbled", garble, &["_manifest.json", "cannot be read"]).await;
    for (not_one, says) in [(dir.join("_manifest.json"), "not a directory"), (dir.join("nowhere"), "No such file")] {
        let refused = run(&empty.nodes[0], &["restore", path(&not_one), "--yes"]).await;
        assert_refused(&refused, 1, &[path(&not_one), says]);
    }
    assert!(empty.nodes[0].client().shards(None).await.unwrap().is_empty(), "something was written");

    // Nor is a directory taken that holds something.
    assert_refused(&run(&cluster.nodes[0], &["backup", path(&dir)]).await, 1, &["is not empty"]);
    let none = cluster.dir.path().join("none");
    let refused = run(&cluster.nodes[0], &["backup", path(&none), "--org", "nobody"]).await;
    assert_refused(&refused, 1, &["no shard nobody"]);
    // What is only asked for is not made: that very question used to make it.
    let nobody = outrigger::types::ShardId::parse("nobody", "none").unwrap();
    assert!(cluster.nodes[0].client().copy(&nobody).await.unwrap().is_none());
    assert!(cluster.nodes[0].client().copyable(None).await.unwrap().shards.len() == 3);
    assert!(!none.exists());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn without_a_quorum_only_a_local_copy_is_to_be_had() {
    let (mut cluster, dir) = cluster_and_backup().await;
    cluster.nodes[0].kill();
    cluster.nodes[1].kill();
    let node = &cluster.nodes[2];
    until("the others are missed", async || {
        let status = node.client().cluster().await.unwrap();
        status.nodes.iter().filter(|node| node.live).count() == 1
    })
    .await;
    let wanting = cluster.dir.path().join("wanting");
    assert_refused(&run(node, &["backup", path(&wanting)]).await, 69, &["quorum"]);
    assert!(!wanting.join("_manifest.json").exists());
    let rescue = cluster.dir.path().join("rescue");
    assert_exit(&run(node, &["backup", path(&rescue), "--consistency", "local"]).await, 0);
    assert_eq!(backed_up(&rescue.join("acme/pay.db")).len(), 301);
    assert!(fs::read_to_string(rescue.join("_manifest.json")).unwrap().contains("\"consistency\": \"local\""));
    // A restore says after its time that it could not go on, and why.
    let late = run(node, &["restore", path(&dir), "--yes", "--merge", "--retry-for", "1s"]).await;
    assert_exit(&late, 69);
    let said = err(&late);
    assert!(said.contains("tried for 1s") && said.contains("of 903 rows 0 were written"), "{said}");
}

/// The node dies, or the disk that is written to is full: the command says so, and what is there is no backup.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_backup_that_breaks_off_is_none() {
    let mut cluster = Cluster::start(1).await;
    let client = client(&cluster.nodes[0], "acme", "big");
    for n in 0..96 {
        client.put(&format!("k{n}"), vec![b'x'; 1 << 20]).await.unwrap();
    }
    // A file size limit is a full disk to the writing process.
    let full = cluster.dir.path().join("full");
    let limited = format!(
        "unset ${{!OUTRIGGER_*}}; ulimit -f 20480; trap '' XFSZ; exec {} backup {} --socket {}",
        env!("CARGO_BIN_EXE_outrigger"),
        full.display(),
        cluster.nodes[0].socket().display()
    );
    let limited = tokio::task::spawn_blocking(move || Command::new("bash").arg("-c").arg(limited).output().unwrap());
    assert_refused(&limited.await.unwrap(), 1, &["acme/big.db.partial", "unfinished backup"]);
    assert!(!full.join("_manifest.json").exists() && !full.join("acme/big.db").exists());

    let dir = cluster.dir.path().join("killed");
    let mut backup = command(&cluster.nodes[0], &["backup", path(&dir)]);
    let backup = backup.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let partial = dir.join("acme/big.db.partial");
    until("the copy is on its way", async || fs::metadata(&partial).is_ok_and(|file| file.len() > 0)).await;
    cluster.nodes[0].kill();
    let ended = tokio::task::spawn_blocking(move || backup.wait_with_output().unwrap()).await.unwrap();
    assert_refused(&ended, 69, &["shard acme/big", "unfinished backup", "remove it"]);
    assert!(!dir.join("_manifest.json").exists());
    // The node itself is none the worse.
    cluster.nodes[0].start_ready().await;
    let whole = cluster.dir.path().join("whole");
    assert_exit(&run(&cluster.nodes[0], &["backup", path(&whole)]).await, 0);
    assert_eq!(backed_up(&whole.join("acme/big.db")).len(), 96);
}

/// A backup's value that never expires was taken for the same bytes there, which were gone eight seconds later.
#[tokio::test]
async fn values_keep_when_they_expire() {
    let cluster = Cluster::start(1).await;
    let dir = cluster.dir.path().join("backup");
    let shard = client(&cluster.nodes[0], "acme", "pay");
    shard.put("never", "v").await.unwrap();
    shard.put_for("later", "v", Duration::from_secs(3_600)).await.unwrap();
    shard.put_for("soon", "v", Duration::from_millis(1)).await.unwrap();
    let later = shard.get("later").await.unwrap().unwrap().expires.unwrap();
    assert_exit(&run(&cluster.nodes[0], &["backup", path(&dir)]).await, 0);

    shard.put_for("never", "v", Duration::from_secs(3_600)).await.unwrap();
    shard.put("later", "v").await.unwrap();
    for written in [2, 0] {
        let done = summary(&run(&cluster.nodes[0], &["restore", path(&dir), "--yes", "--json"]).await);
        assert_eq!((&done["written"], &done["unchanged"]), (&written.into(), &(2 - written).into()), "{done}");
        assert_eq!(shard.get("never").await.unwrap().unwrap().expires, None);
        let again = shard.get("later").await.unwrap().unwrap().expires.unwrap();
        assert!(again.0.abs_diff(later.0) < 1_000_000_000, "{again:?} {later:?}");
        assert_eq!(shard.get("soon").await.unwrap(), None);
    }
}
