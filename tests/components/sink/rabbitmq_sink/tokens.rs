//! Tests the RabbitMQ sink with expiring tokens, on a private node with the OAuth 2 plugin.
//!
//! An expired token must not make the sink return or reject an event, because a relay could then
//! park it.

use std::collections::HashSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use pgoutbox_config::{PasswordSource, Secret, SecretCommand};
use ring::hmac;
use serde_json::json;
use tokio::time::{Instant, interval};

use super::setup::{self, config, event};
use crate::sink::driver::SinkDriver;
use crate::support::{
    Database, EXCHANGE, PrivateRabbit, QueueKind, Rabbit, RabbitReader, RabbitVersion, Relay,
    Server, Settings, wait_until,
};

const SIGNING_KEY: &[u8] = b"the key that signs the tokens of this test";
const TOKEN_LIFETIME: Duration = Duration::from_secs(6);
const EVENTS_PER_BATCH: usize = 5;

/// A token that expires causes a reset. This limit tolerates a starved machine that misses some
/// renewals, but not a sink that never renews.
const MAX_RESETS: usize = 20;

#[tokio::test(flavor = "multi_thread")]
async fn tokens_expire_under_traffic_without_failing_or_reordering_an_event() {
    let backend = [("auth_backends.2", "rabbit_auth_backend_oauth2")];
    let broker =
        PrivateRabbit::start_with_oauth(RabbitVersion::Newest, SIGNING_KEY, &backend).await;
    let folder = tempfile::tempdir().unwrap();
    let password_file = folder.path().join("password");
    let printed_file = folder.path().join("printed");
    let command = SecretCommand {
        program: "cat".to_owned(),
        arguments: vec![Secret::new(printed_file.to_str().unwrap())],
    };
    let file_source = PasswordSource::File(password_file.clone());
    tokio::join!(
        Box::pin(run_scenario(&broker, file_source, &password_file)),
        Box::pin(run_scenario(&broker, PasswordSource::Command(command), &printed_file)),
    );
}

/// RabbitMQ's authentication cache accepts each token renewal, but leaves the connection with its
/// first token.
#[tokio::test(flavor = "multi_thread")]
async fn a_renewal_that_the_authentication_cache_ignores_causes_a_reconnect() {
    let backend = [
        ("auth_backends.2", "cache"),
        ("auth_cache.cached_backend", "rabbit_auth_backend_oauth2"),
        ("auth_cache.cache_ttl", "500"),
    ];
    let broker =
        PrivateRabbit::start_with_oauth(RabbitVersion::Newest, SIGNING_KEY, &backend).await;
    let rabbit = Rabbit::create_on(broker.node(), "cached");
    rabbit.create_layout(QueueKind::Classic);
    let database = Database::create(Server::Newest, "cached").await;
    database.create_outbox().await;
    let folder = tempfile::tempdir().unwrap();
    let token_file = folder.path().join("token");
    let url = broker.node().url("relay", "unused", rabbit.name());
    let sink = json!({"url": url, "password_command": ["cat", token_file]});
    let settings = Settings::rabbit(&database, &rabbit).with("sinks.tasks.rabbitmq", sink);
    Relay::init(&settings, &database.admin_url());

    write_token(&token_file, TOKEN_LIFETIME);
    let issuer = tokio::spawn(issue_tokens(token_file));
    let mut relay = Relay::streaming(&settings).await;
    let logged_in_before = Instant::now();
    wait_until("the first token to expire", async || {
        (logged_in_before.elapsed() > TOKEN_LIFETIME + Duration::from_secs(2)).then_some(())
    })
    .await;

    database.insert("order", "a", 1).await;
    // The event must be delivered, and not parked because of the expired token.
    let is_counted = |count: &serde_json::Value| count.as_u64() > Some(0);
    let status = relay
        .wait_status("an outcome", |it| {
            is_counted(&it["sinks"][0]["delivered"]) || is_counted(&it["parked"]["events"])
        })
        .await;
    assert_eq!(status["sinks"][0]["delivered"], 1, "{status}");
    issuer.abort();
}

