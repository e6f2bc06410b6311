//! The global allocator: jemalloc. A write makes some fifty allocations on the nodes that vote for it, and costs about a tenth
//! less processor time than with glibc's allocator. glibc also keeps nearly all the memory that a burst of writes took.
//!
//! SQLite uses jemalloc too, see [`install_in_sqlite`]. Other C code, such as zstd, stays with the system's allocator. One allocator for all would need
//! jemalloc under the name `malloc`, and then a process under libfaketime never starts: each library waits for the other.
//!
//! Under a memory limit, `keep_within` makes jemalloc return freed memory to the system sooner.

#![allow(unsafe_code, reason = "jemalloc and SQLite are told of each other in C")]

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::ffi::{CString, c_int, c_void};
use std::sync::OnceLock;
use std::thread::Thread;
use std::time::Duration;

use rusqlite::ffi::{SQLITE_CONFIG_MALLOC, SQLITE_CONFIG_MEMSTATUS, SQLITE_OK, sqlite3_config, sqlite3_mem_methods};
use tikv_jemallocator::Jemalloc;

#[global_allocator]
static ALLOCATOR: CountingJemalloc = CountingJemalloc;
/// The thread of [`keep_within`].
static WATCHER: OnceLock<Thread> = OnceLock::new();
/// A thread wakes the watcher whenever it has allocated this much.
const WAKE_EVERY_BYTES: usize = 1 << 20;

struct CountingJemalloc;

// Safety: every call goes to jemalloc unchanged, and `count` neither allocates nor panics.
unsafe impl GlobalAlloc for CountingJemalloc {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size());
        unsafe { Jemalloc.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(layout.size());
        unsafe { Jemalloc.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, piece: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count(size);
        unsafe { Jemalloc.realloc(piece, layout, size) }
    }

    unsafe fn dealloc(&self, piece: *mut u8, layout: Layout) {
        unsafe { Jemalloc.dealloc(piece, layout) }
    }
}

#[inline]
fn count(bytes: usize) {
    thread_local!(static ALLOCATED: Cell<usize> = const { Cell::new(0) });
    ALLOCATED.with(|allocated| {
        let total = allocated.get().wrapping_add(bytes);
        allocated.set(total % WAKE_EVERY_BYTES);
        if total >= WAKE_EVERY_BYTES
            && let Some(watcher) = WATCHER.get()
        {
            watcher.unpark();
        }
    });
}

/// The options that jemalloc reads at start-up, before `main`. The environment's `_RJEM_MALLOC_CONF` overrides them. There are few arenas,
/// so that other threads reuse freed memory. Memory that was free for a second goes back to the system, even while the process is idle.
// Safety: jemalloc looks for it by this name, which nothing else has.
#[unsafe(export_name = "_rjem_malloc_conf")]
static OPTIONS: &[u8; 95] =
    b"narenas:4,dirty_decay_ms:1000,muzzy_decay_ms:0,background_thread:true,max_background_threads:1\0";

/// How long jemalloc keeps freed memory before it returns it to the system: `dirty_decay_ms` in [`OPTIONS`].
const DECAY: Duration = Duration::from_secs(1);
/// The arenas of [`OPTIONS`], plus jemalloc's own for very large allocations.
const ARENAS: usize = 5;
/// About as fast as a process can touch new memory.
const GROWTH_BYTES_PER_SECOND_MAX: f64 = 2e9;
const CHECK_EVERY_MIN: Duration = Duration::from_millis(5);

/// From now on, freed memory goes back to the system at once while the process holds more than half of `limit`. In a burst of large
/// commands, the memory freed within the last second can equal the memory in use.
pub(crate) fn keep_within(limit: u64) {
    let watch = move || {
        WATCHER.get_or_init(std::thread::current);
        let mut is_eager = false;
        loop {
            // Reading `/proc` fails while the process has too many open files. The setting then stays as it is.
            let (is_near, next_check_in) = anonymous_bytes().map_or((is_eager, DECAY), |held| pressure(held, limit));
            if std::mem::replace(&mut is_eager, is_near) != is_near {
                set_decay(if is_near { Duration::ZERO } else { DECAY });
            }
            std::thread::sleep(next_check_in);
            // An idle process does not grow. The timeout is for what C code allocates, which is not counted.
            std::thread::park_timeout(DECAY.saturating_sub(next_check_in));
        }
    };
    if let Err(error) = std::thread::Builder::new().name("allocator".to_owned()).spawn(watch) {
        tracing::warn!(%error, "freed memory goes back to the system only after a second");
    }
}

/// Whether the process holds more than half of `limit`, and how long the next check can wait. Below half, that is the time which the
/// fastest growth would take to get there.
fn pressure(held: u64, limit: u64) -> (bool, Duration) {
    match (limit / 2).checked_sub(held) {
        Some(left) => (false, Duration::from_secs_f64(left as f64 / GROWTH_BYTES_PER_SECOND_MAX).max(CHECK_EVERY_MIN)),
        None => (true, DECAY),
    }
}

