//! Each key ends on its newest event, at a webhook that does not deduplicate. A test with a fault runs with and without it.

mod backfill;
mod resend;
mod rollback;

use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::json;
use tokio::join;

use super::http::webhook_sink;
use super::outbox::{SinkOutbox, number};
use crate::common::proxy::Proxy;
use crate::common::webhook_server::{HANG, WebhookServer};
use crate::support::{Database, PrivatePostgres, Relay, Server, parked, wait_until};

const XID: &str = "ALTER TABLE outbox ADD xid xid8 NOT NULL DEFAULT pg_current_xact_id()";
const STATUS: &str = "ALTER TABLE outbox ADD processed_at timestamptz";
const LOCK_FIRST: &str = "BEGIN; SELECT FROM outbox WHERE seq = 1 FOR UPDATE";
/// Events below this number have the key `a`.
const OTHERS: u32 = 100;

struct Scene {
    server: WebhookServer,
    outbox: SinkOutbox,
    /// At the route's path.
    accepted: Arc<Mutex<Vec<u32>>>,
    _postgres: Option<PrivatePostgres>,
}

impl Scene {
    async fn new(mode: &str, ddl: &str) -> Self {
        let database = Database::create(Server::Newest, "sink").await;
        Self::in_database(database, mode, ddl, None).await
    }

    /// For a test that holds a lock for long. On the shared server, its transaction would delay the slots of other tests.
    async fn on_private_server(mode: &str, ddl: &str, fault: Option<&'static str>) -> Self {
        let postgres = PrivatePostgres::start(Server::Newest, &[]).await;
        let database = Database::create_on(&postgres.cluster(), "sink").await;
        let scene = Self::in_database(database, mode, ddl, fault).await;
        Self { _postgres: Some(postgres), ..scene }
    }

    async fn in_database(
        database: Database,
        mode: &str,
        ddl: &str,
        fault: Option<&'static str>,
    ) -> Self {
        let server = WebhookServer::start("").await;
        let route = json!({"path": "/events"});
        let mut outbox = SinkOutbox::create_in(database, webhook_sink(&server), route).await;
        Relay::follow(
            &outbox.settings,
            &format!("pgoutbox drop --force --url {}", outbox.database.admin_url()),
        );
        outbox.database.sql().run(ddl).await;
        outbox.settings.sabotage = fault;
        let mut scene = Self { server, outbox, accepted: Arc::default(), _postgres: None };
        scene.set("source.postgres.mode", json!(mode));
        scene.init();
        scene.respond(|_| 204);
        scene
    }

    fn set(&mut self, path: &str, value: serde_json::Value) {
        self.outbox.settings = self.outbox.settings.clone().with(path, value);
    }

    fn init(&self) {
        Relay::init(&self.outbox.settings, &self.outbox.database.admin_url());
    }

    fn start(&self) -> Relay {
        Relay::start(&self.outbox.settings)
    }

    fn respond(&self, status: fn(u32) -> u16) {
        self.respond_with_letters(status, 204);
    }

    fn respond_with_letters(&self, status: fn(u32) -> u16, to_letters: u16) {
        let accepted = Arc::clone(&self.accepted);
        self.server.respond_with(move |it| {
            if it.destination.contains("dead") {
                return to_letters;
            }
            let n = number(&it.body);
            accepted.lock().extend((status(n) == 204).then_some(n));
            status(n)
        });
    }

    async fn write(&self, numbers: impl IntoIterator<Item = u32>) {
        for n in numbers {
            self.outbox.database.insert("order", "a", n).await;
        }
    }

    async fn wait_for(&self, n: u32) {
        wait_until("a delivery", async || self.accepted.lock().contains(&n).then_some(())).await;
    }

    async fn wait_for_row(&self, sql: &str) {
        wait_until(sql, async || self.outbox.database.sql().value(sql).await).await;
    }

    async fn republish(&self) {
        for verb in ["DROP", "ADD"] {
            let database = &self.outbox.database;
            database
                .sql()
                .run(&format!("ALTER PUBLICATION {} {verb} TABLE outbox", database.name()))
                .await;
        }
    }

    /// What the key `a` has received before a final event.
    async fn history(&self) -> Vec<u32> {
        self.write([OTHERS - 1]).await;
        self.wait_for(OTHERS - 1).await;
        self.accepted
            .lock()
            .iter()
            .copied()
            .take_while(|n| *n != OTHERS - 1)
            .filter(|n| *n < OTHERS)
            .collect()
    }
}

