//! Tests `verify` and `resend` while one of two outbox tables, `outbox_held`, is under a column
//! hold because its event type column was dropped. A command that includes that table must fail,
//! and name the option that excludes it.

use serde_json::json;
use tokio::task::block_in_place;

use super::{verify, verify_as_text};
use crate::support::{Database, Reader, Relay, Server, Settings, Topics, kafka_brokers};

on_postgres!(a_held_table_fails_only_the_commands_that_include_it);

async fn a_held_table_fails_only_the_commands_that_include_it(server: Server) {
    let database = Database::create(server, "held").await;
    database.create_outbox().await;
    database.sql().run("CREATE TABLE outbox_held (LIKE outbox INCLUDING ALL)").await;
    let publish = format!("ALTER PUBLICATION {} ADD TABLE outbox_held", database.name());
    database.sql().run(&publish).await;
    let topics = Topics::new(&kafka_brokers(), "held");
    for table in ["public.outbox", "public.outbox_held"] {
        topics.create(table, 1, 1, &[]).await;
    }
    let settings = Settings::new(&database, &topics)
        .with(
            "source.postgres.tables",
            json!([{"table": "public.outbox*", "columns": {"event_type": "type"}}]),
        )
        .with("routes.0.topic", topics.name("${@table}"));
    Relay::init(&settings, &database.admin_url());
    database.sql().run("ALTER TABLE outbox_held DROP type").await;

    let _relay = Relay::streaming(&settings).await;
    database.insert("order", "k", 1).await;
    let mut reader = Reader::new(&topics);
    reader.read_count(1);

    let held_topic = topics.name("public.outbox_held");
    for arguments in [vec![], vec!["--topic", held_topic.as_str()]] {
        let error = verify_as_text(&settings, &arguments);
        assert!(error.contains("former_columns") && error.contains("--topic"), "{error}");
    }
    let (has_passed, report) = verify(&settings, &["--topic", &topics.name("public.outbox")]);
    assert!(has_passed, "{report:#}");

    for arguments in [vec!["--all"], vec!["--all", "--table", "outbox_held"]] {
        let output = block_in_place(|| Relay::command(&settings, "resend", &arguments));
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(error.contains("former_columns") && error.contains("--table"), "{error}");
    }
    block_in_place(|| {
        Relay::run_command_line(&settings, "pgoutbox resend --all --only --table outbox")
    });
    // The second record is the resent event of the table that is not held.
    reader.read_count(2);
}
