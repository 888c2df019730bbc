//! Classifies the relations in a replication stream, so that the WAL reader knows which rows are
//! events.
//!
//! A row is decoded by the latest Relation message before it, never by the current catalog, because
//! the table's columns may have changed since the row was written.

use std::collections::HashMap;
use std::sync::Arc;

use pgoutbox_config::TableConfig;
use pgoutbox_config::is_schedule_table;
use pgoutbox_outbox::{Column, Shape, types};
use pgoutbox_postgres_replication::pgoutput::Relation;
use pgoutbox_postgres_replication::publication::UnconfiguredTable;
use pgoutbox_postgres_replication::quote::TableName;
use pgoutbox_postgres_table::Catalog;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::log::debug;

use super::Subscription;

/// The way in which the reader treats the rows of a relation.
#[derive(Clone, Debug)]
pub(super) enum TableKind {
    /// The table is configured, and its rows are events of this shape.
    Outbox(Arc<Shape>),
    /// The table is configured, and its rows have these columns, but no shape yet. When the first
    /// row arrives, the reader compares the columns with the catalog to build the shape.
    Unresolved(Box<TableConfig>, Vec<Column>),
    /// The rows should be events but cannot be, for example because a column is missing. They halt
    /// the relay.
    Unusable(Failure),
    /// The table is published but not configured, so its rows are ignored.
    Ignored,
    /// The name is not configured, but the relation could be a new partition or a renamed outbox.
    /// It needs a catalog lookup.
    Unidentified(Relation),
}

#[derive(Debug)]
pub(super) struct Relations {
    /// The inputs of the streaming session, such as the tables to read. It is unrelated to `CREATE
    /// SUBSCRIPTION`.
    subscription: Arc<Subscription>,
    /// The descriptions of the tables as of the session's start, or of the reader's latest lookup.
    pub(super) catalog: Arc<Catalog>,
    /// Maps each partition to its configured table.
    partitions: HashMap<TableName, TableName>,
    /// The classification of each relation, by OID.
    kinds: HashMap<u32, TableKind>,
    /// The configured table to which each relation belongs, by OID.
    configured: HashMap<u32, TableConfig>,
    /// Maps the OID of each domain to that of its built-in base type.
    domains: HashMap<u32, u32>,
}

impl Relations {
    pub(super) fn new(subscription: Arc<Subscription>) -> Self {
        Self {
            catalog: Arc::clone(&subscription.catalog),
            partitions: subscription.partitions.clone(),
            subscription,
            kinds: HashMap::new(),
            configured: HashMap::new(),
            domains: HashMap::new(),
        }
    }

    /// Returns `None` if no Relation message has arrived for this OID.
    pub(super) fn get(&self, id: u32) -> Option<&TableKind> {
        self.kinds.get(&id)
    }

    /// Returns the outbox table to which this relation belongs, if any.
    pub(super) fn table(&self, id: u32) -> Option<&TableConfig> {
        self.configured.get(&id)
    }

    /// Handles a Type message. For a domain, pgoutput sends the name of its base type
    /// (`logicalrep_write_typ` in PostgreSQL's `proto.c`).
    pub(super) fn on_type_message(&mut self, id: u32, schema: &str, name: &str) {
        // pgoutput abbreviates `pg_catalog` as an empty string.
        let is_built_in = ["", "pg_catalog"].contains(&schema);
        if let Some(base) = types::by_name(name)
            && is_built_in
        {
            self.domains.insert(id, base);
        }
    }

    /// Classifies the relation by a Relation message, which applies to all its later rows.
    /// `checked` is the catalog of the tracker's last check.
    pub(super) fn on_relation_message(&mut self, relation: Relation, checked: Option<&Catalog>) {
        debug!(schema = relation.schema, table = relation.name, "relation");
        let table = self.find_config(&relation);
        let kind = match &table {
            None if self.was_outbox(relation.id, checked) => {
                TableKind::Unidentified(relation.clone())
            }
            // A table of scheduled events has an outbox's columns, but its rows are not events
            // until they are moved to the outbox.
            None if is_schedule_table(&relation.schema, &relation.name) => TableKind::Ignored,
            None if self.may_be_outbox(&relation) => TableKind::Unidentified(relation.clone()),
            None => TableKind::Ignored,
            Some(table) => {
                let columns =
                    relation.columns.into_iter().map(|Column { name, type_oid }| Column {
                        name,
                        type_oid: self.domains.get(&type_oid).copied().unwrap_or(type_oid),
                    });
                TableKind::Unresolved(Box::new(table.clone()), columns.collect())
            }
        };

        self.kinds.insert(relation.id, kind);
        match table {
            Some(table) => self.configured.insert(relation.id, table),
            None => self.configured.remove(&relation.id),
        };
    }

