//! How a kind of sink names its destinations. Routing and commands follow these rules instead of knowing the kind.

use super::field::Field;
use super::{ConfigError, TemplateText, is_topic, target};

/// Returns a row's value as it is appended to the text before it, or `None` if it is not allowed there.
pub type Escape = fn(before: &[u8], value: &[u8]) -> Option<String>;

/// The rules for destinations that have a single name.
#[derive(Debug)]
pub struct NameRules {
    /// The route's key for the name, and the word for it in messages.
    pub word: &'static str,
    /// Completes "whose name is …".
    pub requirement: &'static str,
    pub is_valid: fn(&str) -> bool,
    pub escape: Option<Escape>,
    /// Whether messages have a key and a partition.
    pub has_key: bool,
    /// Overrides the source's default.
    pub(super) default: Option<&'static str>,
    pub(super) read: fn(&Field<'_>) -> Result<TemplateText, ConfigError>,
}

pub(super) static TOPIC: NameRules = NameRules {
    word: "topic",
    requirement: "1 to 249 letters, digits, `.`, `_` and `-`",
    is_valid: |name| is_topic(name.as_bytes()),
    escape: None,
    has_key: true,
    default: None,
    read: |field| target::name(field).and_then(|topic| topic.check_topic().map(|()| topic)),
};

impl NameRules {
    /// Fails if the template's own text breaks the rules.
    pub(super) fn check(
        &self,
        field: &Field<'_>,
        template: TemplateText,
    ) -> Result<TemplateText, ConfigError> {
        let example = template
            .literal()
            .or_else(|| template.rename.is_none().then(|| template.filled_with("x")));
        match example.is_none_or(|name| (self.is_valid)(&name)) {
            true => Ok(template),
            false => Err(field.invalid(&format!("must be {}", self.requirement))),
        }
    }
}
