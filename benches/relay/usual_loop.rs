//! Implements the child process `loop`, a typical handwritten outbox poller: it selects unprocessed
//! rows, sends them to Kafka, and marks them. The benchmarks `polling/…` and `compare/…` compare
//! the relay with it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::Duration;
use std::{io, thread};

use rdkafka::ClientContext;
use rdkafka::config::ClientConfig;
use rdkafka::message::DeliveryResult;
use rdkafka::producer::{BaseRecord, ProducerContext, ThreadedProducer};
use serde_json::{Value, json};
use tokio_postgres::{Client, NoTls, Statement};

const MAX_BATCH_ROWS: usize = 100;
/// How long the loop sleeps after a batch that was not full.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

static IS_STDIN_CLOSED: AtomicBool = AtomicBool::new(false);

/// A producer context that signals each acknowledged record on its channel. A failed delivery ends
/// the program, because an unacknowledged row must not be marked.
struct AckNotifier(Sender<()>);

impl ClientContext for AckNotifier {}

impl ProducerContext for AckNotifier {
    type DeliveryOpaque = ();

    fn delivery(&self, result: &DeliveryResult<'_>, (): ()) {
        assert!(result.is_ok());
        self.0.send(()).unwrap();
    }
}

/// Runs `loop URL BROKERS TOPIC TABLE` until standard input is closed. Returns the number of sent
/// rows as JSON.
pub(crate) fn run(arguments: &[String]) -> Value {
    let [url, brokers, topic, table] = arguments else { panic!("loop URL BROKERS TOPIC TABLE") };
    thread::spawn(|| {
        io::copy(&mut io::stdin(), &mut io::sink()).unwrap();
        IS_STDIN_CLOSED.store(true, Ordering::SeqCst);
    });

    let (sender, acknowledgements) = mpsc::channel();
    let producer: ThreadedProducer<AckNotifier> = ClientConfig::new()
        .set("bootstrap.servers", brokers)
        .set("enable.idempotence", "true")
        .create_with_context(AckNotifier(sender))
        .unwrap();

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let sent = runtime.block_on(async {
        let (mut client, connection) = tokio_postgres::connect(url, NoTls).await.unwrap();
        tokio::spawn(connection);
        let statements = Statements::prepare(&client, table).await;
        let mut sent = 0;
        while !IS_STDIN_CLOSED.load(Ordering::SeqCst) {
            let batch_rows =
                process_batch(&mut client, &statements, &producer, &acknowledgements, topic).await;
            sent += batch_rows;
            // Sleeping after full batches too would limit the loop to 200 events per second.
            if batch_rows < MAX_BATCH_ROWS {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        sent
    });
    json!({ "sent": sent })
}

struct Statements {
    select: Statement,
    mark: Statement,
}

impl Statements {
    async fn prepare(client: &Client, table: &str) -> Self {
        let select = format!(
            "SELECT id::text, aggregate_id, payload::text FROM {table} WHERE processed_at IS NULL
             ORDER BY created_at LIMIT {MAX_BATCH_ROWS} FOR UPDATE SKIP LOCKED"
        );
        let mark =
            format!("UPDATE {table} SET processed_at = now() WHERE id = ANY ($1::text[]::uuid[])");
        Self {
            select: client.prepare(&select).await.unwrap(),
            mark: client.prepare(&mark).await.unwrap(),
        }
    }
}

/// Selects, sends and marks one batch in a single transaction. Returns the number of its rows.
async fn process_batch(
    client: &mut Client,
    statements: &Statements,
    producer: &ThreadedProducer<AckNotifier>,
    acknowledgements: &Receiver<()>,
    topic: &str,
) -> usize {
    let transaction = client.transaction().await.unwrap();
    let rows = transaction.query(&statements.select, &[]).await.unwrap();
    for row in &rows {
        let key: &str = row.get(1);
        let payload: &str = row.get(2);
        let record = BaseRecord::to(topic).key(key).payload(payload);
        producer.send(record).map_err(|(error, _)| error).unwrap();
    }

    if !rows.is_empty() {
        // Count the acknowledgements, because rust-rdkafka's `flush` takes 100 ms however soon the
        // broker responds.
        for _ in &rows {
            acknowledgements.recv_timeout(Duration::from_secs(60)).unwrap();
        }
        let ids: Vec<&str> = rows.iter().map(|row| row.get(0)).collect();
        transaction.execute(&statements.mark, &[&ids]).await.unwrap();
    }
    transaction.commit().await.unwrap();
    rows.len()
}
