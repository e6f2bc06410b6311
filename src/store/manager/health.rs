//! Whether the files keep up with their frames, and why not.
//!
//! A shard is *stalled* while its file takes no frames: another program has locked it, or this user may not open it.
//! That must cost no other shard. So such a shard gets only a part of the memory for frames, and the journal repeats its frames
//! in a new segment rather than keep all old ones.

use std::sync::atomic::Ordering;

use super::Store;
use crate::store::Error;
use crate::store::StoredRow;
use crate::store::directory::room::Room;
use crate::store::memory::overlay::Eyes;
use crate::store::shard::Shard;
use crate::store::sqlite::writer::FileFault;
use crate::types::{Key, ShardId};

impl Store {
    /// Keys with committed frames that wait for their shard files.
    #[must_use]
    pub fn apply_backlog(&self) -> u64 {
        self.context.backlog.frames.load(Ordering::Relaxed)
    }

    /// Whether so much waits that nothing more should be agreed on for now.
    #[must_use]
    pub fn is_overloaded(&self) -> bool {
        self.context.is_overloaded()
    }

    /// Whether values come faster than files take them, so that the store is on its way to being overloaded.
    pub(crate) fn is_falling_behind(&self) -> bool {
        self.context.backlog.bytes.load(Ordering::Relaxed) >= self.memory().overlay as u64 / 4
            && self.room() == Room::Plenty
    }

    /// What is wrong, such as a disk too full to apply; none when all is well. Says nothing of whose shard it is, which is in
    /// the log: it is shown at the admin port, and to other clients.
    #[must_use]
    pub fn trouble(&self) -> Option<String> {
        let poisoned = self.failure().map(|error| error.without_path());
        poisoned.or_else(|| self.first(|shard| shard.stuck().map(|stuck| stuck.why)))
    }

    /// Why committed frames find no room in their files, if so.
    #[must_use]
    pub fn full(&self) -> Option<String> {
        self.first(|shard| shard.stuck().filter(|stuck| stuck.is_full).map(|stuck| stuck.why))
    }

    /// The first error of a shard that was given up: a write or sync failed, or its file cannot be read. Nothing but
    /// a new start cures it, as what is on the disk is not known any more.
    #[must_use]
    pub fn failure(&self) -> Option<Error> {
        self.first(|shard| shard.poisoned().err())
    }

    /// True where nothing is broken and the same may succeed later: no room, too much at once, or another program's
    /// lock.
    #[must_use]
    pub fn is_passing(&self, error: &Error) -> bool {
        FileFault::of(&*self.context.config.disk, error) != FileFault::Fatal
    }

    pub(crate) fn stalled(&self) -> Vec<ShardId> {
        self.residents().iter().filter(|shard| shard.is_stalled()).map(|shard| shard.id().clone()).collect()
    }

    /// Whether the shard is stalled, and has no memory left for more frames.
    pub(crate) fn is_clogged(&self, id: &ShardId) -> bool {
        self.context.is_backlog_long() && self.resident(id).is_some_and(|shard| shard.is_stalled())
    }

    pub(crate) fn is_any_clogged(&self) -> bool {
        self.context.is_backlog_long() && !self.stalled().is_empty()
    }

    /// What was committed to a shard and is not in its file.
    pub(crate) fn unapplied(&self, id: &ShardId) -> Vec<(Key, StoredRow)> {
        let Some(shard) = self.resident(id) else { return Vec::new() };
        let frames = shard.state.overlay.excerpt(Eyes::Protocol, "", None, usize::MAX, || ()).frames;
        frames.into_iter().map(|(key, pending)| (key, pending.to_stored())).collect()
    }

    /// What `look` finds at any shard in memory. It must neither wait nor use a file.
    fn first<T>(&self, look: impl Fn(&Shard) -> Option<T>) -> Option<T> {
        self.shards.read().values().find_map(look)
    }
}
