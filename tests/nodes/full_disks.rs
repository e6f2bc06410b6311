//! Nodes on small file systems of their own, which their clients fill, or another program. Needs the right to mount.

use std::fs;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::Command;

use crate::common::{Cluster, Node, start_all, until};
use crate::nodes::outcomes::{http, problem, resp};
use crate::skip::{has_program, mount_tmpfs, run_if_allowed, skip};

const DISK_BYTES: u64 = 64 << 20;
const SPARE_BYTES: u64 = DISK_BYTES / 16;
const VALUE_BYTES: usize = 500_000;

/// A node's data directory as a file system, gone with the test.
struct Mounted(PathBuf);

impl Mounted {
    fn tmpfs(node: &Node) -> Option<Self> {
        fs::create_dir_all(node.data()).unwrap();
        mount_tmpfs(&DISK_BYTES.to_string(), &node.data()).then(|| Self(node.data()))
    }

    /// It has no `fallocate`.
    fn ext2(node: &Node) -> Option<Self> {
        if let Err(why) = fs::File::options().write(true).open("/dev/loop-control") {
            skip("loop-device", &format!("/dev/loop-control: {why}"));
            return None;
        }
        if !has_program("mkfs.ext2") {
            return None;
        }
        fs::create_dir_all(node.data()).unwrap();
        let image = node.dir.join("image");
        fs::File::create(&image).unwrap().set_len(DISK_BYTES).unwrap();
        let made = Command::new("mkfs.ext2").args(["-q", "-m", "0", "-b", "4096"]).arg(&image).output().unwrap();
        assert!(made.status.success(), "{made:?}");
        let mut mount = Command::new("mount");
        run_if_allowed("mount", mount.args(["-o", "loop"]).arg(&image).arg(node.data())).then(|| Self(node.data()))
    }

    /// Another program takes all that is free.
    fn fill(&self) {
        let mut ballast = fs::File::options().create(true).append(true).open(self.0.join("ballast")).unwrap();
        while ballast.write_all(&[1; 4096]).is_ok() {}
    }

    /// The node may remove its spare file at any moment. Without that room it cannot delete.
    fn fill_but_for_spare(&self) {
        self.fill();
        if !self.holds_spare() {
            let ballast = fs::File::options().write(true).open(self.0.join("ballast")).unwrap();
            ballast.set_len(ballast.metadata().unwrap().len().saturating_sub(SPARE_BYTES)).unwrap();
        }
    }

    /// Also what the node gives back meanwhile.
    async fn fill_until_refused(&self, node: &Node) {
        until("a refusal", async || {
            self.fill();
            !put(node, "more", 0).await
        })
        .await;
    }

    fn relieve(&self) {
        fs::remove_file(self.0.join("ballast")).unwrap();
    }

