//! Describes how each kind of sink names its destinations. Routing and the commands follow these
//! rules, so they need no special cases for the kind of sink. Kafka's rules are here, and those of
//! the other sinks are with their settings.

use super::field::Field;
use super::{ConfigError, TemplateText, is_legal_topic_name, target};

/// Escapes a column's `value` for use in a destination name, of which `before` is the part that is
/// already rendered. Returns `None` if the value is not allowed at that position.
pub type Escape = fn(before: &[u8], value: &[u8]) -> Option<String>;

/// The rules for a destination that is a single name, such as a Kafka topic, an SQS queue or an
/// HTTP path. RabbitMQ has no such rules, because its destination is an exchange with a routing
/// key.
#[derive(Debug)]
pub struct NameRules {
    /// The sink's term for a destination, such as `topic`. It is the YAML key in a route, and is
    /// used in messages.
    pub word: &'static str,
    /// A description of valid names, which error messages insert after "must be" or "whose name
    /// is".
    pub requirement: &'static str,
    /// Checks a complete destination name.
    pub is_valid: fn(&str) -> bool,
    /// Escapes column values. With `None`, they are inserted unchanged.
    pub escape: Option<Escape>,
    /// Whether messages have a key.
    pub has_key: bool,
    /// Whether a destination has partitions, as only a Kafka topic does.
    pub has_partitions: bool,
    pub(super) default: DefaultName,
    /// Parses and validates the destination template of a route.
    pub(super) read: fn(&Field<'_>) -> Result<TemplateText, ConfigError>,
}

/// The destination of a route that names none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DefaultName {
    /// The default of the source database applies, such as `outbox.event.${aggregate_type}`.
    OfSource,
    Template(&'static str),
    /// There is no default, so each route must name its destination.
    Required,
}

/// The rules for Kafka topics, which the `stdout` sink also uses.
pub(super) static TOPIC_RULES: NameRules = NameRules {
    word: "topic",
    requirement: "1 to 249 letters, digits, `.`, `_` and `-`",
    is_valid: |name| is_legal_topic_name(name.as_bytes()),
    escape: None,
    has_key: true,
    has_partitions: true,
    default: DefaultName::OfSource,
    read: |field| {
        let template = target::parse_destination_name(field)?;
        template.check_topic()?;
        Ok(template)
    },
};

impl NameRules {
    /// Returns `template`, or an error at `field` if its literal parts make the destination name
    /// invalid.
    pub(super) fn check(
        &self,
        field: &Field<'_>,
        template: TemplateText,
    ) -> Result<TemplateText, ConfigError> {
        let example_name = match template.literal() {
            Some(constant_name) => constant_name,
            // `rename` is a regex replacement that is applied after the placeholders are filled, so
            // its result depends on the row.
            None if template.rename.is_some() => return Ok(template),
            // Fill every placeholder with `x`, which all sinks allow, so that only the literal
            // parts can fail the check.
            None => template.filled_with("x"),
        };
        if !(self.is_valid)(&example_name) {
            return Err(field.invalid(&format!("must be {}", self.requirement)));
        }
        Ok(template)
    }
}
