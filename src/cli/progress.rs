//! Shows the progress of long operations on standard error: updated in place every second on a terminal, otherwise as an occasional line.

use std::future::Future;
use std::io::{self, IsTerminal as _, Write as _};
use std::time::Duration;

/// The interval on a terminal.
const ON_TERMINAL: Duration = Duration::from_secs(1);
/// The interval if standard error is not a terminal.
const ELSEWHERE: Duration = Duration::from_secs(10);

/// Shows `line` from time to time until `work` has ended.
pub(super) async fn show<T>(line: impl Fn() -> String, work: impl Future<Output = T>) -> T {
    let every = if io::stderr().is_terminal() { ON_TERMINAL } else { ELSEWHERE };
    show_every(every, line, work).await
}

/// Shows `line` at this interval until `work` has ended, whether or not on a terminal.
pub(super) async fn show_every<T>(every: Duration, line: impl Fn() -> String, work: impl Future<Output = T>) -> T {
    let on_terminal = io::stderr().is_terminal();
    let mut ticks = tokio::time::interval(every);
    // The first tick completes at once.
    ticks.tick().await;
    tokio::pin!(work);
    let mut shown = false;
    let done = loop {
        tokio::select! {
            done = work.as_mut() => break done,
            _ = ticks.tick() => {
                shown = true;
                let line = line();
                // If standard error is closed, there is no way to report that.
                let _ = if on_terminal { write!(io::stderr(), "\r\x1b[K{line}") } else { writeln!(io::stderr(), "{line}") };
            }
        }
    };
    if shown && on_terminal {
        let _ = write!(io::stderr(), "\r\x1b[K");
    }
    done
}
