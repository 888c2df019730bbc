//! SQL that finds parked rows by their place, through the primary key even if the table's statistics are missing or stale.
//!
//! The table is nearly empty until an outage fills it. The planner then still believes that a slot has one row, and would scan all
//! of them for each place.

use crate::outbox::Place;

/// A subquery for the rows at one place, with their `ctid`. `slot` is an SQL expression, and `place` names a relation that has
/// the columns `commit_lsn` and `ordinal`.
///
/// `OFFSET 0` keeps the planner from turning the lookup into a join. `ORDER BY id_hash` makes it prefer the primary key to the index
/// `parked_unit`, which also has these columns, but behind `unit_hash`.
pub(super) fn rows_at(slot: &str, place: &str) -> String {
    format!(
        "(SELECT candidate.ctid, candidate.* FROM pgoutbox.parked AS candidate
          WHERE candidate.slot = {slot}
            AND candidate.commit_lsn = {place}.commit_lsn AND candidate.ordinal = {place}.ordinal
          ORDER BY candidate.id_hash OFFSET 0)"
    )
}

/// The commit LSNs and the ordinals of `places`, as two array parameters.
pub(super) fn place_arrays(places: &[Place]) -> (Vec<String>, Vec<i64>) {
    places.iter().map(|place| (place.commit_lsn.to_string(), i64::from(place.ordinal))).unzip()
}
