//! Tests that a resend completes each key that it begins, or lists that key as incomplete.
//!
//! The webhook answers 401 to make the relay retry. In `pgoutbox.relay`, `resend ->> 'waits'` says
//! why a resend is waiting, and the column `polled` of the row `…/keys/state` lists the incomplete
//! keys.
//!
//! `resend --incomplete` *repairs* the incomplete keys by sending their remaining events, and
//! `resend --dismiss` only removes them from the list. A `resend` command exits with 1 if it leaves
//! a key incomplete.

use serde_json::json;

use super::{ADD_XID_COLUMN, FIRST_OTHER_KEY_EVENT, Fixture};
use crate::support::{Proxy, Relay, wait_until};

impl Fixture {
    /// Starts a relay, lets it deliver the events 1 to `count`, and clears the list of accepted
    /// events.
    pub(super) async fn start_and_deliver(&self, count: u32) -> Relay {
        let relay = Relay::streaming(&self.outbox.settings).await;
        let database = &self.outbox.database;
        // The relay's role, which has the database's name, needs this privilege for `pgoutbox
        // clean`.
        database.sql().run(&format!("GRANT DELETE ON outbox TO {}", database.name())).await;
        self.insert_events(1..=count).await;
        self.wait_for_delivery(count).await;
        self.assert_exit_and_output(0, "wait", "");
        self.accepted.lock().clear();
        relay
    }

    /// Runs `pgoutbox` with the arguments in `command`, and asserts that it exits with `code` and
    /// prints `text`. An empty `text` accepts any output.
    #[track_caller]
    pub(super) fn assert_exit_and_output(&self, code: i32, command: &str, text: &str) {
        let words = Vec::from_iter(command.split(' '));
        let output = Relay::command(&self.outbox.settings, words[0], &words[1..]);
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(
            output.status.code() == Some(code) && printed.contains(text),
            "{command}: {}: {printed}",
            output.status
        );
    }

    /// Starts a resend with the flags in `selection`, and returns once event 2 has arrived and
    /// event 3 has failed.
    ///
    /// The relay abandons the key after four attempts, which take 6 s. A command may take longer
    /// than that. So before the caller runs one, it must prevent further attempts, for example by
    /// stopping the relay.
    pub(super) async fn start_resend_stuck_at_event_3(&self, selection: &str) {
        self.respond_by_event_number(|n| if n == 3 { 401 } else { 204 });
        self.assert_exit_and_output(0, &format!("resend {selection} --no-wait"), "");
        self.wait_for_delivery(2).await;
        self.wait_for_row("SELECT 1 FROM pgoutbox.relay WHERE resend ->> 'waits' LIKE '%401%'")
            .await;
    }

