//! The watchdog: a second process that kills the command under a lock if `outrigger lock` cannot, because it was killed or is paused.
//!
//! The watchdog is this program under another name. Each line of its input names a process group, and how many milliseconds that group may
//! still run. It kills the group when the time is over, or when its input ends.

use std::io::{self, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use rustix::process::{Pid, Signal, getpid, kill_process_group};

use crate::cli::{output, signals};

/// The watchdog's process name. It does not contain "outrigger", so that `pkill outrigger` spares it.
const NAME: &str = "lock-watchdog";

/// The watchdog process and its input. `None` if it could not be started.
pub(super) struct Watchdog(Option<(Child, UnixStream)>);

impl Watchdog {
    pub(super) fn start() -> Self {
        let start = || -> io::Result<_> {
            let (input, theirs) = UnixStream::pair()?;
            input.set_nonblocking(true)?;
            let mut command = Command::new(std::env::current_exe()?);
            // In a process group of its own, the watchdog gets no signal that is meant for `outrigger lock` or for the command.
            command
                .arg0(NAME)
                .process_group(0)
                .stdin(OwnedFd::from(theirs))
                .stdout(Stdio::null())
                .stderr(Stdio::null());
            Ok((command.spawn()?, input))
        };
        let complain = |error| {
            output::print_error(&format!("no watchdog ({error}): the command runs on if this process stands still"));
        };
        Self(start().map_err(complain).ok())
    }

    /// Makes the child of `command` send the watchdog its process group and `time`, between fork and exec. This process might be paused
    /// before it could do so itself. The command leads its own group, so its process id is the group's id.
    #[expect(unsafe_code, reason = "only the child knows its id between fork and exec")]
    pub(super) fn watch(&self, command: &mut Command, time: Duration) -> io::Result<()> {
        let Some((_, input)) = &self.0 else { return Ok(()) };
        let mut input = input.try_clone()?;
        let announce = move || {
            send_deadline(&mut input, getpid(), time);
            Ok(())
        };
        // SAFETY: it makes two system calls, allocates nothing and takes no lock.
        unsafe { command.pre_exec(announce) };
        Ok(())
    }

    /// Lets `group` run for `time` from now on.
    pub(super) fn extend_deadline(&mut self, group: Pid, time: Duration) {
        if let Some((_, input)) = &mut self.0 {
            send_deadline(input, group, time);
        }
    }

    /// Kills the watchdog before its input closes, so that processes left behind by a command that exited normally are not killed.
    pub(super) fn stop(self) {
        if let Some((mut child, _input)) = self.0 {
            let _ = child.kill().and_then(|()| child.wait());
        }
    }
}

/// Sends one line, in a single write and without allocating.
fn send_deadline(input: &mut UnixStream, group: Pid, time: Duration) {
    let mut line = io::Cursor::new([0; 64]);
    let _ = writeln!(line, "{} {}", group.as_raw_nonzero(), time.as_millis());
    // Errors are ignored: without the watchdog, `outrigger lock` itself still ends the command in time.
    let _ = input.write_all(line.get_ref().split_inclusive(|byte| *byte == b'\n').next().unwrap_or_default());
}

/// Whether this process was started as a watchdog.
pub(crate) fn is_this_process() -> bool {
    std::env::args_os().next().is_some_and(|name| name == NAME)
}

/// The main function of the watchdog process.
pub(crate) fn run() {
    // Survive termination signals, because service managers send them to all processes of a unit at once.
    signals::ignore_all();
    let _ = std::fs::write("/proc/self/comm", NAME);
    let (sender, lines) = mpsc::sync_channel(1);
    std::thread::spawn(move || {
        io::stdin().lines().map_while(|line| parse(&line.ok()?)).try_for_each(|line| sender.send(line))
    });
    let Ok((group, mut time)) = lines.recv() else { return };
    // Each line sets a new deadline. The loop ends when one passes, or when the input ends.
    while let Ok((_, more)) = lines.recv_timeout(time) {
        time = more;
    }
    // The error is ignored, as the group may have ended by itself.
    let _ = kill_process_group(group, Signal::KILL);
}

fn parse(line: &str) -> Option<(Pid, Duration)> {
    let (group, millis) = line.split_once(' ')?;
    // To kill(2), group 1 means every process.
    let group = Pid::from_raw(group.parse().ok().filter(|group| *group > 1)?)?;
    Some((group, Duration::from_millis(millis.parse().ok()?)))
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use outrigger::types::Ballot;

    use super::*;
    use crate::cli::lock::job::LockedCommand;

    /// If `outrigger lock` is paused right after starting its command, the command must not keep running without the lock.
    #[tokio::test]
    async fn a_command_is_announced_to_the_watchdog_before_it_runs() {
        let (input, mut theirs) = UnixStream::pair().unwrap();
        let watchdog = Watchdog(Some((Command::new("true").spawn().unwrap(), input)));
        let time = Duration::from_secs(7);
        let command = LockedCommand::start(&["true".into()], Ballot(1), &watchdog, time).unwrap();
        watchdog.stop();
        let mut received = String::new();
        theirs.read_to_string(&mut received).unwrap();
        assert_eq!(received.strip_suffix('\n').and_then(parse), Some((command.group(), time)));
    }
}
