//! Builds an index on an outbox table for `init`, without blocking writers.
//!
//! PostgreSQL cannot index a partitioned table concurrently. So the table gets an empty index, and
//! each partition's index is built concurrently and attached to it. An interrupted build resumes.
//!
//! The same holds for a TimescaleDB hypertable and its chunks, except that nothing is attached.
//! TimescaleDB's own `transaction_per_chunk` is not used, because it blocks the writers of a chunk
//! for as long as it indexes that chunk.

use std::time::Duration;

use pgoutbox_postgres_client::{
    CANCELED, LIMIT_EXCEEDED, LOCK_NOT_AVAILABLE, Limits, Settings, SqlSession, connect,
};
use pgoutbox_postgres_replication::publication;
use pgoutbox_postgres_replication::quote::literal;
use pgoutbox_postgres_table::{Index, Table};
use pgoutbox_primitives::advice::INIT;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use serde::Deserialize;

use super::TRIAL_COMMENT;

const ERROR_CONTEXT: &str = "creating an index";
const DROP_INVALID_INDEX_FIX: &str = "drop the index that this attempt left: `SELECT indexrelid::regclass FROM pg_index WHERE NOT indisvalid` lists it";

/// Returns the name of the newest non-unique index of the table `$1` for the column `$2`.
///
/// A partial index must have the column in its predicate. `indpred` holds the predicate's parse
/// tree, whose text refers to column number N as `:varattno N`. For any other index, `indpred` is
/// NULL, and the index must start with the column.
const NEWEST_INDEX_SQL: &str = "\
SELECT indexrelid::regclass::text FROM pg_index JOIN pg_attribute ON attrelid = indrelid AND attname = $2
WHERE indrelid = $1 AND NOT indisunique
  AND coalesce(strpos(indpred::text, ':varattno ' || attnum || ' ') > 0, attnum = indkey[0])
ORDER BY indexrelid DESC LIMIT 1";

/// Returns the OID of the newest invalid index of the table `$1` for the column `$2`, matched as in
/// [`NEWEST_INDEX_SQL`]. A partitioned index is invalid until every partition's index is attached.
const INCOMPLETE_INDEX_SQL: &str = "\
SELECT indexrelid::bigint FROM pg_index JOIN pg_attribute ON attrelid = indrelid AND attname = $2
WHERE indrelid = $1 AND NOT indisvalid AND NOT indisunique
  AND coalesce(strpos(indpred::text, ':varattno ' || attnum || ' ') > 0, attnum = indkey[0])
ORDER BY indexrelid DESC LIMIT 1";

/// Returns the next [`UnindexedPartition`], at any depth below the partitioned index `$1`.
///
/// - `tree` lists that index and all indexes that are attached below it.
/// - `next` picks an invalid index in `tree`, and a partition that this index does not cover yet.
/// - `unattached` looks for an index of that partition with the same definition as the parent's
///   index. Only the part from `USING` on (`method`) is compared, which the regular expression `$2`
///   extracts.
const NEXT_PARTITION_SQL: &str = "\
WITH RECURSIVE tree (index) AS (
    SELECT $1::oid UNION ALL SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = index
), next AS MATERIALIZED (
    SELECT tree.index, part.oid, part.relkind
    FROM tree
    JOIN pg_index ON indexrelid = tree.index AND NOT indisvalid
    JOIN pg_inherits ON inhparent = indrelid
    JOIN pg_class AS part ON part.oid = inhrelid AND part.relkind IN ('r', 'p')
    WHERE NOT EXISTS (SELECT FROM pg_index AS own JOIN pg_inherits AS link ON link.inhrelid = own.indexrelid
                      WHERE own.indrelid = part.oid AND link.inhparent = tree.index)
    ORDER BY part.oid LIMIT 1)
SELECT next.index::regclass::text AS parent, next.oid::regclass::text AS table, next.relkind = 'p' AS is_partitioned,
       (SELECT indexrelid::regclass::text FROM pg_index
        WHERE indrelid = next.oid AND (indisvalid OR next.relkind = 'p') AND NOT indisunique
          AND NOT EXISTS (SELECT FROM pg_inherits WHERE inhrelid = indexrelid)
          AND substring(pg_get_indexdef(indexrelid) FROM $2) = method LIMIT 1) AS unattached
FROM next, substring(pg_get_indexdef(next.index) FROM $2) AS method";

/// Returns each [`Chunk`] of the hypertable `$1`. The hypertable's newest valid index for the
/// column `$2` is found as in [`NEWEST_INDEX_SQL`], and compared as in [`NEXT_PARTITION_SQL`] with
/// the regular expression `$3`.
const CHUNKS_SQL: &str = "\
WITH newest AS MATERIALIZED (
    SELECT substring(pg_get_indexdef(indexrelid) FROM $3) AS method
    FROM pg_index JOIN pg_attribute ON attrelid = indrelid AND attname = $2
    WHERE indrelid = $1 AND indisvalid AND NOT indisunique
      AND coalesce(strpos(indpred::text, ':varattno ' || attnum || ' ') > 0, attnum = indkey[0])
    ORDER BY indexrelid DESC LIMIT 1)
