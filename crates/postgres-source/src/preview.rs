//! A read-only source that needs nothing but `SELECT`, for `run --url` and `tail`.
//!
//! The preview stores nothing and updates no row, so it is safe beside any other reader of the
//! outbox, and it also works on a standby server. In return it is not a durable relay: it misses
//! the rows that are written while it is stopped, and those that are deleted between two queries.
//!
//! To *show* a row is to send it to the relay. A *preview round* shows the new
//! rows of every table. Unlike a polling round, it stores no progress.
//!
//! Updated rows look new, so the preview remembers the *key* of each row that it has shown or that
//! existed at the start. This is not an ordering key. It consists of the row's *rank*, which is its
//! value in the order column or its creation time, and a digest of its identifying columns. Every
//! row whose rank is below the *floor* counts as known without a key.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `known_rows` | Tells a new row from an old one that was updated, in bounded memory |
//! | `watched_table` | The queries that find and fetch the new rows of one table |
//! | `reader` | The task that repeats those queries, paces them, and sends the rows to the relay |

mod known_rows;
mod watched_table;
mod reader;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pgoutbox_config::{Config, PostgresConfig, PreviewStart};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::window::Window;
use pgoutbox_relay::source::{Batch, Health};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;

use self::reader::{Output, PreviewReader};

/// How many batches may wait for the relay.
const CHANNEL_CAPACITY: usize = 4;

/// How often the source tells the liveness probe that it is running.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);

/// A running preview. Dropping it ends the task and closes its connection.
#[derive(Debug)]
pub struct Preview {
    /// The source's state, which the tasks update for the relay's status and liveness probe.
    health: Arc<Mutex<Health>>,
    /// The reader and the liveness heartbeat.
    tasks: JoinSet<Failure>,
}

impl Preview {
    /// Notes which rows exist, and starts to read. Every row that commits after this returns is
    /// new. `start` selects the existing rows that are sent too.
    #[boxed]
    pub async fn start(
        config: &Config<PostgresConfig>,
        start: &PreviewStart,
        window: Window,
    ) -> Result<(Self, mpsc::Receiver<Batch>), Failure> {
        let (sender, batches) = mpsc::channel(CHANNEL_CAPACITY);
        let health = Arc::new(Mutex::new(Health::default()));
        let output = Output::new(sender, window, Arc::clone(&health));
        let reader = Box::pin(PreviewReader::open(config, start, output)).await?;

        let mut tasks = JoinSet::new();
        tasks.spawn(Box::pin(reader.run()));
        tasks.spawn(report_liveness(Arc::clone(&health)));
        Ok((Self { health, tasks }, batches))
    }

    pub fn health(&self) -> Health {
        self.health.lock().clone()
    }

    /// Waits for the failure that ends the preview. Safe to cancel.
    pub async fn ended(&mut self) -> Failure {
        match self.tasks.join_next().await {
            Some(Ok(failure)) => failure,
            _ => Failure::transient("the preview stopped unexpectedly"),
        }
    }
}

/// Raises `Health::reader_iterations` on a timer, which keeps the liveness probe passing even
/// during a long scan. That cannot hide a hanging query, because each query has its own deadline.
///
/// The function never returns. It has its return type only to share a `JoinSet` with the reader.
async fn report_liveness(health: Arc<Mutex<Health>>) -> Failure {
    loop {
        health.lock().reader_iterations += 1;
        sleep(HEARTBEAT_INTERVAL).await;
    }
}
