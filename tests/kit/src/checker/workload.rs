//! Writes random transactions to the outbox, and records a `History` against which tests check the
//! deliveries.
//!
//! Several connections write to the same aggregates concurrently. Each aggregate has a counter row,
//! which reveals the commit order: a writer takes its events' sequence numbers from that row in the
//! same transaction, so it holds the row lock until it commits, and the writer of the next number
//! commits later. A rollback undoes the increment too.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_postgres::{Client, Statement};
use uuid::{Builder, Uuid};

use super::{Event, History};
use crate::support::{Database, Sql, is_soak, small_unless_soak};

/// Describes what to write. The default is small, and includes concurrent writers, rollbacks and
/// savepoints.
#[derive(Clone, Debug)]
pub struct Workload {
    /// The seed of all random choices. It is printed, so that a failure can be reproduced.
    pub seed: u64,
    /// The number of concurrent connections.
    pub writers: usize,
    /// The number of transactions per writer.
    pub transactions: usize,
    /// The aggregate types. The default route gives each its own topic.
    pub types: &'static [&'static str],
    /// The number of aggregates per type.
    pub aggregates: usize,
    /// How many rows a transaction writes for each aggregate that it touches.
    pub rows: RangeInclusive<usize>,
    /// Unless this is 0, each writer runs one large transaction halfway through, with this many
    /// rows per aggregate.
    pub big: usize,
    /// The interval between the starts of a writer's transactions. `None` means as fast as
    /// possible.
    pub pace: Option<Duration>,
    /// Whether paced writers slow down after [`FULL_PACE_TIME`].
    pub slows_down: bool,
}

impl Default for Workload {
    fn default() -> Self {
        Self {
            seed: rand::random(),
            writers: 4,
            transactions: 50,
            types: &["order", "payment", "shipment"],
            aggregates: 5,
            rows: 1..=15,
            big: 0,
            pace: None,
            slows_down: !is_soak(),
        }
    }
}

/// How long paced writers keep their pace before they slow down. A test that lasts longer is
/// usually waiting for a server on a busy machine. At the full pace, the writers would build up a
/// backlog that the relay could hardly clear on such a machine.
const FULL_PACE_TIME: Duration = Duration::from_secs(30);

/// How many times longer the interval between transactions is after [`FULL_PACE_TIME`].
const SLOWDOWN_FACTOR: u32 = 3;

/// The probability that a transaction is rolled back.
const ROLLBACK_PROBABILITY: f64 = 0.15;

/// The probability that one aggregate's rows in a transaction are rolled back to a savepoint.
const SAVEPOINT_ROLLBACK_PROBABILITY: f64 = 0.2;

/// Creates the counter table, in which `n` is an aggregate's last sequence number.
const CREATE_COUNTERS_SQL: &str = "
    CREATE TABLE IF NOT EXISTS checker_counter (
      aggregate_type text, aggregate_id text, n bigint NOT NULL DEFAULT 0,
      PRIMARY KEY (aggregate_type, aggregate_id))";

impl Workload {
    /// Returns a workload that runs until it is stopped, at a pace that leaves CPU time for other
    /// tests.
    pub fn endless() -> Self {
        Self {
            transactions: usize::MAX,
            rows: 1..=6,
            pace: Some(Duration::from_millis(small_unless_soak(250, 100))),
            ..Self::default()
        }
    }

    /// Starts the writers on the table `outbox`. Their sequence numbers continue those of any
    /// earlier workload.
    pub async fn start(&self, database: &Database) -> RunningWorkload {
        eprintln!("{self:?}");
        database.sql().run(CREATE_COUNTERS_SQL).await;
        for aggregate_type in self.types {
            let insert = format!(
                "INSERT INTO checker_counter SELECT '{aggregate_type}', 'a-' || i
                 FROM generate_series(1, {}) i ON CONFLICT DO NOTHING",
                self.aggregates
            );
            database.sql().run(&insert).await;
        }

        let stop = Arc::new(AtomicBool::new(false));
        let mut writers = Vec::new();
        for index in 0..self.writers {
            let writer = Writer {
                random: StdRng::seed_from_u64(self.seed.wrapping_add(index as u64)),
                workload: self.clone(),
                stop: Arc::clone(&stop),
                history: History::default(),
            };
            writers.push(tokio::spawn(writer.run(database.connect().await)));
        }
        RunningWorkload { writers, stop }
    }

    /// Runs the workload to completion.
    pub async fn run(&self, database: &Database) -> History {
        self.start(database).await.finish().await
    }
}

/// A handle to the writer tasks of a started workload.
pub struct RunningWorkload {
    writers: Vec<JoinHandle<History>>,
    stop: Arc<AtomicBool>,
}

impl RunningWorkload {
    /// Waits for every writer to finish, and returns their combined history.
    pub async fn finish(self) -> History {
        let mut history = History::default();
        for writer in self.writers {
            history.merge(writer.await.unwrap());
        }
        history
    }

    /// Stops the writers after their current transactions, and returns their combined history.
    pub async fn stop(self) -> History {
        self.stop.store(true, Ordering::Relaxed);
        self.finish().await
    }
}

struct Writer {
    random: StdRng,
    workload: Workload,
    stop: Arc<AtomicBool>,
    history: History,
}

/// A writer's prepared statements.
struct Statements {
    /// Advances an aggregate's counter, and returns the last of the reserved sequence numbers.
    reserve_numbers: Statement,
    insert: Statement,
}

