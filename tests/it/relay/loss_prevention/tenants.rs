//! Tests polling of one table per tenant, selected by a name pattern. A table that is unreadable
//! during a migration, or that starts to match the pattern later, must lose no events while the
//! other tables advance.

use super::*;
use crate::support::{PrivatePostgres, Server};

on_postgres!(
    a_locked_tenant_loses_nothing,
    a_tenant_with_swapped_columns_loses_nothing,
    a_table_renamed_into_the_pattern_is_read_from_its_first_row
);

async fn a_locked_tenant_loses_nothing(server: Server) {
    assert_migration_loses_nothing(server, "BEGIN; LOCK TABLE tenant_b", "COMMIT").await;
}

async fn a_tenant_with_swapped_columns_loses_nothing(server: Server) {
    // After the swap, the relay cannot tell which columns `payload` and `type` mean, so it does not
    // read the table. Running the same statements again swaps the names back.
    let swap = "ALTER TABLE tenant_b RENAME payload TO draft;
                ALTER TABLE tenant_b RENAME type TO payload;
                ALTER TABLE tenant_b RENAME draft TO type";
    assert_migration_loses_nothing(server, swap, swap).await;
}

/// Asserts that an event in `tenant_b` survives retention and is delivered after a migration,
/// during which only `tenant_a` advances. `begin_sql` makes `tenant_b` unreadable, and `end_sql`
/// restores it.
async fn assert_migration_loses_nothing(server: Server, begin_sql: &str, end_sql: &str) {
    // On the shared server, an open migration would delay the slots of other tests.
    let postgres = PrivatePostgres::start(server, /* settings */ &[]).await;
    let database = Database::create_on(&postgres.cluster(), "migration").await;
    let sql = database.sql();
    let migration = database.connect().await;
    // The test does not depend on this default, because the relay sets its own lock timeouts.
    sql.run(&format!("ALTER ROLE {} SET lock_timeout = '100ms'", database.name())).await;
    for table in ["tenant_a", "tenant_b"] {
        sql.run(&format!(
            "CREATE TABLE {table} ({UUID_ID_COLUMN}, {COMMON_COLUMNS}, {POLLING_COLUMNS})"
        ))
        .await;
    }
    let settings = settings_for_mode(&database, "table", json!("public.tenant_*"));
    Relay::init(&settings, &database.admin_url());

    insert(sql, "tenant_b", "before").await;
    migration.run(begin_sql).await;
    let mut relay = Relay::streaming(&settings).await;
    // Delivering these later rows moves the relay's progress past the transaction of `before`,
    // which it cannot read yet.
    for payload in ["one", "two"] {
        insert(sql, "tenant_a", payload).await;
        wait_delivered(&relay, payload).await;
    }
    assert!(relay.terminate().await.success());

    migration.run(end_sql).await;
    // `pgoutbox clean` must succeed, and must keep the undelivered row `before`.
    assert!(try_clean(&database, &settings));
    assert_eq!(count_rows(&database, "tenant_b").await, 1);

    wait_delivered(&Relay::streaming(&settings).await, "before").await;
}

async fn a_table_renamed_into_the_pattern_is_read_from_its_first_row(server: Server) {
    let database = Database::create(server, "staged").await;
    let sql = database.sql();
    for table in ["tenant_a", "staged"] {
        sql.run(&format!(
            "CREATE TABLE {table} ({UUID_ID_COLUMN}, {COMMON_COLUMNS}, {POLLING_COLUMNS})"
        ))
        .await;
    }
    // `init` does not know this table, which does not match the pattern yet, so grant it here.
    sql.run(&format!("GRANT SELECT ON staged TO {}", database.name())).await;
    let relay = init_and_start_relay(
        &database,
        &settings_for_mode(&database, "table", json!("public.tenant_*")),
    )
    .await;

    // Write `seed` while its table does not match the pattern. Delivering the later row `other`
    // moves the relay's progress past the transaction of `seed`, which must be delivered
    // nevertheless.
    insert(sql, "staged", "seed").await;
    insert(sql, "tenant_a", "other").await;
    wait_delivered(&relay, "other").await;

    sql.run("ALTER TABLE staged RENAME TO tenant_b").await;
    insert(sql, "tenant_b", "next").await;
    wait_delivered(&relay, "next").await;
    wait_delivered(&relay, "seed").await;
}
