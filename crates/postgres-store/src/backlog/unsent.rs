//! Counts a relay's unprocessed rows when its slot cannot deliver them, and words the failures and
//! fixes that lead the operator to `pgoutbox recover`.
//!
//! A row is *unsendable* if PostgreSQL fails when it sends the row to a client, for example because
//! a value cannot be converted to UTF-8. Such a row stops the stream, and `recover --without ID`
//! excludes it from the backfill.

use std::fmt;
use std::sync::Arc;

use pgoutbox_config::{PostgresConfig, SourceMode};
use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_postgres_state::State;
use pgoutbox_postgres_table::{Catalog, PgSnapshot, Table};
use pgoutbox_primitives::advice::RECOVER;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::unit::counted;
use postgres_protocol::escape::escape_identifier;
use serde::Deserialize;

use crate::relay_row::view::RelayView;

#[derive(Deserialize)]
struct CountedRows {
    rows: u64,
}

/// How many unsendable rows a suggested `recover` command excludes at most.
const MAX_EXCLUDED_EVENTS: usize = 20;

/// A summary of one relay's unprocessed rows.
#[derive(Clone, Debug)]
pub struct UnprocessedRows {
    /// Each table, with the SQL condition for its unprocessed rows.
    tables: Vec<(Arc<Table>, String)>,
    /// Whether the relay also reads logical messages, which no backfill can recover.
    has_messages: bool,
    mode: SourceMode,
    /// The number of rows, or the reason why they could not be counted.
    count: Result<u64, String>,
    /// A description of the rows, such as `committed after …`, if the same one applies to all
    /// tables.
    extent: Option<String>,
}

impl UnprocessedRows {
    /// Counts the unprocessed rows of all configured tables. Without stored state (`view`), that is
    /// every row.
    #[boxed]
    pub async fn count(
        session: &SqlSession,
        source: &PostgresConfig,
        view: Option<&RelayView>,
    ) -> Result<Self, Failure> {
        let (state, tables) = match view {
            Some(view) => (view.state.clone(), view.catalog.tables.clone()),
            None => (
                State::default(),
                Catalog::read(session, source, /* no other table OIDs */ Vec::new()).await?.tables,
            ),
        };
        Ok(Self::count_in(session, source, &state, tables.into_values().collect()).await)
    }

    /// Counts the unprocessed rows of `tables`. If that fails, the result reports an unknown
    /// number.
    #[boxed]
    pub async fn count_in(
        session: &SqlSession,
        source: &PostgresConfig,
        state: &State,
        tables: Vec<Arc<Table>>,
    ) -> Self {
        // A table's processed rows are normally those that one snapshot sees. `all_snapshots`
        // returns whether every table has such a snapshot, and `test` holds for it. A table
        // has none if it is polled by its status column. It also has none if some of its
        // partitions used to be separate outbox tables and still have their own progress, which the
        // table's pin lists as `inherited`.
        let all_snapshots = |test: &dyn Fn(&PgSnapshot) -> bool| {
            tables.iter().all(|table| {
                let is_uniform = state.pin_of(table.oid).is_none_or(|pin| pin.inherited.is_empty());
                is_uniform
                    && state.polled_status_column(table).is_none()
                    && test(&state.progress(table.oid).snapshot)
            })
        };
        // The checkpoint has the snapshot that the unpinned tables share, and `at` is the time at
        // which it was taken. An empty snapshot sees no rows, and a snapshot `covers`
        // another if it sees every transaction that the other sees.
        let checkpoint_snapshot = &state.checkpoint.progress.snapshot;
        let extent = if all_snapshots(&PgSnapshot::is_empty) {
            Some("all existing rows".to_owned())
        } else if let Some(checkpoint_time) = &state.checkpoint.at
            && all_snapshots(&|snapshot| snapshot.covers(checkpoint_snapshot))
        {
            Some(format!("committed after {checkpoint_time}"))
        } else {
            None
        };

        // `pending_sql` selects the unprocessed rows, except those that an unfinished round or
        // backfill has already settled.
        let tables: Vec<_> = tables
            .iter()
            .map(|table| (Arc::clone(table), state.pending_sql(table).to_string()))
            .collect();
        let mut count = Ok(0);
        for (table, condition) in &tables {
            let Ok(sum) = count else { break };
            let counted = count_rows(session, table, condition, /* limit */ None).await;
            count = counted
                .map(|rows| sum + rows)
                .map_err(|failure| format!("`{}`: {failure}", table.name));
        }
        Self { tables, has_messages: !source.messages.is_empty(), mode: source.mode, count, extent }
    }

