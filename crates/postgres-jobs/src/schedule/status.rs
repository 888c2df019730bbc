//! Reads the state of a schedule table, and looks up its rows.
//!
//! A row with an `error` is either deferred or *failed*. The mover retries a deferred row, whereas
//! a failed one needs an operator. Errors are redacted, because they can quote a payload.

use pgoutbox_config::PostgresConfig;
use pgoutbox_outbox::Role;
use pgoutbox_postgres_client::{HasSqlState as _, Limits, QuerySetting, SqlSession, SqlState};
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::timestamp::Timestamp;
use pgoutbox_primitives::unit::{counted, show_seconds};
use postgres_protocol::escape::escape_identifier;
use serde::{Deserialize, Serialize};

use super::table::{INDEX_SCAN_LIMITS, ScheduleTable};

/// A scheduled event whose error may still quote the application's data.
#[derive(Deserialize)]
struct UnredactedRow {
    id: String,
    due_at: String,
    error: Option<String>,
    is_retried: bool,
}

/// The SQL for the event ID of a row whose table has the alias `found`. `$ids$` has the possible
/// names of the event ID's column. A serial event ID is assigned only when the row is moved to the
/// outbox, so the expression falls back to the row's `schedule_id`.
const EVENT_ID: &str = "coalesce((SELECT min(to_jsonb(found.*) ->> id.name) FROM unnest($ids$) AS id (name)), 'schedule_id ' || schedule_id)";

/// Counts the overdue and the failed rows, and picks an example of each kind of error. Each scan
/// stops at a row limit.
///
/// [`ScheduleTable::sql`] fills in the placeholders. `$due_since$` is a row's due time, or the time
/// of its insert if that is later.
const STATUS: &str = "
WITH due AS (
    (SELECT $due_since$ AS since FROM $schedule$ WHERE error IS NULL AND deliver_at <= now() ORDER BY deliver_at, schedule_id LIMIT 10000)
    UNION ALL
    (SELECT $due_since$ FROM $schedule$ WHERE error IS NOT NULL AND schedule_retry_at IS NOT NULL AND deliver_at <= now() LIMIT 10000))
SELECT json_build_object(
    'overdue_rows', count(*), 'overdue_seconds', coalesce(extract(epoch FROM now() - min(since)), 0),
    'failed_rows', (SELECT count(*) FROM (SELECT FROM $schedule$ WHERE error IS NOT NULL AND schedule_retry_at IS NULL LIMIT 10000) AS failed),
    'failed_row', (SELECT ARRAY[$event_id$, error] FROM $schedule$ AS found WHERE error IS NOT NULL AND schedule_retry_at IS NULL LIMIT 1),
    'retry_error', (SELECT error FROM $schedule$ WHERE error IS NOT NULL AND schedule_retry_at IS NOT NULL LIMIT 1),
    'subscription', $subscription$)
FROM due WHERE since < now() - interval '10 s'";

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct ScheduleStatus {
    pub table: String,
    /// How many rows have been due for more than 10 s, not counting failed ones.
    pub overdue_rows: u64,
    /// How long the oldest of those rows has been due.
    pub overdue_seconds: f64,
    pub failed_rows: u64,
    /// The ID and error of one failed row.
    pub failure: Option<String>,
    /// The error of one row that is retried.
    pub retry_error: Option<String>,
    /// A problem that keeps all rows from being moved, such as a missing privilege.
    pub obstacle: Option<String>,
    /// The logical replication subscription that writes the table, if any. The publisher's relay
    /// then moves the rows.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subscription: Option<String>,
    /// The fix for the obstacle, or else for the failed rows.
    pub fix: Option<String>,
    /// The [held column](Failure::with_held_column), if a column hold is the obstacle.
    #[serde(skip)]
    pub held_column: Option<String>,
}

/// The result of [`STATUS`], whose errors can quote a payload.
#[derive(Default, Deserialize)]
struct UnredactedStatus {
    #[serde(flatten)]
    counts: ScheduleStatus,
    /// The ID and error of one failed row.
    failed_row: Option<(String, String)>,
}

/// The values of the metrics, across all schedule tables.
pub struct ScheduleTotals {
    pub overdue_rows: f64,
    pub overdue_seconds: f64,
    pub failed_rows: f64,
    /// How many tables have an obstacle or failed rows.
    pub errors: f64,
}

