//! Tests the guarantees that every sink must keep, with the real binary. A new sink adds a
//! [`Receiver`] and a setup function.
//!
//! A proxy's `freeze` stops all traffic until `resume`, `reset` closes the existing connections,
//! and `close` refuses connections until `listen`.

use std::time::Duration;

use serde_json::json;

use super::amazon_emulated;
use crate::common::amazon::{Emulator, Service};
use crate::common::nats::NatsServer;
use crate::common::webhook_server::{SIGNING_SECRET, WebhookServer};
use crate::support::sink_outbox::{
    SinkOutbox, assert_complete_and_ordered, event_number_in, run_pgoutbox,
};
use crate::support::{
    Proxy, QueueKind, Rabbit, RabbitReader, RabbitVersion, Reader, Relay, Topics, kafka_brokers,
    skip_parked, wait_until,
};

/// Every sink but SQS and SNS is set up to reject a message that is larger than this.
const MAX_MESSAGE_BYTES: usize = 20_000;
/// The emulators of SQS and SNS are tested with the limit that the sinks enforce themselves.
const MAX_AMAZON_MESSAGE_BYTES: usize = 1024 * 1024;

/// Defines a module for each test function, with one test per sink. That test passes it the sink's
/// [`Setup`].
macro_rules! on_every_sink {
    ($($test:ident),+) => { $(on_every_sink!($test: kafka, kafka_without_merged_requests, rabbitmq, http, nats, sqs, sns);)+ };
    ($test:ident: $($sink:ident),+) => {
        mod $test {
            $(#[tokio::test(flavor = "multi_thread")]
            async fn $sink() {
                Box::pin(super::$test(Box::pin(super::$sink()).await)).await;
            })+
        }
    };
}

mod lost_stream;

on_every_sink!(
    nothing_is_lost_or_reordered_by_outages_and_crashes,
    a_slow_sink_causes_backpressure_and_a_hanging_one_does_not_block_other_sinks,
    a_rejected_event_parks_only_its_key_and_commands_work
);

// The test of outages also runs on several partitions. The test of a rejected event cannot, because
// it compares the order of different keys.
mod on_several_partitions {
    #[tokio::test(flavor = "multi_thread")]
    async fn nothing_is_lost_or_reordered_by_outages_and_crashes() {
        let setup = Box::pin(super::kafka_with_several_partitions()).await;
        Box::pin(super::nothing_is_lost_or_reordered_by_outages_and_crashes(setup)).await;
    }
}

/// The broker or server behind a sink, from which a test reads what was delivered.
enum Receiver {
    Kafka(Topics),
    RabbitMq { reader: Box<RabbitReader>, _vhost: Rabbit },
    Http(WebhookServer),
    Nats(NatsServer),
    Amazon(Box<Emulator>),
}

impl Receiver {
    /// Returns the number of every event received so far, in order of arrival.
    async fn received_numbers(&mut self) -> Vec<u32> {
        let skipped_messages = 0;
        match self {
            Self::Kafka(topics) => Reader::new(topics)
                .read_to_end()
                .iter()
                .map(|it| event_number_in(it.text().as_bytes()))
                .collect(),
            Self::RabbitMq { reader, .. } => {
                reader.read_to_end().await.iter().map(|it| event_number_in(&it.body)).collect()
            }
            Self::Http(server) => {
                server.read(skipped_messages).iter().map(|it| event_number_in(&it.body)).collect()
            }
            Self::Nats(server) => {
                let messages = server.streams().await.read("S", skipped_messages).await;
                messages.iter().map(|it| event_number_in(&it.body)).collect()
            }
            Self::Amazon(emulator) => amazon_emulated::received_numbers(emulator).await,
        }
    }

    fn max_message_bytes(&self) -> usize {
        if matches!(self, Self::Amazon(_)) { MAX_AMAZON_MESSAGE_BYTES } else { MAX_MESSAGE_BYTES }
    }
}

/// An outbox whose sink `out` reaches the receiver through the proxy, which lets a test inject
/// network faults.
type Setup = (SinkOutbox, Proxy, Receiver);

fn port_of_url(url: &str) -> u16 {
    url.rsplit(':').next().unwrap().split('/').next().unwrap().parse().unwrap()
}

async fn kafka() -> Setup {
    kafka_with(/* partitions */ 1, /* merge_requests */ true).await
}

