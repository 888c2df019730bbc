//! A resend completes each key that it begins, or lists it as incomplete.

use serde_json::json;

use super::{OTHERS, Scene, XID};
use crate::support::{Proxy, Relay, wait_until};

impl Scene {
    /// Starts a relay, and lets it deliver this many events of the key `a`.
    pub(super) async fn delivered(&self, count: u32) -> Relay {
        let relay = Relay::streaming(&self.outbox.settings).await;
        let database = &self.outbox.database;
        database.sql().run(&format!("GRANT DELETE ON outbox TO {}", database.name())).await;
        self.write(1..=count).await;
        self.wait_for(count).await;
        self.expect(0, "wait", "");
        self.accepted.lock().clear();
        relay
    }

    /// Runs a command, and checks its exit code and a part of its output.
    #[track_caller]
    pub(super) fn expect(&self, code: i32, command: &str, text: &str) {
        let words = Vec::from_iter(command.split(' '));
        let output = Relay::command(&self.outbox.settings, words[0], &words[1..]);
        let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(
            output.status.code() == Some(code) && said.contains(text),
            "{command}: {}: {said}",
            output.status
        );
    }

    /// Resends the key `a` up to event 2. Event 3 then fails.
    ///
    /// The relay gives the key up after four attempts, which take 6 s. The caller must prevent them before it runs a command.
    pub(super) async fn half_resent(&self, selection: &str) {
        self.respond(|n| if n == 3 { 401 } else { 204 });
        self.expect(0, &format!("resend {selection} --no-wait"), "");
        self.wait_for(2).await;
        self.wait_for_row("SELECT 1 FROM pgoutbox.relay WHERE resend ->> 'waits' LIKE '%401%'")
            .await;
    }

