//! The sink `kafka`, from the producer's properties.

use super::connector::{DebeziumConnector, Setting};
use super::reference::{Ours, plain, secret};
use super::yaml::Mapping;
use crate::config::ConfigError;

/// Where a producer's properties stand: Kafka Connect's, and Debezium Server's.
const PLACES: [&str; 2] = ["producer.override.", "sink.kafka.producer."];

/// Java's properties that librdkafka has under the same name, or under another one.
const SAME: [(&str, &str); 13] = [
    ("batch.size", "batch.size"),
    ("client.id", "client.id"),
    ("compression.type", "compression.type"),
    ("connections.max.idle.ms", "connections.max.idle.ms"),
    ("linger.ms", "linger.ms"),
    ("metadata.max.age.ms", "metadata.max.age.ms"),
    ("receive.buffer.bytes", "socket.receive.buffer.bytes"),
    ("reconnect.backoff.max.ms", "reconnect.backoff.max.ms"),
    ("reconnect.backoff.ms", "reconnect.backoff.ms"),
    ("retry.backoff.ms", "retry.backoff.ms"),
    ("sasl.mechanism", "sasl.mechanism"),
    ("security.protocol", "security.protocol"),
    ("send.buffer.bytes", "socket.send.buffer.bytes"),
];

const MECHANISMS: [&str; 5] =
    ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512", "OAUTHBEARER", "AWS_MSK_IAM"];

/// Kafka's property for the endpoint that gives tokens; librdkafka has the same.
const TOKEN_URL: &str = "sasl.oauthbearer.token.endpoint.url";

/// Amazon's class for IAM logins with the mechanism OAUTHBEARER.
const IAM_HANDLER: &str = "IAMOAuthBearerLoginCallbackHandler";

pub(super) fn sink(connector: &DebeziumConnector) -> Result<Mapping, ConfigError> {
    let given: Vec<(&str, &Setting)> =
        PLACES.iter().flat_map(|place| connector.below(place)).collect();
    let given = |name: &str| given.iter().find(|(known, _)| *known == name).map(|(_, it)| *it);
    let mut kafka = Mapping::default();
    let brokers = match given("bootstrap.servers") {
        Some(setting) => plain(&setting.value, "KAFKA_BROKERS"),
        None => Ours {
            text: "${env:KAFKA_BROKERS}".to_owned(),
            notes: vec![
                "Use the Kafka Connect worker's brokers; the connector does not specify any."
                    .to_owned(),
            ],
        },
    };
    kafka.noted(brokers.notes, "brokers", brokers.text);
    let mut properties = Mapping::default();
    let is_iam = given("sasl.mechanism").is_some_and(|it| it.value == "AWS_MSK_IAM")
        || given("sasl.login.callback.handler.class")
            .is_some_and(|it| it.value.contains(IAM_HANDLER));
    for (java, ours) in SAME {
        if is_iam && java == "sasl.mechanism" {
            let notes = given("sasl.jaas.config").map(aws_notes).unwrap_or_default();
            properties.noted(notes, ours, "AWS_MSK_IAM");
        } else if let Some(setting) = given(java) {
            let value = plain(&setting.value, "KAFKA_PROPERTY");
            properties.noted(value.notes, ours, value.text);
        }
    }
    if let Some(setting) = given("sasl.mechanism")
        && !MECHANISMS.contains(&&*setting.value)
    {
        let must = format!("is `{}`: pgoutbox supports {}", setting.value, MECHANISMS.join(", "));
        return Err(setting.invalid(&must));
    }
    let mechanism = given("sasl.mechanism").map_or("", |setting| setting.value.as_str());
    match (given("sasl.jaas.config"), mechanism) {
        (Some(jaas), _) if is_iam => aws_role(&mut kafka, jaas),
        (Some(jaas), "OAUTHBEARER") => match given(TOKEN_URL) {
            Some(url) => client(&mut properties, url, jaas),
            None => kafka.noted(
                vec![
                    "Set a command that prints a token; the connector uses a Java class for this."
                        .to_owned(),
                ],
                "token_command",
                "kafka-token",
            ),
        },
        (None, _) => {}
        (Some(jaas), _) => login(&mut properties, jaas),
    }
    certificates(&mut properties, &given);
    if !properties.is_empty() {
        kafka.set("properties", properties);
    }
    if let Some(topics) = create_topics(connector) {
        kafka.set("create_topics", topics);
    }
    Ok(Mapping::of("kafka", kafka))
}

/// What `… required name="value" …;` says.
fn part<'a>(jaas: &'a Setting, name: &str) -> Option<&'a str> {
    let (_, rest) = jaas.value.split_once(&format!("{name}=\""))?;
    rest.split_once('"').map(|(value, _)| value)
}

