//! Implements the sink that writes one line per event to standard output: JSON for a pipe, and a
//! summary for a terminal.
//!
//! A write blocks for as long as nobody reads the pipe, so a separate writer thread does the
//! writing. An event is acknowledged once its line has been written and flushed. After the pipe is
//! closed, nothing is acknowledged.
//!
//! `line` formats an event as JSON, and `summary` formats it for a terminal.

mod line;
mod summary;

use std::io::{self, IsTerminal, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::Duration;
use std::{mem, thread};

use futures_util::future::BoxFuture;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::log;
use pgoutbox_primitives::terminal::terminal_size;
use pgoutbox_routing::RoutedEvent;
use tokio::sync::oneshot;

pub use self::line::JsonLine;
use self::summary::summary_line;
use super::{
    Capabilities, DeliveryId, Lane, LaneLimit, Mailbox, Outcome, Recall, SinkClient, SinkUpdate,
};

/// How much output may wait for the writer thread. The last accepted event may exceed this limit.
const MAX_WAITING_BYTES: usize = 1 << 20;

#[derive(Debug)]
pub struct StdoutSink {
    is_terminal: bool,
    /// The lines that have not been passed to the writer thread yet.
    batch: LineBatch,
    to_writer: Sender<LineBatch>,
    /// The size of the batches that are in the channel `to_writer`.
    waiting_bytes: Arc<AtomicUsize>,
    /// Completes when the writer thread exits.
    writer_exited: oneshot::Receiver<()>,
    mailbox: Mailbox,
}

/// A batch of output lines, with the deliveries to acknowledge once they are written.
#[derive(Debug, Default)]
struct LineBatch {
    text: Vec<u8>,
    deliveries: Vec<DeliveryId>,
    /// Whether `enqueue` refused an event after these lines, because too much output was waiting.
    /// The relay then sends nothing until the writer takes this batch and sends
    /// [`SinkUpdate::Room`].
    must_report_room: bool,
}

/// Starts the sink on standard output. It writes summaries if that is a terminal, and JSON
/// otherwise.
pub fn start(mailbox: Mailbox) -> io::Result<StdoutSink> {
    let output = io::stdout();
    let is_terminal = output.is_terminal();
    Ok(StdoutSink { is_terminal, ..StdoutSink::start(output, mailbox)? })
}

impl StdoutSink {
    /// Starts a sink that writes JSON to `output`, which is standard output except in tests.
    ///
    /// # Errors
    ///
    /// Fails if the writer thread cannot be spawned.
    pub fn start(output: impl Write + Send + 'static, mailbox: Mailbox) -> io::Result<Self> {
        #[expect(clippy::disallowed_methods, reason = "`MAX_WAITING_BYTES` bounds what is in it")]
        let (to_writer, batches) = mpsc::channel();
        let waiting_bytes = Arc::<AtomicUsize>::default();
        let (exit_guard, writer_exited) = oneshot::channel::<()>();

        let writer_waiting_bytes = Arc::clone(&waiting_bytes);
        let writer_mailbox = mailbox.clone();
        thread::Builder::new().name("stdout-sink".to_owned()).spawn(move || {
            write_lines(&batches, &writer_waiting_bytes, output, &writer_mailbox);
            drop(exit_guard);
        })?;

        let batch = LineBatch::default();
        Ok(Self { is_terminal: false, batch, to_writer, waiting_bytes, writer_exited, mailbox })
    }
}

impl SinkClient for StdoutSink {
    fn lane(&mut self, _: &RoutedEvent) -> (Lane, bool) {
        // All events share one lane, because the output is a single ordered stream.
        let is_open = true;
        (Lane(0), is_open)
    }

    /// Allows any number of events in flight, because the writer keeps their order.
    fn capabilities(&self) -> Capabilities {
        Capabilities::streaming(LaneLimit::Unlimited)
    }

    /// Does nothing. Accepted lines cannot be taken back from the writer, which may be blocked in
    /// the middle of one.
    fn recall(&mut self, _: Recall) {}

    /// Accepts one event, unless too much output is waiting for the writer thread.
    fn enqueue(&mut self, id: DeliveryId, _: Lane, event: &RoutedEvent) -> bool {
        if self.waiting_bytes.load(Ordering::Relaxed) + self.batch.text.len() >= MAX_WAITING_BYTES {
            self.batch.must_report_room = true;
            self.end_batch();
            return false;
        }
        if self.is_terminal {
            let (columns, _rows) = terminal_size();
            self.batch.text.extend_from_slice(summary_line(event, columns).as_bytes());
            self.batch.deliveries.push(id);
        } else if let Err(failure) = self.batch.push_json(id, event) {
            self.mailbox.put_outcome(id, Outcome::Rejected(failure));
        }
        true
    }

    /// Passes the current batch to the writer thread.
    fn end_batch(&mut self) {
        let lines = mem::take(&mut self.batch);
        self.waiting_bytes.fetch_add(lines.text.len(), Ordering::Relaxed);
        // Sending fails only if the writer has exited, and it has reported the reason itself.
        self.to_writer.send(lines).ok();
    }

    /// Waits for at most `grace` until the accepted events are written. If nobody reads the pipe,
    /// the writer thread stays blocked until the process exits.
    fn stop(mut self: Box<Self>, grace: Duration) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            self.end_batch();
            drop(self.to_writer);
            if tokio::time::timeout(grace, self.writer_exited).await.is_err() {
                log::warn!("standard output was not flushed within the grace period");
            }
        })
    }
}

impl LineBatch {
    fn push_json(&mut self, id: DeliveryId, event: &RoutedEvent) -> Result<(), Failure> {
        let before = self.text.len();
        if let Err(error) = serde_json::to_writer(&mut self.text, &JsonLine(event)) {
            self.text.truncate(before);
            return Err(Failure::new(FailureClass::Poison, "cannot serialize the event as JSON")
                .cause(error));
        }
        self.text.push(b'\n');
        self.deliveries.push(id);
        Ok(())
    }

    fn append(&mut self, mut later: Self) {
        self.text.append(&mut later.text);
        self.deliveries.append(&mut later.deliveries);
        if later.must_report_room {
            self.must_report_room = true;
        }
    }
}

/// Runs the writer thread: writes and acknowledges batches until the sink is dropped or `output`
/// fails.
fn write_lines(
    batches: &Receiver<LineBatch>,
    waiting_bytes: &AtomicUsize,
    mut output: impl Write,
    mailbox: &Mailbox,
) {
    while let Ok(mut batch) = batches.recv() {
        // Combine all batches that arrived during the previous write.
        for later in batches.try_iter() {
            batch.append(later);
        }
        waiting_bytes.fetch_sub(batch.text.len(), Ordering::Relaxed);
        if batch.must_report_room {
            mailbox.put(SinkUpdate::Room);
        }

        if let Err(error) = output.write_all(&batch.text).and_then(|()| output.flush()) {
            mailbox.put(SinkUpdate::Blocked { destination: None, failure: write_failure(error) });
            return;
        }
        let written = batch.deliveries.into_iter();
        mailbox.put_all(written.map(|id| SinkUpdate::Outcome(id, Outcome::Acknowledged)));
    }
}

/// Describes a failed write, which no retry can fix.
fn write_failure(error: io::Error) -> Failure {
    if error.kind() == io::ErrorKind::BrokenPipe {
        return Failure::definite("stdout closed")
            .fix("restart pgoutbox with a process reading its output");
    }
    Failure::definite("cannot write to stdout").cause(error)
}

#[cfg(any(test, feature = "internals"))]
pub mod example;
#[cfg(test)]
mod tests;
