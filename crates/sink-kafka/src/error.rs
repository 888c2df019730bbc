//! Turns Kafka's errors into failures for an operator, each with a searchable error code and, if
//! possible, a fix. Every name in a suggested command is quoted for the shell.

use std::borrow::Cow;

use pgoutbox_config::{KafkaConfig, Secret, TokenSource, most_similar};
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::shell;
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};

use super::failures::FailedDelivery;
use super::size::{EVENT_HUBS_MAX_REQUEST_BYTES, SizeLimit};
use super::size_settings::raise_limits_argument;

const CHECK_PROTOCOL_FIX: &str = "if this persists, check the port and `security.protocol`";

/// The properties to suggest for a misspelled name. librdkafka has no interface that lists all of
/// them.
const COMMON_PROPERTIES: [&str; 12] = [
    "compression.type",
    "linger.ms",
    "batch.size",
    "client.id",
    "security.protocol",
    "sasl.mechanism",
    "sasl.username",
    "sasl.password",
    "ssl.ca.location",
    "ssl.certificate.location",
    "ssl.key.location",
    "socket.timeout.ms",
];

pub(super) fn code(error: &KafkaError) -> Code {
    match error {
        // `rdkafka_error_code` omits this variant's code.
        KafkaError::AdminOp(code) => *code,
        _ => error.rdkafka_error_code().unwrap_or(Code::Unknown),
    }
}

pub(super) fn is_missing(code: Code) -> bool {
    matches!(code, Code::UnknownTopicOrPartition | Code::UnknownTopic | Code::UnknownTopicId)
}

/// The code's name as Kafka and librdkafka write it (`MSG_SIZE_TOO_LARGE`, `_ALL_BROKERS_DOWN`).
pub(super) fn name(code: Code) -> Cow<'static, str> {
    // For these codes, the `rdkafka` crate's name differs from the one that an operator would
    // search for.
    Cow::Borrowed(match code {
        Code::MessageSizeTooLarge => "MSG_SIZE_TOO_LARGE",
        Code::MessageBatchTooLarge => "RECORD_LIST_TOO_LARGE",
        Code::InvalidMessage => "INVALID_MSG",
        Code::InvalidMessageSize => "INVALID_MSG_SIZE",
        Code::UnknownTopicOrPartition => "UNKNOWN_TOPIC_OR_PART",
        Code::InvalidTopic => "TOPIC_EXCEPTION",
        Code::BrokerTransportFailure => "_TRANSPORT",
        Code::OperationTimedOut => "_TIMED_OUT",
        Code::MessageTimedOut => "_MSG_TIMED_OUT",
        Code::SSL => "_SSL",
        Code::ISRInsufficient => "_ISR_INSUFF",
        _ => return Cow::Owned(upper_snake_case(code)),
    })
}

/// Converts a name like `NotEnoughReplicas` to `NOT_ENOUGH_REPLICAS`. librdkafka's internal codes
/// begin with `_`.
fn upper_snake_case(code: Code) -> String {
    // The codes of Kafka's protocol start at -1, and librdkafka's own are below that.
    let is_internal = (code as i32) < -1;
    let mut name = String::from(if is_internal { "_" } else { "" });
    for (index, letter) in format!("{code:?}").chars().enumerate() {
        if letter.is_ascii_uppercase() && index > 0 {
            name.push('_');
        }
        name.push(letter.to_ascii_uppercase());
    }
    name
}

/// Explains why a client could not be created, for example because a certificate cannot be read.
pub(super) fn client_creation_failed(error: &KafkaError) -> Failure {
    match error {
        KafkaError::ClientConfig(_, reason, key, _) => {
            let failure = Failure::configuration(format!("kafka property `{key}`: {reason}"));
            match suggest_fix(key) {
                Some(fix) => failure.fix(fix),
                None => failure,
            }
        }
        KafkaError::ClientCreation(reason) => {
            Failure::fixable(format!("cannot create the Kafka client: {reason}"))
        }
        other => Failure::transient(format!("cannot create the Kafka client: {other}")),
    }
}

