//! Reconciles `pgoutbox.parked` with the outbox tables before a backfill or a poll reads them, and
//! moves stored events after a restore or a reshard.
//!
//! A backfill or a poll, here called a *read*, can return a row whose event is already stored as a
//! [copy](super). That row gets a new position. To keep each key in order, either the copy is
//! removed, or the read omits the row.
//!
//! The methods here act on the events of the [`EpochClaim`]'s relay. Table and column names are
//! stored escaped, and `escaped_forms_sql` lists the forms that a name can have.

use std::collections::HashSet;
use std::sync::Arc;

use pgoutbox_config::PostgresConfig;
use pgoutbox_outbox::Place;
use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_postgres_replication::quote::{TableName, literal};
use pgoutbox_postgres_table::page::MAX_KEPT_VALUE_BYTES;
use pgoutbox_postgres_table::{Catalog, Table, digest, digest_columns};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::sabotage::{self, Fault};
use pgoutbox_relay::parked::ParkedEvent;
use postgres_protocol::escape::escape_identifier;

use super::erasure::erased_copies_sql;
use super::fallbacks::{CopyRemoval, is_fallback_sql};
use super::outbox_row::{VALUE_ENCODING_SQL, escaped_forms_sql};
use super::read::decode_event;
use super::rerouting::rename_tables;
use super::shapes::StoredShapes;
use super::stored::{IS_ERASED, IS_PENDING_DEAD_LETTER, StoredEvent, unescape_string};
use super::value_row::{event_and_value_locations_sql, value_slot_sql};
use super::{CopyFilter, EpochClaim, RowStates};

const ERROR_CONTEXT: &str = "comparing `pgoutbox.parked` with the outbox tables";

/// The position of renumbered events, which precedes every other.
const RENUMBERED_LSN: Lsn = Lsn::ZERO;

impl EpochClaim {
    /// Returns a claim for the relay named `slot`. The result must be used only to read that
    /// relay's stored events.
    #[must_use]
    pub fn for_reading_relay(&self, slot: &str) -> Self {
        Self { slot: slot.to_owned(), ..self.clone() }
    }

    #[boxed]
    pub async fn tables_with_stored_events(
        &self,
        session: &SqlSession,
    ) -> Result<HashSet<TableName>, Failure> {
        let every_event = "true";
        self.tables_where(session, every_event).await
    }

    /// Returns the tables that have events in a queue. [`Self::remove_copies`] has no effect on any
    /// other table.
    #[boxed]
    pub async fn tables_with_queues(
        &self,
        session: &SqlSession,
    ) -> Result<HashSet<TableName>, Failure> {
        self.tables_where(session, &format!("fate = 'parked' AND NOT {IS_PENDING_DEAD_LETTER}"))
            .await
    }

    /// Returns the tables that have a parked event at or after `position`.
    #[boxed]
    pub async fn tables_parked_from(
        &self,
        session: &SqlSession,
        position: Lsn,
    ) -> Result<HashSet<TableName>, Failure> {
        let condition = format!(
            "fate = 'parked' AND NOT {IS_PENDING_DEAD_LETTER} AND commit_lsn >= '{position}'"
        );
        self.tables_where(session, &condition).await
    }

    pub(super) async fn tables_where(
        &self,
        session: &SqlSession,
        condition: &str,
    ) -> Result<HashSet<TableName>, Failure> {
        let sql = format!(
            "SELECT DISTINCT table_schema, table_name FROM pgoutbox.parked WHERE slot = $1 AND {condition}"
        );
        let rows = session.query(ERROR_CONTEXT, &sql, &[&self.slot]).await?;
        Ok(rows
            .iter()
            .map(|row| TableName {
                schema: unescape_string(row.get(0)),
                table: unescape_string(row.get(1)),
            })
            .collect())
    }

