//! Describes what a publication omits of one table, and how to fix that.

use postgres_protocol::escape::escape_identifier;

use super::alter_publication_fix;
use crate::publication::family::{Persistence, RelationKind};
use crate::quote::TableName;

/// What a publication publishes of one table.
pub(super) struct TableCoverage {
    pub(super) kind: RelationKind,
    pub(super) persistence: Persistence,
    /// Whether rows are streamed under the table's own name.
    pub(super) is_published: bool,
    /// The condition for rows that are published, in SQL.
    pub(super) row_filter: Option<String>,
    pub(super) published_columns: Vec<String>,
    /// The generated columns, stored or virtual, that are not published.
    pub(super) unpublished_generated_columns: Vec<String>,
    /// The virtual generated columns, which can never be published.
    pub(super) virtual_columns: Vec<String>,
    /// The ordinary columns that the publication's column list leaves out.
    pub(super) unpublished_columns: Vec<String>,
    /// Whether rows are streamed under the names of partitions, because
    /// `publish_via_partition_root` is off.
    pub(super) publishes_partitions: bool,
    pub(super) unlogged_partition: Option<TableName>,
    /// The relations without a replica identity, among the table and its partitions.
    pub(super) without_replica_identity: Vec<TableName>,
    pub(super) partitions: Vec<TableName>,
    /// The `ALTER PUBLICATION` clause that removes only this table from the `EXCEPT` list. It is
    /// `Some` exactly for a publication `FOR ALL TABLES`.
    pub(super) include_clause: Option<String>,
    /// The `GRANT` statements for what the connected role lacks to read and maintain the table.
    pub(super) missing_grants: Vec<String>,
}

impl TableCoverage {
    /// Returns `(problem, fix)` for the first reason why the table's rows, or its required
    /// `columns`, are not streamed. The problem continues a sentence that starts with the
    /// table's name.
    pub(super) fn first_omission(
        &self,
        table: &TableName,
        publication: &str,
        columns: &[String],
    ) -> Option<(String, String)> {
        let table = table.sql();
        // Find the required columns that are not published. The generated ones are kept apart,
        // because they need another fix.
        let (generated, plain): (Vec<&String>, Vec<&String>) =
            columns.iter().partition(|column| self.unpublished_generated_columns.contains(column));
        let mut omitted_columns = plain;
        // A column that no longer exists under this name is not the publication's fault.
        omitted_columns.retain(|column| self.unpublished_columns.contains(column));

        let omission = if let Some(kind) = self.unpublishable_kind() {
            let problem = format!("is {kind}, which PostgreSQL does not replicate");
            (problem, "use an ordinary table instead".to_owned())
        } else if let Some(partition) = &self.unlogged_partition {
            let problem = format!(
                "has the unlogged partition `{partition}`, which PostgreSQL does not replicate"
            );
            (problem, format!("`ALTER TABLE {} SET LOGGED`", partition.sql()))
        } else if self.is_unlisted() {
            let problem = format!("is not in publication `{publication}`");
            (problem, self.publish_fix(publication, &format!("ADD TABLE {table}")))
        } else if !self.is_published && self.publishes_partitions {
            // The relay cannot rely on partition names: once a partition is dropped, the catalogs
            // no longer say which table it was part of.
            let problem = format!(
                "is partitioned and publication `{publication}` has `publish_via_partition_root` \
                 off, so its rows would be published under the partition names"
            );
            (problem, self.publish_fix(publication, "SET (publish_via_partition_root = true)"))
        } else if !self.is_published {
            // The only remaining case is a publication `FOR ALL TABLES` that names this table in
            // its `EXCEPT` list.
            let include = self.include_clause.as_deref().unwrap_or_default();
            (
                format!("is excluded from publication `{publication}`"),
                self.publish_fix(publication, include),
            )
        } else if !omitted_columns.is_empty() {
            let problem =
                format!("is published by `{publication}` without {}", backticked(&omitted_columns));
            (problem, self.add_columns_fix(&omitted_columns, &table, publication))
        } else if let Some(column) = generated.iter().find(|it| self.virtual_columns.contains(it)) {
            let problem =
                format!("has the virtual generated column `{column}`, which is not replicated");
            (problem, "make it a `STORED` generated column or an ordinary column".to_owned())
        } else if !generated.is_empty() {
            let problem = format!(
                "has generated columns, which are not replicated: {}",
                backticked(&generated)
            );
            let publish =
                alter_publication_fix(publication, "SET (publish_generated_columns = stored)");
            (
                problem,
                format!("make them ordinary columns, or on PostgreSQL 18 or newer run {publish}"),
            )
        } else {
            return None;
        };
        Some(omission)
    }

