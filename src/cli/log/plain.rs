//! Removes the empty fields from text log lines, where they would only distract a reader.

use std::fmt;

use tracing::field::{Field, Visit};

/// Wraps a visitor, and passes it the fields that are not empty.
pub(super) struct PlainFields<V>(pub(super) V);

impl<V: Visit> Visit for PlainFields<V> {
    fn record_str(&mut self, field: &Field, value: &str) {
        if !value.is_empty() {
            self.0.record_str(field, value);
        }
    }

    // By default, `Visit` forwards values of all other types to this method.
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let is_empty = matches!(format!("{value:?}").as_str(), "" | "[]");
        if !is_empty {
            self.0.record_debug(field, value);
        }
    }
}
