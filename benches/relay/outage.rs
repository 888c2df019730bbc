//! Runs `make bench-outage`, which measures what a broker outage costs the database, and how fast
//! delivery resumes. `BENCH_SECONDS` sets the length of the outage in `outage/wal/…`.
//!
//! Each scenario has its own servers, in an [`OutageFixture`]. The load comes from
//! `fixture.write(events, keys, unrelated_wal_bytes)`, which commits the events and then writes
//! other WAL. At the end, `fixture.verify` waits for every event, checks each key's order, and
//! returns the number of duplicates.

#[path = "outage/plot.rs"]
mod plot;

use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use serde_json::json;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;
use tokio::time::{interval, sleep};

use crate::load::env_number;
use crate::report::Report;
use crate::support::{
    KafkaConnect, OutageFixture, OutageSink, PrivateAlertmanager, Relay, Server, wait_until,
};

const MIB: u64 = 1 << 20;
const RETAINED_WAL_BYTES_QUERY: &str =
    "SELECT pg_current_wal_lsn() - restart_lsn FROM pg_replication_slots";
/// The most WAL that the slot should retain: the budget of 128 MiB, plus 240 MiB. PostgreSQL
/// advances `restart_lsn` late, so the target allows for two more minutes of writes at 2 MiB/s.
const TARGET_RETAINED_MIB: f64 = 368.0;
const TARGET_DRAIN_SECONDS: f64 = 120.0;
const TARGET_RECOVERY_SECONDS: f64 = 60.0;
const NO_UNRELATED_WAL: u64 = 0;
/// A number of keys that is so large that every event has its own.
const UNIQUE_KEYS: u64 = 1 << 40;

pub(crate) async fn run_selected(report: &mut Report) {
    let names = ["debezium", "kafka", "rabbitmq", "webhook"].into_iter();
    let names = Vec::from_iter(names.filter(|it| report.selects(&format!("outage/wal/{it}"))));
    // These scenarios mostly wait, so they run concurrently. Each has a thread, because running a
    // `pgoutbox` command blocks.
    let spawn = |name| spawn_blocking(move || Handle::current().block_on(retained_wal(name)));
    let results = try_join_all(names.iter().copied().map(spawn)).await.unwrap();

    let mut series = Vec::new();
    for (name, (samples, [uninhibited_alerts, inhibited_alerts])) in names.iter().zip(results) {
        report.record(
            &format!("outage/wal/{name}"),
            samples.iter().copied().fold(0.0, f64::max),
            "MiB",
            Some(TARGET_RETAINED_MIB),
        );
        report.record_absolute(
            &format!("outage/wal/{name}/alerts"),
            uninhibited_alerts.len() as f64,
            "uninhibited",
        );
        report
            .note(&format!("uninhibited: {uninhibited_alerts:?}; inhibited: {inhibited_alerts:?}"));
        series.push((*name, samples));
    }
    if !series.is_empty() {
        std::fs::write("target/outage.svg", plot::svg(&series)).unwrap();
    }

    if report.selects("outage/only-events") {
        let (with_budget, without_budget) = tokio::join!(
            Box::pin(disk_usage_without_unrelated_wal("16MiB")),
            Box::pin(disk_usage_without_unrelated_wal("off"))
        );
        report.record_absolute("outage/only-events", with_budget, "MiB");
        report.record_absolute("outage/only-events/off", without_budget, "MiB");
    }
    if report.selects("outage/drain") {
        report.record(
            "outage/drain",
            Box::pin(time_parked_drain()).await,
            "s",
            Some(TARGET_DRAIN_SECONDS),
        );
    }
    if report.selects("outage/recover") {
        report.record(
            "outage/recover",
            Box::pin(time_slot_recovery()).await,
            "s",
            Some(TARGET_RECOVERY_SECONDS),
        );
    }
}

