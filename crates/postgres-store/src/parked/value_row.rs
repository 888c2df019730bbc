//! Copies the omitted values of a stored event from its outbox row, so that the event no longer
//! depends on that row. The server makes the copy, so the values never enter the relay's memory.
//!
//! The copy is a further row of `pgoutbox.parked`, the event's *value row*. The event's own row
//! cannot hold it, because listings and earlier releases read such rows whole, whatever their size.
//! A value row has another name in the column `slot`, so no query for a relay's events finds it.

use std::time::Duration;

use pgoutbox_postgres_client::{Limits, SqlSession, is_persistent};
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_relay::parked::ParkedEvent;
use postgres_protocol::escape::escape_identifier;

use super::EpochClaim;
use super::lookup::rows_at_place_sql;
use super::outbox_row::{self, VALUE_ENCODING_SQL};
use super::stored::StoredEvent;

const ERROR_CONTEXT: &str = "copying an oversized value to `pgoutbox.parked`";

/// A value row's `slot` is that of its event, followed by this. The ending `/state` keeps `drop`
/// from mistaking the row for an event of another relay.
const SLOT_SUFFIX: &str = "/values/state";

/// A value can have 1 GB, which the server has to compress and write.
const COPY_LIMITS: Limits = Limits::INHERITED.with_statement(Duration::from_secs(10 * 60));

/// Which values of an outbox row may be copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Accept {
    /// The row is the only source, so its current values are the best that exist.
    CurrentValues,
    /// The values must still have their original lengths. An application may blank a payload after
    /// the insert, whose original the slot still has.
    OriginalLengths,
}

/// The value row of one event, which need not exist.
pub(super) struct ValueRow<'a> {
    /// The slot of the event's relay, as an SQL literal.
    slot_sql: String,
    stored: &'a StoredEvent<'a>,
}

impl<'a> ValueRow<'a> {
    pub(super) fn of(slot: &str, stored: &'a StoredEvent<'a>) -> Self {
        Self { slot_sql: literal(slot), stored }
    }

    /// Copies the values of `event` from its outbox row, unless that was done before. Returns
    /// whether the value row exists now.
    ///
    /// This write is not fenced, because the fence's lock would block the relay's checkpoints and
    /// its lease for as long as the copy takes. An outdated session can at worst leave an orphan.
    pub(super) async fn ensure(
        &self,
        session: &SqlSession,
        event: &ParkedEvent,
        accept: Accept,
    ) -> Result<bool, Failure> {
        let select_existing = format!("SELECT 1 FROM {}", self.lookup_sql());
        if session.has_rows(ERROR_CONTEXT, Limits::INHERITED, &select_existing).await? {
            return Ok(true);
        }
        let Some(from_where) = outbox_row::sole_row_sql(session, &event.event, &event.id).await?
        else {
            return Ok(false);
        };

        // The commit does not wait for a synchronous standby, which may be unavailable.
        let insert = self.insert_sql(event, &from_where, accept);
        let sql = format!("SET LOCAL synchronous_commit = local; {insert}; {select_existing}");
        match session.has_rows(ERROR_CONTEXT, COPY_LIMITS, &sql).await {
            // A missing table, column or privilege must not keep other events from being stored.
            Err(failure) if is_persistent(&failure) => Ok(false),
            result => result,
        }
    }

    /// Reads the values in column order, as the slot would send them. Returns `None` if the value
    /// row is missing, or if the values together exceed `max_bytes`.
    pub(super) async fn read(
        &self,
        session: &SqlSession,
        max_bytes: usize,
    ) -> Result<Option<Vec<Vec<u8>>>, Failure> {
        let sql = format!(
            "SELECT ARRAY(SELECT convert_to(text, {VALUE_ENCODING_SQL}) FROM unnest(value_row.column_values) AS text)
             FROM {} WHERE value_row.size <= $1",
            self.lookup_sql()
        );
        let max_bytes = i64::try_from(max_bytes).unwrap_or(i64::MAX);
        let context = "reading an oversized value from `pgoutbox.parked`";
        let found = session.query_opt(context, &sql, &[&max_bytes]).await?;
        Ok(found.map(|found| found.get(0)))
    }

