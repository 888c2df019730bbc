//! A lock on a catalog that decoding needs silences a walsender as spill files do, but without CPU load.

use super::{start, start_relay, wait_for_output};
use crate::support::{Server, wait_while_moving};

on_postgres!(a_busy_walsender_keeps_its_connection);

async fn a_busy_walsender_keeps_its_connection(server: Server) {
    let (_postgres, database, settings) = start(server).await;
    let mut relay = start_relay(&database, &settings).await;
    let sql = database.sql();
    let pid = database.walsender().await.unwrap().pid;
    let locker = database.connect().await;
    // The walsender looks up the text of this type's values in `pg_ts_config`.
    sql.run("ALTER TABLE outbox ADD language regconfig").await;
    sql.run("BEGIN; INSERT INTO outbox (aggregate_type, aggregate_id, type, language) VALUES ('order', 'a', 'happened', 'english')").await;
    locker.run("BEGIN; LOCK pg_ts_config").await;
    sql.run("COMMIT").await;
    wait_for_output(&settings, "status", "the walsender has been busy").await;
    // The relay asks for a reply within 2 s, and its timeout is 10 s.
    wait_while_moving("the timeout to pass", async || {
        assert!(!relay.log().contains("stopped responding"));
        let seconds =
            relay.status().await.unwrap()["monitor"]["walsender"]["busy_seconds"].as_f64();
        if seconds > Some(14.0) { Ok(()) } else { Err(seconds) }
    })
    .await;
    locker.run("COMMIT").await;
    relay.wait_printed(2).await;
    assert_eq!(database.walsender().await.unwrap().pid, pid);
}