/// Checks the sink while its tokens are renewed, after the last one expires, and when a token lacks
/// a permission. `source` yields the content of `token_file`.
async fn run_scenario(broker: &PrivateRabbit, source: PasswordSource, token_file: &Path) {
    let rabbit = Rabbit::create_on(broker.node(), "tokens");
    rabbit.create_layout(QueueKind::Classic);
    let mut config = config(&[broker.node().url("relay", "unused", rabbit.name())]);
    config.password = Some(source);
    config.max_unsettled_per_key = EVENTS_PER_BATCH;

    let issuer = tokio::spawn(issue_tokens(token_file.to_owned()));
    let mut driver =
        wait_until("a login", async || setup::start_with_config(&config, &[]).await.ok()).await;
    outlive_three_tokens_on_one_channel(&mut driver).await;

    // Remove the token's file, so that the sink cannot renew its token. The expiry then blocks the
    // whole sink, and no destination is blamed.
    issuer.abort();
    issuer.await.unwrap_err();
    fs::remove_file(token_file).unwrap();
    wait_until("the last token to expire", async || {
        send_batch(&mut driver).await;
        driver.blocked_code(None).is_some().then_some(())
    })
    .await;
    // A new token, which outlasts the test, unblocks the sink.
    write_token(token_file, Duration::from_secs(3600));
    driver.run_until_settled().await;
    assert!(driver.returned.is_empty(), "{:?}", driver.returned);
    assert_delivered_in_order(&rabbit, driver.settled_count()).await;

    // The token is valid, but does not allow publishing to `amq.topic`. The sink reports that, and
    // retries without reconnecting.
    let reconnects = driver.metrics.reconnects.get();
    driver.push([event("amq.topic", "order", "forbidden", /* ordering key */ None, "")]);
    driver.run_until("repeated refusals", |driver| driver.returned_count("403") >= 10).await;
    let refused = driver.returned.iter().find(|returned| returned.code == "403").unwrap();
    assert!(refused.failure.known_fix().unwrap().contains("token's scopes"), "{refused:?}");
    // On a starved machine, the connection may still have had one of the short-lived tokens, which
    // causes one reconnect.
    assert!(driver.metrics.reconnects.get() <= reconnects + 1);
    driver.stop().await;
}

/// Sends events until three token lifetimes have passed without a reset.
async fn outlive_three_tokens_on_one_channel(driver: &mut SinkDriver) {
    let mut stable_since = Instant::now();
    while stable_since.elapsed() < TOKEN_LIFETIME * 3 {
        let resets = driver.resets;
        send_batch(driver).await;
        driver.run_until_settled().await;
        if driver.resets > resets {
            assert!(driver.resets <= MAX_RESETS, "the token is not renewed");
            stable_since = Instant::now();
        }
    }
}

/// Sends the next numbered events of one key, and waits until they are delivered or the sink is
/// blocked.
async fn send_batch(driver: &mut SinkDriver) {
    let first = driver.settled_count() + driver.unsettled_count();
    let ordering_key = Some(1);
    driver.push((first..first + EVENTS_PER_BATCH).map(|number| {
        let text = number.to_string();
        event(EXCHANGE, "order", &text, ordering_key, text.clone())
    }));
    // This only limits the rate of the traffic.
    driver.run_for(Duration::from_millis(100)).await;
    driver
        .run_until("a batch", |driver| {
            assert!(driver.returned.is_empty(), "{:?}", driver.returned);
            driver.unsettled_count() == 0 || driver.blocked_code(None).is_some()
        })
        .await;
}

/// Asserts that the queue has all events in the order of their numbers, apart from duplicates.
async fn assert_delivered_in_order(rabbit: &Rabbit, event_count: usize) {
    let mut reader = RabbitReader::new(rabbit, &["order"]).await;
    let messages = reader.read_to_end().await;
    let mut numbers: Vec<usize> =
        messages.iter().map(|message| message.text().parse().unwrap()).collect();
    let mut seen = HashSet::new();
    numbers.retain(|number| seen.insert(*number));
    assert_eq!(numbers, Vec::from_iter(0..event_count));
}

/// Keeps a fresh token in `file`, as an identity provider's agent would.
async fn issue_tokens(file: PathBuf) {
    let mut ticks = interval(Duration::from_millis(250));
    loop {
        ticks.tick().await;
        write_token(&file, TOKEN_LIFETIME);
    }
}

/// Atomically replaces `file` with a token that may publish only to [`EXCHANGE`].
fn write_token(file: &Path, lifetime: Duration) {
    let expiry = SystemTime::UNIX_EPOCH.elapsed().unwrap() + lifetime;
    let scope = format!("rabbitmq.write:*/{EXCHANGE}/*");
    let header = json!({"alg": "HS256", "typ": "JWT", "kid": "k"});
    let claims =
        json!({"sub": "relay", "aud": ["rabbitmq"], "exp": expiry.as_secs(), "scope": [scope]});
    let signed = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, SIGNING_KEY), signed.as_bytes());

    let draft = file.with_extension("new");
    fs::write(&draft, format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature))).unwrap();
    fs::rename(draft, file).unwrap();
}
