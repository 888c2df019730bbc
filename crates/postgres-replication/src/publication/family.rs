//! Defines the rules by which a publication covers a table, as pure functions of catalog rows.
//!
//! A `FOR ALL TABLES` publication lists only the tables of its `EXCEPT` clause, so there a listed
//! table is excluded.
//!
//! The rules also yield a table's *fingerprint*, which the relay stores in order to notice that the
//! publication has changed. Its format must stay the same, or an upgrade would start a backfill of
//! every table.

use std::iter::once;

use serde::Deserialize;

use crate::quote::TableName;

/// A table, the relatives that decide whether it is published, and their publication entries.
#[derive(Debug, Deserialize)]
pub struct Family {
    /// `None` if the publication does not exist.
    publication: Option<PublicationRow>,
    pub(super) table: FamilyMember,
    /// The tables of which it is a partition, at any depth.
    ancestors: Vec<FamilyMember>,
    /// Its inheritance children, at any depth.
    children: Vec<FamilyMember>,
    /// The first of its partitions whose rows are not written to the WAL.
    pub(super) unlogged_partition: Option<TableName>,
    /// The row filter of the table's own entry, in SQL.
    pub row_filter: Option<String>,
}

/// A row of `pg_publication`.
#[derive(Debug, Deserialize)]
struct PublicationRow {
    oid: u32,
    xmin: u32,
    publishes_inserts: bool,
    has_all_tables: bool,
    /// The option `publish_via_partition_root`.
    is_via_root: bool,
}

/// One table of a [`Family`], with the publication's entries for it and for its schema.
#[derive(Debug, Deserialize)]
pub(super) struct FamilyMember {
    oid: u32,
    pub(super) kind: RelationKind,
    pub(super) persistence: Persistence,
    table_entry: Option<PublicationTableRow>,
    schema_entry: Option<PublicationSchemaRow>,
}

/// `pg_class.relkind`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub(super) enum RelationKind {
    #[serde(rename = "r")]
    Ordinary,
    #[serde(rename = "p")]
    Partitioned,
    #[serde(rename = "v", alias = "m")]
    View,
    #[serde(rename = "f")]
    Foreign,
    #[serde(other)]
    Other,
}

/// `pg_class.relpersistence`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub(super) enum Persistence {
    #[serde(rename = "p")]
    Permanent,
    #[serde(rename = "u")]
    Unlogged,
    #[serde(other)]
    Temporary,
}

/// A row of `pg_publication_rel`.
#[derive(Debug, Deserialize)]
struct PublicationTableRow {
    oid: u32,
    xmin: u32,
    /// The attribute numbers in the column list, or `None` without a list.
    columns: Option<Vec<i16>>,
}

/// A row of `pg_publication_namespace`.
#[derive(Debug, Deserialize)]
struct PublicationSchemaRow {
    oid: u32,
    xmin: u32,
    /// The transaction that created the table in this schema, or moved it there.
    moved_by: Option<u32>,
}

impl Family {
    /// Returns a text that identifies the catalog rows that publish the table. If it differs from
    /// an earlier one, the publication may have omitted rows in between. Returns `None` if some
    /// inserts are not streamed at all, not even under a relative's name.
    ///
    /// The format is `table OID/publication OID/publication xmin/entry OIDs#suffix`, where the
    /// suffix has the entries of schemas and inheritance children. Earlier releases of pgoutbox
    /// stored only the part before `#`.
    pub fn fingerprint(&self) -> Option<String> {
        let publication = self.publication.as_ref()?;
        if !self.streams_inserts(publication) {
            return None;
        }

        let mut entries: Vec<u32> =
            self.table_and_ancestors().filter_map(FamilyMember::entry_oid).collect();
        entries.sort_unstable();
        let mut numbers = vec![self.table.oid, publication.oid, publication.xmin];
        numbers.extend(entries);
        let prefix = join(&numbers, "/");

        let suffix = self.fingerprint_suffix();
        Some(if suffix.is_empty() { prefix } else { format!("{prefix}#{suffix}") })
    }

    /// Whether two [fingerprints](Self::fingerprint) differ in nothing but the publication's
    /// `xmin`, as after a change of its owner or its options.
    pub fn has_same_membership(before: &str, after: &str) -> bool {
        const XMIN_FIELD: usize = 2;
        let without_xmin = |fingerprint: &str| {
            let fields = fingerprint.split(['/', '#']).enumerate();
            let others = fields.filter(|(index, _)| *index != XMIN_FIELD);
            others.map(|(_, field)| field.to_owned()).collect::<Vec<_>>()
        };
        without_xmin(before) == without_xmin(after)
    }

