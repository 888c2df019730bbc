//! Partitions whose leader changes under load.

use crate::checker::{Workload, judge_topics, read_all};
use crate::support::{Database, PrivateKafka, Reader, Relay, Server, Settings, Topics, sized};

on_postgres!(leaders_that_change_lose_and_reorder_nothing);

/// Two brokers have the partitions in turn: one of them is killed, comes back, is given its
/// partitions again, and leaves in an orderly way. What is acknowledged with one copy alone stays,
/// since that copy is the leader's.
async fn leaders_that_change_lose_and_reorder_nothing(server: Server) {
    let mut kafka = PrivateKafka::lent_pair().await;
    let database = Database::create(server, "leaders").await;
    database.create_outbox().await;
    let topics = Topics::new(&kafka.brokers(), "leaders");
    let workload = Workload::endless();
    for word in workload.types {
        topics.create(word, 4, 2, &[]).await;
    }
    let settings = Settings::new(&database, &topics).with_forced_resizes();
    Relay::init(&settings, &database.admin_url());
    let mut relay = Relay::streaming(&settings).await;

    let load = workload.start(&database).await;
    relay.wait_for_log(&["resized the producer pool"]).await;
    let mut seen = 0;
    for round in 0..sized(2, 8) {
        more(&topics, &mut seen);
        match round % 2 {
            0 => kafka.kill(1),
            _ => kafka.stop(1).await,
        }
        // All leaders are on the first broker now.
        kafka.wait_ready(1).await;
        more(&topics, &mut seen);
        kafka.start_again(1).await;
        kafka.wait_leads(1, &topics).await;
    }
    let history = load.stop().await;
    let mut reader = Reader::new(&topics);
    let records = read_all(&history, &mut reader);
    judge_topics(&history, records, &topics).assert_clean();
    assert_eq!(relay.counter("pgoutbox_reconnects_total", &["peer=\"source\""]).await, 0.0);
}

/// Waits for more records than have been seen so far. With a reader of its own each time: librdkafka's
/// consumer can lock itself up when a broker goes whose partitions it reads.
pub(super) fn more(topics: &Topics, seen: &mut usize) {
    *seen = Reader::new(topics).read_count(*seen + 200).len();
}