/// Sets up a topic on which requests are really merged, which needs more than one partition.
async fn kafka_with_several_partitions() -> Setup {
    kafka_with(/* partitions */ 6, /* merge_requests */ true).await
}

async fn kafka_without_merged_requests() -> Setup {
    kafka_with(/* partitions */ 1, /* merge_requests */ false).await
}

async fn kafka_with(partitions: i32, merge_requests: bool) -> Setup {
    let topics = Topics::new(&kafka_brokers(), "conformance");
    let proxy = Proxy::start_for_broker(port_of_url(&kafka_brokers())).await;
    let replication_factor = 1;
    topics
        .create(
            "order",
            partitions,
            replication_factor,
            &[("max.message.bytes", &MAX_MESSAGE_BYTES.to_string())],
        )
        .await;
    // Kafka applies the limit to a whole batch after compression. Small batches keep ordinary
    // events below the limit, and turning compression off keeps an event that is padded with
    // filler bytes above it.
    let properties = json!({"compression.type": "none", "batch.size": MAX_MESSAGE_BYTES / 2});
    let brokers = format!("127.0.0.1:{}", proxy.port());
    let sink =
        json!({"brokers": brokers, "merge_requests": merge_requests, "properties": properties});
    (
        SinkOutbox::create(json!({"kafka": sink}), json!({"topic": topics.name("order")})).await,
        proxy,
        Receiver::Kafka(topics),
    )
}

async fn rabbitmq() -> Setup {
    let rabbit = Rabbit::create(RabbitVersion::Newest, "conformance");
    rabbit.allow_everything();
    rabbit.create_queue("q", QueueKind::Classic, json!({}));
    let proxy = Proxy::start(port_of_url(&rabbit.relay_url())).await;
    let sink = json!({"url": rabbit.relay_url_through(proxy.port()), "max_message_size": MAX_MESSAGE_BYTES});
    let outbox =
        SinkOutbox::create(json!({"rabbitmq": sink}), json!({"exchange": "", "routing_key": "q"}))
            .await;
    (
        outbox,
        proxy,
        Receiver::RabbitMq {
            reader: RabbitReader::new(&rabbit, &["q"]).await.into(),
            _vhost: rabbit,
        },
    )
}

async fn http() -> Setup {
    let server = WebhookServer::start(&format!("client_max_body_size {MAX_MESSAGE_BYTES};")).await;
    let proxy = Proxy::start(server.nginx.port).await;
    let url = format!("http://127.0.0.1:{}", proxy.port());
    let sink = json!({"http": {"url": url, "signing_secrets": SIGNING_SECRET}});
    (SinkOutbox::create(sink, json!({})).await, proxy, Receiver::Http(server))
}

async fn nats() -> Setup {
    let extra_config = "";
    let server = NatsServer::start(extra_config);
    // The JetStream stream `S` stores the subjects of the default route.
    server
        .streams()
        .await
        .create("S", json!({"subjects": ["outbox.>"], "max_msg_size": MAX_MESSAGE_BYTES}))
        .await;
    let proxy = Proxy::start(server.port).await;
    let sink = json!({"nats": {"servers": format!("127.0.0.1:{}", proxy.port())}});
    (SinkOutbox::create(sink, json!({})).await, proxy, Receiver::Nats(server))
}

async fn sqs() -> Setup {
    amazon(Service::Sqs).await
}

async fn sns() -> Setup {
    amazon(Service::Sns).await
}

async fn amazon(service: Service) -> Setup {
    let emulator = Emulator::start(service);
    let proxy = Proxy::start(emulator.port).await;
    let outbox = SinkOutbox::create_for_emulator(&emulator, proxy.port()).await;
    (outbox, proxy, Receiver::Amazon(Box::new(emulator)))
}

