//! Tests that no event is repeated, whichever way the previous session has ended.

use super::{
    FOUND_MESSAGE, Fixture, THREE_EVENTS, found_count, wait_for_deliveries, wait_for_metric,
};
use crate::support::{
    Database, KafkaProxy, PrivatePostgres, Relay, Server, kafka_brokers, wait_until,
};

in_fast_suite!(a_crash_repeats_nothing_and_the_found_events_are_counted);
on_postgres!(
    with_the_switch_off_a_crash_repeats_the_unconfirmed_events,
    a_lost_database_connection_repeats_nothing,
    a_postgres_crash_with_a_new_process_repeats_nothing,
    a_clean_stop_within_a_large_transaction_repeats_nothing,
    a_crash_while_a_key_is_held_repeats_nothing_of_the_other_keys,
    shards_that_share_a_partition_repeat_nothing,
    a_relay_that_has_caught_up_fetches_nothing,
);

async fn a_crash_repeats_nothing_and_the_found_events_are_counted(server: Server) {
    let fixture = Fixture::new(server).await;
    fixture.deliver_and_crash(&THREE_EVENTS).await;
    // No relay has read this event, so the next one must look for it in vain, and send it.
    fixture.insert(&[("a", 4)]).await;

    let mut relay = fixture.restart().await;
    assert_eq!(fixture.numbers(), [1, 2, 3, 4]);
    wait_for_metric(&relay, "pgoutbox_events_found_total", 3).await;
    assert_eq!(found_count(&relay).await, 3);
    relay.wait_for_log(&[FOUND_MESSAGE, "INFO", "\"events\":3"]).await;

    assert!(relay.terminate().await.success());
    assert_eq!(relay.whole_log().matches(FOUND_MESSAGE).count(), 1);
}

async fn with_the_switch_off_a_crash_repeats_the_unconfirmed_events(server: Server) {
    let mut fixture = Fixture::new(server).await;
    let proxy = KafkaProxy::start(&kafka_brokers()).await;
    fixture.settings = fixture
        .settings
        .with("sinks.events.kafka.brokers", vec![proxy.address()])
        .without_duplicate_prevention();
    fixture.deliver_and_crash(&THREE_EVENTS).await;

    let relay = fixture.restart().await;
    assert_eq!(fixture.numbers(), [1, 2, 3, 1, 2, 3]);
    assert_eq!(found_count(&relay).await, 0);
    assert_eq!(proxy.fetch_count(), 0);
}

async fn a_lost_database_connection_repeats_nothing(server: Server) {
    let fixture = Fixture::new(server).await;
    let relay = fixture.start_blocked_relay().await;
    fixture.insert(&THREE_EVENTS).await;
    wait_for_deliveries(&relay, 3).await;

    let walsender = fixture.database.walsender().await.unwrap();
    fixture.database.sql().run(&format!("SELECT pg_terminate_backend({})", walsender.pid)).await;
    fixture.insert(&[("a", 4)]).await;
    wait_for_metric(&relay, "pgoutbox_events_found_total", 3).await;
    fixture.reader().read_count(4);
    assert_eq!(fixture.numbers(), [1, 2, 3, 4]);
}

async fn a_postgres_crash_with_a_new_process_repeats_nothing(server: Server) {
    let mut postgres = PrivatePostgres::start(server, /* settings */ &[]).await;
    let database = Database::create_on(&postgres.cluster(), "tails").await;
    let mut fixture = Fixture::uninitialized(database, &kafka_brokers()).await;
    fixture.init(/* partitions */ 1, /* replicas */ 1, &[]).await;
    fixture.deliver_and_crash(&THREE_EVENTS).await;

    postgres.kill();
    postgres.start_again().await;
    fixture.database.reconnect().await;
    fixture.insert(&[("a", 4)]).await;

    let _relay = fixture.restart().await;
    assert_eq!(fixture.numbers(), [1, 2, 3, 4]);
}

async fn a_clean_stop_within_a_large_transaction_repeats_nothing(server: Server) {
    let fixture = Fixture::new(server).await;
    // At this rate, the transaction takes far longer than the test waits before the stop.
    let slow = fixture.settings.clone().with("max_rate", 20).with("grace_period", "1s");
    let mut relay = Relay::streaming(&slow).await;
    let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
                  SELECT 'order', n % 7, 'happened', jsonb_build_object('n', n)
                  FROM generate_series(1, 2000) AS n";
    fixture.database.sql().run(insert).await;
    wait_for_deliveries(&relay, 20).await;
    assert!(relay.terminate().await.success());
    assert!(fixture.numbers().len() < 2000, "the stop came after the transaction");

    let _relay = fixture.restart().await;
    assert_eq!(fixture.numbers(), Vec::from_iter(1..=2000));
}

