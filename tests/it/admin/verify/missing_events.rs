//! Tests that receipts never hide a real loss from `verify`, and that the `resend` that it advises
//! sends little besides the lost events.
//!
//! Each test loses some events, by recreating their topic or with `lose_pending`.
//! `advised_commands` extracts the fixes' commands from a report's text, and `history.resend` runs
//! them.

use serde_json::{Value, json};

use super::history::{History, advised_commands};
use crate::support::{Reader, Server, Settings};

on_postgres!(
    a_recreated_topic_has_lost_its_events,
    a_recreated_earlier_topic_has_lost_its_events,
    an_uncertain_cluster_is_reported_as_a_possible_loss,
    events_that_were_only_printed_are_missing,
    a_redirected_resend_does_not_hide_a_loss,
    only_the_lost_events_are_resent_after_a_route_change,
    many_lost_events_are_selected_by_type_and_time,
);

/// Returns the report's causes of missing events with their counts, without those whose count is
/// zero.
pub(super) fn missing_causes(report: &Value) -> Value {
    let mut causes = report["missing_causes"].as_object().expect("the causes").clone();
    causes.retain(|_, count| *count != 0);
    Value::Object(causes)
}

/// Replaces the stored outcome of every receipt. `outcome` is an SQL expression of the old one,
/// which is called `old`.
async fn edit_receipts(history: &History, outcome: &str) {
    // The column `outcomes` holds a JSON array as UTF-8 bytes.
    let update = format!(
        "UPDATE pgoutbox.receipts SET outcomes = (
             SELECT convert_to(jsonb_agg({outcome})::text, 'UTF8')
             FROM jsonb_array_elements(convert_from(outcomes, 'UTF8')::jsonb) AS old)"
    );
    history.database.sql().run(&update).await;
}

async fn a_recreated_topic_has_lost_its_events(server: Server) {
    let history = History::new(server, &["order"]).await;
    let settings = history.route_to("order");
    history.init(&settings);
    history.write_and_relay(&settings, 1..=3).await;
    history.recreate_topic("order").await;
    // In the new topic, event 4 gets offset 0, which the receipt of event 1 also names. It must not
    // be mistaken for event 1.
    history.write_and_relay(&settings, 4..=4).await;

    let (report, _) = history.assert_missing_count(&settings, 3).await;
    assert_eq!(missing_causes(&report), json!({"lost_from_topic": 3}));

    // Renaming the sink or changing its broker list must not be mistaken for a move to another
    // cluster.
    let broker = history.topics.brokers();
    let renamed = settings
        .with("sinks", json!({"renamed": {"kafka": {"brokers": [broker, broker]}}}))
        .with("routes.0.sink", "renamed");
    let (report, _) = history.assert_missing_count(&renamed, 3).await;
    assert_eq!(missing_causes(&report), json!({"lost_from_topic": 3}));
}

async fn a_recreated_earlier_topic_has_lost_its_events(server: Server) {
    let history = History::new(server, &["old", "new"]).await;
    let old = history.route_to("old");
    history.init(&old);
    history.write_and_relay(&old, 1..=3).await;
    history.recreate_topic("old").await;
    history.write_and_relay(&old, 4..=4).await;

    let (report, _) = history.assert_missing_count(&history.route_to("new"), 3).await;
    assert_eq!(missing_causes(&report), json!({"lost_from_earlier_topic": 3}));
    // Event 4 is found in the old topic.
    assert_eq!(report["elsewhere"]["found"], 1);
}

