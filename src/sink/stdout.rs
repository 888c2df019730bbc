//! One line an event: JSON for a pipe, and on a terminal what a person looks for.
//!
//! A pipe whose reader sleeps blocks its writer for as long as it likes, so a thread of its own does
//! the writing. An event is acknowledged once its line has been written and flushed; after the reader
//! has gone, nothing is acknowledged.

mod line;
mod glance;

use std::io::{self, IsTerminal, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::Duration;
use std::{mem, thread};

use futures_util::future::BoxFuture;
use tokio::sync::oneshot;

use self::glance::glance;
pub use self::line::Line;
use super::{DeliveryId, Lane, Lanes, Mailbox, Outcome, Report, SinkClient};
use crate::primitives::failure::{Class, Failure};
use crate::primitives::terminal::terminal_size;
use crate::routing::RoutedEvent;

/// Bytes of lines that may wait for the writer; the last event may exceed it.
const MAX_WAITING: usize = 1 << 20;

#[derive(Debug)]
pub struct StdoutSink {
    is_terminal: bool,
    gathered: Lines,
    lines: Sender<Lines>,
    /// Bytes in `lines`.
    waiting: Arc<AtomicUsize>,
    /// Ends with the writer.
    writer: oneshot::Receiver<()>,
    mailbox: Mailbox,
}

/// Lines on their way to the writer, with their deliveries.
#[derive(Debug, Default)]
struct Lines {
    text: Vec<u8>,
    deliveries: Vec<DeliveryId>,
    /// An event found no room after these, and is owed a [`Report::Room`].
    refused: bool,
}

/// Standard output, with what it shows best: lines for people if it is a terminal.
pub fn start(mailbox: Mailbox) -> io::Result<StdoutSink> {
    let output = io::stdout();
    let is_terminal = output.is_terminal();
    Ok(StdoutSink { is_terminal, ..StdoutSink::start(output, mailbox)? })
}

impl StdoutSink {
    /// Starts a writer of JSON to `output`: the process's standard output, but for tests.
    ///
    /// # Errors
    ///
    /// If the system has no thread left.
    pub fn start(output: impl Write + Send + 'static, mailbox: Mailbox) -> io::Result<Self> {
        #[expect(clippy::disallowed_methods, reason = "`MAX_WAITING` bounds what is in it")]
        let (lines, taken) = mpsc::channel();
        let waiting = Arc::<AtomicUsize>::default();
        let (alive, writer) = oneshot::channel::<()>();
        let left = Arc::clone(&waiting);
        let reports = mailbox.clone();
        thread::Builder::new().name("stdout-sink".to_owned()).spawn(move || {
            write_lines(&taken, &left, output, &reports);
            drop(alive);
        })?;
        let gathered = Lines::default();
        Ok(Self { is_terminal: false, gathered, lines, waiting, writer, mailbox })
    }
}

impl SinkClient for StdoutSink {
    fn lane(&mut self, _: &RoutedEvent) -> (Lane, bool) {
        (Lane(0), true)
    }

    fn lanes(&self) -> Lanes {
        Lanes::Unlimited
    }

    /// Takes one event, unless too much is waiting for the writer already.
    fn enqueue(&mut self, id: DeliveryId, _: Lane, event: &RoutedEvent) -> bool {
        if self.waiting.load(Ordering::Relaxed) + self.gathered.text.len() >= MAX_WAITING {
            self.gathered.refused = true;
            self.seal();
            return false;
        }
        if self.is_terminal {
            self.gathered.text.extend_from_slice(glance(event, terminal_size().0).as_bytes());
            self.gathered.deliveries.push(id);
        } else if let Err(failure) = self.gathered.push(id, event) {
            self.mailbox.outcome(id, Outcome::Rejected(failure));
        }
        true
    }

    /// Lets everything taken so far be written.
    fn seal(&mut self) {
        let lines = mem::take(&mut self.gathered);
        self.waiting.fetch_add(lines.text.len(), Ordering::Relaxed);
        // A writer that has ended has reported why.
        self.lines.send(lines).ok();
    }

    /// Writes what was taken, for at most `grace`. A pipe that is not read keeps its thread, which
    /// ends with the process.
    fn stop(mut self: Box<Self>, grace: Duration) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            self.seal();
            drop(self.lines);
            if tokio::time::timeout(grace, self.writer).await.is_err() {
                tracing::warn!("standard output was not flushed within the grace period");
            }
        })
    }
}

impl Lines {
    fn push(&mut self, id: DeliveryId, event: &RoutedEvent) -> Result<(), Failure> {
        let before = self.text.len();
        if let Err(error) = serde_json::to_writer(&mut self.text, &Line(event)) {
            self.text.truncate(before);
            return Err(
                Failure::new(Class::Poison, "cannot serialize the event as JSON").cause(error)
            );
        }
        self.text.push(b'\n');
        self.deliveries.push(id);
        Ok(())
    }

    fn append(&mut self, mut later: Self) {
        self.text.append(&mut later.text);
        self.deliveries.append(&mut later.deliveries);
        self.refused |= later.refused;
    }
}

/// Writes until the sink closes or `output` fails.
fn write_lines(
    lines: &Receiver<Lines>,
    waiting: &AtomicUsize,
    mut output: impl Write,
    mailbox: &Mailbox,
) {
    while let Ok(mut taken) = lines.recv() {
        // Whatever gathered during the last write is written at once.
        lines.try_iter().for_each(|later| taken.append(later));
        waiting.fetch_sub(taken.text.len(), Ordering::Relaxed);
        if taken.refused {
            mailbox.put(Report::Room);
        }
        if let Err(error) = output.write_all(&taken.text).and_then(|()| output.flush()) {
            mailbox.put(Report::Blocked { destination: None, failure: refusal(error) });
            return;
        }
        let written = taken.deliveries.into_iter();
        mailbox.put_all(written.map(|id| Report::Outcome(id, Outcome::Acknowledged)));
    }
}

fn refusal(error: io::Error) -> Failure {
    if error.kind() == io::ErrorKind::BrokenPipe {
        return Failure::definite("stdout closed")
            .fix("restart pgoutbox with a process reading its output");
    }
    Failure::definite("cannot write to stdout").cause(error)
}

#[cfg(test)]
mod tests;
