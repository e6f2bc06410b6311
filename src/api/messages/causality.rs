//! Keeps a published message from overtaking the writes that came before it.
//!
//! A node remembers the versions that it committed most recently. Before it sends a message to a peer, it sends the versions of the
//! message's org that it has not sent yet. The peer delivers the message once its own copy has those versions, or after a bounded wait.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::clock::nanos;
use crate::replication::Replicator;
use crate::store::{Frame, Store, Subscriber};
use crate::types::{Ballot, Key, KeyMap, Org, ShardId};

/// How many commits are remembered. Older ones need not be listed: they were announced to the peer before the newer ones, on the same
/// link, so a peer that has the newer ones has those too.
const REMEMBERED_MAX: usize = 4_096;
/// The size limit of the list of newest commits that precedes one message.
const LISTED_BYTES_MAX: usize = 128 * 1024;
/// A peer does not wait for a missing write that is older than this. A version dates from the start of its round, which may take a minute.
const AGE_MAX: Duration = Duration::from_secs(70);
/// The longest that a message waits, from its arrival on.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(1);

/// One commit: the shard, the key, and the version that was written.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct KeyVersion(pub(super) ShardId, pub(super) Key, pub(super) Ballot);

impl KeyVersion {
    pub(super) fn org(&self) -> &Org {
        &self.0.org
    }

    pub(super) fn weight(&self) -> usize {
        size_of::<Self>() + self.1.as_str().len()
    }

    /// Whether local reads see this version. A failing file counts as yes, because reads will not be answered from it.
    async fn is_shown_by(&self, store: &Store) -> bool {
        let Self(shard, key, version) = self;
        // `Ok(None)` means that the version is not known without waiting for the file. In that case read the row first, and ask again.
        let mut known = if store.has_to_wait(shard, || vec![key.clone()]) { Ok(None) } else { store.known(shard, key) };
        if matches!(known, Ok(None)) {
            known = store.read_ahead(shard, vec![key.clone()]).await.and_then(|()| store.known(shard, key));
        }
        known.ok().flatten().is_none_or(|stored| stored.ballot() >= *version)
    }
}

/// This node's most recent commits. They include those proposed by other nodes, which may have acted for this node's clients.
#[derive(Debug, Default)]
pub(super) struct RecentCommits {
    ring: Mutex<CommitRing>,
    committed: Notify,
}

#[derive(Debug, Default)]
struct CommitRing {
    versions: VecDeque<KeyVersion>,
    /// The number of commits so far.
    count: u64,
    /// For each org, its latest commit that newer ones have pushed out of the history, and how many commits came before it.
    pushed_out: KeyMap<Org, (u64, KeyVersion)>,
}

impl CommitRing {
    fn push(&mut self, version: KeyVersion) {
        // Keep the dropped commit aside, unless the next one is of the same org and so stands in for it.
        if self.versions.len() == REMEMBERED_MAX
            && let Some(oldest) = self.versions.pop_front()
            && self.versions.front().is_none_or(|next| next.org() != oldest.org())
        {
            if self.pushed_out.len() == REMEMBERED_MAX {
                self.pushed_out.clear();
            }
            self.pushed_out.insert(oldest.org().clone(), (self.count - REMEMBERED_MAX as u64, oldest));
        }
        self.versions.push_back(version);
        self.count += 1;
    }
}

impl Subscriber for RecentCommits {
    fn on_commit(&self, frame: &Frame) {
        // Leave out internal keys. The pages of a large collection are committed together with its head, which is recorded.
        if frame.key.is_internal() {
            return;
        }
        self.ring.lock().push(KeyVersion(frame.shard.clone(), frame.key.clone(), frame.upd));
        self.committed.notify_waiters();
    }
}