    fn holds_spare(&self) -> bool {
        self.0.join(".outrigger/spare").exists()
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

/// True where it was written, false where it was refused for want of room. No outcome may be unknown.
async fn put(node: &Node, namespace: &str, n: usize) -> bool {
    let path = format!("/v1/kv/_/{namespace}/k{n}");
    let (status, _, body) = http(node, "PUT", &path, "", &vec![b'x'; VALUE_BYTES]).await;
    assert!(status == 204 || (status == 507 && problem(&body, "written") == "no"), "{status} {body}\n{}", node.log());
    status == 204
}

async fn put_all(node: &Node, namespace: &str, count: usize) {
    for n in 0..count {
        until(&format!("room for value {n} of {namespace}"), async || put(node, namespace, n).await).await;
    }
}

async fn has(node: &Node, namespace: &str, n: usize) -> bool {
    let (status, _, body) = http(node, "GET", &format!("/v1/kv/_/{namespace}/k{n}"), "", b"").await;
    (status, body.len()) == (200, VALUE_BYTES)
}

async fn delete(node: &Node, path: &str) {
    let (status, _, body) = http(node, "DELETE", path, "", b"").await;
    assert!(matches!(status, 200 | 204), "{path}: {status} {body}\n{}", node.log());
}

/// Fills the disk with one shard, deletes all of it but the newest rows, and has another shard use the room.
async fn fill_delete_and_fill(node: &Node) {
    let mut count = 70;
    put_all(node, "default", count).await;
    while put(node, "default", count).await {
        count += 1;
    }
    for n in 0..count - 2 {
        delete(node, &format!("/v1/kv/_/default/k{n}")).await;
    }
    put_all(node, "other", 60).await;
    assert!(has(node, "default", count - 1).await && !has(node, "default", 0).await);
}

/// The first write too many ended as "unknown", deletions were refused, and what they freed stayed in their shard's file for hours.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn what_is_deleted_on_full_disks_is_room_for_other_shards() {
    let mut cluster = Cluster::prepare(3);
    let Some(_disks) = cluster.nodes.iter().map(Mounted::tmpfs).collect::<Option<Vec<_>>>() else { return };
    start_all(&mut cluster.nodes).await;
    fill_delete_and_fill(&cluster.nodes[0]).await;
}

/// Files of 0.1.0 cannot give back single pages.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn so_it_is_with_an_older_file() {
    let mut cluster = Cluster::prepare(1);
    let Some(disk) = Mounted::tmpfs(&cluster.nodes[0]) else { return };
    fs::create_dir(disk.0.join("_")).unwrap();
    let table = "CREATE TABLE kv(key TEXT PRIMARY KEY, value BLOB NOT NULL, upd INTEGER NOT NULL)";
    rusqlite::Connection::open(disk.0.join("_/default.db")).unwrap().execute_batch(table).unwrap();
    start_all(&mut cluster.nodes).await;
    fill_delete_and_fill(&cluster.nodes[0]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn every_kind_of_deletion_works_where_another_program_filled_all_disks() {
    let mut cluster = Cluster::prepare(3);
    let Some(disks) = cluster.nodes.iter().map(Mounted::tmpfs).collect::<Option<Vec<_>>>() else { return };
    start_all(&mut cluster.nodes).await;
    let node = &cluster.nodes[0];
    put_all(node, "default", 60).await;
    assert_eq!(resp(node, &["SET", "brief", "v", "EX", "2"]).await, "+OK");
    for disk in &disks {
        until("the spare file is given back", async || {
            let holds = disk.holds_spare();
            if holds && rustix::fs::statvfs(&disk.0).unwrap().f_bavail > 0 {
                disk.fill_but_for_spare();
            }
            !holds
        })
        .await;
    }
    delete(node, "/v1/kv/_/default/k0").await;
    assert_eq!(resp(node, &["DEL", "k1"]).await, ":1");
    assert_eq!(resp(node, &["DEL", "k2", "k3", "none"]).await, ":2");
    let is_expired = async |node: &Node| node.has_counted("outrigger_expired").await;
    until("what expired is deleted", async || {
        futures_util::future::join_all(cluster.nodes.iter().map(is_expired)).await.contains(&true)
    })
    .await;
    delete(node, "/v1/shards/_/default").await;
    put_all(node, "other", 20).await;
    until("room is held back again", async || disks.iter().all(Mounted::holds_spare)).await;
}

/// Full nodes promise, for it may be a deletion. A value must be refused before it is sent to them.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_node_with_room_tells_that_the_majority_has_none() {
    let mut cluster = Cluster::prepare(3);
    let Some(disks) = cluster.nodes[1..].iter().map(Mounted::tmpfs).collect::<Option<Vec<_>>>() else { return };
    start_all(&mut cluster.nodes).await;
    let node = &cluster.nodes[0];
    put_all(node, "default", 1).await;
    until("it knows", async || {
        disks.iter().for_each(Mounted::fill);
        resp(node, &["SET", "k", "v"]).await.starts_with("-DISKFULL on n1, n2")
    })
    .await;
    disks[0].relieve();
    put_all(node, "default", 20).await;
    disks[1].relieve();
    until("the last has caught up", async || has(&cluster.nodes[2], "default", 19).await).await;
}

/// A write into a segment that had no blocks yet was taken for a broken disk, which never voted again.
#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_passes_where_nothing_can_be_reserved_and_over_restarts() {
    let mut cluster = Cluster::prepare(1);
    let Some(disk) = Mounted::ext2(&cluster.nodes[0]) else { return };
    start_all(&mut cluster.nodes).await;
    let node = &mut cluster.nodes[0];
    put_all(node, "default", 4).await;
    disk.fill_until_refused(node).await;
    for is_clean in [false, true] {
        if is_clean {
            node.terminate();
        } else {
            node.kill();
        }
        disk.fill();
        node.start();
        until("it is up", async || tokio::net::UnixStream::connect(node.socket()).await.is_ok()).await;
        until("it reads", async || has(node, "default", 0).await).await;
        disk.fill_until_refused(node).await;
        disk.relieve();
        put_all(node, "other", 1).await;
        node.ready().await;
    }
    assert!(has(node, "default", 3).await);
}
