//! A slot or a server that is not what it was: the relay knows what it has published, and skips nothing.

mod moving;
mod tables;
mod unsendable;

use crate::support::{
    Database, PrivatePostgres, Proxy, Reader, Refusal, Relay, Server, Settings, Sql, Topics,
    first_texts, kafka_brokers, typed, wait_until,
};

quick!(a_slot_recreated_between_runs_is_backfilled);
on_postgres!(
    a_slot_recreated_under_a_running_relay_is_backfilled,
    a_server_that_was_put_back_is_read_from_where_it_stands,
    a_slot_is_confirmed_though_the_state_cannot_be_written,
    a_server_without_free_connections_does_not_stall_the_stream,
    a_server_at_rest_gets_no_write,
    a_table_of_an_earlier_release_is_brought_up_to_date
);

/// As a failover tool, Terraform or a person does it between two runs of the relay.
async fn a_slot_recreated_between_runs_is_backfilled(server: Server) {
    let scene = Scene::new(Database::create(server, "anew").await).await;
    let mut relay = Relay::streaming(&scene.settings).await;
    scene.insert(1..=3).await;
    scene.reads(3);
    assert!(relay.terminate().await.success());
    // No more than one event is missing.
    scene.insert(4..=4).await;
    scene.make_slot_anew().await;
    scene.insert(5..=5).await;

    let check = Relay::command(&scene.settings, "check", &[]);
    assert!(String::from_utf8_lossy(&check.stdout).contains("slot was recreated"), "{check:?}");
    let _relay = Relay::streaming(&scene.settings).await;
    scene.reads(5);
}

/// The relay is away for a moment only, and the slot's new position is close to the old one.
async fn a_slot_recreated_under_a_running_relay_is_backfilled(server: Server) {
    let scene = Scene::new(Database::create(server, "moment").await).await;
    let mut relay = Relay::streaming(&scene.settings).await;
    scene.insert(1..=3).await;
    scene.reads(3);
    relay.signal("STOP");
    scene.end_connections("pgoutbox:%").await;
    wait_until("the slot to be free", async || {
        scene.database.walsender().await.is_none().then_some(())
    })
    .await;
    scene.insert(4..=8).await;
    scene.make_slot_anew().await;
    scene.insert(9..=9).await;
    relay.signal("CONT");

    relay.wait_for_log(&["ERROR", "slot was recreated"]).await;
    // The gap is stored, so it survives a crash.
    relay.kill();
    let _relay = Relay::streaming(&scene.settings).await;
    scene.reads(9);
}

/// Its storage is put back to a snapshot, and has more WAL than the relay has seen when that comes back.
async fn a_server_that_was_put_back_is_read_from_where_it_stands(server: Server) {
    let mut postgres = PrivatePostgres::start(server, &[]).await;
    let proxy = Proxy::start(postgres.cluster().port()).await;
    let mut scene = Scene::new(Database::create_on(&postgres.cluster(), "back").await).await;
    let url = scene.database.relay_url_at(proxy.port());
    scene.settings = scene.settings.with("source.postgres.url", url);
    let mut relay = Relay::streaming(&scene.settings).await;
    scene.insert(1..=3).await;
    scene.reads(3);
    proxy.cut();
    assert!(postgres.stop("fast").done);
    postgres.take_snapshot();
    postgres.start_again().await;
    proxy.resume();
    scene.database.reconnect().await;

    scene.insert(101..=103).await;
    let mut reader = Reader::new(&scene.topics);
    reader.read_until("what will not have happened", |all| first_texts(all).len() == 6);
    scene.wait_published().await;
    proxy.cut();
    postgres.kill();
    postgres.put_back();
    postgres.start_again().await;
    scene.database.reconnect().await;
    scene.insert(4..=8).await;
    let sql = scene.database.sql();
    sql.run("CREATE TABLE filler AS SELECT repeat('x', 1000) FROM generate_series(1, 5000)").await;
    proxy.resume();

    relay.wait_for_log(&["the relay state changed since this relay last wrote it"]).await;
    scene.insert(9..=9).await;
    reader.read_until("all that has happened", |all| first_texts(all).len() == 12);
    let expected = (1..=3).chain(101..=103).chain(4..=9).map(payload).collect::<Vec<_>>();
    assert_eq!(first_texts(reader.records()), expected);
}

