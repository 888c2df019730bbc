//! Finds the extra rows of `pgoutbox.relay` whose relays are gone, so that `drop` deletes them and a new relay inherits none.
//!
//! The incomplete keys (`<set>/keys/state`) and the pauses (`<set>/pause/state`) belong to a set of shards. The acknowledgement of
//! the pauses (`<slot>/owner/state`) belongs to one relay. A schedule's columns (`<set>/<table>/schedule/state`) belong to the set.

use crate::postgres::client::SqlSession;
use crate::primitives::failure::Failure;

/// Returns an SQL condition for the extra rows that no relay uses any more. Relays that meet the SQL condition `is_leaving` are
/// about to be dropped, and do not count.
pub(super) fn is_orphan_sql(is_leaving: &str) -> String {
    // A shard stores its set name in the JSON of the column `resend`. For a relay without shards, the set name is its slot.
    format!(
        "CASE WHEN slot LIKE '%/keys/state' OR slot LIKE '%/pause/state' OR slot LIKE '%/schedule/state' THEN NOT EXISTS (
             SELECT FROM pgoutbox.relay AS member
             WHERE NOT ({is_leaving}) AND coalesce(to_jsonb(member) #>> '{{resend,shard,set}}', member.slot) = split_part(relay.slot, '/', 1))
         WHEN slot LIKE '%/owner/state' THEN NOT EXISTS (
             SELECT FROM pgoutbox.relay AS member WHERE NOT ({is_leaving}) AND member.slot || '/owner/state' = relay.slot) END"
    )
}

/// Empties the rows that the `drop` of an earlier release has left behind. The relay's role lacks `DELETE`, so this only
/// clears the column `polled`, which holds their content.
pub(super) async fn clear(session: &SqlSession) -> Result<(), Failure> {
    let context = "clearing unused rows of `pgoutbox.relay`";
    let is_orphan = is_orphan_sql(/* is_leaving */ "false");
    let select = format!("SELECT slot FROM pgoutbox.relay WHERE {is_orphan}");
    let update = "UPDATE pgoutbox.relay SET polled = NULL WHERE slot = $1";
    for row in session.query(context, &select, &[]).await? {
        session.query(context, update, &[&row.get::<_, &str>(0)]).await?;
    }
    Ok(())
}
