//! Inspects an outbox table before it is cleaned: which column gives a row's age, how expired rows
//! are removed, and whether the relay's database role has the privileges for that.

use std::sync::Arc;
use std::time::Duration;

use pgoutbox_config::{PostgresConfig, RetentionConfig, TableConfig};
use pgoutbox_postgres_client::{HasSqlState as _, Settings, SqlSession, SqlState};
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_table::{Catalog, MAX_UTC_OFFSET, Table};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use postgres_protocol::escape::escape_identifier;
use serde::Deserialize;

use super::unfinished::{UnfinishedWork, subscriber_warning};

/// The column that says when a row was written, unless the configuration names another.
const CREATED_AT: &str = "created_at";

/// Reads the [`TableFacts`] of table `$1`, whose time column is `$2`.
const TABLE_FACTS_SQL: &str = "\
SELECT EXISTS (SELECT FROM pg_attribute
               WHERE attrelid = class.oid AND attname = $2::text::name AND attnum > 0 AND NOT attisdropped
                 AND atttypid IN ('timestamptz'::regtype, 'timestamp'::regtype)) AS has_time,
       has_table_privilege(class.oid, 'DELETE') AS may_delete,
       class.relkind = 'p' AS is_partitioned
FROM pg_class AS class
WHERE class.oid = to_regclass($1)";

/// Returns whether the role may execute `pgoutbox.drop_partition` for table `$2` in schema `$1`.
///
/// `init` creates one overload of that function for each table that it partitions by day, with the
/// table's row type as the first argument. The query returns no row for any other table. It finds
/// the table by joining the catalogs, which anybody may read, because resolving the table's name
/// would fail in a schema on which the role has no privilege.
const MAY_DROP_PARTITIONS_SQL: &str = "\
SELECT has_function_privilege(pg_proc.oid, 'EXECUTE')
FROM pg_proc
JOIN pg_namespace AS home ON home.oid = pronamespace
JOIN pg_class AS class ON class.reltype = proargtypes[0]
JOIN pg_namespace AS schema ON schema.oid = class.relnamespace
WHERE home.nspname = 'pgoutbox' AND proname = 'drop_partition'
  AND schema.nspname = $1::text::name AND class.relname = $2::text::name";

/// Finds pg_partman's configuration table. The extension may be installed in any schema.
const PARTMAN_CONFIG_TABLES_SQL: &str = "\
SELECT format('%I.%I', schema.nspname, class.relname)
FROM pg_class AS class
JOIN pg_namespace AS schema ON schema.oid = class.relnamespace
JOIN pg_attribute ON attrelid = class.oid AND attname = 'parent_table'
WHERE class.relname = 'part_config' AND class.relkind = 'r'";

/// An outbox table with its retention settings.
#[derive(Clone, Debug)]
pub struct CleanedTable {
    pub table: Arc<Table>,
    /// The retention period.
    pub keep: Duration,
    /// How much longer rows are kept because the time column has no time zone. A local time west
    /// of UTC would otherwise make a row seem older than it is.
    pub local_time_margin: Duration,
    pub method: CleaningMethod,
    /// Why deleting the table's rows may harm the application, if it may.
    pub warning: Option<Failure>,
    /// Whether the relay's role may delete rows and, if the table has daily partitions, drop
    /// those.
    may_delete: bool,
    /// The quoted name of the column that says when a row was written.
    pub(super) time_column: String,
    /// The rows that a framework still needs, or `None` for an ordinary outbox.
    pub(super) unfinished_work: Option<UnfinishedWork>,
}

/// How expired rows are removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CleaningMethod {
    Delete,
    /// `init` has partitioned the table by day, and expired partitions are dropped as a whole.
    DropDailyPartitions,
    /// pg_partman manages the table, so the relay removes nothing.
    Partman,
}

#[derive(Deserialize)]
struct TableFacts {
    /// Whether the time column exists and has a timestamp type.
    has_time: bool,
    may_delete: bool,
    is_partitioned: bool,
}

impl CleanedTable {
    /// Describes the table from the catalog. Returns `None` if the table does not exist.
    ///
    /// # Errors
    ///
    /// Fails if the table lacks the timestamp column that gives a row's age.
    #[boxed]
    pub async fn describe(
        session: &SqlSession,
        source: &PostgresConfig,
        config: &TableConfig,
        retention: &RetentionConfig,
    ) -> Result<Option<Self>, Failure> {
        match Catalog::read_table(session, source, config).await? {
            Some(table) => Self::of(session, table, retention).await,
            None => Ok(None),
        }
    }

