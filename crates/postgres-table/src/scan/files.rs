//! Lists the files in which a table stores its rows: its own, and one per partition or inheritance
//! child.

use pgoutbox_postgres_client::{SqlSession, is_persistent};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use serde::{Deserialize, Serialize};

use crate::Table;
use crate::sql::Condition;

/// The code of the failure when a table's rows moved during a scan.
pub const REWRITTEN: &str = "rewritten";

/// Lists table `$1` and its descendants, except those that have no storage or are temporary. The
/// file node is read before the size, so that [`check_not_rewritten`] notices a rewrite between the
/// two.
const FILES: &str = "\
WITH RECURSIVE tree (oid) AS (SELECT $1::oid UNION SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = tree.oid)
SELECT oid::bigint, relfilenode::bigint AS node, coalesce(pg_relation_size(oid), 0) AS bytes,
       current_setting('block_size')::bigint AS block_size,
       CASE WHEN current_setting('track_counts')::boolean
            THEN pg_stat_get_tuples_inserted(oid) + pg_stat_get_tuples_updated(oid) END AS writes
FROM pg_class WHERE oid = ANY (ARRAY(SELECT oid FROM tree)) AND relfilenode <> 0 AND relpersistence <> 't' ORDER BY oid";

/// Returns the partition constraint of each OID in `$1`, in the same order.
const CONSTRAINTS: &str = "\
SELECT pg_get_partition_constraintdef(oid::oid) FROM unnest($1::bigint[]) WITH ORDINALITY AS given (oid, n) ORDER BY n";

/// The heap of one table, partition or inheritance child.
#[derive(Clone, Debug, Deserialize)]
pub struct TableFile {
    pub oid: u32,
    pub bytes: u64,
    /// `pg_class.relfilenode`, which a rewrite or `TRUNCATE` changes.
    node: u32,
    block_size: u64,
    /// The number of rows inserted or updated, according to the statistics. It is `None` if
    /// `track_counts` is off.
    writes: Option<u64>,
}

/// The file node, size in bytes and write count of a file. It changes soon after the file gains a
/// row version, but is only a hint, because it relies on statistics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct FileVersion(u32, u64, u64);

impl TableFile {
    /// Reads the files of the table with the OID `root`, which is `table` or one of its partitions.
    #[boxed]
    pub async fn all(session: &SqlSession, table: &Table, root: u32) -> Result<Vec<Self>, Failure> {
        session.read(&format!("reading the size of `{}`", table.name), FILES, &[&root]).await
    }

    /// Returns the file's version, or `None` if the server collects no statistics.
    pub fn version(&self) -> Option<FileVersion> {
        Some(FileVersion(self.node, self.bytes, self.writes?))
    }

    /// Returns the number of bytes from the start of `block` to the end of the file.
    pub(super) fn bytes_from(&self, block: u64) -> u64 {
        self.bytes.saturating_sub(block * self.block_size)
    }
}

/// Fails if a file or the table itself was replaced. A dropped partition passes, because it has no
/// rows to miss.
pub(super) async fn check_not_rewritten(
    session: &SqlSession,
    table: &Table,
    files: &[TableFile],
) -> Result<(), Failure> {
    let (oids, nodes): (Vec<i64>, Vec<i64>) =
        files.iter().map(|it| (i64::from(it.oid), i64::from(it.node))).unzip();
    let sql = format!(
        "SELECT {} AND NOT EXISTS (SELECT FROM unnest($1::bigint[], $2::bigint[]) AS file (oid, node)
                                   WHERE pg_relation_filenode(oid::oid) <> node::oid)",
        table.has_same_oid_sql()
    );
    let is_unchanged: bool = session
        .query_one(&format!("reading `{}`", table.name), &sql, &[&oids, &nodes])
        .await?
        .get(0);
    if is_unchanged {
        return Ok(());
    }
    let message = format!("table `{}` was rewritten or truncated during its scan", table.name);
    Err(Failure::transient(message).code(REWRITTEN).fix("run the command again"))
}

/// Returns the constraint of each of these partitions, by which the planner prunes the others.
/// Returns `None` unless all have a usable one, which hash partitions do not.
pub(super) async fn partition_constraints(
    session: &SqlSession,
    table: &Table,
    oids: &[u32],
) -> Result<Option<Vec<Condition>>, Failure> {
    if oids.is_empty() {
        return Ok(Some(Vec::new()));
    }
    if !table.is_partitioned {
        return Ok(None);
    }

    let doing = format!("reading the partitions of `{}`", table.name);
    let oids: Vec<i64> = oids.iter().copied().map(i64::from).collect();
    let rows = session.query(&doing, CONSTRAINTS, &[&oids]).await?;
    let prunable = |text: Option<&str>| {
        text.filter(|it| !it.contains("satisfies_hash_partition(")).map(Condition::from_sql)
    };
    let Some(conditions) = rows.iter().map(|row| prunable(row.get(0))).collect::<Option<Vec<_>>>()
    else {
        return Ok(None);
    };

    // A constraint is unusable if it names a type or a function in a schema that the database role
    // may not use. To find out, run a query that contains all the constraints but reads no
    // rows. If one is unusable, that query fails with an error that a retry would not resolve.
    let probe_sql = format!(
        "SELECT FROM {} WHERE false AND {}",
        table.name.sql(),
        Condition::any(conditions.clone())
    );
    match session.batch(&doing, &probe_sql).await {
        Err(failure) if is_persistent(&failure) => Ok(None),
        result => result.map(|()| Some(conditions)),
    }
}