/// Returns advice for the rejected property `name`, if it is a known pitfall or resembles a common
/// property.
fn suggest_fix(name: &str) -> Option<String> {
    let fix = match name {
        "sasl.jaas.config" => "set `sasl.username` and `sasl.password` instead".to_owned(),
        "security.protocol" => "use `PLAINTEXT`, `SSL`, `SASL_PLAINTEXT` or `SASL_SSL`".to_owned(),
        "compression.type" | "compression.codec" => {
            "use none, gzip, snappy, lz4 or zstd".to_owned()
        }
        _ => {
            let similar_name = most_similar(name, COMMON_PROPERTIES)?;
            if similar_name == name {
                // The name is spelled correctly, so the value must be wrong.
                return None;
            }
            format!("did you mean `{similar_name}`?")
        }
    };
    Some(fix)
}

/// Reports an event of `size` bytes that exceeds librdkafka's own limit.
pub(super) fn too_large_for_client(size: usize) -> Failure {
    let message = format!("an event of {size} bytes exceeds the Kafka producer's size limit");
    Failure::new(FailureClass::Poison, message)
        .code(name(Code::MessageSizeTooLarge))
        .fix("raise the source's `max_event_size`, which determines that limit")
}

/// The brokers and the identity of a sink, which its error messages and suggested commands must
/// name.
#[derive(Clone, Debug, Default)]
pub struct ErrorContext {
    /// The bootstrap servers, comma-separated.
    pub brokers: String,
    /// The sink's principal, if `sasl.username` is set.
    pub user: Option<String>,
    /// Whether the sink logs in with a token.
    pub has_token: bool,
    /// Whether access is granted by an AWS IAM policy instead of ACLs.
    pub uses_iam: bool,
    /// Whether the sink connects with SASL or TLS. Kafka's tools then need a file with their own
    /// client settings to reach the same port.
    pub uses_sasl_or_tls: bool,
    /// The `security.protocol` that would add a login, or `None` if the sink already logs in.
    pub protocol_with_login: Option<&'static str>,
    /// Whether the sink has `create_topics`.
    pub creates_topics: bool,
}

impl ErrorContext {
    pub(super) fn of(config: &KafkaConfig) -> Self {
        let source = config.tokens.as_ref().map(|tokens| &tokens.source);
        let protocol = config.properties.get("security.protocol").map(Secret::expose);
        let protocol_with_login = match protocol.map(str::to_ascii_lowercase).as_deref() {
            None | Some("plaintext") => Some("sasl_plaintext"),
            Some("ssl") => Some("sasl_ssl"),
            Some(_) => None,
        };
        Self {
            brokers: config.brokers.join(","),
            user: config.properties.get("sasl.username").map(|name| name.expose().to_owned()),
            has_token: source.is_some(),
            uses_iam: matches!(source, Some(TokenSource::MskIam(_))),
            uses_sasl_or_tls: protocol.is_some_and(|it| !it.eq_ignore_ascii_case("plaintext")),
            protocol_with_login,
            creates_topics: config.create_topics.is_some(),
        }
    }

    /// The command that changes a topic's `settings` (`NAME=VALUE`, separated by commas).
    pub fn alter_topic_command(&self, topic: &str, settings: &str) -> String {
        let entity = ["--alter", "--entity-type", "topics", "--entity-name", topic];
        self.command("kafka-configs.sh", &[&entity[..], &["--add-config", settings]].concat())
    }

    pub fn create_topic_command(&self, topic: &str) -> String {
        self.command("kafka-topics.sh", &["--create", "--topic", topic])
    }

    /// The fix for a topic that lacks a leader or replicas.
    pub fn start_brokers_fix(&self, topic: &str) -> String {
        let describe = self.command("kafka-topics.sh", &["--describe", "--topic", topic]);
        format!(
            "start the brokers that are down; to find replicas that are not in sync: `{describe}`"
        )
    }

    /// The fix for brokers that accept a connection, and close it without answering.
    pub(super) fn closed_connection_fix(&self) -> String {
        match self.protocol_with_login {
            Some(protocol) => format!(
                "if the brokers are running, their listener may require a login: set \
                 `security.protocol: {protocol}` in the sink's `properties` together with a \
                 `sasl.mechanism` and your `sasl.username` and `sasl.password`"
            ),
            None => CHECK_PROTOCOL_FIX.to_owned(),
        }
    }

