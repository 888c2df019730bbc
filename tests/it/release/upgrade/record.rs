//! Records the upgrade fixtures in `tests/upgrade`. It runs one released binary, stops it with
//! work unfinished, and saves its schema and state. The tests in `stored.rs`, `cassandra.rs` and
//! `member.rs` load these fixtures, and check that the current binary resumes from them.

use super::deployment::Deployment;
use super::release::{Mode, Release};
use super::stored_pause::StoredPause;
use super::unfinished_work::UnfinishedWork;
use super::{cassandra, fixture, member};
use crate::support::Server;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes to tests/upgrade: dev/test-upgrade record"]
async fn wal_fixtures_are_recorded() {
    record_all(Mode::Wal).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes to tests/upgrade: dev/test-upgrade record"]
async fn polling_fixtures_are_recorded() {
    record_all(Mode::Polling).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes to tests/upgrade: dev/test-upgrade record"]
async fn cassandra_fixtures_are_recorded() {
    let release = Release::selected_for_recording();
    if release.has_full_fixtures() {
        cassandra::record(release).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes to tests/upgrade: dev/test-upgrade record"]
async fn member_fixtures_are_recorded() {
    let release = Release::selected_for_recording();
    if release.has_members() {
        member::record(release).await;
    }
}

async fn record_all(mode: Mode) {
    let release = Release::selected_for_recording();
    if release.supports(mode) {
        record(release, mode, /* shards */ 1).await;
    }
    if release.has_full_fixtures() {
        record(release, mode, fixture::SHARDS).await;
    }
}

async fn record(release: Release, mode: Mode, shards: u16) {
    // Route a few events to a webhook that fails, so that the state also has an incomplete key
    // and a parked dead letter.
    let work = UnfinishedWork::with_failing_webhook().await;
    // Record on the oldest PostgreSQL version, because every supported version can load its dump.
    let deployment = Deployment::for_fixture(Server::Oldest, release, mode, shards, work).await;
    let relays = deployment.install_release().await;
    if release.has_pauses() {
        StoredPause::create(&deployment);
    }
    // The resend's rate limit is low, so that the resend is still unfinished when the relays stop.
    let resends_per_second = "10";
    deployment.stop_release_during_resend(relays, resends_per_second).await;
    fixture::save(&deployment, Server::Oldest).await;
}