    /// Whether the rows could be counted, and there are none.
    pub fn is_empty(&self) -> bool {
        matches!(self.count, Ok(0))
    }

    /// Formats the count for a message, as in `12 rows`.
    pub fn describe_count(&self) -> String {
        self.count.as_ref().map_or("an unknown number of rows".to_owned(), |it| counted(*it, "row"))
    }

    /// Returns a warning about lost logical messages to append to a fix. It is empty if the relay
    /// reads none.
    fn lost_messages_warning(&self) -> &'static str {
        match self.has_messages {
            true => {
                "; logical messages that the slot has not yet streamed are lost because they are \
                 not stored in a table"
            }
            false => "",
        }
    }

    /// Describes the events that a backfill cannot recover. Returns `None` if the relay reads
    /// neither tables nor messages.
    pub fn describe_unrecoverable(&self) -> Option<String> {
        let messages = match self.has_messages {
            true => {
                ", and logical messages that the slot has not streamed, which are not stored \
                     in a table"
            }
            false => "",
        };
        (!self.tables.is_empty() || self.has_messages)
            .then(|| format!("any rows that were deleted before they were processed{messages}"))
    }

    /// Returns the fix for a relay that cannot continue from its position: `recover`, which
    /// backfills from the stored progress.
    pub fn fix(&self) -> String {
        let source = if self.mode == SourceMode::Wal { "on a new slot" } else { "polling" };
        format!(
            "`{RECOVER}` backfills unprocessed rows and resumes {source}{}",
            self.lost_messages_warning()
        )
    }

    /// Builds the failure to report after a session has ended with `cause` at an unsendable row.
    /// The fix excludes further such rows too, because the recovery would otherwise stop at the
    /// next one. `Err` means that the search failed.
    #[boxed]
    pub async fn unsendable_row_failure(
        &self,
        session: &SqlSession,
        cause: &Failure,
    ) -> Result<Failure, Failure> {
        let mut events = Vec::new();
        for (table, condition) in &self.tables {
            let mut remaining_rows = condition.clone();
            while events.len() < MAX_EXCLUDED_EVENTS
                && let Some(id) = first_unsendable(session, table, &remaining_rows).await?
            {
                remaining_rows = format!("{remaining_rows} AND {}", table.id_differs_sql(&id));
                events.push((&table.name, id));
            }
        }

        let lost = self.lost_messages_warning();
        let Some((table, id)) = events.first() else {
            return Ok(Failure::definite(format!("{cause}; the row is no longer in its table"))
                .fix(format!("`{RECOVER}` backfills the remaining rows{lost}")));
        };
        let without = events.iter().flat_map(|(_, id)| ["--without", id.as_str()]);
        let recover = RECOVER.with_args(without);
        Ok(Failure::definite(format!("event `{id}` of `{table}`: {cause}")).fix(format!(
            "`{recover}` backfills all other rows; correct the excluded events and insert them \
             again{lost}"
        )))
    }
}

/// Formats a sentence such as `12 rows are not known to be processed (committed after 2026-12-17
/// …)`.
impl fmt::Display for UnprocessedRows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.count {
            Ok(0) => return f.write_str("every row is known to be processed"),
            Ok(1) => write!(f, "1 row is")?,
            Ok(count) => write!(f, "{count} rows are")?,
            Err(reason) => write!(f, "an unknown number of rows ({reason}) is")?,
        }
        f.write_str(" not known to be processed")?;
        if let Some(extent) = &self.extent {
            write!(f, " ({extent})")?;
        }
        Ok(())
    }
}

