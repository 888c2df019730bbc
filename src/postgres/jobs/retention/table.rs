//! One outbox table with a `retention`: which of its rows are old enough, and how they go.

use std::sync::Arc;
use std::time::Duration;

use postgres_protocol::escape::escape_identifier;
use serde::Deserialize;

use crate::config::{PostgresConfig, RetentionConfig, TableConfig};
use crate::postgres::client::{HasSqlState as _, Settings, SqlSession, SqlState};
use crate::postgres::replication::quote::TableName;
use crate::postgres::table::{Catalog, Table};
use crate::primitives::failure::Failure;

/// The column that says when a row was written, where the configuration names none.
const CREATED_AT: &str = "created_at";

const TABLE: &str = "\
SELECT EXISTS (SELECT FROM pg_attribute
               WHERE attrelid = class.oid AND attname = $2::text::name AND attnum > 0 AND NOT attisdropped
                 AND atttypid IN ('timestamptz'::regtype, 'timestamp'::regtype)) AS has_time,
       has_table_privilege(class.oid, 'DELETE') AS may_delete,
       class.relkind = 'p' AS is_partitioned
FROM pg_class AS class
WHERE class.oid = to_regclass($1)";

// By the catalogue, which anybody may read: the table may be that of a tenant, without a grant.
const MAY_DROP: &str = "\
SELECT has_function_privilege(pg_proc.oid, 'EXECUTE')
FROM pg_proc
JOIN pg_namespace AS home ON home.oid = pronamespace
JOIN pg_class AS class ON class.reltype = proargtypes[0]
JOIN pg_namespace AS schema ON schema.oid = class.relnamespace
WHERE home.nspname = 'pgoutbox' AND proname = 'drop_partition'
  AND schema.nspname = $1::text::name AND class.relname = $2::text::name";

// The extension may be in any schema.
const PARTMAN: &str = "\
SELECT format('%I.%I', schema.nspname, class.relname)
FROM pg_class AS class
JOIN pg_namespace AS schema ON schema.oid = class.relnamespace
JOIN pg_attribute ON attrelid = class.oid AND attname = 'parent_table'
WHERE class.relname = 'part_config' AND class.relkind = 'r'";

#[derive(Clone, Debug)]
pub struct CleanedTable {
    pub table: Arc<Table>,
    pub keep: Duration,
    pub way: CleaningWay,
    may_delete: bool,
    /// When a row was written, as SQL.
    pub(super) time: String,
}

/// How old rows go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CleaningWay {
    Delete,
    /// With their partition, which is that of a day: `init` has made the table.
    Days,
    /// `pg_partman` sees to it.
    Partman,
}

#[derive(Deserialize)]
struct TableFacts {
    has_time: bool,
    may_delete: bool,
    is_partitioned: bool,
}

impl CleanedTable {
    /// Reads the catalogue. `None` if the table does not exist.
    ///
    /// # Errors
    ///
    /// Fixable: nothing says how old a row is.
    pub async fn describe(
        session: &SqlSession,
        source: &PostgresConfig,
        config: &TableConfig,
        retention: &RetentionConfig,
    ) -> Result<Option<Self>, Failure> {
        let name = TableName::from(config);
        let doing = "inspecting a table for retention cleanup";
        let column = retention.column.as_deref().unwrap_or(CREATED_AT);
        let Some(found) =
            session.read::<TableFacts>(doing, TABLE, &[&name.sql(), &column]).await?.pop()
        else {
            return Ok(None);
        };
        if !found.has_time {
            return Err(no_time(&name, retention));
        }
        let may_drop = if found.is_partitioned { may_drop(session, &name).await? } else { None };
        let way = match may_drop {
            Some(_) => CleaningWay::Days,
            None if found.is_partitioned && has_partman(session, &name).await? => {
                CleaningWay::Partman
            }
            None => CleaningWay::Delete,
        };
        let Some(table) = Catalog::table(session, source, config).await? else { return Ok(None) };
        Ok(Some(Self {
            table,
            keep: retention.keep,
            way,
            may_delete: found.may_delete && may_drop != Some(false),
            time: escape_identifier(column),
        }))
    }

    /// The failure if the relay's role may not delete its rows.
    pub fn denied(&self, settings: &Settings) -> Result<(), Failure> {
        if self.may_delete || self.way == CleaningWay::Partman {
            return Ok(());
        }
        let table = &self.table.name;
        let role = &settings.user;
        let message =
            format!("table `{table}`: role `{role}` lacks the privilege to delete its rows");
        let name = table.sql();
        let role = escape_identifier(role);
        let mut grant = format!("`GRANT DELETE ON {name} TO {role}`");
        if self.way == CleaningWay::Days {
            grant.push_str(&format!(
                ", `GRANT EXECUTE ON FUNCTION {} TO {role}`",
                drop_function(&name)
            ));
        }
        Err(Failure::fixable(message).fix(grant))
    }
}

/// The function that drops partitions of the table with this name in SQL.
pub fn drop_function(table: &str) -> String {
    format!("pgoutbox.drop_partition({table}, regclass, pg_snapshot[], text[])")
}

/// Whether the session may drop partitions; `None` if `init` has not made the table in daily ones.
pub(super) async fn may_drop(
    session: &SqlSession,
    table: &TableName,
) -> Result<Option<bool>, Failure> {
    let doing = "looking up functions in `pgoutbox`";
    let found = session.query_opt(doing, MAY_DROP, &[&table.schema, &table.table]).await?;
    Ok(found.map(|row| row.get(0)))
}

async fn has_partman(session: &SqlSession, table: &TableName) -> Result<bool, Failure> {
    let doing = format!("checking whether pg_partman manages `{table}`");
    for row in session.query(&doing, PARTMAN, &[]).await? {
        let config: &str = row.get(0);
        let sql = format!("SELECT EXISTS (SELECT FROM {config} WHERE parent_table = $1)");
        match session.query_one(&doing, &sql, &[&table.to_string()]).await {
            Ok(row) if row.get(0) => return Ok(true),
            Ok(_) => {}
            // Then it may be.
            Err(failure) if failure.is(SqlState::INSUFFICIENT_PRIVILEGE) => return Ok(true),
            Err(failure) => return Err(failure),
        }
    }
    Ok(false)
}

fn no_time(table: &TableName, retention: &RetentionConfig) -> Failure {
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
