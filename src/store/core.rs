//! The shards of a store: what is known of each, and which are open. It opens and closes them, and hands them their frames.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use metrics::Gauge;
use parking_lot::{Mutex, RwLock};

use super::cache::RowCache;
use super::config::StoreConfig;
use super::error::Error;
use super::replicator::{Frame, Op, Rejection};
use super::room::Room;
use super::rows::Stored;
use super::shard::{Inner, Keeper, Shard};
use super::shared::Shared;
use super::state::ShardState;
use super::writer::{Fault, Log};
use crate::clock::Clock;
use crate::telemetry;
use crate::types::{Ballot, Key, KeyMap, ShardId};

/// Above so many, shards that are closed are forgotten though they were used lately.
const CLOSED_SHARDS_KNOWN_MAX: usize = 32_768;
/// How often who opens a shard has another applied and closed to get its place: somebody else may be quicker.
const TRIES_FOR_A_PLACE_MAX: usize = 32;
/// How many logs of closed shards are brought into their files by one look for idle ones.
const LOGS_BROUGHT_IN_AT_ONCE: usize = 32;

#[derive(Debug)]
pub(super) struct Core {
    /// For its shards, which must not keep it alive.
    itself: Weak<Self>,
    pub(super) shared: Arc<Shared>,
    cache: Arc<RowCache>,
    states: RwLock<KeyMap<ShardId, Arc<ShardState>>>,
    pub(super) open: RwLock<KeyMap<ShardId, Arc<Shard>>>,
    /// Those, and places taken for some that are being opened.
    open_count: AtomicUsize,
    open_gauge: Gauge,
    /// Held while closed files are made durable.
    pub(super) syncing: Mutex<()>,
}

/// For whom a shard is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Opener {
    Client,
    Applier,
}

impl Keeper for Core {
    fn close(&self, shard: &Arc<Inner>) -> Result<(), Error> {
        self.close_shard(&shard.state, |open| Arc::ptr_eq(&open.inner, shard)).map(drop)
    }
}

impl Core {
    pub(super) fn new(config: StoreConfig, clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new_cyclic(|itself| Self {
            itself: itself.clone(),
            cache: Arc::new(RowCache::new(
                config.cache_bytes_max,
                config.key_bytes_max.saturating_add(config.value_bytes_max),
            )),
            shared: Arc::new(Shared::new(config, clock)),
            states: RwLock::default(),
            open: RwLock::default(),
            open_count: AtomicUsize::new(0),
            open_gauge: metrics::gauge!(telemetry::OPEN_SHARDS),
            syncing: Mutex::default(),
        })
    }

    pub(super) fn open_shard_count(&self) -> usize {
        self.open_count.load(Ordering::Acquire)
    }

    /// Every shard known in memory.
    pub(super) fn states(&self) -> Vec<Arc<ShardState>> {
        self.states.read().values().cloned().collect()
    }

    /// What `look` finds at one of them, if at any. It must not wait.
    pub(super) fn first<T>(&self, look: impl Fn(&ShardState) -> Option<T>) -> Option<T> {
        self.states.read().values().find_map(|state| look(state))
    }

    pub(super) fn known(&self, id: &ShardId) -> Option<Arc<ShardState>> {
        self.states.read().get(id).cloned()
    }

    pub(super) fn state(&self, id: &ShardId) -> Arc<ShardState> {
        if let Some(state) = self.known(id) {
            return state;
        }
        let mut states = self.states.write();
        let state = states.entry(id.clone());
        Arc::clone(state.or_insert_with(|| {
            let has_file = self.has_file(id);
            Arc::new(ShardState::new(id.clone(), Arc::clone(&self.shared.backlog), Arc::clone(&self.cache), has_file))
        }))
    }

    /// Whether anything is stored for this shard: a file, or frames on their way into one.
    pub(super) fn exists(&self, id: &ShardId) -> bool {
        // What cannot be told counts as there: opening it then says what is wrong, where "absent" would be a lie.
        self.is_open(id) || self.known(id).is_some_and(|state| state.is_owed()) || self.has_file(id)
    }

