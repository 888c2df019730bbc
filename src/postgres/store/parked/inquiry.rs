//! What `trace` and `wait` ask about parked events.

use super::stored::text_of;
use super::write::unit_hash;
use crate::outbox::Place;
use crate::postgres::client::SqlSession;
use crate::primitives::failure::Failure;
use crate::primitives::timestamp::Timestamp;

const DOING: &str = "reading `pgoutbox.parked`";

// A polled event has its creation time in place of the commit time, and a restored one has a foreign transaction ID.
const UNDELIVERED: &str = "\
SELECT count(*) OVER (), id, reason, fate = 'parked' AND coalesce(class, 'transient') = 'transient' AS is_transient FROM pgoutbox.parked
WHERE slot = $1 AND fate <> 'skipped' AND (committed_at <= $2::text::timestamptz OR (($3 - 1 - xid) & 4294967295) < 2147483648)
ORDER BY is_transient, commit_lsn, ordinal LIMIT 1";

/// The ID of the first event that the one at `place` waits for, and why it was rejected. `None` if that one is the first.
pub async fn ahead_of(
    session: &SqlSession,
    slot: &str,
    place: Place,
) -> Result<Option<(String, Option<String>)>, Failure> {
    let position = place.commit_lsn.to_string();
    let ordinal = i64::from(place.ordinal);
    // An event also waits for the events of its key that have no route.
    let sql = format!(
        "SELECT head.id, head.reason FROM pgoutbox.parked AS own
         CROSS JOIN LATERAL (SELECT NULL::text AS sink, own.key, own.commit_lsn, own.ordinal) AS unrouted
         JOIN pgoutbox.parked AS head ON head.slot = own.slot AND head.unit_hash IN (own.unit_hash, {})
         WHERE own.slot = $1 AND (own.commit_lsn, own.ordinal) = ($2::text::pg_lsn, $3) AND own.fate IN ('parked', 'halted')
           AND head.fate IN ('parked', 'halted') AND (head.commit_lsn, head.ordinal) < (own.commit_lsn, own.ordinal)
         ORDER BY head.commit_lsn, head.ordinal LIMIT 1",
        unit_hash("unrouted", "own")
    );
    let head = session.query_opt(DOING, &sql, &[&slot, &position, &ordinal]).await?;
    Ok(head.map(|row| (text_of(row.get(0)), row.get::<_, Option<&str>>(1).map(text_of))))
}

/// How many stored events, other than skipped ones, were committed by `time` or before the transaction `xmax`. Also the ID
/// of the first, why it was rejected, and whether all of them only wait for an unavailable destination.
pub async fn undelivered_before(
    session: &SqlSession,
    slot: &str,
    time: Timestamp,
    xmax: u64,
) -> Result<Option<(u64, String, Option<String>, bool)>, Failure> {
    let first = session
        .query_opt(DOING, UNDELIVERED, &[&slot, &time.to_string(), &xmax.cast_signed()])
        .await?;
    Ok(first.map(|row| {
        (
            row.get::<_, i64>(0).unsigned_abs(),
            text_of(row.get(1)),
            row.get::<_, Option<&str>>(2).map(text_of),
            row.get(3),
        )
    }))
}
