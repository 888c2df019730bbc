//! Rows whose status is neither `unsent` nor `sent`, such as those that an earlier poller left in `RETRY`. Nothing shows
//! whether they were delivered, so retention keeps them until an operator decides.

use std::time::Duration;

use postgres_protocol::escape::escape_identifier;
use serde::Deserialize;

use super::{Mark, Table};
use crate::config::SourceMode;
use crate::postgres::client::{CANCELED, LOCKED, Limits, SqlSession};
use crate::postgres::replication::quote::literal;
use crate::postgres::replication::rows::TRIGGER_PATH;
use crate::primitives::advice::RESEND;
use crate::primitives::failure::Failure;
use crate::primitives::unit::counted;

/// One of the most frequent other statuses, with totals over all of them.
#[derive(Deserialize)]
struct StatusValue {
    quoted: String,
    total_rows: u64,
    has_more_values: bool,
}

/// Further values are not listed.
const LISTED: usize = 5;

/// All texts are SQL.
#[derive(Clone, Debug)]
pub struct OtherStatus {
    table: String,
    column: String,
    unsent: String,
    sent: String,
    /// Conditions for rows that had such a status, and were set to `unsent` when that no longer sent them.
    reset: Vec<String>,
}

impl OtherStatus {
    /// `None` unless the table has a status column with explicit values.
    pub fn of(table: &Table) -> Option<Self> {
        let Mark { column, values } = Mark::of(table).ok()??;
        let [unsent, sent] = values?.map(|value| literal(&value));
        let table = table.name.sql();
        let column = escape_identifier(&column);
        Some(Self { table, column, unsent, sent, reset: Vec::new() })
    }

    /// Includes the rows that meet one of these conditions, which come from [`super::Leftovers::reset_rows`].
    pub fn with_reset(self, reset: impl IntoIterator<Item = String>) -> Self {
        Self { reset: reset.into_iter().collect(), ..self }
    }

    /// An SQL condition for the rows. Never NULL.
    pub fn condition(&self) -> String {
        let Self { column, unsent, sent, reset, .. } = self;
        let other = format!("({column} IN ({unsent}, {sent})) IS NOT TRUE");
        reset.iter().fold(other, |all, reset| format!("({all} OR {reset})"))
    }

    /// `20 rows whose status is 'RETRY' or NULL`. `None` if there are none, or if the table cannot be scanned within 3 s.
    pub async fn describe(&self, session: &SqlSession) -> Result<Option<String>, Failure> {
        let Self { table, column, .. } = self;
        let sql = format!(
            "SELECT quote_nullable(left({column}::text, 40)) AS quoted, (sum(count(*)) OVER ())::bigint AS total_rows,
                    count(*) OVER () > {LISTED} AS has_more_values
             FROM {table} WHERE {} GROUP BY 1 ORDER BY count(*) DESC, 1 LIMIT {LISTED}",
            self.condition()
        );
        let limits = Limits::SCAN.with_statement(Duration::from_secs(3));
        let rows: Vec<StatusValue> =
            match session.fetch("reading status values", limits, &sql).await {
                Err(failure) if matches!(failure.peer_code(), Some(CANCELED | LOCKED)) => {
                    return Ok(None);
                }
                rows => rows?,
            };
        let Some(first) = rows.first() else { return Ok(None) };
        let values = rows.iter().map(|row| row.quoted.as_str());
        let values: Vec<_> =
            values.chain(first.has_more_values.then_some("another value")).collect();
        Ok(Some(format!(
            "{} whose status is {}",
            counted(first.total_rows, "row"),
            values.join(" or ")
        )))
    }

    /// Makes the rows unsent.
    pub async fn reset(&self, session: &SqlSession) -> Result<(), Failure> {
        let sql = format!("{TRIGGER_PATH}{}", self.update(&self.unsent));
        session.execute("resetting status values", Limits::SCAN, &sql).await
    }

    pub fn fix(&self, mode: SourceMode) -> String {
        let accept = self.update(&self.sent);
        match mode {
            SourceMode::Table => {
                format!(
                    "to send them: `{}`; to treat them as sent: `{accept}`",
                    self.update(&self.unsent)
                )
            }
            // An update is not an event.
            SourceMode::Wal => format!(
                "send those that are undelivered with `{RESEND} --id ID`, with --only if the table has no order (setting them to {} does not send them); then treat all as sent: `{accept}`",
                self.unsent
            ),
        }
    }

    fn update(&self, value: &str) -> String {
        format!("UPDATE {} SET {} = {value} WHERE {}", self.table, self.column, self.condition())
    }
}