SELECT chunk.oid::bigint AS oid, chunk.oid::regclass::text AS table,
       has_schema_privilege(chunk.relnamespace, 'CREATE') AS may_create_index,
       EXISTS (SELECT FROM newest WHERE NOT EXISTS (
           SELECT FROM pg_index
           WHERE indrelid = chunk.oid AND indisvalid AND substring(pg_get_indexdef(indexrelid) FROM $3) = method))
           AS lacks_parent_index
FROM pg_inherits JOIN pg_class AS chunk ON chunk.oid = inhrelid AND chunk.relkind = 'r'
WHERE inhparent = $1
ORDER BY chunk.oid DESC";

/// Returns a row if TimescaleDB is older than 2.12. It then ignores `ON ONLY`, and indexes all
/// chunks while their writers wait.
const OLD_TIMESCALEDB_SQL: &str = "\
SELECT FROM pg_extension WHERE extname = 'timescaledb' AND extversion ~ '^2[.]([0-9]|1[01])[.]'";

/// Matches an index definition, and captures what follows the table's name, which may be quoted.
const USING_CLAUSE_REGEX: &str =
    r#"^CREATE INDEX (?:"[^"]*"|[^" ])+ ON (?:ONLY )?(?:"[^"]*"|[^" ])+ (USING .*)$"#;

/// A partition that has no index attached to its parent's index. All names are quoted for SQL.
#[derive(Deserialize)]
struct UnindexedPartition {
    /// The index of its parent.
    parent: String,
    table: String,
    is_partitioned: bool,
    /// A matching index that is not attached yet.
    unattached: Option<String>,
}

/// A chunk of a hypertable.
#[derive(Deserialize)]
struct Chunk {
    oid: u32,
    /// Its name, quoted for SQL.
    table: String,
    /// Whether the role has `CREATE` on its schema, which even the hypertable's owner may lack.
    may_create_index: bool,
    /// Whether the hypertable has an index for the wanted column that this chunk lacks.
    lacks_parent_index: bool,
}

#[derive(Debug)]
pub struct IndexBuilder {
    session: SqlSession,
    /// Whether the SQL session goes through a connection pooler, where the role's timeouts remain
    /// in effect.
    is_pooled: bool,
    /// How long a statement that needs a lock is retried.
    timeout: Duration,
}

impl IndexBuilder {
    /// Connects, and disables the timeouts unless the connection goes through a pooler. They must
    /// be disabled for the whole SQL session, because a concurrent build cannot run inside a
    /// transaction.
    #[boxed]
    pub async fn connect(
        settings: &Settings,
        application_name: &str,
        timeout: Duration,
    ) -> Result<Self, Failure> {
        // With `may_be_pooled: false`, a login through a pooler fails. Trying that first reveals
        // whether there is a pooler.
        let direct = Settings { may_be_pooled: false, ..settings.clone() };
        let session = match connect(&direct, application_name).await {
            Err(_) if settings.may_be_pooled => connect(settings, application_name).await?,
            session => session?,
        };
        let is_pooled = !session.is_dedicated();
        if !is_pooled {
            // Zero disables `statement_timeout` and `lock_timeout`.
            let no_timeouts =
                Limits::INHERITED.with_statement(Duration::ZERO).with_lock(Duration::ZERO);
            session.set_limits(ERROR_CONTEXT, no_timeouts).await?;
        }
        Ok(Self { session, is_pooled, timeout })
    }

    /// Builds `index` on `table` and all its partitions or chunks. Returns the OIDs of the tables
    /// that have got an index which must be dropped by its own name.
    #[boxed]
    pub async fn build(&self, table: &Table, index: &Index) -> Result<Vec<u32>, Failure> {
        if table.is_partitioned {
            self.build_on_partitions(table, index).await?;
        } else if publication::is_hypertable(&self.session, &table.name).await? {
            return self.build_on_chunks(table, index).await;
        } else {
            self.create(&table.name.sql(), index, table.is_partitioned).await?;
        }
        Ok(vec![table.oid])
    }

    /// Gives the hypertable an empty index, which TimescaleDB copies to each later chunk, and then
    /// indexes the existing chunks. Returns the OIDs of the tables that it has indexed.
    async fn build_on_chunks(&self, table: &Table, index: &Index) -> Result<Vec<u32>, Failure> {
        let name = table.name.sql();
        let mut chunks = self.chunks(table, index).await?;
        let refusal = |obstacle: &str, remedy: &str| {
            let message = format!(
                "{ERROR_CONTEXT}: {obstacle} index the chunks of hypertable `{}` concurrently",
                table.name
            );
            Failure::fixable(message).fix(format!(
                "{remedy}; or, if the writers of each chunk may wait while it is indexed, run \
                 `SET lock_timeout = '500ms'` and `CREATE INDEX ON {name} {}`, and repeat this command",
                index.definition_per_chunk()
            ))
        };
        let is_old =
            self.session.query_opt(ERROR_CONTEXT, OLD_TIMESCALEDB_SQL, &[]).await?.is_some();
        if is_old && !chunks.is_empty() {
            return Err(refusal("TimescaleDB before 2.12 cannot", "upgrade TimescaleDB"));
        }
        if chunks.iter().any(|chunk| !chunk.may_create_index) {
            let remedy = format!("run `{INIT} --url ADMIN` as a superuser");
            return Err(refusal("this role may not", &remedy));
        }

        let mut indexed_oids = Vec::new();
        let was_interrupted = chunks.iter().any(|chunk| chunk.lacks_parent_index);
        if !was_interrupted {
            self.create(&name, index, /* is_parent */ true).await?;
            indexed_oids.push(table.oid);
            chunks = self.chunks(table, index).await?;
        }
        for chunk in chunks.iter().filter(|chunk| chunk.lacks_parent_index) {
            self.create(&chunk.table, index, /* is_parent */ false).await?;
            indexed_oids.push(chunk.oid);
        }
        Ok(indexed_oids)
    }

