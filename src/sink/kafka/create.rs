//! Creates missing topics, as `create_topics` says.
//!
//! The brokers are asked, and none of them creates a topic by itself meanwhile. If another relay is faster, its
//! topic is as good.

use rdkafka::admin::{AdminOptions, NewTopic, TopicReplication};
use rdkafka::error::RDKafkaErrorCode as Code;
use rdkafka::metadata::Metadata;

use super::admin::{Admin, Lookup, PATIENCE, look};
use super::error::{self, ErrorContext};
use super::safe_settings;
use super::settings::TopicSettings;
use super::shared::Shared;
use crate::config::CreateTopics;
use crate::primitives::failure::Failure;

/// Leaves a number to the brokers.
const THEIRS: i32 = -1;

impl Shared {
    /// Creates `topic` if it was `found` to be missing and the configuration says how. Otherwise leaves that to the brokers.
    pub(super) fn create_missing(&self, admin: &Admin, topic: &str, found: Lookup) -> Lookup {
        match (&self.create_topics, found) {
            (Some(how), Lookup::Refused(code)) if error::is_missing(code) => {
                match admin.create(self, topic, how, false) {
                    Ok(is_new) => {
                        if let Some(known) = self.topics().find(topic).filter(|_| is_new) {
                            known.lock().on_created();
                        }
                        Lookup::Pending
                    }
                    Err(failure) => Lookup::Uncreated(failure),
                }
            }
            (None, Lookup::Refused(code)) if error::is_missing(code) => {
                admin.request_auto_creation(topic, code)
            }
            (_, found) => found,
        }
    }
}

impl Admin {
    /// Looks up a topic that was missing with `code`. Unlike a producer's lookup, this makes brokers with
    /// `auto.create.topics.enable` create it.
    fn request_auto_creation(&self, topic: &str, code: Code) -> Lookup {
        let code = match look(self.client.inner(), topic) {
            // The producer has yet to see the topic.
            Ok(Lookup::Exists(_) | Lookup::Pending) => return Lookup::Pending,
            Ok(Lookup::Refused(newer_code)) => newer_code,
            Ok(Lookup::Uncreated(_)) => code,
            Err(cause) => {
                let message = format!("cannot ask the brokers to create topic `{topic}`");
                return Lookup::Uncreated(Failure::transient(message).code(error::name(cause)));
            }
        };
        let may_collide = error::is_missing(code) && topic.contains(['.', '_']);
        if may_collide && let Some(failure) = self.collision(topic) {
            return Lookup::Uncreated(failure.code(error::name(code)));
        }
        Lookup::Refused(code)
    }

    /// Kafka refuses to create a topic whose name differs from another only in `.` and `_`.
    fn collision(&self, topic: &str) -> Option<Failure> {
        let names = self.topic_names.get_or_init(|| self.list_topics());
        let unified = topic.replace('.', "_");
        let other = names.iter().find(|it| *it != topic && it.replace('.', "_") == unified)?;
        let message = format!(
            "topic `{topic}` cannot be created: its name collides with `{other}`, which differs only in `.` and `_`"
        );
        Some(
            Failure::fixable(message)
                .fix(format!("route these events to `{other}`, or to another name")),
        )
    }

    fn list_topics(&self) -> Vec<String> {
        self.metadata().iter().flat_map(Metadata::topics).map(|it| it.name().to_owned()).collect()
    }

    /// Creates `topic`; a trial only asks the brokers whether they would. Returns false if it exists.
    ///
    /// # Errors
    ///
    /// Fixable: it is not allowed, or a setting is wrong. Transient: no broker answers in time.
    pub(super) fn create(
        &self,
        shared: &Shared,
        topic: &str,
        how: &CreateTopics,
        is_trial: bool,
    ) -> Result<bool, Failure> {
        let site = &shared.error_context;
        let settings = pairs(&how.config);
        let broker = self.broker_defaults.get_or_init(|| {
            self.metadata().map(|metadata| self.broker_settings(&metadata)).unwrap_or_default()
        });
        let added = safe_settings::additions(how, broker, shared.max_event_size);

        let all_settings = [settings.clone(), pairs(&added)].concat();
        let mut answer = self.request(topic, how, &all_settings, is_trial);
        // Managed services cap or forbid some settings. That must not prevent the topic that the configuration asks for.
        let is_refused = matches!(
            answer,
            Err(Code::InvalidConfig | Code::InvalidRequest | Code::PolicyViolation)
        );
        if is_refused && !added.is_empty() {
            tracing::debug!(
                topic,
                "the brokers refused the topic; retrying with only the configured settings"
            );
            answer = self.request(topic, how, &settings, is_trial);
        }

        match answer {
            Ok(()) => {
                if !is_trial {
                    tracing::info!(topic, "created the topic");
                }
                Ok(true)
            }
            Err(Code::TopicAlreadyExists) => Ok(false),
            // The client keeps the brokers' explanation to itself: each setting is tried alone.
            Err(Code::InvalidConfig) => {
                let is_refused = |setting: &&(&str, &str)| {
                    self.request(topic, how, &[**setting], true) == Err(Code::InvalidConfig)
                };
                let refused = settings.iter().find(is_refused);
                Err(site.invalid_setting(topic, refused))
            }
            Err(code) => Err(site.uncreated(topic, code, || {
                self.metadata().map_or(1, |metadata| metadata.brokers().len())
            })),
        }
    }

    fn request(
        &self,
        topic: &str,
        how: &CreateTopics,
        settings: &[(&str, &str)],
        is_trial: bool,
    ) -> Result<(), Code> {
        let copies = TopicReplication::Fixed(how.replication_factor.unwrap_or(THEIRS));
        let wanted = NewTopic::new(topic, how.partitions.unwrap_or(THEIRS), copies);
        let wanted = settings.iter().fold(wanted, |wanted, (name, value)| wanted.set(name, value));
        let options = AdminOptions::new()
            .request_timeout(Some(PATIENCE))
            .operation_timeout(Some(PATIENCE))
            .validate_only(is_trial);
        let answer = self.runtime.block_on(self.client.create_topics([&wanted], &options));
        let answer = answer.map_err(|error| error::code(&error))?;
        answer.into_iter().try_for_each(|result| result.map(drop).map_err(|(_, code)| code))
    }
}

fn pairs(settings: &TopicSettings) -> Vec<(&str, &str)> {
    settings.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect()
}

impl ErrorContext {
    /// A missing topic that the brokers do not create; `size` counts them.
    fn uncreated(&self, topic: &str, code: Code, size: impl FnOnce() -> usize) -> Failure {
        let (why, fix) = match code {
            Code::TopicAuthorizationFailed | Code::ClusterAuthorizationFailed => {
                ("not authorized", self.allow_on(topic, &["Create"]))
            }
            Code::InvalidReplicationFactor => (
                "the replication factor exceeds the number of brokers",
                format!("set `replication_factor: {}` under `create_topics`", size()),
            ),
            // Up to Kafka 2.3, brokers have no defaults to offer.
            Code::UnsupportedFeature | Code::UnsupportedVersion | Code::InvalidPartitions => (
                "the broker requires an explicit partition count and replication factor",
                "set `partitions` and `replication_factor` under `create_topics`".to_owned(),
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
            _ => {
                let message = format!("cannot create topic `{topic}` yet: {code}");
                return Failure::transient(message).code(error::name(code));
            }
        };
        let message = format!("topic `{topic}` does not exist and cannot be created: {why}");
        Failure::fixable(message).fix(fix).code(error::name(code))
    }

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
