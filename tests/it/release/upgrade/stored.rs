//! Tests that the recorded state of each release opens whole, and that the current binary then
//! delivers its parked events. No released binary runs.
//!
//! `fixture::load` restores a recorded state. The newer releases have also left a [`StoredPause`],
//! a [`StoredHistory`] and a [`StoredToken`] in theirs, and [scheduled events](stored_schedule).
//! The slot of an ordinary relay has the name of its database.

use serde_json::Value;

use super::deployment::{Deployment, SEEDED_SHIPMENTS, run_successfully, traced_state};
use super::release::{Mode, Release};
use super::renamed_key::StoredHistory;
use super::stored_pause::StoredPause;
use super::stored_token::StoredToken;
use super::unfinished_work::UnfinishedWork;
use super::{fixture, stored_schedule};
use crate::support::{Refusal, Relay, Server};

on_postgres!(
    wal_relays_resume_from_released_state,
    polling_relays_resume_from_released_state,
    wal_shards_resume_from_released_state,
    polling_shards_resume_from_released_state,
    a_newer_state_format_is_refused,
);

async fn wal_relays_resume_from_released_state(server: Server) {
    for release in Release::all_supporting(Mode::Wal) {
        assert_resumes_from_recorded_state(server, release, Mode::Wal, /* shards */ 1).await;
    }
}

async fn polling_relays_resume_from_released_state(server: Server) {
    for release in Release::all_supporting(Mode::Polling) {
        assert_resumes_from_recorded_state(server, release, Mode::Polling, /* shards */ 1).await;
    }
}

async fn wal_shards_resume_from_released_state(server: Server) {
    for release in Release::all_with_full_fixtures() {
        assert_resumes_from_recorded_state(server, release, Mode::Wal, fixture::SHARDS).await;
    }
}

async fn polling_shards_resume_from_released_state(server: Server) {
    for release in Release::all_with_full_fixtures() {
        assert_resumes_from_recorded_state(server, release, Mode::Polling, fixture::SHARDS).await;
    }
}

async fn a_newer_state_format_is_refused(server: Server) {
    for mode in [Mode::Wal, Mode::Polling] {
        let deployment = Deployment::new(server, Release::previous(), mode).await;
        let database = &deployment.database;
        let settings = &deployment.current_settings;
        fixture::load(&deployment).await;
        deployment.migrate();
        // The current binary knows the state formats up to version 2.
        database.sql().run("UPDATE pgoutbox.relay SET format = 3").await;
        let state = async || {
            (database.sql().rows("TABLE pgoutbox.relay").await, database.confirmed().await)
        };
        let before = state().await;

        // Both the relay and `init` must fail, and leave the state and the slot unchanged.
        assert_eq!(Relay::start(settings).wait_exit().await.code(), Some(1));
        let init = Relay::command(settings, "init", &["--url", &database.admin_url()]);
        assert_eq!(init.status.code(), Some(1), "{init:?}");
        assert_eq!(state().await, before);
    }
}