async fn an_uncertain_cluster_is_reported_as_a_possible_loss(server: Server) {
    let history = History::new(server, &["order", "new"]).await;
    let settings = history.route_to("order");
    history.init(&settings);
    history.write_and_relay(&settings, 1..=3).await;
    history.recreate_topic("order").await;

    // The receipts name the same brokers with another cluster ID, as they would after the cluster
    // was erased and rebuilt.
    edit_receipts(&history, r#"jsonb_set(old, '{cluster,id}', '"erased"')"#).await;
    let (report, text) = history.assert_missing_count(&settings, 3).await;
    assert_eq!(missing_causes(&report), json!({"uncertain_cluster": 3}));
    assert!(text.contains("cannot tell a loss from a change of cluster"), "{text}");

    // Release 0.6.0 stored no cluster in its receipts. Such a receipt is still enough to find event
    // 4, even after the route has changed, so only events 1 to 3 are missing.
    history.write_and_relay(&settings, 4..=4).await;
    edit_receipts(&history, "old - 'cluster'").await;
    for settings in [settings, history.route_to("new")] {
        let (report, _) = history.assert_missing_count(&settings, 3).await;
        assert_eq!(missing_causes(&report), json!({"uncertain_cluster": 3}));
    }
}

/// An event that was only printed never reached Kafka. In release 0.6.0, a trial could take over a
/// relay's slot and print its events. A sink named `stdout` leaves the same receipts.
async fn events_that_were_only_printed_are_missing(server: Server) {
    let history = History::new(server, &["order"]).await;
    let settings = history.route_to("order");
    let trial =
        Settings::stdout(&history.database).with("sinks", json!({"stdout": {"stdout": {}}}));
    history.init(&settings);
    history.write_and_relay(&trial, 1..=2).await;
    history.write_and_relay(&settings, 3..=3).await;

    let (report, text) = history.assert_missing_count(&settings, 2).await;
    assert_eq!(missing_causes(&report), json!({"printed": 2}));

    history.resend(&settings, &advised_commands(&text)).await;
    history.assert_verify_passes(&settings).await;
}

async fn a_redirected_resend_does_not_hide_a_loss(server: Server) {
    let history = History::new(server, &["order", "rebuild"]).await;
    let settings = history.route_to("order");
    history.init(&settings);
    // Event 1 is lost without a receipt. Events 2 and 3 get receipts, and are lost with the topic.
    history.write("order", 1..=1).await;
    history.lose_pending().await;
    history.write_and_relay(&settings, 2..=3).await;
    history.recreate_topic("order").await;

    // All three events are lost from `order`, and resending them to another topic does not change
    // that.
    let redirect = format!("pgoutbox resend --all --to-topic {}", history.topics.name("rebuild"));
    history.resend(&settings, &[redirect]).await;
    history.assert_missing_count(&settings, 3).await;
}

async fn only_the_lost_events_are_resent_after_a_route_change(server: Server) {
    let history = History::new(server, &["old", "new"]).await;
    let old = history.route_to("old");
    let new = history.route_to("new");
    history.init(&old);
    history.write("order", 1..=4).await;
    history.lose_pending().await;
    history.write_and_relay(&old, 5..=7).await;
    history.write("order", 8..=11).await;
    history.lose_pending().await;

    // Events 1 to 4 and 8 to 11 are lost. The three events between them are in the old topic, and
    // must not be resent.
    let (report, text) = history.assert_missing_count(&new, 8).await;
    assert_eq!(missing_causes(&report), json!({"no_receipt": 8}));

    history.resend(&new, &advised_commands(&text)).await;
    let (report, _) = history.assert_verify_passes(&new).await;
    assert_eq!(report["records"], 8);
    assert_eq!(report["elsewhere"]["found"], 3);

    // Event 1 is no longer missing, so another resend of it is reported as a replay.
    let replay = format!("pgoutbox resend --id {}", history.database.event_id(1).await);
    history.resend(&new, &[replay]).await;
    let (_, text) = history.assert_verify_passes(&new).await;
    assert!(text.contains("1 record from a replay with `pgoutbox resend`\n"), "{text}");
}

/// The advised `resend` lists at most 50 events by their IDs, so it must select these 60 by their
/// aggregate type and time.
async fn many_lost_events_are_selected_by_type_and_time(server: Server) {
    let history = History::new(server, &["order", "payment"]).await;
    // The default route sends each aggregate type to its own topic.
    let settings = Settings::new(&history.database, &history.topics);
    history.init(&settings);
    // The 60 payments up to event 70 are lost with their topic. Payment 72 and all orders survive.
    // `write_and_relay` adds an order, and delivers all pending events.
    history.write("payment", 1..=30).await;
    history.write("order", 31..=40).await;
    history.write("payment", 41..=70).await;
    history.write_and_relay(&settings, 71..=71).await;
    history.recreate_topic("payment").await;
    history.write("payment", 72..=72).await;
    history.write_and_relay(&settings, 73..=73).await;

    let (_, text) = history.assert_missing_count(&settings, 60).await;
    history.resend(&settings, &advised_commands(&text)).await;
    history.assert_verify_passes(&settings).await;
    // Each of the 73 events has exactly one record, so the resend has sent nothing but the lost
    // events.
    assert_eq!(Reader::new(&history.topics).read_to_end().len(), 73, "{text}");
}
