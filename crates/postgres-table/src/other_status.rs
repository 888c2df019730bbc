//! Finds the rows with an *other status*: a value in the status column that is neither the
//! configured `unsent` nor the `sent` value, such as `RETRY` from an application's earlier poller.
//!
//! Nothing shows whether they were delivered, so retention keeps them until an operator decides.

use std::time::Duration;

use pgoutbox_config::SourceMode;
use pgoutbox_postgres_client::{CANCELED, LOCK_NOT_AVAILABLE, Limits, SqlSession};
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_postgres_replication::rows::RESTORE_SEARCH_PATH_SQL;
use pgoutbox_primitives::advice::RESEND;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::unit::counted;
use postgres_protocol::escape::escape_identifier;
use serde::Deserialize;

use super::{StatusColumn, Table};

/// One of the most frequent other statuses, with totals over all of them.
#[derive(Deserialize)]
struct StatusValue {
    /// The value as a shortened SQL literal.
    quoted: String,
    /// The number of selected rows, whatever their value.
    total_rows: u64,
    /// Whether there are more than [`MAX_LISTED_VALUES`] distinct values.
    has_more_values: bool,
}

/// How many distinct status values a message lists.
const MAX_LISTED_VALUES: usize = 5;

/// Selects one table's rows with an other status. All names and values are already quoted for SQL.
#[derive(Clone, Debug)]
pub struct OtherStatus {
    table: String,
    column: String,
    unsent: String,
    sent: String,
    /// SQL conditions for the rows that had an other status, and were then *reset* to `unsent`.
    /// They may still be undelivered, because a relay notices that update only if it polls by the
    /// status column.
    reset_conditions: Vec<String>,
}

impl OtherStatus {
    /// Returns `None` unless the table has a status column with configured values.
    pub fn of(table: &Table) -> Option<Self> {
        let Ok(Some(StatusColumn { column, values })) = StatusColumn::of(table) else {
            return None;
        };
        let [unsent, sent] = values?.map(|value| literal(&value));
        let table = table.name.sql();
        let column = escape_identifier(&column);
        Some(Self { table, column, unsent, sent, reset_conditions: Vec::new() })
    }

    /// Also selects the reset rows that meet one of these conditions, which come from
    /// [`super::Leftovers::reset_rows`].
    pub fn with_reset_rows(self, reset: impl IntoIterator<Item = String>) -> Self {
        Self { reset_conditions: reset.into_iter().collect(), ..self }
    }

    /// Returns an SQL condition for the selected rows. It is never NULL.
    pub fn condition(&self) -> String {
        let Self { column, unsent, sent, reset_conditions: reset, .. } = self;
        let mut condition = format!("({column} IN ({unsent}, {sent})) IS NOT TRUE");
        for is_reset in reset {
            condition = format!("({condition} OR {is_reset})");
        }
        condition
    }

    /// Describes the rows for a message, such as `20 rows whose status is 'RETRY' or NULL`. Returns
    /// `None` if there are none, or if the scan times out.
    #[boxed]
    pub async fn describe(&self, session: &SqlSession) -> Result<Option<String>, Failure> {
        let Self { table, column, .. } = self;
        // The query returns the most frequent values. Its window functions also count those beyond
        // the `LIMIT`.
        let sql = format!(
            "SELECT quote_nullable(left({column}::text, 40)) AS quoted, (sum(count(*)) OVER ())::bigint AS total_rows,
                    count(*) OVER () > {MAX_LISTED_VALUES} AS has_more_values
             FROM {table} WHERE {} GROUP BY 1 ORDER BY count(*) DESC, 1 LIMIT {MAX_LISTED_VALUES}",
            self.condition()
        );
        let limits = Limits::SCAN.with_statement(Duration::from_secs(3));
        let rows: Vec<StatusValue> = match session
            .fetch("reading status values", limits, &sql)
            .await
        {
            Err(failure) if matches!(failure.error_code(), Some(CANCELED | LOCK_NOT_AVAILABLE)) => {
                return Ok(None);
            }
            rows => rows?,
        };

        let Some(first) = rows.first() else { return Ok(None) };
        let mut values: Vec<_> = rows.iter().map(|row| row.quoted.as_str()).collect();
        if first.has_more_values {
            values.push("another value");
        }
        Ok(Some(format!(
            "{} whose status is {}",
            counted(first.total_rows, "row"),
            values.join(" or ")
        )))
    }

    /// Sets the status of the rows to `unsent`.
    pub async fn reset(&self, session: &SqlSession) -> Result<(), Failure> {
        // The prefix restores the role's own `search_path`, on which the application's triggers may
        // rely.
        let sql = format!("{RESTORE_SEARCH_PATH_SQL}{}", self.set_status_sql(&self.unsent));
        session.execute("resetting status values", Limits::SCAN, &sql).await
    }

    /// Returns the fix that tells an operator how to send the rows, or to accept them as sent.
    pub fn fix(&self, mode: SourceMode) -> String {
        let accept = self.set_status_sql(&self.sent);
        match mode {
            SourceMode::Table => {
                format!(
                    "to send them: `{}`; to treat them as sent: `{accept}`",
                    self.set_status_sql(&self.unsent)
                )
            }
            // The WAL source sends only inserts, so the rows need a resend instead of an update.
            SourceMode::Wal => format!(
                "send those that are undelivered with `{RESEND} --id ID`, with --only if the table has no order (setting them to {} does not send them); then treat all as sent: `{accept}`",
                self.unsent
            ),
        }
    }

    fn set_status_sql(&self, value: &str) -> String {
        format!("UPDATE {} SET {} = {value} WHERE {}", self.table, self.column, self.condition())
    }
}
