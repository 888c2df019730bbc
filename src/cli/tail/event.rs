//! Routes, filters and formats one event for `pgoutbox tail`. The output shows the message that the
//! relay would send and its destination, or the reason why the event would not be sent.

use std::borrow::Cow;

use clap::Args;
use pgoutbox_config::{Config, NameRules, PostgresConfig, RejectionPolicy, RouteConfig};
use pgoutbox_outbox::{OutboxEvent, Role, Transaction};
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_primitives::terminal::truncate_with_ellipsis;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_primitives::unit::show_bytes;
use pgoutbox_routing::{
    Destination, Headers, Routed, RoutedEvent, Router, Undeliverable, displayed_payload,
};
use pgoutbox_schema::RecordPart;
use pgoutbox_sink::stdout::JsonLine;
use serde::Serialize;
use serde_json::value::RawValue;

use crate::cli::screen::{StatusLine, Tone};

/// How much of a payload the text output shows.
const MAX_PAYLOAD_CHARS: usize = 300;

/// Selects the events that `tail` shows. An event must match every option.
#[derive(Debug, Args)]
pub(super) struct TailFilter {
    /// Show only events with this aggregate ID or message key
    #[arg(long)]
    key: Option<String>,
    /// Show only events of this type.
    #[arg(long = "type", value_name = "TYPE")]
    event_type: Option<String>,
    /// Show only events for this sink, topic, exchange, subject or path.
    #[arg(long, value_name = "NAME")]
    to: Option<String>,
}

/// An event and what the relay would do with it.
pub(super) struct TailedEvent<'a> {
    row: OutboxEvent,
    transaction: Transaction,
    /// All configured routes, whose `omit` also applies to an event that would not be sent.
    routes: &'a [RouteConfig],
    /// The sink's name and the message that it would receive, or the reason why there is no
    /// message.
    routed: Result<(&'a str, RoutedEvent), NotSent>,
    /// The sink's term for a destination, such as `topic` or `path`, and whether its messages have
    /// keys. This is `None` for RabbitMQ, whose destinations are not single names, and for an
    /// event that would not be sent.
    name_rules: Option<&'static NameRules>,
    /// The message key decoded to JSON, if the route encodes it as Avro.
    decoded_key: Option<Box<RawValue>>,
    /// The message value decoded to JSON, if the route encodes it as Avro.
    decoded_payload: Option<Box<RawValue>>,
}

struct NotSent {
    reason: Failure,
    /// What the relay would do with an undeliverable event. It is `None` if the configuration
    /// drops the event, because `reason` already says so.
    outcome: Option<OutcomeText>,
}

/// Describes what the relay does with an undeliverable event, in both output formats.
#[derive(Clone, Copy)]
struct OutcomeText {
    /// The value of `then` in `--json`. Scripts may match it, so it must not change.
    json: &'static str,
    terminal: &'static str,
}

impl<'a> TailedEvent<'a> {
    /// Routes `row` as the relay would.
    pub(super) fn new(
        row: OutboxEvent,
        transaction: Transaction,
        router: &mut Router,
        config: &'a Config<PostgresConfig>,
    ) -> Self {
        let routed = match router.route(row.clone(), &transaction) {
            Routed::Deliver(event) => {
                let sink = config.sinks.get(usize::from(event.sink.0));
                Ok((sink.map_or("", |(name, _)| name), event))
            }
            Routed::Dropped(..) => Err(dropped_by_config("its route drops it")),
            Routed::Unmatched(_) => {
                Err(dropped_by_config("no route matches it, and `on_unmatched` is `drop`"))
            }
            Routed::Undeliverable(Undeliverable { reason, route, .. }) => {
                let outcome = Some(describe_outcome(router.rejection_policy(route), &reason));
                Err(NotSent { reason, outcome })
            }
        };

        let message = routed.as_ref().ok().map(|(_, event)| event);
        let sink = message.and_then(|event| config.sinks.get(usize::from(event.sink.0)));
        let decode_avro = |part: RecordPart| {
            let json = message?.avro_as_json(&config.routes, part)?;
            RawValue::from_string(json).ok()
        };
        let decoded_key = decode_avro(RecordPart::Key);
        let decoded_payload = decode_avro(RecordPart::Value);
        Self {
            row,
            transaction,
            routes: &config.routes,
            routed,
            decoded_key,
            decoded_payload,
            name_rules: sink.and_then(|(_, settings)| settings.name_rules()),
        }
    }

