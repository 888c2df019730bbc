//! `origin: none` where it has no effect.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn an_origin_filter_is_a_warning_only_when_polling() {
    let database = Database::create(Server::Newest, "origin").await;
    let polling = Settings::stdout(&database).with("source.postgres.mode", "table");
    init(&database, &polling, &["--create-table"]).await;
    assert_no_warning(&polling, "has no effect").await;

    let filtered = polling.with("source.postgres.origin", "none");
    let checked = check(&filtered).await;
    assert_eq!(checked.of("error"), [""; 0]);
    assert!(checked.fix("warning", &["`origin: none`", "has no effect"]).contains("`mode: wal`"));
    assert_no_warning(&filtered.with("source.postgres.mode", "wal"), "has no effect").await;
}
