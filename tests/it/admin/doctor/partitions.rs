//! Partitioning that duplicates events or blocks a daily partition.

use super::*;

on_each_postgres!(a_status_column_in_any_partition_key_is_reported);
on_postgres!(rows_that_block_tomorrows_partition_are_named);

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

    let checked = check(&settings).await;
    for (table, parent) in [("direct", "direct"), ("computed", "computed"), ("nested", "child")] {
        let key = format!("`done` in the partition key of `public.{parent}`");
        let fix = checked.fix("warning", &[&format!("table `public.{table}`"), &key]);
        assert!(fix.contains("`mode: table`"), "{fix}");
    }
    assert_eq!(checked.of("warning").iter().filter(|it| it.contains("sent twice")).count(), 3);
    assert_no_warning(&settings.with("source.postgres.mode", "table"), "sent twice").await;
}

async fn rows_that_block_tomorrows_partition_are_named(server: Server) {
    let database = Database::create(server, "blocked_day").await;
    let sql = database.sql();
    let settings = Settings::stdout(&database);
    init(&database, &settings, &["--create-table", "--partitioned"]).await;
    let day = "SELECT to_char(now() AT TIME ZONE 'UTC' + interval '1 day', 'YYYYMMDD')";
    sql.run(&format!("DROP TABLE outbox_{}", sql.value(day).await.unwrap())).await;
    let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, created_at)
                  SELECT 'order', '1', 'placed', now() + interval";
    sql.run(&format!("{insert} '1 year'")).await;
    assert!(check(&settings).await.fix("warning", &["tomorrow"]).starts_with("`pgoutbox init"));

    sql.run(&format!("{insert} '24 hours'")).await;
    let cause = "default partition `public.outbox_default` has 1 row dated tomorrow";
    let fix = check(&settings).await.fix("warning", &[cause]);
    sql.run(&format!("REVOKE SELECT ON outbox FROM {}", database.name())).await;
    check(&settings).await.fix("warning", &["if the default partition"]);

    sql.run(&typed(&fix)[0].replace("SELECT *", "DELETE")).await;
    init(&database, &settings, &[]).await;
    assert_no_warning(&settings, "tomorrow").await;
}
