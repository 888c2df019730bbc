//! The loop that people write themselves: select what is unsent, send it, mark it.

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

/// Rows at a time, and the pause once there are fewer.
const BATCH: usize = 100;
const PAUSE: Duration = Duration::from_millis(500);

static END: AtomicBool = AtomicBool::new(false);

/// A failed delivery ends the program: nothing that was not acknowledged may get a mark.
struct Acknowledged(Sender<()>);

impl ClientContext for Acknowledged {}

impl ProducerContext for Acknowledged {
    type DeliveryOpaque = ();

    fn delivery(&self, result: &DeliveryResult<'_>, (): ()) {
        assert!(result.is_ok());
        self.0.send(()).unwrap();
    }
}

/// `loop URL BROKERS TOPIC TABLE`, until standard input ends.
pub(crate) fn run(arguments: &[String]) -> Value {
    let [url, brokers, topic, table] = arguments else { panic!("loop URL BROKERS TOPIC TABLE") };
    thread::spawn(|| {
        io::copy(&mut io::stdin(), &mut io::sink()).unwrap();
        END.store(true, Ordering::SeqCst);
    });
    let (sender, acknowledgements) = mpsc::channel();
    let producer: ThreadedProducer<Acknowledged> = ClientConfig::new()
        .set("bootstrap.servers", brokers)
        .set("enable.idempotence", "true")
        .create_with_context(Acknowledged(sender))
        .unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let sent = runtime.block_on(async {
        let (mut client, connection) = tokio_postgres::connect(url, NoTls).await.unwrap();
        tokio::spawn(connection);
        let statements = Statements::prepare(&client, table).await;
        let mut sent = 0;
        while !END.load(Ordering::SeqCst) {
            let found = turn(&mut client, &statements, &producer, &acknowledgements, topic).await;
            sent += found;
            // With a pause after each batch it would never send more than 200 events a second.
            if found < BATCH {
                tokio::time::sleep(PAUSE).await;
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
             ORDER BY created_at LIMIT {BATCH} FOR UPDATE SKIP LOCKED"
        );
        let mark =
            format!("UPDATE {table} SET processed_at = now() WHERE id = ANY ($1::text[]::uuid[])");
        Self {
            select: client.prepare(&select).await.unwrap(),
            mark: client.prepare(&mark).await.unwrap(),
        }
    }
}

/// One transaction. Gives how many rows there were.
async fn turn(
    client: &mut Client,
    statements: &Statements,
    producer: &ThreadedProducer<Acknowledged>,
    acknowledgements: &Receiver<()>,
    topic: &str,
) -> usize {
    let transaction = client.transaction().await.unwrap();
    let rows = transaction.query(&statements.select, &[]).await.unwrap();
    for row in &rows {
        let (key, payload): (&str, &str) = (row.get(1), row.get(2));
        let record = BaseRecord::to(topic).key(key).payload(payload);
        producer.send(record).map_err(|(error, _)| error).unwrap();
    }
    if !rows.is_empty() {
        // Not `flush`, which in rust-rdkafka takes 100 ms however soon the broker responds.
        for _ in &rows {
            acknowledgements.recv_timeout(Duration::from_secs(60)).unwrap();
        }
        let ids: Vec<&str> = rows.iter().map(|row| row.get(0)).collect();
        transaction.execute(&statements.mark, &[&ids]).await.unwrap();
    }
    transaction.commit().await.unwrap();
    rows.len()
}
