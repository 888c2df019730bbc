//! Tests how the Kafka sink authenticates with short-lived tokens (SASL OAUTHBEARER), against
//! brokers that verify them.
//!
//! A `TokenServer` is an OIDC endpoint, and `TokenCheck::Keys` makes the broker verify tokens with
//! that server's public keys.

use std::time::Duration;

use pgoutbox_config::{
    KafkaConfig, KafkaTokens, OidcClient, Secret, SecretCommand, TlsFiles, TokenSource,
};
use pgoutbox_primitives::failure::FailureClass;
use pgoutbox_sink_kafka::log::{TopicLogs, WantedHeaders};
use serde_json::json;

use super::broker::Broker;
use super::login::{assert_delivers, expect_start_failure};
use super::setup::{self, event};
use crate::support::{
    Database, KafkaListener, KafkaOptions, PrivateKafka, Reader, Relay, Server, Settings,
    TokenCheck, TokenServer, Topics, wait_while_progressing,
};

/// All cases share one broker, because a broker is slow to start. The valid client secret is `hush
/// hush`, and no failure may reveal a secret or a command's output.
#[tokio::test(flavor = "multi_thread")]
async fn tokens_authenticate_the_sink_and_are_renewed_while_it_is_idle() {
    let token_lifetime = Duration::from_secs(8);
    let server = TokenServer::start(token_lifetime).await;
    let tokens = Some(TokenCheck::Keys(server.keys()));
    let broker = Broker::start_dedicated(&KafkaOptions { tokens, ..KafkaOptions::default() }).await;
    let config = |source| {
        let properties =
            [("security.protocol", "sasl_plaintext"), ("sasl.mechanism", "OAUTHBEARER")];
        let config = broker.sink_config_for_listener(KafkaListener::Token, &properties);
        KafkaConfig { tokens: Some(KafkaTokens { source, extensions: vec![] }), ..config }
    };
    let command_config = |line: &str| {
        let arguments = vec![Secret::new("-c"), Secret::new(line)];
        config(TokenSource::Command(SecretCommand { program: "sh".to_owned(), arguments }))
    };
    let oidc_config = |secret: &str| {
        config(TokenSource::Oidc(OidcClient {
            url: server.url(),
            id: "relay".to_owned(),
            secret: Secret::new(secret),
            scope: Some("write:all".to_owned()),
            tls: TlsFiles::default(),
        }))
    };

    // The broker accepts only tokens for the audience `kafka`.
    assert_delivers(&broker, &command_config(&format!("echo {}", server.token("kafka")))).await;

    let partitions = 1;
    let topic = broker.create_topic(partitions, &[]).await;
    let mut driver = setup::start_with_config(&oidc_config("hush hush"), &[&topic])
        .await
        .expect("the sink starts");
    driver.push([event(&topic, "k", vec![1])]);
    driver.run_until_settled().await;
    // Stay idle until the sink has fetched five tokens, by which time its first tokens and their
    // SASL sessions have expired. `Err` reports the count so far, and the wait times out only
    // if that stops changing.
    wait_while_progressing("tokens to be renewed", async || match server.issued_count() {
        issued if issued >= 5 => Ok(()),
        issued => Err(issued),
    })
    .await;
    driver.push([event(&topic, "k", vec![2])]);
    driver.run_until_settled().await;
    // Both events have arrived, and the sink never had to discard its events in flight.
    assert_eq!((broker.read(&topic).len(), driver.resets), (2, 0));
    driver.stop().await;

    // The reader behind `verify` and `trace` authenticates with tokens too.
    let logs =
        TopicLogs::connect(&oidc_config("hush hush"), /* client ID */ "reader").await.unwrap();
    // A span is the range of offsets to read in one partition.
    let spans = logs.spans(&topic, /* since */ None).await.unwrap();
    // The test only counts the records, so it asks for none of their headers.
    let headers = WantedHeaders { ids: vec![], extra: vec![] };
    let records = logs.read(&topic, &spans, &headers).recv().await.unwrap().unwrap();
    assert_eq!(records.len(), 2);

    for (config, expected) in [
        (command_config("echo hush; exit 3"), "`token_command` failed with exit code 3"),
        (oidc_config("hush"), "did not issue a token to client `relay`: invalid_client"),
        (command_config(&format!("echo {}", server.token("others"))), "rejected the token"),
    ] {
        let failure = expect_start_failure(&config).await;
        assert_eq!(failure.class(), FailureClass::Fixable, "{failure}");
        let text = format!("{failure} {}", failure.known_fix().unwrap_or_default());
        assert!(text.contains(expected) && !text.contains("hush"), "{text}");
    }
}

/// With Amazon MSK's IAM authentication, the token is a URL that the client signs with its AWS
/// credentials. The test's broker imitates MSK, and verifies that signature with the secret access
/// key `hush`.
#[tokio::test(flavor = "multi_thread")]
async fn a_url_signed_with_aws_credentials_authenticates_the_relay() {
    let tokens = Some(TokenCheck::SignedUrls);
    let kafka = PrivateKafka::start(&KafkaOptions { tokens, ..KafkaOptions::default() }).await;
    let topics = Topics::new(&kafka.brokers(), "msk");
    let partitions = 1;
    let replicas = 1;
    topics.create("order", partitions, replicas, &[]).await;
    let database = Database::create(Server::Newest, "msk").await;
    database.create_outbox().await;
    let settings = Settings::new(&database, &topics);
    Relay::init(&settings, &database.admin_url());

    let settings = settings
        .with("sinks.events.kafka.brokers", json!([kafka.brokers_of(KafkaListener::Token)]))
        .with_kafka_property("security.protocol", "sasl_plaintext")
        .with_kafka_property("sasl.mechanism", "AWS_MSK_IAM");
    let start = |secret| {
        let environment = [
            ("AWS_EC2_METADATA_DISABLED", "true"),
            ("AWS_REGION", "eu-west-1"),
            ("AWS_ACCESS_KEY_ID", "AKID"),
            ("AWS_SECRET_ACCESS_KEY", secret),
        ];
        Relay::start_with(&settings, /* arguments */ &[], &environment)
    };

    let mut refused = start("wrong");
    refused.wait_for_log(&["rejected the IAM identity"]).await;
    refused.kill();

    let mut relay = start("hush");
    relay.wait_state("streaming").await;
    database.insert("order", /* key */ "a", /* event number */ 1).await;
    let mut reader = Reader::new(&topics);
    reader.read_count(1);
    assert_eq!(relay.terminate().await.code(), Some(0));
    assert!(!relay.whole_log().contains("hush"));
}
