//! Checks that the server does not plan the periodic statements of a streaming relay every time.

use crate::support::{Database, PrivatePostgres, Relay, Server, Settings, wait_until};

on_postgres!(a_streaming_relay_prepares_its_periodic_statements);

// These regular expressions recognize the statements.
const STATE_WRITE: &str = "WITH owner AS MATERIALIZED";
const SLOT_SAMPLE: &str = "WITH wal AS MATERIALIZED";
const EXCHANGE: &str = "AS is_stream_held";

/// Waits until the server has run a statement that matches `pattern` twice without planning it.
/// Returns how often it has planned the statement.
async fn wait_for_cached_plan(database: &Database, pattern: &str) -> u32 {
    let cached = format!(
        "SELECT plans FROM pg_stat_statements WHERE query ~ '{pattern}' AND calls >= plans + 2"
    );
    let mut number = 0;
    let plans = wait_until(pattern, async || {
        // The state is written only while events arrive.
        number += 1;
        database.insert("order", "a", number).await;
        database.sql().value(&cached).await
    })
    .await;
    plans.parse().unwrap()
}

async fn a_streaming_relay_prepares_its_periodic_statements(server: Server) {
    let server_settings = [
        ("shared_preload_libraries", "pg_stat_statements"),
        ("pg_stat_statements.track_planning", "on"),
        ("autovacuum", "off"),
    ];
    let postgres = PrivatePostgres::start(server, &server_settings).await;
    let database = Database::create_on(&postgres.cluster(), "prepared").await;
    database.create_outbox().await;
    database.sql().run("CREATE EXTENSION pg_stat_statements").await;
    let settings = Settings::stdout(&database).with("monitor.interval", "200ms");
    Relay::init_skipping_rows(&settings, &database.admin_url());
    let _relay = Relay::streaming(&settings).await;

    wait_for_cached_plan(&database, STATE_WRITE).await;
    // The server would plan a statement with parameters at least five times.
    for pattern in [SLOT_SAMPLE, EXCHANGE] {
        let plans = wait_for_cached_plan(&database, pattern).await;
        assert!(plans < 5, "{plans} plans for {pattern}");
    }
}
