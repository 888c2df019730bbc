//! A tenant's table is unreadable during a migration while the other tenants continue.

use super::*;
use crate::support::Server;

on_postgres!(a_locked_tenant_loses_nothing, a_tenant_with_a_renamed_column_loses_nothing);

async fn a_locked_tenant_loses_nothing(server: Server) {
    migrate(server, "BEGIN; LOCK TABLE tenant_b", "COMMIT").await;
}

async fn a_tenant_with_a_renamed_column_loses_nothing(server: Server) {
    migrate(
        server,
        "ALTER TABLE tenant_b RENAME payload TO draft",
        "ALTER TABLE tenant_b RENAME draft TO payload",
    )
    .await;
}

async fn migrate(server: Server, begin: &str, end: &str) {
    let database = Database::create(server, "migration").await;
    let (sql, migration) = (database.sql(), database.connect().await);
    sql.run(&format!("ALTER ROLE {} SET lock_timeout = '100ms'", database.name())).await;
    for table in ["tenant_a", "tenant_b"] {
        sql.run(&format!("CREATE TABLE {table} ({UUID}, {COLUMNS}, {POLLABLE})")).await;
    }
    let settings = settings(&database, "table", json!("public.tenant_*"));
    Relay::init(&settings, &database.admin_url());
    insert(sql, "tenant_b", "before").await;
    migration.run(begin).await;
    let mut relay = Relay::streaming(&settings).await;
    for payload in ["one", "two"] {
        insert(sql, "tenant_a", payload).await;
        wait_delivered(&relay, payload).await;
    }
    assert!(relay.terminate().await.success());
    migration.run(end).await;
    assert!(clean(&database, &settings));
    assert_eq!(count(&database, "tenant_b").await, 1);

    wait_delivered(&Relay::streaming(&settings).await, "before").await;
}
