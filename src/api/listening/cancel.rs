//! A cheap way to wait for a rare cancellation in a task that is woken very often.
//!
//! A `CancellationToken` takes two locks whenever it is polled, and all connections share one. So it is polled only after it has
//! woken its task.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::future::{Either, select};
use futures_util::task::AtomicWaker;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// Ready once its token is cancelled.
pub(in crate::api) struct Cancellation {
    wait: Pin<Box<WaitForCancellationFutureOwned>>,
    relay: Arc<Relay>,
}

/// Passes a wake-up on to the task, and remembers it.
struct Relay {
    /// The token has to be polled: it never was, or it has woken the task since.
    is_due: AtomicBool,
    task: AtomicWaker,
}

impl Wake for Relay {
    fn wake(self: Arc<Self>) {
        self.is_due.store(true, Ordering::SeqCst);
        self.task.wake();
    }
}

impl Cancellation {
    pub(in crate::api) fn new(token: CancellationToken) -> Self {
        let relay = Arc::new(Relay { is_due: AtomicBool::new(true), task: AtomicWaker::new() });
        Self { wait: Box::pin(token.cancelled_owned()), relay }
    }

    /// The output of `work`, or `None` if the token is cancelled first.
    pub(in crate::api) async fn unless_cancelled<T>(self, work: Pin<&mut impl Future<Output = T>>) -> Option<T> {
        match select(self, work).await {
            Either::Left(_) => None,
            Either::Right((done, _)) => Some(done),
        }
    }
}

impl Future for Cancellation {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let Self { wait, relay } = self.get_mut();
        relay.task.register(context.waker());
        if !relay.is_due.load(Ordering::SeqCst) {
            return Poll::Pending;
        }
        relay.is_due.store(false, Ordering::SeqCst);
        // Poll with the relay as the waker, so that a cancellation sets `is_due`. Once cancelled it stays set, so later polls are ready
        // too.
        let polled = wait.as_mut().poll(&mut Context::from_waker(&Waker::from(Arc::clone(relay))));
        relay.is_due.fetch_or(polled.is_ready(), Ordering::SeqCst);
        polled
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn it_wakes_the_task_that_polled_last_and_stays_ready() {
        let token = CancellationToken::new();
        let mut cancellation = Cancellation::new(token.clone());
        // Poll once with another waker. The spawned task must still be woken, and its second wait must end at once.
        assert_eq!((&mut cancellation).now_or_never(), None);
        let waiting = tokio::spawn(async move {
            (&mut cancellation).await;
            cancellation.unless_cancelled(pin!(ready(()))).await
        });
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        token.cancel();
        assert_eq!(waiting.await.unwrap(), None);
    }
}
