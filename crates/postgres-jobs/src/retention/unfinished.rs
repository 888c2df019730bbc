//! Recognizes the tables in which a framework also stores work of its own, so that retention keeps
//! the rows of unfinished work.
//!
//! The relay's progress says nothing about such a row: a route may have dropped it, while the
//! framework has yet to act on it. The rows of the framework Watermill do not show whether its
//! subscribers have read them, so it gets only a warning.

use pgoutbox_outbox::Column;
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_table::sql::Condition;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_report::cleaning::{KeepReason, UndeletedRows};
use postgres_protocol::escape::escape_identifier;

/// How to recognize a framework's table, and its unfinished rows. Column names are in lower case
/// and without underscores, which is how they are compared, because an ORM's naming convention
/// decides their spelling.
#[derive(Debug)]
struct FrameworkTable {
    /// A column that identifies the table, together with `state_column`.
    identifying_column: &'static str,
    state_column: &'static str,
    /// The SQL test that `state_column` passes in an unfinished row.
    unfinished_test: &'static str,
    /// Names the framework and why it needs the rows, for the report.
    needed_by: &'static str,
    fix: &'static str,
}

static FRAMEWORK_TABLES: [FrameworkTable; 2] = [
    FrameworkTable {
        identifying_column: "listenerid",
        state_column: "completiondate",
        unfinished_test: "IS NULL",
        needed_by: "Spring Modulith, which can resubmit a publication until it has a `completion_date`",
        fix: "have the application resubmit its incomplete publications, or delete those that it no longer needs",
    },
    FrameworkTable {
        identifying_column: "inboxconsumerid",
        state_column: "inboxmessageid",
        unfinished_test: "IS NOT NULL",
        needed_by: "MassTransit, whose consumer outbox sends and deletes the messages that have an `InboxMessageId`",
        fix: "have the application consume the incoming messages again, or delete the rows that it no longer needs",
    },
];

/// The rows of one table that its framework still needs.
#[derive(Clone, Debug)]
pub(super) struct UnfinishedWork {
    /// Selects those rows, and never evaluates to NULL.
    pub(super) rows: Condition,
    framework: &'static FrameworkTable,
}

impl UnfinishedWork {
    /// Returns `None` unless a table with these `columns` is that of a framework with work of its
    /// own.
    pub(super) fn of(columns: &[Column]) -> Option<Self> {
        let find = |wanted: &str| {
            columns.iter().find(|it| it.name.replace('_', "").eq_ignore_ascii_case(wanted))
        };
        FRAMEWORK_TABLES.iter().find_map(|framework| {
            find(framework.identifying_column)?;
            let state = escape_identifier(&find(framework.state_column)?.name);
            let rows = Condition::from_sql(format!("{state} {}", framework.unfinished_test));
            Some(Self { rows, framework })
        })
    }

    /// Explains why expired rows were kept. `rows` is their number.
    pub(super) fn explain_undeleted_rows(&self, rows: u64) -> UndeletedRows {
        UndeletedRows {
            by: self.framework.needed_by.to_owned(),
            rows,
            fix: self.framework.fix.to_owned(),
            reason: KeepReason::UnfinishedWork,
        }
    }
}

/// Returns a warning if `table` is a Watermill topic that has had subscribers, whose positions are
/// in a second table.
pub(super) async fn subscriber_warning(
    session: &SqlSession,
    table: &TableName,
) -> Result<Option<Failure>, Failure> {
    let Some(topic) = table.table.strip_prefix("watermill_") else { return Ok(None) };
    let offsets =
        TableName { schema: table.schema.clone(), table: format!("watermill_offsets_{topic}") };
    let sql = "SELECT to_regclass($1) IS NOT NULL";
    let exists: bool =
        session.query_one("looking for Watermill's offsets", sql, &[&offsets.sql()]).await?.get(0);
    if !exists {
        return Ok(None);
    }

    let message = format!(
        "table `{table}`: retention deletes rows whether or not the Watermill subscribers in `{offsets}` have read them"
    );
    let fix = format!(
        "keep rows for longer than a subscriber can fall behind; if none is left, `DROP TABLE {}` ends this warning",
        offsets.sql()
    );
    Ok(Some(Failure::fixable(message).fix(fix)))
}
