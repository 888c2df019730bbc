//! Follows the procedures in docs/moving.md for moving to another server, and checks that no event
//! is lost or duplicated.

use super::*;
use crate::support::{postgres_client, run_to_end};

/// The relay is dropped and initialized again, because `pg_upgrade` discards the slots if the old
/// server runs PostgreSQL 16 or earlier.
#[tokio::test(flavor = "multi_thread")]
async fn upgrading_a_server_before_version_17_delivers_each_event_once() {
    let old = PrivatePostgres::start(Server::Oldest, /* settings */ &[]).await;
    let mut fixture = Fixture::new(Database::create_on(&old.cluster(), "major").await).await;
    fixture.deliver_three_events_and_drop_relay().await;
    fixture.database.disconnect().await;
    let new = old.upgrade(Server::Newest).await;

    let name = fixture.database.name();
    let cluster = new.cluster();
    let url = fixture.database.relay_url_at(cluster.port());
    fixture.settings = fixture.settings.with("source.postgres.url", url);
    Relay::init_with_existing(&fixture.settings, &cluster.url(name), "skip");
    let _relay = Relay::streaming(&fixture.settings).await;
    insert_on(&cluster.connect(name).await, 4..=6).await;
    fixture.assert_delivered_exactly_once_up_to(6);
}

/// The subscription copies all tables, including the relay's own.
#[tokio::test(flavor = "multi_thread")]
async fn moving_by_logical_replication_delivers_each_event_once() {
    let old = PrivatePostgres::start(Server::Oldest, &[]).await;
    let new = PrivatePostgres::start(Server::Newest, &[]).await;
    let fixture = Fixture::new(Database::create_on(&old.cluster(), "from").await).await;
    let target = Database::create_on(&new.cluster(), "to").await;
    let source_url = fixture.database.admin_url();
    let target_url = target.admin_url();
    let add_xid_column =
        "ALTER TABLE outbox ADD COLUMN xid xid8 NOT NULL DEFAULT pg_current_xact_id()";
    fixture.database.sql().run(add_xid_column).await;

    let schema = tempfile::NamedTempFile::new().unwrap();
    let only_schema = ["--schema-only", "--no-owner", "--no-privileges", "--no-publications", "-f"];
    run_to_end(postgres_client("pg_dump").args(only_schema).arg(schema.path()).arg(&source_url));
    run_to_end(
        postgres_client("psql").args(["-X", "-q", "-d", &target_url, "-f"]).arg(schema.path()),
    );
    fixture.database.sql().run("CREATE PUBLICATION move FOR ALL TABLES").await;
    let subscribe = format!("CREATE SUBSCRIPTION move CONNECTION '{source_url}' PUBLICATION move");
    target.sql().run(&subscribe).await;

    fixture.deliver_three_events_and_drop_relay().await;
    // Simulate a long-used source server, whose transaction IDs are far ahead of the target's.
    fixture.database.sql().run("UPDATE outbox SET xid = '1000000'").await;
    let has_caught_up = "SELECT confirmed_flush_lsn >= pg_current_wal_lsn()
                   FROM pg_replication_slots WHERE slot_name = 'move'";
    fixture.wait_until_query_is_true(has_caught_up).await;

    // Cut over: adapt the transaction IDs and the sequence to the target, and set up the relay
    // there.
    let sql = target.sql();
    sql.run("UPDATE outbox SET xid = pg_current_xact_id()").await;
    sql.value("SELECT setval(pg_get_serial_sequence('outbox', 'seq'), max(seq)) FROM outbox").await;
    sql.run("DROP SUBSCRIPTION move").await;
    let settings = Settings::new(&target, &fixture.topics);
    Relay::init_skipping_rows(&settings, &target_url);

    // The copied rows must be visible in the snapshot that records the relay's progress. Otherwise,
    // a backfill after the loss of the new slot would deliver them again.
    let count_unprocessed = "SELECT sum((NOT pg_visible_in_snapshot(xid, (polled::jsonb #>> '{progress,snapshot}')::pg_snapshot))::int)
                  FROM outbox, pgoutbox.relay WHERE slot ~ '^[^/]+/state$'";
    assert_eq!(sql.value(count_unprocessed).await.as_deref(), Some("0"));
    let _relay = Relay::streaming(&settings).await;
    insert_on(sql, 4..=6).await;
    fixture.assert_delivered_exactly_once_up_to(6);
    // The adapted sequence has numbered the new rows after the copied ones.
    let order = "SELECT string_agg(payload->>'n', ' ' ORDER BY seq) FROM outbox";
    assert_eq!(sql.value(order).await.as_deref(), Some("1 2 3 4 5 6"));
}

impl Fixture {
    /// Delivers events 1 to 3, waits until the relay has caught up, and removes it with `pgoutbox
    /// drop`.
    async fn deliver_three_events_and_drop_relay(&self) {
        let mut relay = Relay::streaming(&self.settings).await;
        self.insert(1..=3).await;
        self.assert_delivered_up_to(3);
        wait_until("the relay to catch up", async || {
            let status = Relay::command(&self.settings, "status", &[]);
            String::from_utf8_lossy(&status.stdout).contains("; caught up ").then_some(())
        })
        .await;
        assert!(relay.terminate().await.success());
        let url = self.database.admin_url();
        let dropped = Relay::command(&self.settings, "drop", &["--url", &url]);
        assert!(dropped.status.success(), "{dropped:?}");
    }

    fn assert_delivered_exactly_once_up_to(&self, last: u32) {
        self.assert_delivered_up_to(last);
        let mut reader = Reader::new(&self.topics);
        reader.read_until("all events", |all| all.len() >= last as usize);
        assert_eq!(reader.read_to_end().len(), last as usize);
    }
}
