//! Lets the server plan a frequent statement once instead of every time, which saves most of what a
//! small statement costs.
//!
//! Only a [dedicated](SqlSession::is_dedicated) session prepares statements. Any other gets the
//! same statement with its arguments written in, so a caller builds its SQL in only one way.
//!
//! After DDL on a table, the server resolves a prepared statement's names and plans it again, or
//! fails with [`RESULT_TYPE_CHANGED`].
//!
//! Unlike an ordinary query, `EXECUTE` takes its snapshot *before* it waits for its tables' locks.
//! If a migration rewrites a table and commits during that wait, the table is empty in that
//! snapshot. [`Recurring::into_sql`] and [`Recurring::query_one`] therefore take the locks first.

use std::collections::HashMap;
use std::time::Duration;

use pgoutbox_primitives::failure::Failure;
use serde::de::DeserializeOwned;
use tokio::time::Instant;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Error, Row};

use super::limits::Limits;
use super::session::{SqlSession, as_json_rows};

/// The code of the transient failure when DDL has changed the type of a column that a prepared
/// statement returns. The next attempt prepares the statement again.
pub const RESULT_TYPE_CHANGED: &str = "result type changed";

/// The age at which a statement is prepared again. The server keeps a plan until the table is
/// analyzed, even if it was made for an empty table that has grown since.
const MAX_AGE: Duration = Duration::from_secs(60);

/// One execution of a frequent statement. The default value is never prepared.
#[derive(Debug, Default)]
pub struct Recurring {
    /// Identifies the statement in its session. It is `None` if the statement is not prepared.
    label: Option<String>,
    /// The SQL literals for the parameters `$1`, `$2` and so on.
    arguments: Vec<String>,
}

impl Recurring {
    /// A session keeps one statement for each `label`, which must be valid in an unquoted SQL name.
    /// Callers must limit the number of labels, because each takes memory on the server.
    pub fn new(session: &SqlSession, label: impl Into<String>) -> Self {
        Self { label: session.is_dedicated().then(|| label.into()), arguments: Vec::new() }
    }

    /// Starts another statement, which is prepared if this one is.
    pub fn companion(&self, suffix: &str) -> Self {
        let label = self.label.as_ref().map(|label| format!("{label}_{suffix}"));
        Self { label, arguments: Vec::new() }
    }

    /// Returns the SQL expression for a value that differs between executions. `literal` is a
    /// quoted string or `NULL`. The statement must use the expression, and should run with
    /// [`GenericPlan`](super::QuerySetting::GenericPlan), or the server may plan it for each value.
    pub fn argument(&mut self, literal: String, sql_type: &str) -> String {
        if self.label.is_none() {
            return format!("{literal}::{sql_type}");
        }
        self.arguments.push(literal);
        format!("${}::{sql_type}", self.arguments.len())
    }

    /// Returns the statements that run `query` in `session`, which must be sent as one message.
    /// Only the last of them returns rows. If necessary, this first prepares them under `limits`.
    ///
    /// `tables` must have the SQL name of every table that `query` reads, except system catalogs,
    /// which no migration rewrites.
    pub async fn into_sql(
        self,
        session: &SqlSession,
        doing: &str,
        limits: Limits,
        tables: &[String],
        query: String,
    ) -> Result<String, Failure> {
        if self.label.is_none() || tables.is_empty() {
            return self.into_statement(session, doing, limits, query).await;
        }
        let lock = self.companion("lock");
        let lock = lock.into_statement(session, doing, limits, lock_sql(tables)).await?;
        let execute = self.into_statement(session, doing, limits, query).await?;
        Ok(format!("{lock}; {execute}"))
    }

    /// Runs `query`, which returns one row and must read no table that has partitions or children.
    ///
    /// This needs no statement for the locks. In the extended protocol, the server describes the
    /// result before it runs `EXECUTE`, and for that it locks the tables that `query` names.
    pub async fn query_one(
        self,
        session: &SqlSession,
        doing: &str,
        query: String,
    ) -> Result<Row, Failure> {
        let sql = self.into_statement(session, doing, Limits::INHERITED, query).await?;
        session.query_one(doing, &sql, &[]).await
    }

