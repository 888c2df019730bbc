//! Tests polling with a lot of data: one large transaction, a backlog of many transactions, and an
//! oversized event.

use super::PolledOutbox;
use crate::checker::{Workload, judge_topics, read_all_committed};
use crate::support::{Reader, Relay, Server, small_unless_soak};

on_postgres!(
    a_large_transaction_is_read_in_pages,
    a_backlog_is_read_in_order_and_resumed,
    an_event_that_is_too_large_is_parked,
);

const MIB: u64 = 1 << 20;

/// The events arrive in order, and the relay's memory stays bounded.
async fn a_large_transaction_is_read_in_pages(server: Server) {
    let outbox = PolledOutbox::create(server, "polllarge").await;
    // The topic has one partition and one replica.
    outbox.topics.create("order", 1, 1, &[]).await;
    let rows = small_unless_soak(120_000, 1_000_000);
    let sql = outbox.database.sql();
    sql.run(&format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
         SELECT 'order', 'a', 'happened', jsonb_build_object('n', n, 'p', repeat('x', 500)) FROM generate_series(1, {rows}) n"
    ))
    .await;
    let relay = Relay::streaming(&outbox.settings).await;
    let mut reader = Reader::new(&outbox.topics);
    reader.read_count(rows);
    // A payload begins with `{"n": 123,`, so its number starts at byte 6.
    let number = |text: &str| text[6..text.find(',').unwrap()].parse::<usize>().unwrap();
    let numbers = reader.read_to_end().iter().map(|record| number(record.text()));
    assert!(numbers.eq(1..=rows), "an event is missing, repeated or out of order");
    let peak_mib = relay.peak_memory() / MIB;
    assert!(peak_mib < 200, "the relay used {peak_mib} MiB of memory");
}

/// The relay is killed four times during the backlog, and resumes from its stored progress each
/// time.
async fn a_backlog_is_read_in_order_and_resumed(server: Server) {
    let outbox = PolledOutbox::create(server, "pollback").await;
    // `big` gives each writer one transaction of 4,000 rows per aggregate.
    let workload = Workload { transactions: 30, big: 4000, ..Workload::default() };
    let history = workload.run(&outbox.database).await;
    let mut reader = Reader::new(&outbox.topics);
    for _ in 0..4 {
        let mut relay = Relay::start(&outbox.settings);
        // Each relay sends about an eighth of the backlog, so that all four kills should come
        // before its end.
        reader.read_count(reader.records().len() + history.len() / 8);
        relay.kill();
    }
    let _relay = Relay::streaming(&outbox.settings).await;
    let records = read_all_committed(&history, &mut reader);
    judge_topics(&history, records, &outbox.topics).assert_clean();
    // The restarts may cause duplicates, but only a bounded number.
    let (record_count, event_count) = (records.len(), history.len());
    assert!(record_count < event_count * 3, "{record_count} records for {event_count} events");
}

/// As in streaming mode, the event is parked with a reference to its row, and does not delay other
/// keys.
async fn an_event_that_is_too_large_is_parked(server: Server) {
    let outbox = PolledOutbox::create(server, "pollbig").await;
    let settings = outbox.settings.clone().with("source.postgres.max_event_size", "20KiB");
    let mut relay = Relay::streaming(&settings).await;
    // Event 1 has 64 kB of poorly compressible text.
    outbox.database.sql().run(
        "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
         VALUES ('order', 'a', 'big', jsonb_build_object('n', 1, 'p', (SELECT string_agg(md5(n::text), '') FROM generate_series(1, 2000) n)))",
    )
    .await;
    outbox.database.insert("order", "b", 2).await;
    let mut reader = Reader::new(&outbox.topics);
    reader.read_count(1);
    outbox.database.wait_parked([1]).await;
    assert!(relay.terminate().await.success());

    // With the default size limit, the parked event is delivered.
    let _relay = Relay::streaming(&outbox.settings).await;
    reader.read_count(2);
    assert!(reader.records()[1].text().starts_with("{\"n\": 1"), "{:?}", reader.records());
}
