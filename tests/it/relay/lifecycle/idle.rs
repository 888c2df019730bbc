//! Tests that the slot keeps advancing while the outbox is idle and another table is written
//! continuously.

use super::Fixture;
use crate::support::{Relay, Server};

on_postgres!(an_idle_outbox_is_confirmed_while_others_write_without_a_pause);

/// Before the relay confirms WAL without events, it checks in the catalog that the publication
/// still includes the outbox. Here the WAL has always grown again by the time such a check
/// completes. The relay must still confirm the position that the check was made for.
async fn an_idle_outbox_is_confirmed_while_others_write_without_a_pause(server: Server) {
    let fixture = Fixture::new(server, "idle").await;
    let _relay = Relay::streaming(&fixture.settings).await;
    let busy = fixture.database.connect().await;
    busy.run("CREATE TABLE busy (x int)").await;
    let writing = tokio::spawn(async move {
        loop {
            busy.run("INSERT INTO busy VALUES (1)").await;
        }
    });

    // Each round waits until the slot has reached the current end of the WAL.
    for _ in 0..3 {
        fixture.wait_all_confirmed().await;
    }
    assert!(!writing.is_finished(), "the writes to the other table have stopped");
    writing.abort();
}
