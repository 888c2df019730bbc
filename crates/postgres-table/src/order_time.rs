//! Finds the column by which rows are sorted if no serial column gives the order of their inserts,
//! and builds the SQL that sorts by it.

use pgoutbox_outbox::types;
use pgoutbox_postgres_replication::quote::literal;
use postgres_protocol::escape::escape_identifier;
use serde::{Deserialize, Serialize};

use super::Table;
use super::column::TableColumn;

/// The usual names of a creation time without their suffixes, in lowercase and without underscores.
/// If a table has several, the first is used: the time of an insert is closer to the order of the
/// inserts than the time at which the event occurred.
const NAME_STEMS: [&str; 15] = [
    "created",
    "creation",
    "create",
    "datecreated",
    "timecreated",
    "inserted",
    "insertion",
    "insert",
    "added",
    "enqueued",
    // Spring Modulith sets `publication_date` when it inserts a row.
    "publication",
    "occurred",
    "occured",
    "event",
    // The suffix is the whole name, as in Debezium's column `timestamp`.
    "",
];
/// What may follow a stem, before an optional `utc`.
const NAME_SUFFIXES: [&str; 8] = ["", "at", "on", "time", "date", "datetime", "timestamp", "ts"];
/// These combinations of a stem and a suffix often mean something else, such as a foreign key.
const AMBIGUOUS_NAMES: [&str; 8] =
    ["", "at", "on", "date", "event", "eventdate", "publication", "publicationtime"];

/// The key of `infinity`, which exceeds that of every date. Its negation is the key of `-infinity`.
const INFINITE_KEY: i64 = 9_223_372_036_854_775_000;

/// A table's *order time*: a column with one of the usual names of a creation time, such as
/// `createdAt`. It is a timestamp, or a `bigint` that counts from some epoch.
///
/// It only sorts rows. Receipts, retention and the timestamps of messages do not depend on it.
///
/// A row's *key* is its time as a `bigint`, which a cursor can store. No key is NULL.
#[derive(Clone, Copy, Debug)]
pub struct OrderTime<'a> {
    column: &'a TableColumn,
}

/// The type of an [`OrderTime`]. A conversion to another type can shift all keys, and one to a
/// lower precision rounds them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct TimeType {
    oid: u32,
    precision: Option<i32>,
}

impl Table {
    /// Returns `created_at`, or else the column with the most fitting of the usual names.
    pub fn order_time(&self) -> Option<OrderTime<'_>> {
        if let Some(column) = self.shape.created_at.and_then(|index| self.columns.get(index)) {
            return Some(OrderTime { column });
        }

        // The relay updates the status column, so that cannot be a creation time.
        let status_column = self.config.mark.as_ref().map(|mark| &mark.column);
        let candidates = self.columns.iter().filter(|column| {
            [types::TIMESTAMPTZ, types::TIMESTAMP, types::INT8].contains(&column.type_oid)
                && Some(&column.name) != status_column
        });
        let ranked = candidates.filter_map(|column| Some((rank_of_name(&column.name)?, column)));
        let (_, column) = ranked.min_by_key(|(rank, _)| *rank)?;
        Some(OrderTime { column })
    }
}

