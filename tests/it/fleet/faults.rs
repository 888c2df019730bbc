//! Tests that a fault of one relay leaves the others alone, and that the relays end with their
//! supervisor.

use std::fs;

use serde_json::json;

use super::Tenant;
use super::tenant::start_broker_proxy;
use crate::common::process::send_signal;
use crate::support::{Fleet, FleetFiles, Server, wait_until};

on_postgres!(
    the_faults_of_some_relays_do_not_disturb_the_others,
    the_relays_stop_when_their_supervisor_is_killed,
    a_requested_stop_causes_no_duplicates,
);

async fn the_faults_of_some_relays_do_not_disturb_the_others(server: Server) {
    let files = FleetFiles::new();
    let killed = Tenant::add(&files, server, "killed").await;
    let frozen = Tenant::add(&files, server, "frozen").await;
    let mut offline = Tenant::add(&files, server, "offline").await;
    let mut database_link = offline.connect_through_proxy(&files).await;
    // Only the file of this relay breaks, so it must deliver throughout.
    let misspelled = Tenant::add(&files, server, "misspelled").await;

    let mut fleet = Fleet::streaming(&files).await;
    let offline_pid = fleet.wait_streaming("offline").await;
    let misspelled_pid = fleet.wait_streaming("misspelled").await;
    let killed_load = killed.start_load().await;
    let frozen_load = frozen.start_load().await;
    let offline_load = offline.start_load().await;
    let misspelled_load = misspelled.start_load().await;

    files.write_relay("misspelled", &misspelled.settings.clone().with("rutes", json!([])));
    let output = files.run_expecting(2, &["reload"]);
    assert!(output.contains("misspelled"), "{output}");
    fleet.wait_entry("misspelled", "a refused file", |it| it["is_file_refused"] == true).await;

    database_link.close().await;
    let frozen_pid = fleet.signal_relay("frozen", "STOP").await;
    let killed_pid = fleet.signal_relay("killed", "KILL").await;
    misspelled.wait_caught_up().await;
    fleet.wait_restarted("killed", killed_pid).await;
    fleet.wait_restarted("frozen", frozen_pid).await;
    fleet.supervisor.wait_for_log(&["relay is not responding; killing it", "frozen"]).await;
    database_link.listen().await;

    killed.assert_delivered(&killed_load.stop().await);
    frozen.assert_delivered(&frozen_load.stop().await);
    offline.assert_delivered(&offline_load.stop().await);
    assert_eq!(misspelled.assert_delivered(&misspelled_load.stop().await), 0);
    // A relay waits for its database, which is no reason to restart it.
    assert_eq!(fleet.wait_streaming("offline").await, offline_pid);
    assert_eq!(fleet.wait_streaming("misspelled").await, misspelled_pid);
}

async fn the_relays_stop_when_their_supervisor_is_killed(server: Server) {
    let files = FleetFiles::new();
    let healthy = Tenant::add(&files, server, "healthy").await;
    // This relay's event is never acknowledged, so only its grace period can end its drain.
    let stuck = Tenant::add(&files, server, "stuck").await;
    let (broker, address) = start_broker_proxy().await;
    let stuck_settings = stuck
        .settings
        .clone()
        .with("sinks.events.kafka.brokers", json!([address]))
        .with("grace_period", "1s");
    files.write_relay("stuck", &stuck_settings);

    let mut fleet = Fleet::streaming(&files).await;
    let pids = [fleet.wait_streaming("healthy").await, fleet.wait_streaming("stuck").await];
    let load = healthy.start_load().await;
    broker.freeze();
    stuck.database.insert("order", "a", 1).await;
    wait_until("the stuck event to be read", async || {
        let label = "relay=\"stuck\"";
        fleet.supervisor.metric("pgoutbox_window_events", &[label]).await.filter(|it| *it > 0.0)
    })
    .await;
    healthy.wait_caught_up().await;

    fleet.supervisor.signal("KILL");
    fleet.supervisor.wait_exit().await;
    for pid in pids {
        wait_until("the end of an orphaned relay", async || has_exited(pid).then_some(())).await;
    }

    let _successor = Fleet::start(&files, &[]);
    assert_eq!(healthy.assert_delivered(&load.stop().await), 0);
}

async fn a_requested_stop_causes_no_duplicates(server: Server) {
    let files = FleetFiles::new();
    let acme = Tenant::add(&files, server, "acme").await;
    let globex = Tenant::add(&files, server, "globex").await;
    let acme_load = acme.start_load().await;
    let globex_load = globex.start_load().await;

    // Kubernetes signals only the supervisor. By default, systemd signals every process of a unit.
    for signals_every_process in [false, true] {
        let mut fleet = Fleet::streaming(&files).await;
        let pids = [fleet.wait_streaming("acme").await, fleet.wait_streaming("globex").await];
        acme.wait_caught_up().await;
        globex.wait_caught_up().await;
        if signals_every_process {
            for pid in pids {
                send_signal(pid, "TERM");
            }
        }
        assert!(fleet.supervisor.terminate().await.success());
        assert!(pids.into_iter().all(has_exited), "a relay has outlived its supervisor");
    }

    let _fleet = Fleet::streaming(&files).await;
    assert_eq!(acme.assert_delivered(&acme_load.stop().await), 0);
    assert_eq!(globex.assert_delivered(&globex_load.stop().await), 0);
}

/// Returns whether a process has exited. It may remain as a zombie, because a container's first
/// process does not always reap orphans.
fn has_exited(pid: u32) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok();
    status.is_none_or(|status| status.contains("(zombie)"))
}
