//! A28, a relay that makes its slot by itself while somebody else's transaction is open. (`setup::init` has the command.)

use crate::support::{Database, PrivatePostgres, Relay, Server, Settings, wait_until};

on_each_postgres!(a28_run_names_the_transactions_that_its_slot_waits_for);

/// One is open, and one was prepared in another database and forgotten.
async fn a28_run_names_the_transactions_that_its_slot_waits_for(server: Server) {
    let postgres = PrivatePostgres::start(server, &[("max_prepared_transactions", "2")]).await;
    let cluster = postgres.cluster();
    let database = Database::create_on(&cluster, "a28").await;
    database.create_outbox().await;
    let grant = format!("GRANT SELECT ON outbox TO {}", database.name());
    database.sql().run(&grant).await;
    let elsewhere = cluster.connect("postgres").await;
    elsewhere.run("BEGIN; CREATE TABLE t (x int); PREPARE TRANSACTION 'orphan'").await;
    // Without a slot of its own, the relay makes one that ends with it.
    let settings = Settings::bare(&database).with("source.postgres.publication", database.name());
    let mut relay = Relay::start(&settings);
    let waits = "slot creation is waiting for transaction";
    relay.wait_for_log(&[waits, "gid `orphan`", "database `postgres`"]).await;
    // What is open by then is waited for next.
    let writer = database.connect().await;
    writer.run("BEGIN").await;
    let xid = writer.value("SELECT pg_current_xact_id()").await.unwrap();
    let pid = writer.value("SELECT pg_backend_pid()").await.unwrap();
    elsewhere.run("ROLLBACK PREPARED 'orphan'").await;
    let xid = format!("xid {xid}");
    let pid = format!("pid {pid}");
    relay.wait_for_log(&[waits, &xid, &pid, database.name()]).await;
    writer.run("COMMIT").await;
    relay.wait_state("streaming").await;
    database.insert("order", "a", 1).await;
    relay.wait_printed(1).await;
    assert!(relay.terminate().await.success());
    wait_until("the slot to be gone", async || {
        let slots = database.sql().value("SELECT count(*) FROM pg_replication_slots").await;
        (slots.as_deref() == Some("0")).then_some(())
    })
    .await;
}