    fn commit_time(&self) -> Timestamp {
        Timestamp::from_micros(self.transaction.commit_time_micros)
    }

    /// Formats the event as labeled lines for a terminal.
    pub(super) fn lines(&self) -> Vec<StatusLine> {
        let column_text =
            |role| self.row.text(role).map_or(Cow::Borrowed("-"), String::from_utf8_lossy);
        let event_type = column_text(Role::EventType);
        let id = column_text(Role::Id);
        let event = format!("{event_type} {id}, committed {}", self.commit_time());
        let mut lines = vec![StatusLine::new("event", event)];
        match &self.routed {
            Ok((sink, event)) => {
                // Avro is shown as JSON, and anything else as it would be sent.
                let decoded_key = self.decoded_key.as_ref().map(|json| json.get().as_bytes());
                let key = decoded_key.or(event.key.as_deref());
                let decoded_value = self.decoded_payload.as_ref().map(|json| json.get().as_bytes());
                let value = decoded_value.or(event.value.as_deref());
                let to = format!("{sink}: {}", format_destination(event, key, self.name_rules));
                lines.push(StatusLine::new("to", to).with_tone(Tone::Good));
                lines.push(StatusLine::new("headers", format_headers(&event.headers)));
                lines.push(StatusLine::new("payload", payload_excerpt(value)));
            }
            Err(NotSent { reason, outcome }) => {
                lines.push(StatusLine::new("not sent", reason.to_string()).with_tone(Tone::Bad));
                lines.extend(outcome.map(|text| StatusLine::new("outcome", text.terminal)));
                lines.extend(reason.known_fix().map(|fix| StatusLine::new("fix", fix)));
                let payload = displayed_payload(&self.row, self.routes);
                lines.push(StatusLine::new("payload", payload_excerpt(payload.as_deref())));
            }
        }
        lines
    }

    /// Formats the event as one line of JSON, including the newline.
    pub(super) fn json(&self) -> String {
        let column_text = |role| self.row.text(role).map(String::from_utf8_lossy);
        let line = match &self.routed {
            Ok((sink, event)) => serde_json::to_string(&SentLine {
                sink,
                event: JsonLine(event),
                decoded_key: self.decoded_key.as_deref(),
                decoded_payload: self.decoded_payload.as_deref(),
            }),
            Err(NotSent { reason, outcome }) => serde_json::to_string(&NotSentLine {
                not_sent: reason.to_string(),
                then: outcome.map(|text| text.json),
                fix: reason.known_fix(),
                id: column_text(Role::Id),
                aggregate_type: column_text(Role::AggregateType),
                aggregate_id: column_text(Role::AggregateId),
                event_type: column_text(Role::EventType),
                lsn: self.transaction.commit_lsn.to_string(),
                commit_time: self.commit_time(),
            }),
        };
        // Serialization cannot fail, because all map keys are strings.
        line.unwrap_or_default() + "\n"
    }
}

/// The JSON line for an event that would be sent.
#[derive(Serialize)]
struct SentLine<'a> {
    sink: &'a str,
    /// The fields that the `stdout` sink prints for an event.
    #[serde(flatten)]
    event: JsonLine<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    decoded_key: Option<&'a RawValue>,
    #[serde(skip_serializing_if = "Option::is_none")]
    decoded_payload: Option<&'a RawValue>,
}

/// The JSON line for an event that would not be sent.
#[derive(Serialize)]
struct NotSentLine<'a> {
    /// The reason why it would not be sent.
    not_sent: String,
    /// What the relay would do with the event, if it is undeliverable.
    then: Option<&'a str>,
    fix: Option<&'a str>,
    id: Option<Cow<'a, str>>,
    aggregate_type: Option<Cow<'a, str>>,
    aggregate_id: Option<Cow<'a, str>>,
    event_type: Option<Cow<'a, str>>,
    lsn: String,
    commit_time: Timestamp,
}