    /// Returns the fix that grants every operation that the sink uses on a topic. Kafka reveals
    /// only one missing operation at a time, so granting just that would take several rounds.
    pub fn delivery_access_fix(&self, topic: &str) -> String {
        let mut operations = vec!["Write", "Read", "Describe", "DescribeConfigs"];
        if self.creates_topics {
            operations.push("Create");
        }
        self.topic_access_fix(topic, &operations)
    }

    /// Returns the fix that grants the sink's principal these ACL operations on a topic.
    pub fn topic_access_fix(&self, topic: &str, operations: &[&str]) -> String {
        if self.uses_iam {
            return allow_in_iam(operations, &format!("topic `{topic}`"));
        }
        let operations = operations.iter().flat_map(|operation| ["--operation", operation]);
        self.add_acl_command(&operations.chain(["--topic", topic]).collect::<Vec<_>>())
    }

    /// Returns how to let the relay read all of `topics`.
    pub fn read_access_fix(&self, topics: &[&str]) -> String {
        if self.uses_iam {
            let topics = Vec::from_iter(topics.iter().map(|topic| format!("topic `{topic}`")));
            return allow_in_iam(&["Read"], &topics.join(", "));
        }
        let mut arguments = vec!["--operation", "Read"];
        arguments.extend(topics.iter().flat_map(|&topic| ["--topic", topic]));
        self.add_acl_command(&arguments)
    }

    fn add_acl_command(&self, arguments: &[&str]) -> String {
        let principal = format!("User:{}", self.user.as_deref().unwrap_or("<principal>"));
        let add = ["--add", "--allow-principal", &principal];
        format!("`{}`", self.command("kafka-acls.sh", &[&add[..], arguments].concat()))
    }

    fn command(&self, tool: &str, arguments: &[&str]) -> String {
        let mut words = vec![tool, "--bootstrap-server", self.brokers.as_str()];
        if self.uses_sasl_or_tls {
            // The operator provides this file. The manual uses the same name for it.
            words.extend(["--command-config", "admin.properties"]);
        }
        shell::command(words.iter().chain(arguments))
    }

    /// Reports an event of `size` bytes that exceeds its topic's `limit`. `max_event_size` is the
    /// largest event that the source allows. The fix raises the topic's limit enough for that
    /// size too, so that a still larger event needs no second change.
    pub(super) fn too_large(
        &self,
        topic: &str,
        size: usize,
        limit: &SizeLimit,
        max_event_size: usize,
    ) -> Failure {
        // Both `max.message.bytes` and `segment.bytes` limit a batch. These are the names of the
        // exceeded settings, and the lowest of their values if it is known.
        let (settings, bytes) = limit.settings_to_raise(size);
        let bytes = bytes.map_or_else(String::new, |bytes| format!(" of {bytes} bytes"));
        let message = format!(
            "an event of {size} bytes exceeds the size limit{bytes} for topic `{topic}` (`{}`)",
            settings.join("`, `")
        );
        let raised_settings = raise_limits_argument(&settings, size.max(max_event_size));
        Failure::new(FailureClass::Poison, message)
            .code(name(Code::MessageSizeTooLarge))
            .fix(format!("`{}`", self.alter_topic_command(topic, &raised_settings)))
    }

    /// Reports an event that failed the broker's validation.
    pub(super) fn invalid_event(&self, topic: &str, failed: &FailedDelivery) -> Failure {
        self.rejection(FailureClass::Poison, "rejected the event", topic, failed)
    }

    /// Reports a topic that has rejected one event after another as invalid, so that the topic is
    /// taken to be at fault rather than the events. `failed` is the latest of them.
    pub(super) fn topic_rejects_all(&self, topic: &str, failed: &FailedDelivery) -> Failure {
        self.rejection(FailureClass::Fixable, "rejects all events", topic, failed)
    }