    /// Runs `query` like [`SqlSession::fetch`], without taking its locks first. A table that is
    /// being rewritten can appear empty, so the caller must conclude nothing from an empty result.
    pub async fn fetch_inconclusive<T: DeserializeOwned>(
        self,
        session: &SqlSession,
        doing: &str,
        limits: Limits,
        query: &str,
    ) -> Result<Vec<T>, Failure> {
        let sql = self.into_statement(session, doing, limits, as_json_rows(query)).await?;
        session.fetch_json(doing, limits, &sql).await
    }

    /// Returns the `EXECUTE` statement for `query`, or `query` itself if it is not to be prepared.
    async fn into_statement(
        self,
        session: &SqlSession,
        doing: &str,
        limits: Limits,
        query: String,
    ) -> Result<String, Failure> {
        let Some(label) = self.label else { return Ok(query) };
        let reusable = session.prepared.lock().reusable_name(&label, &query);
        let name = match reusable {
            Some(name) => name,
            // The future is boxed, because it is rarely needed and would enlarge every caller's.
            None => Box::pin(prepare(session, doing, limits, label, query)).await?,
        };
        if self.arguments.is_empty() {
            return Ok(format!("EXECUTE {name}"));
        }
        Ok(format!("EXECUTE {name} ({})", self.arguments.join(", ")))
    }
}

/// Returns a query that locks `tables` and their partitions, and reads nothing. `LOCK TABLE` would
/// fail for a role whose `SELECT` privilege is on columns.
fn lock_sql(tables: &[String]) -> String {
    let selects = Vec::from_iter(tables.iter().map(|table| format!("SELECT FROM {table}")));
    format!("{} LIMIT 0", selects.join(" UNION ALL "))
}

/// Replaces the session's statement for `label`, and returns the name of the new one.
async fn prepare(
    session: &SqlSession,
    doing: &str,
    limits: Limits,
    label: String,
    query: String,
) -> Result<String, Failure> {
    // No name is used twice, so a failed or canceled attempt cannot obstruct the next one.
    let (replaced, name) = {
        let mut prepared = session.prepared.lock();
        prepared.attempts += 1;
        (prepared.by_label.remove(&label), format!("pgoutbox_{label}_{}", prepared.attempts))
    };
    let deallocate = replaced.map_or_default(|old| format!("DEALLOCATE {}; ", old.name));
    session.execute(doing, limits, &format!("{deallocate}PREPARE {name} AS {query}")).await?;

    let expires_at = Instant::now() + MAX_AGE;
    let statement = PreparedStatement { name: name.clone(), query, expires_at };
    session.prepared.lock().by_label.insert(label, statement);
    Ok(name)
}

/// The statements that one session has prepared. They end with its connection.
#[derive(Debug, Default)]
pub(super) struct PreparedStatements {
    by_label: HashMap<String, PreparedStatement>,
    attempts: u64,
}

#[derive(Debug)]
struct PreparedStatement {
    name: String,
    query: String,
    expires_at: Instant,
}

impl PreparedStatements {
    fn reusable_name(&self, label: &str, query: &str) -> Option<String> {
        let statement = self.by_label.get(label)?;
        let is_reusable = statement.query == query && Instant::now() < statement.expires_at;
        is_reusable.then(|| statement.name.clone())
    }

    /// Returns `sql`, followed by the queries of the prepared statements that it names.
    pub(super) fn with_queries(&self, sql: &str) -> String {
        let named = self.by_label.values().filter(|statement| sql.contains(&statement.name));
        let queries = named.map(|statement| statement.query.as_str());
        Vec::from_iter([sql].into_iter().chain(queries)).join("; ")
    }

    /// If `error` says that the result type of a statement has changed, this lets all statements
    /// expire, and returns the failure to report.
    pub(super) fn expire_after(&mut self, doing: &str, error: &Error) -> Option<Failure> {
        // The SQLSTATE has other causes too, and the message depends on the server's language.
        let error = error.as_db_error()?;
        let has_changed = *error.code() == SqlState::FEATURE_NOT_SUPPORTED
            && error.routine() == Some("RevalidateCachedQuery");
        if !has_changed {
            return None;
        }
        for statement in self.by_label.values_mut() {
            statement.expires_at = Instant::now();
        }
        let message = format!("{doing}: the type of a column has changed");
        Some(Failure::transient(message).code(RESULT_TYPE_CHANGED))
    }
}
