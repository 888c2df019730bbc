//! Describes outbox tables, reads their rows, and builds the SQL for conditions on them.
//!
//! [`Catalog`] reads a [`Table`] from PostgreSQL's catalog. Sources, background jobs and commands
//! all use that one description, so they agree on what each column means. Two optional columns
//! matter besides those of the event:
//!
//! - The *order column* is an identity or serial column, which gives the order of the inserts.
//! - The *`xid` column* is an `xid8` column that defaults to the ID of the inserting transaction.
//!
//! A table with both can be polled *by transaction*. Any other table needs a status column to be
//! polled. The module `row_order` chooses the *sort column*, in whose order the rows are read.
//!
//! A column's *number* is its `pg_attribute.attnum`, and its *index* is its position in a row. A
//! table's *members* are the table itself and its partitions or inheritance children.
//!
//! | Item | Purpose |
//! |---|---|
//! | [`CatalogCache`] | Lets the steps of one command share the descriptions |
//! | [`OrderTime`] | Sorts the rows of a table whose order column is missing, or does not follow the inserts |
//! | [`Progress`] | Defines which rows are processed |
//! | [`ColumnHistory`] | Follows the columns through renames and other migrations |
//! | [`Baseline`] | Keeps processed rows from being sent again if their `xid` column is NULL or was restored from another server |
//! | [`OtherStatus`] | Finds the rows whose status column has neither of its two configured values, `unsent` and `sent` |
//! | [`Leftovers`] | Records such rows, which the relay has never sent, so that marking and retention spare them |
//! | [`ServerRun`] | Detects a restart or failover of the server |
//! | [`TableStatistics`] | Has the server's counts of inserted and deleted rows |
//! | [`PageSizer`] | Chooses the number of rows in a page, from the sizes of the previous ones |
//! | [`Digests`] | Holds hashes that identify events, whether they were read from the WAL or from a table |
//! | [`precedes_rewrite`] | Builds the SQL that distinguishes new writes from the rows that a table rewrite has copied |
//! | [`output_text`] | Builds the SQL for a column's text as pgoutput sends it |
//! | [`mark_grant_sql`] | Builds the `GRANT` that the relay needs to mark rows |

mod snapshot;
mod server_run;
mod statements;
mod index;
mod column;
mod mentions;
mod local_time;
mod creation_time;
mod order_time;
mod row_order;
mod status_column;
mod other_status;
mod rewrite;
mod baseline;
mod progress;
mod leftovers;
mod sequence;
mod ordering_key;
mod shard_key;
mod history;
mod statistics;
mod catalog;
mod catalog_cache;
mod selection;
mod page_size;
pub mod page;
mod digest;
pub mod sql;
pub mod scan;

use std::sync::Arc;

use pgoutbox_config::TableConfig;
use pgoutbox_outbox::{ColumnHold, MISSING_COLUMN_CODE, Shape, types};
use pgoutbox_postgres_replication::quote::{TableName, literal};
use pgoutbox_primitives::advice::INIT;
use pgoutbox_primitives::failure::Failure;
use postgres_protocol::escape::escape_identifier;

pub use self::baseline::Baseline;
pub use self::catalog::Catalog;
pub use self::catalog_cache::CatalogCache;
use self::column::TableColumn;
pub use self::creation_time::MAX_UTC_OFFSET_MICROS;
pub use self::digest::{Digests, digest, digest_columns};
use self::history::ColumnResolver;
pub use self::history::{ColumnHistory, EventColumn};
pub use self::index::Index;
pub use self::leftovers::Leftovers;
pub use self::local_time::MAX_UTC_OFFSET;
pub use self::mentions::mentions;
pub use self::order_time::{OrderTime, TimeType, interval_sql};
pub use self::ordering_key::{key_part_sql, output_text};
pub use self::other_status::OtherStatus;
pub use self::page_size::PageSizer;
pub use self::progress::Progress;
pub use self::rewrite::{last_rewrite_age, precedes_rewrite};
pub use self::sequence::UnorderedSequence;
pub use self::server_run::{RESTARTED, ServerRun};
pub use self::shard_key::ShardKey;
pub use self::snapshot::PgSnapshot;
pub use self::statements::mark_grant_sql;
pub use self::statistics::{
    CLEANED_ROWS_SUFFIX, MAX_STATISTICS_DELAY_SECONDS, RowCounters, TableStatistics,
};
pub use self::status_column::StatusColumn;