    /// Builds the failure for a record that the broker has found invalid. In its message,
    /// `verb_phrase` follows the topic's name, and says what the topic did.
    fn rejection(
        &self,
        class: FailureClass,
        verb_phrase: &str,
        topic: &str,
        failed: &FailedDelivery,
    ) -> Failure {
        let failure = |why: String| {
            Failure::new(class, format!("topic `{topic}` {verb_phrase}: {why}"))
                .code(name(failed.code))
        };
        // Only a compacted topic's rejection of an event without a key has a known fix.
        if !failed.lacks_key() {
            return failure(failed.code.to_string());
        }
        let why = "the message key is null, but a compacted topic requires one (`cleanup.policy`)";
        // Turning compaction off would let Kafka delete the latest value of each key.
        failure(why.to_owned()).fix(
            "set the route's `key` to a value that is never NULL, or send these events to a topic \
             that is not compacted",
        )
    }

    /// Reports an event that the sink does not send for now, because its topic has just rejected an
    /// event of at most this size as too large. The limit applies after compression, and this
    /// event may compress better, so the failure is transient.
    pub(super) fn possibly_too_large(&self, topic: &str, size: usize) -> Failure {
        Failure::transient(format!(
            "an event of {size} bytes may exceed the size limit for topic `{topic}`, which just \
             rejected another event as too large"
        ))
        .code("maybe_too_large")
    }

    /// Reports an event above Azure Event Hubs' request limit, after the brokers did not answer a
    /// request of such a size. Event Hubs closes the connection in that case instead of
    /// returning an error. A network fault looks the same, so the failure is transient and the
    /// event is never dropped.
    pub(super) fn large_request_unanswered(&self, topic: &str, size: usize) -> Failure {
        Failure::transient(format!(
            "an event of {size} bytes may exceed the request size limit of brokers `{}`, which did \
             not answer a large request for topic `{topic}`",
            self.brokers
        ))
        .code("maybe_too_large")
        .fix(format!(
            "Azure Event Hubs closes the connection above {EVENT_HUBS_MAX_REQUEST_BYTES} bytes: use a tier with a \
             higher limit, or make the event smaller; on Kafka, check `socket.request.max.bytes`"
        ))
    }

    /// Reports an event that is routed to a partition that its topic does not have.
    pub(super) fn missing_partition(
        &self,
        topic: &str,
        partition: u32,
        partitions: usize,
    ) -> Failure {
        let needed = (u64::from(partition) + 1).to_string();
        let alter = self
            .command("kafka-topics.sh", &["--alter", "--topic", topic, "--partitions", &needed]);
        let message = format!(
            "the event is routed to partition {partition}, but topic `{topic}` has only \
             {partitions} (numbered from 0)"
        );
        Failure::new(FailureClass::Poison, message).code("no_partition").fix(format!("`{alter}`"))
    }

    /// Explains an error code that prevents writes to a topic until an operator acts.
    pub(super) fn topic_failure(&self, topic: &str, code: Code) -> Failure {
        let (message, fix) = match code {
            Code::TopicAuthorizationFailed => (
                format!("not authorized to write to topic `{topic}`"),
                self.delivery_access_fix(topic),
            ),
            _ if is_missing(code) => (
                format!("topic `{topic}` does not exist"),
                format!("`{}`", self.create_topic_command(topic)),
            ),
            Code::UnsupportedForMessageFormat => (
                format!("topic `{topic}` does not support the producer's record format"),
                "remove `compression.type` from the sink's `properties`, or choose a codec that \
                 the service supports; the topic needs the record format of Kafka 0.11 or later"
                    .to_owned(),
            ),
            // A retry has the same timestamp, so an old event is rejected until the topic's limits
            // are raised.
            Code::InvalidTimestamp => {
                let before = "message.timestamp.before.max.ms";
                let after = "message.timestamp.after.max.ms";
                let unlimited = i64::MAX;
                (
                    format!(
                        "topic `{topic}` rejected the event's timestamp (`{before}`, `{after}`)"
                    ),
                    format!(
                        "`{}`",
                        self.alter_topic_command(
                            topic,
                            &format!("{before}={unlimited},{after}={unlimited}")
                        )
                    ),
                )
            }
            _ => {
                let message = format!("cannot write to topic `{topic}`: {code}");
                return Failure::fixable(message).code(name(code));
            }
        };
        // Kafka and librdkafka have several codes for a missing topic. Operators always see the
        // same one.
        let code = if is_missing(code) { Code::UnknownTopicOrPartition } else { code };
        Failure::fixable(message).fix(fix).code(name(code))
    }

