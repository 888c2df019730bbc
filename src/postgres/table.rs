//! The one description of an outbox table, and the one reader of its rows.

mod snapshot;
mod incarnation;
mod statements;
mod index;
mod column;
mod creation_time;
mod mark;
mod other_status;
mod rewrite;
mod baseline;
mod progress;
mod leftovers;
mod sequence;
mod ordering_key;
mod shard_key;
mod catalog;
pub mod page;
mod digest;
pub mod sql;
pub mod scan;

use std::sync::Arc;

use postgres_protocol::escape::escape_identifier;

pub use self::baseline::Baseline;
pub use self::catalog::Catalog;
use self::column::TableColumn;
pub use self::digest::{Digests, digest, digest_columns};
pub use self::incarnation::{Incarnation, RESTARTED};
pub use self::index::Index;
pub use self::leftovers::Leftovers;
pub use self::mark::Mark;
pub use self::ordering_key::{key_part, output_text};
pub use self::other_status::OtherStatus;
pub use self::progress::Progress;
pub use self::rewrite::precedes_rewrite;
pub use self::sequence::UnorderedSequence;
pub use self::shard_key::ShardKey;
pub use self::snapshot::PgSnapshot;
pub use self::statements::mark_grant_sql;
use crate::config::TableConfig;
use crate::outbox::{Shape, types};
use crate::postgres::replication::quote::{TableName, literal};
use crate::primitives::advice::INIT;
use crate::primitives::failure::Failure;

#[derive(Clone, Debug)]
pub struct Table {
    pub oid: u32,
    pub name: TableName,
    pub config: TableConfig,
    /// The configuration lists it by name, not through a pattern.
    pub is_named: bool,
    /// May lack required roles; see [`Table::check_shape`].
    pub shape: Arc<Shape>,
    columns: Vec<TableColumn>,
    /// The column with the event ID.
    pub id: String,
    /// The identity or serial column.
    pub order: Option<String>,
    /// Its sequence, if that may not follow the order of the inserts.
    pub unordered_sequence: Option<UnorderedSequence>,
    /// The `xid8` column that defaults to the writer's transaction.
    pub xid: Option<String>,
    /// The columns of the primary key, or else of a unique index.
    key: Option<Vec<String>>,
    /// The OIDs of the table and of its partitions or inheritance children.
    pub members: Vec<u32>,
    /// The partitions that a pattern would match if they were detached.
    pub matching_partitions: Vec<u32>,
    pub is_partitioned: bool,
    /// The session's role has the privileges to read it.
    is_granted: bool,
    /// Row-level security applies to that role.
    pub hides_rows: bool,
    /// The shard's predicate, or else the publication's row filter, in SQL.
    pub filter: Option<String>,
    /// `None` unless the relay is one of several shards.
    pub shard_key: Option<Result<ShardKey, Failure>>,
    /// Changes whenever the publication may have omitted rows. `None` while it does not cover the table.
    pub fingerprint: Option<String>,
    /// The transactions that wrote the catalog rows behind the fingerprint.
    pub covered_by: Vec<u32>,
}

impl Table {
    /// Fails if events cannot be built from the table's columns.
    pub fn check_shape(&self) -> Result<(), Failure> {
        Shape::resolve(&self.config, self.shape.columns.clone())?;
        self.shard_key.clone().transpose().map(drop)
    }

    pub fn valid_shard_key(&self) -> Option<&ShardKey> {
        self.shard_key.as_ref()?.as_ref().ok()
    }

    /// The status column by which the table is polled, or `None` if it is polled by transaction.
    ///
    /// # Errors
    ///
    /// The table supports neither.
    pub fn polling_mark(&self) -> Result<Option<Mark>, Failure> {
        self.check_shape()?;
        if self.config.mark.is_none() && self.transaction_columns().is_some() {
            return Ok(None);
        }
        let mark = Mark::of(self)?.ok_or_else(|| self.unpollable())?;
        if let (None, Some(column)) = (&mark.values, self.column(&mark.column)) {
            column.check_null_means_unsent(&self.name)?;
        }
        Ok(Some(mark))
    }

