//! Tests that `init` and `check` point out a column that says when a row is due, because the relay
//! ignores it.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_due_time_column_is_a_note_until_a_route_uses_it() {
    const NOTE: &str = "has column `available_at`, which the relay ignores";
    let database = Database::create(Server::Newest, "due").await;
    let settings = Settings::stdout(&database);
    database.create_outbox().await;
    // This column is not a due time, because it only delays the retries of an application's own
    // poller.
    database.sql().run("ALTER TABLE outbox ADD next_attempt_at timestamptz").await;
    init(&database, &settings, &[]).await;
    assert!(!has_note(&settings).await);

    database.sql().run("ALTER TABLE outbox ADD available_at timestamptz").await;
    let output = init(&database, &settings, &[]).await;
    assert!(output.contains(NOTE), "{output}");
    assert!(has_note(&settings).await);
    assert_no_warning(&settings, NOTE).await;

    let with_header = settings.with("routes", json!([{"headers": {"due": "${available_at}"}}]));
    // `check` accepts the route without an error, and omits the note.
    assert_eq!(check(&with_header).await.findings("error"), [""; 0]);
    assert!(!has_note(&with_header).await);
}

/// Whether `check` points out an ignored column in a *note*, a finding with the severity `ok`.
async fn has_note(settings: &Settings) -> bool {
    check(settings).await.findings("ok").iter().any(|line| line.contains("which the relay ignores"))
}
