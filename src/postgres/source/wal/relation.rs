//! What is known of a relation, by the Relation message in force.
//!
//! A row is read by the message that came before it in the stream, never by today's catalogue: old
//! WAL has old columns.

use std::collections::HashMap;
use std::sync::Arc;

use tracing::debug;

use super::Subscription;
use crate::config::TableConfig;
use crate::config::is_schedule_table;
use crate::outbox::{Column, Shape, types};
use crate::postgres::replication::pgoutput::Relation;
use crate::postgres::replication::publication::Stranger;
use crate::postgres::replication::quote::TableName;
use crate::primitives::failure::Failure;

/// What the rows of a relation are.
#[derive(Clone, Debug)]
pub(super) enum TableKind {
    /// Events of a configured table.
    Outbox(Arc<Shape>),
    /// The same, but converters need the declarations of its columns first.
    Undeclared(Arc<Shape>),
    /// Of a configured table, but no events can be made of them.
    Unusable(Failure),
    /// Of a table that is published and not configured.
    Other,
    /// The same, but by its columns it could be an outbox: the catalogue must be asked what it is.
    Stranger(Relation),
}

#[derive(Debug)]
pub(super) struct Relations {
    subscription: Arc<Subscription>,
    /// With their table.
    partitions: HashMap<TableName, TableName>,
    known: HashMap<u32, TableKind>,
    /// The configured tables whose rows these relations have.
    configured: HashMap<u32, TableConfig>,
    /// Built-in types behind domains.
    domains: HashMap<u32, u32>,
}

impl Relations {
    pub(super) fn new(subscription: Arc<Subscription>) -> Self {
        Self {
            partitions: subscription.partitions.clone(),
            subscription,
            known: HashMap::new(),
            configured: HashMap::new(),
            domains: HashMap::new(),
        }
    }

    /// `None` if no Relation message came before the row.
    pub(super) fn get(&self, id: u32) -> Option<&TableKind> {
        self.known.get(&id)
    }

    /// The outbox table whose rows this relation has, if it is one.
    pub(super) fn table(&self, id: u32) -> Option<&TableConfig> {
        self.configured.get(&id)
    }

    /// A Type message: of a domain, pgoutput gives the name of the type behind it
    /// (`logicalrep_write_typ` in PostgreSQL's `proto.c`).
    pub(super) fn set_type(&mut self, id: u32, schema: &str, name: &str) {
        if let Some(base) = types::by_name(name).filter(|_| ["", "pg_catalog"].contains(&schema)) {
            self.domains.insert(id, base);
        }
    }

    /// From here on, rows of this relation have this form.
    pub(super) fn set(&mut self, relation: Relation) {
        debug!(schema = relation.schema, table = relation.name, "relation");
        let table = self.configured(&relation);
        let known = match &table {
            None if is_schedule_table(&relation.schema, &relation.name) => TableKind::Other,
            None if self.may_be_outbox(&relation) => TableKind::Stranger(relation.clone()),
            None => TableKind::Other,
            Some(table) => {
                let columns =
                    relation.columns.into_iter().map(|Column { name, type_oid }| Column {
                        name,
                        type_oid: self.domains.get(&type_oid).copied().unwrap_or(type_oid),
                    });
                match Shape::resolve(table, columns.collect()) {
                    Ok(shape) if self.subscription.source.needs_declarations => {
                        TableKind::Undeclared(Arc::new(shape))
                    }
                    Ok(shape) => TableKind::Outbox(Arc::new(shape)),
                    Err(failure) => TableKind::Unusable(with_rename_fix(failure)),
                }
            }
        };
        self.known.insert(relation.id, known);
        match table {
            Some(table) => self.configured.insert(relation.id, table),
            None => self.configured.remove(&relation.id),
        };
    }

    /// Completes a [`TableKind::Undeclared`].
    pub(super) fn declare(&mut self, id: u32, shape: Arc<Shape>) {
        self.known.insert(id, TableKind::Outbox(shape));
    }

    /// What the catalogue says of a [`TableKind::Stranger`].
    pub(super) fn settle(&mut self, relation: Relation, stranger: Stranger) {
        let known = match stranger {
            Stranger::Partition(root) => {
                self.partitions.insert(table_name(&relation), root);
                return self.set(relation);
            }
            Stranger::Unrelated => TableKind::Other,
            Stranger::Gone(failure) => TableKind::Unusable(failure),
        };
        self.known.insert(relation.id, known);
    }

    fn may_be_outbox(&self, relation: &Relation) -> bool {
        // Logical messages are in no table.
        let mut tables = self.subscription.source.kinds().filter(|kind| !kind.schema.is_empty());
        // Old rows of a configured table can have neither its current name nor its current columns.
        self.subscription.names.contains_key(&relation.id)
            || tables.any(|table| Shape::resolve(table, relation.columns.clone()).is_ok())
    }

    /// The configured table whose rows these are. Those of a partition come under its own name if they
    /// were written before the publication got `publish_via_partition_root`.
    fn configured(&self, relation: &Relation) -> Option<TableConfig> {
        let name = table_name(relation);
        let table = |name: &TableName| self.subscription.source.table(&name.schema, &name.table);
        let written = self.partitions.get(&name).and_then(table).or_else(|| table(&name))?;
        // The name is part of the ordering key, so rows from before a rename get the new one, unless another table has theirs.
        let names = &self.subscription.names;
        let renamed = names.get(&relation.id).filter(|_| names.values().all(|it| *it != name));
        renamed.and_then(table).or(Some(written))
    }
}

/// Rows in the WAL have the column names of the time when they were written.
fn with_rename_fix(failure: Failure) -> Failure {
    let fix = format!(
        "{}; if the column was renamed after these rows were written, map its former name until \
         the relay halts at the newer rows",
        failure.known_fix().unwrap_or_default()
    );
    failure.fix(fix)
}

pub(super) fn table_name(relation: &Relation) -> TableName {
    TableName { schema: relation.schema.clone(), table: relation.name.clone() }
}
