//! Health checks: whether the shard files keep up with the committed frames, and if not, why.
//!
//! The *backlog* is all committed frames that wait in memory for their files. As it grows, the store is first *falling behind*, which slows
//! large writes, then *nearly overloaded*, which slows all, and then *overloaded*, which stops further writes.
//!
//! A single shard can be in trouble in two ways:
//!
//! - It is *poisoned* after a fatal error of its file.
//! - It is *stuck* while its file takes no frames for now. Either the disk is full, or the shard is *stalled*: another program has locked
//!   its file, or this user may not open it.
//!
//! A stalled shard must not hold up the others, so it gets only a part of the backlog's memory.

use std::sync::atomic::Ordering;

use super::Store;
use crate::store::StoredRow;
use crate::store::directory::disk_budget::FreeSpace;
use crate::store::shard::Shard;
use crate::store::sqlite::writer::FileFault;
use crate::store::{APPLY_BACKLOG_FRAMES_MAX, Error};
use crate::types::{Key, ShardId};

impl Store {
    /// Keys with committed frames that wait for their shard files.
    #[must_use]
    pub fn apply_backlog(&self) -> u64 {
        self.context.backlog.frames.load(Ordering::Relaxed)
    }

    /// Whether the backlog is so large that no more writes should be accepted for now.
    #[must_use]
    pub fn is_overloaded(&self) -> bool {
        self.context.is_overloaded()
    }

    /// Whether values come faster than files take them: the backlog is well beyond what is gathered, although the disk has space.
    pub(crate) fn is_falling_behind(&self) -> bool {
        let backlog = &self.context.backlog;
        backlog.bytes.load(Ordering::Relaxed) >= backlog.gathered_bytes_max() + self.memory().overlay as u64 / 8
            && self.free_space() == FreeSpace::Plenty
    }

    /// Whether the backlog has reached two thirds of a limit, although the disk has space.
    pub(crate) fn is_nearly_overloaded(&self) -> bool {
        let bytes = self.context.backlog.bytes.load(Ordering::Relaxed);
        (self.apply_backlog() >= APPLY_BACKLOG_FRAMES_MAX / 3 * 2 || bytes >= self.memory().overlay as u64 / 3 * 2)
            && self.free_space() == FreeSpace::Plenty
    }

    /// A description of what is wrong, such as a disk that is too full to apply frames, or `None` if all is well. It is shown
    /// at the admin port and to other clients, so it does not name the shard. The log does.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        let fatal_error = self.failure().map(|error| error.without_path());
        fatal_error.or_else(|| self.find_map_shards(|shard| shard.stuck_reason().map(|stuck| stuck.why)))
    }

    /// The reason, if a shard is stuck because the disk is full.
    #[must_use]
    pub fn disk_full_reason(&self) -> Option<String> {
        self.find_map_shards(|shard| shard.stuck_reason().filter(|stuck| stuck.is_disk_full).map(|stuck| stuck.why))
    }

    /// The first error of a poisoned shard: a write or sync failed, or its file cannot be read. The contents of the
    /// file are no longer known, so only a restart or a replacement file clears the error.
    #[must_use]
    pub fn failure(&self) -> Option<Error> {
        self.find_map_shards(|shard| shard.check_not_poisoned().err())
    }

    /// Whether the error is transient, so that a retry may succeed: a full disk, overload, or another program's lock.
    #[must_use]
    pub fn is_transient(&self, error: &Error) -> bool {
        FileFault::of(&*self.context.config.disk, error) != FileFault::Fatal
    }

    /// The stalled shards.
    pub(crate) fn stalled(&self) -> Vec<ShardId> {
        self.loaded_shards().iter().filter(|shard| shard.is_stalled()).map(|shard| shard.id().clone()).collect()
    }

    /// Whether the shard is stalled, and the backlog is so long that the remaining memory is reserved for other shards.
    pub(crate) fn is_over_backlog_share(&self, id: &ShardId) -> bool {
        self.context.is_backlog_long() && self.loaded_shard(id).is_some_and(|shard| shard.is_stalled())
    }

    pub(crate) fn is_any_over_backlog_share(&self) -> bool {
        self.context.is_backlog_long() && !self.stalled().is_empty()
    }

    /// What was committed to a shard and is not in its file.
    pub(crate) fn unapplied(&self, id: &ShardId) -> Vec<(Key, StoredRow)> {
        let Some(shard) = self.loaded_shard(id) else { return Vec::new() };
        let frames = shard.state.overlay.copy_all_committed().frames;
        frames.into_iter().map(|(key, pending)| (key, pending.to_stored())).collect()
    }

    /// The first result of `find` on the shards in memory. The closure must neither wait nor use a file.
    fn find_map_shards<T>(&self, find: impl Fn(&Shard) -> Option<T>) -> Option<T> {
        self.shards.read().values().find_map(find)
    }
}
