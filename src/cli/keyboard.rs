//! Reads single key presses from the terminal, without waiting for Enter.

use std::io;

use rustix::process::{Signal, getpgrp};
use rustix::termios::{LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcgetpgrp, tcsetattr};
use tokio::io::AsyncReadExt as _;

use super::failure::Failure;
use super::signals::Signals;

/// Restores the terminal's modes when it is dropped.
pub(super) struct Keyboard {
    before: Termios,
    /// These signals are caught, as they would otherwise end the process without restoring the modes.
    signals: Signals,
}

impl Keyboard {
    /// `None` if standard input is not a terminal, or if this process is in the background, where changing modes would stop it.
    pub(super) fn take() -> Option<Self> {
        let before = tcgetattr(io::stdin()).ok().filter(|_| tcgetpgrp(io::stdin()) == Ok(getpgrp()))?;
        let signals = Signals::of(&[Signal::INT, Signal::TERM, Signal::HUP, Signal::QUIT]).ok()?;
        let mut modes = before.clone();
        modes.local_modes.remove(LocalModes::ICANON | LocalModes::ECHO);
        modes.special_codes[SpecialCodeIndex::VMIN] = 1;
        // If this fails, keys still arrive after Enter.
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &modes);
        Some(Self { before, signals })
    }

    /// Waits for `q`. A signal is returned as a failure, with the status that a shell reports for a process killed by it.
    pub(super) async fn quit(&mut self) -> Result<(), Failure> {
        let mut input = tokio::io::stdin();
        loop {
            tokio::select! {
                Ok(key) = input.read_u8() => if key.eq_ignore_ascii_case(&b'q') {
                    return Ok(());
                },
                signal = self.signals.next() => return Err(Failure::Command(128 + signal.as_raw() as u8)),
            }
        }
    }
}

impl Drop for Keyboard {
    fn drop(&mut self) {
        // If the terminal is gone, there is nothing to restore.
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.before);
    }
}
