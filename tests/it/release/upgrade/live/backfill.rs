//! Backfills that one binary begins and the other finishes.

use serde_json::json;

use crate::release::upgrade::deployment::succeed;
use crate::release::upgrade::scenario::Scenario;
use crate::support::{Relay, Settings};

scenarios! {
    existing_rows_are_finished: 1, wal = Wal, polling = Polling;
    selected_rows_are_finished: 1, wal = Wal, polling = Polling;
    a_selection_spares_later_rows: 1, wal = Wal, polling = Polling;
    a_recovery_is_finished: 1, wal = Wal;
    a_backfill_survives_a_rollback: 1, wal = Wal, polling = Polling;
    a_pin_survives_a_rollback: 1, wal = Wal, polling = Polling;
}

/// The releases store their cursor after each page of 5,000 rows. The rest of the early events is sent again.
const FEW: usize = 1500;

async fn existing_rows_are_finished(mut it: Scenario) {
    write_backlog(&mut it).await;
    it.init(&it.released(), &["--existing", "send"]);
    upgrade_halfway(it).await;
}

async fn selected_rows_are_finished(mut it: Scenario) {
    write_backlog(&mut it).await;
    it.expected.retain(|n, _| n % 5 != 0);
    it.init(&it.released(), &["--existing", "send", "--existing-where", "seq % 5 <> 0"]);
    upgrade_halfway(it).await;
}

/// The release stops within its first page, and so has stored no round.
async fn a_selection_spares_later_rows(mut it: Scenario) {
    it.write("outbox", "early", 1..=10).await;
    it.write("outbox", "late", 11..=20).await;
    it.expected.retain(|n, _| n % 5 != 0);
    it.init(&it.released(), &["--existing", "send", "--existing-where", "seq % 5 <> 0"]);
    it.stop(halted(it.released(), 8).await, "TERM").await;
    it.write("outbox", "live", 21..=30).await;
    it.finish(Relay::start(&it.current()), 8).await;
}

async fn a_recovery_is_finished(mut it: Scenario) {
    it.init(&it.released(), &[]);
    it.database.drop_slots().await;
    write_backlog(&mut it).await;
    succeed(&it.released(), "recover", &[]);
    upgrade_halfway(it).await;
}

async fn a_backfill_survives_a_rollback(mut it: Scenario) {
    write_backlog(&mut it).await;
    it.init(&it.current(), &["--existing", "send"]);
    it.stop(halted(it.current(), 5001).await, "TERM").await;
    it.write("outbox", "live", 9001..=9010).await;
    // A release with an earlier format restarts the backfill. The others continue it.
    let sent_again = if it.release.format() < 2 { 5001 } else { 0 };
    it.stop(halted(it.released(), sent_again).await, "TERM").await;
    it.finish(Relay::start(&it.current()), 2 * 6500).await;
}

async fn a_pin_survives_a_rollback(mut it: Scenario) {
    it.init(&it.released(), &[]);
    it.stop(Relay::streaming(&it.current()).await, "TERM").await;
    it.write("outbox2", "early", 1..=10).await;
    it.set_tables(json!(["app.outbox", "app.outbox2"]));
    it.init(&it.current(), &["--existing", "send"]);
    it.write("outbox", "live", 11..=20).await;
    let mut old = Relay::start(&it.released());
    old.wait_printed(10).await;
    it.stop(old, "TERM").await;

    it.sql("GRANT DELETE, UPDATE ON ALL TABLES IN SCHEMA app TO $name").await;
    let clean = Relay::command(&it.released(), "clean", &["--keep", "1m"]);
    assert!(clean.status.success(), "{clean:?}");
    // A release with the current format may have backfilled the table by now.
    let left = it.database.sql().value("SELECT count(*) FROM app.outbox2").await.unwrap();
    assert!(left == "10" || (1..=10).all(|n| it.delivered.contains(&n)), "{left} rows are left");
    it.finish(Relay::start(&it.current()), 20).await;
}

async fn write_backlog(it: &mut Scenario) {
    it.write("outbox", "early", 1..=6500).await;
    it.write("outbox", "late", 6501..=9000).await;
}

async fn upgrade_halfway(mut it: Scenario) {
    it.stop(halted(it.released(), 5001).await, "TERM").await;
    assert!((FEW + 1..it.expected.len()).contains(&it.delivered.len()));
    it.write("outbox", "live", 9001..=9010).await;
    it.finish(Relay::start(&it.current()), FEW).await;
}

/// A relay that has halted at the first late event, after at least `count` early ones.
async fn halted(settings: Settings, count: usize) -> Relay {
    let routes = json!([{"match": {"event_type": "early"}, "sink": "out"}]);
    let mut relay = Relay::start(&settings.with("routes", routes).halting());
    relay.wait_state("halted").await;
    relay.wait_printed(count).await;
    relay
}