    /// The quoted `xid` and order columns, if the table has both.
    pub fn transaction_columns(&self) -> Option<(String, String)> {
        Some((escape_identifier(self.xid.as_ref()?), self.order_sql()?))
    }

    pub fn order_sql(&self) -> Option<String> {
        self.order.as_deref().map(escape_identifier)
    }

    /// Identifies the order column: unlike its name, this changes when the column is dropped and added again.
    pub fn order_number(&self) -> Option<i16> {
        Some(self.column(self.order.as_ref()?)?.number)
    }

    /// The same for the `xid` column; 0 without one.
    pub fn xid_number(&self) -> i16 {
        self.xid.as_deref().and_then(|xid| self.column(xid)).map_or(0, |it| it.number)
    }

    pub fn created_at_sql(&self) -> Option<String> {
        Some(escape_identifier(&self.columns.get(self.shape.created_at?)?.name))
    }

    pub fn has_column(&self, name: &str) -> bool {
        self.column(name).is_some()
    }

    pub fn has_nullable_order(&self) -> bool {
        self.order.as_deref().and_then(|order| self.column(order)).is_some_and(|it| it.is_nullable)
    }

    /// An SQL condition that the name still denotes this table.
    pub fn is_same(&self) -> String {
        format!("{}::regclass::oid = '{}'", literal(&self.name.sql()), self.oid)
    }

    /// An SQL condition for the rows with these event IDs, which can use an index for the usual types.
    pub fn has_id_in(&self, ids: &[String]) -> String {
        let id = escape_identifier(&self.id);
        let id = match self.column(&self.id).map(|column| column.type_oid).unwrap_or_default() {
            types::UUID | types::INT8 | types::INT4 | types::INT2 | types::NUMERIC => id,
            types::TEXT | types::VARCHAR | types::BPCHAR | types::BYTEA => id,
            // Its equality operator may be outside `pg_catalog`.
            _ => format!("concat({id})"),
        };
        let ids: Vec<_> = ids.iter().map(|id| literal(id)).collect();
        if ids.is_empty() { "false".to_owned() } else { format!("{id} IN ({})", ids.join(", ")) }
    }

    /// An SQL condition that is false for this one event.
    pub fn other_than(&self, id: &str) -> String {
        format!("{}::text IS DISTINCT FROM {}", escape_identifier(&self.id), literal(id))
    }

    /// Whether the session's role can read every row.
    pub fn may_select(&self) -> bool {
        self.is_granted && !self.hides_rows
    }

    /// The statements that let `role` read every row.
    pub fn select_fix(&self, role: &str) -> String {
        let schema = escape_identifier(&self.name.schema);
        let role = escape_identifier(role);
        if self.is_granted && self.hides_rows {
            return format!("`ALTER ROLE {role} BYPASSRLS`");
        }
        format!(
            "`GRANT USAGE ON SCHEMA {schema} TO {role}`, `GRANT SELECT ON {} TO {role}`",
            self.name.sql()
        )
    }

    fn column(&self, name: &str) -> Option<&TableColumn> {
        self.columns.iter().find(|column| column.name == name)
    }

    fn unpollable(&self) -> Failure {
        let name = &self.name;
        let table = self.name.sql();
        let mut changes = Vec::new();
        if self.order.is_none() {
            changes.push("ADD COLUMN seq bigint GENERATED BY DEFAULT AS IDENTITY");
        }
        if self.xid.is_none() {
            changes.extend((!self.has_column("xid")).then_some("ADD COLUMN xid xid8"));
            changes.push("ALTER COLUMN xid SET DEFAULT pg_current_xact_id()");
        }
        let duplicates = match self.xid.is_none() && !self.has_column("xid") {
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
            "`ALTER TABLE {table} {}`, `{INIT}`{duplicates}; or configure a \
             status column with `mark: processed_at` for `{name}`",
            changes.join(", ")
        ))
    }
}
