//! Tests polling a table whose `created_at` holds local time east of UTC, which the relay reads as
//! a time in the future.

use std::time::{SystemTime, UNIX_EPOCH};

use super::PolledOutbox;
use crate::support::{Reader, Relay, Server, deduplicated_texts, run_parked, wait_until};

on_postgres!(a_creation_time_in_the_future_stops_neither_new_nor_parked_events);

/// This is the default of Kafka 4.
const AT_MOST_ONE_HOUR_AHEAD: (&str, &str) = ("message.timestamp.after.max.ms", "3600000");

async fn a_creation_time_in_the_future_stops_neither_new_nor_parked_events(server: Server) {
    let outbox = PolledOutbox::create(server, "tokyo").await;
    let PolledOutbox { database, topics, settings } = &outbox;
    let use_local_time = "SET timezone = 'UTC';
        ALTER TABLE outbox ALTER created_at TYPE timestamp, ALTER created_at SET DEFAULT now() + interval '9 hours'";
    database.sql().run(use_local_time).await;

    // The topic is too small for event 1, which is therefore parked with its creation time.
    let too_small = [AT_MOST_ONE_HOUR_AHEAD, ("max.message.bytes", "64")];
    topics.create("order", /* partitions */ 1, /* replicas */ 1, &too_small).await;
    let _relay = Relay::streaming(settings).await;
    database.insert("order", "a", 1).await;
    database.wait_parked([1]).await;

    topics.configure("order", &[AT_MOST_ONE_HOUR_AHEAD]).await;
    wait_until("the parked event to be delivered", async || {
        // Ignore the exit code, because the command fails once nothing is parked.
        run_parked(settings, &["retry", "--all"]);
        database.parked_numbers(/* state */ "parked").await.is_empty().then_some(())
    })
    .await;
    database.insert("order", "a", 2).await;

    let mut reader = Reader::new(topics);
    reader.read_until("both events", |all| deduplicated_texts(all).len() == 2);
    // No record may have the row's future creation time as its timestamp.
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis();
    for record in reader.records() {
        assert!(u128::try_from(record.timestamp.unwrap()).unwrap() <= now_ms);
    }
}
