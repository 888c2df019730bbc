//! Tests that row data which PostgreSQL quotes in an error reaches neither the log nor an
//! unauthenticated HTTP endpoint.
//!
//! The setting `mark` names the status column.

use serde_json::json;

use crate::support::{Database, Relay, Server, Settings};

on_postgres!(
    a_rejected_scheduled_row_is_not_quoted,
    a_failed_mark_is_not_quoted,
    malformed_json_is_not_quoted,
    a_failed_deletion_is_not_quoted,
    a_failed_row_filter_is_not_quoted
);

/// The value in each test's payload that must not leak.
const SECRET: &str = "alice@private.example";
/// The column list of an INSERT. Like the values below, it lacks the closing parenthesis, so that a
/// test can extend it.
const OPEN_COLUMN_LIST: &str = "(aggregate_type, aggregate_id, event_type, payload";
const OPEN_VALUES_LIST: &str = "VALUES ('order', '1', 'a', '{\"to\": \"alice@private.example\"}'";

/// Creates an outbox, and runs `init` with the settings that `adjust` returns. Also creates the
/// trigger function `quote_row`, which quotes the whole row in a warning, and in an error with the
/// code 55000.
async fn initialized_outbox(
    server: Server,
    adjust: impl FnOnce(Settings) -> Settings,
) -> (Database, Settings) {
    let database = Database::create(server, "redaction").await;
    database.sql().run(
        "CREATE TABLE outbox (id bigserial PRIMARY KEY, aggregate_type text, aggregate_id text, event_type text, payload jsonb,
             created_at timestamptz NOT NULL DEFAULT now() - interval '1 day', sent_at timestamptz);
         CREATE FUNCTION quote_row() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN
             RAISE WARNING '%', OLD; RAISE '%', OLD USING ERRCODE = '55000', DETAIL = OLD, HINT = OLD; END$$",
    ).await;
    let tables = json!([{"table": "public.outbox"}]);
    let settings = Settings::stdout(&database).with("source.postgres.tables", tables);
    let settings = adjust(settings.with("monitor.interval", "200ms"));
    Relay::init(&settings, &database.admin_url());
    (database, settings)
}

/// Runs a relay with debug logging until it logs a line with all of `words`. Asserts that `SECRET`
/// has not leaked.
async fn expect_redacted(settings: &Settings, words: &[&str]) {
    let mut relay =
        Relay::start_with(settings, /* arguments */ &[], &[("PGOUTBOX_LOG", "debug")]);
    relay.wait_for_log(words).await;
    for path in ["/status", "/alerts", "/readyz?verbose", "/metrics", "/trace?key=1"] {
        let (_, body) = relay.get(path).await.unwrap();
        assert!(!body.contains(SECRET), "{path}: {body}");
    }

    relay.kill();
    let log = relay.whole_log();
    // The output also has the events that the stdout sink has printed, which rightly contain their
    // payloads.
    let mut lines = log.lines().filter(|line| !line.contains(r#""topic":"outbox.event.order""#));
    assert_eq!(lines.find(|line| line.contains(SECRET)), None);
}

async fn a_rejected_scheduled_row_is_not_quoted(server: Server) {
    // The relay moves due rows from `pgoutbox.scheduled_outbox` to the outbox. This alert fires as
    // soon as one such move fails.
    let rules = json!([{"schedule_errors": {"above": 0, "for": "0s"}}]);
    let (database, settings) = initialized_outbox(server, |settings| {
        settings.with("source.postgres.tables.0.schedule", true).with("alerts.rules", rules)
    })
    .await;

    let sql = database.sql();
    // The cast in this constraint fails with invalid_text_representation (22P02), whose message
    // quotes the value.
    sql.run("ALTER TABLE outbox ADD CONSTRAINT known CHECK ((payload ->> 'to')::int > 0)").await;
    sql.run(&format!("INSERT INTO pgoutbox.scheduled_outbox {OPEN_COLUMN_LIST}, deliver_at) {OPEN_VALUES_LIST}, now())"))
        .await;
    expect_redacted(&settings, &["alert firing", "`schedule_id 1`: 22P02"]).await;
    // The schedule table holds the payload anyway, so it keeps the full error.
    assert!(
        sql.value("SELECT error FROM pgoutbox.scheduled_outbox").await.unwrap().contains(SECRET)
    );

    // Clearing `error` makes the relay try the row again. Now the cast succeeds, and the row causes
    // a check_violation (23514). The constraint's name is not row data, so the log must show it.
    sql.run("UPDATE pgoutbox.scheduled_outbox SET payload = '{\"to\": 0}', error = NULL").await;
    expect_redacted(&settings, &["23514", "on `known`"]).await;
}

async fn a_failed_mark_is_not_quoted(server: Server) {
    let (database, settings) = initialized_outbox(server, |settings| {
        settings
            .with("source.postgres.mode", "table")
            .with("source.postgres.tables.0.mark", "sent_at")
    })
    .await;
    database
        .sql()
        .run(&format!(
            "CREATE TRIGGER quoting BEFORE UPDATE ON outbox FOR EACH ROW EXECUTE FUNCTION quote_row();
         INSERT INTO outbox {OPEN_COLUMN_LIST}) {OPEN_VALUES_LIST})"
    ))
        .await;
    expect_redacted(&settings, &["55000", "quote_row()"]).await;
}

