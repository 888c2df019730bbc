//! Tests an event whose exchange does not exist, which makes RabbitMQ close the channel with
//! error 404. The relay reports and holds that event, and retries the other events of the channel.

use serde_json::json;

use super::{Fixture, deduplicated};
use crate::support::{EXCHANGE, QueueKind, Rabbit, RabbitReader, RabbitVersion, Relay};

in_fast_suite!(a_missing_exchange_blocks_only_its_own_events);

async fn a_missing_exchange_blocks_only_its_own_events(version: RabbitVersion) {
    let rabbit = Rabbit::create(version, /* name hint */ "a16");
    let fixture = Fixture::new(rabbit, version, QueueKind::Quorum, |settings| {
        // Orders go to the fixture's exchange. The aggregate type `gone` names an exchange that
        // does not exist.
        settings.with(
            "routes",
            json!([
                {"match": {"aggregate_type": "order"}, "exchange": EXCHANGE, "routing_key": "order"},
                {"exchange": "${aggregate_type}", "routing_key": "order"},
            ]),
        ).halting()
    })
    .await;
    let database = &fixture.database;
    let mut relay = Relay::streaming(&fixture.settings).await;

    // Each event has its own transaction and key, and the payload `{"n": n}`. Only event 4 goes to
    // the missing exchange.
    for n in 1..=6u32 {
        let aggregate_type = if n == 4 { "gone" } else { "order" };
        database.insert(aggregate_type, &n.to_string(), n).await;
    }
    relay.wait_state("halted").await;
    let status = relay.status().await.unwrap();
    let reason = status["reason"].as_str().unwrap();
    assert!(
        reason.contains("exchange `gone` does not exist") && reason.contains("404"),
        "{reason}"
    );
    assert!(status["fix"].as_str().unwrap().contains("declare exchange --name=gone"), "{status}");
    // A halted relay still passes its liveness probe.
    let (http_status, _body) = relay.get("/livez").await.unwrap();
    assert_eq!(http_status, 200);

    // The five other events arrive, but the fourth transaction stays unconfirmed.
    let mut reader = RabbitReader::new(&fixture.rabbit, &["order"]).await;
    reader.read_until("the other events", |read| deduplicated(read).len() >= 5).await;
    // `commit_end_lsns` has the end of each transaction in commit order, so index 3 belongs to
    // event 4.
    let end = database.commit_end_lsns().await[3];
    assert!(database.confirmed().await.unwrap() < end);

    // Once the exchange exists, the relay delivers the held event without a restart.
    fixture.rabbit.create_exchange("gone", "direct", /* arguments */ json!({}));
    let queue = "order";
    let routing_key = "order";
    fixture.rabbit.bind("gone", queue, routing_key);
    relay.wait_state("streaming").await;
    let end = database.wal_end().await;
    database.wait_confirmed(end).await;
    let messages = reader.read_to_end().await;
    let mut payloads: Vec<_> = deduplicated(messages).iter().map(|it| it.text()).collect();
    payloads.sort_unstable();
    assert_eq!(payloads, (1..=6).map(|n| format!("{{\"n\": {n}}}")).collect::<Vec<_>>());
}
