//! Makes a released binary leave unfinished work in its recorded state, and checks that the current
//! binary finishes it after the upgrade. The work is one incomplete key and one parked dead letter.
//!
//! The incomplete key is `refund/r-1`, and the dead letter has the aggregate type `complaint`.
//! These events go to a webhook, so that the upgrade tests' checks of the Kafka topics do not see
//! them.

use serde_json::json;
use tokio::task::block_in_place;

use super::deployment::run_successfully;
use crate::support::{HttpMock, Relay, Settings, wait_until};

/// Inserts the refunds 114 and 115, which share a key, and the complaint 116, which becomes a dead
/// letter. It runs in the same transaction as `tests/upgrade/seed.sql`, whose events are numbered
/// up to 113.
pub(super) const SEED_SQL: &str = "
    INSERT INTO outbox (id, aggregate_type, aggregate_id, type, payload, created_at)
    SELECT lpad(n::text, 32, '0')::uuid, CASE WHEN n <= 115 THEN 'refund' ELSE 'complaint' END,
           'r-1', 'leftover', jsonb_build_object('n', n), now() - interval '2 days'
    FROM generate_series(114, 116) AS n";

/// The name of the webhook's sink.
pub(super) const WEBHOOK_SINK: &str = "hooks";

const NEWEST_REFUND_PAYLOAD: &str = r#"{"n": 115}"#;

/// The webhook that receives the refunds, the complaint and its dead letter.
pub(super) struct UnfinishedWork {
    webhook: HttpMock,
}

impl UnfinishedWork {
    /// Starts the webhook for the released binary. It rejects the complaint and any resend of the
    /// newest refund, and is unavailable for dead letters.
    pub(super) async fn with_failing_webhook() -> Self {
        // The mock passes in the raw text of a request, and takes the status code and body of the
        // response.
        let answer = |request: &str| {
            let is_resent = request.to_lowercase().contains("pgoutbox-resent");
            let status = if request.starts_with("POST /dead") {
                503
            } else if request.starts_with("POST /complaints")
                || (is_resent && request.contains(NEWEST_REFUND_PAYLOAD))
            {
                422
            } else {
                200
            };
            (status, String::new())
        };
        Self { webhook: HttpMock::start(answer).await }
    }

    /// Starts the webhook for the current binary. The webhook accepts every request.
    pub(super) async fn with_accepting_webhook() -> Self {
        Self { webhook: HttpMock::start(|_| (200, String::new())).await }
    }

    /// Adds the webhook sink to `settings`, and puts its routes before the one existing route.
    pub(super) fn add_sink_and_routes(&self, settings: Settings) -> Settings {
        let file: serde_json::Value = serde_json::from_str(&settings.text()).unwrap();
        let routes = json!([
            {"match": {"aggregate_type": "refund"}, "sink": WEBHOOK_SINK, "path": "/refunds"},
            {"match": {"aggregate_type": "complaint"}, "sink": WEBHOOK_SINK, "path": "/complaints",
             "dead_letter": {"path": "/dead"}},
            file["routes"][0],
        ]);
        let url_key = format!("sinks.{WEBHOOK_SINK}.http.url");
        settings.with(&url_key, self.webhook.url.as_str()).with("routes", routes)
    }

    /// Makes the running release resend the refunds. The webhook rejects the newest one, which
    /// leaves their key incomplete.
    pub(super) fn make_key_incomplete(released: &Settings) {
        let arguments = ["--aggregate-type", "refund"];
        let output = block_in_place(|| Relay::command(released, "resend", &arguments));
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        assert!(incomplete_keys_report(released).contains("refund/r-1"));
    }

    /// Checks that the running relay delivers the parked complaint to the dead letter path, and can
    /// repair the incomplete key.
    pub(super) async fn assert_finished(&self, current: &Settings) {
        let letters = wait_until("the dead letter", async || {
            Some(self.take_requests()).filter(|requests| !requests.is_empty())
        })
        .await;
        for letter in letters {
            // A dead letter carries the status code of the original rejection.
            assert!(letter.starts_with("POST /dead") && letter.contains("422"), "{letter}");
        }

        assert!(incomplete_keys_report(current).contains("refund/r-1"));
        run_successfully(current, "resend", &["--incomplete"]);
        let repair = self.take_requests();
        assert!(repair.last().is_some_and(|it| it.contains(NEWEST_REFUND_PAYLOAD)), "{repair:#?}");
        assert!(incomplete_keys_report(current).contains("no incomplete keys"));
    }

    /// Returns the requests since the last call, without the empty entries of connections on which
    /// the sink sent nothing.
    pub(super) fn take_requests(&self) -> Vec<String> {
        let mut requests = self.webhook.take_requests();
        requests.retain(|request| !request.is_empty());
        requests
    }
}

/// Returns the output of `resend --incomplete --dry-run`, which lists the incomplete keys.
fn incomplete_keys_report(settings: &Settings) -> String {
    let output =
        block_in_place(|| Relay::command(settings, "resend", &["--incomplete", "--dry-run"]));
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}
