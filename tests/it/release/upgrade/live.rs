//! Tests an upgrade, a schema migration, a rollback and a second upgrade with the real released
//! binaries, while writers keep committing. The submodules test further scenarios.
//!
//! Most of the submodules use a `Scenario`, whose relays print the events of `app.outbox` and
//! `app.outbox2`. Both tables have the serial column `seq` and the transaction ID column `xid`. In
//! a scenario's SQL, `$name` is the name of the relay's role, slot and publication.
//!
//! `released_settings` runs the earlier release, and `current_settings` this build. `insert_events`
//! takes a table, an event type and a range of event numbers, and adds those events with their keys
//! to `expected`. `stop` sends a signal, and adds the numbers that the relay has printed to
//! `delivered`. `finish_allowing_duplicates` waits for all expected events, and checks their order
//! and that there are at most the given number of duplicates.

/// Defines one test for each scenario function and source mode.
///
/// The entry `name: min_state_format = 1, wal = Wal;` defines the test `name::wal`. That test calls
/// the function `name` in WAL mode for each release whose stored state has format version 1 or
/// later.
macro_rules! scenarios {
    ($($name:ident: min_state_format = $format:literal, $($test:ident = $mode:ident),+;)+) => {$(
        mod $name {
            use crate::release::upgrade::release::{Mode, Release};
            $(
                #[tokio::test(flavor = "multi_thread")]
                #[ignore = "needs the released binaries: make test-upgrade"]
                async fn $test() {
                    for release in Release::all_supporting(Mode::$mode).filter(|it| it.supports_state_format($format)) {
                        super::$name(super::Scenario::new(release, Mode::$mode).await).await;
                    }
                }
            )+
        }
    )+};
}

mod backfill;
mod column_changes;
mod pausing;
mod receipts;
mod replicas;
mod schedule;
mod takeover;
mod trial;

use super::deployment::{Deployment, SEEDED_SHIPMENTS, stop_cleanly};
use super::release::{Mode, Release};
use crate::checker::Workload;
use crate::support::{Relay, Server};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binaries: make test-upgrade"]
async fn wal_relays_survive_upgrade_and_rollback() {
    for release in Release::all_supporting(Mode::Wal) {
        upgrade_and_roll_back(release, Mode::Wal).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binaries: make test-upgrade"]
async fn polling_relays_survive_upgrade_and_rollback() {
    for release in Release::all_supporting(Mode::Polling) {
        upgrade_and_roll_back(release, Mode::Polling).await;
    }
}

/// Asserts that the audit reports none of the rows that the release has delivered, whether or not
/// it wrote receipts.
fn assert_audit_passes(deployment: &Deployment) {
    let audit = Relay::command(&deployment.current_settings, "audit", &["--json"]);
    assert!(audit.status.success(), "{audit:?}");
}

async fn upgrade_and_roll_back(release: Release, mode: Mode) {
    // The first release of pgoutbox requires `wal_level = logical`. The newest PostgreSQL test
    // server runs without that, so use the oldest.
    let deployment = Deployment::new(Server::Oldest, release, mode).await;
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
    if release.parks_and_resends() {
        assert_eq!(deployment.resent_shipments().await.len(), SEEDED_SHIPMENTS);
    }
    assert_audit_passes(&deployment);
    stop_cleanly(relays).await;
}
