//! Describes the sink that an option such as `--kafka` selects for a trial or `init --example`.
//!
//! The sink can be rendered as YAML settings, or as an option of a printed command. In both, an
//! environment variable takes the place of its secret.

use pgoutbox_admin_import::yaml::Mapping;
use pgoutbox_config::Secret;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::shell;

use super::DirectArgs;
use super::sqs::SqsQueue;
use super::url::RedactedUrl;

/// The generated NATS stream captures only the subjects with this prefix.
const NATS_SUBJECT_PREFIX: &str = "outbox.event.";
/// The environment variable for a webhook's URL, all of which is treated as a secret.
const WEBHOOK_VARIABLE: &str = "WEBHOOK_URL";

#[derive(Clone, Debug, PartialEq, Eq)]
enum SinkOption {
    Kafka,
    RabbitMq,
    Nats,
    Sqs(SqsQueue),
    Webhook,
}

#[derive(Debug)]
pub(super) struct CommandLineSink {
    option: SinkOption,
    /// The address without any secret, which is safe to print. For a webhook, it is only the words
    /// "the webhook".
    pub address: String,
    /// The name of the environment variable that stands for the sink's password or URL, and its
    /// value.
    pub secret: Option<(&'static str, Secret)>,
    /// The prefix that a printed command needs to pass the password, such as `AMQP_PASSWORD=… `.
    /// It may be empty.
    pub password_assignment: String,
}

impl CommandLineSink {
    fn new(option: SinkOption, address: &str) -> Self {
        Self {
            option,
            address: address.to_owned(),
            secret: None,
            password_assignment: String::new(),
        }
    }

    pub(super) fn kafka(brokers: &str) -> Self {
        Self::new(SinkOption::Kafka, brokers)
    }

    /// Returns the sink that the options select, or `None` if they name none.
    pub(super) fn from_options(options: &DirectArgs) -> Result<Option<Self>, Failure> {
        Ok(if let Some(url) = &options.rabbitmq {
            let url = RedactedUrl::from_rabbitmq(url)?;
            let assignment = url.password_assignment();
            let secret = url.password.map(|it| (url.password_variable, it));
            Some(Self {
                password_assignment: assignment,
                secret,
                ..Self::new(SinkOption::RabbitMq, &url.url)
            })
        } else if let Some(url) = &options.nats {
            if url.expose().contains('@') {
                return Err(Failure::configuration("`--nats` takes no credentials")
                    .fix("use a configuration file; see docs/nats.md"));
            }
            Some(Self::new(SinkOption::Nats, url.expose()))
        } else if let Some(name_or_url) = &options.sqs {
            let queue = SqsQueue::parse(name_or_url.expose())?;
            Some(Self::new(SinkOption::Sqs(queue), name_or_url.expose()))
        } else if let Some(url) = &options.webhook {
            Some(Self {
                secret: Some((WEBHOOK_VARIABLE, url.clone())),
                ..Self::new(SinkOption::Webhook, "the webhook")
            })
        } else {
            options.kafka.as_deref().map(Self::kafka)
        })
    }

    pub(super) fn is_rabbitmq(&self) -> bool {
        self.option == SinkOption::RabbitMq
    }

    pub(super) fn has_message_keys(&self) -> bool {
        matches!(self.option, SinkOption::Kafka | SinkOption::Sqs(_))
    }

    /// Names the kinds of objects that the sink creates in its broker if they are missing, or
    /// `None` if it creates nothing.
    pub(super) fn created_objects(&self) -> Option<&'static str> {
        match &self.option {
            SinkOption::Kafka => Some("topics"),
            SinkOption::RabbitMq => Some("exchanges and queues"),
            SinkOption::Nats => Some("streams"),
            SinkOption::Sqs(_) | SinkOption::Webhook => None,
        }
    }

    /// Returns the option and value that select this sink, quoted for a shell.
    pub(super) fn argument(&self) -> String {
        let flag = match &self.option {
            SinkOption::Kafka => "--kafka",
            SinkOption::RabbitMq => "--rabbitmq",
            SinkOption::Nats => "--nats",
            SinkOption::Sqs(_) => "--sqs",
            SinkOption::Webhook => return format!("--webhook \"${WEBHOOK_VARIABLE}\""),
        };
        shell::command([flag, &self.address])
    }

    /// Returns a route that has only its destination, which is this sink's equivalent of the Kafka
    /// topic `topic`.
    pub(super) fn destination(&self, topic: &str) -> Mapping {
        match &self.option {
            SinkOption::Kafka => Mapping::of("topic", topic),
            SinkOption::RabbitMq => Mapping::of("exchange", topic),
            SinkOption::Nats => Mapping::of(
                "subject",
                format!("{NATS_SUBJECT_PREFIX}{}", topic.trim_start_matches(NATS_SUBJECT_PREFIX)),
            ),
            SinkOption::Sqs(queue) => Mapping::of("queue", queue.name.as_str()),
            SinkOption::Webhook => Mapping::of("path", "/"),
        }
    }

    /// Builds the sink's entry in `sinks`. With `creates_objects`, it includes the setting that
    /// makes the sink create missing objects.
    pub(super) fn settings(&self, creates_objects: bool) -> Mapping {
        let secret_reference =
            self.secret.as_ref().map(|(variable, _)| format!("${{env:{variable}}}"));
        // The result has the form `kind: {address_key: ADDRESS, create_key: create_options}`, with
        // a comment above `create_key`.
        let (kind, address_key, create_comment, create_key, create_options) = match &self.option {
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
                // This maps a queue's name to its binding key. The sink replaces `${exchange}`
                // with the name of each exchange, and `#` matches every routing key.
                Mapping::of("queues", Mapping::of("${exchange}", "#")),
            ),
            SinkOption::Nats => (
                "nats",
                "servers",
                "Creates the stream OUTBOX for the subjects `outbox.event.>`.",
                "create_stream",
                Mapping::default(),
            ),
            SinkOption::Sqs(queue) => return Mapping::of("sqs", queue.settings()),
            SinkOption::Webhook => {
                return Mapping::of(
                    "http",
                    Mapping::of("url", secret_reference.unwrap_or_default()),
                );
            }
        };

        let mut sink = Mapping::of(address_key, &*self.address);
        if let Some(reference) = secret_reference {
            sink.set("password", reference);
        }
        if creates_objects {
            sink.set_with_comments(vec![create_comment.to_owned()], create_key, create_options);
        }
        Mapping::of(kind, sink)
    }
}
