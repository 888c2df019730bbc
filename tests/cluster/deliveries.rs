//! What an independent consumer has read, in order of arrival.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::Result;
use crate::common::blocking::RUNTIME;

/// The resolution of the measured times.
pub const POLL: Duration = Duration::from_millis(25);

/// A background task, aborted on drop.
pub struct Task(JoinHandle<()>);

impl Task {
    pub fn spawn(body: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(RUNTIME.spawn(body))
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Starts a new consumer at the first message.
pub type Reread = Box<dyn Fn() -> Result<(Deliveries, Task)>>;

/// A sink with its route and its consumer.
pub struct Destination {
    pub name: &'static str,
    pub sink: Value,
    pub route: Value,
    pub deliveries: Deliveries,
    /// Set if the broker keeps the messages that were read.
    pub reread: Option<Reread>,
    pub consumer: Task,
}

impl Destination {
    /// Follows the file to which both relays append their standard output.
    pub fn stdout(path: &Path) -> Result<Self> {
        File::create(path)?;
        let mut file = BufReader::new(File::open(path)?);
        let deliveries = Deliveries::default();
        let recorder = deliveries.clone();
        let consumer = Task::spawn(async move {
            let mut line = String::new();
            while file.read_line(&mut line).is_ok() {
                if line.ends_with('\n') {
                    let event: Value = serde_json::from_str(&line).unwrap_or_default();
                    recorder.record(event["payload"].as_str().unwrap_or_default().as_bytes());
                    line.clear();
                } else {
                    sleep(POLL).await;
                }
            }
        });
        let (sink, route) = (json!({"stdout": {}}), json!({"sink": "out"}));
        Ok(Self { name: "stdout", sink, route, deliveries, reread: None, consumer })
    }
}

#[derive(Clone, Default)]
pub struct Deliveries(Arc<Mutex<Vec<(u64, Instant)>>>);

impl Deliveries {
    /// A payload is its event's number. Any other is recorded as 0, which no event has.
    pub fn record(&self, payload: &[u8]) {
        let number = serde_json::from_slice(payload).unwrap_or(0);
        self.0.lock().push((number, Instant::now()));
    }

    pub fn numbers(&self) -> Vec<u64> {
        self.0.lock().iter().map(|(number, _)| *number).collect()
    }

    /// When the first event numbered `from` or higher arrived.
    pub fn first_from(&self, from: u64) -> Result<Instant> {
        let first = self.0.lock().iter().find(|(number, _)| *number >= from).map(|(_, at)| *at);
        Ok(first.ok_or("no new event has arrived")?)
    }
}
