//! Removes the fields that would not help a person from text log lines. JSON lines keep them for
//! saved log searches.

use std::fmt;

use tracing::field::{Field, Visit};

/// Fields with an internal name or value, which are still logged because earlier releases had them.
/// Other fields on the same log lines tell an operator what they need.
const SUPERSEDED_FIELDS: [&str; 6] = ["again", "answer", "held_back", "pace", "unsettled", "was"];

/// Wraps a visitor, and passes it the fields that are neither empty nor superseded.
pub(super) struct PlainFields<V>(pub(super) V);

impl<V: Visit> Visit for PlainFields<V> {
    fn record_str(&mut self, field: &Field, value: &str) {
        if !value.is_empty() && !SUPERSEDED_FIELDS.contains(&field.name()) {
            self.0.record_str(field, value);
        }
    }

    // By default, `Visit` forwards values of all other types to this method.
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let is_empty = matches!(format!("{value:?}").as_str(), "" | "[]");
        if !is_empty && !SUPERSEDED_FIELDS.contains(&field.name()) {
            self.0.record_debug(field, value);
        }
    }
}
