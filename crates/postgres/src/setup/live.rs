//! Runs the queries and changes of `pgoutbox init` on a connected server. `admin::init` decides
//! which of them are needed.

use pgoutbox_config::{Config, PostgresConfig, TableConfig};
use pgoutbox_postgres_client::{CANCELED, Limits, SqlSession};
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_store as store;
use pgoutbox_postgres_table::{Catalog, Progress, Table};
use pgoutbox_primitives::advice::INIT;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_report::finding::Finding;
use tokio_postgres::types::ToSql;

use super::statements::{NOTIFY_FUNCTION_SQL, partition_functions_sql, table_sql, with_init_lock};
use crate::preflight;

/// Returns the current user, and whether the role `$1` may replicate, which is NULL if that role
/// does not exist.
const ROLE_SQL: &str = "\
SELECT current_user::text, role.rolreplication OR role.rolsuper
FROM (SELECT) AS one
LEFT JOIN pg_roles AS role ON role.rolname = $1::text::name";

/// Returns the three fields of [`Partitioning`], in order, for the table `$1`.`$2`.
///
/// A table has daily partitions if one partition is named `TABLE_default` and another
/// `TABLE_YYYYMMDD`, whose suffix has 9 characters. The functions that maintain those partitions
/// would be an unreliable sign, because `pgoutbox drop` removes them and keeps the partitions.
const PARTITIONING_SQL: &str = "\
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

const MAY_UPDATE_COLUMN_SQL: &str =
    "SELECT has_column_privilege($1::text::name, $2::text::regclass, $3, 'UPDATE')";

/// Tests whether an open transaction writes to one of the relations `$1`.
const HAS_WRITER_SQL: &str = "\
SELECT EXISTS (SELECT FROM pg_locks
               WHERE locktype = 'relation' AND mode = 'RowExclusiveLock' AND relation = ANY ($1::text::oid[])
                 AND database = (SELECT oid FROM pg_database WHERE datname = current_database()))";

const HAS_NOTIFY_FUNCTION_SQL: &str = "SELECT to_regprocedure('pgoutbox.notify()') IS NOT NULL";

/// Describes the database role that the relay connects as.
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
    /// The table is partitioned by `created_at` and has only its default partition, as `init
    /// --print --migration` creates it. Another tool may be meant to add the other partitions.
    has_only_default: bool,
}

impl Partitioning {
    /// Warns if the table has only its default partition. Call this only if the relay does not
    /// maintain its partitions.
    pub fn warning(&self, table: &TableName) -> Option<Finding> {
        let message =
            "has only its default partition, and the relay creates no daily partitions for it";
        let fix = format!("to create them: `{INIT} --url ADMIN --create-table --partitioned`");
        self.has_only_default
            .then(|| Finding::warning(format!("table `{table}`"), message).fix(fix))
    }
}

