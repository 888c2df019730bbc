//! Many rows at once: one transaction with many, and many transactions while no relay ran.

use super::PolledOutbox;
use crate::checker::{Workload, judge_topics, read_all};
use crate::support::{Reader, Relay, Server, sized};

on_postgres!(
    a_large_transaction_is_read_in_pages,
    a_backlog_is_read_in_order_and_resumed,
    an_event_that_is_too_large_is_parked,
);

const MIB: u64 = 1 << 20;

/// In order, and in bounded memory.
async fn a_large_transaction_is_read_in_pages(server: Server) {
    let outbox = PolledOutbox::create(server, "polllarge").await;
    outbox.topics.create("order", 1, 1, &[]).await;
    let rows = sized(120_000, 1_000_000);
    let sql = outbox.database.sql();
    sql.run(&format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
         SELECT 'order', 'a', 'happened', jsonb_build_object('n', n, 'p', repeat('x', 500)) FROM generate_series(1, {rows}) n"
    ))
    .await;
    let relay = Relay::streaming(&outbox.settings).await;
    let mut reader = Reader::new(&outbox.topics);
    reader.read_count(rows);
    let number = |text: &str| text[6..text.find(',').unwrap()].parse::<usize>().unwrap();
    let numbers = reader.read_to_end().iter().map(|record| number(record.text()));
    assert!(numbers.eq(1..=rows), "each once, and in order");
    let peak = relay.peak_memory() / MIB;
    assert!(peak < 200, "{peak} MiB");
}

/// Killed again and again on its way through, the relay goes on where it was.
async fn a_backlog_is_read_in_order_and_resumed(server: Server) {
    let outbox = PolledOutbox::create(server, "pollback").await;
    let workload = Workload { transactions: 30, big: 4000, ..Workload::default() };
    let history = workload.run(&outbox.database).await;
    let mut reader = Reader::new(&outbox.topics);
    for _ in 0..4 {
        let mut relay = Relay::start(&outbox.settings);
        reader.read_count(reader.records().len() + history.len() / 8);
        relay.kill();
    }
    let _relay = Relay::streaming(&outbox.settings).await;
    let records = read_all(&history, &mut reader);
    judge_topics(&history, records, &outbox.topics).assert_clean();
    assert!(records.len() < history.len() * 3, "{} of {}", records.len(), history.len());
}

/// It is parked by its row, as one from the WAL, and holds up nobody.
async fn an_event_that_is_too_large_is_parked(server: Server) {
    let outbox = PolledOutbox::create(server, "pollbig").await;
    let settings = outbox.settings.clone().with("source.postgres.max_event_size", "20KiB");
    let mut relay = Relay::streaming(&settings).await;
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
    let _relay = Relay::streaming(&outbox.settings).await;
    reader.read_count(2);
    assert!(reader.records()[1].text().starts_with("{\"n\": 1"), "{:?}", reader.records());
}