/// Runs an outage with 20 events and 2 MiB of unrelated WAL per second. `name` is the relay's sink,
/// or `debezium`. Returns the retained WAL in MiB for each second, and the uninhibited and
/// inhibited alerts in Alertmanager at the end.
async fn retained_wal(name: &str) -> (Vec<f64>, [Vec<String>; 2]) {
    // An outage of the default length has 12,000 events. They fit into the default window of
    // 15,000, but overfill the webhook's.
    let (sink, window_events) = match name {
        "rabbitmq" => (OutageSink::rabbit().await, 15_000),
        "webhook" => (OutageSink::webhook().await, 500),
        _ => (OutageSink::kafka().await, 15_000),
    };
    let mut fixture = OutageFixture::new(
        Server::Newest,
        sink,
        json!({"wal_budget": "128MiB", "window": {"events": window_events}}),
    )
    .await;
    let alertmanager = PrivateAlertmanager::start().await;
    let settings = fixture.settings.clone().with("alerts.alertmanager", alertmanager.url());
    let (mut relay, _connector) = match name {
        "debezium" => (None, Some(start_debezium(&fixture).await)),
        _ => (Some(Relay::streaming(&settings).await), None),
    };
    let keys = 1000;
    let events_per_second = 20;
    // Let some events be delivered before the outage begins.
    fixture.write(events_per_second, keys, NO_UNRELATED_WAL).await;
    sleep(Duration::from_secs(10)).await;

    fixture.sink.stop().await;
    let seconds = env_number("BENCH_SECONDS", 600);
    let mut ticks = interval(Duration::from_millis(250));
    let mut samples = Vec::new();
    for second in 0..seconds {
        let ticks_per_second = 4;
        for _ in 0..ticks_per_second {
            ticks.tick().await;
            fixture
                .write(events_per_second / ticks_per_second, keys, 2 * MIB / ticks_per_second)
                .await;
        }
        samples.push(fixture.query_number(RETAINED_WAL_BYTES_QUERY).await as f64 / MIB as f64);
        if second == seconds / 2
            && let Some(relay) = &mut relay
        {
            relay.kill();
            *relay = Relay::start(&settings);
        }
    }

    // The alert `PgoutboxNothingDelivered` fires five minutes after the relay's restart, which is
    // just when an outage of the default length ends. Wait a little longer, so that the result
    // includes this alert.
    sleep(Duration::from_secs(15)).await;
    let alerts =
        [alertmanager.alert_names("active").await, alertmanager.alert_names("suppressed").await];
    fixture.sink.start().await;
    println!("# {name}: {} duplicates", fixture.verify().await);
    (samples, alerts)
}

/// Starts Debezium on the slot that `pgoutbox init` has created, and waits until it streams.
async fn start_debezium(fixture: &OutageFixture) -> KafkaConnect {
    let OutageSink::Kafka(topics, _) = &fixture.sink else { unreachable!() };
    let url = fixture.database.admin_url().parse::<tokio_postgres::Config>().unwrap();
    // The fixture's slot and publication are named after its database.
    let name = fixture.database.name();
    let connector = json!({
        "name": name,
        "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
        "database.hostname": "127.0.0.1",
        "database.port": fixture.database.cluster().port().to_string(),
        "database.user": url.get_user(),
        "database.password": String::from_utf8_lossy(url.get_password().unwrap()),
        "database.dbname": name,
        "topic.prefix": name,
        "plugin.name": "pgoutput",
        "slot.name": name,
        "publication.name": name,
        "publication.autocreate.mode": "disabled",
        "table.include.list": "public.outbox",
        // The fixture writes its unrelated WAL as logical messages with this prefix.
        "message.prefix.exclude.list": "other",
        "snapshot.mode": "no_data",
        "transforms": "outbox",
        "transforms.outbox.type": "io.debezium.transforms.outbox.EventRouter",
        "transforms.outbox.route.by.field": "aggregate_type",
        "transforms.outbox.route.topic.replacement": topics.name("${routedByValue}"),
        "transforms.outbox.table.field.event.key": "aggregate_id",
    });
    let worker = KafkaConnect::start(topics.brokers(), &[&connector]).await;
    wait_until("Debezium to stream", async || fixture.database.walsender().await).await;
    worker
}

