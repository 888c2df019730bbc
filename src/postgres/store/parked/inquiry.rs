//! Answers the questions of the commands `trace` and `wait` about `pgoutbox.parked`: which event blocks a given one, and
//! which earlier events are still undelivered.
//!
//! The column `fate` has an event's state. It is `parked` or `halted` while the event waits, and `dead` or `skipped` once it
//! has been set aside. `unit_hash` identifies the event's queue, which is that of its sink, table and ordering key.
//! `commit_lsn` and `ordinal` are its place. Characters that the database cannot encode are stored escaped, which `unescape_string` undoes.

use super::stored::unescape_string;
use super::write::queue_hash_sql;
use crate::outbox::Place;
use crate::postgres::client::SqlSession;
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;

const ERROR_CONTEXT: &str = "reading `pgoutbox.parked`";

/// Selects the result of [`undelivered_before`], where `$2` is the time and `$3` the transaction ID.
///
/// - `class` is the kind of the event's last failure, or NULL if the event only waits behind another.
/// - The arithmetic tests `xid <= $3 - 1` for transaction IDs that wrap around: the difference modulo 2^32 (`& 4294967295`) is below 2^31.
///
/// Neither the time nor the transaction ID suffices alone: a polled event has its creation time in place of the commit time,
/// and an event from a restored dump has the transaction ID of another server.
const UNDELIVERED_SQL: &str = "\
SELECT count(*) OVER (), id, reason, fate = 'parked' AND coalesce(class, 'transient') = 'transient' AS is_transient FROM pgoutbox.parked
WHERE slot = $1 AND fate <> 'skipped' AND (committed_at <= $2::text::timestamptz OR (($3 - 1 - xid) & 4294967295) < 2147483648)
ORDER BY is_transient, commit_lsn, ordinal LIMIT 1";

/// Returns the ID of the oldest event that the one at `place` waits for, and the reason for its rejection if it has one.
/// Returns `None` if no event is ahead.
pub async fn blocking_event(
    session: &SqlSession,
    slot: &str,
    place: Place,
) -> Result<Option<(String, Option<String>)>, Failure> {
    let position = place.commit_lsn.to_string();
    let ordinal = i64::from(place.ordinal);
    // `own` is the event at `place`, and `head` is an earlier event that it waits for. That event is either in the same queue, or in
    // the queue for the events of the same key that have no route, and so no sink. `unrouted` is a copy of `own` with a NULL sink.
    // `queue_hash_sql` computes the second queue's `unit_hash` from the sink and key of `unrouted`, and the table's name in `own`.
    let sql = format!(
        "SELECT head.id, head.reason FROM pgoutbox.parked AS own
         CROSS JOIN LATERAL (SELECT NULL::text AS sink, own.key, own.commit_lsn, own.ordinal) AS unrouted
         JOIN pgoutbox.parked AS head ON head.slot = own.slot AND head.unit_hash IN (own.unit_hash, {})
         WHERE own.slot = $1 AND (own.commit_lsn, own.ordinal) = ($2::text::pg_lsn, $3) AND own.fate IN ('parked', 'halted')
           AND head.fate IN ('parked', 'halted') AND (head.commit_lsn, head.ordinal) < (own.commit_lsn, own.ordinal)
         ORDER BY head.commit_lsn, head.ordinal LIMIT 1",
        queue_hash_sql("unrouted", "own")
    );
    let head = session.query_opt(ERROR_CONTEXT, &sql, &[&slot, &position, &ordinal]).await?;
    Ok(head.map(|row| {
        (unescape_string(row.get(0)), row.get::<_, Option<&str>>(1).map(unescape_string))
    }))
}

/// Summarizes the stored events, other than skipped ones, that were committed by `time` or before the transaction `xmax`.
///
/// Returns `None` if there are none, and otherwise `(count, id, reason, are_all_transient)`:
///
/// - `are_all_transient` says that the events only wait for an unavailable destination, so that none needs an operator.
/// - `id` and the rejection `reason` describe one example: the oldest event whose failure is not transient, or else the oldest.
pub async fn undelivered_before(
    session: &SqlSession,
    slot: &str,
    time: Timestamp,
    xmax: u64,
) -> Result<Option<(u64, String, Option<String>, bool)>, Failure> {
    let first = session
        .query_opt(ERROR_CONTEXT, UNDELIVERED_SQL, &[&slot, &time.to_string(), &xmax.cast_signed()])
        .await?;
    Ok(first.map(|row| {
        let count = row.get::<_, i64>(0).unsigned_abs();
        let id = unescape_string(row.get(1));
        let reason = row.get::<_, Option<&str>>(2).map(unescape_string);
        // Transient failures sort last, so the first row has one only if all do.
        let are_all_transient = row.get(3);
        (count, id, reason, are_all_transient)
    }))
}
