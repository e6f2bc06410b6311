//! What must wait for the disk, and what has become of it when the disk answers.

use std::io;

use parking_lot::Condvar;

use super::*;
use crate::disk::{Disk, File, Kind, Lock, OsDisk};
use crate::replication::patch::{self, AnyMessage, PatchBase, PatchLink, Patcher};
use crate::replication::register::Refusal;

/// The operating system's disk, which syncs nothing while it is held.
#[derive(Debug, Clone, Default)]
struct Holdable(Arc<(Mutex<bool>, Condvar)>);

impl Holdable {
    /// Until what is returned is dropped.
    fn hold(&self) -> Hold {
        *self.0.0.lock() = true;
        Hold(self.clone())
    }
}

struct Hold(Holdable);

impl Drop for Hold {
    fn drop(&mut self) {
        let Holdable(held) = &self.0;
        *held.0.lock() = false;
        held.1.notify_all();
    }
}

#[derive(Debug)]
struct HoldableFile(Box<dyn File>, Holdable);

impl File for HoldableFile {
    fn bytes(&self) -> io::Result<u64> {
        self.0.bytes()
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<()> {
        self.0.read_at(buffer, at)
    }

    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        self.0.write_at(bytes, at)
    }

    fn reserve(&self, bytes: u64) -> io::Result<()> {
        self.0.reserve(bytes)
    }

    fn sync(&self) -> io::Result<()> {
        let (is_held, let_go) = &*self.1.0;
        let_go.wait_while(&mut is_held.lock(), |is_held| *is_held);
        self.0.sync()
    }

    fn forget_cached(&self) {
        self.0.forget_cached();
    }
}

impl Disk for Holdable {
    fn create(&self, path: &Path) -> io::Result<Box<dyn File>> {
        Ok(Box::new(HoldableFile(OsDisk.create(path)?, self.clone())))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn File>> {
        Ok(Box::new(HoldableFile(OsDisk.open(path)?, self.clone())))
    }

    fn kind(&self, path: &Path) -> io::Result<Option<Kind>> {
        OsDisk.kind(path)
    }

    fn is_link(&self, path: &Path) -> io::Result<bool> {
        OsDisk.is_link(path)
    }

    fn names(&self, directory: &Path) -> io::Result<Vec<String>> {
        OsDisk.names(directory)
    }

    fn create_directories(&self, path: &Path) -> io::Result<()> {
        OsDisk.create_directories(path)
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        OsDisk.sync_directory(path)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        OsDisk.remove(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        OsDisk.rename(from, to)
    }

    fn lock(&self, path: &Path) -> io::Result<Option<Lock>> {
        OsDisk.lock(path)
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        OsDisk.free_bytes(path)
    }

    fn sqlite_vfs(&self) -> Option<&str> {
        None
    }
}

async fn start() -> (Real, Holdable) {
    let disk = Holdable::default();
    let shared: Arc<dyn Disk> = Arc::new(disk.clone());
    let how = How { journal_disk: Some(&shared), ..How::default() };
    (Real::start_as(first(), Vec::new(), PeerMemory::default(), how).await, disk)
}

/// A peer's vote counted before it was written down which disk it came from: after a crash, one that had forgotten passed for new.
#[tokio::test(flavor = "multi_thread")]
async fn a_peer_s_votes_count_once_its_disk_is_remembered() {
    let (real, disk) = start().await;
    let held = disk.hold();
    let _b = Played::join(&real, 1).await;
    let is_live = |status: &QuorumStatus| status.peers.iter().any(|peer| peer.live);
    real.node.status_is("b is there", is_live).await;
    assert_eq!(real.node.replicator.status().reachable, 1);
    drop(held);
    real.node.reaches(2).await;
}

/// A vote that had waited for the disk while the configuration changed left in the new epoch, whose voters had not asked for it.
#[tokio::test(flavor = "multi_thread")]
async fn a_vote_that_waited_for_the_disk_does_not_leave_in_the_next_epoch() {
    let (real, disk) = start().await;
    let mut b = Played::join(&real, 1).await;
    real.node.reaches(2).await;
    let held = disk.hold();
    b.says(configuration_address(), Body::Chosen { record: record(b.ballot(), second().encode()) });
    real.node.status_is("the configuration waits for the disk", |status| status.pending == 1).await;
    b.says(at("before"), Body::Accept { record: record(b.ballot(), "v"), next: None });
    real.node.status_is("the vote waits, too", |status| status.pending == 2).await;
    drop(held);
    b.epoch = 2;
    // Written down after it, so that it would have been answered first.
    b.says(at("after"), Body::Accept { record: record(b.ballot(), "v"), next: None });
    assert_eq!(b.is_answered().await.0, key("after"));
}

/// A node whose disk stood still kept every version of the same few keys in memory. One that was paused restored all patches at once.
#[tokio::test(flavor = "multi_thread")]
async fn what_waits_for_the_journal_has_a_bound() {
    let (real, disk) = start().await;
    let mut b = Played::join(&real, 1).await;
    let base = b.has_accepted("k", &"v".repeat(1_000)).await;
    let (_held, large) = (disk.hold(), Value::from(vec![0; 1 << 20]));
    let writes_until_refused = async |b: &mut Played, count: usize| {
        for _ in 0..count {
            b.says(at("large"), Body::Accept { record: record(b.ballot(), large.clone()), next: None });
            // A refusal waits for no disk, and tells why.
            b.says(at("k"), Body::Prepare { ballot: base.ballot, holds: None });
            if let (_, Body::Refused { why: Refusal::Full, .. }) = b.is_answered().await {
                return true;
            }
        }
        false
    };
    assert!(!writes_until_refused(&mut b, 20).await);

    let accept = Message {
        address: at("k"),
        body: Body::Accept { record: record(b.ballot(), "v".repeat(1_001).into_bytes()), next: None },
    };
    let (name, mut link) = (key("k"), PatchLink::default());
    let bases = Vec::from_iter(PatchBase::new(&name, base.upd, &base.op));
    link.agree(true);
    link.offer(0, Patcher::default().patch(|| AnyMessage::OfKey(accept.clone()), &bases).map(Arc::new).as_ref());
    let (bytes, _) = link.encode(&Batch { messages: vec![accept], ..empty_batch(b.epoch, now()) }, 0).unwrap();
    b.transport.send(&node("a"), bytes).unwrap();
    let lacked = async {
        loop {
            if let Some(Event::Message { message, .. }) = b.events.recv().await
                && let (Some(enclosure), _) = patch::open(&message).unwrap()
            {
                break enclosure.lacked;
            }
        }
    };
    assert_eq!(tokio::time::timeout(PATIENCE, lacked).await.unwrap(), [0]);

    assert!(writes_until_refused(&mut b, 300).await);
}
