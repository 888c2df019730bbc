//! `make bench-outage`: what a broker outage costs the database, and how delivery resumes. `BENCH_SECONDS` is its length.
//!
//! Each scenario has its own servers, and ends by checking that no event was lost or overtaken.

#[path = "outage/plot.rs"]
mod plot;

use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use serde_json::json;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;
use tokio::time::{interval, sleep};

use crate::load::variable;
use crate::report::Report;
use crate::support::{
    KafkaConnect, OutageScene, OutageSink, PrivateAlertmanager, Relay, Server, wait_until,
};

const MIB: u64 = 1 << 20;
const RETAINED: &str = "SELECT pg_current_wal_lsn() - restart_lsn FROM pg_replication_slots";
/// The budget plus two minutes of WAL, in MiB.
const TARGET: f64 = 368.0;

pub(crate) async fn all(report: &mut Report) {
    let names = ["debezium", "kafka", "rabbitmq", "webhook"].into_iter();
    let names = Vec::from_iter(names.filter(|it| report.wants(&format!("outage/wal/{it}"))));
    // They mostly wait, so they run concurrently. Each has a thread, because the relay's commands block.
    let spawn = |name| spawn_blocking(move || Handle::current().block_on(retained_wal(name)));
    let mut series = Vec::new();
    for (name, (samples, alerts)) in
        names.iter().zip(try_join_all(names.iter().copied().map(spawn)).await.unwrap())
    {
        report.figure(
            &format!("outage/wal/{name}"),
            samples.iter().copied().fold(0.0, f64::max),
            "MiB",
            Some(TARGET),
        );
        report.figure(
            &format!("outage/wal/{name}/alerts"),
            alerts[0].len() as f64,
            "uninhibited",
            None,
        );
        report.note(&format!("uninhibited: {:?}; inhibited: {:?}", alerts[0], alerts[1]));
        series.push((*name, samples));
    }
    if !series.is_empty() {
        std::fs::write("target/outage.svg", plot::svg(&series)).unwrap();
    }
    if report.wants("outage/only-events") {
        let (with, without) =
            tokio::join!(Box::pin(only_events("16MiB")), Box::pin(only_events("off")));
        report.figure("outage/only-events", with, "MiB", Some(without));
    }
    if report.wants("outage/drain") {
        report.figure("outage/drain", Box::pin(drain()).await, "s", Some(120.0));
    }
    if report.wants("outage/recover") {
        report.figure("outage/recover", Box::pin(recover()).await, "s", Some(60.0));
    }
}

/// The retained WAL in MiB for each second of the outage, and the uninhibited and inhibited alerts at its end.
async fn retained_wal(name: &str) -> (Vec<f64>, [Vec<String>; 2]) {
    let (sink, window) = match name {
        "rabbitmq" => (OutageSink::rabbit().await, 15_000),
        "webhook" => (OutageSink::webhook().await, 500),
        _ => (OutageSink::kafka().await, 15_000),
    };
    let mut scene = OutageScene::new(
        Server::Newest,
        sink,
        json!({"wal_budget": "128MiB", "window": {"events": window}}),
    )
    .await;
    let alertmanager = PrivateAlertmanager::start().await;
    let settings = scene.settings.clone().with("alerts.alertmanager", alertmanager.url());
    let (mut relay, _connector) = match name {
        "debezium" => (None, Some(debezium(&scene).await)),
        _ => (Some(Relay::streaming(&settings).await), None),
    };
    scene.write(20, 1000, 0).await;
    sleep(Duration::from_secs(10)).await;
    scene.sink.stop().await;
    let seconds = variable("BENCH_SECONDS", 600);
    let mut ticks = interval(Duration::from_millis(250));
    let mut samples = Vec::new();
    for second in 0..seconds {
        for _ in 0..4 {
            ticks.tick().await;
            scene.write(5, 1000, MIB / 2).await;
        }
        samples.push(scene.number(RETAINED).await as f64 / MIB as f64);
        if let Some(relay) = relay.as_mut().filter(|_| second == seconds / 2) {
            relay.kill();
            *relay = Relay::start(&settings);
        }
    }
    // `PgoutboxNothingDelivered` takes five minutes from the restart.
    sleep(Duration::from_secs(15)).await;
    let alerts = [alertmanager.names("active").await, alertmanager.names("suppressed").await];
    scene.sink.start().await;
    println!("# {name}: {} duplicates", scene.verify().await);
    (samples, alerts)
}

