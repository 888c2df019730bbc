//! Tests how the Kafka sink authenticates with TLS and SCRAM, and how it explains a failed login.
//!
//! The broker has one listener for each kind of login. `Plain` has no TLS, `Tls` needs no login,
//! `Mutual` requires a client certificate, and `Scram` accepts the user `relay` with the password
//! `secret`. Error codes such as `_SSL` are librdkafka's.

use std::fs;
use std::time::Duration;

use pgoutbox_config::KafkaConfig;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use tempfile::NamedTempFile;

use super::broker::Broker;
use super::setup::{self, event};
use crate::support::{Certificates, KafkaListener};

/// All cases share one broker, because a broker is slow to start.
#[tokio::test(flavor = "multi_thread")]
async fn tls_and_scram_accept_valid_logins_and_explain_invalid_ones() {
    let certificates =
        Certificates::new(/* CA name */ "pgoutbox tests", /* host */ "127.0.0.1");
    let broker = Broker::with_tls(&certificates).await;
    let path = |path: std::path::PathBuf| path.to_str().unwrap().to_owned();
    let ca_file = path(certificates.ca_certificate());
    let (certificate, key) = certificates.issue_client_certificate("relay");
    let certificate = path(certificate);
    let key = path(key);
    let tls = [("security.protocol", "ssl"), ("ssl.ca.location", &ca_file)];
    let identity = [("ssl.certificate.location", &*certificate), ("ssl.key.location", &*key)];
    let scram = |password| {
        [
            ("security.protocol", "sasl_ssl"),
            ("ssl.ca.location", &*ca_file),
            ("sasl.mechanism", "SCRAM-SHA-512"),
            ("sasl.username", "relay"),
            ("sasl.password", password),
        ]
    };

    for (listener, properties) in [
        (KafkaListener::Tls, tls.to_vec()),
        (KafkaListener::Mutual, [tls, identity].concat()),
        (KafkaListener::Scram, scram("secret").to_vec()),
    ] {
        assert_delivers(&broker, &broker.sink_config_for_listener(listener, &properties)).await;
    }

    assert_password_file_is_reread(&broker, &scram("secret")).await;

    let without_ca = [("security.protocol", "ssl")];
    assert_login_fails(
        &broker.sink_config_for_listener(KafkaListener::Tls, &without_ca),
        "_SSL",
        "ssl.ca.location",
    )
    .await;
    let anonymous = broker.sink_config_for_listener(KafkaListener::Mutual, &tls);
    assert_login_fails(&anonymous, "_TRANSPORT", "ssl.certificate.location").await;
    let wrong_password = broker.sink_config_for_listener(KafkaListener::Scram, &scram("wrong"));
    assert_login_fails(&wrong_password, "_AUTHENTICATION", "sasl.password").await;
    // The broker's certificate is valid only for its IP address.
    let mut by_host_name = broker.sink_config_for_listener(KafkaListener::Tls, &tls);
    by_host_name.brokers = vec![by_host_name.brokers[0].replace("127.0.0.1", "localhost")];
    assert_login_fails(&by_host_name, "_SSL", "localhost").await;

    // TLS on a plaintext listener, or the reverse, looks like a broker that is restarting, so the
    // failure is transient.
    let failure =
        expect_start_failure(&broker.sink_config_for_listener(KafkaListener::Plain, &tls)).await;
    assert_protocol_mismatch(&failure);
    assert_protocol_mismatch(
        &expect_start_failure(&broker.sink_config_for_listener(KafkaListener::Tls, &[])).await,
    );
}

/// Checks that each new connection reads the password file again. Idle connections close after 200
/// ms, so each event opens a new one.
async fn assert_password_file_is_reread(broker: &Broker, login: &[(&str, &str)]) {
    let topic = broker.create_topic(1, &[]).await;
    let file = NamedTempFile::new().unwrap();
    let properties = [login, &[("connections.max.idle.ms", "200")]].concat();
    let mut config = broker.sink_config_for_listener(KafkaListener::Scram, &properties);
    config.password_file = Some(file.path().to_owned());
    fs::write(file.path(), "secret").unwrap();
    let mut driver = setup::start_with_config(&config, &[&topic]).await.expect("the sink starts");

    // Keep sending until a new connection has failed with the wrong password.
    fs::write(file.path(), "wrong").unwrap();
    while driver.is_connected() {
        driver.push([event(&topic, "k", vec![1])]);
        driver.run_for(Duration::from_secs(1)).await;
    }

    fs::write(file.path(), "secret").unwrap();
    driver.run_until_settled().await;
    driver.stop().await;
}

fn assert_protocol_mismatch(failure: &Failure) {
    assert_eq!(failure.class(), FailureClass::Transient, "{failure}");
    let fix = failure.known_fix();
    assert!(fix.is_some_and(|it| it.contains("security.protocol")), "{failure}: {fix:?}");
}

pub(crate) async fn assert_delivers(broker: &Broker, config: &KafkaConfig) {
    let topic = broker.create_topic(1, &[]).await;
    let mut driver = setup::start_with_config(config, &[&topic]).await.expect("the sink starts");
    driver.push((0..10u8).map(|number| event(&topic, "k", vec![number])));
    driver.run_until_settled().await;
    assert_eq!(broker.read(&topic).len(), 10);
    driver.stop().await;
}

/// Asserts that the sink fails to start with `code`, and that the message or its fix contains
/// `word`. Neither may reveal the test's invalid password, which is `wrong`.
async fn assert_login_fails(config: &KafkaConfig, code: &str, word: &str) {
    let failure = expect_start_failure(config).await;
    let text = format!("{failure}; {}", failure.known_fix().unwrap_or(""));
    assert_eq!(
        (failure.class(), failure.error_code()),
        (FailureClass::Fixable, Some(code)),
        "{text}"
    );
    assert!(text.contains(word), "{text}");
    assert!(!text.contains("wrong"), "{text}");
}

pub(crate) async fn expect_start_failure(config: &KafkaConfig) -> Failure {
    setup::start_with_config(config, &[]).await.err().expect("the sink started unexpectedly")
}