/// Looks up the role `user`. Returns `None` if it does not exist.
pub async fn find_role(session: &SqlSession, user: &str) -> Result<Option<RelayRole>, Failure> {
    let row = session.query_one("reading the role", ROLE_SQL, &[&user]).await?;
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

/// Runs a migration of the state tables, under the advisory lock that serializes concurrent runs of
/// `init`.
pub async fn migrate(session: &SqlSession, sql: &str) -> Result<(), Failure> {
    session.batch("creating tables in `pgoutbox`", &with_init_lock(sql)).await
}

/// Runs `sql`, which creates or alters the publication. It fails without committing if the
/// application's updates or deletes would then fail on a table without a replica identity.
///
/// `already_affected` lists the tables that had this problem before, and so do not prevent the
/// change. Each comes with the relations that lack a replica identity: the table itself, or some of
/// its partitions.
#[boxed]
pub async fn change_publication(
    session: &SqlSession,
    config: &Config<PostgresConfig>,
    catalog: &Catalog,
    error_context: &str,
    sql: &str,
    already_affected: &[(TableName, Vec<TableName>)],
) -> Result<(), Failure> {
    session.begin(error_context, Limits::INHERITED, sql).await?;
    // The open transaction already sees the changed publication, so this lists the tables that
    // would have the problem after a commit.
    let affected = preflight::coverage(session, config, catalog).await?.without_replica_identity;
    // Returning early leaves the transaction uncommitted, so the change never takes effect.
    if let Some(table) = affected.iter().find(|it| !already_affected.contains(it)) {
        return Err(preflight::replica_identity_warning(&config.source, table).to_failure());
    }
    session.commit(error_context).await
}

/// Runs `grant` unless the query `is_granted_sql` returns true. Returns whether it ran.
pub async fn grant_if_missing(
    session: &SqlSession,
    grant: &str,
    is_granted_sql: &str,
) -> Result<bool, Failure> {
    let is_missing =
        !session.query_one("checking privileges", is_granted_sql, &[]).await?.get::<_, bool>(0);
    if is_missing {
        session.batch("granting privileges", grant).await?;
    }
    Ok(is_missing)
}

/// Counts the rows to backfill, which match the SQL `condition` and the table's row filter. Returns
/// `None` if the count times out.
#[boxed]
pub async fn count_rows(
    session: &SqlSession,
    table: &Table,
    condition: &str,
) -> Result<Option<u64>, Failure> {
    // The newline ends any `--` comment in the condition.
    let condition = format!("({condition}\n) AND {}", table.filter.as_deref().unwrap_or("true"));
    let max_rows = None;
    let counted =
        store::count_rows(session, table, &condition, max_rows).await.map_err(|failure| {
            failure.while_doing(&format!("finding the rows to backfill in `{}`", table.name))
        });
    match counted {
        Ok(rows) => Ok(Some(rows)),
        Err(failure) if failure.error_code() == Some(CANCELED) => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// Returns `false` only if no row of `table` has been committed since `cutoff`.
#[boxed]
pub async fn may_have_later_rows(
    session: &SqlSession,
    table: &Table,
    cutoff: &Progress,
) -> Result<bool, Failure> {
    // A commit can be in the WAL long before it is visible, as when it waits for a synchronous
    // standby. Its transaction keeps its locks until then, so they are read before the rows.
    let oids: Vec<_> = table.member_oids.iter().chain([&table.oid]).map(u32::to_string).collect();
    let relations = format!("{{{}}}", oids.join(","));
    let row = session.query_one("listing a table's writers", HAS_WRITER_SQL, &[&relations]).await?;
    let has_writer: bool = row.get(0);
    if has_writer || !table.may_select() {
        return Ok(true);
    }
    Ok(count_rows(session, table, &cutoff.unprocessed_sql(table)).await? != Some(0))
}

/// Reads how `table` is partitioned. A missing table counts as unpartitioned.
pub async fn partitioning(
    session: &SqlSession,
    table: &TableName,
) -> Result<Partitioning, Failure> {
    let error_context = format!("inspecting table `{table}`");
    let Some(row) =
        session.query_opt(&error_context, PARTITIONING_SQL, &[&table.schema, &table.table]).await?
    else {
        return Ok(Partitioning::default());
    };
    Ok(Partitioning {
        is_partitioned: row.get(0),
        is_daily: row.get(1),
        has_only_default: row.get(2),
    })
}

/// Creates the functions with which the relay creates and drops the table's daily partitions.
pub async fn create_partition_functions(
    session: &SqlSession,
    table: &TableConfig,
) -> Result<(), Failure> {
    session.batch("creating functions in `pgoutbox`", &partition_functions_sql(table)).await
}

pub async fn may_update(
    session: &SqlSession,
    user: &str,
    table: &TableName,
    column: &str,
) -> Result<bool, Failure> {
    let parameters: [&(dyn ToSql + Sync); 3] = [&user, &table.sql(), &column];
    Ok(session.query_one("checking privileges", MAY_UPDATE_COLUMN_SQL, &parameters).await?.get(0))
}

/// Creates the trigger function that notifies a polling relay of new rows, unless it exists.
pub async fn create_notify_function(session: &SqlSession) -> Result<(), Failure> {
    let error_context = "creating a trigger";
    if !session.query_one(error_context, HAS_NOTIFY_FUNCTION_SQL, &[]).await?.get::<_, bool>(0) {
        session.batch("creating the trigger function", NOTIFY_FUNCTION_SQL).await?;
    }
    Ok(())
}
