//! Represents the templates in a configuration, such as `outbox.event.${aggregate_type|lower}`.
//!
//! This module parses placeholders, and rejects templates that could never produce a legal Kafka or
//! AMQP name.

use std::sync::Arc;

use super::{ConfigError, Location, Rename, did_you_mean, most_similar};

/// The placeholders whose value describes the event's origin rather than one of its columns.
const METADATA_PLACEHOLDERS: [&str; 4] = ["@lsn", "@commit_time", "@xid", "@table"];

/// Kafka's limit on the length of a topic name.
const MAX_TOPIC_NAME_BYTES: usize = 249;

/// The maximum length of an exchange name or routing key, which AMQP 0-9-1 encodes with a one-byte
/// length.
pub const MAX_AMQP_NAME_BYTES: usize = 255;

/// A parsed template. Any `${env:…}` and `${file:…}` has already been replaced with literal text.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TemplateText {
    pub parts: Vec<TemplatePart>,
    /// A regex replacement that is applied to the rendered text. Only destination names can have
    /// one.
    pub rename: Option<Arc<Rename>>,
    /// The template's line and column in the file. Both are zero for a default template.
    pub location: Location,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TemplatePart {
    Literal(String),
    /// `${name}`, `${@name}` or `${name|filter}`: the name, and the filters to apply to its value
    /// in order.
    Placeholder(String, Vec<Filter>),
}

/// A conversion of a placeholder's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Filter {
    Lower,
    Upper,
    /// Converts a timestamp to milliseconds since 1970.
    EpochMs,
    /// Converts a timestamp to microseconds since 1970.
    EpochUs,
    /// Treats the value as text, so that it becomes a string in the JSON that a route's `value`
    /// setting builds.
    Text,
    /// Treats the text as JSON, so that a route's `value` setting embeds it without quotes.
    Json,
    /// Extracts a W3C `traceparent`, which the value holds either directly or as serialized Java
    /// properties.
    Traceparent,
    /// Decodes Base64.
    FromBase64,
    /// Writes the text as a JSON string with its quotes, for a template that spells out JSON.
    Quote,
}

impl Filter {
    const ALL: [Self; 9] = [
        Self::Lower,
        Self::Upper,
        Self::EpochMs,
        Self::EpochUs,
        Self::Text,
        Self::Json,
        Self::Traceparent,
        Self::FromBase64,
        Self::Quote,
    ];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Lower => "lower",
            Self::Upper => "upper",
            Self::EpochMs => "epoch_ms",
            Self::EpochUs => "epoch_us",
            Self::Text => "text",
            Self::Json => "json",
            Self::Traceparent => "traceparent",
            Self::FromBase64 => "from_base64",
            Self::Quote => "quote",
        }
    }

    /// Returns this filter's part of [`TemplateText::stable_encoding`], which must never change.
    const fn stable_encoding(self) -> &'static str {
        match self {
            Self::Lower => "Lower",
            Self::Upper => "Upper",
            Self::EpochMs => "EpochMs",
            Self::EpochUs => "EpochUs",
            Self::Text => "Text",
            Self::Json => "Json",
            Self::Traceparent => "Traceparent",
            Self::FromBase64 => "FromBase64",
            Self::Quote => "Quote",
        }
    }

    fn parse(name: &str) -> Result<Self, String> {
        Self::ALL.into_iter().find(|filter| filter.name() == name).ok_or_else(|| {
            let suggestion = did_you_mean(most_similar(name, Self::ALL.map(Self::name)));
            format!("unknown filter `{name}`{suggestion}")
        })
    }
}

impl TemplateText {
    /// Creates the template `${name}`.
    pub fn placeholder(name: &str) -> Self {
        Self {
            parts: vec![TemplatePart::Placeholder(name.to_owned(), Vec::new())],
            ..Self::default()
        }
    }

    /// Describes the template as text for hashing. An unfinished resend stores hashes of the
    /// routes, to detect whether they have changed when it resumes.
    ///
    /// The result must never change, or a resend would find its routes changed after an upgrade.
    /// It resembles `Debug` output, but does not depend on the names of our types and fields.
    pub fn stable_encoding(&self) -> String {
        let parts = self.parts.iter().map(|part| match part {
            TemplatePart::Literal(text) => format!("Literal({text:?})"),
            TemplatePart::Placeholder(name, filters) => {
                let filters = Vec::from_iter(filters.iter().map(|filter| filter.stable_encoding()));
                format!("Placeholder({name:?}, [{}])", filters.join(", "))
            }
        });
        let parts = Vec::from_iter(parts).join(", ");
        match &self.rename {
            Some(rename) => format!("[{parts}] Some({})", rename.stable_encoding()),
            None => format!("[{parts}] None"),
        }
    }