    #[track_caller]
    pub(super) fn assert_complete(&self, newest: u32) {
        assert_eq!(self.accepted.lock().iter().rfind(|n| **n < OTHERS), Some(&newest));
        self.expect(0, "resend --incomplete --dry-run", "no incomplete keys");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rejected_newest_event_is_reported_until_a_repair_or_a_live_event() {
    let scene = Scene::new("wal", XID).await;
    let mut relay = scene.delivered(3).await;
    scene.respond(|n| if n == 2 { 422 } else { 204 });
    scene.expect(0, "resend --all", "not sent");
    scene.respond(|n| if n > 1 { 422 } else { 204 });
    scene.expect(1, "resend --all", "key `order/a` of `public.outbox` at `/events`");
    relay.wait_status("the warning", |it| it["problems"].to_string().contains("order/a")).await;
    scene.expect(0, "status", "--incomplete`");
    scene.expect(1, "resend --incomplete", "could not be repaired");
    scene.respond(|_| 204);
    scene.expect(0, "resend --incomplete", "2 of 2 events");
    scene.assert_complete(3);

    scene.respond(|n| if n == 3 { 422 } else { 204 });
    scene.expect(1, "resend --all", "order/a");
    relay.terminate().await;
    scene.write([4]).await;
    let _relay = scene.start();
    scene.wait_for_row("SELECT 1 FROM pgoutbox.relay WHERE polled = '[]'").await;
    scene.assert_complete(4);
}

#[tokio::test(flavor = "multi_thread")]
async fn retention_keeps_the_rows_of_a_resend_and_a_deleted_row_is_reported() {
    let mut scene = Scene::new("table", XID).await;
    let proxy = Proxy::start(scene.server.nginx.port).await;
    scene.set("sinks.out.http.url", json!(format!("http://127.0.0.1:{}", proxy.port())));
    scene.set("sinks.out.http.timeout", json!("5m"));
    let _relay = scene.delivered(4).await;
    scene.half_resent("--all").await;

    // The next attempt hangs, so the resend stays in progress however long `clean` takes.
    proxy.freeze();
    scene.expect(0, "clean --keep 1ms", "a resend of this table");
    scene.outbox.database.sql().run("DELETE FROM outbox WHERE seq = 4").await;
    scene.respond(|_| 204);
    proxy.resume();

    scene.expect(1, "resend", "was deleted");
    scene.expect(0, "resend --all", "3 of 3 events");
    scene.expect(1, "resend --incomplete", "--dismiss");
    scene.expect(0, "resend --dismiss --key b --reason test", "no incomplete keys");
    scene.expect(0, "resend --dismiss --key a --reason test", "order/a");
    scene.assert_complete(3);
    scene.expect(0, "clean --keep 1ms", "3 rows");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forced_cancellation_lists_the_open_keys_without_a_relay() {
    let scene = Scene::new("wal", XID).await;
    let mut relay = scene.delivered(4).await;
    scene.half_resent("--all").await;
    relay.kill();
    scene.expect(1, "resend --cancel --force", "key `order/a`");
    scene.respond(|_| 204);
    let _relay = Relay::streaming(&scene.outbox.settings).await;
    scene.expect(0, "resend --incomplete", "");
    assert_eq!(*scene.accepted.lock(), [1, 2, 3, 4]);
    scene.assert_complete(4);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancellation_lists_an_unreadable_table() {
    let scene = Scene::new("wal", XID).await;
    let _relay = scene.delivered(4).await;
    let database = &scene.outbox.database;
    scene.half_resent("--all").await;
    database.sql().run(&format!("REVOKE SELECT ON outbox FROM {}", database.name())).await;
    scene.expect(1, "resend --cancel", "any key of `public.outbox`");
    database.sql().run(&format!("GRANT SELECT ON outbox TO {}", database.name())).await;
    scene.respond(|_| 204);
    scene.expect(0, "resend --key a", "");
    scene.expect(0, "resend --incomplete --dry-run", "any key");
    scene.expect(0, "resend --all", "");
    scene.assert_complete(4);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resend_follows_a_renamed_table_and_restarts_for_a_new_key() {
    let mut scene = Scene::new("wal", XID).await;
    let mut relay = scene.delivered(4).await;
    scene.half_resent("--all --table outbox").await;
    relay.terminate().await;
    scene.outbox.database.sql().run("ALTER TABLE outbox RENAME TO events").await;
    scene.set(
        "source.postgres.tables",
        json!([{"table": "public.events", "order_by": ["aggregate_id"]}]),
    );
    scene.respond(|_| 204);
    let _relay = Relay::streaming(&scene.outbox.settings).await;
    scene.expect(0, "resend", "done");
    assert_eq!(*scene.accepted.lock(), [1, 2, 1, 2, 3, 4]);
    scene.assert_complete(4);
}

#[tokio::test(flavor = "multi_thread")]
async fn statements_keep_their_order_without_an_identity_column() {
    let scene = Scene::new("wal", "ALTER TABLE outbox DROP seq").await;
    let _relay = Relay::streaming(&scene.outbox.settings).await;
    scene.outbox.database.sql().run("BEGIN").await;
    scene.write(1..=3).await;
    scene.outbox.database.sql().run("COMMIT").await;
    scene.wait_for(3).await;
    scene
        .outbox
        .database
        .sql()
        .run("CREATE INDEX reversed ON outbox (payload DESC); CLUSTER outbox USING reversed")
        .await;
    scene.expect(0, "resend --all", "does not record insertion order");
    assert!(scene.accepted.lock().ends_with(&[3, 1, 2, 3]), "{:?}", scene.accepted.lock());
}

#[tokio::test(flavor = "multi_thread")]
async fn too_many_keys_are_listed_as_their_table_and_a_new_relay_inherits_none() {
    let scene = Scene::new("wal", XID).await;
    let mut relay = Relay::streaming(&scene.outbox.settings).await;
    let database = &scene.outbox.database;
    scene.outbox.insert_keys("order", OTHERS..OTHERS + 1001, 0).await;
    database.sql().run(r#"INSERT INTO outbox (aggregate_type, aggregate_id, type, payload) SELECT 'order', aggregate_id, type, '{"n": 1}' FROM outbox"#).await;
    wait_until("all events", async || (scene.accepted.lock().len() >= 2002).then_some(())).await;
    scene.respond(|n| if n == 1 { 422 } else { 204 });
    scene.expect(1, "resend --all", "too many keys");
    relay.terminate().await;
    // As an earlier release drops a relay.
    database.sql().run("DELETE FROM pgoutbox.relay WHERE slot NOT LIKE '%/keys/state'").await;
    scene.init();
    scene.expect(0, "resend --incomplete", "no incomplete keys");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resend_waits_for_a_column_of_its_filter() {
    let scene = Scene::new("wal", XID).await;
    let mut relay = scene.delivered(4).await;
    let sql = scene.outbox.database.sql();
    scene.half_resent("--since 1h").await;
    relay.terminate().await;
    sql.run("ALTER TABLE outbox RENAME created_at TO other").await;
    scene.respond(|_| 204);
    let _relay = Relay::streaming(&scene.outbox.settings).await;
    scene
        .wait_for_row(
            "SELECT 1 FROM pgoutbox.relay WHERE resend ->> 'waits' LIKE '%creation time%'",
        )
        .await;
    sql.run("ALTER TABLE outbox RENAME other TO created_at").await;
    scene.expect(0, "resend", "done");
    scene.assert_complete(4);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_whose_route_changes_is_listed_until_it_is_dismissed() {
    let mut scene = Scene::new("wal", XID).await;
    let mut relay = scene.delivered(4).await;
    scene.half_resent("--all").await;
    relay.terminate().await;
    scene.set("routes.0.path", json!("/other"));
    scene.respond(|_| 204);
    let _relay = Relay::streaming(&scene.outbox.settings).await;
    scene.expect(1, "resend", "key `order/a` of `public.outbox` (the routes changed");
    scene.expect(0, "resend --all", "");
    scene.expect(0, "resend --dismiss --reason test", "order/a");
    scene.assert_complete(4);
}

#[tokio::test(flavor = "multi_thread")]
async fn drop_warns_of_an_open_resend_and_of_incomplete_keys() {
    let scene = Scene::new("wal", XID).await;
    let mut relay = scene.delivered(4).await;
    scene.half_resent("--all").await;
    relay.terminate().await;
    let drop = format!("drop --force --url {}", scene.outbox.database.admin_url());
    scene.expect(0, &format!("{drop} --dry-run"), "unfinished resend");
    scene.expect(1, "resend --cancel --force", "");
    scene.expect(0, &drop, "order/a");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_whose_remaining_rows_are_deleted_during_a_restart_is_listed() {
    let scene = Scene::new("wal", XID).await;
    let mut relay = scene.delivered(4).await;
    scene.half_resent("--all").await;
    relay.terminate().await;
    scene.outbox.database.sql().run("DELETE FROM outbox").await;
    let _relay = Relay::streaming(&scene.outbox.settings).await;
    scene.expect(1, "resend", "key `order/a`");
}
