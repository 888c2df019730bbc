//! Tests that no event is lost when an outbox table or partition is renamed, recreated, detached or
//! unpublished.

use serde_json::json;

use super::Fixture;
use crate::support::{Database, Relay, Server, code_spans};

on_postgres!(
    rows_published_under_a_partitions_own_name_are_delivered,
    a_partition_detached_before_its_rows_are_read_halts_the_relay,
    a_renamed_table_halts_the_relay_until_the_new_name_is_configured,
    the_slot_does_not_advance_while_the_publication_omits_a_table,
    rows_written_to_a_recreated_table_before_it_is_published_are_backfilled,
);

/// `publish_via_partition_root` is turned off while the relay runs, and rows are then written to a
/// new partition. The relay halts until the option is turned on again. It must deliver those rows
/// too, although the stream names the partition instead of `outbox`.
async fn rows_published_under_a_partitions_own_name_are_delivered(server: Server) {
    let fixture = Fixture::partitioned(Database::create(server, "part").await).await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    fixture.insert(1..=3).await;
    fixture.assert_delivered_up_to(3);
    fixture.publish_via_root(false).await;
    fixture.add_partition().await;
    fixture.insert(4..=6).await;
    relay.wait_state("halted").await;
    fixture.publish_via_root(true).await;
    fixture.insert(7..=7).await;
    fixture.assert_delivered_up_to(7);
}

/// The WAL has the rows under the partition's own name, which no longer belongs to a configured
/// table.
async fn a_partition_detached_before_its_rows_are_read_halts_the_relay(server: Server) {
    let mut fixture = Fixture::partitioned(Database::create(server, "detached").await).await;
    fixture.publish_via_root(false).await;
    fixture.add_partition().await;
    fixture.insert(1..=3).await;
    let sql = fixture.database.sql();
    sql.run("ALTER TABLE outbox DETACH PARTITION later").await;
    // This partition takes the place of `later`, so that event 4 can be inserted below.
    sql.run("CREATE TABLE last PARTITION OF outbox DEFAULT").await;
    fixture.publish_via_root(true).await;

    let mut relay = Relay::start(&fixture.settings);
    relay.wait_state("halted").await;
    let status = relay.status().await.unwrap();
    assert!(status["reason"].as_str().unwrap().contains("`public.later`"), "{status}");
    let end = fixture.database.wal_end().await;
    assert!(fixture.database.confirmed().await.unwrap() < end);
    relay.kill();

    // To deliver the rows, follow the fix: run its last command, which publishes the former
    // partition, and configure that partition as a table. The command is put between backticks
    // again, because `apply_fix` looks for them.
    let fix = code_spans(status["fix"].as_str().unwrap());
    fixture.apply_fix(&format!("`{}`", fix.last().unwrap())).await;
    let tables = json!([{"table": "public.outbox"}, {"table": "public.later"}]);
    fixture.settings = fixture.settings.with("source.postgres.tables", tables);
    Relay::init_with_existing(&fixture.settings, &fixture.database.admin_url(), "send");
    let _relay = Relay::streaming(&fixture.settings).await;
    fixture.assert_delivered_up_to(3);
    fixture.insert(4..=4).await;
    fixture.assert_delivered_up_to(4);
}

/// The application writes to the renamed table before the relay's configuration has the new name.
async fn a_renamed_table_halts_the_relay_until_the_new_name_is_configured(server: Server) {
    let mut fixture = Fixture::new(Database::create(server, "renamed").await).await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    fixture.insert(1..=1).await;
    fixture.assert_delivered_up_to(1);

    let sql = fixture.database.sql();
    sql.run("ALTER TABLE outbox RENAME TO events").await;
    let write = "INSERT INTO events (aggregate_type, aggregate_id, type, payload)
                 SELECT 'order', 'a', 'happened', json_build_object('n', n)::jsonb";
    sql.run(&format!("{write} FROM generate_series(2, 4) AS n")).await;
    relay.wait_state("halted").await;
    relay.wait_for_log(&["halted", "`public.events`", "was renamed"]).await;

    // `init --create-table` must not create a new table under the old name.
    let init_arguments = ["--create-table", "--url", &fixture.database.admin_url()];
    let init = Relay::command(&fixture.settings, "init", &init_arguments);
    let expected_error = "it was renamed to `public.events`";
    assert!(String::from_utf8_lossy(&init.stderr).contains(expected_error), "{init:?}");
    assert!(relay.terminate().await.success());

    let tables = json!([{"table": "public.events"}]);
    fixture.settings = fixture.settings.with("source.postgres.tables", tables);
    let _relay = Relay::streaming(&fixture.settings).await;
    fixture.assert_delivered_up_to(4);
}

