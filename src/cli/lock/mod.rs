//! `outrigger lock`: runs a command while holding a lock.
//!
//! The lock is a key that expires unless it is renewed. If renewals fail, the command is ended before another client can get the lock. If
//! this process is killed or paused, a second one ends the command (`watchdog.rs`).

mod job;
pub(crate) mod watchdog;

use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;
use std::time::Duration;

use clap::Args;
use outrigger::client::{Client, Lock as Held};
use rustix::process::{Signal, getpid, kill_process};

use self::job::LockedCommand;
use self::watchdog::Watchdog;
use super::failure::Failure;
use super::output;
use super::signals::{self, Signals};

/// A command that is still running is killed this long before another client could get the lock.
const KILL_BEFORE: Duration = Duration::from_millis(50);

/// Run a command while holding a lock, so that only one instance runs at a time in the whole cluster
#[derive(Debug, Args)]
#[command(after_help = "\
EXAMPLES
  outrigger lock nightly-report -- ./report.sh
  outrigger lock migrate --wait 0s -- ./migrate   only if the lock is free
  outrigger lock leader --ttl 30s --wait 1d -- ./scheduler

The command gets OUTRIGGER_LOCK_TOKEN, a fencing token that is higher than that
of any earlier holder. Send it with each request that the lock protects, and
have the receiver refuse a token that is lower than one it has seen.

The lock is renewed while the command runs. If renewal fails because this node
or a majority is unreachable, the command is ended (SIGTERM, then SIGKILL)
before another client can take the lock. The command runs in its own process
group, and cannot read from a terminal. HUP, INT, QUIT, TERM, USR1, USR2, ALRM,
VTALRM, PROF, WINCH and CONT are forwarded to that group; Ctrl-Z stops it. It
is killed if this process dies, or is stalled until the lock expires.

EXIT STATUS
  that of the command; 128 plus the signal's number if a signal ended it;
  127 if there is no such command, 126 if it cannot be run;
  75 if another client still held the lock after --wait")]
pub(super) struct Lock {
    /// The lock's name; it is stored at the key lock/NAME of the shard
    name: String,
    /// How long until the lock expires if this machine is lost, such as 15s
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = humantime::parse_duration)]
    ttl: Duration,
    /// How long to wait for the lock
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = humantime::parse_duration)]
    wait: Duration,
    /// The holder's name, shown to others that want the lock [default: the host's name and the process id]
    #[arg(long, value_name = "TEXT")]
    holder: Option<String>,
    /// The command and its arguments
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true, value_name = "COMMAND")]
    command: Vec<std::ffi::OsString>,
}

impl Lock {
    pub(super) async fn run(self, client: &Client) -> Result<(), Failure> {
        let holder = self.holder.clone().unwrap_or_else(|| {
            let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
            format!("{host} pid {}", std::process::id())
        });
        let mut watchdog = Watchdog::start();
        // Wait for the lock. As process 1 of a container, SIGTERM and SIGINT have no default action, so
        // `termination_signal_as_pid1` waits for them.
        let taken = tokio::select! {
            taken = client.lock(&self.name, &holder, self.ttl, self.wait) => taken?,
            Some(signal) = signals::termination_signal_as_pid1() => return Err(Failure::Command(shell_status(ExitStatus::from_raw(signal.as_raw())))),
        };
        let Some(mut held) = taken else {
            let holder = client.get(&format!("lock/{}", self.name)).await.ok().flatten();
            let holder = holder.map_or_else(|| "another".to_owned(), |row| super::data::preview(&row.value));
            let wait = humantime::format_duration(self.wait);
            return Err(Failure::Timeout(format!("{holder} still has the lock {:?} after {wait}", self.name)));
        };
        let ended = self.hold(&mut held, &mut watchdog).await;
        watchdog.stop();
        match held.release().await {
            Ok(()) => {}
            Err(lost) if lost.is_lock_lost() => output::print_error(&format!("{:?}: {lost}", self.name)),
            Err(error) => {
                output::print_error(&format!("the lock {:?} is free only once it has expired: {error}", self.name));
            }
        }
        match shell_status(ended?) {
            0 => Ok(()),
            status => Err(Failure::Command(status)),
        }
    }

    /// Runs the command to its end.
    async fn hold(&self, held: &mut Held, watchdog: &mut Watchdog) -> Result<ExitStatus, Failure> {
        if !held.is_held() {
            return Err(Failure::Timeout(format!(
                "the lock {:?} ran out before it arrived; want a longer --ttl",
                self.name
            )));
        }
        // How much longer the command may run unless the lock is renewed. The watchdog kills it after that.
        let allowed = |held: &Held| held.time_left().saturating_sub(KILL_BEFORE);
        let start = || LockedCommand::start(&self.command, held.token(), watchdog, allowed(held));
        // Signals are caught from before the command starts, so that none ends this process and leaves the command running.
        let (mut job, mut signals) = Signals::catch_around_spawn(start)?;
        // The command gets SIGTERM once only this much of the lock's time is left. The loop wakes more often, to report renewals to the
        // watchdog.
        let time_to_stop = held.time_left() / 4;
        loop {
            watchdog.extend_deadline(job.group(), allowed(held));
            tokio::select! {
                ended = job.wait() => return ended,
                signal = signals.next() => forward_signal(signal, &mut job, held),
                () = tokio::time::sleep(time_to_stop / 4) => {}
                () = held.lost_in(time_to_stop) => break,
            }
        }
        output::print_error(&format!("the lock {:?} could not be renewed in time: ending the command", self.name));
        job.end(allowed(held)).await
    }
}

/// Forwards a signal to the command.
fn forward_signal(signal: Signal, job: &mut LockedCommand, held: &Held) {
    match signal {
        // Process 1 cannot stop itself.
        Signal::TSTP if getpid().is_init() => {}
        // Ctrl-Z. A command may ignore that signal, and would run on while nothing renews its lock.
        Signal::TSTP => {
            job.send(Signal::STOP);
            let _ = kill_process(getpid(), Signal::STOP);
        }
        // Without the lock no signal is forwarded: SIGCONT would resume the command.
        _ if !held.is_held() => {}
        Signal::TERM | Signal::INT | Signal::HUP | Signal::QUIT => job.ask_to_end(signal),
        signal => job.send(signal),
    }
}

/// The exit status as a shell reports it.
fn shell_status(ended: ExitStatus) -> u8 {
    let code = ended.code().or_else(|| ended.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1)
}
