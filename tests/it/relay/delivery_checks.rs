//! Runs real relays and brokers under a random workload, and passes the result to the checker,
//! which compares the committed events with the delivered ones. It must find nothing wrong with a
//! correct relay, and must detect each deliberate bug of the `sabotage` feature.
//!
//! The submodule `sabotaged` enables those bugs. The others run a correct relay through a
//! disturbance: changing partition leaders (`leaders`), an added partition (`partitions`), RabbitMQ
//! failures (`rabbit`), and a Kafka that stops responding (`unresponsive_kafka`).

mod sabotaged;
mod leaders;
mod partitions;
mod rabbit;
mod unresponsive_kafka;

pub(crate) use partitions::assert_order_in_partitions;

use crate::checker::{Workload, judge_topics, read_all_committed};
use crate::support::{Database, Reader, Relay, Server, Settings, Topics, kafka_brokers};

on_postgres!(a_correct_relay_passes_the_checker_under_load);

/// The workload has commits, rollbacks, savepoints, aggregates that several writers share, and
/// large transactions.
async fn a_correct_relay_passes_the_checker_under_load(server: Server) {
    let database = Database::create(server, "checked").await;
    database.create_outbox().await;
    let topics = Topics::new(&kafka_brokers(), "checked");
    let settings = Settings::new(&database, &topics);
    Relay::init(&settings, &database.admin_url());
    let mut relay = Relay::streaming(&settings).await;

    // Each writer runs 100 transactions, one of which has 5,000 rows per aggregate.
    let workload = Workload { transactions: 100, big: 5000, ..Workload::default() };
    let history = workload.run(&database).await;
    let mut reader = Reader::new(&topics);
    let report = judge_topics(&history, read_all_committed(&history, &mut reader), &topics);
    report.assert_clean();
    // Nothing has failed, so nothing was sent twice.
    assert_eq!(report.duplicates, 0);

    let end = database.wal_end().await;
    database.wait_confirmed(end).await;
    assert!(relay.terminate().await.success());
}
