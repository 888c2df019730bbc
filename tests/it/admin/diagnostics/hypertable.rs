//! Tests the setup of a TimescaleDB hypertable, against a stand-in: TimescaleDB's catalog table,
//! and inheritance children in its schema for chunks.

use super::*;
use crate::support::postgres_client;

const REFUSED: &str = "is a TimescaleDB hypertable";

const CREATE_OUTBOX_SQL: &str = "
CREATE TABLE outbox (id uuid NOT NULL DEFAULT gen_random_uuid(), aggregate_type text DEFAULT 'order',
    aggregate_id text NOT NULL DEFAULT 'a', type text DEFAULT 'happened', payload text,
    seq bigserial, xid xid8 NOT NULL DEFAULT pg_current_xact_id())";

const MAKE_HYPERTABLE_SQL: &str = "
CREATE SCHEMA _timescaledb_catalog;
CREATE SCHEMA _timescaledb_internal;
CREATE TABLE _timescaledb_catalog.hypertable (schema_name name, table_name name, associated_schema_name name);
INSERT INTO _timescaledb_catalog.hypertable VALUES ('public', 'outbox', '_timescaledb_internal');
GRANT USAGE ON SCHEMA _timescaledb_catalog, _timescaledb_internal TO PUBLIC;
GRANT SELECT ON _timescaledb_catalog.hypertable TO PUBLIC";

const COUNT_CHUNK_INDEXES_SQL: &str =
    "SELECT count(*) FROM pg_indexes WHERE schemaname = '_timescaledb_internal'";

async fn database_with_hypertable() -> Database {
    let database = Database::create(Server::Newest, "hyper").await;
    database.sql().run(CREATE_OUTBOX_SQL).await;
    database.sql().run(MAKE_HYPERTABLE_SQL).await;
    database
}

/// Creates a chunk together with its first event, whose payload is the chunk's name.
async fn write_to_new_chunk(database: &Database, chunk: &str) {
    let sql = format!(
        "CREATE TABLE _timescaledb_internal.{chunk} () INHERITS (outbox);
         INSERT INTO _timescaledb_internal.{chunk} (payload) VALUES ('{chunk}')"
    );
    database.sql().run(&sql).await;
}

async fn wait_delivered(relay: &Relay, payload: &str) {
    wait_until(&format!("event `{payload}`"), async || {
        relay.printed().iter().any(|event| event["payload"] == payload).then_some(())
    })
    .await;
}

/// Runs the statement in `fix` that publishes the schema of the chunks.
async fn publish_all_chunks(database: &Database, fix: &str) {
    let spans = code_spans(fix);
    let statement = spans.iter().find(|span| span.contains("TABLES IN SCHEMA"));
    database.sql().run(statement.expect(fix)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hypertable_is_refused_until_its_future_chunks_are_published() {
    let database = database_with_hypertable().await;
    let settings = Settings::stdout(&database);
    let output = Relay::command(&settings, "init", &["--url", &database.admin_url()]);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && error.contains(REFUSED), "{output:?}");

    let fix = check(&settings).await.expect_finding_and_get_fix("error", &[REFUSED]);
    assert!(fix.contains("`mode: table`"), "{fix}");
    publish_all_chunks(&database, &fix).await;
    init(&database, &settings, &[]).await;
    assert_eq!(check(&settings).await.findings("error"), [""; 0]);

    let relay = Relay::streaming(&settings).await;
    write_to_new_chunk(&database, "monday").await;
    wait_delivered(&relay, "monday").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_fix_for_an_unpublished_chunk_covers_the_later_ones() {
    let database = Database::create(Server::Newest, "hyper").await;
    database.sql().run(CREATE_OUTBOX_SQL).await;
    let settings = Settings::stdout(&database);
    init(&database, &settings, &[]).await;
    database.sql().run(MAKE_HYPERTABLE_SQL).await;
    // A relay that is in use can still be maintained and started.
    let output = init(&database, &settings, &[]).await;
    assert!(output.contains(REFUSED), "{output}");
    let mut relay = Relay::streaming(&settings).await;

    write_to_new_chunk(&database, "monday").await;
    database.sql().run("INSERT INTO outbox (payload) VALUES ('root')").await;
    let status = relay.wait_status("a halt", |status| status["state"] == "halted").await;
    publish_all_chunks(&database, status["fix"].as_str().unwrap()).await;
    wait_delivered(&relay, "monday").await;
    write_to_new_chunk(&database, "tuesday").await;
    wait_delivered(&relay, "tuesday").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_polling_is_offered_if_publishing_all_chunks_would_bypass_a_row_filter() {
    let database = database_with_hypertable().await;
    let publish = format!(
        "CREATE PUBLICATION {} FOR TABLE outbox WHERE (type <> 'secret') WITH (publish = 'insert')",
        database.name()
    );
    database.sql().run(&publish).await;

    let report = check(&Settings::stdout(&database)).await;
    let fix = report.expect_finding_and_get_fix("error", &[REFUSED]);
    assert_eq!(code_spans(&fix), ["mode: table"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn init_indexes_every_chunk_for_polling_and_resumes_after_an_interruption() {
    let database = database_with_hypertable().await;
    let sql = database.sql();
    write_to_new_chunk(&database, "monday").await;
    write_to_new_chunk(&database, "tuesday").await;
    let settings = Settings::stdout(&database).with("source.postgres.mode", "table");
    init(&database, &settings, &["--existing", "send"]).await;
    assert_eq!(sql.value(COUNT_CHUNK_INDEXES_SQL).await.as_deref(), Some("2"));

    sql.run("DROP INDEX _timescaledb_internal.monday_xid_seq_idx").await;
    let fix = check(&settings).await.expect_finding_and_get_fix("warning", &["has no index on"]);
    assert!(fix.contains("pgoutbox init"), "{fix}");
    init(&database, &settings, &[]).await;
    assert_eq!(sql.value(COUNT_CHUNK_INDEXES_SQL).await.as_deref(), Some("2"));
    let count_own = "SELECT count(*) FROM pg_index WHERE indrelid = 'outbox'::regclass";
    assert_eq!(sql.value(count_own).await.as_deref(), Some("1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_printed_sql_stops_at_a_hypertable() {
    for mode in ["wal", "table"] {
        let database = database_with_hypertable().await;
        let settings = Settings::stdout(&database).with("source.postgres.mode", mode);
        let script = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&script, Relay::command(&settings, "init", &["--print"]).stdout).unwrap();

        let mut psql = postgres_client("psql");
        psql.args(["-X", "-v", "ON_ERROR_STOP=1", "-d", &database.admin_url(), "-f"]);
        let output = psql.arg(script.path()).output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success(), "{error}");
        assert!(error.contains("TimescaleDB hypertable"), "{error}");
    }
}
