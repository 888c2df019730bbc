//! One event as `tail` shows it: where it would go with what, or why it would not be sent.

use std::borrow::Cow;

use clap::Args;
use serde::Serialize;
use serde_json::value::RawValue;

use crate::cli::screen::{StatusLine, Tone};
use crate::config::{Config, NameRules, PostgresConfig, Refused};
use crate::outbox::{OutboxEvent, Role, Transaction};
use crate::primitives::failure::{Class, Failure};
use crate::primitives::terminal::cut;
use crate::primitives::timestamp::Timestamp;
use crate::primitives::unit::show_bytes;
use crate::routing::{Destination, Headers, Routed, RoutedEvent, Router, Undeliverable};
use crate::schema::RecordPart;
use crate::sink::stdout::Line;

/// Characters of a payload that are shown to people.
const BEGINNING: usize = 300;

/// Which events to show: all of these must hold.
#[derive(Debug, Args)]
pub(super) struct Wanted {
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
pub(super) struct Seen<'a> {
    row: OutboxEvent,
    transaction: Transaction,
    /// The sink's name, and what it would get.
    routed: Result<(&'a str, RoutedEvent), Withheld>,
    rules: Option<&'static NameRules>,
    /// Avro as JSON.
    decoded_key: Option<Box<RawValue>>,
    decoded_payload: Option<Box<RawValue>>,
}

/// Why no sink gets an event, and what becomes of it, if that is not the same.
struct Withheld {
    reason: Failure,
    then: Option<(&'static str, &'static str)>,
}

impl<'a> Seen<'a> {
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
            Routed::Dropped(..) => Err(unwanted("its route drops it")),
            Routed::Unmatched(_) => {
                Err(unwanted("no route matches it, and `on_unmatched` is `drop`"))
            }
            Routed::Undeliverable(Undeliverable { reason, route, .. }) => {
                let then = Some(becomes(router.refused(route), &reason));
                Err(Withheld { reason, then })
            }
        };
        let sink =
            routed.as_ref().ok().and_then(|(_, event)| config.sinks.get(usize::from(event.sink.0)));
        let [decoded_key, decoded_payload] = [RecordPart::Key, RecordPart::Value].map(|part| {
            RawValue::from_string(routed.as_ref().ok()?.1.decoded(&config.routes, part)?).ok()
        });
        Self {
            row,
            transaction,
            routed,
            decoded_key,
            decoded_payload,
            rules: sink.and_then(|(_, it)| it.name_rules()),
        }
    }

    fn committed(&self) -> Timestamp {
        Timestamp::from_micros(self.transaction.commit_time_micros)
    }

    /// A block for people.
    pub(super) fn lines(&self) -> Vec<StatusLine> {
        let of = |role| self.row.text(role).map_or(Cow::Borrowed("-"), String::from_utf8_lossy);
        let event_type = of(Role::EventType);
        let id = of(Role::Id);
        let event = format!("{event_type} {id}, committed {}", self.committed());
        let mut lines = vec![StatusLine::new("event", event)];
        match &self.routed {
            Ok((sink, event)) => {
                let [key, value] =
                    [(&self.decoded_key, &event.key), (&self.decoded_payload, &event.value)].map(
                        |(decoded, sent)| {
                            decoded.as_ref().map(|it| it.get().as_bytes()).or(sent.as_deref())
                        },
                    );
                let to = format!("{sink}: {}", destination(event, key, self.rules));
                lines.push(StatusLine::new("to", to).tone(Tone::Good));
                lines.push(StatusLine::new("headers", headers(&event.headers)));
                lines.push(StatusLine::new("payload", beginning(value)));
            }
            Err(Withheld { reason, then }) => {
                lines.push(StatusLine::new("not sent", reason.to_string()).tone(Tone::Bad));
                lines.extend(then.map(|(_, text)| StatusLine::new("outcome", text)));
                lines.extend(reason.known_fix().map(|fix| StatusLine::new("fix", fix)));
                let payload = beginning(self.row.text(Role::Payload));
                lines.push(StatusLine::new("payload", payload));
            }
        }
        lines
    }

    /// A line for programs.
    pub(super) fn json(&self) -> String {
        let of = |role| self.row.text(role).map(String::from_utf8_lossy);
        let line = match &self.routed {
            Ok((sink, event)) => serde_json::to_string(&Sent {
                sink,
                event: Line(event),
                decoded_key: self.decoded_key.as_deref(),
                decoded_payload: self.decoded_payload.as_deref(),
            }),
            Err(Withheld { reason, then }) => serde_json::to_string(&UnsentLine {
                not_sent: reason.to_string(),
                then: then.map(|(value, _)| value),
                fix: reason.known_fix(),
                id: of(Role::Id),
                aggregate_type: of(Role::AggregateType),
                aggregate_id: of(Role::AggregateId),
                event_type: of(Role::EventType),
                lsn: self.transaction.commit_lsn.to_string(),
                commit_time: self.committed(),
            }),
        };
        // Nothing in it can fail: all keys are texts.
        line.unwrap_or_default() + "\n"
    }
}

