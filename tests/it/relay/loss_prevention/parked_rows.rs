//! Tests that retention keeps the outbox row of an event that exceeds `max_event_size`. Such an
//! event is parked without its payload, so the row holds the only copy.

use super::*;
use crate::support::Server;

on_postgres!(an_oversized_payload_survives_clean_whatever_its_id);

async fn an_oversized_payload_survives_clean_whatever_its_id(server: Server) {
    let database = Database::create(server, "onlycopy").await;
    let sql = database.sql();
    // Each table has a different kind of ID, by which the parked event must be matched to its row.
    // In the last table, `outbox_4`, the ID alone is not unique.
    let id_definitions = [
        "bytea PRIMARY KEY DEFAULT uuid_send(gen_random_uuid())",
        r"text PRIMARY KEY DEFAULT 'ü\' || gen_random_uuid()",
        "char(40) PRIMARY KEY DEFAULT gen_random_uuid()",
        "timestamptz PRIMARY KEY DEFAULT clock_timestamp()",
        "int DEFAULT 1, PRIMARY KEY (aggregate_id, id)",
    ];
    for (n, id) in id_definitions.iter().enumerate() {
        sql.run(&format!("CREATE TABLE outbox_{n} (id {id}, {COMMON_COLUMNS}, {POLLING_COLUMNS})"))
            .await;
    }

    let default_limit = settings_for_mode(&database, "wal", json!("public.outbox_*"));
    // Each `large_payload` exceeds this limit, but not the default one.
    let low_limit = default_limit.clone().with("source.postgres.max_event_size", "4KiB");
    let mut relay = init_and_start_relay(&database, &low_limit).await;
    let large_payload = |n: usize| n.to_string().repeat(100_000);
    insert(sql, "outbox_4", "another row with the same id").await;
    for n in 0..id_definitions.len() {
        sql.run(&format!(
            "INSERT INTO outbox_{n} (aggregate_id, payload) VALUES ('large', '{}')",
            large_payload(n)
        ))
        .await;
    }

    // Insert a newer row, and run `clean` until that is deleted. By then `clean` has had its chance
    // to delete the large rows too.
    clean_until_new_row_is_deleted(&database, &low_limit, "outbox_0").await;
    assert!(relay.terminate().await.success());
    // A large row must also survive while its table has another name than when its event was
    // parked.
    sql.run("ALTER TABLE outbox_1 RENAME TO outbox_renamed").await;
    assert!(try_clean(&database, &low_limit));
    sql.run("ALTER TABLE outbox_renamed RENAME TO outbox_1").await;

    // With the default size limit, the relay delivers the payloads from those rows.
    let relay = Relay::streaming(&default_limit).await;
    for n in 0..id_definitions.len() {
        assert_eq!(
            count_rows(&database, &format!("outbox_{n} WHERE aggregate_id = 'large'")).await,
            1
        );
        wait_delivered(&relay, &large_payload(n)).await;
    }
}
