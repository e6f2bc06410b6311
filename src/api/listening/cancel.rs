//! A cheap way to wait for a rare cancellation in a task that is woken very often.
//!
//! A `CancellationToken` takes two locks whenever it is polled, and all connections share one. So it is polled again only after
//! it has woken its task, or for another task.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::future::{Either, select};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// Ready once its token is cancelled.
pub(in crate::api) struct Cancellation {
    wait: Pin<Box<WaitForCancellationFutureOwned>>,
    /// The waker of the token's last poll, if that was pending.
    relay: Option<Arc<Relay>>,
}

/// Passes a wake-up on to the task, and remembers it.
struct Relay {
    has_woken: AtomicBool,
    task: Waker,
}

impl Wake for Relay {
    fn wake(self: Arc<Self>) {
        self.has_woken.store(true, Ordering::SeqCst);
        self.task.wake_by_ref();
    }
}

impl Cancellation {
    pub(in crate::api) fn new(token: CancellationToken) -> Self {
        Self { wait: Box::pin(token.cancelled_owned()), relay: None }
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

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let will_wake =
            |relay: &Relay| !relay.has_woken.load(Ordering::SeqCst) && relay.task.will_wake(context.waker());
        if self.relay.as_deref().is_some_and(will_wake) {
            return Poll::Pending;
        }
        let relay = Arc::new(Relay { has_woken: AtomicBool::new(false), task: context.waker().clone() });
        let polled = self.wait.as_mut().poll(&mut Context::from_waker(&Waker::from(Arc::clone(&relay))));
        self.relay = polled.is_pending().then_some(relay);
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
