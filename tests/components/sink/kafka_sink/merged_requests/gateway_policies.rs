//! Runs the whole relay behind a gateway that rejects every request with an invalid record. A
//! route's `refused` policy must apply to the invalid events, and to no others.
//!
//! Each aggregate type has its own topic, and the gateway validates that of `click`. Every click is
//! committed with a valid `invoice` of the same number, which is the only event of its batch. The
//! events of the type `order` only fill the connection.

use serde_json::{Value, json};

use super::fixture::MAX_IN_FLIGHT;
use crate::support::sink_outbox::{SinkOutbox, assert_complete_and_ordered, event_number_in};
use crate::support::{GatewayRule, KafkaProxy, Reader, Relay, Topics, kafka_brokers, wait_until};

const INVALID_TEXT: &str = "INVALID";
/// The numbers of clicks start here, above those of all orders.
const FIRST_CLICK: u32 = 10_000;

#[tokio::test(flavor = "multi_thread")]
async fn only_the_invalid_event_of_a_rejected_request_is_dropped() {
    let mut fixture = Fixture::start(|_| json!({"refused": "drop"})).await;
    fixture.get_a_merged_request_rejected().await;

    fixture.outbox.wait_settled_with_parked([]).await;
    fixture.assert_valid_events_are_delivered();
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_invalid_event_of_a_rejected_request_is_dead_lettered() {
    let policy = |topics: &Topics| json!({"dead_letter": {"topic": topics.name("dead")}});
    let mut fixture = Fixture::start(policy).await;
    let invalid = fixture.get_a_merged_request_rejected().await;

    fixture.outbox.wait_settled_with_parked([]).await;
    fixture.assert_valid_events_are_delivered();
    assert_eq!(fixture.numbers_in("dead"), invalid);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_invalid_event_of_a_rejected_request_is_parked() {
    let mut fixture = Fixture::start(|_| json!({"refused": "park"})).await;
    let invalid = fixture.get_a_merged_request_rejected().await;

    fixture.outbox.wait_settled_with_parked(invalid.clone()).await;
    fixture.assert_valid_events_are_delivered();
    // A valid event that was parked by mistake may have been delivered by a retry since.
    let log = fixture.relay.log();
    let blames_invoices = format!("topic `{}` reject", fixture.topics.name("invoice"));
    assert!(!log.contains(&blames_invoices), "{log}");
}

struct Fixture {
    relay: Relay,
    proxy: KafkaProxy,
    outbox: SinkOutbox,
    topics: Topics,
    /// How many orders have been inserted.
    orders: u32,
    /// How many clicks have been inserted.
    clicks: u32,
}

impl Fixture {
    /// Starts a relay whose only route has the settings that `policy` returns.
    async fn start(policy: impl FnOnce(&Topics) -> Value) -> Self {
        let topics = Topics::new(&kafka_brokers(), "gateway");
        for suffix in ["order", "invoice", "click", "dead"] {
            topics.create(suffix, /* partitions */ 1, /* replicas */ 1, &[]).await;
        }
        let proxy = KafkaProxy::start(&kafka_brokers()).await;
        let rule = GatewayRule::InvalidText { topic: topics.name("click"), text: INVALID_TEXT };
        proxy.faults().gateway_rule = Some(rule);

        // One partition can fill the single producer's connection only if the sink knows that the
        // broker will not forget that producer soon.
        let sink = json!({"brokers": proxy.address(), "max_producers": 1, "producer_expiry": "1d"});
        let mut route = policy(&topics);
        route["topic"] = json!(topics.name("${aggregate_type}"));
        let outbox = SinkOutbox::create(json!({"kafka": sink}), route).await;
        let relay = Relay::streaming(&outbox.settings).await;
        Self { relay, proxy, outbox, topics, orders: 0, clicks: 0 }
    }

    /// Inserts events until the gateway has rejected a merged request with an invalid click.
    /// Returns the numbers of the invalid clicks.
    async fn get_a_merged_request_rejected(&mut self) -> Vec<u32> {
        let mut invalid = Vec::new();
        while self.proxy.produced().rejected_merged_requests == 0 {
            // The topics must be open and past their slow start before responses are held back.
            self.insert_order().await;
            self.insert_click_and_invoice("fine").await;
            self.wait_confirmed().await;

            self.fill_connection().await;
            invalid.push(self.insert_click_and_invoice(INVALID_TEXT).await);
            let inserted = Some(u64::from(self.orders + 2 * self.clicks));
            self.relay
                .wait_status("the events", |it| it["events_received"].as_u64() >= inserted)
                .await;
            self.proxy.release_responses();
            self.wait_confirmed().await;
        }
        invalid
    }

    /// Holds the responses back, and inserts orders until the client may send no further request.
    async fn fill_connection(&mut self) {
        self.proxy.reset_counts();
        self.proxy.hold_responses();
        wait_until("a full connection", async || {
            self.insert_order().await;
            (self.proxy.produced().max_in_flight_per_connection >= MAX_IN_FLIGHT).then_some(())
        })
        .await;
    }

    async fn insert_order(&mut self) {
        self.outbox.insert_many(self.orders..self.orders + 1).await;
        self.orders += 1;
    }

    /// Commits a click with this `note` in its payload, and an invoice. Each has a key of its own.
    /// Returns their number.
    async fn insert_click_and_invoice(&mut self, note: &str) -> u32 {
        let n = FIRST_CLICK + self.clicks;
        let insert = format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
             VALUES ('invoice', 'i{n}', 'happened', jsonb_build_object('n', {n})),
                    ('click', 'c{n}', 'happened', jsonb_build_object('n', {n}, 'note', '{note}'))"
        );
        self.outbox.database.sql().run(&insert).await;
        self.clicks += 1;
        n
    }

    async fn wait_confirmed(&self) {
        let database = &self.outbox.database;
        database.wait_confirmed(database.wal_end().await).await;
    }

    fn assert_valid_events_are_delivered(&self) {
        assert_complete_and_ordered(&self.numbers_in("order"), self.orders);
        let numbers = FIRST_CLICK..FIRST_CLICK + self.clicks;
        assert_eq!(self.numbers_in("invoice"), Vec::from_iter(numbers.clone()));
        // Every second click is valid.
        assert_eq!(self.numbers_in("click"), Vec::from_iter(numbers.step_by(2)));
    }

    /// Returns the numbers of a topic's events, without consecutive duplicates.
    fn numbers_in(&self, topic: &str) -> Vec<u32> {
        let mut reader = Reader::new(&Topics::named(&kafka_brokers(), &self.topics.name(topic)));
        let records = reader.read_to_end().iter();
        let mut numbers = Vec::from_iter(records.map(|it| event_number_in(it.text().as_bytes())));
        numbers.dedup();
        numbers
    }
}