    /// Returns the statement that copies the omitted values from the outbox row which `from_where`
    /// selects. It inserts nothing if one of them has become NULL.
    ///
    /// The values need no escaping, because they come from this database. The row's state is
    /// `halted`, which operators neither count as parked nor purge. The remaining columns are
    /// placeholders.
    fn insert_sql(&self, event: &ParkedEvent, from_where: &str, accept: Accept) -> String {
        let mut names = Vec::new();
        let mut original_lengths = Vec::new();
        let lengths = self.stored.column_lengths.iter().flatten();
        for (column, length) in event.event.shape.columns.iter().zip(lengths) {
            if let Some(length) = length {
                names.push(escape_identifier(&column.name));
                original_lengths.push(length);
            }
        }
        // SQL's `format` uses the type's output function, as the slot does. A cast to `text` can
        // give another result, as for `boolean`.
        let texts = Vec::from_iter(names.iter().map(|name| format!("format('%s', {name})")));
        let is_accepted = match accept {
            Accept::CurrentValues => "true".to_owned(),
            Accept::OriginalLengths => format!("lengths = ARRAY{original_lengths:?}::bigint[]"),
        };

        format!(
            "WITH found AS MATERIALIZED (SELECT ARRAY[{texts}] AS texts {from_where} AND num_nulls({names}) = 0 LIMIT 1),
             measured AS MATERIALIZED (
                 SELECT ARRAY(SELECT octet_length(convert_to(text, {VALUE_ENCODING_SQL}))::bigint FROM unnest(texts) AS text) AS lengths
                 FROM found)
             INSERT INTO pgoutbox.parked (
                 slot, commit_lsn, ordinal, id_hash, id, committed_at, column_values, size, is_escaped, fate,
                 destination, xid, table_schema, table_name, column_names, column_types, unit_hash)
             SELECT {slot}, event.commit_lsn, event.ordinal, {id_hash}, event.id, event.committed_at, texts,
                    (SELECT sum(length) FROM unnest(lengths) AS length), false, 'halted',
                    '', 0, '', '', '{{}}', '{{}}', 0
             FROM {event}, found, measured WHERE {is_accepted}
             ON CONFLICT DO NOTHING",
            texts = texts.join(", "),
            names = names.join(", "),
            slot = value_slot_sql(&self.slot_sql),
            id_hash = id_hash_sql("event"),
            event = self.event_sql(),
        )
    }

    /// Returns the items of a `FROM` clause in which `value_row` is this row, if it exists.
    fn lookup_sql(&self) -> String {
        let value_row = value_row_sql(&self.slot_sql, "event");
        format!("{} CROSS JOIN LATERAL {value_row} AS value_row", self.event_sql())
    }

    /// Returns the relation `event`, with the columns that identify the event. The event's own row
    /// cannot supply them, because it is written after its value row.
    fn event_sql(&self) -> String {
        let StoredEvent { commit_lsn, ordinal, id, committed_at, .. } = self.stored;
        format!(
            "(SELECT '{commit_lsn}'::pg_lsn AS commit_lsn, {ordinal}::bigint AS ordinal, {}::text AS id,
                     '{committed_at}'::timestamptz AS committed_at) AS event",
            literal(id)
        )
    }
}

/// Deletes the *orphans*, which are value rows that no event needs. An operator, a backfill or an
/// earlier release leaves one by deleting the event, and an erasure by blanking it. Those of other
/// existing relays stay, because their events may be about to be written.
pub async fn delete_orphaned_values(
    session: &SqlSession,
    claim: &EpochClaim,
) -> Result<(), Failure> {
    let context = "deleting unused values from `pgoutbox.parked`";
    let event_slot = format!("left(value_row.slot, -{})", SLOT_SUFFIX.len());
    let select_orphans = format!(
        "SELECT value_row.ctid FROM pgoutbox.parked AS value_row
         WHERE value_row.slot LIKE '%{SLOT_SUFFIX}'
           AND NOT EXISTS (SELECT FROM pgoutbox.relay WHERE relay.slot = {event_slot} AND relay.slot <> $1)
           AND NOT EXISTS (SELECT FROM {} AS event WHERE event.column_lengths IS NOT NULL AND {} = value_row.id_hash)",
        rows_at_place_sql(&event_slot, "value_row"),
        id_hash_sql("event")
    );
    // A fenced statement writes to the WAL even if it deletes nothing.
    let any_orphan = format!("{select_orphans} LIMIT 1");
    if session.query_opt(context, &any_orphan, &[&claim.slot]).await?.is_none() {
        return Ok(());
    }

    let sql = format!(
        "DELETE FROM pgoutbox.parked AS kept USING claim WHERE kept.ctid = ANY (ARRAY({select_orphans}))"
    );
    claim.execute_fenced(session, context, &sql, &[]).await.map(drop)
}

/// Returns an SQL expression for the `slot` of the value rows of the relay that the SQL expression
/// `slot` names.
pub(crate) fn value_slot_sql(slot: &str) -> String {
    format!("({slot} || '{SLOT_SUFFIX}')")
}

/// Returns a select list that yields two rows for each row of the relation `event`: its `ctid`, and
/// that of its value row or NULL.
pub(super) fn event_and_value_locations_sql(event: &str) -> String {
    let value_row = value_row_sql(&format!("{event}.slot"), event);
    format!(
        "unnest(ARRAY[{event}.ctid, CASE WHEN {event}.column_lengths IS NOT NULL
                                         THEN (SELECT value_row.ctid FROM {value_row} AS value_row) END])"
    )
}

/// Returns a subquery for the value row of the event that the relation `event` has. `slot` is an
/// SQL expression for the event's slot.
fn value_row_sql(slot: &str, event: &str) -> String {
    format!(
        "(SELECT * FROM {} AS at_place WHERE at_place.id_hash = {})",
        rows_at_place_sql(&value_slot_sql(slot), event),
        id_hash_sql(event)
    )
}

/// Returns an SQL expression for the `id_hash` of an event's value row. It covers the commit time,
/// so that an orphan does not supply the values of a later event with the same place and ID.
fn id_hash_sql(event: &str) -> String {
    format!(
        "hashtextextended({event}.id, (extract(epoch FROM {event}.committed_at) * 1000000)::bigint)"
    )
}