impl RecentCommits {
    /// The org's recent commits that a peer has not been sent yet, newest first. `listed` is the count of all commits at the previous call,
    /// and is updated. `time` is the cluster's, in nanoseconds.
    pub(super) fn list(&self, org: &Org, listed: &mut u64, time: i64) -> Vec<KeyVersion> {
        let CommitRing { versions, count, pushed_out } = &*self.ring.lock();
        // If the org's latest dropped commit was never sent, send it too. It stands for all earlier ones, which the peer got before it.
        let older = pushed_out.get(org).filter(|(position, _)| *position >= *listed).map(|(_, version)| version);
        // The number of commits, of all orgs, since the previous call.
        let new = usize::try_from(count - std::mem::replace(listed, *count)).unwrap_or(usize::MAX);
        let is_due = |KeyVersion(shard, _, version): &&KeyVersion| {
            shard.org == *org && version.nanos() >= time.saturating_sub(nanos(AGE_MAX))
        };
        let mut bytes = 0;
        let fits = |version: &&KeyVersion| {
            bytes += version.weight();
            bytes <= LISTED_BYTES_MAX
        };
        versions.iter().rev().take(new).chain(older).filter(is_due).take_while(fits).cloned().collect()
    }

    /// Records a peer's commits, so that they precede the messages that this node forwards. Only those of shards that this node does not
    /// hold are added. The others were [waited for](Self::shown), and so are recorded already, as this node's own commits.
    pub(super) fn adopt(&self, versions: &[KeyVersion], replicator: &dyn Replicator) {
        // The store may show a commit before `on_commit` has been called with it. Wait until it has been.
        replicator.wait_for_subscribers();
        for version in versions.iter().rev().filter(|KeyVersion(shard, ..)| !replicator.holds(shard)) {
            self.ring.lock().push(version.clone());
        }
    }

    /// Waits until this node's local reads show a peer's commits.
    pub(super) async fn shown(&self, versions: &[KeyVersion], store: &Store, replicator: &dyn Replicator) {
        // Wait only for shards that this node holds. The first read of any other shard fetches it from a majority.
        for version in versions.iter().filter(|KeyVersion(shard, ..)| replicator.holds(shard)) {
            loop {
                let committed = self.committed.notified();
                if version.is_shown_by(store).await {
                    break;
                }
                committed.await;
            }
            tokio::task::coop::consume_budget().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::update::Op;

    const NOW: i64 = 1_700_000_000_000_000_000;

    fn commit(recent: &RecentCommits, org: &str, key: &str, time: i64) {
        let (shard, key, upd) = (ShardId::parse(org, "n").unwrap(), Key::parse(key).unwrap(), Ballot(time));
        recent.on_commit(&Frame { shard, seq: 0, key, op: Op::Del, upd, ballot: upd });
    }

    #[test]
    fn each_recent_commit_of_the_org_is_listed_once() {
        let (recent, acme, mut listed) = (RecentCommits::default(), Org::parse("acme").unwrap(), 0);
        let mut list = || -> Vec<_> {
            recent.list(&acme, &mut listed, NOW).iter().map(|KeyVersion(_, key, _)| key.as_str().to_owned()).collect()
        };
        // "a" is a minute old, which is within `AGE_MAX`. "old" is beyond it, and "b" is another org's.
        let slow = NOW - nanos(Duration::from_secs(60));
        for (org, key, time) in [("acme", "old", 1), ("acme", "a", slow), ("other", "b", NOW), ("acme", "c", NOW)] {
            commit(&recent, org, key, time);
        }
        assert_eq!(list(), ["c", "a"]);
        assert!(list().is_empty());
        // After many commits with 200-byte keys, the list is cut to its size limit, begins with the newest, and the ring stays bounded.
        (0..3 * REMEMBERED_MAX).for_each(|n| commit(&recent, "acme", &format!("{n:0200}"), NOW));
        let newest = list();
        assert!(newest.len() * 200 < LISTED_BYTES_MAX && newest[0].parse() == Ok(3 * REMEMBERED_MAX - 1));
        assert_eq!(recent.ring.lock().versions.len(), REMEMBERED_MAX);
        // An org's last commit is still listed, once, after another org's commits have pushed it out of the ring.
        commit(&recent, "acme", "price", NOW);
        (0..2 * REMEMBERED_MAX).for_each(|_| commit(&recent, "other", "k", NOW));
        assert_eq!((list(), list().len()), (vec!["price".to_owned()], 0), "whatever other orgs commit");
    }
}
