//! Represents a resend job's position within its current table.
//!
//! A job sends rows in the order of their key's number, and then of their place.
//!
//! The stored form is a key and a place, whose extreme values have special meanings. This module
//! converts between that form and [`JobCursor`], so that the rest of the machine need not know
//! them.

use pgoutbox_report::resend::ResendCursor;

const BEFORE_FIRST_KEY: i64 = i64::MIN;
const AFTER_LAST_KEY: i64 = i64::MAX;
const AFTER_LAST_PLACE: i64 = i64::MAX;

/// The position from which a job resumes after a restart. Nothing before it is sent again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum JobCursor {
    TableStart,
    /// The key's rows up to and including `place` are finished, and more follow.
    Within {
        key: i64,
        place: i64,
    },
    /// This key and all earlier ones are finished.
    After {
        key: i64,
    },
    TableEnd,
}

impl JobCursor {
    pub(super) fn decode(stored: &ResendCursor) -> Self {
        match (stored.key, stored.place) {
            (BEFORE_FIRST_KEY, AFTER_LAST_PLACE) => Self::TableStart,
            (AFTER_LAST_KEY, AFTER_LAST_PLACE) => Self::TableEnd,
            (key, AFTER_LAST_PLACE) => Self::After { key },
            (key, place) => Self::Within { key, place },
        }
    }

    pub(super) fn encode(self, table: String) -> ResendCursor {
        ResendCursor { table, key: self.stored_key(), place: self.stored_place() }
    }

    pub(super) fn has_passed_row(self, key: i64, place: i64) -> bool {
        (key, place) <= (self.stored_key(), self.stored_place())
    }

    pub(super) fn has_passed_key(self, key: i64) -> bool {
        self.has_passed_row(key, AFTER_LAST_PLACE)
    }

    fn stored_key(self) -> i64 {
        match self {
            Self::TableStart => BEFORE_FIRST_KEY,
            Self::Within { key, .. } | Self::After { key } => key,
            Self::TableEnd => AFTER_LAST_KEY,
        }
    }

    fn stored_place(self) -> i64 {
        match self {
            Self::Within { place, .. } => place,
            Self::TableStart | Self::After { .. } | Self::TableEnd => AFTER_LAST_PLACE,
        }
    }
}

/// Decodes a stored "last key", such as the last key that the job may have begun to send. Returns
/// `None` if there is no such key.
pub(super) fn decode_last_key(stored: i64) -> Option<i64> {
    (stored != BEFORE_FIRST_KEY).then_some(stored)
}

/// This is the inverse of [`decode_last_key`].
pub(super) fn encode_last_key(key: Option<i64>) -> i64 {
    key.unwrap_or(BEFORE_FIRST_KEY)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_position_is_stored_as_in_earlier_releases() {
        for (cursor, key, place) in [
            (JobCursor::TableStart, i64::MIN, i64::MAX),
            (JobCursor::Within { key: -7, place: 3 }, -7, 3),
            (JobCursor::After { key: -7 }, -7, i64::MAX),
            (JobCursor::TableEnd, i64::MAX, i64::MAX),
        ] {
            let stored = ResendCursor { table: "outbox".to_owned(), key, place };
            assert_eq!(cursor.encode("outbox".to_owned()), stored);
            assert_eq!(JobCursor::decode(&stored), cursor);
        }
    }

    #[test]
    fn a_cursor_within_a_key_has_passed_only_its_finished_rows() {
        let cursor = JobCursor::Within { key: 7, place: 3 };
        assert!(cursor.has_passed_key(6));
        assert!(cursor.has_passed_row(7, 3));
        assert!(!cursor.has_passed_row(7, 4));
        assert!(!cursor.has_passed_key(7));
    }
}
