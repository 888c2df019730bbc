//! The ways of docs/moving.md, as they are typed there: nothing is missing, and nothing comes twice.

use super::*;
use crate::support::{postgres_client, run_to_end};

/// Before 17 an upgrade keeps no slots.
#[tokio::test(flavor = "multi_thread")]
async fn an_old_server_is_upgraded() {
    let old = PrivatePostgres::start(Server::Oldest, &[]).await;
    let mut scene = Scene::new(Database::create_on(&old.cluster(), "major").await).await;
    scene.sends_three_and_goes().await;
    scene.database.disconnect().await;
    let new = old.upgrade(Server::Newest).await;

    let name = scene.database.name();
    let cluster = new.cluster();
    let url = scene.database.relay_url_at(cluster.port());
    scene.settings = scene.settings.with("source.postgres.url", url);
    Relay::init(&scene.settings, &cluster.url(name));
    let _relay = Relay::streaming(&scene.settings).await;
    insert_on(&cluster.connect(name).await, 4..=6).await;
    scene.reads_each_once(6);
}

/// All tables are copied, those of the relay too.
#[tokio::test(flavor = "multi_thread")]
async fn a_database_moves_by_a_subscription() {
    let old = PrivatePostgres::start(Server::Oldest, &[]).await;
    let new = PrivatePostgres::start(Server::Newest, &[]).await;
    let scene = Scene::new(Database::create_on(&old.cluster(), "from").await).await;
    let target = Database::create_on(&new.cluster(), "to").await;
    let from = scene.database.admin_url();
    let to = target.admin_url();
    let writer = "ALTER TABLE outbox ADD COLUMN xid xid8 NOT NULL DEFAULT pg_current_xact_id()";
    scene.database.sql().run(writer).await;
    let schema = tempfile::NamedTempFile::new().unwrap();
    let only_schema = ["--schema-only", "--no-owner", "--no-privileges", "--no-publications", "-f"];
    run_to_end(postgres_client("pg_dump").args(only_schema).arg(schema.path()).arg(&from));
    run_to_end(postgres_client("psql").args(["-X", "-q", "-d", &to, "-f"]).arg(schema.path()));
    scene.database.sql().run("CREATE PUBLICATION move FOR ALL TABLES").await;
    let subscribe = format!("CREATE SUBSCRIPTION move CONNECTION '{from}' PUBLICATION move");
    target.sql().run(&subscribe).await;

    scene.sends_three_and_goes().await;
    // An old server has used many more.
    scene.database.sql().run("UPDATE outbox SET xid = '1000000'").await;
    let is_even = "SELECT confirmed_flush_lsn >= pg_current_wal_lsn()
                   FROM pg_replication_slots WHERE slot_name = 'move'";
    scene.wait_for(is_even).await;
    let sql = target.sql();
    sql.run("UPDATE outbox SET xid = pg_current_xact_id()").await;
    sql.value("SELECT setval(pg_get_serial_sequence('outbox', 'seq'), max(seq)) FROM outbox").await;
    sql.run("DROP SUBSCRIPTION move").await;
    let settings = Settings::new(&target, &scene.topics);
    Relay::init(&settings, &to);
    // Should the new slot ever be lost, copied rows count as sent.
    let unsent = "SELECT count(*) FROM outbox, pgoutbox.relay
                  WHERE NOT pg_visible_in_snapshot(xid, published_to)";
    assert_eq!(sql.value(unsent).await.as_deref(), Some("0"));
    let _relay = Relay::streaming(&settings).await;
    insert_on(sql, 4..=6).await;
    scene.reads_each_once(6);
    let order = "SELECT string_agg(payload->>'n', ' ' ORDER BY seq) FROM outbox";
    assert_eq!(sql.value(order).await.as_deref(), Some("1 2 3 4 5 6"));
}

impl Scene {
    /// The relay sends what there is, says that it is drained, and leaves nothing behind.
    async fn sends_three_and_goes(&self) {
        let mut relay = Relay::streaming(&self.settings).await;
        self.insert(1..=3).await;
        self.reads(3);
        wait_until("the relay to be drained", async || {
            let status = Relay::command(&self.settings, "status", &[]);
            String::from_utf8_lossy(&status.stdout).contains("; caught up ").then_some(())
        })
        .await;
        assert!(relay.terminate().await.success());
        let url = self.database.admin_url();
        let dropped = Relay::command(&self.settings, "drop", &["--url", &url]);
        assert!(dropped.status.success(), "{dropped:?}");
    }

    fn reads_each_once(&self, last: u32) {
        self.reads(last);
        let mut reader = Reader::new(&self.topics);
        reader.read_until("all events", |all| all.len() >= last as usize);
        assert_eq!(reader.read_to_end().len(), last as usize);
    }
}