    /// Or ought to have one.
    pub(super) fn has_file(&self, id: &ShardId) -> bool {
        self.shared.roster.has(id) || !matches!(self.shared.config.disk.kind(&self.shared.shard_path(id)), Ok(None))
    }

    /// The shards that are open, and those with frames on their way into a file.
    pub(super) fn in_memory(&self) -> Vec<ShardId> {
        let mut ids: Vec<_> = self.open.read().keys().cloned().collect();
        ids.extend(self.states().iter().filter(|state| state.is_owed()).map(|state| state.id.clone()));
        ids
    }

    /// Takes in frames that were committed together, all of one shard. Opens no file.
    pub(super) fn on_commit(&self, frames: &[Frame]) {
        let Some(first) = frames.first() else { return };
        let state = self.state(&first.shard);
        self.shared.commit(&state, frames, |key| self.committed(&state, key).ok());
    }

    /// Shows clients a mutation that this node accepted on its own.
    pub(super) fn show(&self, shard: &ShardId, key: &Key, op: &Op, upd: Ballot) {
        let state = self.state(shard);
        state.overlay.show(key, op.clone(), upd, || self.shared.feed.push_own(shard, key, op, upd));
    }

    /// Shows it no more, though nothing that was committed here took its place.
    pub(super) fn hide(&self, shard: &ShardId, key: &Key, upd: Ballot) {
        if let Some(state) = self.known(shard) {
            state.overlay.hide(key, upd, || self.shared.feed.lose_track(shard, key));
        }
    }

    /// All that this node knows of a key, where that takes no file to be opened.
    pub(super) fn known_of(&self, id: &ShardId, key: &Key) -> Result<Option<Stored>, Error> {
        if self.shared.is_closed() {
            return Ok(None);
        }
        let Some(state) = self.known(id) else {
            // What cannot be told counts as there: opening it then says what is wrong.
            return Ok((!self.has_file(id)).then(Stored::default));
        };
        state.poisoned()?;
        state.touch(self.shared.clock.now().monotonic);
        match self.committed(&state, key) {
            // Closed, maybe under our hands.
            Err(Error::Closed) => Ok(None),
            known => known.map(Some),
        }
    }

    /// What was committed of a key: [`Error::Closed`] where only a closed file knows.
    fn committed(&self, state: &ShardState, key: &Key) -> Result<Stored, Error> {
        match state.recall(key) {
            Some(known) => Ok(known),
            None => self.opened(&state.id).ok_or(Error::Closed)?.known(key),
        }
    }

    /// The shard if it is open. To look at it is no use of it.
    pub(super) fn opened(&self, id: &ShardId) -> Option<Arc<Shard>> {
        self.open.read().get(id).cloned()
    }

    pub(super) fn is_open(&self, id: &ShardId) -> bool {
        self.open.read().contains_key(id)
    }

    /// The shard if it is open, for who uses it.
    pub(super) fn cached(&self, id: &ShardId) -> Option<Arc<Shard>> {
        let shard = self.opened(id)?;
        shard.inner.state.touch(self.shared.clock.now().monotonic);
        Some(shard)
    }

    /// The open shard, opened first if need be. Blocking.
    pub(super) fn open(&self, id: &ShardId, opener: Opener) -> Result<Arc<Shard>, Error> {
        for _ in 0..TRIES_FOR_A_PLACE_MAX {
            if let Some(shard) = self.try_open(id, opener)? {
                return Ok(shard);
            }
            if !self.apply_least_used() {
                break;
            }
        }
        let max = self.shared.config.open_shards_max;
        Err(Rejection::Busy(format!("all {max} shards that may be open are in use; try again")).into())
    }

