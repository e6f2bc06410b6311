//! Faults of the machine, while its network is fine: a full disk, a clock that is set.

use std::fs;
use std::path::{Path, PathBuf};

use outrigger::client::{Error, Written};

use crate::common::{Node, TEST_TIMEOUT, within};
use crate::netns::trial::Trial;

/// The disk's size in megabytes, and how much of it something else uses up: what is left is a few journal segments.
const DISK_MB: usize = 400;
const BALLAST_MB: usize = 300;
/// The most values of [`VALUE_BYTES`] until it has to be full.
const VALUES_MAX: usize = 400;
const VALUE_BYTES: usize = 1 << 20;
/// What a node says when it notices that its clock was set.
const NOTICED: &str = "this machine's clock was set";
/// Where the library that lies about the time may be, below the system's libraries.
const FAKETIME: [&str; 3] = ["x86_64-linux-gnu/faketime", "aarch64-linux-gnu/faketime", "faketime"];
const FAKETIME_NAME: &str = "libfaketimeMT.so.1";

/// A path of the node's own tree of file systems.
fn seen_by(node: &Node, path: &Path) -> PathBuf {
    let tree = PathBuf::from("/proc").join(node.pid().to_string()).join("root");
    tree.join(path.strip_prefix("/").unwrap())
}

/// One node's disk fills up under load. The others go on, and so does it once there is room.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_disk_is_full() {
    let mount = format!(r#"mount -t tmpfs -o size={DISK_MB}m tmpfs "$0" && exec "$@""#);
    let prepare = |number: usize, node: &mut Node| {
        if number == 0 {
            // In a tree of its own, so that it is gone with the process.
            let data = node.data();
            fs::create_dir_all(&data).unwrap();
            node.launcher.extend(["sh".to_owned(), "-c".to_owned(), mount.clone(), data.display().to_string()]);
        }
    };
    let Some(trial) = Trial::start_with(3, prepare).await else { return };
    let node = &trial.cluster.nodes[0];
    let ballast = seen_by(node, &node.data().join("ballast"));
    fs::write(&ballast, vec![0; BALLAST_MB << 20]).unwrap();
    let client = node.client();
    let mut refused = None;
    for number in 0..VALUES_MAX {
        let value = vec![b'x'; VALUE_BYTES];
        if let Err(Error::Problem(problem)) = client.put(&format!("large{number}"), value).await
            && problem.status == 507
        {
            refused = Some(problem);
            break;
        }
    }
    let refused = refused.expect("the disk never got full");
    assert_eq!(refused.written, Some(Written::No), "{refused}");
    trial.work_goes_on(&[1, 2]).await;
    fs::remove_file(&ballast).unwrap();
    trial.end().await;
}

/// A process's wall clock, as something else sets it.
struct Lie(PathBuf);

impl Lie {
    fn of(node: &Node) -> Self {
        Self(node.dir.join("clock"))
    }

    /// Has the node start with this clock, so far ahead.
    fn install(node: &mut Node, library: &Path, seconds: i64) {
        let lie = Self::of(node);
        lie.tell(seconds);
        node.launcher.extend([
            "env".to_owned(),
            format!("LD_PRELOAD={}", library.display()),
            format!("FAKETIME_TIMESTAMP_FILE={}", lie.0.display()),
            "FAKETIME_NO_CACHE=1".to_owned(),
            "FAKETIME_DONT_FAKE_MONOTONIC=1".to_owned(),
        ]);
    }

    /// From now on the clock is ahead by so much. At once: the file is never seen half written.
    fn tell(&self, seconds: i64) {
        let next = self.0.with_extension("next");
        fs::write(&next, format!("{seconds:+}\n")).unwrap();
        fs::rename(&next, &self.0).unwrap();
    }
}

/// The library that lies about the time, where it is installed.
fn faketime() -> Option<PathBuf> {
    let libraries = FAKETIME.map(|dir| Path::new("/usr/lib").join(dir).join(FAKETIME_NAME));
    let library = libraries.into_iter().find(|library| library.exists());
    if library.is_none() {
        crate::skip::not_installed("libfaketime");
    }
    library
}

/// One node's clock goes five minutes ahead, back, and an hour behind, with a restart there. Writes go on everywhere.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_clock_is_set() {
    let Some(library) = faketime() else { return };
    let prepare = |number: usize, node: &mut Node| {
        if number == 0 {
            Lie::install(node, &library, 0);
        }
    };
    let Some(mut trial) = Trial::start_with(3, prepare).await else { return };
    let lie = Lie::of(&trial.cluster.nodes[0]);
    for (times, seconds) in (1..).zip([300, 0, -3600]) {
        lie.tell(seconds);
        let node = &trial.cluster.nodes[0];
        let noticed = within(TEST_TIMEOUT, async || node.log().matches(NOTICED).count() >= times).await;
        assert!(noticed, "a clock set to {seconds:+} s goes unnoticed:\n{}", node.log());
        trial.everybody_works().await;
        trial.everybody_is_ready().await;
    }
    trial.kill(0);
    trial.cluster.nodes[0].start();
    trial.end().await;
}

/// All clocks are a year ahead; all nodes are killed, and started with clocks that are right. Every write on every node was
/// refused until that time had come.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn all_clocks_were_ahead() {
    let Some(library) = faketime() else { return };
    let year: i64 = 365 * 24 * 3600;
    let prepare = |_: usize, node: &mut Node| Lie::install(node, &library, year);
    let Some(mut trial) = Trial::start_with(3, prepare).await else { return };
    trial.restart_everybody(|node| Lie::of(node).tell(0)).await;
    trial.everybody_works().await;
    for node in &trial.cluster.nodes {
        let status = node.client().cluster().await.unwrap();
        let ahead = status.ahead_of_time_ms.unwrap_or_default() / 1_000;
        assert!(ahead.abs_diff(year.unsigned_abs()) < 120, "{status:?}");
        assert!(status.unready.is_none() && status.notes.iter().any(|note| note.contains("ahead of time")));
    }
    trial.end().await;
}
