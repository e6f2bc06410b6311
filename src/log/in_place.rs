//! Long work on a task. A node may have only one thread for all its tasks, and a voter whose heartbeats wait for that work causes an election.

use std::future::poll_fn;
use std::pin::Pin;

use tokio::runtime::{Handle, RuntimeFlavor};

/// The work on a command, message or entry of this size is long.
pub(crate) const LONG_BYTES: usize = 256 * 1024;

/// Otherwise no other thread can serve the tasks, as in a simulation.
#[must_use]
pub fn is_multi_threaded() -> bool {
    Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread)
}

/// Runs long work that borrows from its task. On a multi-threaded runtime, another thread serves the other tasks meanwhile.
pub fn in_place<T>(work: impl FnOnce() -> T) -> T {
    if is_multi_threaded() { tokio::task::block_in_place(work) } else { work() }
}

/// [`in_place`] for work whose duration is proportional to the size of a command or message, if that has many `bytes`.
pub fn in_place_if_long<T>(bytes: usize, work: impl FnOnce() -> T) -> T {
    if bytes >= LONG_BYTES { in_place(work) } else { work() }
}

/// Awaits a future that may compute for long between two of its waits, with each poll [`in_place`] if it `is_long`.
pub fn polled_in_place_if<F: Future>(is_long: bool, mut work: Pin<&mut F>) -> impl Future<Output = F::Output> {
    poll_fn(move |context| if is_long { in_place(|| work.as_mut().poll(context)) } else { work.as_mut().poll(context) })
}