/// PostgreSQL has failover slots from 17 on.
#[tokio::test(flavor = "multi_thread")]
async fn a_promoted_standby_that_has_the_slot_goes_on() {
    let mut primary = PrivatePostgres::start(Server::Newest, &[]).await;
    let standby = primary.start_successor().await;
    let mut scene = Scene::new(Database::create_on(&primary.cluster(), "synced").await).await;
    let mut relay = Relay::streaming(&scene.settings).await;
    scene.insert(1..=5).await;
    scene.reads(5);
    let there = standby.cluster().connect("postgres").await;
    let ready = format!(
        "SELECT synced AND NOT temporary AND invalidation_reason IS NULL
         FROM pg_replication_slots WHERE slot_name = '{}'",
        scene.database.name()
    );
    wait_until("the standby to have the slot", async || {
        (there.value(&ready).await.as_deref() == Some("t")).then_some(())
    })
    .await;
    assert!(relay.terminate().await.success());
    scene.insert(6..=8).await;
    let end = scene.database.wal_end().await;
    wait_until("the standby to catch up", async || {
        (there.lsn("SELECT pg_last_wal_replay_lsn()").await >= end).then_some(())
    })
    .await;
    primary.kill();
    standby.promote().await;

    let url = scene.database.relay_url_at(standby.cluster().port());
    scene.settings = scene.settings.with("source.postgres.url", url);
    let check = Relay::command(&scene.settings, "check", &[]);
    assert_eq!(check.status.code(), Some(0), "{}", String::from_utf8_lossy(&check.stdout));
    let _relay = Relay::streaming(&scene.settings).await;
    scene.reads(8);
}

/// The relay and the primary die together, and the failover tool makes the slot at once.
#[tokio::test(flavor = "multi_thread")]
async fn rows_that_a_slot_made_at_a_failover_lacks_are_backfilled() {
    let mut primary = PrivatePostgres::start(Server::Newest, &[]).await;
    let standby = primary.start_standby(&[]).await;
    let mut scene = Scene::new(Database::create_on(&primary.cluster(), "failover").await).await;
    let mut relay = Relay::streaming(&scene.settings).await;
    scene.insert(1..=3).await;
    scene.reads(3);
    scene.wait_published().await;
    relay.kill();
    scene.insert(4..=6).await;
    let end = scene.database.wal_end().await;
    let there = standby.cluster().connect("postgres").await;
    wait_until("the standby to catch up", async || {
        (there.lsn("SELECT pg_last_wal_replay_lsn()").await >= end).then_some(())
    })
    .await;
    primary.kill();
    standby.promote().await;

    let there = standby.cluster().connect(scene.database.name()).await;
    there.value("SELECT pg_create_logical_replication_slot(current_database(), 'pgoutput')").await;
    let url = scene.database.relay_url_at(standby.cluster().port());
    scene.settings = scene.settings.with("source.postgres.url", url);
    let mut relay = Relay::streaming(&scene.settings).await;
    relay.wait_for_log(&["ERROR", "slot was recreated"]).await;
    scene.reads(6);
}

