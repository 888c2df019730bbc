//! Tests that delivery moves to the instance that can reach a sink, and only then.
//!
//! Each instance reaches the sink `billing` through its own link, while the sink `shipping` always
//! works. The instances count as having the same configuration, and their URL paths differ only so
//! that a test can tell which of them has delivered an event.

use serde_json::Value;

use super::{Fixture, Instance, Mode, assert_contains};
use crate::support::{Proxy, Server, small_unless_soak, wait_until};

in_both_modes!(
    the_active_instance_makes_way_for_a_standby_that_reaches_its_sink,
    a_standby_that_alone_lacks_a_sink_is_not_ready,
);
on_postgres!(a_paused_sink_moves_nothing, a_shared_503_causes_at_most_one_takeover);

const BOTH_REPORT_FAULTS_SQL: &str = "
    SELECT count(*) = 2 FROM pgoutbox.relay, jsonb_each(polled::jsonb) AS entry
    WHERE slot LIKE '%/instances/state' AND entry.value -> 'faults' ->> 0 IS NOT NULL";

/// An instance, and its link to the sink `billing`.
struct Host {
    instance: Instance,
    billing: Proxy,
}

async fn the_active_instance_makes_way_for_a_standby_that_reaches_its_sink(
    server: Server,
    mode: Mode,
) {
    let fixture = Fixture::new(server, mode).await;
    let (mut first, mut second) = start_hosts(&fixture).await;
    assert_eq!(fixture.deliver_order(1).await, "/first");

    first.billing.close().await;
    fixture.database.insert("invoice", "b", 2).await;
    assert_eq!(fixture.deliver_order(3).await, "/first");
    assert_eq!(fixture.wait_for_path_of(2).await, "/second");
    assert_eq!(fixture.deliver_order(4).await, "/second");
    // Making way is a clean stop, so the sink that works gets no event twice.
    let numbers = Vec::from_iter(fixture.arrivals().into_iter().map(|(number, _)| number));
    assert_eq!(numbers, [1, 3, 2, 4]);

    // The log, `status` and the console say why delivery has moved.
    let reason = format!("sink `billing` fails here, but not on `{}`", second.instance.name);
    assert_contains(&first.instance.relay.log(), &format!("making way for a standby: {reason}"));
    let why = "because its sink `billing` was down";
    let says_why = |entry: &Value| entry["description"].to_string().contains(why);
    second.instance.wait_for_entry(&first.instance, says_why).await;
    assert_contains(&second.instance.relay.log(), why);
    assert_contains(&first.instance.status_text(), why);
    assert_contains(&second.instance.status_text(), why);
    let mut browser = super::status::open_console(&second.instance).await;
    browser.show_tab("system").await;
    browser.wait_for("#instances", &[&first.instance.name, "made way", "billing"]).await;
    assert_eq!(first.instance.rollout_probe().await, 503);

    // It neither claims the events that its successor has delivered, nor that no relay is active.
    first.instance.relay.wait_status("no waiting event", |it| it["window_events"] == 0).await;
    wait_until("a healthy `PgoutboxNoRelayActive`", async || {
        let (_code, body) = first.instance.relay.get("/alerts").await?;
        let alerts: Value = serde_json::from_str(&body).unwrap();
        let is_rule = |it: &&Value| it["name"] == "PgoutboxNoRelayActive";
        let rule = alerts["alerts"].as_array()?.iter().find(is_rule)?;
        (rule["state"] != "pending" && rule["state"] != "firing").then_some(())
    })
    .await;

    // Once its link is back, the former active instance is an ordinary standby.
    first.billing.listen().await;
    first.instance.wait_until_standby_of(&second.instance).await;
    assert_eq!(first.instance.rollout_probe().await, 200);
    assert_eq!(fixture.deliver_order(5).await, "/second");

    // It takes over again if the other one loses the sink.
    second.billing.close().await;
    fixture.database.insert("invoice", "b", 6).await;
    assert_eq!(fixture.wait_for_path_of(6).await, "/first");
}