    /// Explains an error of the client or its connections, which concerns no single topic. `reason`
    /// is librdkafka's text.
    pub(super) fn client_failure(&self, code: Code, reason: &str) -> Failure {
        let code =
            if is_interrupted_login(code, reason) { Code::BrokerTransportFailure } else { code };
        let brokers = &self.brokers;
        let fixable = |what: &str, fix: &str| {
            Failure::fixable(format!("brokers `{brokers}` {what}: {reason}")).fix(fix)
        };
        let transient =
            || Failure::transient(format!("connection to brokers `{brokers}` failed: {reason}"));
        match code {
            Code::Authentication | Code::SaslAuthenticationFailed
                if is_connection_rate_limit(reason) =>
            {
                let message = format!(
                    "brokers `{brokers}` are limiting the rate of new connections: {reason}"
                );
                Failure::transient(message).fix(
                    "if this persists, look for clients that reconnect often, lower the sink's \
                     `max_producers`, or use a larger Amazon MSK broker size",
                )
            }
            Code::Authentication | Code::SaslAuthenticationFailed if self.uses_iam => {
                fixable("rejected the IAM identity", &allow_in_iam(&["Connect"], "the cluster"))
            }
            Code::Authentication | Code::SaslAuthenticationFailed if self.has_token => fixable(
                "rejected the token",
                "check the broker's log for the cause: the token's audience, issuer or expiry, \
                 or the role's permissions",
            ),
            Code::Authentication | Code::SaslAuthenticationFailed => fixable(
                "rejected the credentials",
                "check `sasl.mechanism`, `sasl.username` and `sasl.password`",
            ),
            Code::UnsupportedSASLMechanism => {
                fixable("do not support the configured SASL mechanism", "check `sasl.mechanism`")
            }
            Code::SSL => fixable(
                "failed the TLS handshake",
                "check `security.protocol` and `ssl.ca.location`",
            ),
            Code::BrokerTransportFailure if asks_for_certificate(reason) => fixable(
                "require a valid client certificate",
                "check `ssl.certificate.location` and `ssl.key.location`",
            ),
            Code::ClusterAuthorizationFailed => {
                let allow = if self.uses_iam {
                    allow_in_iam(&["IdempotentWrite"], "the cluster")
                } else {
                    self.add_acl_command(&["--operation", "IdempotentWrite", "--cluster"])
                };
                Failure::fixable("not authorized for idempotent writes").fix(allow)
            }
            // The sink itself sets this code if librdkafka reports a success without an offset.
            // librdkafka has then only inferred the write from that of a later batch,
            // which proves nothing.
            Code::NoOffset => Failure::transient(format!(
                "brokers `{brokers}` did not confirm a write with its offset, so it is repeated"
            )),
            Code::AllBrokersDown => {
                Failure::transient(format!("all brokers of `{brokers}` are unreachable"))
            }
            // A restarting broker causes the same error texts as a wrong protocol, so the failure
            // stays transient.
            Code::BrokerTransportFailure if suggests_protocol_mismatch(reason) => {
                transient().fix(CHECK_PROTOCOL_FIX)
            }
            _ => transient(),
        }
        .code(name(code))
    }
}

/// The fix that grants Amazon MSK's equivalents of these ACL operations.
fn allow_in_iam(operations: &[&str], resource: &str) -> String {
    let action = |operation: &&str| {
        let action = match *operation {
            "Write" => "WriteData",
            "Read" => "ReadData",
            "Describe" => "DescribeTopic",
            "Create" => "CreateTopic",
            "DescribeConfigs" => "DescribeTopicDynamicConfiguration",
            "IdempotentWrite" => "WriteDataIdempotently",
            same => same,
        };
        format!("`kafka-cluster:{action}`")
    };
    let actions: Vec<String> = operations.iter().map(action).collect();
    format!("allow {} on {resource} in the IAM policy of the relay's role", actions.join(", "))
}

