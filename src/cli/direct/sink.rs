//! The sink that a command-line option selects.

use super::DirectArgs;
use super::url::BareUrl;
use crate::admin::import::yaml::Mapping;
use crate::config::Secret;
use crate::primitives::failure::Failure;
use crate::primitives::shell;

const PREFIX: &str = "outbox.event.";
const WEBHOOK_VARIABLE: &str = "WEBHOOK_URL";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SinkOption {
    Kafka,
    RabbitMq,
    Nats,
    Webhook,
}

#[derive(Debug)]
pub(super) struct DirectSink {
    option: SinkOption,
    /// Has no secret.
    pub address: String,
    /// With the environment variable that stands for it in a file.
    pub secret: Option<(&'static str, Secret)>,
    /// What a printed command needs in front of it.
    pub assignment: String,
}

impl DirectSink {
    fn new(option: SinkOption, address: &str) -> Self {
        Self { option, address: address.to_owned(), secret: None, assignment: String::new() }
    }

    pub(super) fn kafka(brokers: &str) -> Self {
        Self::new(SinkOption::Kafka, brokers)
    }

    pub(super) fn of(options: &DirectArgs) -> Result<Option<Self>, Failure> {
        Ok(if let Some(url) = &options.rabbitmq {
            let url = BareUrl::of_rabbitmq(url)?;
            let assignment = url.password_assignment();
            let secret = url.password.map(|it| (url.variable, it));
            Some(Self { assignment, secret, ..Self::new(SinkOption::RabbitMq, &url.url) })
        } else if let Some(url) = &options.nats {
            if url.expose().contains('@') {
                return Err(Failure::configuration("`--nats` takes no credentials")
                    .fix("use a configuration file; see docs/nats.md"));
            }
            Some(Self::new(SinkOption::Nats, url.expose()))
        } else if let Some(url) = &options.webhook {
            Some(Self {
                secret: Some((WEBHOOK_VARIABLE, url.clone())),
                ..Self::new(SinkOption::Webhook, "the webhook")
            })
        } else {
            options.kafka.as_deref().map(Self::kafka)
        })
    }

    pub(super) fn has_keys(&self) -> bool {
        self.option == SinkOption::Kafka
    }

    /// What the sink creates in its broker if it is missing.
    pub(super) fn created_objects(&self) -> Option<&'static str> {
        match self.option {
            SinkOption::Kafka => Some("topics"),
            SinkOption::RabbitMq => Some("exchanges and queues"),
            SinkOption::Nats => Some("streams"),
            SinkOption::Webhook => None,
        }
    }

    /// The option as shell text.
    pub(super) fn argument(&self) -> String {
        let flag = match self.option {
            SinkOption::Kafka => "--kafka",
            SinkOption::RabbitMq => "--rabbitmq",
            SinkOption::Nats => "--nats",
            SinkOption::Webhook => return format!("--webhook \"${WEBHOOK_VARIABLE}\""),
        };
        shell::command([flag, &self.address])
    }

    /// The beginning of a route to what Kafka would call `topic`.
    pub(super) fn destination(&self, topic: &str) -> Mapping {
        match self.option {
            SinkOption::Kafka => Mapping::of("topic", topic),
            SinkOption::RabbitMq => Mapping::of("exchange", topic),
            SinkOption::Nats => {
                Mapping::of("subject", format!("{PREFIX}{}", topic.trim_start_matches(PREFIX)))
            }
            SinkOption::Webhook => Mapping::of("path", "/"),
        }
    }

    pub(super) fn settings(&self) -> Mapping {
        let secret = self.secret.as_ref().map(|(variable, _)| format!("${{env:{variable}}}"));
        let (kind, key, note, create, how) = match self.option {
            SinkOption::Kafka => (
                "kafka",
                "brokers",
                "Creates missing topics with the broker defaults.",
                "create_topics",
                Mapping::default(),
            ),
            SinkOption::RabbitMq => (
                "rabbitmq",
                "url",
                "Creates missing exchanges, each with a queue of the same name.",
                "create",
                Mapping::of("queues", Mapping::of("${exchange}", "#")),
            ),
            SinkOption::Nats => (
                "nats",
                "servers",
                "Creates the stream OUTBOX for the subjects `outbox.event.>`.",
                "create_stream",
                Mapping::default(),
            ),
            SinkOption::Webhook => {
                return Mapping::of("http", Mapping::of("url", secret.unwrap_or_default()));
            }
        };
        let mut sink = Mapping::of(key, &*self.address);
        secret.into_iter().for_each(|it| sink.set("password", it));
        sink.noted(vec![note.to_owned()], create, how);
        Mapping::of(kind, sink)
    }
}
