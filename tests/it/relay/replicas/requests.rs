//! Tests the retries and skips that a standby forwards to the active instance.

use serde_json::json;

use super::{Fixture, Instance, Mode, REJECTED, assert_contains};
use crate::support::{PrivatePooler, Proxy, Server, list_parked, run_parked, run_parked_ok};

in_both_modes!(
    a_standby_skips_and_retries_events,
    a_request_that_was_not_accepted_in_time_never_runs,
);
on_postgres!(
    a_standby_that_has_just_started_forwards_a_request,
    a_request_is_forwarded_through_a_pooler,
    a_request_that_the_network_delays_never_runs_late,
    a_standby_checks_its_token_and_passes_errors_on,
);

async fn a_standby_skips_and_retries_events(server: Server, mode: Mode) {
    assert_standby_skips_and_retries(&Fixture::new(server, mode).await).await;
}

/// The request does not wait until the two instances know each other.
async fn a_standby_that_has_just_started_forwards_a_request(server: Server) {
    let fixture = Fixture::new(server, Mode::Wal).await;
    let _active = Instance::start_active(&fixture.settings).await;
    fixture.park_invoices(1).await;
    let request = fixture.skip_request(1).await;

    let mut standby = Instance::start(&fixture.settings).await;
    standby.relay.wait_state("standby").await;
    let (code, body) = standby.post_parked(&request).await.unwrap();
    assert_eq!(code, 200, "{body}");
    assert_eq!(fixture.database.parked_numbers("skipped").await, [1]);
}

async fn a_request_is_forwarded_through_a_pooler(server: Server) {
    let mut fixture = Fixture::new(server, Mode::Polling).await;
    let pooler = PrivatePooler::start(&fixture.database).await;
    let url = fixture.database.relay_url_at(pooler.port());
    fixture.settings = fixture.settings.with("source.postgres.url", url);
    assert_standby_skips_and_retries(&fixture).await;
}

async fn a_request_that_was_not_accepted_in_time_never_runs(server: Server, mode: Mode) {
    let fixture = Fixture::new(server, mode).await;
    let (active, mut standby) = fixture.start_pair().await;
    fixture.park_invoices(2).await;

    active.relay.signal("STOP");
    let (code, body) = standby.post_parked(&fixture.skip_request(1).await).await.unwrap();
    active.relay.signal("CONT");
    assert_eq!(code, 503, "{body}");
    assert_contains(&body, "the request was not carried out");

    // The active instance is running again. Give it two of the monitor's intervals to find the
    // expired request in the database, before the later skip overwrites that request.
    standby.wait_for_samples(2).await;
    fixture.assert_only_a_later_skip_runs(&standby).await;
}

/// The standby's statements reach the database only after it has told its caller of the failure.
async fn a_request_that_the_network_delays_never_runs_late(server: Server) {
    let fixture = Fixture::new(server, Mode::Wal).await;
    let proxy = Proxy::start(fixture.database.cluster().port()).await;
    let url = fixture.database.relay_url_at(proxy.port());
    let mut active = Instance::start_active(&fixture.settings).await;
    let proxied = fixture.settings.clone().with("source.postgres.url", url);
    let mut standby = active.start_standby(&proxied).await;
    fixture.park_invoices(2).await;

    proxy.freeze();
    let (code, body) = standby.post_parked(&fixture.skip_request(1).await).await.unwrap();
    proxy.resume();
    assert_eq!(code, 503, "{body}");

    // Give the delayed statements time to arrive, and the active instance time to act on them.
    standby.wait_for_samples(2).await;
    fixture.assert_only_a_later_skip_runs(&standby).await;
}

async fn a_standby_checks_its_token_and_passes_errors_on(server: Server) {
    let fixture = Fixture::new(server, Mode::Wal).await;
    let mut active = Instance::start_active(&fixture.settings).await;
    let protected = fixture.settings.clone().with("http.token", "hush");
    let protected_standby = active.start_standby(&protected).await;
    fixture.park_invoices(1).await;

    // `post_parked` sends another token, whereas the commands below take the right one from their
    // settings.
    let request = fixture.skip_request(1).await;
    let (code, body) = protected_standby.post_parked(&request).await.unwrap();
    assert_eq!(code, 401, "{body}");

    // A forwarded request with the placeholder as its reason must fail in the same way as a direct
    // one.
    let id = fixture.database.event_id(1).await;
    let skip = ["skip", "--id", &id, "--reason", "WHY"];
    let direct = run_parked(&active.settings, &skip);
    let forwarded = run_parked(&protected_standby.settings, &skip);
    assert!(!forwarded.status.success(), "{forwarded:?}");
    assert_eq!(forwarded.status.code(), direct.status.code(), "{forwarded:?}");
    assert_contains(&String::from_utf8_lossy(&forwarded.stderr), "a reason is required");
    assert_eq!(fixture.database.parked_numbers("parked").await, [1]);

    run_parked_ok(&protected_standby.settings, &["skip", "--id", &id, "--reason", "a test"]);
    assert_eq!(fixture.database.parked_numbers("skipped").await, [1]);

    let again = run_parked(&protected_standby.settings, &["skip", "--id", &id, "--reason", "x"]);
    assert!(!again.status.success(), "{again:?}");
    assert_contains(&String::from_utf8_lossy(&again.stderr), "may have been skipped already");
}

/// Skips a rejected event through a standby, and then retries it. The relay never retries a skipped
/// event by itself, so only the request can have delivered it.
async fn assert_standby_skips_and_retries(fixture: &Fixture) {
    let mut active = Instance::start_active(&fixture.settings_with_path("/active")).await;
    let standby = active.start_standby(&fixture.settings_with_path("/standby")).await;
    fixture.receiver.set_response_status(REJECTED);
    fixture.database.insert("order", "a", 1).await;
    fixture.database.wait_parked([1]).await;

    let id = fixture.database.event_id(1).await;
    let skip = ["skip", "--id", &id, "--reason", "sent by hand", "--by", "ann"];
    assert_contains(&run_parked_ok(&standby.settings, &skip), "1 event");
    let skipped = list_parked(&standby.settings, &["--skipped"]);
    let [event] = &skipped[..] else { panic!("one event, not {skipped:?}") };
    assert_eq!(event["skip_reason"], json!("sent by hand"));
    assert_eq!(event["skipped_by"], json!("ann"));

    fixture.receiver.set_response_status(200);
    let rejections = fixture.arrivals().len();
    assert_contains(
        &run_parked_ok(&standby.settings, &["retry", "--skipped", "--id", &id]),
        "1 event",
    );
    fixture.wait_until_true("SELECT count(*) = 0 FROM pgoutbox.parked").await;
    assert_eq!(fixture.arrivals().split_off(rejections), [(1, "/active".to_owned())]);
}