    /// Returns the IDs of the transactions that wrote the catalog rows from which the fingerprint
    /// is built.
    pub fn catalog_writer_xids(&self) -> Vec<u32> {
        let members = || self.table_and_ancestors().chain(&self.children);
        let mut writers = Vec::new();
        writers.extend(members().filter_map(|member| Some(member.table_entry.as_ref()?.xmin)));
        writers.extend(members().filter_map(|member| Some(member.schema_entry.as_ref()?.xmin)));
        writers.extend(members().filter_map(|member| member.schema_entry.as_ref()?.moved_by));
        writers.extend(self.publication.as_ref().map(|publication| publication.xmin));
        writers
    }

    /// Whether rows are streamed under the table's own name.
    pub(super) fn is_published(&self) -> bool {
        if self.table.persistence != Persistence::Permanent || !self.is_included() {
            return false;
        }
        match self.table.kind {
            // The rows get the name of the topmost table that the publication includes.
            RelationKind::Ordinary | RelationKind::Partitioned if self.is_via_root() => {
                !self.has_included_ancestor()
            }
            RelationKind::Ordinary => true,
            _ => false,
        }
    }

    /// Whether the publication includes the table, directly or through an ancestor.
    pub(super) fn is_included(&self) -> bool {
        let is_listed = self.table_and_ancestors().any(FamilyMember::is_listed);
        // A partition in the `EXCEPT` clause is still included if its ancestors are.
        if self.has_all_tables() { !is_listed || self.has_included_ancestor() } else { is_listed }
    }

    /// Whether the slot sends every row of the table under the table's own OID, and none under that
    /// of a parent, partition or child.
    pub fn is_streamed_as_itself(&self) -> bool {
        let is_partitioned = self.table.kind == RelationKind::Partitioned;
        self.ancestors.is_empty()
            && self.children.is_empty()
            && (!is_partitioned || self.is_via_root())
    }

    pub(super) fn has_all_tables(&self) -> bool {
        self.publication.as_ref().is_some_and(|publication| publication.has_all_tables)
    }

    pub(super) fn is_via_root(&self) -> bool {
        self.publication.as_ref().is_some_and(|publication| publication.is_via_root)
    }

    pub(super) fn is_table_or_ancestor(&self, oid: u32) -> bool {
        self.table_and_ancestors().any(|member| member.oid == oid)
    }

    /// The table's column list, which has no effect if the publication also has the table's schema.
    pub fn column_list(&self) -> Option<&[i16]> {
        if self.table.schema_entry.is_some() {
            return None;
        }
        self.table.table_entry.as_ref()?.columns.as_deref()
    }

    fn table_and_ancestors(&self) -> impl Iterator<Item = &FamilyMember> {
        once(&self.table).chain(&self.ancestors)
    }

    /// Whether the table is a partition of a table that the publication includes.
    fn has_included_ancestor(&self) -> bool {
        let is_listed = self.ancestors.iter().any(FamilyMember::is_listed);
        let is_partition = !self.ancestors.is_empty();
        if self.has_all_tables() { is_partition && !is_listed } else { is_listed }
    }

    /// Whether every insert into the table is streamed under some name. A partition is covered
    /// through itself or any ancestor, whereas each inheritance child needs its own entry.
    fn streams_inserts(&self, publication: &PublicationRow) -> bool {
        let is_unlogged = self.table.kind == RelationKind::Ordinary
            && self.table.persistence == Persistence::Unlogged;
        publication.publishes_inserts
            && !is_unlogged
            && self.unlogged_partition.is_none()
            && self.table_and_ancestors().any(|member| publication.covers(member))
            && self.children.iter().all(|child| publication.covers(child))
    }

    /// Returns the part of the fingerprint after `#`: the entries of inheritance children and of
    /// schemas, ordered by table OID.
    fn fingerprint_suffix(&self) -> String {
        let mut members: Vec<_> = self.table_and_ancestors().chain(&self.children).collect();
        members.sort_by_key(|member| member.oid);

        let mut parts = Vec::new();
        for member in members {
            let mut numbers: Vec<u32> = Vec::new();
            // The table entries of the table and its ancestors are already in the part before `#`.
            if !self.is_table_or_ancestor(member.oid) {
                numbers.extend(member.entry_oid());
            }
            if let Some(entry) = &member.schema_entry {
                numbers.push(entry.oid);
                numbers.extend(entry.moved_by);
            }
            if !numbers.is_empty() {
                parts.push(join(&numbers, ":"));
            }
        }
        parts.join("/")
    }
}

impl PublicationRow {
    /// Whether the publication covers `member`, regardless of that table's relatives.
    fn covers(&self, member: &FamilyMember) -> bool {
        let is_included =
            if self.has_all_tables { !member.is_listed() } else { member.is_listed() };
        is_included && member.persistence == Persistence::Permanent
    }
}

impl FamilyMember {
    fn is_listed(&self) -> bool {
        self.table_entry.is_some() || self.schema_entry.is_some()
    }

    fn entry_oid(&self) -> Option<u32> {
        self.table_entry.as_ref().map(|entry| entry.oid)
    }
}

fn join(numbers: &[u32], separator: &str) -> String {
    let texts: Vec<String> = numbers.iter().map(u32::to_string).collect();
    texts.join(separator)
}