    /// Returns the rendered text if the template has no placeholder, and so gives the same text for
    /// every event.
    pub fn literal(&self) -> Option<String> {
        let parts = self.parts.iter().map(|part| match part {
            TemplatePart::Literal(text) => Some(text.as_str()),
            TemplatePart::Placeholder(..) => None,
        });
        let text: String = parts.collect::<Option<_>>()?;
        Some(match &self.rename {
            Some(rename) => rename.apply(&text).into_owned(),
            None => text,
        })
    }

    /// Renders the template with `value` for every placeholder, and without the regex replacement.
    pub fn filled_with(&self, value: &str) -> String {
        let parts = self.parts.iter().map(|part| match part {
            TemplatePart::Literal(text) => text.as_str(),
            TemplatePart::Placeholder(..) => value,
        });
        parts.collect()
    }

    /// Returns the names of the roles and columns that the placeholders refer to.
    pub fn column_names(&self) -> impl Iterator<Item = &str> {
        self.parts.iter().filter_map(|part| match part {
            TemplatePart::Placeholder(name, _) if !name.starts_with('@') => Some(name.as_str()),
            _ => None,
        })
    }

    /// Fails if the template cannot produce a legal Kafka topic name for any row.
    pub(super) fn check_topic(&self) -> Result<(), ConfigError> {
        let illegal_char =
            |text: &str| text.chars().find(|c| !is_topic_char(*c)).map(|c| format!("{c:?}"));
        let yields_number = |filter: &Filter| matches!(filter, Filter::EpochMs | Filter::EpochUs);

        // A regex replacement may remove illegal characters from the rendered text. If there is
        // one, the template's parts are therefore not checked, and the literal text of the
        // replacement is checked instead.
        let parts = if self.rename.is_some() { &[][..] } else { &*self.parts };
        let illegal = parts.iter().find_map(|part| match part {
            TemplatePart::Literal(text) => illegal_char(text),
            TemplatePart::Placeholder(name, filters) => match name.as_str() {
                "@lsn" => Some("`${@lsn}`, which expands to text with `/`".to_owned()),
                "@commit_time" if !filters.iter().any(yields_number) => {
                    Some("`${@commit_time}`, which expands to text with `:`".to_owned())
                }
                _ => None,
            },
        });
        let mut replacement_literals = self.rename.iter().flat_map(|rename| rename.literals());
        let illegal = illegal.or_else(|| replacement_literals.find_map(illegal_char));

        let message = match (illegal, self.literal()) {
            (Some(illegal), _) => format!("a topic name cannot contain {illegal}"),
            (None, Some(name)) if !is_legal_topic_name(name.as_bytes()) => {
                format!("`{name}` is not a legal topic name")
            }
            _ => return Ok(()),
        };
        Err(ConfigError::invalid(self.location, message))
    }

    /// Fails if the template is a constant that is too long for AMQP. `what` is `exchange` or
    /// `routing key`.
    pub(super) fn check_amqp(&self, what: &str) -> Result<(), ConfigError> {
        match self.literal().map(|name| name.len()) {
            Some(length) if length > MAX_AMQP_NAME_BYTES => {
                let message = format!(
                    "this {what} is {length} bytes long; the AMQP limit is {MAX_AMQP_NAME_BYTES}"
                );
                Err(ConfigError::invalid(self.location, message))
            }
            _ => Ok(()),
        }
    }
}

/// Parses the text between `${` and `}`, which is a name followed by any number of `|filter`.
/// Column names are not checked here, because that needs the table.
pub(super) fn parse_placeholder(text: &str) -> Result<TemplatePart, String> {
    let mut words = text.split('|').map(str::trim);
    let name = words.next().unwrap_or_default();
    if name.is_empty() {
        return Err(format!("`${{{text}}}` has no column name"));
    }
    if name.starts_with('@') && !METADATA_PLACEHOLDERS.contains(&name) {
        let suggestion = did_you_mean(most_similar(name, METADATA_PLACEHOLDERS));
        return Err(format!("unknown placeholder `{name}`{suggestion}"));
    }
    let filters = words.map(Filter::parse).collect::<Result<_, _>>()?;
    Ok(TemplatePart::Placeholder(name.to_owned(), filters))
}

/// Checks a name against Kafka's own rule (`org.apache.kafka.common.internals.Topic`). librdkafka
/// does not check it, and a broker would reject an illegal name on every retry.
pub fn is_legal_topic_name(name: &[u8]) -> bool {
    let legal = name.iter().all(|byte| is_topic_char(char::from(*byte)));
    (1..=MAX_TOPIC_NAME_BYTES).contains(&name.len()) && legal && name != b"." && name != b".."
}

fn is_topic_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_topic_may_contain_the_commit_time_only_as_a_number() {
        for (placeholder, is_legal) in [
            ("@commit_time|epoch_ms", true),
            ("@commit_time|epoch_us|text", true),
            ("@commit_time|lower", false),
            ("@lsn|epoch_ms", false),
        ] {
            let parts = vec![parse_placeholder(placeholder).unwrap()];
            let template = TemplateText { parts, ..TemplateText::default() };
            assert_eq!(template.check_topic().is_ok(), is_legal, "{placeholder}");
        }
    }
}