async fn nothing_is_lost_or_reordered_by_outages_and_crashes(
    (outbox, mut proxy, mut receiver): Setup,
) {
    let mut relay = Relay::streaming(&outbox.settings).await;
    let database = &outbox.database;
    outbox.insert_many(0..100).await;
    outbox.wait_settled_with_parked([]).await;

    // Crash the relay while the proxy forwards nothing. Any event that it had wrongly confirmed
    // would be lost.
    proxy.freeze();
    outbox.insert_many(100..300).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    relay.kill();
    proxy.reset();
    proxy.resume();

    // Reset the connections while the restarted relay delivers.
    let mut relay = Relay::streaming(&outbox.settings).await;
    outbox.insert_many(300..600).await;
    proxy.reset();
    outbox.wait_settled_with_parked([]).await;

    // An outage of the whole sink must not park any event.
    proxy.close().await;
    proxy.reset();
    outbox.insert_many(600..700).await;
    relay.wait_status("the outage", |it| it["sinks"][0]["connected"] == false).await;
    assert_eq!(database.parked_numbers(/* state */ "parked").await, Vec::<u32>::new());
    proxy.listen().await;
    outbox.wait_settled_with_parked([]).await;
    assert_complete_and_ordered(&receiver.received_numbers().await, 700);
    assert!(relay.terminate().await.success());
}

async fn a_rejected_event_parks_only_its_key_and_commands_work(
    (outbox, _proxy, mut receiver): Setup,
) {
    let settings = &outbox.settings;
    let database = &outbox.database;
    let (passed, output) = run_pgoutbox(settings, "check", &[]);
    assert!(passed, "{output}");

    let _relay = Relay::streaming(settings).await;
    // Event 0 is padded beyond the size limit. Event 1 has the same key, and is parked behind it.
    let padding_bytes = receiver.max_message_bytes();
    let no_headers = json!({});
    outbox
        .insert_with_padding_and_headers(
            /* key */ "a",
            /* number */ 0,
            padding_bytes,
            no_headers,
        )
        .await;
    database.insert("order", "a", 1).await;
    database.insert("order", "b", 2).await;
    outbox.wait_settled_with_parked([0, 1]).await;
    assert_eq!(receiver.received_numbers().await, [2]);
    skip_parked(settings, &[&database.event_id(0).await]);
    outbox.wait_settled_with_parked([]).await;
    assert_eq!(receiver.received_numbers().await, [2, 1]);

    let (passed, output) = run_pgoutbox(settings, "trace", &[&database.event_id(2).await]);
    assert!(passed && output.contains("delivered"), "{output}");
    let (passed, output) = run_pgoutbox(settings, "resend", &["--key", "b"]);
    assert!(passed, "{output}");
    // The receiver's deduplication must not discard the resent event.
    wait_until("a copy that is not deduplicated", async || {
        (receiver.received_numbers().await == [2, 1, 2]).then_some(())
    })
    .await;
}

async fn a_slow_sink_causes_backpressure_and_a_hanging_one_does_not_block_other_sinks(
    (outbox, proxy, mut receiver): Setup,
) {
    let mut route = outbox.route.clone();
    let database = &outbox.database;
    route["sink"] = "out".into();
    let mut settings = outbox
        .settings
        .clone()
        .with("source.postgres.window.events", 100)
        .with("sinks.healthy.stdout", json!({}))
        .with(
            "routes",
            json!([{"match": {"aggregate_type": "healthy"}, "sink": "healthy"}, route]),
        );
    if matches!(receiver, Receiver::RabbitMq { .. }) {
        // Notice the hanging broker sooner than with the default timeout.
        settings = settings.with("sinks.out.rabbitmq.confirm_timeout", "10s");
    }

    // A slow sink only delays its events.
    let mut relay = Relay::streaming(&settings).await;
    proxy.slow_down(Duration::from_millis(100));
    outbox.insert_many(0..200).await;
    outbox.wait_settled_with_parked([]).await;
    assert!(!relay.log().contains("cannot be delivered"), "{}", relay.log());

    // The sink now hangs. The relay has read 200 events so far, so its window of 100 is full when
    // it has read 300. The event for the healthy sink can be read only after the circuit
    // breaker has opened and the waiting events are parked.
    proxy.freeze();
    outbox.insert_many(200..600).await;
    relay.wait_status("a full window", |it| it["events_received"].as_u64() >= Some(300)).await;
    // The event number 1000 is arbitrary.
    database.insert("healthy", "a", 1000).await;
    relay.wait_printed(1).await;
    let status =
        relay.wait_status("the breaker", |it| it.to_string().contains("open_breakers")).await;
    assert_eq!(status["state"], "streaming");

    proxy.reset();
    proxy.resume();
    outbox.wait_settled_with_parked([]).await;
    assert_complete_and_ordered(&receiver.received_numbers().await, 600);
}
