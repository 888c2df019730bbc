//! Tests that resizing the pool of Kafka producers neither loses nor reorders events. The tests in
//! `relay::delivery_checks` also resize it during leader changes and while partitions are added.
//!
//! With *forced resizes*, the pool changes its size every second, to 2, 4, 8 and 1 producers in
//! turn. The relay logs each resize as JSON, with the new size in the field `to`.

use std::time::Duration;

use serde_json::json;

use crate::common::proxy::Proxy;
use crate::support::sink_outbox::{SinkOutbox, assert_complete_and_ordered, event_number_in};
use crate::support::{
    KafkaListener, KafkaOptions, PrivateKafka, Reader, Relay, TokenCheck, TokenServer, Topics,
    kafka_brokers, wait_until,
};

/// Starts a proxy that adds latency to the shared broker. Returns it with the bootstrap address to
/// use.
async fn distant_broker() -> (Proxy, String) {
    let broker_port = kafka_brokers().rsplit(':').next().unwrap().parse().unwrap();
    let proxy = Proxy::start_for_broker(broker_port).await;
    proxy.slow_down(Duration::from_millis(30));
    let address = format!("127.0.0.1:{}", proxy.port());
    (proxy, address)
}

fn resize_count(relay: &Relay) -> usize {
    relay.log().matches("resized the producer pool").count()
}

fn delivered_numbers(topics: &Topics) -> Vec<u32> {
    Reader::new(topics)
        .read_to_end()
        .iter()
        .map(|it| event_number_in(it.text().as_bytes()))
        .collect()
}

