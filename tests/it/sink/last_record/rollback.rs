//! Tests upgrades and rollbacks in the middle of a resend, and with a parked dead letter.
//!
//! `settings.program` selects the binary of later relays and commands. `start_and_deliver(n)`
//! starts a relay that delivers events 1 to `n`. `assert_key_ends_on(n)` checks that the key's last
//! accepted event is `n`, and that no key is listed as incomplete.

use std::env;
use std::path::PathBuf;

use serde_json::json;

use super::{ADD_XID_COLUMN, Fixture};
use crate::support::Relay;

/// The commit of the last release that did not record incomplete keys.
const OLD_RELEASE: &str = "c7366a4d";

// These are indexes into the result of `old_and_new_binaries`.
const OLD: usize = 0;
const NEW: usize = 1;

/// Returns the old release's binary and the current one. `PGOUTBOX_RELEASES` is the directory of
/// the released binaries. `PGOUTBOX_RELEASE` can restrict a test run to one commit, and this
/// returns `None` if that is not the old release.
fn old_and_new_binaries(fixture: &Fixture) -> Option<[PathBuf; 2]> {
    let old = PathBuf::from(env::var("PGOUTBOX_RELEASES").unwrap()).join(OLD_RELEASE);
    let selected = env::var("PGOUTBOX_RELEASE").unwrap_or_default();
    let is_selected = selected.is_empty() || selected == OLD_RELEASE;
    is_selected.then(|| [old, fixture.outbox.settings.program.clone()])
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binaries: make test-upgrade"]
async fn either_release_completes_a_resend_of_the_other() {
    // The first binary starts the resend. The others take over after events 8 and 20, and the last
    // runs the command. Even a cancelled resend must finish the key that it has begun, so every
    // case ends on event 40.
    for (sequence, command) in [
        ([NEW, OLD, OLD], "resend"),
        ([NEW, OLD, NEW], "resend --cancel"),
        ([OLD, NEW, NEW], "resend"),
        ([OLD, NEW, OLD], "resend --cancel"),
    ] {
        let mut fixture = Fixture::new("wal", ADD_XID_COLUMN).await;
        let Some(programs) = old_and_new_binaries(&fixture) else { return };
        fixture.outbox.settings.program.clone_from(&programs[sequence[0]]);
        let mut relay = fixture.start_and_deliver(40).await;

        // At 4 events per second, the resend lasts long enough to be interrupted.
        // `start_and_deliver` has emptied `accepted`, the webhook's list of event numbers,
        // so the checks below see only what arrives from now on.
        fixture.assert_exit_and_output(0, "resend --all --rate 4 --no-wait", "");
        for (event, next) in [(8, sequence[1]), (20, sequence[2])] {
            fixture.wait_for_delivery(event).await;
            relay.kill();
            fixture.outbox.settings.program.clone_from(&programs[next]);
            relay = Relay::streaming(&fixture.outbox.settings).await;
        }

        fixture.assert_exit_and_output(0, command, "");
        // Only the current binary can list incomplete keys, which the next check needs.
        fixture.outbox.settings.program.clone_from(&programs[NEW]);
        fixture.assert_key_ends_on(40);
        let has_resent_all = (1..=40).all(|n| fixture.accepted.lock().contains(&n));
        assert!(has_resent_all, "the resend has skipped an event");
    }
}

/// An old `resend` command must report an incomplete key, and a rollback must keep it listed.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binaries: make test-upgrade"]
async fn the_old_command_fails_for_an_incomplete_key_and_the_old_relay_keeps_it() {
    let mut fixture = Fixture::new("wal", ADD_XID_COLUMN).await;
    let Some([old, new]) = old_and_new_binaries(&fixture) else { return };
    let mut relay = fixture.start_and_deliver(2).await;
    fixture.respond_by_event_number(|n| if n == 2 { 422 } else { 204 });

    // The old binary asks the current relay for a resend. The newest event is rejected, which
    // leaves the key incomplete.
    fixture.outbox.settings.program = old;
    fixture.assert_exit_and_output(1, "resend --all", "1 key");
    relay.terminate().await;
    // Roll back, and run the old release's `init`, relay and `clean`.
    fixture.init();
    let _relay = Relay::streaming(&fixture.outbox.settings).await;
    fixture.assert_exit_and_output(0, "clean --keep 1ms", "2 rows");

    // `--dismiss` prints the key, which shows that it was still listed.
    fixture.outbox.settings.program = new;
    fixture.assert_exit_and_output(0, "resend --dismiss --reason test", "order/a");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binaries: make test-upgrade"]
async fn either_release_delivers_a_parked_dead_letter_of_the_other() {
    for (first, second) in [(OLD, NEW), (NEW, OLD)] {
        let mut fixture = Fixture::new("wal", ADD_XID_COLUMN).await;
        let Some(programs) = old_and_new_binaries(&fixture) else { return };
        fixture.set_config("routes.0.dead_letter", json!({"path": "/dead"}));
        // The route rejects the event, and the dead-letter path answers 404, so the dead letter is
        // parked.
        fixture.respond_with_dead_letter_status(|_| 422, 404);
        fixture.outbox.settings.program.clone_from(&programs[first]);
        let mut relay = Relay::streaming(&fixture.outbox.settings).await;
        fixture.insert_events([1]).await;
        fixture.outbox.wait_settled_with_parked([1]).await;
        relay.terminate().await;

        // The route still rejects the event, but the dead-letter path now accepts it.
        fixture.respond_by_event_number(|_| 422);
        fixture.outbox.settings.program.clone_from(&programs[second]);
        let _relay = fixture.start_relay();
        fixture.outbox.wait_settled_with_parked([]).await;
        let accepted_requests = fixture.server.read(/* skipped */ 0);
        assert!(accepted_requests[0].destination.contains("/dead"));
    }
}