/// An outbox table, as the catalog and the configuration describe it.
#[derive(Clone, Debug)]
pub struct Table {
    pub oid: u32,
    pub name: TableName,
    /// The table's settings, in which the status and retention columns have their current names.
    pub config: TableConfig,
    /// Relates the configured names, and the columns of older rows, to the current columns.
    pub resolver: Arc<ColumnResolver>,
    /// Whether the configuration lists the table by name, rather than through a pattern.
    pub is_named: bool,
    /// The column layout. It may lack required roles; see [`Table::check_shape`].
    pub shape: Arc<Shape>,
    /// Whether a backfill reads the table despite its column hold, so that the events are parked.
    ///
    /// In WAL mode, the whole stream would otherwise wait for that backfill, which every new table
    /// needs. It is safe only if no migration has destroyed or moved any of the rows' values.
    parks_held_rows: bool,
    columns: Vec<TableColumn>,
    /// The name of the column with the event ID.
    pub id_column: String,
    /// The name of the order column.
    pub order_column: Option<String>,
    /// The sequence of the order column, if its values may not follow the order of the inserts.
    pub unordered_sequence: Option<UnorderedSequence>,
    /// The name of the `xid` column.
    pub xid_column: Option<String>,
    /// The columns of the primary key, or else of a unique index.
    unique_key: Option<Vec<String>>,
    /// The OIDs of the table's members.
    pub member_oids: Vec<u32>,
    /// The OIDs of the partitions that a configured table pattern would match if they were
    /// detached.
    pub matching_partitions: Vec<u32>,
    pub is_partitioned: bool,
    /// The quoted name of the role that owns the table.
    owner: String,
    /// Whether the connected database role has `USAGE` on the schema and `SELECT` on the table.
    has_select_privilege: bool,
    /// Whether that role has `USAGE` on the schema and `SELECT` on at least one column.
    has_column_privilege: bool,
    /// Whether row-level security applies to the connected database role.
    pub has_row_security: bool,
    /// The SQL condition for this relay's rows: the shard's predicate, or else the publication's
    /// row filter.
    pub filter: Option<String>,
    /// How rows are assigned to shards, or why they cannot be. It is `None` unless the relay is
    /// one of several shards.
    pub shard_key: Option<Result<ShardKey, Failure>>,
    /// A summary of the catalog rows that put the table in the publication. It changes whenever
    /// the publication may have omitted rows, and is `None` while the publication does not
    /// cover the table.
    pub fingerprint: Option<String>,
    /// The IDs of the transactions that wrote the catalog rows that `fingerprint` summarizes.
    pub coverage_xids: Vec<u32>,
    /// Whether the table was added to the publication by a later transaction than the one that
    /// created it.
    pub is_published_late: bool,
    /// Whether the slot sends all its rows under its own OID, and none under a relative's.
    pub is_streamed_as_itself: bool,
}

impl Table {
    /// Fails if the table has a column hold that keeps its rows in the table.
    fn check_hold(&self) -> Result<(), Failure> {
        match &self.shape.bindings.hold {
            Some(hold) if !self.parks_held_rows => Err(hold_failure(hold)),
            _ => Ok(()),
        }
    }

    /// Fails if a column hold keeps the rows in the table, if the table lacks a column for a
    /// required role, or if its rows cannot be assigned to shards.
    pub fn check_shape(&self) -> Result<(), Failure> {
        self.check_hold()?;
        self.shape.check_required_roles(&self.config)?;
        if let Some(Err(failure)) = &self.shard_key {
            return Err(failure.clone());
        }
        Ok(())
    }

