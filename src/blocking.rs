//! Runs work that blocks on a disk. It gets threads of its own, so that it holds up no other task.
//!
//! A simulation has a single thread and virtual time. There the same work runs inline, in an order that the seed
//! decides, and the simulated disk's delay passes afterwards: see [`run_inline`].

use std::any::Any;
use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::io;
use std::task::{Poll, ready};
use std::time::Duration;

use futures_util::FutureExt as _;
use outrigger_log::in_place::is_multi_threaded;
pub(crate) use outrigger_log::in_place::{in_place, in_place_if_long, polled_in_place_if};
use tokio::task::{JoinError, JoinHandle};

thread_local! {
    static IS_INLINE: Cell<bool> = const { Cell::new(false) };
    // The delay that simulated disks have asked for during the current work.
    static SIMULATED_DELAY: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// From now on, blocking work that is started from this thread runs on this thread. For simulations only. No code may then block to wait
/// for such work, because there is no other thread to do it.
pub fn run_inline() {
    IS_INLINE.set(true);
}

/// Whether [`run_inline`] was called on this thread.
#[must_use]
pub fn is_inline() -> bool {
    IS_INLINE.get()
}

/// Called by a simulated disk to say that its last operation completes only this long from now.
pub fn add_simulated_delay(time: Duration) {
    SIMULATED_DELAY.set(SIMULATED_DELAY.get().max(time));
}

/// Runs some work on this thread, and also returns the delay that simulated disks ask for it.
pub fn with_simulated_delay<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let before = SIMULATED_DELAY.replace(Duration::ZERO);
    let done = work();
    let owed = SIMULATED_DELAY.get();
    // Calls may nest. Leave the longer of the two delays for the enclosing call.
    add_simulated_delay(before);
    (done, owed)
}

/// Starts some work on a thread that may block. It runs whether or not its caller waits for it.
pub fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    if is_inline() { tokio::spawn(run_then_delay(work)) } else { tokio::task::spawn_blocking(work) }
}

/// [`spawn`] with the types erased. Tokio's task code is compiled for each type of work, which would be a tenth of this library.
pub(crate) fn run<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> + Unpin {
    let erased: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send> = Box::new(|| Box::new(work()));
    result_of(spawn(erased))
}

fn result_of<T: 'static>(
    mut task: JoinHandle<Box<dyn Any + Send>>,
) -> impl Future<Output = Result<T, JoinError>> + Unpin {
    poll_fn(move |context| {
        let Ok(result) = ready!(task.poll_unpin(context))?.downcast() else { unreachable!("the work returns a T") };
        Poll::Ready(Ok(*result))
    })
}

/// A value whose drop may block, and so leaves the workers. The last close of an unlinked file frees its pages and blocks, which takes
/// seconds for some gigabytes.
#[derive(Debug)]
pub(crate) struct BlockingDrop<T: Send + 'static>(Option<T>);

impl<T: Send + 'static> BlockingDrop<T> {
    pub(crate) fn new(value: T) -> Self {
        Self(Some(value))
    }
}

impl<T: Send + 'static> std::ops::Deref for BlockingDrop<T> {
    type Target = T;

    fn deref(&self) -> &T {
        let Some(value) = &self.0 else { unreachable!("only the drop takes the value") };
        value
    }
}

impl<T: Send + 'static> Drop for BlockingDrop<T> {
    fn drop(&mut self) {
        // Not by `in_place`, which panics in an embedding program's `LocalSet`.
        if is_multi_threaded() {
            let value = self.0.take();
            drop(run(move || drop(value)));
        }
    }
}

/// Runs blocking work on this thread, as a [`Worker`] may, and then sleeps for the delay that simulated disks asked for, if any.
pub async fn run_then_delay<T>(work: impl FnOnce() -> T) -> T {
    let (done, owed) = with_simulated_delay(work);
    if !owed.is_zero() {
        tokio::time::sleep(owed).await;
    }
    done
}

/// Long-running work on a thread of its own: a future that may block. Its owner must make it end, because dropping this waits for it.
#[derive(Debug)]
pub struct Worker(Option<std::thread::JoinHandle<()>>);

impl Worker {
    pub fn start(name: &str, work: impl Future<Output = ()> + Send + 'static) -> io::Result<Self> {
        if is_inline() {
            tokio::spawn(work);
            return Ok(Self(None));
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        let thread = std::thread::Builder::new().name(name.to_owned());
        Ok(Self(Some(thread.spawn(move || runtime.block_on(work))?)))
    }

    /// Lets the work end by itself.
    pub(crate) fn detach(mut self) {
        self.0 = None;
    }
}

impl Drop for Worker {
    /// Waits for the thread to end.
    fn drop(&mut self) {
        if let Some(thread) = self.0.take() {
            // A panic in the thread was reported by its hook; there is nothing to add here.
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct WaitsForAnotherTask(tokio::sync::mpsc::UnboundedSender<()>);

    impl Drop for WaitsForAnotherTask {
        fn drop(&mut self) {
            let (done, is_done) = std::sync::mpsc::channel();
            tokio::spawn(async move { done.send(()) });
            is_done.recv_timeout(Duration::from_secs(60)).unwrap();
            self.0.send(()).unwrap();
        }
    }

    /// Regression: at the end of a backup of 5 GiB, a node was silent for so long that its peers disconnected.
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_during_a_blocking_drop() {
        let (dropped, mut drops) = tokio::sync::mpsc::unbounded_channel();
        let [a, b, c] = [dropped.clone(), dropped.clone(), dropped].map(WaitsForAnotherTask).map(BlockingDrop::new);
        tokio::spawn(async { drop(a) }).await.unwrap();
        run(|| drop(b)).await.unwrap();
        tokio::task::LocalSet::new().run_until(async { drop(c) }).await;
        for _ in 0..3 {
            assert_eq!(drops.recv().await, Some(()));
        }
        std::thread::spawn(|| drop(BlockingDrop::new(()))).join().unwrap();
    }
}
