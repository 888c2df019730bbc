//! Makes a released binary leave a pause in its recorded state, and checks that the current binary
//! obeys it.
//!
//! The paused sink is the webhook of [`UnfinishedWork`], so the pause holds back the parked dead
//! letter, but no Kafka record.

use serde_json::Value;

use super::deployment::{Deployment, run_successfully};
use super::unfinished_work::{UnfinishedWork, WEBHOOK_SINK};
use crate::support::Relay;

const REASON: &str = "receiver upgrade";

/// Selects the JSON document that lists the pauses. They have their own row of `pgoutbox.relay`,
/// which reuses the existing column `polled` for its JSON. The row is named after the slot, which
/// has the database's name.
const PAUSES_QUERY: &str =
    "SELECT polled FROM pgoutbox.relay WHERE slot = current_database() || '/pause/state'";

/// A pause as the release stored it.
pub(super) struct StoredPause(Value);

impl StoredPause {
    /// Pauses the webhook with the released binary. The pause has no expiry, so it still applies
    /// when the fixture is loaded.
    pub(super) fn create(deployment: &Deployment) {
        let arguments = ["--sink", WEBHOOK_SINK, "--reason", REASON];
        run_successfully(&deployment.released_settings(), "pause", &arguments);
    }

    /// Reads the pause of a loaded fixture. Call this before the current binary can change it.
    pub(super) async fn read(deployment: &Deployment) -> Self {
        let json = deployment.database.sql().value(PAUSES_QUERY).await;
        let json = json.expect("the fixture has no pause: run `dev/test-upgrade record`");
        let mut document: Value = serde_json::from_str(&json).unwrap();
        let pause = document["pauses"][0].take();
        assert_eq!(pause["sink"], WEBHOOK_SINK, "{json}");
        assert_eq!(pause["reason"], REASON, "{json}");
        Self(pause)
    }

    /// Checks that `relay` reports the pause as it was stored, and has sent nothing to the webhook
    /// of `work`.
    pub(super) async fn assert_obeyed(&self, relay: &mut Relay, work: &UnfinishedWork) {
        let status =
            relay.wait_status("the pause", |it| it["paused"][0]["is_drained"] == true).await;
        for field in ["sink", "reason", "operator", "since", "until"] {
            assert_eq!(status["paused"][0][field], self.0[field], "`{field}` in {status}");
        }
        assert_eq!(work.take_requests(), Vec::<String>::new());
    }

    /// Ends the pause with the current binary.
    pub(super) fn resume(deployment: &Deployment) {
        run_successfully(&deployment.current_settings, "resume", &["--sink", WEBHOOK_SINK]);
    }
}
