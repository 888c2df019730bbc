//! What a publication leaves out of one table, and how to fix that.

use postgres_protocol::escape::escape_identifier;

use super::alter;
use crate::postgres::replication::publication::family::{Persistence, RelationKind};
use crate::postgres::replication::quote::TableName;

/// What a publication publishes of one table.
pub(super) struct TableCoverage {
    pub(super) kind: RelationKind,
    pub(super) persistence: Persistence,
    pub(super) is_published: bool,
    /// The condition for rows that are published, in SQL.
    pub(super) row_filter: Option<String>,
    pub(super) published_columns: Vec<String>,
    /// Generated ones that are not published.
    pub(super) generated_columns: Vec<String>,
    /// Those that are in no row.
    pub(super) virtual_columns: Vec<String>,
    /// Others that a column list leaves out.
    pub(super) unpublished_columns: Vec<String>,
    pub(super) publishes_partitions: bool,
    pub(super) unlogged_partition: Option<TableName>,
    /// The table or partitions of it that have no replica identity.
    pub(super) keyless: Vec<TableName>,
    pub(super) partitions: Vec<TableName>,
    /// For a publication of all tables: the change that includes this one too, and still leaves out the
    /// others.
    pub(super) include: Option<String>,
}

impl TableCoverage {
    /// The first thing that is missing, if anything is, and how to fix it.
    pub(super) fn gap(
        &self,
        table: &TableName,
        publication: &str,
        columns: &[String],
    ) -> Option<(String, String)> {
        let table = table.sql();
        let (generated, plain): (Vec<&String>, Vec<&String>) =
            columns.iter().partition(|column| self.generated_columns.contains(column));
        let mut left_out = plain;
        left_out.retain(|column| !self.published_columns.contains(column));
        Some(if let Some(kind) = self.why_unpublishable() {
            let what = format!("is {kind}, which PostgreSQL does not replicate");
            (what, "use an ordinary table instead".to_owned())
        } else if let Some(partition) = &self.unlogged_partition {
            let what = format!(
                "has the unlogged partition `{partition}`, which PostgreSQL does not replicate"
            );
            (what, format!("`ALTER TABLE {} SET LOGGED`", partition.sql()))
        } else if self.is_unlisted() {
            let what = format!("is not in publication `{publication}`");
            (what, alter(publication, &format!("ADD TABLE {table}")))
        } else if !self.is_published && self.publishes_partitions {
            // Once a partition is dropped, its name no longer leads back to the table.
            let what = format!(
                "is partitioned and publication `{publication}` has `publish_via_partition_root` \
                 off, so its rows would be published under the partition names"
            );
            (what, alter(publication, "SET (publish_via_partition_root = true)"))
        } else if !self.is_published {
            let include = self.include.as_deref().unwrap_or_default();
            (format!("is excluded from publication `{publication}`"), alter(publication, include))
        } else if !left_out.is_empty() {
            let what = format!("is published by `{publication}` without {}", backticked(&left_out));
            (what, self.publish_too(&left_out, &table, publication))
        } else if let Some(column) = generated.iter().find(|it| self.virtual_columns.contains(it)) {
            let what =
                format!("has the virtual generated column `{column}`, which is not replicated");
            (what, "make it a `STORED` generated column or an ordinary column".to_owned())
        } else if !generated.is_empty() {
            let what = format!(
                "has generated columns, which are not replicated: {}",
                backticked(&generated)
            );
            let publish = alter(publication, "SET (publish_generated_columns = stored)");
            (
                what,
                format!("make them ordinary columns, or on PostgreSQL 18 or newer run {publish}"),
            )
        } else {
            return None;
        })
    }

    /// The statement that adds columns to the table's list, and leaves its row filter as it is.
    fn publish_too(&self, columns: &[&String], table: &str, publication: &str) -> String {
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

    /// What the publication leaves out of the table on purpose: in words, after "every insert into" it.
    pub(super) fn restriction(&self) -> Option<String> {
        let columns: Vec<_> = self.unpublished_columns.iter().collect();
        let columns = (!columns.is_empty()).then(|| format!("without {}", backticked(&columns)));
        let rows = self.row_filter.as_ref().map(|filter| format!("only where {filter}"));
        let all: Vec<_> = rows.into_iter().chain(columns).collect();
        (!all.is_empty()).then(|| all.join(", "))
    }

    pub(super) fn has_filter(&self, wanted: &str) -> bool {
        self.row_filter.as_ref().is_some_and(|filter| super::super::is_same_filter(filter, wanted))
    }

    /// Whether the publication would have the table if it were added.
    pub(super) fn is_unlisted(&self) -> bool {
        let is_left_out = !self.is_published && !self.publishes_partitions;
        is_left_out && self.include.is_none() && self.why_unpublishable().is_none()
    }

    fn why_unpublishable(&self) -> Option<&'static str> {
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
