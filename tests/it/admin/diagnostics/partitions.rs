//! Tests that `check` reports partitioning that duplicates events, and rows that prevent a daily
//! partition's creation.

use super::*;

on_each_postgres!(a_status_column_in_any_partition_key_is_reported);
on_postgres!(
    partitioning_by_status_is_reported_without_a_mark,
    rows_that_block_tomorrows_partition_are_named,
);

/// If the status column is in a partition key, marking a row moves it to another partition. The WAL
/// shows that as a new insert, so a streaming relay would send the event twice. A polling relay is
/// not affected.
async fn a_status_column_in_any_partition_key_is_reported(server: Server) {
    let database = Database::create(server, "mark_key").await;
    let columns =
        "id bigint, aggregate_type text, aggregate_id text, event_type text, payload jsonb";
    let tables = format!(
        "CREATE TABLE direct ({columns}, done timestamptz) PARTITION BY LIST (done);
         CREATE TABLE computed (LIKE direct) PARTITION BY LIST ((done IS NULL));
         CREATE TABLE unrelated (LIKE direct) PARTITION BY RANGE (id);
         CREATE TABLE nested (LIKE direct) PARTITION BY RANGE (id);
         CREATE TABLE child (done timestamptz, {columns}) PARTITION BY RANGE (id, done);
         ALTER TABLE nested ATTACH PARTITION child DEFAULT"
    );
    database.sql().run(&tables).await;
    let tables = ["direct", "computed", "unrelated", "nested"]
        .map(|name| json!({"table": format!("public.{name}"), "mark": "done"}));
    let settings = Settings::stdout(&database).with("source.postgres.tables", json!(tables));

    let report = check(&settings).await;
    // Each table but `unrelated` gets a warning, which also names the table whose partition key has
    // the status column `done`. For `nested`, that is its partition `child`.
    for (table, parent) in [("direct", "direct"), ("computed", "computed"), ("nested", "child")] {
        let key = format!("`done` in the partition key of `public.{parent}`");
        let fix = report
            .expect_finding_and_get_fix("warning", &[&format!("table `public.{table}`"), &key]);
        assert!(fix.contains("`mode: table`"), "{fix}");
    }
    assert_eq!(report.findings("warning").iter().filter(|it| it.contains("sent twice")).count(), 3);
    assert_no_warning(&settings.with("source.postgres.mode", "table"), "sent twice").await;
}

/// The application's own poller moves the rows just as the relay would.
async fn partitioning_by_status_is_reported_without_a_mark(server: Server) {
    let database = Database::create(server, "status_key").await;
    let columns = "id bigint, aggregate_type text, aggregate_id text, payload jsonb";
    // A time that every row has from its insert on is no status, whatever its name.
    let tables = format!(
        "CREATE TABLE by_status ({columns}, status text NOT NULL) PARTITION BY LIST (status);
         CREATE TABLE by_delivery ({columns}, published_at timestamptz) PARTITION BY RANGE (published_at);
         CREATE TABLE by_creation ({columns}, status text, published_at timestamptz NOT NULL) PARTITION BY RANGE (published_at)"
    );
    database.sql().run(&tables).await;
    let settings =
        Settings::stdout(&database).with("source.postgres.tables", json!(["public.by_*"]));

    let of_init = init(&database, &settings, &[]).await;
    let of_check = check(&settings).await.findings("warning").join("\n");
    for output in [of_init, of_check] {
        assert!(output.contains("`status` in the partition key of `public.by_status`"), "{output}");
        let by_delivery = "`published_at` in the partition key of `public.by_delivery`";
        assert!(output.contains(by_delivery), "{output}");
        assert_eq!(output.matches("sent twice").count(), 2, "{output}");
    }
}

/// PostgreSQL cannot create a partition while the default partition has rows that belong in it.
async fn rows_that_block_tomorrows_partition_are_named(server: Server) {
    let database = Database::create(server, "blocked_day").await;
    let sql = database.sql();
    let settings = Settings::stdout(&database);
    init(&database, &settings, &["--create-table", "--partitioned"]).await;

    // `init` has created a default partition, and one named `outbox_YYYYMMDD` for each of the next
    // days. Drop tomorrow's. A row of another day does not prevent its creation, so the fix is
    // only to run `init`.
    let tomorrow = "SELECT to_char(now() AT TIME ZONE 'UTC' + interval '1 day', 'YYYYMMDD')";
    sql.run(&format!("DROP TABLE outbox_{}", sql.value(tomorrow).await.unwrap())).await;
    let insert_dated_in =
        "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, created_at)
                  SELECT 'order', '1', 'placed', now() + interval";
    sql.run(&format!("{insert_dated_in} '1 year'")).await;
    assert!(
        check(&settings)
            .await
            .expect_finding_and_get_fix("warning", &["tomorrow"])
            .starts_with("`pgoutbox init")
    );

    // A row dated tomorrow does block it.
    sql.run(&format!("{insert_dated_in} '24 hours'")).await;
    let cause = "default partition `public.outbox_default` has 1 row dated tomorrow";
    let fix = check(&settings).await.expect_finding_and_get_fix("warning", &[cause]);

    // Without the privilege to read the rows, `check` can only name this as a possible cause.
    sql.run(&format!("REVOKE SELECT ON outbox FROM {}", database.name())).await;
    check(&settings).await.expect_finding_and_get_fix("warning", &["if the default partition"]);

    // The fix has a query for the blocking rows. Once they are deleted, `init` can create the
    // partition.
    sql.run(&code_spans(&fix)[0].replace("SELECT *", "DELETE")).await;
    init(&database, &settings, &[]).await;
    assert_no_warning(&settings, "tomorrow").await;
}
