//! Runs the whole relay under valgrind, while its merged requests are partly rejected or get
//! damaged responses.
//!
//! The events of the aggregate type `order` go to a topic with several partitions. Those of the
//! type `compacted` go to a compacted topic, with the column `record_key` as their key.

use serde_json::json;

use super::fixture::MAX_IN_FLIGHT;
use crate::support::sink_outbox::{SinkOutbox, assert_complete_and_ordered, event_number_in};
use crate::support::{
    KafkaProxy, Reader, RelayUnderValgrind, ResponseDamage, Topics, kafka_brokers, wait_until,
};

/// This many events cover every key of [`SinkOutbox::insert_many`].
const ORDERS_PER_ROUND: u32 = 20;

#[tokio::test(flavor = "multi_thread")]
async fn a_rejection_with_a_long_error_text_causes_no_memory_error() {
    let mut fixture = Fixture::start().await;
    // The broker's error text is long only if it rejects a batch of many records. The sink sends a
    // partition only one event at a time until the first is acknowledged, so one valid event must
    // be delivered before such a batch can form.
    fixture.insert_compacted(/* key */ "'k'", 10_000, 10_000).await;
    fixture.outbox.wait_settled_with_parked([]).await;

    // A compacted topic rejects null keys. Such events now wait in the client together with orders,
    // so that they share a request.
    fixture.fill_connection().await;
    fixture.insert_orders(ORDERS_PER_ROUND).await;
    fixture.insert_compacted(/* key */ "NULL", 10_001, 10_030).await;
    fixture.insert_orders(ORDERS_PER_ROUND).await;
    // The compacted topic has 31 events: the valid one, and 30 with null keys.
    let inserted = u64::from(fixture.orders) + 31;
    let relay = &mut fixture.valgrind.relay;
    relay.wait_status("the events", |it| it["events_received"].as_u64() >= Some(inserted)).await;
    fixture.proxy.release_responses();

    fixture.outbox.wait_settled_with_parked(10_001..=10_030).await;
    assert!(fixture.proxy.produced().partly_failed_requests > 0);
    assert_eq!(fixture.numbers_in("compacted"), [10_000]);
    fixture.assert_orders_are_delivered();
    fixture.valgrind.stop_and_assert_clean().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_responses_cause_no_memory_error_and_confirm_no_missing_event() {
    let mut fixture = Fixture::start().await;

    for damage in ResponseDamage::ALL {
        fixture.proxy.faults().next_damage = Some(damage);
        // Only the response to a merged request is damaged, so repeat until one has been sent.
        while fixture.proxy.faults().next_damage.is_some() {
            fixture.insert_orders_behind_a_full_connection().await;
            fixture.outbox.wait_settled_with_parked([]).await;
        }
        // The sink may have replaced its producer after the damaged response. Each partition then
        // has only one event in flight until its first acknowledgement, so deliver to the
        // partitions before the next call of `fill_connection`.
        fixture.deliver_an_order_for_each_key().await;
    }

    fixture.assert_orders_are_delivered();
    fixture.valgrind.stop_and_assert_clean().await;
}

/// A relay under valgrind, which reaches the shared broker through a proxy.
struct Fixture {
    valgrind: RelayUnderValgrind,
    proxy: KafkaProxy,
    outbox: SinkOutbox,
    topics: Topics,
    /// How many orders have been inserted.
    orders: u32,
}

impl Fixture {
    async fn start() -> Self {
        let topics = Topics::new(&kafka_brokers(), "valgrind");
        topics.create("order", /* partitions */ 6, /* replicas */ 1, &[]).await;
        topics.create("compacted", 1, 1, &[("cleanup.policy", "compact")]).await;
        let proxy = KafkaProxy::start(&kafka_brokers()).await;

        // A single producer sends all partitions over one connection. The sink keeps several
        // batches of a partition in flight only if it knows that the broker will not forget the
        // producer soon, which `producer_expiry` tells it.
        let sink = json!({"brokers": proxy.address(), "max_producers": 1, "producer_expiry": "1d"});
        let route = json!({"topic": topics.name("order")});
        let outbox = SinkOutbox::create(json!({"kafka": sink}), route.clone()).await;
        outbox.database.sql().run("ALTER TABLE outbox ADD record_key text").await;
        let compacted_route = json!({
            "match": {"aggregate_type": "compacted"},
            "topic": topics.name("compacted"),
            "key": "${record_key}",
        });
        let settings = outbox.settings.clone().with("routes", json!([compacted_route, route]));
        let valgrind = RelayUnderValgrind::streaming(&settings).await;

        let mut this = Self { valgrind, proxy, outbox, topics, orders: 0 };
        this.deliver_an_order_for_each_key().await;
        this
    }

    async fn deliver_an_order_for_each_key(&mut self) {
        self.insert_orders(ORDERS_PER_ROUND).await;
        self.outbox.wait_settled_with_parked([]).await;
    }

    async fn insert_orders(&mut self, count: u32) {
        self.outbox.insert_many(self.orders..self.orders + count).await;
        self.orders += count;
    }

    /// Inserts the events `first..=last` for the compacted topic. They share an ordering key, and
    /// `key` is the SQL for their message key.
    async fn insert_compacted(&self, key: &str, first: u32, last: u32) {
        let insert = format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload, record_key)
             SELECT 'compacted', 'a', 'happened', jsonb_build_object('n', n), {key} FROM generate_series({first}, {last}) n"
        );
        self.outbox.database.sql().run(&insert).await;
    }

    /// Holds the responses back, and inserts orders until the client may send no further request.
    /// The caller must release the responses.
    async fn fill_connection(&mut self) {
        self.proxy.reset_counts();
        self.proxy.hold_responses();
        wait_until("a full connection", async || {
            self.insert_orders(1).await;
            (self.proxy.produced().max_in_flight_per_connection >= MAX_IN_FLIGHT).then_some(())
        })
        .await;
    }

    /// Inserts orders for all partitions, which wait in the client and so are likely to share a
    /// request.
    async fn insert_orders_behind_a_full_connection(&mut self) {
        self.fill_connection().await;
        self.insert_orders(ORDERS_PER_ROUND).await;
        let inserted = u64::from(self.orders);
        let relay = &mut self.valgrind.relay;
        relay
            .wait_status("the events", |it| it["events_received"].as_u64() >= Some(inserted))
            .await;
        self.proxy.release_responses();
    }

    fn assert_orders_are_delivered(&self) {
        assert_complete_and_ordered(&self.numbers_in("order"), self.orders);
    }

    fn numbers_in(&self, topic: &str) -> Vec<u32> {
        let mut reader = Reader::new(&Topics::named(&kafka_brokers(), &self.topics.name(topic)));
        reader.read_to_end().iter().map(|it| event_number_in(it.text().as_bytes())).collect()
    }
}