/// Loads the recorded state of `release`, and checks that the current binary resumes before and
/// after `init`. Only the first release's state needs `init` before the first start.
async fn assert_resumes_from_recorded_state(
    server: Server,
    release: Release,
    mode: Mode,
    shards: u16,
) {
    // The release may also have left events undelivered because a webhook failed. That webhook now
    // accepts them.
    let work = UnfinishedWork::with_accepting_webhook().await;
    let mut deployment = Deployment::for_fixture(server, release, mode, shards, work).await;
    // The recorded receipts date from yesterday, and must not expire during the test.
    deployment.current_settings =
        deployment.current_settings.with("source.postgres.receipt_retention", "7d");
    if release.has_pauses() {
        // `pgoutbox resume` waits until the relay's monitor has read that the pause is over, so
        // shorten the monitor's interval.
        deployment.current_settings = deployment.current_settings.with("monitor.interval", "1s");
    }
    // These are the shipments that the release had already resent when it was stopped.
    let resent_before = fixture::load(&deployment).await;
    let pause =
        if release.has_pauses() { Some(StoredPause::read(&deployment).await) } else { None };
    let column_history = if deployment.has_renamed_key {
        Some(StoredHistory::read(&deployment.database).await)
    } else {
        None
    };
    let token = if release.has_token() {
        Some(StoredToken::read(&deployment.database).await)
    } else {
        None
    };
    let write_events = async || Deployment::workload(5).run(&deployment.database).await;

    if release == Release::FIRST {
        let refusal = Refusal::from_run(&deployment.current_settings, /* arguments */ &[]).await;
        assert!(refusal.fix.contains("pgoutbox init"), "{refusal:?}");
        deployment.migrate();
    }

    // Start the current binary, whose role cannot migrate the schema. Events that the release
    // delivered are not in the history, and must not arrive.
    let mut history = write_events().await;
    if deployment.has_schedule {
        history.merge(deployment.history_of(&stored_schedule::due_rows()).await);
    }
    let mut relays = deployment.start_current().await;
    deployment.wait_for_orders(&history);
    if let Some(token) = &token {
        token.wait_accepted(deployment.current_settings.http_port(), "/status").await;
    }
    if let Some(pause) = &pause {
        for relay in &mut relays {
            pause.assert_obeyed(relay, deployment.unfinished_work.as_ref().unwrap()).await;
        }
        StoredPause::resume(&deployment);
    }
    deployment.drain_parked_and_resend().await;
    if release.parks_and_resends() {
        history.merge(deployment.seed_history().await.of_type("payment"));
        // Together, the release and the current binary must have resent every shipment.
        let resent = deployment.resent_shipments().await;
        assert_eq!(resent.union(&resent_before).count(), SEEDED_SHIPMENTS);
        assert!(resent.len() < SEEDED_SHIPMENTS, "the resend restarted from the beginning");
    }
    if let Some(unfinished_work) = &deployment.unfinished_work {
        unfinished_work.assert_finished(&deployment.current_settings).await;
    }

    // Migrate the schema while the relay runs.
    deployment.migrate();
    history.merge(write_events().await);
    deployment.wait_for_orders(&history);
    assert_eq!(stop_and_collect_init_warnings(relays).await, Vec::<String>::new());

    // Restart on the migrated schema.
    if deployment.has_schedule {
        stored_schedule::release_waiting_events(&deployment.database).await;
        history.merge(deployment.history_of(&stored_schedule::due_rows()).await);
    }
    history.merge(write_events().await);
    let relays = deployment.start_current().await;
    deployment.assert_delivered(&history);
    assert_eq!(stop_and_collect_init_warnings(relays).await, Vec::<String>::new());
    if let Some(column_history) = &column_history {
        column_history.assert_kept(&deployment.database).await;
    }
    if release.has_receipts() {
        // The seed's UUIDs count up from 1, with the shipments first, so this is the first order.
        // Only the release has delivered it, so `pgoutbox trace` must understand the
        // release's receipt.
        let order = format!("00000000-0000-0000-0000-{:012}", SEEDED_SHIPMENTS + 1);
        assert_eq!(traced_state(&deployment.current_settings, &order), "delivered");
        run_successfully(&deployment.current_settings, "audit", &[]);
    }
}

/// Stops the relays, and returns their warnings that name `pgoutbox init`.
async fn stop_and_collect_init_warnings(relays: Vec<Relay>) -> Vec<String> {
    let is_warning = |line: &str| serde_json::from_str::<Value>(line).unwrap()["level"] == "WARN";
    let mut lines = Vec::new();
    for mut relay in relays {
        assert_eq!(relay.terminate().await.code(), Some(0));
        lines.extend(relay.whole_log().lines().map(str::to_owned));
    }
    lines.retain(|line| line.contains("pgoutbox init") && is_warning(line));
    lines
}
