//! Answers questions about the stored state of any relay in the database, for commands, checks and
//! retention: which tables and publications relays read, whether two of them conflict, and what
//! dropping one would delete.
//!
//! The state row stores the registry in the column `resend`, although the registry has nothing to
//! do with resending.
//!
//! In a [`StoredState`], `row` is the relay row, and `saved_state` is the content of the state row.

use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_replication::publication::{self, Coverage};
use pgoutbox_postgres_replication::quote::{TableName, literal, text_array};
use pgoutbox_postgres_state::{Checkpoint, Membership, Source, TableEntry};
use pgoutbox_postgres_table::{StatusColumn, Table};
use pgoutbox_primitives::advice::DROP;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::sabotage::{self, Fault};
use postgres_protocol::escape::escape_identifier;

use super::stored::StoredState;
use crate::extra_row::orphans;
use crate::parked::value_slot_sql;

const TABLE_NAMES_SQL: &str = "\
SELECT schema.nspname AS schema, class.relname AS table
FROM pg_class AS class JOIN pg_namespace AS schema ON schema.oid = class.relnamespace
WHERE class.oid = ANY ($1::bigint[]::oid[])";

/// An SQL expression that combines the epoch and registry of all relays. It changes when a relay is
/// added, starts a session, is recovered or registers a table, but not when one merely advances.
/// The registry's counts of deletions are left out, because they change all the time, and so are
/// the extra rows.
const REVISION_SQL: &str = "\
(SELECT string_agg(concat(slot, ':', CASE WHEN slot LIKE '%/state' THEN hashtextextended((resend - 'deletions')::text, 0) ELSE epoch END), ',' ORDER BY slot)
 FROM pgoutbox.relay WHERE slot NOT LIKE '%/%/state')";

/// Returns an SQL condition that holds only while no relay has been added, started a session, been
/// recovered or changed its registry. Those are the changes that can make a processed row
/// unprocessed again, so a statement that relies on rows being processed can guard itself with this
/// condition. Call this before reading the state from which that statement is built.
pub async fn unchanged_condition(session: &SqlSession) -> Result<String, Failure> {
    let row = session
        .query_one("reading `pgoutbox.relay`", &format!("SELECT coalesce({REVISION_SQL}, '')"), &[])
        .await?;
    Ok(format!("{REVISION_SQL} = {}", literal(row.get(0))))
}

/// Returns the failure to report if a relay other than `slot` polls rows of `table` by the same
/// status column.
///
/// `filter` is this relay's row filter. Different filters are taken to be disjoint, unless either
/// relay is a shard.
pub fn status_column_conflict(
    relays: &[StoredState],
    slot: &str,
    table: &Table,
    filter: Option<&String>,
    status_column: &StatusColumn,
) -> Option<Failure> {
    // An entry's `key` is its shard key, and its `mark` is the status column that it polls.
    let competes = |entry: &TableEntry| {
        let is_sharded = entry.key.is_some() || table.shard_key.is_some();
        let is_disjoint = !is_sharded
            && entry.filter.as_ref().zip(filter).is_some_and(|(theirs, ours)| theirs != ours);
        entry
            .mark
            .as_ref()
            .is_some_and(|it| it.with_current_name(table).column == status_column.column)
            && !is_disjoint
    };
    let polls_same_rows = |relay: &&StoredState| relay.entry(table).is_some_and(competes);

    // Relays of the same set never conflict: its shards divide the rows, and during a `reshard` the
    // old and the new shards do not run at the same time.
    let set = relays.iter().find(|it| it.row.slot == slot).map_or(slot, StoredState::set_name);
    let other =
        relays.iter().filter(|relay| relay.set_name() != set).find(polls_same_rows)?.set_name();
    // This sabotage lets two polling relays use the same status column.
    if sabotage::active(Fault::ShareMark) {
        return None;
    }

    let suggested_column = format!("{set}_sent_at");
    let failure = Failure::fixable(format!(
        "relay `{other}` polls table `{}` by status column `{}`, so each relay would miss the rows that the other marks",
        table.name, status_column.column
    ));
    Some(failure.fix(format!(
        "`ALTER TABLE {} ADD COLUMN {} timestamptz`, and set `mark: {suggested_column}` for this table; or remove the other relay: `{}`",
        table.name.sql(),
        escape_identifier(&suggested_column),
        DROP.with_args(["--slot", other])
    )))
}

