//! Tables and partitions that are not what they were.

use serde_json::json;

use super::Scene;
use crate::support::{Database, Relay, Server, typed};

on_postgres!(
    a_partition_that_comes_under_its_own_name_is_sent,
    a_partition_that_was_detached_before_it_was_read_halts,
    a_table_that_was_renamed_is_waited_for,
    commits_wait_while_the_publication_leaves_a_table_out,
    rows_written_while_a_table_was_made_anew_are_backfilled,
);

/// Somebody takes `publish_via_partition_root` away while the relay runs, and a new partition is written to.
async fn a_partition_that_comes_under_its_own_name_is_sent(server: Server) {
    let scene = Scene::partitioned(Database::create(server, "part").await).await;
    let mut relay = Relay::streaming(&scene.settings).await;
    scene.insert(1..=3).await;
    scene.reads(3);
    scene.publish_via_root(false).await;
    scene.add_partition().await;
    scene.insert(4..=6).await;
    relay.wait_state("halted").await;
    scene.publish_via_root(true).await;
    scene.insert(7..=7).await;
    scene.reads(7);
}

/// Its rows are in the WAL under a name that nobody knows any more.
async fn a_partition_that_was_detached_before_it_was_read_halts(server: Server) {
    let mut scene = Scene::partitioned(Database::create(server, "detached").await).await;
    scene.publish_via_root(false).await;
    scene.add_partition().await;
    scene.insert(1..=3).await;
    let sql = scene.database.sql();
    sql.run("ALTER TABLE outbox DETACH PARTITION later").await;
    sql.run("CREATE TABLE last PARTITION OF outbox DEFAULT").await;
    scene.publish_via_root(true).await;
    let mut relay = Relay::start(&scene.settings);
    relay.wait_state("halted").await;
    let status = relay.status().await.unwrap();
    assert!(status["reason"].as_str().unwrap().contains("`public.later`"), "{status}");
    let end = scene.database.wal_end().await;
    assert!(scene.database.confirmed().await.unwrap() < end);
    relay.kill();

    // As the fix says, to have them sent.
    let fix = typed(status["fix"].as_str().unwrap());
    scene.follow(&format!("`{}`", fix.last().unwrap())).await;
    let tables = json!([{"table": "public.outbox"}, {"table": "public.later"}]);
    scene.settings = scene.settings.with("source.postgres.tables", tables);
    Relay::init(&scene.settings, &scene.database.admin_url());
    let _relay = Relay::streaming(&scene.settings).await;
    scene.reads(3);
    scene.insert(4..=4).await;
    scene.reads(4);
}

/// The application writes to it under its new name before the relay's configuration has that.
async fn a_table_that_was_renamed_is_waited_for(server: Server) {
    let mut scene = Scene::new(Database::create(server, "renamed").await).await;
    let mut relay = Relay::streaming(&scene.settings).await;
    scene.insert(1..=1).await;
    scene.reads(1);
    let sql = scene.database.sql();
    sql.run("ALTER TABLE outbox RENAME TO events").await;
    let write = "INSERT INTO events (aggregate_type, aggregate_id, type, payload)
                 SELECT 'order', 'a', 'happened', json_build_object('n', n)::jsonb";
    sql.run(&format!("{write} FROM generate_series(2, 4) AS n")).await;
    relay.wait_state("halted").await;
    relay.wait_for_log(&["halted", "`public.events`", "was renamed"]).await;
    // Nor is another table made in its place.
    let admin = ["--create-table", "--url", &scene.database.admin_url()];
    let init = Relay::command(&scene.settings, "init", &admin);
    let words = "it was renamed to `public.events`";
    assert!(String::from_utf8_lossy(&init.stderr).contains(words), "{init:?}");
    assert!(relay.terminate().await.success());

    let tables = json!([{"table": "public.events"}]);
    scene.settings = scene.settings.with("source.postgres.tables", tables);
    let _relay = Relay::streaming(&scene.settings).await;
    scene.reads(4);
}