/// Counts the rows that meet the SQL `condition`, up to `limit`. Fails after the timeout of
/// `Limits::COUNT`, or if row-level security would hide rows. It also fails if a column in
/// `condition` has been renamed or dropped since the table was described.
#[boxed]
pub async fn count_rows(
    session: &SqlSession,
    table: &Table,
    condition: &str,
    limit: Option<u64>,
) -> Result<u64, Failure> {
    let sql = format!(
        "SELECT CASE WHEN {} THEN count(*) END AS rows FROM (SELECT FROM {} WHERE {condition} LIMIT {}) AS counted",
        table.require_names_sql(condition),
        table.name.sql(),
        limit.map_or("ALL".to_owned(), |limit| limit.to_string())
    );
    let CountedRows { rows } = session.fetch_one("counting rows", Limits::COUNT, &sql).await?;
    Ok(rows)
}

/// Returns the OIDs of the tables that `recover --without id` refers to, which have an unprocessed
/// row with that ID.
///
/// Several tables can have a row with that ID. If any of these rows is unsendable, only the tables
/// with such a row are returned. Otherwise, a match in more than one table is an error.
#[boxed]
pub async fn tables_with_event(
    session: &SqlSession,
    view: &RelayView,
    id: &str,
) -> Result<Vec<u32>, Failure> {
    let mut found = Vec::new();
    let mut unsendable = Vec::new();
    let readable_tables = view
        .catalog
        .tables
        .values()
        .filter(|table| table.may_select() && table.check_shape().is_ok());
    for table in readable_tables {
        // This selects the unprocessed rows that have the ID.
        let condition =
            format!("{} AND NOT {}", view.state.unprocessed_sql(table), table.id_differs_sql(id));
        let sql = format!("SELECT FROM {} WHERE {condition} LIMIT 1", table.name.sql());
        if session.has_rows(&format!("reading `{}`", table.name), Limits::SCAN, &sql).await? {
            found.push(table);
            if first_unsendable(session, table, &condition).await?.is_some() {
                unsendable.push(table.oid);
            }
        }
    }

    if !unsendable.is_empty() {
        return Ok(unsendable);
    }
    match &found[..] {
        [first, second, ..] => Err(Failure::fixable(format!(
            "tables `{}` and `{}` both have an unprocessed row with the ID `{id}`",
            first.name, second.name
        ))
        .fix("delete the unwanted row, and omit `--without`")),
        _ => Ok(found.iter().map(|table| table.oid).collect()),
    }
}

/// Returns the ID of the first unsendable row that meets `condition`. It reads whole rows until the
/// server fails, and then selects only the ID at that offset.
async fn first_unsendable(
    session: &SqlSession,
    table: &Table,
    condition: &str,
) -> Result<Option<String>, Failure> {
    let context = format!("reading `{}`", table.name);
    let order = table.order_sql().unwrap_or("ctid".to_owned());
    let clauses = format!("FROM {} WHERE {condition} ORDER BY {order}", table.name.sql());
    let Some(sent_count) =
        session.count_rows_before_error(&context, &format!("SELECT * {clauses}")).await?
    else {
        return Ok(None);
    };
    let sql = format!(
        "SELECT {}::text {clauses} OFFSET {sent_count} LIMIT 1",
        escape_identifier(&table.id_column)
    );
    Ok(session.query_opt(&context, &sql, &[]).await?.and_then(|row| row.get(0)))
}

/// Returns the failure to report if the stream says that the publication does not exist, although
/// the catalog has it. That happens if it was created after the slot's position.
pub fn publication_newer_than_slot(
    publication: &str,
    slot: &str,
    position: Lsn,
    unprocessed: &UnprocessedRows,
) -> Failure {
    Failure::definite(format!(
        "publication `{publication}` was created after the position of slot `{slot}` \
         ({position}), so the server cannot decode from there; nothing was confirmed, and \
         {unprocessed}"
    ))
    .fix(format!(
        "if you have configured another publication, restart the relay with the previous one, and \
         let it catch up before you switch; otherwise {}; `{RECOVER} --skip` skips all existing rows",
        unprocessed.fix()
    ))
}
