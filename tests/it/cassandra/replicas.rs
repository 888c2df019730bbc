//! Tests an active instance of a Cassandra relay beside its standby. They share no list of
//! instances, so the standby knows only who holds the lease.

use super::fixture::{Fixture, assert_contains_all, run_successfully};
use crate::support::{Relay, small_unless_soak};

#[tokio::test(flavor = "multi_thread")]
async fn a_reload_keeps_the_lease() {
    let mut fixture = Fixture::new().await;
    // Both instances read 2 s behind the present, so that they do not pass a row that is being
    // inserted. The lease is long enough for a reload on a busy machine.
    let shared = fixture.settings_with_source_option("delay", "2s");
    let shared = shared.with("source.cassandra.lease", "15s");
    let active = Relay::streaming(&shared).await;
    let standby_settings = shared.clone().with_free_http_port();
    let mut standby = Relay::start(&standby_settings);
    standby.wait_state("standby").await;

    let reloads = small_unless_soak(5_u32, 20);
    for round in 1..=reloads {
        let changed = shared.clone().with("routes.0.headers.reload", round.to_string());
        active.rewrite_config(&changed);
        let output = run_successfully(&changed, "reload");
        assert_contains_all(&output, &["(this instance) delivers with the new configuration"]);
    }

    // The next event must have the header that the last reload has configured.
    fixture.insert(1, 0).await;
    fixture.assert_delivered(&[1]);
    let last_round = reloads.to_string();
    assert_eq!(fixture.reader.records()[0].header("reload"), Some(last_round.as_str()));
    // The other instance has not taken over, and gets no report from the active one.
    let status = run_successfully(&standby_settings, "status");
    assert_contains_all(&status, &["standby", "the parked events are unknown"]);
}