/// Of two outbox tables one is taken out of the publication; the other's events are sent all the same.
async fn commits_wait_while_the_publication_leaves_a_table_out(server: Server) {
    let mut scene = Scene::new(Database::create(server, "two").await).await;
    let sql = scene.database.sql();
    sql.run("CREATE TABLE other (LIKE outbox INCLUDING ALL)").await;
    let tables = json!([{"table": "public.outbox"}, {"table": "public.other"}]);
    // The relay reports after a quarter of this timeout, and reconnects after a pause of half of it.
    scene.settings = scene
        .settings
        .with("source.postgres.tables", tables)
        .with("source.postgres.wal_sender_timeout", "16s");
    Relay::init(&scene.settings, &scene.database.admin_url());
    let mut relay = Relay::streaming(&scene.settings).await;
    let name = scene.database.name();
    sql.run(&format!("ALTER PUBLICATION {name} DROP TABLE other")).await;
    relay.wait_state("halted").await;
    let before = scene.database.wal_end().await;
    scene.insert(1..=1).await;
    scene.reads(1);
    let is_held = async |_| assert!(scene.database.confirmed().await.unwrap() <= before);
    scene.database.over_replies(3, is_held).await;
    sql.run("INSERT INTO other (aggregate_type, aggregate_id, type) VALUES ('order', 'b', 'x')")
        .await;
    sql.run(&format!("ALTER PUBLICATION {name} ADD TABLE other")).await;
    scene.database.wait_confirmed(scene.database.wal_end().await).await;
    // Though nothing has ever been sent from that table.
    relay.wait_for_log(&["backfill started", "public.other"]).await;
    scene.database.wait_confirmed(scene.database.wal_end().await).await;
    relay.wait_state("streaming").await;

    // Nor does a relay that stops meanwhile say that all is confirmed.
    sql.run(&format!("ALTER PUBLICATION {name} DROP TABLE other")).await;
    relay.wait_state("halted").await;
    assert!(relay.terminate().await.success());
    assert!(relay.whole_log().contains("stopped with a gap in the publication"));
}

/// A migration renames the table and makes it anew; it comes into the publication a moment later.
async fn rows_written_while_a_table_was_made_anew_are_backfilled(server: Server) {
    let scene = Scene::new(Database::create(server, "renamed").await).await;
    let mut relay = Relay::streaming(&scene.settings).await;
    scene.insert(1..=1).await;
    scene.reads(1);
    let sql = scene.database.sql();
    sql.run(
        "BEGIN; ALTER TABLE outbox RENAME TO outbox_old;
         CREATE TABLE outbox (LIKE outbox_old INCLUDING ALL); COMMIT",
    )
    .await;
    scene.insert(2..=4).await;
    let name = scene.database.name();
    sql.run(&format!(
        "ALTER PUBLICATION {name} ADD TABLE outbox; GRANT SELECT ON outbox TO {name}"
    ))
    .await;
    relay.wait_for_log(&["backfill started", "public.outbox"]).await;
    scene.insert(5..=5).await;
    scene.reads(5);
}

impl Scene {
    /// The same with a partition for numbers up to 3.
    async fn partitioned(database: Database) -> Self {
        let create = "
            CREATE TABLE outbox (id uuid DEFAULT gen_random_uuid(), aggregate_type text, aggregate_id text,
              type text, payload jsonb, seq bigserial) PARTITION BY RANGE (seq);
            CREATE TABLE first PARTITION OF outbox FOR VALUES FROM (0) TO (4)";
        database.sql().run(create).await;
        Self::with_table(database).await
    }

    async fn add_partition(&self) {
        let sql = "CREATE TABLE later PARTITION OF outbox FOR VALUES FROM (4) TO (100);
                   SELECT setval('outbox_seq_seq', greatest(last_value, 3)) FROM outbox_seq_seq";
        self.database.sql().run(sql).await;
    }

    async fn publish_via_root(&self, does: bool) {
        let name = self.database.name();
        let set = format!("ALTER PUBLICATION {name} SET (publish_via_partition_root = {does})");
        self.database.sql().run(&set).await;
    }
}
