//! The example key and rows of the machine's unit tests.

use super::interface::{ResendKey, ResendRow};

pub(super) const KEY: i64 = 7;

pub(super) fn key() -> ResendKey {
    ResendKey { key: KEY, ordering_key: Some(70), parts: vec![Some("a".to_owned())], first: 1 }
}

pub(super) fn row(place: i64) -> ResendRow {
    ResendRow { key: KEY, place, id: format!("event-{place}") }
}