    /// Removes the parked copies of the rows that meet the SQL `condition`. The caller must be
    /// certain to read those rows.
    ///
    /// The read may return an earlier event of a copy's key, which would otherwise queue behind the
    /// copy. A copy stays if an event that exists only in the store follows it in its queue,
    /// because that event would overtake it.
    ///
    /// - `repeated_from` is the position from which the slot streams events again after the read. A
    ///   stored event at or after it will be sent again behind the rows that were read, so it does
    ///   not prevent the removal of the copies ahead of it.
    /// - `kept_before`, if given, protects the copies before that position. They are in commit
    ///   order, which a read of the table cannot reproduce. They are still removed if the read will
    ///   return an earlier row of their key.
    pub async fn remove_copies(
        &self,
        session: &SqlSession,
        table: &Table,
        condition: &str,
        repeated_from: Lsn,
        kept_before: Option<Lsn>,
        removal: CopyRemoval,
    ) -> Result<(), Failure> {
        if sabotage::active(Fault::IgnoreCopies) {
            return Ok(());
        }

        // This limits the removal to the copies that `kept_before` does not protect: those at or
        // after that position, and those of keys for which the read will return an earlier
        // row. If SQL cannot determine those keys, no copy is protected.
        let restriction = kept_before.zip(preceded_copies_sql(table, condition)).map_or(
            String::new(),
            |(position, ids)| {
                format!(
                    " INTERSECT (SELECT location FROM matched WHERE commit_lsn >= '{position}'
                             UNION ALL SELECT location FROM matched WHERE id IN ({ids}))"
                )
            },
        );
        let statement = removal.statement_sql();
        // The query below removes the events `WHERE is_tail`. A dry run tests `is_tail IS NULL`
        // instead, which is never true, but still makes the server evaluate the whole
        // query.
        let dry_run_test = if removal == CopyRemoval::DryRun { " IS NULL" } else { "" };
        // `matched` has the table's stored events, with `is_copy` set for the copies. The window
        // function walks each queue backwards, so `is_tail` holds for a copy if every event
        // behind it is either a copy too, or will be streamed again. The first two
        // conditions of the statement require that the table's name still has the same OID, and
        // that this session still owns the relay. The local commit does not wait for a
        // synchronous standby.
        let sql = format!(
            "SET LOCAL synchronous_commit = local; {}
             {statement} WHERE {} AND {} AND ctid = ANY (ARRAY(
                 SELECT location FROM (
                     SELECT location, is_copy AND bool_and(is_copy OR commit_lsn >= '{repeated_from}')
                                OVER (PARTITION BY key ORDER BY commit_lsn DESC, ordinal DESC) AS is_tail
                     FROM matched WHERE fate = 'parked' AND NOT {IS_PENDING_DEAD_LETTER}) AS queued
                 WHERE is_tail{}{restriction}))",
            self.matching_cte_sql(table, &table.name, condition),
            table.has_same_oid_sql(),
            self.lock_epoch_sql(),
            dry_run_test
        );
        session.execute(ERROR_CONTEXT, Limits::SCAN, &sql).await
    }

    /// Finds the parked, dead and skipped events whose rows meet `condition`, so that a read can
    /// omit those rows.
    #[boxed]
    pub async fn find_copies(
        &self,
        session: &SqlSession,
        source: &PostgresConfig,
        table: &Table,
        condition: &str,
    ) -> Result<CopyFilter, Failure> {
        // The row of a fallback must be sent.
        let is_fallback = is_fallback_sql();
        let sql = format!(
            "{} SELECT to_json(parked) FROM pgoutbox.parked
             WHERE ctid = ANY (ARRAY(SELECT location FROM matched WHERE is_copy AND fate <> 'halted' AND NOT {is_fallback}))",
            self.matching_cte_sql(table, &table.name, condition)
        );
        let erased = RowStates::of_erased_events(session, &self.slot, table).await?;
        let mut filter = CopyFilter::omitting(erased);
        let add_copy =
            |stored: &ParkedEvent| filter.add_copy(stored, table.sort_key_of(&stored.event));
        for_each_event(
            session,
            StoredShapes::new(source, &self.catalog),
            Limits::SCAN,
            &sql,
            add_copy,
        )
        .await?;
        if filter.is_empty() {
            return Ok(filter);
        }

        // Give the filter the last event of each queue that has several. If that event is older
        // than a copy ahead of it, the read must send the copy's row again. The key would otherwise
        // end on the older event.
        let sql = format!(
            "SELECT to_json(parked) FROM pgoutbox.parked WHERE ctid = ANY (ARRAY(
                 SELECT (array_agg(ctid ORDER BY commit_lsn DESC, ordinal DESC))[1] FROM pgoutbox.parked
                 WHERE slot = {} AND table_schema IN ({}) AND table_name IN ({}) AND fate = 'parked' AND NOT {IS_PENDING_DEAD_LETTER}
                   AND NOT {is_fallback}
                 GROUP BY key HAVING count(*) > 1))",
            literal(&self.slot),
            escaped_forms_sql(&table.name.schema),
            escaped_forms_sql(&table.name.table)
        );
        let add_end =
            |stored: &ParkedEvent| filter.add_queue_end(stored, table.sort_key_of(&stored.event));
        for_each_event(
            session,
            StoredShapes::new(source, &self.catalog),
            Limits::SCAN,
            &sql,
            add_end,
        )
        .await?;
        Ok(filter)
    }

    /// Returns the digests of the table's skipped and dead-lettered events, whether or not their
    /// rows are processed.
    #[boxed]
    pub async fn discarded_digests(
        &self,
        session: &SqlSession,
        source: &PostgresConfig,
        table: &TableName,
    ) -> Result<Vec<u64>, Failure> {
        let sql = format!(
            "SELECT to_json(parked) FROM pgoutbox.parked
             WHERE slot = {} AND table_schema IN ({}) AND table_name IN ({}) AND (fate IN ('skipped', 'dead') OR {IS_PENDING_DEAD_LETTER})",
            literal(&self.slot),
            escaped_forms_sql(&table.schema),
            escaped_forms_sql(&table.table)
        );
        let mut digests = Vec::new();
        let add = |stored: &ParkedEvent| digests.push(digest(&stored.event));
        for_each_event(
            session,
            StoredShapes::new(source, &self.catalog),
            Limits::INHERITED,
            &sql,
            add,
        )
        .await?;
        Ok(digests)
    }

    /// Visits the stored events before `position` in order, except halted ones. Some may have come
    /// from a backfill, and the slot can stream the same rows again, so the caller needs to
    /// know these events to recognize them in the stream.
    pub async fn for_each_event_before(
        &self,
        session: &SqlSession,
        source: &PostgresConfig,
        position: Lsn,
        visit: impl FnMut(&ParkedEvent) + Send,
    ) -> Result<(), Failure> {
        let sql = format!(
            "SELECT to_json(parked) FROM pgoutbox.parked WHERE slot = {} AND fate <> 'halted' AND commit_lsn < '{position}'
             ORDER BY commit_lsn, ordinal",
            literal(&self.slot)
        );
        for_each_event(
            session,
            StoredShapes::new(source, &self.catalog),
            Limits::INHERITED,
            &sql,
            visit,
        )
        .await
    }

    /// Returns the erased events of each table that has some. The slot can stream one again if a
    /// backfill has stored it, and it has no digest by which to recognize it.
    #[boxed]
    pub async fn erased_events(
        &self,
        session: &SqlSession,
    ) -> Result<Vec<(TableName, RowStates)>, Failure> {
        let names = self.tables_where(session, IS_ERASED).await?;
        let mut erased = Vec::new();
        for table in self.catalog.tables.values() {
            if names.contains(&table.name) {
                let events = RowStates::of_erased_events(session, &self.slot, table).await?;
                erased.push((table.name.clone(), events));
            }
        }
        Ok(erased)
    }

    /// Returns the last place of a stored event whose commit is at or before `limit`.
    pub async fn last_place(
        &self,
        session: &SqlSession,
        limit: Lsn,
    ) -> Result<Option<Place>, Failure> {
        let sql = "SELECT concat(commit_lsn, ':', ordinal) FROM pgoutbox.parked WHERE slot = $1 AND commit_lsn <= $2::text::pg_lsn
                   ORDER BY commit_lsn DESC, ordinal DESC LIMIT 1";
        let row = session.query_opt(ERROR_CONTEXT, sql, &[&self.slot, &limit.to_string()]).await?;
        Ok(row.and_then(|row| row.get::<_, &str>(0).parse().ok()))
    }

    /// Moves all stored events to [`RENUMBERED_LSN`] in their order, because after a restore their
    /// LSNs are another server's.
    #[boxed]
    pub async fn renumber(&self, session: &SqlSession) -> Result<(), Failure> {
        if sabotage::active(Fault::KeepForeignPositions) {
            return Ok(());
        }
        // The new ordinals continue after those that are already in use at that LSN. An event and
        // its value row have the same rank, and so stay together.
        let is_own = format!("slot IN ($1, {})", value_slot_sql("$1"));
        let sql = format!(
            "UPDATE pgoutbox.parked AS kept SET commit_lsn = '{RENUMBERED_LSN}', ordinal = ranked.ordinal
             FROM claim, (
                 SELECT ctid AS location, dense_rank() OVER (ORDER BY commit_lsn, ordinal, id) + (
                            SELECT coalesce(max(ordinal), 0) FROM pgoutbox.parked WHERE {is_own} AND commit_lsn = '{RENUMBERED_LSN}') AS ordinal
                 FROM pgoutbox.parked WHERE {is_own} AND commit_lsn > '{RENUMBERED_LSN}') AS ranked
             WHERE kept.ctid = ranked.location"
        );
        self.execute_fenced(session, "renumbering parked events", &sql, &[]).await.map(drop)
    }

    /// Takes over skipped events from the relay `from`. `rows` selects them by their table and an
    /// SQL condition on their outbox rows, and `None` takes all. They move to
    /// [`RENUMBERED_LSN`], because their positions belong to another stream.
    pub async fn adopt_skipped(
        &self,
        session: &SqlSession,
        from: &str,
        rows: Option<(&Table, &str)>,
    ) -> Result<(), Failure> {
        let previous = self.for_reading_relay(from);
        let chosen = rows.map_or("true".to_owned(), |(table, condition)| {
            format!(
                "ctid = ANY (ARRAY({}))",
                previous.all_copies_sql(table, &table.name, condition)
            )
        });
        let own_slot = literal(&self.slot);
        let from = literal(from);
        let own_value_slot = value_slot_sql(&own_slot);
        let locations = event_and_value_locations_sql("event");
        // The new ordinals continue after those that this relay already uses at that LSN. An event
        // and its value row have the same rank, and so stay together.
        let sql = format!(
            "UPDATE pgoutbox.parked AS kept
             SET slot = CASE WHEN kept.slot = {from} THEN {own_slot} ELSE {own_value_slot} END,
                 commit_lsn = '{RENUMBERED_LSN}', ordinal = ranked.ordinal
             FROM (SELECT ctid AS location, dense_rank() OVER (ORDER BY commit_lsn, ordinal, id) + (
                              SELECT coalesce(max(ordinal), 0) FROM pgoutbox.parked
                              WHERE slot IN ({own_slot}, {own_value_slot}) AND commit_lsn = '{RENUMBERED_LSN}') AS ordinal
                   FROM pgoutbox.parked WHERE ctid = ANY (ARRAY(
                       SELECT {locations} FROM pgoutbox.parked AS event WHERE slot = {from} AND fate = 'skipped' AND {chosen}))) AS ranked
             WHERE kept.ctid = ranked.location"
        );
        session.execute("moving skipped events", Limits::SCAN, &sql).await
    }

    /// Finds the events that are stored under a table name which `catalog` lacks, and gives them
    /// the name of the table that has their rows, if exactly one does. Restoring a dump changes
    /// the OIDs, so only the rows can then show that a table was renamed.
    #[boxed]
    pub async fn detect_renamed_tables(
        &self,
        session: &SqlSession,
        catalog: &Catalog,
    ) -> Result<(), Failure> {
        let stored_names = self.tables_with_stored_events(session).await?;
        let tables = || catalog.tables.values();
        // An empty schema stands for logical messages, which have no table.
        let is_unknown = |name: &&TableName| {
            !name.schema.is_empty() && tables().all(|table| table.name != **name)
        };
        // A candidate has no stored events under its current name, is readable, and has the columns
        // from which events are built.
        let may_be_renamed = |table: &&Arc<Table>| {
            !stored_names.contains(&table.name) && table.may_select() && table.check_shape().is_ok()
        };

        for old in stored_names.iter().filter(is_unknown) {
            let mut candidate_renames = Vec::new();
            for table in tables().filter(may_be_renamed) {
                let every_row = "true";
                let sql = format!("{} LIMIT 1", self.all_copies_sql(table, old, every_row));
                if session.has_rows(ERROR_CONTEXT, Limits::SCAN, &sql).await? {
                    candidate_renames.push((old.clone(), table.name.clone()));
                }
            }
            if candidate_renames.len() == 1 {
                rename_tables(session, self, &candidate_renames).await?;
            }
        }
        Ok(())
    }

    /// Returns a query for the `ctid` of each event that is stored under `name`, erased or not, and
    /// whose row is in `table` and meets `condition`.
    fn all_copies_sql(&self, table: &Table, name: &TableName, condition: &str) -> String {
        let matched = self.matching_cte_sql(table, name, condition);
        let erased = erased_copies_sql(&self.slot, table, name, condition);
        format!("({matched} SELECT location FROM matched WHERE is_copy) UNION ALL ({erased})")
    }

    /// Returns a `WITH` clause that compares stored events with outbox rows, by the columns that
    /// [`digest`] hashes. It defines:
    ///
    /// - `stored`: the events stored under `name`, with their `ctid` as `location`, and a hash of
    ///   their ID as `id`;
    /// - `present`: the hashed values of the rows of `table` that meet `condition` and have one of
    ///   those IDs;
    /// - `matched`: all of `stored`, with `is_copy` set if such a row has the same values.
    pub(super) fn matching_cte_sql(
        &self,
        table: &Table,
        name: &TableName,
        condition: &str,
    ) -> String {
        // A stored event has its row as parallel arrays of column names and values. This finds one
        // column there, and hashes its unescaped value. A value that was too large to store
        // has only its length, which `hash_sql` returns for large values too.
        let hashed_stored_value = |name: &str| {
            format!(
                "(SELECT coalesce(length, {}) FROM unnest(column_names, column_values, column_lengths) AS stored (name, raw, length),
                  concat(CASE WHEN is_escaped THEN convert_from(decode(raw, 'escape'), {VALUE_ENCODING_SQL}) ELSE raw END) AS value
              WHERE name IN ({}))",
                hash_sql("value"), escaped_forms_sql(name)
        )
        };
        let digest_list = |hash_column: &dyn Fn(&str) -> String| {
            let columns =
                digest_columns(&table.shape).filter_map(|index| table.shape.columns.get(index));
            columns.map(|column| hash_column(&column.name)).collect::<Vec<_>>().join(", ")
        };

        format!(
            "WITH stored AS MATERIALIZED (
                 SELECT ctid AS location, fate, class, sink, key, commit_lsn, ordinal, {} AS id, ARRAY[{}] AS content FROM pgoutbox.parked
                 WHERE slot = {} AND table_schema IN ({}) AND table_name IN ({})
             ), present AS MATERIALIZED (
                 SELECT DISTINCT ARRAY[{}] AS content FROM {}
                 WHERE EXISTS (SELECT FROM stored) AND {condition} AND {} IN (SELECT id FROM stored)
             ), matched AS (
                 SELECT stored.*, present.content IS NOT NULL AS is_copy FROM stored LEFT JOIN present USING (content))",
            hashed_stored_value(&table.id_column), digest_list(&hashed_stored_value), literal(&self.slot), escaped_forms_sql(&name.schema), escaped_forms_sql(&name.table),
            digest_list(&hashed_column_sql), table.name.sql(), hashed_column_sql(&table.id_column)
        )
    }
}

