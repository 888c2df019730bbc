//! Tests the SQS and SNS sinks against emulators, whose FIFO queues are read with Amazon's SDK.

use std::time::Duration;

use serde_json::json;

use crate::common::amazon::{Emulator, Service};
use crate::support::sink_outbox::{SinkOutbox, assert_complete_and_ordered, event_number_in};
use crate::support::{Proxy, Relay, wait_until};

#[tokio::test(flavor = "multi_thread")]
async fn a_fifo_queue_has_every_event_once_and_in_order_through_20_kills() {
    const KILLS: u32 = 20;
    const EVENTS_PER_KILL: u32 = 100;

    let mut emulator = Emulator::start(Service::Sqs);
    let proxy = Proxy::start(emulator.port).await;
    // The delay makes each transaction's delivery last long enough to be interrupted.
    proxy.slow_down(Duration::from_millis(20));
    let outbox = SinkOutbox::create_for_emulator(&emulator, proxy.port()).await;

    let mut relay = Relay::streaming(&outbox.settings).await;
    for kill in 1..=KILLS {
        let numbers = (kill - 1) * EVENTS_PER_KILL..kill * EVENTS_PER_KILL;
        outbox.insert_many(numbers.clone()).await;
        wait_until("the first event of the transaction", async || {
            let received = received_numbers(&mut emulator).await;
            received.iter().any(|number| numbers.contains(number)).then_some(())
        })
        .await;

        // The next relay repeats the whole transaction, including the events that the consumer has
        // already deleted.
        relay.kill();
        relay = Relay::streaming(&outbox.settings).await;

        // The queue deduplicates for only five minutes, so no event may stay unconfirmed for the
        // whole test.
        if kill.is_multiple_of(4) {
            outbox.wait_settled_with_parked([]).await;
        }
    }

    let count = KILLS * EVENTS_PER_KILL;
    let received = received_numbers(&mut emulator).await;
    assert_complete_and_ordered(&received, count);
    assert_eq!(received.len(), count as usize, "the queue has duplicates");
    assert!(relay.terminate().await.success());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_sdk_reads_the_key_and_headers_that_the_application_wrote() {
    for service in [Service::Sqs, Service::Sns] {
        let mut emulator = Emulator::start(service);
        let outbox = SinkOutbox::create_for_emulator(&emulator, emulator.port).await;
        let mut route = emulator.route();
        route["headers_from"] = "headers".into();
        let settings = outbox.settings.clone().with("routes", json!([route]));
        let _relay = Relay::streaming(&settings).await;

        // These characters need escaping in SQS's JSON or in SNS's form encoding.
        let key = "a+b&c=%";
        let note = r#"é "<1> + 2" & 100%"#;
        let number = 7;
        let padding = 0;
        outbox.insert_with_padding_and_headers(key, number, padding, json!({"note": note})).await;
        outbox.wait_settled_with_parked([]).await;

        let id = outbox.database.event_id(number).await;
        let [message] = emulator.read_all().await else { panic!("expected one message") };
        assert_eq!(message.group, key);
        assert_eq!(message.headers["id"], id);
        assert_eq!(message.headers["note"], note);
        assert_eq!(event_number_in(message.body.as_bytes()), number);
    }
}

/// Returns the number of every event that the emulator has accepted so far.
pub(super) async fn received_numbers(emulator: &mut Emulator) -> Vec<u32> {
    let messages = emulator.read_all().await;
    messages.iter().map(|message| event_number_in(message.body.as_bytes())).collect()
}
