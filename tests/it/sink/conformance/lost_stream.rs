//! Tests that a relay which has lost its stream sends nothing more, even once its broker returns.
//!
//! A standby could have delivered newer events of the same keys by then. These tests need none,
//! because the relay reads the same events again in its next session. Any event that was left in
//! its client or its sockets then passes the proxy twice.

use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;

use super::{
    Receiver, Setup, http, kafka, kafka_without_merged_requests, nats, rabbitmq, sns, sqs,
};
use crate::support::{Proxy, Relay, wait_until};

/// The events that are written during the outage. Those before them are delivered normally.
const OUTAGE_EVENTS: Range<u32> = 20..60;
/// The length of the padding by which the proxy's recording shows an event of the outage.
const PADDING_BYTES: usize = 64;

/// What happens to the packets that the relay sends to its broker.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outage {
    /// A proxy takes them and forwards nothing. It then closes its connections, which makes a
    /// client retry.
    Hang,
    /// They are dropped, so the relay's kernel retransmits them.
    PacketLoss,
}

// RabbitMQ's client never retries, so only its socket can keep an event.
on_every_sink!(a_client_retries_nothing: kafka, kafka_without_merged_requests, http, nats, sqs, sns);
on_every_sink!(a_socket_retransmits_nothing: kafka, kafka_without_merged_requests, rabbitmq);
on_every_sink!(a_client_that_retries_is_caught: kafka);
on_every_sink!(a_connection_that_stays_open_is_caught: rabbitmq);
on_every_sink!(a_socket_that_lingers_is_caught: kafka, rabbitmq);
on_every_sink!(a_recall_ends_although_the_broker_hangs: kafka);

/// A recall that never ended would delay each handover by its whole time limit.
async fn a_recall_ends_although_the_broker_hangs((outbox, broker_proxy, _receiver): Setup) {
    let mut relay = Relay::streaming(&outbox.settings.clone().with("grace_period", "1s")).await;
    outbox.insert_many(0..OUTAGE_EVENTS.start).await;
    outbox.wait_settled_with_parked([]).await;
    broker_proxy.freeze();
    outbox.insert_many(OUTAGE_EVENTS).await;
    relay.wait_status("the events", |it| it["events_received"] == OUTAGE_EVENTS.end).await;

    assert!(relay.terminate().await.success());
    let log = relay.whole_log();
    assert!(log.contains("stopped; unacknowledged events"), "{log}");
    assert!(!log.contains("has not given up its events in time"), "{log}");
}

async fn a_client_retries_nothing(setup: Setup) {
    assert_eq!(count_late_events(setup, Outage::Hang).await, 0);
}

async fn a_socket_retransmits_nothing(setup: Setup) {
    if can_drop_packets(&setup) {
        assert_eq!(count_late_events(setup, Outage::PacketLoss).await, 0);
    }
}

async fn a_client_that_retries_is_caught(setup: Setup) {
    assert_sabotage_is_caught(setup, Outage::Hang, "keep_events_in_client").await;
}

async fn a_connection_that_stays_open_is_caught(setup: Setup) {
    assert_sabotage_is_caught(setup, Outage::PacketLoss, "keep_events_in_client").await;
}

async fn a_socket_that_lingers_is_caught(setup: Setup) {
    assert_sabotage_is_caught(setup, Outage::PacketLoss, "linger_after_close").await;
}

async fn assert_sabotage_is_caught(mut setup: Setup, outage: Outage, sabotage: &'static str) {
    if outage == Outage::Hang || can_drop_packets(&setup) {
        let (outbox, ..) = &mut setup;
        outbox.settings.sabotage = Some(sabotage);
        assert_ne!(count_late_events(setup, outage).await, 0);
    }
}

fn can_drop_packets((_, broker_proxy, _): &Setup) -> bool {
    let result = broker_proxy.set_dropping_packets(true);
    broker_proxy.set_dropping_packets(false).unwrap();
    result.inspect_err(|error| eprintln!("skipped: dropping packets needs root: {error}")).is_ok()
}

