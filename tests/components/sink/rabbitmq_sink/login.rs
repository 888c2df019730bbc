//! Tests how the RabbitMQ sink chooses a host and authenticates, and how it explains a failed
//! login.
//!
//! The AMQP code 403 is `ACCESS_REFUSED`, and 530 is `NOT_ALLOWED`. A proxy's `cut` closes all its
//! connections, including new ones, until `resume`.

use std::fs;

use pgoutbox_config::{PasswordSource, RabbitMqConfig, Sasl, TlsFiles};
use pgoutbox_primitives::failure::{Failure, FailureClass};
use serde_json::json;
use tempfile::NamedTempFile;

use super::confirms::numbered_event;
use super::setup::{self, config};
use crate::support::{Certificates, PrivateRabbit, Proxy, QueueKind, Rabbit, RabbitVersion};

on_rabbitmq!(
    a_rejected_login_fails_the_start,
    a_token_that_exceeds_the_first_frame_is_named_as_the_cause,
    a_connection_limit_is_a_transient_failure,
    hosts_are_tried_in_turn,
    amqps_works_with_a_private_ca_and_a_client_certificate,
    a_new_password_in_its_file_is_used_by_the_next_connection,
);
on_each_rabbitmq!(a_channel_limit_is_a_transient_failure);

/// Starts a sink that must fail. Returns the failure's class, its error code (or `""`) and the
/// failure itself.
async fn expect_start_failure(config: &RabbitMqConfig) -> (FailureClass, String, Failure) {
    let failure = setup::start_with_config(config, &[]).await.err().expect("the sink started");
    let code = failure.error_code().unwrap_or("").to_owned();
    (failure.class(), code, failure)
}

async fn a_rejected_login_fails_the_start(version: RabbitVersion) {
    let rabbit = Rabbit::create(version, "login");
    let node = rabbit.node();
    // A URL is built from the user, the password and the virtual host.
    let wrong_password = config(&[node.url(rabbit.name(), "wrong", rabbit.name())]);
    let (class, code, failure) = expect_start_failure(&wrong_password).await;
    assert_eq!((class, code.as_str()), (FailureClass::Fixable, "403"), "{failure}");
    assert!(!failure.to_string().contains("wrong"), "the failure reveals the password");

    let unknown_vhost = config(&[node.url("guest", "guest", "nowhere")]);
    let (class, code, failure) = expect_start_failure(&unknown_vhost).await;
    assert_eq!((class, code.as_str()), (FailureClass::Fixable, "530"), "{failure}");
    assert!(failure.to_string().contains("nowhere"));

    // Nothing listens on port 1.
    let (class, code, failure) =
        expect_start_failure(&config(&["amqp://127.0.0.1:1".to_owned()])).await;
    assert_eq!((class, code.as_str()), (FailureClass::Transient, "connection"), "{failure}");

    // For the management port, the fix suggests the usual AMQP port.
    let management = format!("amqp://127.0.0.1:{}", node.management.port());
    let (_, _, failure) = expect_start_failure(&config(&[management])).await;
    assert!(failure.known_fix().is_some_and(|fix| fix.contains("5672")), "{failure:?}");

    let tls_to_plaintext_port = config(&[format!("amqps://localhost:{}", node.port)]);
    let (class, _, failure) = expect_start_failure(&tls_to_plaintext_port).await;
    assert_eq!(class, FailureClass::Fixable, "{failure}");
}

async fn a_token_that_exceeds_the_first_frame_is_named_as_the_cause(version: RabbitVersion) {
    let rabbit = Rabbit::create(version, "token");
    // A token is sent as the password. This one is too long for the broker's limit on the frames of
    // a login, `initial_frame_max`.
    let url = rabbit.node().url(rabbit.name(), &"t".repeat(10_000), rabbit.name());
    let (_, _, failure) = expect_start_failure(&config(&[url])).await;
    assert!(failure.to_string().contains("token of 10000 bytes"), "{failure}");
    assert!(failure.known_fix().unwrap().contains("initial_frame_max"), "{failure:?}");
}

async fn a_connection_limit_is_a_transient_failure(version: RabbitVersion) {
    let rabbit = Rabbit::create(version, "limit");
    let management = rabbit.node().management;
    let config = config(&[rabbit.relay_url()]);
    for kind in ["vhost-limits", "user-limits"] {
        let limit = [kind, rabbit.name(), "max-connections"];
        management.put(&limit, &json!({"value": 0}));
        let (class, code, failure) = expect_start_failure(&config).await;
        assert_eq!((class, code.as_str()), (FailureClass::Transient, "530"), "{kind}: {failure}");
        assert!(failure.known_fix().unwrap().contains("raise the connection limit"), "{failure:?}");

        management.put(&limit, &json!({"value": 100}));
        let driver = setup::start(rabbit.relay_url()).await;
        driver.stop().await;
    }
}

