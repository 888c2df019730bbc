//! Tests the handover between an active instance and a standby instance that share one slot.
//!
//! The gauge `pgoutbox_active` is 1 for the instance that holds the slot, and otherwise 0.

use super::{Fixture, assert_state_and_readiness, payloads, wait_metric};
use crate::support::{Reader, Relay, Server, deduplicated_texts};

in_fast_suite!(a_relay_in_standby_takes_over_from_one_that_stops);

/// The second instance is ready but idle until the first one stops. The restarted first instance
/// then becomes the standby.
async fn a_relay_in_standby_takes_over_from_one_that_stops(server: Server) {
    let mut fixture = Fixture::new(server, "standby").await;
    // An event that is left unconfirmed must show as a duplicate.
    fixture.settings = fixture.settings.without_duplicate_prevention();
    let mut first = Relay::streaming(&fixture.settings).await;
    assert_state_and_readiness(&first, "streaming", 200).await;
    wait_metric(&first, "pgoutbox_active", &[], 1.0).await;
    wait_metric(&first, "pgoutbox_source_connected", &[], 1.0).await;

    let mut second = Relay::start(&fixture.settings.clone().with_free_http_port());
    assert_standby(&mut second, &fixture).await;
    fixture.write_events(1..=3).await;
    fixture.wait_all_confirmed().await;
    assert_standby(&mut second, &fixture).await;

    assert!(first.terminate().await.success());
    second.wait_state("streaming").await;
    assert_state_and_readiness(&second, "streaming", 200).await;
    wait_metric(&second, "pgoutbox_active", &[], 1.0).await;
    wait_metric(&second, "pgoutbox_source_connected", &[], 1.0).await;
    let mut first = Relay::start(&fixture.settings);
    assert_standby(&mut first, &fixture).await;
    fixture.write_events(4..=6).await;
    fixture.wait_all_confirmed().await;

    // A graceful handover causes no duplicates.
    let mut reader = Reader::new(&fixture.topics);
    assert_eq!(reader.read_to_end().len(), 6);
    assert_eq!(deduplicated_texts(reader.records()), payloads(1..=6));
}

/// Waits until `relay` is a standby, and asserts that it is ready, inactive, and names the
/// walsender that holds the slot.
async fn assert_standby(relay: &mut Relay, fixture: &Fixture) {
    relay.wait_state("standby").await;
    assert_state_and_readiness(relay, "standby", 200).await;
    let holder_pid = fixture.database.walsender().await.unwrap().pid.to_string();
    let status = relay.status().await.unwrap();
    assert!(status["holder"].as_str().unwrap().contains(&holder_pid), "{status}");
    assert_eq!(relay.metric("pgoutbox_active", /* labels */ &[]).await, Some(0.0));
    assert_eq!(relay.metric("pgoutbox_source_connected", &[]).await, Some(0.0));
}