/// Whether the connection broke or timed out during a login. librdkafka gives that the same code as
/// a rejection, so only the text tells them apart.
fn is_interrupted_login(code: Code, reason: &str) -> bool {
    match code {
        // librdkafka's own errors begin with `Local:`, as in "handshake failed: Local: Timed out".
        // So does the description of this code, which is all that the connection's other requests
        // fail with. That proves no rejection, which is reported separately in the broker's words.
        //
        // A broker before Kafka 1.0 rejects a login by closing the connection. That has another
        // text, so it still counts as a rejection.
        Code::Authentication => reason.contains("Local: "),
        // A socket error during the TLS handshake, such as a broken pipe.
        Code::SSL => reason.contains("SSL transport error"),
        _ => false,
    }
}

/// Amazon MSK refuses a connection above its rate limit as a failed login. Only the text
/// distinguishes that from a rejected identity.
fn is_connection_rate_limit(reason: &str) -> bool {
    reason.contains("Too many connects")
}

/// Whether the text has TLS alert 42 (bad certificate) or 116 (certificate required). librdkafka
/// reports both as a generic transport failure.
fn asks_for_certificate(reason: &str) -> bool {
    ["alert number 42", "alert number 116", "alert bad certificate", "certificate required"]
        .iter()
        .any(|text| reason.contains(text))
}

/// Whether librdkafka's text suggests a TLS client on a plaintext listener, or the reverse. Such a
/// connection ends during the handshake or the first request.
fn suggests_protocol_mismatch(reason: &str) -> bool {
    ["listener?", "in state SSL_HANDSHAKE", "in state APIVERSION_QUERY"]
        .iter()
        .any(|text| reason.contains(text))
}

#[cfg(test)]
mod tests {
    use pgoutbox_sink::pasted::{AWKWARD_NAMES, run_fix_commands};
    use pgoutbox_sink::{DeliveryId, Lane};

    use super::*;

    /// An operator must be able to paste a fix into a shell, even if a name contains shell
    /// metacharacters, as `AWKWARD_NAMES` do.
    #[test]
    fn pasted_fixes_pass_each_name_as_one_argument() {
        for name in AWKWARD_NAMES {
            let context = ErrorContext {
                brokers: name.to_owned(),
                user: Some(name.to_owned()),
                ..ErrorContext::default()
            };
            // This runs the failure's fix in a shell with stubs for Kafka's tools, and checks the
            // arguments that the tool receives. In `arguments`, `@` is a placeholder
            // for the name, which may contain shell metacharacters.
            let assert_fix_runs = |failure: Failure, tool: &str, arguments: &str| {
                let line = format!("kafka-{tool}.sh --bootstrap-server @ {arguments}");
                let words: Vec<_> = line.split(' ').map(|word| word.replace('@', name)).collect();
                assert_eq!(run_fix_commands(&failure), [words]);
            };
            assert_fix_runs(
                context.topic_failure(name, Code::UnknownTopic),
                "topics",
                "--create --topic @",
            );
            let down = Failure::transient("no leader").fix(context.start_brokers_fix(name));
            assert_fix_runs(down, "topics", "--describe --topic @");
            // Partition 3 of a topic that has only one requires four partitions.
            assert_fix_runs(
                context.missing_partition(name, 3, 1),
                "topics",
                "--alter --topic @ --partitions 4",
            );

            let add = "--add --allow-principal User:@ --operation";
            let denied = context.topic_failure(name, Code::TopicAuthorizationFailed);
            let operations =
                "Write --operation Read --operation Describe --operation DescribeConfigs";
            assert_fix_runs(denied, "acls", &format!("{add} {operations} --topic @"));
            let creating = ErrorContext { creates_topics: true, ..context.clone() };
            let denied = creating.topic_failure(name, Code::TopicAuthorizationFailed);
            let operations = format!("{operations} --operation Create");
            assert_fix_runs(denied, "acls", &format!("{add} {operations} --topic @"));
            let denied = context.client_failure(Code::ClusterAuthorizationFailed, "");
            assert_fix_runs(denied, "acls", &format!("{add} IdempotentWrite --cluster"));

            let alter = "--alter --entity-type topics --entity-name @ --add-config";
            // The suggested limit is the event's size plus a margin of one eighth and 1,024 bytes:
            // 8 + 1 + 1,024.
            let size = 8;
            let max_event_size = size;
            let large = context.too_large(name, size, &SizeLimit::default(), max_event_size);
            assert_fix_runs(large, "configs", &format!("{alter} max.message.bytes=1033"));

            // A rejection suggests compaction as its cause only if the event has no key.
            let id = DeliveryId(0);
            let lane = Lane(0);
            let code = Code::InvalidRecord;
            let keyless =
                FailedDelivery { id, lane, code, size: 8, has_key: false, may_be_written: false };
            assert!(
                context
                    .topic_rejects_all(name, &FailedDelivery { has_key: true, ..keyless })
                    .known_fix()
                    .is_none()
            );
            let compacted = context.topic_rejects_all(name, &keyless);
            assert!(compacted.known_fix().unwrap().contains("`key`"), "{compacted:?}");
            assert!(run_fix_commands(&compacted).is_empty(), "the fix changes the topic");
        }
    }