    async fn chunks(&self, table: &Table, index: &Index) -> Result<Vec<Chunk>, Failure> {
        self.session
            .read(ERROR_CONTEXT, CHUNKS_SQL, &[&table.oid, &index.column, &USING_CLAUSE_REGEX])
            .await
    }

    async fn build_on_partitions(&self, table: &Table, index: &Index) -> Result<(), Failure> {
        // If an interrupted build has left an incomplete index, that one is completed instead.
        if self.incomplete_index_oid(table, index).await?.is_none() {
            self.create(&table.name.sql(), index, table.is_partitioned).await?;
        }
        // If the partitioned table has no partitions yet, its index is valid immediately.
        let Some(root) = self.incomplete_index_oid(table, index).await? else { return Ok(()) };
        // A partition takes two iterations: one creates its index, and the next finds and attaches
        // it.
        let mut last_indexed: Option<String> = None;
        while let Some(UnindexedPartition { parent, table, is_partitioned, unattached }) = self
            .session
            .read(ERROR_CONTEXT, NEXT_PARTITION_SQL, &[&root, &USING_CLAUSE_REGEX])
            .await?
            .pop()
        {
            if let Some(partition_index) = unattached {
                let attach = format!("ALTER INDEX {parent} ATTACH PARTITION {partition_index}");
                self.session.ddl(ERROR_CONTEXT, &attach, self.timeout).await?;
            } else if last_indexed.as_ref() != Some(&table) {
                self.create(&table, index, is_partitioned).await?;
                last_indexed = Some(table);
            } else {
                // The index that was just created does not match the parent's index.
                let message =
                    format!("{ERROR_CONTEXT}: the incomplete index {parent} has other columns");
                let fix = format!("complete it, or `DROP INDEX {parent}`; then `{INIT}`");
                return Err(Failure::fixable(message).fix(fix));
            }
        }
        Ok(())
    }

    /// Sets [`TRIAL_COMMENT`] on the index that [`Self::build`] has just built on the table
    /// `table_oid`, so that `drop` removes it with the trial.
    #[boxed]
    pub async fn label_as_trial(&self, table_oid: u32, index: &Index) -> Result<(), Failure> {
        let row = self
            .session
            .query_one(ERROR_CONTEXT, NEWEST_INDEX_SQL, &[&table_oid, &index.column])
            .await?;
        let name: &str = row.get(0);
        let comment = format!("COMMENT ON INDEX {name} IS {}", literal(TRIAL_COMMENT));
        self.session.ddl(ERROR_CONTEXT, &comment, self.timeout).await
    }

    async fn incomplete_index_oid(
        &self,
        table: &Table,
        index: &Index,
    ) -> Result<Option<i64>, Failure> {
        let row = self
            .session
            .query_opt(ERROR_CONTEXT, INCOMPLETE_INDEX_SQL, &[&table.oid, &index.column])
            .await?;
        Ok(row.map(|row| row.get(0)))
    }

    /// Creates the index on the one relation with the quoted name `table`: empty if it is a parent,
    /// whose rows are all in its partitions or chunks, or else concurrently.
    async fn create(&self, table: &str, index: &Index, is_parent: bool) -> Result<(), Failure> {
        let definition = format!("{table} {}", index.definition());
        if is_parent {
            let create = format!("CREATE INDEX ON ONLY {definition}");
            return self.session.ddl(ERROR_CONTEXT, &create, self.timeout).await;
        }
        let create = format!("CREATE INDEX CONCURRENTLY ON {definition}");
        self.session.outside_transaction(ERROR_CONTEXT, &create).await.map_err(|failure| {
            match failure.error_code() {
                Some(CANCELED | LOCK_NOT_AVAILABLE) if self.is_pooled => failure.fix(
                    format!("the role's timeouts apply behind a pooler; connect directly with `{INIT} --url ADMIN`, then {DROP_INVALID_INDEX_FIX}"),
                ),
                Some(LIMIT_EXCEEDED) => failure.fix(format!(
                    "raise `maintenance_work_mem` or `temp_file_limit` for this role, run `{INIT}` again, then {DROP_INVALID_INDEX_FIX}"
                )),
                _ => failure,
            }
        })
    }
}