/// Builds the failure for a configured table that does not exist. It suggests the table's new name
/// if it was renamed, or else a name that differs only in case. `Err` means that a lookup failed.
#[boxed]
pub async fn missing_table_failure(
    session: &SqlSession,
    name: &TableName,
) -> Result<Failure, Failure> {
    const CASE_INSENSITIVE_LOOKUP: &str = "\
        SELECT nspname::text, relname::text
        FROM pg_class JOIN pg_namespace AS schema ON schema.oid = relnamespace
        WHERE lower(nspname) = lower($1::text) AND lower(relname) = lower($2::text)
          AND relkind IN ('r', 'p') LIMIT 1";
    if let Some(new_name) = current_table_name(session, name).await? {
        return Ok(publication::missing_table_failure(name, Some(new_name)));
    }
    let similar = session
        .query_opt("looking for the table", CASE_INSENSITIVE_LOOKUP, &[&name.schema, &name.table])
        .await?;
    Ok(match similar.map(|row| TableName { schema: row.get(0), table: row.get(1) }) {
        Some(similar) => Failure::fixable(format!("table `{name}` does not exist")).fix(format!(
            "names are case-sensitive: change `{}` to `{}` in `source.postgres.tables`",
            name.for_yaml(),
            similar.for_yaml()
        )),
        None => publication::missing_table_failure(name, /* new name */ None),
    })
}

/// Returns the current name of the table that some relay has recorded as `name`, if it still
/// exists.
#[boxed]
pub async fn current_table_name(
    session: &SqlSession,
    name: &TableName,
) -> Result<Option<TableName>, Failure> {
    // The state may be unreadable, which is reported elsewhere.
    let relays = StoredState::all(session).await.unwrap_or_default();
    let tables = relays.iter().filter(|relay| relay.is_trusted).flat_map(StoredState::tables);
    let oids: Vec<u32> = tables.filter(|(_, known)| known == name).map(|(oid, _)| oid).collect();
    Ok(table_names(session, &oids).await?.pop())
}

/// Replaces each failure in `coverage` that reports a missing table with the more helpful
/// [`missing_table_failure`].
#[boxed]
pub async fn explain_missing_tables(
    session: &SqlSession,
    coverage: &mut Coverage,
) -> Result<(), Failure> {
    // `coverage.omissions` has a failure for each thing that the publication lacks, and
    // `coverage.missing` has the indexes of those about missing tables.
    for (index, name) in &coverage.missing {
        if let Some(failure) = coverage.omissions.get_mut(*index) {
            *failure = missing_table_failure(session, name).await?;
        }
    }
    Ok(())
}

/// Returns the current names of the tables that a relay has read, or that its stored names and
/// patterns select.
#[boxed]
pub async fn tables_of(
    session: &SqlSession,
    relay: &StoredState,
) -> Result<Vec<TableName>, Failure> {
    let mut tables = table_names(session, &relay.table_oids()).await?;
    if let Some(registry) = relay.saved_state.as_ref().map(|state| &state.registry) {
        tables.extend(registry.names.iter().cloned());
        for (schema, table) in &registry.patterns {
            tables.extend(publication::matching_tables(session, schema, table).await?);
        }
    }
    Ok(tables)
}

/// Plans the removal of the relay `slot` from `pgoutbox.<table>`. `leaving` has the slots of all
/// relays being dropped.
///
/// Returns the number of this relay's rows, the number of rows of relays that stay, and the
/// `DELETE` for this relay's rows.
pub async fn plan_removal(
    session: &SqlSession,
    table: &str,
    slot: &str,
    leaving: &[&str],
) -> Result<(u64, u64, String), Failure> {
    let is_own = format!("slot IN ({0}, {0} || '/state')", literal(slot));
    let sql = format!(
        "SELECT count(*) FILTER (WHERE {is_own}), count(*) FILTER (WHERE slot <> ALL ({}) AND slot NOT LIKE '%/state') FROM pgoutbox.{table}",
        text_array(leaving)
    );
    let row =
        session.query_one(&format!("counting the rows of `pgoutbox.{table}`"), &sql, &[]).await?;
    let count = |column: usize| row.get::<_, i64>(column).unsigned_abs();

    // `pgoutbox.relay` also has each set's incomplete keys and pauses, which are deleted with the
    // set's last member. `pgoutbox.parked` also has the oversized values of the relay's events.
    let is_orphan = if table == "relay" {
        orphans::is_orphan_sql(&is_own)
    } else {
        format!("slot = {}", value_slot_sql(&literal(slot)))
    };
    let own_rows = count(0);
    let remaining_rows = count(1);
    Ok((
        own_rows,
        remaining_rows,
        format!("DELETE FROM pgoutbox.{table} WHERE {is_own} OR {is_orphan}"),
    ))
}

/// Counts the events that the relay `slot` has in `pgoutbox.parked`, other than skipped ones.
pub async fn undelivered_events(session: &SqlSession, slot: &str) -> Result<u64, Failure> {
    let sql = "SELECT count(*) FROM pgoutbox.parked WHERE slot = $1 AND fate <> 'skipped'";
    Ok(session
        .query_one("counting parked events", sql, &[&slot])
        .await?
        .get::<_, i64>(0)
        .unsigned_abs())
}

/// Returns the position of the last skipped event of the relay `slot`, or zero if it has none.
pub async fn last_skipped(session: &SqlSession, slot: &str) -> Result<Lsn, Failure> {
    let sql = "SELECT commit_lsn FROM pgoutbox.parked WHERE slot = $1 AND fate = 'skipped' ORDER BY commit_lsn DESC LIMIT 1";
    #[derive(serde::Deserialize)]
    struct Row {
        commit_lsn: Lsn,
    }
    let last: Option<Row> = session.read("reading `pgoutbox.parked`", sql, &[&slot]).await?.pop();
    Ok(last.map_or(Lsn::ZERO, |row| row.commit_lsn))
}

