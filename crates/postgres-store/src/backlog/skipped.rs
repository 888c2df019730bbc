//! Tells the operator about *skipped* rows: those that become processed without being sent, such as
//! the existing rows of a table that `init` adds. The notice counts them, and has the `recover` or
//! `resend` commands that would send them after all.
//!
//! `pgoutbox recover` makes the relay backfill rows: all of them with `--all`, which `--where` can
//! limit, or those that were committed after a snapshot with `--from`.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use pgoutbox_config::PostgresConfig;
use pgoutbox_postgres_client::{Limits, SqlSession};
use pgoutbox_postgres_state::State;
use pgoutbox_postgres_table::{Catalog, PgSnapshot, StatusColumn, Table};
use pgoutbox_primitives::advice::{RECOVER, RESEND};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::unit::counted;
use serde::Deserialize;
use tokio::time::Instant;

/// After this time, the remaining tables are reported without a count.
const COUNT_TIME_BUDGET: Duration = Duration::from_secs(10);

#[derive(Clone, Debug)]
pub struct SkipNotice {
    /// Says how many rows of each table are skipped, and why.
    pub message: String,
    /// The commands that send the rows. They work once the skip is stored, whether or not the
    /// relay has run since.
    pub fix: String,
}

/// The skipped rows of one table.
pub struct SkippedRows<'a> {
    table: &'a Table,
    /// The SQL condition that selects the rows now.
    condition: String,
    selector: Selector,
}

/// How a later command finds the rows.
enum Selector {
    /// `recover` sends the whole table.
    All,
    /// `recover` sends the rows that are unmarked in this status column. The relay is not
    /// configured to mark rows, so the skipped rows will still be unmarked by then.
    Unmarked(StatusColumn),
    /// `recover` starts at the first skipped row, by the order column. The status column cannot
    /// identify the rows, because the relay will mark them.
    FromFirstSkippedRow,
    /// `recover` sends the rows committed after this snapshot.
    NotVisibleIn(PgSnapshot),
    /// `resend` sends the rows. In a table that is polled by its status column, skipping a row
    /// marks it, and `recover` reads only unmarked rows there.
    Resend,
}

#[derive(Default, Deserialize)]
struct SkipCount {
    /// `None` if the rows could not be counted.
    rows: Option<u64>,
    /// The rows' lowest value of the order column, or `None` unless every row has a value.
    first_order: Option<String>,
    /// The rows' earliest creation time, or `None` unless all have one.
    first_time: Option<String>,
}

impl SkipNotice {
    /// Counts the `skipped` rows and builds the notice, or returns `None` if there are none.
    /// `reason` is appended to the words "treated as already sent". This function tolerates a
    /// failed count. It must be called outside a transaction, which such a failure would abort.
    #[boxed]
    pub async fn count(
        session: &SqlSession,
        source: &PostgresConfig,
        catalog: &Catalog,
        skipped: &[SkippedRows<'_>],
        reason: &str,
    ) -> Option<Self> {
        let began = Instant::now();
        let mut counts = Vec::new();
        // Tables that need the same arguments share one `recover` command.
        let mut tables_by_arguments = BTreeMap::<_, Vec<_>>::new();
        let mut resend_start_times = Vec::new();
        for rows in skipped {
            let found = if began.elapsed() < COUNT_TIME_BUDGET {
                rows.measure(session).await
            } else {
                None
            };
            let found = found.unwrap_or_default();
            if found.rows == Some(0) {
                continue;
            }
            let count =
                found.rows.map_or("an unknown number of rows".to_owned(), |it| counted(it, "row"));
            counts.push(format!("{count} of {}", rows.table.name));
            match rows.recover_arguments(&found) {
                Some(arguments) => {
                    tables_by_arguments.entry(arguments).or_default().push(rows.table);
                }
                None => resend_start_times.push(found.first_time),
            }
        }

        let backfills = tables_by_arguments.into_iter().map(|(mut arguments, tables)| {
            // Without `--table`, the command applies to all tables.
            if tables.len() < catalog.tables.len() {
                for table in tables {
                    arguments.extend(["--table".to_owned(), table.name.to_string()]);
                }
            }
            RECOVER.with_args(arguments)
        });
        // One `resend` covers all tables, from the earliest time on. If any time is unknown, `min`
        // picks that `None`, and the command resends all rows.
        let resend = resend_start_times
            .into_iter()
            .min()
            .map(|since| resend_command(catalog, since.as_deref()));

        let shard = source.sharding.own_shard.label().map_or_default(|it| format!(" --shard {it}"));
        let commands: Vec<_> =
            backfills.chain(resend).map(|command| format!("`{command}{shard}`")).collect();
        (!counts.is_empty()).then(|| Self {
            message: format!("{}: treated as already sent{reason}", counts.join(", ")),
            fix: format!("to send them, followed by the later rows: {}", commands.join(", ")),
        })
    }

    /// Builds the notice for a relay that adopts a slot which another client has created. It counts
    /// all existing rows, because it is unknown which of them the slot still holds.
    #[boxed]
    pub async fn of_adopted_slot(
        session: &SqlSession,
        source: &PostgresConfig,
        catalog: &Catalog,
    ) -> Option<Self> {
        let every_row = "true";
        let rows: Vec<_> =
            catalog.tables.values().map(|it| SkippedRows::existing(it, every_row)).collect();
        let reason = " unless the slot still holds them, because the relay starts at an existing slot without `--existing send`";
        Self::count(session, source, catalog, &rows, reason).await
    }
}

impl fmt::Display for SkipNotice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.message, self.fix)
    }
}