    /// Returns the shard key, or `None` if the relay is not sharded or the table's rows cannot be
    /// assigned to shards.
    pub fn valid_shard_key(&self) -> Option<&ShardKey> {
        self.shard_key.as_ref()?.as_ref().ok()
    }

    /// Returns the status column by which the table is polled, or `None` if it is polled by
    /// transaction.
    ///
    /// # Errors
    ///
    /// Fails if the table cannot be polled in either way.
    pub fn polling_status_column(&self) -> Result<Option<StatusColumn>, Failure> {
        self.check_shape()?;
        // A status column that the setting `mark` names takes precedence over polling by
        // transaction.
        if self.config.mark.is_none() && self.xid_and_order_sql().is_some() {
            return Ok(None);
        }
        let status = StatusColumn::of(self)?.ok_or_else(|| self.unpollable_failure())?;
        // Without configured status values, NULL must stand for an unprocessed row.
        if status.values.is_none()
            && let Some(column) = self.column(&status.column)
        {
            column.check_null_means_unprocessed(&self.name)?;
        }
        Ok(Some(status))
    }

    /// Returns the quoted names of the `xid` column and the order column, if the table has both.
    pub fn xid_and_order_sql(&self) -> Option<(String, String)> {
        Some((escape_identifier(self.xid_column.as_ref()?), self.order_sql()?))
    }

    /// Returns the quoted name of the order column.
    pub fn order_sql(&self) -> Option<String> {
        self.order_column.as_deref().map(escape_identifier)
    }

    /// Returns the `attnum` of the order column. Unlike the name, it changes when the column is
    /// dropped and added again.
    pub fn order_attnum(&self) -> Option<i16> {
        Some(self.column(self.order_column.as_ref()?)?.number)
    }

    /// Returns the `attnum` of the `xid` column, or 0 if the table has none.
    pub fn xid_attnum(&self) -> i16 {
        self.xid_column.as_deref().and_then(|xid| self.column(xid)).map_or(0, |it| it.number)
    }

    /// Returns the quoted name of the column with the row's creation time.
    pub fn created_at_sql(&self) -> Option<String> {
        Some(escape_identifier(&self.columns.get(self.shape.created_at?)?.name))
    }

    pub fn has_column(&self, name: &str) -> bool {
        self.column(name).is_some()
    }

    /// Returns the `attnum` of each column, which tells it from an earlier column of the same name.
    pub fn column_numbers(&self) -> impl Iterator<Item = i16> {
        self.columns.iter().map(|column| column.number)
    }

    /// Whether the table has the column `name`, and it is `NOT NULL`.
    pub fn rejects_null(&self, name: &str) -> bool {
        self.column(name).is_some_and(|column| !column.is_nullable)
    }

    pub fn has_nullable_order(&self) -> bool {
        self.order_column
            .as_deref()
            .and_then(|order| self.column(order))
            .is_some_and(|it| it.is_nullable)
    }

    /// Returns an SQL condition that holds as long as the table's name resolves to the same OID.
    pub fn has_same_oid_sql(&self) -> String {
        format!("{}::regclass::oid = '{}'", literal(&self.name.sql()), self.oid)
    }

    /// Returns an SQL condition for the rows with these event IDs. It can use an index for the
    /// usual ID types.
    pub fn id_in_sql(&self, ids: &[String]) -> String {
        let id = escape_identifier(&self.id_column);
        let id = match self.column(&self.id_column).map_or_default(|column| column.type_oid) {
            types::UUID | types::INT8 | types::INT4 | types::INT2 | types::NUMERIC => id,
            types::TEXT | types::VARCHAR | types::BPCHAR | types::BYTEA => id,
            // Other types are compared as text. Their equality operator may be in an
            // extension's schema, and the relay's `search_path` does not include that.
            _ => format!("concat({id})"),
        };
        let ids: Vec<_> = ids.iter().map(|id| literal(id)).collect();
        if ids.is_empty() { "false".to_owned() } else { format!("{id} IN ({})", ids.join(", ")) }
    }