    /// The same; none where no more shards may be open and none of them can be closed.
    fn try_open(&self, id: &ShardId, opener: Opener) -> Result<Option<Arc<Shard>>, Error> {
        if opener == Opener::Client {
            self.shared.check_open()?;
        }
        if let Some(shard) = self.cached(id) {
            return Ok(Some(shard));
        }
        let state = self.state(id);
        state.touch(self.shared.clock.now().monotonic);
        let changing = state.changing.lock();
        if let Some(shard) = self.cached(id) {
            return Ok(Some(shard));
        }
        state.poisoned()?;
        if !self.reserve(opener) {
            return Ok(None);
        }
        let shard = Shard::open(&self.shared, &state, self.itself.clone()).map(Arc::new).map_err(|error| {
            self.release();
            match Fault::of(&*self.shared.config.disk, &error) {
                Fault::Full if opener == Opener::Client => {
                    self.shared.budget.on_no_room(true);
                    Rejection::DiskFull(error.to_string()).into()
                }
                // Or reads would fail until a round comes across it.
                Fault::Fatal if self.shared.roster.has(id) => {
                    state.poison(&error);
                    error
                }
                _ => error,
            }
        })?;
        self.open.write().insert(id.clone(), Arc::clone(&shard));
        drop(changing);
        if opener == Opener::Client && self.shared.is_closed() {
            // The manager closed meanwhile and may not have seen this one.
            self.close_shard(&state, |_| true)?;
            return Err(Error::Closed);
        }
        Ok(Some(shard))
    }

    /// Takes one of the places for open shards, closing the least recently used that nobody holds if there is none. False if
    /// none can be had.
    fn reserve(&self, opener: Opener) -> bool {
        let max = self.shared.config.open_shards_max;
        self.try_reserve(max)
            || self.close_least_used(|| self.try_reserve(max))
            || opener == Opener::Applier && self.try_reserve(usize::MAX)
    }

    /// Waits until the frames of a shard that nobody holds are in its file, so that it can be closed: frames gather before they
    /// are applied. The least recently used first; false if there is none. The caller holds no lock, as appliers need them.
    fn apply_least_used(&self) -> bool {
        let is_held = |id| self.open.read().get(id).is_none_or(|shard| Arc::strong_count(shard) > 1);
        // Not held while waiting, or nobody could close it then.
        let apply_inline = |id: &ShardId| self.opened(id).map_or(Ok(()), |shard| shard.inner.apply_inline());
        let apply = |state: &ShardState| apply_inline(&state.id).and_then(|()| state.flush()).is_ok();
        self.open_by_last_use().iter().any(|state| !is_held(&state.id) && apply(state))
    }

    /// The shards that are open, the least recently used first.
    fn open_by_last_use(&self) -> Vec<Arc<ShardState>> {
        let mut states: Vec<_> = self.open.read().values().map(|shard| Arc::clone(&shard.inner.state)).collect();
        // Those of the same moment in an order that is the same each time, as a simulated world has to be.
        states.sort_by_cached_key(|state| (state.last_used(), state.id.clone()));
        states
    }

    /// Closes shards that nobody holds, the least recently used first, until `is_enough`. False if it never was.
    fn close_least_used(&self, is_enough: impl Fn() -> bool) -> bool {
        self.open_by_last_use().iter().any(|state| {
            // Never wait here: this thread may hold another shard's lock.
            if let Some(_changing) = state.changing.try_lock() {
                self.close_if_idle(state, true);
            }
            is_enough()
        })
    }

    fn try_reserve(&self, max: usize) -> bool {
        let one_more = |open: usize| (open < max).then_some(open + 1);
        let reserved = self.open_count.fetch_update(Ordering::AcqRel, Ordering::Acquire, one_more);
        self.show_open();
        reserved.is_ok()
    }

    pub(super) fn release(&self) {
        self.open_count.fetch_sub(1, Ordering::AcqRel);
        self.show_open();
    }

    fn show_open(&self) {
        self.open_gauge.set(u32::try_from(self.open_shard_count()).unwrap_or(u32::MAX));
    }

    /// Closes a shard that nobody holds and nothing waits for. The caller holds its `changing` lock.
    pub(super) fn close_if_idle(&self, state: &ShardState, may_leave_log: bool) {
        let is_idle = |shard: &Arc<Shard>| Arc::strong_count(shard) == 1 && state.overlay.is_empty();
        if let Err(error) = self.close_locked(state, may_leave_log, is_idle) {
            tracing::error!(shard = %state.id, %error, "closing an idle shard failed");
        }
    }

