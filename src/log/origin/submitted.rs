//! A command on its way, as its client awaits it.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use tokio::sync::oneshot;

use super::{Failure, Shared};
use crate::pop::IsUnwanted;
use crate::request::Answer;

/// A queued command. Dropping it gives the command up, although it may still take effect.
pub struct Submitted {
    /// `None` once it is answered.
    pub(super) shared: Option<Arc<Shared>>,
    pub(super) number: u64,
    pub(super) timeout: Duration,
    pub(super) answer: oneshot::Receiver<Answer>,
    pub(super) is_unwanted: Option<IsUnwanted>,
}

impl Submitted {
    /// Rises with each command of the origin.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Waits for the command's timeout, which the leader may extend. If a leader may have got it by then, it waits for the outcome for the `overtime` too.
    pub async fn reply(self, overtime: Duration) -> Result<Bytes, Failure> {
        self.reply_unless(std::future::pending(), overtime).await
    }

    /// The same, but the command is given up if no leader has got it by the time that it is `unwanted`.
    pub async fn reply_unless(
        mut self,
        unwanted: impl Future<Output = ()>,
        overtime: Duration,
    ) -> Result<Bytes, Failure> {
        let (mut timed_out, mut unwanted) = (pin!(tokio::time::sleep(self.timeout)), pin!(unwanted.fuse()));
        let answer = loop {
            tokio::select! {
                biased;
                answer = self.answer() => break Ok(answer),
                () = &mut timed_out => match self.take_extension() {
                    Some(more) => timed_out.set(tokio::time::sleep(more)),
                    None => break Err(()),
                },
                () = &mut unwanted => if self.give_up_if_unsent() { return Err(Failure::NoLeader) },
            }
        };
        let answer = match answer {
            Ok(answer) => answer,
            Err(()) if self.give_up_if_unsent() => return Err(Failure::NoLeader),
            Err(()) => tokio::time::timeout(overtime, self.answer()).await.map_err(|_| Failure::Unknown)?,
        };
        self.outcome(answer)
    }

    /// Whether a pop is wanted is asked as late as can be, since a client that leaves after that loses its job. Cancel-safe.
    pub(super) async fn answer(&mut self) -> Option<Answer> {
        loop {
            let (answer, shared) = ((&mut self.answer).await.ok()?, self.shared.as_ref()?);
            if answer.popped().is_none() {
                return Some(answer);
            }
            if !self.is_unwanted.as_ref().is_some_and(|is_unwanted| is_unwanted()) {
                shared.change(|unanswered| unanswered.keep(self.number, &answer));
                return Some(answer);
            }
            let (waiter, next) = oneshot::channel();
            if !shared.change(|unanswered| unanswered.give_back(self.number, waiter)) {
                return Some(answer);
            }
            self.answer = next;
        }
    }

    pub(super) fn outcome(mut self, answer: Option<Answer>) -> Result<Bytes, Failure> {
        self.shared = None;
        match answer {
            Some(Answer::Reply(reply)) => Ok(reply),
            Some(Answer::Popped(popped)) => Ok(popped.reply),
            Some(Answer::Late) => Err(Failure::Late),
            Some(Answer::NoRoom) => Err(Failure::NoRoom),
            Some(Answer::Forgotten | Answer::SendAgain | Answer::Extended(_)) | None => Err(Failure::Unknown),
        }
    }

    fn take_extension(&self) -> Option<Duration> {
        self.shared.as_ref()?.unanswered.lock().take_extension(self.number)
    }

    pub(super) fn give_up_if_unsent(&self) -> bool {
        self.shared.as_ref().is_some_and(|shared| {
            let mut unanswered = shared.unanswered.lock();
            !unanswered.was_sent(self.number) && unanswered.give_up(self.number)
        })
    }
}

impl Drop for Submitted {
    fn drop(&mut self) {
        if let Some(shared) = &self.shared {
            shared.change(|unanswered| unanswered.give_up(self.number));
        }
    }
}