/// Reads the slot that `init` has created.
async fn debezium(scene: &OutageScene) -> KafkaConnect {
    let OutageSink::Kafka(topics, _) = &scene.sink else { unreachable!() };
    let url = scene.database.admin_url().parse::<tokio_postgres::Config>().unwrap();
    let name = scene.database.name();
    let connector = json!({
        "name": name,
        "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
        "database.hostname": "127.0.0.1",
        "database.port": scene.database.cluster().port().to_string(),
        "database.user": url.get_user(),
        "database.password": String::from_utf8_lossy(url.get_password().unwrap()),
        "database.dbname": name,
        "topic.prefix": name,
        "plugin.name": "pgoutput",
        "slot.name": name,
        "publication.name": name,
        "publication.autocreate.mode": "disabled",
        "table.include.list": "public.outbox",
        "message.prefix.exclude.list": "other",
        "snapshot.mode": "no_data",
        "transforms": "outbox",
        "transforms.outbox.type": "io.debezium.transforms.outbox.EventRouter",
        "transforms.outbox.route.by.field": "aggregate_type",
        "transforms.outbox.route.topic.replacement": topics.name("${routedByValue}"),
        "transforms.outbox.table.field.event.key": "aggregate_id",
    });
    let worker = KafkaConnect::start(topics.brokers(), &[&connector]).await;
    wait_until("Debezium to stream", async || scene.database.walsender().await).await;
    worker
}

/// Retained WAL plus the parking table in MiB, after 1,000 events/s for two minutes.
async fn only_events(budget: &str) -> f64 {
    let mut scene =
        OutageScene::new(Server::Newest, OutageSink::kafka().await, json!({"wal_budget": budget}))
            .await;
    let _relay = Relay::streaming(&scene.settings).await;
    scene.sink.stop().await;
    let mut ticks = interval(Duration::from_millis(100));
    for _ in 0..1200 {
        ticks.tick().await;
        scene.write(100, 10_000, 0).await;
    }
    let bytes =
        scene.number(&format!("({RETAINED}) + pg_total_relation_size('pgoutbox.parked')")).await;
    scene.sink.start().await;
    scene.verify().await;
    bytes as f64 / MIB as f64
}

/// The seconds from Kafka's return until 100,000 parked keys are delivered, beside 100 new events/s.
async fn drain() -> f64 {
    let mut scene = OutageScene::new(
        Server::Newest,
        OutageSink::kafka().await,
        json!({"wal_budget": "128MiB"}),
    )
    .await;
    let _relay = Relay::streaming(&scene.settings).await;
    scene.sink.stop().await;
    for _ in 0..1000 {
        scene.write(100, 1 << 40, MIB * 5 / 4).await;
    }
    while scene.parked().await < 100_000 {
        sleep(Duration::from_secs(1)).await;
    }
    scene.sink.start().await;
    let began = Instant::now();
    let mut ticks = interval(Duration::from_millis(250));
    while scene.number("SELECT 1 FROM pgoutbox.parked LIMIT 1").await > 0 {
        ticks.tick().await;
        scene.write(25, 1 << 40, 0).await;
    }
    let seconds = began.elapsed().as_secs_f64();
    scene.verify().await;
    seconds
}

/// The seconds from Kafka's return until everything is delivered, after the slot of two replicas was invalidated.
async fn recover() -> f64 {
    let source = json!({"wal_budget": "16MiB", "on_slot_lost": "recover"});
    let mut scene = OutageScene::new(Server::Newest, OutageSink::kafka().await, source).await;
    let mut relays = [
        Relay::streaming(&scene.settings).await,
        Relay::start(&scene.settings.clone().with_free_http_port()),
    ];
    relays[1].wait_state("standby").await;
    scene.sink.stop().await;
    scene.write(1000, 100, 0).await;
    scene.write(0, 1, 32 * MIB).await;
    wait_until("parked events", async || (scene.parked().await == 1000).then_some(())).await;
    scene.write(1000, 100, 0).await;
    scene.invalidate_slot().await;
    scene.write(1000, 100, 0).await;
    sleep(Duration::from_secs(20)).await;
    scene.sink.start().await;
    let began = Instant::now();
    scene.verify().await;
    let seconds = began.elapsed().as_secs_f64();

    wait_until("the new slot", async || scene.database.walsender().await).await;
    scene.database.drop_slots().await;
    for relay in &mut relays {
        relay.wait_for_log(&["no longer exists"]).await;
    }
    assert_eq!(
        relays
            .iter()
            .map(|it| it.log().matches("recovering the invalidated slot").count())
            .sum::<usize>(),
        1
    );
    assert_eq!(scene.number("SELECT count(*) FROM pg_replication_slots").await, 0);
    seconds
}