    /// Syncs and closes the open shard if `may` still says so once nobody else can get hold of it. True if closed.
    pub(super) fn close_shard(&self, state: &ShardState, may: impl Fn(&Arc<Shard>) -> bool) -> Result<bool, Error> {
        let _changing = state.changing.lock();
        self.close_locked(state, false, may)
    }

    /// The same for who holds that lock; not synced where it `may_leave_log`.
    pub(super) fn close_locked(
        &self,
        state: &ShardState,
        may_leave_log: bool,
        may: impl Fn(&Arc<Shard>) -> bool,
    ) -> Result<bool, Error> {
        let mut open = self.open.write();
        let shard = open.get(&state.id).is_some_and(may).then(|| open.remove(&state.id)).flatten();
        drop(open);
        let Some(shard) = shard else { return Ok(false) };
        let shut = shard.shut(may_leave_log);
        self.release();
        shut.map(|()| true)
    }

    /// Closes what was not used for `idle_evict_after`, and forgets what is not worth remembering.
    pub(super) fn evict_idle(&self) {
        self.shared.feed.expire();
        let now = self.shared.clock.now().monotonic;
        let is_unused =
            |state: &ShardState| now.saturating_sub(state.last_used()) >= self.shared.config.idle_evict_after;
        let states = self.states();
        // The cluster's configuration is looked at all the time.
        if states.iter().all(|state| state.id.is_system() || is_unused(state)) {
            self.cache.clear();
        }
        let mut logs_left = LOGS_BROUGHT_IN_AT_ONCE;
        for state in &states {
            if is_unused(state) {
                let _changing = state.changing.lock();
                if self.is_open(&state.id) {
                    self.close_if_idle(state, false);
                }
                if logs_left > 0 && !self.is_open(&state.id) && *state.log.lock() != Log::None {
                    logs_left -= 1;
                    self.bring_in_left_log(state);
                }
            }
        }
        let are_many = states.len() > CLOSED_SHARDS_KNOWN_MAX;
        drop(states);
        if self.open_shard_count() > self.shared.config.open_shards_max {
            // The applier went beyond it while all were in use.
            self.close_least_used(|| self.open_shard_count() <= self.shared.config.open_shards_max);
        }
        // What is known of a closed shard saves a look into its file.
        let is_worth_it = |state: &ShardState| {
            let has_room =
                self.shared.budget.room() != Room::Plenty && state.reusable_bytes.load(Ordering::Relaxed) > 0;
            !state.is_idle() || !(are_many || (is_unused(state) && !has_room))
        };
        self.states.write().retain(|_, state| Arc::strong_count(state) > 1 || is_worth_it(state));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::ManualClock;
    use crate::store::rows::StoredRow;
    use crate::types::Value;

    /// A node kept the rows of a burst for ever, as its own background work reads the cluster's configuration.
    #[test]
    fn rows_that_nobody_used_for_long_leave_memory() {
        let dir = tempfile::tempdir().unwrap();
        let clock = ManualClock::new(0);
        let core = Core::new(StoreConfig::at(dir.path()), clock.clone());
        let (edition, key) = (core.cache.new_edition(), Key::parse("k").unwrap());
        let [used, system] = [ShardId::parse("acme", "a").unwrap(), ShardId::system()].map(|id| core.state(&id));
        used.touch(clock.now().monotonic);
        let op = Op::Put(Value::from(vec![0; 1 << 20]));
        core.cache.insert(edition, &key, Some(StoredRow { ballot: Ballot(1), upd: Ballot(1), op }));
        for is_kept in [true, false] {
            system.touch(clock.now().monotonic);
            core.evict_idle();
            assert_eq!(core.cache.get(edition, &key).is_some(), is_kept);
            clock.advance(core.shared.config.idle_evict_after);
        }
    }
}
