//! A non-blocking standard error for a node's log.
//!
//! A write to a full pipe or a stopped terminal blocks. So a node queues its lines for a writer thread, and drops lines when the queue is
//! full. Other commands, and a node that logs to a file, write directly.

use std::io::{self, Write};
use std::sync::OnceLock;
use std::time::Duration;

use outrigger::telemetry;
use parking_lot::{Condvar, Mutex};
use rustix::fs::{FileType, fstat};

/// The limit of the queue. As much again may be in the process of being written.
const QUEUE_BYTES_MAX: usize = 1024 * 1024;
/// How long an exiting process waits for the *reader*, the program or terminal that consumes standard error.
const FLUSH_WITHIN: Duration = Duration::from_secs(2);

static QUEUE: OnceLock<LogQueue> = OnceLock::new();

#[derive(Default)]
struct LogQueue {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    waiting: Vec<u8>,
    is_writing: bool,
    /// Dropped lines that the log has not reported yet.
    dropped: u64,
}

/// A writer that takes whole lines, one or more per write.
pub(super) struct Lines;

impl Write for Lines {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        match QUEUE.get() {
            Some(queue) => queue.push(lines),
            None => io::stderr().write_all(lines)?,
        }
        Ok(lines.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Starts the writer thread, so that [`Lines`] never blocks from now on. Does nothing if standard error is a regular file.
pub(super) fn start_writer_thread() -> io::Result<()> {
    if fstat(io::stderr()).is_ok_and(|file| FileType::from_raw_mode(file.st_mode) == FileType::RegularFile) {
        return Ok(());
    }
    std::thread::Builder::new().name("log".to_owned()).spawn(|| QUEUE.wait().write_out())?;
    let queue = QUEUE.get_or_init(LogQueue::default);
    let report = std::panic::take_hook();
    // The default panic report writes to standard error directly, so it is used only if the reader keeps up.
    std::panic::set_hook(Box::new(move |panic| {
        if queue.flush() { report(panic) } else { queue.push(format!("{panic}\n").as_bytes()) }
    }));
    Ok(())
}

/// Gives the last lines [`FLUSH_WITHIN`] to be written.
pub(crate) fn flush_log() {
    if let Some(queue) = QUEUE.get() {
        queue.flush();
    }
}

impl LogQueue {
    fn push(&self, lines: &[u8]) {
        let mut state = self.state.lock();
        if state.waiting.len() + lines.len() > QUEUE_BYTES_MAX {
            let line_count = lines.split_inclusive(|byte| *byte == b'\n').count() as u64;
            state.dropped += line_count;
            drop(state);
            metrics::counter!(telemetry::LOG_DROPPED).increment(line_count);
            return;
        }
        state.waiting.extend_from_slice(lines);
        self.changed.notify_all();
    }

    /// The writer thread's loop: takes all waiting lines, and writes them without holding the lock.
    fn write_out(&self) {
        loop {
            let mut state = self.state.lock();
            state.is_writing = false;
            self.changed.notify_all();
            self.changed.wait_while(&mut state, |state| state.waiting.is_empty());
            let State { waiting, dropped, .. } = std::mem::take(&mut *state);
            state.is_writing = true;
            drop(state);
            if dropped > 0 {
                tracing::error!(dropped, "log lines were dropped, as standard error was not read in time");
            }
            // Write line by line: on a pipe shared with other processes, only short writes are atomic.
            for line in waiting.split_inclusive(|byte| *byte == b'\n') {
                // If standard error is closed, there is no way to report that.
                let _ = io::stderr().write_all(line);
            }
        }
    }

    /// Waits until all queued lines are written. Returns false if that takes longer than `FLUSH_WITHIN`.
    fn flush(&self) -> bool {
        let is_busy = |state: &mut State| state.is_writing || !state.waiting.is_empty();
        !self.changed.wait_while_for(&mut self.state.lock(), is_busy, FLUSH_WITHIN).timed_out()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_of_a_dropped_write_is_counted() {
        let queue = LogQueue::default();
        queue.push(&vec![b'x'; QUEUE_BYTES_MAX]);
        queue.push(b"one\ntwo\n");
        assert_eq!(queue.state.lock().dropped, 2);
    }

    #[test]
    fn a_full_queue_drops_whole_lines_and_counts_them() {
        let queue = LogQueue::default();
        for _ in 0..QUEUE_BYTES_MAX / 1000 + 7 {
            queue.push(&[b'x'; 1000]);
        }
        let state = queue.state.lock();
        assert_eq!((state.waiting.len(), state.dropped), (QUEUE_BYTES_MAX / 1000 * 1000, 7));
    }
}
