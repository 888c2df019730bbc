//! The server parameters that our SQL depends on. A role, a database or a pooler's other clients may have set any of them.

use super::limits::Limits;
use super::session::SqlSession;
use crate::primitives::failure::Failure;

/// `search_path` is empty because every name in our SQL is qualified. JIT compilation takes longer than our queries.
const PARAMETERS: [(&str, &str); 13] = [
    ("statement_timeout", "'30s'"),
    ("lock_timeout", "'10s'"),
    ("idle_in_transaction_session_timeout", "'60s'"),
    ("search_path", "''"),
    ("quote_all_identifiers", "off"),
    ("datestyle", "'ISO, MDY'"),
    ("intervalstyle", "'postgres'"),
    ("bytea_output", "'hex'"),
    ("timezone", "'UTC'"),
    ("extra_float_digits", "1"),
    ("client_min_messages", "'notice'"),
    ("synchronous_commit", "on"),
    ("jit", "off"),
];

const SERVER: &str = "\
SELECT pg_catalog.pg_is_in_recovery(), pg_catalog.current_setting('transaction_timeout', true) IS NOT NULL";

/// The statements that set the parameters on one server.
#[derive(Clone, Copy, Debug)]
pub(super) struct Parameters {
    is_standby: bool,
    /// PostgreSQL 17 or later.
    has_transaction_timeout: bool,
}

impl Parameters {
    pub(super) async fn of(session: &SqlSession, doing: &str) -> Result<Self, Failure> {
        let rows = session.texts(doing, Limits::INHERITED, SERVER).await?;
        let is_true = |column: usize| rows.first().and_then(|row| row.get(column)) == Some("t");
        Ok(Self { is_standby: is_true(0), has_transaction_timeout: is_true(1) })
    }

    /// For a direct connection.
    pub(super) fn for_session(self) -> String {
        format!(
            "SET default_transaction_isolation = 'read committed'; SET default_transaction_read_only = off; \
             SET idle_session_timeout = 0; {}",
            self.assignments("SET")
        )
    }

    /// For the start of each transaction on a connection that may be pooled.
    ///
    /// A stricter isolation level keeps a snapshot from before a lock wait, in which a rewritten table is empty. SERIALIZABLE
    /// would also make the application's transactions fail.
    pub(super) fn for_transaction(self) -> String {
        let access = if self.is_standby { "" } else { ", READ WRITE" };
        format!(
            "SET LOCAL TRANSACTION ISOLATION LEVEL READ COMMITTED{access}; {}",
            self.assignments("SET LOCAL")
        )
    }

    fn assignments(self, set: &str) -> String {
        let timeout = self.has_transaction_timeout.then_some(("transaction_timeout", "0"));
        let all = timeout.into_iter().chain(PARAMETERS);
        all.map(|(name, value)| format!("{set} {name} = {value}; ")).collect()
    }
}