/// Both scenes are ready before either run begins, because their commands would block the task that both runs share.
async fn without_and_with<T>(
    fault: &'static str,
    mode: &str,
    ddl: &str,
    run: impl AsyncFn(Scene) -> T,
) -> (T, T) {
    let correct = Scene::on_private_server(mode, ddl, None).await;
    let broken = Scene::on_private_server(mode, ddl, Some(fault)).await;
    join!(run(correct), run(broken))
}

#[tokio::test(flavor = "multi_thread")]
async fn no_row_is_marked_before_a_locked_one_of_its_key() {
    let run = async |scene: Scene| {
        scene.write(1..=2).await;
        scene.outbox.database.insert("order", "b", OTHERS).await;
        let locker = scene.outbox.database.connect().await;
        locker.run(LOCK_FIRST).await;
        let mut relay = scene.start();
        scene.wait_for_row("SELECT 1 FROM outbox WHERE seq = 3 AND processed_at IS NOT NULL").await;
        relay.terminate().await;
        locker.run("COMMIT").await;
        let _relay = scene.start();
        scene.history().await
    };
    assert_eq!(
        without_and_with("mark_past_lock", "table", STATUS, run).await,
        (vec![1, 2, 1, 2], vec![1, 2, 1])
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_newest_row_of_each_destination_stays_unmarked_behind_a_locked_one() {
    let mut scene = Scene::on_private_server(
        "table",
        &format!("{STATUS}, ADD path text DEFAULT 'first'"),
        None,
    )
    .await;
    scene.set("routes.0.path", json!("/${path}"));
    scene.write(1..=3).await;
    let locker = scene.outbox.database.connect().await;
    locker.run(r#"INSERT INTO outbox (aggregate_type, aggregate_id, type, payload, path)
                  SELECT 'order', 'a', type, '{"n": 4}', 'second' FROM outbox, generate_series(1, 998) WHERE seq = 1"#).await;
    locker.run(LOCK_FIRST).await;
    let mut relay = scene.start();
    scene.wait_for_row("SELECT 1 FROM outbox HAVING count(processed_at) >= 998").await;
    relay.terminate().await;
    locker.run("COMMIT").await;
    let _relay = scene.start();
    assert_eq!(scene.history().await[1001..], [1, 3, 4]);
}

/// Streams two events, and prepares polling by a status column.
async fn before_switch_to_polling() -> Scene {
    let mut scene = Scene::on_private_server("wal", &format!("{XID}; {STATUS}"), None).await;
    let mut relay = Relay::streaming(&scene.outbox.settings).await;
    scene.write(1..=2).await;
    scene.outbox.settle([]).await;
    relay.terminate().await;
    scene.set("source.postgres.mode", json!("table"));
    scene
        .set("source.postgres.tables", json!([{"table": "public.outbox", "mark": "processed_at"}]));
    scene.init();
    scene
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_event_that_reuses_the_id_of_a_locked_row_is_sent() {
    let scene = before_switch_to_polling().await;
    let locker = scene.outbox.database.connect().await;
    locker.run(LOCK_FIRST).await;
    let mut relay = scene.start();
    scene.wait_for_row("SELECT 1 FROM pgoutbox.relay WHERE resend::text LIKE '%unmarked%'").await;
    relay.terminate().await;
    let id = locker.value("SELECT id FROM outbox WHERE seq = 1").await.unwrap();
    locker.run("DELETE FROM outbox; ALTER SEQUENCE outbox_seq_seq RESTART; COMMIT").await;
    scene.write([3]).await;
    locker.run(&format!("UPDATE outbox SET id = '{id}'")).await;
    let _relay = scene.start();
    assert_eq!(scene.history().await, [1, 2, 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_that_is_locked_during_a_switch_to_polling_is_marked_later() {
    let scene = before_switch_to_polling().await;
    let locker = scene.outbox.database.connect().await;
    locker.run(LOCK_FIRST).await;
    let _relay = scene.start();
    scene.wait_for_row("SELECT 1 FROM outbox WHERE seq = 2 AND processed_at IS NOT NULL").await;
    assert_eq!(scene.history().await, [1, 2]);
    locker.run("COMMIT").await;
    scene.wait_for_row("SELECT 1 FROM outbox HAVING count(processed_at) = 3").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_locked_table_resumes_its_read_at_the_cursor() {
    let run = async |mut scene: Scene| {
        scene.set("source.postgres.window", json!({"events": 4}));
        scene.respond(|n| if n < OTHERS { 204 } else { 503 });
        scene.write([1]).await;
        scene.outbox.insert_many(OTHERS..400).await;
        let mut relay = scene.start();
        scene.wait_for(1).await;
        let locker = scene.outbox.database.connect().await;
        locker.run("BEGIN; LOCK outbox").await;
        scene.respond(|_| 204);
        relay.wait_for_log(&["is suspended"]).await;
        locker.run("COMMIT").await;
        scene.history().await
    };
    assert_eq!(without_and_with("drop_cursor", "table", XID, run).await, (vec![1], vec![1, 1]));
}

#[tokio::test(flavor = "multi_thread")]
async fn parked_events_wait_until_their_table_can_be_compared() {
    let run = async |scene: Scene| {
        // The last event keeps the page unsettled.
        scene.respond(|n| match n {
            1 => 204,
            2 => 422,
            _ => HANG,
        });
        scene.write(1..=2).await;
        scene.outbox.database.insert("order", "b", OTHERS).await;
        let mut relay =
            Relay::start(&scene.outbox.settings.clone().with("sinks.out.http.timeout", "5m"));
        scene.outbox.database.wait_parked([2]).await;
        relay.kill();
        scene.respond(|n| if n == 2 { 422 } else { 204 });
        let locker = scene.outbox.database.connect().await;
        locker.run("BEGIN; LOCK outbox").await;
        let mut relay = scene.start();
        relay.wait_for_log(&["is suspended"]).await;
        locker.run("COMMIT").await;
        scene.wait_for(OTHERS).await;
        scene.respond(|_| 204);
        scene.history().await
    };
    assert_eq!(
        without_and_with("ignore_failed_comparison", "table", XID, run).await,
        (vec![1, 1, 2], vec![1, 2, 1])
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_poller_stops_sending_before_its_lease_expires() {
    let mut scene = Scene::new("table", XID).await;
    let proxy = Proxy::start(scene.outbox.database.cluster().port()).await;
    scene.set("source.postgres.url", json!(scene.outbox.database.relay_url_at(proxy.port())));
    scene.set("max_rate", json!(2));
    scene.write(1..=40).await;
    let mut relay = scene.start();
    scene.wait_for(1).await;
    proxy.freeze();
    scene
        .wait_for_row(
            "SELECT 1 FROM pgoutbox.relay WHERE held_by IS NOT NULL AND held_until < now()",
        )
        .await;
    let sent = scene.server.requests();
    scene.wait_for_row("SELECT 1 FROM pgoutbox.relay WHERE held_by IS NOT NULL AND held_until < now() - interval '3 s'").await;
    assert!(scene.server.requests() <= sent + 1, "{}", relay.log());
    relay.wait_status("the pause", |it| it["state"] != "streaming").await;
    proxy.resume();
    assert_eq!(scene.history().await.last(), Some(&40));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_behind_a_hanging_proxy_stops_sending_before_it_loses_the_slot() {
    let mut scene = Scene::new("wal", XID).await;
    let proxy = Proxy::start(scene.outbox.database.cluster().port()).await;
    scene.set("source.postgres.url", json!(scene.outbox.database.relay_url_at(proxy.port())));
    scene.set("source.postgres.wal_sender_timeout", json!("8s"));
    scene.set("source.postgres.window", json!({"events": 4}));
    scene.set("max_rate", json!(2));
    scene.write(1..=90).await;
    let relay = scene.start();
    scene.wait_for(1).await;
    proxy.freeze();
    scene
        .wait_for_row(
            "SELECT 1 FROM pg_replication_slots WHERE database = current_database() AND NOT active",
        )
        .await;
    let sent = scene.server.requests();
    scene.outbox.database.sql().run("SELECT pg_sleep(2)").await;
    assert!(scene.server.requests() <= sent + 1, "{}", relay.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_is_parked_alone_and_stays_a_letter_after_a_restart() {
    let mut scene = Scene::new("wal", XID).await;
    scene.set("routes.0.dead_letter", json!({"path": "/dead"}));
    scene.respond_with_letters(|n| if n == 1 { 422 } else { 204 }, 503);
    let mut relay = Relay::streaming(&scene.outbox.settings).await;
    scene.write(1..=2).await;
    scene.outbox.settle([1]).await;
    assert!(parked(&scene.outbox.settings, &["list"]).contains("/dead"));
    relay.terminate().await;
    scene.respond(|_| 204);
    let _relay = scene.start();
    scene.outbox.settle([]).await;
    assert_eq!(scene.history().await, [2]);
    assert!(scene.server.read(1)[0].headers["pgoutbox-reason"].contains("422"));
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_that_fill_the_window_do_not_stall_polling() {
    let mut scene = Scene::new("table", XID).await;
    scene.set("routes.0.dead_letter", json!({"path": "/dead"}));
    scene.set("source.postgres.window", json!({"events": 50}));
    scene.respond_with_letters(|n| if n < OTHERS { 204 } else { 422 }, 503);
    let mut relay = Relay::streaming(&scene.outbox.settings).await;
    // The lock keeps the window full until the relay has seen an outage.
    let locker = scene.outbox.database.connect().await;
    locker.run("BEGIN; LOCK pgoutbox.parked IN SHARE MODE").await;
    scene.outbox.insert_many(OTHERS..OTHERS + 120).await;
    scene.outbox.database.insert("order", "a", OTHERS + 120).await;
    scene.write([1]).await;
    relay.wait_for_log(&["no destination is accepting events", "the window"]).await;
    locker.run("COMMIT").await;
    assert_eq!(scene.history().await, [1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn recover_warns_before_it_repeats_events_to_a_webhook() {
    let scene = Scene::new("wal", XID).await;
    let warns = |command| Relay::follow(&scene.outbox.settings, command).contains("`webhook-id`");
    assert!(warns("pgoutbox recover --all --dry-run"));
    assert!(!warns("pgoutbox recover --dry-run"));
    let restore = "CREATE TEMP TABLE dump AS TABLE pgoutbox.relay; TRUNCATE pgoutbox.relay; INSERT INTO pgoutbox.relay TABLE dump";
    scene.outbox.database.sql().run(restore).await;
    assert!(warns("pgoutbox recover --dry-run"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deferred_mark_is_not_applied_to_a_new_event_with_the_same_id() {
    let scene = Scene::on_private_server("table", STATUS, None).await;
    scene.write(1..=2).await;
    let locker = scene.outbox.database.connect().await;
    locker.run(LOCK_FIRST).await;
    let mut relay = scene.start();
    relay.wait_for_log(&["delivered rows are locked"]).await;
    locker
        .run(
            "CREATE TEMP TABLE new AS TABLE outbox;
             UPDATE new SET payload = jsonb_build_object('n', seq + 2);
             TRUNCATE outbox;
             INSERT INTO outbox OVERRIDING SYSTEM VALUE TABLE new;
             COMMIT",
        )
        .await;
    scene.wait_for_row("SELECT 1 FROM outbox HAVING count(processed_at) = 2").await;
    assert_eq!(scene.history().await, [1, 2, 3, 4]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_does_not_repeat_an_unmarked_row_of_a_table_without_a_key() {
    let scene =
        Scene::new("table", &format!("{STATUS}; CREATE TABLE child () INHERITS (outbox)")).await;
    scene.write(1..=2).await;
    let updater = scene.outbox.database.connect().await;
    updater.run("BEGIN; UPDATE outbox SET type = type WHERE seq = 1").await;
    let _relay = scene.start();
    scene.wait_for(2).await;
    updater.run("COMMIT").await;
    scene.wait_for_row("SELECT 1 FROM outbox HAVING count(processed_at) = 2").await;
    assert_eq!(scene.history().await, [1, 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_with_another_payload_is_not_marked_with_its_original() {
    let scene = Scene::new("table", &format!("{STATUS}, DROP CONSTRAINT outbox_pkey")).await;
    scene.write([1]).await;
    let locker = scene.outbox.database.connect().await;
    locker.run(LOCK_FIRST).await;
    let _relay = scene.start();
    scene.wait_for(1).await;
    locker
        .run(
            r#"CREATE TEMP TABLE new AS TABLE outbox; UPDATE new SET payload = '{"n": 2}';
                  INSERT INTO outbox OVERRIDING SYSTEM VALUE TABLE new; COMMIT"#,
        )
        .await;
    assert_eq!(scene.history().await, [1, 2]);
}