/// A webhook's client notices an outage only when it sends. The standby therefore learns of its own
/// from the tests that the active instance's fault starts.
async fn a_standby_that_alone_lacks_a_sink_is_not_ready(server: Server, mode: Mode) {
    let fixture = Fixture::new(server, mode).await;
    let (mut first, mut second) = start_hosts(&fixture).await;

    second.billing.close().await;
    first.billing.close().await;
    fixture.database.insert("invoice", "b", 1).await;
    fixture.wait_until_true(BOTH_REPORT_FAULTS_SQL).await;

    first.billing.listen().await;
    assert_eq!(fixture.wait_for_path_of(1).await, "/first");
    second.instance.wait_for_rollout_probe(503).await;
    assert_eq!(first.instance.rollout_probe().await, 200);

    second.billing.listen().await;
    second.instance.wait_for_rollout_probe(200).await;
}

async fn a_paused_sink_moves_nothing(server: Server) {
    let fixture = Fixture::new(server, Mode::Wal).await;
    let (mut first, second) = start_hosts(&fixture).await;
    first.instance.run("pgoutbox pause --sink billing");
    first.billing.close().await;
    fixture.database.insert("invoice", "b", 1).await;

    // This is twice as long as an instance with short waits takes to make way.
    first.instance.wait_for_samples(15).await;
    assert_eq!(fixture.deliver_order(2).await, "/first");
    assert_eq!(first.instance.rollout_probe().await, 200);
    assert_eq!(second.instance.rollout_probe().await, 200);

    first.instance.run("pgoutbox resume --sink billing");
    assert_eq!(fixture.wait_for_path_of(1).await, "/second");
}

/// The receiver passes every sink test, because it accepts connections. It recovers once in
/// between, so that instances which forget a fault at the first success would move again.
async fn a_shared_503_causes_at_most_one_takeover(server: Server) {
    let fixture = Fixture::new(server, Mode::Wal).await;
    let (mut first, second) = start_hosts(&fixture).await;
    assert_eq!(fixture.deliver_order(1).await, "/first");

    // A sample takes a second. Even the shorter outage is long enough to make way twice.
    let samples_per_outage = small_unless_soak(20, 300);
    for (delayed_order, next_order) in [(2, 3), (4, 5)] {
        fixture.receiver.set_response_status(503);
        let earlier_requests = fixture.arrivals().len();
        fixture.database.insert("order", "a", delayed_order).await;
        wait_until("a retry", async || {
            (fixture.arrivals().len() >= earlier_requests + 2).then_some(())
        })
        .await;
        first.instance.wait_for_samples(samples_per_outage).await;

        // An instance that is not ready would block a rollout, or the drain of a node.
        assert_eq!(first.instance.rollout_probe().await, 200);
        assert_eq!(second.instance.rollout_probe().await, 200);

        // The orders have one key, so the next one arrives only after the delayed one is accepted.
        fixture.receiver.set_response_status(200);
        fixture.deliver_order(next_order).await;
    }

    let mut senders = Vec::from_iter(fixture.arrivals().into_iter().map(|(_, path)| path));
    senders.dedup();
    let takeovers = senders.len() - 1;
    assert!(takeovers <= 1, "delivery has moved back and forth: {senders:?}");
}

/// Starts an active instance that delivers to `/first`, and a standby that delivers to `/second`.
async fn start_hosts(fixture: &Fixture) -> (Host, Host) {
    let settings = |path, link: &Proxy| {
        fixture.settings_with_billing(path, link.port()).with_short_waits().with_shared_digest()
    };
    let billing = Proxy::start(fixture.receiver.port()).await;
    let instance = Instance::start_active(&settings("/first", &billing)).await;
    let mut first = Host { instance, billing };

    let billing = Proxy::start(fixture.receiver.port()).await;
    let instance = first.instance.start_standby(&settings("/second", &billing)).await;
    (first, Host { instance, billing })
}
