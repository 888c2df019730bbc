//! Writes to standard error, either directly or through a bounded queue.
//!
//! A write to a full pipe blocks until its reader continues. That is right for a short command,
//! which then loses no line. A relay must keep delivering, so it calls [`start_queue`]. From then
//! on, only the queue's thread waits for the reader, and a full queue drops its oldest lines. The
//! newest ones stay, because they say why a process has ended.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{mem, thread};

use parking_lot::{Condvar, Mutex};

use super::failure::Failure;
use super::sabotage;
use crate::log::warn;

/// The longest time for which [`flush`] waits for the reader.
pub const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The capacity of the queue. Its thread can hold as much again while it writes.
const CAPACITY_BYTES: usize = 1024 * 1024;

static QUEUE: OnceLock<Arc<LineQueue>> = OnceLock::new();

/// A handle to standard error that uses the queue once that has started. Each write must consist of
/// whole lines, because it is kept or dropped as a whole.
#[derive(Clone, Copy, Debug)]
pub struct Stderr;

impl Write for Stderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        match QUEUE.get() {
            Some(queue) => queue.push(line),
            None => io::stderr().write_all(line)?,
        }
        Ok(line.len())
    }

    /// Does nothing, because a write must not wait. See [`flush()`](self::flush).
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Makes all further writes to [`Stderr`] nonblocking. The process must call [`flush`] before it
/// exits.
pub fn start_queue() -> Result<(), Failure> {
    let capacity_bytes = sabotage::log_queue_bytes().unwrap_or(CAPACITY_BYTES);
    let queue = Arc::new(LineQueue::new(capacity_bytes));
    let drained_queue = Arc::clone(&queue);
    thread::Builder::new()
        .name("log".to_owned())
        .spawn(move || drained_queue.write_forever(io::stderr()))
        .map_err(|error| Failure::transient("cannot start the log's thread").cause(error))?;
    QUEUE.get_or_init(|| queue);
    Ok(())
}

/// Waits until the queued lines are written, but no longer than [`FLUSH_TIMEOUT`].
pub fn flush() {
    if let Some(queue) = QUEUE.get() {
        queue.flush(FLUSH_TIMEOUT);
    }
}

/// Returns how many lines this process has dropped from the queue, or has failed to write.
pub fn dropped_lines() -> u64 {
    QUEUE.get().map_or(0, |queue| queue.state.lock().dropped_lines)
}

struct LineQueue {
    capacity_bytes: usize,
    state: Mutex<QueueState>,
    /// Is notified when a line arrives, and when the thread has finished writing.
    changed: Condvar,
}

#[derive(Default)]
struct QueueState {
    lines: VecDeque<Vec<u8>>,
    /// The total length of `lines`.
    bytes: usize,
    /// Whether the thread has taken lines that it has not written yet.
    is_writing: bool,
    dropped_lines: u64,
}

impl LineQueue {
    fn new(capacity_bytes: usize) -> Self {
        Self { capacity_bytes, state: Mutex::default(), changed: Condvar::new() }
    }

    fn push(&self, line: &[u8]) {
        let mut state = self.state.lock();
        while state.bytes + line.len() > self.capacity_bytes
            && let Some(oldest) = state.lines.pop_front()
        {
            state.bytes -= oldest.len();
            state.dropped_lines += 1;
        }
        state.bytes += line.len();
        state.lines.push_back(line.to_vec());
        self.changed.notify_all();
    }

    fn flush(&self, timeout: Duration) {
        let is_busy = |state: &mut QueueState| state.is_writing || !state.lines.is_empty();
        self.changed.wait_while_for(&mut self.state.lock(), is_busy, timeout);
    }

    fn write_forever(&self, mut output: impl Write) {
        let mut reported_drops = 0;
        loop {
            let mut is_writable = true;
            for line in self.take_lines() {
                is_writable = output.write_all(&line).is_ok();
                if !is_writable {
                    self.state.lock().dropped_lines += 1;
                }
            }

            // The warning passes through this queue too. If it were logged while writes fail, each
            // warning would cause the next one.
            let dropped_lines = self.state.lock().dropped_lines;
            if is_writable && dropped_lines > reported_drops {
                reported_drops = dropped_lines;
                warn!(
                    total = dropped_lines,
                    "dropped log lines, because standard error did not accept them"
                );
            }

            self.state.lock().is_writing = false;
            self.changed.notify_all();
        }
    }

    /// Waits for at least one line, and takes all of them.
    fn take_lines(&self) -> VecDeque<Vec<u8>> {
        let mut state = self.state.lock();
        self.changed.wait_while(&mut state, |state| state.lines.is_empty());
        state.is_writing = true;
        state.bytes = 0;
        mem::take(&mut state.lines)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn a_full_queue_drops_and_counts_its_oldest_lines() {
        let queue = LineQueue::new(4);
        for line in [b"1\n", b"2\n", b"3\n"] {
            queue.push(line);
        }
        assert_eq!(queue.state.lock().dropped_lines, 1);
        assert_eq!(Vec::from(queue.take_lines()).concat(), b"2\n3\n");
    }

    #[test]
    fn a_flush_returns_once_all_lines_are_written_in_order() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        let output = file.reopen().unwrap();
        let queue = Arc::new(LineQueue::new(CAPACITY_BYTES));
        let drained_queue = Arc::clone(&queue);
        thread::spawn(move || drained_queue.write_forever(output));

        let lines = Vec::from_iter((0..1000).map(|number| format!("{number}\n")));
        for line in &lines {
            queue.push(line.as_bytes());
        }
        queue.flush(Duration::from_hours(1));

        let mut written = String::new();
        file.read_to_string(&mut written).unwrap();
        assert_eq!(written, lines.concat());
    }
}
