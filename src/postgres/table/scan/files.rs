//! The files in which a table stores its rows: its own, and one per partition or inheritance child.

use serde::{Deserialize, Serialize};

use crate::postgres::client::{SqlSession, is_lasting};
use crate::postgres::table::Table;
use crate::postgres::table::sql::Condition;
use crate::primitives::failure::Failure;

/// The code of the failure when a table's rows moved during a scan.
pub const REWRITTEN: &str = "rewritten";

// The file node is read before the size, so a rewrite between the two is noticed later.
const FILES: &str = "\
WITH RECURSIVE tree (oid) AS (SELECT $1::oid UNION SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = tree.oid)
SELECT oid::bigint, relfilenode::bigint AS node, coalesce(pg_relation_size(oid), 0) AS bytes,
       current_setting('block_size')::bigint AS block_size,
       CASE WHEN current_setting('track_counts')::boolean
            THEN pg_stat_get_tuples_inserted(oid) + pg_stat_get_tuples_updated(oid) END AS writes
FROM pg_class WHERE oid = ANY (ARRAY(SELECT oid FROM tree)) AND relfilenode <> 0 AND relpersistence <> 't' ORDER BY oid";

const CONSTRAINTS: &str = "\
SELECT pg_get_partition_constraintdef(oid::oid) FROM unnest($1::bigint[]) WITH ORDINALITY AS given (oid, n) ORDER BY n";

#[derive(Clone, Debug, Deserialize)]
pub struct TableFile {
    pub oid: u32,
    pub bytes: u64,
    node: u32,
    block_size: u64,
    writes: Option<u64>,
}

/// Changes soon after a file gains a row version. It rests on statistics, so it is a hint and no proof.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct FileVersion(u32, u64, u64);

impl TableFile {
    /// The files of the table `root`, which is `table` or one of its partitions.
    pub async fn all(session: &SqlSession, table: &Table, root: u32) -> Result<Vec<Self>, Failure> {
        session.read(&format!("reading the size of `{}`", table.name), FILES, &[&root]).await
    }

    /// `None` if the server collects no statistics.
    pub fn version(&self) -> Option<FileVersion> {
        Some(FileVersion(self.node, self.bytes, self.writes?))
    }

    pub(super) fn bytes_from(&self, block: u64) -> u64 {
        self.bytes.saturating_sub(block * self.block_size)
    }
}

/// Fails if a file or the table itself was replaced. A dropped partition has no rows to miss.
pub(super) async fn check_unmoved(
    session: &SqlSession,
    table: &Table,
    files: &[TableFile],
) -> Result<(), Failure> {
    let (oids, nodes): (Vec<i64>, Vec<i64>) =
        files.iter().map(|it| (i64::from(it.oid), i64::from(it.node))).unzip();
    let sql = format!(
        "SELECT {} AND NOT EXISTS (SELECT FROM unnest($1::bigint[], $2::bigint[]) AS file (oid, node)
                                   WHERE pg_relation_filenode(oid::oid) <> node::oid)",
        table.is_same()
    );
    if session.query_one(&format!("reading `{}`", table.name), &sql, &[&oids, &nodes]).await?.get(0)
    {
        return Ok(());
    }
    let message = format!("table `{}` was rewritten or truncated during its scan", table.name);
    Err(Failure::transient(message).code(REWRITTEN).fix("run the command again"))
}

/// For each of these partitions, a condition by which the planner prunes the others. `None` unless all have one.
pub(super) async fn constraints(
    session: &SqlSession,
    table: &Table,
    oids: &[u32],
) -> Result<Option<Vec<Condition>>, Failure> {
    if oids.is_empty() || !table.is_partitioned {
        return Ok(oids.is_empty().then(Vec::new));
    }
    let doing = format!("reading the partitions of `{}`", table.name);
    let oids: Vec<i64> = oids.iter().copied().map(i64::from).collect();
    let rows = session.query(&doing, CONSTRAINTS, &[&oids]).await?;
    let prunable = |text: Option<&str>| {
        text.filter(|it| !it.contains("satisfies_hash_partition(")).map(Condition::from_sql)
    };
    let Some(all) = rows.iter().map(|row| prunable(row.get(0))).collect::<Option<Vec<_>>>() else {
        return Ok(None);
    };
    // A constraint can name a type or a function in a schema that the role may not use.
    let trial =
        format!("SELECT FROM {} WHERE false AND {}", table.name.sql(), Condition::any(all.clone()));
    match session.batch(&doing, &trial).await {
        Err(failure) if is_lasting(&failure) => Ok(None),
        result => result.map(|()| Some(all)),
    }
}
