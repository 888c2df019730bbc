//! Tests that `max_rate` limits the number of events that the relay delivers per second.

use serde_json::json;
use tokio::time::Instant;

use super::{Fixture, payloads};
use crate::support::{Reader, Relay, Server, deduplicated_texts, wait_until};

on_postgres!(a_backlog_is_delivered_no_faster_than_max_rate);

/// How far the count may run ahead of the rate. The limiter releases up to 50 ms of events at once,
/// which is 2 events here. The third event is a margin.
const MAX_BURST_EVENTS: f64 = 3.0;

/// A relay that may send 40 events per second starts with a backlog of 200. No sample of its
/// delivery count exceeds the limit, and all events arrive in order.
async fn a_backlog_is_delivered_no_faster_than_max_rate(server: Server) {
    let fixture = Fixture::new(server, "rate").await;
    fixture.write_events(1..=200).await;
    let started_at = Instant::now();
    let relay = Relay::start(&fixture.settings.clone().with("max_rate", json!(40)));
    // The status field `blocked_by` explains why the oldest undelivered event is waiting.
    wait_until("the status to name `max_rate`", async || {
        let status = relay.status().await?;
        let reason = status["blocked_by"]["reason"].as_str()?;
        reason.contains("max_rate").then_some(())
    })
    .await;

    wait_until("all events", async || {
        let delivered = relay.metric("pgoutbox_events_delivered_total", /* labels */ &[]).await?;
        // The clock started before the relay, so a slow machine cannot make this assertion fail.
        let allowed = started_at.elapsed().as_secs_f64() * 40.0 + MAX_BURST_EVENTS;
        assert!(delivered <= allowed, "{delivered} events of at most {allowed}");
        (delivered >= 200.0).then_some(())
    })
    .await;

    let mut reader = Reader::new(&fixture.topics);
    reader.read_count(200);
    assert_eq!(deduplicated_texts(reader.records()), payloads(1..=200));
}
