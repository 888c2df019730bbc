//! Lists the outbox tables of application frameworks, so that `run --url` and `init --example` can
//! recognize one and write its configuration. `docs/frameworks.md` describes each.

use pgoutbox_outbox::Role;

/// How to recognize a framework's table, and how its rows become events. The names that identify
/// the table are in lower case and without underscores, which is how they are compared.
#[derive(Debug)]
pub struct Framework {
    pub name: &'static str,
    /// The name that the table must have. It is set only if the framework has other tables with
    /// the same columns.
    pub(super) table: Option<&'static str>,
    /// The columns that the table must have, besides those in `roles`.
    pub(super) identifying_columns: &'static [&'static str],
    /// The column that has each of these roles.
    pub(super) roles: &'static [(Role, &'static str)],
    /// The path to a member of a JSON column that serves as the message key and the ordering key.
    pub(super) key: Option<&'static str>,
    /// The template for the topic, if the rows name their destination.
    pub(super) topic: Option<&'static str>,
    /// Further route settings, as `(name, value)`. A dot separates the keys of a nested setting.
    pub route: &'static [(&'static str, &'static str)],
    /// A warning for the user, mainly on how to keep the framework from sending the events as
    /// well.
    pub caveat: &'static str,
    /// Whether applications mostly use the table as a queue for their own jobs, so that it is
    /// rarely the outbox if there is another candidate.
    pub(super) is_job_queue: bool,
}

/// The values for the fields that an entry of [`FRAMEWORKS`] omits.
const DEFAULTS: Framework = Framework {
    name: "",
    table: None,
    identifying_columns: &[],
    roles: &[],
    key: None,
    topic: None,
    route: &[],
    caveat: "",
    is_job_queue: false,
};

pub(super) const FRAMEWORKS: [Framework; 7] = [
    Framework {
        name: "Spring Modulith",
        table: Some("eventpublication"),
        identifying_columns: &["listenerid"],
        roles: &[(Role::Id, "id"), (Role::Payload, "serializedevent")],
        caveat: "The table has one row per listener: match one `listener_id`, or events are sent \
                 repeatedly. Turn off event externalization, or it publishes them too. \
                 Do not poll this table: rows can change or disappear before they are read.",
        ..DEFAULTS
    },
    Framework {
        name: "MassTransit",
        identifying_columns: &["sequencenumber", "enqueuetime", "destinationaddress"],
        roles: &[(Role::Id, "messageid"), (Role::Payload, "body")],
        caveat: "Call `DisableDeliveryService()`, or MassTransit publishes the messages too. \
                 Scheduled messages are sent immediately. If you schedule none, add \
                 `data_columns: [EnqueueTime]` to the table's settings.",
        ..DEFAULTS
    },
    Framework {
        name: "CAP",
        table: Some("published"),
        identifying_columns: &["statusname", "retries"],
        roles: &[(Role::Id, "id"), (Role::EventType, "name"), (Role::Payload, "content")],
        key: Some("Content.Headers.cap-kafka-key"),
        topic: Some("${event_type}"),
        route: &[("payload", "${Content.Value}"), ("headers_from", "Content.Headers")],
        caveat: "CAP publishes the messages too, unless its transport is replaced. Delayed messages \
                 are sent immediately. Do not poll this table: rows can change or disappear before \
                 they are read.",
        ..DEFAULTS
    },
    Framework {
        name: "KafkaFlow",
        identifying_columns: &["dateaddedutc", "topicname", "messageheaders"],
        roles: &[(Role::Id, "sequenceid"), (Role::Payload, "messagebody")],
        route: &[("headers_from", "message_headers|from_base64")],
        caveat: "Remove KafkaFlow's outbox dispatcher, or it publishes the messages too. If your \
                 producers choose partitions, add `partition: partition` to the route.",
        ..DEFAULTS
    },
    Framework {
        name: "Eventuate Tram",
        table: Some("message"),
        identifying_columns: &["destination", "headers", "published"],
        roles: &[(Role::Id, "id"), (Role::Payload, "payload")],
        key: Some("headers.PARTITION_ID"),
        topic: Some("${destination}"),
        route: &[("value.headers", "${headers|json}"), ("value.payload", "${payload|text}")],
        caveat: "Stop the Eventuate CDC service, or it publishes the messages too.",
        ..DEFAULTS
    },
    Framework {
        name: "Watermill",
        identifying_columns: &["offset", "metadata"],
        roles: &[(Role::Id, "uuid"), (Role::Payload, "payload")],
        route: &[("headers_from", "metadata"), ("headers._watermill_message_uuid", "${id}")],
        caveat: "Stop any subscriber that forwards this table, or it publishes the messages too. \
                 The envelopes of Watermill's Forwarder are not unwrapped.",
        ..DEFAULTS
    },
    Framework {
        name: "Symfony Messenger",
        identifying_columns: &["queuename", "headers", "availableat", "deliveredat"],
        roles: &[(Role::Id, "id"), (Role::Payload, "body")],
        caveat: "Every row is sent, whatever its `queue_name`, so give the outbox's transport its \
                 own table, and run no worker for it. `available_at` is ignored, so delayed \
                 messages are sent immediately. If you delay none, add \
                 `data_columns: [available_at]` to the table's settings.",
        is_job_queue: true,
        ..DEFAULTS
    },
];