    /// Returns an SQL condition for all rows except those with the event ID `id`.
    pub fn id_differs_sql(&self, id: &str) -> String {
        format!("{}::text IS DISTINCT FROM {}", escape_identifier(&self.id_column), literal(id))
    }

    /// Whether the connected database role can read every row.
    pub fn may_select(&self) -> bool {
        self.has_select_privilege && !self.has_row_security
    }

    /// Whether the connected database role can read nothing, and a grant would let it read every
    /// row. Column grants and row-level security are deliberate restrictions, so they do not
    /// count.
    pub fn lacks_only_grant(&self) -> bool {
        !self.has_select_privilege && !self.has_column_privilege && !self.has_row_security
    }

    /// Returns the text of a fix, with the statements that let `role` read every row.
    pub fn select_fix(&self, role: &str) -> String {
        let schema = escape_identifier(&self.name.schema);
        let role = escape_identifier(role);
        if self.has_select_privilege && self.has_row_security {
            return format!("`ALTER ROLE {role} BYPASSRLS`");
        }
        format!(
            "`GRANT USAGE ON SCHEMA {schema} TO {role}`, `GRANT SELECT ON {} TO {role}`",
            self.name.sql()
        )
    }

    /// Like [`Self::select_fix`], with all that a relay in WAL mode needs on the table.
    ///
    /// A role without `SELECT` usually has no privilege at all, as on a table that a migration has
    /// replaced. The fix then leaves the remaining grants to `init`.
    pub fn streaming_fix(&self, role: &str) -> String {
        self.with_init_for_jobs(self.select_fix(role))
    }

    /// Like [`Self::streaming_fix`], for a relay that polls. The right to update a status column
    /// has its own statement, because a table that is no longer configured needs it too.
    pub fn polling_fix(&self, role: &str) -> String {
        let mut fix = self.select_fix(role);
        if let Ok(Some(status)) = self.polling_status_column()
            && !self.has_select_privilege
        {
            fix += &format!(", `{}`", mark_grant_sql(&self.name, &status.column, role));
        }
        self.with_init_for_jobs(fix)
    }

    fn with_init_for_jobs(&self, fix: String) -> String {
        let TableConfig { mark, retention, schedule, .. } = &self.config;
        let has_jobs = mark.is_some() || retention.is_some() || schedule.is_some();
        if self.has_select_privilege || !has_jobs {
            return fix;
        }
        format!("{fix}, then `{INIT} --url ADMIN` for any other grant")
    }

    fn column(&self, name: &str) -> Option<&TableColumn> {
        self.columns.iter().find(|column| column.name == name)
    }

    /// Builds the failure for a table that cannot be polled. Its fix adds the missing columns.
    fn unpollable_failure(&self) -> Failure {
        let name = &self.name;
        let table = self.name.sql();
        let mut steps = Vec::new();
        if self.order_column.is_none() {
            steps.push(self.add_order_column_fix());
        }
        if self.xid_column.is_none() {
            let add = if self.has_column("xid") { "" } else { "ADD COLUMN xid xid8, " };
            steps.push(format!(
                "`ALTER TABLE {table} {add}ALTER COLUMN xid SET DEFAULT pg_current_xact_id()`"
            ));
        }

        // Existing rows have NULL in a newly added `xid` column, so the stored progress no longer
        // shows that they were delivered.
        let duplicates_note = match self.xid_column.is_none() && !self.has_column("xid") {
            true => {
                " (a relay that has polled the table before then sends its delivered rows again)"
            }
            false => "",
        };
        Failure::fixable(format!(
            "table `{name}` cannot be polled: it needs an identity column plus an `xid8` column, or \
             a status column such as `processed_at`"
        ))
        .fix(format!(
            "{}, `{INIT} --url ADMIN`{duplicates_note}; or configure a \
             status column with `mark: processed_at` for `{name}`",
            steps.join(", ")
        ))
    }
}

fn hold_failure(hold: &ColumnHold) -> Failure {
    hold.to_failure().code(MISSING_COLUMN_CODE)
}