/// Cuts the relay from its broker with events in flight, and then from its database. It restores
/// both in that order, and returns how many events the relay has transmitted from the first
/// session after its end.
async fn count_late_events(
    (outbox, mut broker_proxy, mut receiver): Setup,
    outage: Outage,
) -> usize {
    let database = &outbox.database;
    let database_proxy = Proxy::start(database.cluster().port()).await;
    let url = database.relay_url_at(database_proxy.port());
    let mut settings = outbox.settings.clone().with("source.postgres.url", url);
    if matches!(receiver, Receiver::Kafka(_)) {
        // The count assumes that the next session sends each event once, even after a late copy.
        settings = settings.with("sinks.out.kafka.prevent_duplicates", false);
    }
    if matches!(receiver, Receiver::RabbitMq { .. }) {
        // A heartbeat from the broker makes the kernel reset a closed socket and discard its bytes,
        // which would hide them. This is the longest interval that the broker agrees to by default.
        settings = settings.with("sinks.out.rabbitmq.heartbeat", "60s");
    }
    let mut relay = Relay::streaming(&settings).await;
    // The client has a working connection when the outage begins.
    outbox.insert_many(0..OUTAGE_EVENTS.start).await;
    outbox.wait_settled_with_parked([]).await;

    match outage {
        Outage::Hang => _ = broker_proxy.freeze(),
        Outage::PacketLoss => broker_proxy.set_dropping_packets(true).unwrap(),
    }
    outbox.insert_with_distinct_keys("order", OUTAGE_EVENTS, PADDING_BYTES).await;
    relay.wait_status("the events", |it| it["events_received"] == OUTAGE_EVENTS.end).await;
    database_proxy.cut();
    // The relay logs this at the end of its session, and then at each attempt to reconnect.
    wait_until("an attempt to reconnect", async || {
        (relay.log().matches("cannot stream; retrying").count() >= 3).then_some(())
    })
    .await;

    match outage {
        Outage::Hang => {
            broker_proxy.close().await;
            broker_proxy.record_requests();
            broker_proxy.resume();
            broker_proxy.listen().await;
        }
        Outage::PacketLoss => {
            broker_proxy.record_requests();
            broker_proxy.set_dropping_packets(false).unwrap();
        }
    }
    wait_until("the kernel has nothing to retransmit", async || {
        (!has_unacknowledged_bytes(broker_proxy.port())).then_some(())
    })
    .await;
    relay.wait_status("the broker", |it| it["sinks"][0]["connected"] == true).await;

    database_proxy.resume();
    outbox.wait_settled_with_parked([]).await;
    let received = BTreeSet::from_iter(receiver.received_numbers().await);
    assert_eq!(received, BTreeSet::from_iter(0..OUTAGE_EVENTS.end));

    // The receiver could have discarded a late event as a duplicate, so the proxy counts them.
    let padding = "x".repeat(PADDING_BYTES);
    let connections = broker_proxy.take_recorded_requests().into_values();
    let transmitted: usize =
        connections.map(|bytes| String::from_utf8_lossy(&bytes).matches(&padding).count()).sum();
    transmitted - OUTAGE_EVENTS.len()
}

/// Whether a TCP socket, even a closed one, has bytes for `port` that have not arrived there.
fn has_unacknowledged_bytes(port: u16) -> bool {
    let remote_port = format!(":{port:04X}");
    let sockets = fs::read_to_string("/proc/net/tcp").unwrap();
    sockets.lines().any(|line| {
        let columns = Vec::from_iter(line.split_whitespace());
        // These columns are `rem_address` and `tx_queue:rx_queue`, in hexadecimal.
        columns[2].ends_with(&remote_port) && !columns[4].starts_with("00000000:")
    })
}