impl TailFilter {
    /// Whether the event satisfies every option that is set.
    pub(super) fn matches(&self, tailed: &TailedEvent<'_>) -> bool {
        let routed = tailed.routed.as_ref().ok();
        let is_unset_or_one_of = |wanted: &Option<String>, candidates: &[Option<&[u8]>]| {
            wanted.as_ref().is_none_or(|wanted| candidates.contains(&Some(wanted.as_bytes())))
        };
        let key = routed.and_then(|(_, event)| event.key.as_deref());
        let destination_name = routed.map(|(_, event)| match &event.destination {
            Destination::Topic(topic) => topic.as_bytes(),
            Destination::Exchange { exchange, .. } => exchange.as_bytes(),
        });
        is_unset_or_one_of(&self.key, &[tailed.row.text(Role::AggregateId), key])
            && is_unset_or_one_of(&self.event_type, &[tailed.row.text(Role::EventType)])
            && is_unset_or_one_of(
                &self.to,
                &[routed.map(|(sink, _)| sink.as_bytes()), destination_name],
            )
    }
}

/// Explains an event that the configuration drops on purpose. Only the failure's message is used,
/// not its class.
fn dropped_by_config(reason: &str) -> NotSent {
    NotSent { reason: Failure::new(FailureClass::Poison, reason), outcome: None }
}

/// Describes what the relay does, under the route's `policy`, with an event that is undeliverable
/// for `reason`. The policies `Drop` and `DeadLetter` apply only to a poison event, which
/// `drops_or_dead_letters` checks. They park any other event.
fn describe_outcome(policy: &RejectionPolicy, reason: &Failure) -> OutcomeText {
    match policy {
        RejectionPolicy::Halt => OutcomeText {
            json: "the relay halts, and the later events of its ordering key wait",
            terminal: "the relay halts; later events with the same ordering key wait",
        },
        RejectionPolicy::Drop if policy.drops_or_dead_letters(reason) => {
            OutcomeText { json: "it is given up", terminal: "dropped" }
        }
        RejectionPolicy::DeadLetter(_) if policy.drops_or_dead_letters(reason) => {
            OutcomeText { json: "it is kept as a dead letter", terminal: "dead-lettered" }
        }
        _ => OutcomeText {
            json: "it is parked, with the later events of its ordering key",
            terminal: "parked, along with later events with the same ordering key",
        },
    }
}

/// Describes where the event would go, with its message key if the sink has keys.
fn format_destination(
    event: &RoutedEvent,
    key: Option<&[u8]>,
    rules: Option<&NameRules>,
) -> String {
    // HTTP and NATS have no keys. `word` is their term for a destination: `path` or `subject`.
    if let Some(NameRules { word, has_key: false, .. }) = rules {
        return format!("{word} {}", event.destination.name());
    }
    let word = rules.map_or("topic", |rules| rules.word);
    match (&event.destination, key) {
        (Destination::Topic(topic), Some(key)) => {
            format!("{word} {topic}, key {}", String::from_utf8_lossy(key))
        }
        (Destination::Topic(topic), None) => format!("{word} {topic}, no key"),
        // `label` omits an empty routing key from the name.
        (exchange, _) => Destination::label(&exchange.name()).to_owned(),
    }
}

fn format_headers(headers: &Headers) -> String {
    let header = |(name, value): (&str, Option<&bytes::Bytes>)| {
        let value = value.map_or(Cow::Borrowed("null"), |value| String::from_utf8_lossy(value));
        format!("{name}={value}")
    };
    headers.iter().map(header).collect::<Vec<_>>().join(", ")
}

/// Returns the payload for display. Long text is truncated and followed by its size. Binary data
/// shows only its size.
fn payload_excerpt(payload: Option<&[u8]>) -> String {
    let Some(payload) = payload else { return "null".to_owned() };
    let size = || show_bytes(payload.len() as f64);
    match std::str::from_utf8(payload) {
        Ok(text) if text.chars().nth(MAX_PAYLOAD_CHARS).is_none() => text.to_owned(),
        Ok(text) => format!("{} ({})", truncate_with_ellipsis(text, MAX_PAYLOAD_CHARS), size()),
        Err(_) => format!("{} of binary data", size()),
    }
}

/// Returns a line of `--json` with the decoded key and payload, for the test of the field names.
#[cfg(test)]
pub(in crate::cli) fn populated_json() -> serde_json::Value {
    let event =
        pgoutbox_sink::stdout::example::event(/* payload_type */ 0, /* payload */ None);
    serde_json::json!(SentLine {
        sink: "",
        event: JsonLine(&event),
        decoded_key: Some(RawValue::NULL),
        decoded_payload: Some(RawValue::NULL),
    })
}
