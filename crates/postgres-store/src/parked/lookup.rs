//! Builds SQL that finds rows of `pgoutbox.parked` by their place. It uses the primary key even if
//! the statistics are stale.
//!
//! The table is nearly empty until an outage fills it. The planner then still believes that a relay
//! has about one row, so a plain join would scan all rows of the relay's `slot` once for each
//! place.
//!
//! After a configuration change, two events can share a place, so the primary key also has
//! `id_hash`.

use pgoutbox_outbox::Place;

/// Returns a subquery for the rows at one place, with their `ctid`. `slot` is an SQL expression,
/// and `place` names a relation that has the columns `commit_lsn` and `ordinal`.
///
/// `OFFSET 0` keeps the planner from turning the lookup into a join. `ORDER BY id_hash` makes it
/// prefer the primary key, `(slot, commit_lsn, ordinal, id_hash)`, to the table's other index, in
/// which a hash of the ordering key precedes the place.
pub(super) fn rows_at_place_sql(slot: &str, place: &str) -> String {
    format!(
        "(SELECT candidate.ctid, candidate.* FROM pgoutbox.parked AS candidate
          WHERE candidate.slot = {slot}
            AND candidate.commit_lsn = {place}.commit_lsn AND candidate.ordinal = {place}.ordinal
          ORDER BY candidate.id_hash OFFSET 0)"
    )
}

/// Returns the commit LSNs and the ordinals of `places`, as two array parameters.
pub(super) fn place_arrays(places: &[Place]) -> (Vec<String>, Vec<i64>) {
    places.iter().map(|place| (place.commit_lsn.to_string(), i64::from(place.ordinal))).unzip()
}