    /// Returns the fix that publishes the table with this `clause` of `ALTER PUBLICATION`. Any
    /// missing grants are part of the same transaction, so that the relay can backfill the
    /// table before it streams newer rows.
    fn publish_fix(&self, publication: &str, clause: &str) -> String {
        if self.missing_grants.is_empty() {
            return alter_publication_fix(publication, clause);
        }
        let publication = escape_identifier(publication);
        let grants = self.missing_grants.join("; ");
        format!("`BEGIN; ALTER PUBLICATION {publication} {clause}; {grants}; COMMIT`")
    }

    /// Returns the fix that adds `columns` to the table's column list, and keeps its row filter.
    fn add_columns_fix(&self, columns: &[&String], table: &str, publication: &str) -> String {
        let publication = escape_identifier(publication);
        let columns = self.published_columns.iter().chain(columns.iter().copied());
        let columns: Vec<_> = columns.map(|column| escape_identifier(column)).collect();
        let filter = self.row_filter.as_ref().map(|filter| format!(" WHERE ({filter})"));
        format!(
            "`BEGIN; ALTER PUBLICATION {publication} DROP TABLE {table}; \
             ALTER PUBLICATION {publication} ADD TABLE {table} ({}){}; COMMIT`",
            columns.join(", "),
            filter.unwrap_or_default()
        )
    }

    /// Describes the table's row filter and column list, such as "only where …, without …". `None`
    /// if they exclude nothing.
    pub(super) fn restriction(&self) -> Option<String> {
        let mut parts = Vec::new();
        if let Some(filter) = &self.row_filter {
            parts.push(format!("only where {filter}"));
        }
        let columns: Vec<_> = self.unpublished_columns.iter().collect();
        if !columns.is_empty() {
            parts.push(format!("without {}", backticked(&columns)));
        }
        (!parts.is_empty()).then(|| parts.join(", "))
    }

    /// Whether the table's row filter is the SQL condition `wanted`, apart from the casts and
    /// quotes that the server prints differently.
    pub(super) fn has_filter(&self, wanted: &str) -> bool {
        self.row_filter.as_ref().is_some_and(|filter| super::super::is_same_filter(filter, wanted))
    }

    /// Whether the table is not published, and `ALTER PUBLICATION … ADD TABLE` would publish it.
    pub(super) fn is_unlisted(&self) -> bool {
        let is_left_out = !self.is_published && !self.publishes_partitions;
        let is_for_all_tables = self.include_clause.is_some();
        is_left_out && !is_for_all_tables && self.unpublishable_kind().is_none()
    }

    /// Names the kind of relation, such as "a view", if PostgreSQL cannot replicate it.
    fn unpublishable_kind(&self) -> Option<&'static str> {
        match self.kind {
            RelationKind::Ordinary | RelationKind::Partitioned => match self.persistence {
                Persistence::Permanent => None,
                Persistence::Unlogged => Some("an unlogged table"),
                Persistence::Temporary => Some("a temporary table"),
            },
            RelationKind::View => Some("a view"),
            RelationKind::Foreign => Some("a foreign table"),
            RelationKind::Other => Some("a non-table relation"),
        }
    }
}

fn backticked(columns: &[&String]) -> String {
    let quoted: Vec<String> = columns.iter().map(|column| format!("`{column}`")).collect();
    quoted.join(", ")
}