/// `pg_upgrade` carries slots over from 17 on, and makes another system of the server.
#[tokio::test(flavor = "multi_thread")]
async fn a_server_after_pg_upgrade_goes_on() {
    let old = PrivatePostgres::start(Server::Newest, &[]).await;
    let mut scene = Scene::new(Database::create_on(&old.cluster(), "upgrade").await).await;
    let mut relay = Relay::streaming(&scene.settings).await;
    scene.insert(1..=3).await;
    scene.reads(3);
    assert!(relay.terminate().await.success());
    scene.database.disconnect().await;
    let new = old.upgrade(Server::Newest).await;

    let url = scene.database.relay_url_at(new.cluster().port());
    scene.settings = scene.settings.with("source.postgres.url", url);
    let sql = new.cluster().connect(scene.database.name()).await;
    insert_on(&sql, 4..=6).await;
    let mut relay = Relay::streaming(&scene.settings).await;
    relay.wait_for_log(&["the server was upgraded"]).await;
    scene.reads(6);
    assert!(!relay.log().contains("recover"));
    assert!(relay.terminate().await.success());
    // From now on it is known as any other.
    let relay = Relay::streaming(&scene.settings).await;
    assert!(!relay.log().contains("upgraded"));
}

/// Only what is confirmed frees WAL: a table that is read-only, say, or a server with no connection to spare must
/// not fill the disk. A relay that comes back then still knows its own slot.
async fn a_slot_is_confirmed_though_the_state_cannot_be_written(server: Server) {
    // An ANALYZE would repeat the Relation message, after which a row needs the guard.
    let postgres = PrivatePostgres::start(server, &[("autovacuum", "off")]).await;
    let scene = Scene::new(Database::create_on(&postgres.cluster(), "limit").await).await;
    let mut relay = Relay::streaming(&scene.settings).await;
    let sql = scene.database.sql();
    let name = scene.database.name();
    let faults = [
        ("REVOKE UPDATE ON pgoutbox.relay FROM {}", "GRANT UPDATE ON pgoutbox.relay TO {}"),
        ("ALTER ROLE {} CONNECTION LIMIT 0", "ALTER ROLE {} CONNECTION LIMIT -1"),
    ];
    for (n, (begin, end)) in [1, 3].into_iter().zip(faults) {
        scene.insert(n..=n).await;
        scene.wait_published().await;
        sql.run(&begin.replace("{}", name)).await;
        scene.end_connections("pgoutbox:% guard").await;
        let position = scene.database.wal_end().await.plus(1);
        scene.insert(n + 1..=n + 1).await;
        scene.reads(n + 1);
        // The event's commit; what others write after it is not ours to confirm without a guard.
        scene.database.wait_confirmed(position).await;
        relay.wait_for_log(&["cannot write `pgoutbox.relay`"]).await;

        scene.end_connections("pgoutbox:%").await;
        sql.run(&end.replace("{}", name)).await;
    }
    scene.wait_published().await;
    assert!(!relay.log().contains("slot was recreated"));
}

/// The first row of a table waits for a catalog check, which needs the guard's connection.
async fn a_server_without_free_connections_does_not_stall_the_stream(server: Server) {
    let scene = Scene::new(Database::create(server, "full").await).await;
    // Connections are renewed after this time. A pause of half of it ends the session, and no new one could begin.
    let settings = scene.settings.clone().with("source.postgres.wal_sender_timeout", "12s");
    let _relay = Relay::streaming(&settings).await;
    scene
        .database
        .sql()
        .run(&format!("ALTER ROLE {} CONNECTION LIMIT 0", scene.database.name()))
        .await;
    let is_overdue = "SELECT backend_start < now() - interval '14 s' FROM pg_stat_activity
                      WHERE datname = current_database() AND application_name LIKE '% guard'";
    scene.wait_for(is_overdue).await;
    scene.insert(1..=1).await;
    scene.reads(1);
}

async fn a_server_at_rest_gets_no_write(server: Server) {
    let postgres = PrivatePostgres::start(server, &[("autovacuum", "off")]).await;
    let scene = Scene::new(Database::create_on(&postgres.cluster(), "rest").await).await;
    let _relay = Relay::streaming(&scene.settings).await;
    scene.insert(1..=3).await;
    scene.reads(3);
    // What was published is noted once or twice, and then nothing more.
    scene.wait_for("SELECT updated_at < now() - interval '3 s' FROM pgoutbox.relay WHERE slot = current_database()").await;
}

