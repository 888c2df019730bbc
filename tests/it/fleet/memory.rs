//! Tests the memory of many relays, when they are idle and when their common broker is down.
//!
//! The limits apply only to a release build, because an unoptimized one needs several times as
//! much. Any build must get through the outage without a restart.

use std::io::{self, Write as _};

use bytesize::ByteSize;
use serde_json::json;

use super::tenant::start_broker_proxy;
use crate::common::process::private_memory;
use crate::support::{
    Database, Fleet, FleetFiles, PrivatePostgres, Server, Settings, Topics, children_of,
    kafka_brokers, small_unless_soak, wait_until,
};

const IS_RELEASE_BUILD: bool = !cfg!(debug_assertions);
const MAX_IDLE_MEMORY: ByteSize = ByteSize::mib(8);
const NEARLY_FULL_WINDOW_BYTES: f64 = 900_000.0;

/// Commits three times as many events of about 1 kB as fit into a relay's window.
const INSERT_BACKLOG_SQL: &str = "
    INSERT INTO outbox (aggregate_type, aggregate_id, type, payload)
    SELECT 'order', n::text, 'happened', jsonb_build_object('text', repeat(md5(n::text), 30))
    FROM generate_series(1, 3000) AS n";

#[tokio::test(flavor = "multi_thread")]
async fn the_relays_stay_within_the_memory_that_check_predicts() {
    let limits =
        [("max_connections", "700"), ("max_replication_slots", "120"), ("max_wal_senders", "120")];
    let postgres = PrivatePostgres::start(Server::Newest, &limits).await;
    let (mut broker, broker_address) = start_broker_proxy().await;
    let topics = Topics::new(&kafka_brokers(), "memory");
    let files = FleetFiles::new();
    let mut tenants = Vec::new();
    for number in 0..small_unless_soak(3, 100) {
        let name = format!("tenant{number}");
        let database = Database::create_on(&postgres.cluster(), "memory").await;
        database.create_outbox().await;
        let settings = Settings::new(&database, &topics)
            .with("sinks.events.kafka.brokers", json!([broker_address]))
            .with("source.postgres.window", json!({"bytes": "1MiB", "events": 1000}));
        files.add_relay(&name, &settings, &database);
        tenants.push((name, database));
    }
    let prediction = predicted_memory(&files.run_ok(&["check"]));

    let fleet = Fleet::streaming(&files).await;
    let pids = children_of(fleet.supervisor.pid());
    assert_eq!(pids.len(), tenants.len());
    let largest = ByteSize(pids.iter().copied().map(private_memory).max().unwrap());
    eprintln!("the largest idle relay has {largest}");
    if IS_RELEASE_BUILD {
        assert!(largest < MAX_IDLE_MEMORY, "an idle relay has {largest}");
    }

    broker.close().await;
    for (_, database) in &tenants {
        database.sql().run(INSERT_BACKLOG_SQL).await;
    }
    for (name, _) in &tenants {
        let label = format!("relay=\"{name}\"");
        wait_until(&format!("the window of {name} to fill"), async || {
            // The relay stops at a full window, unless it can park its events.
            let metric = async |name: &str| fleet.supervisor.metric(name, &[&label]).await;
            let is_full = metric("pgoutbox_window_bytes").await? > NEARLY_FULL_WINDOW_BYTES;
            let has_read_all = metric("pgoutbox_events_received_total").await? >= 3000.0;
            (is_full || has_read_all).then_some(())
        })
        .await;
    }
    let all_pids = pids.iter().copied().chain([fleet.supervisor.pid()]);
    let total = ByteSize(all_pids.map(private_memory).sum());
    // The test harness would hide the output of `eprintln!` unless the test fails.
    writeln!(
        io::stderr(),
        "without the broker, all have {total}, and `check` has predicted {prediction}"
    )
    .unwrap();
    if IS_RELEASE_BUILD {
        assert!(total < prediction, "{total} exceeds the prediction of {prediction}");
    }

    broker.listen().await;
    for (_, database) in &tenants {
        database.wait_confirmed(database.wal_end().await).await;
    }
    let restarts = fleet.supervisor.counter("pgoutbox_fleet_relay_restarts_total", &[]).await;
    assert!(restarts < 1.0, "the relays were restarted {restarts} times");
}

/// Returns the size in the line `memory  up to SIZE for N relays` of the output of `check`.
fn predicted_memory(output: &str) -> ByteSize {
    let size = output.lines().filter(|line| line.contains("memory")).find_map(|line| {
        let (_, rest) = line.split_once("up to ")?;
        rest.split_once(" for ")?.0.parse().ok()
    });
    size.unwrap_or_else(|| panic!("`check` predicts no memory:\n{output}"))
}