/// `… required clientId="relay" clientSecret="…" scope="…" extension_NAME="…";`
fn client(properties: &mut Mapping, url: &Setting, jaas: &Setting) {
    properties.set("sasl.oauthbearer.method", "oidc");
    let url = plain(&url.value, "KAFKA_TOKEN_URL");
    properties.noted(url.notes, TOKEN_URL, url.text);
    let id = plain(part(jaas, "clientId").unwrap_or("${env:KAFKA_CLIENT_ID}"), "KAFKA_CLIENT_ID");
    properties.noted(id.notes, "sasl.oauthbearer.client.id", id.text);
    let password = secret(part(jaas, "clientSecret").unwrap_or(&jaas.value), "KAFKA_CLIENT_SECRET");
    properties.noted(password.notes, "sasl.oauthbearer.client.secret", password.text);
    if let Some(scope) = part(jaas, "scope") {
        properties.set("sasl.oauthbearer.scope", scope);
    }
    let extensions = jaas.value.split("extension_").skip(1).filter_map(|rest| {
        let (name, rest) = rest.split_once("=\"")?;
        Some(format!("{name}={}", rest.split_once('"')?.0))
    });
    let extensions: Vec<String> = extensions.collect();
    if !extensions.is_empty() {
        properties.set("sasl.oauthbearer.extensions", extensions.join(","));
    }
}

/// `… required awsRoleArn="…" awsRoleExternalId="…" awsRoleSessionName="…";`
fn aws_role(kafka: &mut Mapping, jaas: &Setting) {
    let Some(arn) = part(jaas, "awsRoleArn") else { return };
    let mut iam = Mapping::default();
    let arn = plain(arn, "KAFKA_ROLE_ARN");
    iam.noted(arn.notes, "role_arn", arn.text);
    if let Some(id) = part(jaas, "awsRoleExternalId") {
        let id = secret(id, "KAFKA_ROLE_EXTERNAL_ID");
        iam.noted(id.notes, "external_id", id.text);
    }
    if let Some(name) = part(jaas, "awsRoleSessionName") {
        let name = plain(name, "KAFKA_ROLE_SESSION_NAME");
        iam.noted(name.notes, "session_name", name.text);
    }
    kafka.set("aws_iam", iam);
}

/// The options of Amazon's login module that choose an identity, and that the environment must supply instead.
fn aws_notes(jaas: &Setting) -> Vec<String> {
    let notes = [
        ("awsProfileName", "Set `AWS_PROFILE` to the connector's `awsProfileName`."),
        (
            "awsRoleAccessKeyId",
            "Set `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY` to the connector's access key.",
        ),
        ("awsRoleArn", "Set `aws_iam.role_arn` to the connector's `awsRoleArn`."),
    ];
    let is_left = |name: &str| {
        jaas.value.contains(name) && (name != "awsRoleArn" || part(jaas, name).is_none())
    };
    notes.into_iter().filter(|(name, _)| is_left(name)).map(|(_, note)| note.to_owned()).collect()
}

/// `… required username="relay" password="…";`
fn login(properties: &mut Mapping, jaas: &Setting) {
    let part = |name: &str| part(jaas, name);
    let user = plain(part("username").unwrap_or("${env:KAFKA_USERNAME}"), "KAFKA_USERNAME");
    properties.noted(user.notes, "sasl.username", user.text);
    let password = secret(part("password").unwrap_or(&jaas.value), "KAFKA_PASSWORD");
    properties.noted(password.notes, "sasl.password", password.text);
}

/// Java's keystores are nothing that librdkafka reads, but PEM and PKCS#12 are files for both.
fn certificates<'a>(properties: &mut Mapping, given: &dyn Fn(&str) -> Option<&'a Setting>) {
    let is_of = |store: &str, kind: &str| {
        given(&format!("ssl.{store}.type")).is_some_and(|it| it.value.eq_ignore_ascii_case(kind))
    };
    if let Some(store) = given("ssl.truststore.location") {
        let mut notes = Vec::new();
        if !is_of("truststore", "PEM") {
            notes.push(format!(
                "Export the certificates from `{}` to this file in PEM format.",
                store.value
            ));
        }
        let path =
            if notes.is_empty() { store.value.as_str() } else { "/etc/pgoutbox/kafka-ca.pem" };
        properties.noted(notes, "ssl.ca.location", path);
    }
    if let Some(store) = given("ssl.keystore.location") {
        let mut notes = Vec::new();
        if !is_of("keystore", "PKCS12") {
            notes.push(format!("This must be PKCS#12: convert `{}`.", store.value));
        }
        let path = if notes.is_empty() { store.value.as_str() } else { "/etc/pgoutbox/kafka.p12" };
        properties.noted(notes, "ssl.keystore.location", path);
        if let Some(password) = given("ssl.keystore.password") {
            let password = secret(&password.value, "KAFKA_KEYSTORE_PASSWORD");
            properties.noted(password.notes, "ssl.keystore.password", password.text);
        }
    }
    // Java switches it off by an empty value.
    if given("ssl.endpoint.identification.algorithm").is_some_and(|it| it.value.is_empty()) {
        properties.set("ssl.endpoint.identification.algorithm", "none");
    }
}

/// What Kafka Connect makes topics with.
fn create_topics(connector: &DebeziumConnector) -> Option<Mapping> {
    let (mut topics, mut config) = (Mapping::default(), Mapping::default());
    for (name, setting) in connector.below("topic.creation.default.") {
        match name {
            // Left to the brokers.
            _ if setting.value == "-1" => {}
            "partitions" => topics.set("partitions", setting.value.as_str()),
            "replication.factor" => topics.set("replication_factor", setting.value.as_str()),
            _ => config.set(name, setting.value.as_str()),
        }
    }
    if !config.is_empty() {
        topics.set("config", config);
    }
    (!topics.is_empty()).then_some(topics)
}
