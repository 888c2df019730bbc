//! Tests that no event is delivered with the number of a large object as its payload, and that the
//! printed statement converts a column of type `oid` to the objects' content.

use crate::support::{Database, Refusal, Relay, Server, Settings, code_spans};

on_postgres!(
    an_oid_payload_is_refused_until_it_is_converted,
    an_event_that_was_written_with_an_oid_payload_is_parked
);

const CREATE_OUTBOX: &str = "\
CREATE TABLE outbox (id bigserial, aggregate_type text, aggregate_id text, payload oid)";

const INSERT_EVENT: &str = "\
INSERT INTO outbox (aggregate_type, aggregate_id, payload) VALUES ('order', 'a', lo_from_bytea(0, 'content'))";

const ERROR: &str = "payload column `payload` of type `oid`";

async fn an_oid_payload_is_refused_until_it_is_converted(server: Server) {
    let database = Database::create(server, "lob").await;
    let sql = database.sql();
    let url = database.admin_url();
    let settings = Settings::stdout(&database);
    sql.run(CREATE_OUTBOX).await;

    let output = Relay::command(&settings, "init", &["--url", &url]);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && error.contains(ERROR), "{output:?}");
    assert_eq!(database.confirmed().await, None, "`init` has created a slot");
    // `init --example` prints a configuration for the table all the same, and warns.
    let mut example = Relay::start_in_shell(&format!("pgoutbox init --example --url '{url}'"));
    example.wait_exit().await;
    assert!(example.whole_log().contains(ERROR));

    // A relay that is already set up fails its check, and does not start.
    sql.run("ALTER TABLE outbox ALTER payload TYPE bigint").await;
    Relay::init(&settings, &url);
    sql.run("ALTER TABLE outbox ALTER payload TYPE oid").await;
    sql.run(INSERT_EVENT).await;
    let output = Relay::command(&settings, "check", &[]);
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(!output.status.success() && report.contains(ERROR), "{output:?}");
    let refusal = Refusal::from_run(&settings, /* arguments */ &[])
        .await
        .assert_error(/* exit code */ 1, &[ERROR]);

    // The conversion is the fix's last text between backticks.
    sql.run(&code_spans(&refusal.fix).pop().unwrap()).await;
    assert_eq!(sql.value("SELECT payload FROM outbox").await.unwrap(), "content");
    Relay::run_command_line(&settings, "pgoutbox check");
}

/// The WAL keeps the object's number for a row that was written before the column was converted.
async fn an_event_that_was_written_with_an_oid_payload_is_parked(server: Server) {
    let database = Database::create(server, "lob_backlog").await;
    let sql = database.sql();
    let settings = Settings::stdout(&database).with_short_waits();
    sql.run(&CREATE_OUTBOX.replace("oid", "bigint")).await;
    Relay::init(&settings, &database.admin_url());
    sql.run("ALTER TABLE outbox ALTER payload TYPE oid").await;
    sql.run(INSERT_EVENT).await;
    sql.run(&INSERT_EVENT.replace("'a'", "'b'")).await;
    sql.run(
        "ALTER TABLE outbox ALTER payload TYPE text USING convert_from(lo_get(payload), 'UTF8')",
    )
    .await;

    let mut relay = Relay::streaming(&settings).await;
    database.wait_confirmed(database.wal_end().await).await;
    let parked_causes = sql.value("SELECT string_agg(code, ' ') FROM pgoutbox.parked").await;
    assert_eq!(parked_causes.unwrap(), "large_object large_object", "{:?}", relay.printed());

    let output =
        Relay::subcommand(&settings, "parked", &["skip", "--all", "--reason", "converted"]);
    assert!(output.status.success(), "{output:?}");
    relay.wait_status("no parked event", |status| status["parked"]["events"] == 0).await;
    // Another relay has skipped an event with the ID 1 for another cause, and a third one has yet
    // to deliver such an event.
    sql.run(
        r#"INSERT INTO pgoutbox.parked
           SELECT copy.* FROM pgoutbox.parked, unnest(ARRAY[
               '{"slot": "second", "code": "unmatched"}', '{"slot": "third", "fate": "parked"}'
           ]::jsonb[]) AS changes, jsonb_populate_record(parked, changes) AS copy
           WHERE parked.id = '1'"#,
    )
    .await;

    let warning = relay.log().lines().find(|line| line.contains("DELETE")).unwrap().to_owned();
    let purge = code_spans(&warning).into_iter().find(|span| span.starts_with("DELETE")).unwrap();
    sql.run(&purge.replace("'ID'", "'1'")).await;
    let remaining = "SELECT string_agg(concat_ws(' ', id, fate, code), ', ' ORDER BY id, fate) FROM pgoutbox.parked";
    assert_eq!(
        sql.value(remaining).await.unwrap(),
        "1 parked large_object, 1 skipped unmatched, 2 skipped large_object"
    );
    Relay::run_command_line(&settings, "pgoutbox resend --id 1");
    let printed = relay.wait_printed(1).await;
    assert_eq!(printed[0]["payload"], "content", "{printed:?}");
}
