//! Derives a table's *coverage* from the system catalogs: which of its rows and columns a
//! publication streams.
//!
//! `facts.sql` takes a list of *requested* tables, and returns one row for each of them and for
//! each of their inheritance children. The query only collects facts. The rules are in Rust, so
//! that they can be tested without a server.

#[cfg(test)]
mod tests;

use serde::Deserialize;

use super::table::TableCoverage;
use crate::publication::family::{Family, RelationKind};
use crate::publication::{TREE_SQL, family_sql};
use crate::quote::TableName;

const FACTS_SQL: &str = include_str!("facts.sql");

/// A row of `facts.sql`.
#[derive(Debug, Deserialize)]
pub(super) struct RelationFacts {
    /// The position, in the list of requested tables, of this table or of the table that it
    /// inherits from.
    pub(super) index: usize,
    /// The name of the inheritance child that this row describes, or `None` if the row describes
    /// the requested table itself.
    pub(super) child: Option<TableName>,
    /// The publication, and its entries for this table, its ancestors and its inheritance
    /// children.
    family: Family,
    /// The table itself, and its partitions at any depth.
    partition_tree: Vec<PartitionTreeNode>,
    columns: Vec<AttributeRow>,
    /// The publication has `publish_generated_columns = stored`.
    publishes_generated: bool,
    /// The tables that a publication of all tables excludes, from PostgreSQL 19 on.
    exceptions: Vec<ExcludedTable>,
    /// The `GRANT` statements for what the connected role lacks to read and maintain the table.
    #[serde(default)]
    missing_grants: Vec<String>,
}

#[derive(Debug, Deserialize)]
struct PartitionTreeNode {
    name: TableName,
    /// False for the table itself.
    is_partition: bool,
    kind: RelationKind,
    /// Whether the publication has an entry for this table or for its schema.
    is_listed: bool,
    has_replica_identity: bool,
}

/// A row of `pg_attribute`.
#[derive(Debug, Deserialize)]
struct AttributeRow {
    name: String,
    number: i16,
    generated: Option<GeneratedKind>,
}

/// `pg_attribute.attgenerated`.
#[derive(Debug, PartialEq, Eq, Deserialize)]
enum GeneratedKind {
    #[serde(rename = "s")]
    Stored,
    #[serde(other)]
    Virtual,
}

#[derive(Debug, Deserialize)]
struct ExcludedTable {
    oid: u32,
    /// The table's name, quoted for SQL.
    sql_name: String,
}

impl RelationFacts {
    /// Returns `facts.sql`, with the subqueries `family.sql` and `tree.sql` in place of its
    /// placeholders.
    pub(super) fn sql() -> String {
        FACTS_SQL.replace("$family$", &family_sql()).replace("$tree$", TREE_SQL)
    }

    pub(super) fn coverage(&self) -> TableCoverage {
        let family = &self.family;
        let is_published = family.is_published();
        let is_streamed = |column: &AttributeRow| is_published && self.includes_column(column);
        let leaves = self.partition_tree.iter().filter(|node| node.kind == RelationKind::Ordinary);
        let without_identity = leaves.filter(|node| !node.has_replica_identity);
        TableCoverage {
            kind: family.table.kind,
            persistence: family.table.persistence,
            is_published,
            row_filter: if is_published { family.row_filter.clone() } else { None },
            published_columns: self.column_names(is_streamed),
            unpublished_generated_columns: self
                .column_names(|column| column.generated.is_some() && !is_streamed(column)),
            virtual_columns: self
                .column_names(|column| column.generated == Some(GeneratedKind::Virtual)),
            unpublished_columns: self.column_names(|column| {
                is_published && column.generated.is_none() && !is_streamed(column)
            }),
            publishes_partitions: self.publishes_partitions(),
            unlogged_partition: family.unlogged_partition.clone(),
            without_replica_identity: without_identity.map(|node| node.name.clone()).collect(),
            partitions: self.partitions().map(|node| node.name.clone()).collect(),
            include_clause: family.has_all_tables().then(|| self.include_clause()),
            missing_grants: self.missing_grants.clone(),
        }
    }

    fn partitions(&self) -> impl Iterator<Item = &PartitionTreeNode> {
        self.partition_tree.iter().filter(|node| node.is_partition)
    }

    fn column_names(&self, is_wanted: impl Fn(&AttributeRow) -> bool) -> Vec<String> {
        let wanted = self.columns.iter().filter(|column| is_wanted(column));
        wanted.map(|column| column.name.clone()).collect()
    }

    /// Whether the column is streamed, provided that the table is.
    fn includes_column(&self, column: &AttributeRow) -> bool {
        if let Some(list) = self.family.column_list() {
            return list.contains(&column.number);
        }
        match column.generated {
            None => true,
            Some(GeneratedKind::Stored) => self.publishes_generated,
            Some(GeneratedKind::Virtual) => false,
        }
    }

    /// Whether rows are streamed under the names of partitions, for lack of
    /// `publish_via_partition_root`.
    fn publishes_partitions(&self) -> bool {
        if self.family.is_via_root() {
            return false;
        }
        let has_leaves = self.partitions().any(|node| node.kind == RelationKind::Ordinary);
        if has_leaves && self.family.is_included() {
            return true;
        }
        // A partition may also be listed on its own. In a publication of all tables, that entry
        // would exclude the partition instead.
        !self.family.has_all_tables() && self.partitions().any(|node| node.is_listed)
    }

    /// Returns the clause of `ALTER PUBLICATION` that removes this table and its ancestors from the
    /// `EXCEPT` list, and keeps the others.
    fn include_clause(&self) -> String {
        let others =
            self.exceptions.iter().filter(|table| !self.family.is_table_or_ancestor(table.oid));
        let names: Vec<&str> = others.map(|table| table.sql_name.as_str()).collect();
        if names.is_empty() {
            return "SET ALL TABLES".to_owned();
        }
        format!("SET ALL TABLES EXCEPT (TABLE {})", names.join(", "))
    }
}