impl OrderTime<'_> {
    /// A cursor that precedes every row.
    pub const BEFORE_ALL: i64 = i64::MIN;
    /// The key of a row without a time. Such rows come first, because they usually predate the
    /// column.
    pub const NULL_KEY: i64 = i64::MIN + 1;

    pub fn name(&self) -> &str {
        &self.column.name
    }

    /// Returns the quoted name of the column.
    pub fn sql(&self) -> String {
        escape_identifier(&self.column.name)
    }

    pub fn attnum(&self) -> i16 {
        self.column.number
    }

    pub fn type_oid(&self) -> u32 {
        self.column.type_oid
    }

    pub fn time_type(&self) -> TimeType {
        TimeType { oid: self.column.type_oid, precision: self.column.modifier }
    }

    /// Returns an aggregate over the table's rows in `pg_attribute`, which is false if the column's
    /// precision has changed. A column of a domain has no precision of its own.
    pub(super) fn has_same_precision_sql(&self) -> String {
        let TimeType { oid, precision } = self.time_type();
        let modifier = precision.unwrap_or(-1);
        let attnum = self.attnum();
        format!("bool_and(attnum <> {attnum} OR atttypid <> '{oid}' OR atttypmod = {modifier})")
    }

    /// Returns an SQL expression for a row's time as a timestamp.
    ///
    /// A `bigint` counts seconds, milliseconds, microseconds or nanoseconds since the Unix epoch.
    /// Its size shows which, for any date from 1974 to the year 5000.
    pub fn timestamp_sql(&self) -> String {
        let time = self.sql();
        if self.type_oid() != types::INT8 {
            return time;
        }
        format!(
            "to_timestamp(CASE WHEN {time} < 0 THEN 0 WHEN {time} < 1e11 THEN {time} \
             WHEN {time} < 1e14 THEN {time} / 1e3 WHEN {time} < 1e17 THEN {time} / 1e6 \
             ELSE {time} / 1e9 END)"
        )
    }

    /// Returns an SQL expression for a row's key.
    pub fn key_sql(&self) -> String {
        self.key_of_sql(&self.sql())
    }

    /// Returns an SQL expression for the key of `time`, which is an expression of the column's
    /// type. The key of a timestamp counts the microseconds since the Unix epoch.
    pub fn key_of_sql(&self, time: &str) -> String {
        let null_key = Self::NULL_KEY;
        if self.type_oid() == types::INT8 {
            return format!("coalesce({time}::bigint, {null_key})");
        }
        format!(
            "(CASE WHEN isfinite({time}) THEN (extract(epoch FROM {time}) * 1000000)::bigint \
             WHEN {time} IS NULL THEN {null_key} WHEN {time} = 'infinity' THEN {INFINITE_KEY} \
             ELSE -{INFINITE_KEY} END)"
        )
    }

    /// Returns an SQL condition for the rows whose key exceeds `key`. It can use an index.
    pub fn after_sql(&self, key: i64) -> String {
        match key {
            Self::BEFORE_ALL => "true".to_owned(),
            Self::NULL_KEY => format!("{} IS NOT NULL", self.sql()),
            _ => format!("{} > {}", self.sql(), self.value_sql(key)),
        }
    }

    /// Returns an SQL condition for the rows with keys from `first` to `last`. It can use an index.
    pub fn between_sql(&self, first: i64, last: i64) -> String {
        let time = self.sql();
        match (first, last) {
            (_, Self::NULL_KEY) => format!("{time} IS NULL"),
            (Self::NULL_KEY, _) => {
                format!("({time} IS NULL OR {time} <= {})", self.value_sql(last))
            }
            _ => format!("{time} BETWEEN {} AND {}", self.value_sql(first), self.value_sql(last)),
        }
    }

    /// Returns an SQL condition for the rows whose time another transaction may have written too.
    ///
    /// Two transactions hardly ever read the same microsecond from a clock. They do share a time
    /// that is rounded to milliseconds or more, and the one that a migration has given to all
    /// existing rows.
    pub(super) fn may_span_transactions_sql(&self) -> String {
        if self.type_oid() == types::INT8 {
            return "true".to_owned();
        }
        let time = self.sql();
        let is_rounded = format!("(date_trunc('milliseconds', {time}) <> {time}) IS NOT TRUE");
        match &self.column.fast_default {
            Some(value) => format!("({is_rounded} OR {time} = {})", literal(value)),
            None => is_rounded,
        }
    }

    /// Returns an SQL expression for the time that has this key.
    fn value_sql(&self, key: i64) -> String {
        let type_name = match self.type_oid() {
            types::TIMESTAMPTZ => "timestamptz",
            types::TIMESTAMP => "timestamp",
            _ => return format!("'{key}'::bigint"),
        };
        if key >= INFINITE_KEY {
            format!("'infinity'::{type_name}")
        } else if key <= -INFINITE_KEY {
            format!("'-infinity'::{type_name}")
        } else {
            format!("('epoch'::{type_name} + {})", interval_sql(key))
        }
    }
}

/// Returns an SQL literal for an interval of this many microseconds. It has several fields, because
/// before PostgreSQL 15, each must fit into 32 bits.
pub fn interval_sql(micros: i64) -> String {
    let seconds = micros / 1_000_000;
    let hours = seconds / 3600;
    format!(
        "interval '{hours} hours {} seconds {} microseconds'",
        seconds % 3600,
        micros % 1_000_000
    )
}

/// Returns the position of the name's stem in [`NAME_STEMS`], or `None` unless it is a usual name
/// of a creation time.
fn rank_of_name(name: &str) -> Option<usize> {
    let name = name.replace('_', "").to_ascii_lowercase();
    let name = name.strip_suffix("utc").unwrap_or(&name);
    if AMBIGUOUS_NAMES.contains(&name) {
        return None;
    }
    NAME_STEMS.iter().position(|stem| {
        name.strip_prefix(*stem).is_some_and(|suffix| NAME_SUFFIXES.contains(&suffix))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_creation_time_is_recognized_in_its_usual_spellings() {
        for name in [
            "createdAt",
            "CreatedOnUtc",
            "created",
            "creation_time",
            "date_created",
            "inserted_at",
            "OccurredOnUtc",
            "publication_date",
            "timestamp",
        ] {
            assert!(rank_of_name(name).is_some(), "{name}");
        }
    }

    #[test]
    fn other_times_are_not_taken_for_it() {
        for name in
            ["updated_at", "ProcessedOnUtc", "published_at", "available_at", "created_by", "event"]
        {
            assert_eq!(rank_of_name(name), None, "{name}");
        }
    }

    #[test]
    fn the_time_of_the_insert_is_preferred_to_that_of_the_event() {
        assert!(rank_of_name("createdAt") < rank_of_name("occurredAt"));
    }
}
