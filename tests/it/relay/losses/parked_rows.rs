//! The row of an oversized parked event holds the only copy of its payload.

use super::*;
use crate::support::Server;

on_postgres!(an_oversized_payload_survives_clean_whatever_its_id);

async fn an_oversized_payload_survives_clean_whatever_its_id(server: Server) {
    let database = Database::create(server, "onlycopy").await;
    let sql = database.sql();
    let ids = [
        "bytea PRIMARY KEY DEFAULT uuid_send(gen_random_uuid())",
        r"text PRIMARY KEY DEFAULT 'ü\' || gen_random_uuid()",
        "char(40) PRIMARY KEY DEFAULT gen_random_uuid()",
        "timestamptz PRIMARY KEY DEFAULT clock_timestamp()",
        "int DEFAULT 1, PRIMARY KEY (aggregate_id, id)",
    ];
    for (n, id) in ids.iter().enumerate() {
        sql.run(&format!("CREATE TABLE outbox_{n} (id {id}, {COLUMNS}, {POLLABLE})")).await;
    }
    let roomy = settings(&database, "wal", json!("public.outbox_*"));
    let tight = roomy.clone().with("source.postgres.max_event_size", "4KiB");
    let mut relay = start(&database, &tight).await;
    let large = |n: usize| n.to_string().repeat(100_000);
    insert(sql, "outbox_4", "another row with the same id").await;
    for n in 0..ids.len() {
        sql.run(&format!(
            "INSERT INTO outbox_{n} (aggregate_id, payload) VALUES ('large', '{}')",
            large(n)
        ))
        .await;
    }
    clean_past_now(&database, &tight, "outbox_0").await;
    assert!(relay.terminate().await.success());
    sql.run("ALTER TABLE outbox_1 RENAME TO outbox_renamed").await;
    assert!(clean(&database, &tight));
    sql.run("ALTER TABLE outbox_renamed RENAME TO outbox_1").await;

    let relay = Relay::streaming(&roomy).await;
    for n in 0..ids.len() {
        assert_eq!(count(&database, &format!("outbox_{n} WHERE aggregate_id = 'large'")).await, 1);
        wait_delivered(&relay, &large(n)).await;
    }
}
