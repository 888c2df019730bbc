//! The queries and changes of `init` on a live server.

use tokio_postgres::types::ToSql;

use super::statements::{NOTIFY, alone, partitions_sql, table_sql};
use crate::config::{Config, PostgresConfig, TableConfig};
use crate::postgres::client::{CANCELED, Limits, SqlSession};
use crate::postgres::replication::quote::TableName;
use crate::postgres::table::Table;
use crate::postgres::{preflight, store};
use crate::primitives::advice::INIT;
use crate::primitives::failure::Failure;
use crate::report::finding::Finding;

const ROLE: &str = "\
SELECT current_user::text, role.rolreplication OR role.rolsuper
FROM (SELECT) AS one
LEFT JOIN pg_roles AS role ON role.rolname = $1::text::name";

// `pgoutbox drop` leaves the partitions and takes the functions: their names tell that a table had them.
const PARTITIONED: &str = "\
SELECT root.relkind = 'p',
       coalesce(bool_or(leaf.relname::text = root.relname || '_default')
                AND bool_or(leaf.relname ~ '_[0-9]{8}$' AND left(leaf.relname::text, -9) = root.relname), false),
       coalesce(bool_and(leaf.relname::text = root.relname || '_default')
                AND pg_get_partkeydef(root.oid) = 'RANGE (created_at)', false)
FROM pg_class AS root
LEFT JOIN pg_inherits ON inhparent = root.oid
LEFT JOIN pg_class AS leaf ON leaf.oid = inhrelid
WHERE root.relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = $1::text::name) AND root.relname = $2::text::name
GROUP BY root.oid";

const MAY_MARK: &str =
    "SELECT has_column_privilege($1::text::name, $2::text::regclass, $3, 'UPDATE')";

const HAS_FUNCTION: &str = "SELECT to_regprocedure('pgoutbox.notify()') IS NOT NULL";

pub struct RelayRole {
    /// The session is connected as this role.
    pub is_current: bool,
    pub may_replicate: bool,
}

#[derive(Default)]
pub struct Partitioning {
    pub is_partitioned: bool,
    /// The partitions are named like those that the relay creates.
    pub is_daily: bool,
    /// It is as `--migration` creates it. Another tool may be meant to add the partitions.
    has_only_default: bool,
}

impl Partitioning {
    /// For a table whose partitions the relay does not maintain.
    pub fn warning(&self, table: &TableName) -> Option<Finding> {
        let message =
            "has only its default partition, and the relay creates no daily partitions for it";
        let fix = format!("to create them: `{INIT} --url ADMIN --create-table --partitioned`");
        self.has_only_default
            .then(|| Finding::warning(format!("table `{table}`"), message).fix(fix))
    }
}

/// `None` if the role does not exist.
pub async fn role(session: &SqlSession, user: &str) -> Result<Option<RelayRole>, Failure> {
    let row = session.query_one("reading the role", ROLE, &[&user]).await?;
    let is_current = row.get::<_, &str>(0) == user;
    Ok(row.get::<_, Option<bool>>(1).map(|may_replicate| RelayRole { is_current, may_replicate }))
}

pub async fn create_table(
    session: &SqlSession,
    table: &TableConfig,
    is_partitioned: bool,
) -> Result<(), Failure> {
    let name = TableName::from(table);
    session.batch(&format!("creating table `{name}`"), &table_sql(table, is_partitioned)).await
}

/// Runs a migration of the state tables under the advisory lock.
pub async fn migrate(session: &SqlSession, sql: &str) -> Result<(), Failure> {
    session.batch("creating tables in `pgoutbox`", &alone(sql)).await
}

/// Runs `sql`, unless from then on updates or deletes would fail for the application. For the `known` tables they
/// fail already.
pub async fn publish(
    session: &SqlSession,
    config: &Config<PostgresConfig>,
    doing: &str,
    sql: &str,
    known: &[(TableName, Vec<TableName>)],
) -> Result<(), Failure> {
    session.begin(doing, Limits::INHERITED, sql).await?;
    let endangered = preflight::coverage(session, config).await?.endangered;
    // Without a COMMIT it is as if nothing had happened.
    if let Some(table) = endangered.iter().find(|it| !known.contains(it)) {
        return Err(preflight::endangered(&config.source, table).failure());
    }
    session.commit(doing).await
}

/// Runs `grant` unless the query `test` finds the privileges. Returns whether it ran.
pub async fn grant_if_missing(
    session: &SqlSession,
    grant: &str,
    test: &str,
) -> Result<bool, Failure> {
    let is_missing = !session.query_one("checking privileges", test, &[]).await?.get::<_, bool>(0);
    if is_missing {
        session.batch("granting privileges", grant).await?;
    }
    Ok(is_missing)
}

/// Counts the rows to backfill; `None` if that takes more than 5 seconds.
pub async fn count_rows(
    session: &SqlSession,
    table: &Table,
    condition: &str,
) -> Result<Option<u64>, Failure> {
    let condition = format!("({condition}\n) AND {}", table.filter.as_deref().unwrap_or("true"));
    let counted = store::count_rows(session, table, &condition, None).await;
    match counted.map_err(|failure| {
        failure.while_doing(&format!("finding the rows to backfill in `{}`", table.name))
    }) {
        Ok(rows) => Ok(Some(rows)),
        Err(failure) if failure.peer_code() == Some(CANCELED) => Ok(None),
        Err(failure) => Err(failure),
    }
}

pub async fn partitioning(
    session: &SqlSession,
    table: &TableName,
) -> Result<Partitioning, Failure> {
    let doing = format!("inspecting table `{table}`");
    let Some(row) = session.query_opt(&doing, PARTITIONED, &[&table.schema, &table.table]).await?
    else {
        return Ok(Partitioning::default());
    };
    Ok(Partitioning {
        is_partitioned: row.get(0),
        is_daily: row.get(1),
        has_only_default: row.get(2),
    })
}

pub async fn create_partition_functions(
    session: &SqlSession,
    table: &TableConfig,
) -> Result<(), Failure> {
    session.batch("creating functions in `pgoutbox`", &partitions_sql(table)).await
}

pub async fn may_update(
    session: &SqlSession,
    user: &str,
    table: &TableName,
    column: &str,
) -> Result<bool, Failure> {
    let parameters: [&(dyn ToSql + Sync); 3] = [&user, &table.sql(), &column];
    Ok(session.query_one("checking privileges", MAY_MARK, &parameters).await?.get(0))
}

/// Creates the trigger function unless it exists.
pub async fn create_notify_function(session: &SqlSession) -> Result<(), Failure> {
    let doing = "creating a trigger";
    if !session.query_one(doing, HAS_FUNCTION, &[]).await?.get::<_, bool>(0) {
        session.batch("creating the trigger function", NOTIFY).await?;
    }
    Ok(())
}
