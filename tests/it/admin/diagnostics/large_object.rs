//! Tests that `init` and `check` warn about a payload column of type `oid`, which only refers to a
//! large object, and that the printed statement converts the column to the object's content.

use crate::support::{Database, Relay, Server, Settings, code_spans};

on_postgres!(an_oid_payload_is_reported_with_its_conversion);

async fn an_oid_payload_is_reported_with_its_conversion(server: Server) {
    let database = Database::create(server, "lob").await;
    let sql = database.sql();
    let url = database.admin_url();
    let settings = Settings::stdout(&database);
    sql.run(
        "CREATE TABLE outbox (id bigserial, aggregate_type text, aggregate_id text, payload oid);
         INSERT INTO outbox (payload) VALUES (lo_from_bytea(0, 'content'))",
    )
    .await;

    let init_output = Relay::run_command_line(&settings, &format!("pgoutbox init --url {url}"));
    let warning = init_output.lines().find(|it| it.contains("large object")).expect(&init_output);
    // `init --example`, which prints a configuration for the tables that it finds, gives the same
    // warning.
    let mut example = Relay::start_in_shell(&format!("pgoutbox init --example --url '{url}'"));
    example.wait_exit().await;
    assert!(example.whole_log().contains(warning));

    // `check` warns too, until the column is converted. The statement for that is the warning's
    // last text between backticks.
    let check_warns = || Relay::run_command_line(&settings, "pgoutbox check").contains("`oid`");
    assert!(check_warns());
    sql.run(&code_spans(warning).pop().unwrap()).await;
    assert_eq!(sql.value("SELECT payload FROM outbox").await.unwrap(), "content");
    assert!(!check_warns());
}