    /// Like [`Self::describe`], for a table that the caller has already read from the catalog.
    #[boxed]
    pub async fn of(
        session: &SqlSession,
        table: Arc<Table>,
        retention: &RetentionConfig,
    ) -> Result<Option<Self>, Failure> {
        let name = table.name.clone();
        let operation = "inspecting a table for retention cleanup";
        let column = table
            .resolver
            .current_name(retention.column.as_deref().unwrap_or(CREATED_AT))
            .to_owned();
        let Some(found) = session
            .read::<TableFacts>(operation, TABLE_FACTS_SQL, &[&name.sql(), &column])
            .await?
            .pop()
        else {
            return Ok(None);
        };
        if !found.has_time {
            return Err(missing_time_column(&name, retention));
        }

        let may_drop =
            if found.is_partitioned { may_drop_partitions(session, &name).await? } else { None };
        let method = match may_drop {
            Some(_) => CleaningMethod::DropDailyPartitions,
            None if found.is_partitioned && is_managed_by_partman(session, &name).await? => {
                CleaningMethod::Partman
            }
            None => CleaningMethod::Delete,
        };
        let local_time_margin =
            if table.lacks_time_zone(&column) { MAX_UTC_OFFSET } else { Duration::ZERO };
        Ok(Some(Self {
            local_time_margin,
            warning: subscriber_warning(session, &name).await?,
            unfinished_work: UnfinishedWork::of(&table.shape.columns),
            table,
            keep: retention.keep,
            method,
            may_delete: found.may_delete && may_drop != Some(false),
            time_column: escape_identifier(&column),
        }))
    }

    /// Returns the age from which a row is expired, with its time column read as UTC.
    pub(super) fn expiry_age(&self) -> Duration {
        self.keep.saturating_add(self.local_time_margin)
    }

    /// Fails, with the necessary `GRANT` as the fix, if the relay's role may not remove the table's
    /// rows.
    pub fn require_privileges(&self, settings: &Settings) -> Result<(), Failure> {
        if self.may_delete || self.method == CleaningMethod::Partman {
            return Ok(());
        }

        let table = &self.table.name;
        let role = &settings.user;
        let message =
            format!("table `{table}`: role `{role}` lacks the privilege to delete its rows");
        let name = table.sql();
        let role = escape_identifier(role);
        let mut grant = format!("`GRANT DELETE ON {name} TO {role}`");
        if self.method == CleaningMethod::DropDailyPartitions {
            grant.push_str(&format!(
                ", `GRANT EXECUTE ON FUNCTION {} TO {role}`",
                drop_partition_signature(&name)
            ));
        }
        Err(Failure::fixable(message).fix(grant))
    }
}

/// Returns the signature of the SQL function that drops partitions of `table`, which must be a
/// quoted name.
pub fn drop_partition_signature(table: &str) -> String {
    format!("pgoutbox.drop_partition({table}, regclass, pg_snapshot[], text[])")
}

/// Returns whether the SQL session may drop the table's partitions, or `None` unless `init` has
/// partitioned it by day.
pub(super) async fn may_drop_partitions(
    session: &SqlSession,
    table: &TableName,
) -> Result<Option<bool>, Failure> {
    let operation = "looking up functions in `pgoutbox`";
    let found = session
        .query_opt(operation, MAY_DROP_PARTITIONS_SQL, &[&table.schema, &table.table])
        .await?;
    Ok(found.map(|row| row.get(0)))
}

async fn is_managed_by_partman(session: &SqlSession, table: &TableName) -> Result<bool, Failure> {
    let operation = format!("checking whether pg_partman manages `{table}`");
    for row in session.query(&operation, PARTMAN_CONFIG_TABLES_SQL, &[]).await? {
        let config: &str = row.get(0);
        let sql = format!("SELECT EXISTS (SELECT FROM {config} WHERE parent_table = $1)");
        match session.query_one(&operation, &sql, &[&table.to_string()]).await {
            Ok(row) if row.get(0) => return Ok(true),
            Ok(_) => {}
            // If its configuration is unreadable, pg_partman may manage the table, so the relay
            // leaves it alone.
            Err(failure) if failure.is(SqlState::INSUFFICIENT_PRIVILEGE) => return Ok(true),
            Err(failure) => return Err(failure),
        }
    }
    Ok(false)
}

fn missing_time_column(table: &TableName, retention: &RetentionConfig) -> Failure {
    let name = table.sql();
    match &retention.column {
        Some(column) => {
            let message = format!("table `{table}` has no timestamp column `{column}`");
            Failure::fixable(message)
                .fix(format!("set `retention: {{column: …}}` for `{table}` to a timestamp column"))
        }
        None => Failure::fixable(format!(
            "table `{table}` has no column `{CREATED_AT}`, which `retention` needs to determine \
             the age of a row"
        ))
        .fix(format!(
            "`ALTER TABLE {name} ADD COLUMN {CREATED_AT} timestamptz NOT NULL DEFAULT now()`, or name another column: \
             `retention: {{column: …}}`"
        )),
    }
}
