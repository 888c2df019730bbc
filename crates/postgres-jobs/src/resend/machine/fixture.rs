//! Provides an example key and its rows for the unit tests of the resend state machine.

use super::interface::{ResendKey, ResendRow};

/// The number of the example key, which is arbitrary.
pub(super) const KEY: i64 = 7;

/// Returns the example key, whose resend starts at `row(1)`.
pub(super) fn key() -> ResendKey {
    ResendKey {
        key: KEY,
        // This is the core's hash of the same key, and is arbitrary too.
        ordering_key: Some(70),
        // These are the values of the key's columns.
        parts: vec![Some("a".to_owned())],
        first_place: 1,
    }
}

/// Returns the row at this position among the rows of the example key.
pub(super) fn row(place: i64) -> ResendRow {
    ResendRow { key: KEY, place, id: format!("event-{place}") }
}
