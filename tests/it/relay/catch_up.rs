//! Tests the catch-up, in which a relay delivers the parked events and the WAL backlog of a sink
//! outage. The slot must advance meanwhile, a resend must wait for the parked events, and the
//! status must stop reporting an outage.
//!
//! During an outage, the relay starts to park events once its slot retains more WAL than the *WAL
//! budget*, so that the slot can advance. Once parking is full, the budget's state is `capped`.

use serde_json::{Value, json};
use tokio::task::block_in_place;

use crate::support::Lsn;
use crate::support::{
    OutageFixture, OutageSink, Relay, Server, Settings, wait_until, wait_while_progressing,
};

const MIB: u64 = 1 << 20;
const WINDOW_EVENTS: usize = 200;
/// The value of `parking.max_events`. During a catch-up, newly read events are parked behind the
/// parked events of their key. The limit is low, so that most of the backlog stays in the WAL.
const MAX_PARKED_EVENTS: usize = 500;
/// A number of events, counted from the start of the backlog. The slot can pass them only during
/// the catch-up, because this is more than a window beyond those that the outage parks.
const EVENTS_PAST_PARKED: usize = 900;
const BACKLOG_TRANSACTIONS: usize = 40;
const TRANSACTION_EVENTS: usize = 100;
const BACKLOG_EVENTS: usize = BACKLOG_TRANSACTIONS * TRANSACTION_EVENTS;

/// Creates the servers and the settings, with a WAL budget so small that every outage here makes
/// the relay park events.
async fn create_fixture(sink: OutageSink) -> OutageFixture {
    let source = json!({"wal_budget": "1MiB", "window": {"events": WINDOW_EVENTS}});
    let mut fixture = OutageFixture::new(Server::Newest, sink, source).await;
    fixture.settings = fixture.settings.with_short_waits().with("monitor.interval", "300ms");
    fixture
}

/// Returns settings that deliver 100 events per second. The backlog then takes 40 s, so a test can
/// act in the middle of it.
fn rate_limited_settings(fixture: &OutageFixture) -> Settings {
    fixture.settings.clone().with("max_rate", 100).with("parking.max_events", MAX_PARKED_EVENTS)
}

/// Stops the sink, writes the backlog, and waits until parking is full. Returns the WAL position
/// after the first [`EVENTS_PAST_PARKED`] events.
async fn park_start_of_backlog(fixture: &mut OutageFixture, relay: &mut Relay) -> Lsn {
    fixture.sink.stop().await;
    let mut transaction_ends = Vec::new();
    for _ in 0..BACKLOG_TRANSACTIONS {
        fixture.write(TRANSACTION_EVENTS as u64, 50, 0).await;
        transaction_ends.push(fixture.database.wal_end().await);
    }
    relay.wait_status("parking to be full", |it| it["wal_budget"]["state"] == "capped").await;
    let transactions_past_parked = EVENTS_PAST_PARKED / TRANSACTION_EVENTS;
    transaction_ends[transactions_past_parked - 1]
}

/// Stops the sink, and writes events with enough unrelated WAL to exceed the budget.
async fn park_events(fixture: &mut OutageFixture, events: u64) {
    fixture.sink.stop().await;
    fixture.write(events, 5, 2 * MIB).await;
    wait_while_progressing("every event to be parked", async || {
        let parked = fixture.parked_count().await;
        if parked == events { Ok(()) } else { Err(parked) }
    })
    .await;
}

async fn delivered_count(relay: &Relay) -> usize {
    relay.counter("pgoutbox_events_delivered_total", /* labels */ &[]).await as usize
}