#[derive(Serialize)]
struct Sent<'a> {
    sink: &'a str,
    #[serde(flatten)]
    event: Line<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    decoded_key: Option<&'a RawValue>,
    #[serde(skip_serializing_if = "Option::is_none")]
    decoded_payload: Option<&'a RawValue>,
}

#[derive(Serialize)]
struct UnsentLine<'a> {
    not_sent: String,
    then: Option<&'a str>,
    fix: Option<&'a str>,
    id: Option<Cow<'a, str>>,
    aggregate_type: Option<Cow<'a, str>>,
    aggregate_id: Option<Cow<'a, str>>,
    event_type: Option<Cow<'a, str>>,
    lsn: String,
    commit_time: Timestamp,
}

impl Wanted {
    pub(super) fn takes(&self, seen: &Seen<'_>) -> bool {
        let routed = seen.routed.as_ref().ok();
        let is = |wanted: &Option<String>, found: &[Option<&[u8]>]| {
            wanted.as_ref().is_none_or(|wanted| found.contains(&Some(wanted.as_bytes())))
        };
        let key = routed.and_then(|(_, event)| event.key.as_deref());
        let place = routed.map(|(_, event)| match &event.destination {
            Destination::Topic(topic) => topic.as_bytes(),
            Destination::Exchange { exchange, .. } => exchange.as_bytes(),
        });
        is(&self.key, &[seen.row.text(Role::AggregateId), key])
            && is(&self.event_type, &[seen.row.text(Role::EventType)])
            && is(&self.to, &[routed.map(|(sink, _)| sink.as_bytes()), place])
    }
}

fn unwanted(reason: &str) -> Withheld {
    Withheld { reason: Failure::new(Class::Poison, reason), then: None }
}

/// What the relay does with an event that it cannot deliver.
/// Returns the value of `then` in `--json`, which scripts may match and must not change, and the text for a terminal.
fn becomes(refused: &Refused, reason: &Failure) -> (&'static str, &'static str) {
    match refused {
        Refused::Halt => (
            "the relay halts, and the later events of its ordering key wait",
            "the relay halts; later events with the same ordering key wait",
        ),
        Refused::Drop if refused.gives_up(reason) => ("it is given up", "dropped"),
        Refused::DeadLetter(_) if refused.gives_up(reason) => {
            ("it is kept as a dead letter", "dead-lettered")
        }
        _ => (
            "it is parked, with the later events of its ordering key",
            "parked, along with later events with the same ordering key",
        ),
    }
}

fn destination(event: &RoutedEvent, key: Option<&[u8]>, rules: Option<&NameRules>) -> String {
    if let Some(NameRules { word, has_key: false, .. }) = rules {
        return format!("{word} {}", event.destination.name());
    }
    match (&event.destination, key) {
        (Destination::Topic(topic), Some(key)) => {
            format!("topic {topic}, key {}", String::from_utf8_lossy(key))
        }
        (Destination::Topic(topic), None) => format!("topic {topic}, no key"),
        (exchange, _) => Destination::label(&exchange.name()).to_owned(),
    }
}

fn headers(headers: &Headers) -> String {
    let header = |(name, value): (&str, Option<&bytes::Bytes>)| {
        let value = value.map_or(Cow::Borrowed("null"), |value| String::from_utf8_lossy(value));
        format!("{name}={value}")
    };
    headers.iter().map(header).collect::<Vec<_>>().join(", ")
}

/// The beginning of a payload, with its size if that is not all.
fn beginning(payload: Option<&[u8]>) -> String {
    let Some(payload) = payload else { return "null".to_owned() };
    let size = || show_bytes(payload.len() as f64);
    match std::str::from_utf8(payload) {
        Ok(text) if text.chars().nth(BEGINNING).is_none() => text.to_owned(),
        Ok(text) => format!("{} ({})", cut(text, BEGINNING), size()),
        Err(_) => format!("{} of binary data", size()),
    }
}
