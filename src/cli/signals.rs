//! Signal handling: to shut down gracefully, and to forward signals to the child command that `outrigger lock` runs.
//!
//! It also covers running as process 1 (*init*) of a container, which the kernel sends only the signals that it has a handler for.

use std::future::poll_fn;
use std::task::Poll;

use rustix::process::{Signal, getpid};
use tokio::signal::unix::{self, SignalKind};

use super::failure::Failure;

/// What users, terminals and service managers send.
const CAUGHT: [Signal; 12] = [
    Signal::HUP,
    Signal::INT,
    Signal::QUIT,
    Signal::TERM,
    Signal::USR1,
    Signal::USR2,
    Signal::ALARM,
    Signal::VTALARM,
    Signal::PROF,
    Signal::WINCH,
    Signal::TSTP,
    Signal::CONT,
];

/// A set of caught signals, each with the stream on which it arrives.
pub(crate) struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    pub(crate) fn of(signals: &[Signal]) -> Result<Self, Failure> {
        signals.iter().copied().map(catch).collect::<Result<_, _>>().map(Self).map_err(Failure::other)
    }

    /// Catches those of `signals` that this process does not ignore, as it does SIGHUP under `nohup`.
    pub(super) fn unless_ignored(signals: &[Signal]) -> Result<Self, Failure> {
        let mask = ignored_mask().unwrap_or(0);
        Self::of(&Vec::from_iter(signals.iter().copied().filter(|signal| mask & (1 << (signal.as_raw() - 1)) == 0)))
    }

    /// Catches [`CAUGHT`] before `start` starts the child command, so that no signal ends this process and leaves the child running.
    /// Signals that this process ignores, as under `nohup`, are caught only afterwards, so that the child ignores them too.
    pub(super) fn catch_around_spawn<T>(start: impl FnOnce() -> Result<T, Failure>) -> Result<(T, Self), Failure> {
        let mask = ignored_mask().unwrap_or(0);
        let (ignored, fatal): (Vec<_>, _) =
            CAUGHT.into_iter().partition(|signal| mask & (1 << (signal.as_raw() - 1)) != 0);
        let mut caught = Self::of(&fatal)?;
        let started = start()?;
        caught.0.extend(ignored.into_iter().flat_map(catch));
        Ok((started, caught))
    }

    pub(crate) async fn next(&mut self) -> Signal {
        poll_fn(|context| {
            let received =
                self.0.iter_mut().find_map(|(signal, stream)| stream.poll_recv(context).is_ready().then_some(*signal));
            received.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

fn catch(signal: Signal) -> std::io::Result<(Signal, unix::Signal)> {
    unix::signal(SignalKind::from_raw(signal.as_raw())).map(|stream| (signal, stream))
}

/// As process 1, waits for SIGTERM or SIGINT, which would otherwise be ignored: see pid_namespaces(7). Any other process gets `None`
/// at once.
pub(super) async fn termination_signal_as_pid1() -> Option<Signal> {
    let caught = getpid().is_init().then(|| [Signal::TERM, Signal::INT].into_iter().flat_map(catch).collect())?;
    Some(Signals(caught).next().await)
}

/// Makes `signals` end process 1 of a container as they end any other. A thread waits for them, as a command may be blocked in a read.
pub(super) fn exit_as_init(signals: &[Signal]) -> Result<(), Failure> {
    if !getpid().is_init() {
        return Ok(());
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().map_err(Failure::other)?;
    let mut caught = runtime.block_on(async { Signals::of(signals) })?;
    // 128 plus the signal's number is the status that a shell reports for a process killed by it.
    let wait = move || std::process::exit(128 + runtime.block_on(caught.next()).as_raw());
    std::thread::Builder::new().name("signals".to_owned()).spawn(wait).map(drop).map_err(Failure::other)
}

/// Keeps the signals in `CAUGHT` from ending or stopping this process. Their streams can be dropped, because a tokio handler stays
/// installed for the life of the process.
pub(super) fn ignore_all() {
    if let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_io().build() {
        let _inside = runtime.enter();
        CAUGHT.into_iter().flat_map(catch).for_each(drop);
    }
}

/// Bit n − 1 is set if signal n is ignored: see proc_pid_status(5).
fn ignored_mask() -> Option<u128> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    u128::from_str_radix(status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?.trim(), 16).ok()
}
