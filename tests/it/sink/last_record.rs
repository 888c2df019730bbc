//! Tests that the last record of each key is its newest event, even after redeliveries. The
//! receiver is a webhook that does not deduplicate. It answers 503 when it is unavailable.
//!
//! Unless a test says otherwise, the events belong to the key `a`. A *history* lists the accepted
//! events of that key, including duplicates. A test that names a sabotage runs both without and
//! with it, and expects one history for each run.
//!
//! The outbox's column `seq` numbers its rows from 1. In `pgoutbox.relay`, the column `resend`
//! holds the stored state, despite its name.
//!
//! The submodules test the same property when a `backfill` overlaps the stream, and during a
//! `resend`. The commands that they run print the key as `order/a`. Without flags,
//! `pgoutbox resend` waits for the current resend.

mod backfill;
mod resend;

use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::json;
use tokio::join;

use super::http::webhook_sink;
use crate::common::mock_registry::MockRegistry;
use crate::common::proxy::Proxy;
use crate::common::webhook_server::{HANG, WebhookServer};
use crate::support::sink_outbox::{SinkOutbox, event_number_in};
use crate::support::{Database, PrivatePostgres, Relay, Server, run_parked_ok, wait_until};

const ADD_XID_COLUMN: &str =
    "ALTER TABLE outbox ADD xid xid8 NOT NULL DEFAULT pg_current_xact_id()";
const ADD_STATUS_COLUMN: &str = "ALTER TABLE outbox ADD processed_at timestamptz";
const LOCK_FIRST_ROW: &str = "BEGIN; SELECT FROM outbox WHERE seq = 1 FOR UPDATE";
/// Events below this number have the key `a`.
const FIRST_OTHER_KEY_EVENT: u32 = 100;
/// The number of the event that marks the end of the history of the key `a`.
const SENTINEL_EVENT: u32 = FIRST_OTHER_KEY_EVENT - 1;

struct Fixture {
    server: WebhookServer,
    /// The database with the outbox table, and the settings of a relay from it to the webhook.
    outbox: SinkOutbox,
    /// The numbers of the events that the webhook has accepted, in order. Dead letters are not
    /// included.
    accepted: Arc<Mutex<Vec<u32>>>,
    _postgres: Option<PrivatePostgres>,
}

impl Fixture {
    /// Creates an outbox, alters it with `ddl` and runs `init`. The source `mode` is `wal`, or
    /// `table` for polling.
    async fn new(mode: &str, ddl: &str) -> Self {
        let database = Database::create(Server::Newest, "sink").await;
        Self::in_database(database, mode, ddl, /* sabotage */ None).await
    }

    /// Creates the fixture for a test that holds a lock for long. On the shared server, its
    /// transaction would delay the slots of other tests.
    async fn on_private_server(mode: &str, ddl: &str, sabotage: Option<&'static str>) -> Self {
        let postgres = PrivatePostgres::start(Server::Newest, &[]).await;
        let database = Database::create_on(&postgres.cluster(), "sink").await;
        let fixture = Self::in_database(database, mode, ddl, sabotage).await;
        Self { _postgres: Some(postgres), ..fixture }
    }

    async fn in_database(
        database: Database,
        mode: &str,
        ddl: &str,
        sabotage: Option<&'static str>,
    ) -> Self {
        let nginx_directives = "";
        let server = WebhookServer::start(nginx_directives).await;
        let route = json!({"path": "/events"});
        let mut outbox = SinkOutbox::create_in(database, webhook_sink(&server), route).await;

        // Undo the outbox's own `init`, which must run again after the table and the mode have
        // changed.
        Relay::run_command_line(
            &outbox.settings,
            &format!("pgoutbox drop --force --url {}", outbox.database.admin_url()),
        );
        outbox.database.sql().run(ddl).await;
        outbox.settings.sabotage = sabotage;

        let mut fixture = Self { server, outbox, accepted: Arc::default(), _postgres: None };
        fixture.set_config("source.postgres.mode", json!(mode));
        fixture.init();
        fixture.respond_by_event_number(|_| 204);
        fixture
    }

    fn set_config(&mut self, path: &str, value: serde_json::Value) {
        self.outbox.settings = self.outbox.settings.clone().with(path, value);
    }

    fn init(&self) {
        Relay::init(&self.outbox.settings, &self.outbox.database.admin_url());
    }

    fn start_relay(&self) -> Relay {
        Relay::start(&self.outbox.settings)
    }