    #[test]
    fn commands_name_the_client_settings_if_the_sink_uses_sasl_or_tls() {
        let with_settings = " --command-config admin.properties";
        for (protocol, option) in [
            (None, ""),
            (Some("PLAINTEXT"), ""),
            (Some("ssl"), with_settings),
            (Some("SASL_PLAINTEXT"), with_settings),
            (Some("SASL_SSL"), with_settings),
        ] {
            let property = protocol.map(|it| ("security.protocol".to_owned(), Secret::new(it)));
            let context = ErrorContext::of(&KafkaConfig {
                properties: property.into_iter().collect(),
                ..KafkaConfig::new(vec!["b:9093".to_owned()])
            });
            for (fix, action) in [
                (context.create_topic_command("t"), "--create"),
                (context.alter_topic_command("t", "cleanup.policy=delete"), "--alter"),
                (context.topic_access_fix("t", &["Write"]), "--add"),
            ] {
                let expected = format!(".sh --bootstrap-server b:9093{option} {action} ");
                assert!(fix.contains(&expected), "{fix}");
            }
        }
    }

    #[test]
    fn fixes_for_msk_name_iam_actions() {
        let context = ErrorContext { uses_iam: true, has_token: true, ..ErrorContext::default() };
        for (failure, action) in [
            (context.topic_failure("t", Code::TopicAuthorizationFailed), "WriteData"),
            (context.topic_failure("t", Code::TopicAuthorizationFailed), "ReadData"),
            (context.client_failure(Code::ClusterAuthorizationFailed, ""), "WriteDataIdempotently"),
            (context.client_failure(Code::SaslAuthenticationFailed, ""), "Connect"),
        ] {
            let fix = failure.known_fix().unwrap();
            assert!(fix.contains(&format!("`kafka-cluster:{action}`")), "{fix}");
        }
    }

    #[test]
    fn the_connection_rate_limit_of_msk_is_transient() {
        let reason =
            "sasl_ssl://b:9098/1: SASL authentication error: [446c81dc]: Too many connects";
        // The rate limit must be recognized without `uses_iam` too, because a configured command
        // can supply MSK's token.
        for uses_iam in [true, false] {
            let context = ErrorContext { uses_iam, has_token: true, ..ErrorContext::default() };
            for code in [Code::Authentication, Code::SaslAuthenticationFailed] {
                let failure = context.client_failure(code, reason);
                assert_eq!(failure.class(), FailureClass::Transient);
                assert!(failure.to_string().contains("rate of new connections"), "{failure}");
                // The fix must not send the operator to the IAM policy, as it does for a rejected
                // identity.
                assert!(!failure.known_fix().unwrap().contains("policy"));

                let denied = context.client_failure(code, "[446c81dc]: Access denied");
                assert_eq!(denied.class(), FailureClass::Fixable);
            }
        }
    }

