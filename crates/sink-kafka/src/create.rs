//! Creates the topics that the sink finds to be missing.
//!
//! With the setting `create_topics`, the sink sends `CreateTopics` requests. Its lookups then do
//! not trigger the brokers' auto-creation, which would ignore the configured options. If another
//! relay creates the topic first, that counts as a success. Without the setting, the sink triggers
//! auto-creation with a lookup through an admin client, because its producers never trigger it.

use pgoutbox_config::CreateTopics;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log;
use rdkafka::admin::{AdminOptions, NewTopic, TopicReplication};
use rdkafka::error::RDKafkaErrorCode as Code;

use super::admin::{ADMIN_TIMEOUT, Admin, TopicLookup, look_up_topic};
use super::error::{self, ErrorContext};
use super::safe_settings;
use super::settings::TopicSettings;
use super::shared::Shared;

/// As a partition count, this selects the cluster's default.
const DEFAULT_PARTITIONS: i32 = -1;

impl Shared {
    /// Creates `topic` if the lookup result `found` says that it is missing. Any other result is
    /// returned unchanged. A successful request returns `TopicLookup::Pending`, which tells the
    /// caller to look the topic up again.
    pub(super) fn create_missing(
        &self,
        admin: &Admin,
        topic: &str,
        found: TopicLookup,
    ) -> TopicLookup {
        match (&self.create_topics, found) {
            (Some(options), TopicLookup::Refused(code)) if error::is_missing(code) => {
                let validate_only = false;
                match admin.create(self, topic, options, validate_only) {
                    Ok(is_new) => {
                        if let Some(known) = self.topics().find(topic)
                            && is_new
                        {
                            // If the sink had used a topic of this name before, that topic was
                            // deleted with its records. `on_created` notes the loss.
                            known.lock().on_created();
                            self.sleepers.wake();
                        }
                        TopicLookup::Pending
                    }
                    Err(failure) => TopicLookup::CreationFailed(failure),
                }
            }
            (None, TopicLookup::Refused(code)) if error::is_missing(code) => {
                admin.request_auto_creation(topic, code)
            }
            (_, found) => found,
        }
    }
}

impl Admin {
    /// Triggers the brokers' auto-creation of a topic that they have reported as missing with
    /// `code`, by looking it up again.
    fn request_auto_creation(&self, topic: &str, code: Code) -> TopicLookup {
        let code = match look_up_topic(self.client.inner(), topic) {
            // The topic stays pending until a lookup through the producer finds it too.
            Ok(TopicLookup::Exists(_) | TopicLookup::Pending) => return TopicLookup::Pending,
            Ok(TopicLookup::Refused(newer_code)) => newer_code,
            // `look_up_topic` never returns this variant, so the original code is kept.
            Ok(TopicLookup::CreationFailed(_)) => code,
            Err(cause) => {
                let message = format!("cannot ask the brokers to create topic `{topic}`");
                return TopicLookup::CreationFailed(
                    Failure::transient(message).code(error::name(cause)),
                );
            }
        };
        // Auto-creation gives no reason for a failure, so check whether the name collides with that
        // of an existing topic.
        let may_collide = error::is_missing(code) && topic.contains(['.', '_']);
        if may_collide && let Some(failure) = self.collision(topic) {
            return TopicLookup::CreationFailed(failure.code(error::name(code)));
        }
        TopicLookup::Refused(code)
    }

    /// Returns a failure if another topic's name differs from `topic` only in `.` and `_`, which
    /// Kafka does not allow.
    fn collision(&self, topic: &str) -> Option<Failure> {
        let names = self.topic_names.get_or_init(|| self.list_topics());
        let normalized = topic.replace('.', "_");
        let other = names.iter().find(|it| *it != topic && it.replace('.', "_") == normalized)?;
        let message = format!(
            "topic `{topic}` cannot be created: its name collides with `{other}`, which differs only in `.` and `_`"
        );
        Some(
            Failure::fixable(message)
                .fix(format!("route these events to `{other}`, or to another name")),
        )
    }

    /// Returns the names of all topics, or none if the request fails.
    fn list_topics(&self) -> Vec<String> {
        let Ok(metadata) = self.metadata() else { return Vec::new() };
        metadata.topics().iter().map(|topic| topic.name().to_owned()).collect()
    }

