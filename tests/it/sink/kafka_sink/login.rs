//! Tests how the Kafka sink authenticates with TLS and SCRAM, and how it explains a failed login.

use std::fs;
use std::time::Duration;

use pgoutbox::internals::config::KafkaConfig;
use pgoutbox::internals::failure::{Class, Failure};
use tempfile::NamedTempFile;

use super::broker::Broker;
use super::setup::{self, event};
use crate::support::{Certificates, KafkaListener};

/// All cases share one broker, because a broker is slow to start.
#[tokio::test(flavor = "multi_thread")]
async fn tls_and_scram_let_in_whom_they_should() {
    let certificates = Certificates::new("pgoutbox tests", "127.0.0.1");
    let broker = Broker::with_tls(&certificates).await;
    let path = |path: std::path::PathBuf| path.to_str().unwrap().to_owned();
    let ca_file = path(certificates.authority());
    let (certificate, key) = certificates.client("relay");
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
        delivers(&broker, &broker.config_of(listener, &properties)).await;
    }

    the_next_connection_has_the_password_of_its_file(&broker, &scram("secret")).await;

    let without_ca = [("security.protocol", "ssl")];
    refuses(&broker.config_of(KafkaListener::Tls, &without_ca), "_SSL", "ssl.ca.location").await;
    let anonymous = broker.config_of(KafkaListener::Mutual, &tls);
    refuses(&anonymous, "_TRANSPORT", "ssl.certificate.location").await;
    let wrong_password = broker.config_of(KafkaListener::Scram, &scram("wrong"));
    refuses(&wrong_password, "_AUTHENTICATION", "sasl.password").await;
    // The broker's certificate is valid only for its IP address.
    let mut by_host_name = broker.config_of(KafkaListener::Tls, &tls);
    by_host_name.brokers = vec![by_host_name.brokers[0].replace("127.0.0.1", "localhost")];
    refuses(&by_host_name, "_SSL", "localhost").await;

    // TLS on a plaintext listener, or the reverse, looks like a broker that is restarting, so the failure is transient.
    let failure = refusal(&broker.config_of(KafkaListener::Plain, &tls)).await;
    is_about_the_port(&failure);
    is_about_the_port(&refusal(&broker.config_of(KafkaListener::Tls, &[])).await);
}

/// Checks that each new connection reads the password file again. Idle connections close after 200 ms, so each event
/// opens a new one.
async fn the_next_connection_has_the_password_of_its_file(broker: &Broker, login: &[(&str, &str)]) {
    let topic = broker.create(1, &[]).await;
    let file = NamedTempFile::new().unwrap();
    let properties = [login, &[("connections.max.idle.ms", "200")]].concat();
    let mut config = broker.config_of(KafkaListener::Scram, &properties);
    config.password_file = Some(file.path().to_owned());
    fs::write(file.path(), "secret").unwrap();
    let mut driver = setup::with(&config, &[&topic]).await.expect("the sink starts");

    fs::write(file.path(), "wrong").unwrap();
    while driver.is_connected() {
        driver.push([event(&topic, "k", vec![1])]);
        driver.run_for(Duration::from_secs(1)).await;
    }

    fs::write(file.path(), "secret").unwrap();
    driver.run_to_end().await;
    driver.stop().await;
}

fn is_about_the_port(failure: &Failure) {
    assert_eq!(failure.class(), Class::Transient, "{failure}");
    let fix = failure.known_fix();
    assert!(fix.is_some_and(|it| it.contains("security.protocol")), "{failure}: {fix:?}");
}

pub(crate) async fn delivers(broker: &Broker, config: &KafkaConfig) {
    let topic = broker.create(1, &[]).await;
    let mut driver = setup::with(config, &[&topic]).await.expect("the sink starts");
    driver.push((0..10u8).map(|number| event(&topic, "k", vec![number])));
    driver.run_to_end().await;
    assert_eq!(broker.read(&topic).len(), 10);
    driver.stop().await;
}

/// Asserts that the sink fails to start with `code`, and that the message or its fix contains `word`. Neither may
/// reveal the test's invalid password, which is `wrong`.
async fn refuses(config: &KafkaConfig, code: &str, word: &str) {
    let failure = refusal(config).await;
    let text = format!("{failure}; {}", failure.known_fix().unwrap_or(""));
    assert_eq!((failure.class(), failure.peer_code()), (Class::Fixable, Some(code)), "{text}");
    assert!(text.contains(word), "{text}");
    assert!(!text.contains("wrong"), "{text}");
}

pub(crate) async fn refusal(config: &KafkaConfig) -> Failure {
    setup::with(config, &[]).await.err().expect("must fail")
}