    /// Stores the shape of a relation that was [`TableKind::Unresolved`].
    pub(super) fn set_shape(&mut self, id: u32, config: &TableConfig, shape: Arc<Shape>) {
        // The core parks rows with a column hold. One table of a pattern must not halt the others,
        // so its rows are parked even without an ID or payload.
        let waits_alone = config.pattern.is_some() && shape.bindings.hold.is_some();
        let kind = match shape.check_required_roles(config) {
            Err(failure) if !waits_alone => TableKind::Unusable(failure),
            _ => TableKind::Outbox(shape),
        };
        self.kinds.insert(id, kind);
    }

    /// Classifies a [`TableKind::Unidentified`] relation by the result of its catalog lookup.
    pub(super) fn apply_lookup(&mut self, relation: Relation, lookup_result: UnconfiguredTable) {
        let kind = match lookup_result {
            // The relation belongs to the configured table `root`. Record that, and classify it
            // again.
            UnconfiguredTable::PartOf(root) => {
                self.partitions.insert(table_name(&relation), root);
                self.on_relation_message(relation, /* checked */ None);
                return;
            }
            UnconfiguredTable::Unrelated => TableKind::Ignored,
            UnconfiguredTable::Ambiguous(failure) => TableKind::Unusable(failure),
        };
        self.kinds.insert(relation.id, kind);
    }

    /// Whether the relay knows this OID as an outbox table. Its rows may have neither a configured
    /// name nor an outbox's columns, but must not be ignored, or they could count as processed.
    fn was_outbox(&self, id: u32, checked: Option<&Catalog>) -> bool {
        let Subscription { table_names, outbox_oids, catalog, .. } = &*self.subscription;
        let is_new = catalog.get(id).is_none() && checked.is_some_and(|it| it.get(id).is_some());
        table_names.contains_key(&id) || outbox_oids.contains(&id) || is_new
    }

    /// Whether the relation may be an outbox table although its name is not configured. That is so
    /// if it has the columns that the configuration requires. Columns can be renamed, so having the
    /// current columns of an outbox table counts too.
    fn may_be_outbox(&self, relation: &Relation) -> bool {
        // A configuration with an empty schema describes logical messages, not a table.
        let mut tables =
            self.subscription.source.table_configs().filter(|table| !table.schema.is_empty());
        tables.any(|table| Shape::resolve(table, relation.columns.clone()).is_ok())
            || self
                .catalog
                .tables
                .values()
                .any(|table| table.resolver.is_current_for(&relation.columns))
    }

    /// Returns the configured table to which the relation belongs. A partition's rows arrive under
    /// its own name if they were written before the publication got
    /// `publish_via_partition_root`.
    fn find_config(&self, relation: &Relation) -> Option<TableConfig> {
        let name = table_name(relation);
        let config_of =
            |name: &TableName| self.subscription.source.table(&name.schema, &name.table);
        let config_when_written =
            self.partitions.get(&name).and_then(config_of).or_else(|| config_of(&name))?;

        // The table's name is part of the ordering key, so rows from before a rename get the
        // table's current name. However, if a configured table now has the name under which
        // they were written, they keep that name.
        let current_names_by_oid = &self.subscription.table_names;
        if let Some(current_name) = current_names_by_oid.get(&relation.id)
            && current_names_by_oid.values().all(|other| *other != name)
        {
            return config_of(current_name).or(Some(config_when_written));
        }
        Some(config_when_written)
    }
}

pub(super) fn table_name(relation: &Relation) -> TableName {
    TableName { schema: relation.schema.clone(), table: relation.name.clone() }
}
