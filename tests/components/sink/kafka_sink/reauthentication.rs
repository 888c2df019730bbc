//! Tests that the relay tells a connection that breaks during a SASL login from a rejected
//! password.
//!
//! A proxy answers the logins. Its sessions are short, so the relay keeps reauthenticating.

use serde_json::{Value, json};

use crate::support::sink_outbox::SinkOutbox;
use crate::support::{KafkaProxy, Relay, Topics, kafka_brokers, wait_until};

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_reauthentication_only_blocks_but_a_rejected_one_halts() {
    let topics = Topics::new(&kafka_brokers(), "reauth");
    topics.create("order", 1, 1, &[]).await;
    let proxy = KafkaProxy::start(&kafka_brokers()).await;
    proxy.faults().session_lifetime_ms = 1000;
    let properties = json!({
        "security.protocol": "sasl_plaintext",
        "sasl.mechanism": "PLAIN",
        "sasl.username": "relay",
        "sasl.password": "secret",
    });
    let sink = json!({"kafka": {"brokers": proxy.address(), "properties": properties}});
    let outbox = SinkOutbox::create(sink, json!({"topic": topics.name("order")})).await;
    let mut relay = Relay::streaming(&outbox.settings).await;
    outbox.insert_many(0..1).await;
    outbox.wait_settled_with_parked([]).await;
    let mut written = 1;

    proxy.faults().interrupts_logins = true;
    let status = write_until_failure(&outbox, &relay, &mut written, "handshake failed").await;
    assert_eq!(status["state"], "blocked", "{status}");

    proxy.faults().interrupts_logins = false;
    outbox.wait_settled_with_parked([]).await;
    relay.wait_state("streaming").await;
    assert!(!relay.log().contains("rejected the credentials"), "{}", relay.log());

    // The relay never uses up this many rejections.
    proxy.faults().login_errors = vec!["Invalid username or password"; 10_000];
    let status = write_until_failure(&outbox, &relay, &mut written, "Invalid username").await;
    assert_eq!(status["state"], "halted", "{status}");
}

/// Inserts events until the reason for the relay's state contains `text`, and returns that status.
/// `written` counts the events.
async fn write_until_failure(
    outbox: &SinkOutbox,
    relay: &Relay,
    written: &mut u32,
    text: &str,
) -> Value {
    wait_until(&format!("a failure with `{text}`"), async || {
        outbox.insert_many(*written..*written + 1).await;
        *written += 1;
        let status = relay.status().await?;
        status["reason"].as_str()?.contains(text).then_some(status)
    })
    .await
}
