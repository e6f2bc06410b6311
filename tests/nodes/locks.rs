//! Locks on three real nodes: one holder at a time, whatever is killed or stands still.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use crate::common::{Cluster, Node, Signal, TEST_TIMEOUT, send, until};
use crate::operator::{command, out};

const TTL: Duration = Duration::from_secs(30);
const HOUR: Duration = Duration::from_secs(3_600);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn fifty_who_want_one_lock_have_it_one_after_the_other() {
    let cluster = Cluster::start(3).await;
    let (inside, last) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicI64::new(0)));
    let one = |n: usize| {
        let (client, inside, last) = (cluster.nodes[n % 3].client(), inside.clone(), last.clone());
        async move {
            let lock =
                client.lock("one", &format!("worker-{n}"), TTL, TEST_TIMEOUT).await.unwrap().expect("nobody starves");
            assert!(!inside.swap(true, Ordering::SeqCst), "two have it");
            assert!(last.swap(lock.token().0, Ordering::SeqCst) < lock.token().0, "tokens rise");
            tokio::task::yield_now().await;
            inside.store(false, Ordering::SeqCst);
            lock.release().await.unwrap();
        }
    };
    let workers: Vec<_> = (0..50).map(|n| tokio::spawn(one(n))).collect();
    for worker in workers {
        worker.await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_lock_is_renewed_and_a_watcher_knows_who_leads() {
    let cluster = Cluster::start(3).await;
    let [a, b] = [0, 1].map(|n| cluster.nodes[n].client());
    let mut holders = b.holders("leader").await.unwrap();
    assert_eq!(holders.next().await.unwrap(), None);
    let mut lock = a.lock("leader", "a", TTL, Duration::ZERO).await.unwrap().unwrap();
    assert_eq!(holders.next().await.unwrap().unwrap().name, "a");
    let first = lock.token();
    let longer = TTL + Duration::from_secs(5);
    assert!(b.lock("leader", "b", TTL, longer).await.unwrap().is_none(), "it is renewed for as long as it is held");
    assert!(lock.is_held() && lock.token() > first);
    drop(lock);
    assert_eq!(holders.next().await.unwrap(), None, "to drop it is to release it");

    lock = b.lock("leader", "b", TTL, Duration::ZERO).await.unwrap().unwrap();
    assert_eq!(holders.next().await.unwrap().unwrap().name, "b");
    // Taken away by hand.
    a.del("lock/leader").await.unwrap();
    tokio::time::timeout(TTL, lock.lost()).await.expect("it is noticed at the next renewal");
    assert!(!lock.is_held());
    assert!(lock.release().await.unwrap_err().is_lock_lost());
    let lock = b.lock("leader", "b", HOUR, Duration::ZERO).await.unwrap().unwrap();
    a.del("lock/leader").await.unwrap();
    assert!(lock.release().await.unwrap_err().is_lock_lost(), "also where only the node knows");
}

/// The lock was granted, its future dropped before it looked at the answer, and the lock stayed taken for its whole `ttl`.
#[tokio::test(flavor = "multi_thread")]
async fn a_lock_whose_future_is_dropped_is_released() {
    let cluster = Cluster::start(1).await;
    let client = cluster.nodes[0].client();
    let mut taking = Box::pin(client.lock("job", "gone", HOUR, HOUR));
    assert!(futures_util::FutureExt::now_or_never(taking.as_mut()).is_none());
    until("it is granted", async || client.get("lock/job").await.unwrap().is_some()).await;
    drop(taking);
    assert!(client.lock("job", "next", TTL, TEST_TIMEOUT).await.unwrap().is_some());
}

/// It took the lock from its holder, and gave it to the one of the backup.
#[tokio::test(flavor = "multi_thread")]
async fn a_restore_leaves_locks_alone() {
    let cluster = Cluster::start(1).await;
    let (client, backup) = (cluster.nodes[0].client(), cluster.dir.path().join("backup"));
    let run = |words: &[&str]| out(&command(&cluster.nodes[0], words).arg(&backup).output().unwrap());
    client.put("lock/by-hand", "v").await.unwrap();
    let first = client.lock("leader", "pod-1", HOUR, Duration::ZERO).await.unwrap().unwrap();
    run(&["backup"]);
    first.release().await.unwrap();
    client.del("lock/by-hand").await.unwrap();
    let second = client.lock("leader", "pod-2", HOUR, Duration::ZERO).await.unwrap().unwrap();
    let told = run(&["restore", "--yes"]);
    assert!(told.ends_with("1 written, 0 were there already, 0 kept; 1 lock not restored\n"), "{told}");
    second.release().await.unwrap();
}

/// A command under the lock `work` that writes down its token again and again.
struct Worker(Child);

impl Worker {
    fn start(node: &Node, log: &Path) -> Self {
        let mut command = command(node, &["lock", "work", "--ttl", "20s", "--", "sh", "-c"]);
        command.arg(format!("while echo $OUTRIGGER_LOCK_TOKEN >> {}; do sleep 0.02; done", log.display()));
        Self(command.spawn().unwrap())
    }

    /// One whose script has begun, and has printed the id of a process.
    fn with_script(node: &Node, lock: &str, ttl: &str, script: &str) -> (Self, String) {
        let words = ["lock", lock, "--ttl", ttl, "--", "sh", "-c", script];
        let mut child = command(node, &words).stdout(Stdio::piped()).spawn().unwrap();
        let id = BufReader::new(child.stdout.take().unwrap()).lines().next().unwrap().unwrap();
        (Self(child), id)
    }

    fn signal(&self, signal: Signal) {
        send(&self.0, signal);
    }

    async fn end(mut self) -> ExitStatus {
        tokio::task::spawn_blocking(move || self.0.wait().unwrap()).await.unwrap()
    }
}

fn tokens(log: &Path) -> Vec<i64> {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    text.lines().filter_map(|line| line.parse().ok()).collect()
}

/// Waits until a holder with a later token than `before` works.
async fn successor(log: &Path, before: i64) -> i64 {
    until("another works", async || tokens(log).last().is_some_and(|token| *token > before)).await;
    *tokens(log).last().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn a_command_ends_before_another_has_its_lock() {
    let mut cluster = Cluster::start(3).await;
    let log = cluster.dir.path().join("work");
    let first = Worker::start(&cluster.nodes[0], &log);
    let token = successor(&log, 0).await;
    let second = Worker::start(&cluster.nodes[1], &log);
    // Its node is gone, and it cannot renew the lock.
    cluster.nodes[0].kill();
    let next = successor(&log, token).await;
    assert_eq!(first.end().await.code(), Some(128 + Signal::TERM.as_raw()));
    let seen = tokens(&log);
    assert!(seen.is_sorted(), "the first worked on under the second's lock");
    assert!(seen.contains(&next));

    // One that stands still cannot end its command: its watchdog does.
    let third = Worker::start(&cluster.nodes[2], &log);
    second.signal(Signal::STOP);
    successor(&log, next).await;
    second.signal(Signal::CONT);
    assert_eq!(second.end().await.code(), Some(128 + Signal::KILL.as_raw()));
    assert!(tokens(&log).is_sorted(), "the second worked on under the third's lock");
    // A signal gets to the command.
    third.signal(Signal::TERM);
    assert_eq!(third.end().await.code(), Some(128 + Signal::TERM.as_raw()));
    let free = cluster.nodes[1].client().lock("work", "me", TTL, Duration::ZERO).await.unwrap();
    assert!(free.is_some(), "and the lock is released");
}

/// The state of a process as `ps` shows it; none once it has ended. One whose parent died is a zombie until another reaps it.
pub(crate) fn state(id: &str) -> Option<char> {
    let stat = std::fs::read_to_string(format!("/proc/{id}/stat")).ok()?;
    stat.rsplit_once(") ")?.1.chars().next().filter(|state| *state != 'Z')
}

/// Signals ended or stopped `outrigger lock` alone, and its command ran on without the lock.
#[tokio::test(flavor = "multi_thread")]
async fn no_signal_leaves_a_command_running_without_its_lock() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    for signal in [Signal::TERM, Signal::USR1, Signal::USR2, Signal::ALARM, Signal::PROF] {
        let (worker, _) = Worker::with_script(node, "passed", "1h", "echo $$; exec sleep 300");
        worker.signal(signal);
        assert_eq!(worker.end().await.code(), Some(128 + signal.as_raw()));
    }

    let (worker, grandchild) = Worker::with_script(node, "killed", "1h", "trap '' TSTP; sleep 300 & echo $!; wait");
    worker.signal(Signal::TSTP);
    let both = [worker.0.id().to_string(), grandchild.clone()];
    until("both stand still", async || both.iter().all(|id| state(id) == Some('T'))).await;
    worker.signal(Signal::CONT);
    until("it goes on", async || state(&grandchild) == Some('S')).await;
    worker.signal(Signal::KILL);
    worker.end().await;
    until("what the command started has ended", async || state(&grandchild).is_none()).await;

    let done = cluster.dir.path().join("done");
    let script =
        format!("(trap 'sleep 0.5; touch {}; exit' TERM; echo 0; while sleep 0.1; do :; done) & wait", done.display());
    let (worker, _) = Worker::with_script(node, "passed", "1h", &script);
    worker.signal(Signal::TERM);
    worker.end().await;
    assert!(done.exists(), "the lock is kept while the group winds up");
    let (worker, id) = Worker::with_script(node, "passed", "1h", "echo $$; kill -STOP $$");
    until("it stands still", async || state(&id) == Some('T')).await;
    worker.signal(Signal::TERM);
    assert_eq!(worker.end().await.code(), Some(128 + Signal::TERM.as_raw()));

    let mut nohup = Command::new("nohup");
    nohup.arg(env!("CARGO_BIN_EXE_outrigger")).arg("--socket").arg(node.socket());
    let ended = nohup.args(["lock", "nohup", "--", "sh", "-c", "kill -HUP $$; exit 7"]).output().unwrap();
    assert_eq!(ended.status.code(), Some(7), "the command ignores what this process was started to ignore");
}
