//! Templates as they stand in the file, and the names that they may make.

use std::sync::Arc;

use regex::Regex;

use super::{ConfigError, Location, Rename, did_you_mean, nearest};

/// The transaction's values, as a template names them.
const TRANSACTION: [&str; 4] = ["@lsn", "@commit_time", "@xid", "@table"];

/// The longest short string of AMQP 0-9-1, in bytes.
pub(crate) const MAX_AMQP_NAME: usize = 255;

/// A template, after `${env:…}` and `${file:…}` have gone in as literals.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TemplateText {
    pub parts: Vec<TemplatePart>,
    /// What becomes of the text, if it is a name.
    pub rename: Option<Arc<Rename>>,
    /// Zeros for a default, which is not in the file.
    pub location: Location,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TemplatePart {
    Literal(String),
    /// `${name}` or `${@name}`, and what `${name|filter}` does to its value.
    Placeholder(String, Vec<Filter>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Filter {
    Lower,
    Upper,
    /// A time as its number of milliseconds since 1970.
    EpochMs,
    /// The same in microseconds.
    EpochUs,
    /// Any value as the text that it is: in `value`, a string.
    Text,
    /// Text that is JSON: in `value`, the JSON itself.
    Json,
    /// The W3C trace context, from itself or out of Java's properties.
    Traceparent,
}

impl Filter {
    const ALL: [Self; 7] = [
        Self::Lower,
        Self::Upper,
        Self::EpochMs,
        Self::EpochUs,
        Self::Text,
        Self::Json,
        Self::Traceparent,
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
        }
    }

    fn parse(name: &str) -> Result<Self, String> {
        Self::ALL.into_iter().find(|filter| filter.name() == name).ok_or_else(|| {
            let meant = did_you_mean(nearest(name, Self::ALL.map(Self::name)));
            format!("unknown filter `{name}`{meant}")
        })
    }
}

impl TemplateText {
    /// `${name}`.
    pub fn placeholder(name: &str) -> Self {
        Self {
            parts: vec![TemplatePart::Placeholder(name.to_owned(), Vec::new())],
            ..Self::default()
        }
    }

    /// Encodes the template for the route hashes that an unfinished resend stores.
    ///
    /// The result must never change, or a resend would find its routes changed after an upgrade.
    /// It resembles `Debug` output, but does not depend on the names of our types and fields.
    pub(crate) fn stable_encoding(&self) -> String {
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

    /// The text, if it is the same for every event.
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

    /// Whether some row could make `name` of this template. Any name may result from renaming a row's value.
    pub fn can_produce(&self, name: &str) -> bool {
        if let Some(literal) = self.literal() {
            return literal == name;
        }
        if self.rename.is_some() {
            return true;
        }
        let mut pattern = String::new();
        for part in &self.parts {
            match part {
                TemplatePart::Literal(text) => pattern.push_str(&regex::escape(text)),
                TemplatePart::Placeholder(..) => pattern.push_str(".*"),
            }
        }
        Regex::new(&format!("^{pattern}$")).is_ok_and(|regex| regex.is_match(name))
    }

    /// The text with `value` for every placeholder, before any renaming.
    pub fn filled_with(&self, value: &str) -> String {
        let parts = self.parts.iter().map(|part| match part {
            TemplatePart::Literal(text) => text.as_str(),
            TemplatePart::Placeholder(..) => value,
        });
        parts.collect()
    }

    /// The roles and columns in it.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.parts.iter().filter_map(|part| match part {
            TemplatePart::Placeholder(name, _) if !name.starts_with('@') => Some(name.as_str()),
            _ => None,
        })
    }

    /// Fails if no row could make a legal topic of it.
    pub(super) fn check_topic(&self) -> Result<(), ConfigError> {
        let illegal_char =
            |text: &str| text.chars().find(|c| !is_topic_char(*c)).map(|c| format!("{c:?}"));
        // A regular expression may replace all that it is given.
        let parts = if self.rename.is_some() { &[][..] } else { &*self.parts };
        let illegal = parts.iter().find_map(|part| match part {
            TemplatePart::Literal(text) => illegal_char(text),
            TemplatePart::Placeholder(name, _) => match name.as_str() {
                "@lsn" => Some("`${@lsn}`, which expands to text with `/`".to_owned()),
                "@commit_time" => {
                    Some("`${@commit_time}`, which expands to text with `:`".to_owned())
                }
                _ => None,
            },
        });
        let mut replacement = self.rename.iter().flat_map(|rename| rename.literals());
        let illegal = illegal.or_else(|| replacement.find_map(illegal_char));
        let message = match (illegal, self.literal()) {
            (Some(illegal), _) => format!("a topic name cannot contain {illegal}"),
            (None, Some(name)) if !is_topic(name.as_bytes()) => {
                format!("`{name}` is not a legal topic name")
            }
            _ => return Ok(()),
        };
        Err(ConfigError::invalid(self.location, message))
    }

    /// Fails if AMQP cannot carry it; `what` is `exchange` or `routing key`.
    pub(super) fn check_amqp(&self, what: &str) -> Result<(), ConfigError> {
        match self.literal().map(|name| name.len()) {
            Some(length) if length > MAX_AMQP_NAME => {
                let message = format!(
                    "this {what} is {length} bytes long; the AMQP limit is {MAX_AMQP_NAME}"
                );
                Err(ConfigError::invalid(self.location, message))
            }
            _ => Ok(()),
        }
    }
}

/// What stands between the braces: `name` or `name|filter`. Only the table tells whether a column is there.
pub(super) fn placeholder(text: &str) -> Result<TemplatePart, String> {
    let mut words = text.split('|').map(str::trim);
    let name = words.next().unwrap_or_default();
    if name.is_empty() {
        return Err(format!("`${{{text}}}` has no column name"));
    }
    if name.starts_with('@') && !TRANSACTION.contains(&name) {
        let meant = did_you_mean(nearest(name, TRANSACTION));
        return Err(format!("unknown placeholder `{name}`{meant}"));
    }
    let filters = words.map(Filter::parse).collect::<Result<_, _>>()?;
    Ok(TemplatePart::Placeholder(name.to_owned(), filters))
}

/// Kafka's own rule (`org.apache.kafka.common.internals.Topic`). librdkafka does not check it, and a
/// broker would refuse the name for ever.
pub(crate) fn is_topic(name: &[u8]) -> bool {
    let legal = name.iter().all(|byte| is_topic_char(char::from(*byte)));
    (1..=249).contains(&name.len()) && legal && name != b"." && name != b".."
}

fn is_topic_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-')
}