/// Runs an outage of two minutes with 1,000 events per second and no unrelated WAL. Returns the
/// size of the retained WAL plus that of the table of parked events, in MiB.
async fn disk_usage_without_unrelated_wal(wal_budget: &str) -> f64 {
    let mut fixture = OutageFixture::new(
        Server::Newest,
        OutageSink::kafka().await,
        json!({"wal_budget": wal_budget}),
    )
    .await;
    let _relay = Relay::streaming(&fixture.settings).await;

    fixture.sink.stop().await;
    let mut ticks = interval(Duration::from_millis(100));
    let ticks_in_two_minutes = 1200;
    for _ in 0..ticks_in_two_minutes {
        ticks.tick().await;
        let events_per_tick = 100;
        let keys = 10_000;
        fixture.write(events_per_tick, keys, NO_UNRELATED_WAL).await;
    }

    let bytes = fixture
        .query_number(&format!(
            "({RETAINED_WAL_BYTES_QUERY}) + pg_total_relation_size('pgoutbox.parked')"
        ))
        .await;
    fixture.sink.start().await;
    fixture.verify().await;
    bytes as f64 / MIB as f64
}

/// Returns the seconds from Kafka's return until 100,000 parked keys are delivered, while 100 new
/// events/s arrive.
async fn time_parked_drain() -> f64 {
    let mut fixture = OutageFixture::new(
        Server::Newest,
        OutageSink::kafka().await,
        json!({"wal_budget": "128MiB"}),
    )
    .await;
    let _relay = Relay::streaming(&fixture.settings).await;

    fixture.sink.stop().await;
    let transactions = 1000;
    let events_per_transaction = 100;
    for _ in 0..transactions {
        fixture.write(events_per_transaction, UNIQUE_KEYS, NO_UNRELATED_WAL).await;
    }
    // Exceed the budget, so that the events are parked.
    fixture.write(/* events */ 0, /* keys */ 1, 128 * MIB).await;
    while fixture.parked_count().await < transactions * events_per_transaction {
        sleep(Duration::from_secs(1)).await;
    }

    fixture.sink.start().await;
    let began = Instant::now();
    let mut ticks = interval(Duration::from_millis(250));
    // `query_number` returns 0 if there is no row.
    while fixture.query_number("SELECT 1 FROM pgoutbox.parked LIMIT 1").await > 0 {
        ticks.tick().await;
        let events_per_tick = 25;
        fixture.write(events_per_tick, UNIQUE_KEYS, NO_UNRELATED_WAL).await;
    }
    let seconds = began.elapsed().as_secs_f64();
    fixture.verify().await;
    seconds
}

/// Invalidates the slot of a relay with two instances during an outage. Returns the seconds from
/// Kafka's return until every event is delivered.
async fn time_slot_recovery() -> f64 {
    let source = json!({"wal_budget": "16MiB", "on_slot_lost": "recover"});
    let mut fixture = OutageFixture::new(Server::Newest, OutageSink::kafka().await, source).await;
    let mut relays = [
        Relay::streaming(&fixture.settings).await,
        Relay::start(&fixture.settings.clone().with_free_http_port()),
    ];
    relays[1].wait_state("standby").await;

    fixture.sink.stop().await;
    // The first events are parked, because twice the WAL budget follows them.
    let events = 1000;
    let keys = 100;
    fixture.write(events, keys, NO_UNRELATED_WAL).await;
    fixture.write(/* events */ 0, /* keys */ 1, 32 * MIB).await;
    wait_until("parked events", async || (fixture.parked_count().await == events).then_some(()))
        .await;

    fixture.write(events, keys, NO_UNRELATED_WAL).await;
    fixture.invalidate_slot().await;
    fixture.write(events, keys, NO_UNRELATED_WAL).await;
    sleep(Duration::from_secs(20)).await;

    fixture.sink.start().await;
    let began = Instant::now();
    fixture.verify().await;
    let seconds = began.elapsed().as_secs_f64();

    // Check that exactly one instance has recovered the slot. Recovery applies only to an
    // invalidated slot, so also drop the new slot, and check that neither instance recreates
    // it.
    wait_until("the new slot", async || fixture.database.walsender().await).await;
    fixture.database.drop_slots().await;
    for relay in &mut relays {
        relay.wait_for_log(&["no longer exists"]).await;
    }
    let recoveries: usize = relays
        .iter()
        .map(|relay| relay.log().matches("recovering the invalidated slot").count())
        .sum();
    assert_eq!(recoveries, 1, "the slot must be recovered exactly once");
    assert_eq!(fixture.query_number("SELECT count(*) FROM pg_replication_slots").await, 0);
    seconds
}
