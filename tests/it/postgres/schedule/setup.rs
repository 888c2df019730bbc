//! Creating the schedule table.

use super::{Schedule, types};
use crate::support::{Relay, Server};

on_each_postgres!(the_printed_migrations_create_a_usable_schedule_under_any_name);
on_postgres!(init_refuses_a_subscriber_and_row_level_security, a_schedule_belongs_to_one_outbox);

async fn the_printed_migrations_create_a_usable_schedule_under_any_name(server: Server) {
    let mut it = Schedule::without_init(server, "").await;
    it.settings = it
        .settings
        .with("source.postgres.tables.0.table", r#"public."O'%s $pgoutbox$ $limit$""#)
        .with(
            "source.postgres.tables.0.schedule",
            serde_json::json!({"table": "scheduled_outbox"}),
        );
    it.run(&it.command("init", &["--print", "--migration"]).unwrap()).await;
    it.run("DROP SCHEMA pgoutbox CASCADE").await;
    it.run(&it.command("init", &["--print", "--migration", "--schedule-only"]).unwrap()).await;
    it.add("a", "0").await;
    it.init().unwrap();
    assert_eq!(types(&mut Relay::start(&it.settings), 1).await, ["a"]);
}

async fn init_refuses_a_subscriber_and_row_level_security(server: Server) {
    let mut it =
        Schedule::without_init(server, "CREATE PUBLICATION everything FOR ALL TABLES").await;
    assert!(it.init().unwrap_err().contains("publication everything"));
    it.settings = it
        .settings
        .with("source.postgres.tables.0.schedule", serde_json::json!({"allow_published": true}));
    it.run("ALTER TABLE outbox ENABLE ROW LEVEL SECURITY").await;
    assert!(it.init().unwrap_err().contains("row-level security"));
    it.run("ALTER TABLE outbox DISABLE ROW LEVEL SECURITY").await;
    it.init().unwrap();
}

async fn a_schedule_belongs_to_one_outbox(server: Server) {
    let mut it = Schedule::new(server, "", |it| it).await;
    it.add("a", "0").await;
    let tables =
        serde_json::json!([{"table": "public.events", "schedule": {"table": "scheduled_outbox"}}]);
    it.settings = it.settings.with("source.postgres.tables", tables);
    assert!(it.init().unwrap().contains("belongs to the outbox `public.outbox`"));
    assert!(it.command("wait", &[]).unwrap_err().contains("belongs to"));

    it.run("ALTER TABLE outbox RENAME TO retired").await;
    let kept = it.settings.clone();
    it.settings = it.settings.with("source.postgres.tables.0.schedule", true);
    assert!(it.init().unwrap().contains("the outbox of pgoutbox.scheduled_outbox was renamed"));
    it.settings = kept;
    it.init().unwrap();
    assert_eq!(types(&mut Relay::start(&it.settings), 1).await, ["a"]);
}