impl Statements {
    async fn prepare(client: &Client) -> Self {
        let reserve_numbers = "UPDATE checker_counter SET n = n + $3
             WHERE aggregate_type = $1 AND aggregate_id = $2 RETURNING n";
        let insert = "INSERT INTO outbox (id, aggregate_type, aggregate_id, type, payload)
             SELECT id::uuid, $1, $2, type, payload::jsonb
             FROM unnest($3::text[], $4::text[], $5::text[]) AS row (id, type, payload)";
        Self {
            reserve_numbers: client.prepare(reserve_numbers).await.unwrap(),
            insert: client.prepare(insert).await.unwrap(),
        }
    }
}

impl Writer {
    async fn run(mut self, mut sql: Sql) -> History {
        let client = sql.client();
        let statements = Statements::prepare(client).await;
        let mut ticks = self.workload.pace.map(interval);
        if let Some(ticks) = &mut ticks {
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        }

        let started = Instant::now();
        for transaction in 0..self.workload.transactions {
            if let Some(ticks) = &mut ticks {
                ticks.tick().await;
                if self.workload.slows_down && started.elapsed() > FULL_PACE_TIME {
                    let slow_pace = ticks.period() * SLOWDOWN_FACTOR;
                    ticks.reset_after(slow_pace);
                }
            }
            if self.stop.load(Ordering::Relaxed) {
                break;
            }
            let is_big = self.workload.big > 0 && transaction == self.workload.transactions / 2;
            self.run_transaction(client, &statements, is_big).await;
        }
        self.history
    }

    /// Runs one random transaction and records its outcome. `is_big` selects the large one, which
    /// always commits.
    async fn run_transaction(
        &mut self,
        client: &mut Client,
        statements: &Statements,
        is_big: bool,
    ) {
        let mut transaction = client.transaction().await.unwrap();
        let mut kept = Vec::new();
        for (aggregate_type, aggregate_id) in self.random_aggregates() {
            let rows = match is_big {
                true => self.workload.big,
                false => self.random.random_range(self.workload.rows.clone()),
            };

            let savepoint = transaction.savepoint("part").await.unwrap();
            let count = i64::try_from(rows).unwrap();
            let counter_row = savepoint
                .query_one(&statements.reserve_numbers, &[&aggregate_type, &aggregate_id, &count])
                .await
                .unwrap();
            let first_number = counter_row.get::<_, i64>(0) - count + 1;

            let events = self.random_events(aggregate_type, &aggregate_id, first_number, rows);
            let ids: Vec<String> = events.iter().map(|event| event.id.to_string()).collect();
            let types: Vec<&str> = events.iter().map(|event| event.event_type.as_str()).collect();
            let payloads: Vec<&str> = events.iter().map(|event| event.payload.as_str()).collect();
            savepoint
                .execute(
                    &statements.insert,
                    &[&aggregate_type, &aggregate_id, &ids, &types, &payloads],
                )
                .await
                .unwrap();

            if self.random.random_bool(SAVEPOINT_ROLLBACK_PROBABILITY) {
                savepoint.rollback().await.unwrap();
                self.history.roll_back(events);
            } else {
                savepoint.commit().await.unwrap();
                kept.extend(events);
            }
        }

        if !is_big && self.random.random_bool(ROLLBACK_PROBABILITY) {
            transaction.rollback().await.unwrap();
            self.history.roll_back(kept);
        } else {
            transaction.commit().await.unwrap();
            self.history.commit(kept);
        }
    }

    /// Picks one to three aggregates, as type and ID. They are sorted, so that all writers lock in
    /// one order and cannot deadlock.
    fn random_aggregates(&mut self) -> BTreeSet<(&'static str, String)> {
        let Workload { types, aggregates, .. } = self.workload;
        let count = self.random.random_range(1..=3);
        (0..count)
            .map(|_| {
                let aggregate_type = types[self.random.random_range(0..types.len())];
                let aggregate = self.random.random_range(1..=aggregates);
                (aggregate_type, format!("a-{aggregate}"))
            })
            .collect()
    }

    fn random_events(
        &mut self,
        aggregate_type: &str,
        aggregate_id: &str,
        first_number: i64,
        rows: usize,
    ) -> Vec<Event> {
        let mut event = |n| Event {
            id: self.random_id(),
            aggregate_type: aggregate_type.to_owned(),
            aggregate_id: aggregate_id.to_owned(),
            event_type: ["created", "changed", "closed"][self.random.random_range(0..3)].to_owned(),
            payload: self.random_payload(n),
            n,
        };
        (first_number..).take(rows).map(&mut event).collect()
    }

    fn random_id(&mut self) -> Uuid {
        Builder::from_random_bytes(self.random.random()).into_uuid()
    }

    /// Returns a payload exactly as PostgreSQL prints `jsonb`, with shorter keys first, so that the
    /// bytes can be compared.
    fn random_payload(&mut self, n: i64) -> String {
        // The padding covers characters of one, two and three bytes, and a JSON escape.
        const PADS: [&str; 4] = ["-", "ö", "客", "\\\""];
        let pad = PADS[self.random.random_range(0..PADS.len())];
        let pad = pad.repeat(self.random.random_range(0..200));
        format!("{{\"n\": {n}, \"pad\": \"{pad}\"}}")
    }
}
