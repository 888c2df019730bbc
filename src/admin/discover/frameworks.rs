//! The outbox tables that frameworks create. `docs/frameworks.md` describes each.

use crate::outbox::Role;

/// How a framework's table becomes events. Names are compared without case and underscores.
#[derive(Debug)]
pub struct Framework {
    pub name: &'static str,
    /// Set if the framework has other tables with the same columns.
    pub(super) table: Option<&'static str>,
    /// Columns that identify it, beside those of `roles`.
    pub(super) signature: &'static [&'static str],
    pub(super) roles: &'static [(Role, &'static str)],
    /// A member of a JSON column that is the message key and the ordering key.
    pub(super) key: Option<&'static str>,
    pub(super) topic: Option<&'static str>,
    /// Other route settings; a dot separates the keys of a nested one.
    pub route: &'static [(&'static str, &'static str)],
    /// What its own dispatcher does.
    pub caveat: &'static str,
}

const NONE: Framework = Framework {
    name: "",
    table: None,
    signature: &[],
    roles: &[],
    key: None,
    topic: None,
    route: &[],
    caveat: "",
};

pub(super) const FRAMEWORKS: [Framework; 5] = [
    Framework {
        name: "Spring Modulith",
        table: Some("eventpublication"),
        signature: &["listenerid"],
        roles: &[(Role::Id, "id"), (Role::Payload, "serializedevent")],
        caveat: "The table has one row per listener: match one `listener_id`, or events are sent \
                 repeatedly. Turn off event externalization, or it publishes them too. \
                 Do not poll this table: rows can change or disappear before they are read.",
        ..NONE
    },
    Framework {
        name: "MassTransit",
        signature: &["sequencenumber", "enqueuetime", "destinationaddress"],
        roles: &[(Role::Id, "messageid"), (Role::Payload, "body")],
        caveat: "Call `DisableDeliveryService()`, or MassTransit publishes the messages too. \
                 Scheduled messages are sent immediately.",
        ..NONE
    },
    Framework {
        name: "CAP",
        table: Some("published"),
        signature: &["statusname", "retries"],
        roles: &[(Role::Id, "id"), (Role::EventType, "name"), (Role::Payload, "content")],
        key: Some("Content.Headers.cap-kafka-key"),
        topic: Some("${event_type}"),
        route: &[("payload", "${Content.Value}"), ("headers_from", "Content.Headers")],
        caveat: "CAP publishes the messages too, unless its transport is replaced. Delayed messages \
                 are sent immediately. Do not poll this table: rows can change or disappear before \
                 they are read.",
    },
    Framework {
        name: "Eventuate Tram",
        table: Some("message"),
        signature: &["destination", "headers", "published"],
        roles: &[(Role::Id, "id"), (Role::Payload, "payload")],
        key: Some("headers.PARTITION_ID"),
        topic: Some("${destination}"),
        route: &[("value.headers", "${headers|json}"), ("value.payload", "${payload|text}")],
        caveat: "Stop the Eventuate CDC service, or it publishes the messages too.",
    },
    Framework {
        name: "Watermill",
        signature: &["offset", "metadata"],
        roles: &[(Role::Id, "uuid"), (Role::Payload, "payload")],
        route: &[("headers_from", "metadata"), ("headers._watermill_message_uuid", "${id}")],
        caveat: "Stop any subscriber that forwards this table, or it publishes the messages too. \
                 The envelopes of Watermill's Forwarder are not unwrapped.",
        ..NONE
    },
];
