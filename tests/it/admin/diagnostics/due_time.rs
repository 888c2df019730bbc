//! Tests that `init` and `check` do not let the relay ignore a column that says when a row is due,
//! and that such a column stops no relay.

use serde_json::Value;

use super::*;

const IGNORED: &str = "has a due time in `available_at`, which the relay ignores";

/// Creates an outbox with the column `available_at`.
async fn database_with_due_time() -> Database {
    let database = Database::create(Server::Newest, "due").await;
    database.create_outbox().await;
    // `next_attempt_at` is not a due time, because it only delays the retries of an application's
    // own poller.
    let add = "ALTER TABLE outbox ADD available_at timestamptz, ADD next_attempt_at timestamptz";
    database.sql().run(add).await;
    database
}

/// Asserts that `init` fails, and returns its error.
fn refusal_of_init(database: &Database, settings: &Settings) -> String {
    let output = Relay::command(settings, "init", &["--url", &database.admin_url()]);
    assert!(!output.status.success(), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_table_is_refused_until_its_due_time_is_declared() {
    let database = database_with_due_time().await;
    let settings = Settings::stdout(&database);
    let error = refusal_of_init(&database, &settings);
    assert!(error.contains(IGNORED), "{error}");
    let count_slots =
        "SELECT count(*) FROM pg_replication_slots WHERE database = current_database()";
    assert_eq!(database.sql().value(count_slots).await.as_deref(), Some("0"));

    let fix = check(&settings).await.expect_finding_and_get_fix("error", &[IGNORED]);
    assert!(fix.contains("docs/scheduling.md"), "{fix}");
    let printed = code_spans(&fix);
    let entry: Value = serde_saphyr::from_str(&printed[..2].join("\n")).unwrap();
    let declared = settings.with("source.postgres.tables", json!([entry]));
    let output = init(&database, &declared, &[]).await;
    assert!(!output.contains(IGNORED), "{output}");
    assert_eq!(check(&declared).await.findings("error"), [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_due_time_is_accepted_only_if_a_route_of_its_table_uses_it() {
    let database = database_with_due_time().await;
    let headers = json!({"due": "${available_at}"});
    let settings = Settings::stdout(&database).with("routes", json!([{"headers": headers}]));
    init(&database, &settings, &[]).await;
    assert_eq!(check(&settings).await.findings("error"), [""; 0]);

    // The added table is new to the relay, and its route does not use the column.
    database.sql().run("CREATE TABLE added (LIKE outbox INCLUDING ALL)").await;
    let routes = json!([{"match": {"@table": "public.outbox"}, "headers": headers}, {}]);
    let with_added = settings
        .with("source.postgres.tables", json!(["public.outbox", "public.added"]))
        .with("routes", routes);
    let error = refusal_of_init(&database, &with_added);
    assert!(error.contains(&format!("`public.added` {IGNORED}")), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_due_time_stops_no_relay_that_is_set_up() {
    let database = Database::create(Server::Newest, "due").await;
    database.create_outbox().await;
    let settings = Settings::stdout(&database);
    init(&database, &settings, &[]).await;
    database.sql().run("ALTER TABLE outbox ADD available_at timestamptz").await;

    check(&settings).await.expect_finding_and_get_fix("error", &[IGNORED]);
    let output = init(&database, &settings, &[]).await;
    assert!(output.contains(IGNORED), "{output}");
    let mut relay = Relay::start_with(&settings, &["--init"], &[]);
    relay.wait_status("the stream", |status| status["state"] == "streaming").await;
}
