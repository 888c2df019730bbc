//! Tests that the sink replaces expiring credentials without a restart. They come from a profile's
//! `credential_process`.

use std::fs;

use tempfile::TempDir;

use super::server::Answer;
use super::{ORDERS, set_up};
use crate::common::amazon::Service;
use crate::support::sink_outbox::assert_complete_and_ordered;
use crate::support::{Relay, Settings, list_parked, wait_until};

#[tokio::test(flavor = "multi_thread")]
async fn credentials_are_refreshed_before_the_service_rejects_them() {
    let (server, mut outbox) = set_up(Service::Sqs).await;
    let process = CredentialProcess::install(&mut outbox.settings);
    process.provide("OLD", "6 seconds");
    let _relay = Relay::start(&outbox.settings);
    outbox.database.insert("order", "a", 0).await;
    let first = wait_until("the first batch", async || server.batches().pop()).await;
    assert_eq!(first.key_id, "OLD");

    process.provide("NEW", "1 day");
    // Each attempt writes another event, so that the sink keeps sending batches.
    let refreshed = wait_until("a batch with the new credentials", async || {
        outbox.database.insert("order", "a", 1).await;
        server.batches().pop().filter(|batch| batch.key_id == "NEW")
    })
    .await;
    assert_eq!(refreshed.session_token, "hush-NEW");
}

#[tokio::test(flavor = "multi_thread")]
async fn events_wait_until_rejected_credentials_are_renewed() {
    let (server, mut outbox) = set_up(Service::Sqs).await;
    let process = CredentialProcess::install(&mut outbox.settings);
    process.provide("OLD", "1 day");
    server.answer_with(|call| {
        if call.key_id == "NEW" {
            Answer::accept_all(call)
        } else {
            Answer::Error(403, "ExpiredToken")
        }
    });
    // With `refused: drop`, the events would be lost if the relay blamed them for the error.
    let mut relay =
        Relay::streaming(&outbox.settings.clone().with("routes.0.refused", "drop")).await;
    outbox.database.insert("order", "a", 0).await;
    outbox.database.insert("order", "a", 1).await;
    relay.wait_for_log(&["AWS rejects the relay's credentials"]).await;

    process.provide("NEW", "1 day");
    outbox.wait_settled_with_parked([]).await;
    assert_eq!(server.numbers(ORDERS), [0, 1]);
    assert!(!relay.log().contains("hush"), "a secret was logged");
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_credentials_block_the_relay_and_park_nothing() {
    for (service, code) in
        [(Service::Sqs, "InvalidClientTokenId"), (Service::Sns, "SignatureDoesNotMatch")]
    {
        let (server, outbox) = set_up(service).await;
        let mut relay = Relay::streaming(&outbox.settings).await;
        server.fail(ORDERS, code);
        outbox.insert_many(0..100).await;
        relay.wait_state("blocked").await;
        assert!(list_parked(&outbox.settings, &[]).is_empty(), "{code}");

        server.stop_failing();
        outbox.wait_settled_with_parked([]).await;
        assert_complete_and_ordered(&server.numbers(ORDERS), 100);
    }
}

/// A shell script that prints dummy credentials. Their secret parts contain `hush`.
struct CredentialProcess {
    dir: TempDir,
}

impl CredentialProcess {
    /// Makes the script the source of credentials in `settings`.
    fn install(settings: &mut Settings) -> Self {
        let dir = TempDir::new().unwrap();
        let config = dir.path().join("config");
        let script = dir.path().join("script");
        fs::write(&config, format!("[default]\ncredential_process = sh {}\n", script.display()))
            .unwrap();
        settings.environment.extend([
            // Keys in the environment take precedence over the profile, unless they are empty.
            ("AWS_ACCESS_KEY_ID", String::new()),
            ("AWS_SECRET_ACCESS_KEY", String::new()),
            ("AWS_PROFILE", "default".to_owned()),
            ("AWS_CONFIG_FILE", config.display().to_string()),
        ]);
        Self { dir }
    }

    /// Atomically replaces the script. Each lookup returns credentials that last for `lifetime`,
    /// such as "1 day".
    fn provide(&self, key_id: &str, lifetime: &str) {
        let script = format!(
            r#"printf '{{"Version": 1, "AccessKeyId": "{key_id}", "SecretAccessKey": "hush",
                "SessionToken": "hush-{key_id}", "Expiration": "%s"}}' "$(date -u -d '{lifetime}' +%FT%TZ)""#
        );
        let draft = self.dir.path().join("draft");
        fs::write(&draft, script).unwrap();
        fs::rename(draft, self.dir.path().join("script")).unwrap();
    }
}
