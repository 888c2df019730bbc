//! Rows whose status is neither `unsent` nor `sent`, such as those that an earlier poller left in `RETRY`. Nothing shows
//! whether they were delivered, so retention keeps them until an operator decides.

use postgres_protocol::escape::escape_identifier;

use super::page::LONG_READ;
use super::{Mark, Table};
use crate::config::SourceMode;
use crate::postgres::client::{CANCELED, LOCKED, SqlSession};
use crate::postgres::replication::quote::literal;
use crate::postgres::replication::rows::TRIGGER_PATH;
use crate::primitives::advice::RESEND;
use crate::primitives::failure::Failure;
use crate::primitives::unit::counted;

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
        let (table, column) = (table.name.sql(), escape_identifier(&column));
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
            "{LONG_READ}SET LOCAL statement_timeout = '3s';
             SELECT quote_nullable(left({column}::text, 40)), sum(count(*)) OVER (), count(*) OVER () > {LISTED}
             FROM {table} WHERE {} GROUP BY 1 ORDER BY count(*) DESC, 1 LIMIT {LISTED}",
            self.condition()
        );
        let rows = match session.texts("reading status values", &sql).await {
            Err(failure) if matches!(failure.peer_code(), Some(CANCELED | LOCKED)) => {
                return Ok(None);
            }
            rows => rows?,
        };
        let Some(first) = rows.first() else { return Ok(None) };
        let total = first.get(1).and_then(|it| it.parse().ok()).unwrap_or_default();
        let values = rows.iter().filter_map(|row| row.get(0));
        let values: Vec<_> =
            values.chain((first.get(2) == Some("t")).then_some("another value")).collect();
        Ok(Some(format!("{} whose status is {}", counted(total, "row"), values.join(" or "))))
    }

    /// Makes the rows unsent.
    pub async fn reset(&self, session: &SqlSession) -> Result<(), Failure> {
        let sql = format!("{LONG_READ}{TRIGGER_PATH}{}", self.update(&self.unsent));
        session.batch("resetting status values", &sql).await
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