/// A scheduled event, as `trace` shows it.
#[derive(Debug)]
pub struct ScheduledRow {
    pub id: String,
    /// The due time. It is text, because it may be `infinity`.
    pub deliver_at: String,
    pub error: Option<String>,
    pub has_failed: bool,
}

impl ScheduleStatus {
    /// Reads the status of every schedule table. A table that cannot be read keeps its `previous`
    /// counts.
    #[boxed]
    pub async fn read_all(
        session: &SqlSession,
        source: &PostgresConfig,
        previous: &[Self],
    ) -> Vec<Self> {
        let mut all = Vec::new();
        for mut schedule in ScheduleTable::all(source) {
            let status = schedule.status(session, source).await;
            all.push(status.unwrap_or_else(|failure| {
                let table = schedule.name.to_string();
                let known =
                    previous.iter().find(|it| it.table == table).cloned().unwrap_or_default();
                let obstacle = Some(failure.to_string());
                Self { table, obstacle, fix: None, held_column: None, ..known }
            }));
        }
        all
    }

    /// Returns the cause and the fix of a problem that needs an operator: the obstacle, or else the
    /// failed rows.
    pub fn error(&self) -> Option<(String, Option<String>)> {
        let describe_failed_rows = || {
            Some(format!(
                "the outbox rejected {} in `{}`, such as {}",
                counted(self.failed_rows, "scheduled event"),
                self.table,
                self.failure.as_ref()?
            ))
        };
        let cause = self.obstacle.clone().or_else(describe_failed_rows)?;
        Some((cause, self.fix.clone()))
    }

    /// The SQLSTATE of `retry_error`. The schedule table stores an error as `SQLSTATE: message`,
    /// and redaction keeps that form.
    pub fn retry_sqlstate(&self) -> Option<&str> {
        let (sqlstate, _) = self.retry_error.as_ref()?.split_once(": ")?;
        Some(sqlstate)
    }

    /// Returns a notice if this relay moves no rows because a subscription writes the table.
    pub fn subscription_notice(&self) -> Option<String> {
        Some(subscription_message(&self.table, self.subscription.as_ref()?))
    }

    /// Describes the overdue rows, if there are any, with the cause if it is known.
    pub fn overdue_message(&self) -> Option<String> {
        let retried = self.retry_error.as_ref().map(|it| format!("retrying after {it}"));
        let why = self.subscription_notice().or(retried).map_or_default(|it| format!("; {it}"));
        (self.overdue_rows > 0).then(|| {
            format!(
                "`{}` has {}, the oldest by {}{why}",
                self.table,
                counted(self.overdue_rows, "overdue event"),
                show_seconds(self.overdue_seconds)
            )
        })
    }

    pub fn totals(all: &[Self]) -> ScheduleTotals {
        ScheduleTotals {
            overdue_rows: all.iter().map(|it| it.overdue_rows).sum::<u64>() as f64,
            overdue_seconds: all.iter().map(|it| it.overdue_seconds).fold(0.0, f64::max),
            failed_rows: all.iter().map(|it| it.failed_rows).sum::<u64>() as f64,
            errors: all.iter().filter_map(Self::error).count() as f64,
        }
    }
}

pub(super) fn subscription_message(table: &str, subscription: &str) -> String {
    format!(
        "subscription `{subscription}` writes `{table}`, so only the publisher's relay moves its rows; \
         this relay takes over once the subscription is dropped"
    )
}