/// The process's anonymous resident memory. `None` on a system that does not report it.
fn anonymous_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let kib = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?.split_whitespace().next()?;
    Some(kib.parse::<u64>().ok()? * 1024)
}

/// Sets how long freed memory is kept, as the default and for each arena. Returns how many of these settings jemalloc accepted.
/// It refuses that of an arena that is not in use yet, which later gets the default.
fn set_decay(decay: Duration) -> usize {
    let mut millis = isize::try_from(decay.as_millis()).unwrap_or(isize::MAX);
    let (value, size, none) = ((&raw mut millis).cast(), std::mem::size_of::<isize>(), std::ptr::null_mut());
    let owners = std::iter::once("arenas".to_owned()).chain((0..ARENAS).map(|arena| format!("arena.{arena}")));
    let names = owners.filter_map(|owner| CString::new(format!("{owner}.dirty_decay_ms")).ok());
    // Safety: these settings are of the type `ssize_t`, and the old value is not asked for.
    names
        .filter(|name| unsafe { tikv_jemalloc_sys::mallctl(name.as_ptr(), none, none.cast(), value, size) } == 0)
        .count()
}

/// Makes SQLite allocate from jemalloc. Call this before any other use of SQLite. It also turns off SQLite's memory statistics,
/// which would make all threads wait for each other. A transaction over a large file allocates and frees thousands of pages,
/// which takes a quarter of its time with glibc's allocator.
pub(crate) fn install_in_sqlite() {
    let methods = sqlite3_mem_methods {
        xMalloc: Some(sqlite_malloc),
        xFree: Some(tikv_jemalloc_sys::free),
        xRealloc: Some(resize),
        xSize: Some(size_of),
        xRoundup: Some(round_up),
        xInit: Some(start),
        xShutdown: None,
        pAppData: std::ptr::null_mut(),
    };
    // Safety: the arguments are of the types that these two options take, and SQLite copies what the pointer leads to.
    let answers = unsafe {
        [sqlite3_config(SQLITE_CONFIG_MALLOC, &raw const methods), sqlite3_config(SQLITE_CONFIG_MEMSTATUS, 0 as c_int)]
    };
    debug_assert_eq!(answers, [SQLITE_OK; 2], "SQLite was used before");
}

fn bytes(size: c_int) -> usize {
    usize::try_from(size).unwrap_or(0)
}

extern "C" fn sqlite_malloc(size: c_int) -> *mut c_void {
    // Safety: this call has no preconditions.
    unsafe { tikv_jemalloc_sys::malloc(bytes(size)) }
}

unsafe extern "C" fn resize(piece: *mut c_void, size: c_int) -> *mut c_void {
    // Safety: SQLite hands back what it got from `sqlite_malloc` or from here, and has not freed.
    unsafe { tikv_jemalloc_sys::realloc(piece, bytes(size)) }
}

unsafe extern "C" fn size_of(piece: *mut c_void) -> c_int {
    // Safety: as above.
    c_int::try_from(unsafe { tikv_jemalloc_sys::malloc_usable_size(piece) }).unwrap_or(c_int::MAX)
}

extern "C" fn round_up(size: c_int) -> c_int {
    // Safety: the size is never 0 here.
    c_int::try_from(unsafe { tikv_jemalloc_sys::nallocx(bytes(size).max(1), 0) }).unwrap_or(c_int::MAX)
}

extern "C" fn start(_: *mut c_void) -> c_int {
    SQLITE_OK
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocations_wake_the_watcher() {
        let (woken, wakes) = std::sync::mpsc::channel();
        let watcher = std::thread::spawn(move || {
            std::thread::park();
            woken.send(()).unwrap();
        });
        WATCHER.set(watcher.thread().clone()).unwrap();
        (0..1024).for_each(|_| drop(std::hint::black_box(vec![1_u8; WAKE_EVERY_BYTES / 1024])));
        wakes.recv_timeout(Duration::from_secs(60)).unwrap();
    }

    #[test]
    fn memory_is_checked_more_often_as_the_limit_nears() {
        // The limit is 1 GiB, so it is near above 512 MiB. At 2 GB/s, the 500 MiB up to there take 262 ms, and 100 MiB take 52 ms.
        let at = |mib: u64| pressure(mib << 20, 1 << 30);
        assert_eq!([at(512), at(513)], [(false, CHECK_EVERY_MIN), (true, DECAY)]);
        assert_eq!((at(12).1.as_millis(), at(412).1.as_millis()), (262, 52));
        // jemalloc accepts the setting as the default, and for at least one arena.
        assert!(set_decay(DECAY) >= 2, "the default, and an arena");
    }
}