async fn a_channel_limit_is_a_transient_failure(version: RabbitVersion) {
    let rabbit = Rabbit::create(version, "channels");
    let limit = ["user-limits", rabbit.name(), "max-channels"];
    rabbit.node().management.put(&limit, &json!({"value": 0}));
    let (class, code, failure) = expect_start_failure(&config(&[rabbit.relay_url()])).await;
    assert_eq!((class, code.as_str()), (FailureClass::Transient, "530"), "{failure}");
    assert!(failure.known_fix().unwrap().contains("`max-channels`"), "{failure:?}");
}

async fn hosts_are_tried_in_turn(version: RabbitVersion) {
    let rabbit = Rabbit::create(version, "hosts");
    rabbit.create_layout(QueueKind::Quorum);
    let first = Proxy::start(rabbit.node().port).await;
    let second = Proxy::start(rabbit.node().port).await;
    first.cut();
    let urls = [&first, &second].map(|proxy| rabbit.relay_url_through(proxy.port()));
    let mut driver =
        setup::start_with_config(&config(&urls), &[]).await.expect("the second host is not used");
    driver.push((0..10).map(|number| numbered_event("order", number, number)));
    driver.run_until_settled().await;

    first.resume();
    second.cut();
    driver.push((10..20).map(|number| numbered_event("order", number, number)));
    driver.run_until_settled().await;
    driver.stop().await;
}

async fn a_new_password_in_its_file_is_used_by_the_next_connection(version: RabbitVersion) {
    let rabbit = Rabbit::create(version, "rotated");
    rabbit.create_layout(QueueKind::Classic);
    let file = NamedTempFile::new().unwrap();
    let rotate = |password: &str| {
        rabbit.node().ctl(&["change_password", rabbit.name(), password]);
        fs::write(file.path(), password).unwrap();
    };
    rotate("first");
    let mut config = config(&[rabbit.relay_url()]);
    config.password = Some(PasswordSource::File(file.path().to_owned()));
    let mut driver =
        setup::start_with_config(&config, &[]).await.expect("the password file is not used");

    rotate("second");
    driver.push((0..10).map(|number| numbered_event("order", number, number)));
    driver.run_until_settled().await;
    assert_eq!(driver.resets, 0, "the password change has closed the existing connection");

    rabbit.close_connections();
    driver.push((10..20).map(|number| numbered_event("order", number, number)));
    driver.run_until_settled().await;
    driver.stop().await;
}

async fn amqps_works_with_a_private_ca_and_a_client_certificate(version: RabbitVersion) {
    let certificates =
        Certificates::new(/* CA name */ "pgoutbox tests", /* host */ "localhost");
    let node =
        PrivateRabbit::start_with_tls(version, &certificates, /* broker settings */ &[]).await;
    let rabbit = Rabbit::create_on(node.node(), "tls");
    rabbit.create_layout(QueueKind::Classic);
    // With SASL EXTERNAL, the broker takes the certificate's common name as the user name.
    let (certificate, key) = certificates.issue_client_certificate(rabbit.name());
    let url = format!("amqps://localhost:{}/{}", node.node().tls_port, rabbit.name());
    let mut config = config(&[url]);
    config.sasl = Sasl::External;

    // Without the CA, the broker's certificate is not trusted.
    let (_, _, failure) = expect_start_failure(&config).await;
    assert_eq!(failure.class(), FailureClass::Fixable, "{failure}");
    assert!(failure.known_fix().is_some_and(|fix| fix.contains("ca_file")), "{failure:?}");

    config.tls = TlsFiles {
        ca_file: Some(certificates.ca_certificate()),
        identity: Some((certificate, key)),
        // No server certificate is exempt from the usual verification.
        pinned: None,
    };
    let mut driver =
        setup::start_with_config(&config, &[]).await.expect("the certificate login failed");
    driver.push((0..100).map(|number| numbered_event("order", number, number)));
    driver.run_until_settled().await;
    driver.stop().await;

    // A valid certificate of an unknown user is rejected.
    let (certificate, key) = certificates.issue_client_certificate("somebody else");
    config.tls.identity = Some((certificate, key));
    let (class, code, failure) = expect_start_failure(&config).await;
    assert_eq!((class, code.as_str()), (FailureClass::Fixable, "403"), "{failure}");
}