/// `check` names what is missing, `run` does not start, and `init` adds it.
async fn a_table_of_an_earlier_release_is_brought_up_to_date(server: Server) {
    let scene = Scene::new(Database::create(server, "older").await).await;
    let sql = scene.database.sql();
    sql.run("ALTER TABLE pgoutbox.relay DROP COLUMN slot_limit, DROP COLUMN published_of").await;
    let refusal = Refusal::of(&scene.settings, &[]).await;
    let refusal = refusal.says(1, &["`pgoutbox.relay`", "lacks `published_of`, `slot_limit`"]);
    assert!(refusal.fix.contains("`pgoutbox init -c "), "{refusal:?}");
    Relay::init(&scene.settings, &scene.database.admin_url());
    let _relay = Relay::streaming(&scene.settings).await;
}

/// On another server than the scene began on.
async fn insert_on(sql: &Sql, numbers: std::ops::RangeInclusive<u32>) {
    for n in numbers {
        let row = format!("('order', 'a', 'happened', '{}')", payload(n));
        let columns = "aggregate_type, aggregate_id, type, payload";
        sql.run(&format!("INSERT INTO outbox ({columns}) VALUES {row}")).await;
    }
}

fn payload(n: u32) -> String {
    format!("{{\"n\": {n}}}")
}

struct Scene {
    settings: Settings,
    topics: Topics,
    database: Database,
}

impl Scene {
    async fn new(database: Database) -> Self {
        database.create_outbox().await;
        database.sql().run("ALTER TABLE outbox ADD COLUMN seq bigserial").await;
        Self::with_table(database).await
    }

    /// Around the outbox table that the database has.
    async fn with_table(database: Database) -> Self {
        let topics = Topics::new(&kafka_brokers(), "history");
        topics.create("order", 1, 1, &[]).await;
        let settings = Settings::new(&database, &topics).with("monitor.interval", "100ms");
        Relay::init(&settings, &database.admin_url());
        Self { settings, topics, database }
    }

    async fn insert(&self, numbers: std::ops::RangeInclusive<u32>) {
        for n in numbers {
            self.database.insert("order", "a", n).await;
        }
    }

    /// Waits until the topic has the events from 1 to `last`, in this order; copies may be among them.
    fn reads(&self, last: u32) {
        let expected: Vec<_> = (1..=last).map(payload).collect();
        let mut reader = Reader::new(&self.topics);
        reader.read_until("all events", |all| first_texts(all).len() >= expected.len());
        assert_eq!(first_texts(reader.read_to_end()), expected);
    }

    async fn make_slot_anew(&self) {
        let sql = self.database.sql();
        sql.value("SELECT pg_drop_replication_slot(current_database())").await;
        let create = "SELECT pg_create_logical_replication_slot(current_database(), 'pgoutput')";
        sql.value(create).await;
    }

    async fn end_connections(&self, names: &str) {
        let end = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = current_database()";
        self.database.sql().run(&format!("{end} AND application_name LIKE '{names}'")).await;
    }

    async fn follow(&self, hint: &str) {
        for step in typed(hint) {
            match step.starts_with("pgoutbox ") {
                true => drop(Relay::follow(&self.settings, &step)),
                false => self.database.sql().run(&step).await,
            }
        }
    }

    async fn wait_published(&self) {
        let all = "SELECT bool_and(pg_visible_in_snapshot(outbox.xmin::text::xid8, published_to)) FROM outbox, pgoutbox.relay";
        self.wait_for(all).await;
    }

    /// Waits until a query gives true.
    async fn wait_for(&self, query: &str) {
        wait_until(query, async || {
            (self.database.sql().value(query).await.as_deref() == Some("t")).then_some(())
        })
        .await;
    }
}