impl<'a> SkippedRows<'a> {
    /// Selects the rows of a new table that meet the SQL `condition`, unless its status column says
    /// that they were sent.
    pub fn existing(table: &'a Table, condition: &str) -> Self {
        let status_column = StatusColumn::of(table).ok().flatten();
        let is_unmarked =
            status_column.as_ref().map_or("true".to_owned(), StatusColumn::is_unmarked_sql);
        let row_filter = table.filter.as_deref().unwrap_or("true");
        let relay_marks_rows = table.config.mark.is_some();
        let selector = match status_column {
            Some(_) if relay_marks_rows => Selector::FromFirstSkippedRow,
            Some(status_column) => Selector::Unmarked(status_column),
            None => Selector::All,
        };
        Self {
            table,
            condition: format!("({condition}) AND {is_unmarked} AND ({row_filter})"),
            selector,
        }
    }

    /// Declares that the table is polled by its status column, so that the notice suggests `resend`
    /// instead of `recover`.
    #[must_use]
    pub fn polled_by_status_column(self) -> Self {
        Self { selector: Selector::Resend, ..self }
    }

    /// Selects the rows that remain to be sent in the state `before`, but are processed in the
    /// state `after`.
    pub fn between(table: &'a Table, before: &State, after: &State) -> Self {
        // With an empty snapshot, no row is processed yet.
        let selector = match before.progress(table.oid).snapshot {
            _ if before.polled_status_column(table).is_some() => Selector::Resend,
            snapshot if snapshot.is_empty() => Selector::All,
            snapshot => Selector::NotVisibleIn(snapshot),
        };
        let condition = format!("{} AND {}", before.pending_sql(table), after.processed_sql(table));
        Self { table, condition, selector }
    }

    /// Counts the rows and finds the first. Returns `None` if the query fails, as after a timeout
    /// or without the privilege.
    async fn measure(&self, session: &SqlSession) -> Option<SkipCount> {
        let Self { table, condition, .. } = self;
        // The minimum is usable only if no value is NULL, because a lower bound would exclude that
        // row.
        let minimum_sql = |column: Option<String>| {
            column.map_or("NULL".to_owned(), |column| {
                format!("CASE count({column}) WHEN count(*) THEN min({column}) END")
            })
        };
        let sql = format!(
            "SELECT count(*) AS rows, ({})::text AS first_order, ({})::text AS first_time FROM {} WHERE {condition}",
            minimum_sql(table.order_sql()),
            minimum_sql(table.created_at_sql()),
            table.name.sql()
        );
        session.fetch_one("counting skipped rows", Limits::COUNT, &sql).await.ok()
    }

    /// Returns the arguments with which `recover` sends the rows, or `None` if it cannot.
    fn recover_arguments(&self, found: &SkipCount) -> Option<Vec<String>> {
        let condition = match &self.selector {
            Selector::Resend => return None,
            Selector::NotVisibleIn(snapshot) => {
                return Some(vec!["--from".to_owned(), snapshot.to_string()]);
            }
            Selector::All => None,
            Selector::Unmarked(status_column) => Some(status_column.is_unmarked_sql()),
            Selector::FromFirstSkippedRow => {
                let bound = self.table.order_sql().zip(found.first_order.as_ref());
                bound.map(|(order, first)| format!("{order} >= {first}"))
            }
        };
        let mut arguments = vec!["--all".to_owned()];
        if let Some(condition) = condition {
            arguments.extend(["--where".to_owned(), condition]);
        }
        Some(arguments)
    }
}

/// Returns the `resend` command for the rows created from `since` on, or for all rows.
fn resend_command(catalog: &Catalog, since: Option<&str>) -> String {
    let mut arguments = since.map_or(vec!["--all"], |time| vec!["--since", time]);
    let is_unordered = catalog.tables.values().any(|table| !table.has_sort_column());
    // `resend` normally adds the later events of each key, which requires an order. `--only` leaves
    // those events out.
    if is_unordered && since.is_none() {
        arguments.push("--only");
    }
    arguments.push("--no-wait");
    RESEND.with_args(arguments)
}
