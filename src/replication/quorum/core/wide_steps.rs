//! Paces the acceptor's steps of transactions with thousands of keys. Each holds the driver for tenths of a second, on all replicas at
//! about the same time. If they followed each other at once, a small write would wait for one at each of its own steps. So each begins
//! only after a pause, in which small writes finish. To the protocol that is a slow message.

use std::collections::VecDeque;
use std::mem::discriminant;
use std::time::Duration;

use super::{Core, Task};
use crate::clock::Now;
use crate::replication::register::BundleBody;
use crate::timers::WIDE_STEP_PAUSE;

/// A step of fewer keys is over in about the time of the pause.
const WIDE_KEYS_MIN: usize = 16_384;
/// Each holds its whole message. With more, the first runs without a pause.
const WAITING_MAX: usize = 3;

/// The steps that wait, in the order of their arrival.
#[derive(Default)]
pub(super) struct WideSteps {
    waiting: VecDeque<Task>,
    /// When the pause before the first one ends, by the monotonic clock.
    due_at: Duration,
}

impl WideSteps {
    pub(super) fn deadline(&self) -> Option<Duration> {
        self.waiting.front().map(|_| self.due_at)
    }

    /// Drops a task that only repeats a waiting one: a replica may hear from several nodes that a bundle is chosen.
    fn add(&mut self, now: Duration, task: Task) {
        if self.waiting.is_empty() {
            self.pause(now);
        }
        if !self.waiting.iter().any(|earlier| repeats(&task, earlier)) {
            self.waiting.push_back(task);
        }
    }

    fn pause(&mut self, now: Duration) {
        self.due_at = now + WIDE_STEP_PAUSE;
    }

    fn take_due(&mut self, now: Duration) -> Option<Task> {
        let is_due = now >= self.due_at || self.waiting.len() > WAITING_MAX;
        self.waiting.pop_front_if(|_| is_due)
    }
}

pub(super) fn is_wide(task: &Task) -> bool {
    let keys = match task {
        Task::Bundle { message, .. } => match &message.body {
            BundleBody::Read { keys, .. } | BundleBody::Prepare { keys, .. } => keys.len(),
            BundleBody::Accept(bundle) | BundleBody::Learn(bundle) => bundle.records.len(),
            _ => 0,
        },
        Task::CommitBundle { bundle, .. } => bundle.records.len(),
        _ => 0,
    };
    keys > WIDE_KEYS_MIN
}

fn repeats(task: &Task, earlier: &Task) -> bool {
    let request = |task: &Task| match task {
        Task::Bundle { from, epoch, message, handling, .. } => {
            Some((*from, *epoch, message.ballot(), discriminant(&message.body), *handling))
        }
        _ => None,
    };
    task.address() == earlier.address()
        && match (task, earlier) {
            (Task::CommitBundle { bundle, completed: None, .. }, Task::CommitBundle { bundle: waiting, .. }) => {
                bundle.ballot == waiting.ballot
            }
            _ => request(task).is_some_and(|asked| Some(asked) == request(earlier)),
        }
}

impl Core {
    pub(super) fn queue_wide_step(&mut self, task: Task) {
        // The input's time is stale if another long step has led to this one.
        let now = self.now();
        self.wide_steps.add(now.monotonic, task);
        self.run_due_wide_step(now);
    }

    pub(super) fn run_due_wide_step(&mut self, now: Now) {
        if let Some(task) = self.wide_steps.take_due(now.monotonic) {
            self.run_task_or_park(now, task);
            let ended = self.now();
            self.wide_steps.pause(ended.monotonic);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::files::BundleHandling;
    use super::*;
    use crate::replication::register::{Address, BundleMessage};
    use crate::types::{Ballot, Key, ShardId};

    fn prepare(ballot: i64, keys: usize) -> Task {
        let (shard, key) = (ShardId::parse("a", "b").unwrap(), Key::parse("k").unwrap());
        let body = BundleBody::Prepare { ballot: Ballot(ballot), keys: vec![key.clone(); keys] };
        let message = BundleMessage { shard: shard.clone(), body };
        Task::Bundle { from: 0, epoch: 1, address: Address { shard, key }, message, handling: BundleHandling::Plain }
    }

    fn take(steps: &mut WideSteps, now: Duration) -> Option<i64> {
        let Task::Bundle { message, .. } = steps.take_due(now)? else { unreachable!() };
        Some(message.ballot().0)
    }

    #[test]
    fn steps_run_once_each_in_order_and_after_a_pause() {
        let (mut steps, half) = (WideSteps::default(), WIDE_STEP_PAUSE / 2);
        assert_eq!([WIDE_KEYS_MIN, WIDE_KEYS_MIN + 1].map(|keys| is_wide(&prepare(1, keys))), [false, true]);
        [1, 2, 1].into_iter().for_each(|ballot| steps.add(half, prepare(ballot, 1)));
        assert_eq!(steps.deadline(), Some(3 * half));
        assert_eq!([2, 3].map(|halves| take(&mut steps, halves * half)), [None, Some(1)]);
        steps.pause(10 * half);
        assert_eq!([11, 12, 20].map(|halves| take(&mut steps, halves * half)), [None, Some(2), None]);
        assert_eq!(steps.deadline(), None);
    }

    #[test]
    fn only_a_few_steps_wait() {
        let mut steps = WideSteps::default();
        (0..=WAITING_MAX as i64).for_each(|ballot| steps.add(Duration::ZERO, prepare(ballot, 1)));
        assert_eq!([(); 2].map(|()| take(&mut steps, Duration::ZERO)), [Some(0), None]);
    }
}
