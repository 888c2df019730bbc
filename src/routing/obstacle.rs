//! Why an event cannot be routed, and what an operator reads about it.

use super::row::{subject, table_name};
use crate::config::NameRules;
use crate::outbox::Shape;
use crate::primitives::failure::{Class, Failure};
use crate::schema::{ProvisionalVerdict, Rejection, RejectionCause};

/// The error code of an event that no route matches.
pub const UNMATCHED: &str = "unmatched";

/// The error codes of events that another schema may accept.
pub const SCHEMA_CODES: [&str; 3] = ["schema_violation", "no_schema", "validation_limit"];

#[derive(Debug)]
pub(super) enum Obstacle {
    NoId,
    /// Only a logical message can lack one.
    NoPayload,
    NoRoute,
    /// What the source found wrong with the row.
    Malformed(String),
    /// A NULL where the destination needs a value.
    Null {
        column: String,
        wants: &'static str,
    },
    /// A value that was read and discarded.
    TooLarge {
        column: String,
        size: u32,
    },
    IllegalName(&'static NameRules, String),
    /// An exchange or a routing key that no frame can carry, with its length.
    TooLong(&'static str, usize),
    /// An exchange or a routing key that is not text.
    NotText(&'static str),
    /// A bytea in another form than the session asked for.
    NotHex(String),
    /// A value that a filter, named second, cannot take.
    Unfiltered(String, &'static str),
    /// A value that its Kafka Connect type cannot represent.
    Unconverted(String),
    /// A column for `headers_from` with something else in it.
    NotHeaders(String),
    /// A text that should be JSON.
    NotJson(String),
    /// A column that has no partition's number.
    NoPartition(String),
    /// A CloudEvent without this attribute.
    NoAttribute(String),
    /// A value that the server did not send.
    NotSent(String),
    /// A column that rows of this shape lack.
    Missing(String),
    /// A part of the event, and the kind of schema that does not accept it.
    Schema(&'static str, &'static str, Box<Rejection>),
}

impl Obstacle {
    /// Keeps only the beginning of a long name.
    pub(super) fn illegal_name(rules: &'static NameRules, name: &str) -> Self {
        Self::IllegalName(rules, name.chars().take(300).collect())
    }

    pub(super) fn provisional(&self) -> Option<ProvisionalVerdict> {
        if let Self::Schema(.., rejection) = self { rejection.provisional.clone() } else { None }
    }

    /// A word for metrics, and the reason why an event of this `shape` is not delivered.
    pub(super) fn explain(&self, shape: &Shape, max_event_size: usize) -> (&'static str, Failure) {
        let (word, wrong, fix) = match self {
            Self::NoId => ("no_id", "its id is NULL".to_owned(), None),
            Self::NoPayload => {
                ("no_payload", "its content is not a JSON object with a payload".to_owned(), None)
            }
            Self::Malformed(defect) => ("malformed", defect.clone(), None),
            Self::NoRoute => (
                UNMATCHED,
                "no route matches it".to_owned(),
                Some("add a route for it or set `on_unmatched: drop`".to_owned()),
            ),
            Self::Null { column, wants } => (
                "null",
                format!("`{column}` is NULL, and the {wants} needs it"),
                Some(format!("route events without `{column}` to another {wants}")),
            ),
            Self::TooLarge { column, size } => (
                "too_large",
                format!(
                    "`{column}` is {size} bytes, which puts the event over `max_event_size` \
                     ({max_event_size})"
                ),
                Some("raise `source.postgres.max_event_size`".to_owned()),
            ),
            Self::IllegalName(NameRules { word, requirement, .. }, name) => (
                "illegal_topic",
                format!("`{name}` is not a legal {word} name"),
                Some(format!("route the event to a {word} whose name is {requirement}")),
            ),
            Self::TooLong(what, length) => (
                "too_long",
                format!("its {what} is {length} bytes long; the AMQP limit is 255"),
                Some(format!("change the route to use a shorter {what}")),
            ),
            Self::NotText(what) => ("not_text", format!("its {what} is not UTF-8"), None),
            Self::NotHex(column) => {
                ("not_hex", format!("`{column}` is a bytea that is not in hex form"), None)
            }
            Self::Unfiltered(column, filter) => (
                "unfiltered",
                format!("`{column}` is not valid input for the filter `|{filter}`"),
                Some(format!(
                    "remove `|{filter}` from `{column}` in the route, or route the event elsewhere"
                )),
            ),
            Self::Unconverted(column) => (
                "unconverted",
                format!("`{column}` has a value that its Kafka Connect type cannot represent"),
                Some(format!("send the column as text, with `${{{column}|text}}` in the route")),
            ),
            Self::NotHeaders(column) => (
                "not_headers",
                format!("`{column}` is not a JSON object of valid headers"),
                Some(
                    "remove `headers_from` from the route, or route the event elsewhere".to_owned(),
                ),
            ),
            Self::NotJson(column) => ("not_json", format!("`{column}` is not JSON"), None),
            Self::NoPartition(column) => {
                ("no_partition", format!("`{column}` is not a valid partition number"), None)
            }
            Self::NoAttribute(name) => (
                "no_attribute",
                format!("the required CloudEvents attribute `{name}` is empty"),
                Some(format!("set `cloudevents.{name}` to a template that is never empty")),
            ),
            Self::NotSent(column) => {
                ("not_sent", format!("`{column}` was not sent by the server"), None)
            }
            Self::Schema(part, schema, rejection) => {
                return rejected(shape, part, schema, rejection);
            }
            Self::Missing(column) => return ("missing_column", missing(shape, column)),
        };
        let reason = Failure::new(Class::Poison, format!("{}: {wrong}", subject(shape)));
        (word, if let Some(fix) = fix { reason.fix(fix) } else { reason })
    }
}

fn rejected(
    shape: &Shape,
    part: &str,
    schema: &str,
    rejection: &Rejection,
) -> (&'static str, Failure) {
    match &rejection.cause {
        // Not poison: the event may be valid.
        RejectionCause::Violation(violation) if violation.is_inconclusive => {
            let message = format!(
                "{}: the {part} cannot be checked against its {schema}: {violation}",
                subject(shape)
            );
            let fix = "simplify the schema's patterns with lookaround or backreferences, or its large `oneOf` and `anyOf`";
            ("validation_limit", Failure::fixable(message).fix(fix))
        }
        RejectionCause::Violation(violation) => {
            let message =
                format!("{}: the {part} violates its {schema}: {violation}", subject(shape));
            let fix = match rejection.provisional {
                Some(_) => "register a version that accepts the event, or skip it",
                None => "correct the schema and reload the relay, or skip the event",
            };
            ("schema_violation", Failure::new(Class::Poison, message).fix(fix))
        }
        // Not poison: no policy may discard the event.
        RejectionCause::NoVersion(reason) => {
            let fix = reason.known_fix().unwrap_or("restore access to the schema registry");
            ("no_schema", Failure::fixable(reason.to_string()).fix(fix))
        }
    }
}

fn missing(shape: &Shape, column: &str) -> Failure {
    let route =
        "correct the route that refers to it (without `key`, a route refers to `aggregate_id`)";
    // Logical messages have no schema.
    let fix = if shape.schema.is_empty() {
        route.to_owned()
    } else {
        format!("add `{column}` to `{}` and to its publication, or {route}", table_name(shape))
    };
    Failure::fixable(format!("{} has no column `{column}`", subject(shape))).fix(fix)
}