/// Returns a query for the hashed event IDs of all *preceded* keys. A key is preceded if, among its
/// rows that meet `condition`, one without a copy comes before one with a copy. That row would
/// queue behind the newer copy, so the key's copies cannot be kept.
///
/// The query needs the relations of [`EpochClaim::matching_cte_sql`]. Returns `None` if the order
/// or the key of rows cannot be expressed in SQL.
fn preceded_copies_sql(table: &Table, condition: &str) -> Option<String> {
    let (xid, _order_column) = table.xid_and_order_sql()?;
    let order = table.sort_key_sql()?;
    let hashed_id = hashed_column_sql(&table.id_column);
    let key_hash = table.infallible_key_hash()?;
    // The query reads from the inside out. `{0}` is `hashed_id`, `{2}` the sort key, and `{3}`
    // the table.
    //
    // 1. `pending` has the rows that meet `condition`. `place` is their sort key.
    // 2. `counted` has the number of copies of each ID. Rows can share an ID, and are `is_stored`
    //    only if all of them have a copy.
    // 3. `early` drops the rows after the last stored one, which cannot precede a copy.
    // 4. `judged` compares each key's first row without a copy to its last row with one.
    //
    // All keys count as preceded if any row lacks its transaction ID or its order value. Such a row
    // can make the backfill repeat delivered rows, which would queue behind newer copies.
    Some(format!(
        "SELECT id FROM (
             SELECT id, bool_or(place IS NULL) OVER same_key
                        OR min(place) FILTER (WHERE NOT is_stored) OVER same_key <= max(place) FILTER (WHERE copies > 0) OVER same_key AS is_preceded
             FROM (SELECT *, coalesce(copies, 0) >= count(*) OVER (PARTITION BY id) AS is_stored
                   FROM (SELECT {} AS id, {} AS key, {} AS place FROM {} WHERE {condition}) AS pending
                   LEFT JOIN (SELECT id, count(*) AS copies FROM matched WHERE is_copy GROUP BY id) AS counted USING (id)
                   WHERE place IS NULL OR place <= (SELECT max({2}) FROM {3} WHERE {condition} AND {0} IN (SELECT id FROM stored))) AS early
             WINDOW same_key AS (PARTITION BY key)) AS judged
         WHERE is_preceded OR EXISTS (SELECT FROM {3} WHERE {condition} AND ({xid} IS NULL OR {2} IS NULL))",
        hashed_id, key_hash, order, table.name.sql()
    ))
}

