//! Single keys from the terminal, without Enter.

use std::io;

use rustix::process::{Signal, getpgrp};
use rustix::termios::{LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcgetpgrp, tcsetattr};
use tokio::io::AsyncReadExt as _;

use super::failure::Failure;
use super::signals::Signals;

/// Gives the terminal its modes back when it is dropped.
pub(super) struct Keyboard {
    before: Termios,
    /// They would end the process without that.
    signals: Signals,
}

impl Keyboard {
    /// None where standard input is no terminal, or this process is in the background, where a change of modes would stop it.
    pub(super) fn take() -> Option<Self> {
        let before = tcgetattr(io::stdin()).ok().filter(|_| tcgetpgrp(io::stdin()) == Ok(getpgrp()))?;
        let signals = Signals::of(&[Signal::INT, Signal::TERM, Signal::HUP, Signal::QUIT]).ok()?;
        let mut modes = before.clone();
        modes.local_modes.remove(LocalModes::ICANON | LocalModes::ECHO);
        modes.special_codes[SpecialCodeIndex::VMIN] = 1;
        // Where this fails, keys still come with Enter.
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &modes);
        Some(Self { before, signals })
    }

    /// Waits for `q`. A signal is a failure, with the status that a shell gives a process which it has ended.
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
        // A terminal that has gone needs no modes.
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.before);
    }
}