/// The relay keeps the lines of an error's CONTEXT that name a PL/pgSQL function. For a JSON syntax
/// error, the CONTEXT quotes part of the value instead, and the relay must not mistake that for
/// such a line.
async fn malformed_json_is_not_quoted(server: Server) {
    let (database, settings) = initialized_outbox(server, |settings| {
        settings
            .with("source.postgres.mode", "table")
            .with("source.postgres.tables.0.mark", "sent_at")
    })
    .await;
    let sql = database.sql();
    // This constraint parses the invoice as JSON only when the relay marks the row, so the error
    // occurs in the relay's UPDATE.
    let check = "CHECK (sent_at IS NULL OR (payload ->> 'invoice')::jsonb IS NOT NULL)";
    sql.run(&format!("ALTER TABLE outbox ADD {check}")).await;
    // The text contains `PL/`, as a line about a PL/pgSQL function does. Its cast fails with
    // invalid_text_representation (22P02).
    let unterminated_string = format!("\"FV/PL/2026 {SECRET}");
    let payload = json!({"invoice": unterminated_string});
    sql.run(&format!(
        "INSERT INTO outbox {OPEN_COLUMN_LIST}) VALUES ('order', '1', 'a', '{payload}')"
    ))
    .await;
    expect_redacted(&settings, &["22P02"]).await;
}

async fn a_failed_deletion_is_not_quoted(server: Server) {
    let retention = json!({"keep": "1m"});
    let (database, settings) = initialized_outbox(server, |settings| {
        settings.with("source.postgres.tables.0.retention", retention)
    })
    .await;
    database
        .sql()
        .run(&format!(
            "CREATE TRIGGER quoting BEFORE DELETE ON outbox FOR EACH ROW EXECUTE FUNCTION quote_row();
         INSERT INTO outbox {OPEN_COLUMN_LIST}) {OPEN_VALUES_LIST})"
    ))
        .await;
    // A first relay processes the row, and `pgoutbox wait` waits for that. The row's `created_at`
    // defaults to a day ago, so the next relay's cleaner tries to delete it. `with_short_waits`
    // makes that relay retry sooner.
    let mut relay = Relay::streaming(&settings).await;
    assert!(Relay::command(&settings, "wait", &[]).status.success());
    relay.terminate().await;
    expect_redacted(&settings.with_short_waits(), &["55000", "quote_row()"]).await;
}

async fn a_failed_row_filter_is_not_quoted(server: Server) {
    let (database, settings) = initialized_outbox(server, |settings| settings).await;
    // The secret is not a time zone, so the filter fails with invalid_parameter_value (22023),
    // which quotes it.
    let filter = "WHERE (timezone(payload ->> 'to', created_at) IS NOT NULL)";
    let name = database.name();
    database.sql().run(&format!("ALTER PUBLICATION {name} SET TABLE outbox {filter}")).await;
    Relay::init(&settings, &database.admin_url());
    // Let a relay start with the new filter before the row exists, so that the next relay meets the
    // row in its replication stream.
    Relay::streaming(&settings).await.terminate().await;
    database
        .sql()
        .run(&format!("INSERT INTO outbox {OPEN_COLUMN_LIST}) {OPEN_VALUES_LIST})"))
        .await;
    expect_redacted(&settings, &["22023"]).await;
}
