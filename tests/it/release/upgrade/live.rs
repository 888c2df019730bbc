//! Tests an upgrade, a schema migration, a rollback and a second upgrade with the binary of
//! the previous release, while writers keep committing. The submodules test further scenarios.
//!
//! Most of the submodules use a `Scenario`, whose relays print the events of `app.outbox` and
//! `app.outbox2`. Both tables have the serial column `seq` and the transaction ID column `xid`. In
//! a scenario's SQL, `$name` is the name of the relay's role, slot and publication.
//!
//! `released_settings` runs that release, and `current_settings` this build. `insert_events`
//! takes a table, an event type and a range of event numbers, and adds those events with their keys
//! to `expected`. `stop` sends a signal, and adds the numbers that the relay has printed to
//! `delivered`. `finish_allowing_duplicates` waits for all expected events, and checks their order
//! and that there are at most the given number of duplicates.

/// Defines one test for each scenario function and source mode.
///
/// The entry `name: wal = Wal;` defines the test `name::wal`, which calls the function `name` in
/// WAL mode.
macro_rules! scenarios {
    ($($name:ident: $($test:ident = $mode:ident),+;)+) => {$(
        mod $name {
            use crate::release::upgrade::release::Mode;
            $(
                #[tokio::test(flavor = "multi_thread")]
                #[ignore = "needs the previous release: make test-upgrade"]
                async fn $test() {
                    super::$name(super::Scenario::new(Mode::$mode).await).await;
                }
            )+
        }
    )+};
}

mod backfill;
mod column_changes;
mod pausing;
mod receipts;
mod schedule;
mod takeover;

use super::deployment::{Deployment, SEEDED_SHIPMENTS, stop_cleanly};
use super::release::{Mode, Release};
use crate::checker::Workload;
use crate::support::{Relay, Server};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the previous release: make test-upgrade"]
async fn wal_relays_survive_upgrade_and_rollback() {
    upgrade_and_roll_back(Mode::Wal).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the previous release: make test-upgrade"]
async fn polling_relays_survive_upgrade_and_rollback() {
    upgrade_and_roll_back(Mode::Polling).await;
}

/// Asserts that the audit reports none of the rows that the release has delivered.
fn assert_audit_passes(deployment: &Deployment) {
    let audit = Relay::command(&deployment.current_settings, "audit", &["--json"]);
    assert!(audit.status.success(), "{audit:?}");
}

async fn upgrade_and_roll_back(mode: Mode) {
    let deployment = Deployment::new(Server::Oldest, Release::previous(), mode).await;
    let database = &deployment.database;
    let relays = deployment.install_release().await;
    let mut history = deployment.seed_history().await;
    let load = Workload { types: &["order"], ..Workload::endless() }.start(database).await;
    let resends_per_second = "3";
    deployment.stop_release_during_resend(relays, resends_per_second).await;

    eprintln!("replacing only the binary");
    history.merge(Deployment::workload(100).run(database).await);
    let relays = deployment.start_current().await;
    deployment.wait_until_settled(&history).await;

    eprintln!("migrating beside the running relay");
    deployment.migrate();
    history.merge(Deployment::workload(20).run(database).await);
    deployment.wait_until_settled(&history).await;
    stop_cleanly(relays).await;

    eprintln!("restarting on the migrated schema");
    history.merge(Deployment::workload(20).run(database).await);
    let relays = deployment.start_current().await;
    deployment.wait_until_settled(&history).await;
    stop_cleanly(relays).await;
    assert_audit_passes(&deployment);

    eprintln!("rolling back");
    history.merge(Deployment::workload(100).run(database).await);
    let relays = deployment.start(&deployment.released_settings()).await;
    deployment.wait_until_settled(&history).await;
    stop_cleanly(relays).await;

    eprintln!("upgrading again");
    history.merge(Deployment::workload(20).run(database).await);
    let relays = deployment.start_current().await;
    deployment.drain_parked_and_resend().await;
    history.merge(load.stop().await);
    // Every event must have arrived in order. The rollback may cause a backfill, which does not
    // know the rows' commit times. A duplicate's timestamp may therefore differ from that of
    // its original.
    deployment.assert_delivered_with_backfill(&history);
    assert_eq!(deployment.resent_shipments().await.len(), SEEDED_SHIPMENTS);
    assert_audit_passes(&deployment);
    stop_cleanly(relays).await;
}
