//! Builds the statements with which each SQL session overrides the server parameters that the
//! relay's SQL depends on. A role, a database or a pooler's other clients may have changed any of
//! them.

use pgoutbox_primitives::failure::Failure;

use super::limits::Limits;
use super::session::SqlSession;

/// The name and SQL value of each parameter. `search_path` is empty because every name in the
/// relay's SQL is qualified. JIT is off because compiling would take longer than the queries.
const PARAMETERS: [(&str, &str); 14] = [
    ("statement_timeout", "'30s'"),
    ("lock_timeout", "'10s'"),
    ("idle_in_transaction_session_timeout", "'60s'"),
    ("search_path", "''"),
    ("quote_all_identifiers", "off"),
    ("array_nulls", "on"),
    ("datestyle", "'ISO, MDY'"),
    ("intervalstyle", "'postgres'"),
    ("bytea_output", "'hex'"),
    ("timezone", "'UTC'"),
    ("extra_float_digits", "1"),
    ("client_min_messages", "'notice'"),
    ("synchronous_commit", "on"),
    ("jit", "off"),
];

/// Returns whether the server is a standby, whether it has the setting `transaction_timeout`, and
/// the ID of the server process.
const SERVER_PROPERTIES_SQL: &str = "\
SELECT pg_catalog.pg_is_in_recovery(), pg_catalog.current_setting('transaction_timeout', true) IS NOT NULL,
       pg_catalog.pg_backend_pid()";

/// Builds the statements that set the parameters on one server. Its fields are the server's
/// properties that determine what can be set.
#[derive(Clone, Copy, Debug)]
pub(super) struct Parameters {
    is_standby: bool,
    /// Whether the setting `transaction_timeout` exists, as it does from PostgreSQL 17 on.
    has_transaction_timeout: bool,
    /// The ID of the server process that has answered.
    process_id: Option<i32>,
}

impl Parameters {
    pub(super) async fn detect(session: &SqlSession, doing: &str) -> Result<Self, Failure> {
        let rows = session.query_text_rows(doing, Limits::INHERITED, SERVER_PROPERTIES_SQL).await?;
        let field = |column: usize| rows.first().and_then(|row| row.get(column));
        Ok(Self {
            is_standby: field(0) == Some("t"),
            has_transaction_timeout: field(1) == Some("t"),
            process_id: field(2).and_then(|id| id.parse().ok()),
        })
    }

    /// Whether the process that has answered is the one that the login has announced. See
    /// [`pooler`](super::pooler) for why this proves that the session is dedicated.
    pub(super) fn is_from_process(self, announced_id: Option<i32>) -> bool {
        announced_id.is_some() && announced_id == self.process_id
    }

    /// Returns the statements that set the parameters once, for a dedicated session.
    pub(super) fn session_sql(self) -> String {
        format!(
            "SET default_transaction_isolation = 'read committed'; SET default_transaction_read_only = off; \
             SET idle_session_timeout = 0; {}",
            self.assignments("SET")
        )
    }

    /// Returns the statement that sets the isolation level and the access mode of a transaction.
    ///
    /// It selects READ COMMITTED. A stricter level would keep its snapshot during a lock wait, and
    /// a table that was rewritten meanwhile would appear empty. SERIALIZABLE would also make
    /// the application's transactions fail.
    pub(super) fn transaction_mode_sql(self) -> String {
        let access = if self.is_standby { "" } else { ", READ WRITE" };
        format!("SET LOCAL TRANSACTION ISOLATION LEVEL READ COMMITTED{access}; ")
    }

    /// Returns the statements that must start each transaction on a session that is not dedicated.
    pub(super) fn transaction_sql(self) -> String {
        self.transaction_mode_sql() + &self.assignments("SET LOCAL")
    }

    /// Returns one statement for each parameter. `command` is `SET` or `SET LOCAL`.
    fn assignments(self, command: &str) -> String {
        let timeout = self.has_transaction_timeout.then_some(("transaction_timeout", "0"));
        let all = timeout.into_iter().chain(PARAMETERS);
        all.map(|(name, value)| format!("{command} {name} = {value}; ")).collect()
    }
}