/// Inserts batches of events until `is_done` returns true. `written` counts the events, and so is
/// the next event's number. `what` describes the condition for the timeout message.
async fn write_until(
    outbox: &SinkOutbox,
    written: &mut u32,
    what: &str,
    is_done: impl Fn() -> bool,
) {
    wait_until(what, async || {
        outbox.insert_many(*written..*written + 40).await;
        *written += 40;
        is_done().then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_pool_grows_for_a_distant_broker_and_shrinks_when_idle_without_duplicates() {
    let topics = Topics::new(&kafka_brokers(), "pool");
    let (_proxy, brokers) = distant_broker().await;
    topics.create("order", 40, 1, &[]).await;
    // Turn `merge_requests` off, or one producer would be enough and the pool would not grow.
    let sink = json!({"kafka": {"brokers": brokers, "max_producers": 3, "merge_requests": false}});
    let outbox = SinkOutbox::create(sink, json!({"topic": topics.name("order")})).await;
    let relay = Relay::streaming(&outbox.settings).await;

    let mut written = 0;
    let has_size = async |size| {
        (relay.metric("pgoutbox_kafka_producers", &[]).await == Some(size)).then_some(())
    };
    wait_until("three producers", async || {
        let padding_bytes = 0;
        outbox.insert_with_distinct_keys("order", written..written + 100, padding_bytes).await;
        written += 100;
        has_size(3.0).await
    })
    .await;

    outbox.wait_settled_with_parked([]).await;
    wait_until("one producer", async || has_size(1.0).await).await;
    let mut numbers = delivered_numbers(&topics);
    numbers.sort_unstable();
    assert_eq!(numbers, Vec::from_iter(0..written));
}

#[tokio::test(flavor = "multi_thread")]
async fn merged_requests_need_only_one_producer_for_a_distant_broker() {
    let topics = Topics::new(&kafka_brokers(), "pool");
    let (_proxy, brokers) = distant_broker().await;
    topics.create("order", 40, 1, &[]).await;
    let start_relay = async |merge_requests: bool| {
        let sink = json!({"kafka": {"brokers": brokers, "merge_requests": merge_requests}});
        let outbox = SinkOutbox::create(sink, json!({"topic": topics.name("order")})).await;
        let relay = Relay::streaming(&outbox.settings).await;
        (outbox, relay)
    };
    let (merging_outbox, merging) = start_relay(true).await;
    let (unmerged_outbox, unmerged) = start_relay(false).await;

    // Both relays get the same traffic. Once the pool of the relay that does not merge has grown,
    // the traffic has lasted long enough for a resize.
    let mut written = 0;
    wait_until("the pool without merged requests has grown", async || {
        for outbox in [&merging_outbox, &unmerged_outbox] {
            let padding_bytes = 0;
            outbox.insert_with_distinct_keys("order", written..written + 100, padding_bytes).await;
        }
        written += 100;
        (resize_count(&unmerged) > 0).then_some(())
    })
    .await;

    merging_outbox.wait_settled_with_parked([]).await;
    assert_eq!(resize_count(&merging), 0, "{}", merging.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn no_event_overtakes_the_rejected_first_batch_of_a_new_producer() {
    let topics = Topics::new(&kafka_brokers(), "first");
    let (_proxy, brokers) = distant_broker().await;
    // A compacted topic rejects a record with a null key, which the relay cannot know before it
    // sends one.
    topics.create("order", 1, 1, &[("cleanup.policy", "compact")]).await;
    // Each event is a batch of its own, so that the broker could reject the first one and still
    // accept the later ones.
    let sink = json!({"kafka": {"brokers": brokers, "properties": {"batch.num.messages": 1}}});
    let outbox = SinkOutbox::create(sink, json!({"topic": topics.name("order")})).await;
    outbox.database.sql().run("ALTER TABLE outbox ADD record_key text DEFAULT 'k'").await;
    let route = json!([{"topic": topics.name("order"), "key": "${record_key}"}]);
    let relay =
        Relay::streaming(&outbox.settings.clone().with("routes", route).with_forced_resizes())
            .await;

    // A partition has only one event in flight until its first acknowledgement. Deliver an event to
    // lift that limit, and then wait for a resize, which creates new producers.
    outbox.insert_many(0..1).await;
    outbox.wait_settled_with_parked([]).await;
    let before = resize_count(&relay);
    wait_until("a resize", async || (resize_count(&relay) > before).then_some(())).await;

    // The four events share an ordering key. Event 1 has a null record key, so all four must be
    // parked.
    let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload, record_key)
                  SELECT 'order', 0, 'happened', jsonb_build_object('n', n), nullif(n, 1) FROM generate_series(1, 4) n";
    outbox.database.sql().run(insert).await;
    outbox.database.wait_confirmed(outbox.database.wal_end().await).await;
    assert_eq!(delivered_numbers(&topics), [0]);
    outbox.wait_settled_with_parked(1..=4).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn resizes_keep_the_order_through_token_refreshes_and_kills() {
    // The server issues OAuth tokens, which the broker verifies with the server's public keys.
    let token_lifetime = Duration::from_secs(8);
    let server = TokenServer::start(token_lifetime).await;
    let tokens = Some(TokenCheck::Keys(server.keys()));
    let kafka = PrivateKafka::start(&KafkaOptions { tokens, ..KafkaOptions::default() }).await;
    let topics = Topics::new(&kafka.brokers(), "pool");
    topics.create("order", 12, 1, &[]).await;
    let properties = json!({
        "security.protocol": "sasl_plaintext",
        "sasl.mechanism": "OAUTHBEARER",
        "sasl.oauthbearer.method": "oidc",
        "sasl.oauthbearer.token.endpoint.url": server.url(),
        "sasl.oauthbearer.client.id": "relay",
        "sasl.oauthbearer.client.secret": "hush hush",
        "sasl.oauthbearer.scope": "write:all",
    });
    let sink = json!({"kafka": {"brokers": kafka.brokers_of(KafkaListener::Token), "properties": properties}});
    let outbox = SinkOutbox::create(sink, json!({"topic": topics.name("order")})).await;
    let settings = outbox.settings.clone().with_forced_resizes();
    let mut relay = Relay::streaming(&settings).await;

    // Write through two token refreshes, and then until the pool has resized again and has had all
    // four sizes.
    let mut written = 0;
    let initial_tokens = server.issued_count();
    write_until(&outbox, &mut written, "an expired token", || {
        server.issued_count() >= initial_tokens + 2
    })
    .await;
    let before = resize_count(&relay);
    let resizes_per_cycle = 4;
    let wanted_resizes = (before + 1).max(resizes_per_cycle);
    write_until(&outbox, &mut written, "each size", || resize_count(&relay) >= wanted_resizes)
        .await;
    outbox.wait_settled_with_parked([]).await;
    assert_eq!(delivered_numbers(&topics).len(), written as usize, "lost or repeated events");

    // Kill the relay twice, each time just after a resize.
    for _ in 0..2 {
        let before = resize_count(&relay);
        write_until(&outbox, &mut written, "a resize", || resize_count(&relay) > before).await;
        relay.kill();
        relay = Relay::streaming(&settings).await;
    }
    outbox.wait_settled_with_parked([]).await;
    assert_complete_and_ordered(&delivered_numbers(&topics), written);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_pool_falls_back_to_one_producer_at_a_connection_limit() {
    let topics = Topics::new(&kafka_brokers(), "limit");
    let (proxy, brokers) = distant_broker().await;
    topics.create("order", 16, 1, &[]).await;
    let outbox = SinkOutbox::create(
        json!({"kafka": {"brokers": brokers}}),
        json!({"topic": topics.name("order")}),
    )
    .await;
    let mut relay = Relay::streaming(&outbox.settings.clone().with_forced_resizes()).await;

    // Once there are four producers, cut all connections with `reset`, and let only three be
    // reopened.
    relay.wait_for_log(&["resized the producer pool", "\"to\":4"]).await;
    proxy.limit_connections(3);
    proxy.reset();
    let mut written = 0;
    // The relay must notice the producer that cannot connect, although the others still get
    // responses from the leader. It then logs that it is replacing its producers, or that the
    // pool has shrunk to one.
    write_until(&outbox, &mut written, "one producer", || {
        ["replacing", "\"to\":1"].iter().any(|it| relay.log().contains(it))
    })
    .await;
    outbox.wait_settled_with_parked([]).await;
    assert_complete_and_ordered(&delivered_numbers(&topics), written);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_pool_starts_with_min_producers() {
    let topics = Topics::new(&kafka_brokers(), "minimum");
    topics.create("order", 6, 1, &[]).await;
    let sink = json!({"kafka": {"brokers": kafka_brokers(), "min_producers": 3}});
    let outbox = SinkOutbox::create(sink, json!({"topic": topics.name("order")})).await;
    let relay = Relay::streaming(&outbox.settings).await;

    outbox.insert_many(0..100).await;
    outbox.wait_settled_with_parked([]).await;

    assert_eq!(relay.metric("pgoutbox_kafka_producers", &[]).await, Some(3.0));
    assert_eq!(resize_count(&relay), 0);
    assert_complete_and_ordered(&delivered_numbers(&topics), 100);
}