    /// Asserts that the key `a` has ended on the event `newest`, and that no key is listed as
    /// incomplete.
    #[track_caller]
    fn assert_key_ends_on(&self, newest: u32) {
        assert_eq!(
            self.accepted.lock().iter().rfind(|n| **n < FIRST_OTHER_KEY_EVENT),
            Some(&newest)
        );
        self.assert_exit_and_output(0, "resend --incomplete --dry-run", "no incomplete keys");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rejected_newest_event_is_reported_until_a_repair_or_a_live_event() {
    let fixture = Fixture::new("wal", ADD_XID_COLUMN).await;
    let mut relay = fixture.start_and_deliver(3).await;

    // A rejected event in the middle leaves the key complete.
    fixture.respond_by_event_number(|n| if n == 2 { 422 } else { 204 });
    fixture.assert_exit_and_output(0, "resend --all", "not sent");

    // A rejected newest event leaves it incomplete, until a repair succeeds.
    fixture.respond_by_event_number(|n| if n > 1 { 422 } else { 204 });
    fixture.assert_exit_and_output(
        1,
        "resend --all",
        "key `order/a` of `public.outbox` at `/events`",
    );
    relay.wait_status("the warning", |it| it["problems"].to_string().contains("order/a")).await;
    // `status` suggests the repair, which fails while the webhook still rejects the events.
    fixture.assert_exit_and_output(0, "status", "--incomplete`");
    fixture.assert_exit_and_output(1, "resend --incomplete", "could not be repaired");
    fixture.respond_by_event_number(|_| 204);
    // The repair sends the two rejected events, 2 and 3.
    fixture.assert_exit_and_output(0, "resend --incomplete", "2 of 2 events");
    fixture.assert_key_ends_on(3);

    // A new event from the stream also completes the key.
    fixture.respond_by_event_number(|n| if n == 3 { 422 } else { 204 });
    fixture.assert_exit_and_output(1, "resend --all", "order/a");
    relay.terminate().await;
    fixture.insert_events([4]).await;
    let _relay = fixture.start_relay();
    fixture.wait_for_row("SELECT 1 FROM pgoutbox.relay WHERE polled = '[]'").await;
    fixture.assert_key_ends_on(4);
}

#[tokio::test(flavor = "multi_thread")]
async fn retention_keeps_the_rows_of_a_resend_and_a_deleted_row_is_reported() {
    let mut fixture = Fixture::new("table", ADD_XID_COLUMN).await;
    let proxy = Proxy::start(fixture.server.nginx.port).await;
    fixture.set_config("sinks.out.http.url", json!(format!("http://127.0.0.1:{}", proxy.port())));
    fixture.set_config("sinks.out.http.timeout", json!("5m"));
    let _relay = fixture.start_and_deliver(4).await;
    fixture.start_resend_stuck_at_event_3("--all").await;

    // The next attempt hangs, so the resend stays in progress however long `clean` takes.
    proxy.freeze();
    fixture.assert_exit_and_output(0, "clean --keep 1ms", "a resend of this table");
    fixture.outbox.database.sql().run("DELETE FROM outbox WHERE seq = 4").await;
    fixture.respond_by_event_number(|_| 204);
    proxy.resume();

    // The row of the newest event is gone, so no further resend can complete the key. It stays
    // listed until it is dismissed, and dismissing the unrelated key `b` does not remove it.
    fixture.assert_exit_and_output(1, "resend", "was deleted");
    fixture.assert_exit_and_output(0, "resend --all", "3 of 3 events");
    fixture.assert_exit_and_output(1, "resend --incomplete", "--dismiss --reason WHY");
    fixture.assert_exit_and_output(2, "resend --dismiss --reason WHY", "replace the placeholder");
    fixture.assert_exit_and_output(
        0,
        "resend --dismiss --key b --reason test",
        "no incomplete keys",
    );
    fixture.assert_exit_and_output(0, "resend --dismiss --key a --reason test", "order/a");
    fixture.assert_key_ends_on(3);
    fixture.assert_exit_and_output(0, "clean --keep 1ms", "3 rows");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forced_cancellation_lists_the_unfinished_keys_without_a_relay() {
    let fixture = Fixture::new("wal", ADD_XID_COLUMN).await;
    let mut relay = fixture.start_and_deliver(4).await;
    fixture.start_resend_stuck_at_event_3("--all").await;
    relay.kill();
    fixture.assert_exit_and_output(1, "resend --cancel --force", "key `order/a`");
    fixture.respond_by_event_number(|_| 204);
    let _relay = Relay::streaming(&fixture.outbox.settings).await;
    fixture.assert_exit_and_output(0, "resend --incomplete", "");
    assert_eq!(*fixture.accepted.lock(), [1, 2, 3, 4]);
    fixture.assert_key_ends_on(4);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancellation_lists_an_unreadable_table() {
    let fixture = Fixture::new("wal", ADD_XID_COLUMN).await;
    let _relay = fixture.start_and_deliver(4).await;
    let database = &fixture.outbox.database;
    fixture.start_resend_stuck_at_event_3("--all").await;
    database.sql().run(&format!("REVOKE SELECT ON outbox FROM {}", database.name())).await;
    fixture.assert_exit_and_output(1, "resend --cancel", "any key of `public.outbox`");

    database.sql().run(&format!("GRANT SELECT ON outbox TO {}", database.name())).await;
    fixture.respond_by_event_number(|_| 204);
    // The whole table is listed as incomplete. Resending one key does not remove that entry, but
    // resending all rows does.
    fixture.assert_exit_and_output(0, "resend --key a", "");
    fixture.assert_exit_and_output(0, "resend --incomplete --dry-run", "any key");
    fixture.assert_exit_and_output(0, "resend --all", "");
    fixture.assert_key_ends_on(4);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resend_follows_a_renamed_table_and_restarts_if_the_ordering_key_changes() {
    let mut fixture = Fixture::new("wal", ADD_XID_COLUMN).await;
    let mut relay = fixture.start_and_deliver(4).await;
    fixture.start_resend_stuck_at_event_3("--all --table outbox").await;
    relay.terminate().await;

    fixture.outbox.database.sql().run("ALTER TABLE outbox RENAME TO events").await;
    fixture.set_config(
        "source.postgres.tables",
        json!([{"table": "public.events", "order_by": ["aggregate_id"]}]),
    );
    fixture.respond_by_event_number(|_| 204);
    let _relay = Relay::streaming(&fixture.outbox.settings).await;
    fixture.assert_exit_and_output(0, "resend", "done");
    // Events 1 and 2 were resent before the stop. The changed `order_by` then made the resend start
    // over.
    assert_eq!(*fixture.accepted.lock(), [1, 2, 1, 2, 3, 4]);
    fixture.assert_key_ends_on(4);
}

/// Three inserts of one transaction are resent in the order in which they ran.
#[tokio::test(flavor = "multi_thread")]
async fn statements_keep_their_order_without_an_identity_column() {
    let fixture = Fixture::new("wal", "ALTER TABLE outbox DROP seq").await;
    let _relay = Relay::streaming(&fixture.outbox.settings).await;
    fixture.outbox.database.sql().run("BEGIN").await;
    fixture.insert_events(1..=3).await;
    fixture.outbox.database.sql().run("COMMIT").await;
    fixture.wait_for_delivery(3).await;

    // Reverse the physical order of the rows.
    fixture
        .outbox
        .database
        .sql()
        .run("CREATE INDEX reversed ON outbox (payload DESC); CLUSTER outbox USING reversed")
        .await;
    fixture.assert_exit_and_output(0, "resend --all", "does not record insertion order");
    // The first 3 is the last streamed event.
    assert!(fixture.accepted.lock().ends_with(&[3, 1, 2, 3]), "{:?}", fixture.accepted.lock());
}

/// Beyond 1,000 incomplete keys, the list names only their table. A newly initialized relay starts
/// with an empty list.
#[tokio::test(flavor = "multi_thread")]
async fn too_many_keys_are_listed_as_their_table_and_a_new_relay_inherits_none() {
    let fixture = Fixture::new("wal", ADD_XID_COLUMN).await;
    let mut relay = Relay::streaming(&fixture.outbox.settings).await;
    let database = &fixture.outbox.database;

    // Each of 1,001 keys gets two events. The second has the number 1, and its resend is rejected.
    let padding_bytes = 0;
    fixture
        .outbox
        .insert_with_distinct_keys(
            "order",
            FIRST_OTHER_KEY_EVENT..FIRST_OTHER_KEY_EVENT + 1001,
            padding_bytes,
        )
        .await;
    database.sql().run(r#"INSERT INTO outbox (aggregate_type, aggregate_id, type, payload) SELECT 'order', aggregate_id, type, '{"n": 1}' FROM outbox"#).await;
    wait_until("all events", async || (fixture.accepted.lock().len() >= 2002).then_some(())).await;
    fixture.respond_by_event_number(|n| if n == 1 { 422 } else { 204 });
    fixture.assert_exit_and_output(1, "resend --all", "too many keys");
    relay.terminate().await;

    // Imitate the `drop` of a release that predates the list of incomplete keys, and therefore
    // leaves it behind.
    database.sql().run("DELETE FROM pgoutbox.relay WHERE slot NOT LIKE '%/keys/state'").await;
    Relay::init_skipping_rows(&fixture.outbox.settings, &database.admin_url());
    fixture.assert_exit_and_output(0, "resend --incomplete", "no incomplete keys");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resend_waits_for_a_column_of_its_filter() {
    let fixture = Fixture::new("wal", ADD_XID_COLUMN).await;
    let mut relay = fixture.start_and_deliver(4).await;
    let sql = fixture.outbox.database.sql();
    fixture.start_resend_stuck_at_event_3("--since 1h").await;
    relay.terminate().await;

    // Make `--since` unusable by replacing `created_at` with a text column. A rename alone would
    // not do, because the relay follows it.
    sql.run(
        "ALTER TABLE outbox RENAME created_at TO other; ALTER TABLE outbox ADD created_at text",
    )
    .await;
    fixture.respond_by_event_number(|_| 204);
    let _relay = Relay::streaming(&fixture.outbox.settings).await;
    fixture
        .wait_for_row(
            "SELECT 1 FROM pgoutbox.relay WHERE resend ->> 'waits' LIKE '%creation time%'",
        )
        .await;

    sql.run("ALTER TABLE outbox DROP created_at; ALTER TABLE outbox RENAME other TO created_at")
        .await;
    fixture.assert_exit_and_output(0, "resend", "done");
    fixture.assert_key_ends_on(4);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_whose_route_changes_is_listed_until_it_is_dismissed() {
    let mut fixture = Fixture::new("wal", ADD_XID_COLUMN).await;
    let mut relay = fixture.start_and_deliver(4).await;
    fixture.start_resend_stuck_at_event_3("--all").await;
    relay.terminate().await;

    fixture.set_config("routes.0.path", json!("/other"));
    fixture.respond_by_event_number(|_| 204);
    let _relay = Relay::streaming(&fixture.outbox.settings).await;
    fixture.assert_exit_and_output(
        1,
        "resend",
        "key `order/a` of `public.outbox` (the routes changed",
    );
    // Even a complete resend under the new route leaves the key listed.
    fixture.assert_exit_and_output(0, "resend --all", "");
    fixture.assert_exit_and_output(0, "resend --dismiss --reason test", "order/a");
    fixture.assert_key_ends_on(4);
}

#[tokio::test(flavor = "multi_thread")]
async fn drop_warns_of_an_open_resend_and_of_incomplete_keys() {
    let fixture = Fixture::new("wal", ADD_XID_COLUMN).await;
    let mut relay = fixture.start_and_deliver(4).await;
    fixture.start_resend_stuck_at_event_3("--all").await;
    relay.terminate().await;
    let drop = format!("drop --force --url {}", fixture.outbox.database.admin_url());
    fixture.assert_exit_and_output(0, &format!("{drop} --dry-run"), "unfinished resend");
    fixture.assert_exit_and_output(1, "resend --cancel --force", "");
    fixture.assert_exit_and_output(0, &drop, "order/a");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_whose_remaining_rows_are_deleted_during_a_restart_is_listed() {
    let fixture = Fixture::new("wal", ADD_XID_COLUMN).await;
    let mut relay = fixture.start_and_deliver(4).await;
    fixture.start_resend_stuck_at_event_3("--all").await;
    relay.terminate().await;
    fixture.outbox.database.sql().run("DELETE FROM outbox").await;
    let _relay = Relay::streaming(&fixture.outbox.settings).await;
    fixture.assert_exit_and_output(1, "resend", "key `order/a`");
}