    #[test]
    fn a_connection_that_breaks_during_a_login_is_a_transport_failure() {
        let handshake = |cause: &str| {
            format!(
                "SASL PLAIN mechanism handshake failed: {cause}: broker's supported mechanisms: (n/a)"
            )
        };
        for (code, reason) in [
            (Code::Authentication, handshake("Local: Broker transport failure")),
            (Code::Authentication, handshake("Local: Timed out")),
            (Code::Authentication, handshake("Local: Timed out in queue")),
            (Code::Authentication, handshake("Local: Read underflow")),
            // A delivery that shared the connection fails with only the code.
            (Code::Authentication, Code::Authentication.to_string()),
            (Code::SSL, "SSL handshake failed: SSL transport error: Broken pipe".to_owned()),
        ] {
            let failure = ErrorContext::default().client_failure(code, &reason);
            assert_eq!(failure.class(), FailureClass::Transient, "{reason}");
            assert_eq!(failure.error_code(), Some("_TRANSPORT"), "{reason}");
        }
    }

    #[test]
    fn a_rejected_login_needs_an_operator() {
        for reason in [
            "SASL authentication error: Authentication failed: Invalid username or password",
            "SASL PLAIN mechanism handshake failed: Broker: Unsupported SASL mechanism",
            "SASL PLAIN mechanism handshake failed: Broker: Request not valid in current SASL state",
            // This is how a broker before Kafka 1.0 rejects a password.
            "SASL authentication failure: Disconnected: check client PLAIN credentials and broker logs",
        ] {
            let failure = ErrorContext::default().client_failure(Code::Authentication, reason);
            assert_eq!(failure.class(), FailureClass::Fixable, "{reason}");
            assert_eq!(failure.error_code(), Some("_AUTHENTICATION"), "{reason}");
        }
    }

    #[test]
    fn a_client_that_rejects_a_property_has_the_fix_for_it() {
        let mut properties = rdkafka::ClientConfig::new();
        let error = properties.set("sasl.jaas.config", "x").create_native_config().err().unwrap();
        let failure = client_creation_failed(&error);
        assert_eq!(failure.known_fix(), Some("set `sasl.username` and `sasl.password` instead"));
    }

    #[test]
    fn a_failed_admin_request_keeps_its_code() {
        assert_eq!(code(&KafkaError::AdminOp(Code::OperationTimedOut)), Code::OperationTimedOut);
    }

    #[test]
    fn an_unsupported_format_is_fixed_in_the_configuration() {
        let failure = ErrorContext::default().topic_failure("t", Code::UnsupportedForMessageFormat);
        assert_eq!(failure.class(), FailureClass::Fixable);
        assert!(failure.known_fix().unwrap().contains("`compression.type`"));
    }

    #[test]
    fn error_codes_have_the_names_that_kafka_uses() {
        assert_eq!(name(Code::NotEnoughReplicas), "NOT_ENOUGH_REPLICAS");
        assert_eq!(name(Code::TopicAuthorizationFailed), "TOPIC_AUTHORIZATION_FAILED");
        assert_eq!(name(Code::AllBrokersDown), "_ALL_BROKERS_DOWN");
        assert_eq!(name(Code::Authentication), "_AUTHENTICATION");
        assert_eq!(name(Code::OutOfOrderSequenceNumber), "OUT_OF_ORDER_SEQUENCE_NUMBER");
    }

    #[test]
    fn a_missing_client_certificate_needs_an_operator() {
        let context = ErrorContext { brokers: "b:9093".to_owned(), ..ErrorContext::default() };
        let reason = "ssl://b:9093: SSL alert number 42 (after 5ms in state APIVERSION_QUERY)";
        let failure = context.client_failure(Code::BrokerTransportFailure, reason);
        assert_eq!(failure.class(), FailureClass::Fixable);
        let reason = "ssl://b:9093: Disconnected";
        let failure = context.client_failure(Code::BrokerTransportFailure, reason);
        assert_eq!(failure.class(), FailureClass::Transient);
    }
}
