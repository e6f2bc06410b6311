//! The command that `outrigger lock` runs while it holds the lock. It and all its children form one process group.

use std::ffi::OsString;
use std::io;
use std::process::ExitStatus;
use std::time::Duration;

use outrigger::types::Ballot;
use rustix::process::{Pid, Signal, WaitOptions, kill_process_group, test_kill_process_group, waitpgid};
use tokio::process::{Child, Command};

use super::watchdog::Watchdog;
use crate::cli::failure::Failure;
use crate::cli::output;

/// How long to wait for the rest of the group after a command that was asked to end has exited.
const REST_ENDS_WITHIN: Duration = Duration::from_secs(30);
/// The polling interval. No event reports that a process group is empty.
const CHECK_EVERY: Duration = Duration::from_millis(10);

pub(super) struct LockedCommand {
    child: Child,
    group: Pid,
    /// How much longer to wait for the command's group. `None` unless the command was asked to end.
    time_limit: Option<Duration>,
}

impl LockedCommand {
    /// Starts the command, with the lock's fencing `token` in its environment. The watchdog process kills it after `time`, unless that is
    /// extended. Call it on the main thread: the kernel kills the command when the thread that started it ends.
    pub(super) fn start(
        argv: &[OsString],
        token: Ballot,
        watchdog: &Watchdog,
        time: Duration,
    ) -> Result<Self, Failure> {
        let Some((program, arguments)) = argv.split_first() else {
            return Err(Failure::Usage("want a command after --".to_owned()));
        };
        let mut command = Command::new(program);
        command.args(arguments).env("OUTRIGGER_LOCK_TOKEN", token.to_string()).process_group(0);
        #[cfg(target_os = "linux")]
        die_with_this_process(&mut command);
        watchdog.watch(command.as_std_mut(), time).map_err(Failure::other)?;
        let child = command.spawn().map_err(|error| {
            output::print_error(&format!("cannot run {}: {error}", program.to_string_lossy()));
            // The exit statuses of a shell for a command that is missing, or cannot be run.
            Failure::Command(if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 })
        })?;
        let group = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
        let group = group.ok_or_else(|| Failure::other("the command has no process id"))?;
        Ok(Self { child, group, time_limit: None })
    }

    pub(super) fn group(&self) -> Pid {
        self.group
    }

    pub(super) fn send(&self, signal: Signal) {
        // A group that has ended needs no signal.
        let _ = kill_process_group(self.group, signal);
    }

    /// Sends `signal` to the group. From now on `wait` also waits for the rest of the group, and kills it after `REST_ENDS_WITHIN`.
    pub(super) fn ask_to_end(&mut self, signal: Signal) {
        self.time_limit.get_or_insert(REST_ENDS_WITHIN);
        self.send(signal);
        // A command that tried to read the terminal is stopped, and would never handle the signal.
        self.send(Signal::CONT);
    }

    /// Waits for the command. If it was asked to end, also waits for its group: a shell exits at once, while its children still clean up.
    pub(super) async fn wait(&mut self) -> Result<ExitStatus, Failure> {
        let ended = self.child.wait().await.map_err(Failure::other)?;
        while let Some(time_limit) = self.time_limit.filter(|_| test_kill_process_group(self.group).is_ok()) {
            tokio::time::sleep(CHECK_EVERY).await;
            // As process 1, this process inherits the orphans, and they stay in the group until it reaps them.
            while let Ok(Some(_)) = waitpgid(self.group, WaitOptions::NOHANG) {}
            self.time_limit = time_limit.checked_sub(CHECK_EVERY);
            if self.time_limit.is_none() {
                self.send(Signal::KILL);
            }
        }
        Ok(ended)
    }

    /// Forces the command to end: sends its group SIGTERM, and SIGKILL once the command has exited or `within` has passed.
    pub(super) async fn end(mut self, within: Duration) -> Result<ExitStatus, Failure> {
        self.send(Signal::TERM);
        let _ = tokio::time::timeout(within, self.wait()).await;
        // Sent even if the command has exited, to kill the children that it left behind.
        self.send(Signal::KILL);
        self.child.wait().await.map_err(Failure::other)
    }
}

/// Makes the kernel kill the command when this process dies. This covers a `kill` that hits the watchdog as well.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "only the child itself can ask for it, between fork and exec")]
fn die_with_this_process(command: &mut Command) {
    use rustix::process::{getpid, getppid, set_parent_process_death_signal};

    let parent = getpid();
    let ask = move || {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        // The parent may have died before the signal was set up.
        if getppid() == Some(parent) { Ok(()) } else { Err(rustix::io::Errno::SRCH.into()) }
    };
    // SAFETY: it makes two system calls, allocates nothing and takes no lock.
    unsafe { command.pre_exec(ask) };
}
