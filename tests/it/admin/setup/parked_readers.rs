//! Tests that `init` warns if another relay's role can read a relay's parked events.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn init_names_the_role_that_can_read_parked_events_but_not_the_outbox() {
    const WARNING: &str = "is shared by the relays of this database";
    // Roles belong to the whole server, so the test needs a server of its own.
    let postgres = PrivatePostgres::start(Server::Newest, &[]).await;
    let database = Database::create_on(&postgres.cluster(), "readers").await;
    let sql = database.sql();
    let first_role = database.name();
    let first = Settings::stdout(&database);
    init(&database, &first, &["--create-table"]).await;

    // A role that only monitors the parked events is not a relay.
    sql.run(
        "CREATE ROLE watcher LOGIN;
         GRANT USAGE ON SCHEMA pgoutbox TO watcher;
         GRANT SELECT ON pgoutbox.parked TO watcher",
    )
    .await;
    let output = init(&database, &first, &[]).await;
    assert!(!output.contains(WARNING), "{output}");

    sql.run("CREATE ROLE billing LOGIN REPLICATION PASSWORD 'relay'").await;
    let second = Settings::stdout(&database)
        .with("name", "billing")
        .with("source.postgres.url", database.relay_url().replacen(first_role, "billing", 1))
        .with("source.postgres.slot", "billing")
        .with("source.postgres.publication", "billing")
        .with("source.postgres.tables", json!(["public.invoices"]));
    let output = init(&database, &second, &["--create-table"]).await;
    assert!(output.contains(&format!("{WARNING}: `{first_role}` can read")), "{output}");
    let output = init(&database, &first, &[]).await;
    assert!(output.contains(&format!("{WARNING}: `billing` can read")), "{output}");

    // The parked events reveal nothing to a role that can read the outbox anyway.
    sql.run("GRANT SELECT ON outbox TO billing").await;
    let output = init(&database, &first, &[]).await;
    assert!(!output.contains(WARNING), "{output}");
}