    /// Makes the webhook answer each event with the HTTP status for its number, and accept all dead
    /// letters.
    fn respond_by_event_number(&self, status: fn(u32) -> u16) {
        self.respond_with_dead_letter_status(status, 204);
    }

    fn respond_with_dead_letter_status(&self, status: fn(u32) -> u16, dead_letter_status: u16) {
        let accepted = Arc::clone(&self.accepted);
        self.server.respond_with(move |request| {
            if request.destination.contains("dead") {
                return dead_letter_status;
            }
            let n = event_number_in(&request.body);
            if status(n) == 204 {
                accepted.lock().push(n);
            }
            status(n)
        });
    }

    /// Inserts events of the key `a`, with one statement each.
    async fn insert_events(&self, numbers: impl IntoIterator<Item = u32>) {
        for n in numbers {
            self.outbox.database.insert("order", "a", n).await;
        }
    }

    async fn wait_for_delivery(&self, n: u32) {
        wait_until("a delivery", async || self.accepted.lock().contains(&n).then_some(())).await;
    }

    /// Waits until the query `sql` returns a row.
    async fn wait_for_row(&self, sql: &str) {
        wait_until(sql, async || self.outbox.database.sql().value(sql).await).await;
    }

    /// Removes the table from the publication and adds it again, which makes the relay backfill it.
    async fn drop_and_readd_to_publication(&self) {
        for verb in ["DROP", "ADD"] {
            let database = &self.outbox.database;
            database
                .sql()
                .run(&format!("ALTER PUBLICATION {} {verb} TABLE outbox", database.name()))
                .await;
        }
    }

    /// Writes a sentinel event, and returns the events of the key `a` that the webhook accepted
    /// before it.
    async fn delivery_history(&self) -> Vec<u32> {
        self.insert_events([SENTINEL_EVENT]).await;
        self.wait_for_delivery(SENTINEL_EVENT).await;
        self.accepted
            .lock()
            .iter()
            .copied()
            .take_while(|n| *n != SENTINEL_EVENT)
            .filter(|n| *n < FIRST_OTHER_KEY_EVENT)
            .collect()
    }
}

/// Runs a scenario concurrently with a correct relay and a sabotaged one, and returns the results
/// in that order.
///
/// Both fixtures are created before either run begins. Creating one runs `pgoutbox drop` and `init`
/// synchronously, which would block the other run, because the runs share one task.
async fn run_without_and_with_sabotage<T>(
    sabotage: &'static str,
    mode: &str,
    ddl: &str,
    run: impl AsyncFn(Fixture) -> T,
) -> (T, T) {
    let correct = Fixture::on_private_server(mode, ddl, None).await;
    let broken = Fixture::on_private_server(mode, ddl, Some(sabotage)).await;
    join!(run(correct), run(broken))
}

