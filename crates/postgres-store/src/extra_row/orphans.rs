//! Finds the [extra rows](crate::extra_row) whose relays are gone, so that `drop`
//! deletes them and a new relay inherits none.

use pgoutbox_postgres_client::SqlSession;
use pgoutbox_primitives::failure::Failure;

use super::ExtraRowKind;

/// Returns an SQL condition for the extra rows that no relay uses any more. Relays that meet the
/// SQL condition `is_leaving` are about to be dropped, and do not count.
pub(crate) fn is_orphan_sql(is_leaving: &str) -> String {
    let is_any_of = |kinds: &[ExtraRowKind]| {
        Vec::from_iter(kinds.iter().map(|kind| format!("slot LIKE '%{}'", kind.suffix())))
            .join(" OR ")
    };
    let belongs_to_set = is_any_of(&ExtraRowKind::PER_SET);
    let belongs_to_relay = is_any_of(&ExtraRowKind::PER_RELAY);
    // An extra row belongs either to a set of shards or to one relay. The row's `slot` has that
    // owner's name before the first `/`. A shard stores its set name in the JSON of the column
    // `resend`, and `to_jsonb` avoids an error if the table lacks that column. For a relay without
    // shards, the set name is its slot.
    format!(
        "CASE WHEN {belongs_to_set} THEN NOT EXISTS (
             SELECT FROM pgoutbox.relay AS member
             WHERE NOT ({is_leaving}) AND coalesce(to_jsonb(member) #>> '{{resend,shard,set}}', member.slot) = split_part(relay.slot, '/', 1))
         WHEN {belongs_to_relay} THEN NOT EXISTS (
             SELECT FROM pgoutbox.relay AS member WHERE NOT ({is_leaving}) AND member.slot = split_part(relay.slot, '/', 1)) END"
    )
}

/// Empties the extra rows that the `drop` of an earlier release has left behind. The relay's role
/// lacks `DELETE`, so this only clears the column `polled`, which holds their content.
pub(crate) async fn clear(session: &SqlSession) -> Result<(), Failure> {
    let context = "clearing unused rows of `pgoutbox.relay`";
    let is_orphan = is_orphan_sql(/* is_leaving */ "false");
    let select = format!("SELECT slot FROM pgoutbox.relay WHERE {is_orphan}");
    let update = "UPDATE pgoutbox.relay SET polled = NULL WHERE slot = $1";
    for row in session.query(context, &select, &[]).await? {
        session.query(context, update, &[&row.get::<_, &str>(0)]).await?;
    }
    Ok(())
}
