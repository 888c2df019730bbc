//! Lists the reasons why an event cannot be routed. The router converts each into an error code,
//! and a failure with a message and a fix for the operator.

use pgoutbox_config::NameRules;
use pgoutbox_outbox::{MISSING_COLUMN_CODE, Shape};
use pgoutbox_primitives::advice::{PARKED_SKIP, RESEND};
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_schema::{ProvisionalVerdict, Rejection, RejectionCause};
use serde::de::IgnoredAny;

use super::row::{describe_origin, table_name};

/// The error code of an event that no route matches.
pub const UNMATCHED_CODE: &str = "unmatched";
/// The error code of an event that waits behind the gap of its table.
pub const TABLE_GAP_CODE: &str = "table_gap";

/// The error codes of events that may become deliverable when another version of their schema is
/// loaded.
pub const SCHEMA_CODES: [&str; 4] =
    ["schema_violation", "no_schema", "validation_limit", "encryption_rule"];

/// How much of an invalid destination name an error message quotes.
const MAX_QUOTED_NAME_CHARS: usize = 300;

/// Why no message can be built for an event.
#[derive(Debug)]
pub(super) enum RoutingError {
    /// The event's ID is NULL.
    NoId,
    /// The event has no payload column. A table always has that column, so this concerns only an
    /// event that the application wrote with `pg_logical_emit_message`, whose columns are the
    /// members of its JSON content.
    NoPayload,
    /// The payload column of this name has the type `oid`, so the row has only the number of a
    /// large object.
    LargeObject(String),
    /// No route matches the event.
    NoRoute,
    /// The source has found the row malformed, and gives this explanation.
    Malformed(String),
    /// A column that is part of the destination's name is NULL.
    NullColumn {
        column: String,
        /// The kind of name that needs the column, such as `topic` or `routing key`.
        needed_by: &'static str,
    },
    /// The source has discarded a value of `size` bytes, because the event exceeds
    /// `max_event_size`.
    TooLarge { column: String, size: u32 },
    /// A destination's name is not valid for its sink. The fields are the sink's naming rules and
    /// the name.
    IllegalName(&'static NameRules, String),
    /// A name exceeds AMQP's limit. The fields are its kind (`exchange` or `routing key`) and its
    /// length in bytes.
    NameTooLong(&'static str, usize),
    /// This part of the message (`exchange`, `routing key` or `value`) is not UTF-8.
    NotUtf8(&'static str),
    /// The `bytea` column of this name is not in the hexadecimal format that the SQL session has
    /// requested.
    NotHex(String),
    /// A value is not valid input for a template's filter, as when `${note|epoch_ms}` gets text
    /// that is not a timestamp. The fields are the names of the column and the filter.
    InvalidFilterInput(String, &'static str),
    /// The column of this name has a value that its Kafka Connect type cannot represent.
    UnrepresentableValue(String),
    /// The column of this name should list additional message headers, for example because the
    /// route's `headers_from` setting names it, but its content is invalid.
    InvalidHeaders(String),
    /// The column of this name should hold JSON, but does not. The second field is the line and
    /// the column of the first mistake in its text, if that is known.
    NotJson(String, Option<(usize, usize)>),
    /// The column of this name has a JSON string whose content may include omitted members.
    OmitFromString(String),
    /// The column of this name does not hold a valid partition number.
    InvalidPartition(String),
    /// The required CloudEvents attribute of this name is NULL or empty.
    MissingAttribute(String),
    /// The server did not send the value of the column of this name, as for an unchanged TOAST
    /// value.
    NotSent(String),
    /// The row has no column of this name.
    MissingColumn(String),
    /// A schema does not accept the event. The fields are the part that was checked (`key`, `value`
    /// or `payload`), the kind of schema (`JSON Schema` or `Avro schema`), and the details.
    Schema(&'static str, &'static str, Box<Rejection>),
}

impl RoutingError {
    /// Creates an `IllegalName` error. The name is truncated, because it comes from a row and may
    /// have any length.
    pub(super) fn illegal_name(rules: &'static NameRules, name: &str) -> Self {
        Self::IllegalName(rules, name.chars().take(MAX_QUOTED_NAME_CHARS).collect())
    }

    /// Creates a `NotJson` error for the `text` of `column`. It quotes none of that text.
    #[cold]
    pub(super) fn not_json(column: String, text: &[u8]) -> Self {
        // Only a parser that builds the values notices invalid Unicode in a string.
        let syntax_error = serde_json::from_slice::<IgnoredAny>(text).err();
        let error =
            syntax_error.or_else(|| serde_json::from_slice::<serde_json::Value>(text).err());
        Self::NotJson(column, error.map(|error| (error.line(), error.column())))
    }

    /// Returns `Some` if a schema from a registry has rejected the event. Such a rejection is
    /// *provisional*, because the registry may have a newer version that accepts the event.
    /// With the result, the caller can request that the versions be loaded again, and learn
    /// whether the event must wait for that.
    pub(super) fn provisional_verdict(&self) -> Option<ProvisionalVerdict> {
        if let Self::Schema(.., rejection) = self { rejection.provisional.clone() } else { None }
    }

    /// Returns the error code, which also labels metrics, and the failure to show to the operator.
    /// `shape` and `max_event_size` are only used in the message.
    ///
    /// The failure is poison, except where the event itself may be valid: a column is missing or
    /// refers to a large object, no schema version is loaded, the schema requires encryption,
    /// or the validator gave up. Those failures are [fixable](FailureClass::Fixable).
    pub(super) fn to_code_and_failure(
        &self,
        shape: &Shape,
        max_event_size: usize,
    ) -> (&'static str, Failure) {
        let (code, problem, fix) = match self {
            Self::NoId => ("no_id", "its id is NULL".to_owned(), None),
            Self::NoPayload => {
                ("no_payload", "its content is not a JSON object with a payload".to_owned(), None)
            }
            Self::Malformed(defect) => ("malformed", defect.clone(), None),
            Self::NoRoute => (
                UNMATCHED_CODE,
                "no route matches it".to_owned(),
                Some("add a route for it or set `on_unmatched: drop`".to_owned()),
            ),
            Self::NullColumn { column, needed_by } => (
                "null",
                format!("`{column}` is NULL, and the {needed_by} needs it"),
                Some(format!("route events without `{column}` to another {needed_by}")),
            ),
            Self::TooLarge { column, size } => (
                "too_large",
                format!(
                    "`{column}` is {size} bytes, which puts the event over `max_event_size` \
                     ({max_event_size})"
                ),
                Some("raise `max_event_size` in the source's settings".to_owned()),
            ),
            Self::IllegalName(NameRules { word: destination_kind, requirement, .. }, name) => (
                "illegal_topic",
                format!("`{name}` is not a legal {destination_kind} name"),
                Some(format!(
                    "route the event to a {destination_kind} whose name is {requirement}"
                )),
            ),
            Self::NameTooLong(part, length) => (
                "too_long",
                format!("its {part} is {length} bytes long; the AMQP limit is 255"),
                Some(format!("change the route to use a shorter {part}")),
            ),
            Self::NotUtf8(part) => ("not_text", format!("its {part} is not UTF-8"), None),
            Self::NotHex(column) => {
                ("not_hex", format!("`{column}` is a bytea that is not in hex form"), None)
            }
            Self::InvalidFilterInput(column, filter) => (
                "unfiltered",
                format!("`{column}` is not valid input for the filter `|{filter}`"),
                Some(format!(
                    "remove `|{filter}` from `{column}` in the route, or route the event elsewhere"
                )),
            ),
            Self::UnrepresentableValue(column) => (
                "unconverted",
                format!("`{column}` has a value that its Kafka Connect type cannot represent"),
                Some(format!("send the column as text, with `${{{column}|text}}` in the route")),
            ),
            Self::InvalidHeaders(column) => (
                "not_headers",
                format!(
                    "`{column}` is not a JSON object of valid headers, or gives the event more than 256 headers"
                ),
                Some(
                    "remove `headers_from` from the route, or route the event elsewhere".to_owned(),
                ),
            ),
            Self::NotJson(name, position) => {
                let position = position
                    .map_or_default(|(line, column)| format!(" at line {line}, column {column}"));
                ("not_json", format!("`{name}` is not JSON{position}"), None)
            }
            Self::OmitFromString(column) => (
                "not_json",
                format!(
                    "`{column}` has a string in place of the object from which `omit` removes \
                     members"
                ),
                Some("make the application write the object itself, not its JSON text".to_owned()),
            ),
            Self::InvalidPartition(column) => {
                ("no_partition", format!("`{column}` is not a valid partition number"), None)
            }
            Self::MissingAttribute(name) => (
                "no_attribute",
                format!("the required CloudEvents attribute `{name}` is empty"),
                Some(format!("set `cloudevents.{name}` to a template that is never empty")),
            ),
            Self::NotSent(column) => {
                ("not_sent", format!("`{column}` was not sent by the server"), None)
            }
            Self::Schema(part, schema_kind, rejection) => {
                return schema_failure(shape, part, schema_kind, rejection);
            }
            Self::LargeObject(column) => {
                return ("large_object", large_object_failure(shape, column));
            }
            Self::MissingColumn(column) => {
                return (MISSING_COLUMN_CODE, missing_column_failure(shape, column));
            }
        };

        let mut failure =
            Failure::new(FailureClass::Poison, format!("{}: {problem}", describe_origin(shape)));
        if let Some(fix) = fix {
            failure = failure.fix(fix);
        }
        (code, failure)
    }
}

/// Returns the error code and the failure for the fields of [`RoutingError::Schema`].
fn schema_failure(
    shape: &Shape,
    part: &str,
    schema_kind: &str,
    rejection: &Rejection,
) -> (&'static str, Failure) {
    match &rejection.cause {
        // The validator gave up at one of its limits on complexity. The event may be valid, so it
        // is not poison.
        RejectionCause::Violation(violation) if violation.is_inconclusive => {
            let message = format!(
                "{}: the {part} cannot be checked against its {schema_kind}: {violation}",
                describe_origin(shape)
            );
            let fix = "simplify the schema's patterns with lookaround or backreferences, or its large `oneOf` and `anyOf`";
            ("validation_limit", Failure::fixable(message).fix(fix))
        }
        RejectionCause::Violation(violation) => {
            let message = format!(
                "{}: the {part} violates its {schema_kind}: {violation}",
                describe_origin(shape)
            );
            let fix = match rejection.provisional {
                Some(_) => "register a version that accepts the event",
                None => "correct the schema and reload the relay",
            };
            ("schema_violation", Failure::new(FailureClass::Poison, message).fix(fix))
        }
        // The schema requires encryption, which the relay cannot perform. The event is not at
        // fault, so the failure is fixable, and no policy drops it or makes it a dead letter.
        RejectionCause::EncryptionRule(failure) => ("encryption_rule", failure.clone()),
        // No version of the schema is loaded, so the event was never checked and may be valid. It
        // must not count as poison, because the relay can be configured to drop poison
        // events or to make them dead letters.
        RejectionCause::NoVersion(reason) => {
            let fix = reason.known_fix().unwrap_or("restore access to the schema registry");
            ("no_schema", Failure::fixable(reason.to_string()).fix(fix))
        }
    }
}

/// Builds the failure for an event whose payload `column` had the type `oid` when it was written.
fn large_object_failure(shape: &Shape, column: &str) -> Failure {
    let message = format!(
        "{}: `{column}` has the number of a large object instead of the payload",
        describe_origin(shape)
    );
    Failure::fixable(message).fix(format!(
        "convert the column to text if it still has the type `oid`; then skip the event with \
         `{PARKED_SKIP} --id ID --reason 'WHY'`, remove its record with `DELETE FROM pgoutbox.parked \
         WHERE id = 'ID' AND fate = 'skipped' AND code = 'large_object'`, and send its converted row with \
         `{RESEND} --id ID`"
    ))
}

/// Builds the failure for a route that refers to a `column` that the rows of `shape` do not have.
fn missing_column_failure(shape: &Shape, column: &str) -> Failure {
    let route_fix =
        "correct the route that refers to it (without `key`, a route refers to `aggregate_id`)";
    // `shape.schema` is the table's PostgreSQL schema. It is empty for a logical message, which has
    // no table to alter.
    let fix = if shape.schema.is_empty() {
        route_fix.to_owned()
    } else {
        // `column` may be the path of a JSON member, which begins with the name of its column.
        let name = column.split_once('.').map_or(column, |(name, _member)| name);
        format!(
            "add `{column}` to `{}` and to its publication, or {route_fix}; to route an event that \
             is older than the column with NULL, add `{name}: null` to the table's \
             `former_columns` and reload the relay",
            table_name(shape)
        )
    };
    Failure::fixable(format!("{} has no column `{column}`", describe_origin(shape))).fix(fix)
}