#[tokio::test(flavor = "multi_thread")]
async fn no_row_is_marked_before_a_locked_one_of_its_key() {
    let run = async |fixture: Fixture| {
        fixture.insert_events(1..=2).await;
        fixture.outbox.database.insert("order", "b", FIRST_OTHER_KEY_EVENT).await;
        let locker = fixture.outbox.database.connect().await;
        locker.run(LOCK_FIRST_ROW).await;

        let mut relay = fixture.start_relay();
        // Row 3 has the key `b`, so the lock does not keep it from being marked.
        fixture
            .wait_for_row("SELECT 1 FROM outbox WHERE seq = 3 AND processed_at IS NOT NULL")
            .await;
        relay.terminate().await;
        locker.run("COMMIT").await;
        let _relay = fixture.start_relay();
        fixture.delivery_history().await
    };

    // A correct relay leaves both rows of the key unmarked, so the restart repeats both. The
    // sabotage `mark_past_lock` marks row 2 while row 1 is locked, so the restart repeats only
    // event 1.
    assert_eq!(
        run_without_and_with_sabotage("mark_past_lock", "table", ADD_STATUS_COLUMN, run).await,
        (vec![1, 2, 1, 2], vec![1, 2, 1])
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_newest_row_of_each_destination_stays_unmarked_behind_a_locked_one() {
    // The column `path` selects a row's destination.
    let mut fixture = Fixture::on_private_server(
        "table",
        &format!("{ADD_STATUS_COLUMN}, ADD path text DEFAULT 'first'"),
        None,
    )
    .await;
    fixture.set_config("routes.0.path", json!("/${path}"));

    // Events 1 to 3 go to one destination, and 998 rows of event 4 to another. The relay normally
    // leaves a key's rows unmarked while an earlier one is locked, but does so for at most
    // 1,000 rows. This key's 1,001 rows exceed that limit, so the relay marks all but the locked
    // row and the newest row of each destination.
    fixture.insert_events(1..=3).await;
    let locker = fixture.outbox.database.connect().await;
    locker.run(r#"INSERT INTO outbox (aggregate_type, aggregate_id, type, payload, path)
                  SELECT 'order', 'a', type, '{"n": 4}', 'second' FROM outbox, generate_series(1, 998) WHERE seq = 1"#).await;
    locker.run(LOCK_FIRST_ROW).await;

    let mut relay = fixture.start_relay();
    // All but three of the 1,001 rows get marked.
    fixture.wait_for_row("SELECT 1 FROM outbox HAVING count(processed_at) >= 998").await;
    relay.terminate().await;
    locker.run("COMMIT").await;
    let _relay = fixture.start_relay();
    // After the 1,001 first deliveries, only the three unmarked rows are repeated.
    assert_eq!(fixture.delivery_history().await[1001..], [1, 3, 4]);
}

/// Streams two events, and prepares polling by a status column.
async fn before_switch_to_polling() -> Fixture {
    let mut fixture =
        Fixture::on_private_server("wal", &format!("{ADD_XID_COLUMN}; {ADD_STATUS_COLUMN}"), None)
            .await;
    let mut relay = Relay::streaming(&fixture.outbox.settings).await;
    fixture.insert_events(1..=2).await;
    fixture.outbox.wait_settled_with_parked([]).await;
    relay.terminate().await;
    fixture.set_config("source.postgres.mode", json!("table"));
    fixture.set_config(
        "source.postgres.tables",
        json!([{"table": "public.outbox", "mark": "processed_at"}]),
    );
    fixture.init();
    fixture
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_event_that_reuses_the_id_of_a_locked_row_is_sent() {
    let fixture = before_switch_to_polling().await;
    let locker = fixture.outbox.database.connect().await;
    locker.run(LOCK_FIRST_ROW).await;
    let mut relay = fixture.start_relay();
    // Wait until the stored state lists the locked row as processed but not yet marked.
    fixture.wait_for_row("SELECT 1 FROM pgoutbox.relay WHERE resend::text LIKE '%unmarked%'").await;
    relay.terminate().await;

    // Event 3 takes the ID and the sequence value of that row.
    let id = locker.value("SELECT id FROM outbox WHERE seq = 1").await.unwrap();
    locker.run("DELETE FROM outbox; ALTER SEQUENCE outbox_seq_seq RESTART; COMMIT").await;
    fixture.insert_events([3]).await;
    locker.run(&format!("UPDATE outbox SET id = '{id}'")).await;
    let _relay = fixture.start_relay();
    assert_eq!(fixture.delivery_history().await, [1, 2, 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_that_is_locked_during_a_switch_to_polling_is_marked_later() {
    let fixture = before_switch_to_polling().await;
    let locker = fixture.outbox.database.connect().await;
    locker.run(LOCK_FIRST_ROW).await;
    let _relay = fixture.start_relay();
    fixture.wait_for_row("SELECT 1 FROM outbox WHERE seq = 2 AND processed_at IS NOT NULL").await;
    assert_eq!(fixture.delivery_history().await, [1, 2]);
    locker.run("COMMIT").await;
    // The third row is the sentinel event that `delivery_history` has written.
    fixture.wait_for_row("SELECT 1 FROM outbox HAVING count(processed_at) = 3").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_locked_table_resumes_its_read_at_the_cursor() {
    let run = async |mut fixture: Fixture| {
        // The events of the other keys fill the small window, so the poller stops in the middle of
        // the table. Its *cursor* records how far it has read. The sabotage forgets the
        // cursor when the table is suspended, and so repeats event 1.
        fixture.set_config("source.postgres.window", json!({"events": 4}));
        fixture.respond_by_event_number(|n| if n < FIRST_OTHER_KEY_EVENT { 204 } else { 503 });
        fixture.insert_events([1]).await;
        fixture.outbox.insert_many(FIRST_OTHER_KEY_EVENT..400).await;
        let mut relay = fixture.start_relay();
        fixture.wait_for_delivery(1).await;

        let locker = fixture.outbox.database.connect().await;
        locker.run("BEGIN; LOCK outbox").await;
        fixture.respond_by_event_number(|_| 204);
        relay.wait_for_log(&["is suspended"]).await;
        locker.run("COMMIT").await;
        fixture.delivery_history().await
    };
    assert_eq!(
        run_without_and_with_sabotage("drop_cursor", "table", ADD_XID_COLUMN, run).await,
        (vec![1], vec![1, 1])
    );
}

/// After a crash, the poller compares its parked events with the rows that it will read again. A
/// table lock makes that comparison fail. If the relay continued regardless, the parked event 2
/// would arrive before the repeat of event 1.
#[tokio::test(flavor = "multi_thread")]
async fn parked_events_wait_until_their_table_can_be_compared() {
    let run = async |fixture: Fixture| {
        // The request for the other key hangs, so the page of rows is never recorded as processed.
        fixture.respond_by_event_number(|n| match n {
            1 => 204,
            2 => 422,
            _ => HANG,
        });
        fixture.insert_events(1..=2).await;
        fixture.outbox.database.insert("order", "b", FIRST_OTHER_KEY_EVENT).await;
        let mut relay =
            Relay::start(&fixture.outbox.settings.clone().with("sinks.out.http.timeout", "5m"));
        fixture.outbox.database.wait_parked([2]).await;
        relay.kill();

        fixture.respond_by_event_number(|n| if n == 2 { 422 } else { 204 });
        let locker = fixture.outbox.database.connect().await;
        locker.run("BEGIN; LOCK outbox").await;
        let mut relay = fixture.start_relay();
        relay.wait_for_log(&["is suspended"]).await;
        locker.run("COMMIT").await;
        fixture.wait_for_delivery(FIRST_OTHER_KEY_EVENT).await;
        fixture.respond_by_event_number(|_| 204);
        fixture.delivery_history().await
    };
    // The sabotage reads the table although the comparison has failed. The repeat of event 1 then
    // queues behind the parked event 2, which is sent a second time when its row is read.
    assert_eq!(
        run_without_and_with_sabotage("ignore_failed_comparison", "table", ADD_XID_COLUMN, run)
            .await,
        (vec![1, 1, 2], vec![1, 2, 1, 2])
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_poller_stops_sending_before_its_lease_expires() {
    let mut fixture = Fixture::new("table", ADD_XID_COLUMN).await;
    let proxy = Proxy::start(fixture.outbox.database.cluster().port()).await;
    fixture.set_config(
        "source.postgres.url",
        json!(fixture.outbox.database.relay_url_at(proxy.port())),
    );
    fixture.set_config("max_rate", json!(2));
    fixture.insert_events(1..=40).await;
    let mut relay = fixture.start_relay();
    fixture.wait_for_delivery(1).await;

    // A polling relay owns the outbox through a *lease*, which it must renew before the time in
    // `held_until`. Cut it off from PostgreSQL. Once the lease has expired, at most one request
    // in flight may still arrive.
    proxy.freeze();
    fixture
        .wait_for_row(
            "SELECT 1 FROM pgoutbox.relay WHERE held_by IS NOT NULL AND held_until < now()",
        )
        .await;
    let sent = fixture.server.requests();
    // Wait 3 s, in which a relay that kept sending would make about six more requests.
    fixture.wait_for_row("SELECT 1 FROM pgoutbox.relay WHERE held_by IS NOT NULL AND held_until < now() - interval '3 s'").await;
    assert!(fixture.server.requests() <= sent + 1, "{}", relay.log());
    relay.wait_status("the end of streaming", |it| it["state"] != "streaming").await;

    proxy.resume();
    assert_eq!(fixture.delivery_history().await.last(), Some(&40));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_behind_a_hanging_proxy_stops_sending_before_it_loses_the_slot() {
    let mut fixture = Fixture::new("wal", ADD_XID_COLUMN).await;
    let proxy = Proxy::start(fixture.outbox.database.cluster().port()).await;
    fixture.set_config(
        "source.postgres.url",
        json!(fixture.outbox.database.relay_url_at(proxy.port())),
    );
    fixture.set_config("source.postgres.wal_sender_timeout", json!("8s"));
    fixture.set_config("source.postgres.window", json!({"events": 4}));
    fixture.set_config("max_rate", json!(2));
    fixture.insert_events(1..=90).await;
    let relay = fixture.start_relay();
    fixture.wait_for_delivery(1).await;

    // Cut the relay off from PostgreSQL. Once the slot is free, at most one request in flight may
    // still arrive.
    proxy.freeze();
    fixture
        .wait_for_row(
            "SELECT 1 FROM pg_replication_slots WHERE database = current_database() AND NOT active",
        )
        .await;
    let sent = fixture.server.requests();
    // Wait 2 s, in which a relay that kept sending would make about four more requests.
    fixture.outbox.database.sql().run("SELECT pg_sleep(2)").await;
    assert!(fixture.server.requests() <= sent + 1, "{}", relay.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_is_parked_alone_and_stays_a_dead_letter_after_a_restart() {
    let mut fixture = Fixture::new("wal", ADD_XID_COLUMN).await;
    fixture.set_config("routes.0.dead_letter", json!({"path": "/dead"}));
    fixture.respond_with_dead_letter_status(|n| if n == 1 { 422 } else { 204 }, 503);
    let mut relay = Relay::streaming(&fixture.outbox.settings).await;
    fixture.insert_events(1..=2).await;
    fixture.outbox.wait_settled_with_parked([1]).await;
    assert!(run_parked_ok(&fixture.outbox.settings, &["list"]).contains("/dead"));
    relay.terminate().await;

    // The webhook would now accept event 1 at `/events`, but event 2 has already arrived there, so
    // event 1 must still go to `/dead`.
    fixture.respond_by_event_number(|_| 204);
    let _relay = fixture.start_relay();
    fixture.outbox.wait_settled_with_parked([]).await;
    assert_eq!(fixture.delivery_history().await, [2]);
    // The dead letter is the second accepted request.
    assert!(fixture.server.read(1)[0].headers["pgoutbox-reason"].contains("422"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_stays_pending_while_an_encryption_rule_holds_its_subject() {
    let registry = MockRegistry::start().await;
    let schema = json!({"type": "record", "name": "R", "fields": [{"name": "n", "type": "int"}]});
    registry.register("order", "AVRO", &schema);
    let mut fixture = Fixture::new("wal", ADD_XID_COLUMN).await;
    let avro = json!({"registry": registry.url, "value": {"subject": "order"}});
    fixture.set_config("routes.0.dead_letter", json!({"path": "/dead"}));
    fixture.respond_with_dead_letter_status(|n| if n == 1 { 422 } else { 204 }, 503);
    let mut relay = Relay::streaming(&fixture.outbox.settings).await;
    fixture.insert_events(1..=2).await;
    fixture.outbox.wait_settled_with_parked([1]).await;
    relay.terminate().await;

    // The subject gets a version with an encryption rule. The relay cannot encrypt, so it holds
    // back the subject's events, including the parked dead letter.
    registry.register_encrypted("order", &schema);
    fixture.set_config("routes.0.avro", avro);
    let relay = Relay::streaming(&fixture.outbox.settings).await;
    wait_until("the held dead letter", async || {
        let held = relay.counter("pgoutbox_events_failed_total", &["encryption_rule"]).await;
        (held >= 1.0).then_some(())
    })
    .await;

    // Register a version without the rule. Event 3 makes the relay refresh its schemas, which
    // releases the dead letter.
    fixture.server.respond_with(|_| 204);
    registry.register("order", "AVRO", &schema);
    fixture.outbox.database.insert("order", "b", 3).await;
    fixture.outbox.wait_settled_with_parked([]).await;
    let requests = fixture.server.read(0);
    let letter = requests.iter().find(|it| it.destination.contains("dead")).unwrap();
    assert!(letter.headers["pgoutbox-reason"].contains("422"));
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_that_fill_the_window_do_not_stall_polling() {
    let mut fixture = Fixture::new("table", ADD_XID_COLUMN).await;
    fixture.set_config("routes.0.dead_letter", json!({"path": "/dead"}));
    fixture.set_config("source.postgres.window", json!({"events": 50}));
    fixture.respond_with_dead_letter_status(
        |n| if n < FIRST_OTHER_KEY_EVENT { 204 } else { 422 },
        503,
    );
    let mut relay = Relay::streaming(&fixture.outbox.settings).await;

    // The webhook rejects 121 events, and is unavailable for their dead letters. The lock keeps the
    // relay from parking those, so they fill the window of 50 until the relay logs an outage.
    // The last of them has the key `a`. Event 1, which follows it, must still arrive afterwards.
    let locker = fixture.outbox.database.connect().await;
    locker.run("BEGIN; LOCK pgoutbox.parked IN SHARE MODE").await;
    fixture.outbox.insert_many(FIRST_OTHER_KEY_EVENT..FIRST_OTHER_KEY_EVENT + 120).await;
    fixture.outbox.database.insert("order", "a", FIRST_OTHER_KEY_EVENT + 120).await;
    fixture.insert_events([1]).await;
    relay.wait_for_log(&["no destination is accepting events", "the window"]).await;
    locker.run("COMMIT").await;
    assert_eq!(fixture.delivery_history().await, [1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn recover_warns_before_it_repeats_events_to_a_webhook() {
    let fixture = Fixture::new("wal", ADD_XID_COLUMN).await;
    // The warning is recognized by its mention of the header `webhook-id`, by which a receiver may
    // deduplicate events.
    let warns = |command| {
        Relay::run_command_line(&fixture.outbox.settings, command).contains("`webhook-id`")
    };
    assert!(warns("pgoutbox recover --all --dry-run"));
    assert!(!warns("pgoutbox recover --dry-run"));

    // Rewriting the state rows in a new transaction imitates a restore from a dump. The stored
    // progress is then no longer trusted, so `recover` repeats events even without `--all`.
    let restore = "CREATE TEMP TABLE dump AS TABLE pgoutbox.relay; TRUNCATE pgoutbox.relay; INSERT INTO pgoutbox.relay TABLE dump";
    fixture.outbox.database.sql().run(restore).await;
    assert!(warns("pgoutbox recover --dry-run"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deferred_mark_is_not_applied_to_a_new_event_with_the_same_id() {
    let fixture = Fixture::on_private_server("table", ADD_STATUS_COLUMN, None).await;
    fixture.insert_events(1..=2).await;
    let locker = fixture.outbox.database.connect().await;
    locker.run(LOCK_FIRST_ROW).await;
    let mut relay = fixture.start_relay();
    relay.wait_for_log(&["delivered rows are locked"]).await;

    // Replace the two rows with events 3 and 4, which have the same IDs.
    locker
        .run(
            "CREATE TEMP TABLE new AS TABLE outbox;
             UPDATE new SET payload = jsonb_build_object('n', seq + 2);
             TRUNCATE outbox;
             INSERT INTO outbox OVERRIDING SYSTEM VALUE TABLE new;
             COMMIT",
        )
        .await;
    fixture.wait_for_row("SELECT 1 FROM outbox HAVING count(processed_at) = 2").await;
    assert_eq!(fixture.delivery_history().await, [1, 2, 3, 4]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_does_not_repeat_an_unmarked_row_of_a_table_without_a_unique_key() {
    // A primary key is not unique across inheritance children.
    let fixture = Fixture::new(
        "table",
        &format!("{ADD_STATUS_COLUMN}; CREATE TABLE child () INHERITS (outbox)"),
    )
    .await;
    fixture.insert_events(1..=2).await;
    // The update locks row 1, so the relay cannot mark it yet. The commit then replaces the row
    // with a new version, which must not count as a new event.
    let updater = fixture.outbox.database.connect().await;
    updater.run("BEGIN; UPDATE outbox SET type = type WHERE seq = 1").await;
    let _relay = fixture.start_relay();
    fixture.wait_for_delivery(2).await;
    updater.run("COMMIT").await;
    fixture.wait_for_row("SELECT 1 FROM outbox HAVING count(processed_at) = 2").await;
    assert_eq!(fixture.delivery_history().await, [1, 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_duplicate_row_with_another_payload_is_not_marked_with_its_original() {
    let fixture =
        Fixture::new("table", &format!("{ADD_STATUS_COLUMN}, DROP CONSTRAINT outbox_pkey")).await;
    fixture.insert_events([1]).await;
    let locker = fixture.outbox.database.connect().await;
    locker.run(LOCK_FIRST_ROW).await;
    let _relay = fixture.start_relay();
    fixture.wait_for_delivery(1).await;

    // Add a copy of the delivered, unmarked row that differs only in its payload, and release the
    // lock. The copy is event 2.
    locker
        .run(
            r#"CREATE TEMP TABLE new AS TABLE outbox; UPDATE new SET payload = '{"n": 2}';
                  INSERT INTO outbox OVERRIDING SYSTEM VALUE TABLE new; COMMIT"#,
        )
        .await;
    assert_eq!(fixture.delivery_history().await, [1, 2]);
}