/// One of two outbox tables is removed from the publication. The other table's events are still
/// delivered.
async fn the_slot_does_not_advance_while_the_publication_omits_a_table(server: Server) {
    let mut fixture = Fixture::new(Database::create(server, "two").await).await;
    let sql = fixture.database.sql();
    sql.run("CREATE TABLE other (LIKE outbox INCLUDING ALL)").await;
    let tables = json!([{"table": "public.outbox"}, {"table": "public.other"}]);
    // The test waits for status updates, which this `wal_sender_timeout` makes the relay send every
    // 4 s. A shorter timeout would risk a reconnect on a busy machine, because the relay
    // reconnects after a stall of half the timeout.
    fixture.settings = fixture
        .settings
        .with("source.postgres.tables", tables)
        .with("source.postgres.wal_sender_timeout", "16s");
    Relay::init(&fixture.settings, &fixture.database.admin_url());
    let mut relay = Relay::streaming(&fixture.settings).await;

    let name = fixture.database.name();
    sql.run(&format!("ALTER PUBLICATION {name} DROP TABLE other")).await;
    relay.wait_state("halted").await;
    let before = fixture.database.wal_end().await;
    fixture.insert(1..=1).await;
    fixture.assert_delivered_up_to(1);
    let assert_slot_not_advanced =
        async |_| assert!(fixture.database.confirmed().await.unwrap() <= before);
    // Repeat the assertion until the relay has sent three more status updates, each of which could
    // have advanced the slot.
    let status_updates = 3;
    fixture.database.check_during_status_updates(status_updates, assert_slot_not_advanced).await;

    // The slot misses this row, because its table is published again only afterwards.
    sql.run("INSERT INTO other (aggregate_type, aggregate_id, type) VALUES ('order', 'b', 'x')")
        .await;
    sql.run(&format!("ALTER PUBLICATION {name} ADD TABLE other")).await;
    fixture.database.wait_confirmed(fixture.database.wal_end().await).await;
    // The missed row is backfilled, although the relay has never delivered an event from that
    // table.
    relay.wait_for_log(&["backfill started", "public.other"]).await;
    fixture.database.wait_confirmed(fixture.database.wal_end().await).await;
    relay.wait_state("streaming").await;

    // A relay that stops while the table is omitted must report the gap, and not claim that
    // everything is confirmed.
    sql.run(&format!("ALTER PUBLICATION {name} DROP TABLE other")).await;
    relay.wait_state("halted").await;
    assert!(relay.terminate().await.success());
    assert!(relay.whole_log().contains("stopped with a gap in the publication"));
}

/// A migration replaces the table with a new one, and adds that to the publication only after rows
/// have been written.
async fn rows_written_to_a_recreated_table_before_it_is_published_are_backfilled(server: Server) {
    let fixture = Fixture::new(Database::create(server, "renamed").await).await;
    let mut relay = Relay::streaming(&fixture.settings).await;
    fixture.insert(1..=1).await;
    fixture.assert_delivered_up_to(1);
    let sql = fixture.database.sql();
    sql.run(
        "BEGIN; ALTER TABLE outbox RENAME TO outbox_old;
         CREATE TABLE outbox (LIKE outbox_old INCLUDING ALL); COMMIT",
    )
    .await;
    fixture.insert(2..=4).await;
    let name = fixture.database.name();
    sql.run(&format!(
        "ALTER PUBLICATION {name} ADD TABLE outbox; GRANT SELECT ON outbox TO {name}"
    ))
    .await;
    relay.wait_for_log(&["backfill started", "public.outbox"]).await;
    fixture.insert(5..=5).await;
    fixture.assert_delivered_up_to(5);
}

impl Fixture {
    /// Creates a fixture whose outbox is partitioned by `seq`, with one partition for values up
    /// to 3.
    async fn partitioned(database: Database) -> Self {
        let create = "
            CREATE TABLE outbox (id uuid DEFAULT gen_random_uuid(), aggregate_type text, aggregate_id text,
              type text, payload jsonb, seq bigserial) PARTITION BY RANGE (seq);
            CREATE TABLE first PARTITION OF outbox FOR VALUES FROM (0) TO (4)";
        database.sql().run(create).await;
        Self::with_table(database).await
    }

    /// Adds the partition `later`, and advances the sequence so that the next rows go there.
    async fn add_partition(&self) {
        let sql = "CREATE TABLE later PARTITION OF outbox FOR VALUES FROM (4) TO (100);
                   SELECT setval('outbox_seq_seq', greatest(last_value, 3)) FROM outbox_seq_seq";
        self.database.sql().run(sql).await;
    }

    async fn publish_via_root(&self, is_enabled: bool) {
        let name = self.database.name();
        let set =
            format!("ALTER PUBLICATION {name} SET (publish_via_partition_root = {is_enabled})");
        self.database.sql().run(&set).await;
    }
}