impl ScheduleTable {
    /// Reads the table's status. This also updates the description of its outbox and, if the table
    /// has no obstacle, its column history in memory.
    #[boxed]
    pub async fn status(
        &mut self,
        session: &SqlSession,
        source: &PostgresConfig,
    ) -> Result<ScheduleStatus, Failure> {
        self.describe_outbox(session, source).await?;
        let mut obstacle = self.obstacle(session).await?;
        if obstacle.is_none() {
            Box::pin(self.observe_columns(session, source)).await?;
            obstacle = Box::pin(self.lost_values(session)).await?;
        }
        let sql = self.sql(&STATUS.replace("$event_id$", EVENT_ID));
        let UnredactedStatus { mut counts, failed_row } =
            match session.query_text_rows(&self.error_context(), INDEX_SCAN_LIMITS, &sql).await {
                Ok(rows) => serde_json::from_str(
                    rows.first().and_then(|row| row.get(0)).unwrap_or_default(),
                )
                .map_err(|error| Failure::definite(self.error_context()).cause(error))?,
                // The obstacle, such as a missing table, already explains the failure.
                Err(_) if obstacle.is_some() => UnredactedStatus::default(),
                Err(failure) => return Err(failure),
            };

        let (id, error) = failed_row.unzip();
        let error = self.redact_error(session, error).await?;
        counts.failure = id.zip(error).map(|(id, error)| format!("`{id}`: {error}"));
        counts.retry_error = self.redact_error(session, counts.retry_error).await?;

        let fix = obstacle.as_ref().and_then(Failure::known_fix).map(str::to_owned);
        Ok(ScheduleStatus {
            table: self.name.to_string(),
            fix: fix.or_else(|| counts.failure.as_ref().map(|_| self.retry_fix())),
            held_column: obstacle.as_ref().and_then(Failure::held_column).map(str::to_owned),
            obstacle: obstacle.map(|it| it.to_string()),
            ..counts
        })
    }

    /// Returns the fix that makes the relay try the failed rows again.
    pub fn retry_fix(&self) -> String {
        format!(
            "correct or delete the rows, then `UPDATE {} SET error = NULL WHERE error IS NOT NULL`",
            self.name.sql()
        )
    }

    /// Whether a row that existed and was due at `time` is still in the table, with or without an
    /// error.
    pub async fn has_due(&self, session: &SqlSession, time: Timestamp) -> Result<bool, Failure> {
        // The rows with and without an error are in different partial indexes, so each kind gets
        // its own subquery.
        let subqueries = ["error IS NULL", "error IS NOT NULL"].map(|index_predicate| {
            format!("EXISTS (SELECT FROM $schedule$ WHERE {index_predicate} AND deliver_at <= '{time}' AND schedule_created_at <= '{time}')")
        });
        let sql = self.sql(&format!("SELECT WHERE {}", subqueries.join(" OR ")));
        session.has_rows(&self.error_context(), INDEX_SCAN_LIMITS, &sql).await
    }

    /// Returns the first `max_rows` rows that have `value` in the column for `role`, which is the
    /// event ID or the aggregate ID.
    #[boxed]
    pub async fn find(
        &self,
        session: &SqlSession,
        role: Role,
        value: &str,
        max_rows: usize,
    ) -> Result<Vec<ScheduledRow>, Failure> {
        // Converting the time to JSON and back to text (`#>> '{}'`) formats it as ISO 8601.
        // `concat` turns a NULL into an empty string.
        let select = self.sql(&format!("SELECT concat({EVENT_ID}) AS id, concat(to_json(deliver_at) #>> '{{}}') AS due_at, error, schedule_retry_at IS NOT NULL AS is_retried FROM $schedule$ AS found"));
        let limits = Limits::INHERITED.with(QuerySetting::NoRowSecurity);
        // The column can have one of several names, which are tried in turn.
        for column in self.candidate_columns(role) {
            let sql = format!(
                "{select} WHERE {} = {} ORDER BY deliver_at, schedule_id LIMIT {max_rows}",
                escape_identifier(column),
                literal(value)
            );
            let rows: Vec<UnredactedRow> = match session
                .fetch(&self.error_context(), limits, &sql)
                .await
            {
                // The value is not of the column's type (SQLSTATE class 22), or there is no such
                // column or table.
                Err(failure)
                    if failure.error_code().is_some_and(|it| it.starts_with("22"))
                        || failure
                            .is_any(&[SqlState::UNDEFINED_COLUMN, SqlState::UNDEFINED_TABLE]) =>
                {
                    continue;
                }
                rows => rows?,
            };

            let mut found = Vec::new();
            for row in rows {
                let has_failed = row.error.is_some() && !row.is_retried;
                let error = self.redact_error(session, row.error).await?;
                found.push(ScheduledRow { id: row.id, deliver_at: row.due_at, error, has_failed });
            }
            return Ok(found);
        }
        Ok(Vec::new())
    }
}