/// Waits for the slot to reach `position`, and asserts that the relay is still far from the end of
/// the backlog by then.
async fn assert_confirmed_within_backlog(fixture: &OutageFixture, relay: &Relay, position: Lsn) {
    fixture.database.wait_confirmed(position).await;
    let delivered = delivered_count(relay).await;
    // The slot must advance before the relay has read the whole backlog. The test sees only
    // deliveries, and reading is ahead of those by at most the parked events and a few windows.
    let max_read_ahead = MAX_PARKED_EVENTS + 3 * WINDOW_EVENTS;
    assert!(
        delivered < BACKLOG_EVENTS - max_read_ahead,
        "the slot stood still for {delivered} events"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_slot_advances_and_a_graceful_stop_repeats_at_most_a_window() {
    let mut fixture = create_fixture(OutageSink::webhook().await).await;
    let mut relay = Relay::streaming(&rate_limited_settings(&fixture)).await;
    let past_parked_events = park_start_of_backlog(&mut fixture, &mut relay).await;

    fixture.sink.start().await;
    assert_confirmed_within_backlog(&fixture, &relay, past_parked_events).await;

    assert!(relay.terminate().await.success());
    let _relay = Relay::start(&fixture.settings);
    let duplicates = fixture.verify().await;
    assert!(duplicates <= WINDOW_EVENTS, "{duplicates} events were repeated");
}

/// The relay removes parked events from the database as it delivers them. It must not confirm later
/// events until the standbys have that removal, because a failover would bring the parked events
/// back. Two unused physical slots represent the standbys. They are listed in a setting of
/// `pg_failover_slots`, which the relay honors. That extension is not installed, so the walsender
/// does not wait.
#[tokio::test(flavor = "multi_thread")]
async fn the_slot_waits_until_every_listed_standby_has_the_removal_of_parked_events() {
    let mut fixture = create_fixture(OutageSink::webhook().await).await;
    let role = fixture.database.name();
    // PostgreSQL folds the case of these names, and allows quotes.
    let list_standbys = format!(
        r#"SELECT pg_create_physical_replication_slot(name, true) FROM unnest(ARRAY['near', 'far']) AS name;
           ALTER ROLE {role} SET pg_failover_slots.standby_slot_names = 'Near, "far"'"#
    );
    fixture.database.sql().run(&list_standbys).await;
    let mut relay = Relay::streaming(&rate_limited_settings(&fixture)).await;
    let past_parked_events = park_start_of_backlog(&mut fixture, &mut relay).await;
    fixture.sink.start().await;
    let flush_on = async |standby: &str| {
        let advance =
            format!("SELECT pg_replication_slot_advance('{standby}', pg_current_wal_flush_lsn())");
        fixture.database.sql().run(&advance).await;
    };

    // While only one standby keeps up, the slot waits, although deliveries are well past
    // `EVENTS_PAST_PARKED`.
    wait_while_progressing("1,200 events to be delivered", async || {
        flush_on("near").await;
        let delivered = delivered_count(&relay).await;
        if delivered >= 1200 { Ok(()) } else { Err(delivered) }
    })
    .await;
    assert!(fixture.database.confirmed().await.unwrap() < past_parked_events);

    wait_until("the slot to advance", async || {
        flush_on("near").await;
        flush_on("far").await;
        let confirmed = fixture.database.confirmed().await?;
        (confirmed >= past_parked_events).then_some(())
    })
    .await;
    assert_confirmed_within_backlog(&fixture, &relay, past_parked_events).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failover_in_the_middle_of_a_catch_up_loses_nothing() {
    let mut fixture = create_fixture(OutageSink::webhook().await).await;
    let standby = fixture.server.start_failover_standby().await;
    let name = fixture.database.name();
    let hosts = format!(
        "127.0.0.1:{},127.0.0.1:{}",
        fixture.server.cluster().port(),
        standby.cluster().port()
    );
    let url = format!("postgres://{name}:relay@{hosts}/{name}");
    fixture.settings = fixture.settings.with("source.postgres.url", url);
    let mut relay = Relay::streaming(&rate_limited_settings(&fixture)).await;

    let on_standby = standby.cluster().connect("postgres").await;
    let synced_slot_query =
        "SELECT confirmed_flush_lsn FROM pg_replication_slots WHERE synced AND NOT temporary";
    // The standby's copy of the slot stays temporary until the primary's slot has advanced, for
    // which `pg_log_standby_snapshot` writes the necessary WAL record.
    wait_until("the standby to have the slot", async || {
        fixture.database.sql().run("SELECT pg_log_standby_snapshot()").await;
        on_standby.value(synced_slot_query).await
    })
    .await;

    let past_parked_events = park_start_of_backlog(&mut fixture, &mut relay).await;
    fixture.sink.start().await;
    assert_confirmed_within_backlog(&fixture, &relay, past_parked_events).await;

    fixture.server.kill();
    standby.promote().await;
    relay.kill();
    let _relay = Relay::start(&fixture.settings);
    // `verify` would ask the killed primary how many events to expect, so this variant takes the
    // number instead.
    fixture.verify_count(BACKLOG_EVENTS).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn status_and_wait_describe_the_catch_up_instead_of_the_outage() {
    let mut fixture = create_fixture(OutageSink::webhook().await).await;
    let settings = fixture.settings.clone().with("max_rate", 10);
    let mut relay = Relay::streaming(&settings).await;
    park_events(&mut fixture, 1000).await;

    fixture.sink.start().await;
    let has_recovered = |status: &Value| {
        let problems = status["problems"].as_array().unwrap();
        let reports_outage = problems.iter().any(|problem| problem["kind"] == "parked");
        !reports_outage && status["parked"]["catch_up_seconds_left"].is_u64()
    };
    let status = relay.wait_status("the catch-up to replace the outage", has_recovered).await;
    let problems = status["problems"].as_array().unwrap();
    let catch_up = problems.iter().find(|problem| problem["kind"] == "catch_up").unwrap();
    let cause = catch_up["cause"].as_str().unwrap();
    assert!(cause.contains("events left, done in about"), "{cause}");
    assert_eq!(catch_up["fix"], "no action is needed");

    // `wait` gives the relay only a second to answer, so it may take several attempts on a busy
    // machine.
    let error = wait_until("`wait` to mention the catch-up", async || {
        let wait = block_in_place(|| Relay::command(&settings, "wait", &["--timeout", "0s"]));
        let error = String::from_utf8_lossy(&wait.stderr).into_owned();
        error.contains("waiting events are being delivered").then_some(error)
    })
    .await;
    assert!(error.contains("no action is needed"), "{error}");
}

/// A standby instance that takes over reports the state `starting` while it loads the parked
/// events.
#[tokio::test(flavor = "multi_thread")]
async fn a_relay_that_reads_many_parked_events_no_longer_calls_itself_a_standby() {
    let mut fixture = create_fixture(OutageSink::webhook().await).await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    let mut successor = Relay::start(&fixture.settings.clone().with_free_http_port());
    successor.wait_state("standby").await;
    park_events(&mut fixture, 1000).await;

    relay.kill();
    successor.wait_for_log(&[r#""state":"starting""#, "reading 1000 parked events"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn parked_events_that_cannot_be_read_are_not_blamed_on_their_destination() {
    let mut fixture = create_fixture(OutageSink::webhook().await).await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    park_events(&mut fixture, 100).await;
    let role = fixture.database.name().to_owned();
    fixture.database.sql().run(&format!("REVOKE SELECT ON pgoutbox.parked FROM {role}")).await;

    fixture.sink.start().await;
    let has_failed = |status: &Value| {
        status["parked"]["retry_failure"].to_string().contains("permission denied")
    };
    let status = relay.wait_status("the read to fail", has_failed).await;
    let problems = status["problems"].as_array().unwrap();
    let parked = problems.iter().find(|problem| problem["kind"] == "parked").unwrap();
    assert!(parked["cause"].as_str().unwrap().contains("permission denied"), "{parked}");
    assert!(!status["problems"].to_string().contains("restore the destination"), "{status}");

    fixture.database.sql().run(&format!("GRANT SELECT ON pgoutbox.parked TO {role}")).await;
    fixture.verify().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resend_waits_for_the_events_that_an_outage_has_parked() {
    let mut fixture = create_fixture(OutageSink::proxied_kafka().await).await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    fixture.write(20, 5, 0).await;
    fixture.database.wait_confirmed(fixture.database.wal_end().await).await;
    park_events(&mut fixture, 30).await;

    // With `--strict`, the command fails unless it sends every event. It must wait for the keys
    // with parked events, not leave them out.
    let mut resend = Relay::start_command(&fixture.settings, "resend", &["--all", "--strict"]);
    // The resend stores its reason for waiting in `pgoutbox.relay`. The cast searches all columns
    // of a row.
    let waiting_job =
        "SELECT slot FROM pgoutbox.relay WHERE relay::text LIKE '%an outage has delayed%'";
    wait_until("the resend to wait", async || fixture.database.sql().value(waiting_job).await)
        .await;
    fixture.sink.start().await;

    assert!(resend.wait_exit().await.success(), "{}", resend.log());
    let finished = relay.wait_for_log(&["resend finished"]).await;
    let finished: Value = serde_json::from_str(&finished).unwrap();
    // The resend covers the 20 events from before the outage, and the 30 that were parked.
    assert_eq!(finished["sent"], 20 + 30, "{finished}");
    assert_eq!(finished["keys_left_out"], 0, "{finished}");
    fixture.verify().await;
}