async fn a_crash_while_a_key_is_held_repeats_nothing_of_the_other_keys(server: Server) {
    let mut fixture = Fixture::new(server).await;
    fixture.topics.configure("order", &[("max.message.bytes", "2000")]).await;
    // The blockers keep the slot back even if a slow machine gives the relay time to park the key.
    let mut relay = fixture.start_blocked_relay().await;
    let insert_oversized = "
        INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
        VALUES ('order', 'held', 'happened', jsonb_build_object('n', 1, 'p', repeat('p', 3000)))";
    fixture.database.sql().run(insert_oversized).await;
    wait_for_metric(&relay, "pgoutbox_events_failed_total", 1).await;
    fixture.insert(&[("a", 2), ("held", 3), ("a", 4), ("b", 5)]).await;
    wait_for_deliveries(&relay, 3).await;
    relay.kill();

    fixture.settings = fixture.settings.with_short_waits();
    let _relay = fixture.restart().await;
    fixture.database.wait_parked([1, 3]).await;
    assert_eq!(fixture.numbers(), [2, 4, 5]);

    fixture.topics.configure("order", /* default settings */ &[]).await;
    fixture.database.wait_parked([]).await;
    assert_eq!(fixture.numbers(), [2, 4, 5, 1, 3]);
}

async fn shards_that_share_a_partition_repeat_nothing(server: Server) {
    let database = Database::create(server, "tails").await;
    let mut fixture = Fixture::uninitialized(database, &kafka_brokers()).await;
    fixture.settings = fixture.settings.with_shards(2);
    fixture.init(/* partitions */ 1, /* replicas */ 1, &[]).await;

    let mut shards = [0, 1].map(|index| Relay::start_shard(&fixture.blocked_settings(), index));
    for shard in &mut shards {
        shard.wait_state("streaming").await;
    }
    fixture.insert_blockers().await;
    for number in 1..=20 {
        fixture.database.insert("order", &number.to_string(), number).await;
    }
    fixture.reader().read_count(20);
    for shard in &mut shards {
        shard.kill();
    }

    let shards = [0, 1].map(|index| Relay::start_shard(&fixture.settings, index));
    wait_until("both shards to find their events", async || {
        let first = shards[0].metric("pgoutbox_events_found_total", &[]).await?;
        let second = shards[1].metric("pgoutbox_events_found_total", &[]).await?;
        (first > 0.0 && second > 0.0 && first + second == 20.0).then_some(())
    })
    .await;
    let mut numbers = fixture.numbers();
    numbers.sort_unstable();
    assert_eq!(numbers, Vec::from_iter(1..=20));
}

async fn a_relay_that_has_caught_up_fetches_nothing(server: Server) {
    let mut fixture = Fixture::new(server).await;
    let proxy = KafkaProxy::start(&kafka_brokers()).await;
    fixture.settings = fixture.settings.with("sinks.events.kafka.brokers", vec![proxy.address()]);
    fixture.topics.create("invoice", /* partitions */ 1, /* replicas */ 1, &[]).await;
    fixture.deliver_and_crash(&THREE_EVENTS).await;
    assert_eq!(proxy.fetch_count(), 0, "the first relay had no old events");

    let mut relay = fixture.restart().await;
    relay.wait_for_log(&[FOUND_MESSAGE]).await;
    // The reader's last request may still be on its way, and arrives during this delivery.
    fixture.insert(&[("a", 4)]).await;
    fixture.wait_all_confirmed().await;
    let fetches_of_takeover = proxy.fetch_count();
    assert!(fetches_of_takeover > 0);

    // The relay has not used the topic `invoice` before.
    fixture.database.insert("invoice", "a", 5).await;
    fixture.insert(&[("b", 6)]).await;
    fixture.wait_all_confirmed().await;
    assert!(relay.terminate().await.success());

    let _relay = fixture.restart().await;
    fixture.insert(&[("b", 7)]).await;
    fixture.wait_all_confirmed().await;
    assert_eq!(fixture.numbers(), [1, 2, 3, 4, 6, 7]);
    assert_eq!(proxy.fetch_count(), fetches_of_takeover);
}
