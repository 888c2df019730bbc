//! Tests that an event which exceeds `max_event_size` can still be delivered after its outbox row
//! was deleted, and that retention keeps that row for an earlier release.

use super::*;
use crate::support::{Server, run_parked_ok};

on_postgres!(
    an_oversized_payload_survives_clean_whatever_its_id,
    a_parked_oversized_payload_survives_the_deletion_of_its_row,
    an_oversized_payload_without_a_row_stays_in_the_slot,
    the_loss_of_a_polled_oversized_payload_is_reported,
);

/// Creates an outbox, and returns settings whose size limit [`oversized_payload`] exceeds.
async fn outbox_with_low_limit(server: Server, mode: &str) -> (Database, Settings) {
    let database = Database::create(server, "oversized").await;
    let table =
        format!("CREATE TABLE outbox ({UUID_ID_COLUMN}, {COMMON_COLUMNS}, {POLLING_COLUMNS})");
    database.sql().run(&table).await;
    let settings = settings_for_mode(&database, mode, json!("public.outbox"))
        .with("source.postgres.max_event_size", "4KiB")
        .with_short_waits();
    (database, settings)
}

fn oversized_payload() -> String {
    r"ü\".repeat(50_000)
}

fn with_high_limit(settings: &Settings) -> Settings {
    settings.clone().with("source.postgres.max_event_size", "1MiB")
}

async fn wait_for_rows(database: &Database, from_clause: &str, count: usize) {
    wait_until(&format!("{count} rows in {from_clause}"), async || {
        (count_rows(database, from_clause).await == count).then_some(())
    })
    .await;
}

async fn a_parked_oversized_payload_survives_the_deletion_of_its_row(server: Server) {
    for mode in ["wal", "table"] {
        let (database, settings) = outbox_with_low_limit(server, mode).await;
        let mut relay = init_and_start_relay(&database, &settings).await;
        insert(database.sql(), "outbox", &oversized_payload()).await;
        wait_for_rows(&database, "pgoutbox.parked WHERE fate = 'parked'", 1).await;
        assert!(relay.terminate().await.success());
        database.sql().run("DELETE FROM outbox").await;

        // Commands and earlier releases read the event's own row whole, so it must stay small.
        let large_events = "pgoutbox.parked WHERE fate = 'parked' AND length(parked::text) > 4096";
        assert_eq!(count_rows(&database, large_events).await, 0);
        assert_eq!(run_parked_ok(&settings, &["list", "--json"]).lines().count(), 1);

        let relay = Relay::streaming(&with_high_limit(&settings)).await;
        wait_delivered(&relay, &oversized_payload()).await;
        wait_for_rows(&database, "pgoutbox.parked", 0).await;
    }
}

/// The application deletes or blanks the row in the transaction that inserts it.
async fn an_oversized_payload_without_a_row_stays_in_the_slot(server: Server) {
    for change in ["DELETE FROM outbox", "UPDATE outbox SET payload = ''"] {
        let (database, settings) = outbox_with_low_limit(server, "wal").await;
        let mut relay = init_and_start_relay(&database, &settings).await;
        let payload = oversized_payload();
        database
            .sql()
            .run(&format!("INSERT INTO outbox (payload) VALUES ('{payload}'); {change}"))
            .await;
        relay.wait_for_log(&["cannot be parked", "row is missing"]).await;
        assert_eq!(count_rows(&database, "pgoutbox.parked").await, 0);

        relay.reload(&with_high_limit(&settings));
        wait_delivered(&relay, &payload).await;
    }
}

async fn the_loss_of_a_polled_oversized_payload_is_reported(server: Server) {
    let (database, settings) = outbox_with_low_limit(server, "table").await;
    let mut relay = init_and_start_relay(&database, &settings).await;

    // The lock delays the copy until the row is deleted.
    let locker = database.connect().await;
    locker.run("BEGIN; LOCK pgoutbox.parked IN SHARE MODE").await;
    insert(database.sql(), "outbox", &oversized_payload()).await;
    let waiting_writes = "pg_stat_activity WHERE datname = current_database()
                          AND wait_event_type = 'Lock' AND application_name LIKE '%parking'";
    wait_for_rows(&database, waiting_writes, 1).await;
    locker.run("DELETE FROM outbox; COMMIT").await;

    relay.wait_for_log(&["without its value, which is lost"]).await;
    let is_reported = |it: &Value| it["parked"]["obstacles"].to_string().contains("row is missing");
    relay.wait_status("the missing row", is_reported).await;
}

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

    // With the default size limit, the relay delivers the payloads, whose rows still exist.
    let relay = Relay::streaming(&default_limit).await;
    for n in 0..id_definitions.len() {
        assert_eq!(
            count_rows(&database, &format!("outbox_{n} WHERE aggregate_id = 'large'")).await,
            1
        );
        wait_delivered(&relay, &large_payload(n)).await;
    }
}