/// Returns the time up to which `relay` has processed rows, if that is within the last hour and the
/// relay streams.
pub async fn recently_processed_at<'a>(
    session: &SqlSession,
    relay: &'a StoredState,
) -> Result<Option<&'a str>, Failure> {
    let checkpoint = relay.current_state().map(|state| &state.checkpoint);
    let Some(Checkpoint { source: Source::Slot, at: Some(at), .. }) = checkpoint else {
        return Ok(None);
    };
    // Until a relay has stored progress, the time is no later than `created_at`, and does not
    // count.
    let sql =
        "SELECT $1::text::timestamptz > greatest(now() - interval '1 hour', $2::text::timestamptz)";
    let context = "checking the time of the last progress";
    let is_recent: bool =
        session.query_one(context, sql, &[at, &relay.row.created_at]).await?.get(0);
    Ok(is_recent.then_some(at.as_str()))
}

/// Returns the current names of the tables with these OIDs.
async fn table_names(session: &SqlSession, oids: &[u32]) -> Result<Vec<TableName>, Failure> {
    let oids: Vec<i64> = oids.iter().copied().map(i64::from).collect();
    session.read("looking up table names", TABLE_NAMES_SQL, &[&oids]).await
}

impl StoredState {
    /// Returns the relay's membership in a set of shards, or `None` if it has never been sharded.
    pub fn membership(&self) -> Option<&Membership> {
        self.saved_state.as_ref()?.registry.shard.as_ref()
    }

    /// Returns the slot name in the relay's configuration, which all shards of a set have in
    /// common.
    pub fn set_name(&self) -> &str {
        self.membership().map_or(&self.row.slot, |it| &it.set)
    }

    /// Returns the relay's entry for `table`. It is found by OID, or by name if the state is not
    /// trusted.
    pub fn entry(&self, table: &Table) -> Option<&TableEntry> {
        let tables = &self.saved_state.as_ref()?.registry.tables;
        match self.is_trusted {
            true => tables.get(&table.oid),
            false => tables.values().find(|entry| entry.name == table.name),
        }
    }

    /// Returns the OID and the stored name of each table that the relay is known to read.
    pub fn tables(&self) -> Vec<(u32, TableName)> {
        if let Some(state) = self.current_state() {
            return state
                .registry
                .tables
                .iter()
                .map(|(oid, entry)| (*oid, entry.name.clone()))
                .collect();
        }

        // Format 1 lists the tables in the relay row.
        let parse_name = |(name, oid): (&str, u32)| {
            let (schema, table) = name.split_once('.')?;
            Some((oid, TableName { schema: schema.to_owned(), table: table.to_owned() }))
        };
        self.row.streamed_tables().filter_map(parse_name).collect()
    }

    /// Returns the name of the publication that the relay reads, if that is recorded.
    pub async fn publication(&self, session: &SqlSession) -> Result<Option<String>, Failure> {
        if let Some(state) = self.current_state() {
            return Ok(Some(state.registry.publication.clone()));
        }
        let Some(oid) = self.row.publication_oid() else { return Ok(None) };
        let sql = "SELECT pubname::text FROM pg_publication WHERE oid = $1";
        Ok(session.query_opt("looking up a publication", sql, &[&oid]).await?.map(|row| row.get(0)))
    }

    /// Whether a slot with the relay's name can be the relay's own. A polling relay has a slot only
    /// if its state says so (`owns_slot`), as during a change of mode. Otherwise, a slot of
    /// that name belongs to another client.
    pub fn may_own_slot(&self) -> bool {
        self.current_state().is_none_or(|state| {
            state.checkpoint.source == Source::Slot || state.checkpoint.owns_slot
        })
    }

    /// Returns the ID of the transaction that last wrote the row `<slot>/state`, if that exists.
    pub fn writer_xid(&self) -> Option<u64> {
        self.writer_xid.map(i64::unsigned_abs)
    }
}

/// Returns the slot of another relay that already streams the `publication` that the new relay
/// `slot` would use. Only a new relay is checked, so the result is `None` if `slot` already has
/// state.
#[boxed]
pub async fn other_reader(
    session: &SqlSession,
    slot: &str,
    publication: &str,
) -> Result<Option<String>, Failure> {
    if StoredState::read(session, slot).await?.is_some() {
        return Ok(None);
    }
    let relays = StoredState::all(session).await?;
    let streaming_relays =
        relays.iter().filter(|relay| relay.source() == Source::Slot && relay.row.has_slot());
    for relay in streaming_relays {
        if !relay.tables().is_empty()
            && relay.publication(session).await?.as_deref() == Some(publication)
        {
            return Ok(Some(relay.row.slot.clone()));
        }
    }
    Ok(None)
}