/// Returns an SQL expression for the hash of `text`, or for its length if it is so large that it
/// may not have been stored.
fn hash_sql(text: &str) -> String {
    format!(
        "CASE WHEN octet_length({text}) > {MAX_KEPT_VALUE_BYTES} THEN octet_length({text}) ELSE hashtextextended({text} COLLATE \"C\", 0) END"
    )
}

/// Applies [`hash_sql`] to a column of an outbox row.
fn hashed_column_sql(column: &str) -> String {
    hash_sql(&format!("concat({})", escape_identifier(column)))
}

/// Runs `sql`, which selects rows of `pgoutbox.parked` as JSON, and passes each decoded event to
/// `visit`.
async fn for_each_event(
    session: &SqlSession,
    mut shapes: StoredShapes<'_>,
    limits: Limits,
    sql: &str,
    mut visit: impl FnMut(&ParkedEvent) + Send,
) -> Result<(), Failure> {
    // This sabotage hides all stored events, so that their rows are sent again.
    if sabotage::active(Fault::IgnoreCopies) {
        return Ok(());
    }
    let visit_all = session.for_each_text_row(ERROR_CONTEXT, limits, sql, |row| {
        let stored: StoredEvent<'_> = serde_json::from_str(row.get(0).unwrap_or_default())
            .map_err(|error| Failure::definite(ERROR_CONTEXT).cause(error))?;
        visit(&decode_event(&stored, shapes.get(&stored)));
        Ok(())
    });
    visit_all.await
}