    /// Creates `topic`, or with `validate_only` checks that the brokers would. Returns `false` if
    /// it already exists.
    ///
    /// # Errors
    ///
    /// The failure needs an operator if the creation is denied or a setting is invalid. It is
    /// transient if no broker answers in time.
    pub(super) fn create(
        &self,
        shared: &Shared,
        topic: &str,
        options: &CreateTopics,
        validate_only: bool,
    ) -> Result<bool, Failure> {
        let error_context = &shared.error_context;
        let defaults = self.cluster_defaults();
        let defaults = defaults.map_err(|error| not_created_yet(topic, error::code(&error)))?;
        let creation_failed =
            |code| error_context.creation_failed(topic, code, defaults.known_brokers);
        let replicas =
            self.replication_factor(topic, options, defaults).map_err(creation_failed)?;
        let send = |settings: &[(&str, &str)], validate_only: bool| {
            self.send_create_request(topic, options, replicas, settings, validate_only)
        };
        let validate_alone =
            |setting: &(&str, &str)| send(&[*setting], /* validate_only */ true);

        let settings = pairs(&options.config);
        // Add settings where the broker's defaults are too low.
        let broker_settings = &defaults.broker_settings;
        let additions =
            safe_settings::additions(options, replicas, broker_settings, shared.max_event_size);
        let mut added = pairs(&additions);

        let mut answer = send(&[settings.as_slice(), &added].concat(), validate_only);
        // Managed services cap or forbid some settings. The relay's additions must not make the
        // creation fail, so a rejected request is repeated with only the acceptable ones.
        if is_rejection(answer) && !added.is_empty() {
            log::debug!(topic, "the brokers refused the topic; retrying with fewer settings");
            added.retain(|setting| !is_rejection(validate_alone(setting)));
            answer = send(&[settings.as_slice(), &added].concat(), validate_only);
        }

        match answer {
            Ok(()) => {
                if !validate_only {
                    log::info!(topic, replicas, "created the topic");
                }
                Ok(true)
            }
            Err(Code::TopicAlreadyExists) => Ok(false),
            // The client does not expose the broker's explanation, so each setting is validated
            // alone to find the bad one.
            Err(Code::InvalidConfig) => {
                let rejected =
                    settings.iter().find(|it| validate_alone(it) == Err(Code::InvalidConfig));
                Err(error_context.invalid_setting(topic, rejected))
            }
            Err(code) => Err(creation_failed(code)),
        }
    }

    /// Sends one `CreateTopics` request. Of the `options`, it uses only the partition count.
    pub(super) fn send_create_request(
        &self,
        topic: &str,
        options: &CreateTopics,
        replicas: i32,
        settings: &[(&str, &str)],
        validate_only: bool,
    ) -> Result<(), Code> {
        let replication = TopicReplication::Fixed(replicas);
        let mut new_topic =
            NewTopic::new(topic, options.partitions.unwrap_or(DEFAULT_PARTITIONS), replication);
        for (name, value) in settings {
            new_topic = new_topic.set(name, value);
        }

        let admin_options = AdminOptions::new()
            .request_timeout(Some(ADMIN_TIMEOUT))
            .operation_timeout(Some(ADMIN_TIMEOUT))
            .validate_only(validate_only);
        let answer = self.runtime.block_on(self.client.create_topics([&new_topic], &admin_options));
        let answer = answer.map_err(|error| error::code(&error))?;
        for result in answer {
            result.map_err(|(_topic, code)| code)?;
        }
        Ok(())
    }
}

fn pairs(settings: &TopicSettings) -> Vec<(&str, &str)> {
    settings.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect()
}

/// Whether the brokers have rejected a topic's settings.
fn is_rejection(answer: Result<(), Code>) -> bool {
    matches!(answer, Err(Code::InvalidConfig | Code::InvalidRequest | Code::PolicyViolation))
}

fn not_created_yet(topic: &str, code: Code) -> Failure {
    Failure::transient(format!("cannot create topic `{topic}` yet: {code}")).code(error::name(code))
}

impl ErrorContext {
    /// Explains why a cluster with this many `known_brokers` did not create a topic.
    fn creation_failed(&self, topic: &str, code: Code, known_brokers: usize) -> Failure {
        let (why, fix) = match code {
            Code::TopicAuthorizationFailed | Code::ClusterAuthorizationFailed => {
                ("not authorized", self.delivery_access_fix(topic))
            }
            Code::InvalidReplicationFactor => (
                "the replication factor exceeds the number of brokers",
                format!(
                    "start the brokers that are down, or if there are none, set \
                     `replication_factor: {known_brokers}` under `create_topics`"
                ),
            ),
            // Up to Kafka 2.3, a request cannot select the broker's defaults.
            Code::UnsupportedFeature | Code::UnsupportedVersion | Code::InvalidPartitions => (
                "the broker requires an explicit partition count",
                "set `partitions` under `create_topics`".to_owned(),
            ),
            Code::InvalidTopic => (
                "the broker rejected its name",
                "if another topic's name differs only in `.` and `_`, rename one of them"
                    .to_owned(),
            ),
            Code::PolicyViolation => (
                "it violates the broker's `create.topic.policy.class.name`",
                "change `create_topics` to comply with that policy".to_owned(),
            ),
            _ => return not_created_yet(topic, code),
        };
        let message = format!("topic `{topic}` does not exist and cannot be created: {why}");
        Failure::fixable(message).fix(fix).code(error::name(code))
    }

    /// Reports the name and value of a rejected topic setting. `None` means that only the
    /// combination of settings was rejected.
    fn invalid_setting(&self, topic: &str, setting: Option<&(&str, &str)>) -> Failure {
        let setting = setting.map_or_else(
            || "this combination of settings".to_owned(),
            |(name, value)| format!("`{name}: {value}`"),
        );
        let message = format!(
            "topic `{topic}` does not exist and cannot be created: the broker rejected {setting}"
        );
        Failure::fixable(message)
            .fix("correct `create_topics.config`, which must contain valid Kafka topic settings")
            .code(error::name(Code::InvalidConfig))
    }
}
